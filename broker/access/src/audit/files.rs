//! The files of an audit log: `NAME-00000001.jsonl` and so on, the newest has the highest number.
//!
//! When a file is full, the next one is started and the oldest one is deleted. Only the log's own thread changes the files.
//!
//! A *position* has the number of a file in its upper 32 bits, and an offset in that file in its lower 32 bits.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use ring::rand::{SecureRandom, SystemRandom};

/// Bytes of a file.
const FILE_BYTES: u64 = 8 << 20;
/// Files that are kept: 64 MiB, some hundred thousand lines.
const FILES_MAX: u64 = 8;

/// Bytes of a chunk, which must fit into a document.
pub(super) const CHUNK_BYTES_MAX: usize = 60 << 10;
/// Hexadecimal digits of a set's ID.
const ID_DIGITS: usize = 32;

/// Consecutive lines of one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// The position of the first byte. Later lines have higher positions.
    pub position: u64,
    /// The lines, each with its line feed.
    pub bytes: Bytes,
}

impl Chunk {
    /// The position after the last byte.
    pub fn end(&self) -> u64 {
        self.position + self.bytes.len() as u64
    }

    /// The start of the oldest file that is kept while this chunk's file is the newest.
    pub fn oldest_retained(&self) -> u64 {
        position((self.position >> 32).saturating_sub(FILES_MAX - 1), 0)
    }

    /// Whether the chunk is too large to gain from waiting for more lines.
    pub fn is_large(&self) -> bool {
        self.bytes.len() >= CHUNK_BYTES_MAX / 2
    }
}

fn position(number: u64, offset: u64) -> u64 {
    (number << 32) | offset
}

/// A set of files with the same name in a directory.
pub(super) struct Files {
    folder: PathBuf,
    name: &'static str,
    /// The size at which the next file is started.
    bytes_max: u64,
    /// The number of the newest one; 0: there is none.
    newest: u64,
    open: Option<(File, u64)>,
}

impl Files {
    pub(super) fn open(folder: &Path, name: &'static str) -> io::Result<Files> {
        fs::create_dir_all(folder)?;
        let mut files =
            Files { folder: folder.to_owned(), name, bytes_max: FILE_BYTES, newest: 0, open: None };
        files.newest = files.numbers()?.last().copied().unwrap_or(0);
        Ok(files)
    }

    fn path(&self, number: u64) -> PathBuf {
        self.folder.join(format!("{}-{number:08}.jsonl", self.name))
    }

    /// The numbers of the existing files, in order.
    fn numbers(&self) -> io::Result<Vec<u64>> {
        let mut numbers = Vec::new();
        for entry in fs::read_dir(&self.folder)? {
            let name = entry?.file_name();
            let number = name.to_str().and_then(|name| name.strip_prefix(self.name)?.strip_prefix('-'));
            numbers.extend(number.and_then(|rest| rest.strip_suffix(".jsonl")?.parse::<u64>().ok()));
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Appends a line. With `sync`, it returns when the line is on disk. Returns the position after the line.
    pub(super) fn write(&mut self, line: &str, sync: bool) -> io::Result<u64> {
        let (mut file, size) = match self.open.take() {
            Some(open) => open,
            None => self.resume()?,
        };
        let bytes = format!("{line}\n");
        file.write_all(bytes.as_bytes())?;
        if sync {
            file.sync_data()?;
        }
        let size = size + bytes.len() as u64;
        let end = position(self.newest, size);
        // After an error, the next write reopens the file, because it may end with a partial line.
        if size < self.bytes_max {
            self.open = Some((file, size));
        } else {
            self.newest += 1;
        }
        Ok(end)
    }

    /// The random ID of this set, which is created at its first use.
    pub(super) fn id(&self) -> io::Result<String> {
        match fs::read(self.id_path()) {
            Ok(id) if id.len() == ID_DIGITS && id.iter().all(u8::is_ascii_hexdigit) => {
                Ok(String::from_utf8_lossy(&id).into_owned())
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => self.renew_id(),
        }
    }

    pub(super) fn renew_id(&self) -> io::Result<String> {
        let mut random = [0; 16];
        SystemRandom::new().fill(&mut random).map_err(|_| io::Error::other("no random numbers"))?;
        let id = format!("{:0ID_DIGITS$x}", u128::from_be_bytes(random));
        let mut options = OpenOptions::new();
        let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(self.id_path())?;
        file.write_all(id.as_bytes())?;
        Ok(id)
    }

    fn id_path(&self) -> PathBuf {
        self.folder.join(format!("{}.id", self.name))
    }

    /// The first bytes at or after a position, if there are any.
    pub(super) fn chunk(&self, from: u64) -> io::Result<Option<Chunk>> {
        for number in self.numbers()?.into_iter().filter(|number| *number >= from >> 32) {
            let position = position(number, 0).max(from);
            let mut bytes = self.bytes_at(position, CHUNK_BYTES_MAX)?;
            if bytes.len() == CHUNK_BYTES_MAX
                && let Some(last) = bytes.iter().rposition(|byte| *byte == b'\n')
            {
                bytes.truncate(last + 1);
            }
            if !bytes.is_empty() {
                return Ok(Some(Chunk { position, bytes: bytes.into() }));
            }
        }
        Ok(None)
    }

    /// Whether the files have this chunk, or have moved past its file.
    pub(super) fn continues(&self, chunk: &Chunk) -> io::Result<bool> {
        match self.bytes_at(chunk.position, chunk.bytes.len()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(chunk.position >> 32 < self.newest),
            bytes => Ok(bytes? == chunk.bytes),
        }
    }

    fn bytes_at(&self, position: u64, bytes_max: usize) -> io::Result<Vec<u8>> {
        let mut file = File::open(self.path(position >> 32))?;
        file.seek(SeekFrom::Start(position & u64::from(u32::MAX)))?;
        let mut bytes = Vec::new();
        file.take(bytes_max as u64).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Opens the newest file, terminates a partial last line, and deletes the files beyond the limit.
    fn resume(&mut self) -> io::Result<(File, u64)> {
        let number = self.newest.max(1);
        let mut options = OpenOptions::new();
        let mut file = options.read(true).append(true).create(true).mode(0o600).open(self.path(number))?;
        self.newest = number;
        let mut size = file.metadata()?.len();
        if size > 0 {
            let mut last = [0];
            file.seek(SeekFrom::Start(size - 1))?;
            file.read_exact(&mut last)?;
            if last != *b"\n" {
                file.write_all(b"\n")?;
                size += 1;
            }
        }
        for old in self.numbers()?.into_iter().filter(|old| old + FILES_MAX <= number) {
            let path = self.path(old);
            if let Err(error) = fs::remove_file(&path) {
                tracing::warn!(path = %path.display(), %error, "an old file of the audit log can't be deleted");
            }
        }
        Ok((file, size))
    }

    /// The paths of the existing files, the newest first.
    pub(super) fn paths(&self) -> io::Result<Vec<PathBuf>> {
        Ok(self.numbers()?.into_iter().rev().map(|number| self.path(number)).collect())
    }
}

/// The time that a line begins with.
pub fn time_of(line: &str) -> Option<&str> {
    line.strip_prefix("{\"time\":\"")?.split_once('"').map(|(time, _)| time)
}

#[cfg(test)]
mod tests {
    use super::super::search::{Matches, Search, TimeRanges};
    use super::*;

    fn line(second: u64) -> String {
        let time = fleetline_types::utc::format_time(second * 1000);
        format!("{{\"time\":\"{time}\"}}")
    }

    #[test]
    fn chunks_have_each_line_once_and_whole() {
        let folder = tempfile::tempdir().unwrap();
        let mut files = Files::open(folder.path(), "hub").unwrap();
        files.bytes_max = 100 << 10;
        let lines: Vec<String> = (0..6000).map(line).collect();
        let ends: Vec<u64> = lines.iter().map(|line| files.write(line, false).unwrap()).collect();
        let mut read = Vec::new();
        let mut from = 0;
        while let Some(chunk) = files.chunk(from).unwrap() {
            assert!(chunk.bytes.len() <= CHUNK_BYTES_MAX && files.continues(&chunk).unwrap());
            read.extend(String::from_utf8_lossy(&chunk.bytes).lines().map(str::to_owned));
            from = chunk.end();
        }
        assert_eq!((read, Some(&from)), (lines, ends.last()));
    }

    #[test]
    fn a_file_that_cannot_be_deleted_stops_neither_writes_nor_other_deletions() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("hub-00000001.jsonl")).unwrap();
        for name in ["hub-00000002.jsonl", "hub-00000020.jsonl"] {
            File::create(folder.path().join(name)).unwrap();
        }
        let mut files = Files::open(folder.path(), "hub").unwrap();
        files.write(&line(1), false).unwrap();
        assert_eq!(files.numbers().unwrap(), [1, 20]);
    }

    /// Files follow each other, and the oldest go. Half a line of a crash stands alone.
    #[test]
    fn bounded() {
        let folder = tempfile::tempdir().unwrap();
        let mut files = Files::open(folder.path(), "hub").unwrap();
        files.bytes_max = 4 << 10;
        for second in 0..1500 {
            files.write(&line(second), false).unwrap();
        }
        let numbers = files.numbers().unwrap();
        assert!(numbers.len() as u64 <= FILES_MAX && numbers[0] > 1, "{numbers:?}");
        let path = files.path(files.newest);
        OpenOptions::new().append(true).open(path).unwrap().write_all(b"{\"time\":\"half").unwrap();
        let mut files = Files::open(folder.path(), "hub").unwrap();
        files.write(&line(2000), true).unwrap();
        let read = |since: u64, limit| {
            let matches =
                Matches::new(Search { since_ms: since * 1000, limit, ..Search::default() }, usize::MAX);
            TimeRanges::default().scan(&files.paths().unwrap(), matches).unwrap().lines
        };
        assert_eq!(read(2000, 9), [line(2000)]);
        assert_eq!(read(1499, 9).len(), 2);
        assert_eq!(read(0, 300).len(), 300);
        assert!(read(2001, 9).is_empty());
    }
}

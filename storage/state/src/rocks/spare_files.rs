//! Verifies and repairs the files of the spare copy. The bindings of RocksDB's backup engine check only their sizes.
//!
//! ```text
//! meta/7                                 the files of backup 7, in lines of the form `PATH crc32 NUMBER`
//! private/7/MANIFEST-000005              and the store's other small files
//! shared_checksum/000012_sSESSION_99.sst the store's table 000012.sst
//! ```
//!
//! Called by `spare_copy`. Invariant: a file is overwritten only with bytes that have its recorded checksum.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::path::{Path, PathBuf};

use super::manifest;

/// A file of a backup.
#[derive(Debug)]
pub(super) struct SpareFile {
    path: PathBuf,
    checksum: u32,
}

impl SpareFile {
    /// The file's name in the store, if it is a table.
    pub(super) fn table_name(&self) -> Option<String> {
        let (number, _) = self.path.file_name()?.to_str()?.strip_suffix(".sst")?.split_once('_')?;
        Some(format!("{number}.sst"))
    }

    /// Verifies the file. If it is a table and the directory `store` has the same table, rewrites a damaged copy from the other
    /// copy. Fails if the spare's copy stays damaged.
    pub(super) fn repair(&self, store: Option<&Path>) -> io::Result<()> {
        let is_intact = |path: &Path| checksum_of(path).is_ok_and(|found| found == self.checksum);
        let original = store.zip(self.table_name()).map(|(store, name)| store.join(name));
        match (is_intact(&self.path), original) {
            // A compaction may have deleted the table.
            (true, Some(original)) if !is_intact(&original) && original.exists() => {
                let error = overwrite(&self.path, &original).err().map(|error| error.to_string());
                let table = original.display();
                tracing::error!(%table, error, "a table of the state store is damaged, and is rewritten from the spare copy");
                Ok(())
            }
            (true, _) => Ok(()),
            (false, Some(original)) if is_intact(&original) => {
                tracing::error!(table = %self.path.display(), "a table of the spare copy is damaged, and is rewritten");
                overwrite(&original, &self.path)
            }
            (false, _) => Err(io::Error::other(format!("{} is damaged", self.path.display()))),
        }
    }
}

/// The files of the newest backup; at least one.
pub(super) fn list(dir: &Path) -> io::Result<Vec<SpareFile>> {
    let names = fs::read_dir(dir.join("meta"))?.flatten().map(|entry| entry.file_name());
    let newest = names.filter_map(|name| name.to_str()?.parse().ok()).max();
    files_of(dir, newest.ok_or(ErrorKind::NotFound)?)
}

fn files_of(dir: &Path, backup: u32) -> io::Result<Vec<SpareFile>> {
    let text = fs::read_to_string(meta_path(dir, backup))?;
    // The time, the sequence number and the number of files come first.
    let mut lines = text.lines().skip(2);
    let count = lines.next().and_then(|count| count.parse::<usize>().ok());
    let file = |line: &str| {
        let (path, checksum) = line.split_once(" crc32 ")?;
        Some(SpareFile { path: dir.join(path), checksum: checksum.parse().ok()? })
    };
    let files: Option<Vec<SpareFile>> = lines.map(file).collect();
    let files = files.filter(|files| !files.is_empty() && Some(files.len()) == count);
    files.ok_or_else(|| io::Error::other(format!("the list of the files of backup {backup} is damaged")))
}

/// Deletes a backup. The next update deletes its files.
pub(super) fn forget(dir: &Path, backup: u32) -> io::Result<()> {
    fs::remove_file(meta_path(dir, backup))
}

fn meta_path(dir: &Path, backup: u32) -> PathBuf {
    dir.join("meta").join(backup.to_string())
}

/// Whether a backup's manifest consists of complete, intact records.
pub(super) fn has_intact_manifest(dir: &Path, backup: u32) -> bool {
    let is_manifest = |file: &SpareFile| {
        file.path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("MANIFEST-"))
    };
    let manifest = files_of(dir, backup).unwrap_or_default().into_iter().find(is_manifest);
    let bytes = manifest.and_then(|manifest| fs::read(manifest.path).ok());
    bytes.is_some_and(|bytes| manifest::is_intact(&bytes))
}

fn checksum_of(path: &Path) -> io::Result<u32> {
    let mut file = File::open(path)?;
    let mut piece = vec![0; 256 << 10];
    let mut checksum = 0;
    loop {
        match file.read(&mut piece)? {
            0 => return Ok(checksum),
            read => checksum = crc32c::crc32c_append(checksum, &piece[..read]),
        }
    }
}

/// Writes in place, because RocksDB keeps its tables open. The intact bytes don't change, so readers and a crash are harmless.
fn overwrite(from: &Path, to: &Path) -> io::Result<()> {
    let mut from = File::open(from)?;
    let mut to = File::options().write(true).open(to)?;
    let mut piece = vec![0; 256 << 10];
    // `io::copy` might let the file system share the blocks of the two files.
    loop {
        match from.read(&mut piece)? {
            0 => break,
            read => to.write_all(&piece[..read])?,
        }
    }
    to.set_len(from.stream_position()?)?;
    to.sync_all()
}

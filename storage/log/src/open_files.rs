//! An LRU cache of open segment files.
//!
//! A log that spans weeks has thousands of segments, and a process may be limited to a thousand open files. Files are
//! therefore opened on demand, and the least recently read file is closed. The cache is also the log's reserve of
//! descriptors: its files are closed first when the process runs out.
//!
//! Invariants:
//! 1. No lock is held while a file is opened or read.
//! 2. A deleted segment is not kept open, because its bytes would stay on the disk.
//!
//! Not here: the active segment, which the writer holds open (`group_commit.rs`).

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fleetline_env::descriptors::is_lacking;
use fleetline_env::{Disk, DiskFile, OpenMode};
use parking_lot::Mutex;

use crate::segment::segment_path;

/// The open files of one log.
#[derive(Debug)]
pub(crate) struct OpenFiles {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    max: usize,
    /// By use, the latest last.
    open: Mutex<VecDeque<(u32, Arc<dyn DiskFile>)>>,
}

impl OpenFiles {
    /// At most `max` at a time, and at least one.
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: &Path, max: usize) -> OpenFiles {
        OpenFiles { disk, dir: dir.to_owned(), max: max.max(1), open: Mutex::default() }
    }

    /// The file of a segment.
    pub(crate) fn get(&self, segment: u32) -> io::Result<Arc<dyn DiskFile>> {
        {
            let mut open = self.open.lock();
            if let Some(at) = open.iter().rposition(|(id, _)| *id == segment)
                && let Some(found) = open.remove(at)
            {
                let file = found.1.clone();
                open.push_back(found);
                return Ok(file);
            }
        }
        let path = segment_path(&self.dir, segment);
        let file = self.with_room(|| self.disk.open(&path, OpenMode::ReadWrite))?;
        self.keep(segment, file.clone());
        // It may have been deleted, and forgotten, just before it was kept.
        if !self.disk.exists(&path).unwrap_or(true) {
            self.forget(segment);
        }
        Ok(file)
    }

    /// Reads exactly `len` bytes of a segment.
    pub(crate) fn read(&self, segment: u32, pos: u64, len: usize) -> io::Result<Vec<u8>> {
        let file = self.get(segment)?;
        let mut buf = vec![0; len];
        match file.read_at(pos, &mut buf)? {
            found if found == len => Ok(buf),
            _ => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Keeps a file that was opened elsewhere.
    pub(crate) fn keep(&self, segment: u32, file: Arc<dyn DiskFile>) {
        let mut closed = Vec::new();
        let mut open = self.open.lock();
        open.push_back((segment, file));
        while open.len() > self.max {
            closed.extend(open.pop_front());
        }
        drop(open);
    }

    /// Closes the file of a segment that was deleted.
    pub(crate) fn forget(&self, segment: u32) {
        let mut open = self.open.lock();
        let (gone, kept) = std::mem::take(&mut *open).into_iter().partition(|(id, _)| *id == segment);
        *open = kept;
        drop(open);
        drop::<VecDeque<_>>(gone);
    }

    /// Does what needs a descriptor. While there is none, files that are open here are closed for it.
    pub(crate) fn with_room<T>(&self, work: impl Fn() -> io::Result<T>) -> io::Result<T> {
        loop {
            let done = work();
            let lacking = done.as_ref().is_err_and(is_lacking);
            let given_up = if lacking { self.open.lock().pop_front() } else { None };
            if given_up.is_none() {
                return done;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use fleetline_env::memory::MemDisk;

    use super::*;

    /// However many segments are read, few are open; the one read last stays, a deleted one doesn't.
    #[test]
    fn few_are_open() {
        let disk = MemDisk::new();
        let dir = Path::new("/");
        (0..9).for_each(|id| drop(disk.open(&segment_path(dir, id), OpenMode::CreateNew).unwrap()));
        let files = OpenFiles::new(Arc::new(disk.clone()), dir, 3);
        for id in [0, 1, 0, 2, 0, 3, 4, 0] {
            files.get(id).unwrap();
        }
        let open = || files.open.lock().iter().map(|(id, _)| *id).collect::<Vec<_>>();
        assert_eq!((open(), disk.handles()), (vec![3, 4, 0], 3));
        disk.remove(&segment_path(dir, 4)).unwrap();
        files.forget(4);
        assert!(files.get(4).is_err());
        assert_eq!((open(), disk.handles()), (vec![3, 0], 2));
    }

    /// Without a descriptor those of others' segments are given up; only then a call fails.
    #[test]
    fn files_are_a_reserve() {
        let disk = MemDisk::new();
        let dir = Path::new("/");
        (0..5).for_each(|id| drop(disk.open(&segment_path(dir, id), OpenMode::CreateNew).unwrap()));
        let files = OpenFiles::new(Arc::new(disk.clone()), dir, 4);
        (0..4).for_each(|id| drop(files.get(id).unwrap()));
        disk.set_handles_max(Some(4));
        files.get(4).unwrap();
        assert_eq!((files.open.lock().len(), disk.handles()), (4, 4));
        disk.set_handles_max(Some(0));
        assert!(is_lacking(&files.get(0).unwrap_err()));
        assert_eq!(disk.handles(), 0);
    }
}

//! The receiver's side of a transfer. Bytes arrive in order, can be resumed, and are not trusted until verified.
//!
//! ```text
//!   begin ──► bytes kept up to the last good frame ──write*──► finish: sync, verify, rename, sync
//! ```
//!
//! Syncs during the transfer only spread the work (`fleetline_env::incremental_sync`). After a power failure, `begin`
//! finds damage by the frames' checksums and truncates it. `finish` reads everything back to verify it.
//!
//! Bytes whose sync has failed stay readable, even for the next process, and no later sync makes them durable. So nothing
//! is written after a failure, and `begin` writes the end of the file again.

use std::io::IoSlice;
use std::path::PathBuf;
use std::sync::Arc;

use fleetline_env::incremental_sync::sync_some;
use fleetline_env::{DiskFile, OpenMode};
use fleetline_types::mutant;

use crate::dir::install_steps::{CUT_ALIGNMENT, step_room};
use crate::verify::{Chunk, SnapshotReader};
use crate::{SnapshotDir, SnapshotError, SnapshotMeta};

/// The most that is written between two calls of `sync_some`.
const WRITE_BYTES: usize = 1 << 20;
/// No more than this at the end of a file can lack a successful sync: what `sync_some` lets gather, and one write.
const UNSYNCED_BYTES_MAX: u64 = 6 << 20;

/// A snapshot that is being received.
#[derive(Debug)]
pub struct Staging {
    dir: SnapshotDir,
    meta: SnapshotMeta,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    /// Bytes that are there, without a hole.
    at: u64,
    /// The first failure of a write or a sync.
    failure: Option<SnapshotError>,
}

impl Staging {
    pub(crate) fn begin(dir: SnapshotDir, meta: SnapshotMeta) -> Result<Staging, SnapshotError> {
        let path = dir.path(meta.group, "staging");
        meta.check().map_err(|error| SnapshotError::decode(&path, 0, &error))?;
        let file = match dir.open_file(&path, OpenMode::OpenOrCreate) {
            Err(SnapshotError::Damaged { .. }) => {
                dir.discard_staged(meta.group)?;
                dir.open_file(&path, OpenMode::OpenOrCreate)?
            }
            file => file?,
        };
        let good = good_bytes(&path, &file, &meta)?;
        let mut staging = Staging { dir, meta, path, file, at: 0, failure: None };
        staging.resume_at(good)?;
        Ok(staging)
    }

    /// Cuts the file to `good` bytes, and writes those again that may not be durable.
    fn resume_at(&mut self, good: u64) -> Result<(), SnapshotError> {
        let io = |error| SnapshotError::io(&self.path, &error);
        let synced = self.file.len().map_err(io)?.saturating_sub(UNSYNCED_BYTES_MAX).min(good);
        let is_trusted = mutant("a staged snapshot is trusted after a failed sync");
        let from = if is_trusted { good } else { synced - synced % CUT_ALIGNMENT };
        let mut tail = vec![0; (good - from) as usize];
        let found = self.file.read_at(from, &mut tail).map_err(io)?;
        self.file.set_len(from).map_err(io)?;
        self.at = from;
        self.append(&tail[..found])
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        let io = |error| SnapshotError::io(&self.path, &error);
        for piece in bytes.chunks(WRITE_BYTES) {
            let end = self.at + piece.len() as u64;
            self.file.write_at(self.at, &[IoSlice::new(piece)]).map_err(io)?;
            sync_some(self.file.as_ref(), self.at, end).map_err(io)?;
            self.at = end;
        }
        self.dir.ledger.lock().staged(self.meta.group, self.at);
        Ok(())
    }

    fn check_usable(&self) -> Result<(), SnapshotError> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// The metadata of the incoming snapshot.
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// The offset at which the sender must continue.
    pub fn offset(&self) -> u64 {
        self.at
    }

    /// Takes the bytes at `offset`, which must be [`Staging::offset`].
    ///
    /// # Errors
    /// `WrongOffset`; `DiskFull`, after which the same bytes may be tried again; `Io`, after which the
    /// transfer has to be resumed with `begin`.
    pub fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.check_usable()?;
        if offset != self.at {
            return Err(SnapshotError::WrongOffset { expected: self.at, found: offset });
        }
        self.dir.admit(bytes.len() as u64)?;
        self.failure = self.append(bytes).err();
        self.check_usable()
    }

    /// Makes the bytes durable, reads and checks all of them, and marks the snapshot as one that must
    /// be installed: `SnapshotDir::install` is next, now or at the next start.
    ///
    /// # Errors
    /// `DiskFull` if there is no space to install it. That takes about an eighth of its size.
    /// The bytes are kept for the next `begin`. `Damaged`, `NewerFormat` or `Unexpected` if the bytes
    /// are not the announced snapshot. They are dropped, and the next `begin` starts over. Also `Io`.
    pub fn finish(self) -> Result<SnapshotMeta, SnapshotError> {
        self.check_usable()?;
        self.dir.admit(step_room(self.at))?;
        let io = |error| SnapshotError::io(&self.path, &error);
        self.file.sync_data().map_err(io)?;
        match self.verify() {
            Ok(()) => {}
            Err(error @ SnapshotError::Io { .. }) => return Err(error),
            Err(error) => {
                self.file.set_len(0).map_err(io)?;
                return Err(error);
            }
        }
        self.dir.give_name(&self.path, &self.dir.path(self.meta.group, "install"))?;
        Ok(self.meta)
    }

    fn verify(&self) -> Result<(), SnapshotError> {
        let reader = SnapshotReader::verified(&self.path, &self.file)?;
        if *reader.meta() == self.meta {
            return Ok(());
        }
        Err(SnapshotError::Unexpected {
            path: self.path.display().to_string(),
            expected: describe(&self.meta),
            found: describe(reader.meta()),
        })
    }
}

/// How many bytes of an earlier try are good: whole frames of the very same snapshot.
fn good_bytes(
    path: &std::path::Path,
    file: &Arc<dyn DiskFile>,
    meta: &SnapshotMeta,
) -> Result<u64, SnapshotError> {
    let mut reader = match SnapshotReader::begin(path, file) {
        Ok(reader) if reader.meta() == meta => reader,
        Err(error @ SnapshotError::Io { .. }) => return Err(error),
        Ok(_) | Err(_) => return Ok(0),
    };
    loop {
        match reader.next_chunk() {
            Ok(Chunk::End) => return Ok(reader.position()),
            Ok(Chunk::Rows(_) | Chunk::Entries(_)) => {}
            Err(error @ SnapshotError::Io { .. }) => return Err(error),
            Err(_) => return Ok(reader.position()),
        }
    }
}

fn describe(meta: &SnapshotMeta) -> String {
    format!("{} of group {} up to {} from {}", meta.id, meta.group, meta.last, meta.first_retained)
}

//! The rows of a snapshot as a file, `g7.state`. Releases up to 0.4.0 wrote it before they sent a snapshot.
//!
//! Nodes only delete such files. The other functions remain for programs that were written against those releases.

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use fleetline_env::incremental_sync::sync_some;
use fleetline_env::{DiskFile, OpenMode};
use fleetline_log::NodeLog;
use fleetline_state::{KeyKind, StateError, StateSnapshot};
use fleetline_types::GroupId;
use ring::digest::{Context, SHA256};

use super::optional;
use crate::format::{SnapshotRow, Trailer, header};
use crate::row_frames::{RowFrames, RowPosition};
use crate::{Chunk, Part, SnapshotDir, SnapshotError, SnapshotMeta, SnapshotReader, SnapshotSource};

impl SnapshotDir {
    /// The folder for the temporary files of backups. They may use most of the reserve, so that a full node can still be backed
    /// up. A third stays free, which is more than the log needs for revocations.
    ///
    /// # Errors
    /// `Io`.
    pub fn for_backups(&self) -> Result<SnapshotDir, SnapshotError> {
        let mut dir = self.beside("backup")?;
        dir.options.reserve_bytes /= 3;
        Ok(dir)
    }

    /// Writes the state part of a snapshot, replacing the group's older one. `rows` must be a view as of `meta.last`.
    ///
    /// # Errors
    /// `OverLimit`, `DiskFull`, `State`, `Io`. The older state part is then still there.
    pub fn write_state(
        &self,
        meta: &SnapshotMeta,
        rows: &mut dyn StateSnapshot,
    ) -> Result<(), SnapshotError> {
        let (path, temporary) = (self.path(meta.group, "state"), self.path(meta.group, "state.tmp"));
        meta.check().map_err(|error| SnapshotError::decode(&path, 0, &error))?;
        self.remove_path(&temporary)?;
        let written =
            self.write_rows(&temporary, meta, rows).and_then(|()| self.give_name(&temporary, &path));
        // The half-written file may be what fills the disk.
        written.or_else(|error| self.remove_path(&temporary).and(Err(error)))
    }

    fn write_rows(
        &self,
        path: &Path,
        meta: &SnapshotMeta,
        rows: &mut dyn StateSnapshot,
    ) -> Result<(), SnapshotError> {
        let io = |error| SnapshotError::io(path, &error);
        let file = self.open_file(path, OpenMode::OpenOrCreate)?;
        let (mut frames, mut position) = (RowFrames::default(), RowPosition::default());
        let (mut bytes, mut at, mut hash) = (header(meta), 0, Context::new(&SHA256));
        while !bytes.is_empty() {
            self.admit(bytes.len() as u64)?;
            file.write_at(at, &[IoSlice::new(&bytes)]).map_err(io)?;
            sync_some(file.as_ref(), at, at + bytes.len() as u64).map_err(io)?;
            hash.update(&bytes);
            at += bytes.len() as u64;
            bytes.clear();
            frames.append(rows, &mut position, &mut bytes)?;
        }
        let mut trailer = Trailer { rows: position.count, entries: 0, hash: [0; 32] };
        trailer.hash.copy_from_slice(hash.finish().as_ref());
        file.write_at(at, &[IoSlice::new(&trailer.frame())]).and_then(|()| file.sync_data()).map_err(io)
    }

    /// Deletes the state part of `group`, if there is one. Running transfers of it continue.
    ///
    /// # Errors
    /// `Io`.
    pub fn discard_kept(&self, group: GroupId) -> Result<(), SnapshotError> {
        self.remove(group, "state")
    }

    /// The metadata of the state part of `group`, or `None` if there is none. [`SnapshotDir::source`] verifies its
    /// rows.
    ///
    /// # Errors
    /// `Damaged`, `NewerFormat`, `Io`.
    pub fn kept(&self, group: GroupId) -> Result<Option<SnapshotMeta>, SnapshotError> {
        let path = self.path(group, "state");
        let file = optional(self.open_file(&path, OpenMode::Read))?;
        let reader = file.map(|file| SnapshotReader::begin(&path, &file, Part::State)).transpose()?;
        Ok(reader.map(|reader| reader.meta().clone()))
    }

    /// The state part of `group`, verified; `None` when there is none.
    ///
    /// # Errors
    /// `Damaged`, `NewerFormat`, `Io`.
    pub fn state(&self, group: GroupId) -> Result<Option<SnapshotReader>, SnapshotError> {
        optional(self.verified(group, "state", Part::State))
    }

    /// The byte stream of the snapshot whose state part is stored for `group`. Entries come from `log`.
    ///
    /// # Errors
    /// `Missing`, `Damaged`, `NewerFormat`, `Gone`, `Io`.
    pub fn source(&self, group: GroupId, log: Arc<dyn NodeLog>) -> Result<SnapshotSource, SnapshotError> {
        let path = self.path(group, "state");
        let file = self.open_file(&path, OpenMode::Read)?;
        let reader = SnapshotReader::verified(&path, &file, Part::State)?;
        SnapshotSource::of_view(
            reader.meta().clone(),
            Box::new(FileRows { path, file, reader, after: None }),
            log,
        )
    }

    fn verified(&self, group: GroupId, kind: &str, part: Part) -> Result<SnapshotReader, SnapshotError> {
        let path = self.path(group, kind);
        let file = self.open_file(&path, OpenMode::Read)?;
        SnapshotReader::verified(&path, &file, part)
    }
}

/// A state file as a view.
struct FileRows {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    reader: SnapshotReader,
    /// Rows up to this row are skipped.
    after: Option<(KeyKind, Bytes)>,
}

fn unreadable(error: SnapshotError) -> StateError {
    StateError::Damaged(error.to_string())
}

impl StateSnapshot for FileRows {
    fn next_rows(&mut self, _max_bytes: usize) -> Result<Vec<SnapshotRow>, StateError> {
        while let Chunk::Rows(mut rows) = self.reader.next_chunk().map_err(unreadable)? {
            rows.retain(|(kind, key, _)| Some((*kind, key.clone())) > self.after);
            if !rows.is_empty() {
                return Ok(rows);
            }
        }
        Ok(Vec::new())
    }

    fn seek(&mut self, after: Option<(KeyKind, Bytes)>) -> Result<(), StateError> {
        self.reader = SnapshotReader::begin(&self.path, &self.file, Part::State).map_err(unreadable)?;
        self.after = after;
        Ok(())
    }
}

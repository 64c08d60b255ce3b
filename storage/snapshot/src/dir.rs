//! A node's snapshot directory. Each group has at most two files, and a file's name shows its state.
//!
//! ```text
//!   g7.staging    a transfer that is under way               begin → write → finish
//!   g7.install    a complete snapshot that must be installed install
//!                 (with its progress in the name: `pending`)
//!   *.tmp         being written; worthless after a crash
//!   *.state       left by releases up to 0.4.0; worthless
//! ```
//!
//! One caller at a time per group and kind of file; different groups don't touch each other.

pub(crate) mod install_steps;
pub(crate) mod pending;
pub(crate) mod space;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use fleetline_env::{Disk, DiskFile, OpenMode};
use fleetline_log::NodeLog;
use fleetline_state::StateStore;
use fleetline_types::GroupId;
use parking_lot::Mutex;

use crate::dir::pending::{Cut, PendingFile, parse_name};
use crate::dir::space::Ledger;
use crate::format::SnapshotMeta;
use crate::verify::SnapshotReader;
use crate::{SnapshotError, Staging};

/// Where snapshots are kept, and what must be left free beside them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotOptions {
    /// The folder; created when missing.
    pub dir: PathBuf,
    /// Bytes of the file system that snapshots never use, so that they can't stop the log. Default
    /// 256 MiB.
    pub reserve_bytes: u64,
}

impl SnapshotOptions {
    /// The default reserve.
    pub fn new(dir: impl Into<PathBuf>) -> SnapshotOptions {
        SnapshotOptions { dir: dir.into(), reserve_bytes: 256 << 20 }
    }
}

/// The snapshots of one node. Clones are handles of one folder.
#[derive(Clone, Debug)]
pub struct SnapshotDir {
    disk: Arc<dyn Disk>,
    options: SnapshotOptions,
    pub(crate) ledger: Arc<Mutex<Ledger>>,
}

impl SnapshotDir {
    /// Opens the folder, creating it when missing, and deletes worthless files.
    ///
    /// # Errors
    /// `Io`.
    pub fn open(disk: Arc<dyn Disk>, options: SnapshotOptions) -> Result<SnapshotDir, SnapshotError> {
        disk.create_dir_all(&options.dir).map_err(|error| SnapshotError::io(&options.dir, &error))?;
        let dir = SnapshotDir { disk, options, ledger: Arc::default() };
        for name in dir.names()?.iter().filter(|name| name.ends_with(".tmp") || name.ends_with(".state")) {
            dir.remove_path(&dir.options.dir.join(name))?;
        }
        // The previous process may have been killed between a rename or a removal and its sync.
        dir.sync()?;
        Ok(dir)
    }

    /// The size of the group's staging file; 0 if there is none, or it can't be read.
    pub fn staged_bytes(&self, group: GroupId) -> u64 {
        let file = self.disk.open(&self.path(group, "staging"), OpenMode::Read);
        file.and_then(|file| file.len()).unwrap_or(0)
    }

    /// Deletes what an abandoned transfer has left, if anything. Its [`Staging`] must have been dropped.
    ///
    /// # Errors
    /// `Io`.
    pub fn discard_staged(&self, group: GroupId) -> Result<(), SnapshotError> {
        self.remove(group, "staging")
    }

    /// The bytes that are free on the disk, including the reserve.
    ///
    /// # Errors
    /// `Io`.
    pub fn free_bytes(&self) -> Result<u64, SnapshotError> {
        let dir = &self.options.dir;
        self.disk.free_bytes(dir).map_err(|error| SnapshotError::io(dir, &error))
    }

    /// The bytes that are kept free for the log.
    pub fn reserve_bytes(&self) -> u64 {
        self.options.reserve_bytes
    }

    /// Begins or resumes to receive the snapshot that `meta` describes. Bytes of another snapshot of
    /// the group are dropped.
    ///
    /// # Errors
    /// `OverLimit`, `Io`.
    pub fn begin(&self, meta: &SnapshotMeta) -> Result<Staging, SnapshotError> {
        Staging::begin(self.clone(), meta.clone())
    }

    /// The groups, in order, that have a complete snapshot which must be installed before they run. Check this at
    /// startup.
    ///
    /// # Errors
    /// `Io`.
    pub fn pending_installs(&self) -> Result<Vec<GroupId>, SnapshotError> {
        let names = self.names()?;
        let mut groups: Vec<GroupId> = names.iter().filter_map(|name| Some(parse_name(name)?.0)).collect();
        groups.sort_unstable();
        groups.dedup();
        Ok(groups)
    }

    /// The metadata of the complete snapshot that waits to be installed, if any.
    ///
    /// # Errors
    /// `Damaged`, `NewerFormat`, `Io`.
    pub fn pending(&self, group: GroupId) -> Result<Option<SnapshotMeta>, SnapshotError> {
        Ok(optional(PendingFile::open(self, group, OpenMode::Read))?.map(|pending| pending.meta))
    }

    /// Whether an installation in steps was interrupted. The group's rows are then incomplete, even if the log knows
    /// the applied entry.
    ///
    /// # Errors
    /// `Io`.
    pub fn is_partly_installed(&self, group: GroupId) -> Result<bool, SnapshotError> {
        Ok(self.pending_files(group)?.iter().any(Option::is_some))
    }

    /// Forgets a complete snapshot whose installation has not begun, because the replica has more by
    /// itself. Does nothing when none waits.
    ///
    /// # Errors
    /// `Io`.
    pub fn discard_pending(&self, group: GroupId) -> Result<(), SnapshotError> {
        for cut in self.pending_files(group)? {
            self.remove(group, &Cut::kind(cut))?;
        }
        self.ledger.lock().end_install(group);
        self.sync()
    }

    /// Replaces rows and log of `group` by what the complete snapshot says, makes them durable, and
    /// only then forgets the snapshot. Blocks until the log has completed everything.
    ///
    /// After an error or a crash the file is still there, and the group must not run until this was
    /// done again. When the file itself is `Damaged`, begin a new transfer: its `finish` replaces it.
    ///
    /// # Errors
    /// `DiskFull`: call it again when there is more space. Also `Missing`, `Damaged`, `NewerFormat`, `State`, `Log`, `Io`.
    pub fn install(
        &self,
        group: GroupId,
        log: &dyn NodeLog,
        state: &dyn StateStore,
    ) -> Result<SnapshotMeta, SnapshotError> {
        let pending = PendingFile::open(self, group, OpenMode::ReadWrite)?;
        let meta = pending.meta.clone();
        if meta.group != group {
            return Err(SnapshotError::Unexpected {
                path: pending.path.display().to_string(),
                expected: format!("a snapshot of group {group}"),
                found: format!("one of group {}", meta.group),
            });
        }
        if pending.cut.is_none() {
            for cut in self.pending_files(group)?.into_iter().filter(Option::is_some) {
                self.remove(group, &Cut::kind(cut))?;
            }
        }
        // The sync after the file was named may have failed.
        self.sync()?;
        let cost = pending.sections.iter().map(|section| section.cost).sum();
        let room = if pending.cut.is_none() { self.room_for_all(group, cost)? } else { None };
        if room.is_some() {
            let reader = SnapshotReader::begin(&pending.path, &pending.file)?;
            crate::install::install(reader, log, state)?;
        } else {
            crate::dir::install_steps::install(self, pending, log, state)?;
        }
        self.discard_pending(group)?;
        Ok(meta)
    }

    /// Removes all files of a group whose removal the control group has committed.
    ///
    /// # Errors
    /// `Io`.
    pub fn remove_group(&self, group: GroupId) -> Result<(), SnapshotError> {
        self.discard_staged(group)?;
        self.discard_pending(group)
    }

    pub(crate) fn names(&self) -> Result<Vec<String>, SnapshotError> {
        let dir = &self.options.dir;
        self.disk.list(dir).map_err(|error| SnapshotError::io(dir, &error))
    }

    /// The progress of each file of `group` that must be installed.
    pub(crate) fn pending_files(&self, group: GroupId) -> Result<Vec<Option<Cut>>, SnapshotError> {
        let names = self.names()?;
        let files = names.iter().filter_map(|name| parse_name(name));
        Ok(files.filter(|(of, _)| *of == group).map(|(_, cut)| cut).collect())
    }

    pub(crate) fn path(&self, group: GroupId, kind: &str) -> PathBuf {
        self.options.dir.join(format!("{group}.{kind}"))
    }

    pub(crate) fn open_file(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, SnapshotError> {
        // Opening an encrypted file reads its first block.
        self.disk.open(path, mode).map_err(|error| SnapshotError::read(path, 0, &error))
    }

    /// Renames a synced file to the name that says it is complete.
    pub(crate) fn give_name(&self, from: &Path, to: &Path) -> Result<(), SnapshotError> {
        self.disk.rename(from, to).map_err(|error| SnapshotError::io(to, &error))?;
        self.sync()
    }

    /// Whether `bytes` more leave the reserve alone.
    pub(crate) fn admit(&self, bytes: u64) -> Result<(), SnapshotError> {
        let free_bytes = self.free_bytes()?;
        let reserve_bytes = self.options.reserve_bytes;
        if free_bytes.saturating_sub(bytes) < reserve_bytes {
            return Err(SnapshotError::DiskFull { free_bytes, reserve_bytes });
        }
        Ok(())
    }

    fn remove(&self, group: GroupId, kind: &str) -> Result<(), SnapshotError> {
        self.remove_path(&self.path(group, kind))
    }

    fn remove_path(&self, path: &Path) -> Result<(), SnapshotError> {
        let removed = self.disk.remove(path).map_err(|error| SnapshotError::io(path, &error));
        optional(removed).map(|_| ())
    }

    fn sync(&self) -> Result<(), SnapshotError> {
        let dir = &self.options.dir;
        self.disk.sync_dir(dir).map_err(|error| SnapshotError::io(dir, &error))
    }
}

fn optional<T>(found: Result<T, SnapshotError>) -> Result<Option<T>, SnapshotError> {
    match found {
        Ok(found) => Ok(Some(found)),
        Err(SnapshotError::Missing { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

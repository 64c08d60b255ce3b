//! Keeps a second physical copy of the store, for a node that has the only replica of a group.
//!
//! The copy is a backup of RocksDB's backup engine. An update copies only the new tables and the manifest, verifies their
//! checksums, and then deletes the earlier backup. So a crash leaves at least one complete backup. Rows are copied as they are
//! stored, and encrypted rows stay encrypted.
//!
//! Called by `rocks`. Invariants:
//! 1. When a flush succeeds, the spare has all that the flush has made durable, or there is no spare. So the log never loses
//!    entries that the spare needs.
//! 2. A failure of the spare, or a lack of space, removes the spare and fails nothing else.
//! 3. Damage in the store never replaces a good spare. The flush fails instead.
//!
//! Not here: when a spare is needed, and whether the log continues it (`broker/node`).

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rocksdb::backup::{BackupEngine, BackupEngineOptions, RestoreOptions};
use rocksdb::{DB, Env};

use super::damage::{During, is_system_error, sorted};
use super::manifest;
use super::spare_files::{self, SpareFile};
use crate::StateError;

/// Names the node whose store was copied. It is written last, so a spare without it is incomplete.
const OWNER: &str = "owner";
/// Begins the description of damage that an update has found in the store.
const FOUND_BY_COPYING: &str = "a file of the store can't be copied to the spare";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    /// There is no spare. Files that are left in its directory are not used.
    Absent,
    /// An earlier process has written the spare. Its tables may differ from the store's tables of the same number.
    Found,
    /// This process has updated the spare.
    Current,
}

/// The spare copy of a store, which may not exist yet. See the module.
pub struct SpareCopy {
    dir: PathBuf,
    room: Box<dyn Fn() -> u64 + Send + Sync>,
    /// Bytes of the room that only updates may use.
    update_bytes: u64,
    /// Held during an update. Only flushes and background work take it.
    status: Mutex<Status>,
}

fleetline_types::debug_without_secrets!(SpareCopy { dir });

impl SpareCopy {
    /// Looks for the spare of `owner` in `dir`. `room` returns the number of bytes by which the spare may grow.
    pub fn find(
        dir: PathBuf,
        owner: Option<&str>,
        room: impl Fn() -> u64 + Send + Sync + 'static,
    ) -> SpareCopy {
        let is_found = owner.is_some_and(|owner| is_owned_by(&dir, owner));
        let status = Mutex::new(if is_found { Status::Found } else { Status::Absent });
        SpareCopy { dir, room: Box::new(room), update_bytes: 0, status }
    }

    /// Keeps `bytes` of the room for updates, so that an existing spare outlasts a disk that has become full.
    pub fn with_room_for_updates(self, bytes: u64) -> SpareCopy {
        SpareCopy { update_bytes: bytes, ..self }
    }

    /// Whether there is a spare. Blocks during an update.
    pub fn exists(&self) -> bool {
        *self.status.lock() != Status::Absent
    }

    /// Whether an update has found this [recorded damage](super::RocksState::known_damage). It may be in a part of a file that
    /// reading the rows doesn't reveal.
    pub fn has_found(damage: &str) -> bool {
        damage.starts_with(FOUND_BY_COPYING)
    }

    /// Stops using the spare. Its files stay until an intact store replaces them.
    pub fn distrust(&self) {
        *self.status.lock() = Status::Absent;
    }

    /// Deletes the spare, and files that are left of one. Blocks.
    ///
    /// # Errors
    /// If files are left. They are not used.
    pub fn remove(&self) -> Result<(), StateError> {
        self.distrust();
        self.clear().map_err(failed)
    }

    /// Writes a store into the directory `to`, and verifies the checksums of its files. Blocks.
    ///
    /// # Errors
    /// `Damaged` if the spare is damaged; `Store` for other failures, such as a full disk.
    pub fn restore(&self, to: &Path) -> Result<(), StateError> {
        let mut engine = self.engine()?;
        // After a crash, the newest backup may be one whose manifest was not verified yet.
        let backups = engine.get_backup_info().into_iter().map(|backup| backup.backup_id);
        let newest = backups.filter(|id| spare_files::has_intact_manifest(&self.dir, *id)).max();
        let newest =
            newest.ok_or_else(|| StateError::Damaged("the spare has no intact backup".to_owned()))?;
        let restored = engine.restore_from_backup(to, to, &RestoreOptions::default(), newest);
        restored.map_err(|error| sorted(error, During::Open))
    }

    /// Writes the spare unless it exists. `verify` checks the store before any earlier files are deleted.
    pub(super) fn create(
        &self,
        db: &DB,
        owner: &str,
        verify: impl FnOnce() -> Result<(), StateError>,
    ) -> Result<(), StateError> {
        if self.exists() {
            return if is_owned_by(&self.dir, owner) {
                Ok(())
            } else {
                self.write_owner(owner).map_err(failed)
            };
        }
        if !self.dir.exists() {
            self.check_room(db, &[], self.update_bytes)?;
        }
        verify()?;
        let write = || -> Result<(), StateError> {
            self.clear()
                .and_then(|()| DirBuilder::new().recursive(true).mode(0o700).create(&self.dir))
                .map_err(failed)?;
            self.check_room(db, &[], self.update_bytes)?;
            self.copy(db)?;
            // Flushes have skipped the spare so far.
            let mut status = self.status.lock();
            self.copy(db)?;
            self.write_owner(owner).map_err(failed)?;
            *status = Status::Current;
            Ok(())
        };
        write().inspect_err(|_| drop(self.clear()))?;
        tracing::info!(dir = %self.dir.display(), "the spare copy of the state store is written");
        Ok(())
    }

    /// Brings the spare up to date after a flush, or removes it. Fails only with `Damaged`, for damage in the store.
    pub(super) fn update(&self, db: &DB) -> Result<(), StateError> {
        let mut status = self.status.lock();
        if *status == Status::Absent {
            return Ok(());
        }
        let copied = self.files().and_then(|_| match self.copy(db) {
            // The damage may be in the spare or in a table that the spare repairs, and a read may fail only once.
            Err(StateError::Damaged(_)) => {
                self.repair(db, *status, &self.files()?).and_then(|()| self.copy(db))
            }
            copied => copied,
        });
        match copied {
            Ok(()) => *status = Status::Current,
            Err(StateError::Damaged(damage)) => {
                return Err(StateError::Damaged(format!("{FOUND_BY_COPYING}: {damage}")));
            }
            Err(error) => self.give_up(&mut status, &error),
        }
        Ok(())
    }

    /// Checks both copies of one file.
    pub(super) fn check(&self, db: &DB, number: usize) {
        let mut status = self.status.lock();
        if *status == Status::Absent {
            return;
        }
        let checked =
            self.files().and_then(|files| self.repair(db, *status, &files[number % files.len()..][..1]));
        if let Err(error) = checked {
            self.give_up(&mut status, &error);
        }
    }

    /// Rewrites the store's damaged tables from the spare. Returns `false` if it couldn't compare them.
    pub(super) fn repair_store(&self, db: &DB) -> bool {
        if *self.status.lock() == Status::Found && self.update(db).is_err() {
            return false;
        }
        let status = self.status.lock();
        *status == Status::Current && self.files().and_then(|files| self.repair(db, *status, &files)).is_ok()
    }

    /// Rewrites each damaged table from its other copy. Fails with `Store` if a file of the spare stays damaged.
    fn repair(&self, db: &DB, status: Status, files: &[SpareFile]) -> Result<(), StateError> {
        let store = (status == Status::Current).then(|| db.path());
        files.iter().try_for_each(|file| file.repair(store)).map_err(failed)
    }

    /// Adds a backup, and deletes the earlier backups. Fails with `Damaged` if it meets corruption or a read error.
    fn copy(&self, db: &DB) -> Result<(), StateError> {
        self.check_room(db, &self.files().unwrap_or_default(), 0)?;
        let mut engine = self.engine().map_err(failed)?;
        engine.create_new_backup(db).map_err(|error| match sorted(error, During::Write) {
            StateError::Store(reason) if is_fault_of_store(db, &reason) => StateError::Damaged(reason),
            error => error,
        })?;
        let newest = engine.get_backup_info().iter().map(|backup| backup.backup_id).max().unwrap_or_default();
        if !spare_files::has_intact_manifest(&self.dir, newest) {
            spare_files::forget(&self.dir, newest).map_err(failed)?;
            return Err(StateError::Damaged("the manifest has a damaged record".to_owned()));
        }
        engine.purge_old_backups(1).map_err(failed)
    }

    /// Fails unless the tables fit that the spare doesn't have yet, with `kept_bytes` left over.
    fn check_room(&self, db: &DB, copied: &[SpareFile], kept_bytes: u64) -> Result<(), StateError> {
        let copied: BTreeSet<String> = copied.iter().filter_map(SpareFile::table_name).collect();
        let tables = db.live_files().map_err(failed)?;
        let new = tables.iter().filter(|table| !copied.contains(table.name.trim_start_matches('/')));
        let (needed, room) =
            (new.map(|table| table.size as u64).sum::<u64>(), (self.room)().saturating_sub(kept_bytes));
        if needed > room {
            return Err(failed(format!("it needs {needed} more bytes, but the disk has room for {room}")));
        }
        Ok(())
    }

    /// The files of the newest backup; at least one.
    fn files(&self) -> Result<Vec<SpareFile>, StateError> {
        spare_files::list(&self.dir).map_err(failed)
    }

    fn engine(&self) -> Result<BackupEngine, StateError> {
        let open = || BackupEngine::open(&BackupEngineOptions::new(&self.dir)?, &Env::new()?);
        open().map_err(|error| sorted(error, During::Open))
    }

    fn write_owner(&self, owner: &str) -> io::Result<()> {
        let mut file = File::create(self.dir.join(OWNER))?;
        file.write_all(owner.as_bytes())?;
        file.sync_all()?;
        self.dir.ancestors().take(2).try_for_each(|dir| File::open(dir)?.sync_all())
    }

    fn give_up(&self, status: &mut Status, error: &StateError) {
        *status = Status::Absent;
        let left = self.clear().err().map(|error| error.to_string());
        tracing::warn!(%error, left, "the spare copy of the state store is removed, and will be written again");
    }

    fn clear(&self) -> io::Result<()> {
        let if_present = |result: io::Result<()>| match result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        };
        if_present(fs::remove_file(self.dir.join(OWNER)))?;
        if_present(fs::remove_dir_all(&self.dir))
    }
}

/// Whether a backup has failed because of a file of the store. Each backup opens all of them.
fn is_fault_of_store(db: &DB, reason: &str) -> bool {
    let names_file = reason.contains(&*db.path().join("").to_string_lossy());
    let lacks_manifest = || manifest::current(db.path()).is_ok_and(|manifest| !manifest.exists());
    !is_system_error(reason) && (names_file || lacks_manifest())
}

fn is_owned_by(dir: &Path, owner: &str) -> bool {
    fs::read(dir.join(OWNER)).is_ok_and(|found| found == owner.as_bytes())
}

fn failed(error: impl fmt::Display) -> StateError {
    StateError::Store(format!("spare copy: {error}"))
}

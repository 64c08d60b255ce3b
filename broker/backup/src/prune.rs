//! Removes old backups, the pieces that only they needed, and the leftovers of backups that were killed.
//!
//! Invariants:
//!
//! 1. A backup goes only if a later, intact backup of the same hub stays.
//! 2. A piece stays while any backup may need it: a listed one, a running one, or one whose manifest can't be read.
//! 3. Files of other programs stay, and so do manifests that can't be read.
//! 4. Nothing is removed before all directories have been listed.

use std::collections::BTreeSet;

use object_store::path::Path;
use object_store::{Error, ObjectMeta, ObjectStoreExt};

use crate::catalog::Catalog;
use crate::check::{Check, check_group};
use crate::manifest::Backup;
use crate::names::{self, BACKUPS, GROUPS, Name, RUNNING};
use crate::store::failure::is_locked;
use crate::{ArchiveError, Store, running};

/// A file that no manifest names is a leftover once it is this old. Until then its backup may still be running.
const LEFTOVER_MS: u64 = 24 * 60 * 60 * 1000;

/// A summary of the removals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// Backups.
    pub backups: usize,
    /// Pieces that no other backup needs.
    pub pieces: usize,
}

/// [`prune_with`] with the default check and without warnings.
///
/// # Errors
/// When the store doesn't answer, or refuses to delete.
pub async fn prune(store: &Store, before_ms: u64, now_ms: u64) -> Result<Pruned, ArchiveError> {
    prune_with(store, before_ms, now_ms, Check::default(), drop).await
}

/// Removes the backups that began before `before_ms`, and the pieces that no backup needs any more. The newest intact backup
/// of each hub stays; `check` says how it is examined. `warn` gets a line for each problem that is found.
///
/// # Errors
/// When the store doesn't answer, or refuses to delete.
pub async fn prune_with(
    store: &Store,
    before_ms: u64,
    now_ms: u64,
    check: Check,
    warn: impl Fn(String),
) -> Result<Pruned, ArchiveError> {
    let catalog = Catalog::read(store).await?;
    for unreadable in &catalog.unreadable {
        warn(format!("{unreadable}; pieces up to that time are kept until you repair or delete that file"));
    }
    let expired = expired(store, &catalog.backups, before_ms, check, &warn).await?;
    let stored = group_files(store).await?;
    let manifests = names::files(store, BACKUPS).await?;
    let announcements = names::files(store, RUNNING).await?;
    let mut removals = Removals { store, locked: Vec::new() };
    let mut pruned = Pruned::default();
    for backup in &expired {
        pruned.backups += usize::from(removals.remove(&backup.object()).await?);
    }
    let released: BTreeSet<&str> =
        expired.iter().flat_map(|backup| backup.pieces()).map(|piece| piece.object.as_str()).collect();
    let is_old = |file: &ObjectMeta| {
        let modified_ms = u64::try_from(file.last_modified.timestamp_millis()).unwrap_or_default();
        now_ms.saturating_sub(modified_ms) > LEFTOVER_MS
    };
    // This includes the pieces of a backup whose manifest is locked.
    let needed = Needed::read(store, is_old).await?;
    for file in &stored {
        let piece = names::noted_piece(file.location.as_ref());
        let is_unused = match Name::of(&file.location) {
            _ if needed.pieces.contains(piece) => false,
            Some(Name::Piece(time)) if needed.covers(time) => false,
            Some(Name::Unfinished(time)) if needed.running.contains(&time) => false,
            Some(Name::Piece(_) | Name::Unfinished(_)) => released.contains(piece) || is_old(file),
            Some(Name::Json(_)) | None => released.contains(piece),
        };
        if is_unused && removals.remove(&file.location).await? {
            pruned.pieces += usize::from(piece == file.location.as_ref());
        }
    }
    for (folder, files) in [(BACKUPS, manifests), (RUNNING, announcements)] {
        for file in files.iter().filter(|file| is_old(file)) {
            let name = Name::of(&file.location);
            if matches!((folder, name), (_, Some(Name::Unfinished(_))) | (RUNNING, Some(Name::Json(_)))) {
                removals.remove(&file.location).await?;
            }
        }
    }
    if let Some(first) = removals.locked.first() {
        let count = removals.locked.len();
        warn(format!("the store has locked {count} files, such as {first}; they stay until a later prune"));
    }
    Ok(pruned)
}

/// The files of all groups.
async fn group_files(store: &Store) -> Result<Vec<ObjectMeta>, ArchiveError> {
    let mut files = Vec::new();
    for folder in store.list_with_delimiter(Some(&Path::from(GROUPS))).await?.common_prefixes {
        if folder.filename().is_some_and(names::is_number) {
            files.extend(names::files(store, folder.as_ref()).await?);
        }
    }
    Ok(files)
}

/// The backups that began before `before_ms` and have an intact successor.
async fn expired<'a>(
    store: &Store,
    backups: &'a [Backup],
    before_ms: u64,
    check: Check,
    warn: &impl Fn(String),
) -> Result<Vec<&'a Backup>, ArchiveError> {
    let mut intact = Vec::<&Backup>::new();
    let mut expired = Vec::new();
    for backup in backups.iter().rev() {
        if intact.iter().any(|later| later.follows(backup)) {
            expired.extend((backup.made_ms < before_ms).then_some(backup));
            continue;
        }
        // A check may read the whole backup, so it is made only if a removal depends on it.
        if !backups.iter().any(|earlier| earlier.made_ms < before_ms && backup.follows(earlier)) {
            continue;
        }
        match check_all(store, backup, check).await {
            Ok(()) => intact.push(backup),
            Err(ArchiveError::Unusable(damage)) => {
                warn(format!("{} can't be restored, so the one before it is kept: {damage}", backup.title()));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(expired)
}

async fn check_all(store: &Store, backup: &Backup, check: Check) -> Result<(), ArchiveError> {
    for group in backup.groups.keys() {
        check_group(store, backup, *group, check).await?;
    }
    Ok(())
}

/// The pieces that must stay.
#[derive(Default)]
struct Needed {
    pieces: BTreeSet<String>,
    /// When the running backups began.
    running: BTreeSet<u64>,
    /// The newest backup whose pieces aren't known. It may need any piece up to its own time.
    unknown_ms: Option<u64>,
}

impl Needed {
    /// Announcements are read before manifests, because a backup that finishes writes its manifest before it removes its
    /// announcement.
    async fn read(store: &Store, is_old: impl Fn(&ObjectMeta) -> bool) -> Result<Needed, ArchiveError> {
        let mut needed = Needed::default();
        for file in names::files(store, RUNNING).await?.iter().filter(|file| !is_old(file)) {
            let Some(Name::Json(made_ms)) = Name::of(&file.location) else { continue };
            needed.running.insert(made_ms);
            match running::inherited(store, &file.location).await? {
                Some(pieces) => needed.pieces.extend(pieces),
                None => needed.unknown_ms = Some(made_ms),
            }
        }
        let catalog = Catalog::read(store).await?;
        needed
            .pieces
            .extend(catalog.backups.iter().flat_map(Backup::pieces).map(|piece| piece.object.clone()));
        needed.unknown_ms = needed.unknown_ms.max(catalog.unreadable.last().map(|backup| backup.made_ms));
        Ok(needed)
    }

    /// Whether a piece of that time may be needed although no manifest names it.
    fn covers(&self, made_ms: u64) -> bool {
        self.running.contains(&made_ms) || self.unknown_ms.is_some_and(|unknown| made_ms <= unknown)
    }
}

/// Removes files, and notes those that the store has locked.
struct Removals<'a> {
    store: &'a Store,
    locked: Vec<Path>,
}

impl Removals<'_> {
    /// Returns whether the file is gone. Another `prune` may have been faster.
    async fn remove(&mut self, path: &Path) -> Result<bool, ArchiveError> {
        match self.store.delete(path).await {
            Ok(()) | Err(Error::NotFound { .. }) => Ok(true),
            Err(error) if is_locked(&error) => {
                self.locked.push(path.clone());
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }
}

//! Removes old backups, the pieces that only they needed, and the leftovers of backups that were killed.
//!
//! Invariants:
//!
//! 1. A backup goes only if a later, intact backup of the same hub stays. A partial backup never replaces a complete one.
//! 2. A piece stays while any backup may need it: a listed one, a running one, or one whose manifest can't be read.
//! 3. Files of other programs stay, and so do manifests that can't be read.
//! 4. Nothing is removed before all directories have been listed.
//! 5. A file that is locked, or that may not be deleted, doesn't keep other files from being removed.

use std::collections::BTreeSet;

use object_store::path::Path;
use object_store::{Error, ObjectMeta, ObjectStoreExt};

use crate::catalog::Catalog;
use crate::manifest::Backup;
use crate::names::{self, BACKUPS, GROUPS, Name, RUNNING};
use crate::store::failure::{is_locked, is_refused};
use crate::verify_earlier_pieces::{Check, check_group};
use crate::{ArchiveError, Store, running_marker};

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

/// Removes the backups that began before `before_ms`, and the pieces that no backup needs any more. The newest intact backup
/// of each hub stays; `check` says how it is examined. `warn` gets a line for each problem that is found.
///
/// # Errors
/// When the store doesn't answer, or refuses to delete.
pub async fn prune(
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
    let mut removals = Removals { store, locked: Vec::new(), forbidden: None };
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
    removals.forbidden.map_or(Ok(pruned), |error| Err(error.into()))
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
        if intact.iter().any(|later| later.replaces(backup)) {
            expired.extend((backup.made_ms < before_ms).then_some(backup));
            continue;
        }
        // A check may read the whole backup, so it is made only if a removal depends on it.
        if !backups.iter().any(|earlier| earlier.made_ms < before_ms && backup.replaces(earlier)) {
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
            match running_marker::inherited(store, &file.location).await? {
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
    /// The error of the first deletion that lacked permission.
    forbidden: Option<Error>,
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
            Err(error) if is_refused(&error) => {
                self.forbidden.get_or_insert(error);
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::stream::BoxStream;
    use futures::{StreamExt, TryStreamExt};
    use object_store::memory::InMemory;
    use object_store::{
        CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectStore, PutMultipartOptions,
        PutOptions, PutPayload, PutResult, Result,
    };

    use super::*;

    /// A store in which the files of group 1 belong to another user.
    #[derive(Debug, Default)]
    struct Protected(InMemory);

    impl std::fmt::Display for Protected {
        fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            formatter.write_str("Protected")
        }
    }

    #[async_trait::async_trait]
    impl ObjectStore for Protected {
        fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
            let check = |path: Path| async move {
                if path.as_ref().starts_with("groups/1/") {
                    let source = Box::new(std::io::Error::from_raw_os_error(13));
                    return Err(Error::Generic { store: "directory", source });
                }
                Ok(path)
            };
            self.0.delete_stream(paths.and_then(check).boxed())
        }

        async fn put_opts(&self, path: &Path, bytes: PutPayload, options: PutOptions) -> Result<PutResult> {
            self.0.put_opts(path, bytes, options).await
        }

        async fn put_multipart_opts(
            &self,
            path: &Path,
            options: PutMultipartOptions,
        ) -> Result<Box<dyn MultipartUpload>> {
            self.0.put_multipart_opts(path, options).await
        }

        async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
            self.0.get_opts(path, options).await
        }

        fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
            self.0.list(prefix)
        }

        async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
            self.0.list_with_delimiter(prefix).await
        }

        async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
            self.0.copy_opts(from, to, options).await
        }
    }

    #[tokio::test]
    async fn a_file_without_permission_is_reported_after_the_others_are_removed() {
        let store: Store = Arc::new(Protected::default());
        let pieces = [1, 2].map(|group| Path::from(names::piece(group, 1, 1)));
        for piece in &pieces {
            store.put(piece, "leftover".into()).await.unwrap();
        }
        let error = prune(&store, 0, u64::MAX, crate::Check::default(), drop).await.unwrap_err().to_string();
        assert!(error.contains("Permission denied"), "{error}");
        assert!(store.head(&pieces[0]).await.is_ok() && store.head(&pieces[1]).await.is_err());
    }
}

//! A directory of backups. Unlike a directory of uploads, it is private and tolerates files of other programs.
//!
//! Backups hold the keys of devices and of the hub's CA, so only their owner may read them. The listing of `object_store`
//! fails on one odd name or unreadable subdirectory. It also hides half-written files, which `prune` has to remove.

use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path as FilePath;

use fleetline_env::Disk;
use fleetline_env::real::RealDisk;
use object_store::path::Path;
use object_store::{ListResult, ObjectMeta};

/// Creates a directory and its missing parents durably, for their owner only.
pub(crate) fn create_folder(folder: &FilePath) -> io::Result<()> {
    create_synced(folder, 0o700)
}

/// Creates a directory and its missing parents with this mode, less the umask, and makes their names durable.
pub(super) fn create_synced(folder: &FilePath, mode: u32) -> io::Result<()> {
    let missing = folder.ancestors().take_while(|folder| !folder.exists()).count();
    DirBuilder::new().recursive(true).mode(mode).create(folder)?;
    folder.ancestors().skip(1).take(missing).for_each(sync_folder);
    Ok(())
}

/// Makes the names of manifests and directories durable. A process that was killed before its sync may have left names that
/// a power failure would still undo, after a new backup has built on them or `prune` has removed the older backups.
pub(crate) fn sync_names(root: &FilePath) {
    for folder in [root.join("backups"), root.join("groups"), root.to_owned()] {
        sync_folder(&folder);
    }
}

fn sync_folder(folder: &FilePath) {
    // Some network file systems can't sync a directory. Their server makes the names durable.
    if let Err(error) = RealDisk.sync_dir(folder) {
        tracing::debug!(%error, folder = %folder.display(), "a directory could not be synced");
    }
}

/// Creates a file that must not exist yet, for its owner only.
pub(crate) fn create_file(path: &FilePath) -> io::Result<()> {
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map(drop)
}

/// Closes the pieces that release 0.2.0 left readable for all users. Access for a group is the operator's choice, and stays.
pub(crate) fn close_to_others(root: &FilePath) {
    let groups = root.join("groups");
    let Ok(mode) = fs::metadata(&groups).map(|found| found.mode() & 0o7777) else { return };
    if mode & 0o007 != 0
        && let Err(error) = fs::set_permissions(&groups, Permissions::from_mode(mode & !0o007))
    {
        tracing::warn!(%error, folder = %groups.display(), "other users may be able to read backups");
    }
}

/// The files and subdirectories directly below `prefix`. Names that no object can have are skipped, and so are pipes and
/// devices.
pub(crate) fn list(root: &FilePath, prefix: &Path) -> io::Result<ListResult> {
    let mut list =
        ListResult { common_prefixes: Vec::new(), objects: Vec::new(), extensions: Default::default() };
    let folder = root.join(prefix.as_ref());
    let entries = match fs::read_dir(&folder) {
        Ok(entries) => entries,
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(list);
        }
        Err(error) => return Err(io::Error::new(error.kind(), format!("{}: {error}", folder.display()))),
    };
    for entry in entries {
        let entry = entry?;
        let location =
            entry.file_name().to_str().and_then(|name| Path::parse(format!("{prefix}/{name}")).ok());
        let Some(location) = location else { continue };
        // A link that leads nowhere is listed as itself.
        let found = match fs::metadata(entry.path()).or_else(|_| entry.metadata()) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            found => found?,
        };
        if found.is_dir() {
            list.common_prefixes.push(location);
        } else if found.is_file() || found.is_symlink() {
            let e_tag = Some(format!("{:x}.{:x}-{:x}", found.mtime(), found.mtime_nsec(), found.len()));
            let last_modified = found.modified()?.into();
            list.objects.push(ObjectMeta {
                location,
                last_modified,
                size: found.len(),
                e_tag,
                version: None,
            });
        }
    }
    Ok(list)
}

/// Removes a file, also a half-written one. A file that is gone already is no error.
pub(crate) fn remove(root: &FilePath, location: &Path) -> io::Result<()> {
    let path = root.join(location.as_ref());
    match fs::remove_file(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(io::Error::new(error.kind(), format!("{}: {error}", path.display())))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::fs::File;
    use std::os::unix::ffi::OsStrExt;

    use fleetline_config::ObjectPlace;
    use object_store::ObjectStoreExt;

    use super::*;
    use crate::{list, open_backups, open_existing_backups, prune};

    #[tokio::test]
    async fn backups_are_private() {
        let root = tempfile::tempdir().unwrap();
        let place = root.path().join("place");
        let store = open_backups(&ObjectPlace::Folder(place.clone())).await.unwrap();
        store.put(&Path::from("groups/0/piece"), "keys".into()).await.unwrap();
        let mode = |name: &str| fs::metadata(place.join(name)).unwrap().mode() & 0o777;
        assert_eq!(["", "groups", "groups/0", "groups/0/piece"].map(mode), [0o700, 0o700, 0o700, 0o600]);
        fs::set_permissions(place.join("groups"), Permissions::from_mode(0o755)).unwrap();
        open_backups(&ObjectPlace::Folder(place.clone())).await.unwrap();
        assert_eq!(mode("groups"), 0o750);
    }

    #[tokio::test]
    async fn reading_creates_nothing() {
        let root = tempfile::tempdir().unwrap();
        let changed = || fs::metadata(root.path()).unwrap().modified().unwrap();
        File::open(root.path()).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        let mistyped = open_existing_backups(&ObjectPlace::Folder(root.path().join("bakcups"))).await;
        assert!(mistyped.unwrap_err().to_string().contains("bakcups"));
        let store = open_existing_backups(&ObjectPlace::Folder(root.path().to_owned())).await.unwrap();
        assert!(list(&store).await.unwrap().is_empty());
        assert_eq!(changed(), std::time::UNIX_EPOCH);
    }

    #[tokio::test]
    async fn a_manifest_behind_a_broken_link_keeps_its_pieces() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        for folder in ["groups/1", "backups"] {
            fs::create_dir_all(at(folder)).unwrap();
        }
        let piece = at("groups/1/00000000000005-1.fls");
        fs::write(&piece, "rows").unwrap();
        std::os::unix::fs::symlink(at("unmounted"), at("backups/00000000000005.json")).unwrap();
        let store = open_existing_backups(&ObjectPlace::Folder(root.path().to_owned())).await.unwrap();
        prune(&store, 0, u64::MAX, crate::Check::default(), drop).await.unwrap();
        assert!(piece.exists());
    }

    #[tokio::test]
    async fn odd_files_are_kept_and_half_written_ones_are_pruned_when_old() {
        let root = tempfile::tempdir().unwrap();
        let leftovers = ["groups/1/00000000000005-1.fls#1", "backups/00000000000005.json#1"];
        for folder in ["groups/1", "backups"].map(|name| root.path().join(name)) {
            fs::create_dir_all(folder.join("00000000000009.json")).unwrap();
            fs::write(folder.join("Icon\r"), "").unwrap();
            fs::write(folder.join(OsStr::from_bytes(b"caf\xe9")), "").unwrap();
            std::os::unix::fs::symlink(folder.join("loop"), folder.join("loop")).unwrap();
        }
        leftovers.iter().for_each(|name| fs::write(root.path().join(name), "half").unwrap());
        let store = open_existing_backups(&ObjectPlace::Folder(root.path().to_owned())).await.unwrap();
        let counts =
            || ["groups/1", "backups"].map(|name| fs::read_dir(root.path().join(name)).unwrap().count());
        let now_ms = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
        prune(&store, now_ms, now_ms, crate::Check::default(), drop).await.unwrap();
        assert_eq!(counts(), [5, 5]);
        prune(&store, now_ms, 2 * now_ms, crate::Check::default(), drop).await.unwrap();
        assert_eq!(counts(), [4, 4]);
        assert!(leftovers.iter().all(|name| !root.path().join(name).exists()));
    }
}

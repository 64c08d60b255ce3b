//! Opens the store for the files that devices upload and for firmware updates, and limits how much of a disk they may take.
//!
//! Invariants:
//! 1. A node that has data starts whatever the state of the store is, because telemetry must not depend on file uploads (P44).
//!    Only a new node is stopped by a store that refuses it (no such bucket, wrong keys), which shows a mistake early.
//! 2. Uploads into a directory leave free space on its disk, because the log may be on the same disk.
//!
//! `broker/frontends/http` names the files and authorizes uploads.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fleetline_backup::Store;
use fleetline_backup::store::{MonitoredStore, open_cloud, open_directory};
use fleetline_config::{NodeConfig, ObjectPlace};
use fleetline_fleet::UpdateStorage;
use fleetline_http_frontend::{BytesLeft, ObjectFront, ObjectLimits};

use crate::error::NodeError;
use crate::storage::data_dir::DataDir;

/// The most free space that uploads must leave on a disk.
const FREE_RESERVE_MAX: u64 = 10 << 30;

/// Files and blocks of any size are synced before they are acknowledged, because the device then deletes its copy.
const SYNCED_FROM_BYTES: usize = 0;

/// How long the start waits for a directory, which may be on a network file system.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The files in the location that the option `objects` names.
pub(crate) struct Objects {
    pub(crate) uploads: Arc<ObjectFront>,
    pub(crate) updates: UpdateStorage,
    /// The store, unless it is in the data directory.
    pub(crate) outside: Option<Arc<MonitoredStore>>,
}

/// Opens the location that the option `objects` names. `is_new` says that the node belongs to no cluster yet.
///
/// # Errors
/// A message with the option's value, the cause and the fix.
pub(crate) async fn open(config: &NodeConfig, data: &DataDir, is_new: bool) -> Result<Objects, NodeError> {
    let place = &config.objects;
    if matches!(place, ObjectPlace::Data) {
        let path = data.path("objects");
        let store =
            open_directory(&path, SYNCED_FROM_BYTES).map_err(|error| NodeError::data(&path, error))?;
        note_shared_disk(&path, config, data);
        return Ok(on_disk(store, &path, config));
    }
    let invalid = |error: String| NodeError::Config(format!("objects = {place}: {error}"));
    let opened = if is_new { Some(open_checked(place).await.map_err(invalid)?) } else { None };
    let monitored = Arc::new(MonitoredStore::new(place.clone(), SYNCED_FROM_BYTES, opened));
    // `services/external_failures.rs` reports a failure, and tries again.
    let is_open = matches!(tokio::time::timeout(OPEN_TIMEOUT, monitored.open()).await, Ok(Ok(_)));
    let store: Store = monitored.clone();
    let outside = Some(monitored);
    if let ObjectPlace::Folder(path) = place {
        if is_open {
            note_shared_disk(path, config, data);
        }
        return Ok(Objects { outside, ..on_disk(store, path, config) });
    }
    let updates = update_storage(store.clone(), config, None);
    Ok(Objects { uploads: ObjectFront::new(store, limits(config)), updates, outside })
}

/// Opens a store, unless it refuses this node. A store that doesn't answer may come back.
async fn open_checked(place: &ObjectPlace) -> Result<Store, String> {
    match place {
        ObjectPlace::Folder(path) => open_directory(path, SYNCED_FROM_BYTES)
            .map_err(|error| format!("{error}; name a directory that is writable or can be created")),
        _ => Ok(open_cloud(place).await?.store),
    }
}

/// `disk` is the free space of a directory. Without it, the store is in the cloud, and all nodes share it.
fn update_storage(store: Store, config: &NodeConfig, disk: Option<BytesLeft>) -> UpdateStorage {
    let is_shared = disk.is_none();
    UpdateStorage { store, is_shared, bytes_left: disk, bytes_max: bound(config.updates_max.0) }
}

fn bound(bytes: u64) -> u64 {
    if bytes == 0 { u64::MAX } else { bytes }
}

fn limits(config: &NodeConfig) -> ObjectLimits {
    let kept = config.uploads_kept.duration();
    ObjectLimits {
        bytes_max: bound(config.uploads_max.0),
        device_bytes_max: bound(config.uploads_device_max.0),
        files_kept: (!kept.is_zero()).then_some(kept),
        ..ObjectLimits::default()
    }
}

/// A store in a directory, whose disk is shared with other data.
fn on_disk(store: Store, path: &Path, config: &NodeConfig) -> Objects {
    let folder = path.to_owned();
    let reserve = config.disk_reserve.0;
    let for_uploads: BytesLeft = Arc::new(move || left(&folder, reserve, FREE_RESERVE_MAX));
    // Only operators add updates, and the option `updates_max` limits them.
    let folder = path.to_owned();
    let for_updates: BytesLeft = Arc::new(move || left(&folder, reserve, 0));
    let updates = update_storage(store.clone(), config, Some(for_updates));
    Objects { uploads: ObjectFront::on_disk(store, limits(config), for_uploads), updates, outside: None }
}

fn note_shared_disk(path: &Path, config: &NodeConfig, data: &DataDir) {
    let disk_of = |path: &Path| std::fs::metadata(path).map(|found| found.dev()).ok();
    let shares = disk_of(path).is_some_and(|disk| disk_of(&data.path("")) == Some(disk));
    if shares && config.uploads_max.0 == 0 {
        tracing::info!(
            objects = %path.display(),
            "uploaded files share a disk with the log: limit them with the option `uploads_max`, or set the option \
             `objects` to another disk or an object store"
        );
    }
}

/// The bytes that files may still use on a disk. They leave a tenth of the disk (at most `tenth_max`), and twice the reserve of
/// messages.
fn left(folder: &Path, reserve: u64, tenth_max: u64) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(folder)?;
    // Even empty files use inodes, and the log needs a free inode for its next segment.
    if disk.f_favail < disk.f_files / 20 {
        return Ok(0);
    }
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    let kept = (bytes(disk.f_blocks) / 10).min(tenth_max).max(2 * reserve);
    Ok(bytes(disk.f_bavail).saturating_sub(kept))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A missing directory is created. If that fails, a new node stops, and the error names the option and its value.
    #[tokio::test]
    async fn folders() {
        let root = tempfile::tempdir().unwrap();
        let data = DataDir::open(&root.path().join("data"), &fleetline_env::real::RealEntropy).unwrap();
        let at = |objects: ObjectPlace| NodeConfig { objects, ..NodeConfig::default() };
        open(&at(ObjectPlace::Data), &data, true).await.unwrap();
        assert!(root.path().join("data/objects").is_dir());
        let share = root.path().join("share/files");
        open(&at(ObjectPlace::Folder(share.clone())), &data, true).await.unwrap();
        assert_eq!(std::fs::read_dir(&share).unwrap().count(), 0);
        let taken = ObjectPlace::Folder(root.path().join("data/disk-id"));
        let error = open(&at(taken.clone()), &data, true).await.err().unwrap().to_string();
        assert!(error.starts_with(&format!("configuration: objects = {taken}: ")), "{error}");
        assert!(error.contains("writable"), "{error}");
        let of_member = open(&at(taken), &data, false).await.unwrap();
        of_member.outside.unwrap().check().await.unwrap_err();
    }

    /// Uploads leave more free space than messages do.
    #[test]
    fn room() {
        let root = tempfile::tempdir().unwrap();
        let disk = rustix::fs::statvfs(root.path()).unwrap();
        let all = disk.f_blocks * disk.f_frsize;
        assert!(left(root.path(), 0, FREE_RESERVE_MAX).unwrap() <= all - (all / 10).min(FREE_RESERVE_MAX));
        assert_eq!(left(root.path(), all, FREE_RESERVE_MAX).unwrap(), 0);
        assert_eq!(left(root.path(), all, 0).unwrap(), 0, "updates leave the reserve of messages, too");
        assert!(left(&root.path().join("gone"), 0, 0).is_err());
    }
}

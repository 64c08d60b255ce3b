//! Files that devices upload. They are kept in an `object_store`, which is a local directory by default, and are accessed by
//! signed URLs that the Azure Storage SDKs understand.
//!
//! ```text
//! uploads/{device}/{name}            a file (`keys`)
//! blocks/{device}/{name}/{block}     a block of a file, which stays until the upload ends
//! properties/{hash of its name}      its content type, metadata and block list, if it has any
//! pending/{…}                        the store's notes on writes in progress, and leftovers of release 0.4.0 (`spares`)
//! store-id                           tells the stores of a cluster's nodes apart
//! ```
//!
//! If the nodes don't share a store, `directory` finds the node that has a file or a block.
//!
//! Invariants:
//! 1. A file is visible whole or not at all.
//! 2. One request holds [`ObjectLimits::part_bytes`] of a file in memory, or twice that while it joins blocks. Only
//!    [`ObjectLimits::writers_max`] requests do so at a time. One device cannot use all of them.
//! 3. Bytes are counted before they are written: per file, per device, in total, and against free disk space.
//! 4. The URL of an upload can't write once its device has reported the result, or a later upload has written the file
//!    (`open_uploads`).
//!
//! Limit: a node that stalls between that check and the store's response can undo a later upload in a shared store. Not every
//! store has conditional writes and deletes, and a lock without them costs each upload several copies.
//!
//! Not here: starting an upload (`crate::device`), and checksums of files.

pub(super) mod blob_api;
mod block_list;
mod checksums;
mod conditions;
mod directory;
mod disk_space;
mod documents;
mod errors;
mod expiry;
mod joins;
mod keys;
mod locks;
pub(super) mod open_uploads;
mod peers;
mod permit;
mod properties;
mod quotas;
mod service;
pub(super) mod signed_url;
mod spares;
mod stored_blocks;
mod structured_body;
mod unsupported;
mod write;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{GetOptions, GetResult, ObjectMeta, ObjectStore, ObjectStoreExt};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use crate::call::hex;
use directory::Directory;
pub use disk_space::BytesLeft;
use disk_space::Room;
pub use documents::DOCUMENTS;
use errors::StorageError;
use expiry::Undeleted;
use joins::Joins;
use keys::{blob_at, file};
use locks::Locks;
use properties::Properties;
use quotas::Accounts;
pub use service::UploadService;
use spares::Spares;

/// The Blob Storage container of all uploaded files.
pub(crate) const CONTAINER: &str = "uploads";
/// Where blocks wait.
const BLOCKS: &str = "blocks";
/// Markers that release 0.3.0 has stored. They are only removed.
const FINISHED: &str = "finished";
/// Content types, metadata and block lists of files.
const PROPERTIES: &str = "properties";
/// Data of unfinished writes.
const PENDING: &str = "pending";
/// The blocks of a file that are deleted concurrently. A device waits for this, and some SDKs wait only 10 seconds.
const BLOCK_DELETES_MAX: usize = 16;

/// Limits for uploaded files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectLimits {
    /// Bytes of a part as it is handed to the store. Default 5 MiB, the least that S3 takes.
    pub part_bytes: usize,
    /// Bytes of a file, and of the blocks that wait for one. Default 1 GiB.
    pub blob_bytes_max: u64,
    /// Blocks that wait for one file. Default 10,000.
    pub blocks_max: usize,
    /// Files that are written concurrently. Further requests are told to retry. Default 32.
    pub writers_max: usize,
    /// How many of those may belong to one device. Default 8, because the storage SDKs send up to 5 blocks at once.
    pub writers_per_device: usize,
    /// Bytes of all files and blocks of a device. Default: no limit.
    pub device_bytes_max: u64,
    /// Bytes of all files and blocks. Default: no limit.
    pub bytes_max: u64,
    /// How long files are kept. Default: for ever.
    pub files_kept: Option<Duration>,
    /// How long a writer may send nothing. Default 30 s.
    pub idle: Duration,
    /// The bytes that a writer must send in that time. Default 7,680, which is 256 per second. A poor NB-IoT link is a few
    /// times faster.
    pub idle_bytes: u64,
    /// How long blocks are kept before [`ObjectFront::sweep`] removes them. Default 2 h; a URL is valid for 1 h.
    pub blocks_kept: Duration,
}

impl Default for ObjectLimits {
    fn default() -> ObjectLimits {
        ObjectLimits {
            part_bytes: 5 << 20,
            blob_bytes_max: 1 << 30,
            blocks_max: 10_000,
            writers_max: 32,
            writers_per_device: 8,
            device_bytes_max: u64::MAX,
            bytes_max: u64::MAX,
            files_kept: None,
            idle: Duration::from_secs(30),
            idle_bytes: 30 * 256,
            blocks_kept: Duration::from_secs(2 * 60 * 60),
        }
    }
}

/// Uploaded files.
#[derive(Debug)]
pub struct ObjectFront {
    store: Arc<dyn ObjectStore>,
    limits: ObjectLimits,
    writers: Semaphore,
    accounts: Accounts,
    room: Option<Room>,
    /// Lets this node's writes and deletes of an object take turns. The names are paths in the store.
    replacing: Locks,
    joins: Joins,
    spares: Spares,
    /// The expired objects that the last sweep couldn't delete.
    undeleted: Mutex<Option<Undeleted>>,
    /// Set by [`UploadService`] if other nodes may have other stores.
    directory: OnceLock<Weak<Directory>>,
    /// Set by [`UploadService`]. It knows which files other nodes may be writing or joining.
    cluster: OnceLock<Weak<dyn Cluster>>,
}

/// A stored file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Found {
    pub(super) size: u64,
    pub(super) modified_ms: u64,
    /// The modification time, as an HTTP date.
    pub(super) modified: String,
    pub(super) etag: String,
}

impl Found {
    /// Whether the file has this ETag, if a request names an ETag.
    fn matches(&self, etag: Option<&str>) -> bool {
        etag.is_none_or(|etag| etag == self.etag)
    }
}

impl From<&ObjectMeta> for Found {
    fn from(meta: &ObjectMeta) -> Found {
        let etag = meta.e_tag.clone().unwrap_or_default();
        Found {
            size: meta.size,
            modified_ms: u64::try_from(meta.last_modified.timestamp_millis()).unwrap_or_default(),
            modified: meta.last_modified.format("%a, %d %b %Y %H:%M:%S GMT").to_string(),
            etag: etag.trim_matches('"').to_owned(),
        }
    }
}

impl ObjectFront {
    /// Files in a `store` whose objects can have attributes, such as a bucket.
    pub fn new(store: Arc<dyn ObjectStore>, limits: ObjectLimits) -> Arc<ObjectFront> {
        ObjectFront::with(store, limits, None)
    }

    /// Files in a `store` on a shared disk. `left` says how many bytes uploads may still use.
    pub fn on_disk(store: Arc<dyn ObjectStore>, limits: ObjectLimits, left: BytesLeft) -> Arc<ObjectFront> {
        ObjectFront::with(store, limits, Some(Room::new(left)))
    }

    fn with(store: Arc<dyn ObjectStore>, limits: ObjectLimits, room: Option<Room>) -> Arc<ObjectFront> {
        let writers = Semaphore::new(limits.writers_max);
        metrics::gauge!("fleetline_upload_writers_max").set(limits.writers_max as f64);
        if limits.bytes_max < u64::MAX {
            metrics::gauge!("fleetline_upload_bytes_max").set(limits.bytes_max as f64);
        }
        Arc::new(ObjectFront {
            store,
            limits,
            writers,
            accounts: Accounts::default(),
            room,
            replacing: Locks::default(),
            joins: Joins::default(),
            spares: Spares::default(),
            undeleted: Mutex::default(),
            directory: OnceLock::new(),
            cluster: OnceLock::new(),
        })
    }

    fn count_writers(&self) {
        let writers = self.limits.writers_max.saturating_sub(self.writers.available_permits());
        metrics::gauge!("fleetline_upload_writers").set(writers as f64);
    }

    fn directory(&self) -> Option<Arc<Directory>> {
        self.directory.get()?.upgrade()
    }

    /// The newest content of a file, on whichever node it is.
    pub(super) async fn find_in_cluster(&self, blob: &str) -> Result<Option<Found>, StorageError> {
        match self.directory() {
            Some(directory) => Ok(directory.find(blob).await?.map(|located| located.found)),
            None => Ok(self.find(blob).await?),
        }
    }

    /// Like [`ObjectFront::find_in_cluster`], with the file's properties.
    async fn describe_in_cluster(&self, blob: &str) -> Result<Option<(Found, Properties)>, StorageError> {
        if let Some(directory) = self.directory() {
            return Ok(directory.find(blob).await?.map(|located| (located.found, located.properties)));
        }
        let Some(found) = self.find(blob).await? else { return Ok(None) };
        Ok(Some((found, Properties::load(self, blob).await?)))
    }

    /// The key for a write of a file. Nodes of the previous release read only the former key.
    async fn key_to_write(&self, blob: &str, has_unicode_keys: bool) -> object_store::Result<Path> {
        let location = file(blob);
        match keys::former(&location).filter(|_| !has_unicode_keys) {
            // Another node may have learned of the new level first.
            Some(former) if if_present(self.store.head(&location).await)?.is_none() => Ok(former),
            _ => Ok(location),
        }
    }

    /// Deletes the object with the former key of a file, if there is such an object.
    async fn delete_former(&self, location: &Path) -> object_store::Result<()> {
        if let Some(former) = keys::former(location)
            && if_present(self.store.head(&former).await)?.is_some()
        {
            if_present(self.store.delete(&former).await)?;
        }
        Ok(())
    }

    /// Removes a file's blocks on all nodes.
    pub(super) async fn forget_blocks_in_cluster(&self, blob: &str) {
        self.forget_blocks(blob).await;
        if let Some(directory) = self.directory()
            && let Err(error) = directory.forget_blocks(blob).await
        {
            tracing::debug!(?error, "the blocks on other nodes stay until they expire");
        }
    }

    /// Reads a file, its properties or a block from this node's store.
    async fn get(&self, location: &Path, options: GetOptions) -> object_store::Result<GetResult> {
        let is_missing = |result: &object_store::Result<GetResult>| {
            matches!(result, Err(object_store::Error::NotFound { .. }))
        };
        let mut result = self.store.get_opts(location, options.clone()).await;
        if let Some(former) = keys::former(location) {
            // A write may move the file from its former key between two requests.
            for key in [&former, location] {
                if is_missing(&result) {
                    result = self.store.get_opts(key, options.clone()).await;
                }
            }
        }
        if is_missing(&result)
            && let Some(spare) = self.spares.of(&*self.store, location).await
        {
            return self.store.get_opts(&spare, options).await;
        }
        result
    }

    async fn head(&self, location: &Path) -> object_store::Result<Option<Found>> {
        let options = GetOptions { head: true, ..GetOptions::default() };
        Ok(if_present(self.get(location, options).await)?.map(|result| Found::from(&result.meta)))
    }

    /// A file in this node's store; `None` when there is none.
    async fn find(&self, blob: &str) -> object_store::Result<Option<Found>> {
        self.head(&file(blob)).await
    }

    async fn delete_if_present(&self, location: &Path) -> object_store::Result<()> {
        self.spares.remove(&*self.store, location).await?;
        self.delete_former(location).await?;
        if_present(self.store.delete(location).await).map(drop)
    }

    /// Removes a file and its properties, if it exists and meets a condition. Returns whether it did.
    async fn delete_if(&self, blob: &str, condition: impl Fn(&Found) -> bool) -> object_store::Result<bool> {
        let _lock = self.replacing.lock(file(blob).to_string()).await;
        let Some(found) = self.find(blob).await?.filter(condition) else { return Ok(false) };
        self.delete_if_present(&file(blob)).await?;
        self.accounts.removed(blob, found.size);
        self.delete_if_present(&hashed(PROPERTIES, blob)).await?;
        Ok(true)
    }

    /// Removes a file for a service. Fails if it has been replaced since it was `found`.
    async fn delete(&self, blob: &str, found: &Found) -> Result<(), StorageError> {
        if self.delete_if(blob, |current| current == found).await? || self.find(blob).await?.is_none() {
            return Ok(());
        }
        Err(StorageError::unavailable("the file has just changed"))
    }

    /// Removes a file's blocks. [`ObjectFront::sweep`] removes those that fail now.
    async fn forget_blocks(&self, blob: &str) {
        self.delete_blocks(blob, self.list_blocks(blob).await).await;
    }

    /// Tries to delete each of the listed blocks. The quotas no longer count any of the file's blocks.
    async fn delete_blocks(&self, blob: &str, listed: object_store::Result<HashMap<Path, Found>>) {
        let delete = |location: Path| async move { self.delete_if_present(&location).await };
        let deleted = async {
            let deletes = stream::iter(listed?.into_keys()).map(delete).buffer_unordered(BLOCK_DELETES_MAX);
            deletes.collect::<Vec<_>>().await.into_iter().collect::<object_store::Result<()>>()
        };
        if let Err(error) = deleted.await {
            tracing::warn!(file = ?blob, %error, "the blocks of an upload can't be removed");
        }
        self.accounts.forgot_blocks(blob);
    }

    /// A file's blocks in this node's store.
    async fn list_blocks(&self, blob: &str) -> object_store::Result<HashMap<Path, Found>> {
        let prefix = blocks(blob);
        let mut found = HashMap::new();
        let mut listed = self.store.list(Some(&prefix));
        while let Some(entry) = listed.next().await {
            // The blocks of the file `a/b` are below those of the file `a`.
            if let Some(meta) = if_present(entry)?
                && meta.location.parent().as_ref() == Some(&prefix)
            {
                found.insert(meta.location.clone(), Found::from(&meta));
            }
        }
        Ok(found)
    }

    /// Removes expired blocks and files. Call it periodically. Several nodes can sweep a shared store.
    pub async fn sweep(&self, now_ms: u64) {
        let undeleted = expiry::sweep(self, now_ms).await;
        *self.undeleted.lock() = undeleted;
        self.accounts.forget_idle();
        if self.limits.bytes_max < u64::MAX
            && let Err(error) = self.count().await
        {
            tracing::warn!(%error, "uploaded files can't be counted");
        }
    }

    /// Counts the bytes of all files and blocks.
    async fn count(&self) -> object_store::Result<()> {
        let mut bytes = 0;
        for place in [CONTAINER, BLOCKS] {
            let found = self.store.list(Some(&Path::from(place)));
            bytes += found.try_fold(0, async |sum, meta| Ok(sum + meta.size)).await?;
        }
        self.accounts.set_total(bytes);
        Ok(())
    }
}

/// Turns `NotFound` into `None`.
fn if_present<T>(result: object_store::Result<T>) -> object_store::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

fn blocks(blob: &str) -> Path {
    std::iter::once(BLOCKS).chain(blob.split('/')).collect()
}

/// A block; its id may be any bytes.
fn block(blob: &str, id: &[u8]) -> Path {
    blocks(blob).join(hex(id).as_str())
}

/// The object about a file below `place`. The name is hashed, because it may be too long for a directory, or a prefix of
/// another name.
fn hashed(place: &str, blob: &str) -> Path {
    Path::from_iter([place, digest(blob).as_str()])
}

/// The hash of a file's name, in hex.
fn digest(blob: &str) -> String {
    hex(ring::digest::digest(&ring::digest::SHA256, blob.as_bytes()).as_ref())
}

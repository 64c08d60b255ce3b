//! Makes the separate stores of a cluster's nodes act as one store.
//!
//! A file or block stays on the node that receives it, which then records its location in a replicated document. Readers
//! follow the document. A file has no document if it was stored by a hub of one node, by release 0.3.0, or before a
//! restore, or if its partition has too many newer documents (`service`). Readers then ask all nodes, and take the copy
//! that was modified last.
//!
//! Invariants:
//! 1. A write is acknowledged only after its location is committed.
//! 2. A reader gets the newest content or an error. No older copy stands in for a node that doesn't answer.
//! 3. A node holds a file's lock from storing the file to recording it, and also while it removes a replaced copy.
//! 4. The document of a deleted file stays until no node has an older copy.
//! 5. Unless a service has deleted a file, only content that is older than its location is removed. Anything else may be an
//!    operator's copy, and the only one that remains. The exception is a write that this node has just failed to record.
//! 6. A location is written by compare-and-set, on a version that was read while the upload was still open.
//!
//! Not here: second copies of a file. A cloud store needs no directory, because all nodes share it.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_runtime::Table;
use fleetline_runtime::documents::{Entry, Versioned};
use fleetline_runtime::rpc::{Router, ServiceId};
use fleetline_types::{NodeId, PartitionId};
use futures::TryStreamExt;
use futures::stream::BoxStream;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use tokio::sync::Notify;

use super::documents::{BLOCK_LOCATIONS, FILE_LOCATIONS, Location, delete_all, partition_of};
use super::errors::StorageError;
use super::joins::PROGRESS;
use super::locks::Locks;
use super::peers::{
    self, DELETE, DESCRIBE, DROP_BLOCKS, DROP_REPLACED, Description, Piece, READ, STORE_ID, node_failed,
};
use super::permit::Permit;
use super::properties::Properties;
use super::{CONTAINER, Found, ObjectFront, block, digest};
use crate::call::hex;

/// The object that holds the ID of a store.
const STORE_ID_OBJECT: &str = "store-id";
/// How long a request waits for a node that it depends on.
const NEEDED_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a request waits for a node that it can do without.
const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a reader follows a file that is replaced while it looks for the file.
pub(super) const READ_ATTEMPTS: usize = 8;
/// How often a writer tries to record its location while other nodes change the document.
const RECORD_ATTEMPTS: usize = 32;

/// The newest content of a file.
#[derive(PartialEq, Eq)]
pub(super) struct Located {
    pub(super) node: NodeId,
    pub(super) found: Found,
    pub(super) properties: Properties,
}

impl Located {
    fn at(node: NodeId, description: Description) -> Option<Located> {
        description.file.map(|(found, properties)| Located { node, found, properties })
    }
}

/// One node's access to the files of all nodes.
pub(super) struct Directory {
    cluster: Arc<dyn Cluster>,
    devices: Arc<dyn DeviceHub>,
    objects: Arc<ObjectFront>,
    /// One lock for each file or block that is being changed.
    locks: Locks,
    /// Notified when this node has stored or removed a file.
    pub(super) changed: Notify,
}

impl Directory {
    /// Answers other nodes from now on.
    pub(super) fn new(cluster: Arc<dyn Cluster>, objects: Arc<ObjectFront>) -> Arc<Directory> {
        let devices = cluster.devices();
        let directory = Arc::new(Directory {
            cluster,
            devices,
            objects,
            locks: Locks::default(),
            changed: Notify::new(),
        });
        Router::new(ServiceId::UPLOADS, Arc::downgrade(&directory))
            .on(STORE_ID, |this, _, ()| async move { this.store_id().await.map_err(StorageError::into_text) })
            .on(DESCRIBE, |this, _, blob: String| async move {
                this.describe_here(&blob).await.map_err(StorageError::into_text)
            })
            .on(READ, |this, _, piece: Piece| async move {
                peers::read_here(&this.objects, piece).await.map_err(StorageError::into_text)
            })
            .on(DELETE, |this, _, (blob, etag): (String, Option<String>)| async move {
                this.delete_here(&blob, etag.as_deref()).await.map_err(StorageError::into_text)
            })
            .on(DROP_REPLACED, |this, _, blob: String| async move {
                this.drop_replaced(&blob, None).await.map_err(StorageError::into_text)
            })
            .on(DROP_BLOCKS, |this, _, blob: String| async move {
                this.drop_unused_blocks(&blob).await.map_err(StorageError::into_text)
            })
            .on(PROGRESS, |this, _, key: String| async move { Ok(this.objects.joins.progress(&key)) })
            .serve(&*directory.cluster);
        directory
    }

    /// This node.
    pub(super) fn node(&self) -> NodeId {
        self.cluster.node()
    }

    // ---- reading

    /// Finds the newest content of a file.
    pub(super) async fn find(&self, blob: &str) -> Result<Option<Located>, StorageError> {
        let mut stored = self.location(blob).await?;
        for _ in 0..READ_ATTEMPTS {
            let located = match &stored.value {
                Some(location) => self.follow(location).await?,
                None => self.newest_copy(blob).await?,
            };
            if located.is_some() {
                return Ok(located);
            }
            // The file may have been replaced at another node in the meantime.
            let current = self.location(blob).await?;
            if current.value == stored.value {
                return Ok(None);
            }
            stored = current;
        }
        Err(StorageError::unavailable("the file keeps changing"))
    }

    /// Whether a file exists. Nodes that don't answer are ignored for a file without a location, so that they don't block the
    /// upload of new files.
    pub(super) async fn exists(&self, blob: &str) -> Result<bool, StorageError> {
        if self.location(blob).await?.value.is_some() {
            return Ok(self.find(blob).await?.is_some());
        }
        let responses = DESCRIBE.call_others(&*self.cluster, &blob.to_owned(), OPTIONAL_TIMEOUT).await;
        let is_elsewhere =
            responses.into_iter().any(|(_, response)| response.is_ok_and(|of| of.file.is_some()));
        Ok(is_elsewhere || self.objects.find(blob).await?.is_some())
    }

    /// Reads a range of a file.
    pub(super) fn read_file(
        &self,
        blob: &str,
        located: &Located,
        range: Range<u64>,
    ) -> BoxStream<'static, Result<Bytes, StorageError>> {
        let etag = located.found.etag.clone();
        let whole = Piece { blob: blob.to_owned(), block: None, etag, start: range.start, end: range.end };
        peers::read(self.cluster.clone(), located.node, whole)
    }

    async fn location(&self, blob: &str) -> Result<Versioned<Location>, StorageError> {
        Ok(FILE_LOCATIONS.get(&*self.devices, self.partition(blob), &digest(blob)).await?)
    }

    /// The file at a location.
    async fn follow(&self, location: &Location) -> Result<Option<Located>, StorageError> {
        let blob = &location.blob;
        if self.store_id().await? == location.store {
            return Ok(Located::at(self.node(), self.describe_here(blob).await?));
        }
        let node = NodeId(location.node);
        match DESCRIBE.call(&*self.cluster, node, blob, NEEDED_TIMEOUT).await {
            Ok(description) if description.store == location.store => {
                return Ok(Located::at(node, description));
            }
            Err(error) if self.members().contains(&node) => return Err(node_failed(node, &error)),
            _ => {}
        }
        // The node has left or has another store. Another node may have its volume, or a copy that an operator has made.
        self.cluster.latest_settings().await?;
        for (node, description) in self.describe_everywhere(blob).await? {
            let is_copy = description.file.as_ref().is_some_and(|(found, _)| is_copy_of(location, found));
            if is_copy || description.store == location.store {
                return Ok(Located::at(node, description));
            }
        }
        Ok(None)
    }

    /// The copy that was modified last. Of equal copies, as in a shared directory, it is this node's.
    async fn newest_copy(&self, blob: &str) -> Result<Option<Located>, StorageError> {
        let descriptions = self.describe_everywhere(blob).await?;
        let copies =
            descriptions.into_iter().filter_map(|(node, description)| Located::at(node, description));
        Ok(copies
            .max_by_key(|copy| (copy.found.modified_ms, copy.found.etag.clone(), copy.node == self.node())))
    }

    /// Fails unless all nodes answer.
    async fn describe_everywhere(&self, blob: &str) -> Result<Vec<(NodeId, Description)>, StorageError> {
        let mut descriptions = vec![(self.node(), self.describe_here(blob).await?)];
        let responses =
            DESCRIBE.call_each(&*self.cluster, self.others(), &blob.to_owned(), NEEDED_TIMEOUT).await;
        for (node, response) in responses {
            descriptions.push((node, response.map_err(|error| node_failed(node, &error))?));
        }
        Ok(descriptions)
    }

    async fn describe_here(&self, blob: &str) -> Result<Description, StorageError> {
        let file = match self.objects.find(blob).await? {
            Some(found) => Some((found, Properties::load(&self.objects, blob).await?)),
            None => None,
        };
        Ok(Description { store: self.store_id().await?, file })
    }

    // ---- writing and deleting

    /// Runs `write`, which stores a file on this node, and makes that file the newest content.
    pub(super) async fn store_file(
        &self,
        permit: &Permit,
        write: impl Future<Output = Result<Found, StorageError>>,
    ) -> Result<Found, StorageError> {
        let blob = permit.blob.as_str();
        let key = digest(blob);
        let lock = self.locks.lock(key.clone()).await;
        let found = write.await?;
        let recorded = self.record(FILE_LOCATIONS, &key, permit, &found).await;
        drop(lock);
        self.changed.notify_one();
        // These bytes may have a later time than the newest content, and would then pass for an operator's copy of it.
        if recorded.is_err()
            && let Err(error) = self.drop_replaced(blob, Some(&found)).await
        {
            tracing::debug!(?error, "the bytes of a refused write can't be removed");
        }
        let replaced = recorded?;
        if let Some(node) = replaced.filter(|node| self.cluster.alive().contains(node)) {
            let dropped = DROP_REPLACED.call(&*self.cluster, node, &blob.to_owned(), OPTIONAL_TIMEOUT).await;
            if let Err(error) = dropped {
                tracing::debug!(%node, %error, "a replaced file stays until its node's next sweep");
            }
        }
        Ok(found)
    }

    /// Records that this node has the newest content, if the upload is still open. Returns the node of the replaced content, if
    /// that is in another store.
    async fn record(
        &self,
        table: Table<Location>,
        key: &str,
        permit: &Permit,
        found: &Found,
    ) -> Result<Option<NodeId>, StorageError> {
        let location = self.location_here(&permit.blob, found).await?;
        let partition = self.partition(&permit.blob);
        for _ in 0..RECORD_ATTEMPTS {
            let Versioned { version, value: before } = table.get(&*self.devices, partition, key).await?;
            // A later upload closes this one before it changes the document.
            permit.check_after_write().await?;
            // A hub of one node needs no document for each file.
            if before.is_none() && self.others().is_empty() {
                return Ok(None);
            }
            if table.put(&*self.devices, partition, key, version, Some(&location)).await?.version().is_some()
            {
                let elsewhere = before.filter(|before| before.store != location.store);
                return Ok(elsewhere.map(|before| NodeId(before.node)));
            }
        }
        Err(StorageError::unavailable("the file keeps changing"))
    }

    /// Deletes a file, and returns whether it existed. Fails if an ETag is given and the file has another.
    pub(super) async fn delete(&self, blob: &str, etag: Option<String>) -> Result<bool, StorageError> {
        let Some(Located { node, found, .. }) = self.find(blob).await? else { return Ok(false) };
        if !found.matches(etag.as_deref()) {
            return Err(StorageError::changed());
        }
        let deleted = DELETE.call(&*self.cluster, node, &(blob.to_owned(), etag), 2 * NEEDED_TIMEOUT).await;
        deleted.map_err(|error| node_failed(node, &error))
    }

    async fn delete_here(&self, blob: &str, etag: Option<&str>) -> Result<bool, StorageError> {
        let lock = self.locks.lock(digest(blob)).await;
        let Some(found) = self.objects.find(blob).await? else { return Ok(false) };
        let here = self.location_here(blob, &found).await?;
        // The call may arrive late, after another node has replaced the file.
        let Versioned { version, value: stored } = self.location(blob).await?;
        let is_elsewhere = stored
            .as_ref()
            .is_some_and(|location| location.store != here.store && !is_copy_of(location, &found));
        if is_elsewhere || !found.matches(etag) {
            return Err(StorageError::unavailable("the file has just changed"));
        }
        // The location hides the older copies on other nodes.
        if stored.is_some() || !self.others().is_empty() {
            self.replace_location(version, &Location { deleted: true, ..here }).await?;
        }
        self.objects.delete(blob, &found).await?;
        drop(lock);
        self.changed.notify_one();
        if let Err(error) = self.forget_location(blob).await {
            tracing::debug!(?error, "the location of a deleted file stays until the next sweep");
        }
        Ok(true)
    }

    /// Removes the location of a file that is gone from this node's store, if all nodes have removed their older copies.
    async fn forget_location(&self, blob: &str) -> Result<(), StorageError> {
        let responses =
            DROP_REPLACED.call_each(&*self.cluster, self.others(), &blob.to_owned(), OPTIONAL_TIMEOUT).await;
        for (node, response) in responses {
            response.map_err(|error| node_failed(node, &error))?;
        }
        let _lock = self.locks.lock(digest(blob)).await;
        let Versioned { version, value: Some(location) } = self.location(blob).await? else { return Ok(()) };
        if location.store == self.store_id().await? && self.objects.find(blob).await?.is_none() {
            FILE_LOCATIONS.put(&*self.devices, self.partition(blob), &digest(blob), version, None).await?;
        }
        Ok(())
    }

    /// Removes this node's copy of a file, if the newest content is in another store. `refused` is a write of this node that
    /// wasn't recorded.
    async fn drop_replaced(&self, blob: &str, refused: Option<&Found>) -> Result<(), StorageError> {
        let _lock = self.locks.lock(digest(blob)).await;
        let Some(found) = self.objects.find(blob).await? else { return Ok(()) };
        let Versioned { version, value: Some(location) } = self.location(blob).await? else { return Ok(()) };
        let is_unwanted = refused == Some(&found) || is_outdated(&location, &found);
        if location.store == self.store_id().await? || !is_unwanted {
            return Ok(());
        }
        // A write of this node that has timed out could still make this copy the newest. A new version makes that write fail.
        self.replace_location(version, &location).await?;
        // Another node may share this store, and replace the copy.
        self.objects.delete_if(blob, |current| *current == found).await?;
        self.changed.notify_one();
        Ok(())
    }

    /// Writes the location of a file, if its document still has this version.
    async fn replace_location(&self, version: u64, location: &Location) -> Result<(), StorageError> {
        let key = digest(&location.blob);
        let partition = self.partition(&location.blob);
        let put = FILE_LOCATIONS.put(&*self.devices, partition, &key, version, Some(location)).await?;
        put.version().map(drop).ok_or_else(|| StorageError::unavailable("the file has just changed"))
    }

    // ---- blocks

    /// Whether blocks get a location. A hub of one node needs none.
    pub(super) fn records_blocks(&self) -> bool {
        !self.others().is_empty()
    }

    /// Runs `write`, which stores a block on this node, and makes that block the newest with its ID.
    pub(super) async fn store_block(
        &self,
        permit: &Permit,
        id: &[u8],
        write: impl Future<Output = Result<(), StorageError>>,
    ) -> Result<(), StorageError> {
        if !self.records_blocks() {
            return write.await;
        }
        let key = block_key(&permit.blob, id);
        let _lock = self.locks.lock(key.clone()).await;
        write.await?;
        let removed = || StorageError::unavailable("the block was removed at the same time");
        let found = self.objects.head(&block(&permit.blob, id)).await?.ok_or_else(removed)?;
        self.record(BLOCK_LOCATIONS, &key, permit, &found).await.map(drop)
    }

    /// The locations of those of these blocks that are in other stores, by their IDs.
    pub(super) async fn remote_blocks(
        &self,
        blob: &str,
        ids: &[Vec<u8>],
    ) -> Result<HashMap<Vec<u8>, Location>, StorageError> {
        let store = self.store_id().await?;
        let entries = self.block_locations(blob).await?;
        let mut locations: HashMap<String, Location> =
            entries.into_iter().map(|entry| (entry.key, entry.value)).collect();
        // Once a cluster has stored the file, a block without a location is left from an earlier upload.
        let are_all_located = ids.iter().all(|id| locations.contains_key(&block_key(blob, id)));
        if !are_all_located && !self.others().is_empty() && self.location(blob).await?.value.is_some() {
            return Err(StorageError::missing_block());
        }
        locations.retain(|_, location| location.store != store);
        Ok(ids.iter().filter_map(|id| Some((id.clone(), locations.remove(&block_key(blob, id))?))).collect())
    }

    /// Reads a block from another node.
    pub(super) fn read_block(
        &self,
        id: &[u8],
        location: &Location,
    ) -> BoxStream<'static, Result<Bytes, StorageError>> {
        let Location { blob, etag, node, size, .. } = location.clone();
        let whole = Piece { blob, block: Some(id.to_vec()), etag, start: 0, end: size };
        peers::read(self.cluster.clone(), NodeId(node), whole)
    }

    /// Forgets the locations of a file's blocks, and tells the other nodes to remove the blocks. Their sweeps remove what
    /// remains.
    pub(super) async fn forget_blocks(&self, blob: &str) -> Result<(), StorageError> {
        let entries = self.block_locations(blob).await?;
        delete_all(BLOCK_LOCATIONS, &*self.devices, self.partition(blob), &entries).await?;
        let holders: BTreeSet<u64> = entries.into_iter().map(|entry| entry.value.node).collect();
        let mut nodes = self.cluster.alive();
        nodes.retain(|node| *node != self.node() && holders.contains(&node.0));
        DROP_BLOCKS.call_each(&*self.cluster, nodes, &blob.to_owned(), OPTIONAL_TIMEOUT).await;
        Ok(())
    }

    async fn drop_unused_blocks(&self, blob: &str) -> Result<(), StorageError> {
        // The call may arrive late, after the next upload of the file has begun.
        if self.block_locations(blob).await?.is_empty() {
            self.objects.forget_blocks(blob).await;
        }
        Ok(())
    }

    /// Each node limits the number of a file's blocks, so the list has a limit too.
    pub(super) async fn block_locations(&self, blob: &str) -> Result<Vec<Entry<Location>>, StorageError> {
        let scan = BLOCK_LOCATIONS.scan(&*self.devices, self.partition(blob), &block_key(blob, &[]));
        Ok(scan.all().await?)
    }

    // ---- upkeep

    /// Removes what this node has missed in a partition: its replaced copies, and the locations of its deleted and expired
    /// files. It also records the files that an operator has copied into a shared directory.
    pub(super) async fn sweep(&self, partition: PartitionId) -> Result<(), StorageError> {
        let store = self.store_id().await?;
        let mut scan = FILE_LOCATIONS.scan(&*self.devices, partition, "");
        while let Some(page) = scan.next_page().await? {
            for entry in page {
                if let Err(error) = self.sweep_file(partition, &store, &entry).await {
                    tracing::debug!(?error, "a file is left for the next sweep");
                }
            }
        }
        Ok(())
    }

    async fn sweep_file(
        &self,
        partition: PartitionId,
        store: &str,
        entry: &Entry<Location>,
    ) -> Result<(), StorageError> {
        let location = &entry.value;
        let blob = &location.blob;
        let here = self.objects.find(blob).await?;
        if location.store == store {
            return if here.is_some() { Ok(()) } else { self.forget_location(blob).await };
        }
        let Some(found) = here else { return Ok(()) };
        let holder = STORE_ID.call(&*self.cluster, NodeId(location.node), &(), OPTIONAL_TIMEOUT).await?;
        if !is_copy_of(location, &found) {
            // If the store of the location has left the cluster, this older content may be all that remains.
            return if holder == location.store { self.drop_replaced(blob, None).await } else { Ok(()) };
        }
        // A copy stays, because the operator may be about to give up the store of the original.
        if holder == store {
            let moved = self.location_here(blob, &found).await?;
            FILE_LOCATIONS.put(&*self.devices, partition, &entry.key, entry.version, Some(&moved)).await?;
        }
        Ok(())
    }

    /// Whether this node has files in a store that other nodes don't share. `None` if no other node answers.
    pub(super) async fn has_only_copies(&self) -> Result<Option<bool>, StorageError> {
        if self.others().is_empty() {
            return Ok(Some(false));
        }
        let mut files = self.objects.store.list(Some(&Path::from(CONTAINER)));
        if files.try_next().await?.is_none() {
            return Ok(Some(false));
        }
        let own = self.store_id().await?;
        let responses = STORE_ID.call_others(&*self.cluster, &(), NEEDED_TIMEOUT).await;
        let stores: Vec<String> = responses.into_iter().filter_map(|(_, response)| response.ok()).collect();
        Ok((!stores.is_empty()).then(|| stores.iter().any(|store| *store != own)))
    }

    /// The ID of this node's store, which is created on first use. It is read each time, because nodes that share a directory
    /// may create it at the same moment.
    async fn store_id(&self) -> Result<String, StorageError> {
        if let Some(id) = self.stored_id().await? {
            return Ok(id);
        }
        let _lock = self.locks.lock(STORE_ID_OBJECT.to_owned()).await;
        if let Some(id) = self.stored_id().await? {
            return Ok(id);
        }
        let mut random = [0; 16];
        self.devices.random(&mut random);
        let id = hex(&random);
        // A directory syncs a multipart upload of any size.
        let mut upload = self.objects.store.put_multipart(&Path::from(STORE_ID_OBJECT)).await?;
        upload.put_part(id.clone().into_bytes().into()).await?;
        upload.complete().await?;
        Ok(id)
    }

    async fn stored_id(&self) -> Result<Option<String>, StorageError> {
        match self.objects.store.get(&Path::from(STORE_ID_OBJECT)).await {
            Ok(found) => Ok(Some(String::from_utf8_lossy(&found.bytes().await?).into_owned())),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    async fn location_here(&self, blob: &str, found: &Found) -> Result<Location, StorageError> {
        Ok(Location {
            blob: blob.to_owned(),
            store: self.store_id().await?,
            node: self.node().0,
            size: found.size,
            modified_ms: found.modified_ms,
            etag: found.etag.clone(),
            deleted: false,
        })
    }

    fn partition(&self, blob: &str) -> PartitionId {
        partition_of(&*self.devices, blob)
    }

    fn members(&self) -> Vec<NodeId> {
        self.cluster.hub().metadata().nodes.iter().map(|member| member.node).collect()
    }

    /// The other members, whether they are up or not.
    fn others(&self) -> Vec<NodeId> {
        self.members().into_iter().filter(|node| *node != self.node()).collect()
    }
}

/// Whether a file in another store is a copy of the file at a location. Tools such as `tar` keep only whole seconds of its time.
fn is_copy_of(location: &Location, found: &Found) -> bool {
    let whole_seconds_ms = location.modified_ms - location.modified_ms % 1000;
    !location.deleted
        && found.size == location.size
        && (found.modified_ms >= location.modified_ms || found.modified_ms == whole_seconds_ms)
}

/// Whether a file in another store may be removed. A later file of another size may be a copy that is still being written.
fn is_outdated(location: &Location, found: &Found) -> bool {
    location.deleted || (found.modified_ms <= location.modified_ms && !is_copy_of(location, found))
}

/// With an empty ID, this is the start of the keys of all blocks of the file.
fn block_key(blob: &str, id: &[u8]) -> String {
    [digest(blob), hex(id)].join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_has_the_same_size_and_is_not_older() {
        let location = Location {
            blob: "d/f".to_owned(),
            store: "a".to_owned(),
            node: 1,
            size: 3,
            modified_ms: 5500,
            etag: String::new(),
            deleted: false,
        };
        let is_copy = |(size, modified_ms)| {
            is_copy_of(&location, &Found { size, modified_ms, modified: String::new(), etag: String::new() })
        };
        assert_eq!([(3, 5500), (3, 9000), (3, 5000)].map(is_copy), [true; 3]);
        assert_eq!([(4, 5500), (3, 5499), (3, 4000)].map(is_copy), [false; 3]);
    }
}

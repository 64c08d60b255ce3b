//! A reader's stored position in a partition, so that another node can continue after a failover.
//!
//! Prefer a [`Checkpoint`]: a restore converts checkpoints by itself, and operators see their lag. A
//! [`DocumentCursor`] can store more than the offset, but its table must declare how a restore rewrites it.
//!
//! Invariant: a cursor moves only past records that have been processed, so records repeat but are never left out.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_devices::{Bulk, BulkItem, Commit, DeviceReply, Op, Request};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::{DeviceHub, answered};
use fleetline_hub::periodic;
use fleetline_hub::stream::{Hub, HubError, ReadFrom};
use fleetline_types::{MemberId, Offset, PartitionId, Term, TimestampMs};
use tokio::time::Instant;

use crate::documents::{Put, Table, hub_error};
use crate::save_schedule::Unsaved;

/// Where a cursor is stored.
#[async_trait]
pub trait CursorStore: Send {
    /// The partition that the cursor points into.
    fn partition(&self) -> PartitionId;

    /// Reads the stored offset; `None` if none was ever saved.
    async fn load(&mut self) -> Result<Option<Offset>, HubError>;

    /// Stores an offset. Fails with [`HubError::Fenced`] if another reader has taken over since `load`.
    async fn save(&mut self, next: Offset) -> Result<(), HubError>;
}

/// A cursor in a consumer group's checkpoint, fenced by the leader's term. The stored offset never moves back.
pub struct Checkpoint {
    hub: Arc<dyn Hub>,
    member: MemberId,
    group: String,
    partition: PartitionId,
    term: Term,
}

impl Checkpoint {
    /// The checkpoint of `group` in a partition that this node leads in `term`.
    pub fn new(cluster: &dyn Cluster, group: &str, partition: PartitionId, term: Term) -> Checkpoint {
        let member = MemberId(cluster.node().0);
        Checkpoint { hub: cluster.hub(), member, group: group.to_owned(), partition, term }
    }

    /// Deletes the checkpoint, because the group has stopped reading. A missing checkpoint is no error.
    ///
    /// # Errors
    /// [`HubError::Fenced`] unless the checkpoint was last loaded in this term.
    pub async fn forget(&self, devices: &dyn DeviceHub) -> Result<(), HubError> {
        self.send(devices, Commit::forget(&self.group, self.term.0)).await.map(drop)
    }

    async fn send(&self, devices: &dyn DeviceHub, commit: Commit) -> Result<Vec<DeviceReply>, HubError> {
        let answer =
            answered(devices.ask(self.partition, Request::Commit(commit)).await?).map_err(hub_error)?;
        let reply = answer.committed.unwrap_or_default();
        match reply.error {
            Some(refusal) => Err(HubError::Invalid(refusal.text)),
            None => Ok(reply.replies),
        }
    }
}

#[async_trait]
impl CursorStore for Checkpoint {
    fn partition(&self) -> PartitionId {
        self.partition
    }

    async fn load(&mut self) -> Result<Option<Offset>, HubError> {
        Ok(self.hub.claim(self.partition, &self.group, self.member, self.term.0).await?.next)
    }

    async fn save(&mut self, next: Offset) -> Result<(), HubError> {
        self.hub.checkpoint(self.partition, &self.group, self.term.0, next).await
    }
}

/// A document that holds an offset.
pub trait CursorDocument: Send + Sync + 'static {
    /// The offset of the first record that hasn't been processed.
    fn next(&self) -> Offset;

    /// Changes that offset.
    fn set_next(&mut self, next: Offset);
}

/// A cursor in a document of the partition that it points into, fenced by the document's version.
pub struct DocumentCursor<T> {
    /// The document as it is saved next.
    pub document: T,
    devices: Arc<dyn DeviceHub>,
    table: Table<T>,
    partition: PartitionId,
    key: String,
    version: u64,
}

impl<T> DocumentCursor<T> {
    /// The cursor under `key`. `initial` is its document if none is stored.
    pub fn new(
        devices: Arc<dyn DeviceHub>,
        table: Table<T>,
        partition: PartitionId,
        key: &str,
        initial: T,
    ) -> Self {
        DocumentCursor { document: initial, devices, table, partition, key: key.to_owned(), version: 0 }
    }
}

#[async_trait]
impl<T: CursorDocument> CursorStore for DocumentCursor<T> {
    fn partition(&self) -> PartitionId {
        self.partition
    }

    async fn load(&mut self) -> Result<Option<Offset>, HubError> {
        let stored = self.table.get(&*self.devices, self.partition, &self.key).await.map_err(hub_error)?;
        self.version = stored.version;
        let Some(document) = stored.value else { return Ok(None) };
        self.document = document;
        Ok(Some(self.document.next()))
    }

    async fn save(&mut self, next: Offset) -> Result<(), HubError> {
        self.document.set_next(next);
        let put =
            self.table.put(&*self.devices, self.partition, &self.key, self.version, Some(&self.document));
        match put.await.map_err(hub_error)? {
            Put::Written(version) => {
                self.version = version;
                Ok(())
            }
            Put::Conflict | Put::Superseded => Err(HubError::Fenced {
                what: format!("the cursor {}", self.table.name(&self.key)),
                // The other reader's version is at least this.
                current: self.version + 1,
                given: self.version,
            }),
        }
    }
}

/// Where a reader starts that has no stored cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// At the oldest retained record.
    Earliest,
    /// After the newest record.
    Latest,
    /// At the first record that is at most this old.
    Within(Duration),
    /// At the first record that was enqueued at this time or later.
    At(TimestampMs),
}

impl Start {
    /// The offset that this means now.
    ///
    /// # Errors
    /// When the partition's leader doesn't answer.
    pub async fn resolve(self, cluster: &dyn Cluster, partition: PartitionId) -> Result<Offset, HubError> {
        let from = match self {
            Start::Earliest => ReadFrom::Earliest,
            Start::Latest => ReadFrom::Latest,
            Start::At(time) => ReadFrom::Time(time),
            Start::Within(age) => {
                let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
                ReadFrom::Time(TimestampMs(cluster.devices().now_ms().saturating_sub(age_ms)))
            }
        };
        cluster.hub().resolve(partition, from).await
    }
}

/// A position in memory, with its store. A [`Follower`](crate::follower::Follower) drives one. Use it directly only in
/// a loop that must also wait for other events.
pub struct Cursor<S> {
    /// The first record that hasn't been processed.
    pub next: Offset,
    /// Where the position is saved.
    pub store: S,
    save_limit: Option<Offset>,
    saved: Offset,
    saved_at: Instant,
}

impl<S> Cursor<S> {
    /// The first record that may have to be processed again, because the settings weren't confirmed. No later position is saved.
    pub fn save_limit(&self) -> Option<Offset> {
        self.save_limit
    }

    /// Sets or removes the [`Cursor::save_limit`].
    pub fn set_save_limit(&mut self, limit: Option<Offset>) {
        self.save_limit = limit;
    }
}

impl<S: CursorStore> Cursor<S> {
    /// A cursor whose position isn't known until [`Cursor::load`] has succeeded.
    pub(crate) fn unloaded(store: S) -> Self {
        Cursor { next: Offset(0), store, save_limit: None, saved: Offset(0), saved_at: Instant::now() }
    }

    /// Continues at the stored position. If there is none, saves `start`, so that a successor starts there too.
    ///
    /// # Errors
    /// When the store can't be read or written.
    pub async fn open(cluster: &dyn Cluster, store: S, start: Start) -> Result<Self, HubError> {
        let mut cursor = Cursor::unloaded(store);
        cursor.load(cluster, start).await?;
        Ok(cursor)
    }

    /// Returns whether a position was stored.
    pub(crate) async fn load(&mut self, cluster: &dyn Cluster, start: Start) -> Result<bool, HubError> {
        let Some(stored) = self.store.load().await? else {
            self.next = start.resolve(cluster, self.partition()).await?;
            self.save().await?;
            return Ok(false);
        };
        self.next = stored;
        self.saved = stored;
        self.saved_at = Instant::now();
        Ok(true)
    }

    /// The partition that the cursor points into.
    pub fn partition(&self) -> PartitionId {
        self.store.partition()
    }

    fn position_to_save(&self) -> Offset {
        self.save_limit.map_or(self.next, |limit| limit.min(self.next))
    }

    /// Whether the store has the current position, as far as [`Cursor::save_limit`] allows.
    pub fn is_saved(&self) -> bool {
        self.saved == self.position_to_save()
    }

    /// Whether the cursor has moved, and the `interval` of its last save has ended.
    pub fn is_due(&self, interval: Duration) -> bool {
        self.due_in(interval).is_some_and(|left| left.is_zero())
    }

    /// The time until the cursor is due, if it has moved. The intervals of all cursors of a node end together, so that their saves
    /// share a sync.
    pub fn due_in(&self, interval: Duration) -> Option<Duration> {
        let left = || periodic::period_end(self.saved_at, interval).saturating_duration_since(Instant::now());
        (!self.is_saved()).then(left)
    }

    /// The records since the last save, if the cursor has moved. It last moved at `moved_at`.
    pub fn unsaved(&self, moved_at: Instant) -> Option<Unsaved> {
        let records = self.position_to_save().0.abs_diff(self.saved.0);
        (records > 0).then_some(Unsaved { records, saved_at: self.saved_at, moved_at })
    }

    /// Saves the current position.
    ///
    /// # Errors
    /// [`HubError::Fenced`] if another reader has taken over.
    pub async fn save(&mut self) -> Result<(), HubError> {
        let position = self.position_to_save();
        self.store.save(position).await?;
        self.saved = position;
        self.saved_at = Instant::now();
        Ok(())
    }
}

impl Cursor<Checkpoint> {
    /// Moves the stored checkpoint to `next` and applies `changes`, in one log entry.
    pub(crate) async fn commit(
        &mut self,
        devices: &dyn DeviceHub,
        next: Offset,
        changes: Vec<Op>,
    ) -> Result<Vec<DeviceReply>, HubError> {
        let Checkpoint { group, term, .. } = &self.store;
        let commit = Commit {
            group: group.clone(),
            epoch: term.0,
            // Records that were skipped since the last save belong to this commit.
            first: self.saved.0,
            next: next.0,
            changes: Bulk { ops: changes.into_iter().map(|op| BulkItem { op: Some(op) }).collect() },
            ..Commit::default()
        };
        let replies = self.store.send(devices, commit).await.map_err(|error| match error {
            // The checkpoint was deleted, or an earlier commit with a lost answer has moved it. It must be loaded again.
            HubError::NotFound(_) | HubError::OutOfSequence { .. } => HubError::Fenced {
                what: format!("the checkpoint of {group}"),
                current: term.0,
                given: term.0,
            },
            error => error,
        })?;
        self.next = next;
        self.saved = next;
        self.saved_at = Instant::now();
        Ok(replies)
    }
}

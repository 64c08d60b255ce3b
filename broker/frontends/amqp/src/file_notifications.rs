//! File upload notifications: tells services about completed uploads.
//!
//! Each notification is an event in the stream, in its device's partition. A receiver scans the stream, and inspects
//! only batches of the hub's own events. It locks a notification before it delivers it. The locks and the position of
//! the scan are in one document of each partition (`queue`), which the receivers on all nodes share.
//!
//! Each notification is delivered at least once. It goes to another receiver if it is given back, if its link ends, or
//! if its lock expires. Below the level of `Feature::SharedNotificationLocks`, each receiver keeps its locks to itself and
//! gets all notifications.

pub(crate) mod queue;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_amqp::{PeerOutcome, SentId};
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::stream::{Hub, ReadFrom};
use fleetline_iothub::bag::SystemProperty;
use fleetline_runtime::page::{Page, Record};
use fleetline_types::{Feature, Offset, PartitionId, TimestampMs};
use futures::future::{AbortHandle, BoxFuture};
use parking_lot::Mutex;

use self::queue::{CHECKPOINT, Checkpoint, DELIVERIES_MAX, Queue};
use crate::AmqpContext;
use crate::cloud_to_device::service_message;

/// The media type that SDKs look for.
const MEDIA_TYPE: &str = "application/vnd.microsoft.iothub.filenotification.json";
/// The source of the events.
const SOURCE: &[u8] = b"fileNotifications";
/// Without a checkpoint, older notifications are skipped. This matches the time to live in Azure IoT Hub.
const OLDEST_MS: u64 = 3_600_000;
/// A scan saves its position after this many pages. At the end of a partition, it does so after one page's worth of bytes.
const UNSAVED_PAGES_MAX: u64 = 256;
/// How long an ended link tries to unlock its notifications. Otherwise their locks expire.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(5);

static STALL_LOG: LogLimit = LogLimit::new();

/// A notification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Note {
    partition: PartitionId,
    offset: u64,
    pub(crate) tag: [u8; 16],
    pub(crate) message: Vec<u8>,
}

/// A service's link for notifications.
#[derive(Debug)]
pub(crate) struct Files {
    receiver: Arc<Receiver>,
    ready: Option<Note>,
    /// The scan in flight, and whether it waits for new notifications.
    pub(crate) fetching: Option<(AbortHandle, bool)>,
    /// The partition and the offset of each unsettled delivery.
    open: BTreeMap<SentId, (PartitionId, u64)>,
}

impl Drop for Files {
    fn drop(&mut self) {
        self.fetching.iter().for_each(|(fetching, _)| fetching.abort());
    }
}

impl Files {
    pub(crate) fn new(context: &AmqpContext) -> Files {
        let devices = context.gateway.hub.clone();
        let mut id = [0; 8];
        devices.random(&mut id);
        let receiver = Receiver {
            id: u64::from_le_bytes(id),
            hub: context.hub.clone(),
            devices,
            read_bytes: context.limits.read_bytes,
            progress: Mutex::default(),
            private_queues: tokio::sync::Mutex::default(),
        };
        Files { receiver: Arc::new(receiver), ready: None, fetching: None, open: BTreeMap::new() }
    }

    pub(crate) fn ready(&self) -> Option<&Note> {
        self.ready.as_ref()
    }

    /// The ready notification was sent.
    pub(crate) fn sent(&mut self, id: SentId) {
        if let Some(note) = self.ready.take() {
            self.open.insert(id, (note.partition, note.offset));
        }
    }

    /// Looks for the next notification, and locks it. With an `interval`, this waits until there is a notification.
    pub(crate) fn scan(&self, interval: Option<Duration>) -> BoxFuture<'static, Option<Note>> {
        let receiver = self.receiver.clone();
        Box::pin(async move { receiver.scan(interval).await })
    }

    /// A scan has ended.
    pub(crate) fn on_scanned(&mut self, note: Option<Note>) {
        self.fetching = None;
        self.ready = note;
    }

    /// Returns the work that stores the client's outcome, unless the delivery is unknown.
    pub(crate) fn on_outcome(&mut self, id: SentId, outcome: &PeerOutcome) -> Option<BoxFuture<'static, ()>> {
        let (partition, offset) = self.open.remove(&id)?;
        let is_back = matches!(outcome, PeerOutcome::Released | PeerOutcome::Modified { .. });
        let receiver = self.receiver.clone();
        Some(Box::pin(async move { receiver.settle(partition, offset, is_back).await }))
    }

    /// Returns the work that unlocks all notifications of the link.
    pub(crate) fn unlock_all(&self) -> BoxFuture<'static, ()> {
        let receiver = self.receiver.clone();
        Box::pin(async move {
            let unlocked = tokio::time::timeout(UNLOCK_TIMEOUT, receiver.unlock_all()).await;
            if !matches!(unlocked, Ok(Ok(()))) {
                tracing::debug!("file notifications stay locked until their locks expire");
            }
        })
    }
}

/// The part of a link that its requests share.
struct Receiver {
    /// Identifies the link in its locks.
    id: u64,
    hub: Arc<dyn Hub>,
    devices: Arc<dyn DeviceHub>,
    read_bytes: u64,
    progress: Mutex<Progress>,
    /// The queues below the level of `Feature::SharedNotificationLocks`. At any level, the lock keeps the link's own
    /// changes from conflicting.
    private_queues: tokio::sync::Mutex<BTreeMap<PartitionId, Queue>>,
}

fleetline_types::debug_without_secrets!(Receiver { id });

/// The state that a link keeps between its scans.
#[derive(Default)]
struct Progress {
    /// The partition in which the next scan starts.
    first_partition: u32,
    cursors: BTreeMap<PartitionId, Cursor>,
    /// The notifications that the link has and hasn't settled. It doesn't get them again when their locks expire.
    unsettled: BTreeSet<(PartitionId, u64)>,
    /// The partitions in which the link may have shared locks.
    locked_in: BTreeSet<PartitionId>,
}

/// How far a link has scanned a partition.
#[derive(Clone, Copy)]
struct Cursor {
    /// A cursor of a private queue says nothing about the shared queue.
    is_shared: bool,
    next: u64,
    /// The bytes that were scanned since the position was saved.
    unsaved_bytes: u64,
}

impl Receiver {
    fn is_shared(&self) -> bool {
        self.devices.feature_level() >= Feature::SharedNotificationLocks.level()
    }

    async fn scan(&self, interval: Option<Duration>) -> Option<Note> {
        let partitions = self.devices.partitions();
        let first = self.progress.lock().first_partition;
        loop {
            for step in 0..partitions {
                let partition = PartitionId((first + step) % partitions);
                match self.take(partition).await {
                    Ok(Some(note)) => {
                        let mut progress = self.progress.lock();
                        progress.first_partition = partition.0 + 1;
                        progress.unsettled.insert((partition, note.offset));
                        return Some(note);
                    }
                    Ok(None) => {}
                    Err(error) => {
                        tracing::debug!(%error, %partition, "file notifications are looked for later")
                    }
                }
            }
            tokio::time::sleep(interval?).await;
        }
    }

    /// Locks and returns a notification of a partition. Pending notifications come before new notifications.
    async fn take(&self, partition: PartitionId) -> Result<Option<Note>, AskError> {
        let is_shared = self.is_shared();
        let (queue, cursor) = self.load(partition, is_shared).await?;
        let mut available = queue.available(self.id, self.devices.now_ms());
        available.retain(|offset| !self.progress.lock().unsettled.contains(&(partition, *offset)));
        for offset in available {
            let page = self.read(partition, offset).await?;
            let note = self.first_note(&page).filter(|note| note.offset == offset);
            if note.is_some() {
                if self.lock(partition, is_shared, offset).await? {
                    return Ok(note);
                }
            } else if page.next.0 > offset && self.complete(partition, is_shared, offset).await? {
                tracing::warn!(%partition, offset, "a file notification was deleted before a service completed it");
            }
        }
        if queue.is_stalled(self.devices.now_ms())
            && let Some(suppressed) = STALL_LOG.allow(partition.0)
        {
            tracing::warn!(%partition, suppressed, "new file notifications wait, because a service doesn't complete or abandon earlier notifications");
        }
        if queue.is_full() { Ok(None) } else { self.take_new(partition, cursor).await }
    }

    async fn take_new(&self, partition: PartitionId, mut cursor: Cursor) -> Result<Option<Note>, AskError> {
        let is_shared = cursor.is_shared;
        loop {
            let page = self.read(partition, cursor.next).await?;
            if let Some(note) = self.first_note(&page) {
                // The cursor stays at the notification until the queue has passed it.
                self.progress.lock().cursors.insert(partition, Cursor { next: note.offset, ..cursor });
                if self.lock(partition, is_shared, note.offset).await? {
                    return Ok(Some(note));
                }
                // Another receiver was faster.
                let (queue, after) = self.load(partition, is_shared).await?;
                if queue.is_full() || after.next <= note.offset {
                    return Ok(None);
                }
                cursor = after;
                continue;
            }
            let is_at_end = page.batches.is_empty();
            let next = page.next.0;
            cursor.next = next;
            cursor.unsaved_bytes += page.batches.iter().map(|stored| stored.batch.len() as u64).sum::<u64>();
            let pages = if is_at_end { 1 } else { UNSAVED_PAGES_MAX };
            if cursor.unsaved_bytes >= self.read_bytes.saturating_mul(pages) {
                self.change(partition, is_shared, &|queue| queue.skip_to(next)).await?;
                cursor.unsaved_bytes = 0;
            }
            self.progress.lock().cursors.insert(partition, cursor);
            if is_at_end {
                return Ok(None);
            }
        }
    }

    /// A partition's queue, and where the search for new notifications continues.
    async fn load(&self, partition: PartitionId, is_shared: bool) -> Result<(Queue, Cursor), AskError> {
        let known = self.progress.lock().cursors.get(&partition).copied();
        let known = known.filter(|cursor| cursor.is_shared == is_shared);
        let stored = if is_shared || known.is_none() {
            CHECKPOINT.get_unconfirmed(self.devices.as_ref(), partition, "").await?.value
        } else {
            None
        };
        let queue = if is_shared {
            Queue::of(stored.as_ref())
        } else {
            self.private_queues.lock().await.get(&partition).cloned().unwrap_or_default()
        };
        let (next, unsaved_bytes) = match (known, stored) {
            (Some(cursor), _) => (cursor.next, cursor.unsaved_bytes),
            (None, Some(stored)) => (stored.next, 0),
            (None, None) => {
                let oldest = TimestampMs(self.devices.now_ms().saturating_sub(OLDEST_MS));
                (self.hub.resolve(partition, ReadFrom::Time(oldest)).await?.0, 0)
            }
        };
        let cursor = Cursor { is_shared, next: next.max(queue.scanned), unsaved_bytes };
        Ok((queue, cursor))
    }

    async fn lock(&self, partition: PartitionId, is_shared: bool, offset: u64) -> Result<bool, AskError> {
        if is_shared {
            self.progress.lock().locked_in.insert(partition);
        }
        self.change(partition, is_shared, &|queue| queue.lock(offset, self.id, self.devices.now_ms())).await
    }

    async fn complete(&self, partition: PartitionId, is_shared: bool, offset: u64) -> Result<bool, AskError> {
        self.change(partition, is_shared, &|queue| queue.complete(offset)).await
    }

    async fn give_back(
        &self,
        partition: PartitionId,
        is_shared: bool,
        offset: u64,
    ) -> Result<bool, AskError> {
        let give_back = |queue: &mut Queue| {
            let changed = queue.give_back(offset, self.id);
            if changed && !queue.is_pending(offset) {
                tracing::warn!(%partition, offset, "a file notification is dropped after {DELIVERIES_MAX} deliveries");
            }
            changed
        };
        self.change(partition, is_shared, &give_back).await
    }

    /// Stores the outcome of a delivery. After a failure, the notification is delivered again.
    async fn settle(&self, partition: PartitionId, offset: u64, is_back: bool) {
        let settled = if is_back {
            self.give_back(partition, self.is_shared(), offset).await
        } else {
            self.complete(partition, self.is_shared(), offset).await
        };
        if let Err(error) = settled {
            tracing::debug!(%error, "the outcome of a file notification wasn't saved");
        }
        self.progress.lock().unsettled.remove(&(partition, offset));
    }

    async fn unlock_all(&self) -> Result<(), AskError> {
        let partitions = self.progress.lock().locked_in.clone();
        for partition in partitions {
            self.change(partition, true, &|queue| queue.unlock_all(self.id)).await?;
        }
        Ok(())
    }

    /// Changes a partition's queue, and returns whether `change` has changed it. Of a private queue, only the offset of the
    /// first uncompleted notification is stored.
    async fn change(
        &self,
        partition: PartitionId,
        is_shared: bool,
        change: &(dyn Fn(&mut Queue) -> bool + Sync),
    ) -> Result<bool, AskError> {
        let mut private_queues = self.private_queues.lock().await;
        let devices = self.devices.as_ref();
        if is_shared {
            let mut changed = false;
            let update = |stored: Option<&Checkpoint>| {
                let mut queue = Queue::of(stored);
                changed = change(&mut queue);
                Ok::<_, AskError>(if changed { Some(queue.into_checkpoint()) } else { stored.cloned() })
            };
            CHECKPOINT.update(devices, partition, "", update).await?;
            return Ok(changed);
        }
        let private = private_queues.entry(partition).or_default();
        let before = private.first_uncompleted();
        let changed = change(private);
        let next = private.first_uncompleted();
        if next > before {
            let advance = |stored: Option<&Checkpoint>| {
                let mut queue = Queue::of(stored);
                queue.complete_before(next);
                Ok::<_, AskError>(Some(queue.into_checkpoint()))
            };
            CHECKPOINT.update(devices, partition, "", advance).await?;
        }
        Ok(changed)
    }

    async fn read(&self, partition: PartitionId, from: u64) -> Result<Page, AskError> {
        Ok(Page::read(self.hub.as_ref(), partition, Offset(from), self.read_bytes, Duration::ZERO).await?)
    }

    /// The first notification in a page.
    fn first_note(&self, page: &Page) -> Option<Note> {
        let source = SystemProperty::MessageSource.number();
        let is_note = |record: &Record| {
            record.view.system().any(|(id, value)| id == source && value.as_ref() == SOURCE)
        };
        let record = page.events().find(is_note)?;
        let mut tag = [0; 16];
        self.devices.random(&mut tag);
        let token = fleetline_amqp::message::uuid_text(&tag);
        let host = self.devices.settings().host_name.clone();
        let message = service_message(MEDIA_TYPE, &host, record.enqueued.0, &token, &record.view.body);
        Some(Note { partition: page.partition, offset: record.offset.0, tag, message })
    }
}

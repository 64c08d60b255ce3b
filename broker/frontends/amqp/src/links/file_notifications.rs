//! File upload notifications: tells services about completed uploads.
//!
//! Each notification is an event in the stream, in its device's partition. A receiver scans the stream, and inspects
//! only batches of the hub's own events. It locks a notification before it delivers it. The locks and the position of
//! the scan are in one document of each partition (`queue`), which the receivers on all nodes share.
//!
//! Each notification is delivered at least once. It goes to another receiver if it is given back, if its link ends, or
//! if its lock expires.

pub(crate) mod queue;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_amqp::{Error, LinkId, Outcome, PeerOutcome, SentId};
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::stream::{Hub, ReadFrom};
use fleetline_iothub::bag::SystemProperty;
use fleetline_runtime::page::{Page, Record};
use fleetline_types::{Offset, PartitionId, TimestampMs};
use futures::future::{AbortHandle, BoxFuture, abortable};
use parking_lot::Mutex;

use self::queue::{CHECKPOINT, Checkpoint, DELIVERIES_MAX, Queue};
use super::Done;
use super::admission::Admission;
use super::feedback::service_message;
use super::shared::Shared;
use crate::AmqpContext;
use crate::permissions::RECEIVE_FILE_NOTIFICATIONS;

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
pub(crate) struct Notification {
    partition: PartitionId,
    offset: u64,
    tag: [u8; 16],
    message: Vec<u8>,
}

/// A link on which a service receives notifications.
#[derive(Debug)]
pub(crate) struct NotificationReceiver {
    scanner: Arc<Scanner>,
    ready: Option<Notification>,
    /// The scan in flight, and whether it waits for new notifications.
    fetching: Option<(AbortHandle, bool)>,
    /// The partition and the offset of each unsettled delivery.
    unsettled: BTreeMap<SentId, (PartitionId, u64)>,
}

impl Drop for NotificationReceiver {
    fn drop(&mut self) {
        self.fetching.iter().for_each(|(fetching, _)| fetching.abort());
    }
}

impl NotificationReceiver {
    /// Authorizes and accepts a link.
    pub(crate) fn attach(
        shared: &mut Shared,
        admission: &mut Admission,
        link: LinkId,
        path: String,
    ) -> Result<NotificationReceiver, Error> {
        admission.check_service_limit(shared)?;
        let receiver = NotificationReceiver::new(&shared.context);
        admission.authorize(shared, link, path, RECEIVE_FILE_NOTIFICATIONS, None)?;
        shared.accept_outgoing(link, false, &[]);
        Ok(receiver)
    }

    fn new(context: &AmqpContext) -> NotificationReceiver {
        let devices = context.gateway.hub.clone();
        let mut id = [0; 8];
        devices.random(&mut id);
        let scanner = Scanner {
            id: u64::from_le_bytes(id),
            hub: context.hub.clone(),
            devices,
            read_bytes: context.limits.read_bytes,
            progress: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
        };
        NotificationReceiver {
            scanner: Arc::new(scanner),
            ready: None,
            fetching: None,
            unsettled: BTreeMap::new(),
        }
    }

    /// Scans for the next notification and locks it, when the link has credit and none is buffered. A draining client gets the
    /// current notifications without waiting.
    pub(crate) fn fetch(&mut self, shared: &mut Shared, link: LinkId) {
        if shared.engine.credit(link) == 0 || self.ready.is_some() {
            return;
        }
        let drains = shared.engine.drains(link);
        match &self.fetching {
            Some((fetching, true)) if drains => fetching.abort(),
            Some(_) => return,
            None => {}
        }
        let scanner = self.scanner.clone();
        let interval = (!drains).then_some(shared.context.limits.poll_interval);
        let scan: BoxFuture<'static, Option<Notification>> =
            Box::pin(async move { scanner.scan(interval).await });
        let (scan, abort) = abortable(scan);
        self.fetching = Some((abort, !drains));
        shared.requests.cancellable.push(Box::pin(async move {
            scan.await.map_or(Done::Aborted, |notification| Done::NotificationsScanned { link, notification })
        }));
    }

    pub(crate) fn on_scanned(
        &mut self,
        shared: &mut Shared,
        link: LinkId,
        notification: Option<Notification>,
    ) {
        if notification.is_none() {
            shared.engine.drained(link);
        }
        self.fetching = None;
        self.ready = notification;
        shared.send_queue.push(link);
    }

    /// Sends the buffered notification. Returns whether it did.
    pub(crate) fn send_next(&mut self, shared: &mut Shared, link: LinkId) -> bool {
        let Some(notification) = &self.ready else { return false };
        let send = fleetline_amqp::Send {
            tag: &notification.tag,
            format: 0,
            settled: false,
            parts: &[&notification.message],
        };
        let Ok(sent) = shared.engine.send(link, &send) else { return false };
        self.unsettled.insert(sent, (notification.partition, notification.offset));
        self.ready = None;
        true
    }

    /// Starts to store the client's outcome for a notification.
    pub(crate) fn on_outcome(
        &mut self,
        shared: &mut Shared,
        link: LinkId,
        sent: SentId,
        outcome: &PeerOutcome,
        settled: bool,
    ) {
        if let Some((partition, offset)) = self.unsettled.remove(&sent) {
            let is_abandoned = matches!(outcome, PeerOutcome::Released | PeerOutcome::Modified { .. });
            let scanner = self.scanner.clone();
            shared.requests.begin(link);
            shared.requests.must_finish.push(Box::pin(async move {
                scanner.settle(partition, offset, is_abandoned).await;
                let unsettled = (!settled).then_some(sent);
                Done::OutcomeStored { link, unsettled, outcome: Outcome::Accepted }
            }));
        } else if !settled {
            shared.settle_sent(sent, &Outcome::Accepted);
        }
        shared.send_queue.push(link);
    }

    /// Gives the unsettled notifications of an ended link to the other receivers.
    pub(crate) fn unlock_all(&self, shared: &mut Shared, link: LinkId) {
        let scanner = self.scanner.clone();
        shared.requests.begin(link);
        shared.requests.must_finish.push(Box::pin(async move {
            let unlocked = tokio::time::timeout(UNLOCK_TIMEOUT, scanner.unlock_all()).await;
            if !matches!(unlocked, Ok(Ok(()))) {
                tracing::debug!("file notifications stay locked until their locks expire");
            }
            Done::CleanedUp(vec![link])
        }));
    }
}

/// Finds, locks and settles the notifications of one link. The link's requests share it.
struct Scanner {
    /// Identifies the link in its locks.
    id: u64,
    hub: Arc<dyn Hub>,
    devices: Arc<dyn DeviceHub>,
    read_bytes: u64,
    progress: Mutex<Progress>,
    /// Keeps the link's own changes from conflicting.
    changing: tokio::sync::Mutex<()>,
}

fleetline_types::debug_without_secrets!(Scanner { id });

/// The state that a link keeps between its scans.
#[derive(Default)]
struct Progress {
    /// The partition in which the next scan starts.
    first_partition: u32,
    cursors: BTreeMap<PartitionId, Cursor>,
    /// The notifications that the link has and hasn't settled. It doesn't get them again when their locks expire.
    unsettled: BTreeSet<(PartitionId, u64)>,
    /// The partitions in which the link may have locks.
    locked_in: BTreeSet<PartitionId>,
}

/// How far a link has scanned a partition.
#[derive(Clone, Copy)]
struct Cursor {
    next: u64,
    /// The bytes that were scanned since the position was saved.
    unsaved_bytes: u64,
}

impl Scanner {
    async fn scan(&self, interval: Option<Duration>) -> Option<Notification> {
        let partitions = self.devices.partitions();
        let first = self.progress.lock().first_partition;
        loop {
            for step in 0..partitions {
                let partition = PartitionId((first + step) % partitions);
                match self.take(partition).await {
                    Ok(Some(notification)) => {
                        let mut progress = self.progress.lock();
                        progress.first_partition = partition.0 + 1;
                        progress.unsettled.insert((partition, notification.offset));
                        return Some(notification);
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
    async fn take(&self, partition: PartitionId) -> Result<Option<Notification>, AskError> {
        let (queue, cursor) = self.load(partition).await?;
        let mut available = queue.available(self.id, self.devices.now_ms());
        available.retain(|offset| !self.progress.lock().unsettled.contains(&(partition, *offset)));
        for offset in available {
            let page = self.read(partition, offset).await?;
            let notification =
                self.first_notification(&page).filter(|notification| notification.offset == offset);
            if notification.is_some() {
                if self.lock(partition, offset).await? {
                    return Ok(notification);
                }
            } else if page.next.0 > offset && self.complete(partition, offset).await? {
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

    async fn take_new(
        &self,
        partition: PartitionId,
        mut cursor: Cursor,
    ) -> Result<Option<Notification>, AskError> {
        loop {
            let page = self.read(partition, cursor.next).await?;
            if let Some(notification) = self.first_notification(&page) {
                // The cursor stays at the notification until the queue has passed it.
                self.progress
                    .lock()
                    .cursors
                    .insert(partition, Cursor { next: notification.offset, ..cursor });
                if self.lock(partition, notification.offset).await? {
                    return Ok(Some(notification));
                }
                // Another receiver was faster.
                let (queue, after) = self.load(partition).await?;
                if queue.is_full() || after.next <= notification.offset {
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
                self.change(partition, &|queue| queue.skip_to(next)).await?;
                cursor.unsaved_bytes = 0;
            }
            self.progress.lock().cursors.insert(partition, cursor);
            if is_at_end {
                return Ok(None);
            }
        }
    }

    /// A partition's queue, and where the search for new notifications continues.
    async fn load(&self, partition: PartitionId) -> Result<(Queue, Cursor), AskError> {
        let known = self.progress.lock().cursors.get(&partition).copied();
        let stored = CHECKPOINT.get_unconfirmed(self.devices.as_ref(), partition, "").await?.value;
        let queue = Queue::of(stored.as_ref());
        let (next, unsaved_bytes) = match (known, stored) {
            (Some(cursor), _) => (cursor.next, cursor.unsaved_bytes),
            (None, Some(stored)) => (stored.next, 0),
            (None, None) => {
                let oldest = TimestampMs(self.devices.now_ms().saturating_sub(OLDEST_MS));
                (self.hub.resolve(partition, ReadFrom::Time(oldest)).await?.0, 0)
            }
        };
        let cursor = Cursor { next: next.max(queue.scanned), unsaved_bytes };
        Ok((queue, cursor))
    }

    async fn lock(&self, partition: PartitionId, offset: u64) -> Result<bool, AskError> {
        self.progress.lock().locked_in.insert(partition);
        self.change(partition, &|queue| queue.lock(offset, self.id, self.devices.now_ms())).await
    }

    async fn complete(&self, partition: PartitionId, offset: u64) -> Result<bool, AskError> {
        self.change(partition, &|queue| queue.complete(offset)).await
    }

    async fn give_back(&self, partition: PartitionId, offset: u64) -> Result<bool, AskError> {
        let give_back = |queue: &mut Queue| {
            let changed = queue.give_back(offset, self.id);
            if changed && !queue.is_pending(offset) {
                tracing::warn!(%partition, offset, "a file notification is dropped after {DELIVERIES_MAX} deliveries");
            }
            changed
        };
        self.change(partition, &give_back).await
    }

    /// Stores the outcome of a delivery. After a failure, the notification is delivered again.
    async fn settle(&self, partition: PartitionId, offset: u64, is_abandoned: bool) {
        let settled = if is_abandoned {
            self.give_back(partition, offset).await
        } else {
            self.complete(partition, offset).await
        };
        if let Err(error) = settled {
            tracing::debug!(%error, "the outcome of a file notification wasn't saved");
        }
        self.progress.lock().unsettled.remove(&(partition, offset));
    }

    async fn unlock_all(&self) -> Result<(), AskError> {
        let partitions = self.progress.lock().locked_in.clone();
        for partition in partitions {
            self.change(partition, &|queue| queue.unlock_all(self.id)).await?;
        }
        Ok(())
    }

    /// Changes a partition's queue, and returns whether `change` has changed it.
    async fn change(
        &self,
        partition: PartitionId,
        change: &(dyn Fn(&mut Queue) -> bool + Sync),
    ) -> Result<bool, AskError> {
        let _changing = self.changing.lock().await;
        let mut changed = false;
        let update = |stored: Option<&Checkpoint>| {
            let mut queue = Queue::of(stored);
            changed = change(&mut queue);
            Ok::<_, AskError>(if changed { Some(queue.into_checkpoint()) } else { stored.cloned() })
        };
        CHECKPOINT.update(self.devices.as_ref(), partition, "", update).await?;
        Ok(changed)
    }

    async fn read(&self, partition: PartitionId, from: u64) -> Result<Page, AskError> {
        Ok(Page::read(self.hub.as_ref(), partition, Offset(from), self.read_bytes, Duration::ZERO).await?)
    }

    /// The first notification in a page.
    fn first_notification(&self, page: &Page) -> Option<Notification> {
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
        Some(Notification { partition: page.partition, offset: record.offset.0, tag, message })
    }
}

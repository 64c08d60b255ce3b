//! Follows a partition: reads its records in order, passes them to a handler, and saves a cursor.
//!
//! Start a follower for each partition with [`while_leading`](crate::leader::while_leading).
//!
//! Invariants: the handler sees each record at least once, or is told of a gap. A follower holds one page in memory, so
//! a slow handler only increases the lag. After a failover, the records since the last save are handled again.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::HubError;
use fleetline_types::{Backoff, Offset, PartitionId};
use tokio::time::Instant;

use crate::cursor::{Cursor, CursorStore, Start};
use crate::losses;
use crate::page::Page;
use crate::readers::ReaderId;
use crate::retry::Retry;

/// The longest time that a read waits for new records.
const IDLE_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Processes the records of one partition.
#[async_trait]
pub trait Handler: Send {
    /// Processes a page, which may be empty, and returns the offset to continue at. That is normally `page.next`.
    /// After an error, the follower waits and reads from the same offset again.
    async fn handle(&mut self, page: Page) -> Result<Offset, HubError>;

    /// Counts records that will never be handled, because retention deleted them, they are lost to damage, or they
    /// exceed [`Follower::max_age`]. The follower logs them.
    fn on_gap(&mut self, _records: u64) {}

    /// The reader whose [`losses`] the follower stores, before it passes records that are deleted or lost.
    fn reader(&self) -> Option<ReaderId> {
        None
    }

    /// The value of [`Cursor::save_limit`] after a page.
    fn save_limit(&self) -> Option<Offset> {
        None
    }
}

/// The handler that the follower's loop calls: a [`Handler`], or a [`CommitHandler`](crate::commit::CommitHandler).
#[async_trait]
pub(crate) trait Stage<S>: Send {
    fn lost_by(&self) -> Option<ReaderId> {
        None
    }
    async fn start(&mut self) -> Result<(), HubError>;
    async fn gap(&mut self, records: u64) -> Result<(), HubError>;
    async fn page(&mut self, page: Page, cursor: &mut Cursor<S>) -> Result<Offset, HubError>;
}

#[async_trait]
impl<S: Send, H: Handler> Stage<S> for H {
    fn lost_by(&self) -> Option<ReaderId> {
        self.reader()
    }

    async fn start(&mut self) -> Result<(), HubError> {
        Ok(())
    }

    async fn gap(&mut self, records: u64) -> Result<(), HubError> {
        self.on_gap(records);
        Ok(())
    }

    async fn page(&mut self, page: Page, cursor: &mut Cursor<S>) -> Result<Offset, HubError> {
        let next = self.handle(page).await?;
        cursor.set_save_limit(self.save_limit());
        Ok(next)
    }
}

/// How to follow a partition.
#[derive(Clone, Copy, Debug)]
pub struct Follower {
    /// Identifies the follower in the log.
    pub name: &'static str,
    /// Where to start if no cursor is stored.
    pub start: Start,
    /// When continuing at a stored cursor, skip records that are older than this.
    pub max_age: Option<Duration>,
    /// The approximate size of a page.
    pub read_bytes: u64,
    /// How often a cursor that has moved is saved.
    pub save_interval: Duration,
    /// The delays after errors.
    pub backoff: Backoff,
}

impl Follower {
    /// Starts at the end of the partition, reads 1 MiB at a time, and saves its cursor once a second.
    pub const fn new(name: &'static str) -> Follower {
        Follower {
            name,
            start: Start::Latest,
            max_age: None,
            read_bytes: 1 << 20,
            save_interval: Duration::from_secs(1),
            backoff: Backoff::new(Duration::from_millis(100), Duration::from_secs(2)),
        }
    }

    /// Follows the store's partition until this future is dropped. A follower that was fenced loads its cursor again.
    pub async fn run(self, cluster: Arc<dyn Cluster>, store: impl CursorStore, handler: impl Handler) {
        self.run_until(cluster, store, handler, std::future::pending()).await;
    }

    /// Like [`Follower::run`], but when `stop` completes, it saves the cursor and returns. The next follower then repeats
    /// only the page that was being handled.
    pub async fn run_until(
        self,
        cluster: Arc<dyn Cluster>,
        store: impl CursorStore,
        mut handler: impl Handler,
        stop: impl Future<Output = ()>,
    ) {
        let mut cursor = Cursor::unloaded(store);
        tokio::select! {
            biased;
            () = stop => {}
            () = self.follow(&*cluster, &mut cursor, &mut handler) => {}
        }
        if !cursor.is_saved()
            && let Err(error) = cursor.save().await
        {
            let partition = cursor.partition();
            tracing::debug!(follower = self.name, %partition, %error, "the cursor was not saved at the stop");
        }
    }

    /// Never returns.
    pub(crate) async fn follow<S: CursorStore>(
        &self,
        cluster: &dyn Cluster,
        cursor: &mut Cursor<S>,
        handler: &mut impl Stage<S>,
    ) {
        let mut is_loaded = false;
        let mut retry = Retry::new(self.backoff);
        loop {
            let outcome = if is_loaded {
                self.advance(cluster, cursor, handler).await
            } else {
                self.load(cluster, cursor, handler).await
            };
            match outcome {
                Ok(()) if is_loaded => retry.reset(),
                Ok(()) => is_loaded = true,
                Err(error) => {
                    is_loaded &= !matches!(error, HubError::Fenced { .. });
                    let partition = cursor.partition();
                    tracing::debug!(follower = self.name, %partition, %error, "following failed, and will be retried");
                    retry.wait().await;
                }
            }
        }
    }

    async fn load<S: CursorStore>(
        &self,
        cluster: &dyn Cluster,
        cursor: &mut Cursor<S>,
        handler: &mut impl Stage<S>,
    ) -> Result<(), HubError> {
        let was_stored = cursor.load(cluster, self.start).await?;
        handler.start().await?;
        let Some(max_age) = self.max_age.filter(|_| was_stored) else { return Ok(()) };
        let oldest = Start::Within(max_age).resolve(cluster, cursor.partition()).await?;
        let records = cluster.hub().count_records(cursor.partition(), cursor.next..oldest).await?;
        if records > 0 {
            handler.gap(records).await?;
            self.log_gap(cursor.partition(), records, "they are too old");
            cursor.next = oldest;
        }
        Ok(())
    }

    /// Handles one page.
    async fn advance<S: CursorStore>(
        &self,
        cluster: &dyn Cluster,
        cursor: &mut Cursor<S>,
        handler: &mut impl Stage<S>,
    ) -> Result<(), HubError> {
        let wait =
            cursor.due_in(self.save_interval).map_or(IDLE_READ_TIMEOUT, |left| left.min(IDLE_READ_TIMEOUT));
        let hub = cluster.hub();
        let page = Page::read(&*hub, cursor.partition(), cursor.next, self.read_bytes, wait).await?;
        if page.skipped > 0 {
            if let Some(reader) = handler.lost_by() {
                losses::record(cluster, &reader, page.partition, page.asked..page.first).await?;
            }
            handler.gap(page.skipped).await?;
            self.log_gap(
                page.partition,
                page.skipped,
                "they were deleted by retention or lost to disk damage",
            );
            cursor.next = page.first;
        }
        let (first, read_at) = (page.first, Instant::now());
        cursor.next = handler.page(page, cursor).await?;
        if let Some(reader) = handler.lost_by() {
            losses::withdraw(cluster, || reader, cursor.partition(), first..cursor.next, read_at).await;
        }
        if cursor.is_due(self.save_interval) {
            cursor.save().await?;
        }
        Ok(())
    }

    fn log_gap(&self, partition: PartitionId, records: u64, reason: &str) {
        tracing::warn!(follower = self.name, %partition, records, "skipping records, because {reason}");
    }
}

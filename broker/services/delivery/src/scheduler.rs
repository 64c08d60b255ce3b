//! [`Scheduler`], which sends, retries and pauses the outputs of one owner in one partition.
//!
//! Outputs come from three places, and all of them reach the destination as a `lane`, through `dispatch`:
//!
//! | Module | Its outputs | An output that fails alone |
//! |---|---|---|
//! | `main_stream` | The pages that the owner's loop has read | stops the partition, until a `search` shows that other messages succeed |
//! | `cursors` | A waiting sender's range of the log | becomes the first message of that sender's queue |
//! | `queues` | Documents: copies that outlast the retention size, and resent dead letters | pauses its queue |
//!
//! A sender's queue is sent before its cursor. Each retry takes a token of the endpoint's limit.
//!
//! Invariants:
//! 1. A document is deleted and a cursor is moved after the delivery. A destination that stores positions recognizes a repetition.
//! 2. Such a destination gets a waiting message only after the checkpoint has passed it, so no follower reads it again.
//! 3. A message that wasn't refused is given up only if the destination has accepted another message between two of its failures.

mod cursors;
pub(crate) mod dispatch;
pub(crate) mod lane;
pub(crate) mod main_stream;
mod queues;
pub(crate) mod schedule;
mod search;
pub(crate) mod slow_calls;
mod upkeep;

use std::collections::BTreeSet;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_routes::Position;
use fleetline_types::Offset;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{RwLock, watch};
use tokio::time::{sleep, timeout};

use self::cursors::Round;
use self::schedule::Schedule;
use self::search::RecentSenders;
use self::slow_calls::SlowCalls;
use crate::outlet::Outlet;
use crate::owner::Owner;
use crate::parked::{Cursor, Parking, Queue};

/// The longest and the shortest time between two searches for due messages.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
const SCAN_INTERVAL: Duration = Duration::from_millis(10);
/// How often a paused owner is asked again, and the pause after an error of the hub.
const PAUSE: Duration = Duration::from_secs(1);

/// A job that has ended.
enum Done {
    Queue(Queue),
    Read(Round),
    Round(Vec<String>),
}

/// Sends the outputs of one owner in one partition.
pub(crate) struct Scheduler {
    owner: Arc<dyn Owner>,
    pub(crate) parking: Arc<Parking>,
    /// The outputs after the owner's position that are delivered or parked, because lanes advance at different speeds.
    pub(crate) finished: Mutex<BTreeSet<Position>>,
    pub(crate) slow_calls: SlowCalls,
    recent_senders: RecentSenders,
    /// The latest checkpoint that was saved for waiting messages.
    saved: AtomicU64,
    /// The jobs of queues share this lock, because they can delete only the versions of the documents that they have read.
    /// Completing those documents takes it alone.
    sending: RwLock<()>,
}

impl Scheduler {
    pub(crate) fn new(owner: Arc<dyn Owner>, parking: Arc<Parking>) -> Arc<Scheduler> {
        Arc::new(Scheduler {
            owner,
            parking,
            finished: Mutex::default(),
            slow_calls: SlowCalls::default(),
            recent_senders: RecentSenders::new(),
            saved: AtomicU64::new(0),
            sending: RwLock::new(()),
        })
    }

    /// Sends the parked messages, and never returns. While there are none, it has no timer and takes little memory.
    pub(crate) async fn run(self: Arc<Self>, mut wakeups: watch::Receiver<()>) {
        loop {
            while self.parking.index.lock().is_empty() {
                self.parking.changed.notified().await;
            }
            wakeups.mark_unchanged();
            Box::pin(self.run_until_empty(&mut wakeups)).await;
        }
    }

    async fn run_until_empty(&self, wakeups: &mut watch::Receiver<()>) {
        tokio::select! {
            biased;
            () = self.reload(wakeups) => {}
            () = self.do_chores() => {}
            () = self.watch_stalled() => {}
            () = self.run_jobs() => {}
        }
    }

    /// Never returns. A retry is chosen only when it has its token, so no queue waits behind an earlier choice.
    async fn run_jobs(&self) {
        let mut schedule = Schedule::default();
        let mut jobs: FuturesUnordered<BoxFuture<'_, Done>> = FuturesUnordered::new();
        let (mut rank, mut token) = (None, self.token(None));
        loop {
            let (cursors, pause) = self.scan(&mut schedule);
            jobs.extend(cursors.map(|cursors| self.read(cursors).map(Done::Read).boxed()));
            let mut next_scan = pin!(async {
                let _ = timeout(pause, self.parking.changed.notified()).await;
                sleep(SCAN_INTERVAL).await;
            });
            loop {
                while let Some(queue) = schedule.start_first_attempt() {
                    jobs.push(self.serve_queue(queue).map(Done::Queue).boxed());
                }
                if rank != schedule.newest_failure() {
                    rank = schedule.newest_failure();
                    token = self.token(rank);
                }
                let done = tokio::select! {
                    biased;
                    () = &mut next_scan => break,
                    Some(done) = jobs.next() => done,
                    () = &mut token => {
                        jobs.extend(schedule.start_retry().map(|queue| self.serve_queue(queue).map(Done::Queue).boxed()));
                        (rank, token) = (None, self.token(None));
                        continue;
                    }
                };
                match done {
                    Done::Queue(queue) => schedule.end_queue(&queue),
                    Done::Round(senders) => schedule.end_round(&senders),
                    Done::Read(round) => {
                        let senders = round.senders();
                        let is_alone = schedule.start_round(&senders, round.next) && senders.len() == 1;
                        jobs.push(
                            self.serve_round(round, is_alone).map(move |()| Done::Round(senders)).boxed(),
                        );
                    }
                }
                self.parking.changed.notify_one();
            }
        }
    }

    /// Waits for a token of the endpoint's limit, or forever without a rank.
    fn token(&self, rank: Option<u64>) -> BoxFuture<'_, ()> {
        rank.map_or_else(
            || pending().boxed(),
            |rank| self.parking.progress.endpoint.limit.token(rank).boxed(),
        )
    }

    /// Updates the due queues. Returns the cursors to read for, and the time until another queue is due.
    fn scan(&self, schedule: &mut Schedule) -> (Option<Vec<Cursor>>, Duration) {
        let Some(outlet) = self.owner.outlet() else {
            schedule.set_due(Vec::new());
            return (None, PAUSE);
        };
        let (now_ms, passed) = (self.parking.devices.now_ms(), self.passed(&outlet));
        let progress = &self.parking.progress;
        let all_fail = progress.endpoint.limit.is_failing();
        let index = self.parking.index.lock();
        let (due, next_ms) = index.due(now_ms, passed);
        schedule.set_due(due);
        let cursors = schedule.start_read(|| index.cursors(progress.partition, passed, all_fail));
        (cursors, Duration::from_millis(next_ms - now_ms).min(IDLE_INTERVAL))
    }

    /// Whether the owner still sends to this outlet. It may have been changed or paused.
    pub(crate) fn is_current(&self, outlet: &Outlet) -> bool {
        self.owner.outlet().is_some_and(|current| std::ptr::eq(Arc::as_ptr(&current), outlet))
    }

    /// The offset before which waiting messages may be sent.
    fn passed(&self, outlet: &Outlet) -> u64 {
        if outlet.limits.stores_positions { self.parking.passed() } else { u64::MAX }
    }

    /// Makes sure that no later leader reads the records before `end` again, if the destination needs that.
    async fn save_checkpoint(&self, outlet: &Outlet, end: u64) -> Result<(), HubError> {
        if outlet.limits.stores_positions && end > self.saved.load(Ordering::Relaxed) {
            let passed = self.parking.passed();
            if passed < end {
                return Err(HubError::Unavailable(format!("the checkpoint at {end}")));
            }
            self.owner.save_checkpoint(Offset(passed)).await?;
            self.saved.fetch_max(passed, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Pauses after an error of the hub.
async fn pause_after(outcome: Result<(), HubError>) {
    if let Err(error) = outcome {
        tracing::debug!(%error, "handling waiting messages failed, and will be retried");
        sleep(PAUSE).await;
    }
}

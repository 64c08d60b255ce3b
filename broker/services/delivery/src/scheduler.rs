//! [`Scheduler`], which delivers the messages of waiting senders and the resent dead letters of one owner in one partition.
//!
//! A waiting sender is a cursor into the log (`cursors`). While it fails or is slow, its messages are copied into a queue of
//! documents, where they outlast the retention size and operators can list them (`queues`). The queue is sent before the cursor. Both go
//! through `dispatch`, as the follower's messages do, and retries share the endpoint's `failure_budget`.
//!
//! `failure_budget`, `lane` and `schedule` make the decisions, and do no I/O.
//!
//! Invariants:
//! 1. A document is deleted and a cursor is moved after the delivery. A destination that stores positions recognizes a repetition.
//! 2. Such a destination gets a waiting message only after the checkpoint has passed it, so no follower reads it again.
//! 3. A message that wasn't refused is given up only if the destination has accepted another message between two of its failures.

mod cursors;
pub(crate) mod dispatch;
pub(crate) mod failure_probe;
pub(crate) mod lane;
pub(crate) mod lookahead;
mod queues;
pub(crate) mod schedule;
mod stalled;
mod upkeep;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_types::Offset;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::{RwLock, watch};
use tokio::time::{sleep, timeout};

use self::cursors::Round;
use self::schedule::Schedule;
use crate::call_limits::Outlet;
use crate::owner::Owner;
use crate::parked::{Cursor, Parking, Queue};

/// The longest time between two searches for due messages.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// The shortest time between two searches for due messages.
const SCAN_INTERVAL: Duration = Duration::from_millis(10);
/// How often a paused owner is asked again, and the pause after an error of the hub.
const PAUSE: Duration = Duration::from_secs(1);

/// A job that has ended.
enum Done {
    Queue(Queue),
    Read(Round),
    Round(Vec<String>),
}

/// Handles the parked messages of one owner in one partition.
pub(crate) struct Scheduler {
    owner: Arc<dyn Owner>,
    parking: Arc<Parking>,
    /// The latest checkpoint that was saved for waiting messages.
    saved: AtomicU64,
    /// The jobs of queues share this lock, because they can delete only the versions of the documents that they have read.
    /// Completing those documents takes it alone.
    sending: RwLock<()>,
}

impl Scheduler {
    pub(crate) fn new(owner: Arc<dyn Owner>, parking: Arc<Parking>) -> Scheduler {
        Scheduler { owner, parking, saved: AtomicU64::new(0), sending: RwLock::new(()) }
    }

    /// Never returns. A wake-up ends all pauses.
    pub(crate) async fn run(self, wakeups: watch::Receiver<()>) {
        tokio::join!(biased; self.maintain(wakeups), self.do_chores(), self.watch_stalled(), self.run_jobs());
    }

    async fn run_jobs(&self) {
        let mut schedule = Schedule::default();
        let mut jobs: FuturesUnordered<BoxFuture<'_, Done>> = FuturesUnordered::new();
        loop {
            let (cursors, pause) = self.scan(&mut schedule);
            if let Some(cursors) = cursors {
                jobs.push(self.read(cursors).map(Done::Read).boxed());
            }
            let mut next_scan = pin!(async {
                let _ = timeout(pause, self.parking.changed.notified()).await;
                sleep(SCAN_INTERVAL).await;
            });
            loop {
                while let Some(queue) = schedule.start_queue() {
                    jobs.push(self.serve_queue(queue).map(Done::Queue).boxed());
                }
                let done = tokio::select! {
                    biased;
                    () = &mut next_scan => break,
                    Some(done) = jobs.next() => done,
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

    /// Updates the due queues. Returns the cursors to read for, and the time until another queue is due.
    fn scan(&self, schedule: &mut Schedule) -> (Option<Vec<Cursor>>, Duration) {
        if self.parking.index.lock().is_empty() {
            return (None, IDLE_INTERVAL);
        }
        let Some(outlet) = self.owner.outlet() else { return (None, PAUSE) };
        let (now_ms, passed) = (self.parking.devices.now_ms(), self.passed(&outlet));
        let progress = &self.parking.progress;
        let all_fail = progress.endpoint.gate.is_failing();
        let index = self.parking.index.lock();
        let (due, next_ms) = index.due(now_ms, passed);
        schedule.set_due(due);
        let cursors = schedule.start_read(|| index.cursors(progress.partition, passed, all_fail));
        (cursors, Duration::from_millis(next_ms - now_ms).min(IDLE_INTERVAL))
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

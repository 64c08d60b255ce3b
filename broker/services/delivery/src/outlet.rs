//! [`Outlet`], through which every batch reaches a [`Destination`]. It applies the limits of the endpoint, and counts deliveries.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fleetline_routes::Output;
use fleetline_routes::setting::DataRules;
use fleetline_types::PartitionId;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, sleep_until};

use crate::destination::{Batch, Destination, Limits};
use crate::failure::{Failure, Unfit};
use crate::progress::Progress;

/// A call is cancelled when it has taken this many times as long as the slowest recent success.
const CALL_TIMEOUT_FACTOR: u32 = 4;
/// The shortest time limit of a call while a failed batch is being split.
const SPLIT_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The initial estimate of the slowest success.
const FIRST_SLOWEST: Duration = Duration::from_secs(1);
/// How often the time limit of a call in progress is adjusted to the speed of other calls.
const ADJUST_INTERVAL: Duration = Duration::from_millis(250);

/// How long a call for parked messages may take.
#[derive(Clone, Copy)]
pub(crate) enum ParkedTimeout {
    /// It waits until it may take the destination's full time.
    Full,
    /// It gets the full time, unless too many other calls have it.
    FullIfFree,
    /// It gets [`Outlet::call_timeout`], because other senders wait for it.
    Usual,
}

/// A destination with its limits on one node.
pub struct Outlet {
    pub(crate) destination: Arc<dyn Destination>,
    pub(crate) limits: Limits,
    progress: Arc<Progress>,
    in_flight: Semaphore,
    /// Parked messages have their own calls, because those may all time out.
    parked_in_flight: Semaphore,
    /// Whether those calls also count toward [`Limits::in_flight`].
    counts_parked_calls: bool,
    /// The shares of both kinds of calls that may take the destination's full time. Hanging calls leave the rest to other senders.
    long_calls: Semaphore,
    long_parked_calls: Semaphore,
    /// The time of the slowest recent success.
    slowest: Mutex<Duration>,
    /// Whether [`Destination::inspect`] has rejected an output. Until then, its cost is saved.
    screens: AtomicBool,
    /// Messages per second; 0 for no limit.
    rate: u32,
    /// When the rate allows the next batch.
    next_slot: Mutex<Instant>,
}

impl Outlet {
    pub(crate) fn new(destination: Arc<dyn Destination>, rate: u32, progress: Arc<Progress>) -> Outlet {
        let mut limits = destination.limits();
        if rate > 0 {
            // A batch holds at most one second's messages, and a partition reserves the time for one batch at once.
            limits.batch_outputs = limits.batch_outputs.min(rate as usize);
            limits.lanes = limits.lanes.min(rate as usize / limits.batch_outputs.max(1));
        }
        let half = (limits.in_flight / 2).max(1);
        Outlet {
            destination,
            limits,
            progress,
            in_flight: Semaphore::new(limits.in_flight.max(1)),
            parked_in_flight: Semaphore::new(half),
            counts_parked_calls: false,
            long_calls: Semaphore::new(half),
            long_parked_calls: Semaphore::new((half * 3 / 4).max(1)),
            slowest: Mutex::new(FIRST_SLOWEST),
            screens: AtomicBool::new(false),
            rate,
            next_slot: Mutex::new(Instant::now()),
        }
    }

    /// A lenient endpoint never has more than [`Limits::in_flight`] calls, because its destination may allow no more connections.
    pub(crate) fn with_data_rules(self, data_rules: DataRules) -> Outlet {
        Outlet { counts_parked_calls: !data_rules.is_strict(), ..self }
    }

    /// Tells whether an output needs no call.
    pub(crate) fn inspect(&self, output: &Output) -> Result<(), Unfit> {
        if let Some(defect) = &output.defect {
            return Err(Unfit::Refused(defect.clone()));
        }
        self.destination.inspect(output).inspect_err(|_| self.screens.store(true, Ordering::Relaxed))
    }

    /// Like [`Outlet::inspect`], but it asks the destination only if that has rejected an output before.
    pub(crate) fn screen(&self, output: &Output) -> Result<(), Unfit> {
        if output.defect.is_some() || self.screens.load(Ordering::Relaxed) {
            self.inspect(output)
        } else {
            Ok(())
        }
    }

    /// How long a call may hold up other senders.
    pub(crate) fn call_timeout(&self) -> Option<Duration> {
        Some(self.limits.call_timeout?.max(*self.slowest.lock() * CALL_TIMEOUT_FACTOR))
    }

    /// The same while a failed batch is being split, which can take a dozen calls. Use it only if repeating a call is harmless.
    pub(crate) fn split_timeout(&self) -> Duration {
        SPLIT_TIMEOUT_MIN.max(*self.slowest.lock() * CALL_TIMEOUT_FACTOR)
    }

    /// How many of these outputs fit into the next batch. That is at least one, and a batch ends before a defect.
    /// The outputs of a message stay together if they fit into one batch.
    pub(crate) fn batch_len(&self, outputs: &[Output]) -> usize {
        let mut bytes = 0;
        let fitting = outputs.iter().take(self.limits.batch_outputs).take_while(|output| {
            bytes += output.size();
            bytes <= self.limits.batch_bytes && output.defect.is_none()
        });
        let count = fitting.count().max(1);
        outputs.iter().take(count).rposition(|output| output.is_last).map_or(count, |last| last + 1)
    }

    /// Waits until fewer than [`Limits::in_flight`] calls are in progress. Hold the result during [`Outlet::deliver`].
    pub(crate) async fn admit(&self) -> Option<SemaphorePermit<'_>> {
        // The semaphore is never closed.
        self.in_flight.acquire().await.ok()
    }

    /// The permission for an admitted call to go without [`Outlet::call_timeout`], unless too many calls have it.
    pub(crate) fn long_call(&self) -> Option<SemaphorePermit<'_>> {
        self.long_calls.try_acquire().ok()
    }

    /// Waits for one of the calls of parked messages, and delivers a batch of them.
    pub(crate) async fn deliver_parked(
        &self,
        partition: PartitionId,
        outputs: &[Output],
        is_held: bool,
        timeout: ParkedTimeout,
    ) -> Result<(), Failure> {
        let long_call = match timeout {
            ParkedTimeout::Full => self.long_parked_calls.acquire().await.ok(),
            ParkedTimeout::FullIfFree => self.long_parked_calls.try_acquire().ok(),
            ParkedTimeout::Usual => None,
        };
        let _permit = self.parked_in_flight.acquire().await.ok();
        let _admitted = if self.counts_parked_calls { self.admit().await } else { None };
        let call_timeout = self.call_timeout().filter(|_| long_call.is_none());
        let batch = Batch::new(partition, outputs);
        self.deliver(Batch { is_resend: true, is_parked: true, is_held, call_timeout, ..batch }).await
    }

    pub(crate) async fn rehearse(&self, batch: Batch<'_>) -> Result<(), Failure> {
        self.within(batch.call_timeout, self.destination.rehearse(batch)).await?;
        self.progress.accepted();
        Ok(())
    }

    pub(crate) async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure> {
        if self.rate > 0 {
            sleep_until(self.reserve_slot(batch.outputs.len())).await;
        }
        let started = Instant::now();
        self.within(batch.call_timeout, self.destination.deliver(batch)).await?;
        self.record_time(started.elapsed());
        let bytes: usize = batch.outputs.iter().map(Output::size).sum();
        self.progress.delivered(batch.outputs.len() as u64, bytes as u64);
        if !batch.is_resend {
            self.progress.record_latency(batch.outputs[0].message.enqueued);
        }
        Ok(())
    }

    async fn within(
        &self,
        call_timeout: Option<Duration>,
        call: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let Some(call_timeout) = call_timeout else { return call.await };
        tokio::select! {
            biased;
            outcome = call => outcome,
            limit = self.overdue(call_timeout) => {
                let seconds = limit.as_secs_f64();
                Err(Failure::endpoint(format!("no answer within {seconds:.1} s, which is much longer than usual")))
            }
        }
    }

    /// Waits for a time limit, and returns it. The limit shrinks if other calls turn out to be fast, as they do on a node that
    /// has just started. A destination that stores positions keeps its lock for the original time, so its limit stays.
    async fn overdue(&self, mut limit: Duration) -> Duration {
        let started = Instant::now();
        while started.elapsed() < limit {
            sleep(limit.saturating_sub(started.elapsed()).min(ADJUST_INTERVAL)).await;
            if !self.limits.stores_positions {
                limit = limit.min(self.call_timeout().unwrap_or(limit));
            }
        }
        limit
    }

    fn record_time(&self, time: Duration) {
        let mut slowest = self.slowest.lock();
        *slowest = time.max(*slowest / 16 * 15);
    }

    fn reserve_slot(&self, messages: usize) -> Instant {
        let mut next_slot = self.next_slot.lock();
        let slot = Instant::now().max(*next_slot);
        *next_slot = slot + Duration::from_secs_f64(messages as f64 / f64::from(self.rate));
        slot
    }
}

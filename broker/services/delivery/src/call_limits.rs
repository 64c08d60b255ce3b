//! [`Outlet`], through which every batch reaches a [`Destination`]. It applies the limits of the endpoint, and counts deliveries.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fleetline_routes::Output;
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, sleep_until};

use crate::destination::{Batch, Destination, Limits};
use crate::failure::{Failure, Unfit};
use crate::parked::slow_calls::Call;
use crate::progress::Progress;

/// A call is overdue when it has taken this many times as long as the slowest recent success.
const OVERDUE_FACTOR: u32 = 4;
/// The shortest time limit of a call while a failed batch is being split.
const SPLIT_WAIT_MIN: Duration = Duration::from_secs(1);
/// The initial estimate of the time of a success.
const FIRST_TIME: Duration = Duration::from_secs(1);
/// How often the time limit of a call in progress is adjusted to the speed of other calls.
const ADJUST_INTERVAL: Duration = Duration::from_millis(250);

/// The right to have a call in progress.
pub(crate) type Permit = [Option<OwnedSemaphorePermit>; 2];

/// The times of the slowest and the fastest recent success.
struct CallTimes {
    slowest: Duration,
    fastest: Duration,
}

impl CallTimes {
    fn record(&mut self, time: Duration) {
        self.slowest = time.max(self.slowest / 16 * 15);
        self.fastest = time.min(self.fastest * 2).max(Duration::from_millis(1));
    }
}

/// A destination with its limits on one node.
pub struct Outlet {
    pub(crate) destination: Arc<dyn Destination>,
    pub(crate) limits: Limits,
    progress: Arc<Progress>,
    in_flight: Arc<Semaphore>,
    /// Parked messages and slow calls have their own calls, because those may all time out.
    parked_calls: Arc<Semaphore>,
    slow_calls: Arc<Semaphore>,
    /// The share of `parked_calls` that retries may take.
    retries: Arc<Semaphore>,
    /// Whether the destination takes one batch of a partition at a time, whatever the rate is.
    has_one_lane: bool,
    times: Arc<Mutex<CallTimes>>,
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
        let has_one_lane = limits.lanes <= 1;
        if rate > 0 {
            // A batch holds at most one second's messages, and a partition reserves the time for one batch at once.
            limits.batch_outputs = limits.batch_outputs.min(rate as usize);
            limits.lanes = limits.lanes.min(rate as usize / limits.batch_outputs.max(1));
        }
        let half = (limits.in_flight / 2).max(1);
        let calls = |count: usize| Arc::new(Semaphore::new(count.max(1)));
        Outlet {
            destination,
            limits,
            progress,
            in_flight: calls(limits.in_flight),
            parked_calls: calls(half),
            slow_calls: calls(limits.in_flight),
            retries: calls(half * 3 / 4),
            has_one_lane,
            times: Arc::new(Mutex::new(CallTimes { slowest: FIRST_TIME, fastest: FIRST_TIME })),
            screens: AtomicBool::new(false),
            rate,
            next_slot: Mutex::new(Instant::now()),
        }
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

    /// How long a call may hold up other senders. Splitting a batch can take a dozen calls, so those get less time if repeating
    /// them is harmless.
    pub(crate) fn wait_limit(&self, is_splitting: bool) -> Option<Duration> {
        let usual = self.limits.call_timeout?;
        let shortest = if is_splitting && self.limits.stores_positions { SPLIT_WAIT_MIN } else { usual };
        Some(shortest.max(self.times.lock().slowest * OVERDUE_FACTOR))
    }

    /// Whether other calls have just been much faster than this time.
    pub(crate) fn is_much_slower(&self, time: Duration) -> bool {
        time >= self.times.lock().fastest * OVERDUE_FACTOR
    }

    /// Whether an overdue call with this many outputs is cancelled, because no other sender could continue beside it.
    pub(crate) fn may_cancel(&self, count: usize) -> bool {
        self.limits.stores_positions || (self.has_one_lane && count > 1)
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

    /// Waits until fewer than [`Limits::in_flight`] calls are in progress.
    pub(crate) async fn admit(&self) -> Permit {
        [acquire(&self.in_flight, true).await, None]
    }

    /// Waits for one of the calls of parked messages.
    pub(crate) async fn admit_parked(&self, is_retry: bool) -> Permit {
        [acquire(&self.retries, is_retry).await, acquire(&self.parked_calls, true).await]
    }

    /// Frees the permit of a slow call for other senders, unless too many calls are slow.
    pub(crate) fn for_slow_call(&self, permit: Permit) -> Permit {
        self.slow_calls.clone().try_acquire_owned().map_or(permit, |slow| [Some(slow), None])
    }

    /// Waits until the endpoint's rate allows this many messages.
    pub(crate) async fn keep_rate(&self, messages: usize) {
        if self.rate > 0 {
            sleep_until(self.reserve_slot(messages)).await;
        }
    }

    fn reserve_slot(&self, messages: usize) -> Instant {
        let mut next_slot = self.next_slot.lock();
        let slot = Instant::now().max(*next_slot);
        *next_slot = slot + Duration::from_secs_f64(messages as f64 / f64::from(self.rate));
        slot
    }

    pub(crate) async fn rehearse(&self, batch: Batch<'_>) -> Result<(), Failure> {
        let outcome = self.destination.rehearse(batch).await;
        self.progress.gate.record(&outcome);
        outcome.map(|()| self.progress.accepted())
    }

    /// Delivers and counts a range of outputs. `batch` has the other fields.
    pub(crate) fn call(&self, outputs: Arc<Vec<Output>>, range: Range<usize>, batch: Batch<'static>) -> Call {
        let (destination, progress, times) =
            (self.destination.clone(), self.progress.clone(), self.times.clone());
        async move {
            let (outputs, started) = (&outputs[range], Instant::now());
            let outcome = destination.deliver(Batch { outputs, ..batch }).await;
            progress.gate.record(&outcome);
            outcome?;
            progress.delivered(outputs.len() as u64, outputs.iter().map(Output::size).sum::<usize>() as u64);
            if !batch.is_resend {
                progress.record_latency(outputs[0].message.enqueued);
            }
            times.lock().record(started.elapsed());
            Ok(())
        }
        .boxed()
    }

    /// Waits for a call until it is overdue. The limit shrinks if other calls turn out to be fast, as they do on a node that has
    /// just started. A destination that stores positions keeps its lock for the original time, so its limit stays.
    pub(crate) async fn within<T>(
        &self,
        limit: Option<Duration>,
        call: impl Future<Output = T>,
    ) -> Result<T, Failure> {
        let Some(mut limit) = limit else { return Ok(call.await) };
        let overdue = async move {
            let started = Instant::now();
            while started.elapsed() < limit {
                sleep(limit.saturating_sub(started.elapsed()).min(ADJUST_INTERVAL)).await;
                if !self.limits.stores_positions {
                    limit = limit.min(self.wait_limit(false).unwrap_or(limit));
                }
            }
            limit.as_secs_f64()
        };
        tokio::select! {
            biased;
            outcome = call => Ok(outcome),
            seconds = overdue => {
                Err(Failure::endpoint(format!("no answer within {seconds:.1} s, which is much longer than usual")))
            }
        }
    }
}

async fn acquire(calls: &Arc<Semaphore>, is_needed: bool) -> Option<OwnedSemaphorePermit> {
    // The semaphores are never closed.
    if is_needed { calls.clone().acquire_owned().await.ok() } else { None }
}

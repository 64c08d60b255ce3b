//! [`Outlet`], through which every batch reaches a [`Destination`]. It applies the endpoint's limit, and counts deliveries.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fleetline_routes::Output;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};

use crate::destination::{Batch, Destination, Limits};
use crate::failure::{Failure, Unfit};
use crate::limit::{Attempt, Permit};
use crate::parked::sender_hash;
use crate::progress::Progress;

/// How often the time limit of a call in progress is adjusted to the speed of other calls.
const ADJUST_INTERVAL: Duration = Duration::from_millis(250);

/// A destination with its limits on one node.
pub struct Outlet {
    pub(crate) destination: Arc<dyn Destination>,
    pub(crate) limits: Limits,
    progress: Arc<Progress>,
    /// Whether the destination takes one batch of a partition at a time, whatever the rate is.
    has_one_lane: bool,
    /// Whether [`Destination::inspect`] has rejected an output. Until then, its cost is saved.
    screens: AtomicBool,
}

impl Outlet {
    /// `rate` is the messages per second of the whole hub, or 0 for no limit.
    pub(crate) fn new(destination: Arc<dyn Destination>, rate: u32, progress: Arc<Progress>) -> Outlet {
        let mut limits = destination.limits();
        let (has_one_lane, mut batch_time) = (limits.lanes <= 1, Duration::ZERO);
        if rate > 0 {
            // A batch holds at most one second's messages.
            limits.batch_outputs = limits.batch_outputs.clamp(1, rate as usize);
            limits.lanes = limits.lanes.min(rate as usize / limits.batch_outputs);
            batch_time = Duration::from_secs(limits.batch_outputs as u64) / rate;
        }
        progress.limit.configure(limits.in_flight, batch_time);
        Outlet { destination, limits, progress, has_one_lane, screens: AtomicBool::new(false) }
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
        let shortest = if is_splitting && self.limits.stores_positions { Duration::ZERO } else { usual };
        Some(shortest.max(self.progress.limit.overdue_time()))
    }

    /// Whether other calls have just been much faster than this time.
    pub(crate) fn is_much_slower(&self, time: Duration) -> bool {
        self.progress.limit.is_much_slower(time)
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

    /// Waits until the endpoint's limit allows a call. It is safe to cancel this. Use the permit at once.
    pub(crate) async fn admit(&self, attempt: Attempt) -> Permit {
        self.progress.limit.admit(attempt).await
    }

    pub(crate) async fn rehearse(&self, permit: Permit, batch: Batch<'_>) -> Result<(), Failure> {
        permit.refund(1.0);
        finish(permit, self.destination.rehearse(batch)).await.map(|()| self.progress.accepted())
    }

    /// Delivers and counts a range of outputs. `batch` has the other fields. The call can outlast its caller.
    pub(crate) fn call(
        &self,
        mut permit: Permit,
        outputs: Arc<Vec<Output>>,
        range: Range<usize>,
        batch: Batch<'static>,
    ) -> BoxFuture<'static, Result<(), Failure>> {
        let (destination, progress) = (self.destination.clone(), self.progress.clone());
        permit.refund((1.0 - range.len() as f64 / self.limits.batch_outputs as f64).max(0.0));
        async move {
            let outputs = &outputs[range];
            permit.sender = only_sender(outputs);
            finish(permit, destination.deliver(Batch { outputs, ..batch })).await?;
            progress.delivered(outputs.len() as u64, outputs.iter().map(Output::size).sum::<usize>() as u64);
            if !batch.is_resend {
                progress.record_latency(outputs[0].message.enqueued);
            }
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
                Err(Failure::TimedOut(format!("no answer within {seconds:.1} s, which is much longer than usual")))
            }
        }
    }
}

/// The hash of the sender of these outputs, unless they have several senders.
pub(crate) fn only_sender(outputs: &[Output]) -> Option<u64> {
    let key = outputs.first()?.message.key();
    outputs.iter().all(|output| output.message.key() == key).then(|| sender_hash(key))
}

async fn finish(permit: Permit, call: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let started = Instant::now();
    let outcome = call.await.map_err(|failure| failure.after(started.elapsed()));
    permit.finish(&outcome);
    outcome
}

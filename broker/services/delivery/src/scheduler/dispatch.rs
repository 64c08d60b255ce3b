//! [`Dispatch`], the only path on which outputs reach a destination.
//!
//! It sends a [`Lane`] until one output fails alone. The caller decides what becomes of that output.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fleetline_routes::{Output, Position};
use fleetline_runtime::open_calls::CallGate;
use fleetline_types::Term;
use tokio::time::Instant;

use super::lane::Lane;
use crate::call_limits::{Outlet, Permit};
use crate::destination::Batch;
use crate::failure::{Failure, Unfit};
use crate::parked::slow_calls::SlowCall;
use crate::parked::{Parking, sender_of};

/// After this time, no further record is started. The caller can then save its position, and free its memory.
const DISPATCH_TIME: Duration = Duration::from_secs(1);
/// A waiting sender is slow if it uses up that time with fewer outputs than this, or at a lower rate per second. A faster sender
/// delivers as many messages as its queue could hold within minutes, so copying them would only delay it.
const FAST_OUTPUTS: usize = 256;
const FAST_RATE: usize = 16;

/// Where the outputs come from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// The follower's position, under the leader of this term.
    Follower(Term),
    /// The log after that position. A destination that stores positions only rehearses them.
    Ahead,
    /// They don't come from the log.
    Apart,
    /// The next messages of a waiting sender.
    Waiting,
    /// A dead letter that was resent, or a message that was set aside.
    Resent,
}

/// Why a lane has ended at its first unfinished output.
pub(crate) struct Stop {
    pub(crate) failure: Failure,
    /// If the call is only overdue and still runs: the number of its outputs. Otherwise 0.
    pub(crate) running: usize,
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Stop {
        Stop { failure, running: 0 }
    }
}

/// The terms on which some lanes are sent.
pub(crate) struct Dispatch<'a> {
    pub(crate) outlet: &'a Outlet,
    pub(crate) parking: &'a Parking,
    pub(crate) source: Source,
    /// Whether other senders wait for these lanes. A call is then awaited only for [`Outlet::wait_limit`].
    pub(crate) is_urgent: bool,
    /// Whether the first output has failed before.
    pub(crate) is_retry: bool,
    pub(crate) deadline: Instant,
    pub(crate) is_ending: AtomicBool,
}

impl<'a> Dispatch<'a> {
    pub(crate) fn new(outlet: &'a Outlet, parking: &'a Parking, source: Source) -> Dispatch<'a> {
        let (deadline, is_ending) = (Instant::now() + DISPATCH_TIME, AtomicBool::new(false));
        Dispatch { outlet, parking, source, is_urgent: false, is_retry: false, deadline, is_ending }
    }

    /// Keeps all lanes from starting another call.
    pub(crate) fn end(&self) {
        self.is_ending.store(true, Ordering::Relaxed);
    }

    /// Whether the follower's other lanes wait for the slowest lane.
    fn holds_up_lanes(&self) -> bool {
        self.is_urgent && self.outlet.limits.lanes > 1 && matches!(self.source, Source::Follower(_))
    }

    /// The time limit doesn't interrupt the splitting of a batch, which would then start again. It interrupts a record, which
    /// would be evaluated again, only if other lanes of the follower wait for that.
    fn is_over(&self, lane: &Lane) -> bool {
        let may_stop =
            lane.finished > 0 && !lane.is_splitting() && (self.holds_up_lanes() || !lane.is_inside_record());
        self.is_ending.load(Ordering::Relaxed) || (may_stop && Instant::now() >= self.deadline)
    }

    /// Sends one output, even during a pause.
    pub(crate) async fn send_one(&self, output: &Output) -> Result<(), Failure> {
        self.send_through(&mut Lane::new(vec![output.clone()]), None).await.map_err(|stop| stop.failure)
    }

    /// Sends a lane until it is finished, the time is over, calls are paused, or an output fails alone. Outputs with nothing to
    /// store are skipped.
    pub(crate) async fn send(&self, lane: &mut Lane) -> Result<(), Stop> {
        self.send_through(lane, Some(&self.parking.calls)).await
    }

    async fn send_through(&self, lane: &mut Lane, gate: Option<&CallGate>) -> Result<(), Stop> {
        while let Some(first) = lane.rest().first() {
            if let Some(defect) = &first.defect {
                return Err(Failure::refused(defect).into());
            }
            let (count, outcome) = if let Some(call) = self.parking.slow_calls.find(first) {
                match self.join(&call, first).await {
                    // Another output may have caused the failure.
                    Err(Stop { running: 0, .. }) if call.count > 1 => continue,
                    outcome => (1, outcome),
                }
            } else {
                // The outputs of a resent message share one document, so they are finished together.
                let next = match gate.filter(|_| self.source != Source::Resent || lane.finished == 0) {
                    Some(gate) => gate.unless_paused(self.next_batch(lane)).await.flatten(),
                    None => self.next_batch(lane).await,
                };
                let Some((count, permit)) = next else { break };
                (count, self.call(lane, count, permit).await)
            };
            match outcome {
                Ok(()) => {
                    if self.source == Source::Waiting {
                        self.parking.index.lock().delivered(&sender_of(first), count);
                    }
                    if self.source != Source::Resent && !self.rehearses() {
                        self.parking.delivered(&lane.rest()[..count]);
                    }
                    self.parking.recent_senders.insert(first);
                    lane.delivered(count);
                }
                Err(stop) if stop.running > 0 || stop.failure.retry_after().is_some() => return Err(stop),
                Err(stop) if count > 1 => {
                    let suspect = self.first_known(&lane.rest()[..count]);
                    lane.split(count, &stop.failure, suspect);
                }
                Err(_) if self.outlet.inspect(first) == Err(Unfit::Empty) => {
                    self.parking.progress.endpoint.skipped();
                    lane.pass();
                }
                Err(stop) => return Err(stop),
            }
        }
        if let (Source::Waiting, Some(first)) = (self.source, lane.outputs.first()) {
            let time = (self.deadline - DISPATCH_TIME).elapsed();
            let is_slow = time >= DISPATCH_TIME
                && lane.finished < FAST_OUTPUTS.max(FAST_RATE * time.as_secs() as usize);
            self.parking.index.lock().set_slow(&sender_of(first), is_slow);
        }
        Ok(())
    }

    /// Waits until the lane may send its next batch, and returns the batch's length. `None` if the time is over.
    async fn next_batch(&self, lane: &Lane) -> Option<(usize, Permit)> {
        let permit = self.admit(lane).await;
        if self.is_over(lane) {
            return None;
        }
        let batch = &lane.offered()[..self.outlet.batch_len(lane.offered())];
        let count = self.parking.slow_calls.unsent(batch).max(1);
        if !self.rehearses() {
            self.outlet.keep_rate(count).await;
        }
        Some((count, permit))
    }

    fn rehearses(&self) -> bool {
        self.outlet.limits.stores_positions && self.source == Source::Ahead
    }

    /// The first output of a sender that has parked messages, and is therefore the likely cause of a failure.
    fn first_known(&self, outputs: &[Output]) -> Option<usize> {
        if !self.is_urgent || self.source == Source::Waiting {
            return None;
        }
        let index = self.parking.index.lock();
        outputs.iter().position(|output| index.has_any(&sender_of(output)))
    }

    /// Waits until the lane may make a call.
    pub(crate) async fn admit(&self, lane: &Lane) -> Permit {
        match self.source {
            Source::Waiting | Source::Resent => {
                self.outlet.admit_parked(self.is_retry && lane.finished == 0).await
            }
            _ => self.outlet.admit().await,
        }
    }

    /// Sends the next `count` outputs of a lane in one call.
    pub(crate) async fn call(&self, lane: &Lane, count: usize, permit: Permit) -> Result<(), Stop> {
        let (outlet, outputs) = (self.outlet, &lane.rest()[..count]);
        let wait_limit = outlet.wait_limit(lane.is_splitting()).filter(|_| self.is_urgent);
        let batch = Batch {
            is_resend: !matches!(self.source, Source::Follower(_)),
            is_parked: matches!(self.source, Source::Waiting | Source::Resent),
            is_held: self.source == Source::Waiting,
            term: if let Source::Follower(term) = self.source { term } else { Term(0) },
            call_timeout: wait_limit.filter(|_| outlet.may_cancel(count)),
            ..Batch::new(self.parking.progress.partition, &[])
        };
        let stores_positions = outlet.limits.stores_positions;
        if self.rehearses() {
            return Ok(outlet.within(wait_limit, outlet.rehearse(Batch { outputs, ..batch })).await??);
        }
        let start = |batch| outlet.call(lane.outputs.clone(), lane.finished..lane.finished + count, batch);
        let (mut call, started) = (start(batch), Instant::now());
        // These callers are cancelled as soon as another call succeeds.
        if !stores_positions && (self.source == Source::Ahead || (self.is_retry && !batch.is_resend)) {
            let call = self.parking.slow_calls.adopt(outputs, call, outlet.for_slow_call(permit));
            return self.join(&call, &outputs[0]).await;
        }
        let outcome = match outlet.within(wait_limit, &mut call).await {
            Err(failure) if batch.call_timeout.is_none() => {
                self.parking.slow_calls.adopt(outputs, call, outlet.for_slow_call(permit));
                return Err(Stop { failure, running: count });
            }
            outcome => outcome.and_then(|outcome| outcome),
        };
        drop(call);
        // A sender that is always slow makes its own calls seem usual, so they are never overdue.
        let time = started.elapsed();
        if let (Ok(()), [output]) = (&outcome, outputs)
            && time >= DISPATCH_TIME
            && self.holds_up_lanes()
            && outlet.is_much_slower(time)
        {
            self.parking.hold(&sender_of(output), Position::before(output), None);
        }
        if outcome.is_ok() || !self.is_retry || wait_limit.is_none_or(|limit| time < limit) {
            return Ok(outcome?);
        }
        // A call locks the partition's position even after it was cancelled, and no sender can be held until it ends. So a retry
        // gets the full time only after a rehearsal, which takes no lock, has ended.
        let batch = Batch { call_timeout: None, ..batch };
        match outlet.destination.rehearse(Batch { outputs, ..batch }).await {
            // The rehearsal of an output that is stored already can be refused.
            Ok(()) | Err(Failure::Refused { .. }) => Ok(start(batch).await?),
            Err(failure) => Err(failure.into()),
        }
    }

    /// Waits for the call that an output is already in. The success of an output from ahead is left for the follower to find.
    async fn join(&self, call: &SlowCall, output: &Output) -> Result<(), Stop> {
        let wait_limit = self.outlet.wait_limit(false).filter(|_| self.is_urgent);
        let outcome = self.outlet.within(wait_limit, call.outcome.clone()).await;
        outcome.map_err(|failure| Stop { failure, running: 1 })??;
        if self.source != Source::Ahead {
            self.parking.slow_calls.take_success(output);
        }
        Ok(())
    }
}

//! [`Dispatch`], the only path on which outputs reach a destination.
//!
//! It sends a [`Lane`], repeats a batch whole while the destination is overloaded, and splits a batch after any other failure. It
//! stops when one output fails alone, or an overload lasts. The caller decides what becomes of that output.

use std::time::Duration;

use fleetline_routes::{Output, Position};
use fleetline_types::Term;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::Scheduler;
use super::lane::Lane;
use super::slow_calls::SlowCall;
use crate::destination::Batch;
use crate::failure::{Failure, RETRY, Unfit};
use crate::limit::{Attempt, Permit};
use crate::outlet::{Outlet, only_sender};
use crate::parked::sender_of;

/// After this time, no further record is started. The caller can then save its position, and free its memory.
const DISPATCH_TIME: Duration = Duration::from_secs(1);
/// A waiting sender is slow if it uses up that time with fewer outputs than this, or at a lower rate per second. A faster sender
/// delivers as many messages as its queue could hold within minutes, so copying them would only delay it.
const FAST_OUTPUTS: usize = 256;
const FAST_RATE: usize = 16;
/// An overload is lasting after this many repeats of one batch, or if the destination would have accepted nothing for this time.
const OVERLOAD_REPEATS: usize = 3;
const OVERLOAD_MS: u64 = 5000;
/// After this many server errors for the same message, later messages may overtake it.
pub(super) const SUSPECT_FAILURES: usize = 5;
/// How many later messages are candidates for that, and how many of them are tried after each further error.
pub(super) const OVERTAKERS_MAX: usize = 100;
const OVERTAKERS_PER_FAILURE: usize = 10;
/// They are tried only directly after the error, so that the end of an outage doesn't change the order.
const OVERTAKE_WAIT: Duration = Duration::from_millis(100);

/// Where the outputs come from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// The owner's position, under the leader of this term.
    Main(Term),
    /// The log after that position. A destination that stores positions only rehearses them.
    Ahead,
    /// They don't come from the log.
    Apart,
    /// The next messages of a waiting sender.
    Waiting,
    /// A dead letter that was resent, or a message that was set aside.
    Resent,
}

/// The call at which a lane has ended. It began with the lane's first unfinished output.
#[derive(Clone)]
pub(crate) struct Failed {
    pub(super) failure: Failure,
    /// The number of its outputs.
    pub(super) count: usize,
    /// Whether it is only overdue, and still runs.
    pub(super) is_running: bool,
}

impl Failed {
    fn ended(failure: Failure, count: usize) -> Failed {
        Failed { failure, count, is_running: false }
    }
}

/// The terms on which some lanes are sent.
pub(crate) struct Dispatch<'a> {
    pub(super) scheduler: &'a Scheduler,
    pub(super) outlet: &'a Outlet,
    pub(super) source: Source,
    /// The kind of each lane's first call.
    pub(super) attempt: Attempt,
    /// Whether other senders wait for these lanes. A call is then awaited only for [`Outlet::wait_limit`].
    pub(super) is_urgent: bool,
    /// Whether an overloaded batch is split too, because other messages have succeeded during a lasting overload.
    pub(super) splits_overloads: bool,
    pub(super) deadline: Instant,
    pub(super) started_ms: u64,
    /// Keeps all lanes from starting another call.
    pub(super) ending: CancellationToken,
}

impl<'a> Dispatch<'a> {
    pub(crate) fn new(scheduler: &'a Scheduler, outlet: &'a Outlet, source: Source) -> Dispatch<'a> {
        Dispatch {
            scheduler,
            outlet,
            source,
            attempt: if source == Source::Ahead { Attempt::Repeat } else { Attempt::First },
            is_urgent: false,
            splits_overloads: false,
            deadline: Instant::now() + DISPATCH_TIME,
            started_ms: scheduler.parking.devices.now_ms(),
            ending: CancellationToken::new(),
        }
    }

    /// Sends a lane until it is finished, the time is over, calls are paused, or it fails. Outputs with nothing to store are skipped.
    pub(super) async fn send(&self, lane: &mut Lane) -> Result<(), Failed> {
        let (parking, slow_calls) = (&self.scheduler.parking, &self.scheduler.slow_calls);
        let (mut repeats, mut retry, mut not_before) = (0, RETRY, None);
        while let Some(first) = lane.rest().first() {
            let outcome = if let Some(defect) = &first.defect {
                return Err(Failed::ended(Failure::refused(defect), 1));
            } else if let Some(call) = slow_calls.find(Position::before(first)) {
                match self.join(&call).await {
                    // Another output may have caused the failure.
                    Err(failed)
                        if failed.count > 1 && !failed.is_running && !failed.failure.is_overload() =>
                    {
                        continue;
                    }
                    outcome => outcome.map(|()| 1),
                }
            } else {
                let Some(permit) = self.admit(lane, not_before).await else { break };
                let batch = &lane.offered()[..self.outlet.batch_len(lane.offered())];
                let count @ 1.. = slow_calls.unsent(batch) else { continue };
                self.call(lane, count, permit).await.map(|()| count)
            };
            match outcome {
                Ok(count) => {
                    self.delivered(&lane.rest()[..count]);
                    lane.delivered(count);
                    (repeats, retry, not_before) = (0, RETRY, None);
                }
                Err(failed) if failed.is_running => return Err(failed),
                Err(failed) if failed.failure.is_overload() && !self.splits_overloads => {
                    let pause = failed.failure.pause(&mut retry);
                    if repeats < OVERLOAD_REPEATS && self.may_repeat(lane, &failed, pause) {
                        (repeats, not_before) = (repeats + 1, Some(Instant::now() + pause));
                    } else if self.source == Source::Waiting
                        && failed.count > 1
                        && failed.failure.not_before().is_none()
                    {
                        // The batch has one sender, so only its size or one of its messages can be the cause.
                        lane.split(failed.count.min(lane.rest().len()), &failed.failure, None);
                    } else {
                        return Err(failed);
                    }
                }
                Err(failed) if failed.count > 1 => {
                    let batch = &lane.rest()[..failed.count.min(lane.rest().len())];
                    let (count, suspect) = (batch.len(), self.first_known(batch));
                    lane.split(count, &failed.failure, suspect);
                }
                Err(_) if self.outlet.inspect(first) == Err(Unfit::Empty) => {
                    parking.progress.endpoint.skipped();
                    lane.pass();
                }
                Err(failed) => return Err(failed),
            }
        }
        if let (Source::Waiting, Some(first)) = (self.source, lane.outputs.first()) {
            let time = (self.deadline - DISPATCH_TIME).elapsed();
            let is_slow = time >= DISPATCH_TIME
                && lane.finished < FAST_OUTPUTS.max(FAST_RATE * time.as_secs() as usize);
            parking.index.lock().set_slow(&sender_of(first), is_slow);
        }
        Ok(())
    }

    /// Whether an overloaded batch may be repeated after this pause. A retry or a timeout has lasted long enough already. The
    /// pauses of a sender that has its own rate limit would hold up the other lanes.
    fn may_repeat(&self, lane: &Lane, Failed { failure, count, .. }: &Failed, pause: Duration) -> bool {
        let parking = &self.scheduler.parking;
        let sender = only_sender(&lane.rest()[..lane.rest().len().min(*count)]);
        if self.is_urgent && self.source != Source::Waiting && parking.progress.endpoint.limit.blames(sender)
        {
            return false;
        }
        let quiet_since_ms = self.started_ms.max(parking.progress.endpoint.accepted_ms());
        (lane.finished > 0 || matches!(self.attempt, Attempt::First))
            && !matches!(failure, Failure::TimedOut(_))
            && parking.devices.now_ms() + (pause.as_millis() as u64) < quiet_since_ms + OVERLOAD_MS
    }

    /// The success of an output from ahead is left for the main stream to find.
    fn delivered(&self, outputs: &[Output]) {
        let Scheduler { parking, slow_calls, recent_senders, .. } = self.scheduler;
        recent_senders.set(&outputs[0], true);
        if self.source == Source::Waiting {
            parking.index.lock().delivered(&sender_of(&outputs[0]), outputs.len());
        }
        if self.source != Source::Ahead {
            slow_calls.take_delivered(outputs);
        }
        if !matches!(self.source, Source::Resent | Source::Ahead) {
            parking.delivered(outputs);
        }
    }

    /// Tries messages behind a message that keeps causing server errors, and returns the index of the first that succeeds.
    pub(super) async fn overtake(&self, later: &[Output]) -> Option<usize> {
        for (at, output) in later.iter().enumerate() {
            timeout(OVERTAKE_WAIT, self.scheduler.token(Some(u64::MAX))).await.ok()?;
            let mut lane = Lane::new(vec![output.clone()]);
            match self.send(&mut lane).await.map_err(|failed| failed.failure) {
                Ok(()) if lane.finished > 0 => return Some(at),
                Err(Failure::Refused { .. } | Failure::Suspect(_)) => {}
                _ => break,
            }
        }
        None
    }

    /// Whether this is the retry of a stopped partition. It ends at its first success.
    fn is_main_retry(&self) -> bool {
        matches!((self.source, self.attempt), (Source::Main(_), Attempt::Repeat))
    }

    /// Whether the main stream's other lanes wait for the slowest lane.
    fn holds_up_lanes(&self) -> bool {
        self.is_urgent && self.outlet.limits.lanes > 1 && matches!(self.source, Source::Main(_))
    }

    /// Waits until the lane may make its next call. `None` if it must end instead.
    ///
    /// The time limit doesn't interrupt the splitting of a batch, which would then start again. It interrupts a record, which
    /// would be evaluated again, only if other lanes wait for that.
    async fn admit(&self, lane: &Lane, not_before: Option<Instant>) -> Option<Permit> {
        let has_begun = lane.finished > 0;
        let is_throttled = || self.scheduler.parking.index.lock().is_throttled(&sender_of(&lane.outputs[0]));
        let attempt = match not_before {
            // One sender's own rate limit must not slow the other senders down.
            _ if self.source == Source::Waiting && is_throttled() => Attempt::Retry,
            Some(_) => Attempt::Repeat,
            None if has_begun => Attempt::First,
            None => self.attempt,
        };
        let permit = async {
            if let Some(time) = not_before {
                sleep_until(time).await;
            }
            self.outlet.admit(attempt).await
        };
        if has_begun && self.source == Source::Resent {
            // The outputs of a resent message share one document, so they are finished together.
            return Some(permit.await);
        }
        let is_timed =
            has_begun && !lane.is_splitting() && (self.holds_up_lanes() || !lane.is_inside_record());
        if (is_timed && Instant::now() >= self.deadline) || (has_begun && self.is_main_retry()) {
            return None;
        }
        let permit = tokio::select! {
            biased;
            () = self.ending.cancelled() => None,
            permit = self.scheduler.parking.calls.unless_paused(permit) => permit,
            () = sleep_until(self.deadline), if is_timed && not_before.is_none() => None,
        };
        // A limited destination can make the wait long.
        if !self.scheduler.is_current(self.outlet) {
            self.ending.cancel();
        }
        permit.filter(|_| !self.ending.is_cancelled())
    }

    /// The first output of a sender that has parked messages, and is therefore the likely cause of a failure.
    fn first_known(&self, outputs: &[Output]) -> Option<usize> {
        let index = self.scheduler.parking.index.lock();
        let is_mixed = self.is_urgent && self.source != Source::Waiting;
        outputs.iter().position(|output| is_mixed && index.has_any(&sender_of(output)))
    }

    /// Sends the next `count` outputs of a lane in one call.
    pub(crate) async fn call(&self, lane: &Lane, count: usize, permit: Permit) -> Result<(), Failed> {
        let (outlet, outputs) = (self.outlet, &lane.rest()[..count]);
        let Scheduler { parking, slow_calls, .. } = self.scheduler;
        let wait_limit = outlet.wait_limit(lane.is_splitting()).filter(|_| self.is_urgent);
        let batch = Batch {
            is_resend: !matches!(self.source, Source::Main(_)),
            is_parked: matches!(self.source, Source::Waiting | Source::Resent),
            is_held: self.source == Source::Waiting,
            term: if let Source::Main(term) = self.source { term } else { Term(0) },
            call_timeout: wait_limit.filter(|_| outlet.may_cancel(count)),
            ..Batch::new(parking.progress.partition, &[])
        };
        let ended = |failure| Failed::ended(failure, count);
        if outlet.limits.stores_positions && self.source == Source::Ahead {
            let rehearsal = outlet.rehearse(permit, Batch { outputs, ..batch });
            return outlet.within(wait_limit, rehearsal).await.and_then(|outcome| outcome).map_err(ended);
        }
        let start = |permit, batch| {
            outlet.call(permit, lane.outputs.clone(), lane.finished..lane.finished + count, batch)
        };
        let (mut call, started) = (start(permit, batch), Instant::now());
        // These callers are cancelled as soon as another call succeeds.
        if !outlet.limits.stores_positions && (self.source == Source::Ahead || self.is_main_retry()) {
            return self.join(&slow_calls.adopt(outputs, call, started)).await;
        }
        let outcome = match outlet.within(wait_limit, &mut call).await {
            Err(_) if batch.call_timeout.is_none() => {
                return self.join(&slow_calls.adopt(outputs, call, started)).await;
            }
            outcome => outcome.map_err(overdue).and_then(|outcome| outcome),
        };
        drop(call);
        // A sender that is always slow makes its own calls seem usual, so they are never overdue.
        let time = started.elapsed();
        if let (Ok(()), [output]) = (&outcome, outputs)
            && time >= DISPATCH_TIME
            && self.holds_up_lanes()
            && outlet.is_much_slower(time)
        {
            parking.hold(&sender_of(output), Position::before(output), None);
        }
        if outcome.is_ok() || !self.is_main_retry() || wait_limit.is_none_or(|limit| time < limit) {
            return outcome.map_err(ended);
        }
        // A call locks the partition's position even after it was cancelled, and no sender can be held until it ends. So a retry
        // gets the full time only after a rehearsal, which takes no lock, has ended.
        let batch = Batch { call_timeout: None, ..batch };
        match outlet.destination.rehearse(Batch { outputs, ..batch }).await {
            // The rehearsal of an output that is stored already can be refused.
            Ok(()) | Err(Failure::Refused { .. }) => {
                start(outlet.admit(Attempt::Repeat).await, batch).await.map_err(ended)
            }
            Err(failure) => Err(ended(failure)),
        }
    }

    /// Waits for a call that goes on without its caller.
    async fn join(&self, call: &SlowCall) -> Result<(), Failed> {
        let wait_limit = self.outlet.wait_limit(false).filter(|_| self.is_urgent);
        let time_left = wait_limit.map(|limit| limit.saturating_sub(call.started.elapsed()));
        match self.outlet.within(time_left, call.outcome.clone()).await {
            Ok(outcome) => outcome.map_err(|failure| Failed::ended(failure, call.count)),
            Err(_) => {
                let seconds = call.started.elapsed().as_secs_f64();
                let reason = format!("no answer within {seconds:.1} s, which is much longer than usual");
                Err(Failed { failure: Failure::endpoint(reason), count: call.count, is_running: true })
            }
        }
    }
}

/// A call that takes much longer than the other calls points to one of its messages, and not to an overload.
fn overdue(timeout: Failure) -> Failure {
    Failure::endpoint(timeout.reason())
}

/// The later messages whose turn it is after a message has caused this many server errors.
pub(super) fn overtakers<T>(later: &[T], failures: usize) -> &[T] {
    later.chunks(OVERTAKERS_PER_FAILURE).cycle().nth(failures - SUSPECT_FAILURES).unwrap_or_default()
}

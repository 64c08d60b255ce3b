//! [`MainStream`], the lanes of all senders that don't wait apart.
//!
//! A lane that fails stops the partition. The stream then repeats that lane's call with growing pauses, while a `search` looks for
//! a witness: a later message that the destination accepts. After a witness, the failed senders are held, and the stream continues
//! without them. Without a witness, everything stays in the log.
//!
//! Invariant: if senders can wait apart, each call is awaited only briefly, or a search runs beside it and can end the wait.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_routes::{Output, Position};
use fleetline_runtime::retry::Retry;
use fleetline_types::{Offset, Term};
use futures::future::join_all;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::Scheduler;
use super::dispatch::{Dispatch, Failed, SUSPECT_FAILURES, Source};
use super::lane::Lane;
use crate::failure::{Failure, RETRY};
use crate::limit::Attempt;
use crate::outbox::Outbox;
use crate::outlet::Outlet;
use crate::parked::sender_of;

/// If this many outputs of a record are left when a step ends, its sender is held. Each step would evaluate the record again.
const LONG_RECORD_OUTPUTS: usize = 256;
/// A success may be this partition's own witness, which makes the retry needless. The search gets this time to report it.
const WITNESS_TIME: Duration = Duration::from_millis(50);

/// The failures since the stream last made progress. Dropping this cancels the search.
struct Stop {
    /// The first output of each sender in the calls that have failed or are overdue.
    stuck: BTreeMap<Position, (String, Failed)>,
    search: JoinSet<Option<u64>>,
    /// The offset of a message that the search has delivered.
    witness: Option<u64>,
    retry: Retry,
    /// `None` if an operator has ended it.
    pause: Option<Pause>,
    server_errors: usize,
}

/// The time between a failure and its retry.
#[derive(Clone, Copy)]
struct Pause {
    from: Instant,
    from_ms: u64,
    length: Duration,
    /// The deadline of a `Retry-After`.
    not_before: Option<Instant>,
    /// Whether the destination has accepted a message between this failure and the previous failure.
    others_succeed: bool,
}

impl Pause {
    /// While the destination accepts nothing, the partitions of a node take turns. The first success ends that for all of them.
    async fn wait(self, outbox: &Outbox) {
        if let Some(time) = self.not_before {
            sleep_until(time).await;
        }
        let turn = async {
            let mut last_retry = outbox.last_retry.lock().await;
            sleep_until(self.from.max(*last_retry) + self.length).await;
            *last_retry = Instant::now();
        };
        if outbox.progress.accepted_ms() <= self.from_ms {
            tokio::select! {
                biased;
                () = outbox.progress.limit.accepted() => sleep(WITNESS_TIME).await,
                () = turn => {}
            }
        }
        if self.others_succeed {
            sleep_until(self.from + self.length).await;
        }
    }
}

impl Stop {
    /// The output of `work`, or `None` if the search finds a witness first.
    async fn unless_witness<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let witness = async {
            while let Some(ended) = self.search.join_next().await {
                if let Ok(Some(offset)) = ended {
                    return offset;
                }
            }
            pending().await
        };
        tokio::select! {
            biased;
            output = work => return Some(output),
            offset = witness => self.witness = Some(offset),
        }
        None
    }
}

/// How a lane has ended.
pub(crate) enum End {
    /// Its remaining outputs can be sent at once.
    Continues,
    Failed(Failed),
    /// Its next output was refused, and the budget of dead letters is full.
    Full,
    /// That output couldn't be parked.
    Hub(HubError),
}

/// The state of the main stream between the steps of its owner.
pub(crate) struct MainStream {
    scheduler: Arc<Scheduler>,
    term: Term,
    stop: Option<Box<Stop>>,
    /// It halves when a batch gets no answer in time, and doubles with each step that succeeds.
    batch_max: usize,
    /// The offset of the latest witness. It also counts for the failures before it, so a run of them needs only one search.
    proven_until: u64,
    /// See [`Dispatch::splits_overloads`]. It lasts for one step.
    splits_overloads: bool,
}

impl MainStream {
    pub(crate) fn new(scheduler: Arc<Scheduler>, term: Term) -> MainStream {
        MainStream {
            scheduler,
            term,
            stop: None,
            batch_max: usize::MAX,
            proven_until: 0,
            splits_overloads: false,
        }
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stop.is_some()
    }

    /// Whether the next step repeats a call, and must [`MainStream::pause`] first. Waiting for a call that still runs is free.
    pub(crate) fn must_pause(&self) -> bool {
        let is_running = |stuck: Position| self.scheduler.slow_calls.find(stuck).is_some();
        self.stop.as_ref().is_some_and(|stop| stop.witness.is_none())
            && !self.first_stuck().is_some_and(is_running)
    }

    pub(crate) fn first_stuck(&self) -> Option<Position> {
        self.stop.as_ref()?.stuck.keys().next().copied()
    }

    /// Waits until the failed call may be repeated, and returns true then. A witness ends the wait early.
    pub(crate) async fn pause(&mut self, outbox: &Outbox) -> bool {
        let must_pause = self.must_pause();
        let Some(stop) = self.stop.as_mut().filter(|_| must_pause) else { return false };
        let pause = stop.pause;
        let wait = async {
            if let Some(pause) = pause {
                pause.wait(outbox).await;
            }
            outbox.progress.limit.token(u64::MAX - 1).await;
        };
        stop.unless_witness(wait).await.is_some()
    }

    /// Ends the pause, and the search with its own pauses.
    pub(crate) fn end_pause(&mut self) {
        self.end_search();
        self.stop.iter_mut().for_each(|stop| stop.pause = None);
    }

    /// The next failure starts another search.
    pub(crate) fn end_search(&mut self) {
        self.stop.iter_mut().for_each(|stop| stop.search = JoinSet::new());
    }

    pub(crate) fn recovered(&mut self) {
        self.stop = None;
        self.scheduler.parking.progress.recovered();
    }

    /// Ends the stop if none of these pending outputs is stuck any more, or if there is a witness.
    pub(crate) async fn try_to_continue(&mut self, outlet: &Outlet, pending: &[Output]) {
        let Some(stop) = &mut self.stop else { return };
        let pending = pending.iter().map(Position::before);
        stop.stuck = pending.filter_map(|position| stop.stuck.remove_entry(&position)).collect();
        if stop.stuck.is_empty() {
            self.stop = None;
        } else if let Some(witness) = stop.witness.take() {
            self.proven_until = witness;
            self.hold_stuck(outlet).await;
        }
    }

    /// Sends the lanes of one step. After a failure, only one call is made, and its lane becomes the first lane.
    pub(crate) async fn send(&mut self, outlet: &Outlet, lanes: &mut [Lane]) -> Vec<End> {
        let (isolates, term) = (!outlet.limits.is_ordered, self.term);
        let mut dispatch = Dispatch::new(&self.scheduler, outlet, Source::Main(term));
        dispatch.is_urgent = isolates;
        dispatch.splits_overloads = std::mem::take(&mut self.splits_overloads);
        lanes.iter_mut().for_each(|lane| lane.limit = self.batch_max);
        let Some(stop) = self.stop.as_mut().filter(|_| !lanes.is_empty()) else {
            let mut running = Vec::with_capacity(lanes.len());
            for lane in lanes {
                running.push(send_lane(&dispatch, lane, term));
            }
            return join_all(running).await;
        };
        let stuck_in =
            |lane: &Lane| stop.stuck.get(&Position::before(&lane.rest()[0])).map(|(_, failed)| failed.count);
        lanes.swap(0, lanes.iter().position(|lane| stuck_in(lane).is_some()).unwrap_or(0));
        lanes[0].limit = stuck_in(&lanes[0]).unwrap_or(1).min(self.batch_max);
        dispatch.attempt = Attempt::Repeat;
        dispatch.is_urgent &= stop.search.is_empty() || outlet.limits.stores_positions;
        Vec::from_iter(stop.unless_witness(send_lane(&dispatch, &mut lanes[0], term)).await)
    }

    /// Acts on the ends of the lanes, after the owner's position has moved to `next`. `blocked` is an output that has no room, and
    /// is the first unfinished output. Returns false if the partition must wait for room.
    pub(crate) async fn review(
        &mut self,
        outlet: &Outlet,
        next: Offset,
        ends: Vec<(&Lane, End)>,
        mut blocked: Option<Output>,
    ) -> Result<bool, HubError> {
        let has_witness = self.stop.as_ref().is_some_and(|stop| stop.witness.is_some());
        let is_clean = !has_witness && !ends.iter().any(|(_, end)| matches!(end, End::Failed(_)));
        if is_clean && self.stop.is_none() {
            self.batch_max = self.batch_max.saturating_mul(2);
        }
        if is_clean || ends.iter().any(|(lane, _)| lane.finished > 0) {
            self.recovered();
        }
        let mut first_failed = None;
        for (lane, end) in ends {
            match end {
                End::Failed(failed) => {
                    self.note_stuck(lane.rest(), &failed);
                    first_failed = first_failed.or(Some(failed));
                }
                End::Full => blocked = lane.rest().first().cloned(),
                End::Hub(error) => return Err(error),
                End::Continues if is_clean => self.hold_long_record(outlet, lane),
                End::Continues => {}
            }
        }
        match (first_failed, blocked) {
            (Some(failed), _) => self.failed(outlet, &failed, next).await,
            (None, Some(output)) => return Ok(self.hold_without_room(outlet, &output).await),
            (None, None) => {}
        }
        Ok(true)
    }

    /// Stops the partition at a call. The other senders of a batch are stuck too if that call still runs.
    fn note_stuck(&mut self, rest: &[Output], failed: &Failed) {
        let stop = self.stop.get_or_insert_with(|| {
            let (stuck, search) = (BTreeMap::new(), JoinSet::new());
            Box::new(Stop { stuck, search, witness: None, retry: RETRY, pause: None, server_errors: 0 })
        });
        let is_running =
            |output: &&Output| self.scheduler.slow_calls.find(Position::before(output)).is_some();
        let mut senders = BTreeSet::new();
        for output in rest[..1].iter().chain(rest.iter().take(failed.count).filter(is_running)) {
            if senders.insert(sender_of(output)) {
                stop.stuck.insert(Position::before(output), (sender_of(output).into_owned(), failed.clone()));
            }
        }
        if failed.count > 1 && (failed.is_running || matches!(failed.failure, Failure::TimedOut(_))) {
            self.batch_max = failed.count / 2;
        }
    }

    /// Starts the pause. Holds the stuck senders if other messages are known to succeed, and searches for such a message otherwise.
    async fn failed(&mut self, outlet: &Outlet, failed: &Failed, next: Offset) {
        let (scheduler, failure) = (self.scheduler.clone(), &failed.failure);
        let progress = &scheduler.parking.progress;
        if !failed.is_running {
            progress.failed(failure);
        }
        let Some(stop) = &mut self.stop else { return };
        let others_succeed =
            stop.pause.is_some_and(|previous| progress.endpoint.accepted_ms() > previous.from_ms);
        let (from, from_ms) = (Instant::now(), scheduler.parking.devices.now_ms());
        let (length, not_before) = (stop.retry.next_delay(), failure.not_before());
        stop.pause = Some(Pause { from, from_ms, length, not_before, others_succeed });
        stop.server_errors = if failure.is_suspect() { stop.server_errors + 1 } else { 0 };
        // A rate limit may have let only the witness through, and would then refuse every sender before it.
        let is_before_witness = !failure.is_overload()
            && stop.stuck.keys().all(|stuck| stuck.offset < self.proven_until)
            && progress.endpoint.recently_accepted_ms().is_some();
        if outlet.limits.is_ordered
            || ((others_succeed || is_before_witness) && self.hold_stuck(outlet).await)
        {
            return;
        }
        let Some(stop) = &mut self.stop else { return };
        if stop.search.is_empty() {
            let failing =
                stop.stuck.values().map(|(sender, failed)| (sender.clone(), failed.failure.clone()));
            stop.search.spawn(scheduler.clone().find_witness(next, failing.collect()));
        }
        if stop.server_errors >= SUSPECT_FAILURES {
            stop.search.spawn(scheduler.find_overtaker(next, stop.server_errors));
        }
    }

    /// Holds the stuck senders, and ends the stop. Returns false if the destination doesn't release them.
    async fn hold_stuck(&mut self, outlet: &Outlet) -> bool {
        let Some(stop) = &self.stop else { return true };
        for (position, (sender, failed)) in &stop.stuck {
            if failed.count > 1 && !failed.is_running {
                // Any sender of that batch may be the cause.
                self.splits_overloads = true;
            } else if !hold(
                &self.scheduler,
                outlet,
                self.term,
                sender,
                *position,
                Some(failed.failure.clone()),
            )
            .await
            {
                return false;
            }
        }
        self.recovered();
        true
    }

    /// The sender of an output without room waits in the log. Returns false if the whole partition must wait instead.
    async fn hold_without_room(&self, outlet: &Outlet, output: &Output) -> bool {
        let (sender, position) = (sender_of(output), Position::before(output));
        (!outlet.limits.is_ordered || outlet.limits.stores_positions)
            && !self.scheduler.parking.holds(&sender, position)
            && hold(&self.scheduler, outlet, self.term, &sender, position, None).await
    }

    fn hold_long_record(&self, outlet: &Outlet, lane: &Lane) {
        if let Some([first, .., last]) = lane.rest().get(..LONG_RECORD_OUTPUTS)
            && !outlet.limits.is_ordered
            && outlet.limits.lanes > 1
            && lane.is_inside_record()
            && first.message.offset == last.message.offset
        {
            self.scheduler.parking.hold(&sender_of(first), Position::before(first), None);
        }
    }
}

/// Holds a sender from an output on, unless the destination doesn't release that output.
async fn hold(
    scheduler: &Scheduler,
    outlet: &Outlet,
    term: Term,
    sender: &str,
    from: Position,
    cause: Option<Failure>,
) -> bool {
    let is_released =
        outlet.destination.release(scheduler.parking.progress.partition, term, from).await.is_ok();
    if is_released {
        scheduler.parking.hold(sender, from, cause);
    }
    is_released
}

/// Sends a lane, and makes dead letters of its refused outputs. If it ends early, the other lanes end too.
async fn send_lane(dispatch: &Dispatch<'_>, lane: &mut Lane, term: Term) -> End {
    let Dispatch { scheduler, outlet, .. } = *dispatch;
    let end = loop {
        let Err(failed) = dispatch.send(lane).await else { return End::Continues };
        let Failure::Refused { reason, .. } = &failed.failure else { break End::Failed(failed) };
        let output = &lane.rest()[0];
        match scheduler.parking.park(output, reason).await {
            Ok(true) => {}
            Ok(false) => break End::Full,
            Err(error) => break End::Hub(error),
        }
        // If only a call finds out that a sender's messages are refused, they would spoil the batches of all senders.
        let is_held = !outlet.limits.is_ordered
            && outlet.inspect(output).is_ok()
            && hold(scheduler, outlet, term, &sender_of(output), Position::before(output), None).await;
        lane.pass();
        if is_held {
            break End::Continues;
        }
    };
    dispatch.ending.cancel();
    end
}

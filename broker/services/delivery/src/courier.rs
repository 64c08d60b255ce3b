//! [`Courier`], which delivers the outputs of one owner in one partition, and decides what becomes of those that fail.
//!
//! The owner's loop reads the log from [`Courier::next`], passes the outputs to [`Courier::deliver`], and then calls
//! [`Courier::wait`]. Each step makes one attempt, and moves to the first output that is neither delivered nor parked.
//!
//! After a failure, the courier repeats one failed output, and looks ahead for a witness: a message of another sender that the
//! destination accepts. The senders that have failed are then held. The scheduler takes their outputs over, and the courier
//! continues. Without a witness, everything stays in the log.
//!
//! Invariant: if senders can wait apart, each call is awaited only briefly, or a search runs beside it and can end the wait.
//!
//! Not here: reading the log, and storing the position.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::memory_pool::Reservation;
use fleetline_hub::stream::HubError;
use fleetline_routes::{Output, Position};
use fleetline_runtime::losses;
use fleetline_runtime::open_calls::CallGate;
use fleetline_runtime::retry::Retry;
use fleetline_types::{Offset, PartitionId, Term, mutant};
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::call_limits::Outlet;
use crate::failure::Failure;
use crate::failure_budget::{self, RETRY};
use crate::outbox::Outbox;
use crate::owner::{Outputs, Owner};
use crate::owner_name::reader_id;
use crate::parked::{Parking, Sorted, sender_of};
use crate::progress::PartitionProgress;
use crate::route_matching::SELECTION_OUTPUTS_MAX;
use crate::scheduler::Scheduler;
use crate::scheduler::dispatch::{Dispatch, Source, Stop};
use crate::scheduler::failure_probe;
use crate::scheduler::lane::Lane;
use crate::scheduler::lookahead::{Lookahead, SUSPECT_FAILURES};

/// The fewest outputs that a step selects, if the page has them.
const SELECTION_OUTPUTS_MIN: usize = 256;
/// How often the courier tries again while it waits for room in the budget.
const BLOCKED_PAUSE: Duration = Duration::from_secs(10);
/// The most outputs in a batch of [`Courier::deliver_apart`]. All outputs of a failed batch become documents.
const APART_OUTPUTS_MAX: usize = 200;
/// If this many outputs of a record are left when a step ends, the scheduler sends them. Each step would evaluate it again.
const LONG_RECORD_OUTPUTS: usize = 256;
/// After this many server errors, the tries of later messages start again, because an outage may have ended.
const OVERTAKE_ROUNDS: usize = 10;

/// The failures since the courier last made progress.
struct Streak {
    /// The time of the latest failure.
    failed_ms: Option<u64>,
    /// The outputs that have failed alone, or are in an overdue call, with their senders.
    stuck: BTreeMap<Position, (String, Failure)>,
    /// Whether a witness was found after that failure.
    has_witness: bool,
    retry: Retry,
    /// The consecutive server errors.
    suspect_failures: usize,
    /// Where [`Lookahead::overtake`] continues.
    next_try: Position,
}

impl Streak {
    const NONE: Streak = Streak {
        failed_ms: None,
        stuck: BTreeMap::new(),
        has_witness: false,
        retry: RETRY,
        suspect_failures: 0,
        next_try: Position { offset: 0, fingerprint: 0, index: 0 },
    };

    /// The index of the first of these outputs that is stuck.
    fn first_stuck(&self, outputs: &[Output]) -> Option<usize> {
        if self.stuck.is_empty() {
            return None;
        }
        outputs.iter().position(|output| self.stuck.contains_key(&Position::before(output)))
    }
}

/// Why a lane of a step has ended early.
enum End {
    Failed(Stop),
    /// The output was refused, and the budget of dead letters is full.
    Full,
    /// The output was refused, and its sender is held. The next step takes that sender's outputs out.
    Held,
    /// The output couldn't be parked.
    Hub(HubError),
}

/// The event that an owner waits for after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// The next step can follow at once.
    Nothing,
    /// A pause.
    Time(Duration),
    /// Memory for this many bytes. After a failure, also the partition's turn to try the destination.
    Pass(usize),
    /// Room in the budget of dead letters.
    Room,
}

/// What [`Courier::wait`] has obtained for the next step. Other partitions may be waiting for it, so don't keep it for long.
#[derive(Default)]
pub struct Turn(Option<(Option<OwnedMutexGuard<()>>, Reservation)>);

/// The waiting messages and dead letters of one owner in one partition.
pub struct ParkedMessages(Arc<Parking>);

impl ParkedMessages {
    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.index.lock().is_empty()
    }

    /// Whether a sender has any.
    pub fn has_sender(&self, sender: &str) -> bool {
        self.0.index.lock().has_any(sender)
    }

    /// Whether a sender's further messages wait in the log. [`Owner::backlog_from`] must then find them again.
    pub fn has_backlog(&self, sender: &str) -> bool {
        self.0.index.lock().has_backlog(sender)
    }

    /// The topics for which the deletion of a retained message waits, or is a dead letter. It reads all documents.
    ///
    /// # Errors
    /// When the partition doesn't answer.
    pub async fn senders_with_deletions(&self) -> Result<BTreeSet<String>, HubError> {
        self.0.senders_with_deletions().await
    }

    /// Whether the budget has room for a further dead letter.
    pub fn has_room(&self) -> bool {
        self.0.update_budget();
        self.0.index.lock().has_room_for_dead()
    }

    /// Whether the budget has room, or each of these outputs is stored already.
    pub fn has_room_for(&self, outputs: &[Output]) -> bool {
        self.0.has_room_for(outputs)
    }

    /// Stores dead letters for an owner that delivers by itself. That owner must keep to the budget.
    ///
    /// # Errors
    /// When the partition doesn't store them. Repeating the call is harmless.
    pub async fn add_dead_letters(&self, outputs: &[Output], reason: &str) -> Result<(), HubError> {
        self.0.park_all(outputs, reason).await
    }

    /// The results of `select` for all stored outputs. It also gets the offset of the output's record, which a restore can change.
    ///
    /// # Errors
    /// When the partition doesn't answer.
    pub async fn select<T>(
        &self,
        select: impl Fn(Option<u64>, &Output) -> Option<T> + Send,
    ) -> Result<Vec<T>, HubError> {
        self.0.select_outputs(select).await
    }

    /// The stored output with this offset and index.
    ///
    /// # Errors
    /// When the partition doesn't answer.
    pub async fn get(&self, offset: u64, index: u32) -> Result<Option<Output>, HubError> {
        self.0.stored_output(offset, index).await
    }

    /// Deletes an output that its owner has delivered.
    ///
    /// # Errors
    /// When the partition doesn't answer. Repeating the call is harmless.
    pub async fn delete(&self, offset: u64, index: u32) -> Result<(), HubError> {
        self.0.delete_output(offset, index).await
    }

    /// Returns when the budget may have room again. It is safe to cancel this.
    pub async fn wait_for_room(&self) {
        tokio::time::timeout(BLOCKED_PAUSE, self.0.room.notified()).await.unwrap_or_default();
    }

    /// Whether the sender's next message would be stored if it had to wait. If not, it would wait in the log.
    pub fn has_room_in_queue(&self, sender: &str) -> bool {
        self.0.index.lock().has_room_in_queue(sender)
    }
}

/// Delivers the outputs of one owner in one partition.
pub struct Courier {
    outbox: Arc<Outbox>,
    owner: Arc<dyn Owner>,
    partition: PartitionId,
    term: Term,
    progress: Arc<PartitionProgress>,
    pub(crate) parking: Arc<Parking>,
    wakeups: watch::Receiver<()>,
    next: Offset,
    /// The outputs at or after `next` that are delivered or parked, because lanes advance at different speeds. A search
    /// reads them too.
    finished: Arc<Mutex<BTreeSet<Position>>>,
    /// The last output of each record with several outputs, from `next` on, as far as steps have seen them.
    last_outputs: BTreeSet<Position>,
    /// Follows the destination's speed, so that a step doesn't evaluate much more than it can deliver.
    outputs_max: usize,
    /// These shrink after a `Retry-After` and after an overdue batch, and double with each step that succeeds.
    lanes_max: usize,
    batch_max: usize,
    /// Whether something was delivered since the owner has reset this.
    pub(crate) has_delivered: bool,
    streak: Streak,
    /// At most one search. While it runs, the courier sends only a stuck output.
    search: JoinSet<u64>,
    /// The offset of the latest witness. It also counts for the failures before it, so a run of them needs only one search.
    proven_until: u64,
    /// The latest output that has overtaken failing outputs. Earlier outputs are set aside at their next server error.
    overtaken_until: Position,
}

impl Courier {
    /// The status lists the partition until this is dropped. `term` must rise whenever another node takes the owner's work over.
    pub fn new(outbox: Arc<Outbox>, owner: Arc<dyn Owner>, partition: PartitionId, term: Term) -> Courier {
        Courier::of_endpoint(outbox, owner, partition, term, 0, CallGate::default())
    }

    /// Like [`Courier::new`], for one generation of an endpoint. No batch is started while `calls` is paused.
    pub(crate) fn of_endpoint(
        outbox: Arc<Outbox>,
        owner: Arc<dyn Owner>,
        partition: PartitionId,
        term: Term,
        generation: u64,
        calls: CallGate,
    ) -> Courier {
        let progress = outbox.progress.add_partition(partition, term);
        Courier {
            parking: Parking::new(outbox.cluster.clone(), progress.clone(), generation, calls),
            wakeups: outbox.wakeups.subscribe(),
            outbox,
            owner,
            partition,
            term,
            progress,
            next: Offset(0),
            finished: Arc::default(),
            last_outputs: BTreeSet::new(),
            outputs_max: SELECTION_OUTPUTS_MAX,
            lanes_max: usize::MAX,
            batch_max: usize::MAX,
            has_delivered: false,
            streak: Streak::NONE,
            search: JoinSet::new(),
            proven_until: 0,
            overtaken_until: Position::default(),
        }
    }

    /// Sends the waiting messages and the resent dead letters. It never returns, and must run beside the owner's loop.
    pub fn resending(&self) -> BoxFuture<'static, ()> {
        Scheduler::new(self.owner.clone(), self.parking.clone()).run(self.outbox.wakeups.subscribe()).boxed()
    }

    /// Reads what was parked earlier. Call this before the first delivery.
    ///
    /// # Errors
    /// When the partition doesn't answer.
    pub async fn load(&self) -> Result<(), HubError> {
        self.parking.load().await
    }

    /// A view of the partition's waiting messages and dead letters, for another task.
    pub fn parked(&self) -> ParkedMessages {
        ParkedMessages(self.parking.clone())
    }

    /// The first record that is neither delivered nor parked.
    pub fn next(&self) -> Offset {
        self.next
    }

    /// Continues at this record.
    pub fn move_to(&mut self, next: Offset) {
        self.next = next;
        self.progress.advanced(next);
        let mut finished = self.finished.lock();
        *finished = finished.split_off(&Position::at(next.0));
        self.last_outputs = self.last_outputs.split_off(&Position::at(next.0));
    }

    /// Stores the loss of records that were deleted before the owner read them. A record is no loss if its last output is
    /// delivered or parked, which a faster lane or a witness can have done. So this waits for the running calls of these records.
    ///
    /// # Errors
    /// When the loss can't be stored. The owner must not pass the records then.
    pub async fn record_loss(&mut self, missed: Range<Offset>) -> Result<(), HubError> {
        if missed.is_empty() {
            return Ok(());
        }
        self.end_search();
        let outputs = Position::at(missed.start.0)..Position::at(missed.end.0);
        let mut finished = self.parking.slow_calls.finish(outputs.clone()).await;
        finished.extend(self.finished.lock().range(outputs));
        // A record's only output has no fingerprint.
        finished.retain(|output| output.fingerprint == 0 || self.last_outputs.contains(output));
        let finished: BTreeSet<u64> = finished.iter().map(|output| output.offset).collect();
        let reader = reader_id(self.parking.name());
        losses::record_except(&*self.outbox.cluster, &reader, self.partition, missed, &finished).await
    }

    /// Reports a failure of the owner's own loop. The next delivery ends it.
    pub fn report(&self, failure: &Failure) {
        self.progress.failed(failure);
    }

    /// The outputs from [`Courier::next`] on are delivered again.
    pub(crate) fn forget_finished(&mut self) {
        self.end_search();
        self.finished.lock().clear();
    }

    /// The outputs from [`Courier::next`] on that are delivered or parked.
    pub(crate) fn finished(&self) -> BTreeSet<Position> {
        self.finished.lock().clone()
    }

    /// These outputs aren't delivered again.
    pub(crate) fn add_finished(&self, positions: Vec<Position>) {
        self.finished.lock().extend(positions);
    }

    /// How many outputs the next step can use.
    pub(crate) fn wanted_outputs(&self) -> usize {
        self.outputs_max + self.finished.lock().len()
    }

    /// Waits before the next step. An operator or a witness can end the wait early.
    pub async fn wait(&mut self, wait: Wait) -> Turn {
        if wait == Wait::Nothing {
            // Reading and delivering don't have to suspend the task.
            tokio::task::yield_now().await;
            return Turn(None);
        }
        let (outbox, parking) = (self.outbox.clone(), self.parking.clone());
        let is_failing = self.streak.failed_ms.is_some();
        let end = async move {
            match wait {
                Wait::Pass(bytes) => {
                    let turn = if is_failing { outbox.progress.gate.turn().await } else { None };
                    return Some((turn, outbox.memory.reserve(bytes).await));
                }
                Wait::Time(time) => sleep(time).await,
                Wait::Room => {
                    tokio::time::timeout(BLOCKED_PAUSE, parking.room.notified()).await.unwrap_or_default();
                }
                Wait::Nothing => {}
            }
            None
        };
        tokio::select! {
            biased;
            _ = self.wakeups.changed() => {}
            Some(Ok(witness)) = self.search.join_next() => self.found(witness),
            pass = end => return Turn(pass),
        }
        Turn(None)
    }

    /// Does one step with the outputs of the records from [`Courier::next`] on.
    ///
    /// # Errors
    /// When an output can't be parked. [`Courier::next`] may have moved even then.
    pub async fn deliver(
        &mut self,
        outlet: &Outlet,
        mut work: Outputs,
        turn: Turn,
    ) -> Result<Wait, HubError> {
        let isolates = self.prepare_isolation(outlet).await?;
        if std::mem::take(&mut self.streak.has_witness) && isolates {
            self.hold_stuck(outlet).await;
        }
        self.remove_finished(&mut work.outputs);
        let Some(first) = work.outputs.first() else {
            self.move_to(work.next);
            self.recovered();
            return Ok(Wait::Nothing);
        };
        self.move_to(first.message.offset);
        if self.progress.wants_skip() {
            self.skip(&work.outputs[self.streak.first_stuck(&work.outputs).unwrap_or(0)]).await?;
            return Ok(Wait::Nothing);
        }
        // Waiting for a call that still runs costs no token.
        let stuck = self.streak.first_stuck(&work.outputs).map(|at| &work.outputs[at]);
        let is_free = self.streak.failed_ms.is_none()
            || stuck.is_some_and(|stuck| self.parking.slow_calls.find(stuck).is_some());
        let pass = match turn.0 {
            None if is_free => self.outbox.memory.try_reserve(work.bytes).map(|memory| (None, memory)),
            waited_for => waited_for,
        };
        let Some(_pass) = pass else { return Ok(Wait::Pass(work.bytes)) };
        let (first, read_at) = (self.next, Instant::now());
        let wait = self.attempt(outlet, work, isolates).await;
        let reader = || reader_id(self.parking.name());
        losses::withdraw(&*self.outbox.cluster, reader, self.partition, first..self.next, read_at).await;
        wait
    }

    /// Delivers outputs that the owner's position doesn't wait for, such as retained messages. No log keeps them for another
    /// step, so those that fail wait in their senders' queues. An output that is parked already is left out.
    ///
    /// # Errors
    /// When an output can't be parked. Repeat the call then.
    pub async fn deliver_apart(&mut self, outlet: &Outlet, outputs: &[Output]) -> Result<(), HubError> {
        let isolates = self.prepare_isolation(outlet).await?;
        let (mut deliver, mut aside) = (Vec::new(), Vec::new());
        for output in outputs.iter().filter(|output| !self.parking.has_stored(output)) {
            let is_held = self.parking.index.lock().has_held(&sender_of(output));
            let list = if is_held || outlet.inspect(output).is_err() { &mut aside } else { &mut deliver };
            list.push(output.clone());
        }
        let dispatch = Dispatch::new(outlet, &self.parking, Source::Apart);
        let mut lane = Lane::new(deliver);
        while !lane.rest().is_empty() {
            let count = outlet.batch_len(lane.offered()).min(APART_OUTPUTS_MAX);
            match dispatch.call(&lane, count, dispatch.admit(&lane).await).await {
                Ok(()) => {}
                Err(_) if count > 1 && !isolates => {
                    lane.limit = 1;
                    continue;
                }
                Err(_) => aside.extend_from_slice(&lane.rest()[..count]),
            }
            lane.delivered(count);
        }
        self.parking.enqueue(&aside, |output| outlet.inspect(output)).await
    }

    /// Returns whether a sender can wait apart from the others, and fences earlier couriers if that matters.
    async fn prepare_isolation(&self, outlet: &Outlet) -> Result<bool, HubError> {
        let isolates = !outlet.limits.is_ordered;
        if isolates && (outlet.limits.stores_positions || self.owner.needs_fencing()) {
            self.parking.claim(self.term).await?;
        }
        Ok(isolates)
    }

    fn remove_finished(&mut self, outputs: &mut Vec<Output>) {
        let (slow_calls, mut finished) = (&self.parking.slow_calls, self.finished.lock());
        if !finished.is_empty() || !slow_calls.is_empty() {
            outputs.retain(|output| {
                let position = Position::before(output);
                if !finished.contains(&position) && slow_calls.take_success(output) {
                    finished.insert(position);
                    self.parking.delivered(std::slice::from_ref(output));
                    self.has_delivered = true;
                }
                !finished.contains(&position)
            });
        }
    }

    /// The lanes to send, and the outputs that are left for later. After a failure, only one output is sent.
    fn lanes(&mut self, outlet: &Outlet, mut outputs: Vec<Output>) -> (Vec<Lane>, Vec<Output>) {
        if outputs.is_empty() {
            return (Vec::new(), outputs);
        }
        let stuck = self.streak.first_stuck(&outputs).filter(|at| *at == 0 || outlet.limits.lanes > 1);
        if stuck.is_none() {
            self.streak.stuck.clear();
            self.end_search();
        }
        if self.streak.failed_ms.is_some() {
            return (vec![Lane::new(vec![outputs.remove(stuck.unwrap_or(0))])], outputs);
        }
        let mut lanes = Lane::spread(outputs, outlet.limits.lanes.min(self.lanes_max));
        lanes.iter_mut().for_each(|lane| lane.limit = self.batch_max);
        (lanes, Vec::new())
    }

    /// Parks the outputs that need it, and delivers the others.
    async fn attempt(&mut self, outlet: &Outlet, work: Outputs, isolates: bool) -> Result<Wait, HubError> {
        let Sorted { deliver, aside, verdicts, blocked } =
            self.parking.sort(work.outputs, |output| outlet.screen(output));
        let (mut lanes, unsent) = self.lanes(outlet, deliver);
        let (parking, is_retry) = (self.parking.clone(), self.streak.failed_ms.is_some());
        let is_urgent = isolates && (self.search.is_empty() || !is_retry || outlet.limits.stores_positions);
        let dispatch =
            Dispatch { is_urgent, is_retry, ..Dispatch::new(outlet, &parking, Source::Follower(self.term)) };
        let mut running = Vec::with_capacity(lanes.len());
        for lane in &mut lanes {
            running.push(send_lane(&dispatch, lane, self.term, isolates));
        }
        let (stored, ends) = if outlet.limits.lanes > 1 && !is_retry {
            // A destination with lanes has no position that could pass an output before it is parked.
            tokio::join!(biased; parking.store(&aside, &verdicts), join_all(running))
        } else {
            parking.store(&aside, &verdicts).await?;
            // The scheduler can deliver them during a retry, and the search must not repeat them.
            self.finished.lock().extend(aside.iter().map(Position::before));
            tokio::select! {
                biased;
                ends = join_all(running) => (Ok(()), ends),
                Some(Ok(witness)) = self.search.join_next(), if is_retry => {
                    self.found(witness);
                    (Ok(()), Vec::new())
                }
            }
        };

        let mut without_room = blocked.first().filter(|_| lanes.is_empty()).cloned();
        if lanes.iter().any(|lane| lane.finished > 0) || (lanes.is_empty() && blocked.is_empty()) {
            self.recovered();
        }
        let mut aside = Lane::new(aside);
        aside.finished = if stored.is_ok() { aside.outputs.len() } else { 0 };
        lanes.extend([Lane::new(unsent), aside, Lane::new(blocked)]);
        let is_complete = self.settle(&lanes, work.next);
        stored?;
        let is_clean = !is_retry && ends.iter().all(|end| !matches!(end, Some(End::Failed(_))));
        if is_clean {
            self.lanes_max = self.lanes_max.saturating_mul(2);
            self.batch_max = self.batch_max.saturating_mul(2);
        }
        let mut first_stop = None;
        for (lane, end) in lanes.iter().zip(ends) {
            match end {
                Some(End::Failed(stop)) => {
                    if self.set_aside(&lane.rest()[0], &stop.failure).await? {
                        continue;
                    }
                    self.note_stuck(lane.rest(), &stop);
                    first_stop = first_stop.or(Some(stop));
                }
                Some(End::Full) => without_room = Some(lane.rest()[0].clone()),
                Some(End::Held) => self.recovered(),
                Some(End::Hub(error)) => return Err(error),
                None if is_clean && isolates && outlet.limits.lanes > 1 => self.hold_long_record(lane),
                None => {}
            }
        }
        Ok(match (first_stop, without_room) {
            (Some(stop), _) => self.failed(outlet, &stop, isolates).await,
            (None, Some(output)) => self.without_room(outlet, &output, isolates).await,
            (None, None) if is_complete && work.lag == 0 && !outlet.limits.linger.is_zero() => {
                Wait::Time(outlet.limits.linger)
            }
            (None, None) => Wait::Nothing,
        })
    }

    /// Remembers the first output of each sender in the call at which a lane has stopped.
    fn note_stuck(&mut self, rest: &[Output], stop: &Stop) {
        let mut senders = BTreeSet::new();
        for output in &rest[..stop.running.max(1)] {
            if senders.insert(sender_of(output)) {
                let entry = (sender_of(output).into_owned(), stop.failure.clone());
                self.streak.stuck.insert(Position::before(output), entry);
            }
        }
        if stop.running > 1 {
            self.batch_max = stop.running / 2;
        }
        if stop.failure.retry_after().is_some() {
            self.lanes_max = 1;
        }
    }

    fn hold_long_record(&self, lane: &Lane) {
        if let Some([first, .., last]) = lane.rest().get(..LONG_RECORD_OUTPUTS)
            && lane.is_inside_record()
            && first.message.offset == last.message.offset
        {
            self.parking.hold(&sender_of(first), Position::before(first), None);
        }
    }

    /// Moves to the first unfinished output, and returns whether all outputs are finished.
    fn settle(&mut self, lanes: &[Lane], end: Offset) -> bool {
        let pending = lanes.iter().filter_map(|lane| lane.rest().first());
        let first_pending = pending.map(|output| output.message.offset).min();
        let next = first_pending
            .filter(|_| !mutant("a route's checkpoint passes an undelivered message"))
            .unwrap_or(end);
        let finished = lanes.iter().flat_map(|lane| &lane.outputs[..lane.finished]);
        self.finished
            .lock()
            .extend(finished.map(Position::before).filter(|position| position.offset >= next.0));
        self.move_to(next);
        if first_pending.is_some() {
            let outputs = lanes.iter().flat_map(|lane| lane.outputs.iter());
            let last = outputs.filter(|output| output.is_last && output.fingerprint != 0);
            self.last_outputs.extend(last.map(Position::before));
        }
        let count: usize = lanes.iter().map(|lane| lane.finished).sum();
        self.has_delivered |= count > 0;
        let wanted = if first_pending.is_some() { count } else { self.outputs_max };
        self.outputs_max = (wanted * 2).clamp(SELECTION_OUTPUTS_MIN, SELECTION_OUTPUTS_MAX);
        first_pending.is_none()
    }

    /// Makes an output a dead letter, because an operator has asked for that.
    async fn skip(&mut self, output: &Output) -> Result<(), HubError> {
        let outage = self.progress.report.lock().outage.clone().unwrap_or_default();
        let reason = format!("skipped by an operator after this error: {}", outage.reason);
        self.parking.park_all(std::slice::from_ref(output), &reason).await?;
        self.finished.lock().insert(Position::before(output));
        self.has_delivered = true;
        self.recovered();
        self.outbox.progress.gate.resumed();
        Ok(())
    }

    /// Parks an output for later retries if it has caused a server error and was overtaken.
    async fn set_aside(&mut self, output: &Output, failure: &Failure) -> Result<bool, HubError> {
        let position = Position::before(output);
        let is_overtaken = failure.is_suspect() && position < self.overtaken_until;
        if !is_overtaken || !self.parking.set_aside(output, failure).await? {
            return Ok(false);
        }
        self.finished.lock().insert(position);
        self.has_delivered = true;
        Ok(true)
    }

    pub(crate) fn recovered(&mut self) {
        self.end_search();
        self.streak = Streak::NONE;
        self.progress.recovered();
    }

    fn lookahead(&self) -> Lookahead {
        let (owner, parking) = (self.owner.clone(), self.parking.clone());
        Lookahead { owner, parking, from: self.next, finished: self.finished.clone() }
    }

    /// Starts a search for a witness, unless a search is running.
    fn start_search(&mut self, failing: BTreeSet<String>) {
        if self.search.is_empty() {
            let (lookahead, wakeups) = (self.lookahead(), self.outbox.wakeups.subscribe());
            self.search.spawn(async move { failure_probe::search(&lookahead, failing, wakeups).await });
        }
    }

    /// Cancels the search for a witness. The next failure starts another search.
    pub(crate) fn end_search(&mut self) {
        if let Some(Ok(witness)) = self.search.try_join_next() {
            self.found(witness);
        }
        if !self.search.is_empty() {
            self.search = JoinSet::new();
        }
    }

    fn found(&mut self, witness: u64) {
        self.proven_until = witness;
        self.streak.has_witness = !self.streak.stuck.is_empty();
    }

    /// Holds the senders of the stuck outputs. Returns false if the destination doesn't release them.
    async fn hold_stuck(&mut self, outlet: &Outlet) -> bool {
        for (position, (sender, failure)) in &self.streak.stuck {
            let _permit = outlet.admit().await;
            if outlet.destination.release(self.partition, self.term, *position).await.is_err() {
                return false;
            }
            self.parking.hold(sender, *position, Some(failure.clone()));
        }
        self.recovered();
        self.outbox.progress.gate.resumed();
        true
    }

    /// Tries later messages, even of the same sender. Returns whether one of them, or a witness, has succeeded.
    async fn overtake(&mut self, outlet: &Outlet) -> bool {
        let lookahead = self.lookahead();
        let delivered = tokio::select! {
            biased;
            delivered = lookahead.overtake(outlet, &mut self.streak.next_try) => delivered,
            Some(Ok(witness)) = self.search.join_next() => {
                self.found(witness);
                return true;
            }
        };
        if let Some(position) = delivered {
            self.overtaken_until = self.overtaken_until.max(position);
            self.recovered();
        }
        delivered.is_some()
    }

    /// The first unfinished output has no room. Its sender waits in the log, or else the whole partition does.
    async fn without_room(&mut self, outlet: &Outlet, output: &Output, isolates: bool) -> Wait {
        self.recovered();
        let (sender, position) = (sender_of(output), Position::before(output));
        if (isolates || outlet.limits.stores_positions) && !self.parking.holds(&sender, position) {
            let _permit = outlet.admit().await;
            if outlet.destination.release(self.partition, self.term, position).await.is_ok() {
                self.parking.hold(&sender, position, None);
                return Wait::Nothing;
            }
        }
        self.progress.report.lock().is_blocked = true;
        Wait::Room
    }

    async fn failed(&mut self, outlet: &Outlet, stop: &Stop, isolates: bool) -> Wait {
        let failure = &stop.failure;
        if stop.running == 0 {
            self.progress.failed(failure);
        }
        let previous_ms = self.streak.failed_ms.replace(self.outbox.devices.now_ms());
        if isolates {
            let totals = &self.outbox.progress;
            // A rate limit may have let only the witness through, and would then refuse every sender before it.
            let is_before_witness = failure.retry_after().is_none()
                && self.streak.stuck.keys().all(|stuck| stuck.offset < self.proven_until);
            let others_succeed = previous_ms.is_some_and(|previous_ms| totals.accepted_ms() > previous_ms)
                || (is_before_witness && totals.recently_accepted_ms().is_some());
            if others_succeed && self.hold_stuck(outlet).await {
                return Wait::Nothing;
            }
            let failing = self.streak.stuck.values().map(|(sender, _)| sender.clone()).collect();
            self.start_search(failing);
        }
        if stop.running > 0 {
            return Wait::Nothing;
        }
        let streak = &mut self.streak;
        streak.suspect_failures = if failure.is_suspect() { streak.suspect_failures + 1 } else { 0 };
        if streak.suspect_failures.is_multiple_of(OVERTAKE_ROUNDS) {
            streak.next_try = Position::default();
        }
        if !outlet.limits.is_ordered
            && streak.suspect_failures >= SUSPECT_FAILURES
            && self.overtake(outlet).await
        {
            return Wait::Nothing;
        }
        let pause = failure_budget::pause(&mut self.streak.retry, failure.retry_after());
        self.outbox.progress.gate.stopped(pause, failure).map_or(Wait::Nothing, Wait::Time)
    }
}

/// Sends a lane of the follower, and makes dead letters of its refused outputs. If it ends early, the other lanes end too.
async fn send_lane(dispatch: &Dispatch<'_>, lane: &mut Lane, term: Term, isolates: bool) -> Option<End> {
    let Dispatch { outlet, parking, .. } = *dispatch;
    let end = loop {
        let stop = dispatch.send(lane).await.err()?;
        let Failure::Refused { reason, .. } = &stop.failure else { break End::Failed(stop) };
        let output = &lane.rest()[0];
        let is_parked = match parking.park(output, reason).await {
            Ok(is_parked) => is_parked,
            Err(error) => break End::Hub(error),
        };
        // If only a call finds out that a sender's messages are refused, they would spoil the batches of all senders.
        let position = Position::before(output);
        let is_held = isolates
            && outlet.inspect(output).is_ok()
            && outlet.destination.release(parking.progress.partition, term, position).await.is_ok();
        if is_held {
            parking.hold(&sender_of(output), position, None);
        }
        if is_parked {
            lane.pass();
        }
        if is_held || !is_parked {
            break if is_held { End::Held } else { End::Full };
        }
    };
    dispatch.end();
    Some(end)
}

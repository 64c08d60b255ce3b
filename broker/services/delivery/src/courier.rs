//! [`Courier`], which delivers the outputs of one owner in one partition, and decides what becomes of those that fail.
//!
//! The owner's loop reads the log from [`Courier::next`], passes the outputs to [`Courier::deliver`], and then calls
//! [`Courier::wait`]. Each step makes one attempt, and moves to the first output that is neither delivered nor parked.
//!
//! After a failure, the courier repeats one failed output while it searches for a witness. If the destination accepts another
//! message, the senders that have failed are held: their outputs go into their own queues, and the courier continues.
//!
//! Invariant: if senders can wait apart, each call has a short time limit, or a search runs beside it and can end it.
//!
//! Not here: reading the log, and storing the position.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_routes::{Output, Position};
use fleetline_runtime::retry::Retry;
use fleetline_types::{Feature, Offset, PartitionId, Term, mutant};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::attempt::{Attempt, Lane, Stop};
use crate::destination::Batch;
use crate::failure::{Failure, Unfit};
use crate::gate::{self, Pass};
use crate::outbox::Outbox;
use crate::outlet::Outlet;
use crate::owner::{Outputs, Owner};
use crate::owner_name::needs_level;
use crate::parked::{Parking, Sorted, WhenFull, sender_of};
use crate::probes::Probes;
use crate::progress::PartitionProgress;
use crate::resend::Resender;
use crate::selection::SELECTION_OUTPUTS_MAX;
use crate::witness::{Search, Witness};

/// The fewest outputs that a step selects, if the page has them.
const SELECTION_OUTPUTS_MIN: usize = 256;
/// While a quota is full: how often the courier tries again, and the pause before each search for a witness.
const BLOCKED_PAUSE: Duration = Duration::from_secs(10);
const BLOCKED_SEARCH_DELAY: Duration = Duration::from_millis(100);
/// The most outputs in a batch of [`Courier::deliver_apart`]. All outputs of a failed batch become documents.
const APART_OUTPUTS_MAX: usize = 200;

/// The failures since the courier last made progress.
struct Streak {
    /// The time of the latest failure.
    failed_ms: Option<u64>,
    /// The outputs that have failed alone, with their senders.
    stuck: BTreeMap<Position, String>,
    /// Whether a witness was found after that failure.
    has_witness: bool,
    retry: Retry,
    probes: Probes,
}

impl Streak {
    const NONE: Streak = Streak {
        failed_ms: None,
        stuck: BTreeMap::new(),
        has_witness: false,
        retry: gate::RETRY,
        probes: Probes::NONE,
    };

    /// The index of the first of these outputs that is stuck.
    fn first_stuck(&self, outputs: &[Output]) -> Option<usize> {
        if self.stuck.is_empty() {
            return None;
        }
        outputs.iter().position(|output| self.stuck.contains_key(&Position::before(output)))
    }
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
    /// Room in a quota.
    Room,
}

/// What [`Courier::wait`] has obtained for the next step. Other partitions may be waiting for it, so don't keep it for long.
#[derive(Default)]
pub struct Turn(Option<Pass>);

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

    /// Stores dead letters for an owner that delivers by itself. It never waits for room: a message beyond the quota is dropped
    /// and counted. Nothing is stored while the feature level doesn't allow the owner's dead letters.
    ///
    /// # Errors
    /// When the partition doesn't store them. Repeating the call is harmless.
    pub async fn add_dead_letters(&self, outputs: &[Output], reason: &str) -> Result<(), HubError> {
        if self.0.may_park() { self.0.park_all(outputs, reason).await } else { Ok(()) }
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
    /// The outputs at or after `next` that are delivered or parked, because lanes advance at different speeds.
    finished: BTreeSet<Position>,
    /// Follows the destination's speed, so that a step doesn't evaluate much more than it can deliver.
    outputs_max: usize,
    /// Whether something was delivered since the owner has reset this.
    pub(crate) has_delivered: bool,
    streak: Streak,
    /// At most one search. While it runs, the courier sends only a stuck output.
    search: JoinSet<Witness>,
    /// The offset of the latest witness. It also counts for the failures before it, so a run of them needs only one search.
    proven_until: u64,
    /// The latest output that has overtaken failing outputs. Earlier outputs are set aside at their next server error.
    overtaken_until: Position,
}

impl Courier {
    /// The status lists the partition until this is dropped. `term` must rise whenever another node takes the owner's work over.
    pub fn new(outbox: Arc<Outbox>, owner: Arc<dyn Owner>, partition: PartitionId, term: Term) -> Courier {
        let progress = outbox.progress.add_partition(partition, term);
        Courier {
            parking: Parking::new(outbox.devices.clone(), progress.clone()),
            wakeups: outbox.wakeups.subscribe(),
            outbox,
            owner,
            partition,
            term,
            progress,
            next: Offset(0),
            finished: BTreeSet::new(),
            outputs_max: SELECTION_OUTPUTS_MAX,
            has_delivered: false,
            streak: Streak::NONE,
            search: JoinSet::new(),
            proven_until: 0,
            overtaken_until: Position::default(),
        }
    }

    /// Sends the waiting messages and the resent dead letters. It never returns, and must run beside the owner's loop.
    pub fn resending(&self) -> BoxFuture<'static, ()> {
        Resender::new(self.owner.clone(), self.parking.clone()).run(self.outbox.wakeups.subscribe()).boxed()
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
        self.finished = self.finished.split_off(&Position::at(next.0));
        self.progress.advanced(next);
    }

    /// Counts records that were deleted or lost before the owner read them.
    pub fn lost(&self, records: u64) {
        self.progress.lost(records);
    }

    /// Reports a failure of the owner's own loop. The next delivery ends it.
    pub fn report(&self, failure: &Failure) {
        self.progress.failed(failure);
    }

    /// The outputs from [`Courier::next`] on are delivered again.
    pub(crate) fn forget_finished(&mut self) {
        self.end_search();
        self.finished.clear();
    }

    /// How many outputs the next step can use.
    pub(crate) fn wanted_outputs(&self) -> usize {
        self.outputs_max + self.finished.len()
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
                Wait::Pass(bytes) if is_failing => return Some(outbox.gate.pass(bytes).await),
                Wait::Pass(bytes) => return Some(outbox.gate.bypass(bytes).await),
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
            Some(Ok(witness)) = self.search.join_next() => self.found(&witness),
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
        if self.progress.wants_skip() && self.parking.may_park() {
            self.skip(&work.outputs[self.streak.first_stuck(&work.outputs).unwrap_or(0)]).await?;
            return Ok(Wait::Nothing);
        }
        let pass = match turn.0 {
            None if self.streak.failed_ms.is_some() => self.outbox.gate.try_pass(work.bytes),
            None => self.outbox.gate.try_bypass(work.bytes),
            waited_for => waited_for,
        };
        let Some(_pass) = pass else { return Ok(Wait::Pass(work.bytes)) };
        self.attempt(outlet, work, isolates).await
    }

    /// Delivers outputs that the owner's position doesn't wait for, such as retained messages. No log keeps them for another
    /// step, so those that fail wait in their senders' queues. An output that is parked already is left out. An owner
    /// that may not park yet retries within this call.
    ///
    /// # Errors
    /// When an output can't be parked. Repeat the call then.
    pub async fn deliver_apart(&mut self, outlet: &Outlet, outputs: &[Output]) -> Result<(), HubError> {
        let isolates = self.prepare_isolation(outlet).await?;
        let (mut deliver, mut aside) = (Vec::new(), Vec::new());
        for output in outputs.iter().filter(|output| !self.parking.has_stored(output)) {
            let is_held = self.parking.index.lock().has_held(&sender_of(output));
            let is_unfit =
                outlet.inspect(output).is_err_and(|unfit| unfit == Unfit::Empty || self.parking.may_park());
            let list = if is_held || is_unfit { &mut aside } else { &mut deliver };
            list.push(output.clone());
        }
        let mut rest = &deliver[..];
        while !rest.is_empty() {
            let (sent, later) = rest.split_at(outlet.batch_len(rest).min(APART_OUTPUTS_MAX));
            rest = later;
            if self.send_apart(outlet, sent).await.is_ok() {
                continue;
            }
            if isolates {
                aside.extend_from_slice(sent);
                continue;
            }
            for output in sent {
                if self.retry_apart(outlet, output).await {
                    aside.push(output.clone());
                }
            }
        }
        self.parking.enqueue(&aside, |output| outlet.inspect(output)).await
    }

    /// Sends one output until it is accepted or can be parked. Returns whether it is left for [`Parking::enqueue`].
    async fn retry_apart(&self, outlet: &Outlet, output: &Output) -> bool {
        let mut retry = gate::RETRY;
        while let Err(failure) = self.send_apart(outlet, std::slice::from_ref(output)).await {
            if self.parking.may_park() || outlet.inspect(output) == Err(Unfit::Empty) {
                return true;
            }
            self.progress.failed(&needs_level(&failure.reason()));
            retry.wait().await;
        }
        false
    }

    async fn send_apart(&self, outlet: &Outlet, outputs: &[Output]) -> Result<(), Failure> {
        let _permit = outlet.admit().await;
        outlet.deliver(Batch { is_resend: true, ..Batch::new(self.partition, outputs) }).await
    }

    /// Returns whether a sender can wait apart from the others, and fences earlier couriers if that matters.
    async fn prepare_isolation(&self, outlet: &Outlet) -> Result<bool, HubError> {
        let isolates = !outlet.limits.is_ordered && self.outbox.devices.supports(Feature::WaitingSenders);
        if isolates && (outlet.limits.stores_positions || self.owner.needs_fencing()) {
            self.parking.claim(self.term).await?;
        }
        Ok(isolates)
    }

    fn remove_finished(&self, outputs: &mut Vec<Output>) {
        if !self.finished.is_empty() {
            outputs.retain(|output| !self.finished.contains(&Position::before(output)));
        }
    }

    /// The lanes to send, and the outputs that are left for later. After a failure, only one output is sent.
    fn lanes(&mut self, outlet: &Outlet, mut outputs: Vec<Output>) -> (Vec<Lane>, Lane) {
        let stuck = self.streak.first_stuck(&outputs).filter(|at| *at == 0 || outlet.limits.lanes > 1);
        if stuck.is_none() && !outputs.is_empty() {
            self.streak.stuck.clear();
            if !self.search.is_empty() {
                self.end_search();
                self.remove_finished(&mut outputs);
            }
        }
        if outputs.is_empty() {
            (Vec::new(), Lane::default())
        } else if self.streak.failed_ms.is_some() {
            let repeated = outputs.remove(stuck.unwrap_or(0));
            (vec![Lane::new(vec![repeated])], Lane::new(outputs))
        } else {
            (Lane::split(outputs, outlet.limits.lanes), Lane::default())
        }
    }

    /// Parks the outputs that need it, and delivers the others.
    async fn attempt(&mut self, outlet: &Outlet, work: Outputs, isolates: bool) -> Result<Wait, HubError> {
        let Sorted { deliver, aside, verdicts, blocked } =
            self.parking.sort(work.outputs, |output| outlet.screen(output));
        let (mut lanes, unsent) = self.lanes(outlet, deliver);
        let is_retry = self.streak.failed_ms.is_some();
        let long_call = if is_retry && !self.search.is_empty() { outlet.long_call() } else { None };
        let call_timeout = outlet.call_timeout().filter(|_| isolates && long_call.is_none());
        let (outbox, parking) = (self.outbox.clone(), self.parking.clone());
        let attempt = Attempt::new(self.term, outlet, &outbox.gate, &parking, isolates, call_timeout);
        let stored = if outlet.limits.lanes > 1 && !is_retry {
            // A destination with lanes has no position that could pass an output before it is parked.
            tokio::join!(biased; parking.store(&aside, &verdicts), attempt.deliver(&mut lanes)).0
        } else {
            parking.store(&aside, &verdicts).await?;
            tokio::select! {
                biased;
                () = attempt.deliver(&mut lanes) => {}
                Some(Ok(witness)) = self.search.join_next() => self.found(&witness),
            }
            Ok(())
        };
        drop(long_call);

        let mut without_room =
            blocked.first().filter(|_| lanes.is_empty()).map(|output| sender_of(output).into_owned());
        if lanes.iter().any(|lane| lane.finished > 0) || (lanes.is_empty() && blocked.is_empty()) {
            self.recovered();
        }
        let finished = if stored.is_ok() { aside.len() } else { 0 };
        lanes.extend([unsent, Lane { finished, ..Lane::new(aside) }, Lane::new(blocked)]);
        let is_complete = self.settle(&lanes, work.next);
        stored?;
        let mut first_failure = None;
        for Lane { outputs, finished, stop } in lanes {
            let (Some(stop), Some(output)) = (stop, outputs.get(finished)) else { continue };
            match stop {
                Stop::Failed(failure) => {
                    if self.set_aside(output, &failure).await? {
                        continue;
                    }
                    self.streak.stuck.insert(Position::before(output), sender_of(output).into_owned());
                    first_failure = first_failure.or(Some(failure));
                }
                Stop::Full => without_room = Some(sender_of(output).into_owned()),
                Stop::Held => self.recovered(),
                Stop::Hub(error) => return Err(error),
            }
        }
        Ok(match (first_failure, without_room) {
            (Some(failure), _) => self.failed(self.next, outlet, &failure, isolates).await,
            (None, Some(sender)) => self.blocked(self.next, sender),
            (None, None) if is_complete && work.lag == 0 && !outlet.limits.linger.is_zero() => {
                Wait::Time(outlet.limits.linger)
            }
            (None, None) => Wait::Nothing,
        })
    }

    /// Moves to the first unfinished output, and returns whether all outputs are finished.
    fn settle(&mut self, lanes: &[Lane], end: Offset) -> bool {
        let pending = lanes.iter().filter_map(|lane| lane.outputs.get(lane.finished));
        let first_pending = pending.map(|output| output.message.offset).min();
        let next = first_pending
            .filter(|_| !mutant("a route's checkpoint passes an undelivered message"))
            .unwrap_or(end);
        let finished = lanes.iter().flat_map(|lane| &lane.outputs[..lane.finished]);
        self.finished.extend(finished.map(Position::before).filter(|position| position.offset >= next.0));
        self.move_to(next);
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
        self.parking.park(output, &reason, WhenFull::Store).await?;
        self.finished.insert(Position::before(output));
        self.has_delivered = true;
        self.recovered();
        self.outbox.gate.open();
        Ok(())
    }

    /// Parks an output for later retries if it has caused a server error and was overtaken.
    async fn set_aside(&mut self, output: &Output, failure: &Failure) -> Result<bool, HubError> {
        let position = Position::before(output);
        let is_overtaken = failure.is_suspect() && position < self.overtaken_until;
        if !is_overtaken || !self.parking.set_aside(output, failure).await? {
            return Ok(false);
        }
        self.finished.insert(position);
        self.has_delivered = true;
        Ok(true)
    }

    pub(crate) fn recovered(&mut self) {
        self.end_search();
        self.streak = Streak::NONE;
        self.progress.recovered();
    }

    /// Starts a search for a witness, unless a search is running.
    fn start_search(&mut self, from: Offset, failing: BTreeSet<String>, delay: Duration) {
        if self.search.is_empty() {
            let (owner, parking, finished) =
                (self.owner.clone(), self.parking.clone(), self.finished.clone());
            let wakeups = self.outbox.wakeups.subscribe();
            self.search.spawn(async move {
                sleep(delay).await;
                Search { owner, parking, from, finished, failing, wakeups }.run().await
            });
        }
    }

    /// Cancels the search for a witness. The next failure starts another search.
    pub(crate) fn end_search(&mut self) {
        if let Some(Ok(witness)) = self.search.try_join_next() {
            self.found(&witness);
        }
        if !self.search.is_empty() {
            self.search = JoinSet::new();
        }
    }

    fn found(&mut self, witness: &Witness) {
        if witness.is_delivered {
            self.finished.insert(witness.position);
        }
        self.proven_until = witness.position.offset;
        self.streak.has_witness = !self.streak.stuck.is_empty();
    }

    /// Holds the senders of the stuck outputs. Returns false if the destination doesn't release them.
    async fn hold_stuck(&mut self, outlet: &Outlet) -> bool {
        for (position, sender) in &self.streak.stuck {
            let _permit = outlet.admit().await;
            if outlet.destination.release(self.partition, self.term, *position).await.is_err() {
                return false;
            }
            self.parking.hold(sender, *position);
        }
        self.recovered();
        self.outbox.gate.open();
        true
    }

    /// A sender's quota is full. A witness allows dropping its messages.
    fn blocked(&mut self, next: Offset, sender: String) -> Wait {
        self.streak = Streak::NONE;
        self.progress.recovered();
        self.progress.report.lock().is_blocked = true;
        self.start_search(next, BTreeSet::from([sender]), BLOCKED_SEARCH_DELAY);
        Wait::Room
    }

    async fn failed(&mut self, next: Offset, outlet: &Outlet, failure: &Failure, isolates: bool) -> Wait {
        self.progress.failed(failure);
        let previous_ms = self.streak.failed_ms.replace(self.outbox.devices.now_ms());
        if isolates {
            let totals = &self.outbox.progress;
            let is_before_witness = self.streak.stuck.keys().all(|stuck| stuck.offset < self.proven_until);
            let others_succeed = previous_ms.is_some_and(|previous_ms| totals.accepted_ms() > previous_ms)
                || (is_before_witness && totals.recently_accepted_ms().is_some());
            if others_succeed && self.hold_stuck(outlet).await {
                return Wait::Nothing;
            }
            let failing = self.streak.stuck.values().cloned().collect();
            self.start_search(next, failing, Duration::ZERO);
        }
        if !outlet.limits.is_ordered && self.streak.probes.count(failure) {
            let probes = &mut self.streak.probes;
            let delivered = tokio::select! {
                biased;
                delivered = probes.run(&*self.owner, &self.parking, outlet, next, &self.finished) => delivered,
                Some(Ok(witness)) = self.search.join_next() => {
                    self.found(&witness);
                    return Wait::Nothing;
                }
            };
            if let Some(position) = delivered {
                self.finished.insert(position);
                self.overtaken_until = self.overtaken_until.max(position);
                self.recovered();
                self.outbox.gate.open();
                return Wait::Nothing;
            }
        }
        let pause = gate::pause(&mut self.streak.retry, failure.retry_after());
        // Other partitions keep opening the gate if only this partition fails. It then needs pauses of its own.
        if self.outbox.gate.close(failure.retry_after()) { Wait::Time(pause) } else { Wait::Nothing }
    }
}

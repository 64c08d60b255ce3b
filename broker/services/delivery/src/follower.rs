//! Follows one partition for one endpoint, on the partition's leader.
//!
//! Each step reads a page, selects its outputs, makes one attempt to deliver them, and moves the cursor to the first output that
//! is neither delivered nor parked. The follower drops its records before it waits, and reads them again afterwards. It drives a
//! `Cursor` itself, because it also waits for its endpoint, for memory and for operators.
//!
//! After a failure, it repeats one failed output while it searches for a witness. If the destination accepts another message,
//! the senders that have failed are held: their outputs go into their own queues, and the follower continues.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::{Hub, HubError};
use fleetline_routes::{Output, Position};
use fleetline_runtime::cursor::{Checkpoint, Cursor, Start};
use fleetline_runtime::page::Page;
use fleetline_types::{Backoff, Feature, Offset, PartitionId, Term, mutant};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::active::{ActiveEndpoint, Pipeline, Plan, Target};
use crate::attempt::{Attempt, Lane, Stop};
use crate::destination::OwnFollower;
use crate::failure::Failure;
use crate::gate::{self, Pass};
use crate::history::reader::Reader;
use crate::outlet::Outlet;
use crate::owner::Owner;
use crate::parked::{Parking, Sorted, WhenFull, sender_of};
use crate::partitions::group_name;
use crate::probes::Probes;
use crate::progress::PartitionProgress;
use crate::resend::Resender;
use crate::route_owner::RouteOwner;
use crate::selection::{SELECTION_OUTPUTS_MAX, Selector};
use crate::source::Source;
use crate::witness::{Search, Witness};

const READ_BYTES: u64 = 1 << 20;
/// How often the checkpoint is saved while messages are delivered.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often it is saved while no record matches.
const IDLE_SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// The longest time that a read waits for records.
const IDLE_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a follower that waits for its start time reads the hub's clock, which can jump.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The pauses after errors of the hub itself.
const HUB_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// After this many attempts to load the checkpoint, the endpoint counts as failing. A change of leader causes fewer.
const FAILED_STARTS_MAX: u32 = 8;
/// The fewest outputs that a step selects, if the page has them.
const SELECTION_OUTPUTS_MIN: usize = 256;
/// While a quota is full: how often the follower tries again, and the pause before each search for a witness.
const BLOCKED_PAUSE: Duration = Duration::from_secs(10);
const BLOCKED_SEARCH_DELAY: Duration = Duration::from_millis(100);

/// Follows a partition and resends its parked messages, until it is cancelled.
pub(crate) async fn run(
    endpoint: Arc<ActiveEndpoint>,
    partition: PartitionId,
    reader: Arc<Reader>,
    term: Term,
) {
    let devices = endpoint.cluster.devices();
    let progress = endpoint.progress.add_partition(partition, term);
    let parking = Parking::new(devices.clone(), progress.clone());
    let owner: Arc<dyn Owner> =
        Arc::new(RouteOwner { endpoint: endpoint.clone(), partition, reader: reader.clone(), term });
    let resending = Resender::new(owner.clone(), parking.clone()).run(endpoint.wakeups.subscribe());
    let follower = Follower {
        hub: endpoint.cluster.hub(),
        wakeups: endpoint.wakeups.subscribe(),
        endpoint,
        devices,
        partition,
        reader,
        term,
        progress,
        parking,
        owner,
        finished: BTreeSet::new(),
        counted: Offset(0),
        outputs_max: SELECTION_OUTPUTS_MAX,
        has_delivered: false,
        pass: None,
        unconfirmed_plan: None,
        streak: Streak::NONE,
        search: JoinSet::new(),
        proven_until: 0,
        overtaken_until: Position::default(),
    };
    tokio::join!(biased; follower.run(), resending);
}

/// The failures since the follower last made progress.
struct Streak {
    /// The time of the latest failure.
    failed_ms: Option<u64>,
    /// The outputs that have failed alone, with their senders.
    stuck: BTreeMap<Position, String>,
    /// Whether a witness was found after that failure.
    has_witness: bool,
    backoff: Backoff,
    probes: Probes,
}

impl Streak {
    const NONE: Streak = Streak {
        failed_ms: None,
        stuck: BTreeMap::new(),
        has_witness: false,
        backoff: gate::BACKOFF,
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

/// The outputs of one step.
struct Work {
    outputs: Vec<Output>,
    /// The first record that wasn't evaluated.
    next: Offset,
    /// The number of records from `next` on.
    lag: u64,
    /// The bytes that the outputs keep in memory.
    memory: usize,
}

/// The event that a follower waits for after a step.
enum Wait {
    Nothing,
    Time(Duration),
    /// A pass of the gate, for this many bytes.
    Pass(usize),
    /// Room in a quota.
    Room,
}

struct Follower {
    endpoint: Arc<ActiveEndpoint>,
    hub: Arc<dyn Hub>,
    devices: Arc<dyn DeviceHub>,
    partition: PartitionId,
    reader: Arc<Reader>,
    term: Term,
    progress: Arc<PartitionProgress>,
    parking: Arc<Parking>,
    owner: Arc<dyn Owner>,
    wakeups: watch::Receiver<()>,
    /// The outputs at or after the cursor that are delivered or parked, because lanes advance at different speeds.
    finished: BTreeSet<Position>,
    /// The records before this offset are in the counts of the routes.
    counted: Offset,
    /// Follows the endpoint's speed, so that a step doesn't evaluate much more than it can deliver.
    outputs_max: usize,
    /// Whether something was delivered since the checkpoint was saved.
    has_delivered: bool,
    /// The pass that the follower has waited for.
    pass: Option<Pass>,
    /// The plan for the records from the cursor's save limit on.
    unconfirmed_plan: Option<Arc<Plan>>,
    streak: Streak,
    /// At most one search. While it runs, the follower sends only a stuck output.
    search: JoinSet<Witness>,
    /// The offset of the latest witness. It also counts for the failures before it, so a run of them needs only one search.
    proven_until: u64,
    /// The latest output that has overtaken failing outputs. Earlier outputs are set aside at their next server error.
    overtaken_until: Position,
}

impl Follower {
    async fn run(mut self) {
        let mut cursor = None;
        let mut backoff = HUB_BACKOFF;
        let mut failed_starts = 0;
        loop {
            let wait = match self.advance(&mut cursor).await {
                Ok(wait) => {
                    backoff.reset();
                    failed_starts = 0;
                    wait
                }
                Err(error) => {
                    if matches!(error, HubError::Fenced { .. } | HubError::NotFound(_)) {
                        cursor = None;
                    }
                    let (endpoint, partition) = (&*self.endpoint.name, self.partition.0);
                    failed_starts =
                        if cursor.is_none() { FAILED_STARTS_MAX.min(failed_starts + 1) } else { 0 };
                    if failed_starts == FAILED_STARTS_MAX {
                        let reason =
                            format!("the checkpoint in partition {partition} can't be loaded: {error}");
                        self.progress.failed(&Failure::endpoint(reason));
                    }
                    tracing::debug!(endpoint, partition, %error, "following failed, and will be retried");
                    Wait::Time(backoff.pause())
                }
            };
            self.wait(wait).await;
        }
    }

    async fn wait(&mut self, wait: Wait) {
        if matches!(wait, Wait::Nothing) {
            // Reading and delivering don't have to suspend the task.
            return tokio::task::yield_now().await;
        }
        let (endpoint, parking) = (self.endpoint.clone(), self.parking.clone());
        let is_failing = self.streak.failed_ms.is_some();
        let end = async move {
            match wait {
                Wait::Pass(bytes) if is_failing => return Some(endpoint.gate.pass(bytes).await),
                Wait::Pass(bytes) => return Some(endpoint.gate.bypass(bytes).await),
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
            _ = self.wakeups.changed() => self.end_search(),
            Some(Ok(witness)) = self.search.join_next() => self.found(&witness),
            pass = end => self.pass = pass,
        }
    }

    fn group(&self) -> String {
        group_name(&self.endpoint.name, self.endpoint.generation)
    }

    fn checkpoint(&self) -> Checkpoint {
        Checkpoint::new(&*self.endpoint.cluster, &self.group(), self.partition, self.term)
    }

    async fn open_cursor(&self) -> Result<Cursor<Checkpoint>, HubError> {
        let cluster = &*self.endpoint.cluster;
        let is_new = self.hub.checkpoint_read(self.partition, &self.group()).await?.next.is_none();
        // A node that was down or frozen may lack a new route, and would pass that route's messages. While the control group
        // is unavailable, deliveries continue with the known routes.
        let refreshed = cluster.refresh_settings().await;
        if is_new {
            // The checkpoint may have been deleted with a generation whose end this node hasn't learned yet.
            refreshed?;
            if !self.endpoint.is_current() {
                return Err(HubError::NotFound(format!("the consumer group {}", self.group())));
            }
            self.wait_for_start().await;
        }
        Cursor::open(cluster, self.checkpoint(), self.endpoint.start).await
    }

    /// A time in the future would resolve to the end of the log, so the endpoint would get the messages before that time.
    async fn wait_for_start(&self) {
        let Start::At(start) = self.endpoint.start else { return };
        while let left_ms @ 1.. = start.0.saturating_sub(self.devices.now_ms()) {
            sleep(Duration::from_millis(left_ms).min(CLOCK_CHECK_INTERVAL)).await;
        }
    }

    /// Loads and saves the cursor as needed, and does one step.
    async fn advance(&mut self, slot: &mut Option<Cursor<Checkpoint>>) -> Result<Wait, HubError> {
        let pass = self.pass.take();
        let cursor = match slot.take() {
            Some(cursor) => cursor,
            None => {
                let cursor = self.open_cursor().await?;
                self.parking.load().await?;
                self.progress.recovered();
                cursor
            }
        };
        let cursor = slot.insert(cursor);
        self.progress.advanced(cursor.next);
        self.save_if_due(cursor).await?;
        let Some(plan) = self.endpoint.usable_plan() else {
            drop(pass);
            // A paused endpoint isn't failing, and its wait can be long.
            if self.endpoint.is_paused() {
                self.progress.recovered();
            }
            self.save(cursor).await?;
            self.endpoint.ready().await;
            return Ok(Wait::Nothing);
        };
        if let Some((follower, source)) = self.own_follower(&plan) {
            drop(pass);
            self.save(cursor).await?;
            *slot = None;
            tokio::select! {
                biased;
                () = self.endpoint.replaced(&plan) => {}
                () = follower.follow(source, self.checkpoint()) => sleep(SAVE_INTERVAL).await,
            }
            return Ok(Wait::Nothing);
        }
        self.step(cursor, pass).await
    }

    async fn save_if_due(&mut self, cursor: &mut Cursor<Checkpoint>) -> Result<(), HubError> {
        if cursor.is_due(if self.has_delivered { SAVE_INTERVAL } else { IDLE_SAVE_INTERVAL }) {
            self.save(cursor).await?;
        }
        Ok(())
    }

    async fn save(&mut self, cursor: &mut Cursor<Checkpoint>) -> Result<(), HubError> {
        if !cursor.is_saved() {
            cursor.save().await?;
        }
        self.has_delivered = false;
        Ok(())
    }

    /// The endpoint's own follower, if it has such a follower and a route reads this partition.
    fn own_follower(&self, plan: &Arc<Plan>) -> Option<(Arc<dyn OwnFollower>, Source)> {
        let pipeline = plan.pipeline.as_ref().ok().filter(|pipeline| pipeline.reads(&self.reader))?;
        let Target::Own(follower) = &pipeline.target else { return None };
        let (endpoint, planned) = (self.endpoint.clone(), plan.clone());
        let source = Source {
            reader: self.reader.clone(),
            rules: pipeline.rules.clone(),
            is_current: Arc::new(move || Arc::ptr_eq(&planned, &endpoint.plan())),
            start: self.endpoint.start,
            parking: self.parking.clone(),
            progress: self.progress.clone(),
        };
        Some((follower.clone(), source))
    }

    /// Reads one page, and delivers what it can.
    async fn step(&mut self, cursor: &mut Cursor<Checkpoint>, pass: Option<Pass>) -> Result<Wait, HubError> {
        let timeout =
            if self.has_delivered && !cursor.is_saved() { SAVE_INTERVAL } else { IDLE_READ_TIMEOUT };
        let page = Page::read(&*self.hub, self.partition, cursor.next, READ_BYTES, timeout).await?;
        // The setting may have changed during the read.
        let is_confirmed = self.reader.confirm(&page).await?;
        let Some(plan) = self.endpoint.usable_plan() else { return Ok(Wait::Nothing) };
        let previous = std::mem::replace(&mut self.unconfirmed_plan, (!is_confirmed).then(|| plan.clone()));
        if let Some(limit) = cursor.save_limit()
            && previous.is_some_and(|previous| !Arc::ptr_eq(&previous, &plan))
        {
            // This node may have learned of a route late, and passed its messages.
            self.finished.clear();
            self.move_cursor(cursor, limit);
            return Ok(Wait::Nothing);
        }
        let limit = cursor.save_limit().unwrap_or(cursor.next);
        cursor.set_save_limit((!is_confirmed).then_some(limit));
        let Some(pipeline) = plan.pipeline.as_ref().ok().filter(|pipeline| pipeline.reads(&self.reader))
        else {
            self.move_cursor(cursor, page.next);
            self.recovered();
            return Ok(Wait::Nothing);
        };
        let Target::Batches(outlet) = &pipeline.target else { return Ok(Wait::Nothing) };
        if page.skipped > 0 {
            self.progress.lost(page.skipped);
            self.move_cursor(cursor, page.first);
            // The next leader would count these records again.
            self.save(cursor).await?;
        }
        let isolates =
            !outlet.limits.is_ordered && self.devices.feature_level() >= Feature::WaitingSenders.level();
        if isolates && outlet.limits.stores_positions {
            self.parking.claim(self.term).await?;
        }
        if std::mem::take(&mut self.streak.has_witness) && isolates {
            self.hold_stuck(outlet).await;
        }
        let work = self.select(pipeline, page).await?;
        let Some(first) = work.outputs.first() else {
            self.move_cursor(cursor, work.next);
            self.recovered();
            return Ok(Wait::Nothing);
        };
        self.move_cursor(cursor, first.message.offset);
        if self.progress.wants_skip() {
            self.skip(&work.outputs[self.streak.first_stuck(&work.outputs).unwrap_or(0)]).await?;
            return Ok(Wait::Nothing);
        }
        let pass = match pass {
            None if self.streak.failed_ms.is_some() => self.endpoint.gate.try_pass(work.memory),
            None => self.endpoint.gate.try_bypass(work.memory),
            waited_for => waited_for,
        };
        let Some(_pass) = pass else {
            // The wait can be long, so what was delivered before it is saved now.
            if self.has_delivered {
                self.save(cursor).await?;
            }
            return Ok(Wait::Pass(work.memory));
        };
        self.attempt(cursor, outlet, work, isolates).await
    }

    /// The pending outputs of a page.
    async fn select(&mut self, pipeline: &Pipeline, page: Page) -> Result<Work, HubError> {
        let selector = Selector {
            outputs_max: self.outputs_max + self.finished.len(),
            count_from: self.counted,
            ..Selector::of(&self.reader, &pipeline.rules)
        };
        let mut selection = selector.select(&page, page.first).await?;
        self.progress.count(&selection);
        self.counted = self.counted.max(selection.next);
        self.remove_finished(&mut selection.outputs);
        let page_bytes: usize = page.batches.iter().map(|stored| stored.batch.len()).sum();
        Ok(Work {
            next: selection.next,
            lag: page.lag + (page.next.0 - selection.next.0),
            memory: page_bytes + selection.bytes + selection.outputs.len() * size_of::<Output>(),
            outputs: selection.outputs,
        })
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
    async fn attempt(
        &mut self,
        cursor: &mut Cursor<Checkpoint>,
        outlet: &Outlet,
        work: Work,
        isolates: bool,
    ) -> Result<Wait, HubError> {
        let Sorted { deliver, aside, verdicts, blocked } =
            self.parking.sort(work.outputs, |output| outlet.screen(output));
        let (mut lanes, unsent) = self.lanes(outlet, deliver);
        let is_retry = self.streak.failed_ms.is_some();
        let call_timeout = outlet.call_timeout().filter(|_| isolates && !is_retry);
        let (endpoint, parking) = (self.endpoint.clone(), self.parking.clone());
        let attempt = Attempt::new(self.term, outlet, &endpoint.gate, &parking, isolates, call_timeout);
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

        let mut without_room =
            blocked.first().filter(|_| lanes.is_empty()).map(|output| sender_of(output).into_owned());
        if lanes.iter().any(|lane| lane.finished > 0) || (lanes.is_empty() && blocked.is_empty()) {
            self.recovered();
        }
        let finished = if stored.is_ok() { aside.len() } else { 0 };
        lanes.extend([unsent, Lane { finished, ..Lane::new(aside) }, Lane::new(blocked)]);
        let is_complete = self.settle(cursor, &lanes, work.next);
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
            (Some(failure), _) => self.failed(cursor.next, outlet, &failure, isolates).await,
            (None, Some(sender)) => self.blocked(cursor.next, sender),
            (None, None) if is_complete && work.lag == 0 && !outlet.limits.linger.is_zero() => {
                Wait::Time(outlet.limits.linger)
            }
            (None, None) => Wait::Nothing,
        })
    }

    /// Moves the cursor to the first unfinished output, and returns whether all outputs are finished.
    fn settle(&mut self, cursor: &mut Cursor<Checkpoint>, lanes: &[Lane], end: Offset) -> bool {
        let pending = lanes.iter().filter_map(|lane| lane.outputs.get(lane.finished));
        let first_pending = pending.map(|output| output.message.offset).min();
        let next = first_pending
            .filter(|_| !mutant("a route's checkpoint passes an undelivered message"))
            .unwrap_or(end);
        let finished = lanes.iter().flat_map(|lane| &lane.outputs[..lane.finished]);
        self.finished.extend(finished.map(Position::before).filter(|position| position.offset >= next.0));
        self.move_cursor(cursor, next);
        let count: usize = lanes.iter().map(|lane| lane.finished).sum();
        self.has_delivered |= count > 0;
        let wanted = if first_pending.is_some() { count } else { self.outputs_max };
        self.outputs_max = (wanted * 2).clamp(SELECTION_OUTPUTS_MIN, SELECTION_OUTPUTS_MAX);
        first_pending.is_none()
    }

    fn move_cursor(&mut self, cursor: &mut Cursor<Checkpoint>, next: Offset) {
        cursor.next = next;
        self.finished = self.finished.split_off(&Position::at(next.0));
        self.progress.advanced(next);
        self.parking.pass(cursor.save_limit().map_or(next, |limit| limit.min(next)));
    }

    /// Makes an output a dead letter, because an operator has asked for that.
    async fn skip(&mut self, output: &Output) -> Result<(), HubError> {
        let outage = self.progress.report.lock().outage.clone().unwrap_or_default();
        let reason = format!("skipped by an operator after this error: {}", outage.reason);
        self.parking.park(output, &reason, WhenFull::Store).await?;
        self.finished.insert(Position::before(output));
        self.has_delivered = true;
        self.recovered();
        self.endpoint.gate.open();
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

    fn recovered(&mut self) {
        self.end_search();
        self.streak = Streak::NONE;
        self.progress.recovered();
    }

    /// Starts a search for a witness, unless a search is running.
    fn start_search(&mut self, from: Offset, failing: BTreeSet<String>, delay: Duration) {
        if self.search.is_empty() {
            let (owner, parking, finished) =
                (self.owner.clone(), self.parking.clone(), self.finished.clone());
            self.search.spawn(async move {
                sleep(delay).await;
                Search { owner, parking, from, finished, failing }.run().await
            });
        }
    }

    fn end_search(&mut self) {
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
            if outlet.destination.release(self.partition, self.term, *position).await.is_err() {
                return false;
            }
            self.parking.hold(sender, *position);
        }
        self.recovered();
        self.endpoint.gate.open();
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
        let previous_ms = self.streak.failed_ms.replace(self.devices.now_ms());
        if isolates {
            let totals = &self.endpoint.progress;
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
            let probing = self.streak.probes.run(&*self.owner, &self.parking, outlet, next, &self.finished);
            let delivered = probing.await;
            if let Some(position) = delivered {
                self.finished.insert(position);
                self.overtaken_until = self.overtaken_until.max(position);
                self.recovered();
                self.endpoint.gate.open();
                return Wait::Nothing;
            }
        }
        let pause = gate::pause(&mut self.streak.backoff, failure.retry_after());
        // Other partitions keep opening the gate if only this partition fails. It then needs pauses of its own.
        if self.endpoint.gate.close(failure.retry_after()) { Wait::Time(pause) } else { Wait::Nothing }
    }
}

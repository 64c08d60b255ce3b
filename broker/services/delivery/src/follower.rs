//! Follows one partition for one endpoint, on the partition's leader.
//!
//! Each step reads a page, selects its outputs, makes one attempt to deliver them, and moves the cursor to the first output that
//! is neither delivered nor parked. The follower drops its records before it waits, and reads them again afterwards. It drives a
//! `Cursor` itself, because it also waits for its endpoint, for memory and for operators.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::memory_pool::Purpose;
use fleetline_hub::stream::{Hub, HubError};
use fleetline_routes::{Output, Position};
use fleetline_runtime::cursor::{Checkpoint, Cursor, Start};
use fleetline_runtime::page::Page;
use fleetline_types::{Backoff, Offset, PartitionId, Term, mutant};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::active::{ActiveEndpoint, Pipeline, Plan, Target};
use crate::attempt::{Attempt, Lane, Stop};
use crate::destination::OwnFollower;
use crate::failure::Failure;
use crate::gate::{self, Pass};
use crate::history::reader::Reader;
use crate::outlet::Outlet;
use crate::parked::{Parking, Retry};
use crate::partitions::group_name;
use crate::progress::PartitionProgress;
use crate::resend::Resender;
use crate::selection::{SELECTION_OUTPUTS_MAX, Selector};
use crate::source::Source;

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
/// After this many server errors for the same message, later messages are tried.
const SUSPECT_FAILURES: u32 = 5;
/// How many further pages are searched for those later messages, and how much memory they may take.
const LOOK_AHEAD_PAGES: usize = 64;
const LOOK_AHEAD_BYTES: usize = 8 << 20;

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
    let resender = Resender {
        endpoint: endpoint.clone(),
        partition,
        origin: reader.origin.clone(),
        parking: parking.clone(),
    };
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
        finished: BTreeSet::new(),
        counted: Offset(0),
        outputs_max: SELECTION_OUTPUTS_MAX,
        has_delivered: false,
        pass: None,
        unconfirmed_plan: None,
        streak: Streak::NONE,
    };
    tokio::join!(biased; follower.run(), resender.run());
}

/// The failures of the oldest pending output.
struct Streak {
    /// The consecutive failures that may be this output's fault.
    suspect_failures: u32,
    /// How many later outputs have failed too.
    tried: usize,
    backoff: Backoff,
}

impl Streak {
    const NONE: Streak = Streak { suspect_failures: 0, tried: 0, backoff: gate::BACKOFF };
}

/// The outputs of one step.
#[derive(Default)]
struct Work {
    outputs: Vec<Output>,
    /// The first record that wasn't evaluated.
    next: Offset,
    /// The number of records from `next` on.
    lag: u64,
    /// The bytes that the outputs keep in memory.
    memory: usize,
    /// The deleted or lost records that the search for later outputs has passed.
    gaps: Vec<Range<Offset>>,
}

/// What a follower waits for after a step.
enum Wait {
    Nothing,
    Time(Duration),
    /// A pass of the gate, for this many bytes.
    Pass(usize),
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
            match wait {
                // Reading and delivering don't have to suspend the task.
                Wait::Nothing => tokio::task::yield_now().await,
                Wait::Time(time) => tokio::select! {
                    biased;
                    _ = self.wakeups.changed() => {}
                    () = sleep(time) => {}
                },
                Wait::Pass(bytes) => tokio::select! {
                    biased;
                    _ = self.wakeups.changed() => {}
                    pass = self.endpoint.gate.pass(bytes) => self.pass = Some(pass),
                },
            }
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
        let mut work = Work::default();
        self.select(pipeline, page, &mut work).await?;
        let Some(first) = work.outputs.first() else {
            self.move_cursor(cursor, work.next);
            self.recovered();
            return Ok(Wait::Nothing);
        };
        self.move_cursor(cursor, first.message.offset);
        if self.progress.wants_skip() {
            self.skip(first).await?;
            return Ok(Wait::Nothing);
        }
        let Some(pass) = pass.or_else(|| self.endpoint.gate.try_pass(work.memory)) else {
            // The wait can be long, so what was delivered before it is saved now.
            if self.has_delivered {
                self.save(cursor).await?;
            }
            return Ok(Wait::Pass(work.memory));
        };
        self.attempt(cursor, pipeline, outlet, work, pass.is_probe()).await
    }

    /// Adds the pending outputs of a page to the work.
    async fn select(&mut self, pipeline: &Pipeline, page: Page, work: &mut Work) -> Result<(), HubError> {
        let selector = Selector {
            outputs_max: self.outputs_max + self.finished.len(),
            count_from: self.counted,
            ..Selector::of(&self.reader, &pipeline.rules)
        };
        let mut selection = selector.select(&page, page.first).await?;
        self.progress.count(&selection);
        self.counted = self.counted.max(selection.next);
        work.next = selection.next;
        work.lag = page.lag + (page.next.0 - selection.next.0);
        if !self.finished.is_empty() {
            selection.outputs.retain(|output| !self.finished.contains(&Position::before(output)));
        }
        if !selection.outputs.is_empty() {
            let page_bytes: usize = page.batches.iter().map(|stored| stored.batch.len()).sum();
            work.memory += page_bytes + selection.bytes + selection.outputs.len() * size_of::<Output>();
            work.outputs.append(&mut selection.outputs);
        }
        Ok(())
    }

    /// With a route that rarely matches, the page of a failing message has no later message that could be tried.
    async fn look_ahead(&mut self, pipeline: &Pipeline, work: &mut Work) -> Result<(), HubError> {
        let bytes_max =
            LOOK_AHEAD_BYTES.min(self.devices.memory_pool().account(Purpose::PartitionCache).limit());
        for _ in 0..LOOK_AHEAD_PAGES {
            if work.outputs.len() > self.streak.tried + 2 || work.lag == 0 || work.memory >= bytes_max {
                break;
            }
            let page = Page::read(&*self.hub, self.partition, work.next, READ_BYTES, Duration::ZERO).await?;
            if page.skipped > 0 {
                work.gaps.push(work.next..page.first);
            }
            self.select(pipeline, page, work).await?;
        }
        Ok(())
    }

    async fn attempt(
        &mut self,
        cursor: &mut Cursor<Checkpoint>,
        pipeline: &Pipeline,
        outlet: &Outlet,
        mut work: Work,
        is_probe: bool,
    ) -> Result<Wait, HubError> {
        let isolates = self.streak.suspect_failures >= SUSPECT_FAILURES && !outlet.limits.is_ordered;
        if isolates {
            self.look_ahead(pipeline, &mut work).await?;
        }
        let mut unsent = Lane::default();
        if is_probe && !isolates {
            unsent.outputs = work.outputs.split_off(outlet.batch_len(&work.outputs));
        }
        let mut lanes = Lane::split(work.outputs, if isolates || is_probe { 1 } else { outlet.limits.lanes });
        let attempt = Attempt::new(self.partition, outlet, &self.endpoint.gate, &self.parking, is_probe);
        let outcome = if isolates {
            attempt.isolate(&mut lanes[0], &mut self.streak.tried).await
        } else {
            attempt.deliver(&mut lanes).await
        };
        if lanes[0].finished > 0 {
            self.recovered();
        }
        lanes.push(unsent);
        let is_complete = self.settle(cursor, &lanes, work.next);
        // A later step counts the gaps that the cursor hasn't passed.
        for gap in work.gaps.iter().filter(|gap| gap.end <= cursor.next) {
            self.progress.lost(gap.end.0 - gap.start.0);
        }
        match outcome {
            Ok(()) if is_complete && work.lag == 0 && !outlet.limits.linger.is_zero() => {
                Ok(Wait::Time(outlet.limits.linger))
            }
            Ok(()) => Ok(Wait::Nothing),
            Err(Stop::Failed(failure)) => Ok(self.failed(&failure)),
            Err(Stop::Hub(error)) => Err(error),
        }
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
    }

    /// Makes an output a dead letter, because an operator has asked for that.
    async fn skip(&mut self, output: &Output) -> Result<(), HubError> {
        let outage = self.progress.report.lock().outage.clone().unwrap_or_default();
        let reason = format!("skipped by an operator after this error: {}", outage.reason);
        self.parking.park(output, &reason, Retry::Never).await?;
        self.finished.insert(Position::before(output));
        self.has_delivered = true;
        self.recovered();
        self.endpoint.gate.open();
        Ok(())
    }

    fn recovered(&mut self) {
        self.streak = Streak::NONE;
        self.progress.recovered();
    }

    fn failed(&mut self, failure: &Failure) -> Wait {
        self.progress.failed(failure);
        let streak = &mut self.streak;
        streak.suspect_failures = if matches!(failure, Failure::Suspect(_)) {
            streak.suspect_failures.saturating_add(1)
        } else {
            0
        };
        let pause = gate::pause(&mut streak.backoff, failure.retry_after());
        // Other partitions keep opening the gate if only this partition fails. It then needs pauses of its own.
        if self.endpoint.gate.close(failure.retry_after()) { Wait::Time(pause) } else { Wait::Nothing }
    }
}

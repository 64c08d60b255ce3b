//! Follows one partition for one endpoint, on the partition's leader.
//!
//! While it has nothing to deliver, the follower rests: the [`SharedReader`] reads for it, and wakes it with its next outputs. While
//! it is behind or failing, each step reads a page and selects its outputs. The [`Courier`] gets the outputs, and says where the cursor
//! goes. The follower drops its records before it waits, and reads them again afterwards.
//!
//! A node has thousands of followers, so everything but their rest is in a boxed future. Until its first output, a follower has
//! no courier (`start`).
//!
//! From its first delivery on, the follower counts as an open call. When calls are paused, it stores its progress and waits.

mod start;

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::periodic;
use fleetline_hub::stream::{Hub, HubError};
use fleetline_runtime::cursor::{Checkpoint, Cursor};
use fleetline_runtime::open_calls::{CallGate, OpenCall};
use fleetline_runtime::page::Page;
use fleetline_runtime::retry::Retry;
use fleetline_types::{Offset, PartitionId};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::start::Pair;
use crate::active_endpoint::{ActiveEndpoint, Pipeline, Plan, Target};
use crate::courier::{Courier, Turn, Wait};
use crate::destination::OwnFollower;
use crate::failure::Failure;
use crate::outputs::Outputs;
use crate::progress::PartitionProgress;
use crate::route_matching::Selector;
use crate::route_owner::RouteOwner;
use crate::route_versions::reader::Reader;
use crate::shared_reader::{
    Dismissal, IDLE_READ_TIMEOUT, Member, Membership, Place, READ_BYTES, Receiver, SharedReader,
};
use crate::source::Source;

/// How often the checkpoint is saved while many messages are delivered.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often it is saved while no record matches.
const IDLE_SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// The pauses after errors of the hub itself.
const HUB_RETRY: Retry = Retry::backoff(Duration::from_millis(100), Duration::from_secs(10));
/// After this many attempts to load the checkpoint, the endpoint counts as failing. A change of leader causes fewer.
const FAILED_STARTS_MAX: u32 = 8;

/// Follows a partition and resends its parked messages, until it is cancelled.
pub(crate) fn run(endpoint: Arc<ActiveEndpoint>, shared: Arc<SharedReader>) -> BoxFuture<'static, ()> {
    let pair = Pair { reader: endpoint.reader(shared.history.clone()), endpoint, shared };
    async move {
        let mut cursor = None;
        let counted = pair.wait_for_work(&mut cursor).await;
        Box::pin(work(pair, &mut cursor, counted)).await;
    }
    .boxed()
}

/// Continues with a courier, and never returns.
async fn work(pair: Pair, cursor: &mut Option<Cursor<Checkpoint>>, counted: Offset) {
    let (partition, term) = (pair.shared.history.partition, pair.shared.history.term);
    let (endpoint, reader) = (pair.endpoint.clone(), pair.reader.clone());
    let owner = RouteOwner { endpoint: endpoint.clone(), partition, reader: reader.clone(), term };
    let gate = endpoint.cluster.open_calls().of_leader(partition, term);
    let courier = Courier::of_endpoint(
        endpoint.outbox.clone(),
        Arc::new(owner),
        partition,
        term,
        endpoint.generation,
        gate.clone(),
    );
    let resending = courier.resending();
    let mut wakeups = endpoint.outbox.wakeups.subscribe();
    let mut follower = Follower {
        hub: endpoint.cluster.hub(),
        pair,
        endpoint,
        partition,
        reader,
        progress: courier.parking.progress.clone(),
        courier,
        gate,
        open: None,
        counted,
        moved_at: Instant::now(),
        unconfirmed_plan: None,
        has_taken_over: false,
        is_loaded: false,
        may_rest: false,
    };
    tokio::join!(biased; follower.run(cursor, &mut wakeups), resending);
}

struct Follower {
    pair: Pair,
    endpoint: Arc<ActiveEndpoint>,
    hub: Arc<dyn Hub>,
    partition: PartitionId,
    reader: Arc<Reader>,
    progress: Arc<PartitionProgress>,
    courier: Courier,
    gate: CallGate,
    /// Set while the next leader might repeat a delivery.
    open: Option<OpenCall>,
    /// The records before this offset are in the counts of the routes.
    counted: Offset,
    /// When the cursor last moved.
    moved_at: Instant,
    /// The plan for the records from the cursor's save limit on.
    unconfirmed_plan: Option<Arc<Plan>>,
    /// Whether the next records are left to the shared reader.
    may_rest: bool,
    /// Whether the courier has what earlier leaders have left.
    is_loaded: bool,
    /// See [`Pair::take_over`].
    has_taken_over: bool,
}

impl Follower {
    async fn run(&mut self, cursor: &mut Option<Cursor<Checkpoint>>, wakeups: &mut watch::Receiver<()>) {
        let mut retry = HUB_RETRY;
        let mut failed_starts = 0;
        let mut turn = Turn::default();
        loop {
            turn = match self.advance(cursor, turn, wakeups).await {
                Ok(wait) => {
                    retry.reset();
                    failed_starts = 0;
                    Box::pin(self.gate.unless_paused(self.courier.wait(wait))).await.unwrap_or_default()
                }
                Err(error) => {
                    if matches!(error, HubError::Fenced { .. } | HubError::NotFound(_)) {
                        (*cursor, self.open, self.is_loaded) = (None, None, false);
                    }
                    let (endpoint, partition) = (&*self.endpoint.name, self.partition.0);
                    failed_starts = if self.is_loaded { 0 } else { FAILED_STARTS_MAX.min(failed_starts + 1) };
                    if failed_starts == FAILED_STARTS_MAX {
                        let reason =
                            format!("the checkpoint in partition {partition} can't be loaded: {error}");
                        self.progress.failed(&Failure::endpoint(reason));
                    }
                    tracing::debug!(endpoint, partition, %error, "following failed, and will be retried");
                    Box::pin(self.courier.wait(Wait::Time(retry.next_delay()))).await
                }
            };
        }
    }

    /// Loads what earlier leaders have left.
    async fn load(&mut self, checkpoint: Offset) -> Result<(), HubError> {
        if !self.has_taken_over {
            let has_lease = self.reader.devices.try_leased_settings().await.is_some();
            self.pair.take_over(has_lease).await?;
            self.has_taken_over = true;
        }
        self.courier.load().await?;
        self.courier.add_finished(self.pair.handover().load(checkpoint).await?);
        self.progress.recovered();
        // A step comes first, because the scheduler needs its claim.
        (self.is_loaded, self.may_rest) = (true, false);
        Ok(())
    }

    /// Loads and saves the cursor as needed, and then rests or does one step.
    async fn advance(
        &mut self,
        slot: &mut Option<Cursor<Checkpoint>>,
        turn: Turn,
        wakeups: &mut watch::Receiver<()>,
    ) -> Result<Wait, HubError> {
        if slot.is_none() {
            self.is_loaded = false;
            *slot = Some(Box::pin(self.pair.load_cursor(true)).await?);
            self.has_taken_over = true;
        }
        let Some(cursor) = slot.as_mut() else { return Ok(Wait::Nothing) };
        self.courier.move_to(cursor.next);
        if !self.is_loaded {
            Box::pin(self.load(cursor.next)).await?;
        }
        if self.gate.is_paused() {
            drop(turn);
            Box::pin(self.finish_calls(cursor)).await?;
            self.gate.resumed().await;
            return Ok(Wait::Nothing);
        }
        self.save_if_due(cursor).await?;
        let Some(plan) = self.endpoint.usable_plan() else {
            drop(turn);
            // A paused endpoint isn't failing, and its wait can be long.
            if self.endpoint.is_paused() {
                self.progress.recovered();
            }
            self.reader.windows.clear();
            Box::pin(self.store_progress(cursor)).await?;
            self.open = None;
            Box::pin(self.endpoint.ready()).await;
            return Ok(Wait::Nothing);
        };
        // A step goes back to the records that were evaluated with an outdated plan.
        let is_outdated = self.unconfirmed_plan.as_ref().is_some_and(|earlier| !Arc::ptr_eq(earlier, &plan));
        if std::mem::take(&mut self.may_rest) && !is_outdated {
            drop(turn);
            return self.rest(cursor, &plan, wakeups).await;
        }
        if let Some((follower, source)) = self.own_follower(&plan) {
            drop(turn);
            Box::pin(self.run_own(&*follower, source, cursor, &plan)).await?;
            *slot = None;
            return Ok(Wait::Nothing);
        }
        Box::pin(self.step(cursor, turn)).await
    }

    /// Leaves the reading to the shared reader, until there are outputs or something has changed.
    async fn rest(
        &mut self,
        cursor: &mut Cursor<Checkpoint>,
        plan: &Arc<Plan>,
        wakeups: &mut watch::Receiver<()>,
    ) -> Result<Wait, HubError> {
        let member = Member::new(
            self.endpoint.clone(),
            plan.clone(),
            self.reader.clone(),
            self.progress.clone(),
            Some(Receiver {
                parking: self.courier.parking.clone(),
                outputs_max: self.courier.wanted_outputs(),
            }),
            Place { next: cursor.next, save_limit: cursor.save_limit(), counted: self.counted },
        );
        let membership = self.pair.shared.join(member);
        let (gate, has_open_call) = (self.gate.clone(), self.open.is_some());
        let error = tokio::select! {
            biased;
            () = membership.dismissed() => None,
            _ = wakeups.changed() => None,
            () = gate.paused(), if has_open_call => None,
            error = self.keep_saved(cursor, &membership) => Some(error),
        };
        let (place, dismissal) = membership.leave();
        drop(membership);
        cursor.set_save_limit(place.save_limit);
        self.unconfirmed_plan = place.save_limit.map(|_| plan.clone());
        self.counted = place.counted;
        self.move_cursor(cursor, place.next);
        match (error, dismissal) {
            (Some(error), _) => return Err(error),
            (None, Dismissal::Left) => self.may_rest = self.courier.parked().is_empty(),
            (None, Dismissal::Alone) => {}
            (None, Dismissal::Matched(outputs)) => {
                return Box::pin(self.deliver(cursor, plan, outputs, None, Turn::default())).await;
            }
        }
        Ok(Wait::Nothing)
    }

    /// Saves the checkpoint while the shared reader moves it. Returns only after an error.
    async fn keep_saved(&mut self, cursor: &mut Cursor<Checkpoint>, membership: &Membership) -> HubError {
        let shared = self.pair.shared.clone();
        loop {
            self.save_in(cursor).map_or_else(|| periodic::tick(IDLE_SAVE_INTERVAL), sleep).await;
            let _turn = if self.courier.has_delivered { None } else { shared.chores.acquire().await.ok() };
            let place = membership.place();
            cursor.next = place.next;
            cursor.set_save_limit(place.save_limit);
            if let Err(error) = self.save(cursor).await {
                return error;
            }
        }
    }

    /// Runs the endpoint's own follower until the plan changes.
    async fn run_own(
        &mut self,
        follower: &dyn OwnFollower,
        source: Source,
        cursor: &mut Cursor<Checkpoint>,
        plan: &Arc<Plan>,
    ) -> Result<(), HubError> {
        self.store_progress(cursor).await?;
        self.courier.parking.pass(cursor.save_limit().map_or(cursor.next, |limit| limit.min(cursor.next)));
        (self.open, self.unconfirmed_plan) = (None, None);
        tokio::select! {
            biased;
            () = self.endpoint.replaced(plan) => {}
            () = follower.follow(source, self.pair.checkpoint()) => sleep(SAVE_INTERVAL).await,
        }
        Ok(())
    }

    /// Stores everything that was delivered, and lets a planned stop or transfer proceed.
    async fn finish_calls(&mut self, cursor: &mut Cursor<Checkpoint>) -> Result<(), HubError> {
        if self.open.is_none() {
            return Ok(());
        }
        // This comes first, because an overdue call may outlast the node's wait.
        self.store_progress(cursor).await?;
        let delivered = tokio::select! {
            biased;
            delivered = self.courier.scheduler.slow_calls.finish(..) => delivered,
            () = self.gate.resumed() => return Ok(()),
        };
        if !delivered.is_empty() {
            let mut finished = self.courier.finished();
            finished.extend(delivered);
            self.pair.handover().save(cursor.next, finished).await?;
        }
        self.open = None;
        Ok(())
    }

    /// Ends the search for a witness, and stores the checkpoint and the finished outputs after it.
    async fn store_progress(&mut self, cursor: &mut Cursor<Checkpoint>) -> Result<(), HubError> {
        self.courier.end_search();
        self.save(cursor).await?;
        self.pair.handover().save(cursor.next, self.courier.finished()).await
    }

    /// The time until the checkpoint is saved, if it has passed a delivery.
    fn save_in(&self, cursor: &Cursor<Checkpoint>) -> Option<Duration> {
        let unsaved = cursor.unsaved(self.moved_at).filter(|_| self.courier.has_delivered)?;
        Some(unsaved.due(SAVE_INTERVAL).saturating_duration_since(Instant::now()))
    }

    async fn save_if_due(&mut self, cursor: &mut Cursor<Checkpoint>) -> Result<(), HubError> {
        if self.save_in(cursor).map_or_else(|| cursor.is_due(IDLE_SAVE_INTERVAL), |left| left.is_zero()) {
            self.save(cursor).await?;
        }
        Ok(())
    }

    async fn save(&mut self, cursor: &mut Cursor<Checkpoint>) -> Result<(), HubError> {
        if !cursor.is_saved() {
            cursor.save().await?;
        }
        self.courier.has_delivered = false;
        Ok(())
    }

    /// The endpoint's own follower, if it has such a follower and a route reads this partition.
    fn own_follower(&self, plan: &Arc<Plan>) -> Option<(Arc<dyn OwnFollower>, Source)> {
        let pipeline = plan.pipeline.as_ref().ok().filter(|pipeline| pipeline.reads(&self.reader))?;
        let Target::Own(follower, _) = &pipeline.target else { return None };
        let (endpoint, planned) = (self.endpoint.clone(), plan.clone());
        let source = Source {
            reader: self.reader.clone(),
            rules: pipeline.rules.clone(),
            is_current: Arc::new(move || Arc::ptr_eq(&planned, &endpoint.plan())),
            start: self.endpoint.start,
            parking: self.courier.parking.clone(),
            progress: self.progress.clone(),
        };
        Some((follower.clone(), source))
    }

    /// Reads one page, and delivers what it can.
    async fn step(&mut self, cursor: &mut Cursor<Checkpoint>, turn: Turn) -> Result<Wait, HubError> {
        let timeout = self.save_in(cursor).unwrap_or(IDLE_READ_TIMEOUT);
        let read = Page::read(&*self.hub, self.partition, cursor.next, READ_BYTES, timeout);
        let Some(page) = self.gate.unless_paused(read).await.transpose()? else { return Ok(Wait::Nothing) };
        // The setting may have changed during the read.
        let is_confirmed = self.reader.confirm(&page).await?;
        let Some(plan) = self.endpoint.usable_plan() else { return Ok(Wait::Nothing) };
        let previous = std::mem::replace(&mut self.unconfirmed_plan, (!is_confirmed).then(|| plan.clone()));
        if let Some(limit) = cursor.save_limit()
            && previous.is_some_and(|previous| !Arc::ptr_eq(&previous, &plan))
        {
            // This node may have learned of a route late, and passed its messages.
            self.courier.forget_finished();
            self.move_cursor(cursor, limit);
            return Ok(Wait::Nothing);
        }
        let limit = cursor.save_limit().unwrap_or(cursor.next);
        cursor.set_save_limit((!is_confirmed).then_some(limit));
        let Some(pipeline) = plan.pipeline.as_ref().ok().filter(|pipeline| pipeline.reads(&self.reader))
        else {
            self.move_cursor(cursor, page.next);
            self.courier.recovered();
            self.may_rest = true;
            return Ok(Wait::Nothing);
        };
        if matches!(pipeline.target, Target::Own(..)) {
            return Ok(Wait::Nothing);
        }
        self.reader.windows.observe(&page);
        self.progress.set_window(&pipeline.rules);
        if page.skipped > 0 {
            self.courier.record_loss(cursor.next..page.first).await?;
            self.move_cursor(cursor, page.first);
            self.save(cursor).await?;
        }
        let (outputs, open_for) = self.select(pipeline, page).await?;
        self.deliver(cursor, &plan, outputs, open_for, turn).await
    }

    /// Delivers what it can of the outputs from the cursor on. `open_for` is the time until the next window closes.
    async fn deliver(
        &mut self,
        cursor: &mut Cursor<Checkpoint>,
        plan: &Plan,
        outputs: Outputs,
        open_for: Option<Duration>,
        turn: Turn,
    ) -> Result<Wait, HubError> {
        let Ok(Pipeline { target: Target::Batches(outlet), .. }) = &plan.pipeline else {
            return Ok(Wait::Nothing);
        };
        let end = (outputs.lag == 0).then_some(outputs.next);
        if self.open.is_none() && !outputs.outputs.is_empty() {
            let Some(open) = self.gate.try_open() else { return Ok(Wait::Nothing) };
            self.open = Some(open);
        }
        let wait = self.courier.deliver(outlet, outputs, turn).await;
        self.move_cursor(cursor, self.courier.next());
        self.may_rest = end == Some(cursor.next) && matches!(wait, Ok(Wait::Nothing | Wait::Time(_)));
        // These waits can be long, so what was delivered before them is saved now.
        if (open_for.is_some() || matches!(wait, Ok(Wait::Pass(_)))) && self.courier.has_delivered {
            self.save(cursor).await?;
        }
        wait.map(|wait| open_for.map_or(wait, Wait::Time))
    }

    /// The outputs of a page, and the time to wait if it begins in an open window.
    async fn select(
        &mut self,
        pipeline: &Pipeline,
        page: Page,
    ) -> Result<(Outputs, Option<Duration>), HubError> {
        let selector = Selector {
            outputs_max: self.courier.wanted_outputs(),
            count_from: self.counted,
            ..Selector::of(&self.reader, &pipeline.rules)
        };
        let selection = selector.select(&page, page.first).await?;
        if selection.lost > 0 {
            self.courier.record_loss(page.first..selection.next).await?;
        }
        self.progress.count(&selection);
        self.counted = self.counted.max(selection.counted_until());
        let open_for = selection.wait;
        Ok((selection.into_outputs(&page), open_for))
    }

    fn move_cursor(&mut self, cursor: &mut Cursor<Checkpoint>, next: Offset) {
        if std::mem::replace(&mut cursor.next, next) != next {
            self.moved_at = Instant::now();
        }
        self.courier.move_to(next);
        self.reader.windows.release(next);
        self.courier.parking.pass(cursor.save_limit().map_or(next, |limit| limit.min(next)));
    }
}

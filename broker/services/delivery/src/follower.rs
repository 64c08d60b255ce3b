//! Follows one partition for one endpoint, on the partition's leader.
//!
//! Each step reads a page, selects its outputs, and gives them to the [`Courier`], which says where the cursor goes. The follower
//! drops its records before it waits, and reads them again afterwards. It drives a `Cursor` itself, because it also waits for its
//! endpoint, for memory and for operators.
//!
//! From its first delivery on, the follower counts as an open call. When calls are paused, it stores its progress and waits.

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::{Hub, HubError};
use fleetline_routes::Output;
use fleetline_runtime::cursor::{Checkpoint, Cursor, Start};
use fleetline_runtime::open_calls::{CallGate, OpenCall};
use fleetline_runtime::page::Page;
use fleetline_runtime::retry::Retry;
use fleetline_types::{Offset, PartitionId, Term};
use tokio::time::{Instant, sleep};

use crate::active_endpoint::{ActiveEndpoint, Pipeline, Plan, Target};
use crate::courier::{Courier, Turn, Wait};
use crate::destination::OwnFollower;
use crate::failure::Failure;
use crate::handover::HandoverStore;
use crate::owner::Outputs;
use crate::parked::takeover::take_over;
use crate::partitions::group_name;
use crate::progress::PartitionProgress;
use crate::route_matching::Selector;
use crate::route_owner::RouteOwner;
use crate::route_versions::reader::Reader;
use crate::source::Source;

const READ_BYTES: u64 = 1 << 20;
/// How often the checkpoint is saved while many messages are delivered.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often it is saved while no record matches.
const IDLE_SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// The longest time that a read waits for records.
const IDLE_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a follower that waits for its start time reads the hub's clock, which can jump.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The pauses after errors of the hub itself.
const HUB_RETRY: Retry = Retry::backoff(Duration::from_millis(100), Duration::from_secs(10));
/// After this many attempts to load the checkpoint, the endpoint counts as failing. A change of leader causes fewer.
const FAILED_STARTS_MAX: u32 = 8;

/// Follows a partition and resends its parked messages, until it is cancelled.
pub(crate) async fn run(
    endpoint: Arc<ActiveEndpoint>,
    partition: PartitionId,
    reader: Arc<Reader>,
    term: Term,
) {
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
    let follower = Follower {
        hub: endpoint.cluster.hub(),
        devices: endpoint.cluster.devices(),
        endpoint,
        partition,
        reader,
        term,
        progress: courier.parking.progress.clone(),
        courier,
        gate,
        open: None,
        counted: Offset(0),
        moved_at: Instant::now(),
        unconfirmed_plan: None,
    };
    tokio::join!(biased; follower.run(), resending);
}

struct Follower {
    endpoint: Arc<ActiveEndpoint>,
    hub: Arc<dyn Hub>,
    devices: Arc<dyn DeviceHub>,
    partition: PartitionId,
    reader: Arc<Reader>,
    term: Term,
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
}

impl Follower {
    async fn run(mut self) {
        let mut cursor = None;
        let mut retry = HUB_RETRY;
        let mut failed_starts = 0;
        let mut turn = Turn::default();
        loop {
            turn = match self.advance(&mut cursor, turn).await {
                Ok(wait) => {
                    retry.reset();
                    failed_starts = 0;
                    self.gate.unless_paused(self.courier.wait(wait)).await.unwrap_or_default()
                }
                Err(error) => {
                    if matches!(error, HubError::Fenced { .. } | HubError::NotFound(_)) {
                        (cursor, self.open) = (None, None);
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
                    self.courier.wait(Wait::Time(retry.next_delay())).await
                }
            };
        }
    }

    fn group(&self) -> String {
        group_name(&self.endpoint.name, self.endpoint.generation)
    }

    fn checkpoint(&self) -> Checkpoint {
        Checkpoint::new(&*self.endpoint.cluster, &self.group(), self.partition, self.term)
    }

    fn handover(&self) -> HandoverStore<'_> {
        let ActiveEndpoint { name, generation, .. } = &*self.endpoint;
        HandoverStore {
            devices: &*self.devices,
            partition: self.partition,
            endpoint: name,
            generation: *generation,
        }
    }

    async fn open_cursor(&self) -> Result<Cursor<Checkpoint>, HubError> {
        let cluster = &*self.endpoint.cluster;
        let is_new = self.hub.checkpoint_read(self.partition, &self.group()).await?.next.is_none();
        // A node that was down or frozen may lack a new route, and would pass that route's messages. While the control group
        // is unavailable, deliveries continue with the known routes.
        let refreshed = cluster.latest_settings().await;
        let is_current = refreshed.is_ok() && self.endpoint.is_current();
        if is_new {
            // The checkpoint may have been deleted with a generation whose end this node hasn't learned yet.
            refreshed?;
            if !is_current {
                return Err(HubError::NotFound(format!("the consumer group {}", self.group())));
            }
        }
        let created_version = self.endpoint.created_version.unwrap_or(0);
        let confirm =
            async { is_current && cluster.latest_settings().await.is_ok() && self.endpoint.is_current() };
        take_over(&*self.devices, self.partition, &self.endpoint.name, created_version, confirm).await?;
        if is_new {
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
    async fn advance(&mut self, slot: &mut Option<Cursor<Checkpoint>>, turn: Turn) -> Result<Wait, HubError> {
        let cursor = match slot.take() {
            Some(cursor) => cursor,
            None => {
                let cursor = self.open_cursor().await?;
                self.courier.load().await?;
                self.courier.add_finished(self.handover().load(cursor.next).await?);
                self.progress.recovered();
                cursor
            }
        };
        let cursor = slot.insert(cursor);
        self.courier.move_to(cursor.next);
        if self.gate.is_paused() {
            drop(turn);
            self.finish_calls(cursor).await?;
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
            self.store_progress(cursor).await?;
            self.open = None;
            self.endpoint.ready().await;
            return Ok(Wait::Nothing);
        };
        if let Some((follower, source)) = self.own_follower(&plan) {
            drop(turn);
            self.store_progress(cursor).await?;
            self.courier
                .parking
                .pass(cursor.save_limit().map_or(cursor.next, |limit| limit.min(cursor.next)));
            (*slot, self.open) = (None, None);
            tokio::select! {
                biased;
                () = self.endpoint.replaced(&plan) => {}
                () = follower.follow(source, self.checkpoint()) => sleep(SAVE_INTERVAL).await,
            }
            return Ok(Wait::Nothing);
        }
        self.step(cursor, turn).await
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
            delivered = self.courier.parking.slow_calls.finish(..) => delivered,
            () = self.gate.resumed() => return Ok(()),
        };
        if !delivered.is_empty() {
            let mut finished = self.courier.finished();
            finished.extend(delivered);
            self.handover().save(cursor.next, finished).await?;
        }
        self.open = None;
        Ok(())
    }

    /// Ends the search for a witness, and stores the checkpoint and the finished outputs after it.
    async fn store_progress(&mut self, cursor: &mut Cursor<Checkpoint>) -> Result<(), HubError> {
        self.courier.end_search();
        self.save(cursor).await?;
        self.handover().save(cursor.next, self.courier.finished()).await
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
            return Ok(Wait::Nothing);
        };
        let Target::Batches(outlet) = &pipeline.target else { return Ok(Wait::Nothing) };
        self.reader.windows.observe(&page);
        self.progress.set_window(&pipeline.rules);
        if page.skipped > 0 {
            self.courier.record_loss(cursor.next..page.first).await?;
            self.move_cursor(cursor, page.first);
            self.save(cursor).await?;
        }
        let (outputs, open_for) = self.select(pipeline, page).await?;
        if self.open.is_none() && !outputs.outputs.is_empty() {
            let Some(open) = self.gate.try_open() else { return Ok(Wait::Nothing) };
            self.open = Some(open);
        }
        let wait = self.courier.deliver(outlet, outputs, turn).await;
        self.move_cursor(cursor, self.courier.next());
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
        let page_bytes: usize = page.batches.iter().map(|stored| stored.batch.len()).sum();
        let outputs = Outputs {
            next: selection.next,
            lag: page.lag_from(selection.next),
            bytes: page_bytes + selection.bytes + selection.outputs.len() * size_of::<Output>(),
            outputs: selection.outputs,
        };
        Ok((outputs, selection.wait))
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

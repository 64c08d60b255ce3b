//! The work of a partition's leader for the rollouts.
//!
//! | Task | Work |
//! |---|---|
//! | one follower | copies reports into assignments, and marks devices that start to match as waiting |
//! | one pass for each running rollout | offers the update to the stage, and afterwards to waiting devices |
//! | one upkeep task for each rollout | reaches verdicts, withdraws offers, and resets failed devices for a retry |
//!
//! Each task reads the catalog when it starts, so it knows every rollout that an earlier leader has worked on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_devices::{DeviceView, DropJob, FleetAsk, Op};
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::outbound;
use fleetline_hub::stream::HubError;
use fleetline_query::Table;
use fleetline_runtime::documents::hub_error;
use fleetline_types::{PartitionId, Term};
use tokio::time::{Instant, sleep};

use super::assignments::{Cause, DONE, OFFERED, REFUSED, RETRIED, Rules, SKIPPED, STARTED, WAITING, due_ms};
use super::context::Context;
use super::rollout_stages::counts_in;
use super::stored_forms::{Rollout, Status};
use crate::catalog::Snapshot;
use crate::device_changes::{self, Change, Reconciler};
use crate::partition_pass::{self, Item, PassSpec, Step, Steps};
use crate::time_slice::TimeSlice;

/// The consumer group of the follower's checkpoint.
const GROUP: &str = "$rollouts";
/// The first byte of a pass's position while it scans the target, and afterwards.
const SCANNING: u8 = 0;
pub(super) const SCANNED: u8 = 1;
/// The devices that are read at a time. Their changes fit into one log entry.
const PAGE_SIZE: u32 = 200;
/// A new leader reaches no verdict for this long, or for `within`. Devices could not report while there was no leader.
const VERDICT_DELAY_MAX: Duration = Duration::from_secs(600);

/// The pause of a task that looks for work. It grows while the task finds none.
#[derive(Default)]
pub(super) struct Pause(Duration);

impl Pause {
    const MIN: Duration = Duration::from_secs(1);
    const MAX: Duration = Duration::from_secs(10);

    pub(super) async fn wait(&mut self) {
        self.0 = (self.0 * 3 / 2).clamp(Pause::MIN, Pause::MAX);
        sleep(self.0).await;
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Follower,
    Pass(u64),
    Upkeep(u64),
}

/// Runs the tasks of all partitions that this node leads. Never returns.
pub(super) async fn run(context: &Arc<Context>) {
    // A task starts again when its value changes: the revision of its rollout, or whether there are rollouts.
    let wanted = |snapshot: &Snapshot<Rollout>| {
        let mut tasks = BTreeMap::new();
        if snapshot.sequence > 0 {
            tasks.insert(Task::Follower, u64::from(!snapshot.items.is_empty()));
        }
        for rollout in snapshot.items.values() {
            tasks.insert(Task::Pass(rollout.number), rollout.revision);
            tasks.insert(Task::Upkeep(rollout.number), 0);
        }
        tasks
    };
    let start = |partition, term, task: &Task, _: &u64| {
        Leader { context: context.clone(), partition, term }.run(*task)
    };
    context.rollouts.on_each_partition(wanted, start).await;
}

/// This node as the leader of one partition.
#[derive(Clone)]
struct Leader {
    context: Arc<Context>,
    partition: PartitionId,
    term: Term,
}

impl Leader {
    async fn run(self, task: Task) {
        while let Err(error) = self.context.rollouts.read().await {
            tracing::debug!(%error, "the rollouts can't be read yet");
            sleep(Pause::MIN).await;
        }
        let fleet = &self.context.fleet;
        match task {
            Task::Follower if self.context.rollouts.current().items.is_empty() => {
                device_changes::forget(fleet, GROUP, self.partition, self.term).await;
            }
            Task::Follower => {
                device_changes::run(fleet, GROUP, self.partition, self.term, self.clone()).await
            }
            Task::Pass(number) => self.offer(number).await,
            Task::Upkeep(number) => self.keep_up(number).await,
        }
    }

    fn rollout(&self, number: u64) -> Option<Arc<Rollout>> {
        self.context.rollouts.current().items.values().find(|rollout| rollout.number == number).cloned()
    }

    /// The changes that these devices need, each with the index of its device.
    async fn changes(&self, cause: Cause, views: &[DeviceView]) -> Vec<(usize, Op)> {
        let Context { fleet, rollouts, .. } = &*self.context;
        let rules = Rules { rollouts: rollouts.current(), era: fleet.era(), now_ms: fleet.now_ms(), cause };
        let (mut changes, mut slice) = (Vec::new(), TimeSlice::start());
        for (index, view) in views.iter().enumerate() {
            slice.yield_if_over().await;
            changes.extend(rules.change_for(view).map(|op| (index, op)));
        }
        changes
    }

    /// A page of the devices that have one of these states in a rollout, and where the next page starts.
    async fn assigned(
        &self,
        number: u64,
        states: &[u32],
        from: Bytes,
        limit: u32,
    ) -> Result<(Vec<DeviceView>, Option<Bytes>), AskError> {
        let ask = FleetAsk::assigned(number, states.to_vec(), None, from, limit);
        let answer = self.context.fleet.ask(self.partition, ask).await?;
        Ok((answer.views, Some(answer.next).filter(|next| !next.is_empty())))
    }

    async fn offer(&self, number: u64) {
        let fleet = &self.context.fleet;
        let running =
            self.rollout(number).filter(|rollout| rollout.status_in(fleet.era()) == Status::Running);
        let Some(rollout) = running else { return };
        device_changes::prepare(fleet, GROUP, self.partition, self.term).await;
        let rate = rollout.plan.rate.as_ref().map(|rate| rate.per_second());
        let spec = PassSpec { rate, ..PassSpec::new(number, rollout.revision) };
        let mut offers = Offers { leader: self.clone(), rollout, is_idle: false };
        partition_pass::run_steps(fleet, self.partition, spec, &mut offers).await;
    }

    /// Whether a restore or a recovery has suspended the rollout's verdicts. A stopped rollout can't be resumed, so it waits
    /// only for the hub. Without verdicts, its started devices would keep their offers and block newer rollouts forever.
    fn is_suspended(&self, rollout: &Rollout) -> bool {
        let fleet = &self.context.fleet;
        rollout.era != fleet.era() && (rollout.is_active() || outbound::is_paused(&*fleet.cluster))
    }

    async fn keep_up(&self, number: u64) {
        let mut started = Instant::now();
        let mut next_verdict_ms = 0;
        let mut withdrawn_revision = 0;
        let mut pause = Pause::default();
        let mut changes = self.context.rollouts.watch();
        while let Some(rollout) = self.rollout(number) {
            let is_suspended = self.is_suspended(&rollout);
            if is_suspended {
                started = Instant::now();
            }
            let may_evaluate =
                !is_suspended && started.elapsed() >= rollout.plan.within.duration().min(VERDICT_DELAY_MAX);
            let mut result = self.withdraw(&rollout, withdrawn_revision != rollout.revision).await;
            if result.is_ok() {
                withdrawn_revision = rollout.revision;
            }
            if result.is_ok() && may_evaluate && self.context.fleet.now_ms() >= next_verdict_ms {
                result = self.evaluate_due(&rollout).await.map(|next_ms| next_verdict_ms = next_ms);
            }
            if let Err(error) = result {
                partition_pass::log_retry("the upkeep of a rollout", self.partition, &error);
            }
            tokio::select! {
                () = pause.wait() => {}
                Ok(()) = changes.changed() => pause = Pause::default(),
            }
        }
    }

    /// Removes the offers that a rollout that isn't running has left in twins. Finished devices keep their state, so they are
    /// visited only the first time. A device that finishes later loses its offer with its verdict.
    async fn withdraw(&self, rollout: &Rollout, is_first_time: bool) -> Result<(), AskError> {
        let fleet = &self.context.fleet;
        let status = rollout.status_in(fleet.era());
        if status == Status::Running {
            return Ok(());
        }
        let counts = counts_in(fleet, self.partition, &[rollout.number]).await?;
        let must_go = |state: &u32| match status {
            Status::Removing => true,
            Status::Stopped if *state == STARTED => rollout.is_cancelled,
            Status::Stopped => {
                matches!(*state, OFFERED | WAITING | REFUSED) || (is_first_time && *state != SKIPPED)
            }
            Status::Paused if rollout.is_retrying_in(fleet.era()) => RETRIED.contains(state),
            Status::Paused | Status::Running => *state == OFFERED,
        };
        let states: Vec<u32> = counts.iter().map(|count| count.state).filter(must_go).collect();
        if states.is_empty() {
            return Ok(());
        }
        self.revisit(rollout, &states, Cause::Change, |_| true).await?;
        if status == Status::Removing {
            // This forgets the verdicts of deleted devices.
            fleet.devices.change(self.partition, Op::DropJob(DropJob { job: rollout.number })).await?;
        }
        Ok(())
    }

    /// Evaluates the devices whose time is over. Returns the earliest time at which there can be more of them.
    async fn evaluate_due(&self, rollout: &Rollout) -> Result<u64, AskError> {
        let now_ms = self.context.fleet.now_ms();
        let mut next_ms = now_ms + rollout.plan.within.millis();
        // A due device keeps `next_ms` in the past, so a refused verdict is tried again.
        let is_due = |view: &DeviceView| {
            let due_ms = due_ms(rollout, view).unwrap_or(next_ms);
            next_ms = next_ms.min(due_ms);
            due_ms <= now_ms
        };
        self.revisit(rollout, &[STARTED, DONE], Cause::Verdict(rollout.number), is_due).await?;
        Ok(next_ms)
    }

    /// Stores the changes that the selected devices in these states need.
    async fn revisit(
        &self,
        rollout: &Rollout,
        states: &[u32],
        cause: Cause,
        mut select: impl FnMut(&DeviceView) -> bool,
    ) -> Result<(), AskError> {
        let mut position = Some(Bytes::new());
        while let Some(from) = position {
            let (mut views, next) = self.assigned(rollout.number, states, from, PAGE_SIZE).await?;
            views.retain(&mut select);
            let changes = self.changes(cause, &views).await;
            let ops: Vec<Op> = changes.into_iter().map(|(_, op)| op).collect();
            self.context.fleet.change_all(self.partition, ops).await?;
            position = next;
        }
        Ok(())
    }
}

#[async_trait]
impl Reconciler for Leader {
    fn wants(&self, change: Change) -> bool {
        let uses_model = |rollout: &Arc<Rollout>| {
            let conditions = rollout.plan.installed.iter().chain([&rollout.plan.target]);
            let mut paths = conditions.flat_map(|condition| condition.filter().paths());
            paths.any(|path| path.0.first().is_some_and(|root| root == "modelId"))
        };
        change != Change::Connected || self.context.rollouts.current().items.values().any(uses_model)
    }

    async fn plan(&mut self, devices: &[String]) -> Result<Vec<Vec<Op>>, HubError> {
        let views =
            device_changes::read(&self.context.fleet, self.partition, Table::Devices, devices).await?;
        let changes = self.changes(Cause::Change, &views).await;
        Ok(changes.into_iter().map(|(_, op)| vec![op]).collect())
    }

    /// Starts the pass of each running rollout again. A paused rollout does that when it is resumed.
    async fn on_gap(&mut self) -> Result<(), HubError> {
        let catalog = &self.context.rollouts;
        let snapshot = catalog.read().await.map_err(hub_error)?;
        for (name, _) in snapshot.items.iter().filter(|(_, rollout)| rollout.status == Status::Running) {
            let restart = catalog.update(name, |old, _| Ok(old.map(|old| old.with_status(old.status))));
            restart.await.map_err(hub_error)?;
        }
        Ok(())
    }
}

/// The steps of a rollout's pass, which never ends. A position is [`SCANNING`] or [`SCANNED`], followed by a row key.
struct Offers {
    leader: Leader,
    rollout: Arc<Rollout>,
    /// The scan is over, and the last step has found no waiting device that can take the offer.
    is_idle: bool,
}

impl Offers {
    async fn items(&self, phase: u8, views: &[DeviceView]) -> Vec<Item> {
        let changes = self.leader.changes(Cause::Offer(self.rollout.number), views).await;
        let item = |(index, op): (usize, Op)| Item {
            position: position(phase, &views[index].device.key.row_key()),
            ops: vec![op],
        };
        changes.into_iter().map(item).collect()
    }

    /// The next devices of the target that belong to the stage.
    async fn scan(&self, from: &Bytes, limit: usize) -> Result<Step, AskError> {
        let Leader { context, partition, .. } = &self.leader;
        let target = self.rollout.plan.target.filter();
        let size = PAGE_SIZE as usize;
        let mut page = context.fleet.select(*partition, Table::Devices, target, from, size).await?;
        page.views.retain(|view| self.rollout.stage_includes(&view.device.key.device));
        let mut items = self.items(SCANNING, &page.views).await;
        let next = match (items.get(limit), page.next) {
            (Some(item), _) => item.position.clone(),
            (None, Some(next)) => position(SCANNING, &next),
            (None, None) => position(SCANNED, &[]),
        };
        items.truncate(limit);
        Ok(Step { items, next: Some(next) })
    }

    /// The next waiting devices that can take the offer. After the last device, the position is the first key again.
    async fn waiting(&self, mut from: Bytes, limit: usize) -> Result<Step, AskError> {
        loop {
            let (views, next) =
                self.leader.assigned(self.rollout.number, &[WAITING], from, limit as u32).await?;
            let items = self.items(SCANNED, &views).await;
            from = next.unwrap_or_default();
            if !items.is_empty() || from.is_empty() {
                return Ok(Step { items, next: Some(position(SCANNED, &from)) });
            }
        }
    }
}

#[async_trait]
impl Steps for Offers {
    async fn ready(&mut self) {
        let mut pause = Pause::default();
        loop {
            let now_ms = self.leader.context.fleet.now_ms();
            if self.rollout.plan.window.as_ref().is_none_or(|window| window.is_open(now_ms)) {
                if !self.is_idle {
                    return;
                }
                // After an error, the step reports it.
                let found = self.waiting(Bytes::new(), PAGE_SIZE as usize).await;
                if !found.is_ok_and(|step| step.items.is_empty()) {
                    return;
                }
            }
            pause.wait().await;
        }
    }

    async fn next(&mut self, from: &Bytes, limit: usize) -> Result<Step, AskError> {
        let key = from.slice(from.len().min(1)..);
        self.is_idle = false;
        if from.first() != Some(&SCANNED) {
            return self.scan(&key, limit).await;
        }
        let step = self.waiting(key, limit).await?;
        self.is_idle = step.items.is_empty();
        Ok(step)
    }
}

fn position(phase: u8, row_key: &[u8]) -> Bytes {
    [&[phase][..], row_key].concat().into()
}

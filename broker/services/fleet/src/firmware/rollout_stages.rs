//! The work of the catalog's leader for each rollout: it stops the rollout, opens its next stage, and completes its
//! retry or its removal.
//!
//! Invariant: a stage's wait counts only time that a leader has seen pass on its monotonic clock. Neither a clock that
//! jumps nor an outage opens a stage.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_devices::{Count, Counted, FleetAsk};
use fleetline_hub::devices::hub::AskError;
use fleetline_types::PartitionId;
use fleetline_updates::plan::Wait;
use futures::future::join_all;
use tokio::time::Instant;

use super::assignments::{OFFERED, RETRIED, WAITING};
use super::context::Context;
use super::partition::{Pause, SCANNED};
use super::stop_conditions::Progress;
use super::stored_forms::{Rollout, Status};
use crate::catalog::Snapshot;
use crate::fleet::Fleet;
use crate::partition_pass;

/// How much of a stage's wait may be unsaved. A new leader waits for that time again.
const UNSAVED_WAIT_MS: u64 = 60_000;
/// The devices that are read at a time in the search for an enabled device. Usually the first device is enabled.
const DISABLED_PAGE_SIZE: u32 = 16;

/// Coordinates all rollouts while this node leads the catalog. Never returns.
pub(super) async fn run(context: &Arc<Context>) {
    let wanted = |snapshot: &Snapshot<Rollout>| -> BTreeMap<String, (u64, u64)> {
        let entry = |rollout: &Arc<Rollout>| (rollout.name.clone(), (rollout.number, rollout.revision));
        snapshot.items.values().map(entry).collect()
    };
    let start = |name: &String, _: &(u64, u64)| {
        let (context, name) = (context.clone(), name.clone());
        Coordinator { context, name, waiting_since: Instant::now(), progress: Progress::default() }.run()
    };
    context.rollouts.on_leader(wanted, start).await;
}

/// Coordinates one revision of a rollout.
struct Coordinator {
    context: Arc<Context>,
    name: String,
    /// The start of the part of the stage's wait that isn't saved yet.
    waiting_since: Instant,
    progress: Progress,
}

impl Drop for Coordinator {
    fn drop(&mut self) {
        self.context.holds.lock().remove(&self.name);
    }
}

impl Coordinator {
    async fn run(mut self) {
        let mut pause = Pause::default();
        loop {
            let before = self.progress;
            match self.step().await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => {
                    tracing::debug!(rollout = self.name, %error, "a rollout can't be coordinated now")
                }
            }
            if self.progress != before {
                pause = Pause::default();
            }
            pause.wait().await;
        }
    }

    /// Returns whether this revision needs no further step.
    async fn step(&mut self) -> Result<bool, AskError> {
        let context = self.context.clone();
        let fleet = &context.fleet;
        let Some(rollout) = context.rollouts.read().await?.items.get(&self.name).cloned() else {
            return Ok(true);
        };
        if rollout.status == Status::Stopped {
            // A leader that hasn't seen the stop in the catalog must not go on.
            return partition_pass::stop(fleet, rollout.number, rollout.revision).await.map(|()| true);
        }
        let (counts, failure) = counts(fleet, &[rollout.number]).await;
        self.progress = Progress::of(rollout.number, &counts);
        if failure.is_none() {
            self.progress = progress(fleet, &rollout, &counts).await;
            let is_held = rollout.status_in(fleet.era()) == Status::Running && !rollout.is_in_last_stage();
            let failures = self.progress.failures_over(&rollout.plan.stop).filter(|_| is_held);
            context.holds.lock().insert(self.name.clone(), failures);
        }
        if rollout.is_retrying_in(fleet.era()) {
            if failure.is_none() {
                self.complete_retry(&rollout).await?;
            }
            return failure.map_or(Ok(false), Err);
        }
        // The partitions that answer keep making offers, so their counts are enough for a stop.
        let since_retry = self.progress.without(rollout.deleted_failures);
        let mut reason = since_retry.reason_to_stop(&rollout.plan.stop);
        if reason.is_none() && failure.is_none() && rollout.is_stage_offered {
            reason = since_retry.reason_to_stop_small(&rollout.plan.stop, rollout.is_in_last_stage());
        }
        if let Some(reason) = reason.filter(|_| rollout.is_active()) {
            tracing::warn!(rollout = self.name, reason, "a rollout stops itself");
            metrics::counter!("fleetline_rollouts_stopped_total").increment(1);
            let stopped = Rollout { failure: Some(reason), ..rollout.with_status(Status::Stopped) };
            return self.replace(&rollout, Some(stopped)).await.map(|()| false);
        }
        if let Some(error) = failure {
            self.waiting_since = Instant::now();
            return Err(error);
        }
        match rollout.status_in(fleet.era()) {
            Status::Running => self.follow_stage(&rollout).await?,
            Status::Removing if counts.is_empty() => {
                partition_pass::remove(fleet, rollout.number).await?;
                self.replace(&rollout, None).await?;
            }
            Status::Removing | Status::Paused | Status::Stopped => {}
        }
        Ok(false)
    }

    /// Resumes the rollout once no device is left with an earlier failure, which would stop it again.
    async fn complete_retry(&self, rollout: &Rollout) -> Result<(), AskError> {
        let fleet = &self.context.fleet;
        for partition in fleet.partitions() {
            let existing =
                fleet.ask(partition, FleetAsk::counts(Counted::Assignment, vec![rollout.number])).await?;
            if existing.counts.iter().any(|count| RETRIED.contains(&count.state)) {
                return Ok(());
            }
        }
        // The failures that are still counted belong to deleted devices.
        let (counts, failure) = counts(fleet, &[rollout.number]).await;
        failure.map_or(Ok(()), Err)?;
        let Progress { failed, silent, unhealthy, .. } = Progress::of(rollout.number, &counts);
        let deleted_failures = Some([failed, silent, unhealthy]).filter(|failures| *failures != [0; 3]);
        self.replace(rollout, Some(Rollout { deleted_failures, ..rollout.with_status(Status::Running) }))
            .await
    }

    async fn follow_stage(&mut self, rollout: &Rollout) -> Result<(), AskError> {
        if !rollout.is_stage_offered {
            self.waiting_since = Instant::now();
            if is_scanned(&self.context, rollout).await? {
                self.replace(rollout, Some(Rollout { is_stage_offered: true, ..rollout.clone() })).await?;
            }
            return Ok(());
        }
        let wait_ms = match rollout.plan.wait_after(rollout.stage) {
            Wait::For(wait) if !rollout.is_in_last_stage() => wait.millis(),
            Wait::For(_) | Wait::Manual => return Ok(()),
        };
        let unsaved_ms = self.waiting_since.elapsed().as_millis() as u64;
        let waited_ms = wait_ms.min(rollout.waited_ms + unsaved_ms);
        let is_held =
            self.progress.lacks_success() || self.progress.reason_to_hold(&rollout.plan.stop).is_some();
        if waited_ms == wait_ms && !is_held {
            tracing::info!(rollout = self.name, stage = rollout.stage + 2, "a rollout opens its next stage");
            self.replace(rollout, Some(rollout.in_next_stage())).await?;
        } else if waited_ms > rollout.waited_ms && (waited_ms == wait_ms || unsaved_ms >= UNSAVED_WAIT_MS) {
            self.waiting_since = Instant::now();
            self.replace(rollout, Some(Rollout { waited_ms, ..rollout.clone() })).await?;
        }
        Ok(())
    }

    /// Replaces the rollout, unless somebody else has changed it.
    async fn replace(&self, old: &Rollout, new: Option<Rollout>) -> Result<(), AskError> {
        let replaced = self.context.rollouts.update(&self.name, |stored, _| {
            Ok::<_, AskError>(if stored == Some(old) { new.clone() } else { stored.cloned() })
        });
        replaced.await.map(drop)
    }
}

/// Whether the pass has reached all devices of the current stage.
pub(super) async fn is_scanned(context: &Context, rollout: &Rollout) -> Result<bool, AskError> {
    let positions = partition_pass::positions(&context.fleet, rollout.number).await?;
    Ok(positions.iter().all(|at| at.revision == rollout.revision && at.next.first() == Some(&SCANNED)))
}

/// The counts of these rollouts in all partitions that answer, and the error of a partition that doesn't.
pub(super) async fn counts(fleet: &Fleet, numbers: &[u64]) -> (Vec<Count>, Option<AskError>) {
    let of = |partition| counts_in(fleet, partition, numbers);
    let (mut counts, mut failure) = (Vec::new(), None);
    for answer in join_all(fleet.partitions().map(of)).await {
        match answer {
            Ok(answer) => counts.extend(answer),
            Err(error) => failure = Some(error),
        }
    }
    (counts, failure)
}

/// The counts of these rollouts in one partition, with the verdicts of deleted devices.
pub(super) async fn counts_in(
    fleet: &Fleet,
    partition: PartitionId,
    numbers: &[u64],
) -> Result<Vec<Count>, AskError> {
    Ok(fleet.ask(partition, FleetAsk::counts(Counted::Rollout, numbers.to_vec())).await?.counts)
}

/// Adds up a rollout's counts, and finds out whether it waits only for disabled devices.
pub(super) async fn progress(fleet: &Fleet, rollout: &Rollout, counts: &[Count]) -> Progress {
    let is_retried = !rollout.retry_ids.is_empty();
    let mut progress = Progress { is_retried, ..Progress::of(rollout.number, counts) };
    if progress.awaits_devices() && progress.started + progress.done == 0 {
        // The devices of a partition that doesn't answer remain pending.
        progress.disabled = disabled_devices(fleet, rollout.number).await.unwrap_or(0);
    }
    progress
}

/// The number of devices that have not started, if all of them are disabled. Otherwise 0.
async fn disabled_devices(fleet: &Fleet, number: u64) -> Result<u64, AskError> {
    let mut disabled = 0;
    for partition in fleet.partitions() {
        let mut position = Some(Bytes::new());
        while let Some(from) = position {
            let ask = FleetAsk::assigned(number, vec![WAITING, OFFERED], None, from, DISABLED_PAGE_SIZE);
            let page = fleet.ask(partition, ask).await?;
            if page.views.iter().any(|view| !view.device.spec.disabled) {
                return Ok(0);
            }
            disabled += page.views.len() as u64;
            position = Some(page.next).filter(|next| !next.is_empty());
        }
    }
    Ok(disabled)
}

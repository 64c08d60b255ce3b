//! Cancels the live runs of deleted workflows, and deletes their trigger state. Their history is left to retention.
//! A workflow that is created again under the same name is another incarnation, and doesn't inherit the live runs.
//!
//! Invariant: a workflow counts as deleted only when the control group confirms it, because a node's catalog can lag.

use std::sync::Arc;
use std::time::Duration;

use fleetline_runs::{RunFilter, RunStatus};
use futures::future::join_all;
use tokio::time::sleep;

use super::commits::Submission;
use super::messages::EngineError;
use super::partition::{Message, Partition, TriggerUpdate, changed, received};
use super::run::ask;
use super::stored::{Detail, has_own_decider};

const CANCELS_AT_ONCE: u32 = 32;
const RETRY_DELAY: Duration = Duration::from_secs(5);

pub(super) async fn run(partition: Arc<Partition>) {
    let mut catalog = partition.resources.apps.watch();
    loop {
        catalog.mark_unchanged();
        let (_, rows) = partition.until_read(|| partition.runs.summary("")).await;
        let mut used: Vec<String> = rows
            .into_iter()
            .filter(|row| !row.plan.is_empty() || !row.trigger_state.is_empty())
            .map(|row| row.workflow)
            .collect();
        // The rows don't have the runs whose first commit is in flight.
        used.extend(
            partition
                .state
                .lock()
                .workflows
                .iter()
                .filter(|(_, state)| state.live > 0)
                .map(|(name, _)| name.clone()),
        );
        used.sort_unstable();
        used.dedup();
        let mut is_done = true;
        for workflow in used {
            if !has_own_decider(&workflow) && looks_deleted(&partition, &workflow) {
                is_done &= clear(&partition, workflow).await == Ok(true);
            }
        }
        tokio::select! {
            biased;
            () = changed(&mut catalog) => {}
            () = partition.incarnation_added.notified() => {}
            () = sleep(RETRY_DELAY), if !is_done => {}
        }
    }
}

/// Whether this node's catalog lacks the workflow, or an incarnation of it that has started runs.
fn looks_deleted(partition: &Partition, workflow: &str) -> bool {
    let Some(known) = partition.resources.known(workflow) else { return true };
    partition
        .state
        .lock()
        .workflow(workflow)
        .triggers
        .incarnations
        .iter()
        .any(|other| *other != known.incarnation())
}

/// Cancels the live runs of deleted incarnations.
async fn retire(partition: &Arc<Partition>, workflow: &str, deleted: &[u32]) -> Result<(), EngineError> {
    partition.state.lock().workflow(workflow).retiring = deleted.to_vec();
    // The list must include the runs whose first commit is in flight.
    received(partition.submit(Submission::default())).await;
    let statuses = RunStatus::LIVE.map(i32::from).to_vec();
    let mut filter =
        RunFilter { workflow: workflow.to_owned(), statuses, limit: CANCELS_AT_ONCE, ..RunFilter::default() };
    loop {
        let (mut live, next) = partition.runs.list(filter.clone()).await?;
        live.retain(|head| deleted.contains(&Detail::of(head).incarnation));
        join_all(live.iter().map(|head| ask(partition, head, Message::Cancel))).await;
        if next.is_none() {
            break;
        }
        filter.before = next;
    }
    received(partition.submit_with(Submission::default(), workflow, TriggerUpdate::Retired)).await;
    Ok(())
}

/// Returns whether nothing is left to do for the workflow.
async fn clear(partition: &Arc<Partition>, workflow: String) -> Result<bool, EngineError> {
    // These are read before the confirmation, so none of them is newer than the confirmed incarnation.
    let mut deleted = partition.state.lock().workflow(&workflow).triggers.incarnations.clone();
    let current = partition.resources.confirmed(&workflow).await?.map(|deployed| deployed.incarnation());
    deleted.retain(|incarnation| Some(*incarnation) != current);
    if !deleted.is_empty() {
        retire(partition, &workflow, &deleted).await?;
    }
    if current.is_some() {
        return Ok(!looks_deleted(partition, &workflow));
    }
    let receipt = {
        let mut state = partition.state.lock();
        let left = state.workflow(&workflow);
        // The stream reader deletes the checkpoint first.
        if left.live > 0
            || left.triggers.stream_since_ms.is_some()
            || partition.resources.known(&workflow).is_some()
        {
            return Ok(false);
        }
        state.workflows.remove(&workflow);
        partition.submit(Submission { forget: Some(workflow), ..Submission::default() })
    };
    received(receipt).await;
    Ok(true)
}

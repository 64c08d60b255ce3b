//! Cancels the live runs of deleted workflows, and deletes their trigger state. Their history is left to retention.
//!
//! Invariant: a workflow counts as deleted only when the control group confirms it, because a node's catalog can lag.

use std::sync::Arc;
use std::time::Duration;

use fleetline_runs::{RunFilter, RunStatus};
use futures::future::join_all;
use tokio::time::timeout;

use super::commits::Submission;
use super::messages::EngineError;
use super::partition::{Message, Partition, changed, received, until_read};
use super::run::ask;
use super::stored::has_own_decider;

const CANCELS_AT_ONCE: u32 = 32;
const RETRY_DELAY: Duration = Duration::from_secs(5);

pub(super) async fn run(partition: Arc<Partition>) {
    let mut catalog = partition.resources.apps.watch();
    loop {
        catalog.mark_unchanged();
        let (_, rows) = until_read(|| partition.runs.summary("")).await;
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
            if !has_own_decider(&workflow) && partition.resources.known(&workflow).is_none() {
                is_done &= clear(&partition, workflow).await == Ok(true);
            }
        }
        if is_done {
            changed(&mut catalog).await;
        } else {
            let _ = timeout(RETRY_DELAY, changed(&mut catalog)).await;
        }
    }
}

/// Returns whether nothing is left to do for the workflow.
async fn clear(partition: &Arc<Partition>, workflow: String) -> Result<bool, EngineError> {
    let statuses = RunStatus::LIVE.map(i32::from).to_vec();
    let mut filter =
        RunFilter { workflow: workflow.clone(), statuses, limit: CANCELS_AT_ONCE, ..RunFilter::default() };
    loop {
        // The list comes before the confirmation, so it has no run of a workflow that is deployed again.
        let (live, next) = partition.runs.list(filter.clone()).await?;
        if partition.resources.confirmed(&workflow).await?.is_some() {
            return Ok(true);
        }
        join_all(live.iter().map(|head| ask(partition, head, Message::Cancel))).await;
        if next.is_none() {
            break;
        }
        filter.before = next;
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

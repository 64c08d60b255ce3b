//! Keeps the health issue of a workflow whose last run has failed, however rare its runs are.
//!
//! The run's partition stores the time of the failure, so the issue outlasts a restart. The next successful run can be in any
//! partition, so a node with such a failure asks all leaders for it. Disabling or deleting the workflow also ends the issue.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_runs::{RunHead, RunStatus};
use tokio::time::sleep;

use super::commits::Submission;
use super::partition::{Partition, TriggerUpdate, changed};
use super::resources::Resources;
use super::stored::has_own_decider;

/// It is well below the time after which an outage that isn't renewed ends.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Notes the end of a run. Only a change between success and failure is written.
pub(super) fn record(partition: &Partition, head: &RunHead) {
    if has_own_decider(&head.workflow) {
        return;
    }
    let failed_ms = match head.status() {
        RunStatus::Succeeded => None,
        RunStatus::Failed | RunStatus::TimedOut
            if is_enabled(&partition.resources, &head.workflow) == Some(true) =>
        {
            Some(head.updated_ms)
        }
        _ => return,
    };
    let mut state = partition.state.lock();
    let state = state.workflow(&head.workflow);
    if failed_ms.is_none() {
        state.report.succeeded_ms = Some(head.updated_ms);
    }
    if std::mem::replace(&mut state.triggers.failed_ms, failed_ms).is_some() != failed_ms.is_some() {
        let update = TriggerUpdate::FailedAt(failed_ms);
        drop(partition.submit_locked(state, Submission::default(), &head.workflow, update));
    }
}

/// `None` if the workflow is deleted, or isn't loaded yet.
fn is_enabled(resources: &Resources, workflow: &str) -> Option<bool> {
    Some(resources.known(workflow)?.workflow.state.enabled)
}

/// Renews or ends the issues of the partitions that this node leads. Never returns.
pub(super) async fn watch(resources: &Resources, led: impl Fn() -> Vec<Arc<Partition>>) {
    let mut catalog = resources.apps.watch();
    loop {
        catalog.mark_unchanged();
        if !end_failures(resources, led(), |workflow, _| is_enabled(resources, workflow) == Some(false))
            .is_empty()
        {
            let successes = resources.handle.last_successes().await;
            let failing = end_failures(resources, led(), |workflow, failed_ms| {
                successes.get(workflow) > Some(&failed_ms)
            });
            for workflow in
                failing.into_iter().filter(|workflow| is_enabled(resources, workflow) == Some(true))
            {
                resources.failures.workflows.expect_success(workflow, "its last run has failed");
            }
        }
        tokio::select! {
            biased;
            () = changed(&mut catalog) => {}
            () = sleep(CHECK_INTERVAL) => {}
        }
    }
}

/// Deletes the failures that are over, and returns the workflows that still have one.
fn end_failures(
    resources: &Resources,
    partitions: Vec<Arc<Partition>>,
    is_over: impl Fn(&str, u64) -> bool,
) -> BTreeSet<String> {
    let (mut ended, mut failing) = (BTreeSet::new(), BTreeSet::new());
    for partition in partitions {
        for (workflow, state) in &mut partition.state.lock().workflows {
            let Some(failed_ms) = state.triggers.failed_ms else { continue };
            if is_over(workflow, failed_ms) {
                drop(partition.submit_locked(
                    state,
                    Submission::default(),
                    workflow,
                    TriggerUpdate::FailedAt(None),
                ));
                ended.insert(workflow.clone());
            } else {
                failing.insert(workflow.clone());
            }
        }
    }
    for workflow in ended.difference(&failing) {
        resources.failures.workflows.succeeded(workflow);
    }
    failing
}

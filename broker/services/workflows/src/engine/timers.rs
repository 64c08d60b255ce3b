//! Wakes the stored runs of a partition when they are due.
//!
//! Only the next due time is kept in memory. Due runs whose workflow has no memory left wait in a backlog of IDs, so
//! they don't delay the runs of other workflows.

use std::sync::Arc;
use std::time::Duration;

use fleetline_runs::{AskDue, Due, RunId};
use tokio::time::timeout;

use super::partition::Partition;
use super::run::{CLOCK_CHECK_INTERVAL, promote, wake};

const PAGE: u32 = 256;
/// How often a backlog checks for free memory.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(50);

pub(super) async fn run(partition: Arc<Partition>) {
    partition.resources.unpaused().await;
    promote_all(&partition);
    loop {
        partition.resources.unpaused().await;
        let now_ms = partition.now_ms();
        let from_ms = partition.state.lock().next_due_ms.take_if(|due_ms| *due_ms <= now_ms);
        if let Some(from_ms) = from_ms {
            wake_due(&partition, from_ms, now_ms).await;
        }
        drain_backlogs(&partition).await;
        let changed = partition.timers_changed.notified();
        match next_check(&partition) {
            Some(wait) => drop(timeout(wait, changed).await),
            None => changed.await,
        }
    }
}

fn promote_all(partition: &Arc<Partition>) {
    let mut state = partition.state.lock();
    let workflows: Vec<String> = state.workflows.keys().cloned().collect();
    for workflow in workflows {
        promote(partition, &mut state, &workflow);
    }
}

fn next_check(partition: &Partition) -> Option<Duration> {
    let now_ms = partition.now_ms();
    let state = partition.state.lock();
    let due = state
        .next_due_ms
        .map(|due_ms| Duration::from_millis(due_ms.saturating_sub(now_ms)).min(CLOCK_CHECK_INTERVAL));
    due.into_iter().chain((!state.backlogs.is_empty()).then_some(BACKLOG_INTERVAL)).min()
}

/// Wakes or defers the runs that are due in this period, and schedules the first run after it.
async fn wake_due(partition: &Arc<Partition>, from_ms: u64, until_ms: u64) {
    let lateness = metrics::histogram!("fleetline_workflow_timer_lateness_seconds");
    let mut after = Some(Due { due_ms: from_ms, run: RunId::default() });
    // Usually few runs are due, so the first page is small.
    let mut limit = 8;
    loop {
        let ask = AskDue { after, until_ms: u64::MAX, limit };
        let page = partition.until_read(|| partition.runs.due(ask)).await;
        for due in &page {
            if due.due_ms > until_ms {
                return partition.schedule(&mut partition.state.lock(), due.due_ms);
            }
            if partition.state.lock().active.contains_key(&due.run) {
                continue;
            }
            let Some(head) = partition.until_read(|| partition.runs.head(due.run)).await else { continue };
            lateness.record(Duration::from_millis(partition.now_ms().saturating_sub(due.due_ms)));
            let mut state = partition.state.lock();
            if partition.has_memory(&state, &head.workflow) {
                wake(partition, &mut state, &head);
            } else {
                partition.defer(&mut state, &head.workflow, head.id);
            }
        }
        if page.len() < limit as usize {
            return;
        }
        after = page.last().copied();
        limit = PAGE;
        drain_backlogs(partition).await;
    }
}

async fn drain_backlogs(partition: &Arc<Partition>) {
    let workflows: Vec<String> = partition.state.lock().backlogs.keys().cloned().collect();
    for workflow in workflows {
        for _ in 0..PAGE {
            let Some(run) = pop_backlog(partition, &workflow) else { break };
            if let Some(head) = partition.until_read(|| partition.runs.head(run)).await {
                wake(partition, &mut partition.state.lock(), &head);
            }
        }
    }
}

/// The oldest run of a backlog, if there is memory for it.
fn pop_backlog(partition: &Partition, workflow: &str) -> Option<RunId> {
    let mut state = partition.state.lock();
    let backlog =
        state.backlogs.get_mut(workflow).filter(|_| partition.resources.memory.has_room(workflow))?;
    let run = backlog.pop_first();
    if backlog.is_empty() {
        state.backlogs.remove(workflow);
    }
    run
}

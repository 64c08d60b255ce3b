//! Starts the runs of `Recurrence` and `SlidingWindow` triggers, in the partition of the workflow's name.
//!
//! Invariant: a tick is stored in the entry that starts its run. Missed recurrences become one late run. Missed windows
//! are all made up, one after the other unless their runs outlast a window. A renamed trigger keeps its last tick.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_expression::Value;
use fleetline_expression::time::format_ms;
use fleetline_types::PartitionId;
use fleetline_workflow::{Concurrency, Trigger, TriggerKind};
use futures::future::join_all;
use tokio::time::sleep;

use super::start_runs;
use crate::engine::commits::Submission;
use crate::engine::partition::{Partition, TriggerUpdate, WorkflowState, changed, received};
use crate::engine::planted_bugs::Bug;
use crate::engine::resources::{Deployed, Resources};
use crate::engine::run::CLOCK_CHECK_INTERVAL;
use crate::engine::start::capacity;

/// A stored tick that is further ahead than this came from a wrong clock, and must not silence the trigger.
const TICK_AHEAD_MS_MAX: i64 = 3_600_000;

/// Whether a workflow is enabled, and its ticks belong to the partition.
pub(super) fn is_scheduled(resources: &Resources, deployed: &Deployed, partition: PartitionId) -> bool {
    let has_schedule = |trigger: &Trigger| {
        matches!(trigger.kind, TriggerKind::Recurrence(_) | TriggerKind::SlidingWindow { .. })
    };
    deployed.workflow.state.enabled
        && deployed.workflow.compiled.triggers.iter().any(has_schedule)
        && resources.handle.home_partition(&deployed.workflow.id) == partition
}

struct Tick {
    /// The scheduled time, or the end of the window.
    at_ms: i64,
    due_ms: i64,
    outputs: Value,
    /// The window's length, if it is a missed window.
    missed_window_ms: Option<i64>,
}

/// When a trigger must be looked at again.
enum Next {
    At(i64),
    /// When a run ends, and at this time at the latest.
    AfterARunEnds(i64),
    Never,
}

pub(in crate::engine) async fn run(partition: Arc<Partition>) {
    let resources = &partition.resources;
    let mut catalog = resources.apps.watch();
    let mut ended = partition.ended.subscribe();
    loop {
        resources.unpaused().await;
        catalog.mark_unchanged();
        let mut scheduled = resources.with_positions();
        scheduled.retain(|deployed| is_scheduled(resources, deployed, partition.id));
        loop {
            ended.mark_unchanged();
            let mut checks = Vec::new();
            for deployed in &scheduled {
                checks.extend(
                    (0..deployed.workflow.compiled.triggers.len())
                        .map(|index| check(&partition, deployed, index)),
                );
            }
            let next = join_all(checks).await;
            let now_ms = partition.now_ms() as i64;
            let wait_ms = next.iter().filter_map(|next| match next {
                Next::At(due_ms) | Next::AfterARunEnds(due_ms) => {
                    Some(due_ms.saturating_sub(now_ms).max(0) as u64)
                }
                Next::Never => None,
            });
            let wait = wait_ms.min().map(|wait_ms| Duration::from_millis(wait_ms).min(CLOCK_CHECK_INTERVAL));
            let is_blocked = next.iter().any(|next| matches!(next, Next::AfterARunEnds(_)));
            tokio::select! {
                biased;
                () = changed(&mut catalog) => break,
                () = changed(&mut ended), if is_blocked => {}
                () = sleep(wait.unwrap_or_default()), if wait.is_some() => {}
            }
        }
    }
}

/// Fires a trigger if it is due.
async fn check(partition: &Arc<Partition>, deployed: &Deployed, index: usize) -> Next {
    let workflow = &deployed.workflow;
    let trigger = &workflow.compiled.triggers[index];
    let now_ms = partition.now_ms() as i64;
    let (last_ms, replaces) =
        last_tick(&partition.state.lock().workflow(&workflow.id).triggers.ticks, deployed, trigger);
    let update =
        |at_ms| TriggerUpdate::Tick { trigger: trigger.name.clone(), at_ms, replaces: replaces.clone() };
    let store = |at_ms| received(partition.submit_with(Submission::default(), &workflow.id, update(at_ms)));
    if last_ms.is_some_and(|last_ms| last_ms > now_ms + TICK_AHEAD_MS_MAX) {
        tracing::warn!(
            workflow = workflow.id,
            "the last tick is in the future; the schedule continues from now"
        );
        store(now_ms).await;
        return Next::At(now_ms);
    }
    let Some(tick) = next_tick(&trigger.kind, workflow.state.schedules_since_ms() as i64, last_ms, now_ms)
    else {
        return Next::Never;
    };
    if tick.due_ms > now_ms {
        return Next::At(tick.due_ms);
    }
    let concurrency = trigger.concurrency.map(|limit| Concurrency { runs: limit.runs, waiting: 0 });
    let paced_ms = tick.missed_window_ms.filter(|_| concurrency.is_none());
    let start_ms = pace(partition.state.lock().workflow(&workflow.id), &trigger.name, paced_ms, now_ms);
    if start_ms > now_ms {
        return Next::AfterARunEnds(start_ms);
    }
    if capacity(partition, &mut partition.state.lock(), &workflow.id, concurrency).is_err() {
        return Next::AfterARunEnds(i64::MAX);
    }
    let is_apart = Bug::TickStartsTwoRuns.is_planted();
    let stored_tick = || (!is_apart).then(|| update(tick.at_ms));
    match start_runs(partition, (deployed, index), vec![tick.outputs], concurrency, stored_tick).await {
        Ok(receipt) => received(receipt).await,
        Err(_) => return Next::AfterARunEnds(i64::MAX),
    }
    if is_apart {
        store(tick.at_ms).await;
    }
    Next::At(now_ms)
}

/// A trigger's last tick, and the earlier name under which it is stored if the trigger was renamed.
fn last_tick(
    ticks: &BTreeMap<String, i64>,
    deployed: &Deployed,
    trigger: &Trigger,
) -> (Option<i64>, Option<String>) {
    if let Some(at_ms) = ticks.get(&trigger.name) {
        return (Some(*at_ms), None);
    }
    let workflow = &deployed.workflow;
    // A new window trigger must not make up the time since another schedule was removed.
    let earliest_ms = match trigger.kind {
        TriggerKind::SlidingWindow { .. } => workflow.state.schedules_since_ms() as i64,
        _ => i64::MIN,
    };
    ticks
        .iter()
        .filter(|(name, _)| workflow.compiled.triggers.iter().all(|other| other.name != **name))
        .filter(|(_, at_ms)| **at_ms >= earliest_ms)
        .max_by_key(|(_, at_ms)| **at_ms)
        .map(|(name, at_ms)| (*at_ms, name.clone()))
        .unzip()
}

/// When a due tick may start. A missed window waits for the workflow's live runs, but at most for its own length.
/// Longer runs would never catch up one after the other, so two windows then start in the time of one.
fn pace(state: &mut WorkflowState, trigger: &str, missed_window_ms: Option<i64>, now_ms: i64) -> i64 {
    let Some(window_ms) = missed_window_ms.filter(|_| state.live > 0) else {
        state.overlaps_at_ms.remove(trigger);
        return now_ms;
    };
    let next_ms = state.overlaps_at_ms.entry(trigger.to_owned()).or_insert(now_ms + window_ms);
    let start_ms = *next_ms;
    if start_ms <= now_ms {
        *next_ms = now_ms + window_ms / 2;
    }
    start_ms
}

/// The tick after `last_ms`, for a schedule that is in effect since `since_ms`.
fn next_tick(kind: &TriggerKind, since_ms: i64, last_ms: Option<i64>, now_ms: i64) -> Option<Tick> {
    let time = |ms| Value::from(format_ms(ms));
    match kind {
        TriggerKind::Recurrence(recurrence) => {
            let next_ms = match last_ms {
                Some(last_ms) if last_ms < since_ms => recurrence.first_after_change(since_ms)?,
                Some(last_ms) => recurrence.next_after(since_ms, last_ms)?,
                None => recurrence.first(since_ms)?,
            };
            let newest_ms = if next_ms <= now_ms { recurrence.last_until(since_ms, now_ms) } else { None };
            let at_ms = newest_ms.map_or(next_ms, |newest_ms| newest_ms.max(next_ms));
            Some(Tick {
                at_ms,
                due_ms: at_ms,
                outputs: Value::object([("scheduledTime", time(at_ms))]),
                missed_window_ms: None,
            })
        }
        TriggerKind::SlidingWindow { recurrence, delay_ms } => {
            // Each window starts where the previous window ended, also after the workflow was disabled.
            let anchor_ms = recurrence.start_ms().or(last_ms).unwrap_or(since_ms);
            let start_ms = last_ms.or_else(|| recurrence.first(anchor_ms))?;
            let at_ms = recurrence.next_after(anchor_ms, start_ms)?;
            let due_ms = at_ms.saturating_add_unsigned(*delay_ms);
            let outputs =
                Value::object([("windowStartTime", time(start_ms)), ("windowEndTime", time(at_ms))]);
            Some(Tick {
                at_ms,
                due_ms,
                outputs,
                missed_window_ms: Some(at_ms - start_ms)
                    .filter(|window_ms| now_ms.saturating_sub(due_ms) >= *window_ms),
            })
        }
        _ => None,
    }
}

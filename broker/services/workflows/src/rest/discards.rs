//! Measures the waiting records and live runs that a change of an app discards (`fleetline_runtime::discards`).
//!
//! A workflow's triggers on one source share a position. So a renamed trigger keeps its records, and a trigger loses them when no
//! other trigger reads the same records, or when the position starts over.

use std::sync::Arc;

use fleetline_hub::stream::ReadFrom;
use fleetline_runtime::discards::{Amount, Discards, all_partitions, backlog};
use fleetline_types::TimestampMs;
use futures::future::join_all;

use super::api::Api;
use crate::apps::{App, Edit, Source, Workflow, reads_stream};
use crate::engine::reader_in;

/// The change that `edit` has prepared.
pub(super) async fn of_change(api: &Api, edit: &mut Edit<'_>) -> Discards {
    if edit.is_new() {
        return Discards::default();
    }
    let backlogs = match edit.stored_app().await {
        Some(before) if !before.workflows.values().any(|workflow| reads_stream(&workflow.compiled)) => {
            Discards::default()
        }
        Some(before) => match edit.changed_app().await {
            Ok(Some(after)) => backlogs(api, &before, Some(&after)).await,
            Ok(None) => unreadable(&edit.name),
            // Saving the change fails with the same error.
            Err(_) => return Discards::default(),
        },
        None => unreadable(&edit.name),
    };
    [backlogs, live_runs(api, &edit.name, &edit.removed).await].into_iter().collect()
}

/// The deletion of the app that `edit` has read.
pub(super) async fn of_deletion(api: &Api, edit: &Edit<'_>) -> Discards {
    let backlogs = match edit.stored_app().await {
        Some(before) => backlogs(api, &before, None).await,
        None => unreadable(&edit.name),
    };
    let workflows: Vec<String> = edit.manifest.workflows.keys().cloned().collect();
    [backlogs, live_runs(api, &edit.name, &workflows).await].into_iter().collect()
}

fn unreadable(app: &str) -> Discards {
    Discards::of(format_args!("the workflow app {app}"), &Amount::unknown("its workflows can't be loaded"))
}

/// Removing a workflow cancels its live runs.
async fn live_runs(api: &Api, app: &str, removed: &[String]) -> Discards {
    if removed.is_empty() {
        return Discards::default();
    }
    let status = api.runs.status().await;
    let unknown = status.unavailable.first().map(|partition| format!("partition {partition} doesn't answer"));
    let of_workflow = |name: &String| {
        let id = format!("{app}/{name}");
        let live_runs = status.workflows.get(&id).map_or(0, |counts| counts.live);
        let amount = Amount { live_runs, unknown: unknown.clone(), ..Amount::default() };
        Discards::of(format_args!("the workflow {id}"), &amount)
    };
    removed.iter().map(of_workflow).collect()
}

async fn backlogs(api: &Api, before: &Arc<App>, after: Option<&Arc<App>>) -> Discards {
    let hub = api.cluster.hub();
    let (hub, streams) = (&*hub, &hub.streams());
    let mut measurements = Vec::new();
    for workflow in before.workflows.values() {
        for source in before.sources(workflow) {
            let Some(until) = skipped_until((before, workflow), after, &source) else { continue };
            measurements.push(async move {
                let find = |partition| {
                    let found = reader_in(streams, before, workflow, partition);
                    std::future::ready(Ok(found
                        .filter(|(_, read)| *read == source)
                        .map(|(reader, _)| reader)))
                };
                let amount = backlog(hub, all_partitions(hub), until, find).await;
                Discards::of(format_args!("the workflow {}", workflow.id), &amount)
            });
        }
    }
    join_all(measurements).await.into_iter().collect()
}

/// The end of the records that a workflow skips in a source. `None` if all its triggers continue at their position.
fn skipped_until(
    (before, old): (&App, &Workflow),
    after: Option<&Arc<App>>,
    source: &Source,
) -> Option<ReadFrom> {
    let new = after.and_then(|app| Some((app, app.workflows.get(&old.name)?)));
    let continues = |(app, new): &(&Arc<App>, &Arc<Workflow>)| {
        new.state.has_positions() && app.has_readings_of(new, (before, old), source)
    };
    let Some((_, new)) = new.filter(continues) else { return Some(ReadFrom::Latest) };
    let start = new.state.start_of(source);
    let starts_over = start.since_ms != old.state.start_of(source).since_ms;
    starts_over.then(|| ReadFrom::Time(TimestampMs(start.first_ms())))
}

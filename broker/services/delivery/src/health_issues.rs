//! Measures the backlogs of endpoints, and turns the state of routing on this node into health issues and gauges.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::HubError;
use fleetline_runtime::health::{Finding, issue};
use fleetline_runtime::lag::{Lag, name_partitions};
use fleetline_runtime::leader::leading_term;
use fleetline_types::streams::StreamCatalog;
use fleetline_types::{Offset, PartitionId};
use futures::future::join_all;
use metrics::gauge;

use crate::progress::{PartitionProgress, Report};

/// How long measuring may take. Partitions that haven't answered by then keep their previous values.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);

/// Updates the backlogs in the reports of these partitions.
pub(crate) async fn measure(cluster: &dyn Cluster, partitions: &[Arc<PartitionProgress>]) {
    // Most endpoints of a partition are at the same record.
    let mut positions: BTreeMap<(PartitionId, u64), Vec<&PartitionProgress>> = BTreeMap::new();
    for progress in partitions {
        if let Some(next) = progress.report.lock().next {
            positions.entry((progress.partition, next)).or_default().push(progress);
        }
    }
    let mut measurements = Vec::with_capacity(positions.len());
    for ((partition, next), endpoints) in positions {
        measurements.push(measure_at(cluster, partition, Offset(next), endpoints));
    }
    let outcomes = tokio::time::timeout(MEASURE_TIMEOUT, join_all(measurements)).await.unwrap_or_default();
    if let Some(error) = outcomes.into_iter().find_map(Result::err) {
        tracing::debug!(%error, "the backlog of an endpoint can't be measured");
    }
}

async fn measure_at(
    cluster: &dyn Cluster,
    partition: PartitionId,
    next: Offset,
    endpoints: Vec<&PartitionProgress>,
) -> Result<(), HubError> {
    let lag = Lag::after(&*cluster.hub(), partition, next).await?;
    for progress in endpoints {
        let mut report = progress.report.lock();
        report.backlog = lag.waiting;
        report.oldest_ms = lag.oldest.map(|enqueued| progress.due_ms(enqueued.0));
    }
    Ok(())
}

/// The streams that refuse records when they are full, and have almost reached their size limit in a partition that this node leads.
pub(crate) async fn full_streams(cluster: &dyn Cluster) -> Vec<String> {
    let (hub, devices) = (cluster.hub(), cluster.devices());
    let default_bytes = hub.metadata().retention.map_or(u64::MAX, |(_, bytes)| bytes);
    let mut limits = Vec::new();
    for stream in devices
        .settings()
        .streams()
        .iter()
        .filter(|stream| stream.retention.refuses_when_full(devices.feature_level()))
    {
        let limit = stream.retention.bytes.unwrap_or(default_bytes);
        let led = stream.partition_ids().filter(|partition| leading_term(&*devices, *partition).is_some());
        limits.extend(led.map(|partition| (stream.name.clone(), partition, limit)));
    }
    let mut full = Vec::new();
    for (name, partition, limit) in limits {
        if hub.partition_info(partition).await.is_ok_and(|info| info.bytes >= limit / 10 * 9) {
            full.push(name);
        }
    }
    full.dedup();
    full
}

pub(crate) fn set_gauges(endpoint: &str, report: &Report, now_ms: u64) {
    let age_ms = report.oldest_ms().map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms));
    gauge!("fleetline_routing_backlog_age_seconds", "endpoint" => endpoint.to_owned())
        .set(Duration::from_millis(age_ms));
    let backlog = report.sum(|partition| partition.backlog);
    gauge!("fleetline_routing_backlog", "endpoint" => endpoint.to_owned()).set(backlog as f64);
    let dead_letters = report.sum(|partition| partition.dead_letters);
    gauge!("fleetline_routing_dead_letters", "endpoint" => endpoint.to_owned()).set(dead_letters as f64);
    gauge!("fleetline_routing_limit_requests", "endpoint" => endpoint.to_owned())
        .set(report.request_limit as f64);
    gauge!("fleetline_routing_limit_rate", "endpoint" => endpoint.to_owned())
        .set(report.rate_limit.unwrap_or(0.0));
}

/// Reports the budget of dead letters that is nearest to full.
pub(crate) fn set_budget_gauges<'a>(reports: impl Iterator<Item = &'a Report>) {
    let partitions = reports.flat_map(|report| report.partitions.values());
    let budgets = partitions.map(|partition| (partition.dead_letter_bytes, partition.dead_letter_budget));
    let fullest = budgets.max_by_key(|(bytes, budget)| (bytes * 1000).checked_div(*budget));
    let (bytes, budget) = fullest.unwrap_or_default();
    gauge!("fleetline_routing_dead_letter_bytes").set(bytes as f64);
    gauge!("fleetline_routing_dead_letter_bytes_max").set(budget as f64);
}

/// The issues of one endpoint, other than its outages.
pub(crate) fn of_endpoint(name: &str, report: &Report, streams: &StreamCatalog, now_ms: u64) -> Vec<Finding> {
    let mut issues = Vec::new();
    if report.is_blocked() {
        let what = format!(
            "the endpoint {name} has stopped in a partition, because a dead letter has no room and its sender can't wait apart"
        );
        let todo = format!(
            "find the cause with `fleetline dead-letter list {name}`, then resend or delete the dead letters"
        );
        issues.push(issue("endpoint-blocked", name, what, todo));
    }
    if report.has_waiting_senders(now_ms) {
        let what =
            format!("the messages of some senders wait, because the endpoint {name} doesn't accept them");
        let todo = format!("`fleetline dead-letter list {name}` shows the senders and the reasons");
        issues.push(issue("endpoint-senders-waiting", name, what, todo));
    }
    let full = report.partitions.iter().filter(|(_, partition)| partition.is_full());
    let full: Vec<PartitionId> = full.map(|(id, _)| PartitionId(*id)).collect();
    if !full.is_empty() {
        let what = format!(
            "the dead letters of {name} fill their budget in {}, so further failing messages wait in the log",
            name_partitions(streams, &full)
        );
        let todo = format!(
            "repair the cause that `fleetline dead-letter list {name}` shows and run `fleetline dead-letter resend {name} --all`, or delete dead letters; the waiting messages then continue by themselves"
        );
        issues.push(issue("dead-letters-full", name, what, todo));
    }
    if report.sum(|partition| partition.dead_letters) > 0 {
        let what = format!("the endpoint {name} has dead letters");
        let todo = format!("see `fleetline dead-letter list {name}`, then resend or delete the dead letters");
        issues.push(issue("dead-letters", name, what, todo));
    }
    issues
}

pub(crate) fn paused(endpoints: &[&str]) -> Finding {
    let what = format!("these endpoints are paused since the restore: {}", endpoints.join(", "));
    let todo =
        "run `fleetline endpoint resume NAME` for one endpoint, or `fleetline cluster resume` for everything";
    issue("endpoints-paused", "", what, todo)
}

pub(crate) fn paused_by_operator(name: &str) -> Finding {
    let what = format!("the endpoint {name} is paused, and its messages wait in the log");
    let todo = format!("run `fleetline endpoint resume {name}`");
    issue("endpoint-paused", name, what, todo)
}

pub(crate) fn stream_full(name: &str) -> Finding {
    let what = format!(
        "a partition of the stream {name} has reached 90 % of its size limit, at which it refuses new records"
    );
    let todo = format!(
        "set a larger size with `fleetline stream update {name} --retention-bytes SIZE`; unless the stream keeps all records, it \
         then deletes its oldest records at that size"
    );
    issue("stream-full", name, what, todo)
}

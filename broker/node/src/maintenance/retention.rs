//! Applies the retention policy: trims streams, and releases the log entries of partitions and of the control group.

use std::sync::Arc;
use std::time::Duration;

use fleetline_env::Monotonic;
use fleetline_hub::cluster::Cluster;
use fleetline_native::HubError;
use fleetline_partition::{LogRetention, Partition, RetentionPolicy};
use fleetline_raft_driver::Driver;
use fleetline_types::streams::StreamCatalog;
use fleetline_types::{GroupId, PartitionId};
use tokio::time::Instant;

use crate::control_group::Control;
use crate::placement::pace::ticks;
use crate::replicas::LocalReplicas;

/// The maximum size of the control group's log. It holds no records, and its state is small.
const CONTROL_LOG_BYTES: u64 = 64 << 20;

/// The policy of a partition, given that of the hub. `None` if its records must not be deleted.
fn policy_of(
    partition: PartitionId,
    streams: &StreamCatalog,
    hub: RetentionPolicy,
) -> Option<RetentionPolicy> {
    if partition.stream_number().is_none() {
        return Some(hub);
    }
    // A stream that this node doesn't know yet may have a longer retention than the hub.
    let own = streams.of_partition(partition)?.retention;
    let time = own.time_ms.map_or(hub.time, Duration::from_millis);
    (!own.keep_all).then_some(RetentionPolicy { time, bytes: own.bytes.unwrap_or(hub.bytes) })
}

/// Outdated settings may have a shorter retention than the hub, so they apply only when the disk is nearly full.
fn may_trim(are_settings_current: bool, free_bytes: u64, reserve_bytes: u64) -> bool {
    are_settings_current || free_bytes < reserve_bytes.saturating_mul(2)
}

async fn trim(cluster: &dyn Cluster, partition: &Partition, policy: RetentionPolicy) -> Result<(), HubError> {
    let Some(point) = partition.due_trim(policy).await? else { return Ok(()) };
    fleetline_kafka_frontend::before_trim(cluster, partition.id(), point.expected_start..point.first_kept)
        .await;
    partition.trim_to(point).await
}

/// Runs until the node stops.
pub(crate) async fn run(
    driver: Arc<Driver>,
    control: Control,
    hosting: Arc<LocalReplicas>,
    cluster: Arc<dyn Cluster>,
    reserve_bytes: u64,
) {
    let mut control_log = LogRetention::default();
    let begun = Instant::now();
    let mut ticks = ticks(Duration::from_secs(10));
    let mut is_current = false;
    loop {
        ticks.tick().await;
        let reaches_leader = control
            .leader()
            .is_some_and(|leader| leader == driver.node() || driver.transport().is_up(leader));
        // After a start or a cut link, the connection returns before the missed changes do.
        is_current = reaches_leader && (is_current || control.refresh().await.is_ok());
        let may_trim = may_trim(is_current, driver.log().stats().free_bytes, reserve_bytes);
        let settings = &control.view().settings;
        let policy = RetentionPolicy {
            time: Duration::from_millis(settings.retention_ms),
            bytes: settings.retention_bytes,
        };
        for partition in hosting.all() {
            // Its stream may have been deleted during this round.
            if hosting.partition(partition.id()).is_none() {
                continue;
            }
            if may_trim
                && let Some(policy) = policy_of(partition.id(), &control.streams(), policy)
                && let Err(error) = trim(cluster.as_ref(), &partition, policy).await
            {
                tracing::warn!(partition = %partition.id(), %error, "stream was not trimmed");
            }
            if let Err(error) = partition.release().await {
                tracing::warn!(partition = %partition.id(), %error, "log was not released");
            }
        }
        hosting.discard_spares().await;
        let Some(group) = driver.group(GroupId::CONTROL) else { continue };
        let policy = RetentionPolicy { bytes: policy.bytes.min(CONTROL_LOG_BYTES), ..policy };
        let first = control_log.look(&group, driver.log().as_ref(), policy, Monotonic(begun.elapsed()));
        if let Err(error) = LogRetention::release(&group, first).await {
            tracing::warn!(%error, "log of the control group was not released");
        }
    }
}

#[cfg(test)]
mod tests {
    use fleetline_types::streams::StreamRetention;

    use super::*;

    #[test]
    fn outdated_settings_trim_only_a_nearly_full_disk() {
        assert!(may_trim(true, 1000, 100));
        assert!(!may_trim(false, 1000, 100));
        assert!(may_trim(false, 199, 100));
    }

    #[test]
    fn each_stream_is_trimmed_by_its_own_retention() {
        let hub = RetentionPolicy::default();
        let mut streams = StreamCatalog::default();
        let default = StreamRetention::default();
        streams.add("default", 1, default).unwrap();
        streams.add("short", 1, StreamRetention { time_ms: Some(5000), ..default }).unwrap();
        streams.add("small", 1, StreamRetention { bytes: Some(1 << 20), ..default }).unwrap();
        streams.add("all", 1, StreamRetention { keep_all: true, ..default }).unwrap();
        let short = RetentionPolicy { time: Duration::from_secs(5), ..hub };
        let small = RetentionPolicy { bytes: 1 << 20, ..hub };
        let policies =
            [0, 1, 2, 3, 4].map(|number| policy_of(PartitionId::of_stream(number, 0), &streams, hub));
        assert_eq!(policies, [Some(hub), Some(short), Some(small), None, None]);
        assert_eq!(policy_of(PartitionId::of_topics(0), &streams, hub), Some(hub));
    }
}

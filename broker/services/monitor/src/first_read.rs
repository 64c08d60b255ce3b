//! Where the monitor of a partition without a head starts to read.
//!
//! A partition may be unable to store its head for a long time. So the nodes store a time in the control group once, when their
//! monitors first start. The settings lease covers it, so it reaches each node that the rules reach.
//!
//! Invariant: the start precedes every current rule, however late a monitor asks for it.

use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::{HubError, ReadFrom};
use fleetline_runtime::retry::Retry;
use fleetline_settings::definitions::alarm_rules::ALARM_RULES;
use fleetline_types::{Offset, PartitionId, TimestampMs};

/// An internal hub setting: a time at which the hub had no rules, as decimal milliseconds since 1970.
pub const START_SETTING: &str = "monitor-start";
/// Reading starts this much earlier, for recent activity and because the clocks of nodes differ.
const LOOKBACK_MS: u64 = 600_000;
const RETRY: Retry = Retry::backoff(Duration::from_millis(100), Duration::from_secs(3));

pub(crate) struct Start {
    pub(crate) offset: Offset,
    /// Whether retention may have deleted records after the start time. The times of deleted records aren't known.
    pub(crate) may_lack_records: bool,
}

/// `head_version` is 0 unless the partition has a head that can't be decoded.
pub(crate) async fn start(
    cluster: &dyn Cluster,
    partition: PartitionId,
    head_version: u64,
) -> Result<Start, HubError> {
    let mut time_ms = cluster.devices().now_ms();
    // Otherwise the log was evaluated before, and reading it again would repeat its alarms.
    if head_version == 0 {
        // If no such time is known, any retained message may be newer than a rule.
        time_ms = time_ms.min(time_without_rules(cluster).await?.unwrap_or(0));
    }
    let (hub, time) = (cluster.hub(), TimestampMs(time_ms.saturating_sub(LOOKBACK_MS)));
    let offset = hub.resolve(partition, ReadFrom::Time(time)).await?;
    let log = hub.partition_info(partition).await?;
    let may_lack_records = offset.0 > 0 && offset <= log.start && log.last_enqueued >= time;
    Ok(Start { offset, may_lack_records })
}

/// The earliest time at which [`start`] can begin, as far as this node knows.
pub(crate) fn earliest_time(cluster: &dyn Cluster) -> TimestampMs {
    TimestampMs(stored_ms(cluster).unwrap_or(0).saturating_sub(LOOKBACK_MS))
}

/// Stores the setting unless it or a rule exists. Each node runs this once.
pub(crate) async fn store_start(cluster: &dyn Cluster) {
    let mut retry = RETRY;
    while let Err(error) = try_store(cluster).await {
        tracing::debug!(%error, "the start time of the monitors wasn't stored");
        // Another node was faster, or the hub has no room for a setting.
        if matches!(error, HubError::Invalid(_)) {
            return;
        }
        retry.wait().await;
    }
}

async fn try_store(cluster: &dyn Cluster) -> Result<(), HubError> {
    let Some(time_ms) = time_without_rules(cluster).await? else { return Ok(()) };
    let stored = cluster.setting(START_SETTING);
    if stored.value.is_empty() {
        cluster.devices().put_setting(START_SETTING, time_ms.to_string().into(), stored.version).await?;
    }
    Ok(())
}

/// The stored time, or else the current time if the hub has no rules.
async fn time_without_rules(cluster: &dyn Cluster) -> Result<Option<u64>, HubError> {
    let devices = cluster.devices();
    let clock_ms = devices.now_ms();
    if let Some(time_ms) = stored_ms(cluster) {
        return Ok(Some(time_ms));
    }
    // A node that the control log doesn't reach can't refresh, but can have the lease.
    if devices.try_leased_settings().await.is_none() {
        cluster.latest_settings().await?;
    }
    let setting = cluster.setting(ALARM_RULES.name);
    let has_no_rules = ALARM_RULES.decode(&setting.value).is_ok_and(|rules| rules.is_empty());
    Ok(stored_ms(cluster).or(has_no_rules.then_some(clock_ms)))
}

fn stored_ms(cluster: &dyn Cluster) -> Option<u64> {
    let stored = cluster.setting(START_SETTING);
    str::from_utf8(&stored.value).ok()?.parse().ok()
}

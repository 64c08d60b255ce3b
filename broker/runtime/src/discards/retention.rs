//! Measures the records that are within a current retention, and beyond a new retention.

use fleetline_hub::cluster::Cluster;
use fleetline_hub::named_streams::{NamedStream, RETENTION_BYTES_MIN, StreamRetention};
use fleetline_hub::stream::{Hub, HubError, ReadFrom};
use fleetline_settings::definitions::retention::{HubRetention, RETENTION};
use fleetline_types::{PartitionId, TimestampMs};

use super::Discards;
use super::amount::{Amount, all_partitions, measure};

const UNLIMITED: u64 = u64::MAX;

/// The limits at which a partition's records are deleted.
#[derive(Clone, Copy)]
struct Limits {
    time_ms: u64,
    /// `None` for a size that will follow the disks. The hub chooses that size after the change.
    bytes: Option<u64>,
}

impl Limits {
    /// The hub's limits now, and with the retention `wanted`.
    fn of_hub(cluster: &dyn Cluster, wanted: &HubRetention) -> (Limits, Limits) {
        let (time_ms, bytes) = cluster.hub().metadata().retention.unwrap_or((UNLIMITED, UNLIMITED));
        let followed_disks = cluster.devices().settings().get(&RETENTION).follows_disks();
        let wanted_bytes = if wanted.follows_disks() {
            followed_disks.then_some(bytes)
        } else {
            Some(wanted.retention_bytes)
        };
        (Limits { time_ms, bytes: Some(bytes) }, Limits { time_ms: wanted.retention_ms, bytes: wanted_bytes })
    }

    /// The limits of a stream in a hub with these limits.
    fn of_stream(self, own: StreamRetention, level: u32) -> Limits {
        Limits {
            time_ms: if own.keep_all { UNLIMITED } else { own.time_ms.unwrap_or(self.time_ms) },
            bytes: if own.refuses_when_full(level) { Some(UNLIMITED) } else { own.bytes.or(self.bytes) },
        }
    }
}

/// The change of the hub's retention. It also applies to the streams that have no limits of their own.
pub async fn of_hub_retention(cluster: &dyn Cluster, wanted: &HubRetention) -> Discards {
    let (hub, devices) = (cluster.hub(), cluster.devices());
    let (before, after) = Limits::of_hub(cluster, wanted);
    let (streams, level, now_ms) = (hub.streams(), devices.feature_level(), devices.now_ms());
    let amount = measure(all_partitions(&*hub), |partition| {
        let own = streams.of_partition(partition).map(|stream| stream.retention).unwrap_or_default();
        beyond(&*hub, partition, now_ms, before.of_stream(own, level), after.of_stream(own, level))
    });
    let amount = amount.await;
    Discards::of("the hub's streams", &amount)
}

pub(super) async fn of_stream(
    cluster: &dyn Cluster,
    stream: &NamedStream,
    wanted: StreamRetention,
    is_compacted: bool,
    hub_retention: &HubRetention,
) -> Amount {
    let (hub, devices) = (cluster.hub(), cluster.devices());
    let (hub, level, now_ms) = (&*hub, devices.feature_level(), devices.now_ms());
    let starts_compaction = is_compacted && hub.streams().compaction_of(stream.number).is_none();
    if wanted == stream.retention && !starts_compaction {
        return Amount::default();
    }
    let (before, after) = Limits::of_hub(cluster, hub_retention);
    let (before, after) = (before.of_stream(stream.retention, level), after.of_stream(wanted, level));
    let in_partition = move |partition| async move {
        let mut amount = beyond(hub, partition, now_ms, before, after).await?;
        if starts_compaction {
            // Compaction keeps the last record of each key, which is at least one record.
            let replaced = stored_records(hub, partition).await?.saturating_sub(1);
            amount.records_max = replaced.max(std::mem::take(&mut amount.records));
        }
        Ok(amount)
    };
    measure(stream.partition_ids(), in_partition).await
}

pub(super) async fn stored_records(hub: &dyn Hub, partition: PartitionId) -> Result<u64, HubError> {
    let info = hub.partition_info(partition).await?;
    hub.count_records(partition, info.start..info.high_watermark).await
}

/// The records that the limits `before` keep, and the limits `after` don't. The partition is asked only if a limit may fall.
async fn beyond(
    hub: &dyn Hub,
    partition: PartitionId,
    now_ms: u64,
    before: Limits,
    after: Limits,
) -> Result<Amount, HubError> {
    let mut amount = Amount::default();
    if after.time_ms < before.time_ms {
        let since = |limits: Limits| ReadFrom::Time(TimestampMs(now_ms.saturating_sub(limits.time_ms)));
        let expired =
            hub.resolve(partition, since(before)).await?..hub.resolve(partition, since(after)).await?;
        amount.records = hub.count_records(partition, expired).await?;
    }
    // `None` is less than any size.
    if after.bytes < before.bytes {
        // A log is freed only from its start, so the entries without records push records out too.
        let info = hub.partition_info(partition).await?;
        let stored = info.bytes.max(info.log_bytes);
        match after.bytes {
            Some(limit) => amount.bytes = stored.saturating_sub(limit),
            None if stored > RETENTION_BYTES_MIN => {
                amount += Amount::unknown("the hub measures its disks only after the change");
            }
            None => {}
        }
    }
    Ok(amount)
}

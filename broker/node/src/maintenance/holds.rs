//! Connects the holds of the hub's own readers with this node's replicas.
//!
//! A short disk ends the holds of all partitions that have a replica on it, because that replica would soon refuse records.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use fleetline_hub::stream::ReadFrom;
use fleetline_native::HubError;
use fleetline_partition::{Partition, RetentionPolicy};
use fleetline_runtime::holds::{Holds, Pressure, Replica};
use fleetline_types::{Gaps, Offset, PartitionId, TimestampMs};

use crate::control_group::Control;
use crate::placement::node_conditions::NodeConditions;
use crate::replicas::LocalReplicas;

pub(crate) fn is_nearly_full(free_bytes: u64, reserve_bytes: u64) -> bool {
    free_bytes < reserve_bytes.saturating_mul(2)
}

/// A function that tells whether a partition has a replica on a nearly full disk.
pub(crate) fn short_disks(
    control: Control,
    conditions: Arc<NodeConditions>,
) -> impl Fn(PartitionId) -> bool + Send + Sync + 'static {
    move |partition| {
        conditions.reported_spaces(&control.view()).spaces.values().any(|space| {
            is_nearly_full(space.free_bytes, space.reserve_bytes) && space.log_bytes.contains_key(&partition)
        })
    }
}

/// The holds that retention by time respects.
#[derive(Clone)]
pub(crate) struct RetentionHolds {
    holds: Holds,
    has_short_disk: Arc<dyn Fn(PartitionId) -> bool + Send + Sync>,
}

impl RetentionHolds {
    pub(crate) fn new(
        holds: Holds,
        has_short_disk: impl Fn(PartitionId) -> bool + Send + Sync + 'static,
    ) -> RetentionHolds {
        RetentionHolds { holds, has_short_disk: Arc::new(has_short_disk) }
    }

    /// The first record that must not expire.
    pub(crate) async fn held_from(&self, partition: &Arc<Partition>) -> Offset {
        if (self.has_short_disk)(partition.id()) {
            return Offset(u64::MAX);
        }
        self.holds.held_from(&LocalReplica { partition: partition.clone(), policy: None }).await
    }
}

/// The replicas that lead their partitions. `policy_of` gives `None` for a partition that deletes no records.
pub(crate) fn led_replicas(
    hosting: &LocalReplicas,
    policy_of: impl Fn(PartitionId) -> Option<RetentionPolicy>,
) -> Vec<Box<dyn Replica>> {
    let mut led: Vec<Box<dyn Replica>> = Vec::new();
    for partition in hosting.all().into_iter().filter(|partition| partition.group().is_leader()) {
        led.push(Box::new(LocalReplica { policy: policy_of(partition.id()), partition }));
    }
    led
}

struct LocalReplica {
    partition: Arc<Partition>,
    /// Without a policy, no record is under pressure.
    policy: Option<RetentionPolicy>,
}

#[async_trait]
impl Replica for LocalReplica {
    fn id(&self) -> PartitionId {
        self.partition.id()
    }

    fn readable(&self) -> Range<Offset> {
        let head = self.partition.head();
        head.start..head.next
    }

    fn gaps(&self) -> Gaps {
        self.partition.gaps()
    }

    async fn checkpoints(&self) -> Result<BTreeMap<String, Offset>, HubError> {
        self.partition.local_checkpoints().await
    }

    fn locate(&self, time: TimestampMs) -> Result<Offset, HubError> {
        self.partition.resolve(ReadFrom::Time(time))
    }

    fn enqueued_before(&self, end: Offset) -> Result<Option<TimestampMs>, HubError> {
        self.partition.enqueued_before(end)
    }

    fn pressure(&self, record: Offset) -> Result<Pressure, HubError> {
        let Some(policy) = self.policy else { return Ok(Pressure::default()) };
        Ok(Pressure {
            is_overdue: self.partition.is_older_than(record, policy.time),
            fills_half: self.partition.exceeds_from(record, policy.bytes / 2)?,
        })
    }
}

//! The triggers that start runs without a request: schedules, and records of the hub's partitions.

pub(super) mod named_streams;
pub(super) mod records;
pub(super) mod streams;
pub(super) mod ticks;

use fleetline_runtime::lag::Reader;
use fleetline_runtime::leader::leading_term;
use fleetline_types::PartitionId;

use super::resources::Resources;

/// Whether an enabled workflow has a trigger in the partition.
pub(super) fn any_in(resources: &Resources, partition: PartitionId) -> bool {
    let enabled = resources.enabled();
    enabled.iter().any(|deployed| {
        records::reads(deployed, partition) || ticks::is_scheduled(resources, deployed, partition)
    })
}

/// Measures the lag of the triggers in the partitions that this node leads. Never returns.
///
/// A trigger stores its checkpoint within a second, even if its records start no run. So its position in memory isn't needed.
pub(super) async fn watch_lag(resources: &Resources) {
    let watch = &resources.failures.lag;
    let readers = || {
        watch.forget_losses(|workflow| resources.known(workflow).is_none());
        let mut all = named_streams::readers(resources);
        for deployed in resources.enabled() {
            let id = &deployed.workflow.id;
            let mut partitions = resources.handle.partitions();
            partitions.retain(|at| {
                records::reads(&deployed, *at) && leading_term(&*resources.devices, *at).is_some()
            });
            all.extend(partitions.into_iter().map(|partition| (id.clone(), partition, streams::group(id))));
        }
        let reader =
            |(name, partition, group)| Reader { name, partition, groups: vec![group], position: None };
        all.into_iter().map(reader).collect()
    };
    watch.run(&*resources.cluster, readers).await;
}

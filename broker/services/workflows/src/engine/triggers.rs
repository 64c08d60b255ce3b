//! The triggers that start runs without a request: schedules, and records of the hub's partitions.

pub(super) mod alarm_batches;
pub(super) mod named_streams;
pub(super) mod records;
pub(super) mod recurrence;
pub(super) mod streams;

use std::sync::Arc;

use fleetline_expression::Value;
use fleetline_runtime::lag::Reader;
use fleetline_runtime::leader::leading_term;
use fleetline_types::PartitionId;
use fleetline_workflow::Concurrency;

use super::compute::isolated;
use super::interpreter::TurnHost;
use super::partition::Partition;
use super::resources::{Deployed, Resources};
use super::start::{NewRuns, Origin};

/// Whether an enabled workflow has a trigger in the partition.
pub(super) fn any_in(resources: &Resources, partition: PartitionId) -> bool {
    let enabled = resources.enabled();
    enabled.iter().any(|deployed| {
        records::reads(deployed, partition) || recurrence::is_scheduled(resources, deployed, partition)
    })
}

/// The runs that the workflow's trigger at `index` starts for the outputs of these events.
async fn fire(
    partition: &Arc<Partition>,
    deployed: Deployed,
    index: usize,
    events: Vec<Value>,
    concurrency: Option<Concurrency>,
) -> Result<NewRuns, String> {
    let workflow: Arc<str> = deployed.workflow.id.as_str().into();
    let mut new = NewRuns::new(workflow.clone(), concurrency);
    let shared = partition.clone();
    let job = move || {
        let compiled = &deployed.workflow.compiled;
        let mut host = TurnHost::new(&shared.resources, Some(&deployed), shared.now_ms());
        for outputs in events {
            let firings = compiled.triggers[index].fire(&compiled.plan, outputs, &mut host)?;
            new.add_firings(&shared, &deployed, &Origin::default(), firings);
        }
        Ok(new)
    };
    partition.resources.compute.run(&workflow, || isolated(job)).await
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

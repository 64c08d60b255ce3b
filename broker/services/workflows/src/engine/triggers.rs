//! The triggers that start runs without a request: schedules, and records of the hub's partitions.

pub(super) mod alarm_batches;
pub(super) mod named_streams;
pub(super) mod readers;
pub(super) mod records;
pub(super) mod recurrence;
pub(super) mod streams;

use std::sync::Arc;

use fleetline_expression::Value;
use fleetline_types::PartitionId;
use fleetline_workflow::{Concurrency, Firing, Trigger};
use tokio::sync::oneshot;

use super::commits::Submission;
use super::compute::isolated;
use super::interpreter::TurnHost;
use super::messages::EngineError;
use super::partition::{Partition, TriggerUpdate};
use super::resources::{Deployed, Resources};
use super::start::{Origin, build, start};

/// Whether a workflow has a trigger with a position in the partition.
pub(super) fn any_in(resources: &Resources, partition: PartitionId) -> bool {
    resources.with_positions().iter().any(|deployed| {
        records::reads(deployed, partition) || recurrence::is_scheduled(resources, deployed, partition)
    })
}

/// The runs that an event starts. If the trigger can't be evaluated, that is one failed run.
fn fire(deployed: &Deployed, trigger: &Trigger, outputs: Value, host: &mut TurnHost<'_>) -> Vec<Firing> {
    let fired = isolated(|| trigger.fire(&deployed.workflow.compiled.plan, outputs.clone(), host));
    fired.unwrap_or_else(|error| vec![trigger.failed(outputs, &error)])
}

/// Starts the runs of the workflow's trigger at `index` for the outputs of these events, in one entry with `update`.
///
/// # Errors
/// A limit is reached, and nothing is stored.
async fn start_runs(
    partition: &Arc<Partition>,
    (deployed, index): (&Deployed, usize),
    events: Vec<Value>,
    concurrency: Option<Concurrency>,
    update: impl Fn() -> Option<TriggerUpdate>,
) -> Result<oneshot::Receiver<()>, EngineError> {
    let mut failure: Option<String> = None;
    loop {
        let (deployed, events, error) = (deployed.clone(), events.clone(), failure.clone());
        let built = build(partition, deployed.workflow.id.as_str().into(), move |partition, new| {
            let trigger = &deployed.workflow.compiled.triggers[index];
            let mut host = TurnHost::new(&partition.resources, Some(&deployed), partition.now_ms());
            new.concurrency = concurrency;
            for outputs in events {
                let firings = match &error {
                    Some(error) => vec![trigger.failed(outputs, error)],
                    None => fire(&deployed, trigger, outputs, &mut host),
                };
                new.add_firings(partition, &deployed, &Origin::default(), firings);
            }
            Ok(())
        });
        let started = match built.await {
            Ok(new) => start(partition, new, Submission::default(), update()).await,
            Err(error) => Err(error),
        };
        match started {
            // The runs don't fit into one entry.
            Err(EngineError::Invalid(error)) if failure.is_none() => failure = Some(error),
            started => return started,
        }
    }
}

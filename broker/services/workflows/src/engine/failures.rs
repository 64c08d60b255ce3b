//! The work of the engine that keeps failing, for the log and the health check.

use std::time::Duration;

use fleetline_hub::stream::Hub;
use fleetline_runtime::health::{Description, Finding, Outages};
use fleetline_runtime::lag::LagWatch;
use fleetline_types::PartitionId;

/// How long a stall is reported after it was last seen.
const STALL_REPORT_TIME: Duration = Duration::from_secs(60);

pub(super) struct Failures {
    /// The workflows that have hit a capacity limit or lost records.
    pub(super) stalls: Outages,
    /// The workflows whose runs or triggers fail. Their errors can quote a message's content, so they aren't the reason.
    pub(super) workflows: Outages,
    /// The partitions whose engine keeps restarting or can't read.
    pub(super) partitions: Outages,
    /// The workflows whose records retention will soon delete, or has deleted.
    pub(super) lag: LagWatch,
}

impl Failures {
    pub(super) fn new() -> Failures {
        let stalls = Outages::new("workflow-stalled", |workflow, cause| {
            Description::new(
                format!("the workflow {workflow} can't start all of its runs: {cause}"),
                "see `fleetline workflows status`; cancel runs that you don't need, or add a condition to the trigger",
            )
        });
        let workflows = Outages::new("workflow-failing", |workflow, cause| {
            Description::new(
                format!("the workflow {workflow} doesn't work: {cause}"),
                format!(
                    "`fleetline workflows runs {workflow}` and `fleetline workflows status` say why; then resubmit a run, \
                     or disable the workflow"
                ),
            )
        });
        let partitions = Outages::new("workflow-engine-failing", |partition, cause| {
            Description::new(
                format!("workflow runs in partition {partition} can't proceed: {cause}"),
                "resolve the other findings first; then read this node's log, and restart the node",
            )
        });
        let describe_backlog = |workflow: &str| {
            let todo = "see `fleetline workflows status`; cancel runs that you don't need, allow more concurrent runs, or raise \
                        the retention before its records are deleted";
            (format!("the workflow {workflow}"), todo.to_owned())
        };
        let losses = Outages::new("workflow-lost-records", |workflow, reason| {
            LagWatch::describe_loss(&format!("the workflow {workflow}"), reason)
        });
        Failures {
            lag: LagWatch::new("workflow-behind", describe_backlog, losses),
            stalls: stalls.reported_at_once().forgotten_after(STALL_REPORT_TIME),
            workflows,
            partitions,
        }
    }

    /// Counts records that a workflow's trigger will never read.
    pub(super) fn records_missed(&self, hub: &dyn Hub, workflow: &str, partition: PartitionId, records: u64) {
        metrics::counter!("fleetline_workflow_records_missed_total", "workflow" => workflow.to_owned())
            .increment(records);
        self.stalls.failed(workflow, self.lag.lost(hub, workflow, partition, records));
    }

    /// Counts an event for which a workflow's trigger couldn't be evaluated.
    pub(super) fn trigger_failed(&self, workflow: &str) {
        self.workflows.failed(workflow, "its trigger can't be evaluated");
        metrics::counter!("fleetline_workflow_trigger_errors_total", "workflow" => workflow.to_owned())
            .increment(1);
    }

    pub(super) fn issues(&self) -> Vec<Finding> {
        let outages = [&self.stalls, &self.workflows, &self.partitions];
        outages.into_iter().flat_map(Outages::issues).chain(self.lag.issues()).collect()
    }
}

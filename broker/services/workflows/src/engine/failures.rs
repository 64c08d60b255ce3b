//! The work of the engine that keeps failing, for the log and the health check.

use std::time::Duration;

use fleetline_runtime::health::{Description, Finding, Outages};

/// How long a stall is reported after it was last seen.
const STALL_REPORT_TIME: Duration = Duration::from_secs(60);

pub(super) struct Failures {
    /// The workflows that have hit a capacity limit.
    pub(super) stalls: Outages,
    /// The workflows whose runs or triggers fail. Their errors can quote a message's content, so they aren't the reason.
    pub(super) workflows: Outages,
    /// The partitions whose engine keeps restarting or can't read.
    pub(super) partitions: Outages,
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
        Failures {
            stalls: stalls.reported_at_once().forgotten_after(STALL_REPORT_TIME),
            workflows,
            partitions,
        }
    }

    pub(super) fn issues(&self) -> Vec<Finding> {
        let outages = [&self.stalls, &self.workflows, &self.partitions];
        outages.into_iter().flat_map(Outages::issues).collect()
    }
}

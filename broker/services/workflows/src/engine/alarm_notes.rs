//! Shows the failure of a run on the alarms that have started it, and removes that note when a resubmitted run succeeds.
//!
//! Invariants:
//! 1. The run stays live until its notes are written or given up, so a new leader writes them again.
//! 2. A note has only names and an error code, because everybody who can read alarms sees it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::stream::HubError;
use fleetline_runs::RunStatus;
use fleetline_runtime::retry::Retry;
use fleetline_workflow::connectors::HubTrigger;
use fleetline_workflow::{Firing, Run};
use futures::{StreamExt, stream};
use tokio::time::timeout;

use super::decider::{Decision, Payload, Work};
use super::resources::{Deployed, Resources};
use super::stored::Detail;
use crate::apps::kind_of_records;

/// How long the end of a run waits for alarms whose partitions are unavailable.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
const NOTES_AT_ONCE: usize = 16;

static LOG: LogLimit = LogLimit::new();

/// Whether a new run gets notes.
pub(super) fn apply_to(deployed: &Deployed, firing: &Firing) -> bool {
    let trigger = deployed.workflow.compiled.trigger(&firing.trigger);
    trigger.is_some_and(|trigger| kind_of_records(&trigger.kind) == Some(HubTrigger::Alarm))
}

/// The progress of one run's notes.
pub(super) enum AlarmNotes {
    BeforeEnd {
        removes_notes: bool,
    },
    /// The calls of the run's last turn wait here, because the engine aborts the calls in flight when a run ends.
    Writing(Vec<Work>),
    Done(Vec<Work>),
}

impl AlarmNotes {
    /// The ID of the call that writes the notes. No step has it.
    pub(super) const CALL: u64 = u64::MAX;

    pub(super) fn of(detail: &Detail) -> AlarmNotes {
        if detail.is_of_alarms {
            AlarmNotes::BeforeEnd { removes_notes: detail.removes_notes }
        } else {
            AlarmNotes::Done(Vec::new())
        }
    }

    /// Lets the run end, because the notes are written or it is cancelled.
    pub(super) fn stop_waiting(&mut self) {
        *self = AlarmNotes::Done(match self {
            AlarmNotes::BeforeEnd { .. } => Vec::new(),
            AlarmNotes::Writing(calls) | AlarmNotes::Done(calls) => std::mem::take(calls),
        });
    }

    /// Keeps a run live that has ended, until its notes are written.
    pub(super) fn delay_end(
        &mut self,
        resources: &Resources,
        workflow: &Arc<str>,
        run: &Run,
        decision: &mut Decision,
    ) {
        match self {
            AlarmNotes::BeforeEnd { removes_notes } => {
                let error = match decision.status {
                    RunStatus::Failed | RunStatus::TimedOut => Some(describe(run)),
                    RunStatus::Succeeded if *removes_notes => None,
                    _ => return,
                };
                let work = write(resources.cluster.clone(), workflow.clone(), alarms_of(run.firing()), error);
                *self = AlarmNotes::Writing(std::mem::replace(&mut decision.calls, vec![work]));
            }
            AlarmNotes::Writing(_) => {}
            AlarmNotes::Done(calls) => return decision.calls.append(calls),
        }
        decision.status = RunStatus::Running;
        decision.wake_ms = None;
    }
}

fn describe(run: &Run) -> String {
    match run.last_failed_step() {
        Some((step, code)) => format!("the step {step} failed with {code}"),
        None => "the run failed".to_owned(),
    }
}

/// The IDs in a trigger's body, which is one event or a list of them.
fn alarms_of(firing: &Firing) -> BTreeSet<String> {
    let body = &firing.outputs["body"];
    let events = std::iter::once(body).chain(body["alarms"].items());
    events.filter_map(|event| event["alarmId"].as_str().map(str::to_owned)).collect()
}

fn write(
    cluster: Arc<dyn Cluster>,
    workflow: Arc<str>,
    alarms: BTreeSet<String>,
    error: Option<String>,
) -> Work {
    let future = Box::pin(async move {
        let by = format!("workflow {workflow}");
        let (cluster, by, error) = (&*cluster, by.as_str(), error.as_deref());
        let mut missing = alarms.len();
        let mut results = stream::iter(alarms)
            .map(|alarm| write_one(cluster, alarm, by, error))
            .buffer_unordered(NOTES_AT_ONCE);
        let count = async {
            while let Some(result) = results.next().await {
                missing -= usize::from(result.is_ok());
            }
        };
        let _ = timeout(WRITE_TIMEOUT, count).await;
        if missing > 0
            && let Some(suppressed) = LOG.allow(&*workflow)
        {
            tracing::warn!(
                workflow = &*workflow,
                missing,
                suppressed,
                "some alarms don't show how their run has ended"
            );
        }
        Box::new(()) as Payload
    });
    let host = Some("hub/alarm-notes".to_owned());
    Work {
        id: AlarmNotes::CALL,
        host,
        bytes: 0,
        at_most_once: false,
        can_wait: false,
        responses: None,
        future,
    }
}

async fn write_one(
    cluster: &dyn Cluster,
    alarm: String,
    by: &str,
    error: Option<&str>,
) -> Result<(), HubError> {
    let mut retry = Retry::backoff(Duration::from_millis(100), Duration::from_secs(2)).idempotent();
    loop {
        match fleetline_monitor::note_notification(cluster, &alarm, by, error).await {
            Err(error) if retry.may_repeat(&error) => retry.wait().await,
            result => return result,
        };
    }
}

//! Shows an instance to clients of the management API, and as a time line in the console.

use fleetline_expression::Value;
use fleetline_runs::RunStatus;
use fleetline_types::utc::format_time;
use fleetline_workflow::{Attempt, Failure, History, Status, StepView};
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Value as Json, json};

use super::instance::{Instance, Message, Task, TaskState};
use super::instances::Stored;
use super::journal::{Action, End, Outcome, Raw, to_raw};
use super::replay::{EventType, orchestrator_failure, reason};
use crate::engine::Journal;

/// Azure's runtime statuses, each with the status of such an instance's run. No instance has one of the last two.
pub(super) const RUNTIME_STATUSES: [(&str, RunStatus); 8] = [
    ("Pending", RunStatus::Running),
    ("Running", RunStatus::Running),
    ("Suspended", RunStatus::Suspended),
    ("Completed", RunStatus::Succeeded),
    ("Failed", RunStatus::Failed),
    ("Terminated", RunStatus::Cancelled),
    ("ContinuedAsNew", RunStatus::Waiting),
    ("Canceled", RunStatus::Waiting),
];

/// The optional parts of a status.
#[derive(Clone, Copy)]
pub(super) struct Show {
    pub(super) input: bool,
    pub(super) history: bool,
    pub(super) history_output: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct InstanceStatus<'a> {
    name: &'a str,
    instance_id: &'a str,
    runtime_status: &'a str,
    input: Option<&'a Raw>,
    custom_status: &'a Raw,
    output: Raw,
    created_time: String,
    last_updated_time: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    history_events: Option<Vec<Json>>,
}

pub(super) fn runtime_status(instance: &Instance) -> &'static str {
    match instance.end {
        Some(End::Completed(_)) => "Completed",
        Some(End::Failed(_)) => "Failed",
        Some(End::Terminated(_)) => "Terminated",
        None if instance.is_suspended => "Suspended",
        None if instance.episodes.is_empty() && instance.start.generation == 0 => "Pending",
        None => "Running",
    }
}

/// The status of an instance in the management API.
pub(super) fn status(Stored { head, instance }: &Stored, show: Show) -> Raw {
    to_raw(&InstanceStatus {
        name: &instance.start.name,
        instance_id: &head.key,
        runtime_status: runtime_status(instance),
        input: show.input.then_some(&instance.start.input),
        custom_status: &instance.custom_status,
        output: output(instance),
        created_time: format_time(head.id.started_ms),
        last_updated_time: format_time(instance.updated_ms),
        history_events: show.history.then(|| history_events(instance, show)),
    })
}

fn output(instance: &Instance) -> Raw {
    match &instance.end {
        Some(End::Completed(output)) => output.clone(),
        Some(End::Failed(message)) => to_raw(&orchestrator_failure(&instance.start.name, message)),
        Some(End::Terminated(reason)) => to_raw(reason),
        None => Raw::default(),
    }
}

fn history_events(instance: &Instance, show: Show) -> Vec<Json> {
    let shown =
        |value: &RawValue, is_shown: bool| is_shown.then(|| serde_json::from_str::<Json>(value.get()).ok());
    let event = |event_type: EventType, at_ms: u64, mut fields: Json| {
        fields["EventType"] = json!(event_type);
        fields["Timestamp"] = format_time(at_ms).into();
        fields
    };
    let started = json!({ "FunctionName": instance.start.name });
    let mut events = vec![event(EventType::ExecutionStarted, instance.started_ms, started)];
    for Message { task, outcome, at_ms, .. } in instance.messages() {
        let Task { action, started_ms, .. } = &instance.tasks[*task];
        let (name, scheduled) = (action.label().1, format_time(*started_ms));
        let fields = match (action, outcome) {
            (_, Outcome::Fired(due_ms)) => json!({ "FireAt": format_time(*due_ms) }),
            (Action::Wait { .. }, Outcome::Returned(input)) => {
                json!({ "Name": name, "Input": shown(input, show.input) })
            }
            (_, Outcome::Returned(result)) => {
                json!({ "FunctionName": name, "ScheduledTime": scheduled, "Result": shown(result, show.history_output) })
            }
            (_, Outcome::Failed(error)) => {
                json!({ "FunctionName": name, "ScheduledTime": scheduled, "Reason": reason(action, error), "Details": error.stack })
            }
        };
        events.push(event(EventType::of(action, outcome), *at_ms, fields));
    }
    if instance.end.is_some() {
        let result = shown(&output(instance), show.history_output);
        let fields = json!({ "OrchestrationStatus": runtime_status(instance), "Result": result });
        events.push(event(EventType::ExecutionCompleted, instance.updated_ms, fields));
    }
    events
}

/// An instance as the history of a run, with one step for each task. Error messages count as content. An HTTP request
/// is never shown, because its URL and headers can hold secrets.
pub(crate) fn history(journal: &Journal, with_content: bool) -> Result<History, String> {
    let Stored { head, instance } = Stored::of(journal)?;
    let content =
        |value: &RawValue| with_content.then(|| Value::from_json(value.get().as_bytes()).ok()).flatten();
    let failure =
        |message: &str| Failure::new("Failed", if with_content { message } else { "the message is hidden" });
    let end_time = instance.end.as_ref().map(|_| format_time(instance.updated_ms));
    let step_of = |task: &Task| {
        let (status, due_time) = match task.state {
            _ if end_time.is_some() => (Status::Cancelled, None),
            TaskState::Cancelled => (Status::Cancelled, None),
            TaskState::Sleeping { due_ms } | TaskState::Polling { due_ms, .. } => {
                (Status::Waiting, Some(format_time(due_ms)))
            }
            TaskState::WaitingForEvent => (Status::Waiting, None),
            _ => (Status::Running, None),
        };
        let inputs = task.action.input().and_then(content);
        StepView {
            due_time,
            inputs,
            end_time: end_time.clone(),
            ..step(task.action.label(), status, task.started_ms)
        }
    };
    let mut steps: Vec<StepView> = instance.tasks.iter().map(step_of).collect();
    let mut attempts_started_ms: Vec<u64> = instance.tasks.iter().map(|task| task.started_ms).collect();
    for message in instance.messages() {
        let step = &mut steps[message.task];
        match (&message.outcome, message.is_final) {
            (Outcome::Returned(result), _) => step.outputs = content(result),
            (Outcome::Failed(error), true) => step.error = Some(failure(&error.message)),
            (Outcome::Failed(error), false) => step.retry_history.push(Attempt {
                start_time: format_time(attempts_started_ms[message.task]),
                end_time: format_time(message.at_ms),
                code: error.kind.clone(),
                error: failure(&error.message),
            }),
            (Outcome::Fired(_), true) => step.error = step.retry_history.pop().map(|attempt| attempt.error),
            (Outcome::Fired(_), false) => attempts_started_ms[message.task] = message.at_ms,
        }
        if message.is_final {
            step.status = if step.error.is_some() { Status::Failed } else { Status::Succeeded };
            step.end_time = Some(format_time(message.at_ms));
        }
    }
    let (status, outputs, error) = match &instance.end {
        Some(End::Completed(output)) => (Status::Succeeded, content(output), None),
        Some(End::Failed(message)) => (Status::Failed, None, Some(failure(message))),
        Some(End::Terminated(_)) => (Status::Cancelled, None, None),
        None => (Status::Running, None, None),
    };
    let trigger = StepView {
        outputs: content(&instance.start.input),
        end_time: Some(format_time(instance.started_ms)),
        ..step(("Orchestration", &instance.start.name), Status::Succeeded, instance.started_ms)
    };
    let start_time = format_time(head.id.started_ms);
    Ok(History {
        status,
        start_time,
        end_time,
        client_tracking_id: head.key,
        error,
        outputs,
        response: None,
        trigger,
        steps,
    })
}

fn step((type_name, name): (&str, &str), status: Status, started_ms: u64) -> StepView {
    StepView {
        name: name.to_owned(),
        type_name: type_name.to_owned(),
        status,
        start_time: format_time(started_ms),
        ..StepView::default()
    }
}

//! The JSON that an orchestrator gets and returns, in version 2 of the packages' replay schema.
//!
//! The history leaves out the events that no package reads, such as `TaskScheduled`. Groups of actions (`WhenAll`,
//! `WhenAny`) are flattened, because the package decides when a group has finished.

use std::collections::BTreeMap;

use fleetline_functions::workflow_api::DURABLE_VALUE_BYTES_MAX;
use fleetline_types::utc::format_time;
use fleetline_values::parse_time_saturating;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value as Json, json};

use super::instance::{Instance, Message};
use super::journal::{Action, HttpRequest, Outcome, Raw, Retry, TaskError, to_json};

const CUSTOM_STATUS_BYTES_MAX: usize = 16 << 10;
/// The packages' number for version 2.
const SCHEMA_V2: u8 = 1;

/// The types of history events, with their numbers in the schema and their names in the management API.
#[derive(Clone, Copy, Serialize)]
pub(super) enum EventType {
    ExecutionStarted = 0,
    ExecutionCompleted = 1,
    TaskCompleted = 5,
    TaskFailed = 6,
    SubOrchestrationInstanceCompleted = 8,
    SubOrchestrationInstanceFailed = 9,
    TimerFired = 11,
    OrchestratorStarted = 12,
    EventRaised = 15,
}

impl EventType {
    pub(super) fn of(action: &Action, outcome: &Outcome) -> EventType {
        match (action, outcome) {
            (_, Outcome::Fired(_)) => EventType::TimerFired,
            (Action::Wait { .. }, _) => EventType::EventRaised,
            (Action::Child { .. }, Outcome::Returned(_)) => EventType::SubOrchestrationInstanceCompleted,
            (Action::Child { .. }, Outcome::Failed(_)) => EventType::SubOrchestrationInstanceFailed,
            (_, Outcome::Returned(_)) => EventType::TaskCompleted,
            (_, Outcome::Failed(_)) => EventType::TaskFailed,
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Context<'a> {
    instance_id: &'a str,
    is_replaying: bool,
    parent_instance_id: Option<&'a str>,
    input: &'a RawValue,
    upper_schema_version: u8,
    history: Vec<HistoryEvent<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct HistoryEvent<'a> {
    event_type: u8,
    event_id: i8,
    is_played: bool,
    timestamp: String,
    #[serde(flatten)]
    details: Option<Details<'a>>,
}

#[derive(Serialize)]
#[serde(untagged, rename_all_fields = "PascalCase")]
enum Details<'a> {
    Started { name: &'a str, version: Option<&'a str> },
    Completed { task_scheduled_id: u32, result: &'a str },
    Failed { task_scheduled_id: u32, reason: String, details: &'a str, failure_details: Json },
    Fired { timer_id: u32, fire_at: String },
    Raised { name: &'a str, input: &'a str },
}

/// The trigger's value for an episode that delivers the first `delivered` messages of the inbox.
pub(super) fn context(id: &str, instance: &Instance, clock_ms: u64, delivered: usize) -> Vec<u8> {
    let mut new: Vec<&Message> = instance.inbox.iter().take(delivered).collect();
    new.sort_by_key(|message| message.is_final);
    let played =
        instance.episodes.iter().map(|episode| (true, episode.clock_ms, Vec::from_iter(&episode.messages)));
    let start = &instance.start;
    let mut history = Vec::new();
    for (is_played, clock_ms, messages) in played.chain([(false, clock_ms, new)]) {
        let event = |event_type: EventType, at_ms, details| HistoryEvent {
            event_type: event_type as u8,
            event_id: -1,
            is_played,
            timestamp: format_time(at_ms),
            details,
        };
        history.push(event(EventType::OrchestratorStarted, clock_ms, None));
        if history.len() == 1 {
            let details = Details::Started { name: &start.name, version: start.version.as_deref() };
            history.push(event(EventType::ExecutionStarted, instance.started_ms, Some(details)));
        }
        for message in messages {
            let action = &instance.tasks[message.task].action;
            history.push(event(
                EventType::of(action, &message.outcome),
                message.at_ms,
                Some(details(action, message)),
            ));
        }
    }
    to_json(&Context {
        instance_id: id,
        is_replaying: !instance.episodes.is_empty(),
        parent_instance_id: start.parent.as_ref().map(|parent| parent.instance.as_str()),
        input: &start.input,
        upper_schema_version: SCHEMA_V2,
        history,
    })
}

fn details<'a>(action: &'a Action, message: &'a Message) -> Details<'a> {
    match (action, &message.outcome) {
        (Action::Wait { name }, Outcome::Returned(input)) => Details::Raised { name, input: input.get() },
        (_, Outcome::Returned(result)) => {
            Details::Completed { task_scheduled_id: message.number, result: result.get() }
        }
        (_, Outcome::Fired(due_ms)) => {
            Details::Fired { timer_id: message.number, fire_at: format_time(*due_ms) }
        }
        (_, Outcome::Failed(error)) => Details::Failed {
            task_scheduled_id: message.number,
            reason: reason(action, error),
            details: &error.stack,
            failure_details: json!({ "ErrorType": error.kind, "ErrorMessage": error.message }),
        },
    }
}

/// The text of a task's failure, as Azure words it.
pub(super) fn reason(action: &Action, error: &TaskError) -> String {
    match action {
        Action::Activity { name, .. } => format!("Activity function '{name}' failed: {}", error.message),
        Action::Child { name, .. } => orchestrator_failure(name, &error.message),
        _ => format!("The HTTP request failed: {}", error.message),
    }
}

pub(super) fn orchestrator_failure(name: &str, message: &str) -> String {
    format!("Orchestrator function '{name}' failed: {message}")
}

/// An orchestrator's answer.
#[derive(Default)]
pub(super) struct Answer {
    /// All actions since the start.
    pub(super) actions: Vec<Action>,
    /// The positions of the cancelled timers.
    pub(super) cancelled: Vec<usize>,
    pub(super) custom_status: Option<Raw>,
    pub(super) next: Next,
}

#[derive(Default)]
pub(super) enum Next {
    #[default]
    Wait,
    Complete(Raw),
    ContinueAsNew(Raw),
    Fail(String),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct State {
    is_done: bool,
    actions: Vec<Vec<WireAction>>,
    #[serde(default)]
    output: Raw,
    error: Option<String>,
    custom_status: Option<Raw>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct WireAction {
    action_type: u8,
    function_name: String,
    input: Raw,
    retry_options: Option<Retry>,
    instance_id: Option<String>,
    version: Option<String>,
    fire_at: String,
    is_canceled: bool,
    external_event_name: String,
    http_request: WireRequest,
    compound_actions: Vec<WireAction>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct WireRequest {
    method: String,
    uri: String,
    content: Option<String>,
    headers: Option<BTreeMap<String, Json>>,
    token_source: Json,
    asynchronous_pattern_enabled: Option<bool>,
}

impl Answer {
    /// Reads an orchestrator's state. An error fails the instance.
    pub(super) fn read(json: &[u8]) -> Result<Answer, String> {
        let state: State = serde_json::from_slice(json)
            .map_err(|error| format!("its result is not an orchestrator's state: {error}"))?;
        if let Some(status) = &state.custom_status {
            check_size("the custom status", status, CUSTOM_STATUS_BYTES_MAX)?;
        }
        let mut answer = Answer { custom_status: state.custom_status, ..Answer::default() };
        if let Some(error) = state.error {
            return Ok(Answer { next: Next::Fail(error), ..answer });
        }
        if state.is_done {
            check_size("the output", &state.output, DURABLE_VALUE_BYTES_MAX)?;
            answer.next = Next::Complete(state.output);
        }
        state.actions.into_iter().flatten().try_for_each(|action| answer.add(action))?;
        Ok(answer)
    }

    fn add(&mut self, wire: WireAction) -> Result<(), String> {
        let WireAction { function_name: name, input, retry_options: retry, version, .. } = wire;
        check_size("an input", &input, DURABLE_VALUE_BYTES_MAX)?;
        let action = match wire.action_type {
            0 | 1 => Action::Activity { name, input: unwrapped(input), retry },
            2 | 3 => Action::Child {
                name,
                input,
                retry,
                version,
                instance: wire.instance_id.filter(|id| !id.is_empty()),
            },
            4 => {
                self.next = Next::ContinueAsNew(input);
                return Ok(());
            }
            5 => {
                self.cancelled.extend(wire.is_canceled.then_some(self.actions.len()));
                Action::Timer { due_ms: read_time(&wire.fire_at)? }
            }
            6 => Action::Wait { name: wire.external_event_name },
            8 => Action::Http(http_request(wire.http_request)?),
            11 | 12 => return wire.compound_actions.into_iter().try_for_each(|action| self.add(action)),
            7 | 9 | 10 | 13 | 14 => return Err("durable entities are not supported".to_owned()),
            other => return Err(format!("actions of type {other} are not supported")),
        };
        self.actions.push(action);
        Ok(())
    }
}

/// A string in an activity's input holds the input's JSON text.
fn unwrapped(input: Raw) -> Raw {
    serde_json::from_str(input.get()).and_then(RawValue::from_string).unwrap_or(input)
}

fn http_request(wire: WireRequest) -> Result<HttpRequest, String> {
    if !wire.token_source.is_null() {
        return Err(
            "managed identities (tokenSource) are not supported; set the Authorization header".to_owned()
        );
    }
    let text = |value: Json| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    Ok(HttpRequest {
        method: wire.method.to_ascii_uppercase(),
        uri: wire.uri,
        headers: wire.headers.into_iter().flatten().map(|(name, value)| (name, text(value))).collect(),
        content: wire.content,
        polls: wire.asynchronous_pattern_enabled.unwrap_or(true),
    })
}

/// Reads a time or date, which is in UTC unless it has an offset. A time before 1970 becomes 0.
pub(super) fn read_time(text: &str) -> Result<u64, String> {
    // Python writes `datetime.min` with a year of one digit.
    if text.starts_with("1-01-01T") {
        return Ok(0);
    }
    parse_time_saturating(text).map_err(|error| error.to_string())
}

pub(super) fn check_size(what: &str, value: &RawValue, limit: usize) -> Result<(), String> {
    match value.get().len() {
        bytes if bytes > limit => Err(format!("{what} has {bytes} bytes, but the limit is {limit}")),
        _ => Ok(()),
    }
}

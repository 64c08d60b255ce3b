//! The stored events of an orchestration instance, and the signals that it accepts.
//!
//! A turn is a version byte, followed by one JSON array `[time, event]` for each event. Users' values keep their exact
//! JSON text.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

const VERSION: u8 = 1;

/// A user's value.
pub(super) type Raw = Box<RawValue>;

/// Something that has happened to an instance. A task is named by its position in the orchestrator's list of actions.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(super) enum Event {
    /// The first event of a journal.
    Started(Start),
    /// The orchestrator has answered an episode.
    Replayed {
        /// The orchestrator's clock in the episode.
        clock_ms: u64,
        /// How many messages of the inbox the episode has delivered.
        delivered: usize,
        /// The new actions.
        actions: Vec<Action>,
        /// The timers that the orchestrator has cancelled.
        cancelled: Vec<usize>,
    },
    CustomStatus(Raw),
    /// An attempt of a task has ended, or its timer has fired.
    Finished {
        task: usize,
        outcome: Outcome,
    },
    /// The instance of a sub-orchestration is stored as this run.
    ChildStarted {
        task: usize,
        run: String,
    },
    /// An HTTP request was answered with 202.
    Accepted {
        task: usize,
        location: String,
        due_ms: u64,
    },
    Raised(ExternalEvent),
    Suspended(bool),
    Ended(End),
}

/// How an instance, or its next generation, begins.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Start {
    /// The orchestrator.
    pub(super) name: String,
    pub(super) input: Raw,
    pub(super) version: Option<String>,
    /// Unique for the request that has started the instance, so that a repeated request recognizes its instance.
    pub(super) nonce: String,
    pub(super) parent: Option<Parent>,
    /// How often the instance has continued as new.
    pub(super) generation: u64,
}

/// The task that waits for a sub-orchestration.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Parent {
    pub(super) instance: String,
    pub(super) run: String,
    pub(super) task: usize,
    /// The number of the sub-orchestration's ancestors.
    pub(super) depth: u32,
}

/// Something that an orchestrator waits for.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(super) enum Action {
    Activity {
        name: String,
        input: Raw,
        retry: Option<Retry>,
    },
    Child {
        name: String,
        input: Raw,
        retry: Option<Retry>,
        instance: Option<String>,
        version: Option<String>,
    },
    Timer {
        due_ms: u64,
    },
    Wait {
        name: String,
    },
    Http(HttpRequest),
}

impl Action {
    /// The action's type and name, as the console shows them. A replay must not change them.
    pub(super) fn label(&self) -> (&'static str, &str) {
        match self {
            Action::Activity { name, .. } => ("Activity", name),
            Action::Child { name, .. } => ("SubOrchestration", name),
            Action::Timer { .. } => ("Timer", "Timer"),
            Action::Wait { name } => ("Event", name),
            Action::Http(request) => ("Http", &request.method),
        }
    }

    pub(super) fn retry(&self) -> Option<Retry> {
        match self {
            Action::Activity { retry, .. } | Action::Child { retry, .. } => *retry,
            _ => None,
        }
    }

    pub(super) fn input(&self) -> Option<&RawValue> {
        match self {
            Action::Activity { input, .. } | Action::Child { input, .. } => Some(input),
            _ => None,
        }
    }
}

/// A retry policy. The aliases are the packages' names. Their `retryTimeoutInMilliseconds` can't be honored, because they
/// wait for all attempts.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Retry {
    #[serde(alias = "maxNumberOfAttempts")]
    pub(super) attempts: u64,
    #[serde(alias = "firstRetryIntervalInMilliseconds")]
    first_ms: f64,
    #[serde(alias = "backoffCoefficient")]
    factor: Option<f64>,
    #[serde(alias = "maxRetryIntervalInMilliseconds")]
    max_ms: Option<f64>,
}

impl Retry {
    /// The delay after this attempt, counted from 1. The packages expect a timer after the last attempt too.
    pub(super) fn delay_ms(self, attempt: u64) -> u64 {
        if attempt >= self.attempts {
            return 0;
        }
        let delay = self.first_ms * self.factor.unwrap_or(1.0).powf(attempt as f64 - 1.0);
        delay.min(self.max_ms.filter(|max| *max > 0.0).unwrap_or(f64::MAX)) as u64
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct HttpRequest {
    pub(super) method: String,
    pub(super) uri: String,
    pub(super) headers: BTreeMap<String, String>,
    pub(super) content: Option<String>,
    /// Whether a 202 response with a `Location` is polled.
    pub(super) polls: bool,
}

fleetline_types::debug_without_secrets!(HttpRequest { method, polls });

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Outcome {
    Returned(Raw),
    Failed(TaskError),
    /// A timer with this due time has fired.
    Fired(u64),
}

impl Outcome {
    pub(super) fn failed(message: impl Into<String>) -> Outcome {
        Outcome::Failed(TaskError { message: message.into(), ..TaskError::default() })
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Outcome::Returned(value) => value.get().len(),
            Outcome::Failed(error) => error.message.len() + error.stack.len(),
            Outcome::Fired(_) => 0,
        }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct TaskError {
    pub(super) message: String,
    pub(super) stack: String,
    /// The exception's type, or empty.
    pub(super) kind: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ExternalEvent {
    pub(super) name: String,
    pub(super) input: Raw,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum End {
    Completed(Raw),
    Failed(String),
    Terminated(String),
}

impl End {
    /// The result of the parent's task.
    pub(super) fn outcome(&self) -> Outcome {
        match self {
            End::Completed(output) => Outcome::Returned(output.clone()),
            End::Failed(message) => Outcome::failed(message),
            End::Terminated(reason) => Outcome::failed(format!("the instance was terminated: {reason}")),
        }
    }
}

/// A message to a live instance. It travels between nodes, and isn't stored.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Signal {
    Raise(ExternalEvent),
    Suspend(bool),
    Terminate(String),
    ChildEnded { task: usize, nonce: String, outcome: Outcome },
}

/// The JSON of a value whose maps all have strings as keys, so that it can always be written.
pub(super) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_default()
}

/// Like [`to_json`], as a user's value.
pub(super) fn to_raw(value: &impl Serialize) -> Raw {
    serde_json::value::to_raw_value(value).unwrap_or_default()
}

/// Appends an event to a turn.
pub(super) fn append(turn: &mut Vec<u8>, at_ms: u64, event: &Event) {
    if turn.is_empty() {
        turn.push(VERSION);
    }
    turn.append(&mut to_json(&(at_ms, event)));
}

/// The events of a turn, with their times.
pub(super) fn read(turn: &[u8]) -> Result<Vec<(u64, Event)>, String> {
    match turn.split_first() {
        None => Ok(Vec::new()),
        Some((&VERSION, events)) => {
            let events: Result<_, _> = serde_json::Deserializer::from_slice(events).into_iter().collect();
            events.map_err(|error| format!("the instance's journal is damaged: {error}"))
        }
        Some((version, _)) => Err(format!("the instance's journal has the unknown version {version}")),
    }
}

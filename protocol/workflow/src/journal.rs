//! The stored form of a run: the events that its turns have recorded.
//!
//! A turn is one version byte, followed by one line of JSON for each event. The names in this file are therefore a
//! stored format, first written at feature level 3. Events hold results, so reading them evaluates no expression.

use fleetline_expression::Value;
use serde::{Deserialize, Serialize};

use crate::step::{Failure, Status, StepId};

const VERSION: u8 = 1;

/// The error code of a run whose trigger has failed. The run has the whole event.
pub(crate) const TRIGGER_FAILED: &str = "TriggerFailed";
/// The same for a run that has one element of `splitOn`.
pub(crate) const TRIGGER_FAILED_FOR_ELEMENT: &str = "TriggerFailedForElement";

/// A stored plan or journal can't be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the stored run can't be read: {0}")]
pub struct Damaged(pub String);

/// The input that a trigger gives to one run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Firing {
    /// The trigger's name.
    pub trigger: String,
    /// The value of `triggerOutputs()`.
    pub outputs: Value,
    /// The tracking ID, if it is not the run's ID.
    pub tracking_id: Option<String>,
    /// Whether the run executes its actions. A run that doesn't stores that as its end.
    #[serde(skip)]
    pub result: TriggerResult,
}

/// The result of evaluating a trigger for one run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum TriggerResult {
    /// The run executes its actions.
    #[default]
    Fired,
    /// The trigger can't be evaluated. The run fails at once, and keeps the event for a resubmission.
    Failed(Failure),
    /// The trigger no longer wants a resubmitted event. The run succeeds at once, which closes the earlier failure.
    Filtered,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Event {
    /// The first event of every journal.
    Triggered(Origin),
    /// The time of the following events.
    Time(i64),
    /// A step has begun that can't end at once.
    Began {
        step: StepId,
        #[serde(default, skip_serializing_if = "Value::is_null")]
        inputs: Value,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        timeout_ms: Option<u64>,
        work: Work,
    },
    /// A loop has begun its next iteration.
    Iteration { step: StepId, frame: u32 },
    /// A call has failed, and will be repeated. `progress` is what the attempts of a mail have achieved, if that has
    /// changed. It exists from feature level 4 on.
    Retry {
        step: StepId,
        error: Failure,
        due_ms: i64,
        #[serde(default, skip_serializing_if = "Value::is_null")]
        progress: Value,
    },
    /// A response has named a URL to read next. `items` are the elements of a page.
    Poll {
        step: StepId,
        location: String,
        due_ms: i64,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        items: Vec<Value>,
    },
    /// The pause before a retry or poll is over, and the call is made.
    Sent(StepId),
    /// A call's result was lost, and the call is made again. That uses up no retry. It exists from feature level 5 on.
    Interrupted(StepId),
    /// A webhook now only waits for its callback.
    Subscribed(StepId),
    /// A step has ended. The inputs of a variable action that succeeded are also the change to the variable.
    Ended(StepId, Ending),
    /// The tracked properties of a step that has ended.
    Tracked(StepId, Value),
    /// The run has ended, and all steps that were running are cancelled.
    Finished(Ending),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Origin {
    pub run: String,
    pub version: String,
    pub time_ms: i64,
    pub firing: Firing,
}

/// The work of a step between its beginning and its end.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Work {
    /// Runs one branch of a `Scope`, `If` or `Switch`.
    Branch(usize),
    /// Runs an iteration for each element of the inputs, `width` at a time.
    Foreach {
        width: u32,
    },
    Until {
        count: u32,
        timeout_ms: u64,
    },
    Sleep {
        due_ms: i64,
    },
    Call {
        computed_host: bool,
    },
    Webhook {
        computed_host: bool,
        callback_url: String,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Ending {
    pub status: Status,
    /// Only for a step without a `Began` event.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub inputs: Value,
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub outputs: Value,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<Failure>,
}

impl Ending {
    pub fn new(status: Status) -> Ending {
        Ending { status, ..Ending::default() }
    }

    pub fn success(outputs: Value) -> Ending {
        Ending { outputs, ..Ending::new(Status::Succeeded) }
    }

    pub fn failure(error: Failure) -> Ending {
        Ending { error: Some(error), ..Ending::new(Status::Failed) }
    }
}

impl Event {
    pub fn step(&self) -> Option<StepId> {
        match self {
            Event::Triggered(_) | Event::Time(_) | Event::Finished(_) => None,
            Event::Began { step, .. }
            | Event::Iteration { step, .. }
            | Event::Retry { step, .. }
            | Event::Poll { step, .. }
            | Event::Sent(step)
            | Event::Interrupted(step)
            | Event::Subscribed(step)
            | Event::Ended(step, _)
            | Event::Tracked(step, _) => Some(*step),
        }
    }

    /// Makes this an event of another step.
    pub fn set_step(&mut self, id: StepId) {
        match self {
            Event::Triggered(_) | Event::Time(_) | Event::Finished(_) => {}
            Event::Began { step, .. }
            | Event::Iteration { step, .. }
            | Event::Retry { step, .. }
            | Event::Poll { step, .. }
            | Event::Sent(step)
            | Event::Interrupted(step)
            | Event::Subscribed(step)
            | Event::Ended(step, _)
            | Event::Tracked(step, _) => *step = id,
        }
    }

    pub fn append_to(&self, turn: &mut Vec<u8>) {
        if turn.is_empty() {
            turn.reserve(512);
            turn.push(VERSION);
        }
        serde_json::to_writer(&mut *turn, self).expect("events have only string keys");
        turn.push(b'\n');
    }
}

/// The events of one turn.
pub(crate) fn decode(turn: &[u8]) -> Result<Vec<Event>, Damaged> {
    match turn {
        [] => Ok(Vec::new()),
        [VERSION, lines @ ..] => {
            let events = serde_json::Deserializer::from_slice(lines).into_iter().collect::<Result<_, _>>();
            // The parser's message could quote a secret.
            events.map_err(|error| Damaged(format!("event {} of a turn is malformed", error.line())))
        }
        [version, ..] => Err(Damaged(format!("a turn has the unknown version {version}"))),
    }
}

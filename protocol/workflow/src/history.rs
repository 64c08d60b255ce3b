//! Presents the journal of a run to users. Nothing in the result contains hidden data or credentials.
//!
//! The plan hides whole steps, and shown responses are masked. `withheld` finds the steps that read a masked value.

mod withheld;

use std::collections::BTreeSet;
use std::sync::Arc;

use fleetline_expression::Value;
use fleetline_expression::time::format_ms;
use serde::Serialize;

use self::withheld::Withheld;
use crate::hide_errors;
use crate::journal::Damaged;
use crate::plan::Plan;
use crate::plan::action::Kind;
use crate::redact_credentials::{SentSecrets, redact};
use crate::run::state::{State, Step};
use crate::run::{ACTION_FAILED, ACTION_TIMED_OUT, INVALID_TEMPLATE, LIMIT_EXCEEDED, Run, termination};
use crate::step::{Failure, Status, StepId};

/// Steps inside skipped containers take no room in the journal, so a loop could have millions. This many are listed.
const DERIVED_STEPS_MAX: usize = 20_000;

/// A run with its steps. Times are in ISO 8601.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct History {
    /// The run's status.
    pub status: Status,
    /// When the trigger fired.
    pub start_time: String,
    /// When the run ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_time: Option<String>,
    /// The run's tracking ID.
    pub client_tracking_id: String,
    /// Why the run failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<Failure>,
    /// The definition's evaluated `outputs`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outputs: Option<Value>,
    /// The outputs of the `Response` action.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub response: Option<Value>,
    /// The trigger.
    pub trigger: StepView,
    /// The steps that have a status, in the order of their start.
    pub steps: Vec<StepView>,
}

/// A trigger, or one action in one iteration.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct StepView {
    /// The name in the definition.
    pub name: String,
    /// The type in the definition.
    #[serde(rename = "type")]
    pub type_name: String,
    /// The step's status.
    pub status: Status,
    /// A name for the result, such as `OK` or `NotFound`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// Why the step failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<Failure>,
    /// When the step began.
    pub start_time: String,
    /// When the step ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_time: Option<String>,
    /// When the step will continue or time out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due_time: Option<String>,
    /// The iterations that the step belongs to, beginning with the outermost loop.
    pub repetition_indexes: Vec<Repetition>,
    /// How many iterations a loop has begun.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iteration_count: Option<u32>,
    /// The evaluated inputs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inputs: Option<Value>,
    /// The outputs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outputs: Option<Value>,
    /// Whether the inputs are secure data.
    pub inputs_hidden: bool,
    /// Whether the outputs are secure data.
    pub outputs_hidden: bool,
    /// The evaluated `trackedProperties`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tracked_properties: Option<Value>,
    /// The attempts that failed and were retried.
    pub retry_history: Vec<Attempt>,
}

/// One iteration of a loop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Repetition {
    /// The loop's name.
    pub scope_name: String,
    /// The iteration, from 0.
    pub item_index: u32,
}

/// A call that failed and was retried.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Attempt {
    /// When the call was made.
    pub start_time: String,
    /// When it failed.
    pub end_time: String,
    /// The error's code.
    pub code: String,
    /// Why it failed.
    pub error: Failure,
}

/// Reads a journal. Without content, the result has no inputs, outputs or error messages.
pub fn history(
    plan: Arc<Plan>,
    turns: impl IntoIterator<Item = impl AsRef<[u8]>>,
    with_content: bool,
) -> Result<History, Damaged> {
    Ok(History::of(&Run::fold(plan, turns)?, with_content))
}

impl History {
    pub(crate) fn of(run: &Run, with_content: bool) -> History {
        let state = &run.state;
        let viewer = Viewer::new(state, with_content);
        let hides_outputs = state.plan.hides_outputs || viewer.withheld.outputs();
        History {
            status: run.status(),
            start_time: format_ms(state.origin.time_ms),
            end_time: run.status().has_ended().then(|| format_ms(state.now_ms)),
            client_tracking_id: run.tracking_id().to_owned(),
            error: run
                .error()
                .map(|error| viewer.error(viewer.terminating_error().as_ref().unwrap_or(error))),
            outputs: viewer.content(&state.ending.outputs, hides_outputs),
            response: state.response.and_then(|id| viewer.step(id).outputs),
            trigger: viewer.trigger(),
            steps: viewer.listed_steps().into_iter().map(|id| viewer.step(id)).collect(),
        }
    }
}

struct Viewer<'a> {
    state: &'a State,
    with_content: bool,
    /// What the first step of each action has sent. A server can repeat it in a later response too.
    sent: SentSecrets,
    withheld: Withheld,
}

impl Viewer<'_> {
    fn new(state: &State, with_content: bool) -> Viewer<'_> {
        let mut viewer =
            Viewer { state, with_content, sent: SentSecrets::default(), withheld: Withheld::default() };
        if !with_content {
            return viewer;
        }
        let mut seen = BTreeSet::new();
        for (id, step) in state.steps.iter().filter(|(id, _)| seen.insert(id.action())) {
            let action = state.action(*id);
            viewer.sent.add(&step.inputs, &action.source["inputs"], &action.secret_inputs);
        }
        let has_masks = state.steps.iter().any(|(id, step)| {
            viewer.secrets_for(*id, step).is_some_and(|sent| {
                let mut errors =
                    step.error.as_deref().into_iter().chain(step.attempts.iter().map(|(.., error)| error));
                sent.mask(&step.outputs) != step.outputs
                    || errors.any(|error| sent.mask_text(&error.message) != error.message)
            })
        });
        if has_masks {
            viewer.withheld = Withheld::of(&viewer);
        }
        viewer
    }

    /// The secrets to mask in a step's response, if it is shown although a secret has led to it.
    fn secrets_for(&self, id: StepId, step: &Step) -> Option<SentSecrets> {
        let action = self.state.action(id);
        let follows_secret = action.follows_response || !action.secret_inputs.is_empty();
        (self.with_content && follows_secret && action.outside().is_some() && !action.hides_outputs).then(
            || {
                let mut sent = self.sent.clone();
                sent.add(&step.inputs, &action.source["inputs"], &action.secret_inputs);
                sent
            },
        )
    }

    fn content(&self, value: &Value, is_hidden: bool) -> Option<Value> {
        (self.with_content && !is_hidden && !value.is_null()).then(|| redact(value))
    }

    /// The error that a visible `Terminate` has given. The run records less if the step might have read a masked value.
    fn terminating_error(&self) -> Option<Failure> {
        let state = self.state;
        let (id, step) = state.steps.iter().find(|(id, step)| {
            matches!(state.action(**id).kind, Kind::Terminate) && step.status == Status::Succeeded
        })?;
        let action = state.action(*id);
        let is_hidden = !self.with_content || action.is_hidden() || self.withheld.action(id.action());
        termination(action, &redact(&step.inputs), false).ok()?.error.filter(|_| !is_hidden)
    }

    /// The error of a withheld step, which was recorded with its values.
    fn withheld_error(&self, id: StepId, error: &Failure) -> Failure {
        let action = self.state.action(id);
        match error.code.as_str() {
            _ if action.is_hidden() => error.clone(),
            INVALID_TEMPLATE => {
                Failure::new(INVALID_TEMPLATE, hide_errors::recorded_expression(&error.message))
            }
            LIMIT_EXCEEDED | ACTION_FAILED | ACTION_TIMED_OUT => error.clone(),
            _ => hide_errors::failure(error),
        }
    }

    fn error(&self, error: &Failure) -> Failure {
        let message = self.content(&Value::from(&error.message), false).unwrap_or_default();
        Failure { code: error.code.clone(), message: message.to_text().into_owned() }
    }

    fn trigger(&self) -> StepView {
        let State { plan, origin, .. } = self.state;
        let name = origin.firing.trigger.as_str();
        let error = self.state.trigger_error();
        StepView {
            name: name.to_owned(),
            type_name: plan.definition()["triggers"][name]["type"].to_text().into_owned(),
            status: if error.is_some() { Status::Failed } else { Status::Succeeded },
            code: Some(error.map_or("OK", |error| error.code.as_str()).into()),
            error: error.map(|error| self.error(error)),
            start_time: format_ms(origin.time_ms),
            end_time: Some(format_ms(origin.time_ms)),
            outputs: self.content(&origin.firing.outputs, plan.hides_trigger),
            outputs_hidden: plan.hides_trigger,
            ..StepView::default()
        }
    }

    /// The order and start time of a step. A step that never began takes them from its container.
    fn start(&self, id: StepId) -> (usize, i64) {
        let state = self.state;
        let recorded =
            std::iter::successors(Some(id), |inner| state.parent(*inner)).find_map(|id| state.steps.get(&id));
        recorded.map_or((usize::MAX, state.now_ms), |step| (step.order, step.start_ms))
    }

    fn listed_steps(&self) -> Vec<StepId> {
        let state = self.state;
        let actions = &state.plan.actions;
        let frames = state.frames.iter().map(|(number, frame)| (*number, Some(frame.owner.action())));
        let possible = std::iter::once((0, None)).chain(frames).flat_map(|(frame, owner)| {
            let inside = owner.map_or(0..actions.len(), |owner| owner + 1..actions[owner].end);
            inside.map(move |action| (StepId::new(frame, action), owner))
        });
        // The actions of a loop without iterations are listed once, in the frame of that loop.
        let derived = possible.filter(|(id, owner)| {
            let mut loops = std::iter::successors(state.action(*id).enclosing_loop, |inner| {
                actions[*inner].enclosing_loop
            })
            .take_while(|inner| Some(*inner) != *owner);
            !state.steps.contains_key(id)
                && loops.all(|inner| {
                    state.steps.get(&id.with_action(inner)).is_none_or(|step| step.frames.is_empty())
                })
                && state.status(*id).is_some()
        });
        let derived = derived.map(|(id, _)| id).take(DERIVED_STEPS_MAX);
        let mut listed: Vec<StepId> = state.steps.keys().copied().chain(derived).collect();
        listed.sort_by_cached_key(|id| self.start(*id).0);
        listed
    }

    fn step(&self, id: StepId) -> StepView {
        let state = self.state;
        let action = state.action(id);
        let is_withheld = self.withheld.action(id.action());
        let repetitions = state.frames_around(id.frame()).map(|(_, frame)| Repetition {
            scope_name: state.action(frame.owner).name.clone(),
            item_index: frame.index as u32,
        });
        let mut view = StepView {
            name: action.name.clone(),
            type_name: action.type_name.to_owned(),
            status: Status::Skipped,
            code: state.code(id),
            start_time: format_ms(self.start(id).1),
            repetition_indexes: repetitions.collect(),
            inputs_hidden: action.hides_inputs || is_withheld,
            outputs_hidden: action.hides_outputs || is_withheld,
            ..StepView::default()
        };
        view.repetition_indexes.reverse();
        let Some(step) = state.steps.get(&id) else {
            return StepView { end_time: Some(view.start_time.clone()), ..view };
        };
        let active = state.active.get(&id);
        let waits = active.is_some_and(|active| active.wake_ms.is_some() || active.exchange.is_subscribed);
        let sent = self.secrets_for(id, step);
        let outputs = sent.as_ref().map_or_else(|| step.outputs.clone(), |sent| sent.mask(&step.outputs));
        let hides_tracked =
            action.is_hidden() || is_withheld || (self.withheld.has_masks() && sent.is_some());
        let shown_error = |error: &Failure| {
            let error = if is_withheld { self.withheld_error(id, error) } else { error.clone() };
            let message =
                sent.as_ref().map_or_else(|| error.message.clone(), |sent| sent.mask_text(&error.message));
            self.error(&Failure { message, ..error })
        };
        let attempts = step.attempts.iter().map(|(start_ms, end_ms, error)| Attempt {
            start_time: format_ms(*start_ms),
            end_time: format_ms(*end_ms),
            code: error.code.clone(),
            error: shown_error(error),
        });
        StepView {
            status: if waits { Status::Waiting } else { step.status },
            error: step.error.as_deref().map(shown_error),
            end_time: step.status.has_ended().then(|| format_ms(step.end_ms)),
            due_time: active.and_then(|active| active.due_ms()).map(format_ms),
            iteration_count: action.is_loop().then_some(step.frames.len() as u32),
            inputs: self.content(&step.inputs, view.inputs_hidden),
            outputs: self.content(&outputs, view.outputs_hidden),
            tracked_properties: self.content(&step.tracked, hides_tracked),
            retry_history: attempts.collect(),
            ..view
        }
    }
}

//! The interpreter: advances one run by turns.
//!
//! A turn changes the state only by recording events, and [`Run::fold`] applies the same events with the same code. Among
//! the steps that can proceed, the step with the lowest ID goes first. So a run that is restored from its journal
//! continues exactly as it would have without the interruption.

mod begin;
mod calls;
mod compute;
mod memory;
mod resubmit;
mod scope;
pub(crate) mod state;
mod turn;
mod variables;

use std::sync::Arc;

pub(crate) use compute::{LIMIT_EXCEEDED, foreach_width, response, termination, until_work, wait_due_ms};
use fleetline_expression::Value;
pub(crate) use scope::INVALID_TEMPLATE;
use state::State;
pub(crate) use turn::{ACTION_FAILED, ACTION_TIMED_OUT};

use crate::call::{Call, CallId, Outcome};
use crate::host::Host;
use crate::journal::{self, Damaged, Ending, Event, Firing, Origin, TriggerResult, Work};
use crate::plan::Plan;
use crate::step::{Failure, Status, StepId};

/// Something that has happened to a run since its last turn.
#[derive(Clone, Debug)]
pub enum Input {
    /// A call has ended.
    Result {
        /// The call.
        call: CallId,
        /// Its result.
        outcome: Outcome,
    },
    /// The callback URL of a webhook step was called.
    Callback {
        /// The step.
        step: StepId,
        /// The request's `headers` and `body`.
        outputs: Value,
    },
    /// The run is cancelled. No error handler runs.
    Cancel,
    /// The run fails for a reason outside its definition. No error handler runs.
    Fail(Failure),
}

/// The result of a turn. Nothing in it may take effect before `events` are stored.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Turn {
    /// The next entry of the journal. It is empty if nothing has changed.
    pub events: Vec<u8>,
    /// The calls to make.
    pub calls: Vec<Call>,
    /// Earlier calls whose results are no longer needed.
    pub abandoned: Vec<CallId>,
    /// The answer to the request that started the run: `{statusCode, headers, body}`.
    pub response: Option<Value>,
    /// When the run needs its next turn even without an input.
    pub due_ms: Option<i64>,
    /// Whether the turn ended at a limit, so that the next turn can follow at once.
    pub is_ready: bool,
    /// The run's status after the turn.
    pub status: Status,
}

/// One execution of a workflow.
#[derive(derive_more::Debug)]
#[debug("Run {{ id: {:?}, status: {:?}, .. }}", self.id(), self.status())]
pub struct Run {
    pub(crate) state: State,
    /// Events that have been applied, but not yet returned by a turn.
    unstored: Vec<u8>,
    /// The size of all earlier turns.
    stored_bytes: usize,
    /// The memory of the recorded values, without their text.
    structure_bytes: usize,
}

impl Run {
    /// Creates a run. Its first turn records the trigger.
    pub fn start(plan: Arc<Plan>, id: &str, version: &str, mut firing: Firing, now_ms: i64) -> Run {
        let ending = match std::mem::take(&mut firing.result) {
            TriggerResult::Fired => None,
            TriggerResult::Failed(error) => Some(Ending::failure(error)),
            TriggerResult::Filtered => Some(Ending::new(Status::Succeeded)),
        };
        let origin = Origin { run: id.to_owned(), version: version.to_owned(), time_ms: now_ms, firing };
        let mut unstored = Vec::new();
        let event = Event::Triggered(origin.clone());
        event.append_to(&mut unstored);
        let mut run = Run {
            state: State::new(plan, origin),
            unstored,
            stored_bytes: 0,
            structure_bytes: memory::structure_bytes(&event),
        };
        if let Some(ending) = ending {
            run.record(Event::Finished(ending)).expect("invariant: a new run can end");
        }
        run
    }

    /// Restores a run from the events of all its turns.
    pub fn fold(plan: Arc<Plan>, turns: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Run, Damaged> {
        let no_trigger = || Damaged("the journal doesn't begin with a trigger".into());
        let mut state: Option<State> = None;
        let mut stored_bytes = 0;
        let mut structure_bytes = 0;
        for turn in turns {
            stored_bytes += turn.as_ref().len();
            for event in journal::decode(turn.as_ref())? {
                structure_bytes += memory::structure_bytes(&event);
                match (&mut state, event) {
                    (Some(state), event) => state.apply(event)?,
                    (None, Event::Triggered(origin)) => state = Some(State::new(plan.clone(), origin)),
                    (None, _) => return Err(no_trigger()),
                }
            }
        }
        let mut state = state.ok_or_else(no_trigger)?;
        state.next_move();
        Ok(Run { state, unstored: Vec::new(), stored_bytes, structure_bytes })
    }

    /// Records the inputs, and runs steps until all of them wait or the turn reaches a limit.
    ///
    /// An input that is late or repeated is ignored.
    pub fn turn(&mut self, inputs: Vec<Input>, host: &mut dyn Host) -> Turn {
        let effects = turn::take(self, inputs, host);
        self.complete(effects)
    }

    /// Records that an open call has lost its result and is made again. The history shows that as a failed attempt. The
    /// events are appended to `events`, which are those of the last turn.
    pub fn record_interruption(&mut self, call: CallId, now_ms: i64, events: &mut Vec<u8>) {
        let length = events.len();
        for event in [Event::Time(now_ms), Event::Interrupted(call.step())] {
            let before = events.len();
            event.append_to(events);
            if self.state.apply(event).is_err() {
                events.truncate(before);
            }
        }
        self.stored_bytes += events.len() - length;
    }

    /// A first turn that records the trigger and runs no step, for a run that has to wait for other runs.
    pub fn hold(&mut self) -> Turn {
        Turn { due_ms: None, is_ready: false, ..self.complete(Turn::default()) }
    }

    fn complete(&mut self, effects: Turn) -> Turn {
        let events = std::mem::take(&mut self.unstored);
        self.stored_bytes += events.len();
        let is_ready = self.state.next_move().is_some();
        Turn { events, is_ready, due_ms: self.due_ms(), status: self.status(), ..effects }
    }

    /// Applies an event and adds it to the current turn, or does neither.
    fn record(&mut self, event: Event) -> Result<(), Damaged> {
        let length = self.unstored.len();
        event.append_to(&mut self.unstored);
        self.structure_bytes += memory::structure_bytes(&event);
        self.state.apply(event).inspect_err(|_| self.unstored.truncate(length))
    }

    /// The calls that were returned by earlier turns and have no result yet.
    pub fn open_calls(&self) -> Vec<Call> {
        let open = self.state.active.iter().filter(|(id, active)| active.open_call(**id).is_some());
        open.filter_map(|(id, _)| calls::describe(&self.state, *id)).collect()
    }

    /// Whether the step is a webhook that still waits.
    pub fn accepts_callback(&self, step: StepId) -> bool {
        self.state.active.get(&step).is_some_and(|active| matches!(active.work, Work::Webhook { .. }))
    }

    /// `Running`, `Succeeded`, `Failed` or `Cancelled`.
    pub fn status(&self) -> Status {
        self.state.ending.status
    }

    /// When the run needs its next turn even without an input.
    pub fn due_ms(&self) -> Option<i64> {
        self.state.due_ms()
    }

    /// The outputs of the `Response` action, once it has run.
    pub fn response(&self) -> Option<&Value> {
        self.state.response.map(|step| &self.state.steps[&step].outputs)
    }

    /// Why the run failed. The text contains no hidden data.
    pub fn error(&self) -> Option<&Failure> {
        self.state.ending.error.as_ref()
    }

    /// The action and the error code of the step that has failed last, without the containers around it. Unlike the run's own
    /// error, neither can come from the run's data.
    pub fn last_failed_step(&self) -> Option<(&str, &str)> {
        let failed =
            self.state.steps.iter().filter_map(|(id, step)| Some((id, step, step.error.as_deref()?)));
        let causes = failed.filter(|(.., error)| error.code != turn::ACTION_FAILED);
        let (id, _, error) = causes.max_by_key(|(_, step, _)| (step.end_ms, step.order))?;
        Some((&self.state.action(*id).name, &error.code))
    }

    /// Whether the run has failed because its trigger couldn't be evaluated.
    pub fn has_failed_trigger(&self) -> bool {
        self.state.trigger_error().is_some()
    }

    /// The trigger firing that started the run.
    pub fn firing(&self) -> &Firing {
        &self.state.origin.firing
    }

    /// The run's ID.
    pub fn id(&self) -> &str {
        &self.state.origin.run
    }

    /// The tracking ID that the trigger gave, or else the run's ID.
    pub fn tracking_id(&self) -> &str {
        self.state.tracking_id()
    }

    /// The plan that the run started with.
    pub fn plan(&self) -> &Arc<Plan> {
        &self.state.plan
    }

    /// An estimate of the memory that the run uses, without its plan.
    pub fn memory_bytes(&self) -> usize {
        // The constant stands for the first node of each map.
        5000 + self.structure_bytes
            + 4 * (self.stored_bytes + self.unstored.len())
            + 2 * size_of::<state::Step>() * self.state.steps.len()
    }
}

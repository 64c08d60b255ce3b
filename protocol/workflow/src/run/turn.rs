//! Takes one turn: records the inputs, and then makes the moves that the state allows.

use fleetline_expression::Value;

use super::begin::{Beginning, begin};
use super::compute::{LIMIT_EXCEEDED, check_size};
use super::scope::Scope;
use super::state::Move;
use super::{Input, Run, Turn, calls};
use crate::host::Host;
use crate::journal::{Damaged, Ending, Event, Work};
use crate::limits::{
    JOURNAL_BYTES_MAX, TRACKED_BYTES_MAX, TURN_BYTES_MAX, TURN_STEPS_MAX, VALUE_BYTES_MAX, measure,
};
use crate::plan::Plan;
use crate::plan::action::Kind;
use crate::step::{Failure, Status, StepId};

pub(crate) const ACTION_FAILED: &str = "ActionFailed";
pub(crate) const ACTION_TIMED_OUT: &str = "ActionTimedOut";

/// Returns the calls and the response of the turn. Its events are left in the run.
pub(super) fn take(run: &mut Run, inputs: Vec<Input>, host: &mut dyn Host) -> Turn {
    if run.status().has_ended() {
        return Turn::default();
    }
    let plan = run.plan().clone();
    let had_responded = run.stored_bytes > 0 && run.response().is_some();
    let mut taker = Taker::new(run, &plan, host);
    if let Err(error) = taker.advance(inputs) {
        // Only a damaged journal leads here. Finishing fails only if the run has already ended.
        taker.finish(Ending::failure(Failure::new("InternalError", error.to_string()))).ok();
    }
    Turn { response: taker.run.response().filter(|_| !had_responded).cloned(), ..taker.effects }
}

pub(super) struct Taker<'a> {
    run: &'a mut Run,
    plan: &'a Plan,
    host: &'a mut dyn Host,
    effects: Turn,
}

impl<'a> Taker<'a> {
    /// `plan` is the run's plan.
    pub(super) fn new(run: &'a mut Run, plan: &'a Plan, host: &'a mut dyn Host) -> Taker<'a> {
        Taker { run, plan, host, effects: Turn::default() }
    }

    fn advance(&mut self, inputs: Vec<Input>) -> Result<(), Damaged> {
        let (bytes_before, time_before) = (self.run.unstored.len(), self.run.state.now_ms);
        let now_ms = self.host.now_ms();
        if now_ms > time_before {
            self.run.record(Event::Time(now_ms))?;
        }
        let bytes_with_time = self.run.unstored.len();
        for input in inputs {
            self.accept(input)?;
        }
        for count in 0..TURN_STEPS_MAX {
            let bytes = self.run.unstored.len();
            if self.run.stored_bytes + bytes > JOURNAL_BYTES_MAX && !self.run.status().has_ended() {
                let message = format!("the run's history exceeds the limit of {JOURNAL_BYTES_MAX} bytes");
                return self.finish(Ending::failure(Failure::new(LIMIT_EXCEEDED, message)));
            }
            let Some(next) = self.run.state.next_move() else { break };
            if bytes >= TURN_BYTES_MAX || (count > 0 && self.host.should_yield()) {
                break;
            }
            self.make(next)?;
        }
        if self.run.unstored.len() == bytes_with_time {
            // Nothing has happened, so the time is not worth a write.
            self.run.unstored.truncate(bytes_before);
            self.run.state.now_ms = time_before;
        }
        Ok(())
    }

    fn accept(&mut self, input: Input) -> Result<(), Damaged> {
        match input {
            _ if self.run.status().has_ended() => Ok(()),
            Input::Result { call, outcome } => {
                match calls::on_result(&self.run.state, call, outcome, self.host) {
                    Some(Event::Ended(step, ending)) => self.end(step, ending),
                    Some(event) => self.run.record(event),
                    None => Ok(()),
                }
            }
            Input::Callback { step, outputs } if self.run.accepts_callback(step) => {
                self.abandon(Some(step));
                self.end(step, Ending::success(outputs))
            }
            Input::Callback { .. } => Ok(()),
            Input::Cancel => self.finish(Ending::new(Status::Cancelled)),
            Input::Fail(error) => self.finish(Ending::failure(error)),
        }
    }

    fn scope(&mut self, step: Option<StepId>) -> Scope<'_> {
        Scope::new(&self.run.state, self.host, step)
    }

    fn make(&mut self, next: Move) -> Result<(), Damaged> {
        let plan = self.plan;
        match next {
            Move::Begin(step) => match begin(&mut self.scope(Some(step)), &plan.actions[step.action()]) {
                (inputs, Beginning::Ends(ending)) => self.end(step, Ending { inputs, ..ending }),
                (inputs, Beginning::Works(work, timeout_ms)) => {
                    self.record_and_call(step, Event::Began { step, inputs, timeout_ms, work })
                }
                (inputs, Beginning::Terminates(ending)) => {
                    self.end(step, Ending { inputs, ..Ending::new(Status::Succeeded) })?;
                    self.finish(ending)
                }
            },
            Move::Skip(step) => self.run.record(Event::Ended(step, Ending::new(Status::Skipped))),
            Move::Wake(step) => self.end(step, Ending::new(Status::Succeeded)),
            Move::Send(step) => self.record_and_call(step, Event::Sent(step)),
            Move::Iterate(step) => {
                self.run.record(Event::Iteration { step, frame: self.run.state.next_frame() })
            }
            Move::Close(step) => match self.close(step) {
                Some(ending) => self.end(step, ending),
                None => self.make(Move::Iterate(step)),
            },
            Move::TimeOut(step) => {
                self.abandon(Some(step));
                self.end(step, timed_out())
            }
            Move::Finish => {
                let outputs = or_error(self.scope(None).evaluate("outputs", &plan.outputs), VALUE_BYTES_MAX);
                self.finish(Ending { outputs, ..self.ending_of(&[0], &plan.top_level) })
            }
        }
    }

    fn record_and_call(&mut self, step: StepId, event: Event) -> Result<(), Damaged> {
        self.run.record(event)?;
        self.effects.calls.extend(calls::describe(&self.run.state, step));
        Ok(())
    }

    /// How a container ends, or `None` if an `Until` needs another iteration.
    pub(super) fn close(&mut self, id: StepId) -> Option<Ending> {
        let action = &self.plan.actions[id.action()];
        let state = &self.run.state;
        let step = &state.steps[&id];
        match (&state.active[&id].work, &action.kind) {
            (Work::Branch(taken), _) => Some(self.ending_of(&[id.frame()], &action.branches[*taken])),
            (Work::Until { count, timeout_ms }, Kind::Until { condition, fails_at_limit }) => {
                let is_late = state.now_ms >= step.start_ms.saturating_add_unsigned(*timeout_ms);
                let is_at_limit = is_late || step.frames.len() >= *count as usize;
                let last = *step.frames.last()?;
                let mut scope = self.scope(Some(id));
                scope.frame = last;
                match scope.test("expression", condition) {
                    Err(error) => Some(Ending::failure(error)),
                    Ok(false) if !is_at_limit => None,
                    Ok(false) if *fails_at_limit && is_late => Some(timed_out()),
                    Ok(false) if *fails_at_limit => {
                        Some(Ending::failure(Failure::new(LIMIT_EXCEEDED, "the loop has reached its count")))
                    }
                    Ok(_) => Some(self.ending_of(&[last], &action.branches[0])),
                }
            }
            _ => Some(self.ending_of(&step.frames, &action.branches[0])),
        }
    }

    /// The status of a branch over the given frames. An error names the innermost action that failed.
    fn ending_of(&self, frames: &[u32], members: &[usize]) -> Ending {
        let state = &self.run.state;
        let Some(failed) = frames.iter().find_map(|frame| state.unhandled_failure(*frame, members)) else {
            return Ending::new(Status::Succeeded);
        };
        let action = state.action(failed);
        let cause = state.steps[&failed].error.as_deref().cloned().unwrap_or_default();
        if cause.code == ACTION_FAILED && !action.branches.is_empty() {
            return Ending::failure(cause);
        }
        Ending::failure(Failure::new(ACTION_FAILED, format!("{} failed with {}", action.name, cause.code)))
    }

    pub(super) fn end(&mut self, step: StepId, mut ending: Ending) -> Result<(), Damaged> {
        if let Err(error) = check_size("the outputs", &ending.outputs) {
            ending = Ending { inputs: ending.inputs, ..Ending::failure(error) };
        }
        self.run.record(Event::Ended(step, ending))?;
        let tracked = &self.plan.actions[step.action()].tracked;
        if tracked.as_constant().is_some_and(Value::is_null) {
            return Ok(());
        }
        let values = self.scope(Some(step)).evaluate("trackedProperties", tracked);
        self.run.record(Event::Tracked(step, or_error(values, TRACKED_BYTES_MAX)))
    }

    fn finish(&mut self, ending: Ending) -> Result<(), Damaged> {
        self.abandon(None);
        self.run.record(Event::Finished(ending))
    }

    /// Gives up the calls and subscriptions of a step and of the steps inside it, or of the whole run.
    fn abandon(&mut self, step: Option<StepId>) {
        let state = &self.run.state;
        for id in state.active_inside(step).into_iter().chain(step) {
            let active = &state.active[&id];
            let open = active.open_call(id);
            let unsent = self.effects.calls.iter().position(|call| Some(call.id) == open);
            if let Some(position) = unsent {
                self.effects.calls.remove(position);
            } else {
                self.effects.abandoned.extend(open);
            }
            if unsent.is_none() || active.exchange.sequence > 0 {
                self.effects.calls.extend(calls::unsubscribe(state, id));
            }
        }
    }
}

fn timed_out() -> Ending {
    let error = Failure::new(ACTION_TIMED_OUT, "the action did not end within its limit.timeout");
    Ending { status: Status::TimedOut, ..Ending::failure(error) }
}

/// Tracked properties and the run's outputs only report, so their errors are shown in their place and fail nothing.
fn or_error(evaluated: Result<Value, Failure>, bytes_max: usize) -> Value {
    let checked = evaluated.and_then(|value| match measure("the values", &value, bytes_max) {
        Ok(_) => Ok(value),
        Err(message) => Err(Failure::new(LIMIT_EXCEEDED, message)),
    });
    checked.unwrap_or_else(|error| Value::object([("error", error.to_value())]))
}

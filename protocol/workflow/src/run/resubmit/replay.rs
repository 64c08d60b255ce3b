//! Executes the new run's plan up to the actions that run again, with the results of the earlier run in place of calls and waits.
//!
//! The replay has the ID and the clock of the earlier run, and makes its moves in the order of the earlier journal. So parallel
//! branches and iterations change variables in the same order. A move that the earlier run didn't make comes first.
//!
//! Invariants:
//! 1. The replay leaves no call or wait open. A step without a result stays untouched, and begins in the new run's first turn.
//! 2. A call keeps its result only together with its inputs.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::sync::Arc;

use super::earlier::Earlier;
use super::same_inputs::Comparison;
use super::{Cut, misfit};
use crate::host::Host;
use crate::journal::{self, Damaged, Ending, Event};
use crate::limits::RESUBMIT_BYTES_MAX;
use crate::plan::Plan;
use crate::plan::action::Kind;
use crate::run::Run;
use crate::run::begin::{Beginning, begin};
use crate::run::scope::Scope;
use crate::run::state::{Move, State};
use crate::run::turn::Taker;
use crate::step::{Status, StepId};

/// The end of a replay.
pub(super) struct Replayed {
    pub run: Run,
    /// The steps of the earlier run whose results were copied.
    pub kept: BTreeSet<StepId>,
}

impl Replayed {
    /// A new run with the same steps.
    pub fn to_run(&self, id: &str, version: &str, now_ms: i64) -> Result<Run, String> {
        let mut run = Run::start(self.run.plan().clone(), id, version, self.run.firing().clone(), now_ms);
        let events = journal::decode(&self.run.unstored).map_err(|error| error.to_string())?;
        events
            .into_iter()
            .skip(1)
            .try_for_each(|event| run.record(event))
            .map_err(|error| error.to_string())?;
        Ok(run)
    }
}

/// With a host, the steps that only compute are evaluated again. Without a host, `plan` must be the earlier run's plan, and all
/// steps keep their results.
pub(super) fn run<'a>(
    earlier: &'a Earlier,
    plan: Arc<Plan>,
    cut: &'a Cut,
    host: Option<&'a mut dyn Host>,
) -> Result<Replayed, String> {
    let old = &earlier.run.state;
    let origin = &old.origin;
    let mut replay = Replay {
        earlier,
        cut,
        host,
        old_actions: plan.actions.iter().map(|action| old.plan.find_action(&action.name)).collect(),
        run: Run::start(plan, &origin.run, &origin.version, origin.firing.clone(), origin.time_ms),
        past: State::new(old.plan.clone(), origin.clone()),
        position: 1,
        old_frames: BTreeMap::from([(0, 0)]),
        queue: BTreeSet::new(),
        kept: BTreeSet::new(),
        without_result: Vec::new(),
    };
    replay.execute()?;
    replay.check_first()?;
    Ok(Replayed { run: replay.run, kept: replay.kept })
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    /// Makes the step's next move.
    Move,
    /// Ends the step as it has ended in the earlier run.
    End,
}

struct Replay<'a> {
    earlier: &'a Earlier,
    cut: &'a Cut,
    host: Option<&'a mut dyn Host>,
    run: Run,
    /// The earlier run before its event at `position`.
    past: State,
    position: usize,
    /// For each action, the action of the same name in the earlier plan.
    old_actions: Vec<Option<usize>>,
    /// For each frame, the frame of the same iteration in the earlier run.
    old_frames: BTreeMap<u32, u32>,
    /// By the position of the matching event, which is 0 if the earlier run has none.
    queue: BTreeSet<(usize, Task, StepId)>,
    kept: BTreeSet<StepId>,
    /// The steps that could begin, but must be left to the new run.
    without_result: Vec<StepId>,
}

impl Replay<'_> {
    fn execute(&mut self) -> Result<(), String> {
        loop {
            for id in self.run.state.take_candidates() {
                self.schedule(id);
            }
            let Some((position, task, id)) = self.queue.pop_first() else { return Ok(()) };
            match (task, self.next_move(id)) {
                (Task::End, _) if self.run.state.active.contains_key(&id) => {
                    self.advance_to(position)?;
                    self.keep_end(id)?;
                }
                (Task::Move, Some((next, due))) if due == position => {
                    self.advance_to(position)?;
                    if self.make(next)? {
                        self.schedule(id);
                    }
                }
                (Task::Move, _) => self.schedule(id),
                (Task::End, _) => {}
            }
            if self.run.unstored.len() > RESUBMIT_BYTES_MAX {
                return Err(format!(
                    "the results to keep exceed {RESUBMIT_BYTES_MAX} bytes; resubmit the whole run"
                ));
            }
        }
    }

    fn schedule(&mut self, id: StepId) {
        if let Some((_, position)) = self.next_move(id) {
            self.queue.insert((position, Task::Move, id));
        }
    }

    /// A step's move, with the position of the matching event.
    fn next_move(&self, id: StepId) -> Option<(Move, usize)> {
        let state = &self.run.state;
        let next = state.move_of(id).filter(|_| !self.cut.repeats[id.action()])?;
        let index = match next {
            Move::Begin(_) | Move::Skip(_) => 0,
            Move::Iterate(_) | Move::Close(_) => 1 + state.steps[&id].frames.len(),
            // Only the earlier run says when waits, calls and timeouts end.
            Move::TimeOut(_) | Move::Wake(_) | Move::Send(_) | Move::Finish => return None,
        };
        if let Some(position) = self.old_step(id).and_then(|old| self.earlier.positions(old).get(index)) {
            return Some((next, *position));
        }
        let mut around = std::iter::successors(state.parent(id), |inner| state.parent(*inner));
        let is_too_late = around.any(|outer| {
            let deadline_ms = state.active.get(&outer).and_then(|active| active.deadline_ms);
            deadline_ms.is_some_and(|deadline_ms| deadline_ms <= state.now_ms)
        });
        (!is_too_late).then_some((next, 0))
    }

    /// The step of the earlier run with the same name and type, in the same iteration.
    fn old_step(&self, id: StepId) -> Option<StepId> {
        let old = &self.earlier.run.state;
        let old_id = StepId::new(*self.old_frames.get(&id.frame())?, self.old_actions[id.action()]?);
        let (before, now) = (old.action(old_id), self.run.state.action(id));
        let is_same =
            before.type_name == now.type_name && discriminant(&before.kind) == discriminant(&now.kind);
        (is_same && old.steps.contains_key(&old_id)).then_some(old_id)
    }

    /// Moves the earlier run and the clock forward.
    fn advance_to(&mut self, position: usize) -> Result<(), String> {
        while self.position < position {
            self.past.apply(self.earlier.events[self.position].clone()).map_err(|error| error.to_string())?;
            self.position += 1;
        }
        if self.past.now_ms > self.run.state.now_ms {
            self.run.state.apply(Event::Time(self.past.now_ms)).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Returns `false` if the move is left to the new run.
    fn make(&mut self, next: Move) -> Result<bool, String> {
        match next {
            Move::Begin(id) => {
                let has_begun = if self.host.is_some() { self.evaluate(id)? } else { self.copy(id)? };
                self.without_result.extend((!has_begun).then_some(id));
                Ok(has_begun)
            }
            Move::Skip(id) => self.record(id, Event::Ended(id, Ending::new(Status::Skipped))).map(|()| true),
            Move::Iterate(id) => self.iterate(id).map(|()| true),
            Move::Close(id) => self.close(id),
            Move::TimeOut(_) | Move::Wake(_) | Move::Send(_) | Move::Finish => Ok(false),
        }
    }

    /// Begins a step of an unchanged plan.
    fn copy(&mut self, id: StepId) -> Result<bool, String> {
        let Some(old_id) = self.old_step(id) else { return Ok(false) };
        let action = self.run.state.action(id);
        match self.earlier.run.state.steps[&old_id].status {
            Status::Succeeded if matches!(action.kind, Kind::Terminate) => Err(self.terminates(id)),
            Status::Skipped => Ok(false),
            _ if action.branches.is_empty() && self.earlier.end_of(old_id).is_none() => Ok(false),
            _ => self.keep(old_id, id).map(|()| true),
        }
    }

    /// Begins a step of a corrected plan.
    fn evaluate(&mut self, id: StepId) -> Result<bool, String> {
        let (earlier, plan) = (self.earlier, self.run.plan().clone());
        let action = &plan.actions[id.action()];
        let Some(host) = self.host.as_deref_mut() else { return Ok(false) };
        let fresh = match begin(&mut Scope::new(&self.run.state, host, Some(id)), action) {
            (inputs, Beginning::Ends(ending)) => Event::Ended(id, Ending { inputs, ..ending }),
            (inputs, Beginning::Works(work, timeout_ms)) => {
                Event::Began { step: id, inputs, timeout_ms, work }
            }
            (_, Beginning::Terminates(_)) => return Err(self.terminates(id)),
        };
        let is_call = action.outside().is_some();
        let needs_result = is_call || matches!(action.kind, Kind::Wait);
        if let Some(old_id) = self.old_step(id)
            && let position = earlier.positions(old_id)[0]
            && let recorded = earlier.event_for(position, id)
            && has_begun_well(&recorded)
            && (!needs_result || earlier.end_of(old_id).is_some())
        {
            let old_step = &earlier.run.state.steps[&old_id];
            let keeps = match &fresh {
                Event::Began { inputs, .. } if is_call => self
                    .comparison(old_id, id, position)
                    .is_some_and(|mut steps| steps.is_same_call(&old_step.inputs, inputs)),
                _ if needs_result => !is_call,
                // If nothing has changed, the difference comes from a random number, the time or the run's ID.
                _ => {
                    has_begun_well(&fresh)
                        && fresh != recorded
                        && self
                            .comparison(old_id, id, position)
                            .is_some_and(|mut steps| steps.computes_the_same())
                }
            };
            if keeps {
                return self.keep(old_id, id).map(|()| true);
            }
            if is_call && old_step.status == Status::Succeeded {
                let reason = "has succeeded with other inputs than it gets in the current version";
                return Err(misfit(&plan, id.action(), reason));
            }
        }
        match fresh {
            Event::Ended(_, ending) => self.end(id, ending)?,
            _ if needs_result => return Ok(false),
            began => {
                self.record(id, began)?;
                self.schedule_end(id);
            }
        }
        Ok(true)
    }

    /// Compares a step with the earlier step, as that was before its event at `position`.
    fn comparison(&mut self, old_id: StepId, id: StepId, position: usize) -> Option<Comparison<'_>> {
        Some(Comparison {
            before: (&self.past, old_id),
            now: (&self.run.state, id),
            has_variables_of_step: self.position == position,
            host: &mut **self.host.as_mut()?,
        })
    }

    fn iterate(&mut self, id: StepId) -> Result<(), String> {
        let (frame, index) = (self.run.state.next_frame(), self.run.state.steps[&id].frames.len());
        let old_frame =
            self.old_step(id).and_then(|old| self.earlier.run.state.steps[&old].frames.get(index).copied());
        self.old_frames.extend(old_frame.map(|old_frame| (frame, old_frame)));
        self.record(id, Event::Iteration { step: id, frame })
    }

    /// Ends a container, or begins the next iteration of an `Until`.
    fn close(&mut self, id: StepId) -> Result<bool, String> {
        let earlier = self.earlier;
        let index = 1 + self.run.state.steps[&id].frames.len();
        let recorded =
            self.old_step(id).and_then(|old_id| Some((old_id, *earlier.positions(old_id).get(index)?)));
        let recorded =
            recorded.filter(|(_, position)| !matches!(earlier.events[*position], Event::Tracked(..)));
        let went_on =
            recorded.is_some_and(|(_, position)| matches!(earlier.events[position], Event::Iteration { .. }));
        // The condition of an unchanged `Until` may read the time or a random number.
        let repeats_decision = recorded.is_some_and(|(old_id, position)| {
            matches!(self.run.state.action(id).kind, Kind::Until { .. })
                && self.comparison(old_id, id, position).is_some_and(|mut steps| steps.computes_the_same())
        });
        match self.host.as_deref_mut().map(|host| {
            let plan = self.run.plan().clone();
            Taker::new(&mut self.run, &plan, host).close(id)
        }) {
            None if recorded.is_none() => return Ok(false),
            None if went_on => self.iterate(id)?,
            Some(_) if went_on && repeats_decision => self.iterate(id)?,
            Some(Some(ending)) => self.end(id, ending)?,
            Some(None) if !repeats_decision => self.iterate(id)?,
            None | Some(None) => self.keep_end(id)?,
        }
        Ok(true)
    }

    /// Copies the beginning of a step, or all of a step that has ended at once.
    fn keep(&mut self, old_id: StepId, id: StepId) -> Result<(), String> {
        let earlier = self.earlier;
        self.kept.insert(old_id);
        let positions = earlier.positions(old_id);
        let has_work = matches!(earlier.events[positions[0]], Event::Began { .. });
        for position in &positions[..if has_work { 1 } else { positions.len() }] {
            self.record(id, earlier.event_for(*position, id))?;
        }
        if has_work {
            self.schedule_end(id);
        }
        Ok(())
    }

    /// Lets a call or a wait end as before. A container ends by itself, unless its timeout has stopped the steps inside it.
    fn schedule_end(&mut self, id: StepId) {
        let Some(old_id) = self.old_step(id) else { return };
        let action = self.run.state.action(id);
        let has_timed_out = self.earlier.run.state.steps[&old_id].status == Status::TimedOut
            && !matches!(action.kind, Kind::Until { .. })
            && !self.cut.repeats[id.action()..action.end].contains(&true);
        if let Some(position) =
            self.earlier.end_of(old_id).filter(|_| action.branches.is_empty() || has_timed_out)
        {
            self.queue.insert((position, Task::End, id));
        }
    }

    /// Copies the attempts and the end of a step that has begun.
    fn keep_end(&mut self, id: StepId) -> Result<(), String> {
        let earlier = self.earlier;
        let positions = self.old_step(id).map_or(&[][..], |old_id| &earlier.positions(old_id)[1..]);
        for position in positions {
            if !matches!(earlier.events[*position], Event::Iteration { .. }) {
                self.record(id, earlier.event_for(*position, id))?;
            }
        }
        Ok(())
    }

    /// Ends a step with a result of the corrected plan.
    fn end(&mut self, id: StepId, ending: Ending) -> Result<(), String> {
        let plan = self.run.plan().clone();
        let ended = match self.host.as_deref_mut() {
            Some(host) => Taker::new(&mut self.run, &plan, host).end(id, ending),
            None => self.run.record(Event::Ended(id, ending)),
        };
        ended.map_err(|error| self.unrecordable(id, &error))
    }

    fn record(&mut self, id: StepId, event: Event) -> Result<(), String> {
        self.run.record(event).map_err(|error| self.unrecordable(id, &error))
    }

    /// Fails unless the action from which the run is resubmitted begins next.
    fn check_first(&self) -> Result<(), String> {
        let (state, first) = (&self.run.state, StepId::new(0, self.cut.first));
        let is_reached = state.parent(first).is_none_or(|parent| state.active.contains_key(&parent));
        if is_reached && matches!(state.move_of(first), Some(Move::Begin(_))) {
            return Ok(());
        }
        let precedes = |id: &&StepId| state.plan.later_than(id.action())[self.cut.first];
        if let Some(id) = self.without_result.iter().find(precedes) {
            let reason = "would run in the current version, but this run has no result for it at that point";
            return Err(misfit(&state.plan, id.action(), reason));
        }
        let had_failed = |id: StepId| {
            self.old_step(id).is_some_and(|old| self.earlier.run.state.steps[&old].error.is_some())
        };
        let failures =
            state.steps.iter().filter_map(|(id, step)| Some((*id, step.order, step.error.as_deref()?)));
        let new_failures =
            failures.filter(|(id, ..)| !had_failed(*id) && state.action(*id).branches.is_empty());
        let cause = new_failures
            .min_by_key(|(_, order, _)| *order)
            .map(|(id, _, error)| format!(", in which {} fails with {}", state.action(id).name, error.code));
        Err(format!(
            "{} would be skipped in the current version{}; resubmit from an earlier action",
            state.action(first).name,
            cause.unwrap_or_default()
        ))
    }

    fn terminates(&self, id: StepId) -> String {
        let [name, first] = [id.action(), self.cut.first].map(|action| &self.run.plan().actions[action].name);
        format!(
            "{name} would end the new run before {first} runs; resubmit from an action before {name}, or the whole run"
        )
    }

    /// The error for an event that is refused. Its variable is missing, or has another type.
    fn unrecordable(&self, id: StepId, error: &Damaged) -> String {
        let plan = self.run.plan();
        if self.host.is_some() {
            return misfit(
                plan,
                id.action(),
                &format!("has a result that doesn't fit the current version ({})", error.0),
            );
        }
        format!("a parallel branch depends on {}; resubmit the whole run", plan.actions[self.cut.first].name)
    }
}

/// Whether a step's first event has its inputs, and no error.
fn has_begun_well(event: &Event) -> bool {
    matches!(event, Event::Began { .. } | Event::Ended(_, Ending { status: Status::Succeeded, .. }))
}

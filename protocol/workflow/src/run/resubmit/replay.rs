//! Copies the events of the kept steps into a new run, whose plan may differ from the plan that recorded them.
//!
//! The new plan decides which steps are skipped. Every other step before a kept step must have a result in the old run.

use super::{Cut, misfit};
use crate::journal::{self, Ending, Event, Work};
use crate::limits::RESUBMIT_BYTES_MAX;
use crate::plan::action::{Action, Kind};
use crate::run::Run;
use crate::run::state::{Move, State};
use crate::step::{Status, StepId};

const NO_RESULT: &str = "would run in the current version, but this run has no result for it at that point";
const MOVED: &str = "has a result that doesn't fit its place in the current version";

/// Adds the kept events of the journal `turns` to a run that has just been started.
pub(super) fn keep_results(
    old: &State,
    turns: &[impl AsRef<[u8]>],
    run: Run,
    cut: &Cut,
) -> Result<Run, String> {
    let mut replay = Replay { old, cut, run };
    for turn in turns {
        for event in journal::decode(turn.as_ref()).map_err(|error| error.to_string())? {
            replay.offer(event)?;
        }
        if replay.run.unstored.len() > RESUBMIT_BYTES_MAX {
            return Err(format!(
                "the results to keep exceed {RESUBMIT_BYTES_MAX} bytes; resubmit the whole run"
            ));
        }
    }
    if !replay.would_begin(StepId::new(0, cut.first))? {
        let name = &replay.run.plan().actions[cut.first].name;
        return Err(format!(
            "{name} would be skipped in the current version; resubmit from an earlier action"
        ));
    }
    Ok(replay.run)
}

struct Replay<'a> {
    old: &'a State,
    cut: &'a Cut,
    run: Run,
}

impl Replay<'_> {
    /// Records an event of the old run if its step is kept.
    fn offer(&mut self, mut event: Event) -> Result<(), String> {
        let Some(old_id) = event.step() else { return Ok(()) };
        let Some(action) = self.cut.positions[old_id.action()] else { return Ok(()) };
        let id = old_id.with_action(action);
        if !self.is_kept(&event, old_id, id) {
            return Ok(());
        }
        if self.old.steps[&old_id].status == Status::Skipped {
            self.try_skip(id);
            return Ok(());
        }
        if !self.run.state.steps.contains_key(&id) && !self.would_begin(id)? {
            return Err(self.misfit(id, MOVED));
        }
        match &mut event {
            Event::Began { work: Work::Branch(taken), .. } => {
                let branch = same_branch(self.old.action(old_id), self.run.state.action(id), *taken);
                *taken =
                    branch.ok_or_else(|| self.misfit(id, "no longer has the case that this run took"))?;
            }
            // A timeout has stopped the steps inside the container.
            Event::Ended(_, ending) if ending.status != Status::TimedOut => self.settle_inside(id)?,
            _ => {}
        }
        event.set_step(id);
        self.run.record(event).map_err(|_| self.unrecordable(id))
    }

    fn is_kept(&self, event: &Event, old_id: StepId, id: StepId) -> bool {
        let action = self.run.state.action(id);
        if self.cut.repeats[id.action()] {
            false
        } else if (id.action()..action.end).contains(&self.cut.first) {
            matches!(event, Event::Began { .. })
        } else {
            match self.old.steps[&old_id].status {
                Status::Running | Status::Cancelled => !action.branches.is_empty(),
                Status::Succeeded => !matches!(action.kind, Kind::Terminate),
                _ => true,
            }
        }
    }

    /// Whether the new plan runs a step next. Fails if an earlier step or a container around it has no result.
    fn would_begin(&mut self, id: StepId) -> Result<bool, String> {
        if !self.run.state.exists(id) {
            return Ok(false);
        }
        if let Some(parent) = self.run.state.parent(id) {
            self.settle(parent)?;
        }
        if self.run.state.status(id).is_some() {
            return Ok(false);
        }
        let plan = self.run.plan().clone();
        for (earlier, _) in &plan.actions[id.action()].run_after {
            self.settle(id.with_action(*earlier))?;
        }
        Ok(matches!(self.run.state.first_move(id), Some(Move::Begin(_))))
    }

    /// Makes sure that a step has a status, by skipping it if it has none.
    fn settle(&mut self, id: StepId) -> Result<(), String> {
        if self.run.state.status(id).is_none() && self.would_begin(id)? {
            return Err(self.misfit(id, NO_RESULT));
        }
        self.try_skip(id);
        Ok(())
    }

    /// Settles the steps directly inside a container that is about to end.
    fn settle_inside(&mut self, id: StepId) -> Result<(), String> {
        let plan = self.run.plan().clone();
        let action = &plan.actions[id.action()];
        let frames = match self.run.state.steps.get(&id) {
            Some(step) if action.is_loop() => step.frames.clone(),
            Some(_) => vec![id.frame()],
            None => Vec::new(),
        };
        let members = action.branches.iter().flatten();
        let mut steps =
            frames.iter().flat_map(|frame| members.clone().map(|member| StepId::new(*frame, *member)));
        steps.try_for_each(|step| self.settle(step))
    }

    fn try_skip(&mut self, id: StepId) {
        if self.run.state.exists(id) && matches!(self.run.state.first_move(id), Some(Move::Skip(_))) {
            // If its container hasn't begun yet, the step is skipped later.
            self.run.record(Event::Ended(id, Ending::new(Status::Skipped))).ok();
        }
    }

    /// The error for a step that is in its place, but whose event is refused. Its variable is missing or has another type.
    fn unrecordable(&self, id: StepId) -> String {
        let plan = self.run.plan();
        if std::sync::Arc::ptr_eq(plan, &self.old.plan) {
            let first = &plan.actions[self.cut.first].name;
            return format!("a parallel branch depends on {first}; resubmit the whole run");
        }
        self.misfit(id, "has a result that doesn't fit the current version")
    }

    fn misfit(&self, id: StepId, reason: &str) -> String {
        misfit(self.run.plan(), id.action(), reason)
    }
}

/// The branch of `new` that corresponds to a branch of `old`. The cases of a `Switch` are matched by name.
fn same_branch(old: &Action, new: &Action, branch: usize) -> Option<usize> {
    if !matches!(old.kind, Kind::Switch(_)) {
        return Some(branch);
    }
    match old.source["cases"].entries().nth(branch) {
        Some((name, _)) => new.source["cases"].entries().position(|(other, _)| other == name),
        None => new.branches.len().checked_sub(1),
    }
}

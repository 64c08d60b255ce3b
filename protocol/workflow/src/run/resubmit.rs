//! Starts a run from the middle of an earlier run, with the same definition or with a corrected one.

mod earlier;
mod hidden;
mod refusals;
mod replay;
mod same_inputs;

use std::sync::Arc;

use self::earlier::Earlier;
use super::Run;
use super::state::State;
use crate::host::Host;
use crate::plan::Plan;
use crate::plan::action::Kind;
use crate::plan::diagnostics::suggestion;
use crate::step::{Status, StepId};

impl Run {
    /// Creates a run that repeats `action` and everything after it, and keeps the other results in the journal `turns`.
    ///
    /// Steps in parallel branches run again only if they had not ended, or if their wait has led to the end of the earlier run.
    /// The kept steps get the time of the new run.
    pub fn resubmit_from(
        plan: Arc<Plan>,
        turns: impl IntoIterator<Item = impl AsRef<[u8]>>,
        action: &str,
        new_id: &str,
        now_ms: i64,
    ) -> Result<Run, String> {
        let first = first_action(&plan, action, "the run")?;
        let earlier = Earlier::read(plan.clone(), turns)?;
        let old = &earlier.run.state;
        if old.status(StepId::new(0, first)).is_none_or(|status| status == Status::Skipped) {
            return Err(format!("{action} did not run; resubmit from an earlier action"));
        }
        let replayed = replay::run(&earlier, plan.clone(), &Cut::new(old, &plan, first), None)?;
        replayed.to_run(new_id, &old.origin.version, now_ms)
    }

    /// Like [`Run::resubmit_from`], but the new run has the plan, the version and the host in `corrected`, which `action` belongs to.
    ///
    /// Calls and waits keep their results, and are matched by name. All other steps are evaluated again. The error names the
    /// action that prevents this. A value that the history of the earlier run hides is hidden in the new run too.
    pub fn resubmit_corrected(
        plan: Arc<Plan>,
        turns: impl IntoIterator<Item = impl AsRef<[u8]>>,
        corrected: (Arc<Plan>, &str, &mut dyn Host),
        action: &str,
        new_id: &str,
        now_ms: i64,
    ) -> Result<Run, String> {
        let (mut corrected, version, host) = corrected;
        let first = first_action(&corrected, action, "the current version")?;
        let earlier = Earlier::read(plan, turns)?;
        let old = &earlier.run.state;
        refusals::check_trigger(old, &corrected)?;
        let cut = Cut::new(old, &corrected, first);
        // An error of a step can quote a value that the step must hide, so each change of the plan needs a new replay.
        loop {
            let replayed = replay::run(&earlier, corrected, &cut, Some(&mut *host))?;
            refusals::check_unused_calls(old, &replayed.run.state, &cut, &replayed.kept)?;
            let run = replayed.to_run(new_id, version, now_ms)?;
            match hidden::secured_plan(&earlier.run, &run, &replayed.kept)? {
                Some(secured) => corrected = Arc::new(secured),
                None => return Ok(run),
            }
        }
    }

    /// The actions that have called a child workflow.
    pub fn child_calls(&self) -> Vec<String> {
        let steps = self.state.steps.iter().filter(|(_, step)| step.status != Status::Skipped);
        let actions =
            steps.map(|(id, _)| self.state.action(*id)).filter(|action| action.type_name == "Workflow");
        let mut names: Vec<&str> = actions.map(|action| action.name.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        names.into_iter().map(str::to_owned).collect()
    }
}

/// The actions of the new run's plan that run again, whatever their earlier results are.
struct Cut {
    /// The action from which the run is resubmitted.
    first: usize,
    /// For each action, whether it runs again.
    repeats: Vec<bool>,
}

impl Cut {
    fn new(old: &State, plan: &Plan, first: usize) -> Cut {
        let mut repeats = from_action_on(plan, first);
        if let Some(wait) = expired_deadline(old, plan, first, &repeats) {
            for (repeats, follows_wait) in repeats.iter_mut().zip(from_action_on(plan, wait)) {
                *repeats |= follows_wait;
            }
        }
        Cut { first, repeats }
    }
}

/// For each action, whether it is `first`, inside it or after it.
fn from_action_on(plan: &Plan, first: usize) -> Vec<bool> {
    let mut marks = plan.later_than(first);
    marks[first..plan.actions[first].end].fill(true);
    marks
}

/// The last `Wait` of a parallel branch whose `Terminate` has ended the earlier run. The new run gets that time again.
fn expired_deadline(old: &State, plan: &Plan, first: usize, repeats: &[bool]) -> Option<usize> {
    let succeeded = |is_wanted: fn(&Kind) -> bool| {
        let steps = old.steps.iter();
        steps
            .filter(move |(id, step)| step.status == Status::Succeeded && is_wanted(&old.action(**id).kind))
            .filter_map(move |(id, step)| {
                Some((step.end_ms, step.order, plan.find_action(&old.action(*id).name)?))
            })
    };
    let (.., terminate) =
        succeeded(|kind| matches!(kind, Kind::Terminate)).find(|(.., terminate)| !repeats[*terminate])?;
    let is_deadline = |(.., wait): &(i64, usize, usize)| {
        plan.actions[*wait].enclosing_loop.is_none() && {
            let later = from_action_on(plan, *wait);
            later[terminate] && !later[first]
        }
    };
    succeeded(|kind| matches!(kind, Kind::Wait)).filter(is_deadline).max().map(|(.., wait)| wait)
}

fn first_action(plan: &Plan, action: &str, owner: &str) -> Result<usize, String> {
    let first = plan.find_action(action).ok_or_else(|| {
        let hint = suggestion(action, plan.actions.iter().map(|known| known.name.as_str()));
        format!("{owner} has no action {action}{hint}")
    })?;
    match outside_loops(plan, first) {
        outer if outer == first => Ok(first),
        outer => Err(format!("{action} is inside a loop; resubmit from {}", plan.actions[outer].name)),
    }
}

/// The outermost loop around an action, or else the action itself.
fn outside_loops(plan: &Plan, action: usize) -> usize {
    plan.lineage(action).filter(|outer| plan.actions[*outer].is_loop()).last().unwrap_or(action)
}

/// The error for an action that has no fitting result. It names the nearest action from which a run can be resubmitted.
fn misfit(plan: &Plan, action: usize, reason: &str) -> String {
    let [name, from] = [action, outside_loops(plan, action)].map(|position| &plan.actions[position].name);
    format!("{name} {reason}; resubmit from {from} or an earlier action, which repeats all calls after it")
}

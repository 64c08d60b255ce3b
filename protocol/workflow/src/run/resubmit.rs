//! Starts a run from the middle of an earlier run, with the same definition or with a corrected one.

mod changes;
mod hidden;
mod replay;

use std::sync::Arc;

use super::Run;
use super::state::State;
use crate::host::Secrets;
use crate::plan::Plan;
use crate::plan::diagnostics::suggestion;
use crate::step::{Status, StepId};

impl Run {
    /// Creates a run that repeats `action` and everything after it, and keeps the other results in the journal `turns`.
    ///
    /// Steps in parallel branches run again only if they had not ended. The kept steps get the time of the new run.
    pub fn resubmit_from(
        plan: Arc<Plan>,
        turns: impl IntoIterator<Item = impl AsRef<[u8]>>,
        action: &str,
        new_id: &str,
        now_ms: i64,
    ) -> Result<Run, String> {
        let first = first_action(&plan, action, "the run")?;
        let turns: Vec<_> = turns.into_iter().collect();
        let old = Run::fold(plan.clone(), &turns).map_err(|error| error.to_string())?.state;
        if old.status(StepId::new(0, first)).is_none_or(|status| status == Status::Skipped) {
            return Err(format!("{action} did not run; resubmit from an earlier action"));
        }
        let run = Run::start(plan.clone(), new_id, &old.origin.version, old.origin.firing.clone(), now_ms);
        replay::keep_results(&old, &turns, run, &Cut::new(&old, &plan, first))
    }

    /// Like [`Run::resubmit_from`], but the new run has the plan, the version and the secrets in `corrected`, which `action` belongs to.
    ///
    /// Actions are matched by name. The error names the action whose result doesn't fit the corrected plan. A value that
    /// the history of the earlier run hides is hidden in the new run too.
    pub fn resubmit_corrected(
        plan: Arc<Plan>,
        turns: impl IntoIterator<Item = impl AsRef<[u8]>>,
        corrected: (Arc<Plan>, &str, &Secrets),
        action: &str,
        new_id: &str,
        now_ms: i64,
    ) -> Result<Run, String> {
        let (corrected, version, secrets) = corrected;
        let first = first_action(&corrected, action, "the current version")?;
        let turns: Vec<_> = turns.into_iter().collect();
        let old = Run::fold(plan, &turns).map_err(|error| error.to_string())?;
        let cut = Cut::new(&old.state, &corrected, first);
        changes::check(&old.state, &corrected, &cut, secrets)?;
        let run = Run::start(corrected, new_id, version, old.firing().clone(), now_ms);
        hidden::keep_hidden(&old, replay::keep_results(&old.state, &turns, run, &cut)?)
    }
}

/// Divides the actions of the new run's plan into those that keep their results and those that run again.
struct Cut {
    /// The action from which the run is resubmitted.
    first: usize,
    /// For each action of the new plan, whether it is `first`, inside it or after it.
    repeats: Vec<bool>,
    /// For each action of the old plan, the action of the same name in the new plan.
    positions: Vec<Option<usize>>,
}

impl Cut {
    fn new(old: &State, plan: &Plan, first: usize) -> Cut {
        let mut repeats = plan.later_than(first);
        repeats[first..plan.actions[first].end].fill(true);
        let positions = old.plan.actions.iter().map(|action| plan.find_action(&action.name)).collect();
        Cut { first, repeats, positions }
    }
}

fn first_action(plan: &Plan, action: &str, owner: &str) -> Result<usize, String> {
    let first = plan.find_action(action).ok_or_else(|| {
        let hint = suggestion(action, plan.actions.iter().map(|known| known.name.as_str()));
        format!("{owner} has no action {action}{hint}")
    })?;
    match plan.lineage(first).skip(1).filter(|outer| plan.actions[*outer].is_loop()).last() {
        Some(outer) => Err(format!("{action} is inside a loop; resubmit from {}", plan.actions[outer].name)),
        None => Ok(first),
    }
}

/// The error for an action whose result can't be kept. It names the nearest action from which a run can be resubmitted.
fn misfit(plan: &Plan, action: usize, reason: &str) -> String {
    let outer_loop = plan.lineage(action).filter(|outer| plan.actions[*outer].is_loop()).last();
    let [name, from] = [action, outer_loop.unwrap_or(action)].map(|position| &plan.actions[position].name);
    format!("{name} {reason}; resubmit from {from} or an earlier action, which repeats all calls after it")
}

//! Starts a run from the middle of an earlier run.

use std::sync::Arc;

use super::Run;
use crate::journal::{self, Event};
use crate::limits::RESUBMIT_BYTES_MAX;
use crate::plan::Plan;
use crate::plan::action::Kind;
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
        let first = plan.find_action(action).ok_or_else(|| {
            let hint = suggestion(action, plan.actions.iter().map(|known| known.name.as_str()));
            format!("the run has no action {action}{hint}")
        })?;
        if let Some(outer) = plan.lineage(first).skip(1).filter(|outer| plan.actions[*outer].is_loop()).last()
        {
            return Err(format!("{action} is inside a loop; resubmit from {}", plan.actions[outer].name));
        }
        let turns: Vec<_> = turns.into_iter().collect();
        let old = Run::fold(plan.clone(), &turns).map_err(|error| error.to_string())?.state;
        if old.status(StepId::new(0, first)).is_none_or(|status| status == Status::Skipped) {
            return Err(format!("{action} did not run; resubmit from an earlier action"));
        }
        let mut repeats = plan.later_than(first);
        repeats[first..plan.actions[first].end].fill(true);
        let is_kept = |event: &Event| {
            let Some(id) = event.step() else { return false };
            let action = old.action(id);
            if repeats[id.action()] {
                false
            } else if (id.action()..action.end).contains(&first) {
                matches!(event, Event::Began { .. })
            } else {
                match old.steps[&id].status {
                    Status::Running | Status::Cancelled => !action.branches.is_empty(),
                    Status::Succeeded => !matches!(action.kind, Kind::Terminate),
                    _ => true,
                }
            }
        };
        let mut run =
            Run::start(plan.clone(), new_id, &old.origin.version, old.origin.firing.clone(), now_ms);
        for turn in &turns {
            let events = journal::decode(turn.as_ref()).map_err(|error| error.to_string())?;
            for event in events.into_iter().filter(is_kept) {
                run.record(event)
                    .map_err(|_| format!("a parallel branch depends on {action}; resubmit the whole run"))?;
            }
            if run.unstored.len() > RESUBMIT_BYTES_MAX {
                return Err(format!(
                    "the results to keep exceed {RESUBMIT_BYTES_MAX} bytes; resubmit the whole run"
                ));
            }
        }
        Ok(run)
    }
}

//! The two faults of a corrected resubmission that its replay doesn't meet: other trigger data, and a call that would be repeated.

use std::collections::BTreeSet;

use fleetline_expression::{Source, Value};

use super::{Cut, outside_loops};
use crate::plan::Plan;
use crate::plan::action::Action;
use crate::run::state::State;
use crate::step::{Status, StepId};

/// The actions can read the earlier trigger's outputs only if the new version has a trigger of that form.
pub(super) fn check_trigger(old: &State, plan: &Plan) -> Result<(), String> {
    let form = |trigger: &Value| (operation(trigger), trigger["splitOn"].clone());
    let name = old.origin.firing.trigger.as_str();
    let fired = form(&old.plan.definition()["triggers"][name]);
    if plan.definition()["triggers"].entries().any(|(_, trigger)| form(trigger) == fired) {
        return Ok(());
    }
    let reads_trigger = |action: &&Action| {
        action
            .references
            .iter()
            .any(|(_, read)| matches!(read.source, Source::Trigger | Source::TriggerOutputs))
    };
    plan.actions.iter().find(reads_trigger).map_or(Ok(()), |reader| {
        Err(format!(
            "{} reads the trigger {name}, which has another type, operation or splitOn in the current version; start a new run",
            reader.name
        ))
    })
}

/// Fails if a call has succeeded, wasn't kept, and could be made again although the user hasn't asked for that. `new` is the
/// state after the replay.
pub(super) fn check_unused_calls(
    old: &State,
    new: &State,
    cut: &Cut,
    kept: &BTreeSet<StepId>,
) -> Result<(), String> {
    let plan = &*new.plan;
    let first = &plan.actions[cut.first].name;
    let old_cut = old.plan.find_action(first).map(|at| Cut::new(old, &old.plan, at));
    let may_call = |action: usize| {
        let outer = StepId::new(0, outside_loops(plan, action));
        plan.actions[action].outside().is_some() && new.status(outer).is_none_or(|status| !status.has_ended())
    };
    let unused =
        old.steps.iter().filter(|(id, step)| step.status == Status::Succeeded && !kept.contains(*id));
    for earlier in unused.map(|(id, _)| id.action()).collect::<BTreeSet<_>>() {
        let before = &old.plan.actions[earlier];
        if before.outside().is_none() {
            continue;
        }
        if let Some(position) = plan.find_action(&before.name) {
            let is_asked_for =
                old_cut.as_ref().map_or(cut.repeats[position], |old_cut| old_cut.repeats[earlier]);
            if may_call(position) && !is_asked_for {
                return Err(format!(
                    "{} has succeeded, and would be called again at another place of the current version; restore its place, or resubmit the whole run",
                    before.name
                ));
            }
            continue;
        }
        let could_be_renamed = |(position, now): &(usize, &Action)| {
            !cut.repeats[*position]
                && may_call(*position)
                && old.plan.find_action(&now.name).is_none()
                && operation(&before.source) == operation(&now.source)
        };
        if let Some((_, now)) = plan.actions.iter().enumerate().find(could_be_renamed) {
            return Err(format!(
                "{} is missing in the current version, and {} could repeat its call; restore the name, or resubmit the whole run",
                before.name, now.name
            ));
        }
    }
    Ok(())
}

/// The type and the operation of a trigger or an action.
fn operation(step: &Value) -> [String; 2] {
    [&step["type"], &step["inputs"]["serviceProviderConfiguration"]["operationId"]]
        .map(|name| name.to_text().to_lowercase())
}

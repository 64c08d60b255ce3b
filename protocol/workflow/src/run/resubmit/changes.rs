//! Finds the kept actions that a corrected definition has changed too much to keep their results.
//!
//! A call has happened, so it keeps its result even if its inputs have changed. Another action would now give a different
//! result. That matters if an action that runs again reads the result, directly or through other such actions.

use std::collections::BTreeSet;
use std::mem::discriminant;

use fleetline_expression::{FixedContext, Reference, Source, Value};

use super::{Cut, misfit};
use crate::host::Secrets;
use crate::plan::Plan;
use crate::plan::action::{Action, Kind};
use crate::run::state::State;
use crate::step::Status;

/// Fails with the name of such an action.
pub(super) fn check(old: &State, plan: &Plan, cut: &Cut, secrets: &Secrets) -> Result<(), String> {
    check_trigger(old, plan, cut)?;
    let needed = needed_actions(plan, cut);
    let steps = old.steps.iter().filter(|(_, step)| step.status != Status::Skipped);
    for earlier in steps.map(|(id, _)| id.action()).collect::<BTreeSet<_>>() {
        let before = &old.plan.actions[earlier];
        let Some(position) = cut.positions[earlier] else {
            check_removed(old, plan, cut, earlier)?;
            continue;
        };
        let now = &plan.actions[position];
        if cut.repeats[position] {
            check_moved(old, plan, cut, earlier)?;
            continue;
        }
        if !is_same_operation(before, now) {
            return Err(misfit(plan, position, "has another type or operation in the current version"));
        }
        if !needed[position] || now.outside().is_some() {
            continue;
        }
        if !computes_the_same(&old.plan, before, plan, now) {
            return Err(misfit(
                plan,
                position,
                "has changed in the current version, so its result is out of date",
            ));
        }
        if has_changed_setting(old, earlier, plan, now, secrets) {
            return Err(misfit(
                plan,
                position,
                "reads a setting that has changed, so its result is out of date",
            ));
        }
    }
    Ok(())
}

/// The repeated actions can read the old trigger's outputs only if the new version has a trigger of that form.
fn check_trigger(old: &State, plan: &Plan, cut: &Cut) -> Result<(), String> {
    let form = |trigger: &Value| {
        let operation = &trigger["inputs"]["serviceProviderConfiguration"]["operationId"];
        let [kind, operation] = [&trigger["type"], operation].map(|name| name.to_text().to_lowercase());
        (kind, operation, trigger["splitOn"].clone())
    };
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
    let repeated = plan.actions.iter().zip(&cut.repeats).filter(|(_, repeats)| **repeats);
    repeated.map(|(action, _)| action).find(reads_trigger).map_or(Ok(()), |reader| {
        Err(format!(
            "{} reads the trigger {name}, which has another type, operation or splitOn in the current version; start a new run",
            reader.name
        ))
    })
}

/// A call that has succeeded must not be made again only because it has moved behind the first action.
fn check_moved(old: &State, plan: &Plan, cut: &Cut, moved: usize) -> Result<(), String> {
    let (first, before) = (&plan.actions[cut.first].name, &old.plan.actions[moved]);
    let was_kept =
        || old.plan.find_action(first).is_some_and(|at| !Cut::new(old, &old.plan, at).repeats[moved]);
    if before.outside().is_some() && has_succeeded(old, moved) && was_kept() {
        return Err(format!(
            "{} has succeeded, and would be called again because it now follows {first}; restore the order, or resubmit the whole run",
            before.name
        ));
    }
    Ok(())
}

fn has_succeeded(old: &State, action: usize) -> bool {
    old.steps.iter().any(|(id, step)| id.action() == action && step.status == Status::Succeeded)
}

/// Plans don't store settings and secure parameters, so this evaluates the inputs again. It can't tell if they also read other
/// steps, the time or random numbers.
fn has_changed_setting(old: &State, earlier: usize, plan: &Plan, now: &Action, secrets: &Secrets) -> bool {
    let is_secret = |read: &Reference| match read.source {
        Source::Parameter => read.name.as_ref().is_some_and(|name| plan.parameters().get(name).is_none()),
        source => source == Source::AppSetting,
    };
    if !now.references.iter().any(|(_, read)| is_secret(read)) {
        return false;
    }
    let evaluate = |seed: u64, now_ms: i64| {
        let parameters = plan.parameters().entries().chain(secrets.parameters.entries());
        let mut context = FixedContext {
            now_ms,
            seed,
            trigger_outputs: old.origin.firing.outputs.clone(),
            parameters: Value::object(parameters.map(|(name, value)| (name, value.clone()))),
            settings: secrets.settings.clone(),
            ..FixedContext::default()
        };
        now.inputs.evaluate(&mut context).ok()
    };
    let Some(inputs) = evaluate(0, 0).filter(|inputs| evaluate(1, old.now_ms).as_ref() == Some(inputs))
    else {
        return false;
    };
    let steps =
        old.steps.iter().filter(|(id, step)| id.action() == earlier && step.status != Status::Skipped);
    let mut recorded = steps.map(|(_, step)| match now.kind {
        Kind::Compose => &step.outputs,
        Kind::If | Kind::Switch(_) => &step.inputs["expressionResult"],
        _ => &step.inputs,
    });
    recorded.any(|recorded| !recorded.is_null() && *recorded != inputs)
}

/// A call that has succeeded may have been renamed. Outside the repeated actions, it must not be made again unnoticed.
fn check_removed(old: &State, plan: &Plan, cut: &Cut, removed: usize) -> Result<(), String> {
    let before = &old.plan.actions[removed];
    let is_new_name = |(position, now): &(usize, &Action)| {
        !cut.repeats[*position] && is_same_operation(before, now) && old.plan.find_action(&now.name).is_none()
    };
    match plan.actions.iter().enumerate().find(is_new_name) {
        Some((_, now)) if before.outside().is_some() && has_succeeded(old, removed) => Err(format!(
            "{} is missing in the current version, and {} could repeat its call; restore the name, or resubmit the whole run",
            before.name, now.name
        )),
        _ => Ok(()),
    }
}

fn is_same_operation(before: &Action, now: &Action) -> bool {
    let [old, new] =
        [before, now].map(|action| &action.source["inputs"]["serviceProviderConfiguration"]["operationId"]);
    before.type_name == now.type_name
        && discriminant(&before.kind) == discriminant(&now.kind)
        && (now.type_name != "ServiceProvider" || old.to_text().eq_ignore_ascii_case(&new.to_text()))
}

fn computes_the_same(old: &Plan, before: &Action, plan: &Plan, now: &Action) -> bool {
    let cases = |action: &Action| -> Vec<_> {
        action.source["cases"].entries().map(|(_, case)| case["case"].clone()).collect()
    };
    let has_same_value = |read: &Reference| match &read.name {
        Some(name) => old.parameters().get(name) == plan.parameters().get(name),
        None => old.parameters() == plan.parameters(),
    };
    let mut parameters =
        now.references.iter().map(|(_, read)| read).filter(|read| read.source == Source::Parameter);
    ["inputs", "expression", "foreach", "kind", "limit"]
        .into_iter()
        .all(|field| before.source[field] == now.source[field])
        && cases(before) == cases(now)
        && parameters.all(has_same_value)
}

/// For each action, whether the actions that run again depend on its result.
fn needed_actions(plan: &Plan, cut: &Cut) -> Vec<bool> {
    let mut needed = vec![false; plan.actions.len()];
    let mut pending: Vec<usize> = (0..needed.len()).filter(|position| cut.repeats[*position]).collect();
    // A condition that can end the run guards them too.
    pending.extend(
        plan.actions
            .iter()
            .filter(|action| matches!(action.kind, Kind::Terminate))
            .filter_map(|action| action.parent),
    );
    while let Some(position) = pending.pop() {
        if std::mem::replace(&mut needed[position], true) {
            continue;
        }
        let action = &plan.actions[position];
        pending.extend(action.parent);
        if cut.repeats[position] || action.outside().is_none() {
            let reads: BTreeSet<_> =
                action.references.iter().map(|(_, read)| (read.source, read.name.as_deref())).collect();
            let writes = action.written_variables().map(|name| (Source::Variable, Some(name)));
            for (source, name) in reads.into_iter().chain(writes) {
                pending.extend(actions_behind(plan, source, name).into_iter().filter(|read| !needed[*read]));
            }
        }
    }
    needed
}

/// The actions that produce the value of a reference. A computed name can mean all of them.
fn actions_behind(plan: &Plan, source: Source, name: Option<&str>) -> Vec<usize> {
    let all = 0..plan.actions.len();
    match (source, name) {
        (Source::Action | Source::Outputs | Source::Result, None) => all.collect(),
        (Source::Action | Source::Outputs | Source::Result, Some(name)) => {
            plan.find_action(name).into_iter().flat_map(|found| found..plan.actions[found].end).collect()
        }
        (Source::Variable, _) => {
            let key = name.map(str::to_lowercase);
            let is_meant = |written: &str| key.as_ref().is_none_or(|key| *key == written.to_lowercase());
            all.filter(|position| plan.actions[*position].written_variables().any(is_meant)).collect()
        }
        _ => Vec::new(),
    }
}

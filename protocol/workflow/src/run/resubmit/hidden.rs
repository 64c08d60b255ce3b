//! Keeps the values hidden that a run takes over from a run with another definition.
//!
//! The definition decides what a history hides, and a correction can remove the reason for hiding a value. So both histories
//! are compared. Each kept step that the new history would reveal gets `secureData` in the new run's copy of the definition.
//! That also hides the steps that read it.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_expression::Value;

use crate::history::{History, StepView};
use crate::plan::Plan;
use crate::run::Run;
use crate::step::StepId;

const INPUTS: &[&str] = &["inputs"];
const EVERYTHING: &[&str] = &["inputs", "outputs"];

/// A plan with which the new `run` shows less of its trigger and of the steps `kept` from `old`, or `None` if it shows no more than
/// `old` does. Hiding one step can end the masking of another, so the caller asks again with that plan.
pub(super) fn secured_plan(old: &Run, run: &Run, kept: &BTreeSet<StepId>) -> Result<Option<Plan>, String> {
    let (before, now) = (History::of(old, true), History::of(run, true));
    let steps_before: BTreeMap<_, _> = before.steps.iter().map(|step| (key(step), step)).collect();
    let plan = run.plan();
    let kept: BTreeSet<usize> =
        kept.iter().filter_map(|id| plan.find_action(&old.state.action(*id).name)).collect();
    let mut definition = plan.definition().clone();
    if revealed(&before.trigger, &now.trigger).is_some() {
        for (name, _) in plan.definition()["triggers"].entries() {
            secure(&mut definition, &["triggers".to_owned(), name.clone()], EVERYTHING);
        }
    }
    for step in &now.steps {
        if let Some(position) = plan.find_action(&step.name).filter(|position| kept.contains(position))
            && let Some(parts) = steps_before.get(&key(step)).and_then(|earlier| revealed(earlier, step))
        {
            secure(&mut definition, &plan.actions[position].place.path, parts);
        }
    }
    if definition == *plan.definition() {
        return Ok(None);
    }
    plan.with_definition(definition).map(Some).map_err(|error| error.to_string())
}

fn key(step: &StepView) -> (String, Vec<u32>) {
    (
        step.name.to_lowercase(),
        step.repetition_indexes.iter().map(|repetition| repetition.item_index).collect(),
    )
}

/// The parts of a step to secure, because it shows something that it didn't show before.
fn revealed(before: &StepView, now: &StepView) -> Option<&'static [&'static str]> {
    let shows_more = |before: &Option<Value>, now: &Option<Value>| now.is_some() && now != before;
    let mut attempts = before.retry_history.iter().zip(&now.retry_history);
    let has_other_errors = (now.error.is_some() && now.error != before.error)
        || attempts.any(|(before, now)| before.error != now.error);
    if shows_more(&before.outputs, &now.outputs)
        || shows_more(&before.tracked_properties, &now.tracked_properties)
        || has_other_errors
    {
        Some(EVERYTHING)
    } else {
        shows_more(&before.inputs, &now.inputs).then_some(INPUTS)
    }
}

/// Adds parts to the `secureData` of the step at `path`.
fn secure(definition: &mut Value, path: &[String], parts: &[&str]) {
    let keys = path.iter().map(String::as_str).chain(["runtimeConfiguration", "secureData", "properties"]);
    update(definition, &keys.collect::<Vec<_>>(), &|listed| {
        let missing =
            parts.iter().map(|part| Value::from(*part)).filter(|part| !listed.items().contains(part));
        listed.items().iter().cloned().chain(missing).collect()
    });
}

/// Replaces the value at `path`, and keeps the spelling and the order of the keys.
fn update(value: &mut Value, path: &[&str], change: &dyn Fn(&Value) -> Value) {
    let [key, rest @ ..] = path else {
        *value = change(value);
        return;
    };
    let names = || value.entries().map(|(name, _)| name.as_str());
    let found =
        names().find(|name| name == key).or_else(|| names().find(|name| name.eq_ignore_ascii_case(key)));
    let name = found.unwrap_or(key).to_owned();
    let mut inner = value.get(&name).cloned().unwrap_or_default();
    update(&mut inner, rest, change);
    value.insert(name, inner);
}

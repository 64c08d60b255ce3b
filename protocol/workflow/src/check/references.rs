//! Checks that the actions, loops, variables, parameters and settings that expressions name exist.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use fleetline_expression::{Reference, Source};

use super::Subject;
use crate::plan::Plan;
use crate::plan::action::Kind;
use crate::plan::diagnostics::{Notes, Place, locate_references, suggestion};

pub(super) fn check(subject: &Subject<'_>, notes: &mut Notes) {
    let plan = &subject.plan;
    let mut later = BTreeMap::new();
    for (position, action) in plan.actions.iter().enumerate() {
        let located = LazyCell::new(|| locate_references(&action.source));
        for (field, reference) in &action.references {
            if notes.is_full() {
                return;
            }
            let place = || {
                let found = located.iter().find(|(path, other)| {
                    (other.source, &other.name) == (reference.source, &reference.name)
                        && path.first().is_some_and(|key| field.starts_with(key))
                });
                found.map_or_else(
                    || action.place.field(field),
                    |(path, _)| action.place.below(path.iter().map(String::as_str)),
                )
            };
            // The condition of an `Until` is evaluated inside its last iteration.
            let sees_inside = *field == "trackedProperties" || (action.is_loop() && *field == "expression");
            let around: Vec<usize> = plan.lineage(position).skip(usize::from(!sees_inside)).collect();
            match resolve(subject, &around, field, reference) {
                Err(message) => notes.problem(&place(), message),
                Ok(Some(read)) if sees_inside && (position..action.end).contains(&read) => {}
                Ok(Some(read)) if !later.entry(read).or_insert_with(|| plan.later_than(read))[position] => {
                    let message = format!(
                        "reads {}, which may not have ended; check runAfter",
                        plan.actions[read].name
                    );
                    notes.warning(&action.place.field(field), message);
                }
                Ok(_) => {}
            }
        }
        if matches!(action.kind, Kind::Change(_)) {
            for name in action.written_variables() {
                notes.accept(&action.place.field("inputs.name"), check_variable(plan, name));
            }
        }
    }
    for reference in plan.outputs.references() {
        notes.accept(&Place::default().field("outputs"), resolve(subject, &[], "outputs", &reference));
    }
}

/// Checks a reference inside the containers `around`. Returns the action whose result it reads.
pub(super) fn resolve(
    subject: &Subject<'_>,
    around: &[usize],
    field: &str,
    reference: &Reference,
) -> Result<Option<usize>, String> {
    let plan = &subject.plan;
    let source = reference.source;
    if source == Source::Item
        && !["inputs.where", "inputs.select", "inputs.columns"].contains(&field)
        && !around.iter().any(|outer| plan.actions[*outer].is_foreach())
    {
        return Err("item() is only available in a Foreach, Query, Select or Table".into());
    }
    let Some(name) = reference.name.as_deref() else { return Ok(None) };
    match source {
        Source::Parameter | Source::AppSetting => {
            let option = if source == Source::Parameter { "--set" } else { "--setting" };
            let value = plan.configured(source, name, &subject.secrets);
            value.map(|_| None).map_err(|error| format!("{error}: {option} {name}=…"))
        }
        Source::Variable => check_variable(plan, name).map(|()| None),
        Source::Action | Source::Outputs | Source::Result => {
            let found = plan.find_action(name).ok_or_else(|| {
                let hint = suggestion(name, plan.actions.iter().map(|action| action.name.as_str()));
                format!("there is no action {name}{hint}")
            })?;
            if source == Source::Result && plan.actions[found].branches.is_empty() {
                return Err(format!("result() needs a scope or a loop, and {name} contains no actions"));
            }
            Ok(Some(found))
        }
        Source::Items | Source::IterationIndexes => {
            let outer = around.iter().map(|outer| &plan.actions[*outer]);
            let loops = outer
                .filter(|outer| if source == Source::Items { outer.is_foreach() } else { outer.is_loop() });
            let names = loops.map(|outer| outer.name.as_str());
            if names.clone().any(|outer| outer.to_lowercase() == name.to_lowercase()) {
                return Ok(None);
            }
            let what = if source == Source::Items { "Foreach loop" } else { "loop" };
            Err(format!("there is no {what} {name} around this action{}", suggestion(name, names)))
        }
        _ => Ok(None),
    }
}

fn check_variable(plan: &Plan, name: &str) -> Result<(), String> {
    plan.find_variable(name).map(|_| ()).ok_or_else(|| {
        let hint = suggestion(name, plan.variables.iter().map(|variable| variable.name.as_str()));
        format!("there is no variable {name}{hint}")
    })
}

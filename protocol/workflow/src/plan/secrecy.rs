//! Decides which steps the history hides.
//!
//! A step is hidden if `secureData` says so, or if it reads a secure parameter, a setting, or hidden data. A variable is
//! hidden if a hidden step writes it. A reference with a computed name counts as reading everything of its kind.

use fleetline_expression::{Reference, Source, Template, Value};

use super::Plan;
use super::action::Action;

pub(super) fn mark(plan: &mut Plan) {
    let hides = |(_, trigger): (&String, &Value)| secures(trigger, "inputs") || secures(trigger, "outputs");
    let hides_trigger = plan.definition()["triggers"].entries().any(hides);
    plan.hides_trigger = hides_trigger;
    for action in &mut plan.actions {
        action.hides_inputs = secures(&action.source, "inputs");
        action.hides_outputs = secures(&action.source, "outputs");
    }
    let mut visible: Vec<usize> = (0..plan.actions.len()).collect();
    loop {
        let count = visible.len();
        visible.retain(|position| !hide_if_secret(plan, *position));
        if visible.len() == count {
            break;
        }
    }
    let is_secure =
        |(_, output): (&String, &Value)| output["type"].to_text().to_lowercase().starts_with("secure");
    let has_secure_output = plan.definition()["outputs"].entries().any(is_secure);
    plan.hides_outputs = has_secure_output || plan.reads_secrets(&plan.outputs);
}

impl Plan {
    /// Whether a template outside of any action reads hidden data.
    pub(crate) fn reads_secrets(&self, template: &Template) -> bool {
        template.references().iter().any(|read| is_secret(self, None, read))
    }
}

fn secures(step: &Value, part: &str) -> bool {
    let parts = step["runtimeConfiguration"]["secureData"]["properties"].items();
    parts.iter().any(|named| named.to_text().eq_ignore_ascii_case(part))
}

fn hide_if_secret(plan: &mut Plan, position: usize) -> bool {
    let action = &plan.actions[position];
    let written: Vec<usize> =
        action.written_variables().filter_map(|name| plan.find_variable(name)).collect();
    // The inputs and outputs of an action that only computes reveal each other.
    let hides = (action.is_hidden() && action.outside().is_none())
        || action.references.iter().any(|(_, read)| is_secret(plan, Some(position), read))
        || (action.type_name != "InitializeVariable"
            && written.iter().any(|variable| plan.variables[*variable].is_hidden));
    if hides {
        plan.actions[position].hides_inputs = true;
        plan.actions[position].hides_outputs = true;
        for variable in written {
            plan.variables[variable].is_hidden = true;
        }
    }
    hides
}

fn is_secret(plan: &Plan, reader: Option<usize>, reference: &Reference) -> bool {
    let name = reference.name.as_deref();
    let any_named = |test: &dyn Fn(&Action) -> bool| match name {
        Some(name) => plan.find_action(name).is_some_and(|found| test(&plan.actions[found])),
        None => plan.actions.iter().any(test),
    };
    match reference.source {
        Source::AppSetting => true,
        Source::Parameter => name.map_or(!plan.stored.secure.is_empty(), |name| plan.is_secure(name)),
        Source::Trigger | Source::TriggerOutputs => plan.hides_trigger,
        Source::Outputs => any_named(&|action| action.hides_outputs),
        Source::Action | Source::Items => any_named(&Action::is_hidden),
        Source::Result => {
            any_named(&|scope| scope.branches.iter().flatten().any(|inner| plan.actions[*inner].is_hidden()))
        }
        Source::Item => reader.is_some_and(|reader| {
            plan.lineage(reader)
                .map(|outer| &plan.actions[outer])
                .any(|outer| outer.is_foreach() && outer.is_hidden())
        }),
        Source::Variable => match name {
            Some(name) => plan.find_variable(name).is_some_and(|found| plan.variables[found].is_hidden),
            None => plan.variables.iter().any(|variable| variable.is_hidden),
        },
        Source::CurrentAction | Source::IterationIndexes | Source::Workflow | Source::CallbackUrl => false,
    }
}

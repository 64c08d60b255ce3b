//! Checks a deployment's use of alarms against the hub, which the checks of the language don't know.

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_settings::definitions::alarm_rules::ALARM_RULES;
use fleetline_types::Feature;
use fleetline_workflow::connectors::{HubAction, HubTrigger};
use fleetline_workflow::project::{Problem, Project};
use fleetline_workflow::{Checked, Workflow};

use super::sources::kind_of_records;

/// Refuses alarms below their feature level, because a node of an earlier release couldn't load the app. Warns of a
/// trigger whose rule doesn't exist.
pub(super) fn check(project: &Project, hub: &dyn DeviceHub, checked: &mut Checked) {
    let level = hub.feature_level();
    let settings = hub.settings();
    let rules = settings.get(&ALARM_RULES);
    for workflow in &checked.workflows {
        let Some(file) = project.workflows.iter().find(|file| file.name == workflow.name) else { continue };
        let note = |step: Option<String>, message: String| Problem {
            file: file.file.clone(),
            line: 1,
            step,
            message,
        };
        if let Some((feature, what)) = needed_feature(workflow)
            && !feature.is_enabled_at(level)
        {
            let needed = feature.level();
            let message = format!(
                "{what} feature level {needed}, and this cluster is at level {level}: run `fleetline cluster upgrade`"
            );
            checked.problems.push(note(None, message));
        }
        for trigger in &workflow.triggers {
            // The message doesn't quote the name, which may come from a secure parameter.
            if trigger.alarm_rule().is_some_and(|rule| !rules.contains_key(rule)) {
                let message = "the hub setting alarm-rules lacks this trigger's rule, so only a manual alarm of that name \
                               starts a run";
                checked.warnings.push(note(Some(trigger.name.clone()), message.to_owned()));
            }
        }
    }
}

/// The newest feature of alarms that a workflow uses, and the start of its refusal.
fn needed_feature(workflow: &Workflow) -> Option<(Feature, &'static str)> {
    if workflow.triggers.iter().any(|trigger| trigger.collect_ms().is_some()) {
        return Some((Feature::AlarmReadings, "collectFor needs"));
    }
    let uses_alarms = workflow.has_hub_action(HubAction::RaiseAlarm)
        || workflow.triggers.iter().any(|trigger| kind_of_records(&trigger.kind) == Some(HubTrigger::Alarm));
    uses_alarms.then_some((Feature::AlarmEvents, "alarms need"))
}

//! Checks a deployment's use of alarms against the hub, which the checks of the language don't know.

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_settings::definitions::alarm_rules::ALARM_RULES;
use fleetline_workflow::Checked;
use fleetline_workflow::project::{Problem, Project};

/// Warns of a trigger whose rule doesn't exist.
pub(super) fn check(project: &Project, hub: &dyn DeviceHub, checked: &mut Checked) {
    let settings = hub.settings();
    let rules = settings.get(&ALARM_RULES);
    for workflow in &checked.workflows {
        let Some(file) = project.workflows.iter().find(|file| file.name == workflow.name) else { continue };
        for trigger in &workflow.triggers {
            // The message doesn't quote the name, which may come from a secure parameter.
            if trigger.alarm_rule().is_some_and(|rule| !rules.contains_key(rule)) {
                let message = "the hub setting alarm-rules lacks this trigger's rule, so only a manual alarm of that name \
                               starts a run";
                checked.warnings.push(Problem {
                    file: file.file.clone(),
                    line: 1,
                    step: Some(trigger.name.clone()),
                    message: message.to_owned(),
                });
            }
        }
    }
}

//! Checks the alarm rules and the streams that an app names against the hub, which the checks of the language don't know.

use std::collections::BTreeSet;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::named_streams::BUILT_IN_STREAM;
use fleetline_runtime::resources::Plan;
use fleetline_settings::definitions::alarm_rules::ALARM_RULES;
use fleetline_settings::hub_file::messaging::STREAMS;
use fleetline_workflow::Checked;
use fleetline_workflow::connectors::Connection;
use fleetline_workflow::project::{Problem, Project};

use super::manifest::Manifest;

const CREATE_STREAM: &str =
    "create it with `fleetline stream create`, or in the section streams of the same hub file";

/// The names that exist in the hub.
pub(super) struct Targets {
    rules: BTreeSet<String>,
    /// In lower case.
    streams: BTreeSet<String>,
}

impl Targets {
    /// With a plan, these are the names after its hub file is applied.
    pub(super) fn new(hub: &dyn DeviceHub, plan: Option<&Plan>) -> Targets {
        let current = hub.settings();
        let mut streams: BTreeSet<String> =
            current.streams().iter().map(|stream| stream.name.to_ascii_lowercase()).collect();
        if let Some(plan) = plan {
            streams.extend(plan.names(&STREAMS).map(|name| name.to_ascii_lowercase()));
            streams.retain(|name| !plan.prunes(&STREAMS, name));
        }
        // The hub creates this stream with its first record.
        streams.insert(BUILT_IN_STREAM.to_owned());
        let settings = plan.map_or(&current, |plan| &plan.settings);
        let rules = settings.get(&ALARM_RULES).keys().cloned().collect();
        Targets { rules, streams }
    }

    fn lacks_stream(&self, name: &str) -> bool {
        !name.is_empty() && !self.streams.contains(&name.to_ascii_lowercase())
    }

    /// Adds each name without a target to `checked.ignored`.
    pub(super) fn check(&self, app: &str, project: &Project, manifest: &Manifest, checked: &mut Checked) {
        for workflow in &checked.workflows {
            let name = &workflow.name;
            let Some(file) = project.workflows.iter().find(|file| file.name == *name) else { continue };
            for trigger in &workflow.triggers {
                // The message doesn't quote the rule, which may come from a secure parameter.
                let message = if trigger.alarm_rule().is_some_and(|rule| !self.rules.contains(rule)) {
                    format!(
                        "the hub setting alarm-rules lacks the rule of the workflow {name}: add the rule first, or in the \
                         same hub file. To select manual alarms, compare triggerBody().rule in a condition of the trigger"
                    )
                } else if let Some(stream) =
                    manifest.stream_of(trigger).filter(|stream| self.lacks_stream(stream))
                {
                    format!("there is no stream {stream:?} for the workflow {name}: {CREATE_STREAM}")
                } else {
                    continue;
                };
                let step = Some(trigger.name.clone());
                checked.ignored.push(Problem { file: file.file.clone(), line: 1, step, message });
            }
        }
        for (name, connection) in &manifest.connections {
            if let Connection::Stream(target) = connection
                && self.lacks_stream(&target.stream)
            {
                let message = format!(
                    "there is no stream {:?} for the connection {name}: {CREATE_STREAM}",
                    target.stream
                );
                checked.ignored.push(Problem { file: app.to_owned(), line: 1, step: None, message });
            }
        }
    }
}

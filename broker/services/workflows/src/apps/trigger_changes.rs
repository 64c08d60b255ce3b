//! Decides whether a new version of a workflow moves its schedules. Other changes, such as a new condition, keep the last tick.
//!
//! Not here: where triggers on records begin (`sources`).

use std::collections::BTreeSet;

use fleetline_expression::{FixedContext, Template, Value};
use fleetline_workflow::project::{Project, WorkflowFile};
use ring::digest;

/// The types and schedules of a workflow's triggers, with the values of their parameters and settings.
pub(super) fn schedules_of(project: &Project, file: &WorkflowFile) -> BTreeSet<[String; 2]> {
    let mut context = FixedContext {
        parameters: file.parameters.clone().into(),
        settings: project.settings.clone().into(),
        ..FixedContext::default()
    };
    let mut evaluated = |written: &Value| {
        let value = Template::parse(written).ok().and_then(|template| template.evaluate(&mut context).ok());
        normalized(value.as_ref().unwrap_or(written))
    };
    let mut schedules = BTreeSet::new();
    for (_, trigger) in file.definition["triggers"].entries() {
        let kind = trigger["type"].to_text().to_ascii_lowercase();
        // The `recurrence` of other triggers is a polling interval, which has no effect.
        if matches!(kind.as_str(), "recurrence" | "slidingwindow") {
            schedules.insert([kind, evaluated(&trigger["recurrence"])]);
        }
    }
    schedules
}

/// A hash of the types and schedules as they are written. It stands in for an earlier version that can't be read.
pub(super) fn hash_of_triggers(definition: &Value) -> u32 {
    let mut hash = digest::Context::new(&digest::SHA256);
    for (_, trigger) in definition["triggers"].entries() {
        for part in [&trigger["type"], &trigger["recurrence"], operation(trigger)] {
            hash.update(normalized(part).as_bytes());
        }
    }
    u32::from_be_bytes(hash.finish().as_ref().first_chunk().copied().unwrap_or_default())
}

fn operation(trigger: &Value) -> &Value {
    &trigger["inputs"]["serviceProviderConfiguration"]["operationId"]
}

fn normalized(value: &Value) -> String {
    value.to_serde().to_string().to_ascii_lowercase()
}

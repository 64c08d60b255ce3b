//! The hub file, which describes a hub: its sections, and the reports of `fleetline apply`.
//!
//! Each hub setting is a section. Each other kind of resource is a section that maps names to entries, and is declared as a
//! [`Setting`] too. Validation, secrets, differences and the reference therefore need no code for a particular kind.
//!
//! Not here: reading YAML, and changing a hub. Services implement `fleetline_runtime::resources` for that.

pub mod apps;
mod difference;
pub mod enrollments;
mod entries;
pub mod messaging;
pub mod registry;
mod report;
#[cfg(test)]
mod tests;

use serde_json::{Value, json};

pub use self::difference::{difference, exported};
pub use self::entries::{merge, replace_entries, split};
pub use self::report::{Change, ChangeAction, EntryName, ExportPage, Failure, FieldChange, Report};
use crate::migration::FORMER_RULES;
pub use crate::problem::FileProblem;
use crate::schema::{Kind, Schema};
use crate::{Problem, SETTINGS, Setting};

/// The largest request that plans or applies a file.
pub const REQUEST_BYTES_MAX: usize = 32 << 20;
/// The longest name of an entry. The name is a part of a document's name.
const NAME_BYTES_MAX: usize = 450;

/// Routes refer to streams, and a topic rule can't change once a bridge uses its topics.
const BEFORE_SETTINGS: &[Setting] = &[messaging::STREAMS, messaging::MQTT_RULES];
/// Consumer groups come last, because a new function avoids a group that has checkpoints.
const AFTER_SETTINGS: &[Setting] = &[
    registry::DEVICES,
    registry::MODULES,
    messaging::MQTT_CLIENTS,
    enrollments::ENROLLMENTS,
    enrollments::ENROLLMENT_GROUPS,
    registry::CONFIGURATIONS,
    apps::FUNCTION_APPS,
    apps::WORKFLOW_APPS,
    messaging::CONSUMER_GROUPS,
];

/// All sections, in the order in which a hub writes them.
pub fn sections() -> impl Iterator<Item = &'static Setting> {
    BEFORE_SETTINGS.iter().chain(SETTINGS).chain(AFTER_SETTINGS)
}

/// The section with this name.
pub fn section(name: &str) -> Option<&'static Setting> {
    sections().find(|section| section.documented_name() == name)
}

/// Whether a section is a hub setting.
pub fn is_setting(section: &Setting) -> bool {
    crate::find(section.name).is_some()
}

/// The content that replaces the path in an entry's field `source`, in a request and in an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceForm {
    /// `{"sha256": …}` of an archive. After an upload, it also has `id` and `size`.
    Archive,
    /// `{"files": [{"path": …, "text": …}]}`.
    Files,
}

/// The form of `source`, if the entries of this section have that field.
pub fn source_form(section: &str) -> Option<SourceForm> {
    let forms =
        [(apps::FUNCTION_APPS.name, SourceForm::Archive), (apps::WORKFLOW_APPS.name, SourceForm::Files)];
    forms.into_iter().find(|(name, _)| *name == section).map(|(_, form)| form)
}

/// The errors of a section that don't depend on a hub.
pub fn problems(name: &str, value: &Value) -> Vec<FileProblem> {
    let Some(section) = section(name) else {
        let names: Vec<&str> = sections().map(Setting::documented_name).collect();
        let text = crate::validate::unknown_name("section", name, &names);
        return vec![FileProblem::new(name, "", Problem::new("", text))];
    };
    let mut found = Vec::new();
    match value {
        Value::Null => {}
        Value::Object(entries) if !is_setting(section) => {
            for (entry, value) in entries {
                let problems = checked_entry(section, entry, value.clone()).err().unwrap_or_default();
                found.extend(problems.into_iter().map(|problem| FileProblem::new(name, entry, problem)));
            }
        }
        _ => {
            let problems = validate_whole(section, value);
            found.extend(problems.into_iter().map(|problem| FileProblem::new(name, "", problem)));
        }
    }
    found
}

/// The differences of a section from its schema.
fn validate_whole(section: &Setting, value: &Value) -> Vec<Problem> {
    let mut value = value.clone();
    section.parse_texts(&mut value);
    // The hub supplies omitted keys, so any valid key can stand in for them.
    section.complete(&mut value, &Value::Null, &mut || "A".repeat(44));
    let mut problems = Vec::new();
    section.schema().validate(&value, "", &mut problems);
    problems
}

/// The fields that an existing entry keeps if a file omits them. Their defaults apply only to a new entry, and an export omits those.
const KEPT_FIELDS: [(&str, &str); 4] = [
    (messaging::STREAMS.name, "keepAll"),
    (registry::DEVICES.name, "edge"),
    (messaging::MQTT_CLIENTS.name, "denyPublish"),
    (messaging::MQTT_CLIENTS.name, "denySubscribe"),
];

/// An entry of a section that is no hub setting, with the defaults of the omitted fields that an existing entry doesn't keep.
///
/// # Errors
/// All differences from the section's schema, with their paths inside the entry.
pub fn checked_entry(section: &Setting, name: &str, value: Value) -> Result<Value, Vec<Problem>> {
    let Schema { kind: Kind::Map { check, item, .. }, .. } = section.schema() else { return Ok(value) };
    let mut value = if value.is_null() { json!({}) } else { value };
    let mut problems = Vec::from_iter(check(name).err().map(|text| Problem::new("", text)));
    if name.len() > NAME_BYTES_MAX {
        problems.push(Problem::new("", format!("the name is longer than {NAME_BYTES_MAX} bytes")));
    }
    let is_app = section.name == apps::FUNCTION_APPS.name;
    let former = value.as_object_mut().filter(|_| is_app).and_then(|fields| fields.remove(FORMER_RULES));
    item.parse_texts(&mut value);
    item.validate(&value, "", &mut problems);
    if source_form(section.name).is_some() && value["source"].is_object() {
        problems.retain(|problem| problem.place != "source");
    }
    let mut omitted = KEPT_FIELDS.to_vec();
    omitted.retain(|(owner, field)| *owner == section.name && value[*field].is_null());
    item.normalize(&mut value);
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|name, _| !omitted.iter().any(|(_, field)| *field == name.as_str()));
    }
    if let Some(former) = former {
        value[FORMER_RULES] = former;
    }
    if problems.is_empty() { Ok(value) } else { Err(problems) }
}

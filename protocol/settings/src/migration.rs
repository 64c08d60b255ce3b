//! The one migration of stored settings and hub files, as a table of steps.
//!
//! The control leader writes the [`pending`] settings before each rise of the feature level. The hub and the CLI read each section
//! of a hub file through [`read_section`], so a file that an earlier release has accepted still applies.
//!
//! An old value can be valid today, with another meaning. So the setting [`MIGRATED`] records the fields that were rewritten, and
//! only these fields are rewritten in a file.
//!
//! The access settings changed their meaning at a level that a serving hub can be below, so `conversion` converts them on each read.
//! `endpoint_forms` does the same for routing endpoints.
//!
//! Invariants:
//! 1. The migration can be repeated after a crash between any two writes.
//! 2. A step rewrites its own result no further.
//! 3. Applying an old file undoes no step.
//! 4. Neither the record nor the text of an edit has a secret.

mod bridges;
mod connection_forms;
mod conversion;
#[cfg(test)]
mod conversion_tests;
mod endpoint_forms;
#[cfg(test)]
mod endpoint_tests;
mod policies;
mod policy_forms;
mod subtractions;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use self::conversion::Conversion;
pub use self::conversion::Notice;
use crate::definitions::mqtt_bridges::MQTT_BRIDGES;
use crate::definitions::policies::POLICIES;
use crate::definitions::routing::ROUTING;
use crate::problem::FileProblem;
use crate::{LevelRequirement, Problem};

/// The name of the stored setting that maps the path of each rewritten field to its former value. Users can't change it.
pub const MIGRATED: &str = "migrated";

/// The field of a file's entry that hands the values of removed fields to the entry's service. It is not part of the schema.
pub const FORMER_RULES: &str = "$formerRules";

/// All steps, in the order in which they are applied.
const STEPS: &[Step] = &[
    Step { section: MQTT_BRIDGES.name, field: "clientId", change: Change::Rewritten(bridges::CLIENT_ID) },
    Step { section: POLICIES.name, field: "actions", change: Change::Rewritten(policies::STREAMS_WRITE) },
    app_rule("settings.FLEETLINE_COMPATIBILITY", "FLEETLINE_COMPATIBILITY"),
    app_rule("settings.FLEETLINE_EVENT_HUB_NAME_FIRST", "FLEETLINE_EVENT_HUB_NAME_FIRST"),
    app_rule("compatibility", "FLEETLINE_COMPATIBILITY"),
];

/// All conversions, in the order in which a stored value is read.
const CONVERSIONS: &[Conversion] = &[
    policy_forms::MANAGE,
    policy_forms::EACH_DEVICE,
    policy_forms::NO_STREAMS,
    policy_forms::ALL_DEVICES,
    policy_forms::ALL_ACTIONS,
    policy_forms::LISTED_TWINS,
    policy_forms::LISTED_GROUPS,
    policy_forms::LISTED_TOPICS,
    policy_forms::ALL_DEVICES_OF_CA,
    policy_forms::REFUSE_EMPTY_LISTS,
    connection_forms::UNMATCHED_ADDRESSES,
    connection_forms::VERIFICATION,
];

/// A field that has selected the rules of a function app. The functions service needs its value to migrate the app's bindings.
const fn app_rule(field: &'static str, kept_as: &'static str) -> Step {
    let edit = "make the edits that the health issues function-binding-outdated and function-paused name, if any, and then \
                delete this field";
    Step { section: "function-apps", field, change: Change::Removed { edit, kept_as } }
}

/// A change of one field in the entries of a section.
struct Step {
    /// The name of the section. A section whose field is rewritten is a hub setting, and is stored under the same name.
    section: &'static str,
    /// The path inside an entry. A rewritten field is a member of the entry itself.
    field: &'static str,
    change: Change,
}

enum Change {
    /// The field no longer exists, but a file may still have it. Its value becomes the member `kept_as` of [`FORMER_RULES`].
    Removed { edit: &'static str, kept_as: &'static str },
    /// The field needs another value to keep its meaning.
    Rewritten(Rewrite),
}

struct Rewrite {
    /// The stored values of a hub below this feature level have the old meaning.
    below_level: u32,
    /// The field's new value for an entry with this name, if it needs one.
    new_value: fn(name: &str, entry: &Value) -> Option<Value>,
    /// Whether a file's value was clearly written after the migration, which has replaced `former`.
    is_deliberate: fn(given: &Value, former: &Value) -> bool,
    /// Tells the owner of a file how to edit the entry with this name.
    edit: fn(name: &str) -> String,
}

impl Step {
    fn path(&self, entry: &str) -> String {
        format!("{}.{entry}.{}", self.section, self.field)
    }

    /// Migrates an entry of a file. Returns the edit that the file needs, if any.
    fn read_entry(&self, name: &str, entry: &mut Value, stored: &dyn Fn(&str) -> Vec<u8>) -> Option<Problem> {
        match &self.change {
            Change::Removed { edit, kept_as } => {
                let mut names = self.field.split('.');
                let last = names.next_back()?;
                let parent = names.try_fold(&mut *entry, |parent, name| parent.get_mut(name))?;
                let value = parent.as_object_mut()?.remove(last)?;
                let former = entry.as_object_mut()?.entry(FORMER_RULES).or_insert_with(|| json!({}));
                if let Some(former) = former.as_object_mut().filter(|_| !value.is_null()) {
                    former.insert((*kept_as).to_owned(), value);
                }
                Some(Problem::new(self.field, *edit))
            }
            Change::Rewritten(rewrite) => {
                let new = (rewrite.new_value)(name, entry)?;
                let former = object(&stored(MIGRATED)).remove(&self.path(name))?;
                // Somebody has stored the old form again since the migration.
                let is_stored = object(&stored(self.section))
                    .get(name)
                    .is_some_and(|current| (rewrite.new_value)(name, current).is_some());
                let given = &entry[self.field];
                if is_stored || (rewrite.is_deliberate)(given, &former) {
                    return None;
                }
                let index = dropped_item(given, &new).map(|index| format!("[{index}]")).unwrap_or_default();
                entry.as_object_mut()?.insert(self.field.to_owned(), new);
                Some(Problem::new(&format!("{}{index}", self.field), (rewrite.edit)(name)))
            }
        }
    }
}

/// The index of the first item of the list `old` that the list `new` lacks.
fn dropped_item(old: &Value, new: &Value) -> Option<usize> {
    let new = new.as_array()?;
    old.as_array()?.iter().position(|item| !new.contains(item))
}

/// A setting that isn't stored, or is no object, has nothing to migrate.
fn object(stored: &[u8]) -> Map<String, Value> {
    serde_json::from_slice(stored).unwrap_or_default()
}

/// The names and values of the settings to write, in this order, before a hub at `level` rises. It is empty once all are written.
///
/// `stored` returns the value of a setting by its name, and no bytes if it isn't stored.
pub fn pending(level: u32, stored: &dyn Fn(&str) -> Vec<u8>) -> Vec<(String, Vec<u8>)> {
    let known = object(&stored(MIGRATED));
    let mut record = known.clone();
    let mut changed = BTreeMap::<&str, Map<String, Value>>::new();
    for step in STEPS {
        let Change::Rewritten(rewrite) = &step.change else { continue };
        if level >= rewrite.below_level {
            continue;
        }
        let mut entries = changed.get(step.section).cloned().unwrap_or_else(|| object(&stored(step.section)));
        let mut is_changed = false;
        for (name, entry) in &mut entries {
            if let Some(new) = (rewrite.new_value)(name, entry)
                && let Some(fields) = entry.as_object_mut()
            {
                record.insert(step.path(name), fields.insert(step.field.to_owned(), new).unwrap_or_default());
                is_changed = true;
            }
        }
        if is_changed {
            changed.insert(step.section, entries);
        }
    }
    // The record comes first, because a setting that has been written no longer shows what it was.
    let writes = (record != known).then_some((MIGRATED, record)).into_iter().chain(changed);
    writes.map(|(name, value)| (name.to_owned(), json!(value).to_string().into_bytes())).collect()
}

/// Whether [`read_section`] can change the section with this name.
pub fn has_steps(section: &str) -> bool {
    STEPS.iter().any(|step| step.section == section) || converted_settings().contains(section)
}

/// Migrates a section of a hub file, before it is validated. Returns the edits that make the file say the same.
///
/// `stored` is as in [`pending`]. Without a hub it returns no bytes, and only the fields that no longer exist are found.
pub fn read_section(section: &str, value: &mut Value, stored: &dyn Fn(&str) -> Vec<u8>) -> Vec<FileProblem> {
    let mut edits = Vec::new();
    for step in STEPS.iter().filter(|step| step.section == section) {
        for (name, entry) in value.as_object_mut().into_iter().flatten() {
            let edit = step.read_entry(name, entry, stored);
            edits.extend(edit.map(|edit| FileProblem::new(section, name, edit)));
        }
    }
    edits.extend(if section == ROUTING.name {
        endpoint_forms::read_section(value, &stored(section))
    } else {
        conversion::read_section(section, value, &stored(section))
    });
    edits
}

/// The names of the settings that are converted on each read.
pub fn converted_settings() -> BTreeSet<&'static str> {
    CONVERSIONS.iter().map(|conversion| conversion.setting).chain([ROUTING.name]).collect()
}

/// The stored bytes of the setting with this name, in today's form. Bytes that can't be parsed stay as they are.
pub fn current<'a>(name: &str, stored: &'a [u8]) -> Cow<'a, [u8]> {
    if name == ROUTING.name { endpoint_forms::current(stored) } else { conversion::current(name, stored) }
}

/// The bytes that [`current`] reads as exactly this value. Nodes of 0.5.0 can't read them, so a hub stores [`to_store`] instead.
pub fn todays_form(name: &str, value: &Value) -> Vec<u8> {
    if name == ROUTING.name {
        endpoint_forms::todays_form(value)
    } else {
        conversion::todays_form(name, value)
    }
}

/// The bytes with which a hub at `level` replaces the bytes `stored`. `value` comes from [`crate::Setting::to_stored`].
///
/// # Errors
/// If nodes of 0.5.0 may still read the setting, and would give the value another meaning.
pub fn to_store(name: &str, value: &Value, stored: &[u8], level: u32) -> Result<Vec<u8>, LevelRequirement> {
    if name == ROUTING.name {
        endpoint_forms::to_store(value, stored, level)
    } else {
        conversion::to_store(name, value, stored, level)
    }
}

/// The notices about the stored bytes of the setting with this name.
pub fn notices(name: &str, stored: &[u8]) -> Vec<Notice> {
    if name == ROUTING.name { endpoint_forms::notices(stored) } else { conversion::notices(name, stored) }
}

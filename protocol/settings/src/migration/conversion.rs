//! Converts the access settings between today's form and the form of release 0.5.0, in which omissions granted access.
//!
//! A stored value says which form it has: only today's form has the member [`MARKS`]. Any other value is converted on each read.
//! So a rise of the feature level rewrites nothing, and a restored backup needs no special step. Below [`Feature::ExplicitAccess`],
//! a new value is stored in the former form, because nodes of 0.5.0 read it too.
//!
//! An *entry* is one policy or one CA. The setting `access` is a single entry with an empty name. A *mark* records that a
//! conversion has affected an entry. It raises a notice, and it keeps an old hub file from undoing the conversion.
//!
//! Invariants:
//! 1. A value is stored in the former form only if converting it back gives the same value.
//! 2. Converting a hub file changes nothing that the hub has stored.
//! 3. Marks and notices have no secret.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use fleetline_types::Feature;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::CONVERSIONS;
use crate::definitions::policies::OWNER_POLICY;
use crate::problem::FileProblem;
use crate::schema::Kind;
use crate::{LevelRequirement, Problem, Setting};

/// The member of a stored value that holds its [`Marks`]. No entry or field can have this name.
const MARKS: &str = "$converted";

/// One difference between the two forms of an entry.
pub(super) struct Conversion {
    /// The name in stored marks, which never changes.
    pub(super) id: &'static str,
    pub(super) setting: &'static str,
    /// Converts an object from the former form to today's form. Returns whether to mark the entry.
    pub(super) read: fn(entry: &mut Value) -> bool,
    /// Converts an object from today's form to the former form, as far as that is possible.
    pub(super) write: fn(entry: &mut Value, is_marked: bool),
    /// The part of today's entry that the conversion is about. A write that changes this part removes the mark.
    pub(super) subject: fn(entry: &Value) -> Value,
    /// Whether a hub file's entry with this name is converted even if the stored entry has no mark.
    pub(super) in_every_file: fn(name: &str) -> bool,
    /// The field of a converted hub file that needs the `edit`.
    pub(super) field: &'static str,
    pub(super) edit: &'static str,
    /// The values that the former form can't express, in the plural.
    pub(super) feature: &'static str,
    /// What has changed for the marked entries, and what to do.
    pub(super) notice: Option<&'static str>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Marks {
    /// The IDs of conversions, by the name of the entry.
    entries: BTreeMap<String, BTreeSet<String>>,
    /// The marked entries that somebody has changed since. They raise no notice.
    changed: BTreeSet<String>,
}

impl Marks {
    fn has(&self, name: &str, conversion: &Conversion) -> bool {
        self.entries.get(name).is_some_and(|ids| ids.contains(conversion.id))
    }

    fn add(&mut self, name: &str, conversion: &Conversion) {
        self.entries.entry(name.to_owned()).or_default().insert(conversion.id.to_owned());
    }
}

fn conversions(setting: &str) -> impl DoubleEndedIterator<Item = &'static Conversion> {
    CONVERSIONS.iter().filter(move |conversion| conversion.setting == setting)
}

/// The setting with this name, if it has conversions.
fn converted_setting(name: &str) -> Option<&'static Setting> {
    conversions(name).next().and_then(|_| crate::find(name))
}

fn is_map(setting: &Setting) -> bool {
    matches!(setting.schema().kind, Kind::Map { .. })
}

/// The entries that are objects, with their names.
fn entries<'a>(setting: &Setting, value: &'a mut Value) -> Vec<(&'a str, &'a mut Value)> {
    let mut all = Vec::new();
    if is_map(setting) {
        all.extend(value.as_object_mut().into_iter().flatten().map(|(name, entry)| (name.as_str(), entry)));
    } else {
        all.push(("", value));
    }
    all.retain(|(_, entry)| entry.is_object());
    all
}

/// `null` if there is no such entry.
fn entry_of<'a>(setting: &Setting, value: &'a Value, name: &str) -> &'a Value {
    if is_map(setting) { &value[name] } else { value }
}

/// A stored value in today's form.
#[derive(Default)]
struct Stored {
    value: Value,
    marks: Marks,
    /// Whether it is stored in today's form.
    is_current: bool,
}

impl Stored {
    /// `None` if the bytes are no JSON object.
    fn read(setting: &Setting, bytes: &[u8]) -> Option<Stored> {
        let mut members: Map<String, Value> = serde_json::from_slice(bytes).ok()?;
        if let Some(marks) = members.remove(MARKS) {
            let marks = serde_json::from_value(marks).unwrap_or_default();
            return Some(Stored { value: members.into(), marks, is_current: true });
        }
        let (mut value, mut marks) = (Value::from(members), Marks::default());
        for (name, entry) in entries(setting, &mut value) {
            for conversion in conversions(setting.name) {
                if (conversion.read)(entry) {
                    marks.add(name, conversion);
                }
            }
        }
        Some(Stored { value, marks, is_current: false })
    }

    /// Like [`Stored::read`], with the defaults of omitted fields. A setting that isn't stored has no entries.
    fn normalized(setting: &Setting, bytes: &[u8]) -> Stored {
        let mut stored = Stored::read(setting, bytes).unwrap_or_default();
        setting.schema().normalize(&mut stored.value);
        stored
    }
}

/// See [`super::current`].
pub(super) fn current<'a>(name: &str, stored: &'a [u8]) -> Cow<'a, [u8]> {
    match converted_setting(name).and_then(|setting| Stored::read(setting, stored)) {
        Some(read) => Cow::Owned(read.value.to_string().into_bytes()),
        None => Cow::Borrowed(stored),
    }
}

/// See [`super::todays_form`].
pub(super) fn todays_form(name: &str, value: &Value) -> Vec<u8> {
    with_marks(name, value.clone(), &Marks::default())
}

fn with_marks(name: &str, mut value: Value, marks: &Marks) -> Vec<u8> {
    if let Some(members) = value.as_object_mut().filter(|_| converted_setting(name).is_some()) {
        members.insert(MARKS.to_owned(), json!(marks));
    }
    value.to_string().into_bytes()
}

/// See [`super::to_store`].
pub(super) fn to_store(
    name: &str,
    value: &Value,
    stored: &[u8],
    level: u32,
) -> Result<Vec<u8>, LevelRequirement> {
    let Some(setting) = converted_setting(name) else { return Ok(value.to_string().into_bytes()) };
    let old = Stored::normalized(setting, stored);
    let (mut new, mut marks) = (value.clone(), Marks::default());
    for (entry_name, entry) in entries(setting, &mut new) {
        let before = entry_of(setting, &old.value, entry_name);
        for conversion in conversions(name).filter(|conversion| old.marks.has(entry_name, conversion)) {
            if (conversion.subject)(entry) == (conversion.subject)(before) {
                marks.add(entry_name, conversion);
            }
        }
        let is_changed = *entry != *before || old.marks.changed.contains(entry_name);
        if is_changed && marks.entries.contains_key(entry_name) {
            marks.changed.insert(entry_name.to_owned());
        }
    }
    // A restore can combine an older feature level with newer access settings.
    if Feature::ExplicitAccess.is_enabled_at(level) || old.is_current {
        return Ok(with_marks(name, new, &marks));
    }
    let former: Value = serde_json::from_slice(stored).unwrap_or_default();
    for (entry_name, entry) in entries(setting, &mut new) {
        if *entry == *entry_of(setting, &old.value, entry_name) {
            *entry = entry_of(setting, &former, entry_name).clone();
        } else {
            for conversion in conversions(name).rev() {
                (conversion.write)(entry, marks.has(entry_name, conversion));
            }
        }
    }
    let bytes = new.to_string().into_bytes();
    check_same_meaning(setting, value.clone(), &bytes).map(|()| bytes)
}

fn check_same_meaning(setting: &Setting, mut value: Value, bytes: &[u8]) -> Result<(), LevelRequirement> {
    let read = Stored::normalized(setting, bytes).value;
    setting.schema().normalize(&mut value);
    for (name, wanted) in entries(setting, &mut value) {
        let found = entry_of(setting, &read, name);
        if *wanted != *found {
            let cause = conversions(setting.name)
                .find(|conversion| (conversion.subject)(wanted) != (conversion.subject)(found));
            return Err(LevelRequirement {
                level: Feature::ExplicitAccess.level(),
                feature: cause.map_or("these values", |conversion| conversion.feature),
                applies_to: |_| true,
            });
        }
    }
    Ok(())
}

/// Converts the entries of a hub file that describe the former form of the stored entries. Returns the edits that the file needs.
pub(super) fn read_section(section: &str, value: &mut Value, stored: &[u8]) -> Vec<FileProblem> {
    let Some(setting) = converted_setting(section) else { return Vec::new() };
    let stored = Stored::normalized(setting, stored);
    let mut edits = Vec::new();
    for (name, entry) in entries(setting, value) {
        for conversion in conversions(section) {
            if !stored.marks.has(name, conversion) && !(conversion.in_every_file)(name) {
                continue;
            }
            let mut converted = entry.clone();
            let is_affected = (conversion.read)(&mut converted) && converted != *entry;
            let kept = (conversion.subject)(entry_of(setting, &stored.value, name));
            if is_affected && (conversion.subject)(&converted) == kept {
                *entry = converted;
                edits.push(FileProblem::new(section, name, Problem::new(conversion.field, conversion.edit)));
            }
        }
    }
    edits
}

/// The entries of a setting whose owners should know about one conversion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// The setting and the conversion, such as `policies/manage`.
    pub subject: String,
    /// The paths of the entries, such as `policies.deployer`.
    pub entries: Vec<String>,
    /// What has changed, and what to do.
    pub text: &'static str,
}

/// See [`super::notices`].
pub(super) fn notices(name: &str, stored: &[u8]) -> Vec<Notice> {
    let read = converted_setting(name).and_then(|setting| Stored::read(setting, stored));
    let marks = read.unwrap_or_default().marks;
    let notice = |conversion: &Conversion| {
        let text = conversion.notice?;
        // Everybody expects the owner's policy to manage the hub.
        let is_owner = |entry: &str| conversion.id == "manage" && entry == OWNER_POLICY;
        let names = marks.entries.keys().filter(|entry| {
            marks.has(entry, conversion) && !marks.changed.contains(*entry) && !is_owner(entry)
        });
        let path =
            |entry: &String| if entry.is_empty() { name.to_owned() } else { format!("{name}.{entry}") };
        let entries: Vec<String> = names.map(path).collect();
        (!entries.is_empty()).then(|| Notice { subject: format!("{name}/{}", conversion.id), entries, text })
    };
    conversions(name).filter_map(notice).collect()
}

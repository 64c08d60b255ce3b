//! [`Listing`], the fields, series and arrays of the newest messages, for a client that offers a choice.

use std::collections::BTreeSet;

use fleetline_routes::JsonText;
use fleetline_routes::readings::number;
use serde::Serialize;

use crate::extract::Extractor;
use crate::limits::FIELD_BYTES_MAX;
use crate::reader::Record;

/// A listing ends after this many messages or readings.
const MESSAGES_MAX: usize = 200;
const READINGS_MAX: usize = 10_000;
/// The most fields, the most series and the most arrays.
const NAMES_MAX: usize = 500;
/// Only the first elements of an array are fields.
const ELEMENTS_MAX: usize = 16;

/// The type of a field. A field with values of several types has the first of them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
enum Type {
    Number,
    NumericText,
    Boolean,
    Text,
}

impl Type {
    fn of(json: &str) -> Type {
        match json {
            "true" | "false" => Type::Boolean,
            _ if number(json).is_none() => Type::Text,
            _ if json.starts_with('"') => Type::NumericText,
            _ => Type::Number,
        }
    }
}

#[derive(Serialize)]
struct ListedField {
    name: String,
    r#type: Type,
}

/// The response to `listFields`.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Listing {
    /// In the order of the messages, from the newest.
    fields: Vec<ListedField>,
    series: BTreeSet<String>,
    has_device_time: bool,
    arrays: BTreeSet<String>,
    #[serde(skip)]
    messages: usize,
    #[serde(skip)]
    readings: usize,
}

impl Listing {
    pub(crate) fn is_full(&self) -> bool {
        self.messages >= MESSAGES_MAX || self.readings >= READINGS_MAX
    }

    /// Adds the readings of a record that are in the query's range. `root` names the whole JSON of a reading.
    pub(crate) fn add(&mut self, extractor: &Extractor<'_>, record: &mut Record, root: &str) {
        let enqueued_ms = record.enqueued_ms;
        let found = extractor.read(record, |readings| {
            let (mut found, mut has_readings) = (Listing::default(), false);
            readings.for_each(|reading| {
                has_readings = true;
                if found.is_full() || extractor.time_in_range(reading, enqueued_ms).is_none() {
                    return;
                }
                found.readings += 1;
                found.has_device_time |= reading.plausible_time_ms().is_some();
                insert(&mut found.series, reading.series().name());
                if let Some(json) = reading.json() {
                    found.add_fields(json, "", root);
                }
            });
            // A message without the items of `each` can have other arrays.
            if found.readings > 0 || !has_readings {
                found.messages = 1;
                readings.body().into_iter().for_each(|body| found.add_arrays(body, "$body"));
            }
            found
        });
        let Some(found) = found else { return };
        found.fields.into_iter().for_each(|field| self.add_field(&field.name, field.r#type));
        found.series.into_iter().for_each(|name| insert(&mut self.series, name));
        found.arrays.into_iter().for_each(|name| insert(&mut self.arrays, name));
        self.has_device_time |= found.has_device_time;
        self.messages += found.messages;
        self.readings += found.readings;
    }

    fn add_field(&mut self, name: &str, r#type: Type) {
        let has_room = self.fields.len() < NAMES_MAX;
        match self.fields.iter_mut().find(|known| known.name == name) {
            Some(known) => known.r#type = known.r#type.min(r#type),
            None if has_room => self.fields.push(ListedField { name: name.to_owned(), r#type }),
            None => {}
        }
    }

    fn add_fields(&mut self, json: &JsonText, path: &str, root: &str) {
        if path.len() > FIELD_BYTES_MAX || self.fields.len() == NAMES_MAX || json.is_null() {
            return;
        }
        let below = |name: &str| if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
        if let Some(members) = json.members() {
            let mut members: Vec<_> = members.iter().filter(|(name, _)| !name.is_empty()).collect();
            // The values are parts of one text, so their addresses have the order that the device has written.
            members.sort_by_cached_key(|(_, value)| value.as_str().as_ptr());
            members.into_iter().for_each(|(name, value)| self.add_fields(value, &below(name), root));
        } else if let Some(elements) = json.elements() {
            for (index, element) in elements.iter().take(ELEMENTS_MAX).enumerate() {
                self.add_fields(element, &below(&index.to_string()), root);
            }
        } else {
            self.add_field(if path.is_empty() { root } else { path }, Type::of(json.as_str()));
        }
    }

    /// Adds the arrays of objects at or below an expression.
    fn add_arrays(&mut self, json: &JsonText, expression: &str) {
        if expression.len() > FIELD_BYTES_MAX {
            return;
        }
        if json.elements().and_then(<[JsonText]>::first).is_some_and(|first| first.members().is_some()) {
            insert(&mut self.arrays, expression.to_owned());
        }
        for (name, value) in json.members().unwrap_or_default() {
            if name.starts_with(|c: char| c.is_ascii_alphabetic())
                && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
            {
                self.add_arrays(value, &format!("{expression}.{name}"));
            } else if !name.is_empty() && !name.contains(']') {
                self.add_arrays(value, &format!("{expression}.[[{name}]]"));
            }
        }
    }
}

fn insert(names: &mut BTreeSet<String>, name: String) {
    if names.len() < NAMES_MAX {
        names.insert(name);
    }
}

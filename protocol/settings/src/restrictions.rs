//! Keeps an omission or a deletion in a setting from granting access.
//!
//! A field that is marked as a [`Schema::restriction`] keeps its stored value if an update omits it. A list that restricts nothing
//! while it is empty can't be emptied ([`Schema::never_emptied`]). [`crate::Setting`] applies both rules, so they hold for the CLI,
//! REST, hub files and the console.
//!
//! Invariant: an explicit value can lift each restriction.

use serde_json::Value;

use crate::form::join;
use crate::problem::Problem;
use crate::schema::{Kind, Property, Schema};

impl Schema {
    /// Copies the restrictions that `value` omits from `stored`. The restrictions of a deleted entry go with that entry.
    pub(crate) fn keep_restrictions(&self, value: &mut Value, stored: &Value) {
        let (Value::Object(given), Value::Object(stored)) = (value, stored) else { return };
        match self.kind {
            Kind::Object { properties, .. } => {
                for Property { field, schema } in properties {
                    let Some(stored) = field.value_in(stored) else { continue };
                    match field.value_in_mut(given).filter(|value| !value.is_null()) {
                        Some(value) => schema.keep_restrictions(value, stored),
                        None if schema.is_restriction => {
                            given.insert(field.name.to_owned(), stored.clone());
                        }
                        None => {}
                    }
                }
            }
            Kind::Map { item, .. } => {
                for (name, value) in given {
                    item.keep_restrictions(value, stored.get(name).unwrap_or(&Value::Null));
                }
            }
            _ => {}
        }
    }

    /// Reports each list that `value` empties, although it restricts nothing while it is empty.
    pub(crate) fn report_emptied(&self, value: &Value, stored: &Value, path: &str, out: &mut Vec<Problem>) {
        match (self.kind, value, stored) {
            (Kind::List { .. }, Value::Array(new), Value::Array(old))
                if new.is_empty() && !old.is_empty() =>
            {
                let text = |all| format!("an empty list would lift this restriction: to do that, {all}");
                out.extend(self.how_to_lift.map(|all| Problem::new(path, text(all))));
            }
            (Kind::Map { item, .. }, Value::Object(entries), _) => {
                for (name, value) in entries {
                    item.report_emptied(value, &stored[name.as_str()], &join(path, name), out);
                }
            }
            (Kind::Object { properties, .. }, Value::Object(given), Value::Object(stored)) => {
                for Property { field, schema } in properties {
                    if let (Some(value), Some(stored)) = (field.value_in(given), field.value_in(stored)) {
                        schema.report_emptied(value, stored, &join(path, field.name), out);
                    }
                }
            }
            _ => {}
        }
    }

    /// Whether this object's field with this name is a restriction.
    pub(crate) fn has_restriction(&self, name: &str) -> bool {
        let Kind::Object { properties, .. } = self.kind else { return false };
        properties.iter().any(|property| property.schema.is_restriction && property.field.has_name(name))
    }
}

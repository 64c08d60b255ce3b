//! The structure of a setting's value, which the CLI uses to resolve paths such as `dashboard.rights`.
//!
//! A [`Form`] is derived from a [`crate::Schema`], which also has the limits and defaults.

use serde_json::{Map, Value};

/// The structure of a JSON value.
#[derive(Clone, Copy, Debug)]
pub enum Form {
    /// A string that passes a check.
    Text(fn(&str) -> Result<(), String>),
    /// A key or password: a string that tools show only on request.
    Secret(fn(&str) -> Result<(), String>),
    /// `true` or `false`.
    Flag,
    /// An integer from 0.
    Number,
    /// Any JSON value.
    Json,
    /// An array.
    List {
        /// The structure of each item.
        of: &'static Form,
        /// The maximum number of items.
        most: usize,
    },
    /// An object whose names the user chooses.
    Named {
        /// The placeholder for such a name in help texts.
        name: &'static str,
        /// Validates a name.
        check: fn(&str) -> Result<(), String>,
        /// The structure of each entry.
        of: &'static Form,
        /// The maximum number of entries.
        most: usize,
    },
    /// An object with these fields.
    Fields(&'static [Field]),
}

/// A field of an object.
#[derive(Clone, Copy, Debug)]
pub struct Field {
    /// The field's name.
    pub name: &'static str,
    /// Another accepted spelling of the name, or empty.
    pub also: &'static str,
    /// Whether the field is required.
    pub is_needed: bool,
    /// The field's description.
    pub purpose: &'static str,
    /// The structure of its value.
    pub form: Form,
}

impl Field {
    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.name == name || (!self.also.is_empty() && self.also == name)
    }

    /// The field's value in an object, under either spelling.
    pub(crate) fn value_in<'v>(&self, object: &'v Map<String, Value>) -> Option<&'v Value> {
        object.get(self.name).or_else(|| object.get(self.also).filter(|_| !self.also.is_empty()))
    }

    pub(crate) fn value_in_mut<'v>(&self, object: &'v mut Map<String, Value>) -> Option<&'v mut Value> {
        let is_other_spelling = !self.also.is_empty() && !object.contains_key(self.name);
        object.get_mut(if is_other_spelling { self.also } else { self.name })
    }
}

impl Form {
    /// Resolves a path such as `reader.rights` into its names and the form of its target. Names that the user chose can contain dots.
    pub fn at(&self, path: &str) -> Option<(Vec<String>, Form)> {
        let descend = |name: &str, form: &Form, rest: &str| {
            let (mut names, form) = form.at(rest)?;
            names.insert(0, name.to_owned());
            Some((names, form))
        };
        match self {
            Form::Fields(fields) => fields.iter().find_map(|field| {
                if field.has_name(path) {
                    return Some((vec![path.to_owned()], field.form));
                }
                let (name, rest) = path.split_once('.')?;
                if field.has_name(name) { descend(name, &field.form, rest) } else { None }
            }),
            Form::Named { check, of, .. } => {
                let mut dots = path.match_indices('.').map(|(at, _)| at);
                let deeper = dots.find_map(|at| descend(&path[..at], of, &path[at + 1..]));
                deeper.or_else(|| check(path).is_ok().then(|| (vec![path.to_owned()], **of)))
            }
            _ => None,
        }
    }

    /// Whether the value is a string, so that it needs no quotes on the command line.
    pub fn is_text(&self) -> bool {
        matches!(self, Form::Text(_) | Form::Secret(_))
    }
}

/// Appends a name to a path.
pub(crate) fn join(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}

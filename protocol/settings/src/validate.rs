//! Validates a JSON value against a schema, and reports every error with its path.

use serde_json::{Map, Value};

use crate::form::join;
use crate::problem::Problem;
use crate::schema::{Kind, Property, Schema};
use crate::unknown_fields::{is_comment, suggestion};

impl Schema {
    pub(crate) fn validate(&self, value: &Value, path: &str, out: &mut Vec<Problem>) {
        // The text is quoted in full, so that the CLI can hide a value that came from a variable.
        if let Some(text) = value.as_str()
            && let Some(Err(error)) = self.parse_text(text)
        {
            out.push(Problem::new(path, format!("expected {}, found {text:?}", error.expected())));
            return;
        }
        match (self.kind, value) {
            (Kind::Text { check, .. } | Kind::Secret { check }, Value::String(text)) => {
                out.extend(check(text).err().map(|error| Problem::new(path, error)));
            }
            (Kind::Boolean, Value::Bool(_)) | (Kind::Json, _) => {}
            (Kind::Number { min, max }, Value::Number(number)) if number.is_u64() => {
                if number.as_u64().is_some_and(|number| !(min..=max).contains(&number)) {
                    out.push(Problem::new(path, format!("{number} is out of range: use {min} to {max}")));
                }
            }
            (Kind::List { item, max }, Value::Array(items)) => {
                validate_count(items.len(), max, path, out);
                for (index, value) in items.iter().enumerate() {
                    item.validate(value, &format!("{path}[{index}]"), out);
                }
            }
            (Kind::Map { check, item, max, .. }, Value::Object(entries)) => {
                validate_count(entries.len(), max, path, out);
                for (name, value) in entries {
                    let path = join(path, name);
                    out.extend(check(name).err().map(|error| Problem::new(&path, error)));
                    item.validate(value, &path, out);
                }
            }
            (Kind::Object { properties, .. }, Value::Object(given)) => {
                validate_object(properties, given, path, out)
            }
            (kind, found) => {
                out.push(Problem::new(
                    path,
                    format!("expected {}, found {}", expected(kind), type_of(found)),
                ));
            }
        }
    }
}

fn validate_object(properties: &[Property], given: &Map<String, Value>, path: &str, out: &mut Vec<Problem>) {
    for (name, value) in given {
        let path = join(path, name);
        match properties.iter().find(|property| property.field.has_name(name)).map(|property| property.schema)
        {
            // An optional string can be omitted with `null`.
            Some(Schema { is_required: false, kind: Kind::Text { .. }, .. }) if value.is_null() => {}
            Some(schema) => schema.validate(value, &path, out),
            None => {
                let names: Vec<&str> = properties.iter().map(|property| property.field.name).collect();
                if !is_comment(name, &names) {
                    out.push(Problem::new(&path, unknown_name("field", name, &names)));
                }
            }
        }
    }
    for Property { field, .. } in properties {
        if field.is_needed && field.value_in(given).is_none() {
            out.push(Problem::new(&join(path, field.name), format!("is missing. {}", field.purpose)));
        }
    }
}

/// Says that `name` is none of `names`, and suggests a similar name.
pub(crate) fn unknown_name(noun: &str, name: &str, names: &[&str]) -> String {
    format!("there is no such {noun}: {}", suggestion(noun, name, names))
}

fn validate_count(count: usize, max: usize, path: &str, out: &mut Vec<Problem>) {
    if count > max {
        out.push(Problem::new(path, format!("there are {count} entries, and at most {max} are allowed")));
    }
}

fn expected(kind: Kind) -> &'static str {
    match kind {
        Kind::Text { .. } | Kind::Secret { .. } => "a string in quotes",
        Kind::Boolean => "true or false without quotes",
        Kind::Number { .. } => "a non-negative integer without quotes",
        Kind::Json => "JSON",
        Kind::List { .. } => "a list",
        Kind::Map { .. } | Kind::Object { .. } => "an object",
    }
}

fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}

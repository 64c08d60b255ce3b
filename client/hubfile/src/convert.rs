//! Converts the tree of a hub file to JSON. The JSON Schema of each field decides the type of its scalar.
//!
//! So `0042`, `1e3` and `no` keep their spelling in a field that takes a string. A value of the wrong type is passed on, and the
//! section's validation reports it. Booleans, durations and sizes stay text here, and the section parses them.

use serde_json::{Map, Number, Value};

use crate::error::FileError;
use crate::references::is_shell_variable;
use crate::tree::{Content, Node, Origin};

/// Converts a node. A scalar with an error becomes [`Content::Invalid`].
pub(crate) fn convert(node: &mut Node, schema: &Value, errors: &mut Vec<FileError>) -> Value {
    if node.is_null() {
        return Value::Null;
    }
    match &mut node.content {
        Content::Invalid => Value::Null,
        Content::List(items) => {
            items.iter_mut().map(|item| convert(item, &schema["items"], errors)).collect()
        }
        Content::Map(entries) => {
            let mut object = Map::new();
            for (name, value) in entries {
                let declared = schema["properties"].get(name).or(schema.get("additionalProperties"));
                // The members of a free-form object are as secret as the object.
                let inherited = if schema["writeOnly"] == true { schema } else { &Value::Null };
                if name == "tags" && declared.is_some() {
                    refuse_versions(value, errors);
                }
                object.insert(name.clone(), convert(value, declared.unwrap_or(inherited), errors));
            }
            object.into()
        }
        Content::Scalar(text, origin) => scalar(text, *origin, schema).unwrap_or_else(|text| {
            errors.push(FileError::new(node.line, text));
            node.content = Content::Invalid;
            Value::Null
        }),
    }
}

/// Tags are labels that conditions compare, so a version like `1.10` must not silently become the number 1.1.
fn refuse_versions(node: &mut Node, errors: &mut Vec<FileError>) {
    match &mut node.content {
        Content::List(items) => items.iter_mut().for_each(|item| refuse_versions(item, errors)),
        Content::Map(entries) => entries.values_mut().for_each(|value| refuse_versions(value, errors)),
        Content::Scalar(text, Origin::Plain) => {
            let loses_zeros = |(_, fraction): (&str, &str)| fraction.len() > 1 && fraction.ends_with('0');
            if text.split_once('.').is_some_and(loses_zeros) && text.parse::<Number>().is_ok() {
                let text = "as a number, this tag would lose its last zero: put a version in quotes, or remove the zero";
                errors.push(FileError::new(node.line, text));
                node.content = Content::Invalid;
            }
        }
        Content::Scalar(..) | Content::Invalid => {}
    }
}

fn scalar(text: &str, origin: Origin, schema: &Value) -> Result<Value, &'static str> {
    let typed = match (origin, schema["type"].as_str()) {
        (Origin::Plain | Origin::Quoted, _) if schema["writeOnly"] == true && is_shell_variable(text) => {
            return Err(
                "${...} is not expanded, so this text itself would become the secret: write { $env: NAME }",
            );
        }
        (Origin::Quoted | Origin::Literal, _) | (_, Some("string" | "boolean")) => None,
        (Origin::Reference, Some("integer")) => text.parse::<Number>().ok().map(Value::Number),
        (Origin::Reference, _) => None,
        (Origin::Plain, _) => match text {
            "true" | "True" | "TRUE" => Some(true.into()),
            "false" | "False" | "FALSE" => Some(false.into()),
            _ => number(text)?.map(Value::Number),
        },
    };
    Ok(typed.unwrap_or_else(|| text.into()))
}

/// A number as JSON writes it. Other spellings that YAML reads as numbers are often IDs, so they are not guessed.
fn number(text: &str) -> Result<Option<Number>, &'static str> {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    let has_only = |text: &str, radix| !text.is_empty() && text.chars().all(|digit| digit.is_digit(radix));
    let has_radix = |prefix, radix| digits.strip_prefix(prefix).is_some_and(|rest| has_only(rest, radix));
    let is_decimal = !digits.starts_with(char::is_alphabetic) && text.parse::<f64>().is_ok();
    match text.parse::<Number>() {
        Ok(number) if number.is_f64() && digits != "0" && has_only(digits, 10) => {
            Err("this number is too large to be stored exactly: put it in quotes")
        }
        Ok(number) => Ok(Some(number)),
        Err(_) if is_decimal || has_radix("0x", 16) || has_radix("0o", 8) => Err(
            "this value could be a string or a number: put a string in quotes, and write a number like 42 or 0.5",
        ),
        Err(_) => Ok(None),
    }
}

//! Writes a hub file. Equal sections give equal text, so exports can be compared and kept in version control.
//!
//! A string is quoted unless it is a string in both YAML 1.1 and 1.2, so other tools read the same values.

use std::fmt::Write as _;

use serde_json::{Map, Value, json};

use crate::references::{KEYWORDS, LITERAL, is_shell_variable};

/// YAML needs `?` before a key of more than 1024 characters.
const SIMPLE_KEY_BYTES_MAX: usize = 1000;
/// Words that some version of YAML reads as a boolean or null.
const RESERVED: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];

/// The sections as YAML.
pub fn to_yaml(mut sections: Map<String, Value>) -> String {
    if sections.is_empty() {
        return "{}\n".to_owned();
    }
    sections.values_mut().for_each(protect);
    let section = |(name, value): (&String, &Value)| {
        let mut out = String::new();
        write_entry(&mut out, name, value, 0);
        out + "\n"
    };
    sections.iter().map(section).collect::<Vec<_>>().join("\n")
}

/// The sections as JSON.
pub fn to_json(mut sections: Map<String, Value>) -> String {
    sections.values_mut().for_each(protect);
    printable(&format!("{:#}\n", Value::Object(sections)))
}

/// Wraps the values that look like references. Otherwise a value stored in the hub could make `apply` read a local file.
fn protect(value: &mut Value) {
    match value {
        Value::Object(entries) if KEYWORDS.iter().any(|key| entries.contains_key(*key)) => {
            *value = json!({ LITERAL: value.take() });
        }
        Value::String(text) if is_shell_variable(text) => *value = json!({ LITERAL: value.take() }),
        Value::Object(entries) => entries.values_mut().for_each(protect),
        Value::Array(items) => items.iter_mut().for_each(protect),
        _ => {}
    }
}

fn write_entry(out: &mut String, name: &str, value: &Value, indent: usize) {
    let key = string(name);
    if key.len() > SIMPLE_KEY_BYTES_MAX {
        out.extend(["? ", &key]);
        new_line(out, indent);
    } else {
        out.push_str(&key);
    }
    out.push(':');
    match value {
        Value::Object(entries) if !entries.is_empty() => new_line(out, indent + 2),
        Value::Array(items) if !items.is_empty() => new_line(out, indent + 2),
        _ => out.push(' '),
    }
    write_value(out, value, indent + 2);
}

/// Writes a value at the current position. Its further lines begin at the column `indent`.
fn write_value(out: &mut String, value: &Value, indent: usize) {
    match value {
        Value::Object(entries) if !entries.is_empty() => {
            for (index, (name, value)) in entries.iter().enumerate() {
                if index > 0 {
                    new_line(out, indent);
                }
                write_entry(out, name, value, indent);
            }
        }
        Value::Array(items) if !items.is_empty() => {
            for (index, item) in items.iter().enumerate() {
                if index > 0 {
                    new_line(out, indent);
                }
                out.push_str("- ");
                write_value(out, item, indent + 2);
            }
        }
        Value::String(text) if fits_block(text) => {
            out.push_str(if text.ends_with('\n') { "|" } else { "|-" });
            for line in text.lines() {
                new_line(out, indent);
                out.push_str(line);
            }
        }
        Value::String(text) => out.push_str(&string(text)),
        other => _ = write!(out, "{other}"),
    }
}

fn new_line(out: &mut String, indent: usize) {
    _ = write!(out, "\n{:indent$}", "");
}

/// Whether the text has several simple lines, as a certificate does.
fn fits_block(text: &str) -> bool {
    text.contains('\n')
        && text.chars().all(|letter| matches!(letter, ' '..='~' | '\n'))
        && text.lines().all(|line| !line.is_empty() && line.trim() == line)
}

fn string(text: &str) -> String {
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_./".contains(letter))
        && !RESERVED.iter().any(|word| word.eq_ignore_ascii_case(text));
    if is_plain { text.to_owned() } else { printable(&Value::from(text).to_string()) }
}

/// Escapes the characters that JSON allows in a string, but YAML forbids or treats as line breaks.
fn printable(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    for letter in json.chars() {
        match letter {
            '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' => {
                _ = write!(out, "\\u{:04x}", u32::from(letter));
            }
            _ => out.push(letter),
        }
    }
    out
}

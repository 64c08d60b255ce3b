//! [`HubFile`]: a parsed file, which relates the hub's errors and changes to its own lines and references.

use std::borrow::Cow;
use std::cmp::Reverse;

use fleetline_settings::hub_file::{self, FileProblem, Report};
use fleetline_settings::migration;
use serde_json::{Map, Value};

use crate::convert::convert;
use crate::diff::{HIDDEN, entry_path};
use crate::error::FileError;
use crate::parse::parse;
use crate::references::{Environment, resolve};
use crate::tree::{Content, Node};

/// A hub file. It has no `Debug`, because it contains secrets.
pub struct HubFile {
    /// The sections by name, with all references resolved.
    pub sections: Map<String, Value>,
    /// The fields that no longer exist. The sections still have them, because the hub migrates the file.
    pub removed: Vec<FileProblem>,
    root: Node,
    errors: Vec<FileError>,
    /// The fields of [`HubFile::add_error`]. The hub would only repeat their errors in other words.
    unreadable: Vec<String>,
}

impl HubFile {
    /// Parses a file, and checks everything that needs no hub. It may be applied only if it has no [`HubFile::errors`].
    pub fn parse(text: &str, environment: &Environment<'_>) -> HubFile {
        let mut file = HubFile::unchecked(text, environment);
        let mut problems = Vec::new();
        for (name, value) in &file.sections {
            let mut value = Cow::Borrowed(value);
            if migration::has_steps(name) {
                file.removed.extend(migration::read_section(name, value.to_mut(), &|_| Vec::new()));
            }
            problems.extend(hub_file::problems(name, &value));
        }
        file.errors = file.errors(&problems);
        file
    }

    pub(crate) fn unchecked(text: &str, environment: &Environment<'_>) -> HubFile {
        let mut errors = Vec::new();
        let mut root = parse(text, &mut errors).unwrap_or_else(|error| {
            errors.push(error);
            Node { line: 1, content: Content::Invalid }
        });
        if let Content::Map(entries) = &mut root.content {
            // As in Compose files, `x-` sections hold anchors. An empty section with an unknown name stays an error.
            let is_empty = |name: &str, node: &Node| node.is_null() && hub_file::section(name).is_some();
            entries.retain(|name, node| !name.starts_with("x-") && !is_empty(name, node));
        }
        resolve(&mut root, environment, &mut errors);
        let mut sections = Map::new();
        match &mut root.content {
            Content::Map(entries) => {
                for (name, node) in entries {
                    let section = hub_file::section(name);
                    let schema = section.map(|section| section.json_schema()).unwrap_or_default();
                    let mut value = convert(node, &schema, &mut errors);
                    if let Some(section) = section {
                        section.parse_texts(&mut value);
                    }
                    sections.insert(name.clone(), value);
                }
            }
            Content::Invalid => {}
            _ => errors.push(FileError::new(
                root.line,
                "expected a map of sections, each as `NAME:` with its entries below",
            )),
        }
        HubFile { sections, removed: Vec::new(), root, errors, unreadable: Vec::new() }
    }

    /// Records an error that the caller has found in a field, such as a directory that can't be read.
    pub fn add_error(&mut self, section: &str, name: &str, place: &str, text: &str) {
        self.errors.extend(self.locate([section, name, place], text));
        self.unreadable.push(entry_path(&[section, name, place]));
    }

    /// The file's own errors together with the `problems` that a hub has reported, in the order of their lines.
    pub fn errors(&self, problems: &[FileProblem]) -> Vec<FileError> {
        let locate =
            |found: &FileProblem| self.locate([&found.section, &found.name, &found.place], &found.text);
        let mut errors: Vec<_> =
            problems.iter().filter_map(locate).chain(self.errors.iter().cloned()).collect();
        errors.sort();
        errors.dedup();
        errors
    }

    /// The line and the text of an edit that a hub has asked for.
    pub fn locate_edit(&self, edit: &FileProblem) -> Option<FileError> {
        self.locate([&edit.section, &edit.name, &edit.place], &edit.text)
    }

    /// The error for a field, unless it only follows from an earlier error in that field.
    fn locate(&self, path: [&str; 3], text: &str) -> Option<FileError> {
        let (Ok(node) | Err(node)) = self.root.find(&path);
        let path = entry_path(&path);
        if matches!(node.content, Content::Invalid) || self.unreadable.contains(&path) {
            return None;
        }
        Some(FileError::new(node.line, format!("{path}: {}", redact(text, node))))
    }

    /// Removes the values of variables and files from a report. The hub has omitted only the fields that are declared as
    /// secrets, but a URL or a tag can hold a token too.
    pub fn hide_references(&self, report: &mut Report) {
        for change in &mut report.changes {
            for field in &mut change.fields {
                field.secret |= match self.root.find(&[&change.section, &change.name, &field.place]) {
                    Ok(node) => !node.referenced_values().is_empty(),
                    // The hub names the items of some lists, instead of numbering them.
                    Err(parent) => {
                        field.new.as_ref().is_some_and(|new| contains_any(new, &parent.referenced_values()))
                    }
                };
                if field.secret {
                    field.new = None;
                }
                // A field that is removed may have been a reference in the previous file.
                if field.new.is_none() {
                    field.old = None;
                }
            }
        }
        if let Some(failure) = &mut report.failure {
            let (Ok(node) | Err(node)) = self.root.find(&[&failure.section, &failure.name]);
            failure.text = redact(&failure.text, node);
        }
    }
}

fn contains_any(value: &Value, texts: &[&str]) -> bool {
    match value {
        Value::String(string) => texts.iter().any(|text| string.contains(text)),
        Value::Array(items) => items.iter().any(|item| contains_any(item, texts)),
        Value::Object(entries) => entries.values().any(|item| contains_any(item, texts)),
        other => texts.contains(&other.to_string().as_str()),
    }
}

/// Replaces the referenced values of `node` where a message quotes them.
fn redact(message: &str, node: &Node) -> String {
    let mut values = node.referenced_values();
    values.sort_by_key(|value| Reverse(value.len()));
    values.into_iter().fold(message.to_owned(), |message, value| {
        replace_words(&message.replace(&format!("{value:?}"), HIDDEN), value)
    })
}

/// Replaces `value` except inside longer words, so that a short value leaves the message readable.
fn replace_words(message: &str, value: &str) -> String {
    let mut out = String::new();
    let mut copied = 0;
    for (start, _) in message.match_indices(value) {
        let end = start + value.len();
        if !message[..start].ends_with(char::is_alphanumeric)
            && !message[end..].starts_with(char::is_alphanumeric)
        {
            out.extend([&message[copied..start], HIDDEN]);
            copied = end;
        }
    }
    out + &message[copied..]
}

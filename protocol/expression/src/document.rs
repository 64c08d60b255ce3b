//! JSON as people write it and Logic Apps accepts it: with comments, trailing commas and single quotes.
//!
//! Used for an app's files, whose messages need line numbers, and by `json()` for text that is not strict JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jsonc_parser::common::Ranged;
use jsonc_parser::{CollectOptions, ParseOptions, ast};

use crate::json::object_from_entries;
use crate::value::Value;

/// Leaves room for the envelopes of stored forms below serde_json's limit of 128.
const NESTING_MAX: usize = 112;

/// A parsed text.
#[derive(Clone, Debug, Default)]
pub struct Document {
    pub value: Value,
    pub lines: Lines,
    /// The line and the name of each key that repeats an earlier key of its object, and so replaces its value.
    pub repeated_keys: Vec<RepeatedKey>,
}

/// A key that occurs again in the same object.
#[derive(Clone, Debug)]
pub struct RepeatedKey {
    pub line: u32,
    pub name: String,
    /// The key of the object itself.
    pub parent: Arc<str>,
}

/// Why a text is not JSON.
#[derive(Clone, Debug, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct SyntaxError {
    pub line: u32,
    pub message: String,
}

/// The line numbers of a value and of everything in it.
#[derive(Clone, Debug, Default)]
pub struct Lines {
    line: u32,
    /// By key in lower case, or by index.
    children: Option<Arc<BTreeMap<String, Lines>>>,
}

impl Lines {
    /// The line, from 1, of the value at `path`, or of its nearest ancestor that exists.
    pub fn line(&self, path: &[impl AsRef<str>]) -> u32 {
        path.iter().fold(self.clone(), |lines, key| lines.child(key.as_ref())).line.max(1)
    }

    /// The lines of a property or an element. One that doesn't exist has the line of its parent.
    pub fn child(&self, key: &str) -> Lines {
        let child = self.children.as_ref().and_then(|children| children.get(&key.to_lowercase()));
        child.cloned().unwrap_or(Lines { line: self.line, children: None })
    }
}

/// Parses `text`, which may start with a byte order mark.
pub fn parse(text: &str) -> Result<Document, SyntaxError> {
    let text = text.trim_start_matches('\u{feff}');
    let options = ParseOptions { allow_missing_commas: false, ..ParseOptions::default() };
    let parsed = jsonc_parser::parse_to_ast(text, &CollectOptions::default(), &options).map_err(|error| {
        SyntaxError {
            line: error.line_display() as u32,
            message: format!(
                "invalid JSON at column {}: {}",
                error.column_display(),
                error.kind().to_string().to_lowercase()
            ),
        }
    })?;
    let root = parsed
        .value
        .ok_or_else(|| SyntaxError { line: 1, message: "invalid JSON: the text is empty".to_owned() })?;
    let mut reader = Reader { text, offset: 0, line: 1, repeated_keys: Vec::new() };
    let (value, lines) = reader.read(root, "", 0)?;
    Ok(Document { value, lines, repeated_keys: reader.repeated_keys })
}

struct Reader<'a> {
    text: &'a str,
    offset: usize,
    line: u32,
    repeated_keys: Vec<RepeatedKey>,
}

impl Reader<'_> {
    /// Nodes are visited in the order of the text, so each line end is counted once.
    fn line_at(&mut self, offset: usize) -> u32 {
        self.line +=
            self.text.get(self.offset..offset).map_or(0, |passed| passed.matches('\n').count() as u32);
        self.offset = offset;
        self.line
    }

    fn read(&mut self, node: ast::Value<'_>, key: &str, depth: usize) -> Result<(Value, Lines), SyntaxError> {
        let line = self.line_at(node.start());
        if depth > NESTING_MAX {
            return Err(SyntaxError {
                line,
                message: format!("the JSON is nested more than {NESTING_MAX} levels deep"),
            });
        }
        let mut children = BTreeMap::new();
        let value = match node {
            ast::Value::NullKeyword(_) => Value::Null,
            ast::Value::BooleanLit(literal) => literal.value.into(),
            ast::Value::StringLit(literal) => literal.value.into(),
            ast::Value::NumberLit(literal) => {
                match (literal.value.parse::<i64>(), literal.value.parse::<f64>()) {
                    (Ok(number), _) => number.into(),
                    (_, Ok(number)) if number.is_finite() => number.into(),
                    _ => {
                        return Err(SyntaxError {
                            line,
                            message: "invalid JSON: expected a finite decimal number".to_owned(),
                        });
                    }
                }
            }
            ast::Value::Array(array) => {
                let mut items = Vec::new();
                for element in array.elements {
                    let (item, lines) = self.read(element, "", depth + 1)?;
                    children.insert(items.len().to_string(), lines);
                    items.push(item);
                }
                items.into()
            }
            ast::Value::Object(object) => {
                let parent: Arc<str> = key.into();
                let mut names = BTreeSet::new();
                let mut entries = Vec::new();
                for property in object.properties {
                    let line = self.line_at(property.range.start);
                    let name = property.name.into_string();
                    if !names.insert(name.clone()) {
                        self.repeated_keys.push(RepeatedKey {
                            line,
                            name: name.clone(),
                            parent: parent.clone(),
                        });
                    }
                    let (value, lines) = self.read(property.value, &name, depth + 1)?;
                    children.insert(name.to_lowercase(), Lines { line, ..lines });
                    entries.push((name, value));
                }
                object_from_entries(entries)
            }
        };
        Ok((value, Lines { line, children: (!children.is_empty()).then(|| Arc::new(children)) }))
    }
}

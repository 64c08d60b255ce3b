//! Builds the tree of a hub file from the events of the YAML parser, and expands aliases and merge keys (`<<`).
//!
//! Invariant: the size and the depth of the tree are checked before it grows, also when an alias is expanded.

use std::collections::BTreeMap;

use fleetline_settings::hub_file::REQUEST_BYTES_MAX;
use granit_parser::{Event, Options, Parser, StrInput};

use crate::error::FileError;
use crate::tree::{Content, Node, Origin};

/// The maximum nesting of maps and lists.
const DEPTH_MAX: usize = 64;
/// The longest key. The default of 1024 is too short for the longest property name of a twin, with its quotes and escapes.
const KEY_CHARS_MAX: usize = 8192;
/// The bytes that each key and value counts in addition to its text. This limits the number of empty values.
const VALUE_BYTES: usize = 16;
const NO_BREAK_SPACE: &str = "replace the no-break space (U+00A0) with a normal space";

/// Parses the only document in `text`. Errors that leave the rest of the file readable are added to `errors`.
pub(crate) fn parse(text: &str, errors: &mut Vec<FileError>) -> Result<Node, FileError> {
    let mut options = Options::default();
    options.simple_key_max_lookahead = KEY_CHARS_MAX;
    let mut builder = Builder {
        parser: Parser::new_from_str_with_options(text, options),
        anchors: BTreeMap::new(),
        bytes: 0,
        errors,
    };
    let mut root = None;
    while let Some(document) = builder.node(0).map_err(|error| with_hint(error, text))? {
        let line = document.line;
        if !document.is_null() && root.replace(document).is_some() {
            return Err(FileError::new(line, "a second YAML document begins here: a hub file has only one"));
        }
    }
    // With `--prune`, a file that a failed command has left empty would delete everything.
    root.ok_or_else(|| FileError::new(1, "the file is empty: write {} if you mean to describe nothing"))
}

/// Names a likely cause of a syntax error, which the parser can't know.
fn with_hint(mut error: FileError, text: &str) -> FileError {
    for (number, line) in (1..=error.line).zip(text.lines()) {
        let hint = match line.trim_start_matches([' ', '\t']) {
            line if line.starts_with("//") || line.starts_with("/*") => "a comment must begin with #",
            line if has_misplaced_space(line) => NO_BREAK_SPACE,
            _ => continue,
        };
        error.text += &format!(" (line {number}: {hint})");
        break;
    }
    error
}

/// Whether a no-break space, as web pages have them, is used as indentation or after a key.
fn has_misplaced_space(text: &str) -> bool {
    text.starts_with('\u{a0}') || text.contains(":\u{a0}")
}

struct Builder<'a> {
    parser: Parser<'a, StrInput<'a>>,
    anchors: BTreeMap<usize, Node>,
    /// The size of the tree and the anchors so far.
    bytes: usize,
    errors: &'a mut Vec<FileError>,
}

impl<'a> Builder<'a> {
    /// The event that begins the next value, and its line. `None` at the end of a map, a list or the file.
    fn next_value(&mut self) -> Result<Option<(Event<'a>, usize)>, FileError> {
        for parsed in self.parser.by_ref() {
            let (event, span) = parsed.map_err(|error| {
                let text =
                    format!("invalid YAML or JSON at column {}: {}", error.marker().col() + 1, error.info());
                FileError::new(error.marker().line(), text)
            })?;
            match event {
                Event::MappingEnd { .. } | Event::SequenceEnd { .. } => break,
                event if event.is_node() => return Ok(Some((event, span.start.line()))),
                _ => {}
            }
        }
        Ok(None)
    }

    fn node(&mut self, depth: usize) -> Result<Option<Node>, FileError> {
        let Some((event, line)) = self.next_value()? else { return Ok(None) };
        self.grow(VALUE_BYTES + event.scalar().map_or(0, |(text, _)| text.len()), depth, line)?;
        let anchor = event.anchor_id();
        let has_unknown_tag = event.tag().is_some_and(|tag| !tag.is_yaml_core_schema_tag("str"));
        let mut content = match event {
            Event::Scalar { value, style, .. } if style.is_plain() && has_misplaced_space(&value) => {
                self.errors.push(FileError::new(line, NO_BREAK_SPACE));
                Content::Invalid
            }
            Event::Scalar { value, style, tag, .. } => {
                let origin = if style.is_plain() && tag.is_none() { Origin::Plain } else { Origin::Quoted };
                Content::Scalar(value.into_owned(), origin)
            }
            Event::Alias { anchor_id, .. } => self.alias(anchor_id, depth, line)?,
            Event::SequenceStart { .. } => {
                let items = std::iter::from_fn(|| self.node(depth + 1).transpose());
                Content::List(items.collect::<Result<_, _>>()?)
            }
            _ => Content::Map(self.entries(depth + 1)?),
        };
        if has_unknown_tag {
            // The tag is not quoted, because it may be a password that begins with `!`.
            let text = "YAML tags are not supported: put a value that begins with ! in quotes, and read a secret with \
                        { $env: NAME } or { $file: PATH }";
            self.errors.push(FileError::new(line, text));
            content = Content::Invalid;
        }
        let node = Node { line, content };
        if let Some(anchor) = anchor {
            self.grow(measure(&node).0, depth, line)?;
            self.anchors.insert(anchor, node.clone());
        }
        Ok(Some(node))
    }

    fn alias(&mut self, anchor: usize, depth: usize, line: usize) -> Result<Content, FileError> {
        let recursive = || FileError::new(line, "an alias can't be used inside its own anchor");
        let (bytes, height) = measure(self.anchors.get(&anchor).ok_or_else(recursive)?);
        self.grow(bytes, depth + height, line)?;
        Ok(self.anchors[&anchor].content.clone())
    }

    fn entries(&mut self, depth: usize) -> Result<BTreeMap<String, Node>, FileError> {
        let mut entries = BTreeMap::<String, Node>::new();
        let mut merged = Vec::new();
        while let Some(Node { line, content: key }) = self.node(depth)? {
            let Some(Node { content, .. }) = self.node(depth)? else { break };
            match key {
                Content::Scalar(name, Origin::Plain) if name == "<<" => match content {
                    Content::List(items) => merged.extend(items),
                    content => merged.push(Node { line, content }),
                },
                Content::Scalar(name, _) => match entries.get(&name) {
                    Some(first) => {
                        let text = format!("duplicate key {name:?}: it is already in line {}", first.line);
                        self.errors.push(FileError::new(line, text));
                    }
                    None => drop(entries.insert(name, Node { line, content })),
                },
                Content::Invalid => {}
                _ => self.errors.push(FileError::new(line, "a key must be a name, not a list or a map")),
            }
        }
        for Node { line, content } in merged {
            let Content::Map(defaults) = content else {
                self.errors.push(FileError::new(line, "<< needs a map or a list of maps"));
                continue;
            };
            for (name, value) in defaults {
                entries.entry(name).or_insert(value);
            }
        }
        Ok(entries)
    }

    fn grow(&mut self, bytes: usize, depth: usize, line: usize) -> Result<(), FileError> {
        self.bytes += bytes;
        if depth > DEPTH_MAX {
            return Err(FileError::new(line, format!("values are nested more than {DEPTH_MAX} levels deep")));
        }
        if self.bytes > REQUEST_BYTES_MAX {
            let limit = REQUEST_BYTES_MAX >> 20;
            let text =
                format!("with all aliases expanded, the values need more than {limit} MiB: split the file");
            return Err(FileError::new(line, text));
        }
        Ok(())
    }
}

/// The bytes that a copy of the node counts, and the number of levels below it.
fn measure(node: &Node) -> (usize, usize) {
    let add = |(bytes, height): (usize, usize), (key_bytes, child): (usize, &Node)| {
        let (child_bytes, child_height) = measure(child);
        (bytes + key_bytes + child_bytes, height.max(child_height + 1))
    };
    let empty = (VALUE_BYTES, 0);
    match &node.content {
        Content::Scalar(text, _) => (VALUE_BYTES + text.len(), 0),
        Content::List(items) => items.iter().map(|item| (0, item)).fold(empty, add),
        Content::Map(entries) => {
            entries.iter().map(|(key, value)| (VALUE_BYTES + key.len(), value)).fold(empty, add)
        }
        Content::Invalid => empty,
    }
}

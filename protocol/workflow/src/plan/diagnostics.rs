//! Collects the problems and warnings of a definition, each with its place.

use fleetline_expression::{Error, Reference, Template, Value, closest};

/// Further problems or warnings of a definition are not reported.
const NOTES_MAX: usize = 1000;

/// A step, and the keys that lead from the definition's root to a part of that step.
#[derive(Clone, Debug, Default)]
pub(crate) struct Place {
    pub step: Option<String>,
    pub path: Vec<String>,
}

impl Place {
    /// The place of a field, given as a path with dots.
    pub fn field(&self, path: &str) -> Place {
        self.below(path.split('.'))
    }

    pub fn below<'a>(&self, keys: impl IntoIterator<Item = &'a str>) -> Place {
        let mut place = self.clone();
        place.path.extend(keys.into_iter().map(str::to_owned));
        place
    }

    /// The place of a step in the object at this place.
    pub fn step(&self, name: &str) -> Place {
        Place { step: Some(name.to_owned()), ..self.below([name]) }
    }
}

pub(crate) struct Note {
    pub place: Place,
    pub message: String,
}

#[derive(Default)]
pub(crate) struct Notes {
    pub problems: Vec<Note>,
    pub warnings: Vec<Note>,
    pub ignored: Vec<Note>,
}

impl Notes {
    pub fn problem(&mut self, place: &Place, message: impl Into<String>) {
        if !self.is_full() {
            self.problems.push(Note { place: place.clone(), message: message.into() });
        }
    }

    pub fn is_full(&self) -> bool {
        self.problems.len() >= NOTES_MAX
    }

    pub fn warning(&mut self, place: &Place, message: impl Into<String>) {
        if self.warnings.len() < NOTES_MAX {
            self.warnings.push(Note { place: place.clone(), message: message.into() });
        }
    }

    /// Notes a part of the definition that can't have an effect.
    pub fn ignore(&mut self, place: &Place, message: String) {
        if self.ignored.len() < NOTES_MAX {
            self.ignored.push(Note { place: place.clone(), message });
        }
    }

    /// Notes an error as a problem.
    pub fn accept<T>(&mut self, place: &Place, result: Result<T, String>) -> Option<T> {
        result.map_err(|message| self.problem(place, message)).ok()
    }
}

/// Parses the expressions of one step, and remembers what they read.
pub(crate) struct Parser<'a> {
    pub place: &'a Place,
    pub notes: &'a mut Notes,
    /// Each with the path of its field.
    pub references: Vec<(&'static str, Reference)>,
}

impl<'a> Parser<'a> {
    pub fn new(place: &'a Place, notes: &'a mut Notes) -> Parser<'a> {
        Parser { place, notes, references: Vec::new() }
    }

    pub fn problem(&mut self, field: &str, message: impl Into<String>) {
        self.notes.problem(&self.place.field(field), message);
    }

    pub fn accept<T>(&mut self, field: &str, result: Result<T, String>) -> Option<T> {
        result.map_err(|message| self.problem(field, message)).ok()
    }

    pub fn template(&mut self, field: &'static str, value: &Value) -> Template {
        self.keep(field, value, Template::parse(value))
    }

    /// A missing condition is not reported here, but as a missing field.
    pub fn condition(&mut self, field: &'static str, value: &Value) -> Template {
        let is_text = |text: &str| !text.starts_with('@') || text.starts_with("@{") || text.starts_with("@@");
        if value.is_null() {
            Template::default()
        } else if value.as_str().is_some_and(is_text) {
            self.problem(field, "this condition is text, not a boolean; start it with @ and use no braces, as in @equals(1, 1)");
            Template::default()
        } else {
            self.keep(field, value, Template::parse_condition(value))
        }
    }

    fn keep(&mut self, field: &'static str, value: &Value, parsed: Result<Template, Vec<Error>>) -> Template {
        let template = parsed.unwrap_or_else(|errors| {
            for error in errors {
                let place = self.place.field(field).below(error.path.iter().map(String::as_str));
                self.notes.problem(&place, error.to_string());
            }
            // The other strings of the field may have problems, too.
            self.references
                .extend(locate_references(value).into_iter().map(|(_, reference)| (field, reference)));
            Template::default()
        });
        self.references.extend(template.rooted_references().into_iter().map(|reference| (field, reference)));
        template
    }
}

/// The references in the valid strings of a value, each with the keys that lead to its string.
pub(crate) fn locate_references(value: &Value) -> Vec<(Vec<String>, Reference)> {
    let own = value.as_str().and_then(|text| Template::parse_str(text).ok()).unwrap_or_default();
    let mut found: Vec<_> = own.references().into_iter().map(|reference| (Vec::new(), reference)).collect();
    let items = value.items().iter().enumerate().map(|(index, item)| (index.to_string(), item));
    for (key, inner) in value.entries().map(|(key, inner)| (key.clone(), inner)).chain(items) {
        for (mut path, reference) in locate_references(inner) {
            path.insert(0, key.clone());
            found.push((path, reference));
        }
    }
    found
}

/// The end of a message about an unknown name. It is empty if no known name is similar.
pub(crate) fn suggestion<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    closest(name, known).map(|similar| format!("; did you mean {similar}?")).unwrap_or_default()
}

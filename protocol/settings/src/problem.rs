//! A validation error in a setting's value or in a hub file.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A validation error and its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The path of the field, such as `reader.rights[0]`. Empty for the setting as a whole.
    pub place: String,
    /// A description of the problem and of the expected value.
    pub text: String,
}

impl Problem {
    /// An error at this path.
    pub fn new(place: &str, text: impl Into<String>) -> Problem {
        Problem { place: place.to_owned(), text: text.into() }
    }

    /// Whether both are the same error, apart from positions in lists.
    pub(crate) fn is_like(&self, other: &Problem) -> bool {
        let without_indexes = |place: &str| -> String {
            place.split('[').map(|part| part.split_once(']').map_or(part, |(_, rest)| rest)).collect()
        };
        self.text == other.text && without_indexes(&self.place) == without_indexes(&other.place)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.place.is_empty() {
            f.write_str(&self.text)
        } else {
            write!(f, "{}: {}", self.place, self.text)
        }
    }
}

/// An error in a hub file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileProblem {
    /// The section.
    pub section: String,
    /// The entry. Empty in a hub setting, and for a section as a whole.
    pub name: String,
    /// The path inside the entry or the setting, such as `routes[2].condition`.
    pub place: String,
    /// A description of the problem.
    pub text: String,
}

impl FileProblem {
    /// A problem of this entry.
    pub fn new(section: &str, name: &str, Problem { place, text }: Problem) -> FileProblem {
        FileProblem { section: section.to_owned(), name: name.to_owned(), place, text }
    }
}

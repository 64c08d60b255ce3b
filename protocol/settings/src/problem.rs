//! A validation error in a setting's value.

use std::fmt;

/// A validation error and its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The path of the field, such as `reader.rights[0]`. Empty for the setting as a whole.
    pub place: String,
    /// A description of the problem and of the expected value.
    pub text: String,
    /// Whether the field is unknown. A node ignores such fields in stored values, because a later release may define them. In a
    /// new value, they are usually typing errors.
    pub is_unknown_field: bool,
}

impl Problem {
    /// An error at this path.
    pub fn new(place: &str, text: impl Into<String>) -> Problem {
        Problem { place: place.to_owned(), text: text.into(), is_unknown_field: false }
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

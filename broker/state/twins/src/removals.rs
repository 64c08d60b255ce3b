//! Turns a whole document into a merge patch, by adding a null for each property that the receiver must remove.
//!
//! Apply does this for a replacement. A device's session does it when the device has missed changes, and keeps the
//! [`PropertyNames`] of the device's copy for that purpose.
//!
//! Not here: versions, and deciding when a device needs such a patch.

use serde_json::{Map, Value};

use crate::DocumentLimits;
use crate::merge::merge_into;

/// The names of a document are never longer than its text. Only patches that lack their removals can reach this limit.
const NAMES_BYTES_MAX: usize = 2 * DocumentLimits::DESIRED.text_bytes_max;

/// Adds a null to `document` for each property, at any depth, that only `old` has. Merging the result into `old` gives
/// the original `document`.
pub fn add_removals(document: &mut Map<String, Value>, old: &Map<String, Value>) {
    for (name, old_value) in old {
        let value = document.entry(name.as_str()).or_insert(Value::Null);
        if let (Value::Object(members), Value::Object(old_members)) = (value, old_value) {
            add_removals(members, old_members);
        }
    }
}

/// The names of a document's properties at all depths, without their values.
///
/// They are kept as the JSON text of the document with 0 for each value, which takes far less memory than a tree. An
/// empty document takes none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PropertyNames(Box<str>);

impl PropertyNames {
    /// The names in a document, without `$version` and `$metadata`.
    pub fn of(document: &Map<String, Value>) -> PropertyNames {
        let mut names = PropertyNames::default();
        names.merge(document);
        names
    }

    /// The names that have this [`PropertyNames::text`].
    pub fn from_text(text: &str) -> PropertyNames {
        PropertyNames(text.into())
    }

    /// The form in which nodes exchange the names.
    pub fn text(&self) -> &str {
        &self.0
    }

    /// Follows a merge of `patch` into the document.
    pub fn merge(&mut self, patch: &Map<String, Value>) {
        let mut names = self.tree();
        merge_into(&mut names, &without_values(patch));
        let text = if names.is_empty() { String::new() } else { Value::Object(names).to_string() };
        if text.len() <= NAMES_BYTES_MAX {
            self.0 = text.into();
        }
    }

    /// Like [`add_removals`], for an old document with these names.
    pub fn add_removals_to(&self, document: &mut Map<String, Value>) {
        add_removals(document, &self.tree());
    }

    fn tree(&self) -> Map<String, Value> {
        serde_json::from_str(&self.0).unwrap_or_default()
    }
}

fn without_values(patch: &Map<String, Value>) -> Map<String, Value> {
    let blank = |value: &Value| match value {
        Value::Null => Value::Null,
        Value::Object(members) => Value::Object(without_values(members)),
        _ => Value::from(0),
    };
    patch.iter().map(|(name, value)| (name.clone(), blank(value))).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::testing::{document, map};

    /// Nodes exchange this text.
    #[test]
    fn the_text_of_names_is_pinned() {
        let names = PropertyNames::of(&map(&json!({"a": "long", "b": {"c": [1], "d": {}}, "$version": 4})));
        assert_eq!(names.text(), r#"{"a":0,"b":{"c":0,"d":{}}}"#);
        assert_eq!(PropertyNames::of(&Map::new()).text(), "");
    }

    #[test]
    fn names_are_bounded() {
        let mut names = PropertyNames::default();
        for name in ["a", "b", "c"] {
            names.merge(&Map::from_iter([(name.repeat(NAMES_BYTES_MAX / 3), Value::from(1))]));
        }
        assert_eq!(names.tree().len(), 2);
    }

    proptest! {
        #[test]
        fn names_suffice_to_reach_any_document(
            mut copy in document(false), change in document(true), wanted in document(false)
        ) {
            let mut names = PropertyNames::of(&copy);
            merge_into(&mut copy, &change);
            names.merge(&change);
            prop_assert_eq!(&names, &PropertyNames::of(&copy));
            let mut patch = wanted.clone();
            names.add_removals_to(&mut patch);
            merge_into(&mut copy, &patch);
            prop_assert_eq!(copy, wanted);
        }
    }
}

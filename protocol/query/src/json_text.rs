//! [`JsonText`], a JSON value as its author wrote it. Select lists and templates copy values from it.
//!
//! A parsed number has 64 bits and no spelling, so `1.10` would become `1.1`, and a number of 20 digits would be rounded.
//!
//! Not here: comparisons and arithmetic, which use parsed values.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::value::RawValue;

/// Each level reads its text again, so the depth is limited. The parser of `serde_json` has the same limit.
const DEPTH_MAX: u8 = 128;

/// The text of a JSON value. An object or an array is split once, when its first part is needed.
#[derive(Debug)]
pub struct JsonText {
    text: Bytes,
    depth: u8,
    parts: OnceCell<Option<Parts>>,
}

#[derive(Debug)]
enum Parts {
    /// Sorted by name. Of two members with the same name, the last counts.
    Members(Vec<(String, JsonText)>),
    Elements(Vec<JsonText>),
}

impl JsonText {
    /// Returns `None` if the text isn't JSON in UTF-8. The result shares the memory of `text`.
    pub fn parse(text: &Bytes) -> Option<JsonText> {
        let root = |part: &[u8]| JsonText { text: text.slice_ref(part), depth: 0, parts: OnceCell::new() };
        // Splitting an object also validates it.
        if text.starts_with(b"{") && text.ends_with(b"}") {
            let object = root(&text[..]);
            if object.members().is_some() {
                return Some(object);
            }
        }
        let raw: &RawValue = serde_json::from_slice(text).ok()?;
        Some(root(raw.get().as_bytes()))
    }

    /// The JSON text, without the white space around it.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.text).unwrap_or_default()
    }

    /// Whether the value is `null`.
    pub fn is_null(&self) -> bool {
        self.text.starts_with(b"n")
    }

    /// Whether the value is a string.
    pub fn is_string(&self) -> bool {
        self.text.starts_with(b"\"")
    }

    /// The content of a string, or the text of a number or boolean. Returns `None` for other values.
    pub fn unquoted(&self) -> Option<Cow<'_, str>> {
        let text = self.as_str();
        match *self.text.first()? {
            b'{' | b'[' | b'n' => None,
            b'"' if text.contains('\\') => serde_json::from_str::<String>(text).ok().map(Cow::Owned),
            b'"' => text.get(1..text.len() - 1).map(Cow::Borrowed),
            _ => Some(Cow::Borrowed(text)),
        }
    }

    /// The members of an object, sorted by name. Returns `None` for other values, and beyond 128 levels of nesting.
    pub fn members(&self) -> Option<&[(String, JsonText)]> {
        match self.parts()? {
            Parts::Members(members) => Some(members.as_slice()),
            Parts::Elements(_) => None,
        }
    }

    /// The elements of an array. Returns `None` for other values, and beyond 128 levels of nesting.
    pub fn elements(&self) -> Option<&[JsonText]> {
        match self.parts()? {
            Parts::Elements(elements) => Some(elements.as_slice()),
            Parts::Members(_) => None,
        }
    }

    /// The member of an object with this name.
    pub fn member(&self, name: &str) -> Option<&JsonText> {
        let members = self.members()?;
        let at = members.binary_search_by(|(known, _)| known.as_str().cmp(name)).ok()?;
        Some(&members[at].1)
    }

    /// The value at a path through nested objects.
    pub fn find(&self, names: &[String]) -> Option<&JsonText> {
        names.iter().try_fold(self, |value, name| value.member(name))
    }

    fn parts(&self) -> Option<&Parts> {
        self.parts.get_or_init(|| self.split()).as_ref()
    }

    fn split(&self) -> Option<Parts> {
        if self.depth == DEPTH_MAX {
            return None;
        }
        let part = |raw: &RawValue| JsonText {
            text: self.text.slice_ref(raw.get().as_bytes()),
            depth: self.depth + 1,
            parts: OnceCell::new(),
        };
        match *self.text.first()? {
            b'{' => {
                let members: BTreeMap<String, &RawValue> = serde_json::from_slice(&self.text).ok()?;
                Some(Parts::Members(members.into_iter().map(|(name, raw)| (name, part(raw))).collect()))
            }
            b'[' => {
                let elements: Vec<&RawValue> = serde_json::from_slice(&self.text).ok()?;
                Some(Parts::Elements(elements.into_iter().map(part).collect()))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Option<JsonText> {
        JsonText::parse(&Bytes::from(text.to_owned()))
    }

    #[test]
    fn parts_keep_their_text() {
        let json = parse(r#" {"b": 0, "\u0061": [ 1.10 , "x\ny", "z", null ], "b": 1E3} "#).unwrap();
        assert_eq!(json.member("b").unwrap().as_str(), "1E3");
        let elements = json.member("a").unwrap().elements().unwrap();
        let texts: Vec<_> = elements.iter().map(JsonText::unquoted).collect();
        assert_eq!(texts, [Some("1.10"), Some("x\ny"), Some("z"), None].map(|text| text.map(Cow::Borrowed)));
        for invalid in ["", "ON", r#"{"a":NaN}"#, "{}{}"] {
            assert!(parse(invalid).is_none(), "{invalid}");
        }
    }

    #[test]
    fn deep_nesting_is_not_split() {
        let json = parse(&("[".repeat(1000) + &"]".repeat(1000))).unwrap();
        let levels = std::iter::successors(Some(&json), |&level| level.elements()?.first());
        assert_eq!(levels.count(), 129);
    }
}

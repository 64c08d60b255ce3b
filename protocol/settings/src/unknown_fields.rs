//! Refuses the unknown fields of a setting or of a request body, and suggests their right spelling.
//!
//! Schemas ask [`is_comment`], and the handlers of Fleetline's own REST API read their bodies with [`from_json`].
//!
//! Not here: the bodies of Azure's APIs, which ignore what Azure ignores, and stored values, which a later release may have written.

use std::fmt;

use serde::de::value::StringDeserializer;
use serde::de::{
    self, DeserializeOwned, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor,
};

/// The names of fields that are meant for readers, in lower case.
const COMMENTS: [&str; 5] = ["description", "comment", "comments", "note", "notes"];
const COMMENT_PREFIXES: [&str; 4] = ["x-", "_", "$", "//"];
/// These begin like comments, but stand for a value that a client should have filled in.
const REFERENCES: [&str; 3] = ["$env", "$file", "$literal"];
/// The most characters of a name that are compared and quoted.
const NAME_CHARS_MAX: usize = 100;

/// Whether a field that is none of the `known` fields is a comment. Beside the field `note`, `notes` is a mistake.
pub fn is_comment(name: &str, known: &[&str]) -> bool {
    let name = name.to_ascii_lowercase();
    has_comment_prefix(&name)
        || (COMMENTS.contains(&name.as_str()) && known.iter().all(|known| distance(&name, known) > 1))
}

/// Whether a name begins like a comment or like a tool's extension.
pub fn has_comment_prefix(name: &str) -> bool {
    COMMENT_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) && !REFERENCES.contains(&name)
}

/// Names the known name that `name` resembles, or else all known names. `noun` is in the singular.
pub fn suggestion(noun: &str, name: &str, known: &[&str]) -> String {
    let name = shortened(name);
    match known.iter().map(|known| (distance(name, known), known)).min() {
        None => format!("there are no {noun}s"),
        Some((distance, closest)) if distance <= 2 || distance * 3 <= name.len() => {
            format!("do you mean {closest}?")
        }
        _ => format!("the {noun}s are {}", known.join(", ")),
    }
}

/// The start of a name, for an error message.
pub fn shortened(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_CHARS_MAX)]
}

fn distance(one: &str, other: &str) -> usize {
    strsim::levenshtein(&one.to_lowercase(), &other.to_lowercase())
}

/// Deserializes JSON like `serde_json::from_slice`, but skips comments and refuses the other unknown fields of structs. That
/// includes the structs inside lists, maps and options.
///
/// # Errors
/// Also for a list in the place of a struct.
pub fn from_json<T: DeserializeOwned>(json: &[u8]) -> Result<T, serde_json::Error> {
    let mut reader = serde_json::Deserializer::from_slice(json);
    let value = T::deserialize(Strict(&mut reader))?;
    reader.end()?;
    Ok(value)
}

/// Makes a deserializer, a visitor, a seed or a list check the structs inside its value.
struct Strict<T>(T);

/// The visitor or the members of a struct with these fields.
struct Struct<T>(T, &'static [&'static str]);

/// Passes on the methods for values that contain no struct, or whose type doesn't tell its fields.
macro_rules! forward {
    ($($method:ident($($name:ident: $type:ty),*))*) => {
        $(fn $method<V: Visitor<'de>>(self, $($name: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            self.0.$method($($name,)* visitor)
        })*
    };
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Strict<D> {
    type Error = D::Error;

    forward! {
        deserialize_any() deserialize_bool() deserialize_char() deserialize_f32() deserialize_f64()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_str() deserialize_string() deserialize_bytes() deserialize_byte_buf()
        deserialize_unit() deserialize_identifier() deserialize_ignored_any()
        deserialize_unit_struct(name: &'static str)
        deserialize_newtype_struct(name: &'static str)
        deserialize_tuple(length: usize)
        deserialize_tuple_struct(name: &'static str, length: usize)
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_option(Strict(visitor))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_seq(Strict(visitor))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_map(Strict(visitor))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.0.deserialize_map(Struct(visitor, fields))
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Strict<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_none<E: de::Error>(self) -> Result<V::Value, E> {
        self.0.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, value: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(Strict(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(Strict(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(Strict(entries))
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Strict<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(Strict(value))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Strict<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.0.next_element_seed(Strict(seed))
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Strict<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.0.next_key_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.0.next_value_seed(Strict(seed))
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Struct<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(Struct(members, self.1))
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Struct<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        let Struct(members, fields) = self;
        while let Some(name) = members.next_key::<String>()? {
            if fields.contains(&name.as_str()) {
                return seed.deserialize(StringDeserializer::new(name)).map(Some);
            }
            if !is_comment(&name, fields) {
                return Err(de::Error::custom(describe(&name, fields)));
            }
            members.next_value::<IgnoredAny>()?;
        }
        Ok(None)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.0.next_value_seed(Strict(seed))
    }
}

/// The error for a field of a request body that is none of the `known` fields.
pub fn describe(name: &str, known: &[&str]) -> String {
    format!("unknown field `{}` ({})", shortened(name).escape_debug(), suggestion("field", name, known))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;
    use serde_json::{Value, json};

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default, rename_all = "camelCase")]
    struct Body {
        device_id: Option<String>,
        note: String,
        tags: Value,
        stages: Vec<Body>,
        parts: BTreeMap<String, Option<Body>>,
    }

    #[test]
    fn an_unknown_field_of_a_body_is_refused_at_any_depth() {
        for (json, expected) in [
            (r#"{"deviceID": "d"}"#, "unknown field `deviceID` (do you mean deviceId?)"),
            (r#"{"stages": [{"colour": 1}]}"#, "(the fields are deviceId, note, tags, stages, parts)"),
            (r#"{"parts": {"a": {"notes": "x"}}}"#, "unknown field `notes` (do you mean note?)"),
            (r#"{"$env": "BODY"}"#, "unknown field `$env`"),
            (r#"{"note": "a", "note": "b"}"#, "duplicate field `note`"),
            (r#"["d"]"#, "expected a JSON object"),
            ("{} {}", "trailing characters"),
        ] {
            let error = from_json::<Body>(json.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(expected), "{json}: {error}");
        }
    }

    #[test]
    fn comments_and_free_names_are_accepted() {
        let json = json!({ "description": { "a": [1] }, "tags": { "note": 1 }, "parts": { "_a": null }, "stages": [{ "x-by": 1 }] });
        let expected = Body {
            tags: json!({ "note": 1 }),
            parts: [("_a".to_owned(), None)].into(),
            stages: vec![Body::default()],
            ..Body::default()
        };
        assert_eq!(from_json::<Body>(json.to_string().as_bytes()).unwrap(), expected);
    }

    #[test]
    fn every_setting_refuses_unknown_fields_other_than_comments() {
        let route = |field: &str| json!({ "routes": [{ field: "x" }] });
        for (name, value, is_refused) in [
            ("routing", route("description"), false),
            ("routing", route("costCenter"), true),
            ("routing", route("conditon"), true),
            ("signalr", json!({ "ofALaterRelease": 1 }), true),
            ("limits", json!({ "device": { "mesages": 1 } }), true),
            ("alarm-rules", json!({ "hot": { "Description": "x" } }), true),
            ("policies", json!({ "app": { "Description": "x" } }), false),
            ("policies", json!({ "description": { "action": [] } }), true),
            ("access", json!({ "$schema": "x" }), false),
        ] {
            let problems = crate::find(name).unwrap().problems(&value);
            let found = problems.iter().any(|problem| problem.text.starts_with("there is no such field"));
            assert_eq!(found, is_refused, "{name}: {value}");
        }
    }

    #[test]
    fn a_stored_unknown_field_blocks_no_other_change() {
        let routing = br#"{"routes": [{"name": "a", "conditon": "x", "endpointNames": ["e"]}],
                           "endpoints": {"e": {"kind": "topic", "topic": "t", "colour": 1}}}"#;
        let signalr = br#"{"accessKeys": {"primary": "k"}, "connectionSecret": "s", "colour": 1}"#;
        for (name, stored, field, added) in [
            ("routing", &routing[..], "fallbackRoute", json!({ "isEnabled": false })),
            ("signalr", &signalr[..], "internalUpstreams", json!(false)),
        ] {
            let setting = crate::find(name).unwrap();
            let stored = setting.to_json(stored);
            let mut value = stored.clone();
            value[field] = added;
            assert_eq!(setting.new_problems(&value, &stored), [], "{name}");
        }
    }
}

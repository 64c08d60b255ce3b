//! Parses JSON from files and arguments, with helpful errors.
//!
//! An error names the line, the cause and the remedy.
//!
//! Not here: what the JSON means.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

pub(crate) use fleetline_saved::text;

/// Parses JSON, and refuses duplicate keys.
pub(crate) fn json(text: &str) -> Result<Value, String> {
    serde_json::from_str(text).map(|Unique(value)| value).map_err(|error| explain(text, &error))
}

/// Describes a syntax error: its position, its cause and the remedy.
fn explain(text: &str, error: &serde_json::Error) -> String {
    if text.trim().is_empty() {
        return "the input is empty".to_owned();
    }
    let message = error.to_string();
    let message = message.rsplit_once(" at line ").map_or(message.as_str(), |(message, _)| message);
    let line = text.split('\n').nth(error.line().saturating_sub(1)).unwrap_or_default();
    let at = (0..error.column().min(line.len())).rev().find(|at| line.is_char_boundary(*at));
    let found = at.and_then(|at| line[at..].chars().next());
    let cause = match (found, message) {
        (_, "trailing comma") => "there is a trailing comma after the last item: remove it".to_owned(),
        (Some(quote @ ('“' | '”' | '„' | '‟' | '«' | '»' | '‘' | '’' | '\'' | '`')), _) => {
            format!("{quote} is not a JSON quote: write \" around names and strings")
        }
        (Some('/' | '#'), _) => "JSON has no comments: remove the comment".to_owned(),
        (Some(hidden), _) if !hidden.is_ascii() && !hidden.is_alphanumeric() => {
            format!("there is a character that is not valid in JSON ({}): remove it", hidden.escape_unicode())
        }
        (_, message) if message.starts_with("control character") => {
            "a string continues past the end of its line: write \\n for a line break".to_owned()
        }
        (_, "invalid escape") => "a \\ in a string has to be doubled: \\\\".to_owned(),
        (_, message) if message.starts_with("EOF") => {
            "it ends too early: a quote or bracket isn't closed".to_owned()
        }
        (_, message) => message.to_owned(),
    };
    format!("line {}, column {}: {cause}", error.line(), error.column())
}

/// JSON without duplicate keys. Otherwise the last value would silently replace the first.
struct Unique(Value);

impl<'de> Deserialize<'de> for Unique {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Unique, D::Error> {
        from.deserialize_any(Reader).map(Unique)
    }
}

struct Reader;

impl<'de> Visitor<'de> for Reader {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut out = Vec::new();
        while let Some(Unique(item)) = items.next_element()? {
            out.push(item);
        }
        Ok(Value::Array(out))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut out = Map::new();
        while let Some(name) = fields.next_key::<String>()? {
            if out.contains_key(&name) {
                return Err(A::Error::custom(format_args!("the key {name:?} appears twice")));
            }
            let Unique(value) = fields.next_value()?;
            out.insert(name, value);
        }
        Ok(Value::Object(out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A mistake is told with its place and its cause.
    #[test]
    fn mistakes() {
        for (written, expected) in [
            ("", "the input is empty"),
            (" \r\n", "the input is empty"),
            ("{\"a\": 1,\n}", "line 2, column 1: there is a trailing comma after the last item"),
            ("[1,\r\n2,]", "line 2, column 3: there is a trailing comma after the last item"),
            ("{\n“a”: 1}", "line 2, column 1: “ is not a JSON quote"),
            ("{'a': 1}", "line 1, column 2: ' is not a JSON quote"),
            ("{\"a\": 1 // one\n}", "line 1, column 9: JSON has no comments"),
            (
                "{\u{a0}\"a\": 1}",
                "line 1, column 2: there is a character that is not valid in JSON (\\u{a0})",
            ),
            ("{\"a\": \"x\ny\"}", "line 2, column 0: a string continues past the end of its line"),
            ("{\"a\": \"C:\\data\"}", "line 1, column 11: a \\ in a string has to be doubled"),
            ("{\"a\": [1", "line 1, column 8: it ends too early"),
            ("{\"a\": 1, \"a\": 2}", "line 1, column 12: the key \"a\" appears twice"),
            ("{\"a\": 1 \"b\": 2}", "line 1, column 9: expected `,` or `}`"),
            ("{a: 1}", "line 1, column 2: key must be a string"),
        ] {
            let error = json(written).unwrap_err();
            assert!(error.starts_with(expected), "{written:?}: {error}");
        }
        let all = "[null, true, -1, 18446744073709551615, 1.5, \"a\", {\"b\": {}}]";
        assert_eq!(json(all).unwrap(), serde_json::from_str::<Value>(all).unwrap());
    }
}

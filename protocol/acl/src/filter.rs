//! Topic filters with variables: `%u` is the client's name, `%c` its client ID, `%{site}` an attribute, and `%{%}` a
//! percent sign.
//!
//! Invariant: a value never becomes a wildcard or the `$` of a system topic in an allow filter. A client chooses its own
//! client ID, so an ID with `/` gets nothing that the ID's first level wouldn't get.
//!
//! Not here: the decision whether a filter permits a topic (`permissions.rs`).

use serde_json::{Map, Value};

/// Stands for an unknown value. No topic contains it.
const UNKNOWN: char = '\0';

/// The values of the variables. `None` is unknown.
#[derive(Clone, Copy, Debug, Default)]
pub struct Subject<'a> {
    /// `%u`.
    pub name: Option<&'a str>,
    /// `%c`.
    pub client_id: Option<&'a str>,
    /// `%{name}`.
    pub attributes: Option<&'a Map<String, Value>>,
}

enum Piece<'a> {
    Text(&'a str),
    Name,
    ClientId,
    Attribute(&'a str),
}

/// The pieces of a filter, each with the text that follows it.
fn pieces(mut rest: &str) -> impl Iterator<Item = (Piece<'_>, &str)> {
    std::iter::from_fn(move || {
        let braced = rest.strip_prefix("%{").and_then(|inner| inner.split_once('}'));
        let (piece, after) = match (rest.as_bytes(), braced) {
            ([], _) => return None,
            (_, Some(("%", after))) => (Piece::Text("%"), after),
            (_, Some((name, after))) => (Piece::Attribute(name), after),
            ([b'%', b'u', ..], _) => (Piece::Name, &rest[2..]),
            ([b'%', b'c', ..], _) => (Piece::ClientId, &rest[2..]),
            ([b'%', ..], _) => (Piece::Text("%"), &rest[1..]),
            _ => {
                let (text, after) = rest.split_at(rest.find('%').unwrap_or(rest.len()));
                (Piece::Text(text), after)
            }
        };
        rest = after;
        Some((piece, after))
    })
}

/// A name or client ID as it appears in a topic.
pub fn word(value: &str) -> String {
    value.replace(['+', '#'], "_")
}

impl Subject<'_> {
    fn value(&self, piece: &Piece<'_>) -> Option<String> {
        match piece {
            Piece::Text(text) => Some((*text).to_owned()),
            Piece::Name => self.name.map(word),
            Piece::ClientId => self.client_id.map(word),
            Piece::Attribute(name) => match self.attributes?.get(*name)? {
                Value::String(text) => Some(text.replace(['+', '#', '/'], "_")),
                Value::Number(number) => Some(number.to_string()),
                _ => None,
            },
        }
    }

    /// An allow filter with its variables replaced; `None` if it grants this client nothing.
    pub fn allowed(&self, filter: &str) -> Option<String> {
        let mut filled = String::with_capacity(filter.len());
        for (piece, after) in pieces(filter) {
            let value = self.value(&piece)?;
            if matches!(piece, Piece::ClientId) && value.contains('/') && after != "/#" {
                return None;
            }
            filled.push_str(&value);
        }
        (filled.starts_with('$') == filter.starts_with('$')).then_some(filled)
    }

    /// A deny filter with its variables replaced. A level with an unknown value becomes `+`, so the rule still applies.
    pub fn denied(&self, filter: &str) -> String {
        let values = pieces(filter).map(|(piece, _)| self.value(&piece).unwrap_or_else(|| UNKNOWN.into()));
        let filled: String = values.collect();
        let levels = filled.split('/').map(|level| if level.contains(UNKNOWN) { "+" } else { level });
        levels.collect::<Vec<_>>().join("/")
    }
}

/// The filter that means exactly this text, without variables.
pub fn literal(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for (at, char) in text.char_indices() {
        let starts_variable = char == '%' && text[at + 1..].starts_with(['u', 'c', '{']);
        if starts_variable { escaped.push_str("%{%}") } else { escaped.push(char) }
    }
    escaped
}

/// Checks the filter of a rule.
///
/// # Errors
/// Says why it is not a topic filter.
pub fn check(filter: &str) -> Result<(), String> {
    fleetline_mqtt::validate_topic_filter(filter)
        .map_err(|error| format!("{filter:?} is not a topic filter: {error}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn variables_are_replaced_and_never_widen_a_filter() {
        let attributes = json!({ "site": 17, "wild": "#", "list": [1] });
        let cases = [
            ("clients/%u/%c/%{site}", "pump", "p7", Some("clients/pump/p7/17")),
            ("clients/%u/#", "site/7", "p", Some("clients/site/7/#")),
            ("a/%u/%c/%{wild}", "+", "#", Some("a/_/_/_")),
            ("ids/%c/#", "pump", "p/q", Some("ids/p/q/#")),
            ("ids/%c/state", "pump", "p/q", None),
            ("%c/#", "pump", "$SYS", None),
            ("$SYS/%c", "pump", "p", Some("$SYS/p")),
            ("a/%{missing}", "pump", "p", None),
            ("a/%{list}", "pump", "p", None),
            ("100%/%x/%{/%{%}c", "pump", "p", None),
            ("100%/%x/%{%}c/%{", "pump", "p", Some("100%/%x/%c/%{")),
        ];
        for (filter, name, id, expected) in cases {
            let subject =
                Subject { name: Some(name), client_id: Some(id), attributes: attributes.as_object() };
            assert_eq!(subject.allowed(filter).as_deref(), expected, "{filter} {name} {id}");
        }
    }

    #[test]
    fn a_deny_filter_applies_when_a_value_is_unknown() {
        let subject = Subject { client_id: Some("p"), ..Subject::default() };
        assert_eq!(subject.denied("site/s-%{site}/%u/%c/#"), "site/+/+/p/#");
    }

    #[test]
    fn literal_text_has_no_variables() {
        for text in ["dev/%c/#", "%u%%c%{a}", "100%", "%{%}", "é%é"] {
            assert_eq!(Subject::default().allowed(&literal(text)).as_deref(), Some(text));
        }
        assert_eq!(literal("100%/a"), "100%/a");
    }
}

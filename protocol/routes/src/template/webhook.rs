//! [`RequestTemplate`], which makes the URL suffix and the body of a webhook's request from an output.
//!
//! Invariants:
//! 1. A value in the URL stays within one segment of the path or one parameter. It is never `.` or `..`.
//! 2. A value in a JSON body stays one JSON value, or within its string.

use std::borrow::Cow;

use fleetline_query::{Expression, Row};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::{OutputRow, check_conversions, named, text_of, unreadable};
use crate::budget::within;
use crate::setting::{Piece, Place, Webhook, has_relative_segment};
use crate::{InvalidRule, Output};

/// Most servers refuse a request line of more than 8 KiB.
const SUFFIX_BYTES_MAX: usize = 6 << 10;
const BODY_BYTES_MAX: usize = 1 << 20;
/// All but the unreserved characters of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The templates of a webhook. Their names are those of a [`Template`](super::Template).
#[derive(Clone, Debug)]
pub struct RequestTemplate {
    url_suffix: Vec<Piece>,
    body: Vec<Piece>,
}

/// The templates of a webhook, filled in for one output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenderedRequest {
    /// Further segments of the path, and further parameters. It may be empty.
    pub url_suffix: String,
    /// `None` if the webhook has no template for it.
    pub body: Option<String>,
}

impl RequestTemplate {
    /// The templates of a webhook; `None` if it has none.
    ///
    /// # Errors
    /// For an invalid template.
    pub fn of(webhook: &Webhook) -> Result<Option<RequestTemplate>, InvalidRule> {
        let url_suffix = webhook.url_pieces().map_err(InvalidRule)?;
        let body = webhook.body_pieces().map_err(InvalidRule)?;
        Ok((!url_suffix.is_empty() || !body.is_empty()).then_some(RequestTemplate { url_suffix, body }))
    }

    /// Fills in the values of an output.
    ///
    /// # Errors
    /// The body can't be read, a value is missing, can't be converted or doesn't fit its place, or a result is too long.
    pub fn render(&self, output: &Output) -> Result<RenderedRequest, String> {
        within(output.parse_bytes_max, |budget| self.render_row(&OutputRow::new(output, budget)))
    }

    fn render_row(&self, row: &OutputRow<'_>) -> Result<RenderedRequest, String> {
        let url_suffix = fill(&self.url_suffix, row, SUFFIX_BYTES_MAX)?;
        if has_relative_segment(&url_suffix) {
            return Err("a segment of the URL's path would be . or ..".to_owned());
        }
        let body = if self.body.is_empty() { None } else { Some(fill(&self.body, row, BODY_BYTES_MAX)?) };
        Ok(RenderedRequest { url_suffix, body })
    }
}

impl RenderedRequest {
    /// The webhook's URL with the suffix. Its own parameters come before those of the suffix.
    pub fn url(&self, base: &str) -> String {
        let base = base.split('#').next().unwrap_or_default();
        let (address, own_query) = base.split_once('?').unwrap_or((base, ""));
        let (path, query) = self.url_suffix.split_once('?').unwrap_or((self.url_suffix.as_str(), ""));
        let address = if path.is_empty() { address } else { address.trim_end_matches('/') };
        match (own_query, query) {
            ("", "") => format!("{address}{path}"),
            ("", query) | (query, "") => format!("{address}{path}?{query}"),
            _ => format!("{address}{path}?{own_query}&{query}"),
        }
    }
}

fn fill(pieces: &[Piece], row: &OutputRow<'_>, bytes_max: usize) -> Result<String, String> {
    let mut filled = String::new();
    for piece in pieces {
        match piece {
            Piece::Text(text) => filled.push_str(text),
            Piece::Value(expression, place) => {
                let inserted = insert(expression, *place, row, &mut filled);
                row.message.budget.check()?;
                // As in `select`, neither null nor a default stands in for the fields of a body that can't be read.
                if (row.message.take_error() || row.message.decode_error().is_some())
                    && let Err(error) = row.message.body()
                {
                    return Err(unreadable(error));
                }
                inserted?;
            }
        }
        if filled.len() > bytes_max {
            return Err(format!("the template's result has more than {bytes_max} bytes"));
        }
    }
    Ok(filled)
}

/// A value as JSON. A value of the body keeps its text.
fn json_of<'a>(expression: &'a Expression, row: &'a dyn Row) -> Option<Cow<'a, str>> {
    match expression.original(row) {
        Some(original) => Some(Cow::Borrowed(original.as_str())),
        None => Some(Cow::Owned(expression.value(row)?.to_string())),
    }
}

fn insert(expression: &Expression, place: Place, row: &dyn Row, filled: &mut String) -> Result<(), String> {
    check_conversions(expression, row)?;
    let text = || {
        let structure = || json_of(expression, row).filter(|json| json.starts_with(['{', '[']));
        let text = text_of(expression, row).or_else(structure);
        text.ok_or_else(|| {
            format!("{} is missing or null: give it a default with COALESCE", named(expression))
        })
    };
    match place {
        Place::JsonValue => filled.push_str(json_of(expression, row).as_deref().unwrap_or("null")),
        Place::JsonString => {
            let quoted = Value::String(text()?.into_owned()).to_string();
            filled.push_str(&quoted[1..quoted.len() - 1]);
        }
        Place::Text => filled.push_str(&text()?),
        Place::Parameter => filled.extend(utf8_percent_encode(&text()?, ENCODED)),
        Place::Path => {
            let text = text()?;
            // Some servers and proxies decode a path before they split it.
            if text.is_empty() || text.contains(|c: char| matches!(c, '/' | '\\' | ';') || c.is_control()) {
                return Err(format!(
                    "{} is empty, or contains / \\ ; or a control character, so it can't be in the URL's path",
                    named(expression)
                ));
            }
            filled.extend(utf8_percent_encode(&text, ENCODED));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use fleetline_batch::RecordRef;
    use fleetline_types::{Offset, PartitionId, TimestampMs};
    use serde_json::json;

    use super::*;
    use crate::{Message, Origin};

    fn render(webhook: Value, body: &str) -> Result<RenderedRequest, String> {
        let record = RecordRef { body: body.as_bytes(), ..RecordRef::default() }.alone().unwrap();
        let (partition, offset, enqueued) = (PartitionId(0), Offset(0), TimestampMs(0));
        let output = Output::new(Message { origin: Origin::Devices, partition, offset, enqueued, record });
        RequestTemplate::of(&serde_json::from_value(webhook).unwrap()).unwrap().unwrap().render(&output)
    }

    #[test]
    fn values_are_escaped_for_their_place_in_the_body() {
        let message = r#"{"s":"a\",\"b\n&=","n":1.10,"o":{"k":[1]}}"#;
        let body = |content_type: &str, template: &str| {
            render(json!({ "contentType": content_type, "body": template }), message)
                .map(|found| found.body.unwrap())
        };
        assert_eq!(
            body("", r#"{"t":"\"${$body.s} ${$body.o}","n":${$body.n},"s":${$body.s},"x":${$body.x}}"#)
                .unwrap(),
            r#"{"t":"\"a\",\"b\n&= {\"k\":[1]}","n":1.10,"s":"a\",\"b\n&=","x":null}"#
        );
        assert_eq!(
            body("application/x-www-form-urlencoded", "a=${$body.s}").unwrap(),
            "a=a%22%2C%22b%0A%26%3D"
        );
        assert_eq!(body("text/plain; charset=utf-8", "v${$body.n}").unwrap(), "v1.10");
        assert!(body("", r#""${$body.x}""#).unwrap_err().contains("missing"));
    }

    #[test]
    fn the_fields_of_an_unreadable_body_are_not_null() {
        let reason = render(json!({ "body": r#"{"t":${$body.t}}"# }), r#"{"t":NaN}"#).unwrap_err();
        assert!(reason.contains("it is not JSON"), "{reason}");
        let whole = render(json!({ "body": r#"{"t":${$body}}"# }), "ON").unwrap();
        assert_eq!(whole.body.unwrap(), r#"{"t":"ON"}"#);
    }

    #[test]
    fn a_value_stays_in_its_part_of_the_url() {
        let url = |suffix: &str, value: &str| {
            let rendered = render(json!({ "urlSuffix": suffix }), &json!({ "v": value }).to_string());
            rendered.map(|rendered| rendered.url("https://chat.example/api/?code=1"))
        };
        assert_eq!(
            url("/${$body.v}?q=${$body.v}", "@b?&#%2e").unwrap(),
            "https://chat.example/api/%40b%3F%26%23%252e?code=1&q=%40b%3F%26%23%252e"
        );
        assert_eq!(url("?q=${$body.v}", "../").unwrap(), "https://chat.example/api/?code=1&q=..%2F");
        for value in ["", ".", "..", "a/b", "..\\", "..;", "\0"] {
            assert!(url("/${$body.v}/x", value).is_err(), "{value:?}");
        }
        assert!(url("/%2E${$body.v};a", ".").is_err());
    }
}

//! Rewrites the errors of hidden steps, so that they name the cause and quote no value.
//!
//! Masks are not enough here, because an error can quote a transformed secret, such as the address of a secret host name. So
//! only known messages keep their cause, and any other message is hidden as a whole.

use fleetline_expression::{Error, function_names};

use crate::step::Failure;

const HIDDEN: &str = "the details are hidden, because the step uses secure data";
const OMITTED: &str = "…";

/// A phrase in lower case, and the cause that it stands for. The first phrase that occurs in a message counts.
const CAUSES: &[(&str, &str)] = &[
    ("the token endpoint answered", "the token endpoint has refused the request"),
    ("no valid access_token", "the token endpoint returned no valid access_token"),
    ("connection refused", "the connection was refused"),
    ("failed to lookup address", "the host name can't be resolved"),
    ("has no address", "the host name can't be resolved"),
    ("unknownissuer", "the server's certificate is not signed by a trusted CA"),
    ("badsignature", "the server's certificate is not signed by a trusted CA"),
    ("certificate expired", "the server's certificate has expired"),
    ("certificate not valid yet", "the server's certificate is not valid yet"),
    ("not valid for name", "the server's certificate is for another host name"),
    ("invalid peer certificate", "the server's certificate is not accepted"),
    ("received fatal alert", "the server has refused the TLS handshake"),
    ("received corrupt message", "the server doesn't speak TLS"),
    ("timed out", "the server did not answer in time"),
    ("did not answer in time", "the server did not answer in time"),
    ("deadline has elapsed", "the server did not answer in time"),
    ("no route to host", "there is no route to the host"),
    ("network is unreachable", "there is no route to the host"),
    ("connection reset", "the server has closed the connection"),
    ("connection closed", "the server has closed the connection"),
    ("handshake eof", "the server has closed the connection"),
    ("broken pipe", "the server has closed the connection"),
    ("invalid http", "the server doesn't speak HTTP"),
    ("outbound_networks", "the node option outbound_networks doesn't allow the address"),
    ("internal port of this node", "the address is an internal port of this node"),
    ("is not a valid http:// or https:// url", "the URL is not a valid http:// or https:// URL"),
    ("is not a valid http method", "the method is not a valid HTTP method"),
    ("is not a valid header name", "the name of a header is not valid"),
    ("contains a control character", "a header contains a control character"),
    ("headers must be an object", "headers must be an object"),
    ("queries must be an object", "queries must be an object"),
    ("authentication.", "a field of authentication is missing or invalid"),
    ("a managed identity needs", "a managed identity needs a connection of kind oauth"),
    ("the response is larger than", "the response is too large"),
    ("can't be decompressed", "the response can't be decompressed"),
    ("the call was interrupted", "the call was interrupted and may have taken effect"),
    ("is not bound", "the connection is not bound"),
    ("no webhook for the channel", "the connection has no webhook for the channel"),
    ("is not a mail address", "a recipient or the sender is not a mail address"),
    ("the mail has no recipient", "the mail has no recipient"),
    ("refuses the login", "the mail server has refused the login"),
    ("the server doesn't offer", "the mail server lacks an extension that the mail needs"),
    ("is not registered", "the device is not registered"),
    ("no function app has", "no function app has this HTTP function"),
    ("has ended without a response", "the child workflow has ended without a response"),
    ("there is no workflow", "there is no such workflow with a Request trigger"),
    ("is a required property", "the content lacks a property that the schema requires"),
    ("is not of type", "a value doesn't have the type that the schema requires"),
    ("doesn't match the schema", "the content doesn't match the schema"),
    ("invalid json", "the content is not valid JSON"),
    ("is not a valid timestamp", "a timestamp is not valid"),
    ("is not a time unit", "a time unit is not valid"),
    ("there is no time zone", "a time zone is not known"),
    ("has the type", "the value or the action doesn't fit the variable's type"),
    ("must be a whole number", "a value must be a whole number within its limits"),
    ("must be an iso 8601 duration", "a duration must have the form of ISO 8601, such as PT30S"),
    ("the parameter ", "a parameter of the action is missing or invalid"),
    ("has no value", "a parameter or setting has no value"),
    ("is not initialized", "a variable is not initialized"),
];

/// The starts of the expression errors that name only types and limits.
const WITHOUT_VALUES: [&str; 4] = ["argument ", "cannot index ", "the evaluation exceeds ", "the value is "];
/// The starts of the expression errors whose first quotation is the name of a property.
const WITH_PROPERTY: [&str; 2] = ["the object has no property ", "cannot read property "];

/// The error of a call or an action, with only its cause.
pub(crate) fn failure(error: &Failure) -> Failure {
    let status = error.message.strip_prefix("the response has the status ");
    let is_status = status.is_some_and(|status| status.parse::<u16>().is_ok());
    let message = if is_status { error.message.clone() } else { cause(&error.message) };
    Failure { code: error.code.clone(), message }
}

fn cause(message: &str) -> String {
    let message = message.to_lowercase();
    match CAUSES.iter().find(|(phrase, _)| message.contains(phrase)) {
        Some((_, cause)) => format!("{cause}; {HIDDEN}"),
        None => HIDDEN.to_owned(),
    }
}

/// The error of an expression, without the values that it has read.
pub(crate) fn expression(error: &Error) -> Error {
    let text = error.message.as_str();
    let is_of_function =
        text.split_once("() ").is_some_and(|(name, _)| function_names().any(|known| known == name));
    let message = if WITHOUT_VALUES.iter().any(|start| text.starts_with(start)) {
        text.to_owned()
    } else if let Some(start) = WITH_PROPERTY.iter().find(|start| text.starts_with(**start)) {
        let rest = &text[start.len()..];
        let name = rest.split('\'').nth(1).filter(|name| is_written(error, name));
        let name = name.map_or(OMITTED.to_owned(), |name| format!("'{name}'"));
        format!("{start}{}", without_values(rest).replacen(OMITTED, &name, 1))
    } else if is_of_function || text.starts_with("index ") {
        without_values(text)
    } else {
        cause(text)
    };
    Error { message, ..error.clone() }
}

/// Like [`expression`], for the message of a step. That has the form `FIELD: column N: TEXT (in EXPRESSION)`.
pub(crate) fn recorded_expression(message: &str) -> String {
    // Without a colon, the message names only a field and types.
    let Some((field, rest)) = message.split_once(": ") else { return message.to_owned() };
    let numbered = rest.strip_prefix("column ").and_then(|rest| rest.split_once(": "));
    let numbered = numbered.and_then(|(column, rest)| Some((column.parse().ok()?, rest)));
    let rest = numbered.map_or(rest, |(_, rest)| rest);
    let (text, written) = rest.rsplit_once(" (in ").unwrap_or((rest, ""));
    let column = numbered.map(|(column, _)| column);
    let error = Error { column, expression: Some(written.to_owned()), ..Error::new(text) };
    format!("{field}: {}", expression(&error))
}

/// Whether the definition has this name at the error's position. A computed name could be a secret.
fn is_written(error: &Error, name: &str) -> bool {
    let (Some(expression), Some(column)) = (&error.expression, error.column) else { return false };
    let key: String = expression.chars().skip(column.saturating_sub(1)).collect();
    let continues = |next: char| next.is_alphanumeric() || "_('".contains(next);
    key.starts_with(&format!("'{name}'"))
        || (!name.is_empty() && key.strip_prefix(name).is_some_and(|rest| !rest.starts_with(continues)))
}

/// Omits quotations and numbers. The text ends before a suggestion, or before the message of a library.
fn without_values(text: &str) -> String {
    let mut kept = String::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        if rest.starts_with(": ") || rest.starts_with("; did you mean") {
            break;
        }
        let starts_word = kept.is_empty() || kept.ends_with(' ');
        let value_end = match first {
            '\'' if starts_word => quotation_end(rest),
            '-' | '0'..='9' if starts_word => rest.find([' ', ',']).unwrap_or(rest.len()),
            _ => 0,
        };
        let (part, after) = rest.split_at(value_end.max(first.len_utf8()));
        kept.push_str(if value_end > 0 { OMITTED } else { part });
        rest = after;
    }
    kept
}

/// The position after the quotation with which a text starts. A backslash escapes the next character.
fn quotation_end(text: &str) -> usize {
    let mut characters = text.char_indices().skip(1);
    while let Some((position, character)) = characters.next() {
        match character {
            '\'' => return position + 1,
            '\\' => _ = characters.next(),
            _ => {}
        }
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use fleetline_expression::{FixedContext, Value, call};
    use serde_json::json;

    use super::*;

    /// The values have no letter or digit that a message could have by itself.
    #[test]
    fn the_error_of_no_function_keeps_a_part_of_its_arguments() {
        let values = json!([
            "ЖЖЖЖ", "Ж' Ж\\' (in Ж: Ж", "{\"Ж\": Ж}", "data:Ж;base64,Ж", "Ж".repeat(100), "1.02:30:00", "2026-01-01T00:00:00Z",
            79797979, -79797979, 7979.7979e200, { "ЖЖЖЖ": "ЖЖЖЖ" }, [{ "Ж": 7979 }, "Ж"],
        ]);
        let values = Value::from(values);
        let mut lists = vec![Vec::new()];
        for start in 0..1 + 12 + 12 * 12 {
            for value in values.items() {
                lists.push([lists[start].clone(), vec![value.clone()]].concat());
            }
        }
        let mut quoting = 0;
        for name in function_names() {
            let errors = lists.iter().filter_map(|list| call(name, list, &mut FixedContext::default()).err());
            for error in errors.filter(|error| error.message.contains('Ж') || error.message.contains("79")) {
                quoting += 1;
                for shown in [expression(&error).message, recorded_expression(&format!("inputs: {error}"))] {
                    assert!(!shown.contains('Ж') && !shown.contains("79"), "{error} became {shown}");
                }
            }
        }
        assert!(quoting > 1000, "{quoting}");
    }
}

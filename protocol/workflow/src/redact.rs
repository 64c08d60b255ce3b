//! Removes credentials from values that are shown. Whole steps are hidden by `plan::secrecy`.

use fleetline_expression::{Object, Value};

const MASK: &str = "*sanitized*";
const SECRET_KEYS: [&str; 3] = ["authentication", "authorization", "proxy-authorization"];

pub(crate) fn is_secret_key(key: &str) -> bool {
    SECRET_KEYS.iter().any(|secret| secret.eq_ignore_ascii_case(key))
}

/// A copy without `authentication`, `Authorization` and the signatures of URLs, at any depth.
pub(crate) fn redact(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(redact).collect(),
        Value::Object(entries) => {
            let entries = entries.iter().map(|(key, value)| {
                (key.clone(), if is_secret_key(key) { Value::from(MASK) } else { redact(value) })
            });
            Value::from(entries.collect::<Object>())
        }
        Value::String(text) if text.contains("sig=") => Value::from(without_signatures(text)),
        _ => value.clone(),
    }
}

/// Permission to read a run's history must not be enough to complete its webhooks.
fn without_signatures(text: &str) -> String {
    let mut parts = text.split("sig=");
    let mut shown = parts.next().unwrap_or_default().to_owned();
    for mut part in parts {
        let is_parameter = shown.ends_with(['?', '&', ';']);
        shown.push_str("sig=");
        if is_parameter {
            shown.push_str(MASK);
            part = part.strip_prefix(MASK).unwrap_or(part);
            part = part.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "%-_+/=".contains(c));
        }
        shown.push_str(part);
    }
    shown
}

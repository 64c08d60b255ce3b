//! Removes credentials from values that are shown. Whole steps are hidden by `plan::secrecy`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use fleetline_expression::{Object, Value};
use fleetline_types::percent;

const MASK: &str = "*sanitized*";
const SECRET_KEYS: [&str; 3] = ["authentication", "authorization", "proxy-authorization"];
/// The endings of the names under which servers return credentials, in lower case and without punctuation.
const CREDENTIAL_NAMES: &[&str] = &[
    "accesskey",
    "apikey",
    "authorization",
    "connectionstring",
    "cookie",
    "credential",
    "credentials",
    "jwt",
    "password",
    "secret",
    "sessionid",
    "token",
];
/// A shorter secret would match ordinary text.
const SECRET_BYTES_MIN: usize = 4;
/// The same for a part of a secret URL.
const URL_PART_BYTES_MIN: usize = 8;
/// Each secret costs a search through the response. With more of them, the whole response is masked.
const SECRETS_MAX: usize = 256;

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

/// Masks what a server may return after requests with secrets: those secrets, and credentials.
#[derive(Clone, Default)]
pub(crate) struct SentSecrets(
    /// The longest first, so that no part is masked in place of the whole.
    Vec<String>,
);

impl SentSecrets {
    /// Adds the secrets at these paths of a step's inputs. `written` has the inputs before their evaluation.
    pub fn add(&mut self, inputs: &Value, written: &Value, paths: &[Vec<String>]) {
        for path in paths {
            let (mut value, mut written) = (inputs, written);
            for key in path {
                value = value.get(key).unwrap_or(value);
                written = written.get(key).unwrap_or(written);
                if let Some(password) = value.get("password") {
                    let login = format!("{}:{}", value["username"].to_text(), password.to_text());
                    self.insert(&BASE64.encode(login));
                }
            }
            self.add_value(value, &written.to_text());
        }
    }

    /// A server may repeat only a part of an input, such as a URL's path. The parts that are in the definition are no secrets.
    fn add_value(&mut self, value: &Value, written: &str) {
        if let Some(text) = value.as_str() {
            let bytes_min = if text.contains("://") { URL_PART_BYTES_MIN } else { SECRET_BYTES_MIN };
            let words = text.split(['?', '&', '=', ' ']);
            let parts = words.clone().chain(words.flat_map(|word| word.split(['/', ':', ';', ',', '@'])));
            let parts = parts.filter(|part| part.len() >= bytes_min && !written.contains(*part));
            for secret in std::iter::once(text).chain(parts) {
                let mut encoded = String::new();
                percent::encode_into(&mut encoded, secret);
                self.insert(secret);
                self.insert(&encoded);
                self.insert(&percent::decode_lossy(secret));
            }
        }
        for inner in value.items().iter().chain(value.entries().map(|(_, inner)| inner)) {
            self.add_value(inner, written);
        }
    }

    fn insert(&mut self, secret: &str) {
        if secret.len() >= SECRET_BYTES_MIN
            && self.0.len() <= SECRETS_MAX
            && !self.0.iter().any(|known| known == secret)
        {
            let position = self.0.partition_point(|known| known.len() >= secret.len());
            self.0.insert(position, secret.to_owned());
        }
    }

    pub fn mask_text(&self, text: &str) -> String {
        // The placeholder is shorter than every secret, so the text grows only once.
        const PLACEHOLDER: &str = "\u{fffc}";
        // The second part of a JSON Web Token begins like this.
        if self.0.len() > SECRETS_MAX || text.contains(".eyJ") {
            return MASK.to_owned();
        }
        let marked =
            self.0.iter().fold(text.to_owned(), |text, secret| text.replace(secret.as_str(), PLACEHOLDER));
        marked.replace(PLACEHOLDER, MASK)
    }

    /// Whether a text or a key in a value has one of the secrets.
    pub fn occur_in(&self, value: &Value) -> bool {
        let has_secret = |text: &str| {
            self.0.len() > SECRETS_MAX || self.0.iter().any(|secret| text.contains(secret.as_str()))
        };
        value.as_str().is_some_and(has_secret)
            || value.items().iter().any(|item| self.occur_in(item))
            || value.entries().any(|(key, inner)| has_secret(key) || self.occur_in(inner))
    }

    pub fn mask(&self, value: &Value) -> Value {
        match value {
            Value::Array(items) => items.iter().map(|item| self.mask(item)).collect(),
            Value::Object(entries) => Value::object(entries.iter().map(|(key, value)| {
                let is_credential = may_be_credential(key) && !matches!(value, Value::Null | Value::Bool(_));
                (self.mask_text(key), if is_credential { Value::from(MASK) } else { self.mask(value) })
            })),
            Value::String(text) => Value::from(self.mask_text(text)),
            _ => value.clone(),
        }
    }
}

/// Binary content counts too, because it can't be searched.
fn may_be_credential(key: &str) -> bool {
    let name: String =
        key.chars().filter(char::is_ascii_alphanumeric).map(|c| c.to_ascii_lowercase()).collect();
    key == "$content" || CREDENTIAL_NAMES.iter().any(|ending| name.ends_with(*ending))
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

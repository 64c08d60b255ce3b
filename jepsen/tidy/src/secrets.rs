//! No type that holds a secret derives `Debug`, which would print the secret into logs and panic messages.
//!
//! A secret is recognized by the name and type of its field. Names such as `key` and `token` are too common for that, so
//! reviewers must still check those. The rule works line by line, and relies on rustfmt's layout.

use crate::Problem;

/// Folders of product code.
const PRODUCT: &[&str] = &["broker/", "client/", "protocol/"];
/// How the names of secret fields end.
const NAMES: &[&str] = &[
    "access_key",
    "access_token",
    "authentication_data",
    "connection_string",
    "headers",
    "key_pem",
    "password",
    "primary_key",
    "private_key",
    "secondary_key",
    "secret",
];
/// Types that print their content.
const PLAIN_TYPES: &[&str] = &["String", "str", "Bytes", "u8", "HeaderMap"];

/// All fields in the Rust file at `path` that a derived `Debug` would reveal.
pub fn check(path: &str, text: &str) -> Vec<Problem> {
    if !PRODUCT.iter().any(|folder| path.starts_with(folder)) || path.contains("/tests") {
        return Vec::new();
    }
    let mut problems = Vec::new();
    // The indentation of the current type, if it derives `Debug`.
    let mut deriving = None;
    for (number, line) in (1..).zip(text.lines()) {
        let code = line.trim_start();
        let indent = line.len() - code.len();
        if code.starts_with("#[derive(") {
            // prost derives `Debug` together with `Message` and `Oneof`.
            deriving =
                words(code).any(|word| matches!(word, "Debug" | "Message" | "Oneof")).then_some(indent);
        } else if code == "#[prost(skip_debug)]" || (deriving == Some(indent) && code.ends_with(['}', ';'])) {
            deriving = None;
        } else if deriving.is_some() && is_secret_field(code) {
            let message =
                "a derived `Debug` prints this secret: use `fleetline_types::debug_without_secrets!`";
            problems.push(Problem::new(path, number, message));
        }
    }
    problems
}

fn words(code: &str) -> impl Iterator<Item = &str> {
    code.split(|c: char| !c.is_alphanumeric() && c != '_')
}

fn is_secret_field(code: &str) -> bool {
    let Some((name, kind)) = code.split_once(": ").filter(|_| !code.starts_with(['/', '#'])) else {
        return false;
    };
    NAMES.iter().any(|ending| name.ends_with(ending)) && words(kind).any(|word| PLAIN_TYPES.contains(&word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_under_a_derived_debug_is_found() {
        let found = |attributes: &str, field: &str| {
            let text = format!(
                "{attributes}\nstruct A {{\n    {field},\n}}\nstruct B {{\n    secret: String,\n}}\n"
            );
            check("broker/a/src/a.rs", &text).len()
        };
        assert_eq!(found("#[derive(Clone, Debug)]", "pub client_secret: Option<String>"), 1);
        assert_eq!(found("#[derive(Debug)]", "pub headers: HeaderMap"), 1);
        assert_eq!(found("#[derive(Debug)]", "pub authentication_data: Option<&'a [u8]>"), 1);
        assert_eq!(found("#[derive(Message)]", "password: String"), 1);
        assert_eq!(found("#[derive(Message)]\n#[prost(skip_debug)]", "password: String"), 0);
        assert_eq!(found("#[derive(Clone)]", "password: String"), 0);
        assert_eq!(found("#[derive(Debug)]", "primary_key: SasKey"), 0);
    }
}

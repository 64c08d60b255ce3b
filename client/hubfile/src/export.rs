//! The checks of `fleetline export`: whether it may replace a file, and whether free-form text seems to hold a credential.

use std::path::Path;

use fleetline_settings::url_credentials::REDACTED;
use serde_json::{Map, Value};

use crate::diff::entry_path;
use crate::file::HubFile;
use crate::references::Environment;
use crate::write::{to_json, to_yaml};

/// The parts of connection strings, signed URLs and headers that precede a credential, in lower case.
const MARKERS: [&str; 10] = [
    "accesskey=",
    "accountkey=",
    "password=",
    "secret=",
    "token=",
    "?code=",
    "&code=",
    "?sig=",
    "&sig=",
    "bearer ",
];
/// The endings of member names that suggest a credential, in lower case.
const NAMES: [&str; 5] = ["password", "secret", "apikey", "api_key", "api-key"];

/// Whether a text has exactly the form of an export, so it has no comments, anchors or references.
pub fn is_export(text: &str) -> bool {
    let environment = Environment { directory: Path::new(""), variable: &|_| None };
    let sections = HubFile::unchecked(text, &environment).sections;
    to_yaml(sections.clone()) == text || to_json(sections) == text
}

/// The paths of the values that look like credentials.
pub fn likely_secrets(sections: &Map<String, Value>) -> Vec<String> {
    let mut found = Vec::new();
    for (name, value) in sections {
        search(value, name, &mut found);
    }
    found
}

fn search(value: &Value, path: &str, found: &mut Vec<String>) {
    match value {
        Value::Object(members) => {
            for (name, member) in members {
                search(member, &format!("{path}.{name}"), found);
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                search(item, &format!("{path}[{index}]"), found);
            }
        }
        Value::String(text) if !text.is_empty() && text != REDACTED => {
            // A variable of an IoT Edge module has the form `NAME: { value: … }`.
            let name = path.trim_end_matches(".value").to_ascii_lowercase();
            let text = text.to_ascii_lowercase();
            if NAMES.iter().any(|end| name.ends_with(end))
                || MARKERS
                    .iter()
                    .any(|marker| text.split(marker).skip(1).any(|rest| !rest.starts_with("redacted")))
            {
                found.push(entry_path(&[path]));
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn comments_and_references_mark_a_file_as_hand_written() {
        let sections = json!({ "streams": { "s": {} }, "devices": { "007": { "tags": { "a": "b" } } } });
        let sections = sections.as_object().unwrap();
        let yaml = to_yaml(sections.clone());
        assert!(is_export(&yaml) && is_export(&to_json(sections.clone())));
        assert!(!is_export(&format!("{yaml}# mine\n")));
        assert!(!is_export(&to_json(sections.clone()).replace(r#""b""#, r#"{"$env": "B"}"#)));
    }

    #[test]
    fn credentials_in_free_form_values_are_found() {
        let sections = json!({
            "a": { "DB_PASSWORD": { "value": "x" }, "password": "" },
            "b": ["https://app.test/?zipcode=1", "https://app.test/?code=x", "Endpoint=e;SharedAccessKey=x"],
            "c": "https://app.test/?code=REDACTED",
            "d": { "X-Api-Key": "REDACTED" },
        });
        assert_eq!(likely_secrets(sections.as_object().unwrap()), ["a.DB_PASSWORD.value", "b[1]", "b[2]"]);
    }
}

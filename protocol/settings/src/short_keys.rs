//! Finds the signing keys of a setting that are too short.
//!
//! Invariant: only a new short key is an error. A key that an earlier release has stored may stay, or move to the other field of
//! its pair during a rotation.

use fleetline_iothub::sas::{self, KEY_BYTES_MIN};
use serde_json::Value;

use crate::checks;
use crate::problem::Problem;
use crate::schema::Schema;

/// The key of Microsoft's Event Hubs emulator. Programs have it built in, and a production hub reports it as a development key.
const EMULATOR_KEY: &str = "SAS_KEY_VALUE";

/// For a key whose text is the secret.
pub(crate) fn is_short_text(text: &str) -> bool {
    (1..KEY_BYTES_MIN).contains(&text.len())
}

pub(crate) fn is_short_policy_key(text: &str) -> bool {
    if checks::is_text_key(text) {
        text != EMULATOR_KEY && is_short_text(text)
    } else {
        sas::is_short_key(text)
    }
}

/// The path and the text of each short key.
pub(crate) fn find(schema: &Schema, value: &Value) -> Vec<(String, String)> {
    let mut found = Vec::new();
    schema.visit_texts(value, "", &mut |schema, path, text| {
        if schema.is_short_key.is_some_and(|is_short| is_short(text)) {
            found.push((path.to_owned(), text.to_owned()));
        }
    });
    found
}

/// An error for each short key that its object doesn't have in `stored`.
pub(crate) fn problems(schema: &Schema, value: &Value, stored: &Value) -> Vec<Problem> {
    let owner = |path: &str| path.rsplit_once('.').map(|(owner, _)| owner.to_owned());
    let stored = find(schema, stored);
    let mut found = find(schema, value);
    found.retain(|(path, key)| {
        !stored.iter().any(|(old_path, old)| old == key && owner(old_path) == owner(path))
    });
    let text = format!(
        "a new key must have at least {KEY_BYTES_MIN} bytes: generate one with `openssl rand -base64 32`, or omit it in the CLI"
    );
    found.into_iter().map(|(path, _)| Problem::new(&path, text.as_str())).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::definitions::policies::POLICIES;
    use crate::definitions::signalr::SIGNALR;

    const BYTES_15: &str = "MDEyMzQ1Njc4OWFiY2Rl";
    const BYTES_16: &str = "MDEyMzQ1Njc4OWFiY2RlZg==";

    fn policies(name: &str, primary: &str, secondary: &str) -> Value {
        let owner = json!({ "rights": ["manage"], "primaryKey": BYTES_16, "secondaryKey": BYTES_16 });
        json!({ "owner": owner, name: { "rights": ["serviceConnect"], "primaryKey": primary, "secondaryKey": secondary } })
    }

    #[test]
    fn only_new_short_keys_are_refused() {
        let stored = policies("app1", "AA==", BYTES_16);
        assert_eq!(POLICIES.short_keys(&stored), ["app1.primaryKey"]);
        for (name, primary, secondary, refused) in [
            ("app1", "AA==", BYTES_16, None),
            ("app1", BYTES_16, "AA==", None),
            ("app1", EMULATOR_KEY, "a-text-of-16-bytes", None),
            ("app1", "AQ==", BYTES_16, Some("app1.primaryKey")),
            ("app1", "AA==", BYTES_15, Some("app1.secondaryKey")),
            ("app1", "short-text", BYTES_16, Some("app1.primaryKey")),
            ("app2", "AA==", BYTES_16, Some("app2.primaryKey")),
        ] {
            let problems = POLICIES.new_problems(&policies(name, primary, secondary), &stored);
            let places: Vec<&str> = problems.iter().map(|problem| problem.place.as_str()).collect();
            assert_eq!(places, Vec::from_iter(refused), "{name} {primary} {secondary}");
        }
    }

    #[test]
    fn the_keys_of_signalr_count_as_text() {
        let value =
            json!({ "accessKeys": { "primary": "secret", "secondary": "" }, "connectionSecret": BYTES_15 });
        assert_eq!(SIGNALR.short_keys(&value), ["accessKeys.primary"]);
        assert_eq!(SIGNALR.new_problems(&value, &Value::Null).len(), 1);
    }
}

//! Decides which unknown fields of a setting's new value are ignored, and which are errors.
//!
//! The REST route, the hub file and the CLI call it, and name the ignored fields in a warning.
//!
//! Invariant: a field that could be an access rule is never ignored, because the setting would allow more than its author meant.

use crate::definitions::access::ACCESS;
use crate::definitions::app_sign_in::APP_SIGN_IN;
use crate::definitions::authorities::AUTHORITIES;
use crate::definitions::fleet::FLEET;
use crate::definitions::mqtt_anonymous::MQTT_ANONYMOUS;
use crate::definitions::mqtt_auth_service::MQTT_AUTH_SERVICE;
use crate::definitions::mqtt_groups::MQTT_GROUPS;
use crate::definitions::oidc::OIDC;
use crate::definitions::policies::POLICIES;
use crate::definitions::signalr::SIGNALR;
use crate::validate::SUGGESTION;
use crate::{Problem, Setting};

/// The settings that consist of access rules.
const ACCESS_RULES: [&str; 8] = [
    POLICIES.name,
    ACCESS.name,
    AUTHORITIES.name,
    OIDC.name,
    APP_SIGN_IN.name,
    MQTT_GROUPS.name,
    MQTT_ANONYMOUS.name,
    MQTT_AUTH_SERVICE.name,
];
/// The settings in which only a few fields restrict access.
const SOME_ACCESS_RULES: [&str; 2] = [SIGNALR.name, FLEET.name];
/// The names and prefixes of fields that are meant for readers, in lower case.
const COMMENTS: [&str; 5] = ["description", "comment", "comments", "note", "notes"];
const COMMENT_PREFIXES: [&str; 4] = ["x-", "_", "$", "//"];
/// The most fields that a warning names, and the most characters of each path.
const NAMED_MAX: usize = 10;
const PATH_CHARS_MAX: usize = 100;

/// Where a setting's new value comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input {
    /// A request of a program, which may know a later release.
    Request,
    /// A file that a person has written. Any name but a comment's is a mistake, such as `where` for a route's `condition`.
    File,
}

/// Removes the unknown fields that a setting ignores from its `problems`. Returns the warning that names them, if there are any.
pub fn ignore<T>(setting: &Setting<T>, input: Input, problems: &mut Vec<Problem>) -> Option<String> {
    let refuses_all = input == Input::File || ACCESS_RULES.contains(&setting.name);
    let refuses_misspellings = SOME_ACCESS_RULES.contains(&setting.name);
    let is_refused =
        |problem: &Problem| refuses_all || (refuses_misspellings && problem.text.contains(SUGGESTION));
    let is_ignored = |problem: &mut Problem| {
        problem.is_unknown_field && (is_comment(&problem.place) || !is_refused(problem))
    };
    let ignored: Vec<Problem> = problems.extract_if(.., is_ignored).collect();
    let path = |problem: &Problem| format!("{:.PATH_CHARS_MAX$}", problem.place).escape_default().to_string();
    let paths = ignored.iter().take(NAMED_MAX).map(path).collect::<Vec<_>>().join(", ");
    let more = match ignored.len().saturating_sub(NAMED_MAX) {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    (!ignored.is_empty())
        .then(|| format!("the setting {} ignores unknown fields: {paths}{more}", setting.documented_name()))
}

fn is_comment(path: &str) -> bool {
    let name = path.rsplit_once('.').map_or(path, |(_, name)| name).to_ascii_lowercase();
    COMMENTS.contains(&name.as_str()) || COMMENT_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_possible_access_rules_and_the_mistakes_of_files_are_refused() {
        let route = |field: &str| json!({ "routes": [{ field: "x" }] });
        for (name, value, expected) in [
            ("routing", route("description"), [true, true]),
            ("routing", route("costCenter"), [true, false]),
            ("routing", route("where"), [true, false]),
            ("routing", route("conditon"), [true, false]),
            ("signalr", json!({ "ofALaterRelease": 1 }), [true, false]),
            ("signalr", json!({ "allowOrigins": [] }), [false, false]),
            ("fleet", json!({ "updateKey": [] }), [false, false]),
            ("policies", json!({ "app": { "Description": "x" } }), [true, true]),
            ("policies", json!({ "description": { "action": [] } }), [false, false]),
            ("access", json!({ "$schema": "x" }), [true, true]),
            ("access", json!({ "firewall": [] }), [false, false]),
            ("mqtt-groups", json!({ "a": { "deny": [] } }), [false, false]),
        ] {
            let setting = crate::find(name).unwrap();
            let found = [Input::Request, Input::File].map(|input| {
                let mut problems = setting.problems(&value);
                let count = problems.len();
                let is_ignored = ignore(setting, input, &mut problems).is_some();
                assert_eq!(problems.len(), count - usize::from(is_ignored));
                is_ignored
            });
            assert_eq!(found, expected, "{name}: {value}");
        }
    }

    #[test]
    fn a_warning_is_short_and_printable() {
        let value: Value = (0..12).map(|number| (format!("{number}\n{}", "x".repeat(500)), 1)).collect();
        let setting = crate::find("limits").unwrap();
        let warning = ignore(setting, Input::Request, &mut setting.problems(&value)).unwrap();
        assert!(warning.ends_with(" and 2 more") && warning.len() < 1200, "{warning}");
        assert!(!warning.contains('\n'), "{warning}");
    }
}

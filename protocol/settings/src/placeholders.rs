//! Finds placeholders such as `${site}` in the strings of a setting that are no templates. The hub would use them as they are.
//!
//! [`crate::Setting::new_problems`] refuses new placeholders, and health reports the stored ones. No error quotes the string, because
//! it can contain a secret.

use serde_json::Value;

use crate::problem::Problem;
use crate::schema::{Kind, Schema};

/// The fields of routes and endpoints that are templates or expressions.
const ROUTING_TEMPLATES: [&str; 9] =
    ["body", "urlSuffix", "measurement", "topic", "condition", "each", "select", "groupBy", "time"];

/// The templates in which a name in braces is a misspelled placeholder. A `body` can need such braces.
const NAME_TEMPLATES: [&str; 3] = ["urlSuffix", "measurement", "topic"];

/// Whether a text contains `${…}`.
pub fn has_placeholder(text: &str) -> bool {
    text.split_once("${").is_some_and(|(_, rest)| rest.contains('}'))
}

/// Whether a text contains a name in braces without `$`, such as `{deviceId}`. Other products write placeholders like that.
fn has_name_in_braces(text: &str) -> bool {
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.$".contains(&byte))
    };
    text.match_indices('{').any(|(start, _)| {
        !text[..start].ends_with('$')
            && text[start + 1..].split_once('}').is_some_and(|(name, _)| is_name(name))
    })
}

/// Whether the string at this path is a template, an expression or prose.
fn is_free_text(setting: &str, path: &str, field: &str) -> bool {
    match setting {
        "routing" => ROUTING_TEMPLATES.contains(&field) && !path.ends_with(&format!(".headers.{field}")),
        "mqtt-auth-service" => path.starts_with("fields.") || path.starts_with("headers."),
        "alarm-rules" => field != "topic",
        "mqtt-groups" => field == "where",
        _ => false,
    }
}

/// The placeholders that the hub doesn't expand, each with its whole string.
pub(crate) fn find(setting: &str, schema: &Schema, value: &Value) -> Vec<(Problem, String)> {
    let mut found = Vec::new();
    schema.visit_texts(value, "", &mut |schema, path, text| {
        let field = path.rsplit('.').next().unwrap_or_default();
        let is_url = setting == "routing" && field == "url";
        let is_header = setting == "routing"
            && path.strip_prefix("endpoints.").is_some_and(|rest| rest.contains(".headers."));
        if setting == "routing" && !is_header && NAME_TEMPLATES.contains(&field) && has_name_in_braces(text) {
            let error = "placeholders need a $ before the braces: write ${NAME}, such as ${$connectionDeviceId} for the device's ID";
            found.push((Problem::new(path, error), text.to_owned()));
        }
        let is_found = match schema.kind {
            _ if is_header && has_name_in_braces(text) && serde_json::from_str::<Value>(text).is_err() => true,
            // A generated password can contain any characters.
            Kind::Secret { .. } if field != "token" => text.starts_with("${") && text.ends_with('}'),
            Kind::Secret { .. } | Kind::Text { .. } => {
                has_placeholder(text) || (is_url && has_name_in_braces(text))
            }
            _ => false,
        };
        if is_found && !is_free_text(setting, path, field) {
            let advice = if is_url || is_header {
                ", or use a webhook's urlSuffix or body, which expand placeholders such as ${$connectionDeviceId}"
            } else {
                ""
            };
            let error = format!("placeholders aren't expanded in this field: write the value itself{advice}");
            found.push((Problem::new(path, error), text.to_owned()));
        }
    });
    found
}

/// The placeholders of `value` that `stored` doesn't have in the same strings.
pub(crate) fn new_problems(setting: &str, schema: &Schema, value: &Value, stored: &Value) -> Vec<Problem> {
    let known = find(setting, schema, stored);
    let is_new = |(problem, text): &(Problem, String)| {
        !known.iter().any(|(known, known_text)| known.is_like(problem) && known_text == text)
    };
    find(setting, schema, value).into_iter().filter(is_new).map(|(problem, _)| problem).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::definitions::routing::ROUTING;

    fn places(name: &str, value: &Value, stored: &Value) -> Vec<String> {
        let problems = crate::find(name).unwrap().new_problems(value, stored);
        let found = problems.into_iter().filter(|problem| problem.text.starts_with("placeholders"));
        found.map(|problem| problem.place).collect()
    }

    #[test]
    fn a_placeholder_outside_a_template_is_refused() {
        let endpoint = |field: &str, value: Value| json!({ "endpoints": { "e": { field: value } } });
        for (name, value, expected) in [
            ("routing", endpoint("url", json!("https://a/${site}")), "endpoints.e.url"),
            ("routing", endpoint("url", json!("https://a/{deviceId}")), "endpoints.e.url"),
            ("routing", endpoint("url", json!(r#"https://a/?q={"a":1}"#)), ""),
            ("routing", endpoint("headers", json!({ "body": "${site}" })), "endpoints.e.headers.body"),
            ("routing", endpoint("token", json!("Key ${KEY}")), "endpoints.e.token"),
            ("routing", endpoint("password", json!("${PASSWORD}")), "endpoints.e.password"),
            ("routing", endpoint("password", json!("a${b}c")), ""),
            ("routing", endpoint("table", json!("t_${site}")), "endpoints.e.table"),
            ("routing", endpoint("folder", json!("${site}/raw")), "endpoints.e.folder"),
            ("routing", endpoint("urlSuffix", json!("/${site}")), ""),
            ("routing", endpoint("urlSuffix", json!("/${site}/{deviceId}")), "endpoints.e.urlSuffix"),
            ("routing", endpoint("topic", json!("out/{deviceId}")), "endpoints.e.topic"),
            ("routing", endpoint("topic", json!("out/${$connectionDeviceId}")), ""),
            ("routing", endpoint("measurement", json!("{{kind}}")), "endpoints.e.measurement"),
            ("routing", endpoint("headers", json!({ "topic": "a {deviceId}" })), "endpoints.e.headers.topic"),
            ("routing", endpoint("headers", json!({ "Args": r#"{"a":"{b}"}"# })), ""),
            ("routing", endpoint("body", json!(r#"{"query":"{devices}"}"#)), ""),
            ("routing", json!({ "enrichments": [{ "value": "${site}" }] }), "enrichments[0].value"),
            ("routing", json!({ "routes": [{ "condition": "a = '${b}'" }] }), ""),
            ("mqtt-bridges", json!({ "b": { "to": [{ "prefix": "${site}/" }] } }), "b.to[0].prefix"),
            ("mqtt-groups", json!({ "g": { "denyPublish": ["${username}/#"] } }), "g.denyPublish[0]"),
            ("mqtt-auth-service", json!({ "headers": { "User": "${username}" } }), ""),
            ("signalr", json!({ "bridges": [{ "group": "${deviceId}" }] }), "bridges[0].group"),
            ("alarm-rules", json!({ "r": { "description": "costs ${a}" } }), ""),
        ] {
            assert_eq!(places(name, &value, &Value::Null).concat(), expected, "{name}: {value}");
        }
    }

    #[test]
    fn a_stored_placeholder_is_a_defect_but_blocks_no_other_change() {
        let hook = |url: &str| json!({ "kind": "webhook", "url": url });
        let stored = json!({ "endpoints": { "old": hook("https://a/${x}") } });
        assert_eq!(ROUTING.defects(&stored)[0].place, "endpoints.old.url");
        let added = json!({ "endpoints": { "old": hook("https://a/${x}"), "new": hook("https://a/") } });
        assert_eq!(ROUTING.new_problems(&added, &stored), []);
        let edited = json!({ "endpoints": { "old": hook("https://a/${y}") } });
        assert_eq!(places("routing", &edited, &stored), ["endpoints.old.url"]);
    }
}

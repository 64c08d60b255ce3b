//! The secrets in twins and configurations: the registry passwords of IoT Edge deployments, and the signed URLs of firmware offers.
//!
//! Both are free-form JSON, so no declaration marks them. A registry password is a member `password` anywhere below
//! `registryCredentials`. In a layered deployment, one member name can hold several parts of that path.
//!
//! Not here: who gets them. That is the decision of [`crate::viewer::Viewer`].

use bytes::Bytes;
use fleetline_iothub::model::json_text;
use fleetline_settings::url_credentials::REDACTED;
use serde_json::Value;

/// In lower case. The IoT Edge agent ignores the case of these names.
const REGISTRIES: &str = "registrycredentials";
const PASSWORD: &str = "password";
/// The desired property with a rollout's offer.
const OFFER: &str = "update";
const SIGNATURE: &str = "?sig=";

/// Removes the passwords and the signatures, also from strings that hold JSON.
pub fn hide(value: &mut Value) {
    remove_passwords(value);
    hide_in_strings(value);
}

/// [`hide`] for JSON text. A text without secrets keeps its bytes.
pub fn hide_in_json(json: &mut Bytes) {
    let text = String::from_utf8_lossy(json);
    if mentions_registries(&text) || has_signed_url(&text) {
        let mut value = serde_json::from_str(&text).unwrap_or_default();
        hide(&mut value);
        *json = Value::to_string(&value).into();
    }
}

/// [`hide`] for a message's body. A body that isn't JSON is treated as text. A body without secrets keeps its bytes.
pub fn hide_in_body(body: &mut Bytes) {
    let text = String::from_utf8_lossy(json_text(body));
    // Some JSON libraries escape slashes or equals signs.
    if !mentions_registries(&text) && !text.contains(SIGNATURE.trim_end_matches('=')) {
        return;
    }
    let (is_json, original) = match serde_json::from_str::<Value>(&text) {
        Ok(value) => (true, value),
        Err(_) => (false, Value::String(text.into_owned())),
    };
    let mut hidden = original.clone();
    hide(&mut hidden);
    if hidden != original {
        *body = match hidden {
            Value::String(text) if !is_json => text.into(),
            value => value.to_string().into(),
        };
    }
}

fn hide_in_strings(value: &mut Value) {
    match value {
        Value::Object(members) => members.values_mut().for_each(hide_in_strings),
        Value::Array(items) => items.iter_mut().for_each(hide_in_strings),
        Value::String(text) => {
            if mentions_registries(text) && text.to_ascii_lowercase().contains(PASSWORD) {
                // The text can be a message's body, which may have been cut off.
                *text = serde_json::from_str(text).map_or(REDACTED.to_owned(), |mut body: Value| {
                    hide(&mut body);
                    body.to_string()
                });
            } else if has_signed_url(text) {
                let mut parts = text.split(SIGNATURE);
                let mut hidden = parts.next().unwrap_or_default().to_owned();
                for rest in parts {
                    hidden.extend([SIGNATURE, REDACTED, rest.find('"').map_or("", |end| &rest[end..])]);
                }
                *text = hidden;
            }
        }
        _ => {}
    }
}

/// Removes the registry passwords.
pub fn remove_passwords(value: &mut Value) {
    remove_below(value, false);
}

fn remove_below(value: &mut Value, is_in_registries: bool) {
    match value {
        Value::Object(members) => members.retain(|name, member| {
            let is_in_registries = is_in_registries || names_registries(name);
            remove_below(member, is_in_registries);
            let is_password = is_in_registries && ends_with(name, PASSWORD);
            !is_password || member.is_object() || member.is_null()
        }),
        Value::Array(items) => items.iter_mut().for_each(|item| remove_below(item, is_in_registries)),
        _ => {}
    }
}

/// Whether these member names lead to a field of a registry, such as `password`.
pub fn is_registry_field(path: &[&str], field: &str) -> bool {
    path.last().is_some_and(|name| ends_with(name, field)) && path.iter().any(|name| names_registries(name))
}

/// Whether a query that reads this path could return or test a secret in a form that [`hide`] doesn't recognize.
pub fn is_secret_path(path: &[String]) -> bool {
    path.iter().any(|name| names_registries(name))
        || matches!(path, [.., offer, url] if offer == OFFER && url == "url")
}

/// Whether a text, such as a route's expression, names the registries of a deployment.
pub fn mentions_registries(text: &str) -> bool {
    text.as_bytes().windows(REGISTRIES.len()).any(|part| part.eq_ignore_ascii_case(REGISTRIES.as_bytes()))
}

/// Removes a rollout's offer from desired properties.
pub fn remove_offer(desired: &mut Value) {
    if desired[OFFER]["url"].as_str().is_some_and(has_signed_url)
        && let Some(members) = desired.as_object_mut()
    {
        members.remove(OFFER);
    }
}

fn has_signed_url(text: &str) -> bool {
    text.contains("/updates/") && text.contains(SIGNATURE)
}

fn names_registries(name: &str) -> bool {
    name.split('.').any(|part| part.eq_ignore_ascii_case(REGISTRIES))
}

fn ends_with(name: &str, field: &str) -> bool {
    name.rsplit('.').next().is_some_and(|last| last.eq_ignore_ascii_case(field))
}

#[cfg(test)]
mod tests {
    use fleetline_access::Principal;
    use fleetline_access::oidc::Role;
    use serde_json::json;

    use crate::viewer::Viewer;

    #[test]
    fn the_event_hubs_roles_get_secrets_only_as_consumers() {
        for (role, expected) in
            [(Role::EventsReceiver, true), (Role::EventsOwner, true), (Role::Reader, false)]
        {
            let principal = Principal::Oidc { name: "anna".into(), roles: vec![role], policies: Vec::new() };
            assert_eq!(Viewer::of_consumer(&principal).sees_secrets(), expected, "{role:?}");
            assert!(!Viewer::of(&principal).sees_secrets(), "{role:?}");
        }
    }

    #[test]
    fn a_reader_gets_everything_but_the_secrets() {
        let registry =
            json!({ "RegistryCredentials": { "acr": { "username": "u", "password": "hunter2" } } });
        let value = json!([
            registry,
            { "properties.desired.runtime.settings.registryCredentials.acr.Password": "hunter2", "password": "mine" },
            { "body": registry.to_string(), "cut": registry.to_string().trim_end_matches('}') },
            { "url": "https://hub/updates/7/pump?sig=1.hunter2" },
            r#"["https://hub/updates/7/a?sig=1.hunter2","https://hub/updates/7/b?sig=1.hun"#,
        ]);
        let with_role =
            |role| Principal::Oidc { name: "anna".into(), roles: vec![role], policies: Vec::new() };
        for role in [Role::Operator, Role::TwinContributor, Role::DataReader] {
            assert_eq!(Viewer::of(&with_role(role)).json(value.clone()), value);
        }
        let registry = json!({ "RegistryCredentials": { "acr": { "username": "u" } } });
        let hidden = json!([
            registry,
            { "password": "mine" },
            { "body": registry.to_string(), "cut": "REDACTED" },
            { "url": "https://hub/updates/7/pump?sig=REDACTED" },
            r#"["https://hub/updates/7/a?sig=REDACTED","https://hub/updates/7/b?sig=REDACTED"#,
        ]);
        assert_eq!(Viewer::of(&with_role(Role::Reader)).json(value), hidden);
    }
}

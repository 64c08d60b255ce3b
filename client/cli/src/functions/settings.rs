//! `fleetline functions settings`. A change prints only names, and a listing hides likely credentials.

use std::collections::BTreeSet;

use fleetline_hubfile::likely_secrets;
use http::Method;
use serde_json::{Map, Value, json};

use super::{DEPLOY_MAX, SettingsArgs, get, place, print_warnings, text};
use crate::CliError;
use crate::output::Format;
use crate::rest::{Call, Rest};

/// The parts of a setting's name that suggest a credential, in lower case.
const SECRET_NAMES: [&str; 10] =
    ["pass", "pwd", "secret", "token", "key", "credential", "conn", "dsn", "auth", "webhook"];

pub(super) async fn run(
    rest: &mut Rest,
    args: &SettingsArgs,
    format: Format,
    out: &mut impl FnMut(String),
) -> Result<(), CliError> {
    let SettingsArgs { app, set, remove, secrets, .. } = args;
    if set.is_empty() && remove.is_empty() {
        let mut settings = read(rest, app).await?;
        if !secrets && redact(&mut settings) {
            progress!("hint: --secrets prints the hidden values");
        }
        if !format.print_json(&settings) {
            settings.iter().for_each(|(name, value)| out(format!("{name}={}", text(value))));
        }
        return Ok(());
    }
    change(rest, app, set, remove).await?;
    let names: BTreeSet<&String> = set.iter().map(|(name, _)| name).collect();
    let lines = remove.iter().map(|name| format!("{name} is removed"));
    let lines: Vec<String> = lines.chain(names.iter().map(|name| format!("{name} is set"))).collect();
    out(format.text_or_json(&lines.join("\n"), &json!({ "app": app, "set": names, "removed": remove })));
    Ok(())
}

async fn read(rest: &mut Rest, app: &str) -> Result<Map<String, Value>, CliError> {
    Ok(get(rest, &[app, "settings"]).await?.as_object().cloned().unwrap_or_default())
}

/// Changes some settings, and keeps the others.
pub(super) async fn change(
    rest: &mut Rest,
    app: &str,
    set: &[(String, String)],
    remove: &[String],
) -> Result<(), CliError> {
    let mut settings = read(rest, app).await?;
    if let Some(unknown) = remove.iter().find(|name| !settings.contains_key(*name)) {
        return Err(CliError::Failed(format!("{app} has no setting {unknown}")));
    }
    remove.iter().for_each(|name| drop(settings.remove(name)));
    settings.extend(set.iter().map(|(name, value)| (name.clone(), value.as_str().into())));
    let body = Value::Object(settings);
    let call = Call::new(Method::PUT, &place(&[app, "settings"])).json(&body).hub_waits(DEPLOY_MAX);
    print_warnings(&rest.call(call.query("warnings", "true")).await?.json()?);
    Ok(())
}

/// Replaces the likely credentials, and returns whether there were any.
fn redact(settings: &mut Map<String, Value>) -> bool {
    let mut has_secrets = false;
    for (name, value) in settings {
        if is_secret(name, value) {
            (*value, has_secrets) = ("REDACTED".into(), true);
        }
    }
    has_secrets
}

fn is_secret(name: &str, value: &Value) -> bool {
    let (lower_name, text) =
        (name.to_ascii_lowercase(), value.as_str().unwrap_or_default().to_ascii_lowercase());
    let has_login = text.split_once('@').is_some_and(|(before, _)| before.contains(':'));
    SECRET_NAMES.iter().any(|part| lower_name.contains(part))
        || has_login
        || ["pwd=", "key=", "signature=", "private key"].iter().any(|marker| text.contains(marker))
        || !likely_secrets(&Map::from_iter([(name.to_owned(), value.clone())])).is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_hides_credentials_by_name_and_by_form() {
        let secret = json!({
            "DB_PASSWORD": "a", "ApiKey": "b", "DATABASE": "postgres://app:c@db/x", "Sql": "Server=db;Pwd=d",
            "Hub": "HostName=h;SharedAccessKey=e", "URL": "https://h/f?code=f",
        });
        let plain = json!({ "LIMIT": "7", "ORIGIN": "https://h:8443", "MAIL": "ops@example.com" });
        for (settings, is_hidden) in [(secret, true), (plain, false)] {
            let mut settings = settings.as_object().unwrap().clone();
            assert_eq!(redact(&mut settings), is_hidden);
            assert!(settings.values().all(|value| (value == "REDACTED") == is_hidden), "{settings:?}");
        }
    }
}

//! `fleetline hub permissions`: prints what a credential may do, as the hub itself evaluates it.

use clap::Args;
use http::Method;
use serde_json::Value;

use crate::output::Format;
use crate::table::items;
use crate::{Call, CliError, Rest};

/// The arguments of `hub permissions`.
#[derive(Args, Debug)]
pub struct PermissionsArgs {
    /// A policy, or the value of an OIDC claim. Default: the credential that this command uses.
    name: Option<String>,
    /// Show all policies, and the roles that OIDC claims give.
    #[arg(long, conflicts_with = "name")]
    all: bool,
}

pub(crate) async fn describe(
    rest: &mut Rest,
    args: &PermissionsArgs,
    format: Format,
) -> Result<String, CliError> {
    let path: &[&str] = if args.all || args.name.is_some() {
        &["hub", "permissions", "all"]
    } else {
        &["hub", "permissions"]
    };
    let response = rest.call(Call::new(Method::GET, path)).await?.json()?;
    let is_wanted = |found: &&Value| args.name.as_deref().is_none_or(|name| is_of(found, name));
    let found: Vec<Value> = items(&response["permissions"]).filter(is_wanted).cloned().collect();
    if let Some(name) = args.name.as_deref().filter(|_| found.is_empty()) {
        let hint = "`fleetline hub permissions --all` lists them";
        return Err(CliError::Failed(format!(
            "{name} is neither a policy nor a mapped claim value\nhint: {hint}"
        )));
    }
    Ok(format.text_or_json(&found.iter().map(text).collect::<Vec<_>>().join("\n\n"), &found.into()))
}

fn is_of(permissions: &Value, name: &str) -> bool {
    let mut claims = items(&permissions["claims"]).filter_map(Value::as_str);
    permissions["source"] == format!("policy {name}")
        || claims.any(|claim| claim == name || claim.split_once('.').is_some_and(|(_, value)| value == name))
}

fn text(permissions: &Value) -> String {
    let list = |field: &str, separator: &str| {
        let texts: Vec<_> =
            items(&permissions[field]).filter_map(Value::as_str).map(fleetline_saved::escape::line).collect();
        Some(texts.join(separator)).filter(|text| !text.is_empty())
    };
    let covers = match (list("devices", " "), list("streams", " ")) {
        (Some(devices), _) => format!("only the devices {devices}"),
        (_, Some(streams)) => format!("only the streams {streams}"),
        _ => "the whole hub".to_owned(),
    };
    let mut lines =
        vec![permissions["source"].as_str().unwrap_or_default().to_owned(), format!("  covers   {covers}")];
    lines.extend(list("claims", ", ").map(|claims| format!("  claims   {claims}")));
    lines.push(format!("  actions  {}", list("actions", ", ").as_deref().unwrap_or("none")));
    lines.extend(list("operations", "\n           ").map(|operations| format!("  may      {operations}")));
    lines.join("\n")
}

//! `fleetline config`: manages automatic device configurations and IoT Edge deployments.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use fleetline_saved::escape;
use http::Method;
use serde_json::{Value, json};

use crate::rest::{Call, Rest};
use crate::table::cell_or_dash;
use crate::user_files::unreadable;
use crate::{CliError, ContextArgs, HubArgs, json_input, preview};

/// How long the hub may wait for metric queries, or for the deletion of a configuration with the same ID.
const HUB_WAIT: Duration = Duration::from_secs(20);
const CONTENTS: [&str; 3] = ["deviceContent", "moduleContent", "modulesContent"];
/// The fields that a file can set.
const FIELDS: [&str; 7] =
    ["id", "content", "targetCondition", "priority", "labels", "metrics", "schemaVersion"];
/// The fields that Azure's tools or `config show --json` add, and that have no effect.
const IGNORED_FIELDS: [&str; 7] = [
    "etag",
    "createdTimeUtc",
    "lastUpdatedTimeUtc",
    "systemMetrics",
    "contentType",
    "$schema",
    "$schema-template",
];

/// The arguments of `fleetline config`.
#[derive(Args, Debug)]
pub struct ConfigArgs {
    #[command(flatten)]
    hub: HubArgs,
    #[command(subcommand)]
    command: ConfigCommand,
}

#[derive(Subcommand, Debug)]
enum ConfigCommand {
    /// Creates a configuration from a JSON file, or updates its target, priority, labels and metrics.
    ///
    /// It first shows how many devices match. Example: `fleetline config apply cooling.json`
    Apply(ApplyArgs),
    /// Lists the configurations, with the numbers of targeted and configured twins.
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Shows a configuration and its metrics.
    Show {
        /// The configuration's ID.
        id: String,
        /// Print JSON, which `config apply` accepts.
        #[arg(long)]
        json: bool,
    },
    /// Deletes a configuration, and removes its properties from the twins.
    Remove {
        /// The configuration's ID.
        id: String,
    },
}

#[derive(Args, Debug)]
struct ApplyArgs {
    /// A configuration in the format of Azure IoT Hub, or only its content, such as a deployment manifest.
    file: PathBuf,
    /// The configuration's ID, instead of the file's `id`.
    #[arg(long)]
    id: Option<String>,
    /// The target condition, instead of the file's `targetCondition`.
    #[arg(long = "where", value_name = "CONDITION")]
    condition: Option<String>,
    /// The priority, instead of the file's `priority`. The higher priority wins.
    #[arg(long)]
    priority: Option<u32>,
    /// Apply a deployment manifest once to this IoT Edge device, instead of creating a configuration.
    #[arg(long, value_name = "ID", conflicts_with_all = ["id", "condition", "priority"])]
    device: Option<String>,
    /// Don't ask, even if more than 1,000 devices match.
    #[arg(long)]
    yes: bool,
}

pub(crate) async fn run(context: &ContextArgs, args: ConfigArgs) -> Result<(), CliError> {
    let mut rest = Rest::new(args.hub.find(context)?);
    match args.command {
        ConfigCommand::Apply(args) => say!("{}", apply(&mut rest, &args).await?),
        ConfigCommand::List { json } => {
            let all = rest.call(Call::new(Method::GET, &["configurations"])).await?.json()?;
            if json { say!("{all:#}") } else { say!("{}", table(&all)) }
        }
        ConfigCommand::Show { id, json } => {
            let found = rest.call(call(Method::GET, &id)).await?.json()?;
            if json { say!("{found:#}") } else { say!("{}", details(&found)) }
        }
        ConfigCommand::Remove { id } => {
            rest.call(call(Method::DELETE, &id)).await?;
            say!("deleted the configuration {id}");
        }
    }
    Ok(())
}

fn call(method: Method, id: &str) -> Call {
    Call::new(method, &["configurations", id]).hub_waits(HUB_WAIT)
}

fn read(path: &Path) -> Result<Value, CliError> {
    let name = path.display();
    let bytes = std::fs::read(path).map_err(|error| unreadable(path, error))?;
    json_input::text(&bytes)
        .and_then(|text| parse(&text))
        .map_err(|error| CliError::Usage(format!("{name}: {error}")))
}

/// Parses a configuration. Content at the top level, as in a deployment manifest, moves into the field `content`.
fn parse(text: &str) -> Result<Value, String> {
    let Value::Object(fields) = json_input::json(text)? else {
        return Err("it must be a JSON object".to_owned());
    };
    let mut configuration = json!({});
    let mut content = json!({});
    for (name, value) in fields {
        match name.as_str() {
            name if CONTENTS.contains(&name) => content[name] = value,
            "priority" if !value.is_u64() && !value.is_null() => {
                return Err(format!("priority is {value}, and must be a whole number such as 10"));
            }
            name if FIELDS.contains(&name) => configuration[name] = value,
            name if IGNORED_FIELDS.contains(&name) => {}
            _ => return Err(format!("the field {name:?} is unknown; the fields are {}", FIELDS.join(", "))),
        }
    }
    match (configuration.get("content"), content != json!({})) {
        (Some(_), false) => {}
        (None, true) => configuration["content"] = content,
        _ => return Err(format!("it must have either content, or one of {}", CONTENTS.join(", "))),
    }
    let mut metrics = configuration["metrics"].as_object().into_iter().flat_map(|metrics| metrics.keys());
    if let Some(name) = metrics.find(|name| !["queries", "results"].contains(&name.as_str())) {
        return Err(format!("metrics.{name} is unknown: put the queries into metrics.queries"));
    }
    Ok(configuration)
}

async fn apply(rest: &mut Rest, args: &ApplyArgs) -> Result<String, CliError> {
    let mut configuration = read(&args.file)?;
    if let Some(device) = &args.device {
        let path = ["devices", device, "applyConfigurationContent"];
        let reply = rest.call(Call::new(Method::POST, &path).json(&configuration["content"])).await?;
        if let Some(deployment) = reply.header("x-fleetline-overridden-by") {
            progress!(
                "warning: the manifest will not last, because the deployment {deployment} overwrites it\n\
                 hint: take {device} out of that deployment's target, and apply the manifest again"
            );
        }
        return Ok(format!("applied the deployment to {device}"));
    }
    let flags = [
        ("id", json!(args.id)),
        ("targetCondition", json!(args.condition)),
        ("priority", json!(args.priority)),
    ];
    for (name, value) in flags.into_iter().filter(|(_, value)| !value.is_null()) {
        configuration[name] = value;
    }
    let required = |field: &str, flag: &str| {
        let missing =
            || CliError::Usage(format!("{} has no {field}: add it, or give {flag}", args.file.display()));
        configuration[field].as_str().ok_or_else(missing)
    };
    let id = required("id", "--id")?;
    check_metrics(rest, &configuration["metrics"]["queries"]).await?;
    preview_target(rest, required("targetCondition", "--where")?, &configuration["content"], args.yes)
        .await?;
    let put = call(Method::PUT, id);
    let (put, verb) = match rest.find(call(Method::GET, id)).await? {
        Some(old) => {
            let old = old.json()?;
            let put = put.json(&with_kept_fields(configuration.clone(), &old));
            (put.if_match(old["etag"].as_str().unwrap_or("*"))?, "updated")
        }
        None => (put.json(&configuration), "created"),
    };
    rest.call(put).await?;
    Ok(format!("{verb} the configuration {id}"))
}

/// Adds the stored values of the fields that an update omits, because Azure's request would reset them.
fn with_kept_fields(mut configuration: Value, stored: &Value) -> Value {
    let metrics = json!({ "queries": stored["metrics"]["queries"] });
    for (name, value) in
        [("priority", &stored["priority"]), ("labels", &stored["labels"]), ("metrics", &metrics)]
    {
        if configuration[name].is_null() && !stored[name].is_null() {
            configuration[name] = value.clone();
        }
    }
    configuration
}

/// The hub stores an invalid metric without a complaint, as Azure IoT Hub does.
async fn check_metrics(rest: &mut Rest, queries: &Value) -> Result<(), CliError> {
    if queries.as_object().is_none_or(|queries| queries.is_empty()) {
        return Ok(());
    }
    let check = Call::new(Method::POST, &["configurations", "testQueries"])
        .json(&json!({ "customMetricQueries": queries }));
    let errors = rest.call(check.reads()).await?.json()?;
    match errors["customMetricQueryErrors"].as_object().and_then(|errors| errors.iter().next()) {
        Some((name, error)) => {
            Err(CliError::Usage(format!("the metric {name:?} is invalid: {}", cell_or_dash(error))))
        }
        None => Ok(()),
    }
}

/// Shows the twins that a target matches, and asks if they are many.
async fn preview_target(rest: &mut Rest, target: &str, content: &Value, yes: bool) -> Result<(), CliError> {
    // The hub's check comes first, because its error has the position within the condition as the user wrote it.
    let check = Call::new(Method::POST, &["configurations", "testQueries"])
        .json(&json!({ "targetCondition": target }));
    if let Some(error) = rest.call(check.reads()).await?.json()?["targetConditionError"].as_str() {
        return Err(CliError::Usage(format!("the target condition is invalid: {error}")));
    }
    let lower_case = target.to_ascii_lowercase();
    let of_modules =
        lower_case.find("where").filter(|_| lower_case.split_whitespace().next() == Some("from"));
    let (source, condition) = match of_modules {
        Some(start) => ("devices.modules", target[start + "where".len()..].trim()),
        None => ("devices", target.trim()),
    };
    let condition = match condition {
        "" => return Ok(()),
        "*" => "true",
        condition => condition,
    };
    if has(content, "modulesContent") {
        preview::confirm(rest, source, &format!("capabilities.iotEdge = true AND ({condition})"), yes).await
    } else {
        preview::confirm(rest, source, condition, yes).await
    }
}

fn has(content: &Value, part: &str) -> bool {
    content[part].as_object().is_some_and(|values| !values.is_empty())
}

fn kind(content: &Value) -> &'static str {
    match CONTENTS.map(|part| has(content, part)) {
        [true, ..] => "devices",
        [_, true, _] => "modules",
        _ if content["modulesContent"]["$edgeAgent"]["properties.desired"].is_object() => "deployment",
        _ => "layer",
    }
}

fn table(all: &Value) -> String {
    let all = all.as_array().map_or(&[][..], Vec::as_slice);
    if all.is_empty() {
        return "no configurations".to_owned();
    }
    let row = |one: &Value| {
        let results = &one["systemMetrics"]["results"];
        let kind = kind(&one["content"]).into();
        [
            &one["id"],
            &kind,
            &one["priority"],
            &results["targetedCount"],
            &results["appliedCount"],
            &one["targetCondition"],
        ]
        .map(cell_or_dash)
    };
    let heading = ["ID", "KIND", "PRIORITY", "TARGETED", "APPLIED", "TARGET"].map(str::to_owned);
    let rows: Vec<[String; 6]> = [heading].into_iter().chain(all.iter().map(row)).collect();
    let width = rows.iter().map(|[id, ..]| id.len()).max().unwrap_or(0);
    let line = |[id, kind, priority, targeted, applied, target]: &[String; 6]| {
        format!("{id:width$}  {kind:10}  {priority:>8}  {targeted:>8}  {applied:>8}  {target}")
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

fn details(one: &Value) -> String {
    let mut rows = vec![
        ("id".to_owned(), cell_or_dash(&one["id"])),
        ("kind".to_owned(), kind(&one["content"]).to_owned()),
        ("target".to_owned(), cell_or_dash(&one["targetCondition"])),
        ("priority".to_owned(), cell_or_dash(&one["priority"])),
    ];
    for map in [&one["labels"], &one["systemMetrics"]["results"], &one["metrics"]["results"]] {
        let entries = map.as_object().into_iter().flatten();
        rows.extend(entries.map(|(name, value)| (escape::line(name).into_owned(), cell_or_dash(value))));
    }
    let width = rows.iter().map(|(name, _)| name.chars().count()).max().unwrap_or(0);
    let lines: Vec<String> = rows.iter().map(|(name, value)| format!("{name:width$}  {value}")).collect();
    format!("{}\n{:#}", lines.join("\n"), one["content"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_is_content_and_mistakes_are_named() {
        let manifest =
            r#"{"$schema-template": "4.0.0", "modulesContent": {"$edgeAgent": {"properties.desired": {}}}}"#;
        let parsed = parse(manifest).unwrap();
        assert_eq!(
            parsed,
            json!({"content": {"modulesContent": {"$edgeAgent": {"properties.desired": {}}}}})
        );
        assert_eq!(kind(&parsed["content"]), "deployment");
        for (text, expected) in [
            ("[]", "must be a JSON object"),
            ("{\"id\": \"a\"}", "must have either content"),
            ("{\"content\": {}, \"deviceContent\": {}}", "must have either content"),
            ("{\"content\": {}, \"target\": \"*\"}", "\"target\" is unknown"),
            ("{\"content\": {}, \"priority\": \"10\"}", "priority is \"10\""),
            ("{\"content\": {}, \"metrics\": {\"a\": \"SELECT\"}}", "metrics.a is unknown"),
            ("{\"content\": {},\n}", "line 2"),
        ] {
            assert!(parse(text).unwrap_err().contains(expected), "{text}");
        }
    }

    #[test]
    fn an_update_keeps_the_fields_that_it_omits() {
        let metrics = json!({"queries": {"on": "SELECT"}, "results": {"on": 1}});
        let stored = json!({"priority": 10, "labels": {"a": "b"}, "metrics": metrics});
        let expected = json!({"priority": 10, "labels": {}, "metrics": {"queries": {"on": "SELECT"}}});
        assert_eq!(with_kept_fields(json!({"labels": {}}), &stored), expected);
    }

    #[test]
    fn a_condition_stays_on_its_line_of_the_list() {
        let all = json!([{
            "id": "cooling", "priority": 10, "targetCondition": "tags.a = 1\nOR tags.b = 2",
            "content": {"deviceContent": {"properties.desired.a": 1}},
            "systemMetrics": {"results": {"targetedCount": 12}},
        }]);
        let expected = "ID       KIND        PRIORITY  TARGETED   APPLIED  TARGET\n\
                        cooling  devices           10        12         -  tags.a = 1\\nOR tags.b = 2";
        assert_eq!(table(&all), expected);
    }
}

//! `fleetline route …`: lists, changes and tests routes.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand};
use fleetline_values::parse_duration;
use http::Method;
use serde_json::{Value, json};

use super::{Edit, import, list, read_file, status};
use crate::hub_settings::VERSION;
use crate::rest::{Call, Rest};
use crate::table::{cell, items, table, table_of};
use crate::{CliError, json_input};

const SOURCES: [&str; 7] = [
    "DeviceMessages",
    "TwinChangeEvents",
    "DeviceLifecycleEvents",
    "DeviceConnectionStateEvents",
    "Topics",
    "Stream",
    "AlarmEvents",
];
/// The hub ends a test after this time.
const TEST_TIME: Duration = Duration::from_secs(20);

#[derive(Subcommand, Debug)]
pub enum RouteCommand {
    /// Lists the routes, with the messages that each has matched since the nodes started.
    #[command(after_help = "Example:
  fleetline route list")]
    List {
        /// Print the list as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Prints a route's definition as JSON.
    #[command(after_help = "Example:
  fleetline route show hot")]
    Show {
        /// The route's name.
        name: String,
    },
    /// Creates a route, or changes the given parts of a route.
    #[command(after_help = "Examples:
  fleetline route set hot --endpoint pager --condition '$body.temp > 80'
  fleetline route set meters --endpoint db --filter 'site/+/meter' --select '$topic[1] AS site, $body.kw AS kw'
  fleetline route set means --endpoint means --window 1m --select '$windowStart AS time, $connectionDeviceId AS device, AVG($body.temp) AS temp'
  fleetline route set hot --condition ''
      An empty text removes that part.

Create the endpoint first, with `fleetline endpoint set`. Waiting messages keep their condition.")]
    Set(Box<SetArgs>),
    /// Deletes a route. Its endpoints remain.
    #[command(after_help = "Example:
  fleetline route delete hot")]
    Delete {
        /// The route's name.
        name: String,
    },
    /// Imports the routing configuration of an Azure IoT Hub.
    #[command(after_help = "Example:
  az iot hub show --name plant > hub.json
  fleetline route import hub.json --dry-run

Imported routes, endpoints and enrichments replace those of the same name. All others remain.")]
    Import(import::ImportArgs),
    /// Runs routes over stored messages, and shows what they would deliver. It delivers nothing.
    #[command(after_help = "Examples:
  fleetline route test --since 10m
  fleetline hub settings show routing > routing.json
  fleetline route test routing.json --since 1h
      Edit the file, test it, and then apply it: fleetline hub settings set routing routing.json")]
    Test(TestArgs),
}

#[derive(Args, Debug)]
pub struct SetArgs {
    /// The route's name.
    name: String,
    /// The endpoints that get the messages, separated by commas. A new route needs at least one.
    #[arg(long = "endpoint", value_name = "NAME", value_delimiter = ',')]
    endpoints: Vec<String>,
    /// The messages that the route reads. A new route reads DeviceMessages by default.
    #[arg(long, value_parser = PossibleValuesParser::new(SOURCES))]
    source: Option<String>,
    /// Read the MQTT topics that match this filter.
    #[arg(long, conflicts_with = "stream")]
    filter: Option<String>,
    /// Read this named stream.
    #[arg(long, value_name = "NAME")]
    stream: Option<String>,
    /// Read bodies in this format: cbor, gzip or sparkplug. An empty text selects JSON again.
    #[arg(long, value_name = "FORMAT")]
    decode: Option<String>,
    /// Route only the messages for which this condition is true.
    #[arg(long)]
    condition: Option<String>,
    /// Make one output for each element of this array, such as `$body.readings`, or each value of a path with `[*]` and `.*`.
    #[arg(long, value_name = "PATH")]
    each: Option<String>,
    /// Replace the body by these fields, such as `$body.temp AS celsius`.
    #[arg(long, value_name = "FIELDS")]
    select: Option<String>,
    /// Make one output for each sender and window of this length, from 10s to 1h. --select then needs an aggregate such as AVG.
    #[arg(long, value_name = "DURATION")]
    window: Option<String>,
    /// Divide each sender's window by these values, such as `$item.name`.
    #[arg(long, value_name = "VALUES")]
    group_by: Option<String>,
    /// Let windows follow this time of a reading, such as `$body.time`, or `device` for the message's creation time.
    #[arg(long, value_name = "TIME")]
    time: Option<String>,
    /// Turn the route off, so that new messages don't match it. For maintenance, use `fleetline endpoint pause`.
    #[arg(long, conflicts_with = "enabled")]
    disabled: bool,
    /// Turn the route on again.
    #[arg(long)]
    enabled: bool,
}

#[derive(Args, Debug)]
pub struct TestArgs {
    /// A JSON file with the whole setting `routing`. Default: the hub's current setting.
    file: Option<PathBuf>,
    /// The age of the oldest message to test.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
    since: Duration,
    /// The outputs to print for each endpoint.
    #[arg(long, value_name = "N", default_value_t = 3)]
    samples: u32,
    /// Stop after this many records.
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    max: u64,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

pub(super) async fn execute(rest: &mut Rest, command: RouteCommand) -> Result<String, CliError> {
    match command {
        RouteCommand::List { json: true } => Ok(format!("{:#}", status(rest).await?["routes"])),
        RouteCommand::List { json: false } => Ok(route_table(&status(rest).await?["routes"])),
        RouteCommand::Show { name } => {
            let edit = Edit::begin(rest).await?;
            Ok(format!("{:#}", edit.routes[find(&edit, &name)?]))
        }
        RouteCommand::Set(args) => set(rest, &args).await,
        RouteCommand::Delete { name } => {
            let mut edit = Edit::begin(rest).await?;
            let position = find(&edit, &name)?;
            edit.routes.remove(position);
            edit.save(rest).await?;
            Ok(format!("deleted the route {name}"))
        }
        RouteCommand::Import(args) => import::run(rest, &args).await,
        RouteCommand::Test(args) => test(rest, &args).await,
    }
}

fn find(edit: &Edit, name: &str) -> Result<usize, CliError> {
    edit.position(name).ok_or_else(|| {
        CliError::Failed(format!("there is no route {name}\nhint: see `fleetline route list`"))
    })
}

fn route_table(routes: &Value) -> String {
    let row = |route: &Value| {
        let state = if route["isEnabled"] == false { "disabled" } else { "enabled" };
        let [name, source, matched, errors] =
            ["name", "source", "matched", "errors"].map(|field| cell(&route[field]));
        [name, source, list(&route["endpointNames"]), state.to_owned(), matched, errors]
    };
    table(["ROUTE", "SOURCE", "ENDPOINTS", "STATE", "MATCHED", "ERRORS"], items(routes).map(row))
}

async fn set(rest: &mut Rest, args: &SetArgs) -> Result<String, CliError> {
    let (mut edit, name) = (Edit::begin(rest).await?, &args.name);
    let done = if let Some(position) = edit.position(name) {
        args.apply_to(&mut edit.routes[position]);
        "changed"
    } else if args.endpoints.is_empty() {
        return Err(CliError::Usage(format!("there is no route {name}, and a new route needs --endpoint")));
    } else {
        let mut route = json!({ "name": name, "source": SOURCES[0] });
        args.apply_to(&mut route);
        edit.routes.push(route);
        "created"
    };
    edit.save(rest).await?;
    Ok(format!("{done} the route {name}"))
}

impl SetArgs {
    fn apply_to(&self, route: &mut Value) {
        let Some(route) = route.as_object_mut() else { return };
        let is_set = |text: &Option<String>| text.as_ref().is_some_and(|text| !text.is_empty());
        let implied = is_set(&self.filter).then_some("Topics").or(is_set(&self.stream).then_some("Stream"));
        if let Some(source) = self.source.as_deref().or(implied)
            && route.insert("source".to_owned(), json!(source)) != Some(json!(source))
        {
            // These belong to the former source.
            route.remove("filter");
            route.remove("stream");
        }
        for (field, given) in [
            ("filter", &self.filter),
            ("stream", &self.stream),
            ("decode", &self.decode),
            ("condition", &self.condition),
            ("each", &self.each),
            ("select", &self.select),
            ("window", &self.window),
            ("groupBy", &self.group_by),
            ("time", &self.time),
        ] {
            match given.as_deref() {
                None => {}
                Some("") => drop(route.remove(field)),
                Some(text) => drop(route.insert(field.to_owned(), json!(text))),
            }
        }
        if !self.endpoints.is_empty() {
            route.insert("endpointNames".to_owned(), json!(self.endpoints));
        }
        if self.enabled || self.disabled {
            route.insert("isEnabled".to_owned(), json!(self.enabled));
        }
    }
}

async fn test(rest: &mut Rest, args: &TestArgs) -> Result<String, CliError> {
    let mut request =
        json!({ "sinceMs": args.since.as_millis() as u64, "samples": args.samples, "maxRecords": args.max });
    if let Some(file) = &args.file {
        let mut routing = json_input::json(&read_file(file)?)
            .map_err(|error| CliError::Usage(format!("{}: {error}", file.display())))?;
        if let Some(fields) = routing.as_object_mut() {
            fields.remove(VERSION);
        }
        request["routing"] = routing;
    }
    let call = Call::new(Method::POST, &["routing", "test"]).reads().json(&request).hub_waits(TEST_TIME);
    let result = rest.call(call).await?.json()?;
    Ok(if args.json { format!("{result:#}") } else { test_report(&result) })
}

fn test_report(result: &Value) -> String {
    let incomplete =
        if result["isComplete"] == false { ", and stopped at the limit of records or time" } else { "" };
    let mut parts = vec![
        format!("tested {} records{incomplete}", result["records"]),
        table_of(&result["routes"], [("ROUTE", "name"), ("MATCHED", "matched"), ("ERRORS", "errors")]),
        table_of(
            &result["endpoints"],
            [("ENDPOINT", "name"), ("OUTPUTS", "outputs"), ("DEAD LETTERS", "defects")],
        ),
    ];
    for endpoint in items(&result["endpoints"]) {
        for sample in items(&endpoint["samples"]) {
            let defect = if sample["defect"].is_null() {
                String::new()
            } else {
                format!(" (a dead letter: {})", cell(&sample["defect"]))
            };
            parts.push(format!(
                "{} -> {}{defect}\n{}",
                cell(&sample["route"]),
                cell(&endpoint["name"]),
                sample.get("request").unwrap_or(&sample["message"])
            ));
        }
    }
    parts.join("\n\n")
}

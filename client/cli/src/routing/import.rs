//! `fleetline route import`: adds the routing configuration of an Azure IoT Hub to the setting `routing`.
//!
//! `fleetline_routes::import` converts the file. This module merges the result, and creates the named streams that it needs.

use std::path::{Path, PathBuf};

use clap::Args;
use fleetline_expression::document;
use fleetline_routes::import::from_azure;
use fleetline_saved::escape;
use fleetline_settings::definitions::routing::ROUTING;
use http::Method;
use serde_json::Value;

use super::{Edit, read_file};
use crate::confirmation::Confirm;
use crate::rest::{Call, Rest};
use crate::table::items;
use crate::{CliError, preview};

#[derive(Args, Debug)]
pub struct ImportArgs {
    /// An ARM template, or the output of `az iot hub show` or `az iot hub state export`.
    file: PathBuf,
    /// Print the resulting setting without its secrets, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Don't ask before the content of the built-in endpoint changes.
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(rest: &mut Rest, args: &ImportArgs) -> Result<String, CliError> {
    let imported = parse(&args.file, &read_file(&args.file)?)
        .and_then(|file| from_azure(&file))
        .map_err(|error| CliError::Usage(format!("{}: {error}", args.file.display())))?;
    for note in &imported.notes {
        progress!("note: {}", escape::line(note));
    }
    let mut edit = Edit::begin(rest).await?;
    merge(&mut edit, &imported.setting)?;
    let value = edit.validated()?;
    let is_switch = value["builtIn"] == "routed" && edit.stored.value["builtIn"] != "routed";
    if is_switch {
        progress!(
            "warning: Event Hubs and Kafka clients of the built-in endpoint will read the new stream `events`, which gets only \
             routed messages. Their checkpoints don't apply to that stream, so let them finish the current messages first."
        );
    }
    if args.dry_run {
        return Ok(format!("{:#}", ROUTING.without_keys(&value)));
    }
    if is_switch && !args.yes {
        preview::ask()?;
    }
    for stream in &imported.streams {
        let call = |method| Call::new(method, &["hub", "streams", stream]);
        if rest.find(call(Method::GET)).await?.is_none() {
            rest.call(call(Method::PUT)).await?;
            progress!("created the stream {}", escape::line(stream));
        }
    }
    edit.save(rest.confirm(Confirm { yes: args.yes })).await?;
    let endpoints = imported.setting["endpoints"].as_object().map_or(0, serde_json::Map::len);
    Ok(format!("imported routes: {}, endpoints: {endpoints}", items(&imported.setting["routes"]).count()))
}

/// Parses JSON as Azure Resource Manager does: it can have comments, trailing commas, and line breaks in strings.
fn parse(path: &Path, text: &str) -> Result<Value, String> {
    let parsed = document::parse(text).map_err(|error| match path.extension() {
        Some(extension) if extension == "bicep" => {
            "convert a Bicep file to JSON with `az bicep build`".to_owned()
        }
        _ => error.to_string(),
    })?;
    match parsed.repeated_keys.first() {
        Some(key) => Err(format!("line {}: the key {:?} appears twice", key.line, key.name)),
        None => Ok(parsed.value.to_serde()),
    }
}

fn merge(edit: &mut Edit, imported: &Value) -> Result<(), CliError> {
    replace_by("name", &mut edit.routes, &imported["routes"]);
    let mut enrichments: Vec<Value> = items(&edit.value["enrichments"]).cloned().collect();
    replace_by("key", &mut enrichments, &imported["enrichments"]);
    edit.value["enrichments"] = enrichments.into();
    for (name, endpoint) in imported["endpoints"].as_object().into_iter().flatten() {
        edit.put_endpoint(name, endpoint)?;
    }
    for field in ["builtIn", "fallbackRoute"] {
        if let Some(value) = imported.get(field) {
            edit.value[field] = value.clone();
        }
    }
    Ok(())
}

/// Appends the imported items, after removing the items that have the same value in `field`.
fn replace_by(field: &str, list: &mut Vec<Value>, imported: &Value) {
    list.retain(|item| items(imported).all(|new| new[field] != item[field]));
    list.extend(items(imported).cloned());
}

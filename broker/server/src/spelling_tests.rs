//! Flags, node options and the hub file give each spelling in `spellings.json` the same value. `null` marks an invalid spelling.
//!
//! `broker/frontends/http/tests/http/streams.rs` sends the same table to the REST API.

use std::path::Path;
use std::time::Duration;

use clap::CommandFactory;
use fleetline_config::NodeConfig;
use fleetline_hubfile::{Environment, HubFile};
use serde_json::{Value, json};

use crate::Arguments;

fn flag(kind: &str, text: &str) -> Result<Value, String> {
    let ([noun, verb], flag) = match kind {
        "duration" => (["stream", "create"], "retention"),
        "size" => (["stream", "create"], "retention-bytes"),
        _ => (["enroll", "device"], "edge"),
    };
    let argument = format!("--{flag}={text}");
    let all = Arguments::command().try_get_matches_from(["fleetline", noun, verb, "a", argument.as_str()]);
    let all = all.map_err(|error| error.to_string())?;
    let found = all.subcommand_matches(noun).unwrap().subcommand_matches(verb).unwrap();
    Ok(match kind {
        "duration" => json!(found.get_one::<Duration>("retention").unwrap().as_millis() as u64),
        "size" => json!(found.get_one::<u64>("retention_bytes")),
        _ => json!(found.get_one::<bool>("edge")),
    })
}

fn option(kind: &str, text: &str) -> Result<Value, String> {
    let load = |name: &str| {
        NodeConfig::load(None, [(format!("FLEETLINE_{name}"), text.to_owned())])
            .map_err(|errors| errors.0.join("\n"))
    };
    Ok(match kind {
        "duration" => json!(load("DEAD_AFTER")?.dead_after.millis()),
        "size" => json!(load("DISK_RESERVE")?.disk_reserve.0),
        _ => json!(load("KAFKA_SINGLE_ADDRESS")?.kafka_single_address),
    })
}

fn hub_file(kind: &str, text: &str) -> Result<Value, String> {
    let field = match kind {
        "duration" => "retentionMs",
        "size" => "retentionBytes",
        _ => "keepAll",
    };
    let environment = Environment { directory: Path::new("/nonexistent"), variable: &|_: &str| None };
    let file = HubFile::parse(&format!("streams:\n  a:\n    {field}: {text}\n"), &environment);
    match file.errors(&[]).pop() {
        Some(error) => Err(error.text),
        None => Ok(file.sections["streams"]["a"][field].clone()),
    }
}

#[test]
fn flags_options_and_the_hub_file_take_the_same_spellings() {
    let table: Value = serde_json::from_str(include_str!("../../../protocol/values/spellings.json")).unwrap();
    for (kind, rows) in table.as_object().unwrap() {
        for (text, expected) in rows.as_object().unwrap() {
            let results = [
                ("flag", flag(kind, text)),
                ("option", option(kind, text)),
                ("hub file", hub_file(kind, text)),
            ];
            for (place, result) in results {
                match result {
                    Ok(value) => assert_eq!(&value, expected, "{place}: {text}"),
                    Err(error) => assert!(
                        expected.is_null() && error.contains(text.as_str()),
                        "{place}: {text}: {error}"
                    ),
                }
            }
        }
    }
}

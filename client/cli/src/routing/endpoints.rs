//! `fleetline endpoint …`: defines endpoints, shows their health, and replays, pauses, resumes, skips or discards their messages.

use std::path::Path;
use std::time::Duration;

use clap::Subcommand;
use fleetline_values::parse_duration;
use http::Method;
use serde_json::{Value, json};

use super::{Edit, counts, list, read_file, status};
use crate::confirmation::Confirm;
use crate::rest::{Call, Rest};
use crate::table::{cell, facts, items, table, table_of};
use crate::{CliError, json_input};

#[derive(Subcommand, Debug)]
pub enum EndpointCommand {
    /// Lists the endpoints with their health, backlog and dead letters.
    #[command(after_help = "Example:
  fleetline endpoint list")]
    List {
        /// Print the list as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Shows an endpoint's health, its last error, and its backlog in each partition.
    #[command(after_help = "Example:
  fleetline endpoint show db
      `fleetline hub settings show routing endpoints.db` prints its definition.")]
    Show {
        /// The endpoint's name.
        name: String,
        /// Print the status as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Creates an endpoint, or changes the given fields of an endpoint.
    #[command(after_help = "Examples:
  fleetline endpoint set pager '{\"kind\": \"webhook\", \"url\": \"https://pager.example/hook\"}'
  fleetline endpoint set db @db.json
      Use a file for a definition with a password, because other users can see command lines.
  fleetline endpoint set pager '{\"rate\": 10, \"headers\": null}'
      null removes a field.

A changed endpoint keeps its position and the omitted fields. Another kind removes the fields of the old kind.
`fleetline hub settings show routing --form` shows the fields of each kind.")]
    Set {
        /// The endpoint's name.
        name: String,
        /// The definition as a JSON object, or a file that contains it.
        #[arg(value_name = "JSON|@FILE")]
        definition: String,
    },
    /// Deletes an endpoint with its position and its dead letters. No route may use it.
    #[command(after_help = "Example:
  fleetline endpoint delete pager")]
    Delete {
        /// The endpoint's name.
        name: String,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Delivers stored messages again, with the current routes. The destination gets duplicates of messages that it has.
    #[command(after_help = "Examples:
  fleetline endpoint replay db --since 6h
  fleetline endpoint replay db --from 2026-01-31T12:00:00Z

If the endpoint's backlog begins before that time, the replay starts at the backlog.")]
    Replay {
        /// The endpoint's name.
        name: String,
        /// The age of the first message.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration, required_unless_present = "from")]
        since: Option<Duration>,
        /// The time of the first message.
        #[arg(long, value_name = "TIME", conflicts_with = "since")]
        from: Option<String>,
    },
    /// Stops the deliveries to an endpoint, for example for maintenance. Its messages wait until you resume it.
    #[command(after_help = "Example:
  fleetline endpoint pause db
      Messages wait until the partition reaches its retention size.")]
    Pause {
        /// The endpoint's name.
        name: String,
    },
    /// Lets an endpoint deliver again after a pause or a restore, or makes a failing endpoint retry now.
    #[command(after_help = "Example:
  fleetline endpoint resume db
      After a restore, `fleetline cluster resume` resumes all endpoints and everything else that calls out.")]
    Resume {
        /// The endpoint's name.
        name: String,
    },
    /// Makes the oldest undelivered message of each failing partition a dead letter.
    #[command(after_help = "Example:
  fleetline endpoint skip pager
      Use this when one message blocks an ordered webhook.")]
    Skip {
        /// The endpoint's name.
        name: String,
    },
    /// Discards an endpoint's backlog, so that it continues with new messages.
    #[command(after_help = "Example:
  fleetline endpoint discard db
      Dead letters and the messages of waiting senders stay.")]
    Discard {
        /// The endpoint's name.
        name: String,
        #[command(flatten)]
        confirm: Confirm,
    },
}

pub(super) async fn execute(rest: &mut Rest, command: EndpointCommand) -> Result<String, CliError> {
    let post = |name: &str, action: &str| Call::new(Method::POST, &["routing", "endpoints", name, action]);
    match command {
        EndpointCommand::List { json: true } => Ok(format!("{:#}", status(rest).await?["endpoints"])),
        EndpointCommand::List { json: false } => Ok(endpoint_table(&status(rest).await?["endpoints"])),
        EndpointCommand::Show { name, json } => {
            let endpoint = counts(rest, &["routing", "endpoints", &name]).await?;
            Ok(if json { format!("{endpoint:#}") } else { details(&endpoint) })
        }
        EndpointCommand::Set { name, definition } => set(rest, &name, &definition).await,
        EndpointCommand::Delete { name, confirm } => delete(rest.confirm(confirm), &name).await,
        EndpointCommand::Replay { name, since, from } => {
            let start = match since {
                Some(age) => json!({ "sinceMs": age.as_millis() as u64 }),
                None => json!({ "startTime": from }),
            };
            let answer = rest.call(post(&name, "replay").json(&start)).await?.json()?;
            Ok(format!("{name} delivers again from {}", cell(&answer["startTime"])))
        }
        EndpointCommand::Pause { name } => {
            rest.call(Call::new(Method::POST, &["hub", "routing", "endpoints", &name, "pause"])).await?;
            progress!("hint: its messages wait until `fleetline endpoint resume {name}`");
            Ok(format!("paused the endpoint {name}"))
        }
        EndpointCommand::Resume { name } => {
            rest.call(post(&name, "resume")).await?;
            Ok(format!("resumed the endpoint {name}"))
        }
        EndpointCommand::Skip { name } => skip_result(&name, &rest.call(post(&name, "skip")).await?.json()?),
        EndpointCommand::Discard { name, confirm } => {
            let call = Call::new(Method::POST, &["hub", "routing", "endpoints", &name, "discard"]);
            let answer = rest.confirm(confirm).call(call).await?.json()?;
            Ok(format!("{name} continues with the messages from {}", cell(&answer["startTime"])))
        }
    }
}

fn skip_result(name: &str, answer: &Value) -> Result<String, CliError> {
    let (partitions, missing) = (list(&answer["partitions"]), list(&answer["missingNodes"]));
    let skipped = format!("{name} skips one message in each of these partitions: {partitions}");
    let unknown = format!("these nodes did not answer, and may or may not skip a message: {missing}");
    match (partitions.is_empty(), missing.is_empty()) {
        (false, true) => Ok(skipped),
        (true, true) => Err(CliError::Failed(format!("{name} is not failing, so nothing was skipped"))),
        (false, false) => Err(CliError::Unknown(format!("{skipped}; {unknown}"))),
        (true, false) => Err(CliError::Unknown(unknown)),
    }
}

async fn set(rest: &mut Rest, name: &str, definition: &str) -> Result<String, CliError> {
    let (origin, text) = match definition.strip_prefix('@') {
        Some(path) => (path, read_file(Path::new(path))?),
        None => ("the definition", definition.to_owned()),
    };
    let endpoint = json_input::json(&text)
        .map_err(|error| CliError::Usage(format!("{origin}: {error}\nhint: give a JSON object, or @FILE")))?;
    let mut edit = Edit::begin(rest).await?;
    let is_new = edit.value["endpoints"][name].is_null();
    edit.change_endpoint(name, &endpoint)?;
    edit.save(rest).await?;
    if is_new {
        progress!("hint: `fleetline route set NAME --endpoint {name}` sends messages to it");
    }
    Ok(format!("{} the endpoint {name}", if is_new { "created" } else { "changed" }))
}

async fn delete(rest: &mut Rest, name: &str) -> Result<String, CliError> {
    let mut edit = Edit::begin(rest).await?;
    if edit.value["endpoints"].as_object_mut().and_then(|endpoints| endpoints.remove(name)).is_none() {
        return Err(CliError::Failed(format!(
            "there is no endpoint {name}\nhint: see `fleetline endpoint list`"
        )));
    }
    let users = edit.routes.iter().filter(|route| items(&route["endpointNames"]).any(|other| other == name));
    let users: Vec<String> = users.map(|route| cell(&route["name"])).collect();
    if !users.is_empty() {
        return Err(CliError::Failed(format!(
            "{name} is used by these routes: {}\nhint: change or delete them first",
            users.join(", ")
        )));
    }
    edit.save(rest).await?;
    Ok(format!("deleted the endpoint {name}"))
}

/// The health, and why the endpoint waits.
fn state(endpoint: &Value) -> String {
    let reasons = ["paused", "blocked"].into_iter().filter(|reason| endpoint[*reason] == true);
    reasons.fold(cell(&endpoint["health"]), |state, reason| format!("{state}, {reason}"))
}

fn endpoint_table(endpoints: &Value) -> String {
    let row = |endpoint: &Value| {
        let of = |field: &str| cell(&endpoint[field]);
        [
            of("name"),
            of("kind"),
            state(endpoint),
            of("delivered"),
            of("backlog"),
            of("deadLetters"),
            of("lost"),
        ]
    };
    table(
        ["ENDPOINT", "KIND", "HEALTH", "DELIVERED", "BACKLOG", "DEAD LETTERS", "LOST"],
        items(endpoints).map(row),
    )
}

fn limit(endpoint: &Value) -> String {
    let Some(open) = endpoint["requestLimit"].as_u64() else { return String::new() };
    let rate = endpoint["rateLimit"].as_f64().map(|rate| format!(", {rate} per second"));
    format!("{open} open request{}{}", if open == 1 { "" } else { "s" }, rate.unwrap_or_default())
}

fn details(endpoint: &Value) -> String {
    let of = |field: &str| cell(&endpoint[field]);
    let backlog = match endpoint["backlogAgeMs"].as_u64().filter(|_| endpoint["backlog"] != 0) {
        Some(age) => format!("{} records, the oldest from {} s ago", of("backlog"), age / 1000),
        None => of("backlog"),
    };
    let summary = facts([
        ("kind", of("kind")),
        ("health", state(endpoint)),
        ("delivered", of("delivered")),
        ("last delivery", of("lastSuccessTime")),
        ("backlog", backlog),
        ("retrying", of("retrying")),
        ("dead letters", of("deadLetters")),
        ("lost", of("lost")),
        ("failures", of("failures")),
        ("last error", format!("{} {}", of("lastErrorTime"), of("lastError")).trim().to_owned()),
        // Scripts may count lines, so new facts go last.
        ("matched", of("matched")),
        ("unmatched", of("unmatched")),
        ("skipped", of("skipped")),
        ("dropped", of("dropped")),
        ("late", of("late")),
        ("limit", limit(endpoint)),
    ]);
    let columns = [
        ("PARTITION", "partition"),
        ("NODE", "node"),
        ("NEXT OFFSET", "nextOffset"),
        ("BACKLOG", "backlog"),
        ("DEAD LETTERS", "deadLetters"),
        ("ERROR", "error"),
    ];
    format!("{summary}\n\n{}", table_of(&endpoint["partitions"], columns))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_has_a_rate_only_while_the_destination_throttles() {
        assert_eq!(limit(&json!({ "requestLimit": 1, "rateLimit": null })), "1 open request");
        assert_eq!(
            limit(&json!({ "requestLimit": 6, "rateLimit": 0.95 })),
            "6 open requests, 0.95 per second"
        );
    }

    #[test]
    fn later_facts_do_not_move_the_first_lines() {
        let endpoint = json!({
            "kind": "webhook", "health": "healthy", "matched": 5, "delivered": 4, "skipped": 1, "lost": 0, "failures": 0,
        });
        let shown = details(&endpoint);
        let names: Vec<&str> = shown.lines().map_while(|line| line.split_whitespace().next()).collect();
        assert_eq!(names, ["kind", "health", "delivered", "lost", "failures", "matched", "skipped"]);
    }
}

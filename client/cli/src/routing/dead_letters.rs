//! `fleetline dead-letter …`: lists, resends and deletes the messages that an endpoint has refused.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use http::Method;
use serde_json::{Value, json};

use super::list;
use crate::CliError;
use crate::confirmation::Confirm;
use crate::pages::{Continuation, Pages};
use crate::rest::{Call, Rest};
use crate::table::{cell, table};

/// The dead letters of one request.
const PAGE: usize = 100;
/// The shortest pause between two requests for the progress of a resend.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Subcommand, Debug)]
pub enum DeadLetterCommand {
    /// Lists an endpoint's dead letters, and its messages that wait for a retry.
    #[command(after_help = "Examples:
  fleetline dead-letter list db
  fleetline dead-letter list db --json --max 5000 > refused.json")]
    List {
        /// The endpoint's name, or bridge:NAME, or function:APP.FUNCTION.
        endpoint: String,
        /// Stop after this many dead letters.
        #[arg(long, value_name = "N", default_value_t = 100)]
        max: usize,
        /// Print the list as JSON, with the messages.
        #[arg(long)]
        json: bool,
    },
    /// Sends dead letters to their endpoint again. A message that is refused again stays a dead letter.
    ///
    /// If a resend is running already, this command joins it, and sends no message twice.
    #[command(after_help = "Examples:
  fleetline dead-letter resend db 3-1207-0
  fleetline dead-letter resend db --all --wait")]
    Resend {
        #[command(flatten)]
        selection: Selection,
        /// Show the progress until the resend has ended, and fail if a message is refused again or the endpoint is paused.
        #[arg(long)]
        wait: bool,
    },
    /// Deletes dead letters.
    #[command(after_help = "Example:
  fleetline dead-letter delete db 3-1207-0 3-1215-0")]
    Delete {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Args, Debug)]
pub struct Selection {
    /// The endpoint's name, or bridge:NAME, or function:APP.FUNCTION.
    endpoint: String,
    /// The IDs that `fleetline dead-letter list` shows.
    #[arg(value_name = "ID", required_unless_present = "all")]
    ids: Vec<String>,
    /// All dead letters of the endpoint.
    #[arg(long, conflicts_with = "ids")]
    all: bool,
}

pub(super) async fn execute(rest: &mut Rest, command: DeadLetterCommand) -> Result<String, CliError> {
    match command {
        DeadLetterCommand::List { endpoint, max, json } => {
            let letters = read(rest, &endpoint, max).await?;
            Ok(if json { format!("{:#}", Value::from(letters)) } else { letter_table(&letters) })
        }
        DeadLetterCommand::Resend { selection, wait } => {
            let (count, queued) = act(rest, &selection, "resend", "queued for delivery").await?;
            if !wait || count == 0 {
                return Ok(queued);
            }
            follow_resend(rest, &selection.endpoint, queued).await
        }
        DeadLetterCommand::Delete { selection, confirm } => {
            act(rest.confirm(confirm), &selection, "delete", "deleted").await.map(|(_, summary)| summary)
        }
    }
}

async fn read(rest: &mut Rest, endpoint: &str, max: usize) -> Result<Vec<Value>, CliError> {
    let first = Call::new(Method::GET, &["routing", "endpoints", endpoint, "dead-letters"]);
    let continuation = Continuation::Object { rows: "items", next: "next" };
    let mut pages = Pages::new(first, "from", continuation).at_most(max, ("top", PAGE));
    let letters = pages.rows(rest).await?;
    if pages.has_more() {
        progress!("there may be more dead letters: raise --max to see them");
    }
    Ok(letters)
}

fn letter_table(letters: &[Value]) -> String {
    let row = |letter: &Value| {
        ["id", "key", "enqueuedTime", "attempts", "nextAttemptTime", "reason"]
            .map(|field| cell(&letter[field]))
    };
    table(["ID", "SENDER", "ENQUEUED", "ATTEMPTS", "NEXT ATTEMPT", "REASON"], letters.iter().map(row))
}

/// Prints the progress of the latest resend, and returns its result. `queued` describes this command's request.
async fn follow_resend(rest: &mut Rest, endpoint: &str, queued: String) -> Result<String, CliError> {
    let call = Call::new(Method::GET, &["hub", "routing", "endpoints", endpoint, "resend"]);
    let mut shown = String::new();
    loop {
        let started = Instant::now();
        let answer = rest.call(call.clone()).await?.json()?;
        if answer["resend"].is_null() {
            return Ok(format!("{queued}; the hub has recorded no progress, which needs feature level 6"));
        }
        if shown.is_empty() {
            progress!("{queued}");
        }
        let state = match resend_state(&answer, endpoint)? {
            ControlFlow::Break(result) => return Ok(result),
            ControlFlow::Continue(state) => state,
        };
        if state != shown {
            progress!("{state}");
        }
        shown = state;
        // The hub reads all dead letters for each answer.
        tokio::time::sleep(POLL_INTERVAL.max(started.elapsed() * 4)).await;
    }
}

/// Describes the hub's answer about a resend, and tells whether waiting for it goes on.
fn resend_state(answer: &Value, endpoint: &str) -> Result<ControlFlow<String, String>, CliError> {
    let [total, delivered, refused, waiting] =
        ["total", "delivered", "refused", "waiting"].map(|name| answer["resend"][name].as_u64().unwrap_or(0));
    let state = format!("delivered {delivered} of {total}, refused again {refused}");
    match (waiting, refused) {
        (0, 0) => Ok(ControlFlow::Break(state)),
        (0, _) => Err(CliError::Failed(format!(
            "{state}: `fleetline dead-letter list {endpoint}` shows the reasons"
        ))),
        _ if answer["paused"] == true => {
            // Bridges and functions are paused only by a restore.
            let resume = if endpoint.contains(':') {
                "cluster resume".to_owned()
            } else {
                format!("endpoint resume {endpoint}")
            };
            Err(CliError::Failed(format!(
                "{state}, waiting {waiting}: {endpoint} is paused, and the resend continues after `fleetline {resume}`"
            )))
        }
        _ if answer["stopped"] == true => {
            let (app, function) =
                endpoint.trim_start_matches("function:").split_once('.').unwrap_or_default();
            Err(CliError::Failed(format!(
                "{state}, waiting {waiting}: {endpoint} doesn't run, and the resend continues when it does; see `fleetline functions \
                 status {app}`, and run `fleetline functions enable {app} {function}` if it is disabled"
            )))
        }
        _ => Ok(ControlFlow::Continue(format!("{state}, waiting {waiting}"))),
    }
}

/// `action` is the last segment of the path, and `done` describes its effect. Returns the number of messages, and a summary.
async fn act(
    rest: &mut Rest,
    selection: &Selection,
    action: &str,
    done: &str,
) -> Result<(u64, String), CliError> {
    let body = if selection.all { json!({ "all": true }) } else { json!({ "ids": selection.ids }) };
    let call =
        Call::new(Method::POST, &["routing", "endpoints", &selection.endpoint, "dead-letters", action]);
    let answer = rest.call(call.json(&body)).await?.json()?;
    let retrying = answer["retrying"].as_u64().unwrap_or(0);
    let count = answer["count"].as_u64().unwrap_or(0).saturating_sub(retrying);
    let mut summary = format!("dead letters {done}: {count}");
    if let Some(joined) = answer["joined"].as_u64() {
        summary = format!("{summary}, of which {joined} were in the running resend already");
    }
    if retrying > 0 {
        summary = format!("{summary}; other messages that are retried anyway: {retrying}");
    }
    match list(&answer["notFound"]) {
        missing if missing.is_empty() => Ok((count, summary)),
        missing => Err(CliError::Failed(format!("{summary}; not found: {missing}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_a_resend_ends_at_a_paused_endpoint() {
        let state = |waiting: u64, paused: bool| {
            let resend = json!({ "total": 2, "delivered": 2 - waiting, "refused": 0, "waiting": waiting });
            resend_state(&json!({ "resend": resend, "paused": paused }), "db")
        };
        assert!(state(1, false).unwrap().is_continue());
        assert!(state(0, true).unwrap().is_break());
        let error = state(1, true).unwrap_err().to_string();
        assert!(error.contains("db is paused") && error.contains("endpoint resume db"), "{error}");
    }

    #[test]
    fn waiting_for_a_resend_ends_at_a_function_that_does_not_run() {
        let answer = json!({ "resend": { "total": 1, "waiting": 1 }, "stopped": true });
        let error = resend_state(&answer, "function:site.note").unwrap_err().to_string();
        assert!(error.contains("doesn't run") && error.contains("functions enable site note"), "{error}");
    }
}

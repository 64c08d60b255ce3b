//! `fleetline loss …`: lists and acknowledges the records that the hub's own readers have missed.

use clap::{ArgGroup, Args, Subcommand};
use fleetline_client::TimestampMs;
use http::Method;
use serde_json::{Value, json};

use crate::health_output::time;
use crate::hub::HubArgs;
use crate::rest::{Call, Rest};
use crate::table::{cell, items, table};
use crate::{CliError, ContextArgs};

/// The arguments of `fleetline loss`.
#[derive(Args, Debug)]
pub struct LossArgs {
    #[command(flatten)]
    hub: HubArgs,
    #[command(subcommand)]
    command: LossCommand,
}

#[derive(Subcommand, Debug)]
enum LossCommand {
    /// Lists the readers with losses that nobody has acknowledged.
    #[command(after_help = "Example:
  fleetline loss list")]
    List {
        /// Print the hub's JSON response.
        #[arg(long)]
        json: bool,
    },
    /// Acknowledges losses, which ends their health issue. The audit log keeps their counts.
    #[command(after_help = "Example:
  fleetline loss ack endpoint:db")]
    #[command(group = ArgGroup::new("readers").required(true).args(["reader", "all"]))]
    Ack {
        /// The reader, as `fleetline loss list` names it.
        reader: Option<String>,
        /// Acknowledge the losses of all readers.
        #[arg(long)]
        all: bool,
        /// Print the hub's JSON response.
        #[arg(long)]
        json: bool,
    },
}

pub(crate) async fn run(context: &ContextArgs, args: LossArgs) -> Result<(), CliError> {
    match execute(&mut Rest::new(args.hub.find(context)?), args.command).await? {
        Some(text) => say!("{text}"),
        None => progress!("no losses found"),
    }
    Ok(())
}

/// Returns the output, if there is any.
async fn execute(rest: &mut Rest, command: LossCommand) -> Result<Option<String>, CliError> {
    let (call, is_json, is_ack) = match command {
        LossCommand::List { json } => (Call::new(Method::GET, &["hub", "losses"]), json, false),
        LossCommand::Ack { reader, json, .. } => {
            let body = json!({ "reader": reader.as_deref().unwrap_or("*") });
            (Call::new(Method::POST, &["hub", "losses", "ack"]).json(&body), json, true)
        }
    };
    let response = rest.call(call).await?.json()?;
    let losses: Vec<&Value> = items(&response["losses"]).collect();
    Ok(if is_json {
        Some(format!("{response:#}"))
    } else if losses.is_empty() {
        None
    } else if is_ack {
        let line = |loss: &Value| {
            format!("acknowledged that {} has missed {} records", cell(&loss["reader"]), loss["records"])
        };
        Some(losses.into_iter().map(line).collect::<Vec<_>>().join("\n"))
    } else {
        Some(table(["READER", "RECORDS", "FIRST", "LAST", "PARTITIONS"], losses.into_iter().map(row)))
    })
}

fn row(loss: &Value) -> [String; 5] {
    let at = |field: &str| time(loss[field].as_u64().map(TimestampMs));
    let partitions: Vec<String> = items(&loss["partitions"]).map(|share| cell(&share["name"])).collect();
    [cell(&loss["reader"]), cell(&loss["records"]), at("firstMs"), at("lastMs"), partitions.join(", ")]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_hub::{FakeHub, fake_response};
    use crate::parsed_args::parsed;

    const LOSSES: &str = r#"{"losses":[{"reader":"function:app/f","records":24,"firstMs":0,"lastMs":60000,
        "partitions":[{"partition":0,"name":"partition 0","records":20},{"partition":2,"name":"partition 2","records":4}]}]}"#;

    #[tokio::test]
    async fn losses_are_listed_and_acknowledged() {
        let mut hub = FakeHub::start((0..3).map(|_| fake_response(200, LOSSES)).collect()).await;
        let rest = &mut hub.rest();
        let listed = execute(rest, parsed::<LossArgs>(&["list"]).command).await.unwrap().unwrap();
        let row =
            "function:app/f  24       1970-01-01T00:00:00Z  1970-01-01T00:01:00Z  partition 0, partition 2";
        assert_eq!(listed.lines().nth(1), Some(row));
        assert!(hub.asked().await.line.starts_with("GET /hub/losses"));

        for (word, reader) in [("function:app/f", "function:app/f"), ("--all", "*")] {
            let text = execute(rest, parsed::<LossArgs>(&["ack", word]).command).await.unwrap();
            assert_eq!(text.as_deref(), Some("acknowledged that function:app/f has missed 24 records"));
            let asked = hub.asked().await;
            assert!(asked.line.starts_with("POST /hub/losses/ack"));
            assert_eq!(asked.json(), json!({ "reader": reader }));
        }
    }
}

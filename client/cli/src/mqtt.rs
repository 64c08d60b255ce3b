//! `fleetline mqtt …`: the MQTT broker's clients, sessions and messages.
//!
//! `clients` and `import` change clients, through `stored`.

mod clients;
mod import;
mod rules;
mod sessions;
mod stored;
mod try_it;

use std::io::Read;

use clap::{Args, Subcommand};
use fleetline_client::rest::HistoryQuery;
use fleetline_saved::escape;
use http::Method;
use serde_json::Value;

use self::clients::ClientCommand;
use self::import::ImportArgs;
use self::rules::MqttRuleCommand;
use crate::history::{self, HistoryArgs, Subject};
use crate::hub::HubArgs;
use crate::output::{Details, Format};
use crate::pages::{self, Continuation, Pages};
use crate::rest::{Call, Rest};
use crate::{CliError, ContextArgs};

/// Commands for the MQTT broker.
#[derive(Args, Debug)]
pub struct MqttArgs {
    #[command(flatten)]
    hub: HubArgs,
    #[command(subcommand)]
    command: MqttCommand,
}

#[derive(Subcommand, Debug)]
enum MqttCommand {
    /// Creates, changes, shows and deletes clients.
    #[command(subcommand)]
    Client(ClientCommand),
    /// Imports the users and ACLs of Mosquitto or EMQX.
    #[command(after_help = "Examples:
  fleetline mqtt import --passwords /etc/mosquitto/passwd --acl /etc/mosquitto/acl --dry-run
  fleetline mqtt import --emqx users.csv --acl /etc/emqx/acl.conf
Users keep their passwords. The import checks all files first, changes nothing if it finds an error, and lists what it skips
or changes. Without --acl, a new client may publish and subscribe only below clients/NAME, unless it is a superuser.")]
    Import(ImportArgs),
    /// Lists sessions, with their connection state, their backlog and their subscriptions.
    Sessions {
        /// Start at this client ID.
        #[arg(long, value_name = "CLIENT", default_value = "")]
        from: String,
    },
    /// Lists connected clients that can't keep up, the slowest first, with their queued messages, their lag and their dropped
    /// QoS 0 messages.
    Slow,
    /// Lists retained messages.
    #[command(after_help = "Example: fleetline mqtt retained 'site/+/state'")]
    Retained {
        /// The topic filter.
        #[arg(default_value = "#")]
        filter: String,
    },
    /// Prints messages as they are published, each after its topic.
    #[command(after_help = "Example: fleetline mqtt subscribe 'site/+/state' --retained")]
    Subscribe {
        /// The topic filter.
        #[arg(default_value = "#")]
        filter: String,
        /// Print the retained messages first.
        #[arg(long)]
        retained: bool,
        /// Exit after this many messages.
        #[arg(long, value_name = "NUMBER")]
        count: Option<u64>,
    },
    /// Publishes a message without an MQTT client.
    #[command(after_help = "Example: fleetline mqtt publish site/17/mode night --retain")]
    Publish {
        /// The topic.
        topic: String,
        /// The payload. Without it, standard input is read.
        message: Option<String>,
        /// Retain the message for later subscribers. An empty payload deletes the retained message.
        #[arg(long)]
        retain: bool,
    },
    /// Lists sessions, disconnects a client, or deletes its session.
    #[command(subcommand)]
    Session(sessions::SessionCommand),
    /// Lists, sets and removes topic rules, which spread the topics below one prefix over the partitions.
    #[command(subcommand)]
    Rule(MqttRuleCommand),
    /// Lists the stored messages of one topic.
    #[command(after_help = "Examples:
  fleetline mqtt history site/b/meter --since 1h
  fleetline mqtt history site/b/meter --field kw --step 15m --csv

Messages with QoS 0 are usually not stored.")]
    History {
        /// The topic, without wildcards.
        topic: String,
        #[command(flatten)]
        options: HistoryArgs,
    },
}

pub(crate) async fn run(context: &ContextArgs, args: MqttArgs, format: Format) -> Result<(), CliError> {
    let mut rest = Rest::new(args.hub.find(context)?);
    match args.command {
        MqttCommand::Client(command) => clients::run(&mut rest, &args.hub, context, command, format).await,
        MqttCommand::Import(import) => import::run(&mut rest, &import).await,
        MqttCommand::Sessions { from } => sessions::list(&mut rest, &from, Details::Stderr, format).await,
        MqttCommand::Slow => slow(&mut rest, format).await,
        MqttCommand::Retained { filter } => list_retained(&mut rest, &filter, format).await,
        MqttCommand::Subscribe { filter, retained, count } => {
            subscribe(&mut rest, &filter, retained, count, format).await
        }
        MqttCommand::Publish { topic, message, retain } => {
            let payload = match message {
                Some(message) => message.into_bytes(),
                None => {
                    let mut read = Vec::new();
                    let done = std::io::stdin().read_to_end(&mut read);
                    done.map_err(|error| CliError::Failed(format!("standard input: {error}")))?;
                    read
                }
            };
            let call = Call::new(Method::POST, &["hub", "mqtt", "publish"]).query("topic", &topic);
            let call = if retain { call.query("retain", "true") } else { call };
            rest.call(call.bytes(payload.into())).await?;
            Ok(())
        }
        MqttCommand::Session(command) => sessions::run(&mut rest, command, format).await,
        MqttCommand::Rule(command) => rules::run(&mut rest, command, format).await,
        MqttCommand::History { topic, options } => {
            history::run(&rest, HistoryQuery::topic(&topic), Subject::Topic, &options).await
        }
    }
}

/// Prints all retained messages that match a filter, page by page.
async fn list_retained(rest: &mut Rest, filter: &str, format: Format) -> Result<(), CliError> {
    let call = Call::new(Method::GET, &["hub", "mqtt", "retained"]).query("filter", filter);
    let mut pages = Pages::new(call, "continuation", Continuation::LastRow);
    while let Some(page) = pages.next(rest).await? {
        for row in &page.rows {
            let text = |name: &str| escape::line(row[name].as_str().unwrap_or_default());
            if !format.print_json(row) {
                say!("{} {}", text("topic"), text("payload"));
            }
        }
    }
    Ok(())
}

async fn slow(rest: &mut Rest, format: Format) -> Result<(), CliError> {
    let rows = pages::single(rest, Call::new(Method::GET, &["hub", "mqtt", "slow"])).await?;
    if format.print_json(&rows) {
        return Ok(());
    }
    let rows = rows.as_array().map(Vec::as_slice).unwrap_or_default();
    if rows.is_empty() {
        say!("all connected clients keep up");
    }
    for row in rows {
        let [node, waiting, behind, dropped] =
            ["node", "waiting", "behind", "dropped"].map(|name| &row[name]);
        let client = escape::line(row["client"].as_str().unwrap_or_default());
        say!("{client:<24} at node {node}: {waiting} wait, {behind} behind, {dropped} lost");
    }
    Ok(())
}

async fn subscribe(
    rest: &mut Rest,
    filter: &str,
    retained: bool,
    count: Option<u64>,
    format: Format,
) -> Result<(), CliError> {
    let call = Call::new(Method::GET, &["hub", "mqtt", "messages"]).query("filter", filter);
    let call = if retained { call.query("retained", "true") } else { call };
    let mut left = count.unwrap_or(u64::MAX);
    let line = |line: &str| {
        // An empty line is a keep-alive.
        if let Ok(message) = serde_json::from_str::<Value>(line) {
            let text = |name: &str| escape::line(message[name].as_str().unwrap_or_default());
            let payload = if message["payload"].is_string() { text("payload") } else { text("base64") };
            if !format.print_json(&message) {
                say!("{} {payload}", text("topic"));
            }
            left -= 1;
        }
        left > 0
    };
    rest.follow_lines(call, line).await
}

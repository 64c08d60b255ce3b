//! `fleetline stream create`, `list`, `show`, `update` and `delete`, and the flag `--stream` of the commands in `stream`.

use std::time::Duration;

use clap::{Args, Subcommand};
use fleetline_values::{parse_duration, parse_size};
use http::Method;
use http::header::IF_NONE_MATCH;
use serde_json::{Value, json};

use crate::confirmation::Confirm;
use crate::consumer_groups::GroupCommand;
use crate::hub::HubArgs;
use crate::output::Format;
use crate::rest::{Call, Rest};
use crate::stream::{self, StreamCommand};
use crate::table::{cell, facts, items, table, table_of};
use crate::{CliError, ContextArgs, time};

/// The hub waits this long for the leaders of a new stream.
const CREATE_TIME: Duration = Duration::from_secs(10);

/// The arguments of `fleetline stream`.
#[derive(Args, Debug)]
pub struct StreamArgs {
    /// Use this named stream instead of the device stream, for records and consumer groups.
    #[arg(long, global = true, value_name = "NAME")]
    stream: Option<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    #[command(flatten)]
    Records(StreamCommand),
    /// Lists, shows, resets and deletes consumer groups.
    #[command(subcommand)]
    Group(GroupCommand),
    #[command(flatten)]
    Manage(Manage),
}

#[derive(Subcommand, Debug)]
enum Manage {
    /// Creates a named stream.
    #[command(after_help = "Example:
  fleetline stream create alarms --partitions 8 --retention 30d")]
    Create {
        /// The stream's name: letters, digits, dots, hyphens and underscores.
        name: String,
        /// The number of partitions, from 1 to 64. It can't be changed later.
        #[arg(long, value_name = "N", default_value_t = 4)]
        partitions: u32,
        #[command(flatten)]
        retention: Retention,
        #[command(flatten)]
        hub: HubArgs,
    },
    /// Lists the named streams.
    #[command(after_help = "Example:
  fleetline stream list")]
    List {
        /// Print the list as JSON.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        hub: HubArgs,
    },
    /// Shows a named stream's retention, and the leader, offsets and size of each partition.
    #[command(after_help = "Example:
  fleetline stream show alarms")]
    Show {
        /// The stream's name.
        name: String,
        /// Print the stream as JSON.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        hub: HubArgs,
    },
    /// Changes the retention of a named stream. A shorter retention deletes records.
    #[command(after_help = "Example:
  fleetline stream update alarms --retention 90d")]
    Update {
        /// The stream's name.
        name: String,
        #[command(flatten)]
        retention: Retention,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        hub: HubArgs,
    },
    /// Deletes a named stream with its records and consumer groups.
    #[command(after_help = "Example:
  fleetline stream delete alarms")]
    Delete {
        /// The stream's name.
        name: String,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        hub: HubArgs,
    },
}

#[derive(Args, Debug)]
struct Retention {
    /// How long records are kept, such as 12h or 30d. A new stream has the hub's retention by default.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    retention: Option<Duration>,
    /// The size limit of each partition, such as 500MiB or 20GiB. Without it, a stream has the hub's limit. If the
    /// stream has its own time, it then refuses records at that limit instead of deleting them early.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    retention_bytes: Option<u64>,
}

impl Retention {
    /// The fields that were given.
    fn to_json(&self) -> Value {
        let time_ms = self.retention.map(|time| time.as_millis() as u64);
        let fields = [("retentionMs", time_ms), ("retentionBytes", self.retention_bytes)];
        Value::Object(
            fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), json!(value?)))).collect(),
        )
    }
}

impl StreamArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// The cause of the failure, with a hint.
    pub async fn run(self, context: &ContextArgs, format: Format) -> Result<(), CliError> {
        let name = self.stream.as_deref();
        match self.command {
            Command::Records(command) => stream::run(context, name, command, format).await,
            Command::Group(command) => command.run(context, name, format).await,
            Command::Manage(_) if self.stream.is_some() => Err(CliError::Usage(
                "this command has no --stream: give the stream's name as its argument".to_owned(),
            )),
            Command::Manage(command) => {
                let mut rest = Rest::new(command.hub().find(context)?);
                let output = command.execute(&mut rest).await?;
                say!("{output}");
                Ok(())
            }
        }
    }
}

impl Manage {
    fn hub(&self) -> &HubArgs {
        match self {
            Manage::Create { hub, .. }
            | Manage::List { hub, .. }
            | Manage::Show { hub, .. }
            | Manage::Update { hub, .. }
            | Manage::Delete { hub, .. } => hub,
        }
    }

    async fn execute(self, rest: &mut Rest) -> Result<String, CliError> {
        let call = |method: Method, name: &str| Call::new(method, &["hub", "streams", name]);
        match self {
            Manage::Create { name, partitions, retention, .. } => {
                let mut body = retention.to_json();
                body["partitions"] = json!(partitions);
                // Without the condition, the request would replace the retention of an existing stream.
                let create = call(Method::PUT, &name).json(&body).header(IF_NONE_MATCH, "*")?;
                let stream = rest.call(create.hub_waits(CREATE_TIME)).await?.json()?;
                Ok(format!("created the stream {name}, with the retention {}", describe_retention(&stream)))
            }
            Manage::List { json, .. } => {
                let streams = rest.call(Call::new(Method::GET, &["hub", "streams"])).await?.json()?;
                let row = |stream: &Value| {
                    [cell(&stream["name"]), cell(&stream["partitions"]), describe_retention(stream)]
                };
                Ok(if json {
                    format!("{streams:#}")
                } else {
                    table(["STREAM", "PARTITIONS", "RETENTION"], items(&streams).map(row))
                })
            }
            Manage::Show { name, json, .. } => {
                let stream = rest.call(call(Method::GET, &name)).await?.json()?;
                Ok(if json { format!("{stream:#}") } else { details(&stream) })
            }
            Manage::Update { name, retention, confirm, .. } => {
                let body = retention.to_json();
                if body == json!({}) {
                    return Err(CliError::Usage("give --retention or --retention-bytes".to_owned()));
                }
                let stream =
                    rest.confirm(confirm).call(call(Method::PATCH, &name).json(&body)).await?.json()?;
                Ok(format!("{name} now has the retention {}", describe_retention(&stream)))
            }
            Manage::Delete { name, confirm, .. } => {
                rest.confirm(confirm).call(call(Method::DELETE, &name)).await?;
                Ok(format!("deleted the stream {name}"))
            }
        }
    }
}

fn describe_retention(stream: &Value) -> String {
    let size = time::show_bytes(stream["effectiveRetentionBytes"].as_u64().unwrap_or_default());
    let is_compacted = stream["compact"] == true;
    match stream["effectiveRetentionMs"].as_u64().filter(|_| stream["keepAll"] != true) {
        Some(ms) if stream["refusesWhenFull"] == true => {
            let compacted = if is_compacted { "compacted, " } else { "" };
            format!("{compacted}{}, full at {size} per partition", time::show_duration(ms))
        }
        Some(ms) if is_compacted => format!("compacted, {} or {size} per partition", time::show_duration(ms)),
        Some(ms) => format!("{} or {size} per partition", time::show_duration(ms)),
        None if is_compacted => format!("compacted, full at {size} per partition"),
        None if stream["keepAll"] == true => format!("all records, full at {size} per partition"),
        None => format!("{size} per partition"),
    }
}

fn details(stream: &Value) -> String {
    let summary = facts([("stream", cell(&stream["name"])), ("retention", describe_retention(stream))]);
    let columns = [
        ("PARTITION", "index"),
        ("LEADER", "leader"),
        ("FIRST OFFSET", "firstOffset"),
        ("NEXT OFFSET", "nextOffset"),
        ("BYTES", "bytes"),
        ("LAST RECORD", "lastEnqueuedTime"),
        ("ERROR", "error"),
    ];
    format!("{summary}\n\n{}", table_of(&stream["partitionDetails"], columns))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::fake_hub::{FakeHub, fake_response};

    #[derive(Parser)]
    struct Tool {
        #[command(flatten)]
        args: StreamArgs,
    }

    fn parse(line: &str) -> StreamArgs {
        Tool::try_parse_from(std::iter::once("stream").chain(line.split(' '))).unwrap().args
    }

    async fn run(hub: &FakeHub, line: &str) -> Result<String, CliError> {
        let Command::Manage(command) = parse(line).command else { panic!("{line} manages no stream") };
        command.execute(&mut hub.rest()).await
    }

    #[tokio::test]
    async fn creating_and_updating_send_only_the_given_limits() {
        let stream = r#"{"name":"alarms","keepAll":false,"effectiveRetentionMs":172800000,"effectiveRetentionBytes":1048576}"#;
        let responses = vec![fake_response(201, stream), fake_response(200, stream)];
        let mut hub = FakeHub::start(responses).await;
        let created = run(&hub, "create alarms --retention 2d").await.unwrap();
        assert_eq!(created, "created the stream alarms, with the retention 2d or 1MiB per partition");
        let request = hub.asked().await;
        assert_eq!(
            (request.header("if-none-match"), request.json()),
            ("*", json!({ "partitions": 4, "retentionMs": 172_800_000 }))
        );

        assert_eq!(run(&hub, "update alarms").await.unwrap_err().exit_code(), 2);
        run(&hub, "update alarms --retention-bytes 1MiB").await.unwrap();
        let request = hub.asked().await;
        assert_eq!(request.line, "PATCH /hub/streams/alarms?api-version=2021-04-12");
        assert_eq!(request.json(), json!({ "retentionBytes": 1 << 20 }));
    }

    #[test]
    fn commands_on_records_take_a_stream() {
        for command in ["produce", "consume", "tail", "groups"] {
            let args = parse(&format!("{command} --stream alarms"));
            assert!(matches!(args.command, Command::Records(_)), "{command}");
            assert_eq!(args.stream.as_deref(), Some("alarms"));
        }
    }
}

//! `fleetline stream group …` and `fleetline stream groups`: consumer groups and their lag.

use clap::{Args, Subcommand};
use fleetline_client::model::ReadFrom;
use fleetline_client::{Client, ClientError, HubError, RecordCounter};
use fleetline_saved::escape;
use http::Method;
use serde_json::{Value, json};

use crate::hub::HubArgs;
use crate::output::{Details, Format};
use crate::rest::{Call, Rest};
use crate::table::{cell, cell_or_dash, items, table_of};
use crate::time::read_from;
use crate::{CliError, ContextArgs, kafka_groups, preview};

/// The commands of `fleetline stream group`.
#[derive(Subcommand, Debug)]
pub(crate) enum GroupCommand {
    /// Lists the consumer groups.
    List,
    /// Shows a consumer group's members, checkpoints and lag.
    Show {
        /// The consumer group.
        group: String,
    },
    /// Moves the checkpoints of a consumer group. Stop its members first.
    #[command(after_help = "Example:
  fleetline stream group reset billing --to time:-2h --stream alarms")]
    Reset(ResetArgs),
    /// Deletes consumer groups with their checkpoints. Stop their members first.
    #[command(after_help = "Example:
  fleetline stream group delete pod-1 pod-2 --stream alarms")]
    Delete(DeleteArgs),
}

/// The arguments of `stream group reset`.
#[derive(Args, Debug)]
pub(crate) struct ResetArgs {
    /// The consumer group.
    group: String,
    /// Where the group continues: earliest, latest, offset:N, time:RFC3339 or time:-10m.
    #[arg(long, value_name = "POSITION", value_parser = read_from)]
    to: ReadFrom,
    /// Only this partition. A reset to an offset needs it.
    #[arg(long)]
    partition: Option<u32>,
    /// Don't ask.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    hub: HubArgs,
}

/// The arguments of `stream group delete`.
#[derive(Args, Debug)]
pub(crate) struct DeleteArgs {
    /// The consumer groups.
    #[arg(required = true, value_name = "GROUP")]
    groups: Vec<String>,
    /// Don't ask.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    hub: HubArgs,
}

/// A request for a named stream, or for the device stream.
fn on_stream(call: Call, stream: Option<&str>) -> Call {
    match stream {
        Some(name) => call.query("stream", name),
        None => call,
    }
}

impl GroupCommand {
    pub(crate) async fn run(
        self,
        context: &ContextArgs,
        stream: Option<&str>,
        format: Format,
    ) -> Result<(), CliError> {
        let group = match self {
            GroupCommand::List => None,
            GroupCommand::Show { group } => Some(group),
            GroupCommand::Reset(args) => return args.run(context, stream, format).await,
            GroupCommand::Delete(args) => return args.run(context, stream).await,
        };
        let client = crate::stream::connect(context, stream).await?;
        groups(context, &client, stream, group, Details::Stdout, format).await
    }
}

impl ResetArgs {
    async fn run(self, context: &ContextArgs, stream: Option<&str>, format: Format) -> Result<(), CliError> {
        let ResetArgs { group, to, partition, yes, hub } = self;
        let mut rest = Rest::new(hub.find(context)?);
        confirm(yes, &format!("The group {group} will skip or repeat records."))?;
        let call = Call::new(Method::PATCH, &["hub", "consumer-groups", &group, "offsets"]);
        say!("{}", move_checkpoints(&mut rest, on_stream(call, stream), to, partition, format).await?);
        Ok(())
    }
}

impl DeleteArgs {
    async fn run(self, context: &ContextArgs, stream: Option<&str>) -> Result<(), CliError> {
        let DeleteArgs { groups, yes, hub } = self;
        let mut rest = Rest::new(hub.find(context)?);
        confirm(yes, &format!("The checkpoints of these groups will be deleted: {}", groups.join(", ")))?;
        // A group that is in use doesn't keep the others from being deleted.
        let mut result = Ok(());
        for group in groups {
            let call = Call::new(Method::DELETE, &["hub", "consumer-groups", &group]);
            match rest.call(on_stream(call, stream)).await {
                Ok(_) => say!("deleted the consumer group {}", escape::line(&group)),
                Err(error) if result.is_ok() => result = Err(error),
                Err(error) => progress!("error: {}", escape::line(&error.to_string())),
            }
        }
        result
    }
}

/// Sends a request that moves checkpoints, and returns the new checkpoints as a table or as JSON.
pub(crate) async fn move_checkpoints(
    rest: &mut Rest,
    call: Call,
    to: ReadFrom,
    partition: Option<u32>,
    format: Format,
) -> Result<String, CliError> {
    let to = match to {
        ReadFrom::Earliest => json!("earliest"),
        ReadFrom::Latest => json!("latest"),
        ReadFrom::Offset(offset) => json!({ "offset": offset.0 }),
        ReadFrom::Time(time) => json!({ "time": time.0 }),
    };
    let moved = rest.call(call.json(&json!({ "to": to, "partition": partition }))).await?.json()?;
    let table = table_of(&moved["partitions"], [("PARTITION", "partition"), ("CHECKPOINT", "next")]);
    Ok(format.text_or_json(&table, &moved))
}

fn confirm(yes: bool, effect: &str) -> Result<(), CliError> {
    if yes {
        return Ok(());
    }
    progress!("{}", escape::line(effect));
    preview::ask()
}

/// Lists all consumer groups, or describes a group. The groups of Kafka clients are `details`, unless only they match `group`.
pub(crate) async fn groups(
    context: &ContextArgs,
    client: &Client,
    stream: Option<&str>,
    group: Option<String>,
    details: Details,
    format: Format,
) -> Result<(), CliError> {
    let kafka = kafka_groups::read(context, stream, group.as_deref()).await;
    let admin = client.admin();
    let Some(group) = group else {
        let names = admin.groups().await?;
        if format.print_json(&json!({ "groups": names, "kafkaGroups": kafka })) {
            return Ok(());
        }
        if names.is_empty() && kafka.is_empty() {
            progress!(
                "no consumer group has read yet; `fleetline stream consume --group NAME` creates a group"
            );
        }
        names.iter().for_each(|name| say!("{}", escape::line(name)));
        kafka.iter().for_each(|group| details.print(&kafka_groups::summary(group)));
        return Ok(());
    };
    let is_kafka_only = !kafka.is_empty() && !admin.groups().await?.contains(&group);
    let mut shown = if is_kafka_only { json!({ "group": group }) } else { describe(client, &group).await? };
    shown["kafkaGroups"] = json!(kafka);
    if !format.print_json(&shown) {
        let details = if is_kafka_only { Details::Stdout } else { details };
        kafka.iter().for_each(|group| kafka_groups::show(group, details));
        if !is_kafka_only {
            print_group(&group, &shown);
        }
    }
    Ok(())
}

/// A group with its members, and its checkpoint and lag in each partition.
async fn describe(client: &Client, group: &str) -> Result<Value, CliError> {
    let admin = client.admin();
    let (mut generation, mut members, mut partitions) = (None, Vec::new(), Vec::new());
    match admin.group(group).await {
        Ok(description) => {
            generation = Some(description.generation);
            for (member, name, owned) in &description.members {
                let owned: Vec<_> = owned.iter().map(|id| id.index()).collect();
                members.push(json!({ "id": member.0, "name": name, "partitions": owned }));
            }
        }
        // Routes have checkpoints without members, and a coordinator can forget an empty group.
        Err(ClientError::Hub(HubError::NotFound(_)))
            if admin.groups().await?.iter().any(|name| name == group) => {}
        Err(error) => return Err(error.into()),
    }
    for partition in client.partitions() {
        let kept = admin.checkpoint(partition, group).await?;
        let first_unread = match kept.next {
            Some(next) => next,
            None => admin.resolve(partition, ReadFrom::Earliest).await?,
        };
        let lag = RecordCounter::new(&admin).count(partition, first_unread..kept.high_watermark).await?;
        let next = kept.next.map(|next| next.0);
        partitions.push(json!({
            "partition": partition.index(), "epoch": kept.epoch, "next": next, "end": kept.high_watermark.0, "lag": lag,
        }));
    }
    Ok(json!({ "group": group, "generation": generation, "members": members, "partitions": partitions }))
}

fn print_group(group: &str, shown: &Value) {
    match &shown["generation"] {
        Value::Null => say!("consumer group {group}"),
        generation => say!("consumer group {group}, generation {generation}"),
    }
    for member in items(&shown["members"]) {
        let owned: Vec<String> = items(&member["partitions"]).map(cell).collect();
        say!("  member {} ({}): partitions {}", member["id"], cell(&member["name"]), owned.join(","));
    }
    say!("{:>9} {:>7} {:>12} {:>12} {:>10}", "partition", "epoch", "checkpoint", "end", "lag");
    for row in items(&shown["partitions"]) {
        let [partition, epoch, next, end, lag] =
            ["partition", "epoch", "next", "end", "lag"].map(|name| cell_or_dash(&row[name]));
        say!("{partition:>9} {epoch:>7} {next:>12} {end:>12} {lag:>10}");
    }
}

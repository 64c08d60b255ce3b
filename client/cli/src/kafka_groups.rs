//! The groups of Kafka clients in `fleetline stream groups`. Only the REST API has them.

use fleetline_saved::escape;
use http::Method;
use serde_json::Value;

use crate::ContextArgs;
use crate::hub::HubArgs;
use crate::output::Details;
use crate::rest::{Call, Rest};
use crate::table::{cell, cell_or_dash, items, table_of};

/// The Kafka groups, or one group. With `stream`, only groups with offsets in that stream.
///
/// The other groups can be shown without these, so a failure is only printed.
pub(crate) async fn read(context: &ContextArgs, stream: Option<&str>, group: Option<&str>) -> Vec<Value> {
    let Some(hub) = HubArgs::of_context(context) else { return Vec::new() };
    let mut call = Call::new(Method::GET, &["hub", "kafka-groups"]);
    for (name, value) in [("stream", stream), ("group", group)] {
        if let Some(value) = value {
            call = call.query(name, value);
        }
    }
    match Rest::new(hub).call(call).await.and_then(|reply| reply.json()) {
        Ok(answer) => {
            if answer["more"] == true {
                progress!("only the most recently used Kafka groups are listed");
            }
            items(&answer["groups"]).cloned().collect()
        }
        Err(error) => {
            progress!("Kafka groups are left out: {}", escape::line(&error.to_string()));
            Vec::new()
        }
    }
}

/// A group's line in a list.
pub(crate) fn summary(group: &Value) -> String {
    format!(
        "{} (Kafka, {}, lag {})",
        cell(&group["group"]),
        cell(&group["state"]),
        cell_or_dash(&group["lag"])
    )
}

/// Prints a group with its members and offsets.
pub(crate) fn show(group: &Value, details: Details) {
    details.print(&format!("consumer group {}", summary(group)));
    for member in items(&group["members"]) {
        details.print(&format!("  member {} at {}", cell(&member["name"]), cell(&member["host"])));
    }
    let columns =
        [("TOPIC", "topic"), ("PARTITION", "partition"), ("OFFSET", "next"), ("END", "end"), ("LAG", "lag")];
    details.print(&table_of(&group["partitions"], columns));
}

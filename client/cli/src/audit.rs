//! `fleetline audit`: shows the audit logs of all nodes.

use std::collections::HashSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use fleetline_client::TimestampMs;
use fleetline_saved::escape;
use fleetline_values::parse_duration;
use serde_json::{Map, Value};

use crate::{CliError, ContextArgs};

/// The arguments of `fleetline audit`.
///
/// Example: `fleetline audit --since 1h`. Each node logs the requests that it received, and the command merges the logs.
/// For a lost or removed node, it shows the replicated entries.
#[derive(Args, Debug)]
pub struct AuditArgs {
    /// Show entries from this period, for example 1h.
    #[arg(long, default_value = "1h", value_parser = parse_duration, value_name = "TIME")]
    pub since: Duration,
    /// Show at most this many of each node's newest entries.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=5000))]
    pub lines: u32,
    /// Print one JSON object per line.
    #[arg(long)]
    pub json: bool,
}

pub(crate) async fn run(context: &ContextArgs, args: &AuditArgs) -> Result<(), CliError> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let since = TimestampMs(now.saturating_sub(args.since).as_millis() as u64);
    let responses = context.connect().await?.admin().audit(since, args.lines).await?;
    let reports =
        responses.into_iter().map(|(node, text)| (node.node.0, text.map_err(|error| error.to_string())));
    let (lines, gaps) = merge(reports);
    for line in &lines {
        if args.json { say!("{line}") } else { say!("{}", show(line)) }
    }
    // Fail if a node's log is missing, because it may hold the relevant entries.
    if gaps.is_empty() { Ok(()) } else { Err(CliError::Failed(gaps.join("\n"))) }
}

/// Joins the reports of the nodes. Returns the entries in time order, and a message for each part that is missing.
fn merge(reports: impl IntoIterator<Item = (u64, Result<String, String>)>) -> (Vec<Value>, Vec<String>) {
    let mut own = Vec::new();
    let mut replicated = Vec::new();
    let mut gaps = Vec::new();
    for (node, report) in reports {
        let parse = |text: String| serde_json::from_str(&text).map_err(|error| error.to_string());
        let entries: Vec<Map<String, Value>> = report.and_then(parse).unwrap_or_else(|error| {
            gaps.push(format!(
                "node {node} didn't answer, so at most its replicated entries are shown: {error}"
            ));
            Vec::new()
        });
        for mut entry in entries {
            if let Some(error) = entry.get("incomplete").and_then(Value::as_str) {
                gaps.push(format!("the replicated entries of lost and former nodes can't be read: {error}"));
            } else if let Some(origin) = entry.remove("node") {
                replicated.push((origin, Value::Object(entry)));
            } else {
                own.push((Value::from(node), Value::Object(entry)));
            }
        }
    }
    // A node that another node can't reach may have answered this command.
    let known: HashSet<String> = own.iter().map(|(_, entry)| entry.to_string()).collect();
    replicated.retain(|(_, entry)| !known.contains(&entry.to_string()));
    let mut entries = Vec::new();
    for (node, mut entry) in own.into_iter().chain(replicated) {
        entry["node"] = node;
        entries.push(entry);
    }
    entries.sort_by_cached_key(|entry| entry["time"].as_str().unwrap_or_default().to_owned());
    (entries, gaps)
}

fn show(line: &Value) -> String {
    // Callers choose some of these values.
    let text = |name: &str| escape::line(line[name].as_str().unwrap_or_default());
    let time = text("time");
    let time = time.split('.').next().unwrap_or_default().to_owned();
    let node = &line["node"];
    let outcome = text("outcome");
    let caller = text("caller");
    let address = text("address");
    let action = text("action");
    let object = text("object");
    format!("{time}  node {node}  {outcome:<7}  {action} {object}  by {caller} from {address}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicated_entries_keep_their_node_and_appear_once() {
        let first =
            r#"[{"time":"3"},{"time":"2","node":2},{"time":"1","node":3},{"incomplete":"no leader"}]"#;
        let second = r#"[{"time":"2"}]"#;
        let (entries, gaps) = merge([(1, Ok(first.into())), (2, Ok(second.into())), (3, Err("down".into()))]);
        assert_eq!(
            entries.iter().map(|entry| entry["node"].as_u64().unwrap()).collect::<Vec<_>>(),
            [3, 2, 1]
        );
        assert!(gaps[0].ends_with("no leader") && gaps[1].starts_with("node 3 didn't answer"), "{gaps:?}");
    }

    /// A line tells who, from where, what and the outcome; what a caller made up can't steer the terminal.
    #[test]
    fn a_line() {
        let text = r#"[{"time":"2026-12-21T17:05:09.1230000Z","caller":"policy \u001b[2J","address":"10.1.2.3",
                        "action":"delete device","object":"d","outcome":"refused","request":"r"}]"#;
        let shown = show(&merge([(2, Ok(text.to_owned()))]).0[0]);
        let expected =
            "2026-12-21T17:05:09  node 2  refused  delete device d  by policy \\u001b[2J from 10.1.2.3";
        assert_eq!(shown, expected);
    }
}

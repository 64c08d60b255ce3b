//! The audit log in the native protocol.
//!
//! A current client asks one node for each page. A client of release 0.4.0 asks every node, and joins the reports. There, each node reports its own lines, and only the live node with the lowest
//! ID adds the replicated lines of lost and former nodes. Those lines have the field `node`.

use std::collections::HashSet;

use fleetline_access::route::Query;
use fleetline_http_frontend::search_audit_log;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::HubError;
use fleetline_native::limits::HEAD_BYTES_MAX;
use fleetline_runtime::audit::absent_lines;
use fleetline_types::utc::format_time;
use serde_json::{Map, Value, json};

/// The most lines of one log in a report.
const LINES_MAX: usize = 5000;
/// Replicated lines are added until the lines of a report have this size, so that it fits into a frame.
const BYTES_MAX: usize = 3 << 20;

/// A page of the search that a query string of `GET /hub/audit` describes.
pub(super) async fn search(cluster: &dyn Cluster, query: &str) -> Result<String, HubError> {
    // The page must fit into the head of a frame.
    let page = search_audit_log(cluster, &Query::parse(query), HEAD_BYTES_MAX * 3 / 4).await?;
    Ok(page.to_string())
}

/// This node's report: a list of entries.
pub(super) async fn report(cluster: &dyn Cluster, since_ms: u64, lines_max: u32) -> Result<Value, HubError> {
    let limit = usize::try_from(lines_max).unwrap_or(usize::MAX).min(LINES_MAX);
    let devices = cluster.devices();
    let own = devices.audit().read(since_ms, limit).await;
    let own = own.map_err(|error| HubError::Internal(error.to_string()))?;
    // A crash can leave a partial line.
    let parse = |line: &String| serde_json::from_str::<Map<String, Value>>(line).ok();
    let mut entries: Vec<Value> = own.iter().filter_map(parse).map(Value::Object).collect();
    let alive = cluster.alive();
    if alive.first() != Some(&cluster.node()) {
        return Ok(entries.into());
    }
    match absent_lines(cluster, alive, since_ms, limit).await {
        Ok(mut copies) => {
            let known: HashSet<&String> = own.iter().collect();
            copies.retain(|(_, line)| !known.contains(line));
            // Each line starts with its time.
            copies.sort_by(|(_, one), (_, other)| other.cmp(one));
            let mut bytes: usize = own.iter().map(String::len).sum();
            for (node, line) in copies {
                bytes += line.len();
                if bytes > BYTES_MAX {
                    break;
                }
                entries.extend(parse(&line).map(|mut entry| {
                    entry.insert("node".to_owned(), node.0.into());
                    Value::Object(entry)
                }));
            }
        }
        // The own lines are still of use. A client that doesn't know `incomplete` shows this like any other entry.
        Err(error) => entries.push(json!({
            "time": format_time(devices.now_ms()),
            "caller": format!("node {}", cluster.node().0),
            "address": "",
            "action": "read replicated audit log",
            "object": "",
            "outcome": "failed",
            "request": "",
            "incomplete": error.to_string(),
        })),
    }
    Ok(entries.into())
}

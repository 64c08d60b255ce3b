//! Searches the audit logs of all nodes, and the replicated logs of the nodes that don't answer. The REST route and the native
//! protocol share it.

use std::sync::Arc;
use std::time::Duration;

use fleetline_access::audit::{Found, Matches, Position, Search};
use fleetline_access::route::Query;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::HubError;
use fleetline_runtime::audit::search_copies;
use fleetline_runtime::codec::Codec;
use fleetline_runtime::rpc::{Method, ServiceId};
use fleetline_types::NodeId;
use futures::future::join_all;
use serde_json::{Map, Value, json};

/// How long a node may take to answer. It may have to read all of its files.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// The entries of a page.
const ENTRIES_MAX: usize = 1000;
/// Bytes of the lines that one node returns.
const NODE_BYTES_MAX: usize = 1 << 20;

pub(crate) const SEARCH: Method<Search, Found> =
    Method::new(ServiceId::NODE_QUERIES, 2, Codec::json(), Codec::json());

/// Searches this node's log.
pub(crate) async fn search_own(cluster: Arc<dyn Cluster>, search: Search) -> Result<Found, String> {
    let search = Search { limit: search.limit.min(ENTRIES_MAX), ..search };
    cluster.devices().audit().search(search, NODE_BYTES_MAX).await.map_err(|error| error.to_string())
}

/// Answers the parameters of `GET /hub/audit` with a page whose lines have at most about `bytes_max` bytes.
///
/// `entries` are the newest matches, oldest first, and `next` continues with older entries. `missing` has the nodes that didn't
/// answer. Their replicated entries and those of former nodes are included, unless `replicaError` says why not.
///
/// # Errors
/// [`HubError::Invalid`] for an invalid parameter.
pub async fn search_audit_log(
    cluster: &dyn Cluster,
    query: &Query,
    bytes_max: usize,
) -> Result<Value, HubError> {
    let (search, skipped) = parse(query).map_err(HubError::Invalid)?;
    let nodes: Vec<NodeId> = cluster.hub().metadata().nodes.iter().map(|node| node.node).collect();
    let (mut present, asked): (Vec<NodeId>, Vec<NodeId>) =
        nodes.iter().partition(|node| skipped.contains(node));
    let answers = join_all(asked.iter().map(|node| SEARCH.call(cluster, *node, &search, NODE_TIMEOUT))).await;
    let mut matches = Matches::new(search.clone(), bytes_max);
    let mut missing = Vec::new();
    for (node, answer) in asked.into_iter().zip(answers) {
        match answer {
            Ok(page) => {
                present.push(node);
                matches.add_page(node, page);
            }
            Err(_) => missing.push(node.0),
        }
    }
    let mut response = json!({ "missing": missing });
    match search_copies(cluster, present, &search).await {
        Ok(copies) => {
            let wanted = copies.into_iter().filter(|(node, _)| !skipped.contains(node));
            wanted.for_each(|(node, page)| matches.add_copy(node, page));
        }
        Err(error) => response["replicaError"] = error.to_string().into(),
    }
    let Found { lines, next } = matches.finish_with_origins();
    let entry = |(node, line): (NodeId, String)| {
        let mut entry = serde_json::from_str::<Map<String, Value>>(&line).ok()?;
        entry.insert("node".to_owned(), node.0.into());
        Some(Value::Object(entry))
    };
    response["entries"] = lines.into_iter().filter_map(entry).collect();
    if let Some(next) = next {
        response["next"] = json!(next);
    }
    Ok(response)
}

/// The search, and the nodes whose entries aren't wanted.
fn parse(query: &Query) -> Result<(Search, Vec<NodeId>), String> {
    let text = |name: &str| query.form(name).unwrap_or_default().trim().to_owned();
    let time = |name: &str| {
        let Some(text) = query.get(name).filter(|text| !text.is_empty()) else { return Ok(None) };
        let time_ms = fleetline_values::parse_time(text).ok().or_else(|| text.trim().parse().ok());
        let invalid = || {
            format!(
                "the parameter {name} must be milliseconds since 1970, or a time such as 2027-01-11T09:00:00Z"
            )
        };
        time_ms.map(Some).ok_or_else(invalid)
    };
    let before = Some(text("before")).filter(|text| !text.is_empty());
    let invalid_position = || "the parameter before must be the `next` of an earlier page".to_owned();
    let outcome = text("outcome");
    let outcomes = ["done", "refused", "failed", "unknown", "begun"];
    if !outcome.is_empty()
        && !outcome.ends_with('*')
        && !outcomes.iter().any(|one| one.eq_ignore_ascii_case(&outcome))
    {
        return Err(format!("the parameter outcome must be one of {}", outcomes.join(", ")));
    }
    let search = Search {
        since_ms: time("since")?.unwrap_or(0),
        until_ms: time("until")?,
        before: before.map(|text| Position::parse(&text).ok_or_else(invalid_position)).transpose()?,
        caller: text("caller"),
        action: text("action"),
        object: text("object"),
        outcome,
        limit: query
            .number("limit")
            .map_err(|error| error.to_string())?
            .unwrap_or(ENTRIES_MAX)
            .min(ENTRIES_MAX),
    };
    let node = |id: &str| {
        id.trim().parse().map(NodeId).map_err(|_| "the parameter skipNodes must list node IDs".to_owned())
    };
    let skipped =
        text("skipNodes").split(',').filter(|id| !id.is_empty()).map(node).collect::<Result<_, _>>()?;
    Ok((search, skipped))
}

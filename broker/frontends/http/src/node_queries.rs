//! REST requests about the whole cluster: the hub's ID, and answers that are collected from every node.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_access::Action;
use fleetline_access::audit::Kind;
use fleetline_access::route::Route;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestRequest, RestResult, json_response};
use fleetline_hub::stream::{Reply, Report, Request};
use fleetline_runtime::audit::absent_lines;
use fleetline_runtime::codec::Codec;
use fleetline_runtime::rpc::{Method, Router, ServiceId};
use fleetline_runtime::service::Service;
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

/// How long a node may take to answer.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// Audit entries in a response.
const ENTRIES_MAX: usize = 1000;
/// Bytes of the audit lines that one node returns. Older lines are left out.
const NODE_BYTES_MAX: usize = 1 << 20;

const READ_AUDIT_LOG: Method<AuditQuery, Vec<String>> =
    Method::new(ServiceId::NODE_QUERIES, 1, Codec::json(), Codec::json());

#[derive(Serialize, Deserialize)]
struct AuditQuery {
    since_ms: u64,
    limit: usize,
}

/// The service that answers these requests, for HTTP clients and for other nodes.
pub struct NodeQueries {
    cluster: Arc<dyn Cluster>,
}

impl NodeQueries {
    /// The service of a node. It answers other nodes from now on.
    pub fn new(cluster: Arc<dyn Cluster>) -> Arc<NodeQueries> {
        let service = Arc::new(NodeQueries { cluster });
        Router::new(ServiceId::NODE_QUERIES, Arc::downgrade(&service))
            .on(READ_AUDIT_LOG, |service, _, query| service.local_audit_lines(query))
            .serve(&*service.cluster);
        service
    }

    /// The values that the native protocol reports too, so that the CLI can compare an HTTPS address with a context. `origin`
    /// is null while the node doesn't know it.
    async fn hub_id(self: Arc<Self>) -> RestResult {
        let hub = self.cluster.hub();
        let origin: Value = match hub.call(Request::Report(Report::Origin)).await {
            Ok(Reply::Report(text)) => serde_json::from_str(&text).unwrap_or_default(),
            _ => Value::Null,
        };
        let metadata = hub.metadata();
        let id = json!({ "cluster": metadata.cluster, "era": metadata.era, "origin": origin });
        Ok(json_response(StatusCode::OK, &id))
    }

    async fn local_audit_lines(self: Arc<Self>, query: AuditQuery) -> Result<Vec<String>, String> {
        let log = self.cluster.devices().audit();
        let mut lines = log
            .read(query.since_ms, query.limit.min(ENTRIES_MAX))
            .await
            .map_err(|error| error.to_string())?;
        let mut bytes = 0;
        let first_too_many = lines.iter().rposition(|line| {
            bytes += line.len();
            bytes > NODE_BYTES_MAX
        });
        Ok(lines.split_off(first_too_many.map_or(0, |at| at + 1)))
    }

    /// Answers with the newest `limit` `entries` since `since` (milliseconds since 1970), oldest first. `missing` has the nodes
    /// that didn't answer. Their replicated entries and those of former nodes are included, unless `replicaError` says why not.
    async fn audit_log(self: Arc<Self>, request: RestRequest) -> RestResult {
        let limit = request.query.number::<usize>("limit")?.unwrap_or(ENTRIES_MAX).min(ENTRIES_MAX);
        let query = AuditQuery { since_ms: request.query.number("since")?.unwrap_or(0), limit };
        let nodes = self.cluster.hub().metadata().nodes.iter().map(|node| node.node).collect();
        let mut lines = Vec::new();
        let mut present = Vec::new();
        let mut missing = Vec::new();
        for (node, answer) in READ_AUDIT_LOG.call_each(&*self.cluster, nodes, &query, NODE_TIMEOUT).await {
            match answer {
                Ok(own) => {
                    present.push(node);
                    lines.extend(own.into_iter().map(|line| (node, line)));
                }
                Err(_) => missing.push(node.0),
            }
        }
        let mut response = json!({ "missing": missing });
        match absent_lines(&*self.cluster, present, query.since_ms, limit).await {
            Ok(mut copies) => {
                let known: HashSet<&String> = lines.iter().map(|(_, line)| line).collect();
                copies.retain(|(_, line)| !known.contains(line));
                lines.extend(copies);
            }
            Err(error) => response["replicaError"] = error.to_string().into(),
        }
        let mut entries = Vec::new();
        for (node, line) in lines {
            // A crash can leave a partial line.
            if let Ok(mut entry) = serde_json::from_str::<Map<String, Value>>(&line) {
                entry.insert("node".to_owned(), node.0.into());
                entries.push(Value::Object(entry));
            }
        }
        entries.sort_by(|one, other| one["time"].as_str().cmp(&other["time"].as_str()));
        response["entries"] = entries.split_off(entries.len().saturating_sub(limit)).into();
        Ok(json_response(StatusCode::OK, &response))
    }
}

impl RestApi for NodeQueries {
    const KIND: &'static str = "hub";
    const PREFIX: &'static str = "/hub/";
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(
            Route::new("GET /hub/audit", Action::ReadAuditLog, "Read the audit log of all nodes")
                .audited(Kind::Hub, "read audit log"),
            |service, request| Box::pin(NodeQueries::audit_log(service, request)),
        ),
        Endpoint(Route::public("GET /hub/id", "Get the hub's ID, for the CLI"), |service, _| {
            Box::pin(service.hub_id())
        }),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.cluster.devices()
    }
}

impl Service for NodeQueries {
    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }
}

//! The calls between the consoles of all nodes: the last positions of devices, and each node's report.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_console::{Console, OtherFeeds};
use fleetline_hub::cluster::Cluster;
use fleetline_runtime::Codec;
use fleetline_runtime::rpc::{Method, Router, ServiceId};
use serde_json::Value;

/// The last positions of devices. The request is the text [`POSITIONS_REQUEST`].
const POSITIONS: Method<String, Value> = Method::unnumbered(ServiceId::CONSOLE, Codec::TEXT, Codec::json());
const POSITIONS_REQUEST: &str = "positions";
/// The node's report.
const NODE_REPORT: Method<(), Value> = Method::new(ServiceId::CONSOLE, 1, Codec::EMPTY, Codec::json());
/// How long a page waits for the slowest node.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Answers the consoles of other nodes from now on.
pub(super) fn serve(cluster: &dyn Cluster, console: &Arc<Console>) {
    Router::new(ServiceId::CONSOLE, Arc::downgrade(console))
        .on(POSITIONS, async |console, _, request| match request.as_str() {
            POSITIONS_REQUEST => Ok(console.positions()),
            _ => Err("the request is unknown to this release".to_owned()),
        })
        .on(NODE_REPORT, async |console, _, ()| Ok(console.node_report().await))
        .serve(cluster);
}

/// The consoles of the other nodes. A node that doesn't answer is left out.
pub(super) struct Others(pub(super) Arc<dyn Cluster>);

#[async_trait]
impl OtherFeeds for Others {
    async fn positions(&self) -> Vec<Value> {
        self.collect(POSITIONS, POSITIONS_REQUEST.to_owned()).await
    }

    async fn node_reports(&self) -> Vec<Value> {
        self.collect(NODE_REPORT, ()).await
    }
}

impl Others {
    async fn collect<Q>(&self, method: Method<Q, Value>, request: Q) -> Vec<Value> {
        let responses = method.call_others(self.0.as_ref(), &request, CALL_TIMEOUT).await;
        let answered = responses.into_iter().filter_map(|(node, response)| {
            response
                .inspect_err(|error| tracing::debug!(%node, %error, "a node didn't answer the console"))
                .ok()
        });
        answered.collect()
    }
}

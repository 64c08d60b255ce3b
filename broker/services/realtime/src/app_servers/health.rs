//! Reports the hubs whose clients find no app server that responds, and the app servers that are silent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use fleetline_runtime::health::{Description, Finding, Outages, issue};
use fleetline_types::NodeId;

use super::server_connection::ServerConnection;

/// The hubs that have refused a client, or had only a silent app server for it. Only hubs that the settings name can appear.
pub(super) fn refusals() -> Outages {
    let outages = Outages::new("signalr-no-app-server", |hub, _| {
        let what = format!(
            "clients of the SignalR hub {hub} fail, because their app server is not connected or doesn't respond"
        );
        let todo = format!(
            "start the app and check its connection string; if the hub no longer has an app, run \
             `fleetline hub settings set signalr hubs.{hub}.mode=serverless`"
        );
        Description::new(what, todo)
    });
    outages.reported_at_once()
}

/// One issue for each hub that has a silent app server. Its clients wait, even if another app server takes the new clients.
pub(super) fn silent_servers(node: NodeId, servers: &[Arc<ServerConnection>]) -> Vec<Finding> {
    let mut addresses = BTreeMap::new();
    for server in servers.iter().filter(|server| !server.is_weak && server.is_silent.load(Relaxed)) {
        addresses.insert(server.hub(), server.identity.address.ip());
    }
    let mut issues = Vec::new();
    for (hub, address) in addresses {
        let what =
            format!("an app server of the SignalR hub {hub}, connected from {address}, doesn't respond");
        let todo = "restart that app server, or repair its network";
        issues.push(Finding { node: Some(node.0), ..issue("signalr-app-server-silent", hub, what, todo) });
    }
    issues
}

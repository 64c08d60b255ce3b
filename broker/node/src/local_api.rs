//! [`LocalApi`]: the access that `fleetline serve --apply` needs to its own node.
//!
//! Its requests use connections in memory, so they need no open port and no certificate. They are authorized and audited like
//! all other requests, but the hub's IP rules don't apply to them.

use std::sync::Arc;

use fleetline_health::Finding;
use fleetline_http_frontend::{HttpContext, PeerInfo};
use fleetline_types::Feature;
use tokio::io::DuplexStream;

use crate::health::issues::Health;

/// The bytes that each direction of a connection buffers.
const BUFFER_BYTES: usize = 64 << 10;

/// The REST API and the readiness of a node in this process.
#[derive(Clone)]
pub struct LocalApi {
    pub(crate) http: Arc<HttpContext>,
    pub(crate) health: Arc<Health>,
}

impl LocalApi {
    /// Opens an HTTP/1.1 connection to the node.
    pub fn connect(&self) -> DuplexStream {
        let (client, server) = tokio::io::duplex(BUFFER_BYTES);
        let peer =
            PeerInfo { address: PeerInfo::IN_PROCESS, certificate: None, chained: Arc::new(|_| false) };
        tokio::spawn(fleetline_http_frontend::serve(self.http.clone(), server, peer));
        client
    }

    /// The connection string of the least restricted policy that can change settings. `None` until a new hub has its policies.
    pub fn owner_connection_string(&self) -> Option<String> {
        let settings = self.http.gateway.hub.settings();
        let owners = settings.policies.iter().filter(|(_, policy)| policy.is_administrator());
        let (name, policy) =
            owners.max_by_key(|(_, policy)| (policy.actions.is_empty(), policy.rights.len()))?;
        Some(format!(
            "HostName={};SharedAccessKeyName={name};SharedAccessKey={}",
            settings.host_name, policy.primary_key
        ))
    }

    /// Whether a policy has this primary key.
    pub fn has_key(&self, policy: &str, key: &str) -> bool {
        self.http.gateway.hub.settings().policies.get(policy).is_some_and(|found| found.primary_key == key)
    }

    /// Whether the cluster's feature level lets the hub record what a file has applied.
    pub fn records_digests(&self) -> bool {
        self.http.gateway.hub.supports(Feature::HubFileDigests)
    }

    /// Replaces the health issues of this node's hub file.
    pub fn report_hub_file(&self, findings: Vec<Finding>) {
        *self.health.hub_file.lock() = findings;
    }

    /// Whether the node is ready, apart from its hub file.
    pub fn is_working(&self) -> bool {
        self.health.readiness.check_working().is_ok()
    }

    /// Lets the node report ready. A node with the option `apply` waits for this call.
    pub fn release_readiness(&self) {
        *self.health.readiness.held.lock() = None;
    }
}

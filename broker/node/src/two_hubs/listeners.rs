//! Finds out which node of which hub listens at a peer address.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use fleetline_cluster::ControlState;
use fleetline_config::NodeConfig;
use fleetline_pki::{Role, expiry_of, identity_of, node_name};
use fleetline_raft_transport::tcp::{certificate_at, is_certified_at};
use fleetline_types::NodeId;
use futures::future::join_all;
use rustls::pki_types::CertificateDer;
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::evidence::OtherHub;
use crate::addresses::peer_address;
use crate::storage::probation::FormerNodes;

/// How long a lookup or a handshake may take.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// What a listener's certificate claims.
struct Listener {
    cluster: String,
    node: NodeId,
    certificate: CertificateDer<'static>,
}

/// Inspects addresses with TLS handshakes, which change nothing on the other side.
pub(super) struct Inspector {
    tls: Arc<rustls::ClientConfig>,
    cluster: String,
    /// The address that this node advertises, and the address that it listens at.
    own_address: (String, SocketAddr),
    has_own_pki: bool,
}

impl Inspector {
    pub(super) fn new(tls: Arc<rustls::ClientConfig>, cluster: String, config: &NodeConfig) -> Inspector {
        let own_address = (peer_address(config), config.peer_listen);
        Inspector { tls, cluster, own_address, has_own_pki: config.has_own_pki() }
    }

    /// Whether this node has taken the address of one of several former nodes.
    pub(super) async fn has_own_address(&self, former: &FormerNodes) -> bool {
        let checks = former.addresses.values().map(|address| self.is_own(address));
        former.addresses.len() > 1 && join_all(checks).await.contains(&true)
    }

    async fn is_own(&self, address: &str) -> bool {
        let (advertised, listen) = &self.own_address;
        let is_local = |target: SocketAddr| {
            let is_on_any_interface =
                || listen.ip().is_unspecified() && UdpSocket::bind((target.ip(), 0)).is_ok();
            target.port() == listen.port() && (target.ip() == listen.ip() || is_on_any_interface())
        };
        let targets = timeout(ANSWER_TIMEOUT, lookup_host(address)).await;
        // Behind NAT, the address is not local. A trial copy with the options of a running node finds that node there.
        targets.is_ok_and(|targets| targets.is_ok_and(|mut targets| targets.any(is_local)))
            || (address == advertised && self.listener_at(address).await.is_none())
    }

    /// The nodes of this cluster that answer at the `former` addresses, apart from the addresses of current members.
    pub(super) async fn former_nodes(
        &self,
        former: &FormerNodes,
        state: &ControlState,
        accepts_unverified: bool,
    ) -> Vec<(NodeId, String)> {
        let is_vacant =
            |address: &&String| state.nodes.values().all(|member| member.peer_address != **address);
        // Until it has registered, a restored node has the address from the backup in the control state.
        let is_alone = state.nodes.len() == 1;
        let addresses = former.addresses.values().filter(|address| **address != self.own_address.0);
        let inspections =
            addresses.filter(|address| is_alone || is_vacant(address)).map(|address| async move {
                let found = self.listener_at(address).await.filter(|found| found.cluster == self.cluster)?;
                (accepts_unverified || self.is_certified(address, found.node).await)
                    .then(|| (found.node, address.clone()))
            });
        let inspections: Vec<_> = inspections.collect();
        join_all(inspections).await.into_iter().flatten().collect()
    }

    /// The other hub that answers at the address of `member`, if any.
    pub(super) async fn other_hub(
        &self,
        member: NodeId,
        state: &ControlState,
        is_up: impl Fn(NodeId) -> bool,
    ) -> Option<OtherHub> {
        let address = &state.nodes.get(&member)?.peer_address;
        let found = self.listener_at(address).await?;
        if found.cluster != self.cluster {
            return Some(OtherHub::Cluster(found.cluster));
        }
        let is_copy = match state.nodes.get(&found.node) {
            // A backup from before a CA rotation.
            _ if found.node == member => {
                let is_expired = expiry_of(&found.certificate).is_some_and(|end| end <= SystemTime::now());
                !self.has_own_pki && !is_expired && !self.is_certified(address, member).await
            }
            // The member's replacement.
            Some(other) if other.peer_address == *address => false,
            // A restored node has the id of the first member, wherever it runs. That member may also have moved here.
            Some(other) => match self.listener_at(&other.peer_address).await {
                Some(original) => original.certificate != found.certificate,
                None => !is_up(found.node),
            },
            None => found.node.0 < state.settings.next_node,
        };
        is_copy.then_some(OtherHub::RestoredCopy)
    }

    /// The node that claims to listen at `address`, unless it is this node.
    async fn listener_at(&self, address: &str) -> Option<Listener> {
        let certificate = timeout(ANSWER_TIMEOUT, certificate_at(&self.tls, address)).await.ok()??;
        let identity = identity_of(&certificate).ok()?;
        let Role::Node(node) = identity.role else { return None };
        Some(Listener { cluster: identity.cluster, node, certificate })
    }

    async fn is_certified(&self, address: &str, node: NodeId) -> bool {
        let name = node_name(node, &self.cluster);
        timeout(ANSWER_TIMEOUT, is_certified_at(&self.tls, address, name)).await.unwrap_or(false)
    }
}

//! Finds out whether this node's advertised address leads to it.
//!
//! Peers also find a node at its listen address, so a wrong `advertise` may go unnoticed among nodes. Clients still need that
//! address. Only the peers can judge it, because a node behind NAT may not reach itself.
//!
//! An IP address or a changed host name is reported within seconds. Other host names get time for DNS to follow the node, if peers
//! connect to the node meanwhile.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_cluster::ControlState;
use fleetline_health::{Finding, State};
use fleetline_raft_driver::Driver;
use fleetline_raft_transport::Lane;
use fleetline_runtime::retry::Retry;
use fleetline_types::{GroupId, NodeId};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::peer_operation;
use crate::placement::node_conditions::NodeConditions;

/// How long a peer tries to connect to the asking node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an answer may take.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The delays before the checks.
const CHECK_RETRY: Retry = Retry::backoff(Duration::from_millis(250), Duration::from_secs(4));
/// How long an address may fail without a report, while DNS can be the cause.
const DNS_WAIT: Duration = Duration::from_secs(60);
const REMEDY: &str = "correct the options advertise and peer_listen, and restart the node; if they are right, check DNS and \
                      the firewall";

/// The result of the check.
#[derive(Default)]
pub(crate) struct AdvertisedAddress {
    /// Set while most peers don't reach this node at its advertised address.
    problem: Mutex<Option<String>>,
}

impl AdvertisedAddress {
    /// Asks the peers repeatedly, until all that answer reach this node at `address`. While an IP address is wrong, `node_conditions`
    /// lets other nodes lead.
    pub(crate) async fn check(
        self: Arc<Self>,
        driver: Arc<Driver>,
        conditions: Arc<NodeConditions>,
        address: String,
        waits_for_dns: bool,
    ) {
        let begun = Instant::now();
        let (mut retry, mut has_failed) = (CHECK_RETRY, false);
        loop {
            retry.wait().await;
            let transport = driver.transport();
            let peers: Vec<NodeId> =
                transport.peers().into_iter().filter(|peer| transport.is_up(*peer)).collect();
            let asked: Vec<_> = peers.iter().map(|peer| ask(&driver, *peer)).collect();
            let answers = join_all(asked).await;
            let count = |wanted| answers.iter().filter(|answer| **answer == Some(wanted)).count();
            let peers_connect = peers.iter().any(|peer| transport.has_connection_from(*peer));
            let (successes, failures) = (count(true), count(false));
            // A peer may fail once because it is busy, or because both nodes have just started.
            let is_wrong = std::mem::replace(&mut has_failed, failures > successes) && has_failed;
            let is_wrong = is_wrong && (!waits_for_dns || begun.elapsed() >= DNS_WAIT || !peers_connect);
            // Other nodes forward the clients of a node whose host name doesn't resolve, so that node may lead.
            conditions.set_wrong_address(is_wrong && address.parse::<SocketAddr>().is_ok());
            let problem = is_wrong.then(|| describe(&address));
            let before = std::mem::replace(&mut *self.problem.lock(), problem);
            if is_wrong && before.is_none() {
                tracing::warn!(
                    address,
                    "other nodes can't reach this node at its advertised address: {REMEDY}"
                );
            }
            if successes > 0 && failures == 0 {
                return;
            }
        }
    }

    /// Adds the problem to the reason why the node is not ready.
    pub(crate) fn explain(&self, reason: String) -> String {
        match &*self.problem.lock() {
            Some(problem) => format!("{reason}; {problem}: {REMEDY}"),
            None => reason,
        }
    }

    /// The health issues of this node, and of the peers among the nodes that report a `wrong` address. Clients may not reach
    /// those peers to ask them.
    pub(crate) fn findings(
        &self,
        this: NodeId,
        wrong: &BTreeSet<NodeId>,
        state: &ControlState,
    ) -> Vec<Finding> {
        let own = self.problem.lock().clone().map(|what| (this, what));
        let peers = state.nodes.iter().filter(|(node, _)| **node != this && wrong.contains(node));
        let problems =
            own.into_iter().chain(peers.map(|(node, member)| (*node, describe(&member.peer_address))));
        let finding = |(node, what): (NodeId, String)| Finding {
            node: Some(node.0),
            ..Finding::new("address-unreachable", State::Degraded, what, REMEDY)
        };
        problems.map(finding).collect()
    }
}

fn describe(address: &str) -> String {
    format!("other nodes can't reach it at its advertised address {address}")
}

/// Whether a failure of `address` can be a delay of DNS. `previous` is the address at the last start. A new pod starts before DNS
/// has its name.
pub(crate) fn waits_for_dns(address: &str, previous: Option<&str>) -> bool {
    address.parse::<SocketAddr>().is_err() && previous.is_none_or(|previous| previous == address)
}

/// `None` if the peer doesn't answer, or has a release that doesn't know the request.
async fn ask(driver: &Driver, peer: NodeId) -> Option<bool> {
    let operation = peer_operation::CHECK_ADDRESS;
    let answer = driver.call(peer, Lane::Control, GroupId::CONTROL, operation, Bytes::new(), ANSWER_TIMEOUT);
    Some(*answer.await.ok()?.first()? == 1)
}

/// Tells `from` whether this node reaches it at its advertised address.
pub(crate) async fn answer(driver: &Driver, from: NodeId) -> Bytes {
    driver.probe(from, CONNECT_TIMEOUT).await;
    vec![u8::from(driver.transport().reaches_advertised_address(from).await)].into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_gets_time_unless_the_address_was_changed_or_is_an_ip_address() {
        assert!(
            waits_for_dns("pod-3.hub:4434", None) && waits_for_dns("pod-3.hub:4434", Some("pod-3.hub:4434"))
        );
        assert!(!waits_for_dns("pod-3.hbu:4434", Some("pod-3.hub:4434")));
        assert!(!waits_for_dns("10.0.0.3:4434", None) && !waits_for_dns("[fd00::3]:4434", None));
        assert!(!waits_for_dns("10.0.0.3:4434", Some("10.0.0.3:4434")));
    }
}

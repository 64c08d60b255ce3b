//! Asks a client's old connection to save its session and close, before a new connection takes the session over.
//!
//! Most clients reconnect while their old connection still seems open, because a broken network path gives no notice. The old
//! connection knows which messages were acknowledged since the last save, and the packet IDs of those in flight
//! (`[MQTT-4.4.0-1]`). An operator's request to disconnect a client works the same way.
//!
//! No guarantee depends on a handover. A connection that doesn't close in time loses its session anyway, and QoS 1 messages
//! may then be delivered again.

use std::time::Duration;

use fleetline_devices::ConnectionPlace;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::connections::{Connections, Link};
use fleetline_runtime::Codec;
use fleetline_runtime::retry::Retry;
use fleetline_runtime::rpc::Method;
use fleetline_types::{NodeId, situation};

use crate::rpc::{CallNumber, NUMBERS};

/// Asks a connection to save its session and close, because its client has reconnected. The request is the incarnation of its
/// node and its number. The node answers when the connection has closed.
pub(crate) const HAND_OVER: Method<Vec<u64>, ()> = CallNumber::HandOver.method(NUMBERS, Codec::EMPTY);
/// Like [`HAND_OVER`], because an operator disconnects the client.
pub(crate) const DISCONNECT: Method<Vec<u64>, ()> = CallNumber::Disconnect.method(NUMBERS, Codec::EMPTY);
/// How long the new connection waits for the old one.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before the first check whether it has closed. Each further delay is twice as long.
const FIRST_CHECK_DELAY: Duration = Duration::from_millis(1);

/// Asks a connection to close, and waits for a limited time. `false`: its node is unreachable, and nothing was done. `method`
/// is [`HAND_OVER`] or [`DISCONNECT`].
pub(crate) async fn ask(
    cluster: &dyn Cluster,
    place: &ConnectionPlace,
    method: Method<Vec<u64>, ()>,
) -> bool {
    let node = NodeId(place.node);
    if !cluster.alive().contains(&node) {
        return false;
    }
    let request = vec![place.incarnation, place.connection];
    if let Err(error) = method.call(cluster, node, &request, HANDOVER_TIMEOUT).await {
        tracing::debug!(%node, %error, "the handover of a session has failed");
    }
    true
}

/// Handles such a call at the connection's node.
pub(crate) async fn on_call(connections: &Connections, request: &[u64], is_disconnect: bool) {
    let &[incarnation, connection] = request else { return };
    if incarnation != connections.incarnation() {
        return;
    }

    let Some(link) = connections.find(connection) else { return };
    situation("a connection hands its session over");
    link.set(if is_disconnect { Link::DISCONNECT } else { Link::HAND_OVER });
    let mut retry = Retry::backoff(FIRST_CHECK_DELAY, HANDOVER_TIMEOUT).within(HANDOVER_TIMEOUT);
    while connections.find(connection).is_some() && !retry.is_expired() {
        retry.wait().await;
    }
}

//! Ends connections that have lost their session without hearing of it.
//!
//! While a node is frozen or partitioned, its connections can lose their sessions: a sweep publishes their wills, their
//! clients connect elsewhere, or an operator deletes the sessions. A connection that never saves wouldn't notice. So after
//! each sweep of a partition, its leader tells every node which of its connections own a session there. The sweep starts
//! early when a node returns, or when another node couldn't tell it of a takeover (P36).
//!
//! Invariant: the list only raises suspicion, because it is older than the newest connections. A connection ends only if the
//! session's document, read afterwards, names another owner.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fleetline_devices::{ConnectionPlace, DeviceKey, Wake};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::connections::{Connections, Link};
use fleetline_hub::devices::hub::{GatewayCall, WakeCall};
use fleetline_hub::stream::HubError;
use fleetline_runtime::Codec;
use fleetline_runtime::rpc::Method;
use fleetline_types::{NodeId, PartitionId, mutant, situation};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::sleep;

use super::store::Sessions;
use crate::rpc::{CallNumber, NUMBERS};

/// Tells a node a partition, followed by all its connections that own a session there.
pub(crate) const SESSION_OWNERS: Method<Vec<u64>, ()> =
    CallNumber::SessionOwners.method(NUMBERS, Codec::EMPTY);
/// Tells the leader of a partition the nodes that have missed the end of a session there.
pub(crate) const REQUEST_SWEEP: Method<Vec<u64>, ()> = CallNumber::RequestSweep.method(NUMBERS, Codec::EMPTY);
/// How long a login waits for [`REQUEST_SWEEP`].
const REQUEST_SWEEP_TIMEOUT: Duration = Duration::from_millis(500);
/// The start of the keys of MQTT clients among a node's connections. No device id starts with it.
const KEY_PREFIX: &str = "/";
/// How long [`SESSION_OWNERS`] may take.
const SESSION_OWNERS_TIMEOUT: Duration = Duration::from_secs(5);
/// How often that call is tried in one sweep, and the delay between two attempts.
const SESSION_OWNERS_ATTEMPTS: u32 = 3;
const SESSION_OWNERS_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Sessions that are read at the same time.
const READS_AT_ONCE: usize = 64;

/// The key under which the connection of an MQTT client is registered at its node.
pub fn connection_key(client: &str) -> DeviceKey {
    DeviceKey::device(format!("{KEY_PREFIX}{client}"))
}

fn client_of(link: &Link) -> &str {
    &link.key.device[KEY_PREFIX.len()..]
}

/// Tells a node all its connections that own a session in a partition. The next sweep makes up for a lost call.
pub(super) async fn tell(
    cluster: Arc<dyn Cluster>,
    node: NodeId,
    partition: PartitionId,
    mut connections: Vec<u64>,
) {
    if mutant("a connection outlives its will") {
        return;
    }
    connections.insert(0, partition.0.into());
    for _ in 0..SESSION_OWNERS_ATTEMPTS {
        match SESSION_OWNERS.call(&*cluster, node, &connections, SESSION_OWNERS_TIMEOUT).await {
            Ok(()) => return,
            Err(error) => {
                tracing::debug!(%node, %partition, %error, "a node can't check its connections now")
            }
        }
        sleep(SESSION_OWNERS_RETRY_DELAY).await;
    }
}

/// Handles that call. `numbers` are the partition and the connections.
pub(crate) async fn on_call(
    sessions: &Sessions,
    connections: &Connections,
    this: NodeId,
    numbers: &[u64],
) -> Result<(), HubError> {
    let Some((partition, owners)) = numbers.split_first() else { return Ok(()) };
    let owners: BTreeSet<u64> = owners.iter().copied().collect();
    let mut suspects = connections.starting_with(KEY_PREFIX);
    suspects.retain(|link| {
        let has_session = link.epoch() != 0 && !link.is_over();
        has_session
            && u64::from(sessions.documents.home(client_of(link)).0) == *partition
            && !owners.contains(&link.id)
    });
    let place = |link: &Link| ConnectionPlace {
        node: this.0,
        incarnation: connections.incarnation(),
        connection: link.id,
    };
    let checks: Vec<_> =
        suspects.iter().map(|link| end_if_stale(sessions, link.clone(), place(link))).collect();
    stream::iter(checks).buffer_unordered(READS_AT_ONCE).try_collect().await
}

async fn end_if_stale(sessions: &Sessions, link: Arc<Link>, place: ConnectionPlace) -> Result<(), HubError> {
    let owner = sessions.find(client_of(&link)).await?.and_then(|stored| stored.row.owner);
    if owner != Some(place) {
        situation("a connection has lost its session without hearing of it");
        if owner.is_some() {
            link.end_up_to(link.epoch());
        } else {
            link.interrupt();
        }
    }
    Ok(())
}

impl Sessions {
    /// Closes the connection that has lost a session.
    pub(super) async fn end_connection(&self, client: &str, place: ConnectionPlace, up_to: u64) {
        let node = NodeId(place.node);
        let wake = WakeCall { place, epoch: up_to, wake: WakeCall::number(Wake::Fenced) };
        let call = GatewayCall { wakes: vec![wake], ..GatewayCall::default() };
        let Err(error) = self.devices.call_gateway(node, call).await else { return };
        tracing::debug!(client, %error, "the previous connection of a session can't be closed now");
        // The leader may reach that node. If this call fails too, the next regular sweep tells the node.
        let (home, nodes) = (self.documents.home(client), vec![node.0]);
        if let Err(error) =
            REQUEST_SWEEP.call_leader(&*self.cluster, home, &nodes, REQUEST_SWEEP_TIMEOUT).await
        {
            tracing::debug!(client, %error, "an early sweep can't be requested");
        }
    }

    /// Handles [`REQUEST_SWEEP`]. An unreachable node needs no early sweep, because its return causes one.
    pub(crate) fn request_sweep(&self, nodes: &[u64]) {
        if self.cluster.alive().iter().any(|node| nodes.contains(&node.0)) {
            self.is_sweep_requested.store(true, Ordering::Relaxed);
        }
    }

    /// Whether an early sweep was requested since the last call.
    pub(crate) fn take_sweep_request(&self) -> bool {
        self.is_sweep_requested.swap(false, Ordering::Relaxed)
    }
}

//! Asks a connection's node whether its will was cancelled or revoked, before the session is taken from that connection.
//!
//! Invariant: a connection stays registered until it has saved the withdrawal of its will. So if the withdrawal precedes the
//! check and the node answers, either the node reports it, or the session has changed and the caller's compare-and-set fails.
//! A withdrawal after the check is missed unless it is saved before that compare-and-set, so the will can still be published.

use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::stream::HubError;
use fleetline_runtime::rpc::Method;
use fleetline_types::NodeId;
use tokio::time::{Instant, sleep};

use super::rows::SessionRow;
use crate::rpc::{CallNumber, NUMBERS};

/// The request is a node's incarnation and a connection's number. The response is empty if the stored will is valid. Release
/// 0.3.0 refuses the call.
pub(crate) const WILL_STATE: Method<Vec<u64>, Vec<u64>> = CallNumber::WillState.method(NUMBERS, NUMBERS);
const WITHDRAWN: u64 = 1;
const IN_DOUBT: u64 = 2;
const WILL_STATE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the node waits for the check of a will before it answers, and how often it looks.
const DOUBT_TIMEOUT: Duration = Duration::from_millis(500);
const DOUBT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Removes the will from a row if its connection has withdrawn it. Fails while the connection is checking the will. A node that
/// doesn't answer counts as failed, so the will stays.
pub(super) async fn discard(cluster: &dyn Cluster, row: &mut SessionRow) -> Result<(), HubError> {
    let (Some(owner), Some(_)) = (&row.owner, &row.will) else { return Ok(()) };
    let node = NodeId(owner.node);
    if !cluster.alive().contains(&node) {
        return Ok(());
    }
    let request = vec![owner.incarnation, owner.connection];
    let state = WILL_STATE.call(cluster, node, &request, WILL_STATE_TIMEOUT).await;
    match state.as_deref() {
        Ok(&[WITHDRAWN]) => row.will = None,
        Ok(&[IN_DOUBT]) => {
            let reason = "the session's will waits until its login can be read".to_owned();
            return Err(HubError::Busy { reason, retry_after_ms: 1000 });
        }
        Ok(_) => {}
        Err(error) => tracing::debug!(%node, %error, "a node can't be asked about a will"),
    }
    Ok(())
}

/// Handles [`WILL_STATE`] at the connection's node.
pub(crate) async fn on_call(connections: &Connections, request: &[u64]) -> Vec<u64> {
    let &[incarnation, connection] = request else { return Vec::new() };
    let link = connections.find(connection).filter(|_| incarnation == connections.incarnation());
    let Some(link) = link else { return Vec::new() };
    let begun = Instant::now();
    while link.is_will_in_doubt() {
        if begun.elapsed() >= DOUBT_TIMEOUT {
            return vec![IN_DOUBT];
        }
        sleep(DOUBT_POLL_INTERVAL).await;
    }
    if link.is_will_withdrawn() { vec![WITHDRAWN] } else { Vec::new() }
}

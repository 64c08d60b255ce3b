//! The one call that closes a session's connection and reports how it ended, for a reconnecting client or an operator.
//!
//! The connection first handles the input that it has received, which may end with a DISCONNECT. Then it ends as usual: it
//! publishes or cancels its will, and saves the packet IDs of its messages in flight (`[MQTT-4.4.0-1]`).
//!
//! A connection that doesn't end in time loses its session anyway, and QoS 1 messages may then be delivered again.
//!
//! Invariant: a connection stays registered until it has saved the withdrawal of its will. So either the report has the
//! withdrawal, or the session has changed and the caller's compare-and-set fails.

use std::time::Duration;

use fleetline_devices::ConnectionPlace;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::connections::{Connections, Link};
use fleetline_hub::stream::HubError;
use fleetline_runtime::retry::Retry;
use fleetline_runtime::rpc::Method;
use fleetline_types::{NodeId, situation};

use super::rows::SessionRow;
use crate::rpc::{CallNumber, NUMBERS};

/// The request is the incarnation of the connection's node and the connection's number. The response is an [`Ending`].
type Close = Method<Vec<u64>, Vec<u64>>;
/// Closes a connection because its client ID has connected again.
pub(crate) const HAND_OVER: Close = CallNumber::HandOver.method(NUMBERS, NUMBERS);
/// Closes a connection for an operator.
pub(crate) const DISCONNECT: Close = CallNumber::Disconnect.method(NUMBERS, NUMBERS);

/// How long a node waits for its connection to end.
const END_TIMEOUT: Duration = Duration::from_millis(1500);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The first and the longest delay between two checks whether the connection has ended.
const CHECK_DELAYS: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(100));

const WILL_WITHDRAWN: u64 = 1;
const WILL_IN_DOUBT: u64 = 2;

/// How a connection has ended. The default stands for a node that can't tell.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Ending {
    /// [`WILL_WITHDRAWN`], [`WILL_IN_DOUBT`] or 0.
    will: u64,
    /// The connection would have gone on without the call.
    pub(super) was_in_use: bool,
}

impl Ending {
    /// Removes the will from a row that the connection hasn't saved in time, if it was cancelled or revoked. Fails while the
    /// connection is checking its will.
    pub(super) fn apply(self, row: &mut SessionRow) -> Result<(), HubError> {
        match self.will {
            WILL_WITHDRAWN => row.will = None,
            WILL_IN_DOUBT if row.will.is_some() => {
                let reason = "the session's will waits until its login can be read".to_owned();
                return Err(HubError::Busy { reason, retry_after_ms: 1000 });
            }
            _ => {}
        }
        Ok(())
    }
}

/// Closes a connection. `None` if its node is down, and nothing was done.
pub(super) async fn close(cluster: &dyn Cluster, place: &ConnectionPlace, method: Close) -> Option<Ending> {
    let node = NodeId(place.node);
    if !cluster.alive().contains(&node) {
        return None;
    }
    let request = vec![place.incarnation, place.connection];
    Some(match method.call(cluster, node, &request, CALL_TIMEOUT).await.as_deref() {
        Ok(&[will, was_in_use, ..]) => Ending { will, was_in_use: was_in_use != 0 },
        Ok(_) => Ending::default(),
        Err(error) => {
            tracing::debug!(%node, %error, "a connection can't be closed now");
            Ending::default()
        }
    })
}

/// Handles [`HAND_OVER`] or [`DISCONNECT`] at the connection's node. `signal` is the bit of [`Link`] that ends the connection.
pub(crate) async fn on_call(connections: &Connections, request: &[u64], signal: u32) -> Vec<u64> {
    let Some(link) = find(connections, request) else { return vec![0, 0] };
    situation("a connection hands its session over");
    link.set(signal);
    let mut retry = Retry::backoff(CHECK_DELAYS.0, CHECK_DELAYS.1).within(END_TIMEOUT);
    while connections.find(link.id).is_some() && !retry.is_expired() {
        retry.wait().await;
    }
    vec![will_of(&link), u64::from(!link.was_ended_by_client())]
}

fn find(connections: &Connections, request: &[u64]) -> Option<std::sync::Arc<Link>> {
    let &[incarnation, connection] = request else { return None };
    connections.find(connection).filter(|_| incarnation == connections.incarnation())
}

fn will_of(link: &Link) -> u64 {
    // A check withdraws the will before it ends the doubt.
    let is_in_doubt = link.is_will_in_doubt();
    if link.is_will_withdrawn() { WILL_WITHDRAWN } else { WILL_IN_DOUBT * u64::from(is_in_doubt) }
}

//! Keeps a connection from working with permissions that may have been revoked.
//!
//! The connection checks before it handles packets and before it writes, because its node can freeze at any point in between.
//! The lease is explained in `broker/services/topics/src/clients/revocation.rs`.

use std::future::poll_fn;
use std::time::Duration;

use fleetline_hub::devices::connections::Link;
use fleetline_mqtt::reason;
use tokio::time::{Instant, sleep_until};

use super::client::Client;
use super::keep_alive_and_expiry::{Lifetime, lapsed};
use crate::close_reason::{Close, taken_over};
use crate::refusal_log::Event;

/// How long a connection waits for its node to learn the current permissions. Then its client may try another node.
const LEASE_WAIT_MAX: Duration = Duration::from_secs(60);

/// Whether [`confirm_rights`] has to be called before the connection continues.
#[inline]
pub(super) fn has_stale_permissions(client: &Client) -> bool {
    client.registered.link.has(Link::LAPSED) || client.rights.is_stale()
}

/// Waits until the permissions are known to be current, or the connection has to end.
pub(super) async fn confirm_rights(client: &mut Client, lifetime: &mut Lifetime) -> Result<(), Close> {
    let given_up = Instant::now() + LEASE_WAIT_MAX;
    // Not every signal of the link ends the connection.
    while Instant::now() < given_up {
        let link = &client.registered.link;
        let interrupted = poll_fn(|cx| link.poll_changed(cx, u64::MAX));
        let is_renewed = tokio::select! {
            biased;
            () = client.broker.clients.renew(&mut client.rights) => true,
            () = interrupted => false,
            () = sleep_until(given_up) => false,
        };
        if link.has(Link::LAPSED) {
            return Err(lapsed(client));
        }
        if is_renewed {
            return Ok(());
        }
        if lifetime.check_link(client)? {
            return Err(taken_over());
        }
    }
    client.report(
        Event::Disconnected,
        "",
        &"the node can't reach the cluster to confirm the client's permissions",
    );
    Err(Close::error(reason::SERVER_BUSY, "unavailable"))
}

//! The client's end of a tunnel: choosing an app server, sending to it, and closing. The client's task calls these.
//!
//! A client has one item in flight, and isn't read while its server connection is busy. So a client that floods slows
//! down, and can't make a shared queue overflow.

use std::time::Duration;

use bytes::Bytes;
use fleetline_realtime_protocol::app_server::ServiceMessage;
use fleetline_realtime_protocol::token::Claim;
use fleetline_runtime::retry::Retry;
use fleetline_types::NodeId;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, timeout_at};

use super::{AppServers, SERVER_LOST};
use crate::member::Member;
use crate::peer_messages::relay::{Item, Kind, outcome};
use crate::tunnel::Route;

/// How long other nodes may take to offer a less loaded connection after the first responsive offer.
const OFFER_WAIT: Duration = Duration::from_millis(100);
/// The pause before an item is offered again to a busy server connection.
const BUSY_PAUSE: Duration = Duration::from_millis(20);
/// How long a client waits for a busy server connection.
const BUSY_WAIT: Duration = Duration::from_secs(60);

/// A node's best server connection for a client. A lower offer is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Offer {
    load: u32,
    node: NodeId,
}

impl Offer {
    fn from_probe(node: NodeId, load: u32) -> Option<Offer> {
        (load != outcome::NONE).then_some(Offer { load, node })
    }

    fn is_responsive(self) -> bool {
        self.load < outcome::SILENT
    }
}

impl AppServers {
    /// Chooses a node with an app server for a client. The name is the app server that it must be, or empty for any.
    pub(crate) async fn choose<'a>(
        &self,
        hub: &str,
        claims: &'a [Claim],
    ) -> Result<(NodeId, &'a str), &'static str> {
        let claim = |kind: &str| {
            claims.iter().find(|claim| claim.kind == kind).map_or("", |claim| claim.value.as_str())
        };
        let (server, stickiness) = (claim("asrs.s.sn"), claim("asrs.s.ssticky"));
        let is_required = stickiness.eq_ignore_ascii_case("Required");
        if (is_required || stickiness.eq_ignore_ascii_case("Preferred"))
            && let Some(offer) = self.find(hub, server).await
            && (is_required || offer.is_responsive())
        {
            return Ok((self.accept_offer(hub, offer), server));
        }
        if !is_required && let Some(offer) = self.find(hub, "").await {
            return Ok((self.accept_offer(hub, offer), ""));
        }
        self.refusals.failed(hub, "");
        metrics::counter!("fleetline_realtime_server_unavailable_total").increment(1);
        Err(if is_required {
            "the app server that issued the token is not connected"
        } else {
            "the hub is in default mode, and no app server is connected"
        })
    }

    /// Returns the offer's node. A silent app server may only be slow, so it gets the client, but health reports it.
    fn accept_offer(&self, hub: &str, offer: Offer) -> NodeId {
        if offer.is_responsive() {
            self.refusals.succeeded(hub);
        } else {
            self.refusals.failed(hub, "");
        }
        offer.node
    }

    /// This node's offer if it has a responsive server connection, or else the best offer of all nodes.
    async fn find(&self, hub: &str, server: &str) -> Option<Offer> {
        let peers = &self.parts.peers;
        let probe = Item { server: server.to_owned(), ..Item::of_hub(Kind::Probe, hub) };
        let mut best = Offer::from_probe(peers.me, self.pool.probe(&probe));
        if best.is_some_and(Offer::is_responsive) {
            return best;
        }
        let mut offers = FuturesUnordered::new();
        for node in peers.alive() {
            offers.push(self.ask(node, probe.clone()).map(move |load| Offer::from_probe(node, load.ok()?)));
        }
        let mut deadline = Instant::now() + peers.call_wait;
        while let Ok(Some(offer)) = timeout_at(deadline, offers.next()).await {
            let Some(offer) = offer else { continue };
            best = Some(offer.min(best.unwrap_or(offer)));
            if offer.is_responsive() {
                deadline = deadline.min(Instant::now() + OFFER_WAIT);
            }
        }
        best
    }

    /// Introduces a client to an app server.
    pub(crate) async fn open(&self, member: &Member, protocol: &str) -> Result<(), &'static str> {
        let tunnel = member.tunnel.as_ref().ok_or(SERVER_LOST)?;
        let (hub, connection, client) = (member.hub.as_str(), member.id.as_str(), &member.client);
        let (node, server) = self.choose(hub, &client.claims).await?;
        let protocol = tunnel.protocol.get_or_init(|| protocol.to_owned());
        let route = *tunnel.route.get_or_init(|| self.links.route(node));
        let headers = client.app_headers.as_deref().unwrap_or_default();
        let query = &format!("?{}", client.query);
        let open =
            ServiceMessage::OpenConnection { connection, claims: &client.claims, headers, query, protocol };
        let body = open.encode().into();
        let item = Item {
            hub: hub.to_owned(),
            server: server.to_owned(),
            body,
            ..Item::about(Kind::Open, connection)
        };
        self.offer(route, || item.clone()).await
    }

    /// Returns once a client's bytes are queued for its app server.
    pub(crate) async fn forward(&self, member: &Member, bytes: Bytes) -> Result<(), &'static str> {
        let route = member.route().ok_or(SERVER_LOST)?;
        self.offer(route, || Item { body: bytes.clone(), ..Item::about(Kind::Data, member.id.as_str()) })
            .await
    }

    async fn offer(&self, route: Route, item: impl Fn() -> Item) -> Result<(), &'static str> {
        let mut retry = Retry::every(BUSY_PAUSE).within(BUSY_WAIT);
        loop {
            self.links.room(route.node).await;
            match self.ask(route.node, item()).await {
                Ok(outcome::DONE) => return Ok(()),
                Ok(outcome::FULL) if !retry.is_expired() => retry.wait().await,
                Ok(outcome::FULL) => return Err("the app server is overloaded"),
                _ => return Err(SERVER_LOST),
            }
        }
    }

    /// Tells app servers that a client has gone. Its outbox must be closed, so that no further call can begin.
    pub(crate) fn close(&self, member: &Member, error: String) {
        let (Some(tunnel), Some(route)) = (&member.tunnel, member.route()) else { return };
        let connection = member.id.as_str();
        self.tell(route.node, Item { body: error.into(), ..Item::about(Kind::Close, connection) });
        let callers = std::mem::take(&mut *tunnel.callers.lock());
        for node in callers {
            self.tell(node, Item::about(Kind::ClientGone, connection));
        }
    }
}

//! Azure SignalR Service's default mode: hubs whose logic runs in ASP.NET Core app servers.
//!
//! ```text
//!            the client's node                      the app server's node
//!   client ─► connection/relayed ─► tunnels ─► links ─► pool ─► server_connection ─► socket ─► app server
//!   client ◄─ outbox ◄───────────── delivery ◄ links ◄─────────────── requests ◄──── socket ◄─ app server
//! ```
//!
//! Each client has a tunnel to one server connection, on any node. If both are on one node, no link is involved.
//!
//! Invariants:
//! 1. The messages of a server connection reach each client in order, whichever way they address it. So they don't use
//!    the lanes of `publish.rs`, which keep the order only per key.
//! 2. A tunnel never has a gap. If its link may have lost something, both of its ends are closed.
//! 3. Nothing here waits for a client.
//! 4. In default mode, a client receives nothing until the app has accepted its handshake.
//!
//! Not here: the encoding (`fleetline_realtime_protocol::app_server`) and authentication (`http/server.rs`).

use std::sync::Arc;

use fleetline_runtime::health::{Finding, Outages};
use fleetline_types::NodeId;
use futures::future::{Either, Ready, ready};
use tokio::sync::oneshot;

use crate::client_queue::End;
use crate::group_listing::Listing;
use crate::groups::Groups;
use crate::lookup::Lookup;
use crate::member::Member;
use crate::peer_messages::relay::{Item, Kind, RelayAnswer, RelayBatch, outcome};
use crate::peers::Peers;
use crate::presence::Presence;
use crate::queue_budget::QueueBudget;
use crate::registry::Registry;
use crate::settings::Live;
use crate::stats::Stats;

mod delivery;
mod health;
mod links;
mod mode;
mod pool;
mod requests;
mod results;
mod server_connection;
mod socket;
mod tunnels;

use links::Links;
use pool::Pool;
use results::Results;
pub(crate) use server_connection::Identity;

const SERVER_LOST: &str = "the connection to the app server was lost";
const CLIENT_LOST: &str = "the connection to the client's node was lost";
/// Why a serverless client of a hub in default mode must connect again.
pub(crate) const MODE_CHANGED: &str = "the hub has changed to default mode";

/// The outcome of an item. An error means that the link has failed, and the outcome is unknown.
type Asked = Either<Ready<Result<u32, oneshot::error::RecvError>>, oneshot::Receiver<u32>>;

/// The parts of the service that default mode shares with serverless mode.
pub(crate) struct Parts {
    pub(crate) peers: Peers,
    pub(crate) settings: Arc<Live>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) presence: Arc<Presence>,
    pub(crate) lookup: Arc<Lookup>,
    pub(crate) groups: Arc<Groups>,
    pub(crate) listing: Arc<Listing>,
    pub(crate) stats: Arc<Stats>,
    pub(crate) budget: Arc<QueueBudget>,
}

/// Default mode on one node.
pub(crate) struct AppServers {
    parts: Parts,
    links: Links,
    pool: Pool,
    results: Results,
    refusals: Outages,
    /// Held while a hub's mode is stored, because an app opens all its connections at once.
    storing_mode: tokio::sync::Mutex<()>,
}

impl AppServers {
    pub(crate) fn new(parts: Parts) -> AppServers {
        AppServers {
            links: Links::new(parts.peers.clone()),
            parts,
            pool: Pool::default(),
            results: Results::default(),
            refusals: health::refusals(),
            storing_mode: tokio::sync::Mutex::default(),
        }
    }

    /// Sends an item to any node, including this node.
    fn tell(&self, node: NodeId, item: Item) {
        if node == self.parts.peers.me {
            self.on_item(node, &item);
        } else {
            self.links.send(node, item, None);
        }
    }

    /// Like [`AppServers::tell`], with the outcome. The item is queued before this returns.
    fn ask(&self, node: NodeId, item: Item) -> Asked {
        if node == self.parts.peers.me {
            return Either::Left(ready(Ok(self.on_item(node, &item))));
        }
        let (reply, replied) = oneshot::channel();
        self.links.send(node, item, Some(reply));
        Either::Right(replied)
    }

    /// Executes another node's items in order.
    pub(crate) async fn on_batch(&self, from: NodeId, batch: RelayBatch) -> RelayAnswer {
        let link = self.links.to(from);
        link.observe(batch.epoch);
        let mut outcomes = Vec::with_capacity(batch.items.len());
        for part in batch.items {
            outcomes.push(match link.assemble(batch.epoch, part) {
                Some(item) if matches!(item.kind(), Kind::Frame | Kind::ServerlessFrame) => {
                    self.on_frame(from, &item).await
                }
                Some(item) => self.on_item(from, &item),
                None => outcome::NONE,
            });
        }
        RelayAnswer { epoch: link.epoch(), outcomes }
    }

    fn on_item(&self, from: NodeId, item: &Item) -> u32 {
        match item.kind() {
            Kind::Probe => return self.pool.probe(item),
            Kind::Open => return self.pool.open(self.links.route(from), item),
            Kind::Data => return self.pool.forward(self.links.route(from), item),
            Kind::Close => self.pool.close(from, &item.connection, &String::from_utf8_lossy(&item.body)),
            Kind::Announce => self.pool.announce(item),
            Kind::ClientGone => self.results.on_client_gone(&item.connection),
            Kind::ServerGone => {
                if let Some(member) = self.parts.registry.connection(&item.connection)
                    && member.route().is_some_and(|route| route.node == from)
                {
                    member.outbox.end(End::Retry(SERVER_LOST));
                }
            }
            Kind::Unknown | Kind::Frame | Kind::ServerlessFrame => return outcome::NONE,
        }
        outcome::DONE
    }

    /// Checks the links, and ends whatever depends on a failed link. Call it every second.
    pub(crate) fn maintain(&self) {
        self.parts.budget.refresh();
        if self.links.check() {
            for (connection, route) in self.pool.clients(|client| !self.links.is_current(client.route)) {
                self.pool.close(route.node, &connection, CLIENT_LOST);
                self.tell(route.node, Item::about(Kind::ServerGone, &connection));
            }
            self.end_members(SERVER_LOST, |member| {
                member.route().is_some_and(|route| !self.links.is_current(route))
            });
        }
        let pending = self.results.expire(|route| self.links.is_current(route));
        let servers = self.pool.servers();
        let queued: usize = servers.iter().map(|server| server.queued_bytes()).sum();
        metrics::gauge!("fleetline_realtime_server_clients").set(self.pool.client_count() as f64);
        metrics::gauge!("fleetline_realtime_server_connections").set(servers.len() as f64);
        metrics::gauge!("fleetline_realtime_server_link_bytes").set(self.links.bytes() as f64);
        metrics::gauge!("fleetline_realtime_server_pending_results").set(pending as f64);
        metrics::gauge!("fleetline_realtime_server_queue_bytes").set(queued as f64);
    }

    pub(crate) fn health_issues(&self) -> Vec<Finding> {
        let node = self.parts.peers.me;
        let settings = self.parts.settings.now();
        self.refusals.forget(|hub| !settings.is_default_mode(hub));
        let mut issues = self.refusals.issues_of_node(node);
        issues.extend(health::silent_servers(node, &self.pool.servers()));
        issues
    }

    /// Ends the connections that new settings don't allow.
    pub(crate) fn on_settings(&self) {
        for server in self.pool.servers() {
            server.enforce(&self.parts.settings);
        }
        let settings = self.parts.settings.now();
        if !settings.modes.is_empty() {
            self.end_members(MODE_CHANGED, |member| {
                member.tunnel.is_none() && settings.is_default_mode(member.hub.as_str())
            });
        }
    }

    /// Ends all server connections and refuses new ones, so that app servers connect to another node.
    pub(crate) fn shut_down(&self) {
        self.pool.shut_down();
    }

    fn end_members(&self, reason: &'static str, is_affected: impl Fn(&Member) -> bool) {
        for member in self.parts.registry.all() {
            if is_affected(&member) {
                member.outbox.end(End::Retry(reason));
            }
        }
    }
}

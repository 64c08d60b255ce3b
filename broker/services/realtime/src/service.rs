//! The SignalR service of one node: constructs its parts, runs them, and offers the public API.
//!
//! The HTTP routes, functions, the console and the node call only this API, which delegates to the parts (see
//! `lib.rs`). Other nodes reach the same parts through `peer_handler.rs`.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_hub::cluster::{Cluster, ServiceCallHandler, ServiceId};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::periodic;
use fleetline_realtime_protocol::Encoded;
use fleetline_runtime::Service;
use fleetline_runtime::health::Finding;
use fleetline_runtime::rpc::Router;
use fleetline_types::NodeId;
use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

use crate::app_servers::{AppServers, Parts};
use crate::bridge::Bridges;
use crate::client_events::{ClientEvents, Events};
use crate::client_queue::End;
use crate::clients::Clients;
use crate::clock::Clock;
use crate::command::{Action, Command};
use crate::connection::Shared;
use crate::fanout::Fanout;
use crate::framed_message::Outgoing;
use crate::group_listing::Listing;
use crate::group_repair::GroupRepair;
use crate::groups::{GroupAction, GroupError, Groups, unavailable};
use crate::invoke::{InvokeError, Invoker};
use crate::key::{Destination, Key};
use crate::key_registration::Interest;
use crate::limits::RealtimeOptions;
use crate::lookup::Lookup;
use crate::peer_handler::PeerHandler;
use crate::peers::Peers;
use crate::presence::Presence;
use crate::publish::{PublishError, Publisher};
use crate::registry::{CONNECTION_SHARDS, Registry};
use crate::revocation;
use crate::settings::{Live, Settings};
use crate::stats::{RealtimeStats, Stats};
use crate::tokens::Tokens;
use crate::upstream::Upstream;
use crate::user_groups::Store;

/// How long a shutdown waits for the disconnect events.
const DISCONNECT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);
/// The interval of periodic maintenance.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Hubs that are listed in [`RealtimeStats`].
const HUBS_SHOWN: usize = 100;

/// The SignalR hubs of one node.
pub struct Realtime {
    cluster: Arc<dyn Cluster>,
    peers: Peers,
    settings: Arc<Live>,
    tokens: Tokens,
    registry: Arc<Registry>,
    interest: Arc<Interest>,
    presence: Arc<Presence>,
    group_repair: GroupRepair,
    fanout: Arc<Fanout>,
    events: Arc<Events>,
    stats: Arc<Stats>,
    /// The parts that serve both this node's callers and other nodes.
    parts: Arc<PeerHandler>,
    router: Router<PeerHandler>,
    bridges: Bridges,
    interest_refresh: Duration,
    /// Bytes in outboxes, by part of the connections; each part is counted once a minute.
    queued: Mutex<Vec<usize>>,
}

impl Realtime {
    /// Constructs the service, which answers other nodes from now on.
    pub fn new(cluster: Arc<dyn Cluster>, options: RealtimeOptions) -> Arc<Realtime> {
        let RealtimeOptions { endpoint, session, limits } = options;
        let devices = cluster.devices();
        let clock = Clock::new();
        let stats = Arc::<Stats>::default();
        let settings = Arc::new(Live::new(cluster.clone()));

        // Membership and lookup.
        let peers = Peers::new(cluster.clone(), limits.call_wait);
        let registry = Arc::new(Registry::new(devices.partitions(), limits.groups_max));
        let lookup = Arc::new(Lookup::new(peers.clone(), registry.clone(), clock, limits.interest_expiry));
        let interest = Arc::new(Interest::new(peers.clone(), registry.clone(), limits.interest_keys_max));
        let memberships = Arc::new(Store::new(devices.clone()));
        let presence = Arc::new(Presence::new(
            registry.clone(),
            interest.clone(),
            lookup.clone(),
            memberships.clone(),
            devices.clone(),
            limits.join_wait,
        ));
        let group_repair = GroupRepair {
            registry: registry.clone(),
            interest: interest.clone(),
            presence: presence.clone(),
            memberships: memberships.clone(),
        };

        // From publishers to clients.
        let pool = devices.memory_pool();
        let fanout = Arc::new(Fanout::new(registry.clone(), stats.clone(), &limits, &pool));
        let publisher =
            Publisher::new(peers.clone(), registry.clone(), lookup.clone(), fanout.clone(), &limits, &pool);
        let publisher = Arc::new(publisher);
        let bridges = Bridges::new(settings.clone(), publisher.clone(), &limits);

        // From clients to their user's code.
        let upstream = Upstream::new(cluster.address_rule(), &limits);
        let events = Arc::new(Events::new(settings.clone(), stats.clone(), upstream, &limits));
        let groups = Arc::new(Groups {
            peers: peers.clone(),
            registry: registry.clone(),
            lookup: lookup.clone(),
            presence: presence.clone(),
            memberships,
        });
        let listing =
            Arc::new(Listing { peers: peers.clone(), registry: registry.clone(), lookup: lookup.clone() });
        let app_servers = Arc::new(AppServers::new(Parts {
            peers: peers.clone(),
            settings: settings.clone(),
            registry: registry.clone(),
            presence: presence.clone(),
            lookup: lookup.clone(),
            groups: groups.clone(),
            listing: listing.clone(),
            stats: stats.clone(),
            budget: fanout.budget.clone(),
        }));
        let shared = Arc::new(Shared {
            settings: settings.clone(),
            presence: presence.clone(),
            events: events.clone(),
            app_servers: app_servers.clone(),
            stats: stats.clone(),
            clock,
            pool,
            backlog_max: limits.backlog_max.max(1),
            queue_bytes_max: limits.queue_bytes_max,
            upload_bytes_max: limits.upload_bytes_max,
        });
        let parts = Arc::new(PeerHandler {
            groups,
            listing,
            app_servers,
            invoker: Invoker {
                peers: peers.clone(),
                registry: registry.clone(),
                lookup: lookup.clone(),
                stats: stats.clone(),
                wait: limits.invoke_wait,
            },
            clients: Arc::new(Clients {
                shared,
                peers: peers.clone(),
                registry: registry.clone(),
                lookup: lookup.clone(),
                devices: devices.clone(),
                session,
                limits: limits.clone(),
            }),
            publisher,
            lookup,
        });
        let service = Arc::new(Realtime {
            cluster: cluster.clone(),
            peers,
            tokens: Tokens::new(settings.clone(), devices, endpoint),
            settings,
            registry,
            interest,
            presence,
            group_repair,
            fanout,
            events,
            stats,
            router: parts.router(),
            parts,
            bridges,
            interest_refresh: limits.interest_refresh,
            queued: Mutex::new(vec![0; CONNECTION_SHARDS]),
        });
        cluster.serve_service(ServiceId::REALTIME, service.clone());
        service
    }

    /// Follows the settings, maintains directories and memberships, and runs the bridges, until it is dropped.
    pub async fn run(self: Arc<Self>) {
        tokio::join!(self.maintain(), self.group_repair.run(), self.bridges.run(&self.cluster));
    }

    async fn maintain(&self) {
        let mut leaders = self.peers.watch_leaders();
        let mut settings = self.cluster.changes();
        let mut tick = periodic::interval(MAINTENANCE_INTERVAL);
        let mut part = 0;
        let mut refreshed = Instant::now();
        let mut enforced = None;
        loop {
            self.settings.reload().await;
            let version = revocation::version(&self.settings);
            if enforced.replace(version) != Some(version) {
                self.parts.app_servers.on_settings();
                self.parts.clients.end_revoked().await;
            }
            tokio::select! {
                _ = tick.tick() => {
                    let refresh = refreshed.elapsed() >= self.interest_refresh;
                    if refresh {
                        refreshed = Instant::now();
                    }
                    self.interest.look(refresh);
                    self.look_after(part);
                    part = (part + 1) % CONNECTION_SHARDS;
                }
                Ok(()) = leaders.changed() => self.interest.look(false),
                Ok(()) = settings.changed() => {}
            }
        }
    }

    fn look_after(&self, part: usize) {
        self.parts.lookup.forget_old();
        self.parts.app_servers.maintain();
        let members = self.registry.part(part);
        self.presence.end_memberships(&members);
        self.queued.lock()[part] = members.iter().map(|member| member.outbox.bytes()).sum();
        let stats = self.counts();
        metrics::gauge!("fleetline_realtime_connections").set(stats.connections as f64);
        metrics::counter!("fleetline_realtime_bytes_out_total").absolute(stats.sent_bytes);
        metrics::gauge!("fleetline_realtime_waiting_bytes").set(stats.waiting_bytes as f64);
        metrics::gauge!("fleetline_realtime_queue_bytes").set(stats.queued_bytes as f64);
        metrics::gauge!("fleetline_realtime_directory_keys").set(stats.directory_keys as f64);
    }

    /// Queues a message for sending. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// When the queue is full.
    pub fn publish(&self, hub: &str, to: &Destination, message: Encoded) -> Result<(), PublishError> {
        self.stats.on_published();
        self.parts.publisher.publish(Command::new(hub, to, Action::Send(Outgoing::new(message))))
    }

    /// Ends connections; clients are told the reason. To be called within a runtime.
    ///
    /// # Errors
    /// When the queue is full.
    pub fn close(&self, hub: &str, of: &Destination, reason: Option<String>) -> Result<(), PublishError> {
        self.parts.publisher.publish(Command::new(hub, of, Action::Close(reason)))
    }

    /// Closes a user's connections, except for some. [`Destination::User`] has no exclusion list.
    pub(crate) fn close_user_except(
        &self,
        hub: &str,
        user: &str,
        excluded: Vec<String>,
        reason: Option<String>,
    ) -> Result<(), PublishError> {
        let of = Destination::User(user.to_owned());
        let command = Command::new(hub, &of, Action::Close(reason));
        self.parts.publisher.publish(Command { excluded: excluded.into(), ..command })
    }

    /// The URL and the access token for a client of a hub. `None` while there are no keys.
    pub fn negotiate(
        &self,
        hub: &str,
        user: Option<&str>,
        claims: &[(String, String)],
        lifetime: Duration,
    ) -> Option<(String, String)> {
        self.tokens.client(hub, user, claims, lifetime, None)
    }

    /// The same for a connection that ends at `close_at_secs`.
    pub fn negotiate_until(
        &self,
        hub: &str,
        user: Option<&str>,
        claims: &[(String, String)],
        lifetime: Duration,
        close_at_secs: u64,
    ) -> Option<(String, String)> {
        self.tokens.client(hub, user, claims, lifetime, Some(close_at_secs))
    }

    /// The same for the console's page, whose hub no other token opens. Its connection ends at `close_at_secs`.
    /// `None` as long as there are no keys, or no `connectionSecret`.
    pub fn negotiate_console(
        &self,
        user: &str,
        lifetime: Duration,
        close_at_secs: u64,
    ) -> Option<(String, String)> {
        self.tokens.console(user, lifetime, close_at_secs)
    }

    /// The connection string for backends and bindings. `None` as long as there are no keys.
    pub fn connection_string(&self) -> Option<String> {
        self.tokens.connection_string()
    }

    /// Changes a group membership. Returns whether the connection exists or, for a removal, whether the user was a
    /// member.
    ///
    /// # Errors
    /// When it was not done everywhere.
    pub async fn group_action(&self, hub: &str, action: GroupAction) -> Result<bool, GroupError> {
        self.parts.groups.change(hub, action).await
    }

    /// Whether a user is in a group, by a stored membership or through a current connection.
    ///
    /// # Errors
    /// When a node or a partition that is needed doesn't answer.
    pub async fn is_user_in_group(&self, hub: &str, user: &str, group: &str) -> Result<bool, GroupError> {
        self.parts.groups.has_user(hub, user, group).await
    }

    /// Whether a connection is there, on any node.
    ///
    /// # Errors
    /// When a node that is needed doesn't answer.
    pub async fn has_connection(&self, hub: &str, connection: &str) -> Result<bool, GroupError> {
        let node = self.parts.lookup.node_of(&hub.to_lowercase(), connection).await;
        Ok(node.map_err(unavailable)?.is_some())
    }

    /// Whether a hub has a connection on any node. A publisher can use this to avoid useless work.
    ///
    /// # Errors
    /// When a node that is needed doesn't answer.
    pub async fn is_watched(&self, hub: &str) -> Result<bool, GroupError> {
        self.has_members(&Key::hub(&hub.to_lowercase())).await
    }

    /// Whether a hub, user or group has a connection on any node.
    pub(crate) async fn has_members(&self, key: &Key) -> Result<bool, GroupError> {
        self.parts.lookup.has_members(key).await.map_err(unavailable)
    }

    /// Calls a method of one client and waits for what it answers: a JSON text, or none when the method has no
    /// result. `arguments` is a JSON array.
    ///
    /// # Errors
    /// When there is no answer, or the client answers with an error.
    pub async fn invoke(
        &self,
        hub: &str,
        connection: &str,
        target: &str,
        arguments: Bytes,
    ) -> Result<Option<Bytes>, InvokeError> {
        self.parts.invoker.invoke(hub, connection, target, arguments).await
    }

    /// Has functions of this node handle clients' events, before upstreams are asked.
    pub fn on_client_event(&self, handler: Arc<dyn ClientEvents>) {
        self.events.set_functions(handler);
    }

    /// The service's statistics. This walks all keys to list the hubs, so don't call it often.
    pub fn stats(&self) -> RealtimeStats {
        RealtimeStats { hubs: self.registry.hubs(HUBS_SHOWN), ..self.counts() }
    }

    /// The same without the list of hubs, which costs little.
    pub fn counts(&self) -> RealtimeStats {
        let mut stats = RealtimeStats {
            connections: self.registry.count(),
            waiting_bytes: self.fanout.bytes() + self.parts.publisher.bytes(),
            directory_keys: self.parts.lookup.directory_keys(),
            lost: self.parts.publisher.lost(),
            queued_bytes: self.queued.lock().iter().sum(),
            ..RealtimeStats::default()
        };
        self.stats.fill(&mut stats);
        stats
    }

    /// The hubs that have a connection to this node, with their number of connections here.
    pub fn hub_connections(&self) -> Vec<(String, usize)> {
        let with_count = |hub: String| {
            let count = self.registry.members(&Key::hub(&hub))?.count();
            Some((hub, count))
        };
        self.registry.hubs(HUBS_SHOWN).into_iter().filter_map(with_count).collect()
    }

    /// The part of [`RealtimeStats::sent`] and [`RealtimeStats::sent_bytes`] that is the console's own live feed.
    pub fn sent_to_consoles(&self) -> (u64, u64) {
        self.stats.sent_to_consoles()
    }

    /// Disconnects all clients and app servers, so that they reconnect to another node.
    pub fn shut_down(&self) {
        for member in self.registry.all() {
            member.outbox.end(End::Shutdown);
        }
        self.parts.app_servers.shut_down();
    }

    /// Where connections and members are.
    pub(crate) fn lookup(&self) -> &Lookup {
        &self.parts.lookup
    }

    pub(crate) fn listing(&self) -> &Listing {
        &self.parts.listing
    }

    /// The connections of clients.
    pub(crate) fn clients(&self) -> &Arc<Clients> {
        &self.parts.clients
    }

    pub(crate) fn cluster(&self) -> &dyn Cluster {
        &*self.cluster
    }

    pub(crate) fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.cluster.devices()
    }

    /// Issues and verifies access tokens.
    pub(crate) fn tokens(&self) -> &Tokens {
        &self.tokens
    }

    /// Default mode.
    pub(crate) fn app_servers(&self) -> &Arc<AppServers> {
        &self.parts.app_servers
    }

    /// The settings with every change that any node has acknowledged, if the control group can confirm that.
    pub(crate) async fn latest_settings(&self) -> Arc<Settings> {
        if let Err(error) = self.cluster.latest_settings().await {
            tracing::debug!(%error, "the settings may be out of date");
        }
        self.settings()
    }

    /// The settings for checking a token. The task that follows them may not have seen a change of the keys yet.
    pub(crate) fn settings(&self) -> Arc<Settings> {
        self.settings.refresh();
        self.settings.now()
    }
}

#[async_trait]
impl Service for Realtime {
    async fn run(self: Arc<Self>) {
        Realtime::run(self).await;
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }

    fn health_issues(&self) -> Vec<Finding> {
        [self.parts.app_servers.health_issues(), self.events.health_issues()].concat()
    }

    /// Returns when the user's code has handled the clients' disconnect events, or after a time limit.
    async fn drain(&self) {
        self.shut_down();
        drop(tokio::time::timeout(DISCONNECT_TIMEOUT, self.events.sources.closed()).await);
    }
}

#[async_trait]
impl ServiceCallHandler for Realtime {
    async fn on_call(&self, from: NodeId, body: Bytes) -> Result<Bytes, String> {
        self.router.on_call(from, body).await
    }
}

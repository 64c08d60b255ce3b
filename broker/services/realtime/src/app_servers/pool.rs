//! The server connections of this node, and the clients that are assigned to them. The clients may be on any node.
//!
//! Invariant: a client is assigned only to a connection that is in the pool, so removing a connection finds all its clients.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use fleetline_realtime_protocol::app_server::ServiceMessage;
use fleetline_types::NodeId;
use parking_lot::RwLock;

use super::server_connection::ServerConnection;
use crate::limits::SERVER_CONNECTIONS_MAX;
use crate::peer_messages::relay::{Item, outcome};
use crate::tunnel::Route;

const SHUTTING_DOWN: &str = "the node is shutting down";

/// The app server's end of a tunnel.
#[derive(Clone)]
pub(super) struct Assigned {
    pub(super) server: Arc<ServerConnection>,
    pub(super) route: Route,
}

#[derive(Default)]
struct State {
    by_hub: HashMap<String, Vec<Arc<ServerConnection>>>,
    /// By connection ID.
    clients: HashMap<String, Assigned>,
    is_shut_down: bool,
}

impl State {
    /// The connection with the fewest clients among those that the item allows. Silent connections come last.
    fn choose(&self, item: &Item) -> Option<&Arc<ServerConnection>> {
        self.by_hub
            .get(&item.hub)?
            .iter()
            .filter(|server| !server.is_weak && !server.is_draining.load(Relaxed))
            .filter(|server| item.server.is_empty() || server.identity.server == item.server)
            .min_by_key(|server| {
                (server.is_silent.load(Relaxed), server.is_busy(), server.clients.load(Relaxed))
            })
    }
}

#[derive(Default)]
pub(super) struct Pool(RwLock<State>);

impl Pool {
    pub(super) fn insert(&self, server: &Arc<ServerConnection>) -> Result<(), String> {
        let mut state = self.0.write();
        if state.is_shut_down {
            return Err(SHUTTING_DOWN.to_owned());
        }
        if state.by_hub.values().map(Vec::len).sum::<usize>() >= SERVER_CONNECTIONS_MAX {
            return Err(format!(
                "the node has reached its limit of {SERVER_CONNECTIONS_MAX} server connections"
            ));
        }
        state.by_hub.entry(server.hub().to_owned()).or_default().push(server.clone());
        Ok(())
    }

    /// Removes a connection, and returns its clients.
    pub(super) fn remove(&self, server: &Arc<ServerConnection>) -> Vec<(String, Route)> {
        let mut state = self.0.write();
        if let Some(servers) = state.by_hub.get_mut(server.hub()) {
            servers.retain(|other| !Arc::ptr_eq(other, server));
            if servers.is_empty() {
                state.by_hub.remove(server.hub());
            }
        }
        let clients = state.clients.extract_if(|_, client| Arc::ptr_eq(&client.server, server));
        clients.map(|(connection, client)| (connection, client.route)).collect()
    }

    /// Assigns no more clients to any of this app server's connections for the hub.
    pub(super) fn drain(&self, server: &ServerConnection) {
        // The write lock waits for assignments in progress.
        let mut state = self.0.write();
        for other in state.by_hub.get_mut(server.hub()).into_iter().flatten() {
            if other.identity.server == server.identity.server {
                other.is_draining.store(true, Relaxed);
            }
        }
    }

    pub(super) fn shut_down(&self) {
        self.0.write().is_shut_down = true;
        self.servers().iter().for_each(|server| server.end(SHUTTING_DOWN));
    }

    pub(super) fn servers(&self) -> Vec<Arc<ServerConnection>> {
        self.0.read().by_hub.values().flatten().cloned().collect()
    }

    pub(super) fn client(&self, connection: &str) -> Option<Assigned> {
        self.0.read().clients.get(connection).cloned()
    }

    pub(super) fn client_count(&self) -> usize {
        self.0.read().clients.len()
    }

    pub(super) fn clients(&self, is_wanted: impl Fn(&Assigned) -> bool) -> Vec<(String, Route)> {
        let state = self.0.read();
        let wanted = state.clients.iter().filter(|(_, client)| is_wanted(client));
        wanted.map(|(connection, client)| (connection.clone(), client.route)).collect()
    }

    pub(super) fn probe(&self, item: &Item) -> u32 {
        self.0.read().choose(item).map_or(outcome::NONE, |server| {
            let penalty = if server.is_silent.load(Relaxed) { outcome::SILENT } else { 0 };
            penalty + server.clients.load(Relaxed) + 1
        })
    }

    pub(super) fn open(&self, route: Route, item: &Item) -> u32 {
        let mut state = self.0.write();
        let server = state.choose(item).filter(|_| !state.clients.contains_key(&item.connection));
        let Some(server) = server.cloned() else { return outcome::NONE };
        if server.is_busy() {
            return outcome::FULL;
        }
        server.clients.fetch_add(1, Relaxed);
        server.send_encoded(&item.body);
        state.clients.insert(item.connection.clone(), Assigned { server, route });
        outcome::DONE
    }

    /// Passes a client's bytes to its app server.
    pub(super) fn forward(&self, route: Route, item: &Item) -> u32 {
        match self.client(&item.connection).filter(|client| client.route == route) {
            None => outcome::NONE,
            Some(client) if client.server.is_busy() => outcome::FULL,
            Some(client) => {
                client
                    .server
                    .send(&ServiceMessage::Data { connection: &item.connection, payload: &item.body });
                outcome::DONE
            }
        }
    }

    pub(super) fn announce(&self, item: &Item) {
        if let Some(client) = self.client(&item.connection)
            && client.server.identity.server != item.server
        {
            client.server.send_encoded(&item.body);
        }
    }

    /// Removes a client of `node`, and tells its app server.
    pub(super) fn close(&self, node: NodeId, connection: &str, error: &str) {
        if let Some(server) = self.release(node, connection) {
            server.send(&ServiceMessage::CloseConnection { connection, error });
        }
    }

    /// Removes a client of `node`, and returns its server connection.
    pub(super) fn release(&self, node: NodeId, connection: &str) -> Option<Arc<ServerConnection>> {
        let mut state = self.0.write();
        state.clients.get(connection).filter(|client| client.route.node == node)?;
        let server = state.clients.remove(connection)?.server;
        server.clients.fetch_sub(1, Relaxed);
        Some(server)
    }
}

//! The calls of this node's app servers that wait for a client's result (`InvokeAsync`).
//!
//! A client sends its result to its own app server, which returns it on any of its connections. So results go to all
//! nodes, and the caller's node picks them up here. Every call ends: with a result, with its client, or by a timeout.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fleetline_realtime_protocol::app_server::{ResultId, ServiceMessage};
use fleetline_realtime_protocol::limits::INVOCATION_ID_BYTES_MAX;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::CLIENT_LOST;
use super::server_connection::ServerConnection;
use crate::limits::PENDING_RESULTS_MAX;
use crate::tunnel::Route;

/// How long a client may take, as in Azure.
const RESULT_WAIT: Duration = Duration::from_secs(600);

struct Pending {
    invocation: String,
    caller: Weak<ServerConnection>,
    /// The client's node, once it is known.
    route: Option<Route>,
    deadline: Instant,
}

impl Pending {
    fn fail(&self, connection: &str, error: &str) {
        if let Some(caller) = self.caller.upgrade() {
            let id = ResultId { invocation: &self.invocation, connection, server: &caller.identity.server };
            caller.send(&ServiceMessage::Failure { id, error });
        }
    }
}

/// The waiting calls, by the client's connection ID.
#[derive(Default)]
pub(super) struct Results(Mutex<HashMap<String, Vec<Pending>>>);

impl Results {
    pub(super) fn begin(&self, caller: &Arc<ServerConnection>, id: ResultId<'_>) -> Result<(), &'static str> {
        if id.invocation.len().max(id.connection.len()) > INVOCATION_ID_BYTES_MAX {
            return Err("the invocation ID or the connection ID is too long");
        }
        let mut clients = self.0.lock();
        let calls = clients.entry(id.connection.to_owned()).or_default();
        if calls.len() >= PENDING_RESULTS_MAX {
            return Err("too many calls wait for this client");
        }
        let deadline = Instant::now() + RESULT_WAIT;
        calls.push(Pending {
            invocation: id.invocation.to_owned(),
            caller: Arc::downgrade(caller),
            route: None,
            deadline,
        });
        Ok(())
    }

    /// Records the node that has passed the call to its client.
    pub(super) fn locate(&self, id: ResultId<'_>, route: Route) {
        let mut clients = self.0.lock();
        let mut calls = clients.get_mut(id.connection).into_iter().flatten();
        if let Some(call) = calls.find(|call| call.invocation == id.invocation) {
            call.route = Some(route);
        }
    }

    /// Passes a result to its caller. An empty payload means that the caller has it already.
    pub(super) fn complete(&self, hub: &str, id: ResultId<'_>, protocol: &str, payload: &[u8]) {
        if let Some(caller) = self.take(hub, id).and_then(|call| call.caller.upgrade())
            && !payload.is_empty()
        {
            let id = ResultId { server: &caller.identity.server, ..id };
            caller.send(&ServiceMessage::Completion { id, protocol, payload });
        }
    }

    pub(super) fn fail(&self, hub: &str, id: ResultId<'_>, error: &str) {
        if let Some(call) = self.take(hub, id) {
            call.fail(id.connection, error);
        }
    }

    fn take(&self, hub: &str, id: ResultId<'_>) -> Option<Pending> {
        let mut clients = self.0.lock();
        let calls = clients.get_mut(id.connection)?;
        let at = calls.iter().position(|call| {
            call.invocation == id.invocation
                && call.caller.upgrade().is_some_and(|caller| caller.hub() == hub)
        })?;
        Some(calls.swap_remove(at))
    }

    pub(super) fn on_client_gone(&self, connection: &str) {
        let calls = self.0.lock().remove(connection);
        for call in calls.unwrap_or_default() {
            call.fail(connection, "the client has disconnected");
        }
    }

    /// Fails the calls that can't get a result any more, and returns how many remain.
    pub(super) fn expire(&self, is_current: impl Fn(Route) -> bool) -> usize {
        let now = Instant::now();
        let mut clients = self.0.lock();
        clients.retain(|connection, calls| {
            calls.retain(|call| {
                if call.deadline <= now {
                    call.fail(connection, "the client did not answer in time");
                } else if !call.route.is_none_or(&is_current) {
                    call.fail(connection, CLIENT_LOST);
                } else {
                    return call.caller.strong_count() > 0;
                }
                false
            });
            !calls.is_empty()
        });
        clients.values().map(Vec::len).sum()
    }
}

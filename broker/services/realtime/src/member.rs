//! One connection as the rest of its node sees it: its identity, its outbox and its memberships.
//!
//! The connection's task owns the session and the socket (`connection/`). All other code has a [`Member`].

use std::sync::atomic::{AtomicBool, Ordering};

use fleetline_realtime_protocol::connection_id::ConnectionId;
use fleetline_realtime_protocol::limits::USER_GROUPS_MAX;
use fleetline_realtime_protocol::names::HubName;
use fleetline_realtime_protocol::negotiate::Transport;
use fleetline_realtime_protocol::token::Claim;
use parking_lot::Mutex;

use crate::client_queue::Outbox;
use crate::key::Key;
use crate::limits::{APP_QUEUE_FACTOR, QUEUE_FACTOR, QUEUE_MESSAGES_FACTOR, RealtimeLimits};
use crate::mailbox::Mailbox;
use crate::pending_invocations::PendingInvocations;
use crate::revocation::Admission;
use crate::tunnel::{Route, Tunnel};

/// Header names with their values.
pub(crate) type Headers = Box<[(String, Vec<String>)]>;

/// A client's details from its token and its request. Kept for upstreams and functions.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct ClientInfo {
    /// Its user, if the token names one.
    pub(crate) user: Option<String>,
    /// Claims of its token, in order.
    pub(crate) claims: Vec<Claim>,
    /// The query of its request, without `?` and without secrets.
    pub(crate) query: String,
    /// The request's headers if the client is for an app server. `claims` is then in the app server's form too.
    pub(crate) app_headers: Option<Headers>,
}

fleetline_types::debug_without_secrets!(ClientInfo { user });

/// Where a connection is a member.
#[derive(Debug, Default)]
pub(crate) struct Places {
    /// Its places in the sets of its hub, its user and its groups.
    pub(crate) sets: Vec<Place>,
    /// It has left; it joins nothing any more.
    pub(crate) is_gone: bool,
    /// It has been in more groups of its user than the user's document keeps.
    pub(crate) exceeds_document: bool,
    /// Boxed, because few connections have any.
    pub(crate) left: Option<Box<LeftGroups>>,
}

/// The groups of its user that a connection has left by itself, oldest first, each with the end of the user's membership.
#[derive(Debug, Default)]
pub(crate) struct LeftGroups(Vec<(Key, u64)>);

impl LeftGroups {
    pub(crate) fn add(&mut self, key: Key, until: u64) {
        self.0.retain(|(known, _)| *known != key);
        if self.0.len() >= USER_GROUPS_MAX {
            self.0.remove(0);
        }
        self.0.push((key, until));
    }

    /// Whether the connection has left this membership. A membership with another end was added later.
    pub(crate) fn has(&self, key: &Key, until: u64) -> bool {
        self.0.iter().any(|(known, end)| known == key && *end == until)
    }
}

/// A place in a set of members.
#[derive(Debug)]
pub(crate) struct Place {
    pub(crate) key: Key,
    pub(crate) slot: u32,
    /// The connection itself was added.
    pub(crate) is_own: bool,
    /// It is there because its user is, until then (wall time in milliseconds).
    pub(crate) by_user_until: Option<u64>,
}

/// A connection.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) id: ConnectionId,
    pub(crate) hub: HubName,
    pub(crate) client: ClientInfo,
    /// That of the request through which the client receives: its newest poll or socket.
    pub(crate) admission: Mutex<Admission>,
    pub(crate) transport: Transport,
    /// It can come back on another WebSocket.
    is_resumable: AtomicBool,
    pub(crate) outbox: Outbox,
    /// The input that HTTP requests and new sockets bring to the connection's task.
    pub(crate) mailbox: Mailbox,
    /// The invocations that wait for this client's result.
    pub(crate) asked: PendingInvocations,
    pub(crate) places: Mutex<Places>,
    /// Present in default mode.
    pub(crate) tunnel: Option<Box<Tunnel>>,
}

impl Member {
    pub(crate) fn new(
        id: ConnectionId,
        hub: HubName,
        client: ClientInfo,
        transport: Transport,
        limits: &RealtimeLimits,
    ) -> Member {
        let tunnel = client.app_headers.is_some().then(Box::default);
        let bytes_factor = if tunnel.is_some() { APP_QUEUE_FACTOR } else { QUEUE_FACTOR };
        Member {
            tunnel,
            id,
            hub,
            client,
            admission: Mutex::default(),
            transport,
            is_resumable: AtomicBool::new(false),
            outbox: Outbox::new(
                limits.queue_bytes_max.saturating_mul(bytes_factor),
                limits.queue_messages_max.saturating_mul(QUEUE_MESSAGES_FACTOR),
            ),
            mailbox: Mailbox::default(),
            asked: PendingInvocations::default(),
            places: Mutex::default(),
        }
    }

    /// Where its app server is connected, once it has one.
    pub(crate) fn route(&self) -> Option<Route> {
        self.tunnel.as_ref()?.route.get().copied()
    }

    /// The key of its hub.
    pub(crate) fn hub_key(&self) -> Key {
        Key::hub(self.hub.as_str())
    }

    /// The key of its user, if it has one.
    pub(crate) fn user_key(&self) -> Option<Key> {
        self.client.user.as_ref().map(|user| Key::user(self.hub.as_str(), user))
    }

    /// Whether its client may come back on a new socket.
    pub(crate) fn is_resumable(&self) -> bool {
        self.is_resumable.load(Ordering::Relaxed)
    }

    /// Its client may, or may not, come back on a new socket.
    pub(crate) fn set_resumable(&self, is_resumable: bool) {
        self.is_resumable.store(is_resumable, Ordering::Relaxed);
    }

    /// Whether it is in the group because its user is, or by itself.
    pub(crate) fn is_in(&self, key: &Key) -> bool {
        self.places.lock().sets.iter().any(|place| place.key == *key)
    }
}

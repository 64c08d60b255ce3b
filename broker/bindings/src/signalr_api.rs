//! The interface through which outputs reach SignalR hubs.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

/// Whom a message goes to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    /// All connections of the hub.
    All,
    /// All connections of a user.
    User(String),
    /// All connections in a group.
    Group(String),
    /// One connection.
    Connection(String),
}

/// The subject that joins or leaves groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Member {
    /// All connections of a user.
    User(String),
    /// One connection.
    Connection(String),
}

/// A change of groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupAction {
    /// Joins a group.
    Add(Member, String),
    /// Leaves a group.
    Remove(Member, String),
    /// Leaves all groups.
    RemoveAll(Member),
}

/// Why a SignalR hub didn't accept an operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RealtimeError {
    /// A temporary failure.
    #[error("the SignalR hub is busy: {0}")]
    Busy(String),
    /// A permanent failure.
    #[error("the SignalR hub rejected the output: {0}")]
    Refused(String),
}

/// How a client connects.
#[derive(Clone, PartialEq, Eq)]
pub struct ConnectionInfo {
    /// The URL to connect to.
    pub url: String,
    /// The access token.
    pub access_token: String,
}

fleetline_types::debug_without_secrets!(ConnectionInfo { url });

/// SignalR hubs, as function apps and workflows see them.
#[async_trait]
pub trait RealtimeOut: Send + Sync + 'static {
    /// Calls a method of connected clients. `arguments` is a JSON array.
    async fn send(
        &self,
        hub: &str,
        destination: Destination,
        target: &str,
        arguments: Bytes,
    ) -> Result<(), RealtimeError>;

    /// Changes groups.
    async fn group(&self, hub: &str, action: GroupAction) -> Result<(), RealtimeError>;

    /// Makes an address and a token by which a client may connect.
    fn negotiate(
        &self,
        hub: &str,
        user: Option<&str>,
        claims: &[(String, String)],
        ttl: Duration,
    ) -> Result<ConnectionInfo, RealtimeError>;

    /// Like [`RealtimeOut::negotiate`], for a connection that the hub closes at a time in seconds since 1970.
    fn negotiate_until(
        &self,
        hub: &str,
        user: Option<&str>,
        claims: &[(String, String)],
        ttl: Duration,
        close_at_secs: u64,
    ) -> Result<ConnectionInfo, RealtimeError>;
}

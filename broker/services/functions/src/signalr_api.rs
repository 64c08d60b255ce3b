//! The events of SignalR clients that invoke functions, and the replies to them.

use bytes::Bytes;

/// An event of a SignalR client.
#[derive(Clone, Default, PartialEq)]
pub struct ClientEvent {
    /// The hub.
    pub hub: String,
    /// Its connection.
    pub connection: String,
    /// Its user, if it has one.
    pub user: Option<String>,
    /// `connections` or `messages`.
    pub category: String,
    /// `connected`, `disconnected`, or the name of the method that the client calls.
    pub event: String,
    /// The call's arguments: a JSON array. Empty for none.
    pub arguments: Bytes,
    /// Why the connection ended, if it did with an error.
    pub error: Option<String>,
    /// Claims of its token.
    pub claims: Vec<(String, String)>,
    /// The query of its first request.
    pub query: Vec<(String, String)>,
    /// The headers of its first request.
    pub headers: Vec<(String, String)>,
}

fleetline_types::debug_without_secrets!(ClientEvent { hub, connection, user, category, event, error });

/// A function's reply to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientReply {
    /// Its return value, JSON text; empty when it has none.
    Result(Bytes),
    /// It failed.
    Error(String),
}

//! Log lines about refused requests and dropped clients, limited in rate.

use std::fmt::Display;
use std::net::SocketAddr;

use fleetline_hub::log_limit::LogLimit;
use fleetline_types::NodeId;
use http::StatusCode;

use crate::member::Member;

static LIMIT: LogLimit = LogLimit::new();

/// An HTTP request was refused. `path` must not have the query, which can hold a token.
pub(crate) fn request_refused(client: SocketAddr, path: &str, status: StatusCode, reason: &[u8]) {
    if let Some(suppressed) = LIMIT.allow((client.ip(), status, reason)) {
        let path: String = path.chars().take(200).collect();
        let status = status.as_u16();
        let reason = String::from_utf8_lossy(reason);
        tracing::warn!(%client, ?path, status, ?reason, suppressed, "a SignalR request is refused");
    }
}

/// A client loses its connection or a call through its own fault.
pub(crate) fn client_refused(member: &Member, reason: &dyn Display) {
    let hub = member.hub.as_str();
    let user = member.client.user.as_deref();
    let reason: String = reason.to_string().chars().take(300).collect();
    if let Some(suppressed) = LIMIT.allow((hub, user, &reason)) {
        let connection = member.id.as_str();
        tracing::warn!(hub, connection, ?user, ?reason, suppressed, "a SignalR client is refused");
    }
}

/// A server connection was refused, or has ended abnormally.
pub(crate) fn server_failed(hub: &str, server: SocketAddr, reason: &str) {
    if let Some(suppressed) = LIMIT.allow((hub, server.ip(), reason)) {
        tracing::warn!(hub, %server, ?reason, suppressed, "a connection of a SignalR app server is closed");
    }
}

/// An app server has missed pings.
pub(crate) fn server_silent(hub: &str, server: SocketAddr) {
    if let Some(suppressed) = LIMIT.allow((hub, server.ip())) {
        tracing::warn!(hub, %server, suppressed, "a SignalR app server doesn't respond, so new clients prefer other app servers");
    }
}

/// A message of an app server wasn't executed, or its outcome is unknown.
pub(crate) fn server_message_dropped(hub: &str, reason: &str) {
    if let Some(suppressed) = LIMIT.allow((hub, reason)) {
        tracing::warn!(hub, ?reason, suppressed, "a request of a SignalR app server has failed");
    }
}

/// The link to a node has failed, and may have lost this many messages.
pub(crate) fn link_reset(node: NodeId, messages: usize, reason: &str) {
    if let Some(suppressed) = LIMIT.allow((node, reason)) {
        tracing::warn!(%node, messages, ?reason, suppressed, "SignalR app servers have lost contact with a node");
    }
}

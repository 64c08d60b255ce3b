//! The calls from the members of a shared subscription to its coordinator, and the share's document.

use bytes::Bytes;
use fleetline_runtime::{Codec, Table};
use fleetline_types::partition_of_key;
use prost::Message;

use crate::positions::{CursorRow, Position, PositionRow};

/// The prefix of shares' documents. `{group}/{filter}` follows.
pub(crate) const SHARE: &str = "mqtt/share/";
/// The shared subscriptions by `{group}/{filter}`.
pub(crate) const SHARES: Table<ShareRow> = Table::new(SHARE, Codec::protobuf()).ignoring_undecodable();
/// How long a share and its absent members outlive their sessions.
pub(crate) const GRACE_PERIOD_MS: u64 = 60_000;

/// A member's call to the coordinator.
#[derive(Clone, PartialEq, Message)]
pub struct ShareCall {
    /// Group and filter: what follows `$share/`.
    #[prost(string, tag = "1")]
    pub share: String,
    /// The member's client id.
    #[prost(string, tag = "2")]
    pub client: String,
    /// The number of its session's connection.
    #[prost(uint64, tag = "3")]
    pub number: u64,
    /// Counts the connection's fetches.
    #[prost(uint64, tag = "4")]
    pub turn: u64,
    /// The messages that the member has finished.
    #[prost(message, repeated, tag = "5")]
    pub done: Vec<PositionRow>,
    /// In a fetch: all messages that the member holds, including finished messages that the coordinator hasn't confirmed.
    #[prost(message, repeated, tag = "6")]
    pub has: Vec<PositionRow>,
    /// The number of messages that it can take; 0 if the call is not a fetch.
    #[prost(uint32, tag = "7")]
    pub room: u32,
    /// Seconds that its session outlives the connection.
    #[prost(uint32, tag = "8")]
    pub kept_secs: u32,
    /// The member disconnects. Without a persistent session, it leaves for good.
    #[prost(bool, tag = "9")]
    pub leaves: bool,
    /// The member takes QoS 2. When it disconnects, `has` lists the QoS 2 messages that it has begun to deliver.
    #[prost(bool, tag = "10")]
    pub is_once: bool,
    /// Counts the connection's subscriptions.
    #[prost(uint32, tag = "11")]
    pub subscription: u32,
    /// Tells this subscription from others that the client had, over all of its connections.
    #[prost(uint64, tag = "12")]
    pub joined: u64,
    /// Tells the member's session from other sessions with the same client id. 0: unknown.
    #[prost(uint64, tag = "13")]
    pub session: u64,
    /// This is the first call of a connection. It is answered when the share's document has the member.
    #[prost(bool, tag = "14")]
    pub joins: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ShareAnswer {
    #[prost(message, repeated, tag = "1")]
    pub(super) messages: Vec<GivenRow>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct GivenRow {
    #[prost(uint32, tag = "1")]
    pub(super) partition: u32,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) message: Bytes,
}

/// The document of a share.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ShareRow {
    #[prost(message, repeated, tag = "1")]
    pub(crate) cursors: Vec<CursorRow>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) members: Vec<MemberRow>,
    /// The unfinished messages before the cursors.
    #[prost(message, repeated, tag = "3")]
    pub(crate) open: Vec<PositionRow>,
    /// Topics whose messages aren't done from an offset on, although they lie before the cursor.
    #[prost(message, repeated, tag = "4")]
    pub(crate) parked: Vec<ParkedRow>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ParkedRow {
    #[prost(uint32, tag = "1")]
    pub(crate) partition: u32,
    /// The hash of the topic.
    #[prost(fixed32, tag = "2")]
    pub(crate) topic: u32,
    #[prost(uint64, tag = "3")]
    pub(crate) from: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct MemberRow {
    #[prost(string, tag = "1")]
    pub(crate) client: String,
    #[prost(uint64, tag = "2")]
    pub(crate) until_ms: u64,
    /// The QoS 2 messages that are bound to the member. The next three fields are set only if there are any.
    #[prost(message, repeated, tag = "3")]
    pub(crate) bound: Vec<PositionRow>,
    #[prost(uint64, tag = "4")]
    pub(crate) number: u64,
    #[prost(uint32, tag = "5")]
    pub(crate) subscription: u32,
    #[prost(uint64, tag = "6")]
    pub(crate) joined: u64,
    /// As in [`ShareCall::session`]. It is 0 if the member was stored below feature level 3.
    #[prost(fixed64, tag = "7")]
    pub(crate) session: u64,
}

/// The hash by which documents name a topic.
pub(crate) fn topic_hash(topic: &str) -> u32 {
    partition_of_key(topic.as_bytes(), u32::MAX).0
}

pub(super) fn positions(rows: &[PositionRow]) -> impl Iterator<Item = Position> {
    rows.iter().map(PositionRow::place)
}

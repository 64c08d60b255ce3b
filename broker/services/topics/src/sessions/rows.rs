//! The stored form of a session's document: a [`SessionRow`], followed by an [`Extension`].
//!
//! Both are parts of one protobuf message, with different field numbers. Code that writes a session back must keep both.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use fleetline_devices::ConnectionPlace;
use fleetline_runtime::{Codec, Table};
use prost::Message;

use super::takeover_backoff::TakeoverRow;
use crate::clients::grant::GrantRow;
use crate::positions::{CursorRow, PositionRow};

/// The prefix of sessions' documents. The client ID follows.
pub(crate) const SESSION: &str = "mqtt/session/";
/// The sessions by client ID.
pub(super) const SESSIONS: Table<(SessionRow, Extension)> = Table::new(
    SESSION,
    Codec::new(
        |(row, extension)| encode(row, extension),
        |bytes| decode(&bytes).ok_or_else(|| "not a session".to_owned()),
    ),
)
.ignoring_undecodable();
/// The same documents as bytes, so that a write needs no copy of the row.
pub(super) const ENCODED_SESSIONS: Table<Bytes> = Table::new(SESSION, Codec::RAW);

/// The stored state of a session.
#[derive(Clone, PartialEq, Message)]
pub struct SessionRow {
    /// The connection that owns it; `None` while the client is offline.
    #[prost(message, optional, tag = "1")]
    pub owner: Option<ConnectionPlace>,
    /// The login that it belongs to.
    #[prost(string, tag = "2")]
    pub login: String,
    /// The session expiry interval, in seconds.
    #[prost(uint32, tag = "3")]
    pub expiry_secs: u32,
    /// When its last connection ended; 0 while it has a connection.
    #[prost(uint64, tag = "4")]
    pub ended_ms: u64,
    /// Its subscriptions. The stored row of a session with a subscription journal has only the latest changes.
    #[prost(message, repeated, tag = "5")]
    pub subscriptions: Vec<SubscriptionRow>,
    /// Its position in each partition.
    #[prost(message, repeated, tag = "6")]
    pub cursors: Vec<CursorRow>,
    /// The messages in flight to the client.
    #[prost(message, repeated, tag = "7")]
    pub open: Vec<InFlightRow>,
    /// The will of its current or last connection.
    #[prost(message, optional, tag = "8")]
    pub will: Option<WillRow>,
    /// A random number that distinguishes it from earlier sessions of the client ID.
    #[prost(uint64, tag = "10")]
    pub since: u64,
    /// Wills that are due and perhaps not published yet.
    #[prost(message, repeated, tag = "11")]
    pub due: Vec<WillRow>,
    /// The recent takeovers, if its connection has taken it from another connection.
    #[prost(message, optional, boxed, tag = "12")]
    pub contest: Option<Box<TakeoverRow>>,
    /// The messages before its cursors that wait for a permission to return.
    #[prost(message, optional, boxed, tag = "19")]
    pub withheld: Option<Box<WithheldRow>>,
}

/// The messages that partly forbidden subscriptions have passed without delivering them.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct WithheldRow {
    /// Their positions in the log.
    #[prost(message, repeated, tag = "1")]
    pub messages: Vec<PositionRow>,
    /// The fingerprint of permissions with which none of them has to be read again; 0 if that is unknown.
    #[prost(fixed64, tag = "2")]
    pub forbidden_by: u64,
}

/// A subscription of a session.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SubscriptionRow {
    /// The filter.
    #[prost(string, tag = "1")]
    pub filter: String,
    /// The highest QoS to deliver with.
    #[prost(uint32, tag = "2")]
    pub qos: u32,
    /// The option No Local: the client doesn't get its own messages.
    #[prost(bool, tag = "3")]
    pub no_local: bool,
    /// Messages keep their retain flag.
    #[prost(bool, tag = "4")]
    pub retain_as_published: bool,
    /// The subscription identifier; 0 for none.
    #[prost(uint32, tag = "5")]
    pub id: u32,
    /// The offset at which it starts in each partition that it reaches.
    #[prost(message, repeated, tag = "6")]
    pub since: Vec<CursorRow>,
    /// The retained messages that it has yet to get.
    #[prost(message, optional, tag = "7")]
    pub retained: Option<RetainedRow>,
    /// For a shared subscription: distinguishes it from the client's earlier subscriptions to the share.
    #[prost(uint64, tag = "8")]
    pub joined: u64,
    /// For a shared subscription: the QoS 2 messages that the session has taken, until the share has marked them as done.
    #[prost(message, repeated, tag = "9")]
    pub taken: Vec<PositionRow>,
    /// Its login has lost the permission for it. Its backlog starts at `since`, although the session's cursors move on.
    #[prost(bool, tag = "10")]
    pub suspended: bool,
    /// The parts of the filter that its connections have been permitted, oldest first.
    #[prost(message, repeated, tag = "11")]
    pub scopes: Vec<ScopeRow>,
}

/// The rules that applied to a filter at some time. The default is the whole filter.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ScopeRow {
    /// The allow rules that overlap the filter; none if one rule covers it.
    #[prost(string, repeated, tag = "1")]
    pub allow: Vec<String>,
    /// The deny rules that overlap the filter.
    #[prost(string, repeated, tag = "2")]
    pub deny: Vec<String>,
}

/// Retained messages that a subscription hasn't got yet.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RetainedRow {
    /// The partitions that are left. The last one is read first.
    #[prost(uint32, repeated, tag = "1")]
    pub partitions: Vec<u32>,
    /// The document name at which reading continues in that partition.
    #[prost(string, tag = "2")]
    pub from: String,
    /// The offsets from which the subscription gets messages from the log. By default, those at which it started.
    #[prost(message, repeated, tag = "3")]
    pub until: Vec<CursorRow>,
}

/// A message in flight to the client.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct InFlightRow {
    /// Its packet id.
    #[prost(uint32, tag = "1")]
    pub id: u32,
    /// Its position in the log.
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    /// Its position in the log.
    #[prost(uint64, tag = "3")]
    pub offset: u64,
    /// The client has sent PUBREC.
    #[prost(bool, tag = "4")]
    pub received: bool,
    /// The QoS with which it is sent as a retained message; 0 if it comes from the log.
    #[prost(uint32, tag = "5")]
    pub retained: u32,
    /// It comes from the log, with QoS 1 instead of 2.
    #[prost(bool, tag = "6")]
    pub may_repeat: bool,
    /// It comes from a shared subscription, with QoS 2.
    #[prost(bool, tag = "7")]
    pub shared: bool,
}

/// A will.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct WillRow {
    /// The partition of its topic.
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// The will delay interval, in seconds.
    #[prost(uint32, tag = "2")]
    pub delay_secs: u32,
    /// The message, as a batch.
    #[prost(bytes = "bytes", tag = "3")]
    pub batch: Bytes,
    /// Its deduplication name, which is unique among the client's wills.
    #[prost(string, tag = "4")]
    pub name: String,
    /// Once it is due: a number that is at least its connection's number, and below that of the next connection.
    #[prost(uint64, tag = "5")]
    pub connection: u64,
}

/// The fields of a session that its connection doesn't keep in the row. A session that was stored below feature level 3 has none.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Extension {
    /// The session's `login` is the authenticated client, or empty for an anonymous one. Otherwise it is the user name of CONNECT.
    #[prost(bool, tag = "13")]
    pub(crate) login_is_identity: bool,
    /// The number of the first segment of the subscription journal.
    #[prost(uint64, tag = "14")]
    pub(crate) first_segment: u64,
    /// The number after the last segment.
    #[prost(uint64, tag = "15")]
    pub(crate) end_segment: u64,
    /// Filters that were unsubscribed since the last segment was written.
    #[prost(string, repeated, tag = "16")]
    pub(crate) unsubscribed: Vec<String>,
    /// The topics of unacknowledged retained messages, by packet id. The log may no longer have these messages.
    #[prost(btree_map = "uint32, string", tag = "17")]
    pub(crate) retained_topics: BTreeMap<u32, String>,
    /// The address of the last connection, if the setting `mqtt-anonymous` admitted it. Its will needs a rule for this address.
    #[prost(string, tag = "18")]
    pub(crate) anonymous_from: String,
    /// What the authentication service granted the last connection. If it is set, `login` is not a stored client.
    #[prost(message, optional, boxed, tag = "20")]
    pub(crate) grant: Option<Box<GrantRow>>,
    /// The digest of the credentials of the login that set the will, or the due wills.
    #[prost(fixed64, optional, tag = "21")]
    pub(crate) will_credentials: Option<u64>,
}

impl Extension {
    pub(crate) fn segments(&self) -> Range<u64> {
        self.first_segment..self.end_segment
    }
}

pub(crate) fn encode(row: &SessionRow, extension: &Extension) -> Bytes {
    let mut value = row.encode_to_vec();
    value.extend(extension.encode_to_vec());
    value.into()
}

pub(crate) fn decode(value: &Bytes) -> Option<(SessionRow, Extension)> {
    Some((SessionRow::decode(value.clone()).ok()?, Extension::decode(value.clone()).ok()?))
}

/// A session's document as it was read.
#[derive(Clone, Debug)]
pub(crate) struct StoredSession {
    pub(crate) client: String,
    pub(crate) version: u64,
    pub(crate) row: SessionRow,
    pub(crate) extension: Extension,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::grant::RuleRow;

    #[test]
    fn the_stored_form_is_pinned() {
        let row = SessionRow { login: "a".to_owned(), ..SessionRow::default() };
        assert_eq!(encode(&row, &Extension::default()), &b"\x12\x01a"[..], "the form of 0.2.0");
        let extension = Extension {
            login_is_identity: true,
            first_segment: 2,
            end_segment: 3,
            unsubscribed: vec!["b".to_owned()],
            retained_topics: [(7, "c".to_owned())].into(),
            anonymous_from: "d".to_owned(),
            grant: None,
            will_credentials: None,
        };
        let value = encode(&row, &extension);
        assert_eq!(
            value,
            &b"\x12\x01a\x68\x01\x70\x02\x78\x03\x82\x01\x01b\x8a\x01\x05\x08\x07\x12\x01c\x92\x01\x01d"[..]
        );
        assert_eq!(decode(&value), Some((row, extension)));
        let rules = vec![RuleRow { filter: "a".to_owned(), allows: true, except: 0 }];
        assert_eq!(RuleRow { except: 0b100_100, ..RuleRow::default() }.encode_to_vec(), b"\x18\x24");
        let grant = GrantRow {
            publish: rules.clone(),
            subscribe: rules,
            is_complete: true,
            attributes: "{}".to_owned(),
        };
        assert_eq!(
            Extension { grant: Some(Box::new(grant)), ..Extension::default() }.encode_to_vec(),
            b"\xa2\x01\x14\x0a\x05\x0a\x01a\x10\x01\x12\x05\x0a\x01a\x10\x01\x18\x01\x22\x02{}"
        );
        let with_will = Extension { will_credentials: Some(3), ..Extension::default() };
        assert_eq!(with_will.encode_to_vec(), b"\xa9\x01\x03\0\0\0\0\0\0\0");
        let suspended = SubscriptionRow { suspended: true, ..SubscriptionRow::default() };
        assert_eq!(suspended.encode_to_vec(), b"\x50\x01");
        let scopes = vec![ScopeRow { allow: vec!["x".to_owned()], deny: vec!["y".to_owned()] }];
        let narrowed = SubscriptionRow { scopes, ..SubscriptionRow::default() };
        assert_eq!(narrowed.encode_to_vec(), b"\x5a\x06\x0a\x01x\x12\x01y");
        let withheld =
            WithheldRow { messages: vec![PositionRow { partition: 1, offset: 2 }], forbidden_by: 3 };
        let waiting = SessionRow { withheld: Some(Box::new(withheld)), ..SessionRow::default() };
        assert_eq!(waiting.encode_to_vec(), b"\x9a\x01\x0f\x0a\x04\x08\x01\x10\x02\x11\x03\0\0\0\0\0\0\0");
    }
}

//! Encodes the messages for app servers.
//!
//! The SDK misreads a message whose extension map has a key of another message type, so the maps are mostly empty.

use super::ResultId;
use crate::msgpack::write_prefix;
use crate::msgpack_tokens::Pack;
use crate::token::Claim;

/// The key of the hub protocol's name in an extension map.
const PROTOCOL: u64 = 3;

/// The outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckStatus {
    /// It was done, or the answer is yes.
    Ok = 1,
    /// Its subject doesn't exist, or the answer is no.
    NotFound = 2,
    /// The outcome is unknown.
    Timeout = 3,
    /// It was refused.
    Error = 4,
}

/// A message for an app server.
#[derive(Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ServiceMessage<'a> {
    /// The answer to the handshake: an error, or an empty text for success.
    Handshake(&'a str),
    /// A keep-alive, with alternating keys and values.
    Ping(&'a [&'a str]),
    /// A new client.
    OpenConnection {
        /// The client's connection ID.
        connection: &'a str,
        /// The claims from [`crate::token::app_claims`].
        claims: &'a [Claim],
        /// The request's headers. Names must be unique.
        headers: &'a [(String, Vec<String>)],
        /// The request's query, with its `?`.
        query: &'a str,
        /// The name of the client's protocol.
        protocol: &'a str,
    },
    /// A client has gone.
    CloseConnection {
        /// The client's connection ID.
        connection: &'a str,
        /// The reason; empty for a normal end.
        error: &'a str,
    },
    /// Bytes from a client.
    Data {
        /// The client's connection ID.
        connection: &'a str,
        /// The bytes, which may end within a hub message.
        payload: &'a [u8],
    },
    /// Why the service closes the server connection.
    Error(&'a str),
    /// The answer to a request.
    Ack {
        /// The request's ID.
        ack: i64,
        /// The outcome.
        status: AckStatus,
        /// The reason for a failure.
        message: &'a str,
    },
    /// A page of a group's members.
    GroupPage {
        /// The request's ID.
        ack: i64,
        /// Connection IDs with their users.
        members: &'a [(&'a str, Option<&'a str>)],
        /// The token for the next page.
        continuation: Option<&'a str>,
    },
    /// Refuses the request for a signing key.
    AccessKeyRefused {
        /// The type of the error.
        kind: &'a str,
        /// The reason.
        error: &'a str,
    },
    /// Tells a client's app server that another app server waits for a result of that client.
    Invoke {
        /// The call.
        id: ResultId<'a>,
        /// The invocation, by protocol name.
        payloads: &'a [(&'a str, &'a [u8])],
    },
    /// A client's result.
    Completion {
        /// The call.
        id: ResultId<'a>,
        /// The name of the client's protocol.
        protocol: &'a str,
        /// The completion message. It is empty if the caller has received the result directly.
        payload: &'a [u8],
    },
    /// A call of a client has failed.
    Failure {
        /// The call.
        id: ResultId<'a>,
        /// The reason.
        error: &'a str,
    },
}

fleetline_types::debug_without_secrets!(enum ServiceMessage<'_> {
    Handshake(error),
    Ping {},
    OpenConnection { connection, protocol },
    CloseConnection { connection, error },
    Data { connection },
    Error(error),
    Ack { ack, status, message },
    GroupPage { ack },
    AccessKeyRefused { kind, error },
    Invoke {},
    Completion { protocol },
    Failure { error },
});

impl ServiceMessage<'_> {
    /// Appends the message with its length prefix.
    pub fn write(&self, out: &mut Vec<u8>) {
        let mut pack = Pack::default();
        self.pack(&mut pack);
        write_prefix(pack.len(), out);
        out.extend_from_slice(&pack.into_vec());
    }

    /// The message with its length prefix.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.write(&mut out);
        out
    }

    fn pack(&self, pack: &mut Pack) {
        match *self {
            ServiceMessage::Handshake(error) => {
                begin(pack, 2, &[error], 2);
                pack.map(0);
                pack.nil();
            }
            ServiceMessage::Ping(texts) => begin(pack, 3, texts, 0),
            ServiceMessage::OpenConnection { connection, claims, headers, query, protocol } => {
                begin(pack, 4, &[connection], 4);
                pack.map(claims.len());
                for claim in claims {
                    pack.str(&claim.kind);
                    pack.str(&claim.value);
                }
                pack.map(headers.len());
                for (name, values) in headers {
                    pack.str(name);
                    pack.array(values.len());
                    values.iter().for_each(|value| pack.str(value));
                }
                pack.str(query);
                protocol_extension(pack, protocol);
            }
            ServiceMessage::CloseConnection { connection, error } => {
                begin(pack, 5, &[connection, error], 2);
                pack.map(0);
                pack.map(0);
            }
            ServiceMessage::Data { connection, payload } => {
                begin(pack, 6, &[connection], 2);
                pack.bin(payload);
                pack.map(0);
            }
            ServiceMessage::Error(error) => begin(pack, 15, &[error], 0),
            ServiceMessage::Ack { ack, status, message } => {
                begin_ack(pack, ack, status, message);
                pack.nil();
            }
            ServiceMessage::GroupPage { ack, members, continuation } => {
                begin_ack(pack, ack, AckStatus::Ok, "");
                pack.bin(&page(members, continuation));
            }
            ServiceMessage::AccessKeyRefused { kind, error } => {
                begin(pack, 29, &[], 5);
                for text in [None, None, Some(kind), Some(error)] {
                    pack.str_or_nil(text);
                }
                pack.map(0);
            }
            ServiceMessage::Invoke { id, payloads } => {
                begin(pack, 34, &[id.invocation, id.connection, id.server], 2);
                pack.map(payloads.len());
                for (protocol, payload) in payloads {
                    pack.str(protocol);
                    pack.bin(payload);
                }
                pack.map(0);
            }
            ServiceMessage::Completion { id, protocol, payload } => {
                begin(pack, 35, &[id.invocation, id.connection, id.server, protocol], 2);
                pack.bin(payload);
                protocol_extension(pack, protocol);
            }
            ServiceMessage::Failure { id, error } => {
                begin(pack, 36, &[id.invocation, id.connection, id.server, error], 1);
                pack.map(0);
            }
        }
    }
}

/// Starts a message with its type and its leading strings. The caller adds `more` items.
fn begin(pack: &mut Pack, kind: u64, texts: &[&str], more: usize) {
    pack.array(1 + texts.len() + more);
    pack.uint(kind);
    texts.iter().for_each(|text| pack.str(text));
}

/// Writes an acknowledgement up to its payload.
fn begin_ack(pack: &mut Pack, ack: i64, status: AckStatus, message: &str) {
    begin(pack, 20, &[], 5);
    pack.int(ack);
    pack.uint(status as u64);
    pack.str(message);
    pack.map(0);
}

fn protocol_extension(pack: &mut Pack, protocol: &str) {
    pack.map(1);
    pack.uint(PROTOCOL);
    pack.str(protocol);
}

fn page(members: &[(&str, Option<&str>)], continuation: Option<&str>) -> Vec<u8> {
    let mut pack = Pack::default();
    pack.array(2);
    pack.array(members.len());
    for (connection, user) in members {
        pack.array(2);
        pack.str(connection);
        pack.str_or_nil(*user);
    }
    pack.str_or_nil(continuation);
    pack.into_vec()
}

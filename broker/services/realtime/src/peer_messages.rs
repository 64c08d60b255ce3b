//! The messages between the SignalR services of different nodes.
//!
//! Field numbers are never reused. A hub message travels as its target and its JSON arguments. The receiving node
//! encodes it once for each protocol that its clients use.

use bytes::Bytes;
use fleetline_realtime_protocol::{Encoded, Message as HubMessage};
use fleetline_runtime::Codec;
use fleetline_runtime::rpc::{Method, ServiceId};
use prost::{Message, Oneof};

use crate::command::{Action, Command, Target};
use crate::framed_message::Outgoing;
use crate::key::Key;

pub(crate) mod relay;

/// The only method of this service. The protobuf field of [`Ask`] identifies the request.
pub(crate) const CALL: Method<Call, Answer> =
    Method::unnumbered(ServiceId::REALTIME, Codec::protobuf(), Codec::protobuf());

/// A request of one node to another.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Call {
    #[prost(oneof = "Ask", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12")]
    pub(crate) ask: Option<Ask>,
}

/// The kinds of requests.
#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum Ask {
    /// To the owner of a directory or of connections: route these commands. The answer has `covered` and `missed`.
    #[prost(message, tag = "1")]
    Publish(Batch),
    /// To a node with members: deliver these commands to them.
    #[prost(message, tag = "2")]
    Deliver(Batch),
    /// To the owner of a directory: register these keys.
    #[prost(message, tag = "3")]
    Interest(InterestUpdate),
    /// To the former owner of a directory: remove the caller's registration.
    #[prost(message, tag = "4")]
    Forget(Forget),
    /// To the owner of a directory: who has members of this key? Answered by `nodes` and `covered`.
    #[prost(message, tag = "5")]
    Targets(Targets),
    /// Put members into groups or take them out. Answered by `found`.
    #[prost(message, tag = "6")]
    Change(Change),
    /// Is it there? Answered by `found`.
    #[prost(message, tag = "7")]
    Look(Look),
    /// To the node that a connection's ID names: the caller has adopted it. The answer has `found` if another node has
    /// it.
    #[prost(message, tag = "8")]
    Adopt(Adopt),
    /// A client's request, to the node that owns its connection. Answered by `reply`.
    #[prost(message, tag = "9")]
    Client(ClientRequest),
    /// To the node that has a connection: call its client, and give back what it answers. Answered by `reply`.
    #[prost(message, tag = "10")]
    Invoke(Invoke),
    /// Which members of a key do you have? Answered by `listed` and `next`.
    #[prost(message, tag = "11")]
    List(List),
    /// The traffic of default mode. Answered by `relayed`.
    #[prost(message, tag = "12")]
    Relay(relay::RelayBatch),
}

/// Commands, in the order in which their origin took them.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Batch {
    /// The node that took them from a publisher.
    #[prost(uint64, tag = "1")]
    pub(crate) origin: u64,
    /// Differs each time that node's process starts.
    #[prost(uint64, tag = "2")]
    pub(crate) incarnation: u64,
    /// Which lane of the origin they come through; numbers count per lane.
    #[prost(uint64, tag = "3")]
    pub(crate) lane: u64,
    /// The commands, with increasing numbers. This may be only a part of the batch.
    #[prost(message, repeated, tag = "4")]
    pub(crate) commands: Vec<WireCommand>,
    /// The first number of the whole batch.
    #[prost(uint64, tag = "5")]
    pub(crate) first: u64,
    /// The nodes that have a backlog at the origin, which sends to them itself.
    #[prost(uint64, repeated, tag = "6")]
    pub(crate) without: Vec<u64>,
}

/// One command.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct WireCommand {
    #[prost(uint64, tag = "1")]
    pub(crate) number: u64,
    /// The key, unless it is for one connection.
    #[prost(string, tag = "2")]
    pub(crate) key: String,
    /// The hub of the connection.
    #[prost(string, tag = "3")]
    pub(crate) hub: String,
    /// The connection.
    #[prost(string, tag = "4")]
    pub(crate) connection: String,
    #[prost(string, repeated, tag = "5")]
    pub(crate) excluded: Vec<String>,
    /// The message, unless connections are to be closed.
    #[prost(message, optional, tag = "6")]
    pub(crate) message: Option<WireMessage>,
    /// Why they are to be closed.
    #[prost(string, optional, tag = "7")]
    pub(crate) reason: Option<String>,
}

/// A message.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct WireMessage {
    #[prost(string, tag = "1")]
    pub(crate) target: String,
    /// A JSON array.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) arguments: Bytes,
    /// The same in MessagePack, if the back end has written it itself.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub(crate) packed: Option<Bytes>,
}

/// Keys that a node has members of.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct InterestUpdate {
    #[prost(uint32, tag = "1")]
    pub(crate) partition: u32,
    /// The term of the leader that is told.
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) incarnation: u64,
    /// 0 starts a new registration. Later updates are numbered consecutively.
    #[prost(uint64, tag = "4")]
    pub(crate) number: u64,
    /// This update completes the registration.
    #[prost(bool, tag = "5")]
    pub(crate) is_complete: bool,
    #[prost(string, repeated, tag = "6")]
    pub(crate) added: Vec<String>,
    #[prost(string, repeated, tag = "7")]
    pub(crate) removed: Vec<String>,
}

/// Removes the caller's registration from a directory.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Forget {
    #[prost(uint32, tag = "1")]
    pub(crate) partition: u32,
}

/// Asks which nodes have members under a key.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Targets {
    #[prost(string, tag = "1")]
    pub(crate) key: String,
}

/// A change of groups.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Change {
    #[prost(string, tag = "1")]
    pub(crate) hub: String,
    /// The user whose connections are meant, or
    #[prost(string, tag = "2")]
    pub(crate) user: String,
    /// the connection.
    #[prost(string, tag = "3")]
    pub(crate) connection: String,
    /// The group; empty: all groups.
    #[prost(string, tag = "4")]
    pub(crate) group: String,
    /// Put in; else take out.
    #[prost(bool, tag = "5")]
    pub(crate) is_add: bool,
    /// Until when a user is in the group (wall time in milliseconds).
    #[prost(uint64, tag = "6")]
    pub(crate) until_ms: u64,
    /// The asked node may ask the one that has the connection.
    #[prost(bool, tag = "7")]
    pub(crate) may_forward: bool,
}

/// Is it there?
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Look {
    #[prost(string, tag = "1")]
    pub(crate) hub: String,
    /// A key with a member, or
    #[prost(string, tag = "2")]
    pub(crate) key: String,
    /// a connection, or
    #[prost(string, tag = "3")]
    pub(crate) connection: String,
    /// a user with a connection in
    #[prost(string, tag = "4")]
    pub(crate) user: String,
    /// this group.
    #[prost(string, tag = "5")]
    pub(crate) group: String,
}

/// A call that a client answers.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Invoke {
    #[prost(string, tag = "1")]
    pub(crate) hub: String,
    #[prost(string, tag = "2")]
    pub(crate) connection: String,
    #[prost(string, tag = "3")]
    pub(crate) target: String,
    /// A JSON array.
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) arguments: Bytes,
}

/// Which members?
#[derive(Clone, PartialEq, Message)]
pub(crate) struct List {
    #[prost(string, tag = "1")]
    pub(crate) key: String,
    /// The slot to begin at.
    #[prost(uint64, tag = "2")]
    pub(crate) from: u64,
    /// How many at most.
    #[prost(uint64, tag = "3")]
    pub(crate) limit: u64,
}

/// A member.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Listed {
    #[prost(string, tag = "1")]
    pub(crate) connection: String,
    #[prost(string, optional, tag = "2")]
    pub(crate) user: Option<String>,
}

/// A connection lives on another node than its id says.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Adopt {
    #[prost(string, tag = "1")]
    pub(crate) connection: String,
    /// It has ended.
    #[prost(bool, tag = "2")]
    pub(crate) is_over: bool,
}

/// A request of a client whose connection is on another node.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub(crate) struct ClientRequest {
    /// 1 poll, 2 post, 3 delete.
    #[prost(uint32, tag = "1")]
    pub(crate) kind: u32,
    #[prost(string, tag = "2")]
    pub(crate) connection: String,
    #[prost(string, tag = "3")]
    pub(crate) hub: String,
    #[prost(string, tag = "4")]
    pub(crate) user: String,
    #[prost(bool, tag = "5")]
    pub(crate) has_user: bool,
    #[prost(message, repeated, tag = "6")]
    pub(crate) claims: Vec<WireClaim>,
    #[prost(string, tag = "7")]
    pub(crate) query: String,
    /// Of a poll: it stands for a stream of events.
    #[prost(bool, tag = "8")]
    pub(crate) is_events: bool,
    /// Of a post.
    #[prost(bytes = "bytes", tag = "9")]
    pub(crate) body: Bytes,
    /// Of a poll for a stream of events: the first one.
    #[prost(bool, tag = "10")]
    pub(crate) is_first: bool,
    /// Time for its handshake, if its token says one.
    #[prost(uint64, tag = "11")]
    pub(crate) handshake_ms: u64,
    /// When it has to end (Unix seconds), if its token says so.
    #[prost(uint64, tag = "12")]
    pub(crate) close_at_secs: u64,
    /// Time to its next poll, if its token says one.
    #[prost(uint64, tag = "13")]
    pub(crate) poll_grace_ms: u64,
    /// The request's headers for the app server. There is at least one in default mode, and none in serverless mode.
    #[prost(message, repeated, tag = "14")]
    pub(crate) app_headers: Vec<WireHeader>,
    /// The ID of the access key that has signed the token, or empty.
    #[prost(bytes = "vec", tag = "15")]
    pub(crate) key_id: Vec<u8>,
    /// The client's IP address, or empty.
    #[prost(string, tag = "16")]
    pub(crate) address: String,
    /// The stamp of the user's session, if the token has one.
    #[prost(string, optional, tag = "17")]
    pub(crate) session: Option<String>,
}

fleetline_types::debug_without_secrets!(ClientRequest { kind, connection, hub, user });

/// A header of a client's request.
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub(crate) struct WireHeader {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(string, repeated, tag = "2")]
    pub(crate) values: Vec<String>,
}

fleetline_types::debug_without_secrets!(WireHeader { name });

impl ClientRequest {
    pub(crate) const POLL: u32 = 1;
    pub(crate) const POST: u32 = 2;
    pub(crate) const DELETE: u32 = 3;
}

/// A claim of a token.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct WireClaim {
    #[prost(string, tag = "1")]
    pub(crate) kind: String,
    #[prost(string, tag = "2")]
    pub(crate) value: String,
}

/// The response to a client's request, or a client's reply to a call.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct ClientReply {
    /// Of a request: that of HTTP. Of a call: see the constants.
    #[prost(uint32, tag = "1")]
    pub(crate) status: u32,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) body: Bytes,
}

/// The outcomes of a call. The statuses are those that a backend receives.
impl ClientReply {
    /// The body is the result.
    pub(crate) const RESULT: u32 = 200;
    /// The method has none.
    pub(crate) const NO_RESULT: u32 = 204;
    pub(crate) const BAD_ARGUMENTS: u32 = 400;
    /// The connection isn't there.
    pub(crate) const GONE: u32 = 404;
    /// The body is what the client says of it.
    pub(crate) const CLIENT_FAILED: u32 = 424;
    pub(crate) const BUSY: u32 = 429;
    pub(crate) const LATE: u32 = 504;
}

/// A node's response.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Answer {
    /// See the constants.
    #[prost(uint32, tag = "1")]
    pub(crate) outcome: u32,
    /// The nodes that have received their commands, or that need none.
    #[prost(uint64, repeated, tag = "2")]
    pub(crate) covered: Vec<u64>,
    /// The numbers of the commands whose connection is unknown.
    #[prost(uint64, repeated, tag = "3")]
    pub(crate) missed: Vec<u64>,
    /// Nodes that have members.
    #[prost(uint64, repeated, tag = "4")]
    pub(crate) nodes: Vec<u64>,
    #[prost(bool, tag = "5")]
    pub(crate) found: bool,
    #[prost(message, optional, tag = "6")]
    pub(crate) reply: Option<ClientReply>,
    #[prost(message, repeated, tag = "7")]
    pub(crate) listed: Vec<Listed>,
    /// The slot where the list goes on; 0: it is complete.
    #[prost(uint64, tag = "8")]
    pub(crate) next: u64,
    #[prost(message, optional, tag = "9")]
    pub(crate) relayed: Option<relay::RelayAnswer>,
}

impl Answer {
    /// It was done.
    pub(crate) const DONE: u32 = 0;
    /// The asked node doesn't lead the partition in that term.
    pub(crate) const NOT_LEADER: u32 = 1;
    /// The update is out of sequence, so the caller must register all keys again.
    pub(crate) const AGAIN: u32 = 2;
    /// The asked node has too much to do, or the connection is in too many groups.
    pub(crate) const BUSY: u32 = 3;

    pub(crate) fn done() -> Answer {
        Answer::default()
    }

    pub(crate) fn not_done(outcome: u32) -> Answer {
        Answer { outcome, ..Answer::default() }
    }

    pub(crate) fn found(found: bool) -> Answer {
        Answer { found, ..Answer::default() }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.outcome == Answer::DONE
    }
}

impl WireCommand {
    /// Encodes a command with its number.
    pub(crate) fn new(number: u64, command: &Command) -> WireCommand {
        let mut wire = WireCommand { number, excluded: command.excluded.to_vec(), ..WireCommand::default() };
        match &command.target {
            Target::Key(key) => wire.key = key.as_str().to_owned(),
            Target::Connection { hub, id } => {
                wire.hub = hub.to_string();
                wire.connection = id.to_string();
            }
        }
        match &command.action {
            Action::Send(message) => wire.message = message_of(message),
            Action::Close(reason) => wire.reason.clone_from(reason),
        }
        wire
    }

    /// Decodes the command; `None` if it is invalid.
    pub(crate) fn command(&self) -> Option<Command> {
        let target = if self.connection.is_empty() {
            Target::Key(Key::parse(&self.key)?)
        } else {
            Target::Connection { hub: self.hub.as_str().into(), id: self.connection.as_str().into() }
        };
        let action = match &self.message {
            Some(message) => {
                let target = &message.target;
                let arguments = message.arguments.clone();
                let encoded = match message.packed.clone() {
                    Some(packed) => Encoded::invocation_in_both(target, arguments, packed),
                    None => Encoded::invocation(target, arguments),
                };
                Action::Send(Outgoing::new(encoded.ok()?))
            }
            None => Action::Close(self.reason.clone()),
        };
        Some(Command { target, excluded: self.excluded.clone().into(), action })
    }
}

/// Only invocations travel between nodes, because every published message is an invocation.
fn message_of(message: &Outgoing) -> Option<WireMessage> {
    let encoded = message.encoded()?;
    match encoded.as_message() {
        HubMessage::Invocation(call) => {
            let arguments = call.arguments.array().to_json().unwrap_or_else(|_| Bytes::from_static(b"[]"));
            let packed = encoded.packed_arguments().cloned();
            Some(WireMessage { target: call.target.clone(), arguments, packed })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_survive_the_way() {
        let message = Encoded::invocation_in_both(
            "t",
            Bytes::from_static(b"[1,\"a\"]"),
            Bytes::from_static(b"\x92\x02\xa1b"),
        );
        let message = Outgoing::new(message.expect("both"));
        let command = Command {
            target: Target::Key(Key::group("chat", "g/1")),
            excluded: vec!["x".to_owned()].into(),
            action: Action::Send(message.clone()),
        };
        let bytes = WireCommand::new(7, &command).encode_to_vec();
        let back = WireCommand::decode(&bytes[..]).expect("bytes");
        assert_eq!(back.number, 7);
        let back = back.command().expect("order");
        assert_eq!((&back.target, &back.excluded), (&command.target, &command.excluded));
        let Action::Send(sent) = back.action else { panic!("not a message") };
        let (sent, message) = (sent.encoded().unwrap(), message.encoded().unwrap());
        assert_eq!(sent.json(), message.json());
        assert_eq!(sent.msgpack(), message.msgpack());

        let close = Command {
            target: Target::Connection { hub: "chat".into(), id: "c".into() },
            excluded: Vec::new().into(),
            action: Action::Close(None),
        };
        let back = WireCommand::new(8, &close).command().expect("order");
        assert!(matches!(back.action, Action::Close(None)));
        assert_eq!(back.target, close.target);
        assert!(WireCommand::default().command().is_none());
    }
}

//! The requests that gateways send to a partition's leader about its devices, and the responses.
//!
//! They are encoded as protobuf, because the leader may be another node. They are exchanged only between adjacent
//! releases and are never stored.

mod fleet;
pub(crate) mod search_messages;

use bytes::Bytes;
use prost::{Message, Oneof};

use crate::command::{DeviceCommand, DeviceReply, ErrorReply, OpenSession};
use crate::function_commit::Commit;
use crate::rows::{
    CommandRow, ConnectionPlace, DesiredChange, DeviceHead, DeviceKey, DeviceRow, DocumentRow, FenceRow,
    SessionRow, TwinRow,
};
use search_messages::{Found, Search};

pub use fleet::*;

/// The credential with which an identity authenticates to the leader that has its keys.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Proof {
    /// The credential that the client presented.
    #[prost(oneof = "Shown", tags = "1, 2, 3, 4")]
    pub shown: Option<Shown>,
}

/// A credential that a client presented.
#[derive(Clone, PartialEq, Eq, Oneof)]
#[prost(skip_debug)]
pub enum Shown {
    /// A token signed with a key of the identity itself; its resource and expiry were checked by the
    /// gateway.
    #[prost(string, tag = "1")]
    Token(String),
    /// A certificate whose private key the peer has proved to have.
    #[prost(message, tag = "2")]
    Certificate(CertificateProof),
    /// The gateway has checked a policy's token, or a service acts.
    #[prost(bool, tag = "3")]
    Policy(bool),
    /// An IoT Edge gateway connects for the identity.
    #[prost(message, tag = "4")]
    Gateway(GatewayProof),
}

fleetline_types::debug_without_secrets!(
    enum Shown {
        Token {},
        Certificate(proof),
        Policy(value),
        Gateway(proof),
    }
);

/// The credential of an IoT Edge gateway. The identity's leader doesn't have its keys, and checks only `scope`.
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub struct GatewayProof {
    /// The gateway's ID.
    #[prost(string, tag = "1")]
    pub device: String,
    /// The token of its `$edgeHub`, until the gateway's leader has verified it.
    #[prost(string, tag = "2")]
    pub token: String,
    /// The gateway's scope. It is empty until the token is verified, so an unverified token opens nothing.
    #[prost(string, tag = "3")]
    pub scope: String,
}

fleetline_types::debug_without_secrets!(GatewayProof { device, scope });

/// The facts about a client certificate that the leader checks.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CertificateProof {
    /// Thumbprint, hex, upper case.
    #[prost(string, tag = "1")]
    pub sha1: String,
    /// Thumbprint, hex, upper case.
    #[prost(string, tag = "2")]
    pub sha256: String,
    /// Its subject's common name.
    #[prost(string, tag = "3")]
    pub common_name: String,
    /// The certificate currently chains to a CA that the hub trusts.
    #[prost(bool, tag = "4")]
    pub chained: bool,
}

/// The identity to read, and the position to continue from.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Ask {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// Its session; 0 for a service.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// A sequence number or version. Only later items are returned.
    #[prost(uint64, tag = "3")]
    pub after: u64,
    /// The maximum number of items.
    #[prost(uint32, tag = "4")]
    pub limit: u32,
}

impl Ask {
    /// As the limit of [`Request::Commands`], this asks for a page that includes the locked messages.
    pub const WITH_LOCKED: u32 = u32::MAX;
}

/// Opens a session.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Connect {
    /// The session; `auth_version` and `credential` are filled in by the leader.
    #[prost(message, required, tag = "1")]
    pub open: OpenSession,
    /// The identity's proof.
    #[prost(message, required, tag = "2")]
    pub proof: Proof,
}

/// Checks a proof.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Verify {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// Its proof.
    #[prost(message, required, tag = "2")]
    pub proof: Proof,
}

/// Lists identities.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct List {
    /// The key to begin at.
    #[prost(bytes = "bytes", tag = "1")]
    pub from: Bytes,
    /// The maximum number of items.
    #[prost(uint32, tag = "2")]
    pub limit: u32,
    /// Only modules of this device; empty: all.
    #[prost(string, tag = "3")]
    pub device: String,
}

/// Registers a gateway with the leader.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct GatewaySync {
    /// The gateway's node and incarnation (the connection is 0). Sessions of earlier incarnations have ended.
    #[prost(message, required, tag = "1")]
    pub place: ConnectionPlace,
}

/// Reads documents.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AskDocuments {
    /// A document's name, or a name prefix.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Whether to read all documents with this prefix, instead of a single document.
    #[prost(bool, tag = "2")]
    pub all: bool,
    /// The name to begin at.
    #[prost(string, tag = "3")]
    pub from: String,
    /// The maximum number of items.
    #[prost(uint32, tag = "4")]
    pub limit: u32,
    /// The leader doesn't confirm its leadership with the followers, so the answer may be stale, and an idle partition stays
    /// quiescent.
    #[prost(bool, tag = "5")]
    pub lately: bool,
}

impl AskDocuments {
    /// Asks for the document of this name.
    pub fn one(name: impl Into<String>) -> AskDocuments {
        AskDocuments { name: name.into(), limit: 1, ..AskDocuments::default() }
    }

    /// Asks for at most `limit` documents with this prefix, from the name `from` on.
    pub fn page(prefix: impl Into<String>, from: impl Into<String>, limit: u32) -> AskDocuments {
        AskDocuments { name: prefix.into(), all: true, from: from.into(), limit, lately: false }
    }
}

/// Stores a batch of a topic partition once.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PublishOnce {
    /// The deduplication names and the sending connection.
    #[prost(message, required, tag = "1")]
    pub once: crate::Once,
    /// The batch; empty when names are only released.
    #[prost(bytes = "bytes", tag = "2")]
    pub batch: Bytes,
}

/// A document with its name.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NamedDocument {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The document.
    #[prost(message, required, tag = "2")]
    pub row: DocumentRow,
}

/// The envelope of a request.
#[derive(Clone, PartialEq, Message)]
pub struct DeviceRequest {
    /// The request.
    #[prost(oneof = "Request", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16")]
    pub request: Option<Request>,
}

/// A request to a partition's leader.
#[derive(Clone, PartialEq, Oneof)]
pub enum Request {
    /// Propose a command; answered by `reply`.
    #[prost(message, tag = "1")]
    Change(DeviceCommand),
    /// Answered by `reply` with an opened session, and `device`.
    #[prost(message, tag = "2")]
    Connect(Connect),
    /// Answered by `verified`.
    #[prost(message, tag = "3")]
    Verify(Verify),
    /// Identity, twin and session; answered by `views` (one or none).
    #[prost(message, tag = "4")]
    Get(Ask),
    /// Answered by `views` and `next`.
    #[prost(message, tag = "5")]
    List(List),
    /// Cloud-to-device messages after a sequence number; answered by `commands`.
    #[prost(message, tag = "6")]
    Commands(Ask),
    /// Changes of the desired properties after a version; answered by `changes`, or by a view if some are no longer
    /// kept.
    #[prost(message, tag = "7")]
    Desired(Ask),
    /// Fences after a number (`after`); answered by `fences`.
    #[prost(message, tag = "8")]
    Fences(Ask),
    /// Answered by `head`.
    #[prost(bool, tag = "9")]
    Head(bool),
    /// Answered by `head`.
    #[prost(message, tag = "10")]
    Sync(GatewaySync),
    /// Propose a commit; answered by `committed`.
    #[prost(message, tag = "11")]
    Commit(Commit),
    /// Answered by `documents`.
    #[prost(message, tag = "12")]
    Documents(AskDocuments),
    /// Answered by `reply`. If some records were stored before, nothing is appended. The reply then has an item for
    /// each record, with the number 1 for the duplicates.
    #[prost(message, tag = "13")]
    PublishOnce(PublishOnce),
    /// Answered by `found`.
    #[prost(message, tag = "14")]
    Search(Search),
    /// Answered by `fleet`.
    #[prost(message, tag = "15")]
    Fleet(FleetAsk),
    /// Answered by `reply`, which has the guard's new version or its refusal.
    #[prost(message, tag = "16")]
    GuardedAppend(crate::GuardedAppend),
}

/// An identity with its twin, its session and its counters.
#[derive(Clone, PartialEq, Message)]
pub struct DeviceView {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub device: DeviceRow,
    /// Its twin.
    #[prost(message, required, tag = "2")]
    pub twin: TwinRow,
    /// Its session.
    #[prost(message, optional, tag = "3")]
    pub session: Option<SessionRow>,
    /// The number of its queued cloud-to-device messages.
    #[prost(uint32, tag = "4")]
    pub commands: u32,
    /// The stored time of its last message, or 0. It lags behind the stream; see [`crate::NoteActivity`].
    #[prost(uint64, tag = "5")]
    pub last_message_ms: u64,
}

/// The result of a successful credential check.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Verified {
    /// The version of the credentials that it was checked against.
    #[prost(uint64, tag = "1")]
    pub auth_version: u64,
    /// The identity's generation.
    #[prost(string, tag = "2")]
    pub generation: String,
    /// Fences up to this number have been seen by the check.
    #[prost(uint32, tag = "3")]
    pub fence: u32,
    /// The check has seen no change after this number, which is comparable with session epochs.
    #[prost(uint64, tag = "4")]
    pub epoch: u64,
    /// The identity's authentication type ([`crate::AuthKind`]).
    #[prost(int32, tag = "5")]
    pub kind: i32,
    /// The authentication method of this login ([`Proof::method`]).
    #[prost(string, tag = "6")]
    pub method: String,
    /// The credential that the proof has matched ([`crate::CredentialSlot`]).
    #[prost(int32, tag = "7")]
    pub credential: i32,
}

impl Verified {
    /// Adds the result of the check to the command that opens the session.
    pub fn admit(&self, open: OpenSession) -> OpenSession {
        OpenSession { auth_version: self.auth_version, credential: self.credential, ..open }
    }
}

impl Proof {
    /// The authentication method as records store it. It is short because every device record contains it, and is
    /// expanded when records are shown to consumers.
    pub fn method(&self) -> &'static str {
        match &self.shown {
            None => "",
            Some(Shown::Token(_) | Shown::Gateway(_)) => "s",
            Some(Shown::Policy(_)) => "p",
            Some(Shown::Certificate(_)) => "x",
        }
    }
}

/// A response. The request determines which fields are set.
#[derive(Clone, PartialEq, Message)]
pub struct DeviceAnswer {
    /// Why the request was refused.
    #[prost(message, optional, tag = "1")]
    pub error: Option<ErrorReply>,
    /// The command's reply.
    #[prost(message, optional, tag = "2")]
    pub reply: Option<DeviceReply>,
    /// The result of the credential check.
    #[prost(message, optional, tag = "3")]
    pub verified: Option<Verified>,
    /// Identities.
    #[prost(message, repeated, tag = "4")]
    pub views: Vec<DeviceView>,
    /// Where the next page begins; empty at the end.
    #[prost(bytes = "bytes", tag = "5")]
    pub next: Bytes,
    /// Commands.
    #[prost(message, repeated, tag = "6")]
    pub commands: Vec<CommandRow>,
    /// Desired changes.
    #[prost(message, repeated, tag = "7")]
    pub changes: Vec<DesiredChange>,
    /// Fences.
    #[prost(message, repeated, tag = "8")]
    pub fences: Vec<FenceRow>,
    /// Some requested fences are no longer listed, so the gateway must recheck every session.
    #[prost(bool, tag = "9")]
    pub fences_forgotten: bool,
    /// Counters.
    #[prost(message, optional, tag = "10")]
    pub head: Option<DeviceHead>,
    /// Documents, in the order of their names.
    #[prost(message, repeated, tag = "11")]
    pub documents: Vec<NamedDocument>,
    /// The reply to each change of a commit.
    #[prost(message, optional, tag = "12")]
    pub committed: Option<DeviceReply>,
    /// A lower bound for the end offset of the partition's stream. Set in responses with documents.
    #[prost(uint64, tag = "13")]
    pub end: u64,
    /// The result of a search.
    #[prost(message, optional, tag = "14")]
    pub found: Option<Found>,
    /// Indexes, counts, job results or assigned identities.
    #[prost(message, optional, tag = "15")]
    pub fleet: Option<FleetAnswer>,
    /// Why `Get` has found no identity, if its device is moving between hubs.
    #[prost(message, optional, tag = "16")]
    pub moving: Option<ErrorReply>,
}

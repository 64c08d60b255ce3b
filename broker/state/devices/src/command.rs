//! The replicated commands that change a partition's devices, and their replies.
//!
//! ```text
//! entry head = 0x40, version u8 = 1     entry body = DeviceCommand (prost)
//! ```
//!
//! The first byte of an entry's head distinguishes a device command from a stream command. Field numbers are never
//! reused. A command is validated before it is proposed ([`DeviceCommand::check`]) and again when it is applied. A
//! command that this release does not know stops the replica.

mod bounds;
mod fleet;
pub(crate) mod moves;
mod partial_update;
mod reply;

use bytes::Bytes;
use fleetline_codec::DecodeError;
use fleetline_types::Feature;
use prost::{Message, Oneof};

use crate::document::{Emit, PutDocument};
use crate::error::DeviceError;
use crate::level_limits::DeviceLimits;
use crate::rows::{
    CommandRow, ConnectionPlace, CredentialSlot, DeviceKey, DeviceSpec, DisconnectReason, EventRow,
    GatewayGrant, SubscriptionRow, UploadRow, WillRow,
};
use crate::strict_decode;

pub use fleet::*;
pub use moves::{
    ARRIVAL_SUFFIX, ARRIVING_REASON, Arrive, Depart, MESSAGES_FORBIDDEN, MovedIdentity, PARCEL_BYTES_MAX,
    Parcel, TICKETS_PREFIX, Ticket, copy_conflict,
};
pub use partial_update::PartialUpdate;
pub use reply::{DeviceReply, ErrorReply, SessionOpened};

/// The first byte of the head of an entry that holds a command for devices.
pub const HEAD_KIND: u8 = 0x40;
const VERSION: u8 = 1;

/// The precondition of a change.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Condition {
    /// See the constants.
    #[prost(uint32, tag = "1")]
    pub kind: u32,
    /// The etag's number, for [`Condition::TAG`].
    #[prost(uint64, tag = "2")]
    pub tag: u64,
}

impl Condition {
    /// It must not exist.
    pub const ABSENT: u32 = 0;
    /// It must exist.
    pub const ANY: u32 = 1;
    /// It must exist with this etag.
    pub const TAG: u32 = 2;
    /// No condition. The object is created if it doesn't exist.
    pub const UPSERT: u32 = 3;

    /// It must not exist.
    pub fn absent() -> Condition {
        Condition { kind: Condition::ABSENT, tag: 0 }
    }

    /// It must exist.
    pub fn any() -> Condition {
        Condition { kind: Condition::ANY, tag: 0 }
    }

    /// It must exist with this etag.
    pub fn tag(tag: u64) -> Condition {
        Condition { kind: Condition::TAG, tag }
    }

    /// The document must still have this version, which is 0 if it must not exist.
    pub fn at_version(version: u64) -> Condition {
        if version == 0 { Condition::absent() } else { Condition::tag(version) }
    }

    /// No condition.
    pub fn upsert() -> Condition {
        Condition { kind: Condition::UPSERT, tag: 0 }
    }
}

/// Creates or updates a device or module.
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub struct PutDevice {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// The new identity. Empty keys of a `Sas` identity keep the stored keys.
    #[prost(message, required, tag = "2")]
    pub spec: DeviceSpec,
    /// The precondition.
    #[prost(message, required, tag = "3")]
    pub condition: Condition,
    /// The generated primary key for a new identity that has none, in Base64. The proposer generates it.
    #[prost(string, tag = "4")]
    pub new_primary_key: String,
    /// The generated secondary key.
    #[prost(string, tag = "5")]
    pub new_secondary_key: String,
    /// For a new identity's twin: tags, JSON text; empty for none.
    #[prost(bytes = "bytes", tag = "6")]
    pub tags: Bytes,
    /// For a new identity's twin: desired properties, JSON text; empty for none.
    #[prost(bytes = "bytes", tag = "7")]
    pub desired: Bytes,
    /// Whether an existing identity keeps its status, and its status reason unless one is given. From feature level 4 on.
    #[prost(bool, tag = "8")]
    pub keeps_status: bool,
    /// Whether an existing identity keeps its authentication type and its credentials. From feature level 4 on.
    #[prost(bool, tag = "9")]
    pub keeps_auth: bool,
    /// Which of the other fields of an existing identity change. Without it, all do. From feature level 4 on.
    #[prost(message, optional, boxed, tag = "10")]
    pub partial: Option<Box<PartialUpdate>>,
    /// If a device changes its own module, the version of the device's credential. 0 for a service. From feature level 4 on.
    #[prost(uint64, tag = "11")]
    pub auth_version: u64,
    /// Whether new keys may be shorter than the minimum. It is never stored: the leader clears it before the proposal.
    #[prost(bool, tag = "12")]
    pub allows_short_keys: bool,
}

fleetline_types::debug_without_secrets!(PutDevice {
    key,
    spec,
    condition,
    tags,
    desired,
    keeps_status,
    keeps_auth,
    partial,
    auth_version,
    allows_short_keys
});

impl PutDevice {
    /// The new fields of an identity that has the fields `stored`.
    pub(crate) fn spec_after(&self, stored: &DeviceSpec) -> DeviceSpec {
        let mut spec = match &self.partial {
            Some(partial) => partial.applied_to(&self.key.device, &self.spec, stored),
            None => self.spec.clone(),
        };
        spec.update_token_hash.clone_from(&stored.update_token_hash);
        if self.keeps_status {
            spec.disabled = stored.disabled;
            if self.partial.is_none() && spec.status_reason.is_empty() {
                spec.status_reason.clone_from(&stored.status_reason);
            }
        }
        if self.keeps_auth {
            spec.auth.clone_from(&stored.auth);
        }
        spec
    }
}

/// Removes a device with its modules, or a module.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeleteDevice {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// The precondition.
    #[prost(message, required, tag = "2")]
    pub condition: Condition,
}

/// A service changes a twin.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PatchTwin {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// Patch (or new value) of the tags, JSON text of an object; empty for none.
    #[prost(bytes = "bytes", tag = "2")]
    pub tags: Bytes,
    /// Patch (or new value) of the desired properties; empty for none.
    #[prost(bytes = "bytes", tag = "3")]
    pub desired: Bytes,
    /// Replaces what is given instead of merging it.
    #[prost(bool, tag = "4")]
    pub replace: bool,
    /// The condition on the twin's ETag: [`Condition::ANY`] or [`Condition::TAG`].
    #[prost(message, required, tag = "5")]
    pub condition: Condition,
}

/// A device changes its twin.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PatchReported {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// Its session.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// JSON text of an object.
    #[prost(bytes = "bytes", tag = "3")]
    pub patch: Bytes,
    /// The version that it must have; 0 for any.
    #[prost(uint64, tag = "4")]
    pub if_version: u64,
}

/// Opens an identity's session for a connection.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpenSession {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// The `auth_version` that its proof was checked against.
    #[prost(uint64, tag = "2")]
    pub auth_version: u64,
    /// The connection.
    #[prost(message, required, tag = "3")]
    pub place: ConnectionPlace,
    /// Whether the session ends with the connection.
    #[prost(bool, tag = "4")]
    pub clean: bool,
    /// The will, which is published if the connection breaks.
    #[prost(message, optional, tag = "5")]
    pub will: Option<WillRow>,
    /// The model that the device announces; empty for none.
    #[prost(string, tag = "6")]
    pub model_id: String,
    /// Whether the previous session's subscriptions are discarded.
    #[prost(bool, tag = "7")]
    pub fresh: bool,
    /// Seconds for which the session persists after the connection ends, or 0 for no expiry. From feature level 2 on.
    #[prost(uint32, tag = "8")]
    pub expiry_secs: u32,
    /// The credential that the proof has matched, filled in by the leader. From feature level 4 on.
    #[prost(enumeration = "CredentialSlot", tag = "9")]
    pub credential: i32,
    /// The epoch of a live session that only changes its credential, or 0 for a new connection. From feature level 4 on.
    #[prost(uint64, tag = "10")]
    pub continues: u64,
    /// The IoT Edge gateway that connects for the identity. From feature level 4 on.
    #[prost(message, optional, boxed, tag = "11")]
    pub gateway: Option<Box<GatewayGrant>>,
    /// The client's IP address, or empty. From feature level 4 on.
    #[prost(string, tag = "12")]
    pub address: String,
    /// The nodes that the leader can't reach, filled in by the leader. A previous session at one of them ends as lost instead of
    /// taken over. From feature level 4 on.
    #[prost(uint64, repeated, tag = "13")]
    pub unreachable_nodes: Vec<u64>,
}

/// A connection has ended.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CloseSession {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// The session's epoch. A session with another epoch is not affected.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// Whether the client disconnected gracefully, so that no will is published.
    #[prost(bool, tag = "3")]
    pub graceful: bool,
    /// The session expiry in seconds that the client sent when it disconnected: 0 ends the session, and [`u32::MAX`]
    /// means no expiry. From feature level 2 on.
    #[prost(uint32, optional, tag = "4")]
    pub expiry_secs: Option<u32>,
    /// Also fences the identity, because its connection may still be open on an unreachable node. From
    /// the level of `Feature::SessionFences` on.
    #[prost(bool, tag = "5")]
    pub fence: bool,
    /// Why the connection has ended. From feature level 4 on.
    #[prost(enumeration = "DisconnectReason", tag = "6")]
    pub reason: i32,
}

/// Stores when identities last sent a message. It changes no ETag and emits no event.
///
/// An identity keeps its latest time, so the command may be repeated or arrive late. A time is ignored if its identity doesn't
/// exist, or was created after that time.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NoteActivity {
    /// At most [`crate::level_limits::BULK_MAX`] times.
    #[prost(message, repeated, tag = "1")]
    pub times: Vec<ActivityTime>,
}

/// The time of an identity's last message.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ActivityTime {
    /// The sender. A module's time doesn't change that of its device.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// The message's enqueue time, in milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub message_ms: u64,
}

/// Changes a session's subscriptions.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Subscribe {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// Its session.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The subscriptions to add or replace.
    #[prost(message, repeated, tag = "3")]
    pub add: Vec<SubscriptionRow>,
    /// The filters to unsubscribe from.
    #[prost(string, repeated, tag = "4")]
    pub remove: Vec<String>,
}

/// A service sends a command.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SendCommand {
    /// The receiving identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// The message. The hub sets its sequence number, enqueue time, delivery count and lock. The hub also sets the
    /// expiry time if it is 0.
    #[prost(message, required, tag = "2")]
    pub command: CommandRow,
}

/// Locks the oldest unlocked cloud-to-device message for a device.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LockCommand {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// The `auth_version` that its proof was checked against.
    #[prost(uint64, tag = "2")]
    pub auth_version: u64,
    /// The lock token, which the proposer generates.
    #[prost(string, tag = "3")]
    pub token: String,
    /// The duration of the lock.
    #[prost(uint64, tag = "4")]
    pub lock_ms: u64,
}

/// A device settles a command.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SettleCommand {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// The lock token. If it is empty, the session and the sequence number identify the message.
    #[prost(string, tag = "2")]
    pub token: String,
    /// The session.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// The sequence number.
    #[prost(uint64, tag = "4")]
    pub sequence: u64,
    /// How the message is settled.
    #[prost(enumeration = "Settle", tag = "5")]
    pub settle: i32,
    /// With a token: the `auth_version` that the device's proof was checked against.
    #[prost(uint64, tag = "6")]
    pub auth_version: u64,
}

/// Records a delivery whose session can't settle it if another connection takes the session over.
///
/// A first delivery is not recorded in advance, because that would cost every message another entry. A fenced gateway reports
/// it afterward. That report can arrive after the next delivery, so gateways record a redelivery before they send it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NoteDelivery {
    /// The receiving identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// The receiving session.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The message's sequence number.
    #[prost(uint64, tag = "3")]
    pub sequence: u64,
    /// The session has ended without settling the message. Otherwise the session is about to get the message.
    #[prost(bool, tag = "4")]
    pub session_ended: bool,
}

/// How a receiver settles a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Settle {
    /// The message was processed.
    Complete = 0,
    /// The message must not be delivered again.
    Reject = 1,
    /// The message returns to the queue.
    Abandon = 2,
}

/// Purges a device's queue of cloud-to-device messages.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PurgeCommands {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// Purges only the message with this sequence number.
    #[prost(uint64, optional, tag = "2")]
    pub sequence: Option<u64>,
}

/// Ends the expired messages in these queues.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ExpireCommands {
    /// The identities that own the queues.
    #[prost(message, repeated, tag = "1")]
    pub keys: Vec<DeviceKey>,
}

/// A service takes feedback records.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LockFeedback {
    /// The lock token, which the proposer generates.
    #[prost(string, tag = "1")]
    pub token: String,
    /// The duration of the lock.
    #[prost(uint64, tag = "2")]
    pub lock_ms: u64,
}

/// A service settles feedback records.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SettleFeedback {
    /// The lock's token.
    #[prost(string, tag = "1")]
    pub token: String,
    /// How the feedback records are settled.
    #[prost(enumeration = "Settle", tag = "2")]
    pub settle: i32,
}

/// A device begins a file upload.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct BeginUpload {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// The `auth_version` that its proof was checked against.
    #[prost(uint64, tag = "2")]
    pub auth_version: u64,
    /// The upload; `started_ms` is set by the hub.
    #[prost(message, required, tag = "3")]
    pub upload: UploadRow,
}

/// A device ends a file upload.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FinishUpload {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// The `auth_version` that its proof was checked against.
    #[prost(uint64, tag = "2")]
    pub auth_version: u64,
    /// The upload's correlation ID.
    #[prost(string, tag = "3")]
    pub correlation_id: String,
    /// The upload notification. An empty body means no notification.
    #[prost(message, required, tag = "4")]
    pub event: EventRow,
}

/// Several changes in one entry, each with its own reply.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Bulk {
    /// The operations, applied in order. A failed operation does not stop the later operations.
    #[prost(message, repeated, tag = "1")]
    pub ops: Vec<BulkItem>,
}

/// One of several changes.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct BulkItem {
    /// The operation.
    #[prost(
        oneof = "Op",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 21, 22, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32, 33"
    )]
    pub op: Option<Op>,
}

/// The operation of a device command.
#[derive(Clone, PartialEq, Eq, Oneof)]
#[allow(missing_docs, reason = "each variant holds the message of its name, documented there")]
pub enum Op {
    #[prost(message, tag = "1")]
    PutDevice(PutDevice),
    #[prost(message, tag = "2")]
    DeleteDevice(DeleteDevice),
    #[prost(message, tag = "3")]
    PatchTwin(PatchTwin),
    #[prost(message, tag = "4")]
    PatchReported(PatchReported),
    #[prost(message, tag = "5")]
    OpenSession(OpenSession),
    #[prost(message, tag = "6")]
    CloseSession(CloseSession),
    #[prost(message, tag = "7")]
    Subscribe(Subscribe),
    #[prost(message, tag = "8")]
    SendCommand(SendCommand),
    #[prost(message, tag = "9")]
    LockCommand(LockCommand),
    #[prost(message, tag = "10")]
    SettleCommand(SettleCommand),
    #[prost(message, tag = "11")]
    PurgeCommands(PurgeCommands),
    #[prost(message, tag = "12")]
    ExpireCommands(ExpireCommands),
    #[prost(message, tag = "13")]
    LockFeedback(LockFeedback),
    #[prost(message, tag = "14")]
    SettleFeedback(SettleFeedback),
    #[prost(message, tag = "15")]
    Bulk(Bulk),
    #[prost(message, tag = "16")]
    BeginUpload(BeginUpload),
    #[prost(message, tag = "17")]
    FinishUpload(FinishUpload),
    #[prost(message, tag = "18")]
    PutDocument(PutDocument),
    #[prost(message, tag = "19")]
    Emit(Emit),
    #[prost(message, tag = "21")]
    GuardedBulk(GuardedBulk),
    #[prost(message, tag = "22")]
    NoteResult(NoteResult),
    #[prost(message, tag = "23")]
    DropJob(DropJob),
    #[prost(message, tag = "24")]
    Configure(Configure),
    #[prost(message, tag = "25")]
    Report(Report),
    #[prost(message, tag = "26")]
    SetIndexes(SetIndexes),
    #[prost(message, tag = "27")]
    Reindex(Reindex),
    #[prost(message, tag = "28")]
    ImportDevice(Box<ImportDevice>),
    #[prost(message, tag = "29")]
    NoteDelivery(NoteDelivery),
    #[prost(message, tag = "30")]
    Depart(Depart),
    #[prost(message, tag = "31")]
    Arrive(Box<Arrive>),
    #[prost(message, tag = "32")]
    SetUpdateToken(SetUpdateToken),
    #[prost(message, tag = "33")]
    NoteActivity(NoteActivity),
}

impl Op {
    /// A bulk of changes, each of which is applied or refused on its own.
    pub fn bulk(changes: impl IntoIterator<Item = Op>) -> Op {
        Op::Bulk(Bulk { ops: changes.into_iter().map(|op| BulkItem { op: Some(op) }).collect() })
    }

    /// The changes of a bulk or a guarded bulk. Other operations have none.
    pub fn items(&self) -> &[BulkItem] {
        match self {
            Op::Bulk(Bulk { ops }) | Op::GuardedBulk(GuardedBulk { ops, .. }) => ops,
            _ => &[],
        }
    }

    /// The lowest feature level that knows the operation and all of its fields.
    fn level(&self) -> u32 {
        match self {
            Op::PutDevice(put) if put.keeps_status || put.keeps_auth || put.partial.is_some() => {
                Feature::UniqueEtags.level()
            }
            Op::PutDevice(put) if put.auth_version != 0 => Feature::UniqueEtags.level(),
            Op::ImportDevice(import) if import.put.partial.is_some() => Feature::UniqueEtags.level(),
            Op::OpenSession(open) if open.gateway.is_some() => Feature::EdgeGateways.level(),
            Op::OpenSession(open) if open.credential != 0 || open.continues != 0 => {
                Feature::UniqueEtags.level()
            }
            Op::OpenSession(open) if !open.address.is_empty() || !open.unreachable_nodes.is_empty() => {
                Feature::DeviceActivity.level()
            }
            Op::OpenSession(open) if open.expiry_secs > 0 => 2,
            Op::CloseSession(close) if close.reason != 0 => Feature::DeviceActivity.level(),
            Op::CloseSession(close) if close.fence => Feature::SessionFences.level(),
            Op::CloseSession(close) if close.expiry_secs.is_some() => 2,
            Op::PurgeCommands(purge) if purge.sequence.is_some() => Feature::CommandWithdrawal.level(),
            Op::NoteActivity(_) => Feature::DeviceActivity.level(),
            Op::NoteDelivery(_) => Feature::DeliveryCounts.level(),
            Op::Depart(_) | Op::Arrive(_) => Feature::DeviceMoves.level(),
            Op::PutDocument(put) if put.is_backlog() => Feature::MqttBacklogs.level(),
            Op::PutDocument(put) if put.is_large_message() => Feature::WholeDeadLetters.level(),
            Op::Bulk(bulk) => bulk.level(),
            Op::Configure(configure) if configure.has_level_5_fields() => Feature::RepeatedUpdates.level(),
            Op::SetUpdateToken(_) | Op::Configure(Configure { installed: Some(_), .. }) => {
                Feature::RolloutOperations.level()
            }
            Op::GuardedBulk(bulk) if bulk.new_documents > 0 => Feature::Alarms.level(),
            Op::GuardedBulk(bulk) => {
                let items = bulk.ops.iter().filter_map(|item| item.op.as_ref());
                items.map(Op::level).fold(Feature::Fleet.level(), u32::max)
            }
            Op::NoteResult(note) if !note.result.generation.is_empty() => Feature::WaitingWork.level(),
            Op::NoteResult(_)
            | Op::DropJob(_)
            | Op::Configure(_)
            | Op::Report(_)
            | Op::SetIndexes(_)
            | Op::Reindex(_)
            | Op::ImportDevice(_) => Feature::Fleet.level(),
            _ => 1,
        }
    }

    /// The identity that gets a result when a job makes this change.
    pub(crate) fn job_key(&self) -> Option<&DeviceKey> {
        match self {
            Op::PutDevice(PutDevice { key, .. })
            | Op::DeleteDevice(DeleteDevice { key, .. })
            | Op::PatchTwin(PatchTwin { key, .. })
            | Op::Configure(Configure { key, .. })
            | Op::SetUpdateToken(SetUpdateToken { key, .. })
            | Op::Report(Report { key, .. }) => Some(key),
            Op::ImportDevice(import) => Some(&import.put.key),
            _ => None,
        }
    }
}

impl Bulk {
    /// The lowest feature level that knows all of its changes.
    pub fn level(&self) -> u32 {
        self.ops.iter().filter_map(|item| item.op.as_ref()).map(Op::level).max().unwrap_or(1)
    }
}

/// Refuses a change that needs the feature level `needed` in a partition at `level`.
pub(crate) fn check_level(needed: u32, level: u32) -> Result<(), DeviceError> {
    if needed <= level {
        return Ok(());
    }
    Err(DeviceError::invalid(format!(
        "this change needs feature level {needed}, but the level is {level}: upgrade all nodes, and then run \
         `fleetline cluster upgrade finish`"
    )))
}

/// A replicated command.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeviceCommand {
    /// The proposing leader's time.
    #[prost(uint64, tag = "20")]
    pub now_ms: u64,
    /// The operation.
    #[prost(
        oneof = "Op",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 21, 22, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32, 33"
    )]
    pub op: Option<Op>,
}

impl DeviceCommand {
    /// A command; the leader that proposes it sets its time.
    pub fn new(op: Op) -> DeviceCommand {
        DeviceCommand { now_ms: 0, op: Some(op) }
    }

    /// The lowest feature level that knows all of its fields.
    pub fn level(&self) -> u32 {
        self.op.as_ref().map_or(1, Op::level)
    }

    /// The stored form: head and body of an entry.
    pub fn encode_entry(&self) -> (Bytes, Bytes) {
        (Bytes::from_static(&[HEAD_KIND, VERSION]), self.encode_to_vec().into())
    }

    /// Whether an entry with this head holds a command for devices.
    pub fn is_head(head: &[u8]) -> bool {
        head.first() == Some(&HEAD_KIND)
    }

    /// Reads the stored form.
    ///
    /// # Errors
    /// The bytes are malformed, or have a version or a command that this release doesn't know.
    pub fn decode_entry(head: &[u8], body: &[u8]) -> Result<DeviceCommand, DecodeError> {
        match head {
            [HEAD_KIND, VERSION] => {}
            [HEAD_KIND, found, ..] => {
                return Err(DecodeError::unknown_version("device command", *found, VERSION));
            }
            _ => return Err(DecodeError::Invalid { what: "device command", reason: "of another kind" }),
        }
        let command: DeviceCommand = strict_decode::read("device command", body)?;
        let known = |op: &Op| op.items().iter().all(|item| item.op.is_some());
        if command.op.as_ref().is_some_and(known) {
            Ok(command)
        } else {
            // A later release's operation: skipping it would make replicas differ.
            Err(DecodeError::UnknownKind { what: "device command", found: 0 })
        }
    }

    /// Checks bounds that don't depend on state, before a proposal.
    ///
    /// # Errors
    /// A value exceeds its limit.
    pub fn check(&self) -> Result<(), DeviceError> {
        self.check_by(&DeviceLimits::default())
    }

    /// The same for a proposal to this partition. A document of MQTT topics may be larger, because a session holds wills of
    /// up to 64 KiB. Every release that has such partitions applies documents of this size.
    ///
    /// # Errors
    /// A value exceeds its limit.
    pub fn check_for(&self, partition: fleetline_types::PartitionId) -> Result<(), DeviceError> {
        if partition.number_of_topics().is_none() {
            return self.check();
        }
        let document_name_max = crate::level_limits::TOPIC_DOCUMENT_NAME_MAX;
        self.check_by(&DeviceLimits {
            document_bytes_max: 1 << 20,
            document_name_max,
            ..DeviceLimits::default()
        })
    }

    /// The same with the limits of a feature level, as apply does it.
    pub(crate) fn check_by(&self, limits: &DeviceLimits) -> Result<(), DeviceError> {
        let Some(op) = &self.op else {
            return Err(DeviceError::invalid("an empty command"));
        };
        bounds::check(op, limits, true)
    }
}

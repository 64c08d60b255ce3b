//! Stored rows, replicated commands and their replies, in prost's encoding (protobuf: field numbers
//! are never reused; a retired one stays listed as reserved in a comment).
//!
//! Used by [`crate::DeviceState`] (apply), [`crate::DeviceQuery`] (reads), and by the node, which
//! sends commands and replies between gateways and leaders in this same form.
//!
//! Row keys: an identity's key is `device`, or `device 0x00 module`. IDs contain no zero byte, so the rows of a device
//! and its modules are adjacent. Numbers in keys are big-endian.

mod activity;
mod fleet;

use bytes::Bytes;
use prost::Message;

pub use activity::{ADDRESS_PROPERTY, ActivityRow, DisconnectReason};
pub use fleet::*;

/// Which device or module.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Message)]
pub struct DeviceKey {
    /// The device's id.
    #[prost(string, tag = "1")]
    pub device: String,
    /// The module's id; empty for the device itself.
    #[prost(string, tag = "2")]
    pub module: String,
}

impl DeviceKey {
    /// A device.
    pub fn device(id: impl Into<String>) -> DeviceKey {
        DeviceKey { device: id.into(), module: String::new() }
    }

    /// A module of a device.
    pub fn module(device: impl Into<String>, module: impl Into<String>) -> DeviceKey {
        DeviceKey { device: device.into(), module: module.into() }
    }

    /// Whether it is a module.
    pub fn is_module(&self) -> bool {
        !self.module.is_empty()
    }

    /// The key of its rows.
    pub fn row_key(&self) -> Vec<u8> {
        let mut key = Vec::with_capacity(self.device.len() + 1 + self.module.len());
        key.extend_from_slice(self.device.as_bytes());
        if self.is_module() {
            key.push(0);
            key.extend_from_slice(self.module.as_bytes());
        }
        key
    }

    /// The identity with this [`DeviceKey::row_key`].
    pub fn from_row_key(key: &[u8]) -> Option<DeviceKey> {
        let text = std::str::from_utf8(key).ok()?;
        Some(match text.split_once('\0') {
            Some((device, module)) => DeviceKey::module(device, module),
            None => DeviceKey::device(text),
        })
    }

    /// The key prefix of the row kinds of which an identity has many.
    pub fn numbered_prefix(&self) -> Vec<u8> {
        let mut key = self.row_key();
        key.extend_from_slice(if self.is_module() { &[0] } else { &[0, 0] });
        key
    }

    /// The key of such a row.
    pub fn numbered(&self, number: u64) -> Vec<u8> {
        [self.numbered_prefix().as_slice(), &number.to_be_bytes()].concat()
    }

    /// `device` or `device/module`, as MQTT client ids and people write it.
    pub fn text(&self) -> String {
        if self.is_module() { format!("{}/{}", self.device, self.module) } else { self.device.clone() }
    }
}

/// An identity's authentication type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum AuthKind {
    /// A shared key that signs tokens.
    Sas = 0,
    /// A certificate with a known thumbprint.
    SelfSigned = 1,
    /// A certificate from a trusted CA, with the id as its common name.
    CertificateAuthority = 2,
    /// It can't connect by itself.
    None = 3,
}

/// Keys or thumbprints of an identity.
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub struct AuthRow {
    /// The authentication type, which determines the fields that are used.
    #[prost(enumeration = "AuthKind", tag = "1")]
    pub kind: i32,
    /// Base64, as it was given.
    #[prost(string, tag = "2")]
    pub primary_key: String,
    /// Base64, as it was given.
    #[prost(string, tag = "3")]
    pub secondary_key: String,
    /// Hex of SHA-1 or SHA-256, upper case.
    #[prost(string, tag = "4")]
    pub primary_thumbprint: String,
    /// Hex of SHA-1 or SHA-256, upper case.
    #[prost(string, tag = "5")]
    pub secondary_thumbprint: String,
}

fleetline_types::debug_without_secrets!(AuthRow { kind, primary_thumbprint, secondary_thumbprint });

/// The fields of an identity that a service sets. `DeviceRow` adds the fields that the hub sets.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeviceSpec {
    /// May not connect, send or receive.
    #[prost(bool, tag = "1")]
    pub disabled: bool,
    /// The reason for the status.
    #[prost(string, tag = "2")]
    pub status_reason: String,
    /// Its credentials.
    #[prost(message, required, tag = "3")]
    pub auth: AuthRow,
    /// An edge device.
    #[prost(bool, tag = "4")]
    pub edge: bool,
    /// Its scope in a hierarchy of edge devices.
    #[prost(string, tag = "5")]
    pub device_scope: String,
    /// Parents in that hierarchy.
    #[prost(string, repeated, tag = "6")]
    pub parent_scopes: Vec<String>,
    /// The `managedBy` value of a module.
    #[prost(string, tag = "7")]
    pub managed_by: String,
    /// The hash of a device's imported hawkBit token, or empty. Only [`crate::SetUpdateToken`] changes it, from feature
    /// level 4 on.
    #[prost(bytes = "vec", tag = "8")]
    pub update_token_hash: Vec<u8>,
}

/// A device or module.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeviceRow {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// The fields that a service has set.
    #[prost(message, required, tag = "2")]
    pub spec: DeviceSpec,
    /// Differs between an identity and a later one of the same name.
    #[prost(string, tag = "3")]
    pub generation: String,
    /// Grows by one with each change. `identity_etags` chooses where it starts.
    #[prost(uint64, tag = "4")]
    pub etag: u64,
    /// When the status changed last; 0: never.
    #[prost(uint64, tag = "5")]
    pub status_changed_ms: u64,
    /// The index of the entry that last changed the identity's status or credentials. A credential that was checked
    /// against an older version must be checked again.
    #[prost(uint64, tag = "6")]
    pub auth_version: u64,
    /// When it was created.
    #[prost(uint64, tag = "7")]
    pub created_ms: u64,
}

impl DeviceRow {
    /// The number of the change that has created the identity. A generation is the time of the creation, followed by this number.
    pub(crate) fn created_at(&self) -> Option<u64> {
        self.generation.strip_prefix(self.created_ms.to_string().as_str())?.parse().ok()
    }
}

/// A twin.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TwinRow {
    /// JSON text of an object.
    #[prost(bytes = "bytes", tag = "1")]
    pub tags: Bytes,
    /// A `fleetline_twins::Section`.
    #[prost(bytes = "bytes", tag = "2")]
    pub desired: Bytes,
    /// A `fleetline_twins::Section`.
    #[prost(bytes = "bytes", tag = "3")]
    pub reported: Bytes,
    /// Counts changes of tags and desired; from 1 on. Its etag is of this number. See also [`TwinRow::shown_version`].
    #[prost(uint64, tag = "4")]
    pub version: u64,
    /// The last changes of the desired properties, oldest first, so that a gateway can deliver those that it has
    /// missed.
    #[prost(message, repeated, tag = "5")]
    pub recent: Vec<DesiredChange>,
    /// The model that the device announced last.
    #[prost(string, tag = "6")]
    pub model_id: String,
    /// The configurations and rollouts that target the twin, sorted by number. Written from feature level 3 on.
    #[prost(message, repeated, tag = "7")]
    pub assignments: Vec<Assignment>,
    /// Counts the device's changes of reported properties. Written from feature level 4 on.
    #[prost(uint64, tag = "8")]
    pub reports: u64,
    /// The last update that the device has installed in a rollout. Written from feature level 4 on.
    #[prost(message, optional, boxed, tag = "9")]
    pub installed: Option<Box<InstalledUpdate>>,
    /// The last move that has brought the device from another hub. Written from feature level 4 on.
    #[prost(message, optional, boxed, tag = "10")]
    pub arrival: Option<Box<Arrival>>,
    /// Counts the changes that only copy data from elsewhere: from an exported twin, a configuration or a rollout. Written from
    /// feature level 4 on.
    #[prost(uint64, tag = "11")]
    pub copied_changes: u64,
}

/// The proof of a move. It is part of the twin, so a restore keeps or loses it together with the moved data.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Arrival {
    /// The name of the ticket that the move has used in this hub.
    #[prost(string, tag = "1")]
    pub ticket: String,
    /// The ID of the departure from the other hub.
    #[prost(string, tag = "2")]
    pub departure: String,
}

impl TwinRow {
    /// The `version` that services and events show. Unlike the etag, it also counts changes of reported properties.
    pub fn shown_version(&self) -> u64 {
        self.version.saturating_add(self.reports)
    }

    /// Whether a move has brought the twin here, or a service or the device has changed it. A move replaces only other twins.
    /// After a restore, this is true for every twin.
    pub fn has_own_data(&self) -> bool {
        self.arrival.is_some() || self.shown_version() > self.copied_changes.saturating_add(1)
    }
}

/// A change of a twin's desired properties.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DesiredChange {
    /// The resulting version.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// A merge patch: JSON text of an object. After a replacement it is the whole document, and from feature level 4 on
    /// it also has a null for each removed property.
    #[prost(bytes = "bytes", tag = "2")]
    pub patch: Bytes,
}

/// A subscription of a session.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SubscriptionRow {
    /// The filter as the client spells it.
    #[prost(string, tag = "1")]
    pub filter: String,
    /// 0 or 1.
    #[prost(uint32, tag = "2")]
    pub qos: u32,
}

/// A will: the telemetry message that is sent for a client whose connection breaks.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct WillRow {
    /// The property bag of its topic.
    #[prost(string, tag = "1")]
    pub bag: String,
    /// The payload.
    #[prost(bytes = "bytes", tag = "2")]
    pub body: Bytes,
}

/// The location of a connection in the cluster.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct ConnectionPlace {
    /// The node.
    #[prost(uint64, tag = "1")]
    pub node: u64,
    /// Differs each time the node's process starts.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// The connection's number on that node.
    #[prost(uint64, tag = "3")]
    pub connection: u64,
}

/// Which credential a session has presented. A key or thumbprint is named by its position in the current [`AuthRow`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum CredentialSlot {
    /// Not recorded, so any change of credentials ends the session.
    Unknown = 0,
    /// The identity's primary key or thumbprint.
    Primary = 1,
    /// The identity's secondary key or thumbprint.
    Secondary = 2,
    /// The device's primary key, for a system module without credentials.
    DevicePrimary = 3,
    /// The device's secondary key, for such a module.
    DeviceSecondary = 4,
    /// A certificate from a trusted CA.
    Authority = 5,
    /// A policy's token.
    Policy = 6,
    /// The token of an IoT Edge gateway.
    Gateway = 7,
}

/// The state of an IoT Edge gateway that entitles it to a session of another identity. Any change of it ends the session.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct GatewayGrant {
    /// The gateway's scope, which contains its ID.
    #[prost(string, tag = "1")]
    pub scope: String,
    /// The version of the status and the credentials of the gateway and its `$edgeHub`.
    #[prost(uint64, tag = "2")]
    pub auth_version: u64,
}

/// The session of an identity.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SessionRow {
    /// The index of the entry that last opened the session. Older epochs are fenced.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// Whether the session has a connection.
    #[prost(bool, tag = "2")]
    pub connected: bool,
    /// Its current connection, or its last connection if it is not connected.
    #[prost(message, required, tag = "3")]
    pub place: ConnectionPlace,
    /// Whether the session ends with its connection.
    #[prost(bool, tag = "4")]
    pub clean: bool,
    /// The subscriptions. They outlive the connection unless the session is clean.
    #[prost(message, repeated, tag = "5")]
    pub subscriptions: Vec<SubscriptionRow>,
    /// When `connected` changed last.
    #[prost(uint64, tag = "6")]
    pub changed_ms: u64,
    /// When a connection last opened or closed the session. Messages are in [`ActivityRow`].
    #[prost(uint64, tag = "7")]
    pub active_ms: u64,
    /// The will, which is published if the connection breaks.
    #[prost(message, optional, tag = "8")]
    pub will: Option<WillRow>,
    /// Seconds for which the session persists after its connection ends, or 0 for no expiry. Written from feature
    /// level 2 on.
    #[prost(uint32, tag = "9")]
    pub expiry_secs: u32,
    /// The credential of its connection. Written from feature level 4 on.
    #[prost(enumeration = "CredentialSlot", tag = "10")]
    pub credential: i32,
    /// The IoT Edge gateway that has opened it. Written from feature level 4 on.
    #[prost(message, optional, boxed, tag = "11")]
    pub gateway: Option<Box<GatewayGrant>>,
    /// The IP address of its connection, or of its last one. Empty if unknown. Written from feature level 4 on.
    #[prost(string, tag = "12")]
    pub address: String,
    /// Why its last connection ended. `Unknown` while it is connected. Written from feature level 4 on.
    #[prost(enumeration = "DisconnectReason", tag = "13")]
    pub reason: i32,
}

impl SessionRow {
    /// Whether the session's expiry interval has passed since its connection ended.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        let away_ms = now_ms.saturating_sub(self.changed_ms);
        !self.connected && self.expiry_secs > 0 && away_ms >= u64::from(self.expiry_secs) * 1000
    }
}

/// A fence, which invalidates an identity's earlier sessions and uncommitted telemetry.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FenceRow {
    /// The fenced identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// Whether the fence also applies to the device's modules.
    #[prost(bool, tag = "2")]
    pub with_modules: bool,
    /// The index of the entry that raised the fence. Sessions with a lower epoch have ended.
    #[prost(uint64, tag = "3")]
    pub index: u64,
    /// The fence's number; grows by one, see `fence_numbers`.
    #[prost(uint32, tag = "4")]
    pub number: u32,
    /// The epochs of the sessions that continue, because their credentials are still valid. Written from feature level 4 on.
    #[prost(uint64, repeated, tag = "5")]
    pub spared: Vec<u64>,
}

/// The partition's counters.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct DeviceHead {
    /// Devices (not modules).
    #[prost(uint64, tag = "1")]
    pub devices: u64,
    /// Of these, disabled.
    #[prost(uint64, tag = "2")]
    pub disabled: u64,
    /// Devices (not modules) with a connection.
    #[prost(uint64, tag = "3")]
    pub connected: u64,
    /// The last fence's number; 0 before the first.
    #[prost(uint32, tag = "4")]
    pub fence: u32,
    /// The oldest fence that is still listed.
    #[prost(uint32, tag = "5")]
    pub fence_oldest: u32,
    /// Sequence number of the next event.
    #[prost(uint64, tag = "6")]
    pub outbox_next: u64,
    /// Events with lower numbers are already in the stream.
    #[prost(uint64, tag = "7")]
    pub outbox_done: u64,
    /// The number of queued feedback records.
    #[prost(uint64, tag = "8")]
    pub feedback: u64,
    /// Documents.
    #[prost(uint64, tag = "9")]
    pub documents: u64,
    /// The highest ETag of a deleted identity. Written from feature level 4 on.
    #[prost(uint64, tag = "10")]
    pub deleted_etag: u64,
    /// The documents that hold undelivered messages, and take no room from other documents. Written from feature level 6 on.
    /// Deleting an older document lowers it too, so it never exceeds their real number.
    #[prost(uint64, tag = "11")]
    pub undelivered: u64,
}

/// A document.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DocumentRow {
    /// Grows with every change of any document of the partition.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The value, which only the owning service interprets.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    /// When it was changed.
    #[prost(uint64, tag = "3")]
    pub changed_ms: u64,
}

/// A name and a value.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Property {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its value.
    #[prost(string, tag = "2")]
    pub value: String,
}

/// A system property, by `fleetline_iothub`'s number.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SystemPropertyRow {
    /// The property's number.
    #[prost(uint32, tag = "1")]
    pub id: u32,
    /// Its value.
    #[prost(string, tag = "2")]
    pub value: String,
}

/// The delivery outcomes for which the sender of a message wants feedback.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration, strum::IntoStaticStr,
)]
#[repr(i32)]
#[strum(serialize_all = "lowercase")]
pub enum AckMode {
    /// None.
    None = 0,
    /// Completed.
    Positive = 1,
    /// Everything else.
    Negative = 2,
    /// All.
    Full = 3,
}

impl AckMode {
    /// The mode of a value of `iothub-ack`, in any case. An empty value means none.
    pub fn parse(text: &str) -> Option<AckMode> {
        let all = [AckMode::None, AckMode::Positive, AckMode::Negative, AckMode::Full];
        all.into_iter().find(|mode| text.is_empty() || mode.name().eq_ignore_ascii_case(text))
    }

    /// The value of `iothub-ack`.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// A command (cloud-to-device message).
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CommandRow {
    /// The entry that stored it; its sequence number.
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    /// System properties.
    #[prost(message, repeated, tag = "2")]
    pub system: Vec<SystemPropertyRow>,
    /// Application properties.
    #[prost(message, repeated, tag = "3")]
    pub properties: Vec<Property>,
    /// The payload.
    #[prost(bytes = "bytes", tag = "4")]
    pub body: Bytes,
    /// When it was stored.
    #[prost(uint64, tag = "5")]
    pub enqueued_ms: u64,
    /// When it expires.
    #[prost(uint64, tag = "6")]
    pub expires_ms: u64,
    /// Its earlier deliveries. The delivery that `lock_token` names is counted when it is abandoned or repeated.
    #[prost(uint32, tag = "7")]
    pub deliveries: u32,
    /// The token of its last lock, or the session of a [`crate::NoteDelivery`], which locks nothing. Otherwise empty.
    #[prost(string, tag = "8")]
    pub lock_token: String,
    /// When the lock ends.
    #[prost(uint64, tag = "9")]
    pub locked_until_ms: u64,
    /// The feedback that the sender requested.
    #[prost(enumeration = "AckMode", tag = "10")]
    pub ack: i32,
    /// The sender's id for it.
    #[prost(string, tag = "11")]
    pub message_id: String,
}

/// A command queue's counters; there is no row for an empty queue.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct QueueRow {
    /// The number of queued messages.
    #[prost(uint32, tag = "1")]
    pub count: u32,
    /// A lower bound for the time at which a message expires or is unlocked.
    #[prost(uint64, tag = "2")]
    pub next_expiry_ms: u64,
}

/// How a command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Outcome {
    /// The device completed it.
    Success = 0,
    /// It expired.
    Expired = 1,
    /// It was delivered too often.
    DeliveryCountExceeded = 2,
    /// The device rejected it.
    Rejected = 3,
    /// A service purged it.
    Purged = 4,
}

impl Outcome {
    /// The message source of the events that report outcomes.
    pub const SOURCE: &str = "commandEvents";

    /// The `opType` of its event.
    pub const fn event_type(self) -> &'static str {
        match self {
            Outcome::Success => "commandCompleted",
            Outcome::Expired => "commandExpired",
            Outcome::DeliveryCountExceeded => "commandDeadLettered",
            Outcome::Rejected => "commandRejected",
            Outcome::Purged => "commandPurged",
        }
    }

    /// The outcome that an event with this `opType` reports.
    pub fn of_event(event_type: &str) -> Option<Outcome> {
        let mut all = (0..).map_while(|number: i32| Outcome::try_from(number).ok());
        all.find(|outcome| outcome.event_type() == event_type)
    }
}

/// A feedback record.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FeedbackRow {
    /// The identity that the message was sent to.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// The identity's generation.
    #[prost(string, tag = "2")]
    pub generation: String,
    /// The command's message id; may be empty.
    #[prost(string, tag = "3")]
    pub message_id: String,
    /// How it ended.
    #[prost(enumeration = "Outcome", tag = "4")]
    pub outcome: i32,
    /// The time of the outcome.
    #[prost(uint64, tag = "5")]
    pub time_ms: u64,
    /// Its lock token, or empty.
    #[prost(string, tag = "6")]
    pub lock_token: String,
    /// When the lock ends.
    #[prost(uint64, tag = "7")]
    pub locked_until_ms: u64,
    /// Its delivery count.
    #[prost(uint32, tag = "8")]
    pub deliveries: u32,
}

/// An event that becomes a record of the stream.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct EventRow {
    /// The record's device.
    #[prost(string, tag = "1")]
    pub device: String,
    /// When it happened.
    #[prost(uint64, tag = "2")]
    pub time_ms: u64,
    /// System properties.
    #[prost(message, repeated, tag = "3")]
    pub system: Vec<SystemPropertyRow>,
    /// Application properties.
    #[prost(message, repeated, tag = "4")]
    pub properties: Vec<Property>,
    /// The payload.
    #[prost(bytes = "bytes", tag = "5")]
    pub body: Bytes,
    /// The record's endpoint bits.
    #[prost(uint64, tag = "6")]
    pub endpoints: u64,
}

/// A file upload that was begun.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct UploadRow {
    /// Its id.
    #[prost(string, tag = "1")]
    pub correlation_id: String,
    /// The object's name.
    #[prost(string, tag = "2")]
    pub blob: String,
    /// When it was begun.
    #[prost(uint64, tag = "3")]
    pub started_ms: u64,
    /// When it expires.
    #[prost(uint64, tag = "4")]
    pub expires_ms: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The keys of a device, its modules and their numbered rows differ from each other, and from those of a device
    /// whose ID has the same prefix.
    #[test]
    fn row_keys_do_not_collide() {
        let keys = [
            DeviceKey::device("a").row_key(),
            DeviceKey::device("a").numbered(1),
            DeviceKey::device("a").numbered(u64::MAX),
            DeviceKey::module("a", "m").row_key(),
            DeviceKey::module("a", "m").numbered(0),
            DeviceKey::module("a", "mm").row_key(),
            DeviceKey::device("aa").row_key(),
        ];
        let mut sorted = keys.to_vec();
        sorted.sort();
        sorted.dedup();
        assert_eq!(sorted, keys);
    }

    /// Rows are stored on disk, so these bytes must not change.
    #[test]
    fn stored_rows_are_pinned() {
        let row = FenceRow {
            key: DeviceKey::module("d", "m"),
            with_modules: true,
            index: 300,
            number: 7,
            ..FenceRow::default()
        };
        let hex: String = row.encode_to_vec().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "0a060a016412016d100118ac022007");
    }
}

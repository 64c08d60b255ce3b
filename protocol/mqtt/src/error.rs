//! Packet errors, and the reason codes that report them to the peer.

use thiserror::Error;

use crate::{PacketType, reason};

/// A packet is malformed, breaks a rule of the protocol, or exceeds a limit. Decoding can't continue, so the connection
/// has to be closed. [`DecodeError::reason`] gives the reason code.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The packet ends inside a field.
    #[error("{what} is cut short")]
    Truncated {
        /// The field.
        what: &'static str,
    },
    /// Bytes follow the last field.
    #[error("{packet} is followed by {count} bytes that do not belong to it")]
    Trailing {
        /// The packet.
        packet: PacketType,
        /// The number of extra bytes.
        count: usize,
    },
    /// The remaining length continues after its fourth byte.
    #[error("the remaining length is longer than four bytes")]
    RemainingLength,
    /// A variable byte integer inside the packet is longer than four bytes.
    #[error("{what} is a variable byte integer of more than four bytes")]
    BadVarInt {
        /// The field.
        what: &'static str,
    },
    /// The header announces a packet above [`crate::Limits::packet_bytes_max`].
    #[error("the packet has {bytes} bytes, at most {limit} are allowed")]
    TooLarge {
        /// The packet's size in bytes, including its fixed header.
        bytes: usize,
        /// The limit.
        limit: usize,
    },
    /// The slice doesn't have the length that its fixed header states. The caller has framed it incorrectly.
    #[error("the header announces a packet of {frame} bytes, {given} were given")]
    FrameLength {
        /// The packet's size according to its fixed header, in bytes.
        frame: usize,
        /// The length of the slice.
        given: usize,
    },
    /// A packet type that the version reserves.
    #[error("packet type {value} is reserved")]
    ReservedType {
        /// The type's number.
        value: u8,
    },
    /// The low four bits of the first byte aren't those that the packet type demands.
    #[error("{packet} has flags {flags:#06b}")]
    BadFlags {
        /// The packet.
        packet: PacketType,
        /// The four bits.
        flags: u8,
    },
    /// A PUBLISH with QoS 0 has the DUP flag.
    #[error("a publish with qos 0 is marked as a duplicate")]
    DupAtMostOnce,
    /// QoS 3.
    #[error("{what} is {value}")]
    BadQoS {
        /// The field.
        what: &'static str,
        /// The received value.
        value: u8,
    },
    /// The packet ID is zero.
    #[error("{packet} has packet id 0")]
    PacketIdZero {
        /// The packet.
        packet: PacketType,
    },
    /// A string isn't UTF-8 (surrogates are invalid).
    #[error("{what} is not utf-8")]
    BadUtf8 {
        /// The field.
        what: &'static str,
    },
    /// A string contains U+0000.
    #[error("{what} holds the character u+0000")]
    NulCharacter {
        /// The field.
        what: &'static str,
    },
    /// CONNECT of another protocol.
    #[error("the protocol name is not MQTT")]
    ProtocolName,
    /// CONNECT of another version of MQTT. MQTT 3.1 needs its [`crate::Dialect`].
    #[error("protocol level {level} is not supported, only 4 and 5 are")]
    UnsupportedVersion {
        /// The received protocol level.
        level: u8,
    },
    /// The flags of CONNECT contradict each other, or the reserved one is set.
    #[error("the connect flags are wrong: {fault}")]
    ConnectFlags {
        /// A description of the problem.
        fault: &'static str,
    },
    /// MQTT 3.1.1: a persistent session with an empty client ID.
    #[error("the client id is empty, but a persistent session was requested")]
    ClientIdMissing,
    /// The first packet isn't CONNECT.
    #[error("{packet} came before CONNECT")]
    NotConnected {
        /// The packet.
        packet: PacketType,
    },
    /// A second CONNECT on the same connection.
    #[error("a second CONNECT came")]
    SecondConnect,
    /// Only the other side may send this packet.
    #[error("{packet} came from the wrong side")]
    WrongSender {
        /// The packet.
        packet: PacketType,
    },
    /// A topic name or filter breaks the rules for topics.
    #[error("{what} is invalid: {fault}")]
    BadTopic {
        /// The field.
        what: &'static str,
        /// The rule that is broken.
        fault: TopicError,
    },
    /// MQTT 5: a PUBLISH with neither topic nor topic alias.
    #[error("a publish has neither topic nor topic alias")]
    TopicMissing,
    /// A SUBSCRIBE or UNSUBSCRIBE without filters, or its acknowledgement without codes.
    #[error("{packet} has an empty payload")]
    EmptyPayload {
        /// The packet.
        packet: PacketType,
    },
    /// Reserved bits of the options of a subscription are set.
    #[error("the subscribe options are {options:#010b}, reserved bits are set")]
    SubscribeOptions {
        /// The byte.
        options: u8,
    },
    /// Retain handling 3.
    #[error("the retain handling is 3")]
    RetainHandling,
    /// A shared subscription asks for no-local.
    #[error("a shared subscription asks for no-local")]
    NoLocalOnShared,
    /// A property identifier that the standard doesn't define.
    #[error("property {id:#04x} is unknown")]
    UnknownProperty {
        /// The identifier.
        id: u32,
    },
    /// A property in a packet that must not carry it.
    #[error("{property} is not allowed in {packet}")]
    PropertyNotAllowed {
        /// The property.
        property: &'static str,
        /// The packet (or "a will").
        packet: &'static str,
    },
    /// A property that is allowed only once is repeated.
    #[error("{property} came twice")]
    DuplicateProperty {
        /// The property.
        property: &'static str,
    },
    /// A property has an invalid value.
    #[error("{property} is {value}")]
    PropertyValue {
        /// The property.
        property: &'static str,
        /// The received value.
        value: u32,
    },
    /// Topic alias 0.
    #[error("the topic alias is 0")]
    TopicAliasZero,
    /// Authentication data without a method, or AUTH without a method.
    #[error("{packet} has no authentication method")]
    AuthMethodMissing {
        /// The packet.
        packet: PacketType,
    },
    /// A reason or return code that the packet can't carry.
    #[error("{packet} has code {value:#04x}")]
    BadReason {
        /// The packet.
        packet: PacketType,
        /// The received value.
        value: u8,
    },
    /// The acknowledge flags of CONNACK are wrong.
    #[error("the connack flags are {flags:#010b}")]
    ConnAckFlags {
        /// The byte.
        flags: u8,
    },
    /// A count or a length exceeds [`crate::Limits`].
    #[error("{what}: over the limit of {limit}")]
    OverLimit {
        /// The name of the counted items, or of the topic whose bytes are counted.
        what: &'static str,
        /// The limit.
        limit: usize,
    },
}

impl DecodeError {
    /// The MQTT 5 reason code for CONNACK or DISCONNECT. For a 3.1.1 CONNACK see
    /// [`reason::connack_v311`].
    pub fn reason(&self) -> u8 {
        match self {
            DecodeError::Truncated { .. }
            | DecodeError::Trailing { .. }
            | DecodeError::RemainingLength
            | DecodeError::BadVarInt { .. }
            | DecodeError::FrameLength { .. }
            | DecodeError::ReservedType { .. }
            | DecodeError::BadFlags { .. }
            | DecodeError::DupAtMostOnce
            | DecodeError::BadQoS { .. }
            | DecodeError::BadUtf8 { .. }
            | DecodeError::NulCharacter { .. }
            | DecodeError::ConnectFlags { .. }
            | DecodeError::SubscribeOptions { .. }
            | DecodeError::UnknownProperty { .. }
            | DecodeError::PropertyNotAllowed { .. }
            | DecodeError::ConnAckFlags { .. } => reason::MALFORMED_PACKET,
            DecodeError::PacketIdZero { .. }
            | DecodeError::NotConnected { .. }
            | DecodeError::SecondConnect
            | DecodeError::WrongSender { .. }
            | DecodeError::TopicMissing
            | DecodeError::EmptyPayload { .. }
            | DecodeError::RetainHandling
            | DecodeError::NoLocalOnShared
            | DecodeError::DuplicateProperty { .. }
            | DecodeError::PropertyValue { .. }
            | DecodeError::AuthMethodMissing { .. }
            | DecodeError::BadReason { .. } => reason::PROTOCOL_ERROR,
            DecodeError::ProtocolName | DecodeError::UnsupportedVersion { .. } => {
                reason::UNSUPPORTED_PROTOCOL_VERSION
            }
            DecodeError::ClientIdMissing => reason::CLIENT_IDENTIFIER_NOT_VALID,
            DecodeError::BadTopic { fault, .. } if fault.is_filter_fault() => reason::TOPIC_FILTER_INVALID,
            DecodeError::BadTopic { what, .. } if *what == FILTER => reason::TOPIC_FILTER_INVALID,
            DecodeError::BadTopic { .. } => reason::TOPIC_NAME_INVALID,
            DecodeError::TopicAliasZero => reason::TOPIC_ALIAS_INVALID,
            DecodeError::TooLarge { .. } => reason::PACKET_TOO_LARGE,
            DecodeError::OverLimit { .. } => reason::QUOTA_EXCEEDED,
        }
    }
}

/// How errors name the filters of SUBSCRIBE and UNSUBSCRIBE.
pub(crate) const FILTER: &str = "topic filter";

/// A packet can't be encoded, because the wire format can't represent it.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum EncodeError {
    /// A string or binary field has more than 65,535 bytes.
    #[error("{what} has {bytes} bytes, at most 65535 fit")]
    FieldTooLong {
        /// The field.
        what: &'static str,
        /// The length in bytes.
        bytes: usize,
    },
    /// The packet or its properties would have more than 268,435,455 bytes.
    #[error("{what} has {bytes} bytes, at most 268435455 fit")]
    TooLarge {
        /// The packet or its property block.
        what: &'static str,
        /// The number of bytes after the length field.
        bytes: usize,
    },
    /// A PUBLISH with QoS 1 or 2 has no packet ID.
    #[error("a publish with qos 1 or 2 has no packet id")]
    PacketIdMissing,
    /// A SUBSCRIBE or UNSUBSCRIBE without filters.
    #[error("no topic filters are given")]
    NoFilters,
    /// MQTT 3.1.1 can't carry a password without a user name.
    #[error("a password is given without a user name")]
    PasswordAlone,
    /// A subscription identifier is zero or above 268,435,455.
    #[error("the subscription identifier is {id}, allowed are 1 to 268435455")]
    SubscriptionId {
        /// The identifier.
        id: u32,
    },
}

/// A rule that a topic name or filter breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum TopicError {
    /// No characters.
    #[error("it is empty")]
    Empty,
    /// More than 65,535 bytes.
    #[error("it has {bytes} bytes, at most 65535 are allowed")]
    TooLong {
        /// The length in bytes.
        bytes: usize,
    },
    /// The character U+0000.
    #[error("it holds the character u+0000")]
    Nul,
    /// `+` or `#` in a topic name.
    #[error("a topic name holds a wildcard")]
    Wildcard,
    /// `#` that isn't the whole last level, or `+` that isn't a whole level.
    #[error("a wildcard of a filter does not fill its level or # is not last")]
    WildcardPlace,
    /// `$share/` isn't followed by a share name and a filter, or the share name contains wildcards.
    #[error("a shared subscription needs a group name without wildcards and a filter")]
    ShareName,
}

impl TopicError {
    /// Whether only filters can break this rule.
    pub(crate) fn is_filter_fault(self) -> bool {
        matches!(self, TopicError::WildcardPlace | TopicError::ShareName)
    }
}

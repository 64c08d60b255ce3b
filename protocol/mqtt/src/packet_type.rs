//! The packet types, and which side may send each type.

use crate::{Sender, Version};

/// The type of a packet, in the high four bits of its first byte.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Hash, strum::IntoStaticStr, strum::FromRepr, derive_more::Display,
)]
#[strum(serialize_all = "UPPERCASE")]
#[repr(u8)]
#[display("{}", self.name())]
pub enum PacketType {
    /// 1
    Connect = 1,
    /// 2
    ConnAck = 2,
    /// 3
    Publish = 3,
    /// 4
    PubAck = 4,
    /// 5
    PubRec = 5,
    /// 6
    PubRel = 6,
    /// 7
    PubComp = 7,
    /// 8
    Subscribe = 8,
    /// 9
    SubAck = 9,
    /// 10
    Unsubscribe = 10,
    /// 11
    UnsubAck = 11,
    /// 12
    PingReq = 12,
    /// 13
    PingResp = 13,
    /// 14
    Disconnect = 14,
    /// 15, MQTT 5 only
    Auth = 15,
}

impl PacketType {
    /// Its name in the standard.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// The first byte of the fixed header. It doesn't apply to PUBLISH, whose flags vary.
    pub(crate) fn first_byte(self) -> u8 {
        let flags = match self {
            PacketType::PubRel | PacketType::Subscribe | PacketType::Unsubscribe => 0b0010,
            _ => 0,
        };
        (self as u8) << 4 | flags
    }

    /// Whether this side may send it (tables 2.1 of 3.1.1 and 2-1 of 5).
    pub(crate) fn is_sent_by(self, sender: Sender, version: Version) -> bool {
        match self {
            PacketType::Connect | PacketType::Subscribe | PacketType::Unsubscribe | PacketType::PingReq => {
                sender == Sender::Client
            }
            PacketType::ConnAck | PacketType::SubAck | PacketType::UnsubAck | PacketType::PingResp => {
                sender == Sender::Server
            }
            PacketType::Disconnect => sender == Sender::Client || version == Version::V5,
            PacketType::Publish
            | PacketType::PubAck
            | PacketType::PubRec
            | PacketType::PubRel
            | PacketType::PubComp
            | PacketType::Auth => true,
        }
    }
}

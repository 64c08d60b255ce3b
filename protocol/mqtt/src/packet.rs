//! The [`Packet`] type for both protocol versions, and its decoder.

use crate::acks::Ack;
use crate::connack::ConnAck;
use crate::connect::Connect;
use crate::context::Context;
use crate::disconnect::{self, Auth};
use crate::frame;
use crate::publish::Publish;
use crate::reader::Reader;
use crate::subscribe::{SubAck, Subscribe};
use crate::unsubscribe::{UnsubAck, Unsubscribe};
use crate::{DecodeError, Dialect, Limits, PacketType, Sender, Version};

/// A decoded packet. It borrows from the bytes that it was decoded from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Packet<'a> {
    /// A client opens a session.
    Connect(Connect<'a>),
    /// The server's response to CONNECT.
    ConnAck(ConnAck<'a>),
    /// A message.
    Publish(Publish<'a>),
    /// The response to a PUBLISH with QoS 1.
    PubAck(Ack),
    /// The first response to a PUBLISH with QoS 2.
    PubRec(Ack),
    /// The response to PUBREC.
    PubRel(Ack),
    /// The response to PUBREL.
    PubComp(Ack),
    /// A client subscribes.
    Subscribe(Subscribe<'a>),
    /// The server's response to SUBSCRIBE.
    SubAck(SubAck<'a>),
    /// A client ends subscriptions.
    Unsubscribe(Unsubscribe<'a>),
    /// The server's response to UNSUBSCRIBE.
    UnsubAck(UnsubAck<'a>),
    /// A client's Keep Alive request.
    PingReq,
    /// The server's response to PINGREQ.
    PingResp,
    /// The last packet of a connection.
    Disconnect {
        /// The reason code; 0 on 3.1.1.
        reason: u8,
        /// A Session Expiry Interval in seconds, which replaces the value of CONNECT. Only clients send it. The caller
        /// must check that it isn't raised from zero.
        session_expiry: Option<u32>,
    },
    /// MQTT 5: one step of enhanced authentication.
    Auth(Auth<'a>),
}

/// Decodes one whole packet, which must be exactly [`crate::frame_len`] bytes long.
///
/// `version` is `None` before CONNECT: then only CONNECT is accepted, and its protocol level gives the version. After
/// that, pass the version of the CONNECT. [`Limits::sender`] says which side sent the packet.
pub fn decode<'a>(
    packet: &'a [u8],
    version: Option<Version>,
    limits: &Limits,
) -> Result<Packet<'a>, DecodeError> {
    decode_in(Dialect::Standard, packet, version, limits)
}

pub(crate) fn decode_in<'a>(
    dialect: Dialect,
    packet: &'a [u8],
    version: Option<Version>,
    limits: &Limits,
) -> Result<Packet<'a>, DecodeError> {
    let header =
        frame::header(packet, limits, dialect)?.ok_or(DecodeError::Truncated { what: "fixed header" })?;
    if header.packet_len != packet.len() {
        return Err(DecodeError::FrameLength { frame: header.packet_len, given: packet.len() });
    }
    let mut body = Reader::new(&packet[header.header_len..]);
    let version = match (header.packet, version) {
        (PacketType::Connect, None) if limits.sender == Sender::Client => {
            return Connect::decode(body, limits, dialect).map(Packet::Connect);
        }
        // [MQTT-3.1.0-2], [MQTT5-3.1.0-2]: a client sends CONNECT only once.
        (PacketType::Connect, Some(_)) if limits.sender == Sender::Client => {
            return Err(DecodeError::SecondConnect);
        }
        (PacketType::Connect, _) => return Err(DecodeError::WrongSender { packet: header.packet }),
        // [MQTT-3.1.0-1], [MQTT5-3.1.0-1]: CONNECT must be the first packet.
        (packet, None) => return Err(DecodeError::NotConnected { packet }),
        (PacketType::Auth, Some(Version::V311)) => return Err(DecodeError::ReservedType { value: 15 }),
        (_, Some(version)) => version,
    };
    if !header.packet.is_sent_by(limits.sender, version) {
        return Err(DecodeError::WrongSender { packet: header.packet });
    }
    let context = Context { version, packet: header.packet, limits };
    decode_body(context, header.flags, &mut body)
}

fn decode_body<'a>(
    context: Context<'_>,
    flags: u8,
    body: &mut Reader<'a>,
) -> Result<Packet<'a>, DecodeError> {
    let packet = match context.packet {
        PacketType::Publish => return Publish::decode(context, flags, body).map(Packet::Publish),
        PacketType::PubAck => Packet::PubAck(Ack::decode(context, body)?),
        PacketType::PubRec => Packet::PubRec(Ack::decode(context, body)?),
        PacketType::PubRel => Packet::PubRel(Ack::decode(context, body)?),
        PacketType::PubComp => Packet::PubComp(Ack::decode(context, body)?),
        PacketType::Subscribe => return Subscribe::decode(context, body).map(Packet::Subscribe),
        PacketType::SubAck => return SubAck::decode(context, body).map(Packet::SubAck),
        PacketType::Unsubscribe => return Unsubscribe::decode(context, body).map(Packet::Unsubscribe),
        PacketType::UnsubAck => return UnsubAck::decode(context, body).map(Packet::UnsubAck),
        PacketType::ConnAck => Packet::ConnAck(ConnAck::decode(context, body)?),
        PacketType::PingReq => Packet::PingReq,
        PacketType::PingResp => Packet::PingResp,
        PacketType::Disconnect => disconnect::decode(context, body)?,
        PacketType::Auth => Packet::Auth(Auth::decode(context, body)?),
        PacketType::Connect => return Err(DecodeError::SecondConnect),
    };
    context.end(body)?;
    Ok(packet)
}

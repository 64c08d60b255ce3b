//! Reads the usable part of a packet that the decoder rejects, if the error concerns only one message.
//!
//! The remote broker would send the same PUBLISH again on the next connection, and the same PUBACK for the same export. Mosquitto
//! forwards invalid properties, and answers a large message with a code that MQTT doesn't allow in a PUBACK.

use fleetline_mqtt::{Ack, DecodeError, Limits, Packet, PacketId, Publish, QoS, Version, decode};

const PUBLISH: u8 = 3;
const PUBACK: u8 = 4;
const QOS_BITS: u8 = 0b110;

/// The reason why a PUBLISH can't be fully decoded.
pub(super) enum PublishDefect {
    /// Its properties are invalid, and are left out.
    Properties(DecodeError),
    /// Only its packet ID is known, and its topic if that is text.
    Unreadable(DecodeError),
}

pub(super) fn is_publish(packet: &[u8]) -> bool {
    packet.first().is_some_and(|first| first >> 4 == PUBLISH)
}

/// A variable byte integer, and the bytes after it.
fn split_length(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let last = bytes.iter().take(4).position(|byte| byte & 0x80 == 0)?;
    let length = bytes[..=last].iter().rev().fold(0, |length, byte| (length << 7) | usize::from(byte & 0x7f));
    Some((length, &bytes[last + 1..]))
}

fn split_u16(bytes: &[u8]) -> Option<(u16, &[u8])> {
    bytes.split_first_chunk::<2>().map(|(number, rest)| (u16::from_be_bytes(*number), rest))
}

/// The topic and the packet ID of a PUBLISH, whose rest may be missing. `None` if they haven't arrived.
pub(super) fn publish_head(packet: &[u8]) -> Option<Publish<'_>> {
    let (first, rest) = packet.split_first()?;
    let (length, rest) = split_u16(split_length(rest)?.1)?;
    let (topic, rest) = rest.split_at_checked(usize::from(length))?;
    let head = Publish { topic: std::str::from_utf8(topic).unwrap_or_default(), ..Publish::default() };
    if first & QOS_BITS == 0 {
        return Some(head);
    }
    Some(Publish { qos: QoS::AtLeastOnce, packet_id: PacketId::new(split_u16(rest)?.0), ..head })
}

/// The usable part of a whole packet that has caused `error`. `None` if the connection has to end.
pub(super) fn salvage<'a>(
    packet: &'a [u8],
    error: &DecodeError,
    limits: &Limits,
) -> Option<(Packet<'a>, Option<PublishDefect>)> {
    if is_publish(packet) {
        // For MQTT 3.1.1, the properties are the start of the payload.
        if let Ok(Packet::Publish(publish)) = decode(packet, Some(Version::V311), limits)
            && let Some(payload) = split_length(publish.payload).and_then(|(length, rest)| rest.get(length..))
        {
            let defect = PublishDefect::Properties(error.clone());
            return Some((Packet::Publish(Publish { payload, ..publish }), Some(defect)));
        }
        return Some((
            Packet::Publish(publish_head(packet)?),
            Some(PublishDefect::Unreadable(error.clone())),
        ));
    }
    let (first, rest) = packet.split_first()?;
    if first >> 4 != PUBACK {
        return None;
    }
    let (id, rest) = split_u16(split_length(rest)?.1)?;
    Some((Packet::PubAck(Ack { packet_id: PacketId::new(id)?, reason: *rest.first()? }), None))
}

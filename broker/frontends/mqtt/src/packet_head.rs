//! Reads the first fields of a packet. Unlike the decoder, these functions accept an incomplete or malformed packet.

use fleetline_mqtt::PacketType;

/// The type of the packet at the start of `bytes`.
pub(crate) fn type_of(bytes: &[u8]) -> Option<PacketType> {
    PacketType::from_repr(bytes.first()? >> 4)
}

/// The bytes behind the fixed header.
pub(crate) fn body_of(bytes: &[u8]) -> &[u8] {
    let last_length_byte = bytes.iter().skip(1).take(4).position(|byte| byte & 0x80 == 0);
    last_length_byte.map_or(&[], |last| &bytes[last + 2..])
}

/// The topic of a PUBLISH.
pub(crate) fn topic_of(bytes: &[u8]) -> Option<&str> {
    type_of(bytes).filter(|kind| *kind == PacketType::Publish)?;
    std::str::from_utf8(split_topic(body_of(bytes))?.0).ok()
}

/// The QoS of a PUBLISH.
pub(crate) fn qos_of(bytes: &[u8]) -> u8 {
    bytes.first().map_or(0, |first| (first >> 1) & 0b11)
}

/// The packet ID, if the packet is of a type that has one.
pub(crate) fn packet_id_of(bytes: &[u8]) -> Option<u16> {
    use PacketType::{Auth, ConnAck, Connect, Disconnect, PingReq, PingResp, Publish};
    let rest = match type_of(bytes)? {
        Publish if qos_of(bytes) > 0 => split_topic(body_of(bytes))?.1,
        Publish | Connect | ConnAck | PingReq | PingResp | Disconnect | Auth => return None,
        _ => body_of(bytes),
    };
    rest.first_chunk().copied().map(u16::from_be_bytes)
}

fn split_topic(body: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = body.split_first_chunk()?;
    rest.split_at_checked(u16::from_be_bytes(*length).into())
}

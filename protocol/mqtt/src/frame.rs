//! The fixed header: it gives a packet's type and length before the body has arrived.

use crate::{DecodeError, Dialect, Limits, PacketType};

/// The length of the packet at the start of `bytes`, including its fixed header; `Ok(None)` if that header is
/// incomplete. Type, flags and length are checked, so that a malformed or oversized packet is rejected before its body
/// arrives.
pub fn frame_len(bytes: &[u8], limits: &Limits) -> Result<Option<usize>, DecodeError> {
    Dialect::Standard.frame_len(bytes, limits)
}

/// The fixed header of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub packet: PacketType,
    /// The low four bits of the first byte; they vary only for PUBLISH.
    pub flags: u8,
    /// The length of the fixed header: 2 to 5 bytes.
    pub header_len: usize,
    /// The length of the whole packet in bytes.
    pub packet_len: usize,
}

pub(crate) fn header(bytes: &[u8], limits: &Limits, dialect: Dialect) -> Result<Option<Header>, DecodeError> {
    let Some((&first, rest)) = bytes.split_first() else { return Ok(None) };
    let packet = PacketType::from_repr(first >> 4).ok_or(DecodeError::ReservedType { value: first >> 4 })?;
    let flags = first & 0b1111;
    let flags = match check_flags(packet, flags) {
        Ok(()) => flags,
        Err(DecodeError::BadFlags { .. }) if dialect == Dialect::V31 => 0,
        Err(DecodeError::DupAtMostOnce) if dialect == Dialect::V31 => flags & !crate::publish::DUP,
        Err(error) => return Err(error),
    };
    let Some((remaining, length_bytes)) = remaining_length(rest)? else { return Ok(None) };
    let packet_len = 1 + length_bytes + remaining;
    if packet_len > limits.packet_bytes_max {
        return Err(DecodeError::TooLarge { bytes: packet_len, limit: limits.packet_bytes_max });
    }
    Ok(Some(Header { packet, flags, header_len: 1 + length_bytes, packet_len }))
}

/// [MQTT-2.2.2-1], [MQTT-2.2.2-2], [MQTT5-2.1.3-1]: flags are as listed. In particular [MQTT-3.6.1-1], [MQTT-3.8.1-1],
/// [MQTT-3.10.1-1], [MQTT-3.14.1-1] and their MQTT 5 equivalents, and [MQTT5-3.15.1-1].
fn check_flags(packet: PacketType, flags: u8) -> Result<(), DecodeError> {
    match packet {
        PacketType::Publish => crate::publish::check_flags(flags),
        PacketType::PubRel | PacketType::Subscribe | PacketType::Unsubscribe if flags == 0b0010 => Ok(()),
        PacketType::PubRel | PacketType::Subscribe | PacketType::Unsubscribe => {
            Err(DecodeError::BadFlags { packet, flags })
        }
        _ if flags == 0 => Ok(()),
        _ => Err(DecodeError::BadFlags { packet, flags }),
    }
}

/// The Remaining Length, and the size of its encoding. Non-minimal encodings are accepted (see the crate
/// documentation).
pub(crate) fn remaining_length(bytes: &[u8]) -> Result<Option<(usize, usize)>, DecodeError> {
    let mut value = 0;
    for (index, byte) in bytes.iter().take(4).enumerate() {
        value |= usize::from(byte & 0x7f) << (7 * index);
        if byte & 0x80 == 0 {
            return Ok(Some((value, index + 1)));
        }
    }
    if bytes.len() < 4 { Ok(None) } else { Err(DecodeError::RemainingLength) }
}

#[cfg(test)]
mod tests {
    use super::*;

    type FrameLen = Result<Option<usize>, DecodeError>;

    #[test]
    fn frame_length_is_known_from_the_fixed_header() {
        let limits = Limits { packet_bytes_max: 2_097_157, ..Limits::default() };
        let cases: [(&[u8], FrameLen); 12] = [
            (&[], Ok(None)),
            (&[0x30], Ok(None)),
            (&[0x30, 0x80], Ok(None)),
            (&[0x30, 0xff, 0xff, 0xff], Ok(None)),
            (&[0xc0, 0x00], Ok(Some(2))),
            (&[0x30, 0x7f], Ok(Some(129))),
            (&[0x30, 0x80, 0x01], Ok(Some(131))),
            (&[0x30, 0x80, 0x80, 0x80, 0x01], Ok(Some(2_097_157))),
            (&[0x30, 0x81, 0x00], Ok(Some(4))), // not the shortest form of 1
            (
                &[0x30, 0x81, 0x80, 0x80, 0x01],
                Err(DecodeError::TooLarge { bytes: 2_097_158, limit: 2_097_157 }),
            ),
            (&[0x30, 0xff, 0xff, 0xff, 0xff], Err(DecodeError::RemainingLength)),
            (&[0x00], Err(DecodeError::ReservedType { value: 0 })),
        ];
        for (bytes, expected) in cases {
            assert_eq!(frame_len(bytes, &limits), expected, "{bytes:?}");
        }
    }

    /// PUBLISH has ten valid combinations of flags. Every other packet type has one.
    #[test]
    fn only_valid_types_and_flags_are_accepted() {
        let accepted: Vec<u8> =
            (0..=255).filter(|first| frame_len(&[*first], &Limits::default()).is_ok()).collect();
        let expected = [
            0x10, 0x20, 0x30, 0x31, 0x32, 0x33, 0x34, 0x35, 0x3a, 0x3b, 0x3c, 0x3d, 0x40, 0x50, 0x62, 0x70,
            0x82, 0x90, 0xa2, 0xb0, 0xc0, 0xd0, 0xe0, 0xf0,
        ];
        assert_eq!(accepted, expected);
    }
}

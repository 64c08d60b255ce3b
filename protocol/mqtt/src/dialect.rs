//! MQTT 3.1 (`MQIsdp`), the predecessor of 3.1.1.
//!
//! Its packets have the layout of 3.1.1, so they decode and encode as [`Version::V311`]. It has fewer rules, and its clients
//! depend on that:
//! - A repeated PUBREL, SUBSCRIBE or UNSUBSCRIBE has the DUP flag. Flags that a packet doesn't use are ignored.
//! - CONNECT may announce a user name or a password and then leave it out.
//!
//! Not here: the differences in a server's responses. CONNACK has no session-present flag, and SUBACK has no failure
//! code.

use crate::connect::BRIDGE;
use crate::version::V31;
use crate::{DecodeError, Dialect, Limits, Packet, Version, frame, packet};

impl Dialect {
    /// The version and dialect of the CONNECT at the start of `bytes`. The packet may be incomplete or otherwise
    /// malformed. `None` if the protocol name and level are missing or unknown.
    pub fn of_connect(bytes: &[u8]) -> Option<(Version, Dialect)> {
        let (first, rest) = bytes.split_first()?;
        let (_, length_bytes) = frame::remaining_length(rest).ok()??;
        let mut body = crate::reader::Reader::new(&rest[length_bytes..]);
        let name = body.binary("protocol name").ok()?;
        let level = body.u8("protocol level").ok()?;
        if first >> 4 != crate::PacketType::Connect as u8 {
            return None;
        }
        if (name, level & !BRIDGE) == V31 {
            return Some((Version::V311, Dialect::V31));
        }
        let version = Version::from_level(level & !BRIDGE).filter(|_| name == b"MQTT")?;
        Some((version, Dialect::Standard))
    }

    /// [`crate::frame_len`] by the rules of this dialect.
    pub fn frame_len(self, bytes: &[u8], limits: &Limits) -> Result<Option<usize>, DecodeError> {
        Ok(frame::header(bytes, limits, self)?.map(|header| header.packet_len))
    }

    /// [`crate::decode`] by the rules of this dialect.
    pub fn decode<'a>(
        self,
        packet: &'a [u8],
        version: Option<Version>,
        limits: &Limits,
    ) -> Result<Packet<'a>, DecodeError> {
        packet::decode_in(self, packet, version, limits)
    }
}

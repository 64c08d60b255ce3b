//! The context that the decoders of all packet bodies share.

use crate::reader::Reader;
use crate::{DecodeError, Limits, PacketId, PacketType, Version};

/// The context that is needed to decode a packet's body.
#[derive(Clone, Copy)]
pub(crate) struct Context<'l> {
    pub version: Version,
    pub packet: PacketType,
    pub limits: &'l Limits,
}

impl Context<'_> {
    pub(crate) fn is_v5(&self) -> bool {
        self.version == Version::V5
    }

    /// Reads the packet ID, which must not be zero ([MQTT-2.3.1-1], [MQTT5-2.2.1-3], [MQTT5-2.2.1-4]).
    pub(crate) fn packet_id(&self, body: &mut Reader<'_>) -> Result<PacketId, DecodeError> {
        PacketId::new(body.u16("packet id")?).ok_or(DecodeError::PacketIdZero { packet: self.packet })
    }

    /// Rejects bytes after the last field.
    pub(crate) fn end(&self, body: &Reader<'_>) -> Result<(), DecodeError> {
        match body.rest().len() {
            0 => Ok(()),
            count => Err(DecodeError::Trailing { packet: self.packet, count }),
        }
    }
}

//! The protocol versions, and the dialect that selects the rules of MQTT 3.1.

/// The protocol name and level of MQTT 3.1.
pub(crate) const V31: (&[u8], u8) = (b"MQIsdp", 3);

/// The protocol version of a connection, set by its CONNECT.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Version {
    /// MQTT 3.1.1, protocol level 4.
    V311,
    /// MQTT 5, protocol version 5.
    V5,
}

impl Version {
    /// The protocol level byte of CONNECT.
    pub fn level(self) -> u8 {
        match self {
            Version::V311 => 4,
            Version::V5 => 5,
        }
    }

    /// The version with this protocol level, if it is supported.
    pub fn from_level(level: u8) -> Option<Version> {
        match level {
            4 => Some(Version::V311),
            5 => Some(Version::V5),
            _ => None,
        }
    }
}

/// Which rules a connection's packets follow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Dialect {
    /// MQTT 3.1.1 or 5, like [`crate::decode`] and [`crate::frame_len`].
    #[default]
    Standard,
    /// MQTT 3.1.
    V31,
}

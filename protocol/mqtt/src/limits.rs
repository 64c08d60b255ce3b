//! Limits on packets, in addition to those of the standard.

/// The limits that the decoder enforces. They are checked before anything is iterated or copied.
///
/// A listener may pass smaller limits until the peer has authenticated: CONNECT needs a few KiB.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum packet size in bytes, including the fixed header. Default: 320 KiB, for a message of 256 KiB (the
    /// largest that an IoT hub accepts) with its topic and properties. A lower limit rejects large messages. A higher
    /// limit lets each connection buffer more.
    pub packet_bytes_max: usize,
    /// The maximum length of a topic name or filter in bytes. Default: 16 KiB, for a property bag of 8 KiB with most
    /// characters percent-encoded. The standard's limit of 65,535 bytes always applies.
    pub topic_bytes_max: usize,
    /// The most user properties in one packet (a will's are counted separately). Default: 128.
    pub user_properties_max: usize,
    /// The most topic filters in one SUBSCRIBE or UNSUBSCRIBE. Default: 128.
    pub filters_max: usize,
    /// The sender of the decoded packets. Default: [`Sender::Client`], which is right for a server. A client must set
    /// [`Sender::Server`].
    pub sender: Sender,
}

impl Limits {
    /// The defaults, for a client that decodes what a server sends.
    pub fn from_server() -> Limits {
        Limits { sender: Sender::Server, ..Limits::default() }
    }

    /// Limits the size of packets and nothing else. The size also limits their topics, filters and properties.
    pub fn of_size(packet_bytes_max: usize, sender: Sender) -> Limits {
        let any = usize::MAX;
        Limits { packet_bytes_max, topic_bytes_max: any, user_properties_max: any, filters_max: any, sender }
    }
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            packet_bytes_max: 320 * 1024,
            topic_bytes_max: 16 * 1024,
            user_properties_max: 128,
            filters_max: 128,
            sender: Sender::Client,
        }
    }
}

/// The side of a connection that sent a packet. Most packet types are valid in only one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// A device or service that opened the connection.
    Client,
    /// The broker.
    Server,
}

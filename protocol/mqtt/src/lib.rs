//! MQTT 3.1.1 and 5, and 3.1 as a [`Dialect`]: packets to and from bytes.
//!
//! The gateway calls [`frame_len`] on what a socket has buffered, [`decode`] on a whole packet, and [`encode`] to
//! respond. The load generator uses the same functions as a client. The crate does no I/O, and has no clock or session
//! state.
//!
//! Invariants:
//! 1. Decoding borrows from the input and doesn't allocate. Lists ([`FilterIter`], [`UserProperties`]) are iterated in
//!    place. [`decode`] validates the whole packet, so iteration can't fail.
//! 2. Any input gives a packet or a [`DecodeError`], never a panic or an out-of-bounds read.
//! 3. Encoding appends to the caller's buffer and leaves it unchanged on an error.
//! 4. A packet that only the other side may send is refused ([`Limits::sender`]).
//!
//! Clauses of the standards are cited where they are implemented: `[MQTT-3.3.1-4]` is from 3.1.1, and `[MQTT5-3.3.1-4]`
//! is from MQTT 5 (`[MQTT3-8.3-4]` is spelled that way in 3.1.1). Accepted on purpose: a variable byte integer that
//! isn't in its shortest form (`[MQTT5-1.5.5-1]` binds the sender, and 3.1.1 has no such rule), and an empty response
//! topic, which counts as absent.
//!
//! Not here: whether a packet is allowed now (packet IDs in use, aliases, receive maximum), matching of topics and
//! filters, what a topic means to an IoT hub.
#![deny(missing_docs)]

mod acks;
mod connack;
mod connect;
mod context;
mod dialect;
mod disconnect;
pub mod encode;
mod error;
mod frame;
mod limits;
mod packet;
mod packet_type;
mod properties;
mod property_lists;
mod publish;
mod reader;
pub mod reason;
mod subscribe;
mod topic;
mod types;
mod unsubscribe;
mod version;

pub use acks::Ack;
pub use connack::ConnAck;
pub use connect::{Connect, ConnectProperties, Will};
pub use disconnect::Auth;
pub use error::{DecodeError, EncodeError, TopicError};
pub use frame::frame_len;
pub use limits::{Limits, Sender};
pub use packet::{Packet, decode};
pub use packet_type::PacketType;
pub use property_lists::{SubscriptionIdIter, SubscriptionIds, UserProperties, UserPropertyIter};
pub use publish::{Publish, PublishProperties};
pub use subscribe::{FilterIter, RetainHandling, SubAck, Subscribe, SubscribeOptions};
pub use topic::{split_shared, validate_topic_filter, validate_topic_name};
pub use types::{PacketId, QoS};
pub use unsubscribe::{TopicFilterIter, UnsubAck, Unsubscribe};
pub use version::{Dialect, Version};

#[cfg(test)]
extern crate self as fleetline_mqtt;
#[cfg(test)]
#[path = "../tests/it/main.rs"]
mod integration;

//! The parts of an MQTT client's connection.
//!
//! Each part owns its state, and none of them refers to the connection. `event_loop`, `packets` and `disconnect` call them
//! in the right order.

use super::client::Client;
use super::delivery::Delivery;
use super::keep_alive_and_expiry::Lifetime;
use super::open_session::OpenSession;
use super::publisher::Publisher;
use super::sys_topics::SysTopics;

/// A connection with an open session.
pub(crate) struct Connection {
    pub(super) client: Client,
    pub(super) lifetime: Lifetime,
    pub(super) session: OpenSession,
    pub(super) delivery: Delivery,
    pub(super) publisher: Publisher,
    pub(super) sys_topics: SysTopics,
    /// A write was interrupted, perhaps within a packet, so nothing more can be sent.
    pub(super) is_torn: bool,
}

impl Connection {
    /// Sends every topic by name. On several streams, a topic alias could overtake its definition.
    pub(crate) fn assign_no_aliases(&mut self) {
        self.delivery.outbound.aliases_max = 0;
    }
}

//! A message that waits in a shared subscription, and the limits of the queue.

use std::sync::Arc;

use fleetline_topics::Message;
use fleetline_types::PartitionId;

use super::rows::topic_hash;
use crate::positions::Position;

/// A topic's partition and the hash of its name. The hash is stored in the share's document.
pub(crate) type TopicKey = (PartitionId, u32);

/// The limits of the queue in messages and bytes. One page of the log may exceed them.
pub(super) const QUEUE_MAX: usize = 512;
pub(super) const QUEUE_BYTES: usize = 256 << 10;

/// A message of a partition.
#[derive(Clone, Debug)]
pub(crate) struct SharedMessage {
    pub(crate) partition: PartitionId,
    pub(crate) message: Arc<Message>,
    pub(super) topic: u32,
    /// No later message of its topic has been given to a member, so it can be parked.
    pub(super) may_park: bool,
}

impl SharedMessage {
    pub(crate) fn new(partition: PartitionId, message: Arc<Message>) -> SharedMessage {
        let topic = topic_hash(message.topic());
        SharedMessage { partition, message, topic, may_park: false }
    }

    /// A copy that doesn't keep the message's batch in memory. A share may hold a message for long.
    pub(super) fn compact(self) -> SharedMessage {
        SharedMessage { message: Arc::new(self.message.compact()), ..self }
    }

    pub(super) fn position(&self) -> Position {
        (self.partition, self.message.offset)
    }

    pub(super) fn topic(&self) -> TopicKey {
        (self.partition, self.topic)
    }

    pub(super) fn size(&self) -> usize {
        self.message.size()
    }
}

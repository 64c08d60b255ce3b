//! Topics of a shared subscription whose waiting messages are left in the log instead of in memory.
//!
//! With order per topic, a slow member holds up the later messages of its topics. Those messages would fill the share's queue, and
//! no other topic would be read. So the share *parks* such a topic: it keeps only the offset of the topic's first waiting message,
//! and reads the log again from there when a member can take the topic.
//!
//! Invariant: no message of a parked topic from that offset on is in memory or has been given to a member.
//! Topics are identified by a hash. Two topics with the same hash are handled as one topic.

use std::collections::BTreeMap;

use fleetline_types::{Offset, PartitionId};

use super::queue::{QUEUE_BYTES, QUEUE_MAX, SharedMessage, TopicKey};

/// Parked topics of one share. All of them are in the share's document.
pub(super) const PARKED_MAX: usize = 512;
/// Messages and bytes that one read loads into the queue. The rest of the queue is for topics that aren't parked.
const RELOAD: Budget = Budget { messages: QUEUE_MAX / 2, bytes: QUEUE_BYTES / 2 };
/// A topic's part of that, however many topics are parked.
const RELOAD_MIN: Budget = Budget { messages: 16, bytes: 4 << 10 };

#[derive(Clone, Copy)]
struct Budget {
    messages: usize,
    bytes: usize,
}

impl Budget {
    fn is_left(self) -> bool {
        self.messages > 0 && self.bytes > 0
    }

    fn spend(&mut self, bytes: usize) {
        self.messages = self.messages.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}

/// A read of the log for parked topics of one partition.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Reload {
    pub(crate) partition: PartitionId,
    pub(crate) from: Offset,
    topics: Vec<TopicKey>,
}

/// The first waiting message of each parked topic.
#[derive(Default)]
pub(super) struct Parked {
    from: BTreeMap<TopicKey, Offset>,
    /// The partition of the previous reload. Partitions take turns.
    last: Option<PartitionId>,
}

impl Parked {
    pub(super) fn iter(&self) -> impl Iterator<Item = (TopicKey, Offset)> {
        self.from.iter().map(|(topic, from)| (*topic, *from))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.from.is_empty()
    }

    /// Whether this message stays in the log.
    pub(super) fn covers(&self, message: &SharedMessage) -> bool {
        self.from.get(&message.topic()).is_some_and(|from| *from <= message.position().1)
    }

    /// Leaves the topic's messages in the log from this offset on. Returns `false` when too many topics are parked.
    pub(super) fn park(&mut self, topic: TopicKey, from: Offset) -> bool {
        let has_room = self.from.len() < PARKED_MAX || self.from.contains_key(&topic);
        if has_room {
            self.from.insert(topic, from);
        }
        has_room
    }

    /// The next read, for the topics that are ready.
    pub(super) fn next_reload(&mut self, is_ready: impl Fn(TopicKey, Offset) -> bool) -> Option<Reload> {
        let ready: Vec<_> = self.iter().filter(|(topic, from)| is_ready(*topic, *from)).collect();
        let later = ready.iter().find(|(topic, _)| Some(topic.0) > self.last);
        let ((partition, _), _) = *later.or(ready.first())?;
        self.last = Some(partition);
        let ready = ready.iter().filter(|(topic, _)| topic.0 == partition);
        let from = ready.clone().map(|(_, from)| *from).min()?;
        Some(Reload { partition, from, topics: ready.map(|(topic, _)| *topic).collect() })
    }

    /// Takes the result of a read: the share's messages from `reload.from` up to `next`. The share itself has read the partition
    /// up to `read`. Returns the messages that are no longer parked.
    pub(super) fn reloaded(
        &mut self,
        reload: &Reload,
        messages: impl Iterator<Item = SharedMessage>,
        next: Offset,
        read: Offset,
    ) -> Vec<SharedMessage> {
        let end = next.min(read);
        let count = self.from.len().max(1);
        let each = Budget {
            messages: (RELOAD.messages / count).max(RELOAD_MIN.messages),
            bytes: (RELOAD.bytes / count).max(RELOAD_MIN.bytes),
        };
        // A topic may have been parked again, at an earlier offset, while the log was read.
        let is_covered = |topic: &&TopicKey| self.from.get(topic).is_some_and(|from| *from >= reload.from);
        let mut topics: BTreeMap<TopicKey, (Budget, Offset)> =
            reload.topics.iter().filter(is_covered).map(|topic| (*topic, (each, end))).collect();
        let mut total = RELOAD;
        let mut loaded = Vec::new();
        for message in messages.filter(|message| message.position().1 < end && self.covers(message)) {
            let Some((budget, stop)) = topics.get_mut(&message.topic()) else { continue };
            if budget.is_left() && total.is_left() {
                budget.spend(message.size());
                total.spend(message.size());
                loaded.push(message);
            } else {
                *stop = message.position().1.min(*stop);
            }
        }
        for (topic, (_, stop)) in topics {
            if stop >= read {
                self.from.remove(&topic);
            } else if let Some(from) = self.from.get_mut(&topic) {
                *from = stop.max(*from);
            }
        }
        loaded
    }
}

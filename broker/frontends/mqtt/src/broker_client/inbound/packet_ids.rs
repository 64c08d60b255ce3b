//! The state of each packet ID that a client uses for QoS 2 messages. QoS 0 and QoS 1 messages have no entry here.
//!
//! ```text
//! (free) ─PUBLISH─► Unreleased ─PUBREL─► Releasing ─confirmed─► (free)
//!                       ▲                    │ PUBLISH
//!                       └─────confirmed─── Reused
//! ```
//!
//! A PUBREL leads to `Releasing` from every state. A free packet ID may belong to a message of an earlier connection, which
//! only the partitions know.
//!
//! Not here: the log entries that store and release packet IDs (`qos2_writer`).

use std::collections::HashMap;

use fleetline_mqtt::PacketId;
use fleetline_types::PartitionId;

/// The capacity for packet IDs that an idle connection keeps.
const IDLE_CAPACITY_MAX: usize = 16;

/// A message that waits for its PUBREL.
#[derive(Clone, Copy)]
struct Message {
    partition: PartitionId,
    /// The DUP flag. A topic rule may have put the first attempt into another partition.
    is_resent: bool,
}

/// The removal of a packet ID from the partitions that may have stored it.
#[derive(Clone, Copy)]
struct Release {
    /// The number of partitions that haven't confirmed the release.
    unconfirmed: u32,
    /// The release is for a refused message, so no PUBCOMP follows.
    is_discard: bool,
}

/// The state of a packet ID that is in use.
#[derive(Clone, Copy)]
enum State {
    Unreleased(Message),
    Releasing(Release),
    /// The client has sent its next message before it got the PUBCOMP of the previous message.
    Reused(Release, Message),
}

impl State {
    /// The number of messages that count toward the Receive Maximum.
    fn in_flight(self) -> usize {
        match self {
            State::Unreleased(_) | State::Releasing(_) => 1,
            State::Reused(..) => 2,
        }
    }

    fn message(&self) -> Option<Message> {
        match *self {
            State::Unreleased(message) | State::Reused(_, message) => Some(message),
            State::Releasing(_) => None,
        }
    }

    fn release(&self) -> Option<Release> {
        match *self {
            State::Releasing(release) | State::Reused(release, _) => Some(release),
            State::Unreleased(_) => None,
        }
    }
}

/// The packet IDs of a connection's unfinished QoS 2 messages.
#[derive(Default)]
pub(super) struct PacketIds {
    states: HashMap<PacketId, State>,
    /// The sum of [`State::in_flight`] over all states. Each QoS 1 message of MQTT 5 needs it.
    in_flight: usize,
}

impl PacketIds {
    /// The number of QoS 2 messages that count toward the Receive Maximum.
    #[inline]
    pub(super) fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Whether a message with this packet ID waits for its PUBREL.
    pub(super) fn is_unreleased(&self, id: PacketId) -> bool {
        self.message(id).is_some()
    }

    /// Whether a message in this partition waits for its PUBREL.
    #[inline]
    pub(super) fn has_unreleased(&self, partition: PartitionId) -> bool {
        self.states.values().filter_map(State::message).any(|message| message.partition == partition)
    }

    /// Whether the packet ID of a refused message is being released.
    pub(super) fn is_discarding(&self, id: PacketId) -> bool {
        self.states.get(&id).and_then(State::release).is_some_and(|release| release.is_discard)
    }

    /// Records a message that isn't a duplicate of an unreleased message.
    pub(super) fn publish(&mut self, id: PacketId, partition: PartitionId, is_resent: bool) {
        let message = Message { partition, is_resent };
        let state = match self.states.get(&id).and_then(State::release) {
            Some(release) => State::Reused(release, message),
            None => State::Unreleased(message),
        };
        self.set(id, Some(state));
    }

    /// Records a PUBREL. Returns the partitions that have to release the packet ID.
    pub(super) fn release(&mut self, id: PacketId, all: Vec<PartitionId>) -> Vec<PartitionId> {
        let is_discard = self.is_discarding(id);
        self.start_release(id, all, is_discard)
    }

    /// Like [`PacketIds::release`], for a refused message. Returns no partitions if a release is in progress.
    pub(super) fn discard(&mut self, id: PacketId, all: Vec<PartitionId>) -> Vec<PartitionId> {
        let is_releasing = self.states.get(&id).and_then(State::release).is_some();
        if is_releasing { Vec::new() } else { self.start_release(id, all, true) }
    }

    /// Records that one partition has released the packet ID. Returns whether a PUBCOMP is due.
    pub(super) fn confirm_release(&mut self, id: PacketId) -> bool {
        let Some(State::Releasing(release) | State::Reused(release, _)) = self.states.get_mut(&id) else {
            // A repeated PUBREL restarts the count, so confirmations can arrive after the release has ended.
            return true;
        };
        release.unconfirmed -= 1;
        if release.unconfirmed > 0 {
            return false;
        }
        let is_pubcomp_due = !release.is_discard;
        let next = self.message(id).map(State::Unreleased);
        self.set(id, next);
        is_pubcomp_due
    }

    /// Frees the memory that a burst has needed.
    #[inline]
    pub(super) fn release_memory(&mut self) {
        if self.states.is_empty() && self.states.capacity() > IDLE_CAPACITY_MAX {
            self.states = HashMap::new();
        }
    }

    fn start_release(&mut self, id: PacketId, all: Vec<PartitionId>, is_discard: bool) -> Vec<PartitionId> {
        // After a reconnect, the message's partition is unknown.
        let first_attempt = self.message(id).filter(|message| !message.is_resent);
        let partitions = first_attempt.map_or(all, |message| vec![message.partition]);
        self.set(id, Some(State::Releasing(Release { unconfirmed: partitions.len() as u32, is_discard })));
        partitions
    }

    fn message(&self, id: PacketId) -> Option<Message> {
        self.states.get(&id).and_then(State::message)
    }

    /// Replaces the state of a packet ID. `None` frees the packet ID.
    fn set(&mut self, id: PacketId, state: Option<State>) {
        let previous = match state {
            Some(state) => self.states.insert(id, state),
            None => self.states.remove(&id),
        };
        self.in_flight += state.map_or(0, State::in_flight);
        self.in_flight -= previous.map_or(0, State::in_flight);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: PacketId = PacketId::MAX;

    fn partition(number: u32) -> PartitionId {
        PartitionId::of_topics(number)
    }

    fn all() -> Vec<PartitionId> {
        vec![partition(0), partition(1)]
    }

    #[test]
    fn a_first_attempt_is_released_only_in_its_partition() {
        let mut ids = PacketIds::default();
        ids.publish(ID, partition(1), false);
        assert!(ids.is_unreleased(ID));
        assert_eq!((ids.has_unreleased(partition(0)), ids.has_unreleased(partition(1))), (false, true));
        assert_eq!(ids.release(ID, all()), [partition(1)]);
        assert_eq!((ids.has_unreleased(partition(1)), ids.in_flight()), (false, 1));
        assert!(ids.confirm_release(ID));
        assert_eq!(ids.in_flight(), 0);
    }

    #[test]
    fn resent_and_unknown_messages_are_released_in_all_partitions() {
        let mut ids = PacketIds::default();
        ids.publish(ID, partition(1), true);
        // The second PUBREL finds the packet ID free, as after a reconnect.
        for _ in 0..2 {
            assert_eq!(ids.release(ID, all()), all());
            assert_eq!((ids.confirm_release(ID), ids.confirm_release(ID)), (false, true));
            assert_eq!(ids.in_flight(), 0);
        }
    }

    #[test]
    fn a_packet_id_that_is_reused_before_its_pubcomp_counts_twice() {
        let mut ids = PacketIds::default();
        ids.publish(ID, partition(0), false);
        ids.release(ID, all());
        ids.publish(ID, partition(1), false);
        assert_eq!((ids.is_unreleased(ID), ids.in_flight()), (true, 2));
        assert!(ids.confirm_release(ID));
        assert_eq!((ids.is_unreleased(ID), ids.in_flight()), (true, 1));
        assert_eq!(ids.release(ID, all()), [partition(1)]);
    }

    #[test]
    fn a_repeated_pubrel_gets_its_own_pubcomp() {
        let mut ids = PacketIds::default();
        ids.publish(ID, partition(0), false);
        assert_eq!((ids.release(ID, all()).len(), ids.release(ID, all()).len()), (1, 2));
        assert_eq!([(); 3].map(|()| ids.confirm_release(ID)), [false, true, true]);
        assert_eq!(ids.in_flight(), 0);
    }

    #[test]
    fn a_discarded_message_gets_no_pubcomp() {
        let mut ids = PacketIds::default();
        assert_eq!(ids.discard(ID, all()), all());
        assert!(ids.discard(ID, all()).is_empty());
        assert_eq!((ids.confirm_release(ID), ids.is_discarding(ID)), (false, true));
        assert_eq!((ids.confirm_release(ID), ids.is_discarding(ID)), (false, false));
        assert_eq!(ids.in_flight(), 0);
    }

    #[test]
    fn memory_is_freed_when_a_burst_is_complete() {
        let mut ids = PacketIds::default();
        let burst = || (1..=60).filter_map(PacketId::new);
        for id in burst() {
            ids.release(id, vec![partition(0)]);
        }
        for id in burst() {
            assert!(!ids.states.is_empty());
            assert!(ids.confirm_release(id));
            ids.release_memory();
        }
        assert_eq!(ids.states.capacity(), 0);
    }
}

//! [`Index`], what a leader knows about the parked messages of one owner: the queue of each sender, and the quotas.
//!
//! Quotas count weights. A message weighs 1, and 1 more for each full 4 KiB that its document holds.
//!
//! Invariant: a waiting message is never dropped, and a dead letter only while the destination accepts other messages, or if
//! its owner can't wait for room.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use fleetline_routes::Output;
use fleetline_types::PartitionId;

use super::backlog::Backlogs;
use super::{DOCUMENT_BYTES_MAX, KEEP_MS, Parked, ParkedId};
use crate::failure::Failure;

/// The quota of a sender for its dead letters.
const SENDER_QUOTA: usize = 1000;
/// When all senders together have this much, each sender has only the reduced quota. That keeps room for further senders.
const SHARED_QUOTA: usize = 50_000;
const REDUCED_QUOTA: usize = 10;
/// The limit of all senders together.
pub(crate) const PARKED_MAX: usize = 200_000;
/// From this total on, only a sender below the reduced quota gets room for a waiting message.
const LONG_QUEUES_MAX: usize = 150_000;
/// The quota of a sender for its queue.
const QUEUE_QUOTA: usize = 10_000;
const WEIGHT_BYTES: usize = 4 << 10;
/// A sender stays apart from the others until this many of its consecutive messages were delivered.
const PROBATION_MESSAGES: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// It waits for its first delivery, and the later messages of its sender wait behind it.
    Held,
    /// It was set aside, or it is a dead letter that an operator has resent.
    Resent,
    Dead,
}

/// Whether there is room for one more message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Room {
    Free,
    /// The quota is full, and the destination accepts other messages.
    Drop,
    /// The quota is full, and the message must stay where it is.
    Full,
}

/// One parked message.
pub(super) struct Slot {
    sender: Arc<str>,
    state: State,
    weight: usize,
    parked_ms: u64,
    failed_ms: u64,
    due_ms: u64,
    retries: usize,
    /// False while its document is being written.
    is_stored: bool,
}

fn weight(output: &Output) -> usize {
    1 + output.size().min(DOCUMENT_BYTES_MAX) / WEIGHT_BYTES
}

impl Slot {
    pub(super) fn stored(parked: &Parked) -> Slot {
        Slot {
            sender: parked.key.as_str().into(),
            state: match parked.next_attempt_ms {
                None => State::Dead,
                Some(_) if parked.is_held => State::Held,
                Some(_) => State::Resent,
            },
            weight: parked.output.as_ref().map_or(1, weight),
            parked_ms: parked.parked_ms,
            failed_ms: parked.failed_ms,
            due_ms: parked.next_attempt_ms.unwrap_or(u64::MAX),
            retries: parked.retries,
            is_stored: true,
        }
    }

    pub(super) fn reserved(sender: &str, output: &Output, state: State, now_ms: u64) -> Slot {
        Slot {
            sender: sender.into(),
            state,
            weight: weight(output),
            parked_ms: now_ms,
            failed_ms: now_ms,
            due_ms: now_ms,
            retries: 0,
            is_stored: false,
        }
    }
}

#[derive(Default)]
struct Sender {
    held: BTreeSet<ParkedId>,
    resent: BTreeSet<ParkedId>,
    held_weight: usize,
    /// Resent dead letters are included.
    dead_weight: usize,
    last_dead_ms: u64,
    /// The latest held message that was tried before its turn, and the latest that was delivered in this way.
    tried: ParkedId,
    overtaken_until: ParkedId,
    /// The first message that is held even if none waits, and the number of deliveries that ends this.
    probation: Option<(ParkedId, usize)>,
    /// The failure of that message, until it has a document.
    cause: Option<Failure>,
    /// Whether its waiting messages are delivered so slowly that retention could overtake them.
    is_slow: bool,
}

/// The held or the resent messages of a sender.
pub(crate) struct Queue {
    pub(crate) sender: Arc<str>,
    pub(crate) is_held: bool,
    /// The failures of its first message, and when that became due.
    pub(crate) retries: usize,
    pub(crate) due_ms: u64,
}

impl Queue {
    /// Whether its first message has failed before.
    pub(crate) fn is_retry(&self) -> bool {
        !self.is_held || self.retries > 0
    }
}

/// A backlog that can be served.
#[derive(Clone)]
pub(crate) struct Cursor {
    pub(crate) sender: String,
    pub(crate) start: ParkedId,
    /// The first record that must not be sent.
    pub(crate) end: u64,
    /// Whether its messages are copied into the sender's queue instead of being sent.
    pub(crate) needs_copies: bool,
}

#[derive(Default)]
pub(crate) struct Index {
    slots: BTreeMap<ParkedId, Slot>,
    senders: BTreeMap<Arc<str>, Sender>,
    held: BTreeSet<ParkedId>,
    dead: usize,
    weight: usize,
    pub(super) backlogs: Backlogs,
}

impl Index {
    pub(crate) fn is_empty(&self) -> bool {
        self.senders.is_empty() && self.backlogs.is_empty()
    }

    pub(crate) fn has_backlog(&self, sender: &str) -> bool {
        self.backlogs.has(sender)
    }

    /// Whether the sender's next waiting message would go into its queue, and not into a backlog.
    pub(crate) fn has_room_in_queue(&self, sender: &str) -> bool {
        let is_apart =
            self.senders.get(sender).is_some_and(|known| known.probation.is_some() || !known.held.is_empty());
        !self.has_backlog(sender)
            && self.room_for_held(sender) == Room::Free
            && (!is_apart || self.needs_copies(sender))
    }

    /// The number of waiting messages, the number of dead letters, and since when the first held message waits.
    pub(super) fn counts(&self) -> (usize, usize, Option<u64>) {
        let first = self.held.first().and_then(|id| self.slots.get(id));
        (
            self.slots.len() - self.dead + self.backlogs.messages() as usize,
            self.dead,
            first.map(|slot| slot.parked_ms),
        )
    }

    /// Replaces or removes a message.
    pub(super) fn set(&mut self, id: ParkedId, slot: Option<Slot>) {
        if let Some(old) = self.slots.remove(&id) {
            self.weight -= old.weight;
            self.dead -= usize::from(old.state == State::Dead);
            self.held.remove(&id);
            let sender = self.senders.entry(old.sender).or_default();
            sender.resent.remove(&id);
            if sender.held.remove(&id) {
                sender.held_weight -= old.weight;
            } else {
                sender.dead_weight -= old.weight;
            }
        }
        let Some(slot) = slot else { return };
        self.weight += slot.weight;
        let sender = self.senders.entry(slot.sender.clone()).or_default();
        match slot.state {
            State::Held => {
                self.held.insert(id);
                sender.held.insert(id);
                sender.held_weight += slot.weight;
            }
            State::Resent => {
                sender.resent.insert(id);
                sender.dead_weight += slot.weight;
            }
            State::Dead => {
                self.dead += 1;
                sender.dead_weight += slot.weight;
                sender.last_dead_ms = sender.last_dead_ms.max(slot.failed_ms);
            }
        }
        self.slots.insert(id, slot);
    }

    /// Replaces all messages in a range.
    pub(super) fn set_range(
        &mut self,
        range: (Bound<ParkedId>, Bound<ParkedId>),
        slots: Vec<(ParkedId, Slot)>,
    ) {
        let known: Vec<ParkedId> = self.slots.range(range).map(|(id, _)| *id).collect();
        known.into_iter().for_each(|id| self.set(id, None));
        slots.into_iter().for_each(|(id, slot)| self.set(id, Some(slot)));
    }

    /// Forgets the senders without messages.
    pub(super) fn prune(&mut self) {
        self.senders.retain(|_, sender| sender.held_weight + sender.dead_weight > 0);
    }

    /// Makes the first message of each queue due.
    pub(crate) fn end_pauses(&mut self) {
        for id in
            self.senders.values().flat_map(|sender| [sender.held.first(), sender.resent.first()]).flatten()
        {
            if let Some(slot) = self.slots.get_mut(id) {
                slot.due_ms = 0;
            }
        }
    }

    pub(crate) fn expired(&self, now_ms: u64) -> Vec<ParkedId> {
        let is_expired = |slot: &Slot| slot.state == State::Dead && slot.failed_ms + KEEP_MS <= now_ms;
        self.slots.iter().filter(|(_, slot)| is_expired(slot)).map(|(id, _)| *id).collect()
    }

    /// Keeps a sender's messages from this message on apart from those of other senders.
    pub(crate) fn hold(&mut self, sender: &str, from: ParkedId, cause: Option<Failure>) {
        let sender = self.senders.entry(sender.into()).or_default();
        (sender.probation, sender.cause) = (Some((from, PROBATION_MESSAGES)), cause);
    }

    /// The failure for which a sender was held, if it is that of this message.
    pub(super) fn take_cause(&mut self, sender: &str, id: ParkedId) -> Option<Failure> {
        let sender = self.senders.get_mut(sender)?;
        sender.cause.take().filter(|_| sender.probation.is_some_and(|(from, _)| from == id))
    }

    /// Whether the sender's waiting messages must outlast retention: the sender is slow, or its first waiting message has failed
    /// or is just being stored.
    pub(super) fn needs_copies(&self, sender: &str) -> bool {
        self.senders.get(sender).is_some_and(|sender| {
            let first = sender.held.first().and_then(|id| self.slots.get(id));
            sender.is_slow
                || sender.cause.is_some()
                || first.is_some_and(|slot| slot.retries > 0 || !slot.is_stored)
        })
    }

    /// Records the speed of the latest deliveries of a waiting sender.
    pub(crate) fn set_slow(&mut self, sender: &str, is_slow: bool) {
        if is_slow || self.senders.contains_key(sender) {
            self.senders.entry(sender.into()).or_default().is_slow = is_slow;
        }
    }

    /// Whether a message must wait apart from those of other senders.
    pub(super) fn holds(&self, sender: &str, id: ParkedId) -> bool {
        self.senders.get(sender).is_some_and(|sender| {
            sender.held.first().is_some_and(|first| *first <= id)
                || sender.probation.is_some_and(|(from, _)| from <= id)
        }) || self.backlogs.covers(sender, id)
    }

    pub(crate) fn has_held(&self, sender: &str) -> bool {
        self.senders.get(sender).is_some_and(|sender| !sender.held.is_empty()) || self.backlogs.has(sender)
    }

    /// Whether a sender has a waiting message or a dead letter.
    pub(crate) fn has_any(&self, sender: &str) -> bool {
        self.senders.get(sender).is_some_and(|sender| sender.held_weight + sender.dead_weight > 0)
            || self.backlogs.has(sender)
    }

    /// Whether any sender has messages that wait for their first delivery.
    pub(super) fn has_waiting(&self) -> bool {
        !self.held.is_empty() || !self.backlogs.is_empty()
    }

    /// Records that waiting messages were delivered.
    pub(crate) fn delivered(&mut self, sender: &str, count: usize) {
        let Some(sender) = self.senders.get_mut(sender) else { return };
        sender.probation =
            sender.probation.filter(|(_, left)| *left > count).map(|(from, left)| (from, left - count));
    }

    /// The held messages to try before the message `failed`. At the end of the queue, they start again.
    pub(crate) fn overtakers(&self, sender: &str, failed: ParkedId, count: usize) -> Vec<ParkedId> {
        let is_ready = |id: &ParkedId| self.has_stored(*id) && !self.backlogs.covers(sender, *id);
        let Some(sender) = self.senders.get(sender) else { return Vec::new() };
        let after = |start: ParkedId| -> Vec<ParkedId> {
            let later = sender.held.range((Bound::Excluded(start), Bound::Unbounded));
            later.copied().take_while(is_ready).take(count).collect()
        };
        let untried = after(sender.tried.max(failed));
        if untried.is_empty() { after(failed) } else { untried }
    }

    /// Records that a held message was tried before its turn.
    pub(crate) fn tried(&mut self, sender: &str, id: ParkedId, is_delivered: bool) {
        let Some(sender) = self.senders.get_mut(sender) else { return };
        sender.tried = id;
        if is_delivered {
            sender.overtaken_until = id;
        }
    }

    /// Whether a later held message of the sender was delivered.
    pub(crate) fn is_overtaken(&self, sender: &str, id: ParkedId) -> bool {
        self.senders.get(sender).is_some_and(|sender| id < sender.overtaken_until)
    }

    fn quota(&self) -> usize {
        if self.weight < SHARED_QUOTA { SENDER_QUOTA } else { REDUCED_QUOTA }
    }

    pub(super) fn contains(&self, id: ParkedId) -> bool {
        self.slots.contains_key(&id)
    }

    pub(crate) fn has_stored(&self, id: ParkedId) -> bool {
        self.slots.get(&id).is_some_and(|slot| slot.is_stored)
    }

    /// The room for one more dead letter. `accepted_ms` is when the destination last accepted a message, if that was recently.
    pub(super) fn room_for_dead(&self, sender: &str, accepted_ms: Option<u64>) -> Room {
        let (weight, last_ms) =
            self.senders.get(sender).map_or((0, 0), |sender| (sender.dead_weight, sender.last_dead_ms));
        if weight < self.quota() && self.weight < PARKED_MAX {
            Room::Free
        } else if accepted_ms.is_some_and(|accepted_ms| accepted_ms > last_ms) {
            Room::Drop
        } else {
            Room::Full
        }
    }

    /// Whether there is room for one more dead letter, if a single sender may use up the shared quota.
    pub(super) fn has_shared_room(&self, sender: &str) -> bool {
        self.weight < SHARED_QUOTA || self.room_for_dead(sender, None) == Room::Free
    }

    /// The room for one more held message. A message without room stays in the log.
    pub(super) fn room_for_held(&self, sender: &str) -> Room {
        let weight = self.senders.get(sender).map_or(0, |sender| sender.held_weight);
        let shared_max = if weight < REDUCED_QUOTA { PARKED_MAX } else { LONG_QUEUES_MAX };
        if weight < QUEUE_QUOTA && self.weight < shared_max { Room::Free } else { Room::Full }
    }

    /// The backlogs that can be served, and have records before `passed`. A backlog is sent when its sender's queue is empty. It
    /// is copied into the queue while its sender fails or is slow, or `all_fail`. An empty queue always takes a copy.
    pub(crate) fn cursors(&self, partition: PartitionId, passed: u64, all_fail: bool) -> Vec<Cursor> {
        let mut found = Vec::new();
        for backlog in self.backlogs.all() {
            let (sender, start, end) =
                (backlog.sender.as_str(), backlog.start(partition), backlog.end.min(passed));
            let held = self.senders.get(sender).map(|sender| &sender.held);
            let is_next = held.and_then(BTreeSet::first).is_none_or(|first| *first >= start);
            // A failover or a replay can leave documents inside a backlog. Only copying merges the two.
            let overlaps = held.and_then(BTreeSet::last).is_some_and(|last| *last >= start);
            let needs_copies = all_fail || overlaps || self.needs_copies(sender);
            if start.offset < end && (is_next || (needs_copies && self.room_for_held(sender) == Room::Free)) {
                found.push(Cursor { sender: sender.to_owned(), start, end, needs_copies });
            }
        }
        found
    }

    /// The first messages of a queue that can be sent. Held messages must be before the offset `passed`, and before
    /// their sender's backlog.
    fn ready<'a>(
        &'a self,
        sender: &'a Sender,
        is_held: bool,
        passed: u64,
    ) -> impl Iterator<Item = (ParkedId, &'a Slot)> + 'a {
        let ids = if is_held { &sender.held } else { &sender.resent };
        ids.iter().filter_map(move |id| Some((*id, self.slots.get(id)?))).take_while(move |(id, slot)| {
            slot.is_stored && (!is_held || (id.offset < passed && !self.backlogs.covers(&slot.sender, *id)))
        })
    }

    /// At most one due queue of each sender, and the time when the next queue is due.
    pub(crate) fn due(&self, now_ms: u64, passed: u64) -> (Vec<Queue>, u64) {
        let (mut due, mut next_ms) = (Vec::new(), u64::MAX);
        for (name, sender) in &self.senders {
            for is_held in [false, true] {
                let Some((_, &Slot { retries, due_ms, .. })) = self.ready(sender, is_held, passed).next()
                else {
                    continue;
                };
                if due_ms <= now_ms {
                    due.push(Queue { sender: name.clone(), is_held, retries, due_ms });
                    break;
                }
                next_ms = next_ms.min(due_ms);
            }
        }
        (due, next_ms)
    }

    /// The first messages of a queue, up to a weight. A message that has failed ends the list.
    pub(crate) fn first_of(&self, queue: &Queue, passed: u64, weight_max: usize) -> Vec<ParkedId> {
        let Some(sender) = self.senders.get(&queue.sender) else { return Vec::new() };
        let (mut ids, mut weight) = (Vec::new(), 0);
        for (id, slot) in self.ready(sender, queue.is_held, passed) {
            ids.push(id);
            weight += slot.weight;
            if weight >= weight_max || slot.retries > 0 {
                break;
            }
        }
        ids
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testkit::output;

    fn fill(index: &mut Index, sender: &str, state: State, count: usize) {
        let message = output(0, sender, "{}");
        for _ in 0..count {
            let id = ParkedId { offset: index.slots.len() as u64, ..ParkedId::default() };
            index.set(id, Some(Slot::reserved(sender, &message, state, 5)));
        }
    }

    #[test]
    fn a_full_quota_drops_only_while_other_messages_are_accepted() {
        let mut index = Index::default();
        fill(&mut index, "odd", State::Dead, SENDER_QUOTA);
        let rooms = [None, Some(5), Some(6)].map(|accepted_ms| index.room_for_dead("odd", accepted_ms));
        assert_eq!(rooms, [Room::Full, Room::Full, Room::Drop]);
        assert_eq!(index.room_for_dead("other", None), Room::Free);
    }

    #[test]
    fn a_full_queue_drops_nothing() {
        let mut index = Index::default();
        fill(&mut index, "small", State::Held, 200);
        fill(&mut index, "big", State::Held, QUEUE_QUOTA);
        assert_eq!(["big", "small"].map(|sender| index.room_for_held(sender)), [Room::Full, Room::Free]);
        fill(&mut index, "others", State::Held, LONG_QUEUES_MAX - QUEUE_QUOTA);
        assert_eq!(["small", "new"].map(|sender| index.room_for_held(sender)), [Room::Full, Room::Free]);
    }

    #[test]
    fn a_cursor_is_sent_after_its_queue_and_copied_while_its_sender_fails() {
        let (mut index, id) = (Index::default(), |offset| ParkedId { offset, ..ParkedId::default() });
        let served = |index: &Index, passed, all_fail| {
            index.cursors(PartitionId(0), passed, all_fail).first().map(|cursor| cursor.needs_copies)
        };
        assert!(index.backlogs.add("d", id(5)));
        assert_eq!([served(&index, 5, false), served(&index, 6, false)], [None, Some(false)]);
        assert_eq!(served(&index, 6, true), Some(true));

        let mut first = Parked::held(&output(4, "d", "{}"), 0);
        index.set(id(4), Some(Slot::stored(&first)));
        assert_eq!(served(&index, 6, false), None);
        first.retry(&Failure::endpoint("404"), 0);
        index.set(id(4), Some(Slot::stored(&first)));
        assert_eq!(served(&index, 6, false), Some(true));
    }

    #[test]
    fn many_senders_leave_room_for_one_more() {
        let mut index = Index::default();
        for number in 0..SHARED_QUOTA / 500 {
            fill(&mut index, &format!("odd{number}"), State::Dead, 500);
        }
        assert_eq!(index.room_for_dead("odd0", Some(6)), Room::Drop);
        assert_eq!([index.room_for_dead("new", None), index.room_for_held("new")], [Room::Free; 2]);
    }

    #[test]
    fn one_sender_can_use_up_the_shared_quota_and_other_senders_keep_their_room() {
        let mut index = Index::default();
        fill(&mut index, "gateway", State::Dead, SHARED_QUOTA - 1);
        assert!(index.has_shared_room("gateway"));
        fill(&mut index, "gateway", State::Dead, 1);
        assert!(!index.has_shared_room("gateway") && index.has_shared_room("meter"));
    }
}

//! [`Index`], what a leader knows about the parked messages of one owner: the queue of each sender, and the use of the budget.
//!
//! Invariant: nothing is dropped or evicted. A message without room stays in the log, and so do its sender's later messages.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use fleetline_routes::Output;
use fleetline_types::PartitionId;

use super::backlog::Backlogs;
use super::letters::{COUNTED_BYTES_MIN, Letter, Letters, sender_hash};
use super::{Parked, ParkedId};
use crate::failure::Failure;

/// The most held messages that are copied from the log, for one sender and for all senders. A sender's first message is always copied.
const QUEUE_MAX: usize = 10_000;
const COPIES_MAX: usize = 50_000;
/// With this many held messages, no further sender is held.
const HELD_MAX: usize = 2 * COPIES_MAX;
/// The most resent messages that are in queues. The later ones follow when half of these have left.
const RESENT_MAX: usize = 10_000;
/// With more senders than this, those without a queue end their probation early.
const SENDERS_MAX: usize = 10_000;
/// A job counts a message as 1, and 1 more for each full 4 KiB.
const WEIGHT_BYTES: u32 = 4 << 10;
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

/// One parked message.
pub(super) struct Slot {
    sender: Arc<str>,
    state: State,
    /// What it counts toward the budget.
    bytes: u32,
    parked_ms: u64,
    due_ms: u64,
    retries: usize,
    /// False while its document is being written.
    is_stored: bool,
    precedes_replay: bool,
    is_left_out: bool,
}

fn counted_bytes(bytes: usize) -> u32 {
    (bytes as u64).clamp(COUNTED_BYTES_MIN, u32::MAX.into()) as u32
}

impl Slot {
    /// `bytes` is the size of its document, and `generation` is that of its owner.
    pub(super) fn stored<O>(parked: &Parked<O>, bytes: usize, generation: u64) -> Slot {
        Slot {
            sender: parked.key.as_str().into(),
            state: match parked.next_attempt_ms {
                None => State::Dead,
                Some(_) if parked.is_held => State::Held,
                Some(_) => State::Resent,
            },
            bytes: counted_bytes(bytes),
            parked_ms: parked.parked_ms,
            due_ms: parked.next_attempt_ms.unwrap_or(u64::MAX),
            retries: parked.retries,
            is_stored: true,
            precedes_replay: parked.precedes(generation),
            is_left_out: parked.is_left_out(),
        }
    }

    pub(super) fn reserved(sender: &str, output: &Output, state: State, now_ms: u64) -> Slot {
        Slot {
            sender: sender.into(),
            state,
            bytes: counted_bytes(output.size()),
            parked_ms: now_ms,
            due_ms: now_ms,
            retries: 0,
            is_stored: false,
            precedes_replay: false,
            is_left_out: false,
        }
    }

    fn letter(&self) -> Letter {
        Letter {
            sender_hash: sender_hash(&self.sender),
            bytes: self.bytes,
            is_waiting: self.state == State::Resent,
            is_stored: self.is_stored,
            precedes_replay: self.precedes_replay,
            is_left_out: self.is_left_out,
        }
    }
}

#[derive(Default)]
struct Sender {
    held: BTreeSet<ParkedId>,
    resent: BTreeSet<ParkedId>,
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

impl Sender {
    fn has_queue(&self) -> bool {
        !self.held.is_empty() || !self.resent.is_empty()
    }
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
    /// The messages in the queues of senders.
    slots: BTreeMap<ParkedId, Slot>,
    senders: BTreeMap<Arc<str>, Sender>,
    held: BTreeSet<ParkedId>,
    held_bytes: u64,
    /// All messages that aren't held.
    pub(super) letters: Letters,
    /// The resent messages from this one on may be missing from the queues.
    unqueued_from: Option<ParkedId>,
    /// The budget in bytes.
    pub(super) budget: u64,
    pub(super) backlogs: Backlogs,
}

impl Index {
    pub(crate) fn is_empty(&self) -> bool {
        self.senders.is_empty() && self.letters.is_empty() && self.backlogs.is_empty()
    }

    pub(crate) fn has_backlog(&self, sender: &str) -> bool {
        self.backlogs.has(sender)
    }

    /// Whether the sender's next waiting message would go into its queue, and not into a backlog.
    pub(crate) fn has_room_in_queue(&self, sender: &str) -> bool {
        let is_apart =
            self.senders.get(sender).is_some_and(|known| known.probation.is_some() || !known.held.is_empty());
        !self.has_backlog(sender)
            && self.has_room_for_held(sender)
            && (!is_apart || self.needs_copies(sender))
    }

    /// The number of waiting messages, the number of dead letters, and since when the first held message waits.
    pub(super) fn counts(&self) -> (usize, usize, Option<u64>) {
        let first = self.held.first().and_then(|id| self.slots.get(id));
        let (resent, dead) = self.letters.counts();
        (self.held.len() + resent + self.backlogs.messages() as usize, dead, first.map(|slot| slot.parked_ms))
    }

    /// Replaces or removes a message.
    pub(super) fn set(&mut self, id: ParkedId, slot: Option<Slot>) {
        if let Some(old) = self.slots.remove(&id) {
            if self.held.remove(&id) {
                self.held_bytes -= u64::from(old.bytes);
            }
            let sender = self.senders.entry(old.sender).or_default();
            sender.held.remove(&id);
            sender.resent.remove(&id);
        }
        self.letters.set(id, slot.as_ref().filter(|slot| slot.state != State::Held).map(Slot::letter));
        let Some(slot) = slot else { return };
        match slot.state {
            State::Held => {
                self.held.insert(id);
                self.held_bytes += u64::from(slot.bytes);
                self.senders.entry(slot.sender.clone()).or_default().held.insert(id);
            }
            State::Resent
                if self.queued_resent() < RESENT_MAX && self.unqueued_from.is_none_or(|from| id < from) =>
            {
                self.senders.entry(slot.sender.clone()).or_default().resent.insert(id);
            }
            State::Resent => return self.note_unqueued(id),
            State::Dead => return,
        }
        self.slots.insert(id, slot);
    }

    fn queued_resent(&self) -> usize {
        self.slots.len() - self.held.len()
    }

    /// Records that resent messages from this one on may be missing from the queues.
    pub(super) fn note_unqueued(&mut self, id: ParkedId) {
        self.unqueued_from = Some(self.unqueued_from.map_or(id, |from| from.min(id)));
    }

    pub(super) fn has_unqueued(&self) -> bool {
        self.unqueued_from.is_some()
    }

    /// If the queues have room for resent messages that they lack: the first of those. The caller must read the documents again.
    pub(super) fn take_unqueued(&mut self) -> Option<ParkedId> {
        let has_room = self.queued_resent() <= RESENT_MAX / 2;
        self.unqueued_from.take_if(|_| has_room)
    }

    /// Replaces all messages in a range.
    pub(super) fn set_range(
        &mut self,
        range: (Bound<ParkedId>, Bound<ParkedId>),
        slots: Vec<(ParkedId, Slot)>,
    ) {
        let known: Vec<ParkedId> = self.held.range(range).copied().chain(self.letters.ids(range)).collect();
        known.into_iter().for_each(|id| self.set(id, None));
        slots.into_iter().for_each(|(id, slot)| self.set(id, Some(slot)));
    }

    /// Forgets the senders without a queue, unless they are on probation after a dead letter.
    pub(super) fn prune(&mut self) {
        let (letters, has_room) = (&self.letters, self.senders.len() <= SENDERS_MAX);
        self.senders.retain(|name, sender| {
            sender.has_queue() || (has_room && sender.probation.is_some() && letters.has_sender(name))
        });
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
        self.has_held(sender) || self.letters.has_sender(sender)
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

    pub(super) fn contains(&self, id: ParkedId) -> bool {
        self.slots.contains_key(&id) || self.letters.get(id).is_some()
    }

    pub(crate) fn has_stored(&self, id: ParkedId) -> bool {
        self.slots.get(&id).is_some_and(|slot| slot.is_stored)
            || self.letters.get(id).is_some_and(|letter| letter.is_stored)
    }

    /// The used part of the budget. Copies take at most half of it. They exceed that half only where they can't be avoided, as with
    /// the first message of each sender, and must not leave the dead letters without any room then.
    pub(super) fn used_bytes(&self) -> u64 {
        self.letters.bytes() + self.held_bytes.min(self.budget / 2)
    }

    /// Whether there is room for one more dead letter. The last letter can exceed the budget, so a letter of any size fits.
    pub(crate) fn has_room_for_dead(&self) -> bool {
        self.used_bytes() < self.budget
    }

    /// Whether one more held message can be copied from the log.
    pub(super) fn has_room_for_held(&self, sender: &str) -> bool {
        self.senders.get(sender).is_none_or(|sender| sender.held.len() < QUEUE_MAX)
            && self.held.len() < COPIES_MAX
            && self.held_bytes < self.budget / 2
            && self.has_room_for_dead()
    }

    /// Makes the sender's backlog include an output. Returns false if too many senders wait already.
    pub(super) fn defer(&mut self, sender: &str, id: ParkedId) -> bool {
        (self.held.len() < HELD_MAX || self.has_held(sender)) && self.backlogs.add(sender, id)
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
            if start.offset < end && (is_next || (needs_copies && self.has_room_for_held(sender))) {
                found.push(Cursor { sender: sender.to_owned(), start, end, needs_copies });
            }
        }
        found
    }

    /// The backlogs that wait behind a failing message and can't be copied, each with the number of its messages.
    pub(crate) fn stalled(&self, partition: PartitionId) -> Vec<(Cursor, u64)> {
        let mut found = Vec::new();
        for backlog in self.backlogs.all().filter(|backlog| self.is_stalled(&backlog.sender)) {
            let (sender, start) = (backlog.sender.clone(), backlog.start(partition));
            found.push((Cursor { sender, start, end: backlog.end, needs_copies: true }, backlog.messages));
        }
        found
    }

    fn is_stalled(&self, sender: &str) -> bool {
        let first = self.senders.get(sender).and_then(|sender| self.slots.get(sender.held.first()?));
        first.is_some_and(|slot| slot.retries > 0) && !self.has_room_for_held(sender)
    }

    /// Whether a backlog from [`Index::stalled`] still waits at the same place.
    pub(super) fn is_still_stalled(&self, cursor: &Cursor) -> bool {
        self.is_stalled(&cursor.sender)
            && self.backlogs.start_of(&cursor.sender, cursor.start.partition) == Some(cursor.start)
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
            weight += 1 + (slot.bytes / WEIGHT_BYTES) as usize;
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
            let (waiting, dead, _) = index.counts();
            let id = ParkedId { offset: (waiting + dead) as u64, ..ParkedId::default() };
            index.set(id, Some(Slot::reserved(sender, &message, state, 5)));
        }
    }

    fn with_budget(letters: u64) -> Index {
        Index { budget: letters * COUNTED_BYTES_MIN, ..Index::default() }
    }

    #[test]
    fn copies_and_dead_letters_share_one_budget() {
        let room = |index: &Index| (index.has_room_for_held("new"), index.has_room_for_dead());
        let mut index = with_budget(10);
        fill(&mut index, "slow", State::Held, 4);
        assert_eq!(room(&index), (true, true));
        fill(&mut index, "slow", State::Held, 1);
        fill(&mut index, "odd", State::Dead, 4);
        assert_eq!(room(&index), (false, true));
        fill(&mut index, "odd", State::Resent, 1);
        assert_eq!(room(&index), (false, false));
        index.set(ParkedId::default(), None);
        assert_eq!(room(&index), (true, true));
    }

    /// Release 0.5.0 had no such budget.
    #[test]
    fn queues_beyond_the_budget_leave_room_for_dead_letters() {
        let mut index = with_budget(10);
        fill(&mut index, "slow", State::Held, 30);
        assert_eq!((index.has_room_for_held("new"), index.has_room_for_dead()), (false, true));
    }

    #[test]
    fn a_long_queue_leaves_room_for_other_queues() {
        let mut index = with_budget(100_000);
        fill(&mut index, "big", State::Held, QUEUE_MAX);
        assert_eq!(["big", "new"].map(|sender| index.has_room_for_held(sender)), [false, true]);
    }

    #[test]
    fn dead_letters_have_no_queue_and_resent_letters_enter_theirs_in_order() {
        let (mut index, id) = (with_budget(100_000), |offset| ParkedId { offset, ..ParkedId::default() });
        fill(&mut index, "dead", State::Dead, 5);
        assert!(index.slots.is_empty() && index.senders.is_empty() && index.has_any("dead"));
        fill(&mut index, "resent", State::Resent, RESENT_MAX + 3);
        assert_eq!((index.slots.len(), index.counts().0), (RESENT_MAX, RESENT_MAX + 3));
        assert_eq!(index.take_unqueued(), None);

        (0..5 + RESENT_MAX as u64 / 2).for_each(|offset| index.set(id(offset), None));
        let later = Slot::reserved("resent", &output(0, "resent", "{}"), State::Resent, 5);
        index.set(id(1_000_000), Some(later));
        assert_eq!(index.slots.len(), RESENT_MAX / 2, "it doesn't overtake the missing letters");
        assert_eq!(index.take_unqueued(), Some(id(5 + RESENT_MAX as u64)));
        assert!(!index.has_any("dead"));
    }

    #[test]
    fn a_cursor_is_sent_after_its_queue_and_copied_while_its_sender_fails() {
        let (mut index, id) = (with_budget(10), |offset| ParkedId { offset, ..ParkedId::default() });
        let served = |index: &Index, passed, all_fail| {
            index.cursors(PartitionId(0), passed, all_fail).first().map(|cursor| cursor.needs_copies)
        };
        assert!(index.backlogs.add("d", id(5)));
        assert_eq!([served(&index, 5, false), served(&index, 6, false)], [None, Some(false)]);
        assert_eq!(served(&index, 6, true), Some(true));

        let mut first = Parked::held(&output(4, "d", "{}"), 0);
        index.set(id(4), Some(Slot::stored(&first, 0, 0)));
        assert_eq!(served(&index, 6, false), None);
        first.retry(&Failure::endpoint("404"), 0);
        index.set(id(4), Some(Slot::stored(&first, 0, 0)));
        assert_eq!(served(&index, 6, false), Some(true));
    }
}

//! [`Index`], what a leader knows about the parked messages of one owner: the queue of each sender, and the use of the budget.
//!
//! A full budget can hold very many small dead letters, so each document takes only a few numbers here.
//!
//! Invariant: nothing is dropped or evicted. A message without room stays in the log, and so do its sender's later messages.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;
use std::sync::Arc;

use fleetline_types::PartitionId;

use super::backlog::{Backlog, Backlogs};
use super::{Parked, ParkedId, sender_hash};
use crate::failure::Failure;

/// The most held messages that are copied from the log, for one sender and for all senders. A sender's first message is always copied.
const QUEUE_MAX: usize = 10_000;
const COPIES_MAX: usize = 50_000;
/// With this many held messages, no further sender is held.
const HELD_MAX: usize = 2 * COPIES_MAX;
/// With more senders than this, those without a queue end their probation early.
const SENDERS_MAX: usize = 10_000;
/// A smaller document counts as this many bytes, so the budget also limits the number of documents.
const COUNTED_BYTES_MIN: usize = 1 << 10;
/// A job counts a message as 1, and 1 more for each full 4 KiB.
const WEIGHT_BYTES: u32 = 4 << 10;
/// A sender stays apart from the others until this many of its consecutive messages were delivered.
const PROBATION_MESSAGES: usize = 20;

/// One document.
struct Slot {
    sender_hash: u64,
    /// What it counts toward the budget.
    bytes: u32,
    parked_ms: u64,
    due_ms: u64,
    has_failed: bool,
    /// False while it is being written.
    is_stored: bool,
    /// See [`Parked::precedes`].
    precedes_replay: bool,
}

/// A sender that waits apart from the others.
#[derive(Default)]
struct Sender {
    /// The documents that wait for their first delivery.
    queue: BTreeSet<ParkedId>,
    /// The latest message that was delivered before its turn.
    overtaken_until: ParkedId,
    /// The first message that is held even if none waits, and the number of deliveries that ends this.
    probation: Option<(ParkedId, usize)>,
    /// The failure of that message, until it has a document.
    cause: Option<Failure>,
    /// Whether its waiting messages are delivered so slowly that retention could overtake them.
    is_slow: bool,
    /// Whether it was held for an overload, which is then its own.
    is_throttled: bool,
}

/// The held or the resent messages of a sender, with the state of the first message.
pub(crate) struct Queue {
    /// `None` for resent messages.
    pub(crate) held_sender: Option<Arc<str>>,
    pub(crate) sender_hash: u64,
    pub(crate) has_failed: bool,
    pub(crate) parked_ms: u64,
    pub(crate) due_ms: u64,
}

/// A backlog that can be served.
#[derive(Clone)]
pub(crate) struct Cursor {
    pub(crate) sender: String,
    pub(crate) start: ParkedId,
    /// The first record that must not be sent.
    pub(crate) end: u64,
    /// The sender's records in the whole backlog.
    pub(crate) messages: u64,
    /// Whether its messages are copied into the sender's queue instead of being sent.
    pub(crate) needs_copies: bool,
}

impl Cursor {
    fn of(backlog: &Backlog, partition: PartitionId) -> Cursor {
        let Backlog { end, messages, .. } = *backlog;
        Cursor {
            sender: backlog.sender.clone(),
            start: backlog.start(partition),
            end,
            messages,
            needs_copies: true,
        }
    }
}

#[derive(Default)]
pub(crate) struct Index {
    /// The generation of an endpoint, or 0 for an owner that can't be replayed.
    generation: u64,
    slots: BTreeMap<ParkedId, Slot>,
    /// The number of documents for each hash of a sender.
    documents_of: BTreeMap<u64, u32>,
    senders: BTreeMap<Arc<str>, Sender>,
    /// The documents in the queues of `senders`.
    held: BTreeMap<ParkedId, Arc<str>>,
    /// The messages that were resent or set aside, by the hashes of their senders. All further documents are dead letters.
    resent: BTreeSet<(u64, ParkedId)>,
    pub(super) backlogs: Backlogs,
    /// The bytes of all documents, those of the held documents, and the budget.
    bytes: u64,
    held_bytes: u64,
    pub(super) budget: u64,
    /// The number of documents from before the replay, and those of them that their windows have left out.
    pub(super) before_replay: usize,
    pub(super) left_out: BTreeSet<ParkedId>,
    pub(crate) without_output: BTreeSet<ParkedId>,
}

impl Index {
    pub(super) fn new(generation: u64, budget: u64) -> Index {
        Index { generation, budget, ..Index::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.senders.is_empty() && self.slots.is_empty() && self.backlogs.is_empty()
    }

    /// The number of waiting messages, the number of dead letters, and since when the first held message waits.
    pub(super) fn counts(&self) -> (u64, u64, Option<u64>) {
        let waiting = self.held.len() + self.resent.len();
        let since_ms = self.held.keys().next().map(|id| self.slots[id].parked_ms);
        (waiting as u64 + self.backlogs.messages(), (self.slots.len() - waiting) as u64, since_ms)
    }

    /// Adds or replaces a document of this size.
    pub(super) fn insert<O>(&mut self, id: ParkedId, parked: &Parked<O>, bytes: usize, is_stored: bool) {
        self.remove(id);
        let slot = Slot {
            sender_hash: sender_hash(parked.key.as_bytes()),
            bytes: bytes.clamp(COUNTED_BYTES_MIN, u32::MAX as usize) as u32,
            parked_ms: parked.parked_ms,
            due_ms: parked.next_attempt_ms.unwrap_or(u64::MAX),
            has_failed: parked.retries > 0,
            is_stored,
            precedes_replay: is_stored && !parked.is_held && parked.precedes(self.generation),
        };
        if parked.next_attempt_ms.is_some() && parked.is_held {
            let sender: Arc<str> = parked.key.as_str().into();
            self.senders.entry(sender.clone()).or_default().queue.insert(id);
            self.held.insert(id, sender);
            self.held_bytes += u64::from(slot.bytes);
        } else if parked.next_attempt_ms.is_some() {
            self.resent.insert((slot.sender_hash, id));
        }
        self.left_out.extend((slot.precedes_replay && parked.is_left_out()).then_some(id));
        self.without_output.extend(parked.output.is_none().then_some(id));
        self.before_replay += usize::from(slot.precedes_replay);
        self.bytes += u64::from(slot.bytes);
        *self.documents_of.entry(slot.sender_hash).or_default() += 1;
        self.slots.insert(id, slot);
    }

    pub(super) fn remove(&mut self, id: ParkedId) {
        let Some(slot) = self.slots.remove(&id) else { return };
        if let Some(sender) = self.held.remove(&id) {
            self.senders.entry(sender).or_default().queue.remove(&id);
            self.held_bytes -= u64::from(slot.bytes);
        }
        self.resent.remove(&(slot.sender_hash, id));
        self.left_out.remove(&id);
        self.without_output.remove(&id);
        self.before_replay -= usize::from(slot.precedes_replay);
        self.bytes -= u64::from(slot.bytes);
        if let Some(count @ 2..) = self.documents_of.remove(&slot.sender_hash) {
            self.documents_of.insert(slot.sender_hash, count - 1);
        }
    }

    pub(super) fn remove_range(&mut self, range: impl RangeBounds<ParkedId>) {
        let ids: Vec<ParkedId> = self.slots.range(range).map(|(id, _)| *id).collect();
        ids.into_iter().for_each(|id| self.remove(id));
    }

    /// Adds a new document that is about to be written, unless it has no room and replaces no other document.
    pub(super) fn reserve(&mut self, id: ParkedId, parked: &Parked) -> bool {
        let has_room =
            if parked.is_held { self.has_room_for_held(&parked.key) } else { self.has_room_for_dead() };
        if has_room || self.contains(id) {
            self.insert(id, parked, parked.output.as_ref().map_or(0, |output| output.size()), false);
        }
        self.contains(id)
    }

    pub(super) fn contains(&self, id: ParkedId) -> bool {
        self.slots.contains_key(&id)
    }

    pub(super) fn has_stored(&self, id: ParkedId) -> bool {
        self.slots.get(&id).is_some_and(|slot| slot.is_stored)
    }

    /// The letters of the record of `output` that a replay can settle.
    pub(super) fn letters_before_replay(&self, output: ParkedId) -> impl Iterator<Item = ParkedId> {
        let record = ParkedId { index: 0, ..output }..=ParkedId { index: u32::MAX, ..output };
        self.slots.range(record).filter(|(_, slot)| slot.precedes_replay).map(|(id, _)| *id)
    }

    /// The used part of the budget. Copies take at most half of it. They exceed that half only where they can't be avoided, as with
    /// the first message of each sender, and must not leave the dead letters without any room then.
    pub(super) fn used_bytes(&self) -> u64 {
        self.bytes - self.held_bytes.saturating_sub(self.budget / 2)
    }

    /// Whether there is room for one more dead letter. The last letter can exceed the budget, so a letter of any size fits.
    pub(crate) fn has_room_for_dead(&self) -> bool {
        self.used_bytes() < self.budget
    }

    /// Whether one more held message can be copied from the log.
    fn has_room_for_held(&self, sender: &str) -> bool {
        self.senders.get(sender).is_none_or(|sender| sender.queue.len() < QUEUE_MAX)
            && self.held.len() < COPIES_MAX
            && self.held_bytes < self.budget / 2
            && self.has_room_for_dead()
    }

    /// Whether the sender's next waiting message would go into its queue, and not into a backlog.
    pub(super) fn has_room_in_queue(&self, sender: &str) -> bool {
        let is_apart = self
            .senders
            .get(sender)
            .is_some_and(|known| known.probation.is_some() || !known.queue.is_empty());
        !self.backlogs.has(sender)
            && self.has_room_for_held(sender)
            && (!is_apart || self.needs_copies(sender))
    }

    /// Makes the sender's backlog include an output. Returns false if too many senders wait already.
    pub(super) fn defer(&mut self, sender: &str, id: ParkedId) -> bool {
        (self.held.len() < HELD_MAX || self.has_held(sender)) && self.backlogs.add(sender, id)
    }

    /// Keeps a sender's messages from this message on apart from those of other senders.
    pub(crate) fn hold(&mut self, sender: &str, from: ParkedId, cause: Option<Failure>) {
        let sender = self.senders.entry(sender.into()).or_default();
        sender.is_throttled |= cause.as_ref().is_some_and(Failure::is_overload);
        (sender.probation, sender.cause) = (Some((from, PROBATION_MESSAGES)), cause);
    }

    pub(crate) fn is_throttled(&self, sender: &str) -> bool {
        self.senders.get(sender).is_some_and(|sender| sender.is_throttled)
    }

    /// The failure for which a sender was held, if it is that of this message.
    pub(super) fn take_cause(&mut self, sender: &str, id: ParkedId) -> Option<Failure> {
        let sender = self.senders.get_mut(sender)?;
        sender.cause.take().filter(|_| sender.probation.is_some_and(|(from, _)| from == id))
    }

    /// Records that waiting messages were delivered.
    pub(crate) fn delivered(&mut self, sender: &str, count: usize) {
        let Some(sender) = self.senders.get_mut(sender) else { return };
        sender.probation =
            sender.probation.filter(|(_, left)| *left > count).map(|(from, left)| (from, left - count));
    }

    /// Records the speed of the latest deliveries of a waiting sender.
    pub(crate) fn set_slow(&mut self, sender: &str, is_slow: bool) {
        if is_slow || self.senders.contains_key(sender) {
            self.senders.entry(sender.into()).or_default().is_slow = is_slow;
        }
    }

    /// Records that a message was delivered before its turn.
    pub(crate) fn overtaken(&mut self, sender: &str, by: ParkedId) {
        self.senders.entry(sender.into()).or_default().overtaken_until = by;
    }

    /// Whether a later message of the sender was delivered.
    pub(crate) fn is_overtaken(&self, sender: &str, id: ParkedId) -> bool {
        self.senders.get(sender).is_some_and(|sender| id < sender.overtaken_until)
    }

    /// Forgets the senders without a queue, unless they are on probation after a dead letter.
    pub(super) fn prune(&mut self) {
        let has_room = self.senders.len() <= SENDERS_MAX;
        let has_letters = |name: &str| self.documents_of.contains_key(&sender_hash(name.as_bytes()));
        self.senders.retain(|name, sender| {
            !sender.queue.is_empty() || (has_room && sender.probation.is_some() && has_letters(name))
        });
    }

    /// Whether a message must wait apart from those of other senders.
    pub(super) fn holds(&self, sender: &str, id: ParkedId) -> bool {
        self.senders.get(sender).is_some_and(|sender| {
            sender.queue.first().is_some_and(|first| *first <= id)
                || sender.probation.is_some_and(|(from, _)| from <= id)
        }) || self.backlogs.covers(sender, id)
    }

    pub(crate) fn has_held(&self, sender: &str) -> bool {
        self.first_held(sender).is_some() || self.backlogs.has(sender)
    }

    /// Whether a sender has a waiting message or a dead letter.
    pub(crate) fn has_any(&self, sender: &str) -> bool {
        self.backlogs.has(sender) || self.documents_of.contains_key(&sender_hash(sender.as_bytes()))
    }

    /// Whether any sender has messages that wait for their first delivery.
    pub(super) fn has_waiting(&self) -> bool {
        !self.held.is_empty() || !self.backlogs.is_empty()
    }

    fn first_held(&self, sender: &str) -> Option<&Slot> {
        self.slots.get(self.senders.get(sender)?.queue.first()?)
    }

    /// Whether the sender's waiting messages must outlast retention: the sender is slow, or its first waiting message has failed
    /// or is just being stored.
    pub(super) fn needs_copies(&self, sender: &str) -> bool {
        self.senders.get(sender).is_some_and(|sender| sender.is_slow || sender.cause.is_some())
            || self.first_held(sender).is_some_and(|slot| slot.has_failed || !slot.is_stored)
    }

    /// The backlogs that can be served, and have records before `passed`. A backlog is sent when its sender's queue is empty. It
    /// is copied into the queue while its sender fails or is slow, or `all_fail`. An empty queue always takes a copy.
    pub(crate) fn cursors(&self, partition: PartitionId, passed: u64, all_fail: bool) -> Vec<Cursor> {
        let mut found = Vec::new();
        for backlog in self.backlogs.all() {
            let (sender, start, end) =
                (backlog.sender.as_str(), backlog.start(partition), backlog.end.min(passed));
            let queue = self.senders.get(sender).map(|sender| &sender.queue);
            let is_next = queue.and_then(BTreeSet::first).is_none_or(|first| *first >= start);
            // A failover or a replay can leave documents inside a backlog. Only copying merges the two.
            let overlaps = queue.and_then(BTreeSet::last).is_some_and(|last| *last >= start);
            let needs_copies = all_fail || overlaps || self.needs_copies(sender);
            if start.offset < end && (is_next || (needs_copies && self.has_room_for_held(sender))) {
                found.push(Cursor { end, needs_copies, ..Cursor::of(backlog, partition) });
            }
        }
        found
    }

    /// The backlogs that wait behind a failing message and can't be copied.
    pub(crate) fn stalled(&self, partition: PartitionId) -> Vec<Cursor> {
        let stalled = self.backlogs.all().filter(|backlog| self.is_stalled(&backlog.sender));
        stalled.map(|backlog| Cursor::of(backlog, partition)).collect()
    }

    pub(super) fn is_stalled(&self, sender: &str) -> bool {
        self.first_held(sender).is_some_and(|slot| slot.has_failed) && !self.has_room_for_held(sender)
    }

    /// The first message of each queue, with the sender of held messages. A sender's resent messages come first.
    fn queues(&self) -> impl Iterator<Item = (ParkedId, Option<&Arc<str>>)> {
        let next_sender = |(hash, _): &&(u64, ParkedId)| {
            self.resent.range((hash.checked_add(1)?, ParkedId::default())..).next()
        };
        let resent = std::iter::successors(self.resent.first(), next_sender).map(|(_, id)| (*id, None));
        resent.chain(
            self.senders.iter().filter_map(|(name, sender)| Some((*sender.queue.first()?, Some(name)))),
        )
    }

    /// Makes the first message of each queue due.
    pub(crate) fn end_pauses(&mut self) {
        let first: Vec<ParkedId> = self.queues().map(|(id, _)| id).collect();
        for id in first {
            self.slots.entry(id).and_modify(|slot| slot.due_ms = 0);
        }
    }

    /// Whether a document can be sent. A held message must be before the offset `passed`, and before its sender's backlog.
    fn is_ready(&self, id: ParkedId, held_sender: Option<&Arc<str>>, passed: u64) -> bool {
        self.has_stored(id)
            && held_sender.is_none_or(|sender| id.offset < passed && !self.backlogs.covers(sender, id))
    }

    /// The due queues, and the time when the next queue is due.
    pub(crate) fn due(&self, now_ms: u64, passed: u64) -> (Vec<Queue>, u64) {
        let (mut due, mut next_ms) = (Vec::new(), u64::MAX);
        for (id, sender) in self.queues().filter(|(id, sender)| self.is_ready(*id, *sender, passed)) {
            let Slot { sender_hash, has_failed, parked_ms, due_ms, .. } = self.slots[&id];
            if due_ms <= now_ms {
                due.push(Queue { held_sender: sender.cloned(), sender_hash, has_failed, parked_ms, due_ms });
            } else {
                next_ms = next_ms.min(due_ms);
            }
        }
        (due, next_ms)
    }

    /// The first messages of a queue that can be sent.
    pub(crate) fn ready(&self, queue: &Queue, passed: u64) -> impl Iterator<Item = ParkedId> {
        let sender = queue.held_sender.as_ref();
        let held =
            sender.and_then(|sender| self.senders.get(sender)).into_iter().flat_map(|sender| &sender.queue);
        let resent = self.resent.range((queue.sender_hash, ParkedId::default())..);
        let resent = resent.take_while(move |(hash, _)| sender.is_none() && *hash == queue.sender_hash);
        held.chain(resent.map(|(_, id)| id)).copied().take_while(move |id| self.is_ready(*id, sender, passed))
    }

    /// The first messages of a queue, up to a weight. A message that has failed ends the list.
    pub(crate) fn first_of(&self, queue: &Queue, passed: u64, weight_max: usize) -> Vec<ParkedId> {
        let (mut ids, mut weight) = (Vec::new(), 0);
        for id in self.ready(queue, passed) {
            ids.push(id);
            weight += 1 + (self.slots[&id].bytes / WEIGHT_BYTES) as usize;
            if weight >= weight_max || self.slots[&id].has_failed {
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

    enum State {
        Held,
        Resent,
        Dead,
    }

    fn fill(index: &mut Index, sender: &str, state: State, count: usize) {
        let mut parked = Parked::held(&output(0, sender, "{}"), None, 5);
        match state {
            State::Held => {}
            State::Resent => parked.is_held = false,
            State::Dead => parked.give_up("400", 5),
        }
        for _ in 0..count {
            index.insert(
                ParkedId { offset: index.slots.len() as u64, ..ParkedId::default() },
                &parked,
                0,
                true,
            );
        }
    }

    fn with_budget(letters: usize) -> Index {
        Index::new(0, (letters * COUNTED_BYTES_MIN) as u64)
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
        index.remove(ParkedId::default());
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
    fn dead_letters_have_no_queue_and_resent_letters_have_one_for_each_sender() {
        let mut index = with_budget(100);
        fill(&mut index, "dead", State::Dead, 2);
        assert!(index.senders.is_empty() && index.has_any("dead"));
        for sender in ["a", "b", "a"] {
            fill(&mut index, sender, State::Resent, 2);
        }
        let offsets = |queue: &Queue| index.first_of(queue, 0, 100).iter().map(|id| id.offset).collect();
        let queues: BTreeSet<Vec<u64>> = index.due(5, 0).0.iter().map(offsets).collect();
        assert_eq!((queues, index.counts()), ([vec![2, 3, 6, 7], vec![4, 5]].into(), (6, 2, None)));
        index.remove_range(..);
        assert!(index.is_empty() && !index.has_any("dead") && index.used_bytes() == 0);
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

        let mut first = Parked::held(&output(4, "d", "{}"), None, 0);
        index.insert(id(4), &first, 0, true);
        assert_eq!(served(&index, 6, false), None);
        first.retry(&Failure::endpoint("404"), 0);
        index.insert(id(4), &first, 0, true);
        assert_eq!(served(&index, 6, false), Some(true));
    }
}

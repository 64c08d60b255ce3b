//! [`Index`], what a leader knows about the parked messages of one owner: the queue of each sender, and the quotas.
//!
//! Quotas count weights. A message weighs 1, and 1 more for each full 4 KiB that its document holds.
//!
//! Invariant: a waiting message is never dropped, and a dead letter only while the destination accepts other messages, or if
//! its owner can't wait for room.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::sync::Arc;

use fleetline_routes::Output;
use fleetline_types::PartitionId;

use super::backlog::{Backlog, Backlogs, Part};
use super::{DOCUMENT_BYTES_MAX, KEEP_MS, Parked, ParkedId, sender_of};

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
/// A queue is refilled from its sender's backlog up to this many messages.
const REFILL_MESSAGES: usize = 256;
const WEIGHT_BYTES: usize = 4 << 10;
/// A sender stays apart from the others until this many of its consecutive messages were delivered.
const PROBATION_MESSAGES: u32 = 20;
/// The weight that is sent in one round.
const ROUND_WEIGHT: usize = 64;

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
    /// Its consecutive waiting messages that were given up. A failure of its direct backlog counts too.
    strikes: u32,
    /// The latest held message that was tried before its turn, and the latest that was delivered in this way.
    probed: ParkedId,
    overtaken_until: ParkedId,
    /// The first message that is held even if none waits, and the number of deliveries that ends this.
    probation: Option<(ParkedId, u32)>,
}

/// The held or the resent messages of a sender.
pub(crate) struct Queue {
    pub(crate) sender: Arc<str>,
    pub(crate) is_held: bool,
    /// Whether its first message has failed before.
    pub(crate) is_retry: bool,
}

/// A direct backlog that can be sent.
pub(crate) struct Sendable {
    pub(crate) sender: String,
    pub(crate) start: ParkedId,
    /// The first record that must not be sent.
    pub(crate) end: u64,
    /// The number of its latest round, or 0.
    pub(crate) latest_round: u64,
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

    pub(crate) fn has_backlogs(&self) -> bool {
        !self.backlogs.is_empty()
    }

    pub(crate) fn has_backlog(&self, sender: &str) -> bool {
        self.backlogs.has(sender)
    }

    /// Whether the sender's next waiting message would go into its queue, and not into a backlog.
    pub(crate) fn has_room_in_queue(&self, sender: &str) -> bool {
        !self.has_backlog(sender) && self.room_for_held(sender) == Room::Free
    }

    /// The senders whose backlogs start at one of these records.
    pub(crate) fn backlogs_starting_in(&self, records: &Range<u64>) -> Vec<String> {
        let found = self.backlogs.all().filter(|backlog| records.contains(&backlog.offset));
        found.map(|backlog| backlog.sender.clone()).collect()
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
    pub(super) fn hold(&mut self, sender: &str, from: ParkedId) {
        self.senders.entry(sender.into()).or_default().probation = Some((from, PROBATION_MESSAGES));
    }

    /// Whether a message must go into its sender's queue.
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

    pub(super) fn has_any_held(&self) -> bool {
        !self.held.is_empty()
    }

    /// Records that a held message was delivered.
    pub(crate) fn delivered(&mut self, sender: &str) {
        let Some(sender) = self.senders.get_mut(sender) else { return };
        sender.strikes = 0;
        sender.probation =
            sender.probation.filter(|(_, left)| *left > 1).map(|(from, left)| (from, left - 1));
    }

    /// Records that a held message was given up.
    pub(crate) fn gave_up(&mut self, sender: &str, id: ParkedId) {
        let Some(sender) = self.senders.get_mut(sender) else { return };
        sender.strikes = sender.strikes.saturating_add(1);
        sender.probation = Some((id, PROBATION_MESSAGES));
    }

    /// Whether the sender's latest held message was given up, or has failed in its direct backlog.
    pub(crate) fn has_strikes(&self, sender: &str) -> bool {
        self.senders.get(sender).is_some_and(|sender| sender.strikes > 0)
    }

    /// The held messages to try after `failed` has caused a server error. At the end of the queue, they start again.
    pub(crate) fn probes(&self, sender: &str, failed: ParkedId, count: usize) -> Vec<ParkedId> {
        let Some(sender) = self.senders.get(sender) else { return Vec::new() };
        let is_stored = |id: &ParkedId| self.slots.get(id).is_some_and(|slot| slot.is_stored);
        let after = |start: ParkedId| -> Vec<ParkedId> {
            let later = sender.held.range((Bound::Excluded(start), Bound::Unbounded));
            later.copied().take_while(is_stored).take(count).collect()
        };
        let untried = after(sender.probed.max(failed));
        if untried.is_empty() { after(failed) } else { untried }
    }

    /// Records that a held message was tried before its turn.
    pub(crate) fn probed(&mut self, sender: &str, id: ParkedId, is_delivered: bool) {
        let Some(sender) = self.senders.get_mut(sender) else { return };
        sender.probed = id;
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

    pub(super) fn has_stored(&self, id: ParkedId) -> bool {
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

    /// How many messages of a backlog can move into the queue. An empty queue always takes one, so that no sender is left behind.
    fn refill_room(&self, backlog: &Backlog, partition: PartitionId) -> usize {
        if self.backlogs.direct.contains_key(&backlog.sender)
            || self.backlogs.sending.contains(&backlog.sender)
        {
            return 0;
        }
        let wanted = match self.weight {
            0..LONG_QUEUES_MAX => REFILL_MESSAGES,
            LONG_QUEUES_MAX..PARKED_MAX => REDUCED_QUOTA,
            _ => 1,
        };
        let queued = |sender: &Sender| sender.held.range(..backlog.start(partition)).take(wanted).count();
        wanted - self.senders.get(backlog.sender.as_str()).map_or(0, queued)
    }

    /// The first record before `passed` that a short queue needs.
    pub(super) fn refill_from(&self, partition: PartitionId, passed: u64) -> Option<u64> {
        let readable = self.backlogs.all().filter(|backlog| backlog.offset < backlog.end.min(passed));
        readable
            .filter(|backlog| self.refill_room(backlog, partition) > 0)
            .map(|backlog| backlog.offset)
            .min()
    }

    /// Keeps those outputs of the records in `read` that must be stored in queues. Returns the part that each sender's backlog
    /// gives up for that. The outputs of a record stay together.
    pub(super) fn plan_refill(
        &self,
        partition: PartitionId,
        read: &Range<u64>,
        outputs: &mut Vec<Output>,
    ) -> Vec<(String, Part)> {
        // Each part has the room that is left, and the latest record that it has taken.
        let mut parts: BTreeMap<&str, (Part, usize, Option<u64>)> = BTreeMap::new();
        for backlog in self.backlogs.all().filter(|backlog| read.contains(&backlog.offset)) {
            let room = self.refill_room(backlog, partition);
            if room > 0 && !backlog.is_empty() {
                let part =
                    Part { start: backlog.start(partition), until: backlog.end.min(read.end), messages: 0 };
                parts.insert(&backlog.sender, (part, room, None));
            }
        }
        outputs.retain(|output| {
            let id = ParkedId { partition, offset: output.message.offset.0, index: output.index };
            let Some((part, room, latest)) = parts.get_mut(&*sender_of(output)) else { return false };
            if id < part.start || id.offset >= part.until {
                return false;
            }
            if latest.replace(id.offset) != Some(id.offset) {
                if *room == 0 {
                    part.until = id.offset;
                    return false;
                }
                part.messages += 1;
            }
            *room = room.saturating_sub(1);
            !self.slots.get(&id).is_some_and(|slot| slot.is_stored)
        });
        parts.into_iter().map(|(sender, (part, ..))| (sender.to_owned(), part)).collect()
    }

    /// Makes the backlogs of busy senders direct, unless their queues need a refill. Returns whether any backlog became direct.
    pub(super) fn choose_direct(&mut self, partition: PartitionId) -> bool {
        let mut changes = Vec::new();
        for backlog in self.backlogs.all() {
            let name = backlog.sender.as_str();
            // A failing message needs later messages for probes, and only a refill uncovers held messages in the backlog's range.
            let needs_refill = self.senders.get(name).is_some_and(|sender| {
                sender.held.first().and_then(|id| self.slots.get(id)).is_some_and(|slot| slot.retries > 0)
                    || sender.held.last().is_some_and(|last| *last >= backlog.start(partition))
            });
            let was_direct = self.backlogs.direct.contains_key(name);
            let is_direct = !needs_refill && (was_direct || (backlog.is_busy() && !self.has_strikes(name)));
            if is_direct != was_direct {
                changes.push((name.to_owned(), is_direct));
            }
        }
        let mut has_new = false;
        for (name, is_direct) in changes {
            if is_direct {
                has_new |= self.backlogs.direct.insert(name, 0).is_none();
            } else {
                self.backlogs.direct.remove(&name);
            }
        }
        has_new
    }

    /// A sender's direct backlog, if its queue is empty and it isn't in a round.
    fn sendable(&self, name: &str) -> Option<&Backlog> {
        let is_next = self.backlogs.direct.contains_key(name)
            && !self.backlogs.sending.contains(name)
            && self.senders.get(name).is_none_or(|sender| sender.held.is_empty());
        self.backlogs.get(name).filter(|_| is_next)
    }

    /// The direct backlogs that can be sent, and have records before `passed`.
    pub(crate) fn sendable_backlogs(&self, partition: PartitionId, passed: u64) -> Vec<Sendable> {
        let mut found = Vec::new();
        for (name, round) in &self.backlogs.direct {
            let Some(backlog) = self.sendable(name) else { continue };
            let (start, end) = (backlog.start(partition), backlog.end.min(passed));
            if start.offset < end {
                found.push(Sendable { sender: name.clone(), start, end, latest_round: *round });
            }
        }
        found
    }

    /// Puts a sender into a round. Returns false if its backlog has changed since it was listed.
    pub(crate) fn start_sending(&mut self, listed: &Sendable, round: u64) -> bool {
        let start = self.sendable(&listed.sender).map(|backlog| backlog.start(listed.start.partition));
        if start != Some(listed.start) {
            return false;
        }
        self.backlogs.direct.insert(listed.sender.clone(), round);
        self.backlogs.sending.insert(listed.sender.clone());
        true
    }

    /// Keeps those of a sender's outputs from `start` on that have no document. Returns the offsets of the records from `start` on.
    pub(crate) fn keep_unsent(&self, start: ParkedId, outputs: &mut Vec<Output>) -> Vec<u64> {
        let id = |output: &Output| ParkedId { offset: output.message.offset.0, index: output.index, ..start };
        outputs.retain(|output| id(output) >= start);
        let mut records: Vec<u64> = outputs.iter().map(|output| output.message.offset.0).collect();
        records.dedup();
        outputs.retain(|output| !self.has_stored(id(output)));
        records
    }

    /// Removes a part of a direct backlog, and returns the number of lost messages. After a failure, the backlog goes through the
    /// queue until a message is delivered.
    pub(super) fn sent_directly(&mut self, sender: &str, part: &Part, has_failed: bool) -> u64 {
        if has_failed {
            self.backlogs.direct.remove(sender);
            self.senders.entry(sender.into()).or_default().strikes = 1;
        }
        if part.until > part.start.offset { self.backlogs.remove(sender, part) } else { 0 }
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

    /// At most one due queue of each sender that isn't busy, and the time when the next queue is due. The queues with the
    /// fewest retries are last, so that senders that always fail don't delay those that have failed once.
    pub(crate) fn due(
        &self,
        now_ms: u64,
        passed: u64,
        busy: &BTreeSet<Arc<str>>,
    ) -> (Vec<Queue>, Option<u64>) {
        let mut due = Vec::new();
        let mut next_ms: Option<u64> = None;
        for (name, sender) in &self.senders {
            if busy.contains(name) || self.backlogs.sending.contains(&**name) {
                continue;
            }
            for is_held in [false, true] {
                let Some((_, head)) = self.ready(sender, is_held, passed).next() else { continue };
                if head.due_ms <= now_ms {
                    let is_retry = !is_held || head.retries > 0;
                    due.push((head.retries, head.due_ms, Queue { sender: name.clone(), is_held, is_retry }));
                    break;
                }
                next_ms = Some(next_ms.map_or(head.due_ms, |next_ms| next_ms.min(head.due_ms)));
            }
        }
        due.sort_by_key(|(retries, due_ms, _)| std::cmp::Reverse((*retries, *due_ms)));
        (due.into_iter().map(|(_, _, queue)| queue).collect(), next_ms)
    }

    /// The messages to send in one round. A message that has failed is sent alone.
    pub(crate) fn round(&self, queue: &Queue, passed: u64) -> Vec<ParkedId> {
        let Some(sender) = self.senders.get(&queue.sender) else { return Vec::new() };
        let (mut ids, mut weight) = (Vec::new(), 0);
        for (id, slot) in self.ready(sender, queue.is_held, passed) {
            ids.push(id);
            weight += slot.weight;
            if weight >= ROUND_WEIGHT || slot.retries > 0 {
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
    fn one_read_refills_several_queues_up_to_their_room() {
        let (mut index, partition) = (Index::default(), PartitionId(0));
        let mut outputs: Vec<Output> = (0..300)
            .map(|offset| output(offset, if offset % 100 == 1 { "quiet" } else { "busy" }, "{}"))
            .collect();
        for waiting in &outputs[1..] {
            let id = ParkedId { partition, offset: waiting.message.offset.0, index: 0 };
            assert!(index.backlogs.add(&sender_of(waiting), id));
        }
        assert_eq!([1, 2].map(|passed| index.refill_from(partition, passed)), [None, Some(1)]);
        let parts = index.plan_refill(partition, &(0..300), &mut outputs);
        let parts: Vec<_> =
            parts.iter().map(|(sender, part)| (sender.as_str(), part.until, part.messages)).collect();
        assert_eq!(parts, [("busy", 260, 256), ("quiet", 202, 3)]);
        assert_eq!(outputs.len(), 259);
    }

    #[test]
    fn a_direct_backlog_is_in_one_round_at_a_time_and_gets_no_refill() {
        let (mut index, partition) = (Index::default(), PartitionId(0));
        for offset in 0..300 {
            assert!(index.backlogs.add("a", ParkedId { offset: offset * 100, ..ParkedId::default() }));
        }
        assert!(index.choose_direct(partition));
        let listed = index.sendable_backlogs(partition, 500).remove(0);
        assert_eq!((listed.start.offset, listed.end), (0, 500));
        assert!(index.start_sending(&listed, 1) && !index.start_sending(&listed, 2));

        let part = Part { start: listed.start, until: 100, messages: 1 };
        assert_eq!(index.sent_directly("a", &part, true), 0);
        assert_eq!(index.refill_from(partition, 500), None);
        index.backlogs.sending.clear();
        assert_eq!(index.refill_from(partition, 500), Some(100));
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

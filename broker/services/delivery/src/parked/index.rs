//! [`Index`], what a leader knows about the parked messages of one owner: the queue of each sender, and the quotas.
//!
//! Quotas count weights. A message weighs 1, and 1 more for each full 4 KiB that its document holds.
//!
//! Invariant: a message is dropped only while the destination accepts other messages. Otherwise it stays in the log.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use fleetline_routes::Output;

use super::{DOCUMENT_BYTES_MAX, KEEP_MS, Parked, ParkedId};

/// The quota of a sender for its dead letters.
const SENDER_QUOTA: usize = 1000;
/// When all senders together have this much, each sender has only the reduced quota. That keeps room for further senders.
const SHARED_QUOTA: usize = 50_000;
const REDUCED_QUOTA: usize = 10;
/// The limit of all senders together.
pub(crate) const PARKED_MAX: usize = 200_000;
/// From this total on, only a sender below the reduced quota gets room for a waiting message.
const LONG_QUEUES_MAX: usize = 150_000;
/// A sender's waiting messages have this many times its quota.
const BURST_FACTOR: usize = 10;
const WEIGHT_BYTES: usize = 4 << 10;
/// A sender is failing when this many of its consecutive waiting messages were given up.
const FAILING_STRIKES: u32 = 2;
/// It is also failing when only other senders have succeeded for this long.
const FAILING_MS: u64 = 15_000;
/// A failure that has lasted this long is not taken for a partial outage.
const LASTING_MS: u64 = 60 * 60 * 1000;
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
    last_delivered_ms: u64,
    /// Its consecutive waiting messages that were given up.
    strikes: u32,
    /// How long it had been without a success at its latest failure, or 0 if other senders didn't succeed either.
    failing_ms: u64,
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
}

#[derive(Default)]
pub(crate) struct Index {
    slots: BTreeMap<ParkedId, Slot>,
    senders: BTreeMap<Arc<str>, Sender>,
    held: BTreeSet<ParkedId>,
    dead: usize,
    weight: usize,
}

impl Index {
    pub(crate) fn is_empty(&self) -> bool {
        self.senders.is_empty()
    }

    /// The number of waiting messages, the number of dead letters, and since when the first held message waits.
    pub(super) fn counts(&self) -> (usize, usize, Option<u64>) {
        let first = self.held.first().and_then(|id| self.slots.get(id));
        (self.slots.len() - self.dead, self.dead, first.map(|slot| slot.parked_ms))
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
        })
    }

    pub(crate) fn has_held(&self, sender: &str) -> bool {
        self.senders.get(sender).is_some_and(|sender| !sender.held.is_empty())
    }

    pub(super) fn has_any_held(&self) -> bool {
        !self.held.is_empty()
    }

    /// Records that a held message was delivered.
    pub(crate) fn delivered(&mut self, sender: &str, now_ms: u64) {
        let Some(sender) = self.senders.get_mut(sender) else { return };
        sender.strikes = 0;
        sender.failing_ms = 0;
        sender.last_delivered_ms = now_ms;
        sender.probation =
            sender.probation.filter(|(_, left)| *left > 1).map(|(from, left)| (from, left - 1));
    }

    /// Records that a held message was given up.
    pub(crate) fn gave_up(&mut self, sender: &str, id: ParkedId) {
        let Some(sender) = self.senders.get_mut(sender) else { return };
        sender.strikes = sender.strikes.saturating_add(1);
        sender.probation = Some((id, PROBATION_MESSAGES));
    }

    /// Whether the sender's latest held message was given up.
    pub(crate) fn has_strikes(&self, sender: &str) -> bool {
        self.senders.get(sender).is_some_and(|sender| sender.strikes > 0)
    }

    /// Records a failure of the sender's first held message. `others_succeed` refers to the time since its previous failure.
    pub(crate) fn failed(&mut self, parked: &Parked, others_succeed: bool, now_ms: u64) {
        let Some(sender) = self.senders.get_mut(parked.key.as_str()) else { return };
        let since_ms = parked.parked_ms.max(sender.last_delivered_ms);
        sender.failing_ms = if others_succeed { now_ms.saturating_sub(since_ms) } else { 0 };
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

    /// The room for one more held message. A sender that isn't known to be failing loses nothing: its follower waits instead.
    /// Many senders that fail at once may be a partial outage, so only their own quotas apply to them at first.
    pub(super) fn room_for_held(&self, sender: &str, accepted_ms: Option<u64>) -> Room {
        let (weight, failing_ms) = self.senders.get(sender).map_or((0, 0), |sender| {
            let is_given_up = sender.strikes >= FAILING_STRIKES;
            (sender.held_weight, if is_given_up { u64::MAX } else { sender.failing_ms })
        });
        let is_lasting = failing_ms >= LASTING_MS;
        let quota = if is_lasting { self.quota() } else { SENDER_QUOTA };
        let is_over_quota = weight >= quota * BURST_FACTOR;
        let shared_max = if weight < REDUCED_QUOTA { PARKED_MAX } else { LONG_QUEUES_MAX };
        if !is_over_quota && self.weight < shared_max {
            return Room::Free;
        }
        let oldest = self.held.first().and_then(|id| self.slots.get(id));
        let has_old_failure = oldest.is_some_and(|slot| slot.failed_ms >= slot.parked_ms + LASTING_MS);
        let may_drop = is_lasting || (failing_ms >= FAILING_MS && (is_over_quota || has_old_failure));
        if may_drop && accepted_ms.is_some() { Room::Drop } else { Room::Full }
    }

    /// The first messages of a queue that can be sent. Held messages must be before the offset `passed`.
    fn ready<'a>(
        &'a self,
        sender: &'a Sender,
        is_held: bool,
        passed: u64,
    ) -> impl Iterator<Item = (ParkedId, &'a Slot)> + 'a {
        let ids = if is_held { &sender.held } else { &sender.resent };
        ids.iter()
            .filter_map(move |id| Some((*id, self.slots.get(id)?)))
            .take_while(move |(id, slot)| slot.is_stored && (!is_held || id.offset < passed))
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
        for (name, sender) in self.senders.iter().filter(|(name, _)| !busy.contains(*name)) {
            for is_held in [false, true] {
                let Some((_, head)) = self.ready(sender, is_held, passed).next() else { continue };
                if head.due_ms <= now_ms {
                    due.push((head.retries, head.due_ms, Queue { sender: name.clone(), is_held }));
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

        fill(&mut index, "odd", State::Held, SENDER_QUOTA * BURST_FACTOR);
        assert_eq!(index.room_for_held("odd", Some(6)), Room::Full, "it may only be busy");
        (0..FAILING_STRIKES).for_each(|_| index.gave_up("odd", ParkedId::default()));
        let rooms = [None, Some(6)].map(|accepted_ms| index.room_for_held("odd", accepted_ms));
        assert_eq!(rooms, [Room::Full, Room::Drop]);
    }

    #[test]
    fn a_partial_outage_drops_only_beyond_the_quota_of_a_sender() {
        let mut index = Index::default();
        let fail = |index: &mut Index, sender: &str, others_succeed: bool, now_ms: u64| {
            index.failed(&Parked::held(&output(0, sender, "{}"), 0), others_succeed, now_ms);
            index.room_for_held(sender, Some(now_ms))
        };
        fill(&mut index, "small", State::Held, 200);
        fill(&mut index, "big", State::Held, SENDER_QUOTA * BURST_FACTOR);
        assert_eq!(fail(&mut index, "big", true, FAILING_MS - 1), Room::Full);
        assert_eq!(fail(&mut index, "big", false, LASTING_MS), Room::Full);
        assert_eq!(fail(&mut index, "big", true, FAILING_MS), Room::Drop);

        fill(&mut index, "others", State::Held, SHARED_QUOTA);
        assert_eq!(fail(&mut index, "small", true, LASTING_MS - 1), Room::Free);
        assert_eq!(fail(&mut index, "small", true, LASTING_MS), Room::Drop);

        fill(&mut index, "others", State::Held, LONG_QUEUES_MAX - SHARED_QUOTA);
        assert_eq!(fail(&mut index, "small", true, LASTING_MS - 1), Room::Full);
        assert_eq!(index.room_for_held("new", None), Room::Free);
    }

    #[test]
    fn many_senders_leave_room_for_one_more() {
        let mut index = Index::default();
        for number in 0..SHARED_QUOTA / 500 {
            fill(&mut index, &format!("odd{number}"), State::Dead, 500);
        }
        assert_eq!(index.room_for_dead("odd0", Some(6)), Room::Drop);
        assert_eq!([index.room_for_dead("new", None), index.room_for_held("new", None)], [Room::Free; 2]);
    }
}

//! Decides which member of a shared subscription gets which message.
//!
//! Members ask for messages, so an absent or busy member gets none. Among the members that ask, the member with the fewest
//! unacknowledged messages gets the next message. Messages that a member doesn't finish return to the front of the queue.
//!
//! With order per topic, a member that has messages of a topic also gets the topic's next messages. If these pile up, the
//! topic is parked (`parked_topics`), so that other topics continue. In a work queue any member gets any message.
//!
//! A message that is sent with QoS 2 is *bound* to its member. No other member gets it, unless the member reports that it
//! hasn't started to deliver it (`[MQTT5-4.8.2-4]`, `[MQTT5-4.8.2-5]`). While the member is absent, the message waits without
//! holding up other messages.
//!
//! Not here: time, tasks and I/O (`active_share`).

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use fleetline_settings::definitions::mqtt::ShareMode;
use fleetline_types::{Offset, PartitionId, mutant, situation};
use tokio::sync::oneshot;

use super::parked_topics::{Parked, Reload};
use super::queue::{QUEUE_BYTES, QUEUE_MAX, SharedMessage, TopicKey};
use crate::positions::Position;

/// Unacknowledged messages and bytes of one member. A single message may be larger.
const HELD_MAX: usize = 256;
const HELD_BYTES: usize = 2 << 20;
/// When all members together have this many unacknowledged messages, each gets only [`HELD_MIN`]. The share's document may have to
/// name all of them.
const IN_FLIGHT_MAX: usize = 1024;
const HELD_MIN: usize = 4;
/// The size limit of the answer to one fetch. A single message may exceed it.
const TAKEN_BYTES: usize = 256 << 10;
/// Messages that may be bound to one member. Each batch of them costs three replicated writes, so this limits its throughput.
const BOUND_MAX: usize = 128;
/// When all members together have this many bound messages, each gets only [`BOUND_MIN`]. The share's document names all of them.
const ALL_BOUND_MAX: usize = 1024;
const BOUND_MIN: usize = 16;
/// The most finished messages that a cursor lists after an unfinished message. Beyond that, the unfinished messages are
/// listed instead.
const DONE_MAX: usize = 256;

/// How many unacknowledged and bound messages each member may have now.
#[derive(Clone, Copy)]
struct MemberLimits {
    held: usize,
    bound: usize,
}

/// The unacknowledged messages of a member.
#[derive(Clone, Copy, Default)]
struct Held {
    count: usize,
    bytes: usize,
}

/// A member that waits for messages.
struct WaitingMember {
    client: String,
    room: usize,
    taken: Vec<SharedMessage>,
    bytes: usize,
    /// Includes `taken`.
    held: Held,
    /// The messages that are bound to it; `None` if it doesn't take QoS 2.
    bound: Option<usize>,
    answer: oneshot::Sender<Vec<SharedMessage>>,
}

impl WaitingMember {
    fn has_room(&self, limits: MemberLimits) -> bool {
        self.taken.len() < self.room
            && self.bytes < TAKEN_BYTES
            && self.bound.is_none_or(|bound| bound < limits.bound)
            && self.held.count < limits.held
            && self.held.bytes < HELD_BYTES
    }

    fn take(&mut self, next: &SharedMessage) {
        self.bytes += next.size();
        self.held = Held { count: self.held.count + 1, bytes: self.held.bytes + next.size() };
        self.taken.push(next.clone());
    }
}

/// A member's request for messages.
pub(crate) struct Fetch<'a> {
    pub(crate) client: &'a str,
    /// The number of messages that the member can take.
    pub(crate) room: usize,
    /// The member's subscription has QoS 2.
    pub(crate) is_once: bool,
    /// The messages that the member holds. Its other in-flight messages were lost in transit.
    pub(crate) has: BTreeSet<Position>,
}

/// The share's progress in a partition.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The offset at which the next coordinator reads the log.
    pub(crate) next: Offset,
    /// The later messages that are done.
    pub(crate) done: Vec<u64>,
    /// The earlier messages that are neither done nor bound.
    pub(crate) open: Vec<u64>,
}

/// The messages of a shared subscription that aren't done.
#[derive(Default)]
pub(crate) struct Dispatcher {
    pub(crate) mode: ShareMode,
    parked: Parked,
    /// Before these offsets, an earlier coordinator has dispatched messages whose topics this coordinator doesn't know.
    inherited: BTreeMap<PartitionId, Offset>,
    /// Before these offsets, no member was connected to take QoS 0 messages.
    offline_until: BTreeMap<PartitionId, Offset>,
    /// The share had no member at all then, so messages of any QoS are skipped.
    was_empty: bool,
    held: HashMap<String, Held>,
    queue: VecDeque<SharedMessage>,
    bytes: usize,
    in_flight: BTreeMap<Position, (String, SharedMessage)>,
    /// The messages that are bound to a member, including those of absent members.
    bound: BTreeMap<Position, (String, SharedMessage)>,
    /// Which member has messages of a topic, and how many.
    topics: HashMap<TopicKey, (String, usize)>,
    /// The messages that members got from an earlier coordinator, and that haven't been read again yet.
    claimed: BTreeMap<Position, String>,
    /// The offset up to which each partition has been read.
    read: BTreeMap<PartitionId, Offset>,
    /// `done` is complete from these offsets on.
    floor: BTreeMap<PartitionId, Offset>,
    done: BTreeSet<Position>,
    /// The restored messages that the reading of the log hasn't reached yet.
    left: BTreeSet<Position>,
    waiting_members: VecDeque<WaitingMember>,
}

impl Dispatcher {
    /// Resumes a partition at an offset. The later messages in `done` are finished.
    pub(crate) fn resume(&mut self, partition: PartitionId, next: Offset, done: &[u64]) {
        self.read.insert(partition, next);
        self.floor.insert(partition, next);
        for position in done.iter().map(|offset| (partition, Offset(*offset))) {
            self.done.insert(position);
            self.inherit(position);
        }
    }

    fn inherit(&mut self, (partition, offset): Position) {
        let end = self.inherited.entry(partition).or_default();
        *end = Offset(offset.0 + 1).max(*end);
    }

    /// Restores a topic that an earlier coordinator has parked.
    pub(crate) fn restore_parked(&mut self, topic: TopicKey, from: Offset) {
        self.parked.park(topic, from);
    }

    /// The parked topics, each with the offset of its first waiting message.
    pub(crate) fn parked(&self) -> impl Iterator<Item = (TopicKey, Offset)> {
        self.parked.iter()
    }

    /// Restores an unfinished message of an earlier coordinator, and its binding to a member.
    pub(crate) fn restore(&mut self, next: SharedMessage, client: Option<&str>) {
        let position = next.position();
        self.inherit(position);
        if self.read.get(&position.0).is_none_or(|read| *read <= position.1) {
            self.left.insert(position);
        }
        match client {
            Some(client) => drop(self.bound.insert(position, (client.to_owned(), next.compact()))),
            None => self.enqueue(next),
        }
    }

    /// The messages that are bound to a member.
    pub(crate) fn bound_to(&self, client: &str) -> Vec<Position> {
        self.bound.iter().filter(|(_, (to, _))| to == client).map(|(position, _)| *position).collect()
    }

    /// Whether a member has unacknowledged messages.
    pub(crate) fn has_in_flight(&self, client: &str) -> bool {
        self.held.contains_key(client)
    }

    /// A member's unacknowledged messages, and how far the oldest parked topic that waits for the member is behind.
    pub(crate) fn backlog(&self, client: &str) -> (u64, u64) {
        let own = self.parked.iter().filter(|(topic, _)| self.holder(*topic) == Some(client));
        let behind = own.map(|((partition, _), from)| self.read_to(partition).0.saturating_sub(from.0)).max();
        (self.held.get(client).map_or(0, |held| held.count as u64), behind.unwrap_or(0))
    }

    pub(crate) fn has_room(&self) -> bool {
        self.bytes < QUEUE_BYTES && self.queue.len() < QUEUE_MAX
    }

    /// Whether no message waits for a member.
    pub(crate) fn is_drained(&self) -> bool {
        self.queue.is_empty()
    }

    /// The bytes of the messages that wait, and of those that members haven't acknowledged.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes + self.held.values().map(|held| held.bytes).sum::<usize>()
    }

    fn member_limits(&self) -> MemberLimits {
        MemberLimits {
            held: if self.in_flight.len() < IN_FLIGHT_MAX { HELD_MAX } else { HELD_MIN },
            bound: if self.bound.len() < ALL_BOUND_MAX { BOUND_MAX } else { BOUND_MIN },
        }
    }

    fn read_to(&self, partition: PartitionId) -> Offset {
        self.read.get(&partition).copied().unwrap_or_default()
    }

    /// The member that must get the topic's next message.
    fn holder(&self, topic: TopicKey) -> Option<&str> {
        let is_ordered =
            self.mode == ShareMode::OrderPerTopic && !mutant("one topic of a share is with two members");
        self.topics.get(&topic).filter(|_| is_ordered).map(|(client, _)| client.as_str())
    }

    fn enqueue(&mut self, next: SharedMessage) {
        self.bytes += next.size();
        self.queue.push_back(next.compact());
    }

    /// Skips the QoS 0 messages before these offsets, because no member was connected. If the share `is_empty`, skips all of them.
    pub(crate) fn skip_missed(&mut self, offsets: impl Iterator<Item = Position>, is_empty: bool) {
        (self.offline_until, self.was_empty) = (offsets.collect(), is_empty);
        let missed = self.queue.iter().filter(|queued| self.is_missed(queued));
        let missed: Vec<Position> = missed.map(SharedMessage::position).collect();
        self.done(missed.into_iter());
    }

    fn is_missed(&self, next: &SharedMessage) -> bool {
        (next.message.qos() == 0 || self.was_empty)
            && self.offline_until.get(&next.partition).is_some_and(|end| next.message.offset < *end)
    }

    /// Adds the next message from the log.
    pub(crate) fn push(&mut self, next: SharedMessage) {
        let position = next.position();
        self.read.insert(position.0, Offset(position.1.0 + 1));
        let claimed = self.claimed.remove(&position);
        if self.left.remove(&position) || self.done.contains(&position) || self.parked.covers(&next) {
            return;
        }
        match claimed {
            Some(client) => self.assign(&client, &next.compact()),
            None if self.is_missed(&next) => {}
            None => {
                let may_park = self.inherited.get(&position.0).is_none_or(|end| *end <= position.1);
                self.enqueue(SharedMessage { may_park, ..next });
            }
        }
    }

    /// The next read of the log for parked topics that a member could take now.
    pub(crate) fn next_reload(&mut self) -> Option<Reload> {
        if self.parked.is_empty() || !self.has_room() {
            return None;
        }
        let mut parked = std::mem::take(&mut self.parked);
        let queued: BTreeSet<TopicKey> = self.queue.iter().map(SharedMessage::topic).collect();
        let free = self.waiting_members.iter().filter(|member| member.has_room(self.member_limits()));
        let free: BTreeSet<&str> = free.map(|member| member.client.as_str()).collect();
        let reload = parked.next_reload(|topic, from| {
            from < self.read_to(topic.0)
                && !queued.contains(&topic)
                && self.holder(topic).is_none_or(|holder| free.contains(holder))
        });
        self.parked = parked;
        reload
    }

    /// Takes the result of that read: the share's messages up to `next`.
    pub(crate) fn reloaded(
        &mut self,
        reload: &Reload,
        messages: impl Iterator<Item = SharedMessage>,
        next: Offset,
    ) {
        let read = self.read_to(reload.partition);
        for message in self.parked.reloaded(reload, messages, next, read) {
            let position = message.position();
            // A member may have got it from an earlier coordinator.
            if !self.done.contains(&position) && !self.in_flight.contains_key(&position) {
                situation("a parked topic of a share is read again");
                self.enqueue(SharedMessage { may_park: true, ..message });
            }
        }
    }

    /// Drops the waiting messages of these topics from the queue, from the newest one back.
    fn park(&mut self, mut topics: BTreeSet<TopicKey>) {
        let mut kept = VecDeque::new();
        while let Some(next) = self.queue.pop_back() {
            let topic = next.topic();
            let offset = next.message.offset;
            if topics.contains(&topic) && next.may_park && self.parked.park(topic, offset) {
                self.bytes -= next.size();
            } else {
                topics.remove(&topic);
                kept.push_front(next);
            }
        }
        self.queue = kept;
    }

    fn assign(&mut self, client: &str, next: &SharedMessage) {
        self.topics.entry(next.topic()).or_insert_with(|| (client.to_owned(), 0)).1 += 1;
        if let Some(held) = self.held.get_mut(client) {
            *held = Held { count: held.count + 1, bytes: held.bytes + next.size() };
        } else {
            self.held.insert(client.to_owned(), Held { count: 1, bytes: next.size() });
        }
        self.in_flight
            .insert(next.position(), (client.to_owned(), SharedMessage { may_park: false, ..next.clone() }));
    }

    fn unassign(&mut self, position: Position) -> Option<SharedMessage> {
        let (client, back) = self.in_flight.remove(&position)?;
        if let Some((_, count)) = self.topics.get_mut(&back.topic()) {
            *count -= 1;
            if *count == 0 {
                self.topics.remove(&back.topic());
            }
        }
        if let Some(held) = self.held.get_mut(&client) {
            *held = Held { count: held.count - 1, bytes: held.bytes - back.size() };
            if held.count == 0 {
                self.held.remove(&client);
            }
        }
        Some(back)
    }

    /// Marks these messages as done.
    pub(crate) fn done(&mut self, positions: impl Iterator<Item = Position>) {
        for position in positions {
            self.claimed.remove(&position);
            self.bound.remove(&position);
            if self.unassign(position).is_none()
                && let Some(at) = self.queue.iter().position(|queued| queued.position() == position)
                && let Some(found) = self.queue.remove(at)
            {
                self.bytes -= found.size();
            }
            self.done.insert(position);
        }
    }

    /// Reconciles the messages that a member holds. Other messages that it was given return to the queue.
    fn reconcile(&mut self, client: &str, has: &BTreeSet<Position>) {
        let in_flight =
            self.in_flight.iter().filter(|(position, (to, _))| to == client && !has.contains(*position));
        let lost: Vec<Position> = in_flight.map(|(position, _)| *position).collect();
        self.requeue(&lost);
        for position in has {
            if self.done.contains(position)
                || self.in_flight.contains_key(position)
                || self.bound.contains_key(position)
            {
                continue;
            }
            if let Some(at) = self.queue.iter().position(|queued| queued.position() == *position) {
                if let Some(found) = self.queue.remove(at) {
                    self.bytes -= found.size();
                    self.assign(client, &found);
                }
            } else if self.read.get(&position.0).is_none_or(|read| *read <= position.1) {
                self.claimed.insert(*position, client.to_owned());
            }
        }
    }

    fn requeue(&mut self, positions: &[Position]) {
        // Keep the order: a member's messages of a topic are older than the topic's queued messages.
        for position in positions.iter().rev() {
            if let Some(back) = self.unassign(*position).filter(|_| !self.bound.contains_key(position)) {
                self.bytes += back.size();
                self.queue.push_front(back);
            }
        }
    }

    /// Unbinds the messages of a leaving member, except those that it has `begun` to deliver.
    pub(crate) fn release(&mut self, client: &str, begun: &BTreeSet<Position>) {
        for position in self.bound_to(client).into_iter().filter(|position| !begun.contains(position)) {
            if let Some((_, free)) =
                self.bound.remove(&position).filter(|_| !self.in_flight.contains_key(&position))
            {
                // It returns to the queue with the member's other messages.
                self.assign(client, &free);
            }
        }
    }

    /// Drops the messages that are bound to a member whose session has ended, and returns their number.
    pub(crate) fn abandon(&mut self, client: &str) -> usize {
        let bound = self.bound_to(client);
        self.done(bound.iter().copied());
        bound.len()
    }

    /// Returns the unbound messages of an absent member to the queue.
    pub(crate) fn leave(&mut self, client: &str) {
        self.waiting_members.retain(|member| member.client != client);
        self.claimed.retain(|_, by| by != client);
        if mutant("what a member leaves behind is lost") {
            let in_flight = self.in_flight.iter().filter(|(_, (to, _))| to == client);
            let in_flight: Vec<Position> = in_flight.map(|(position, _)| *position).collect();
            self.done(in_flight.into_iter());
        }
        self.reconcile(client, &BTreeSet::new());
    }

    /// Registers a member's fetch, which replaces its previous fetch.
    pub(crate) fn ask(&mut self, fetch: &Fetch<'_>) -> oneshot::Receiver<Vec<SharedMessage>> {
        let Fetch { client, room, is_once, ref has } = *fetch;
        self.waiting_members.retain(|member| member.client != client);
        self.reconcile(client, has);
        let (answer, receiver) = oneshot::channel();
        let bound = self.bound_to(client);
        let taken = Vec::new();

        let held = Held::default();
        let mut member = WaitingMember {
            client: client.to_owned(),
            room,
            taken,
            bytes: 0,
            held,
            bound: is_once.then_some(0),
            answer,
        };
        for position in bound {
            let Some((_, own)) =
                self.bound.get(&position).filter(|_| !self.in_flight.contains_key(&position)).cloned()
            else {
                continue;
            };
            let is_missing = !has.contains(&position);
            if is_missing && member.bytes >= TAKEN_BYTES {
                continue;
            }
            self.assign(client, &own);
            if is_missing {
                situation("a message of QoS 2 is given to its member again");
                member.take(&own);
            }
        }
        self.waiting_members.push_back(member);
        receiver
    }

    /// Dispatches queued messages to the waiting members.
    pub(crate) fn distribute(&mut self) {
        let mut is_settled = false;
        while !is_settled {
            self.waiting_members.retain(|member| !member.answer.is_closed());
            // Messages that were finished meanwhile have made room.
            for member in &mut self.waiting_members {
                member.held = self.held.get(&member.client).copied().unwrap_or_default();
                if member.bound.is_some() {
                    let bound = self.bound.values().filter(|(to, _)| *to == member.client).count();
                    member.bound = Some(bound);
                }
            }
            self.choose();
            let (served, unserved) =
                self.waiting_members.drain(..).partition(|member| !member.taken.is_empty());
            self.waiting_members = unserved;
            is_settled = true;
            for member in served {
                let mut positions: Vec<Position> = member.taken.iter().map(SharedMessage::position).collect();
                if member.answer.send(member.taken).is_err() {
                    positions.sort_unstable();
                    self.requeue(&positions);
                    is_settled = false;
                }
            }
        }
    }

    fn choose(&mut self) {
        let mut blocked = Vec::new();
        while self.waiting_members.iter().any(|member| member.has_room(self.member_limits())) {
            let Some(next) = self.queue.pop_front() else { break };
            let mut free = self
                .waiting_members
                .iter()
                .enumerate()
                .filter(|(_, member)| member.has_room(self.member_limits()));
            let chosen = match self.holder(next.topic()) {
                Some(holder) => free.find(|(_, member)| member.client == holder),
                // Among equals, the member that has waited longest.
                None => free.min_by_key(|(_, member)| member.held.count),
            };
            let Some(member) = chosen.map(|(at, _)| at).and_then(|at| self.waiting_members.get_mut(at))
            else {
                blocked.push(next);
                continue;
            };
            member.take(&next);
            let client = member.client.clone();
            if let Some(bound) = member.bound.as_mut().filter(|_| next.message.qos() == 2) {
                *bound += 1;
                self.bound.insert(next.position(), (client.clone(), next.clone()));
            }
            self.bytes -= next.size();
            self.assign(&client, &next);
        }
        let fill_queue = blocked.len() >= QUEUE_MAX
            || blocked.iter().map(SharedMessage::size).sum::<usize>() >= QUEUE_BYTES;
        let parks = fill_queue && !mutant("a slow member stops its whole share");
        let topics = parks.then(|| blocked.iter().map(SharedMessage::topic).collect());
        blocked.into_iter().rev().for_each(|next| self.queue.push_front(next));
        if let Some(topics) = topics {
            self.park(topics);
        }
    }

    /// The progress in a partition that has been read up to `position`. Its size stays limited even if a message is never
    /// finished.
    pub(crate) fn progress(&mut self, partition: PartitionId, position: Offset) -> Progress {
        let queued = self.queue.iter().map(SharedMessage::position);
        let open = queued.chain(self.in_flight.keys().copied()).chain(self.claimed.keys().copied());
        let open = open.filter(|key| key.0 == partition && !self.bound.contains_key(key));
        let open: BTreeSet<Offset> = open.map(|(_, offset)| offset).collect();
        let floor = self.floor.entry(partition).or_default();
        let first = open.range(*floor..).next().map_or(position, |first| position.min(*first));
        let done_from = |from| self.done.range((partition, from)..=(partition, Offset(u64::MAX)));
        let after_done =
            done_from(first).next_back().map_or(first, |(_, last)| position.min(Offset(last.0 + 1)));
        let is_shorter = done_from(first).count() > DONE_MAX.max(open.range(..after_done).count());
        let next = if is_shorter { after_done } else { first };
        let next = next.max(*floor);
        let done = done_from(next).map(|(_, offset)| offset.0).collect();
        *floor = next;
        self.done.retain(|(of, offset)| *of != partition || *offset >= next);
        Progress { next, done, open: open.range(..next).map(|offset| offset.0).collect() }
    }
}

#[cfg(test)]
mod tests;

//! Who of the members of one shared subscription gets which message.
//!
//! Members ask, so nobody who is away or busy is given anything; the one that waits longest comes first. As long as a
//! member has messages of a topic, the next ones of that topic are for it too: so each topic's order holds. What a member
//! doesn't finish comes back to the front.
//!
//! A message that goes out with QoS 2 is *bound* to its member: nobody else gets it unless that one says that it hasn't begun
//! with it (`[MQTT5-4.8.2-4]`, `[MQTT5-4.8.2-5]`). While the member is away it waits, and holds up nothing.
//!
//! No clock, no task: `shares` has them.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use fleetline_topics::Message;
use fleetline_types::{Offset, PartitionId, mutant, situation};
use tokio::sync::oneshot;

/// Where a message lies.
pub(crate) type Place = (PartitionId, Offset);

/// Bytes that wait for members at the most, but for one page of the log.
const QUEUE_BYTES: usize = 256 << 10;
/// Bytes that a member is given at a time, but for a single message.
const TAKEN_BYTES: usize = 256 << 10;
/// Messages that are bound to one member at the most: all of them stand in the share's document.
const BOUND_MAX: usize = 16;
/// Messages of a partition that are named as done behind one that isn't. Beyond that those are named that aren't.
const DONE_MAX: usize = 256;

/// A message of a partition.
#[derive(Clone, Debug)]
pub(crate) struct Placed {
    pub(crate) partition: PartitionId,
    pub(crate) message: Arc<Message>,
}

impl Placed {
    fn place(&self) -> Place {
        (self.partition, self.message.offset)
    }
}

/// A member that waits for messages.
struct Taker {
    client: String,
    room: usize,
    taken: Vec<Placed>,
    bytes: usize,
    /// So many more may be bound to it; `None`: it doesn't take QoS 2.
    may_bind: Option<usize>,
    answer: oneshot::Sender<Vec<Placed>>,
}

impl Taker {
    fn has_room(&self) -> bool {
        self.taken.len() < self.room && self.bytes < TAKEN_BYTES && self.may_bind != Some(0)
    }

    fn take(&mut self, next: &Placed) {
        self.bytes += next.message.size();
        self.taken.push(next.clone());
    }
}

/// A member's question.
pub(crate) struct Question<'a> {
    pub(crate) client: &'a str,
    /// How many it can take.
    pub(crate) room: usize,
    /// It takes QoS 2.
    pub(crate) is_once: bool,
    /// It has exactly these; others that it was given are lost on their way.
    pub(crate) has: BTreeSet<Place>,
}

/// How far all have come in a partition.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    /// From here on the log is read again.
    pub(crate) next: Offset,
    /// Later ones that are done.
    pub(crate) done: Vec<u64>,
    /// Earlier ones that aren't, and are bound to nobody.
    pub(crate) open: Vec<u64>,
}

/// The messages of a shared subscription that aren't done.
#[derive(Default)]
pub(crate) struct Share {
    queue: VecDeque<Placed>,
    bytes: usize,
    given: BTreeMap<Place, (String, Placed)>,
    /// Those of QoS 2, also while their members are away.
    bound: BTreeMap<Place, (String, Placed)>,
    /// Which member has messages of a topic, and how many.
    topics: HashMap<String, (String, usize)>,
    /// What members had before this one began to give: to come out of the log still.
    claimed: BTreeMap<Place, String>,
    /// Up to where messages have come out of the log.
    read: BTreeMap<PartitionId, Offset>,
    /// What is done is known from here on.
    floor: BTreeMap<PartitionId, Offset>,
    done: BTreeSet<Place>,
    /// What an earlier giver has left, and is to come out of the log still.
    left: BTreeSet<Place>,
    takers: VecDeque<Taker>,
}

impl Share {
    /// Goes on at a place, behind which these are done.
    pub(crate) fn resume(&mut self, partition: PartitionId, next: Offset, done: &[u64]) {
        self.read.insert(partition, next);
        self.floor.insert(partition, next);
        self.done.extend(done.iter().map(|offset| (partition, Offset(*offset))));
    }

    /// A message that an earlier giver has named as not done, and to whom it is bound.
    pub(crate) fn restore(&mut self, next: Placed, client: Option<&str>) {
        let place = next.place();
        if self.read.get(&place.0).is_none_or(|read| *read <= place.1) {
            self.left.insert(place);
        }
        match client {
            Some(client) => drop(self.bound.insert(place, (client.to_owned(), next))),
            None => {
                self.bytes += next.message.size();
                self.queue.push_back(next);
            }
        }
    }

    /// The messages that are bound to a member.
    pub(crate) fn bound_to(&self, client: &str) -> Vec<Place> {
        self.bound.iter().filter(|(_, (to, _))| to == client).map(|(place, _)| *place).collect()
    }

    pub(crate) fn has_room(&self) -> bool {
        self.bytes < QUEUE_BYTES
    }

    /// The next message out of the log.
    pub(crate) fn push(&mut self, next: Placed) {
        let place = next.place();
        self.read.insert(place.0, Offset(place.1.0 + 1));
        if self.left.remove(&place) || self.done.contains(&place) {
            return;
        }
        match self.claimed.remove(&place) {
            Some(client) => self.give(&client, &next),
            None => {
                self.bytes += next.message.size();
                self.queue.push_back(next);
            }
        }
    }

    fn give(&mut self, client: &str, next: &Placed) {
        let topic = self.topics.entry(next.message.topic().to_owned());
        topic.or_insert_with(|| (client.to_owned(), 0)).1 += 1;
        self.given.insert(next.place(), (client.to_owned(), next.clone()));
    }

    fn take_back(&mut self, place: Place) -> Option<Placed> {
        let (_, back) = self.given.remove(&place)?;
        if let Some((_, count)) = self.topics.get_mut(back.message.topic()) {
            *count -= 1;
            if *count == 0 {
                self.topics.remove(back.message.topic());
            }
        }
        Some(back)
    }

    /// Members are done with these.
    pub(crate) fn done(&mut self, places: impl Iterator<Item = Place>) {
        for place in places {
            self.claimed.remove(&place);
            self.bound.remove(&place);
            if self.take_back(place).is_none()
                && let Some(at) = self.queue.iter().position(|waits| waits.place() == place)
                && let Some(found) = self.queue.remove(at)
            {
                self.bytes -= found.message.size();
            }
            self.done.insert(place);
        }
    }

    /// A member has exactly these; others that it was given are lost on their way.
    fn has(&mut self, client: &str, has: &BTreeSet<Place>) {
        let given = self.given.iter().filter(|(place, (to, _))| to == client && !has.contains(*place));
        let lost: Vec<Place> = given.map(|(place, _)| *place).collect();
        self.back_to_front(&lost);
        for place in has {
            if self.done.contains(place) || self.given.contains_key(place) || self.bound.contains_key(place) {
                continue;
            }
            if let Some(at) = self.queue.iter().position(|waits| waits.place() == *place) {
                if let Some(found) = self.queue.remove(at) {
                    self.bytes -= found.message.size();
                    self.give(client, &found);
                }
            } else if self.read.get(&place.0).is_none_or(|read| *read <= place.1) {
                self.claimed.insert(*place, client.to_owned());
            }
        }
    }

    fn back_to_front(&mut self, places: &[Place]) {
        // In order: what a member had of a topic is older than what waits of it.
        for place in places.iter().rev() {
            if let Some(back) = self.take_back(*place).filter(|_| !self.bound.contains_key(place)) {
                self.bytes += back.message.size();
                self.queue.push_front(back);
            }
        }
    }

    /// A member that goes has begun with no others than these: the rest is bound no longer.
    pub(crate) fn release(&mut self, client: &str, begun: &BTreeSet<Place>) {
        for place in self.bound_to(client).into_iter().filter(|place| !begun.contains(place)) {
            if let Some((_, free)) = self.bound.remove(&place).filter(|_| !self.given.contains_key(&place)) {
                // It comes back with all else that the member had.
                self.give(client, &free);
            }
        }
    }

    /// A member's session has ended: nobody gets what is bound to it. Gives how many those are.
    pub(crate) fn abandon(&mut self, client: &str) -> usize {
        let bound = self.bound_to(client);
        self.done(bound.iter().copied());
        bound.len()
    }

    /// A member is gone.
    pub(crate) fn leave(&mut self, client: &str) {
        self.takers.retain(|taker| taker.client != client);
        self.claimed.retain(|_, by| by != client);
        if mutant("what a member leaves behind is lost") {
            let given = self.given.iter().filter(|(_, (to, _))| to == client);
            let given: Vec<Place> = given.map(|(place, _)| *place).collect();
            self.done(given.into_iter());
        }
        self.has(client, &BTreeSet::new());
    }

    /// A member waits for messages. Its earlier question, if there is one, is over.
    pub(crate) fn ask(&mut self, question: &Question<'_>) -> oneshot::Receiver<Vec<Placed>> {
        let Question { client, room, is_once, ref has } = *question;
        self.takers.retain(|taker| taker.client != client);
        self.has(client, has);
        let (answer, waits) = oneshot::channel();
        let (bound, taken) = (self.bound_to(client), Vec::new());
        let may_bind = is_once.then_some(0);
        let mut taker = Taker { client: client.to_owned(), room, taken, bytes: 0, may_bind, answer };
        for place in bound {
            let Some((_, own)) = self.bound.get(&place).filter(|_| !self.given.contains_key(&place)).cloned()
            else {
                continue;
            };
            let is_missing = !has.contains(&place);
            if is_missing && taker.bytes >= TAKEN_BYTES {
                continue;
            }
            self.give(client, &own);
            if is_missing {
                situation("a message of QoS 2 is given to its member again");
                taker.take(&own);
            }
        }
        self.takers.push_back(taker);
        waits
    }

    /// Gives what waits to those who wait.
    pub(crate) fn distribute(&mut self) {
        let mut is_settled = false;
        while !is_settled {
            self.takers.retain(|taker| !taker.answer.is_closed());
            // What is done meanwhile has made room.
            for taker in self.takers.iter_mut().filter(|taker| taker.may_bind.is_some()) {
                let bound = self.bound.values().filter(|(to, _)| *to == taker.client).count();
                taker.may_bind = Some(BOUND_MAX.saturating_sub(bound));
            }
            self.choose();
            let (some, none) = self.takers.drain(..).partition(|taker| !taker.taken.is_empty());
            self.takers = none;
            is_settled = true;
            for taker in some {
                let mut places: Vec<Place> = taker.taken.iter().map(Placed::place).collect();
                if taker.answer.send(taker.taken).is_err() {
                    places.sort_unstable();
                    self.back_to_front(&places);
                    is_settled = false;
                }
            }
        }
    }

    fn choose(&mut self) {
        let mut left = VecDeque::new();
        while self.takers.iter().any(Taker::has_room) {
            let Some(next) = self.queue.pop_front() else { break };
            let holder = self.topics.get(next.message.topic()).map(|(client, _)| client.as_str());
            let holder = holder.filter(|_| !mutant("one topic of a share is with two members"));
            let mut free = self.takers.iter_mut().filter(|taker| taker.has_room());
            let taker = match holder {
                Some(holder) => free.find(|taker| taker.client == holder),
                // Of equal ones the first.
                None => free.min_by_key(|taker| taker.taken.len()),
            };
            let Some(taker) = taker else {
                left.push_back(next);
                continue;
            };
            taker.take(&next);
            let client = taker.client.clone();
            if let Some(may_bind) = taker.may_bind.as_mut().filter(|_| next.message.qos() == 2) {
                *may_bind -= 1;
                self.bound.insert(next.place(), (client.clone(), next.clone()));
            }
            self.bytes -= next.message.size();
            self.give(&client, &next);
        }
        left.into_iter().rev().for_each(|next| self.queue.push_front(next));
    }

    /// How far all have come in a partition out of which messages have come up to `position`. One that never gets done doesn't
    /// make it larger and larger.
    pub(crate) fn progress(&mut self, partition: PartitionId, position: Offset) -> Progress {
        let queued = self.queue.iter().map(Placed::place);
        let open = queued.chain(self.given.keys().copied()).chain(self.claimed.keys().copied());
        let open = open.filter(|place| place.0 == partition && !self.bound.contains_key(place));
        let open: BTreeSet<Offset> = open.map(|(_, offset)| offset).collect();
        let floor = self.floor.entry(partition).or_default();
        let first = open.range(*floor..).next().map_or(position, |first| position.min(*first));
        let done_from = |from| self.done.range((partition, from)..=(partition, Offset(u64::MAX)));
        let next = if done_from(first).count() > DONE_MAX.max(open.len()) { position } else { first };
        let next = next.max(*floor);
        let done = done_from(next).map(|(_, offset)| offset.0).collect();
        *floor = next;
        self.done.retain(|(of, offset)| *of != partition || *offset >= next);
        Progress { next, done, open: open.range(..next).map(|offset| offset.0).collect() }
    }
}

#[cfg(test)]
mod tests {
    use fleetline_batch::BatchReader;
    use fleetline_topics::message::Outgoing;
    use fleetline_types::TimestampMs;

    use super::*;

    const P: PartitionId = PartitionId(PartitionId::TOPICS);

    fn placed(topic: &str, offset: u64) -> Placed {
        let batch =
            Outgoing { topic, qos: 2, payload: b"1", ..Outgoing::default() }.batch(TimestampMs(1)).unwrap();
        let record = BatchReader::new(batch).unwrap().next().unwrap().unwrap();
        Placed { partition: P, message: Arc::new(Message::new(Offset(offset), TimestampMs(1), record)) }
    }

    /// For a member of QoS 1 that has all that it was given.
    fn ask(share: &mut Share, client: &str, room: usize) -> oneshot::Receiver<Vec<Placed>> {
        let has = share.given.iter().filter(|(_, (to, _))| to == client).map(|(place, _)| *place).collect();
        share.ask(&Question { client, room, is_once: false, has })
    }

    /// What a member of QoS 2 gets at once.
    fn once(share: &mut Share, client: &str, has: &[u64]) -> Vec<u64> {
        let mut waits = share.ask(&Question { client, room: 100, is_once: true, has: at(has) });
        share.distribute();
        offsets(&mut waits)
    }

    fn progress(next: u64, done: &[u64], open: &[u64]) -> Progress {
        Progress { next: Offset(next), done: done.to_vec(), open: open.to_vec() }
    }

    fn offsets(waits: &mut oneshot::Receiver<Vec<Placed>>) -> Vec<u64> {
        waits.try_recv().unwrap_or_default().iter().map(|next| next.message.offset.0).collect()
    }

    fn at(offsets: &[u64]) -> BTreeSet<Place> {
        offsets.iter().map(|offset| (P, Offset(*offset))).collect()
    }

    /// Those who wait share what comes; a topic stays with one as long as it has some of it.
    #[test]
    fn spread_in_order() {
        let mut share = Share::default();
        for (offset, topic) in ["a", "b", "a", "b", "c"].into_iter().enumerate() {
            share.push(placed(topic, offset as u64));
        }
        let (mut one, mut other) = (ask(&mut share, "one", 2), ask(&mut share, "other", 1));
        share.distribute();
        assert_eq!((offsets(&mut one), offsets(&mut other)), (vec![0, 2], vec![1]));
        let mut third = ask(&mut share, "third", 9);
        share.distribute();
        assert_eq!(offsets(&mut third), [4], "3 is for whoever has 1");
        share.done(at(&[1]).into_iter());
        let mut third = ask(&mut share, "third", 9);
        share.distribute();
        assert_eq!(offsets(&mut third), [3]);
        assert_eq!(share.progress(P, Offset(5)), progress(0, &[1], &[]));
        share.done(at(&[0, 2, 3, 4]).into_iter());
        assert_eq!(share.progress(P, Offset(5)), progress(5, &[], &[]));
        assert!(share.topics.is_empty() && share.given.is_empty() && share.bytes == 0);
    }

    /// What a member loses or leaves behind goes to others, in order, and what is done stays done.
    #[test]
    fn nothing_waits_for_who_is_gone() {
        let mut share = Share::default();
        (0..4).for_each(|offset| share.push(placed("a", offset)));
        let mut one = ask(&mut share, "one", 3);
        share.distribute();
        assert_eq!(offsets(&mut one), [0, 1, 2]);
        share.has("one", &at(&[0, 1]));
        drop(ask(&mut share, "nobody", 9));
        let mut other = ask(&mut share, "other", 9);
        share.distribute();
        assert_eq!(offsets(&mut other), [0; 0], "the topic is the first one's");
        share.done(at(&[0]).into_iter());
        share.leave("one");
        share.distribute();
        assert_eq!(offsets(&mut other), [1, 2, 3]);
    }

    /// Another one goes on where the first one was; members keep what they have.
    #[test]
    fn goes_on_elsewhere() {
        let mut share = Share::default();
        share.resume(P, Offset(5), &[6]);
        share.push(placed("a", 5));
        share.has("one", &at(&[3, 5, 7]));
        (6..9).for_each(|offset| share.push(placed("b", offset)));
        let mut other = ask(&mut share, "other", 9);
        share.distribute();
        assert_eq!(offsets(&mut other), [0; 0], "7 is with the first one, so 8 is too");
        assert_eq!(share.progress(P, Offset(9)), progress(5, &[6], &[]));
        share.done(at(&[3, 5, 7]).into_iter());
        share.distribute();
        assert_eq!(offsets(&mut other), [8]);
        assert_eq!(share.progress(P, Offset(9)), progress(8, &[], &[]));
    }

    /// What may have reached a member with QoS 2 goes to no other one, and what it hasn't begun with does.
    #[test]
    fn bound_messages_wait_for_their_member() {
        let mut share = Share::default();
        (0..3).for_each(|offset| share.push(placed("a", offset)));
        assert_eq!(once(&mut share, "one", &[]), [0, 1, 2]);
        assert_eq!(once(&mut share, "one", &[0]), [1, 2], "the answer was lost");
        share.leave("one");
        share.push(placed("a", 3));
        assert_eq!(once(&mut share, "other", &[]), [3], "its topic doesn't wait");
        assert_eq!(share.progress(P, Offset(4)), progress(4, &[], &[]));
        share.release("one", &at(&[0, 1]));
        share.leave("one");
        assert_eq!(once(&mut share, "other", &[3]), [2]);
        assert_eq!(once(&mut share, "one", &[0]), [1]);
        share.done(at(&[0, 2, 3]).into_iter());
        assert_eq!((share.abandon("one"), once(&mut share, "other", &[])), (1, vec![]));
        assert!(
            share.topics.is_empty() && share.given.is_empty() && share.bound.is_empty() && share.bytes == 0
        );
    }

    /// A member's question that waits is answered when it is done with some.
    #[test]
    fn only_so_many_are_bound() {
        let (mut share, most) = (Share::default(), BOUND_MAX as u64);
        (0..=most).for_each(|offset| share.push(placed("a", offset)));
        let has = at(&once(&mut share, "one", &[]));
        assert_eq!(has.len(), BOUND_MAX);
        let mut waits = share.ask(&Question { client: "one", room: 9, is_once: true, has });
        share.distribute();
        assert_eq!(offsets(&mut waits), [0; 0]);
        share.done(at(&[0]).into_iter());
        share.distribute();
        assert_eq!(offsets(&mut waits), [most]);
    }

    /// A message that a member sits on is named in place of all that are done behind it, and the next giver has it once.
    #[test]
    fn a_straggler_is_named() {
        let (mut share, end) = (Share::default(), DONE_MAX as u64 + 2);
        share.push(placed("a", 0));
        share.done((1..end).map(|offset| (P, Offset(offset))));
        assert_eq!(share.progress(P, Offset(end)), progress(end, &[], &[0]));
        assert_eq!(share.progress(P, Offset(end)), progress(end, &[], &[0]));
        let mut next = Share::default();
        next.resume(P, Offset(end), &[]);
        next.restore(placed("a", 0), None);
        next.restore(placed("b", end), Some("one"));
        (end..end + 2).for_each(|offset| next.push(placed("b", offset)));
        assert_eq!(
            (once(&mut next, "other", &[]), once(&mut next, "one", &[])),
            (vec![0, end + 1], vec![end])
        );
    }
}

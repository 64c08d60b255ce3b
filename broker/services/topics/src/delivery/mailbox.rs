//! The queue of messages for one subscriber.
//!
//! The queue is limited. When a message doesn't fit, the subscriber is *behind* in that message's partition. It then reads
//! the log itself, as fast as its socket allows, until it has caught up with the tail. So a slow subscriber doesn't slow down
//! others, and loses no message that the log still has.
//!
//! Unstored messages that other nodes have already sent get extra room. They are *deferred* while the subscriber is behind.
//!
//! A message arrives as a slice of the buffer that it was read in, and keeps all of that buffer alive. A subscriber that keeps up
//! takes it soon, without a copy. Waiting messages are replaced by compact copies once their buffers add up to [`HELD_MAX`], or
//! once they have waited from one [`Mailbox::sweep`] to the next.
//!
//! The copies count against [`Purpose::ReadAhead`]. If that account is full, the queue is dropped instead. The subscriber is then
//! behind from its first dropped message on, and loses only unstored messages.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};

use fleetline_hub::memory_pool::{MemoryPool, Purpose, Reservation};
use fleetline_topics::Message;
use fleetline_types::{Offset, PartitionId, mutant, situation};
use futures::task::AtomicWaker;
use parking_lot::Mutex;

/// The size limit of the queue. A single message may exceed it.
const BYTES_MAX: usize = 256 << 10;
/// The same while the process is close to its memory limit.
const PRESSURE_BYTES_MAX: usize = 16 << 10;
/// The size limit of the queue and the deferred messages together, for unstored messages that can't go to the log any more.
const FORWARDED_BYTES_MAX: usize = 4 << 20;
/// The size limit of the buffers that queued messages keep alive. A single buffer may exceed it.
const HELD_MAX: usize = 2 << 20;
/// The capacity that an empty queue keeps.
const IDLE_CAPACITY_MAX: usize = 64;

/// The numbers of the subscriptions that match a message.
#[derive(Clone, Debug)]
pub enum Matched {
    /// One subscription, which is the usual case.
    One(u32),
    /// Several subscriptions whose filters overlap.
    Several(Arc<[u32]>),
}

impl Matched {
    /// Their numbers.
    pub fn numbers(&self) -> &[u32] {
        match self {
            Matched::One(number) => std::slice::from_ref(number),
            Matched::Several(numbers) => numbers,
        }
    }
}

/// A message for a subscriber.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// The message's partition.
    pub partition: PartitionId,
    /// The message.
    pub message: Arc<Message>,
    /// Which of the subscriber's subscriptions it matches.
    pub subscriptions: Matched,
}

/// The buffers that some messages are slices of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Source {
    id: u64,
    bytes: usize,
}

impl Source {
    /// The source of a message that has its own buffer.
    pub(crate) const OWN: Source = Source { id: 0, bytes: 0 };

    pub(crate) fn new(bytes: usize) -> Source {
        static COUNT: AtomicU64 = AtomicU64::new(1);
        Source { id: COUNT.fetch_add(1, Ordering::Relaxed), bytes }
    }
}

/// The result of sweeping a mailbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Swept {
    /// The mailbox needs no further sweep until it is filled again.
    Empty,
    /// A message has waited since the previous sweep, and none had before.
    Stalls,
    /// Messages are waiting, but the mailbox hasn't just stalled.
    Waiting,
}

/// How a subscriber gets the messages of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadMode {
    /// From the tail, starting at this offset.
    Live(Offset),
    /// By reading the log itself, starting at this offset.
    Behind(Offset),
}

#[derive(Debug, Default)]
struct Waiting {
    queue: VecDeque<Delivery>,
    bytes: usize,
    modes: BTreeMap<PartitionId, ReadMode>,
    deferred: Option<Box<Deferred>>,
    /// The partition whose log the subscriber has read last.
    last_read: Option<PartitionId>,
    /// The number of unstored QoS 0 messages that didn't fit.
    dropped: u64,
    /// The source of the last message, and the bytes of all sources since the queue was empty or compact.
    source: Source,
    held: usize,
    /// The number of messages at the front that are compact copies.
    compact: usize,
    /// The memory of those messages.
    memory: Option<Box<Reservation>>,
    /// The number of messages at the front that were already queued at the last sweep.
    swept: usize,
    /// At the last sweep, a message had waited since the previous sweep.
    is_stalled: bool,
}

/// Unstored messages of partitions in which the subscriber is behind. Each follows the log's messages before its offset.
#[derive(Debug, Default)]
struct Deferred {
    messages: Vec<(Offset, Delivery)>,
    bytes: usize,
}

/// The effect of pushing a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pushed {
    /// The subscriber must be woken.
    pub(crate) wakes: bool,
    /// The subscriber has fallen behind, or has lost a message.
    pub(crate) overflows: bool,
}

impl Pushed {
    const NO_EFFECT: Pushed = Pushed { wakes: false, overflows: false };
}

/// The messages that a client hasn't taken.
pub(crate) struct Backlog {
    pub(crate) client: Arc<str>,
    /// Messages in its mailbox.
    pub(crate) waiting: u64,
    /// The partitions in which it is behind, each with its next offset.
    pub(crate) behind: Vec<(PartitionId, Offset)>,
    pub(crate) dropped: u64,
    /// Its messages have waited for more than a sweep's period.
    pub(crate) is_stalled: bool,
}

impl Waiting {
    fn is_full(&self, pool: &MemoryPool) -> bool {
        self.bytes > BYTES_MAX || self.bytes > PRESSURE_BYTES_MAX && pool.is_under_pressure()
    }

    /// Queues a message, and counts the buffers that it keeps alive. `false`: the queue was dropped.
    fn add(&mut self, delivery: Delivery, source: Source, pool: &MemoryPool) -> bool {
        if self.queue.is_empty() {
            (self.source, self.held) = (Source::OWN, 0);
        }
        let mut is_kept = true;
        if source != Source::OWN && source != self.source {
            if self.held + source.bytes > HELD_MAX && !self.queue.is_empty() {
                is_kept = self.release_buffers(pool);
            }
            (self.source, self.held) = (source, self.held + source.bytes);
        }
        self.bytes += delivery.message.size();
        self.queue.push_back(delivery);
        if !is_kept {
            self.drop_queue();
        }
        is_kept
    }

    /// Replaces the messages by counted copies. `false`: the pool has no room, and the caller must drop the queue.
    fn release_buffers(&mut self, pool: &MemoryPool) -> bool {
        let memory = self.memory.get_or_insert_with(|| Box::new(pool.account(Purpose::ReadAhead).charge(0)));
        if !memory.account().has_room() {
            return false;
        }
        memory.grow(self.queue.iter().skip(self.compact).map(|delivery| delivery.message.memory()).sum());
        if self.held > 0 {
            for delivery in self.queue.iter_mut().skip(self.compact) {
                delivery.message = Arc::new(delivery.message.compact());
            }
        }
        (self.source, self.held, self.compact) = (Source::OWN, 0, self.queue.len());
        true
    }

    /// Leaves the queued messages to the log. An unstored message is lost, because it would overtake earlier messages.
    fn drop_queue(&mut self) {
        metrics::counter!("fleetline_topics_behind_total").increment(1);
        for Delivery { partition, message, .. } in std::mem::take(&mut self.queue) {
            if !message.is_stored() {
                self.count_dropped();
                continue;
            }
            let mode = self.modes.entry(partition).or_insert(ReadMode::Behind(message.offset));
            if !matches!(*mode, ReadMode::Behind(at) if at <= message.offset) {
                *mode = ReadMode::Behind(message.offset);
            }
        }
        (self.bytes, self.compact, self.swept, self.memory) = (0, 0, 0, None);
    }

    /// Sets how the subscriber continues in a partition, and queues the deferred messages that it has reached.
    fn continue_at(&mut self, partition: PartitionId, mode: ReadMode) {
        self.modes.insert(partition, mode);
        let Some(mut deferred) = self.deferred.take() else { return };
        let is_reached = |(after, delivery): &mut (Offset, Delivery)| {
            delivery.partition == partition && !matches!(mode, ReadMode::Behind(at) if at < *after)
        };
        for (_, delivery) in deferred.messages.extract_if(.., is_reached) {
            deferred.bytes -= delivery.message.size();
            self.bytes += delivery.message.size();
            self.queue.push_back(delivery);
        }
        self.deferred = Some(deferred).filter(|deferred| !deferred.messages.is_empty());
    }

    /// The first message has left the queue.
    fn taken(&mut self, delivery: &Delivery) {
        self.bytes -= delivery.message.size();
        if let Some(memory) = self.memory.as_mut().filter(|_| self.compact > 0) {
            memory.shrink(delivery.message.memory());
        }
        (self.compact, self.swept) = (self.compact.saturating_sub(1), self.swept.saturating_sub(1));
    }

    /// Counts the loss of a message that isn't in the log.
    fn count_dropped(&mut self) -> Pushed {
        metrics::counter!("fleetline_topics_dropped_total").increment(1);
        self.dropped += 1;
        Pushed { wakes: false, overflows: self.dropped.is_power_of_two() }
    }

    /// Partitions take turns. A subscriber that never catches up in one partition must still get the messages of the others.
    fn behind(&self) -> Option<(PartitionId, Offset)> {
        let has_none_queued =
            |partition: &PartitionId| self.queue.iter().all(|delivery| delivery.partition != *partition);
        let behind = self.modes.iter().filter_map(|(partition, mode)| match mode {
            ReadMode::Behind(at) if has_none_queued(partition) => Some((*partition, *at)),
            _ => None,
        });
        behind.min_by_key(|(partition, _)| Some(*partition) <= self.last_read)
    }
}

/// The mailbox of a connection.
#[derive(Debug)]
pub struct Mailbox {
    /// Identifies the mailbox. Later mailboxes have larger numbers.
    pub(crate) number: u64,
    /// The client ID, if the mailbox belongs to a client.
    client: Option<Arc<str>>,
    /// The subscriber identifies messages by their offsets, so all its messages must be stored.
    needs_offsets: bool,
    /// The mailbox is on the list for the next sweep.
    is_watched: AtomicBool,
    waiting: Mutex<Waiting>,
    waker: AtomicWaker,
}

impl Default for Mailbox {
    fn default() -> Mailbox {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let waiting = Mutex::default();
        let waker = AtomicWaker::default();
        Mailbox {
            number,
            client: None,
            needs_offsets: false,
            is_watched: AtomicBool::new(false),
            waiting,
            waker,
        }
    }
}

impl Mailbox {
    /// The mailbox of a client's connection.
    pub fn of(client: Arc<str>) -> Mailbox {
        Mailbox { client: Some(client), ..Mailbox::default() }
    }

    /// The client's backlog; `None` if the mailbox isn't a client's.
    pub(crate) fn backlog(&self) -> Option<Backlog> {
        let client = self.client.clone()?;
        let waiting = self.waiting.lock();
        let behind = waiting.modes.iter().filter_map(|(partition, mode)| match mode {
            ReadMode::Behind(at) => Some((*partition, *at)),
            ReadMode::Live(_) => None,
        });
        let behind = behind.collect();
        let dropped = waiting.dropped;
        let is_stalled = waiting.is_stalled;
        Some(Backlog { client, waiting: waiting.queue.len() as u64, behind, dropped, is_stalled })
    }

    /// Whether the caller has to put the mailbox on the list for the next sweep. Called when a message arrives in an
    /// empty queue.
    pub(crate) fn needs_watching(&self) -> bool {
        !self.is_watched.load(Ordering::Relaxed) && !self.is_watched.swap(true, Ordering::Relaxed)
    }

    /// Called once a second while the mailbox isn't empty. Releases the buffers of a subscriber that is stuck.
    pub(crate) fn sweep(&self, pool: &MemoryPool) -> Swept {
        let mut waiting = self.waiting.lock();
        let was_stalled = waiting.is_stalled;
        (waiting.is_stalled, waiting.swept) = (waiting.swept > 0, waiting.queue.len());
        if waiting.queue.is_empty() {
            // Under the lock, so the next message sees it.
            self.is_watched.store(false, Ordering::Relaxed);
            return Swept::Empty;
        }
        if waiting.is_stalled && !waiting.release_buffers(pool) {
            waiting.drop_queue();
        }
        if waiting.is_stalled && !was_stalled { Swept::Stalls } else { Swept::Waiting }
    }

    /// Keeps an unstored message that the mailbox doesn't accept now. It follows the stored messages before the offset `after`.
    pub(crate) fn defer(&self, delivery: Delivery, after: Offset, pool: &MemoryPool) -> Pushed {
        let mut waiting = self.waiting.lock();
        let bytes = waiting.bytes + waiting.deferred.as_ref().map_or(0, |deferred| deferred.bytes);
        if self.needs_offsets || bytes > FORWARDED_BYTES_MAX || pool.is_under_pressure() {
            return waiting.count_dropped();
        }
        if !matches!(waiting.modes.get(&delivery.partition), Some(ReadMode::Behind(_))) {
            let wakes = waiting.queue.is_empty();
            return Pushed { wakes, overflows: !waiting.add(delivery, Source::OWN, pool) };
        }
        let deferred = waiting.deferred.get_or_insert_default();
        deferred.bytes += delivery.message.size();
        deferred.messages.push((after, delivery));
        Pushed::NO_EFFECT
    }

    /// The offset at which a subscriber that is behind must call [`Mailbox::read_from`], to get a deferred message in order.
    pub fn first_deferred(&self, partition: PartitionId) -> Option<Offset> {
        let waiting = self.waiting.lock();
        let mut messages = waiting.deferred.as_ref()?.messages.iter();
        messages.find(|(_, delivery)| delivery.partition == partition).map(|(after, _)| *after)
    }

    /// A mailbox that takes only stored messages.
    pub(crate) fn stored_only() -> Mailbox {
        Mailbox { needs_offsets: true, ..Mailbox::default() }
    }

    pub(crate) fn needs_offsets(&self) -> bool {
        self.needs_offsets
    }

    /// Whether the mailbox accepts an unstored message of this partition. It doesn't while the subscriber is behind,
    /// because the message would overtake earlier messages.
    pub(crate) fn accepts_unstored(&self, partition: PartitionId, pool: &MemoryPool) -> bool {
        let waiting = self.waiting.lock();
        let is_behind = matches!(waiting.modes.get(&partition), Some(ReadMode::Behind(_)));
        !self.needs_offsets && !is_behind && !waiting.is_full(pool)
    }

    /// Adds a message, unless the subscriber is behind.
    pub(crate) fn push(&self, delivery: Delivery, source: Source, pool: &MemoryPool) -> Pushed {
        let mut waiting = self.waiting.lock();
        let offset = delivery.message.offset;
        match waiting.modes.get(&delivery.partition) {
            Some(ReadMode::Live(from)) if offset < *from => return Pushed::NO_EFFECT,
            Some(ReadMode::Behind(_)) => return Pushed::NO_EFFECT,
            Some(ReadMode::Live(_)) | None => {}
        }
        let was_empty = waiting.queue.is_empty();
        let is_full = waiting.is_full(pool);
        if is_full && !delivery.message.is_stored() {
            return waiting.count_dropped();
        }
        if is_full {
            metrics::counter!("fleetline_topics_behind_total").increment(1);
            situation("a subscriber of topics is behind");
            let missed = u64::from(mutant("a full mailbox goes on one message too late"));
            waiting.modes.insert(delivery.partition, ReadMode::Behind(Offset(offset.0 + missed)));
            return Pushed { wakes: was_empty, overflows: true };
        }
        Pushed { wakes: was_empty, overflows: !waiting.add(delivery, source, pool) }
    }

    pub(crate) fn wake(&self) {
        self.waker.wake();
    }

    /// Takes the next message.
    pub fn take(&self) -> Option<Delivery> {
        let mut waiting = self.waiting.lock();
        let next = waiting.queue.pop_front()?;
        waiting.taken(&next);
        Some(next)
    }

    /// Offers the messages in order, until `takes` declines one, which stays in the queue. Returns whether the queue is
    /// empty. The mailbox is locked meanwhile.
    pub fn offer(&self, mut takes: impl FnMut(&Delivery) -> bool) -> bool {
        let mut waiting = self.waiting.lock();
        while let Some(taken) = waiting.queue.pop_front_if(|next| takes(next)) {
            waiting.taken(&taken);
        }
        if waiting.queue.is_empty() && waiting.queue.capacity() > IDLE_CAPACITY_MAX {
            waiting.queue = VecDeque::new();
        }
        waiting.queue.is_empty()
    }

    /// The offset of a partition's first message that waits in the queue or in the log, if there is any.
    pub(crate) fn first(&self, partition: PartitionId) -> Option<Offset> {
        let waiting = self.waiting.lock();
        let is_stored_here =
            |delivery: &&Delivery| delivery.partition == partition && delivery.message.is_stored();
        let queued = waiting.queue.iter().filter(is_stored_here);
        let behind = match waiting.modes.get(&partition) {
            Some(ReadMode::Behind(at)) => Some(*at),
            _ => None,
        };
        queued.map(|queued| queued.message.offset).chain(behind).min()
    }

    /// Makes the subscriber read a partition itself, from this offset on. A resumed session calls this before it subscribes.
    /// Otherwise it would get the newest messages first, and then again.
    pub fn read_from(&self, partition: PartitionId, at: Offset) {
        let mut waiting = self.waiting.lock();
        waiting.continue_at(partition, ReadMode::Behind(at));
        waiting.last_read = Some(partition);
        drop(waiting);
        self.wake();
    }

    /// Makes a subscriber that has passed the offsets `back` of a partition read them again. Its queued messages of that
    /// partition are left to the log, and the unstored ones are deferred, so that they keep their order.
    pub fn rewind(&self, partition: PartitionId, back: Range<Offset>) {
        let mut waiting = self.waiting.lock();
        let mut unstored = Vec::new();
        let mut after = back.end;
        for delivery in std::mem::take(&mut waiting.queue) {
            waiting.taken(&delivery);
            if delivery.partition != partition {
                waiting.bytes += delivery.message.size();
                waiting.queue.push_back(delivery);
            } else if delivery.message.is_stored() {
                after = Offset(delivery.message.offset.0 + 1);
            } else {
                unstored
                    .push((after, Delivery { message: Arc::new(delivery.message.compact()), ..delivery }));
            }
        }
        if !unstored.is_empty() {
            let deferred = waiting.deferred.get_or_insert_default();
            deferred.bytes += unstored.iter().map(|(_, delivery)| delivery.message.size()).sum::<usize>();
            unstored.append(&mut deferred.messages);
            deferred.messages = unstored;
        }
        waiting.modes.insert(partition, ReadMode::Behind(back.start));
    }

    /// The offset up to which a live subscriber has read a partition itself, if it was ever behind.
    pub fn live_start(&self, partition: PartitionId) -> Option<Offset> {
        match self.waiting.lock().modes.get(&partition)? {
            ReadMode::Live(from) => Some(*from),
            ReadMode::Behind(_) => None,
        }
    }

    /// Makes a live subscriber read a partition itself, because the tail has skipped the offsets from `at` on.
    pub(crate) fn fall_behind(&self, partition: PartitionId, at: Offset) {
        let mut waiting = self.waiting.lock();
        let mode = waiting.modes.entry(partition).or_insert(ReadMode::Live(at));
        if let ReadMode::Live(from) = *mode {
            *mode = ReadMode::Behind(from.max(at));
        }
    }

    /// Makes the subscriber get a partition's messages from the tail, from this offset on.
    pub(crate) fn live_from(&self, partition: PartitionId, at: Offset) {
        self.waiting.lock().continue_at(partition, ReadMode::Live(at));
    }

    /// A partition in which the subscriber is behind and has no queued messages, and the offset to read next.
    pub fn behind(&self) -> Option<(PartitionId, Offset)> {
        self.waiting.lock().behind()
    }

    /// Ready when there is a message to take, or a partition to read.
    pub fn poll_filled(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.waker.register(cx.waker());
        let waiting = self.waiting.lock();
        if waiting.queue.is_empty() && waiting.behind().is_none() { Poll::Pending } else { Poll::Ready(()) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use fleetline_batch::BatchReader;
    use fleetline_topics::message::Outgoing;
    use fleetline_types::TimestampMs;

    use super::*;

    static POOL: LazyLock<MemoryPool> = LazyLock::new(MemoryPool::default);

    fn delivery(offset: u64, bytes: usize) -> Delivery {
        let payload = vec![0; bytes];
        let batch =
            Outgoing { topic: "a", payload: &payload, ..Outgoing::default() }.batch(TimestampMs(1)).unwrap();
        let record = BatchReader::new(batch).unwrap().next().unwrap().unwrap();
        Delivery {
            partition: PartitionId::of_topics(0),
            message: Arc::new(Message::new(Offset(offset), TimestampMs(1), record)),
            subscriptions: Matched::One(0),
        }
    }

    /// Pushes a small message that is a slice of a batch, which counts as one MiB. Returns the batch.
    fn push_slice(mailbox: &Mailbox, offset: u64) -> bytes::Bytes {
        let batch =
            Outgoing { topic: "a", payload: b"1", ..Outgoing::default() }.batch(TimestampMs(1)).unwrap();
        let record = BatchReader::new(batch.clone()).unwrap().next().unwrap().unwrap();
        let message = Arc::new(Message::new(Offset(offset), TimestampMs(1), record));
        mailbox.push(Delivery { message, ..delivery(0, 0) }, Source::new(1 << 20), &POOL);
        batch
    }

    #[test]
    fn rewinding_leaves_stored_messages_to_the_log_and_keeps_the_others_in_order() {
        let mailbox = Mailbox::default();
        let (partition, other) = (PartitionId::of_topics(0), PartitionId::of_topics(1));
        let elsewhere = Delivery { partition: other, ..delivery(3, 1) };
        for queued in [delivery(10, 1), delivery(Message::NOWHERE.0, 1), elsewhere, delivery(11, 1)] {
            mailbox.push(queued, Source::OWN, &POOL);
        }
        mailbox.rewind(partition, Offset(4)..Offset(10));
        let taken =
            || std::iter::from_fn(|| mailbox.take()).map(|next| next.message.offset).collect::<Vec<_>>();
        assert_eq!((taken(), mailbox.behind()), (vec![Offset(3)], Some((partition, Offset(4)))));
        assert_eq!(mailbox.first_deferred(partition), Some(Offset(11)));
        mailbox.read_from(partition, Offset(11));
        assert_eq!((taken(), mailbox.waiting.lock().bytes), (vec![Message::NOWHERE], 0));
    }

    #[test]
    fn a_stuck_subscriber_keeps_few_buffers_and_then_none() {
        let mailbox = Mailbox::of("ear".into());
        let batches: Vec<_> = (0..100).map(|offset| push_slice(&mailbox, offset)).collect();
        let alive = || batches.iter().filter(|batch| !batch.is_unique()).count();
        assert_eq!(alive(), HELD_MAX >> 20);
        assert_eq!(
            [mailbox.sweep(&POOL), mailbox.sweep(&POOL), mailbox.sweep(&POOL)],
            [Swept::Waiting, Swept::Stalls, Swept::Waiting]
        );
        assert_eq!((alive(), mailbox.backlog().unwrap().is_stalled), (0, true));
        let taken = std::iter::from_fn(|| mailbox.take()).map(|next| next.message.offset.0);
        assert!(taken.eq(0..100));
        assert_eq!((mailbox.sweep(&POOL), mailbox.backlog().unwrap().is_stalled), (Swept::Empty, false));
    }

    #[test]
    fn stalled_mailboxes_keep_copies_only_while_the_pool_has_room() {
        let pool = MemoryPool::default();
        pool.set_limit(Purpose::ReadAhead, 10_000);
        let (account, p) = (pool.account(Purpose::ReadAhead), PartitionId::of_topics(0));
        let [first, second] = ["first", "second"].map(|client| Mailbox::of(client.into()));
        let outgoing = Outgoing { topic: "a", ..Outgoing::default() };
        let unstored = Arc::new(Message::passing(&outgoing, TimestampMs(1)).unwrap());
        for mailbox in [&first, &second] {
            mailbox.push(delivery(5, 8_000), Source::new(8_000), &pool);
            mailbox.push(Delivery { message: unstored.clone(), ..delivery(0, 0) }, Source::OWN, &pool);
            mailbox.push(delivery(7, 8_000), Source::new(8_000), &pool);
            assert_eq!([mailbox.sweep(&pool), mailbox.sweep(&pool)], [Swept::Waiting, Swept::Stalls]);
        }
        assert!((16_000..20_000).contains(&account.used()));
        assert_eq!(second.push(delivery(8, 10), Source::OWN, &pool), Pushed::NO_EFFECT);
        let Backlog { waiting, behind, dropped, .. } = second.backlog().unwrap();
        assert_eq!((waiting, behind, dropped), (0, vec![(p, Offset(5))], 1));
        assert_eq!((std::iter::from_fn(|| first.take()).count(), account.used()), (3, 0));
    }

    #[test]
    fn a_queue_with_too_many_buffers_is_dropped_without_room() {
        let pool = MemoryPool::default();
        pool.set_limit(Purpose::ReadAhead, 0);
        let mailbox = Mailbox::default();
        let push = |offset| mailbox.push(delivery(offset, 10), Source::new(1 << 20), &pool).overflows;
        assert_eq!([5, 6, 7].map(push), [false, false, true]);
        assert_eq!(mailbox.behind(), Some((PartitionId::of_topics(0), Offset(5))));
    }

    #[test]
    fn a_queue_is_short_under_pressure() {
        let pool = MemoryPool::default();
        pool.set_pressure(true);
        let mailbox = Mailbox::default();
        let push = |offset| mailbox.push(delivery(offset, 10_000), Source::OWN, &pool).overflows;
        assert_eq!([5, 6, 7].map(push), [false, false, true]);
    }

    #[test]
    fn a_subscriber_that_keeps_up_gets_no_copies() {
        let mailbox = Mailbox::default();
        for offset in 0..10 {
            let batch = push_slice(&mailbox, offset);
            assert_eq!(mailbox.sweep(&POOL), Swept::Waiting);
            assert!(batch.as_ptr_range().contains(&mailbox.take().unwrap().message.payload().as_ptr()));
        }
    }

    /// An unstored message that doesn't fit is dropped, and doesn't put the subscriber behind.
    #[test]
    fn a_full_mailbox_drops_an_unstored_message() {
        let mailbox = Mailbox::default();
        let outgoing = Outgoing { topic: "a", ..Outgoing::default() };
        mailbox.push(delivery(5, BYTES_MAX), Source::OWN, &POOL);
        let message = Arc::new(Message::passing(&outgoing, TimestampMs(1)).unwrap());
        assert_eq!(
            mailbox.push(Delivery { message, ..delivery(0, 0) }, Source::OWN, &POOL),
            Pushed { wakes: false, overflows: true }
        );
        assert_eq!(
            (mailbox.take().is_some(), mailbox.take().is_some(), mailbox.behind()),
            (true, false, None)
        );
    }

    #[test]
    fn partitions_that_are_behind_take_turns() {
        let mailbox = Mailbox::default();
        (0..3).for_each(|number| mailbox.read_from(PartitionId::of_topics(number), Offset(0)));
        let read_a_page = || {
            let (partition, at) = mailbox.behind()?;
            mailbox.read_from(partition, Offset(at.0 + 100));
            partition.number_of_topics()
        };
        assert_eq!(std::iter::from_fn(read_a_page).take(6).collect::<Vec<_>>(), [0, 1, 2, 0, 1, 2]);
    }

    /// After an overflow, the subscriber continues in the log at exactly that message, and returns to the tail without a gap.
    #[test]
    fn a_slow_subscriber_continues_from_the_log() {
        let mailbox = Mailbox::default();
        let p = PartitionId::of_topics(0);
        assert!(mailbox.push(delivery(5, 10), Source::OWN, &POOL).wakes);
        assert_eq!(mailbox.push(delivery(6, BYTES_MAX), Source::OWN, &POOL), Pushed::NO_EFFECT);
        assert_eq!(
            mailbox.push(delivery(7, 10), Source::OWN, &POOL),
            Pushed { wakes: false, overflows: true }
        );
        assert_eq!(mailbox.push(delivery(8, 10), Source::OWN, &POOL), Pushed::NO_EFFECT);
        assert_eq!((mailbox.first(p), mailbox.behind()), (Some(Offset(5)), None));
        let taken: Vec<u64> =
            std::iter::from_fn(|| mailbox.take()).map(|next| next.message.offset.0).collect();
        assert_eq!(taken, [5, 6]);
        assert_eq!((mailbox.first(p), mailbox.behind()), (Some(Offset(7)), Some((p, Offset(7)))));
        mailbox.live_from(p, Offset(9));
        mailbox.push(delivery(8, 10), Source::OWN, &POOL);
        assert!(mailbox.take().is_none());
        assert!(mailbox.push(delivery(9, 10), Source::OWN, &POOL).wakes);
        mailbox.read_from(p, Offset(3));
        assert_eq!(mailbox.first(p), Some(Offset(3)), "the read offset precedes the queued message");
    }
}

//! Stores a client's messages in the log, and acknowledges them in order.
//!
//! A client's topics are in several partitions, and each partition numbers its messages separately. So each has its own
//! branch of the connection's link. Acknowledgements are sent from the front of one queue, as long as the first message is
//! stored ([MQTT-4.6.0-2], [MQTT-4.6.0-3]).
//!
//! Messages reach a partition's log on two [`Path`]s, each of which keeps its own order. Invariant: a client has messages
//! on only one path to a partition at a time, so its messages are stored in the order in which it sent them.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};

use fleetline_batch::{BatchBuilder, Compression, Producer};
use fleetline_devices::level_limits::BULK_MAX;
use fleetline_hub::devices::connections::Link;
use fleetline_hub::devices::ingest::{Ingest, Pushed};
use fleetline_mqtt::{PacketId, Publish, QoS, Version, encode, reason};
use fleetline_topics_service::sessions::{Session, Sessions};
use fleetline_topics_service::wire::IncomingMessage;
use fleetline_topics_service::{EarlierMessages, FastPath, PendingWakeups, Topics, TopicsError};
use fleetline_types::{Offset, PartitionId, TimestampMs, mutant};

use super::limits::ALIASES_MAX;
use super::pending_calls::PendingCalls;
use crate::close::Close;

/// The most pending acknowledgements. Beyond them, the socket isn't read.
const PENDING_ACKS_MAX: usize = 4096;
/// The capacity for pending acknowledgements that an idle connection keeps.
const IDLE_CAPACITY_MAX: usize = 64;
/// The size limit of the QoS 2 messages that wait for earlier log entries.
const QOS2_BYTES_MAX: usize = 1 << 20;
/// The most deduplication names in one log entry.
const NAMES_MAX: usize = 200;

/// How a message gets into the log.
#[derive(Clone, Copy)]
pub(super) enum Path {
    /// QoS 0 and 1: in the batches that all clients of the node share.
    Ingest,
    /// QoS 2: in an entry that also stores its packet ID.
    Qos2,
}

/// An acknowledgement that waits for its turn.
enum PendingAck {
    /// Ready when the partition has stored this many of the client's messages.
    Stored { id: PacketId, partition: PartitionId, number: u64 },
    /// Ready when the QoS 2 message is stored.
    Qos2 { id: PacketId, ready: bool },
    /// Ready at once.
    Refused { id: PacketId, qos: QoS, reason: u8 },
}

/// Messages of QoS 2 that share an entry.
struct Qos2Batch {
    builder: BatchBuilder,
    names: Vec<(PacketId, String)>,
    bytes: usize,
}

impl Default for Qos2Batch {
    fn default() -> Qos2Batch {
        Qos2Batch { builder: fleetline_topics::message::builder(), names: Vec::new(), bytes: 0 }
    }
}

/// The QoS 2 messages and releases for one partition. One log entry is in flight at a time, which keeps them in order.
#[derive(Default)]
struct Qos2Queue {
    published: VecDeque<Qos2Batch>,
    released: Vec<(PacketId, String)>,
    is_busy: bool,
    /// The messages that are queued here or in flight.
    unstored: usize,
}

/// The outcome of a log entry with these messages and releases.
struct EntryOutcome {
    partition: PartitionId,
    published: Vec<PacketId>,
    released: Vec<PacketId>,
    outcome: Result<(), TopicsError>,
}

/// Whether one of these messages reuses a packet ID that is still being released. Some clients reuse an ID before they get
/// its PUBCOMP.
fn reuses_packet_id(names: &[(PacketId, String)], released: &[(PacketId, String)]) -> bool {
    if names.is_empty() || released.is_empty() {
        return false;
    }
    let released: HashSet<PacketId> = released.iter().map(|(id, _)| *id).collect();
    names.iter().any(|(id, _)| released.contains(id))
}

/// The inbound half of a connection.
#[derive(Default)]
pub(super) struct Inbound {
    aliases: BTreeMap<u16, Arc<str>>,
    branches: BTreeMap<PartitionId, (Arc<Link>, u64)>,
    /// The client's stored messages in each partition.
    earlier: BTreeMap<PartitionId, EarlierMessages>,
    /// The subscribers that have got unstored messages.
    woken: PendingWakeups,
    pending_acks: VecDeque<PendingAck>,
    qos2: BTreeMap<PartitionId, Qos2Queue>,
    qos2_bytes: usize,
    /// Counts the connection's QoS 2 log entries.
    entry_count: u64,
    entries_in_flight: PendingCalls<EntryOutcome>,
    /// The partition of each QoS 2 message that hasn't been released.
    unreleased: HashMap<PacketId, PartitionId>,
    /// Unreleased messages with the DUP flag. A topic rule may have put the first attempt into another partition.
    repeated: HashSet<PacketId>,
    /// Refused messages whose packet IDs are being released.
    discarded: HashSet<PacketId>,
    /// For each packet ID, the number of partitions that haven't confirmed its release.
    releasing: HashMap<PacketId, usize>,
    released: Vec<PacketId>,
    failed: Option<Close>,
    /// The messages that haven't been added to the node's counters.
    pub(super) count: u64,
}

impl Inbound {
    pub(super) fn has_room(&self) -> bool {
        // Unreleased QoS 2 messages don't count, because their PUBRELs may follow further messages in the input.
        self.pending_acks.len() < PENDING_ACKS_MAX && self.qos2_bytes < QOS2_BYTES_MAX
    }

    /// Frees the memory that a burst has needed.
    pub(super) fn release_memory(&mut self) {
        if self.pending_acks.is_empty() && self.pending_acks.capacity() > IDLE_CAPACITY_MAX {
            self.pending_acks = VecDeque::new();
        }
    }

    /// Whether the client has at least this many unfinished messages.
    pub(super) fn has_in_flight(&self, count: usize) -> bool {
        let qos2_count = self.unreleased.len() + self.releasing.len();
        // A QoS 2 message may be in both counts. The exact count is slower, and few clients come near the limit.
        let is_stored = |ack: &&PendingAck| matches!(ack, PendingAck::Stored { .. });
        qos2_count + self.pending_acks.len() >= count
            && qos2_count + self.pending_acks.iter().filter(is_stored).count() >= count
    }

    /// The topic of a message that has only an alias.
    pub(super) fn alias_of(&mut self, publish: &Publish<'_>) -> Result<Option<Arc<str>>, Close> {
        let Some(alias) = publish.properties.topic_alias else { return Ok(None) };
        if alias == 0 || alias > ALIASES_MAX {
            // [MQTT5-3.3.2-8], [MQTT5-3.3.2-9]
            return Err(Close::error(reason::TOPIC_ALIAS_INVALID, "topic_alias"));
        }
        if !publish.topic.is_empty() {
            self.aliases.insert(alias, publish.topic.into());
            return Ok(None);
        }
        self.aliases.get(&alias).cloned().map(Some).ok_or(Close::error(reason::PROTOCOL_ERROR, "topic_alias"))
    }

    /// Queues the negative acknowledgement of a refused message.
    pub(super) fn refuse(&mut self, publish: &Publish<'_>, reason: u8) {
        let ack = |id| PendingAck::Refused { id, qos: publish.qos, reason };
        self.pending_acks.extend(publish.packet_id.map(ack));
    }

    /// Whether a message may take `path` now: no earlier message of the client is on the other path to the partition.
    pub(super) fn may_take(&self, partition: PartitionId, path: Path) -> bool {
        let is_clear = match path {
            Path::Ingest => self.qos2.get(&partition).is_none_or(|queue| queue.unstored == 0),
            Path::Qos2 => self.branches.get(&partition).is_none_or(|(branch, sent)| branch.acked() >= *sent),
        };
        is_clear || mutant("messages of different QoS don't wait for each other")
    }

    /// A partition and a path that a message couldn't take now; `None` when all messages of the client are stored.
    pub(super) fn blocked(&self) -> Option<(PartitionId, Path)> {
        let behind_ingest = self.branches.keys().map(|partition| (*partition, Path::Qos2));
        let behind_qos2 = self.qos2.keys().map(|partition| (*partition, Path::Ingest));
        behind_ingest.chain(behind_qos2).find(|(partition, path)| !self.may_take(*partition, *path))
    }

    /// Ready when a message may take `path`, or the connection has failed.
    pub(super) fn poll_may_take(
        &mut self,
        sessions: &Sessions,
        session: &Session,
        (partition, path): (PartitionId, Path),
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        self.handle_outcomes(sessions, session, cx);
        if let (Path::Qos2, Some((branch, sent @ 1..))) = (path, self.branches.get(&partition)) {
            let _wakes_when_stored = branch.poll_changed(cx, sent - 1);
        }
        if self.failed.is_some() || self.may_take(partition, path) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Whether a QoS 0 message could bypass the log if the position of the client's stored messages were known.
    pub(super) fn needs_end_offset(
        &self,
        qos0: &FastPath,
        partition: PartitionId,
        topic: &str,
        now: TimestampMs,
    ) -> bool {
        self.earlier.get(&partition).is_some_and(|earlier| qos0.needs_place(partition, *earlier, topic, now))
            && !self.has_unfinished(partition)
    }

    /// Notes that the client's stored messages in a partition are before `end_offset`. Without an offset, its next messages are
    /// stored too.
    pub(super) fn set_end_offset(
        &mut self,
        partition: PartitionId,
        end_offset: Option<Offset>,
        now: TimestampMs,
    ) {
        self.earlier
            .insert(partition, end_offset.map_or(EarlierMessages::Since(now), EarlierMessages::Place));
    }

    /// Whether the client has unfinished messages in a partition.
    fn has_unfinished(&self, partition: PartitionId) -> bool {
        !self.may_take(partition, Path::Qos2)
            || !self.may_take(partition, Path::Ingest)
            || self.unreleased.values().any(|of| *of == partition)
    }

    /// Delivers a QoS 0 message at once. Returns `false` if it has to be stored.
    pub(super) fn pass(
        &mut self,
        qos0: &FastPath,
        link: &Link,
        partition: PartitionId,
        stored: &IncomingMessage<'_>,
        now: TimestampMs,
    ) -> bool {
        // The message must not overtake the client's earlier messages.
        let may_pass = !self.has_unfinished(partition)
            || mutant("a message that isn't stored doesn't wait for stored ones");
        // The ingest path deals with a connection that is fenced or throttled.
        if !may_pass || link.is_over() || link.pause().is_some() {
            return false;
        }
        let mut earlier = self.earlier.get(&partition).copied();
        let outgoing = stored.outgoing();
        let passes = qos0.pass(partition, &mut earlier, &outgoing, now, &mut self.woken);
        if passes {
            link.passed(outgoing.payload.len());
        }
        self.earlier.extend(earlier.map(|earlier| (partition, earlier)));
        passes
    }

    /// Whether the next stored message could overtake unstored messages that are in flight to other nodes.
    pub(super) fn is_away(&mut self) -> bool {
        self.woken.is_away()
    }

    /// Wakes the subscribers that have got unstored messages.
    pub(super) fn wake(&mut self, topics: &Topics) {
        self.woken.wake(topics);
    }

    /// Appends a QoS 0 or QoS 1 message to the log. Returns `false` if the partition has no room now.
    pub(super) fn publish(
        &mut self,
        ingest: &Ingest,
        link: &Arc<Link>,
        id: Option<PacketId>,
        partition: PartitionId,
        stored: &IncomingMessage<'_>,
        now: TimestampMs,
    ) -> Result<bool, Close> {
        self.earlier.insert(partition, EarlierMessages::Since(now));
        let (branch, sent) = self.branches.entry(partition).or_insert_with(|| (link.branch(), 0));
        match ingest.push(partition, branch, *sent + 1, &stored.outgoing().record(now)) {
            Pushed::Taken => {
                *sent += 1;
                let number = *sent;
                self.pending_acks.extend(id.map(|id| PendingAck::Stored { id, partition, number }));
                Ok(true)
            }
            Pushed::Full => Ok(false),
            Pushed::Over => Err(Close::error(reason::SESSION_TAKEN_OVER, "session_over")),
            Pushed::Refused(_) => Err(Close::error(reason::PACKET_TOO_LARGE, "message_too_large")),
        }
    }

    /// Publishes a QoS 2 message under its packet ID, so that duplicates are ignored.
    pub(super) fn publish_qos2(
        &mut self,
        sessions: &Sessions,
        session: &Session,
        publish: &Publish<'_>,
        partition: PartitionId,
        stored: &IncomingMessage<'_>,
        now: TimestampMs,
    ) -> Result<(), Close> {
        let Some(id) = publish.packet_id else { return Ok(()) };
        if self.unreleased.contains_key(&id) {
            self.pending_acks.push_back(PendingAck::Qos2 { id, ready: true });
            return Ok(());
        }
        self.earlier.insert(partition, EarlierMessages::Since(now));
        let queue = self.qos2.entry(partition).or_default();
        let record = stored.outgoing().record(now);
        let last = queue.published.back_mut().filter(|last| last.names.len() < NAMES_MAX);
        let is_appended = last.is_some_and(|last| last.builder.push(&record).is_ok());
        if !is_appended {
            let mut next = Qos2Batch::default();
            let pushed = next.builder.push(&record);
            pushed.map_err(|_| Close::error(reason::PACKET_TOO_LARGE, "message_too_large"))?;
            queue.published.push_back(next);
        }
        if let Some(last) = queue.published.back_mut() {
            last.names.push((id, Sessions::name(session, id.get())));
            last.bytes += stored.bytes();
            self.qos2_bytes += stored.bytes();
        }
        queue.unstored += 1;
        self.unreleased.insert(id, partition);
        self.repeated.extend(publish.dup.then_some(id));
        self.pending_acks.push_back(PendingAck::Qos2 { id, ready: false });
        self.start_entry(sessions, session, partition);
        Ok(())
    }

    /// Handles a PUBREL.
    pub(super) fn release(
        &mut self,
        sessions: &Sessions,
        session: &Session,
        id: PacketId,
        all: Vec<PartitionId>,
    ) {
        // After a reconnect, the message's partition is unknown.
        let known_partition = self.unreleased.remove(&id).filter(|_| !self.repeated.remove(&id));
        let partitions = known_partition.map_or(all, |partition| vec![partition]);
        self.releasing.insert(id, partitions.len());
        for partition in partitions {
            let name = Sessions::name(session, id.get());
            self.qos2.entry(partition).or_default().released.push((id, name));
            self.start_entry(sessions, session, partition);
        }
    }

    /// Releases the packet ID of a resent QoS 2 message that was refused. Its first attempt may be stored, and an MQTT
    /// 5 client sends no PUBREL after a refusal. The next message with that packet ID would be taken for a duplicate.
    pub(super) fn discard(
        &mut self,
        sessions: &Sessions,
        session: &Session,
        id: PacketId,
        all: Vec<PartitionId>,
    ) {
        if !self.releasing.contains_key(&id) {
            self.discarded.insert(id);
            self.release(sessions, session, id, all);
        }
    }

    /// Starts a partition's next log entry, unless an entry is in flight.
    fn start_entry(&mut self, sessions: &Sessions, session: &Session, partition: PartitionId) {
        let Some(queue) = self.qos2.get_mut(&partition).filter(|queue| !queue.is_busy) else { return };
        let is_free =
            queue.published.front().is_none_or(|next| !reuses_packet_id(&next.names, &queue.released));
        let mut next_batch = queue.published.pop_front_if(|_| is_free).unwrap_or_default();
        self.qos2_bytes -= next_batch.bytes;
        let batch = next_batch.builder.finish(Producer::default(), Compression::None);
        let (published, names): (Vec<PacketId>, Vec<String>) = next_batch.names.into_iter().unzip();
        // Before feature level 3, a partition ignores the names of an entry with more changes. One change is the fence.
        let release_count = queue.released.len().min(NAMES_MAX).min(BULK_MAX - 1 - names.len());
        let (released, released_names): (Vec<PacketId>, Vec<String>) =
            queue.released.drain(..release_count).unzip();
        if published.is_empty() && released.is_empty() {
            return;
        }
        queue.is_busy = true;
        self.entry_count += 1;
        let sessions = sessions.clone();
        let named = Sessions::once(session, self.entry_count, names, released_names);
        self.entries_in_flight.begin(async move {
            let outcome = sessions.publish_once(partition, named, batch.unwrap_or_default()).await;
            EntryOutcome { partition, published, released, outcome }
        });
    }

    /// Ready when an acknowledgement may be due.
    pub(super) fn poll_changed(
        &mut self,
        sessions: &Sessions,
        session: &Session,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        let mut ready =
            if self.handle_outcomes(sessions, session, cx) { Poll::Ready(()) } else { Poll::Pending };
        // Only the first pending acknowledgement can be sent next.
        if let Some(PendingAck::Stored { partition, number, .. }) = self.pending_acks.front()
            && let Some((branch, _)) = self.branches.get(partition)
            && branch.poll_changed(cx, number - 1).is_ready()
        {
            ready = Poll::Ready(());
        }
        ready
    }

    /// Handles the outcomes of QoS 2 log entries. Returns whether there were any.
    fn handle_outcomes(&mut self, sessions: &Sessions, session: &Session, cx: &mut Context<'_>) -> bool {
        let mut any = false;
        while let Some(event) = self.entries_in_flight.answered(cx) {
            self.on_entry_outcome(sessions, session, event);
            any = true;
        }
        any
    }

    /// Ready when all accepted messages are stored, or have failed.
    pub(super) fn poll_stored(
        &mut self,
        sessions: &Sessions,
        session: &Session,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        self.handle_outcomes(sessions, session, cx);
        if self.failed.is_none() && self.qos2.values().any(|queue| queue.unstored > 0) {
            return Poll::Pending;
        }
        let mut branches = self.branches.values();
        let is_stored =
            branches.all(|(branch, sent)| *sent == 0 || branch.poll_changed(cx, sent - 1).is_ready());
        if is_stored { Poll::Ready(()) } else { Poll::Pending }
    }

    fn on_entry_outcome(&mut self, sessions: &Sessions, session: &Session, event: EntryOutcome) {
        let EntryOutcome { partition, published, released, outcome } = event;
        if let Err(error) = outcome {
            tracing::debug!(%error, "QoS 2 messages can't be stored now");
            // The client resends the messages after it reconnects.
            self.failed = Some(Close::error(reason::SERVER_BUSY, "unavailable"));
            return;
        }
        for ack in &mut self.pending_acks {
            if let PendingAck::Qos2 { id, ready } = ack
                && published.contains(id)
            {
                *ready = true;
            }
        }
        for id in released {
            let remaining = self.releasing.get(&id).map_or(0, |remaining| remaining - 1);
            match remaining {
                0 => {
                    self.releasing.remove(&id);
                    if !self.discarded.remove(&id) {
                        self.released.push(id);
                    }
                }
                remaining => drop(self.releasing.insert(id, remaining)),
            }
        }
        if let Some(queue) = self.qos2.get_mut(&partition) {
            queue.is_busy = false;
            queue.unstored -= published.len();
        }
        self.start_entry(sessions, session, partition);
    }

    /// Fails if a QoS 2 log entry has failed.
    pub(super) fn failed(&mut self) -> Result<(), Close> {
        self.failed.take().map_or(Ok(()), Err)
    }

    /// Writes the acknowledgements that are ready, in order.
    pub(super) fn flush(&mut self, version: Version, output: &mut Vec<u8>) {
        while let Some(front) = self.pending_acks.front() {
            match *front {
                PendingAck::Stored { id, partition, number } => {
                    let acked = self.branches.get(&partition).map_or(0, |(branch, _)| branch.acked());
                    if acked < number {
                        break;
                    }
                    encode::puback(output, version, id, reason::SUCCESS);
                }
                PendingAck::Qos2 { id, ready: true } => encode::pubrec(output, version, id, reason::SUCCESS),
                PendingAck::Qos2 { ready: false, .. } => break,
                PendingAck::Refused { id, .. } if self.discarded.contains(&id) => break,
                PendingAck::Refused { id, qos: QoS::ExactlyOnce, reason } => {
                    encode::pubrec(output, version, id, reason)
                }
                PendingAck::Refused { id, reason, .. } => encode::puback(output, version, id, reason),
            }
            self.pending_acks.pop_front();
        }
        for id in self.released.drain(..) {
            encode::pubcomp(output, version, id, reason::SUCCESS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A message whose packet ID is being released has to wait. Otherwise it would count as a duplicate.
    #[test]
    fn reuse_of_a_packet_id_during_its_release_is_detected() {
        let named = |ids: &[u16]| -> Vec<(PacketId, String)> {
            ids.iter().filter_map(|id| Some((PacketId::new(*id)?, id.to_string()))).collect()
        };
        assert!(reuses_packet_id(&named(&[1, 2]), &named(&[9, 2])));
        assert!(!reuses_packet_id(&named(&[1, 2]), &named(&[9, 3])));
        assert!(!reuses_packet_id(&named(&[]), &named(&[1])) && !reuses_packet_id(&named(&[1]), &named(&[])));
    }
}

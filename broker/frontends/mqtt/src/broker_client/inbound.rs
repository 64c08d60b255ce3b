//! Stores a client's messages in the log, and acknowledges them in order.
//!
//! A client's topics are in several partitions, and each partition numbers its messages separately. So each has its own
//! branch of the connection's link. Acknowledgements are sent from the front of one queue, as long as the first message is
//! stored ([MQTT-4.6.0-2], [MQTT-4.6.0-3]).
//!
//! Messages reach a partition's log on two [`Path`]s, each of which keeps its own order. Invariant: a client has messages
//! on only one path to a partition at a time, so its messages are stored in the order in which it sent them.
//!
//! Two submodules serve QoS 2: `packet_ids` has the state of each packet ID, and `qos2_writer` writes the log entries.

mod packet_ids;
mod qos2_writer;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};

use fleetline_hub::devices::connections::Link;
use fleetline_hub::devices::ingest::{Ingest, Pushed};
use fleetline_mqtt::{PacketId, Publish, QoS, Version, encode, reason};
use fleetline_topics_service::sessions::{Session, Sessions};
use fleetline_topics_service::wire::IncomingMessage;
use fleetline_topics_service::{EarlierMessages, FastPath, PendingWakeups, Topics};
use fleetline_types::{Offset, PartitionId, TimestampMs, mutant};

use self::packet_ids::PacketIds;
use self::qos2_writer::{EntryOutcome, Qos2Writer};
use crate::close_reason::Close;

/// The most pending acknowledgements. Beyond them, the socket isn't read.
const PENDING_ACKS_MAX: usize = 4096;
/// The capacity for pending acknowledgements that an idle connection keeps.
const IDLE_CAPACITY_MAX: usize = 64;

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

/// The inbound half of a connection.
#[derive(Default)]
pub(super) struct Inbound {
    branches: BTreeMap<PartitionId, (Arc<Link>, u64)>,
    /// The client's stored messages in each partition.
    earlier: BTreeMap<PartitionId, EarlierMessages>,
    /// The subscribers that have got unstored messages.
    woken: PendingWakeups,
    pending_acks: VecDeque<PendingAck>,
    /// The PUBCOMPs to send, in the order in which their releases ended.
    pending_pubcomps: Vec<PacketId>,
    packet_ids: PacketIds,
    qos2: Qos2Writer,
    failed: Option<Close>,
    /// The messages that haven't been added to the node's counters.
    pub(super) count: u64,
}

impl Inbound {
    pub(super) fn has_room(&self) -> bool {
        // Unreleased QoS 2 messages don't count, because their PUBRELs may follow further messages in the input.
        self.pending_acks.len() < PENDING_ACKS_MAX && self.qos2.has_room()
    }

    /// Frees the memory that a burst has needed.
    pub(super) fn release_memory(&mut self) {
        if self.pending_acks.is_empty() && self.pending_acks.capacity() > IDLE_CAPACITY_MAX {
            self.pending_acks = VecDeque::new();
        }
        self.packet_ids.release_memory();
    }

    /// Whether the client has at least this many unfinished messages.
    pub(super) fn has_in_flight(&self, count: usize) -> bool {
        let qos2_count = self.packet_ids.in_flight();
        // A QoS 2 message may be in both counts. The exact count is slower, and few clients come near the limit.
        let is_stored = |ack: &&PendingAck| matches!(ack, PendingAck::Stored { .. });
        qos2_count + self.pending_acks.len() >= count
            && qos2_count + self.pending_acks.iter().filter(is_stored).count() >= count
    }

    /// Queues the negative acknowledgement of a refused message.
    pub(super) fn refuse(&mut self, publish: &Publish<'_>, reason: u8) {
        let ack = |id| PendingAck::Refused { id, qos: publish.qos, reason };
        self.pending_acks.extend(publish.packet_id.map(ack));
    }

    /// Whether a message may take `path` now: no earlier message of the client is on the other path to the partition.
    pub(super) fn may_take(&self, partition: PartitionId, path: Path) -> bool {
        let is_clear = match path {
            Path::Ingest => self.qos2.is_stored(partition),
            Path::Qos2 => self.branches.get(&partition).is_none_or(|(branch, sent)| branch.acked() >= *sent),
        };
        is_clear || mutant("messages of different QoS don't wait for each other")
    }

    /// A partition and a path that a message couldn't take now; `None` when all messages of the client are stored.
    pub(super) fn blocked(&self) -> Option<(PartitionId, Path)> {
        let behind_ingest = self.branches.keys().map(|partition| (*partition, Path::Qos2));
        let behind_qos2 = self.qos2.unstored_partitions().map(|partition| (partition, Path::Ingest));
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
            || self.packet_ids.has_unreleased(partition)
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
        if self.packet_ids.is_unreleased(id) {
            self.pending_acks.push_back(PendingAck::Qos2 { id, ready: true });
            return Ok(());
        }
        self.earlier.insert(partition, EarlierMessages::Since(now));
        self.qos2.publish(sessions, session, id, partition, stored, now)?;
        self.packet_ids.publish(id, partition, publish.dup);
        self.pending_acks.push_back(PendingAck::Qos2 { id, ready: false });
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
        let partitions = self.packet_ids.release(id, all);
        self.qos2.release(sessions, session, id, partitions);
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
        let partitions = self.packet_ids.discard(id, all);
        self.qos2.release(sessions, session, id, partitions);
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
        while let Some(entry) = self.qos2.next_outcome(sessions, session, cx) {
            self.on_entry_outcome(entry);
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
        if self.failed.is_none() && self.qos2.unstored_partitions().next().is_some() {
            return Poll::Pending;
        }
        let mut branches = self.branches.values();
        let is_stored =
            branches.all(|(branch, sent)| *sent == 0 || branch.poll_changed(cx, sent - 1).is_ready());
        if is_stored { Poll::Ready(()) } else { Poll::Pending }
    }

    fn on_entry_outcome(&mut self, entry: EntryOutcome) {
        let EntryOutcome { published, released, outcome, .. } = entry;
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
            if self.packet_ids.confirm_release(id) {
                self.pending_pubcomps.push(id);
            }
        }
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
                PendingAck::Refused { id, .. } if self.packet_ids.is_discarding(id) => break,
                PendingAck::Refused { id, qos: QoS::ExactlyOnce, reason } => {
                    encode::pubrec(output, version, id, reason)
                }
                PendingAck::Refused { id, reason, .. } => encode::puback(output, version, id, reason),
            }
            self.pending_acks.pop_front();
        }
        for id in self.pending_pubcomps.drain(..) {
            encode::pubcomp(output, version, id, reason::SUCCESS);
        }
    }
}

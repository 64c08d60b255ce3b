//! Writes a client's QoS 2 messages and the releases of their packet IDs to the log.
//!
//! A log entry stores each message together with a name for its packet ID. Until that name is released, the partition ignores
//! other messages with the same name.
//!
//! Not here: the state of each packet ID (`packet_ids`), and acknowledgements (`inbound`).

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::task::Context;

use fleetline_batch::{BatchBuilder, Compression, Producer};
use fleetline_devices::level_limits::BULK_MAX;
use fleetline_mqtt::{PacketId, reason};
use fleetline_topics_service::TopicsError;
use fleetline_topics_service::sessions::{Session, Sessions};
use fleetline_topics_service::wire::IncomingMessage;
use fleetline_types::{PartitionId, TimestampMs};

use crate::broker_client::pending_calls::PendingCalls;
use crate::close_reason::Close;

/// The size limit of the QoS 2 messages that wait for earlier log entries.
const QOS2_BYTES_MAX: usize = 1 << 20;
/// The most deduplication names in one log entry.
const NAMES_MAX: usize = 200;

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
pub(super) struct EntryOutcome {
    partition: PartitionId,
    pub(super) published: Vec<PacketId>,
    pub(super) released: Vec<PacketId>,
    pub(super) outcome: Result<(), TopicsError>,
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

/// The QoS 2 log entries of a connection.
#[derive(Default)]
pub(super) struct Qos2Writer {
    queues: BTreeMap<PartitionId, Qos2Queue>,
    queued_bytes: usize,
    /// Counts the connection's QoS 2 log entries.
    entry_count: u64,
    entries_in_flight: PendingCalls<EntryOutcome>,
}

impl Qos2Writer {
    #[inline]
    pub(super) fn has_room(&self) -> bool {
        self.queued_bytes < QOS2_BYTES_MAX
    }

    /// Whether all messages for a partition are stored.
    #[inline]
    pub(super) fn is_stored(&self, partition: PartitionId) -> bool {
        self.queues.get(&partition).is_none_or(|queue| queue.unstored == 0)
    }

    /// The partitions with messages that aren't stored yet.
    pub(super) fn unstored_partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.queues.iter().filter(|(_, queue)| queue.unstored > 0).map(|(partition, _)| *partition)
    }

    /// Queues a message for its partition.
    pub(super) fn publish(
        &mut self,
        sessions: &Sessions,
        session: &Session,
        id: PacketId,
        partition: PartitionId,
        stored: &IncomingMessage<'_>,
        now: TimestampMs,
    ) -> Result<(), Close> {
        let queue = self.queues.entry(partition).or_default();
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
            self.queued_bytes += stored.bytes();
        }
        queue.unstored += 1;
        self.start_entry(sessions, session, partition);
        Ok(())
    }

    /// Queues the release of a packet ID in each of these partitions.
    pub(super) fn release(
        &mut self,
        sessions: &Sessions,
        session: &Session,
        id: PacketId,
        partitions: Vec<PartitionId>,
    ) {
        for partition in partitions {
            let name = Sessions::name(session, id.get());
            self.queues.entry(partition).or_default().released.push((id, name));
            self.start_entry(sessions, session, partition);
        }
    }

    /// The outcome of the next finished log entry. After a success, this starts the partition's next entry.
    #[inline]
    pub(super) fn next_outcome(
        &mut self,
        sessions: &Sessions,
        session: &Session,
        cx: &mut Context<'_>,
    ) -> Option<EntryOutcome> {
        let entry = self.entries_in_flight.answered(cx)?;
        if entry.outcome.is_ok()
            && let Some(queue) = self.queues.get_mut(&entry.partition)
        {
            queue.is_busy = false;
            queue.unstored -= entry.published.len();
            self.start_entry(sessions, session, entry.partition);
        }
        Some(entry)
    }

    /// Starts a partition's next log entry, unless an entry is in flight.
    fn start_entry(&mut self, sessions: &Sessions, session: &Session, partition: PartitionId) {
        let Some(queue) = self.queues.get_mut(&partition).filter(|queue| !queue.is_busy) else { return };
        let is_free =
            queue.published.front().is_none_or(|next| !reuses_packet_id(&next.names, &queue.released));
        let mut next_batch = queue.published.pop_front_if(|_| is_free).unwrap_or_default();
        self.queued_bytes -= next_batch.bytes;
        let batch = next_batch.builder.finish(Producer::default(), Compression::None);
        let (published, names): (Vec<PacketId>, Vec<String>) = next_batch.names.into_iter().unzip();
        // An entry has at most as many changes as a bulk. One change is the fence.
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

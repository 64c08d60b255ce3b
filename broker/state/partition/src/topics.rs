//! The additional state machine logic of topic partitions: exactly-once publishing and retained messages.
//!
//! A retained message is a document of the partition. The entry that stores the message also changes the document, so
//! the two always agree on every replica. A message that exceeds the limits (`document_quota`) is stored but not retained.
//!
//! A message from a lost connection can arrive after the client's next connection has already published to the same
//! topic. The late message is stored, because it may be the only copy. It does not replace the retained message of
//! the later connection.

use bytes::Bytes;
use fleetline_batch::limits::{BATCH_BYTES_MAX, DEVICE_ID_BYTES_MAX};
use fleetline_batch::{BatchHeader, BatchReader};
use fleetline_codec::checksum;
use fleetline_devices::level_limits::TOPIC_DOCUMENT_NAME_MAX;
use fleetline_devices::{
    DeviceCommand, DeviceError, DeviceLimits, DeviceReply, DeviceState, DocumentRow, Once,
};
use fleetline_native::HubError;
use fleetline_raft_group::{Command, MachineError};
use fleetline_state::StateError;
use fleetline_streams::{StreamCommand, StreamReply, StreamState};
use fleetline_topics::message::{self, Origin};
use fleetline_types::{Feature, Offset, PartitionId, TimestampMs, mutant, situation};
use prost::Message;

use crate::document_quota::{Documents, Purpose, Quota};
use crate::partition::{Partition, log_error};

/// How late a message from an earlier connection can arrive. After that, connection numbers are not compared, because
/// a restored hub may restart them.
const LATE_MS: u64 = 10 * 60 * 1000;

/// The document limits of a partition. A retained message is stored as a batch, so it can be larger than any document
/// that can be proposed directly.
///
/// Release 0.2.0 allows 1 MiB. Replicas of both releases agree, because nodes accept larger messages only from feature level 3 on.
pub(crate) fn limits_of(partition: PartitionId, level: u32, limits: DeviceLimits) -> DeviceLimits {
    let has_long_topics = Feature::LongMqttTopics.is_enabled_at(level);
    match partition.number_of_topics() {
        Some(_) => DeviceLimits {
            document_name_max: if has_long_topics {
                TOPIC_DOCUMENT_NAME_MAX
            } else {
                limits.document_name_max
            },
            document_bytes_max: BATCH_BYTES_MAX,
            documents_max: limits.documents_max.min(fleetline_devices::level_limits::DOCUMENTS_MAX),
            ..limits
        },
        None => limits,
    }
}

/// Applies a command. `quota` is missing in partitions of devices, and before feature level 3.
pub(crate) fn change(
    documents: &mut Documents<'_>,
    quota: Option<&mut Quota>,
    command: &DeviceCommand,
) -> Result<DeviceReply, StateError> {
    match quota {
        Some(quota) => quota.apply(documents, command),
        None => documents.apply(command),
    }
}

/// Applies a publication that is stored once. Gives what is to be answered. If the entry `follows_loss`, a lost entry may have
/// released its names, so the batch is kept even if they are known.
pub(crate) fn publish_once(
    streams: &mut StreamState,
    documents: &mut Documents<'_>,
    mut quota: Option<&mut Quota>,
    command: &Command,
    follows_loss: bool,
) -> Result<DeviceReply, MachineError> {
    let id = documents.id;
    let devices = &*documents.devices;
    let unknown = |reason: String| MachineError::UnknownEntry { id, reason };
    let mut once = Once::decode_head(&command.head).map_err(|error| unknown(error.to_string()))?;
    if !once.fence.is_empty() && devices.document(&once.fence)?.is_some_and(|row| once.is_late(&row.value)) {
        situation("a publication comes after a later one of its client");
        let text = "another connection has this client's session";
        return Ok(DeviceError::Limit(text.to_owned()).reply());
    }
    let known = once.names.iter().map(|name| Ok(devices.document(name)?.is_some()));
    let known: Vec<bool> = known.collect::<Result<_, StateError>>()?;
    if known.contains(&true)
        && !follows_loss
        && !mutant("a message of QoS 2 that comes again is stored again")
    {
        let was_there = |known: &bool| DeviceReply { number: u64::from(*known), ..DeviceReply::default() };
        return Ok(DeviceReply { replies: known.iter().map(was_there).collect(), ..DeviceReply::default() });
    }
    let purpose = if once.fence.is_empty() { Purpose::Output } else { Purpose::PacketId };
    if !once.names.is_empty() && quota.as_ref().is_some_and(|quota| !quota.has_room_for(purpose, devices)) {
        metrics::counter!("fleetline_topics_names_refused_total").increment(once.names.len() as u64);
        if !once.fence.is_empty() {
            let text = "the partition has reached its limit of QoS 2 packet ids";
            return Ok(DeviceError::Limit(text.to_owned()).reply());
        }
        // A function or a will must not wait until names expire. Its message is stored, and a retry would store it again.
        once.names.clear();
    }
    let made = change(documents, quota.as_deref_mut(), &once.command())?;
    // Before level 3, a message is stored even if there is no room for its name.
    let refused = made.replies.iter().filter(|reply| reply.error.is_some()).count();
    if refused > 0 {
        metrics::counter!("fleetline_topics_not_retained_total").increment(refused as u64);
    }
    if !command.body.is_empty() {
        let header = BatchHeader::parse(&command.body).map_err(|error| unknown(error.to_string()))?;
        let append = StreamCommand::Append { time: TimestampMs(once.now_ms) };
        let stored = streams.append_unnumbered(id, &append, &header, command.body.len() as u32);
        retain(documents, quota, &stored, &command.body)?;
    }
    Ok(DeviceReply::default())
}

/// Changes what topics retain by the batch that an entry has stored.
pub(crate) fn retain(
    documents: &mut Documents<'_>,
    mut quota: Option<&mut Quota>,
    stored: &StreamReply,
    batch: &Bytes,
) -> Result<(), StateError> {
    let StreamReply::Appended { base_offset, enqueued, duplicate: false } = stored else { return Ok(()) };
    // The leader has validated the batch. An unreadable batch is not retained.
    let Some(records) = BatchReader::new(batch.clone()).ok().filter(message::has_retained) else {
        return Ok(());
    };
    // Below the level of long topics, replicas must agree with release 0.3.0, which can't read a batch with such a key.
    if records.longest_key() > documents.devices.limits().document_name_max.max(DEVICE_ID_BYTES_MAX) {
        return Ok(());
    }
    for (offset, record) in (base_offset.0..).zip(records.map_while(Result::ok)) {
        let Ok(topic) = std::str::from_utf8(&record.device) else { continue };
        if !message::is_retained(&record) {
            continue;
        }
        let name = format!("{}{topic}", message::RETAINED);
        let origin = message::origin(&record);
        let before = documents.devices.document(&name)?;
        if let Some(origin) = &origin
            && is_late(documents.devices, topic, origin, before.as_ref(), *enqueued)?
        {
            situation("a retained message comes behind one of a later connection");
            continue;
        }
        if let Some(origin) = origin.filter(|_| record.body.is_empty() && before.is_some()) {
            // So that nothing late brings it back. Where there is no room for this, that may happen.
            let marker = (removal(topic, &origin), Bytes::copy_from_slice(&origin.connection.to_le_bytes()));
            match &mut quota {
                Some(quota) => quota.mark_removal(documents, marker, enqueued.0)?,
                None => {
                    documents.put(marker.0, Some(marker.1), enqueued.0)?;
                }
            }
        }
        let is_taken = match &mut quota {
            Some(quota) => {
                let message = fleetline_topics::Message::new(Offset(offset), *enqueued, record);
                quota.retain(documents, &name, before.as_ref().map(|row| &row.value), &message)?
            }
            None => documents.put(name, message::retained(&record, Offset(offset), *enqueued), enqueued.0)?,
        };
        if !is_taken {
            metrics::counter!("fleetline_topics_not_retained_total").increment(1);
        }
    }
    Ok(())
}

/// The name of the document that says which connection of a client has removed what a topic had.
fn removal(topic: &str, origin: &Origin) -> String {
    let client = String::from_utf8_lossy(&origin.client);
    format!("{}{client}/removed/{:08x}", message::ONCE, checksum(topic.as_bytes()))
}

/// Whether a later connection of the same client has changed or removed what a topic has.
fn is_late(
    devices: &DeviceState,
    topic: &str,
    origin: &Origin,
    before: Option<&DocumentRow>,
    now: TimestampMs,
) -> Result<bool, StateError> {
    if mutant("a late message changes what a later connection has retained") {
        return Ok(false);
    }
    let is_later =
        |connection: u64, since: u64| connection > origin.connection && now.0.saturating_sub(since) < LATE_MS;
    if let Some(row) = before {
        let known = message::of_document(&row.value).and_then(|known| known.origin());
        let known = known.filter(|known| known.client == origin.client);
        return Ok(known.is_some_and(|known| is_later(known.connection, row.changed_ms)));
    }
    let removed = devices.document(&removal(topic, origin))?;
    let by = |row: &DocumentRow| row.value.as_ref().try_into().map(u64::from_le_bytes).unwrap_or_default();
    Ok(removed.is_some_and(|row| is_later(by(&row), row.changed_ms)))
}

impl Partition {
    /// Stores a batch with a name for each record, unless one was stored before: then there is a reply for each, whose
    /// number is 1 if it was.
    ///
    /// # Errors
    /// As an append.
    pub async fn publish_once(&self, once: Once, batch: Bytes) -> Result<DeviceReply, HubError> {
        let count = if batch.is_empty() {
            0
        } else {
            BatchHeader::verify(&batch).map_err(|error| HubError::Invalid(error.to_string()))?.count as usize
        };
        if count != once.names.len() {
            return Err(HubError::Invalid("each record of a deduplicated batch needs a name".to_owned()));
        }
        self.parts.log.admit(batch.len() as u64).map_err(log_error)?;
        let head = Once { now_ms: self.parts.clock.wall().0, ..once }.encode_head();
        let reply = self.propose_entry(Command { head, body: batch }).await?;
        DeviceReply::decode(reply.as_ref()).map_err(|error| HubError::Internal(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use fleetline_raft_group::Machine;
    use fleetline_state::memory::MemState;
    use fleetline_state::{StateBatch, StateStore};
    use fleetline_streams::StreamLimits;
    use fleetline_topics::message::Outgoing;
    use fleetline_types::LogId;

    use super::*;
    use crate::machine::PartitionMachine;
    use crate::published::Published;

    const P: PartitionId = PartitionId(PartitionId::TOPICS);

    struct Topics {
        store: Arc<MemState>,
        machine: PartitionMachine,
        published: Published,
        index: u64,
    }

    impl Topics {
        fn new() -> Topics {
            let store = Arc::new(MemState::new());
            let (mut machine, published) =
                PartitionMachine::new(P, 1, StreamLimits::default(), store.clone());
            machine.load(store.as_ref()).unwrap();
            Topics { store, machine, published, index: 0 }
        }

        fn apply(&mut self, head: Bytes, body: Bytes) -> Bytes {
            self.index += 1;
            let id = LogId::new(1, self.index);
            let mut out = StateBatch::default();
            let reply = self.machine.apply(id, &Command { head, body }, &mut out).unwrap();
            self.machine.end_of_round(&mut out).unwrap();
            self.store.write(out).unwrap();
            self.machine.published(id);
            reply.0
        }

        fn once(&mut self, names: &[&str], released: &[&str], (number, turn): (u64, u64)) -> DeviceReply {
            let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
            let (names, released): (Vec<String>, Vec<String>) = (texts(names), texts(released));
            let batch = message("a", "x", false, names.len());
            let once = Once { names, released, fence: "fence".to_owned(), number, turn, now_ms: 5 };
            DeviceReply::decode(self.apply(once.encode_head(), batch)).unwrap()
        }

        /// How many records there are.
        fn end(&self) -> u64 {
            self.published.head.borrow().next.0
        }

        fn retained(&self, topic: &str) -> Option<(u64, Bytes)> {
            let query = fleetline_devices::DeviceQuery::new(self.store.as_ref(), P);
            let row = query.document(&format!("{}{topic}", message::RETAINED)).unwrap()?;
            let message = message::of_document(&row.value)?;
            Some((message.offset.0, message.payload().clone()))
        }
    }

    fn message(topic: &str, payload: &str, retain: bool, count: usize) -> Bytes {
        let mut builder = message::builder();
        for _ in 0..count {
            let outgoing = Outgoing { topic, payload: payload.as_bytes(), retain, ..Outgoing::default() };
            builder.push(&outgoing.record(TimestampMs(1))).unwrap();
        }
        let producer = fleetline_batch::Producer::default();
        let compression = fleetline_batch::Compression::None;
        builder.finish(producer, compression).unwrap_or_default()
    }

    /// A resent message is stored once, also beside new ones, until its name is released; and a late entry of an earlier
    /// connection does nothing any more.
    #[test]
    fn once_is_once() {
        let mut topics = Topics::new();
        assert_eq!((topics.once(&["1", "2"], &[], (7, 1)).replies.len(), topics.end()), (0, 2));
        let again = topics.once(&["2", "3"], &[], (8, 1));
        let known: Vec<u64> = again.replies.iter().map(|reply| reply.number).collect();
        assert_eq!((known.as_slice(), topics.end()), (&[1, 0][..], 2));
        topics.once(&["3"], &[], (8, 1));
        topics.once(&[], &["1", "2"], (8, 2));
        assert_eq!(topics.end(), 3);
        assert!(topics.once(&["1"], &[], (7, 9)).error.is_some(), "it comes late");
        assert!(topics.once(&["2"], &[], (8, 1)).error.is_some(), "its connection has gone on");
        assert_eq!(topics.end(), 3);
        topics.once(&["1"], &[], (8, 3));
        assert_eq!(topics.end(), 4, "its packet id is used again");
    }

    #[test]
    fn a_lost_release_drops_no_later_message() {
        let mut topics = Topics::new();
        topics.once(&["1"], &[], (7, 1));
        topics.index += 1;
        topics.machine.batches_lost(fleetline_types::LogIndex(2)..fleetline_types::LogIndex(3));
        topics.once(&["1", "2"], &[], (7, 3));
        assert_eq!(topics.end(), 3);
    }

    #[test]
    fn a_long_topic_is_retained_from_its_level_on() {
        let mut topics = Topics::new();
        let long = "t".repeat(message::LONG_TOPIC_BYTES_MAX);
        let append = StreamCommand::Append { time: TimestampMs(9) }.encode();
        topics.apply(append.clone(), message(&long, "early", true, 1));
        assert_eq!(topics.retained(&long), None);
        topics
            .apply(StreamCommand::RaiseLevel { to: Feature::LongMqttTopics.level() }.encode(), Bytes::new());
        topics.apply(append, message(&long, "on", true, 1));
        assert_eq!(topics.retained(&long), Some((1, Bytes::from_static(b"on"))));
    }

    /// The last retained message of a topic stays, with its place, until an empty one removes it.
    #[test]
    fn retained_messages() {
        let mut topics = Topics::new();
        let append = StreamCommand::Append { time: TimestampMs(9) }.encode();
        topics.apply(append.clone(), message("a", "first", true, 2));
        topics.apply(append.clone(), message("a", "live", false, 1));
        assert_eq!(topics.retained("a"), Some((1, Bytes::from_static(b"first"))));
        topics.apply(append.clone(), message("a", "", true, 1));
        assert_eq!((topics.retained("a"), topics.end()), (None, 4));
    }
}

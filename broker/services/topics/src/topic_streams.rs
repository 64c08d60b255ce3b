//! Copies MQTT messages into the hub's stream, where functions and event consumers read them. The setting `topic-streams`
//! says which topics belong to which event hub.
//!
//! The leader of each topic partition follows that partition. Its cursor is a document in the partition, saved once a second
//! and when forwarding stops. A record's key in the stream is its topic.
//!
//! Invariant: while a topic belongs to an event hub, each of its acknowledged messages gets into the stream, at least once
//! and in order. A duplicate has the same message ID.
//!
//! Not here: which consumers read which event hub (`broker/hub`).

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_batch::limits::PROPERTIES_MAX;
use fleetline_batch::{BatchBuilder, PushError, RecordRef};
use fleetline_devices::endpoints;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::devices::record_origin::{EVENT_HUB_PROPERTY, TOPICS_SOURCE};
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::stream::HubError;
use fleetline_iothub::bag::SystemProperty;
use fleetline_runtime::cursor::{Cursor, DocumentCursor, Start};
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::follower::{Follower, Handler};
use fleetline_runtime::leader::{leading_term, supervise, wait_for};
use fleetline_runtime::page::Page;
use fleetline_runtime::readers::{ReaderId, ReaderKind};
use fleetline_runtime::{Codec, Table};
use fleetline_settings::definitions::event_hubs::EVENT_HUBS;
use fleetline_settings::definitions::topic_streams::TOPIC_STREAMS;
use fleetline_topics::matching::matches;
use fleetline_topics::message::property;
use fleetline_topics::{Message, message, stream_copy};
use fleetline_types::{Offset, PartitionId};
use tokio::time::timeout;

use crate::batch_writer::BatchWriter;
use crate::delivery::records::messages;
use crate::first_cursors::FirstCursors;
use crate::positions::{CursorRow, FORWARDING_START, SETTINGS_TIMEOUT};

/// The name of the cursor's document in each partition.
pub(crate) const CURSOR: &str = "mqtt/streams";
const CURSORS: Table<CursorRow> = Table::new(CURSOR, Codec::protobuf()).ignoring_undecodable();
const FOLLOWER: Follower = Follower::new("topic-streams");
/// Limits the warnings about copies that lack user properties.
static OMITTED_LOG: LogLimit = LogLimit::new();

/// The topic filters of each event hub.
type Wanted = BTreeMap<String, Vec<String>>;

/// The names of a topic's event hubs, separated by commas; empty for none.
fn event_hubs(wanted: &Wanted, topic: &str) -> String {
    let of = wanted.iter().filter(|(_, filters)| filters.iter().any(|filter| matches(filter, topic)));
    of.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(",")
}

/// Puts a message into a batch of the stream.
fn push(
    builder: &mut BatchBuilder,
    partition: PartitionId,
    message: &Message,
    hubs: &str,
) -> Result<(), PushError> {
    // The offset alone can repeat: a hub that is restored from a backup without topics creates their partitions again.
    let id = format!("{}-{}-{}", partition.0, message.offset, message.enqueued.0);
    let mut system = vec![
        (SystemProperty::MessageSource, Bytes::from_static(TOPICS_SOURCE.as_bytes())),
        (SystemProperty::MessageId, id.into()),
    ];
    // The stream's properties are text, but these may be any bytes.
    let is_text = |value: &Bytes| std::str::from_utf8(value).is_ok();
    system.extend(message.system().filter(|(_, value)| is_text(value)).filter_map(|(number, value)| {
        match number {
            property::CONTENT_TYPE => Some((SystemProperty::ContentType, value)),
            property::CORRELATION_DATA => Some((SystemProperty::CorrelationId, value)),
            _ => None,
        }
    }));
    let system: Vec<(u8, &[u8])> = system.iter().map(|(id, value)| (id.number(), value.as_ref())).collect();
    let user: Vec<(Bytes, Bytes)> = message.properties().collect();
    let own = (EVENT_HUB_PROPERTY.as_bytes(), hubs.as_bytes());
    let is_other = |(name, _): &(&[u8], &[u8])| *name != own.0;
    let user = user.iter().map(|(name, value)| (name.as_ref(), value.as_ref())).filter(is_other);
    let mut properties: Vec<(&[u8], &[u8])> = user.collect();
    let long_topic = stream_copy::property(message.topic());
    // An MQTT client can't publish that many, but a will, a bridge or a route can.
    let room = PROPERTIES_MAX - 1 - usize::from(long_topic.is_some());
    if properties.len() > room
        && let Some(suppressed) = OMITTED_LOG.allow(hubs)
    {
        tracing::warn!(topic = ?message.topic(), suppressed, "a message is copied into the stream without its last user properties");
    }
    properties.truncate(room);
    properties.push(own);
    properties.extend(long_topic);
    builder.push(&RecordRef {
        device: stream_copy::key(message.topic()).as_bytes(),
        time: message.enqueued,
        endpoints: endpoints::TELEMETRY,
        system: &system,
        properties: &properties,
        body: message.payload(),
    })
}

/// Forwards the partitions that this node leads, until it is cancelled.
pub(crate) async fn run_topic_streams(cluster: Arc<dyn Cluster>, partitions: Vec<PartitionId>) {
    let all = || partitions.iter().map(|partition| (*partition, ())).collect::<BTreeMap<_, _>>();
    let first = FirstCursors::<PartitionId>::new(cluster.devices());
    let forwarding = supervise(&*cluster, all, |partition, ()| {
        forward_partition(cluster.clone(), *partition, first.clone())
    });
    let wanted = || {
        if cluster.devices().settings().get(&TOPIC_STREAMS).is_empty() { BTreeMap::new() } else { all() }
    };
    let storing = first.run(wanted, |partition, (), start| store_cursor(cluster.clone(), partition, start));
    tokio::join!(biased; forwarding, storing);
}

fn cursor_store(cluster: &dyn Cluster, partition: PartitionId) -> DocumentCursor<CursorRow> {
    DocumentCursor::new(cluster.devices(), CURSORS, partition, "", CursorRow::of_new_forwarder(partition))
}

/// The stored position in a partition. No quorum confirms it.
pub(crate) async fn unconfirmed_position(
    devices: &dyn DeviceHub,
    partition: PartitionId,
) -> Result<Option<Offset>, HubError> {
    let found = CURSORS.get_unconfirmed(devices, partition, "").await.map_err(hub_error)?;
    Ok(found.value.map(|row| Offset(row.next)))
}

async fn store_cursor(
    cluster: Arc<dyn Cluster>,
    partition: PartitionId,
    start: Start,
) -> Result<(), HubError> {
    Cursor::open(&*cluster, cursor_store(&*cluster, partition), start).await.map(drop)
}

/// Forwards a partition whenever this node leads it and the setting has an event hub. The follower is stopped instead of
/// cancelled, so that it saves its cursor.
async fn forward_partition(
    cluster: Arc<dyn Cluster>,
    partition: PartitionId,
    first: Arc<FirstCursors<PartitionId>>,
) {
    let devices = cluster.devices();
    let forwarding_term =
        || leading_term(&*devices, partition).filter(|_| !devices.settings().get(&TOPIC_STREAMS).is_empty());
    loop {
        let term = wait_for(&*cluster, forwarding_term).await;
        let follower = Follower { start: first.start(&partition), ..FOLLOWER };
        let store = cursor_store(&*cluster, partition);
        let wanted = devices.settings().get(&TOPIC_STREAMS).clone();
        // A node that was down may lack a new event hub, and would pass its messages. While the control group is unavailable,
        // forwarding continues with the known setting.
        drop(timeout(SETTINGS_TIMEOUT, devices.latest_settings()).await);
        let forwarder = StreamForwarder {
            cluster: cluster.clone(),
            wanted,
            unconfirmed_from: None,
            writer: BatchWriter::default(),
        };
        let stop = wait_for(&*cluster, || (forwarding_term() != Some(term)).then_some(()));
        follower.run_until(cluster.clone(), store, forwarder, stop).await;
        set_lag(partition, 0);
    }
}

fn set_lag(partition: PartitionId, lag: u64) {
    metrics::gauge!("fleetline_topics_stream_lag", "partition" => partition.to_string()).set(lag as f64);
}

/// Copies the messages of one topic partition into the stream.
struct StreamForwarder {
    cluster: Arc<dyn Cluster>,
    /// The setting that the last page was forwarded with.
    wanted: Wanted,
    /// The first message that was forwarded with a setting that may be outdated.
    unconfirmed_from: Option<Offset>,
    writer: BatchWriter,
}

#[async_trait]
impl Handler for StreamForwarder {
    async fn handle(&mut self, page: Page) -> Result<Offset, HubError> {
        let Page { partition, first, next, lag, batches, .. } = page;
        set_lag(partition, lag);
        let devices = self.cluster.devices();
        let is_confirmed = devices.try_leased_settings().await.is_some();
        let settings = devices.settings();
        let from = self.unconfirmed_from.map_or(first, |from| from.min(first));
        if self.wanted != *settings.get(&TOPIC_STREAMS) {
            // A new event hub gets the messages of the last seconds, and those since the setting was last confirmed. The other
            // event hubs get them again.
            let start = FORWARDING_START.resolve(&*self.cluster, partition).await?;
            self.wanted.clone_from(settings.get(&TOPIC_STREAMS));
            return Ok(from.min(start));
        }
        self.unconfirmed_from = (!is_confirmed).then_some(from);
        self.forward(partition, messages(partition, batches, first..next)).await?;
        Ok(next)
    }

    fn save_limit(&self) -> Option<Offset> {
        self.unconfirmed_from
    }

    fn reader(&self) -> Option<ReaderId> {
        Some(ReaderId::new(ReaderKind::TopicStreams, ""))
    }

    fn on_gap(&mut self, _records: u64) {
        metrics::counter!("fleetline_topics_missed_total").increment(1);
    }
}

impl StreamForwarder {
    async fn append(&mut self, batches: BTreeMap<PartitionId, BatchBuilder>) -> Result<(), HubError> {
        let count: u64 = batches.values().map(|builder| u64::from(builder.count())).sum();
        self.writer.append(&*self.cluster.devices(), batches).await?;
        metrics::counter!("fleetline_topics_streamed_total").increment(count);
        Ok(())
    }

    async fn forward(
        &mut self,
        partition: PartitionId,
        messages: impl Iterator<Item = Message>,
    ) -> Result<(), HubError> {
        let devices = self.cluster.devices();
        let count = devices.partitions();
        let hash = devices.settings().get(&EVENT_HUBS).partition_key_hash;
        let mut open: BTreeMap<PartitionId, BatchBuilder> = BTreeMap::new();
        // Consecutive messages often have the same topic.
        let mut last = (String::new(), String::new());
        for message in messages {
            if last.0 != message.topic() {
                last = (message.topic().to_owned(), event_hubs(&self.wanted, message.topic()));
            }
            if last.1.is_empty() {
                continue;
            }
            let to = hash.partition(stream_copy::key(message.topic()), count);
            let mut pushed =
                push(open.entry(to).or_insert_with(message::builder), partition, &message, &last.1);
            if matches!(pushed, Err(PushError::Full)) {
                let full = open.remove(&to).into_iter().map(|builder| (to, builder)).collect();
                self.append(full).await?;
                pushed = push(open.entry(to).or_insert_with(message::builder), partition, &message, &last.1);
            }
            if let Err(error) = pushed {
                tracing::warn!(topic = message.topic(), %error, "a message can't be copied into the stream");
            }
        }
        self.append(open).await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use fleetline_batch::{BatchReader, Compression, Producer};
    use fleetline_hub::devices::hub::LeaseState;
    use fleetline_hub::devices::record_origin::{event_hubs as hubs_of, is_for, sender};
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_topics::message::Outgoing;
    use fleetline_types::TimestampMs;

    use super::*;

    /// Otherwise the last second's messages would be copied again when the setting returns.
    #[tokio::test(start_paused = true)]
    async fn the_cursor_is_saved_when_the_setting_is_removed() {
        let hub = MemoryHub::new(MemoryOptions { topics: 1, ..MemoryOptions::default() });
        let cluster: Arc<dyn Cluster> = hub.node(1);
        let devices = cluster.devices();
        let partition = PartitionId::of_topics(0);
        let settle = || tokio::time::sleep(FOLLOWER.save_interval / 10);
        let stored = async || CURSORS.get(&*devices, partition, "").await.unwrap().value.unwrap().next;
        tokio::spawn(run_topic_streams(cluster.clone(), vec![partition]));
        for count in 1..=2 {
            hub.put("topic-streams", r#"{"all":["site/+"]}"#.to_owned());
            settle().await;
            let outgoing = Outgoing { topic: "site/1", payload: b"21", ..Outgoing::default() };
            devices.append(partition, outgoing.batch(TimestampMs(devices.now_ms())).unwrap()).await.unwrap();
            settle().await;
            assert_eq!(stored().await, count - 1);
            hub.put("topic-streams", "{}".to_owned());
            tokio::time::sleep(Duration::from_secs(10)).await;
            assert_eq!(stored().await, count);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_with_outdated_settings_forwards_to_a_new_event_hub() {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        let node = hub.node(1);
        let devices = node.devices();
        let partition = PartitionId::of_topics(0);
        hub.put("topic-streams", r#"{"old":["other"]}"#.to_owned());
        node.fall_behind();
        hub.put("topic-streams", r#"{"old":["other"],"new":["site/+"]}"#.to_owned());
        let outgoing = Outgoing { topic: "site/1", payload: b"21", ..Outgoing::default() };
        devices.append(partition, outgoing.batch(TimestampMs(devices.now_ms())).unwrap()).await.unwrap();
        tokio::spawn(run_topic_streams(node, vec![partition]));
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(hub.records_in(PartitionId(0)).len(), 1);
    }

    /// The event hub is the first or an additional event hub, and the forwarder continues or is replaced by a successor.
    #[tokio::test(start_paused = true)]
    async fn an_event_hub_that_a_node_learns_of_late_misses_nothing() {
        let other = r#"{"old":["other"]}"#;
        for (before, is_replaced) in [("{}", false), (other, false), (other, true)] {
            let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
            let node = hub.node(1);
            let devices = node.devices();
            let partition = PartitionId::of_topics(0);
            let wait = || tokio::time::sleep(Duration::from_secs(30));
            hub.put("topic-streams", before.to_owned());
            let mut running = tokio::spawn(run_topic_streams(node.clone(), vec![partition]));
            wait().await;
            node.set_lease(LeaseState::Lost);
            let outgoing = Outgoing { topic: "site/1", payload: b"21", ..Outgoing::default() };
            devices.append(partition, outgoing.batch(TimestampMs(devices.now_ms())).unwrap()).await.unwrap();
            wait().await;
            if is_replaced {
                running.abort();
                running = tokio::spawn(run_topic_streams(node.clone(), vec![partition]));
            }
            // To the node, a change that arrives late looks like a change that is made now.
            hub.put("topic-streams", r#"{"old":["other"],"new":["site/+"]}"#.to_owned());
            node.set_lease(LeaseState::Held);
            wait().await;
            assert_eq!(hub.records_in(PartitionId(0)).len(), 1, "{before}, replaced: {is_replaced}");
            running.abort();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_stores_the_first_cursor_of_a_partition_that_it_does_not_lead() {
        let hub = MemoryHub::new(MemoryOptions { topics: 1, nodes: 2, ..MemoryOptions::default() });
        let partition = PartitionId::of_topics(0);
        let node = hub.node(2);
        hub.put("topic-streams", r#"{"all":["site/+"]}"#.to_owned());
        tokio::spawn(run_topic_streams(node.clone(), vec![partition]));
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(CURSORS.get(&*node, partition, "").await.unwrap().value.is_some());
    }

    /// A record belongs to each matching event hub, has its topic as its key, and has no sending device.
    #[test]
    fn a_message_becomes_a_record_for_each_matching_event_hub() {
        let filters = |filters: &[&str]| filters.iter().map(|filter| (*filter).to_owned()).collect();
        let wanted: Wanted = [("all", filters(&["#"])), ("states", filters(&["x", "site/+/state"]))]
            .map(|(name, filters)| (name.to_owned(), filters))
            .into();
        assert_eq!(event_hubs(&wanted, "site/1/state"), "all,states");
        assert_eq!(event_hubs(&wanted, "site/1"), "all");
        assert_eq!(event_hubs(&Wanted::new(), "site/1"), "");

        let user: [(&[u8], &[u8]); 2] = [(b"unit", b"C"), (EVENT_HUB_PROPERTY.as_bytes(), b"forged")];
        let system: [(u8, &[u8]); 2] =
            [(property::CONTENT_TYPE, b"text/plain"), (property::CORRELATION_DATA, b"\xff")];
        let outgoing = Outgoing {
            topic: "status",
            system: &system,
            properties: &user,
            payload: b"21",
            ..Outgoing::default()
        };
        let read = |batch| BatchReader::new(batch).unwrap().next().unwrap().unwrap();
        let message = Message::new(Offset(7), TimestampMs(5), read(outgoing.batch(TimestampMs(1)).unwrap()));
        let mut builder = BatchBuilder::default();
        push(&mut builder, PartitionId::of_topics(3), &message, "all,states").unwrap();
        let record = read(builder.finish(Producer::default(), Compression::None).unwrap());
        assert_eq!((record.device.as_ref(), record.body.as_ref()), (&b"status"[..], &b"21"[..]));
        assert_eq!(sender(&record), None);
        let hubs = hubs_of(&record).unwrap();
        assert!(
            is_for(&hubs, "states")
                && is_for(&hubs, "all")
                && !is_for(&hubs, "state")
                && !is_for(&hubs, "forged")
        );
        let id = record.system().find(|(number, _)| *number == SystemProperty::MessageId.number()).unwrap().1;
        assert_eq!(id, "4099-7-5");
        assert_eq!((record.system().count(), record.properties().count()), (3, 2));
    }

    #[test]
    fn a_message_with_the_most_properties_is_copied() {
        let read = |batch| BatchReader::new(batch).unwrap().next().unwrap().unwrap();
        let user = [("name".as_bytes(), "value".as_bytes()); PROPERTIES_MAX];
        for topic in ["short".to_owned(), "t".repeat(1000)] {
            let outgoing = Outgoing { topic: &topic, properties: &user, ..Outgoing::default() };
            let stored = read(outgoing.batch(TimestampMs(1)).unwrap());
            let message = Message::new(Offset(7), TimestampMs(5), stored);
            let mut builder = BatchBuilder::default();
            push(&mut builder, PartitionId::of_topics(0), &message, "all").unwrap();
            let record = read(builder.finish(Producer::default(), Compression::None).unwrap());
            assert_eq!(stream_copy::topic(&record), topic.as_bytes());
            assert!(is_for(&hubs_of(&record).unwrap(), "all"));
            assert_eq!(record.properties().count(), PROPERTIES_MAX);
        }
    }
}

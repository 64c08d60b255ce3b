//! Copies into MQTT topics, on the in-memory hub.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use fleetline_hub::memory::{Fate, MemoryHub, MemoryOptions};
use fleetline_hub::stream::HubError;
use fleetline_topics::message::{RETAINED, of_document};

use super::*;
use crate::destination::DeliveryOptions;
use crate::testkit::{batch, context, output};

/// Two partitions. Topics that end in `b` are in the second partition until a topic rule changes.
#[derive(Debug, Default)]
struct TwoPartitions {
    has_moved: AtomicBool,
}

#[async_trait]
impl TopicPartitions for TwoPartitions {
    async fn ensure(&self) -> Result<(), HubError> {
        Ok(())
    }

    fn partition_of(&self, topic: &str) -> Option<PartitionId> {
        Some(PartitionId::of_topics(u32::from(topic.ends_with('b') || self.has_moved.load(Ordering::SeqCst))))
    }
}

fn setup() -> (Arc<MemoryHub>, Arc<TwoPartitions>, TopicDestination) {
    let hub = MemoryHub::new(MemoryOptions { topics: 2, ..MemoryOptions::default() });
    let topics = Arc::new(TwoPartitions::default());
    let options = Arc::new(DeliveryOptions { topics: Some(topics.clone()), ..DeliveryOptions::default() });
    let setting = TopicTarget { topic: "alarms/${site}".to_owned(), qos: 1, retain: true };
    let destination = TopicDestination::new(Context { options, ..context(&hub, "e") }, &setting).unwrap();
    (hub, topics, destination)
}

fn alarm(offset: u64, site: &str) -> Output {
    Output {
        enrichments: vec![("site".to_owned(), site.to_owned())],
        ..output(offset, "d", &offset.to_string())
    }
}

fn payloads(hub: &MemoryHub, number: u32) -> Vec<Bytes> {
    hub.records_in(PartitionId::of_topics(number)).into_iter().map(|record| record.body).collect()
}

#[tokio::test(start_paused = true)]
async fn each_partition_gets_its_messages_once_and_retains_the_last() {
    let (hub, _, destination) = setup();
    let outputs = [alarm(0, "a"), alarm(1, "b"), alarm(2, "a")];
    hub.asks.next(Fate::lost());
    assert!(destination.deliver(batch(&outputs)).await.is_err());
    destination.deliver(batch(&outputs)).await.unwrap();
    assert_eq!(payloads(&hub, 0), ["0", "2"]);
    assert_eq!(payloads(&hub, 1), ["1"]);
    let row =
        hub.devices(PartitionId::of_topics(0)).document(&format!("{RETAINED}alarms/a")).unwrap().unwrap();
    let retained = of_document(&row.value).unwrap();
    assert_eq!((retained.payload(), retained.qos()), (&Bytes::from_static(b"2"), 1));
}

/// The second partition's position is ahead of a message that the first partition didn't take.
#[tokio::test(start_paused = true)]
async fn a_topic_that_moves_during_a_retry_loses_no_message() {
    let (hub, topics, destination) = setup();
    let outputs = [alarm(0, "a"), alarm(1, "b")];
    hub.asks.next(Fate::lost());
    assert!(destination.deliver(batch(&outputs)).await.is_err());
    assert_eq!((payloads(&hub, 0).len(), payloads(&hub, 1).len()), (0, 1));
    topics.has_moved.store(true, Ordering::SeqCst);
    destination.deliver(batch(&outputs)).await.unwrap();
    assert_eq!(payloads(&hub, 1), ["1", "0"]);
}

#[tokio::test(start_paused = true)]
async fn a_twin_value_that_changes_during_a_retry_loses_no_message() {
    let (hub, _, destination) = setup();
    hub.asks.next(Fate::lost());
    assert!(destination.deliver(batch(&[alarm(0, "a"), alarm(1, "b")])).await.is_err());
    destination.deliver(batch(&[alarm(0, "b")])).await.unwrap();
    destination.deliver(batch(&[alarm(1, "b"), alarm(2, "b")])).await.unwrap();
    assert_eq!(payloads(&hub, 1), ["1", "0", "2"]);
}

/// A new leader starts at an older checkpoint, and its batches have other bounds.
#[tokio::test(start_paused = true)]
async fn repeated_batches_of_any_size_store_nothing_twice() {
    let (hub, _, destination) = setup();
    let site = |offset| if offset % 3 == 0 { "a" } else { "b" };
    let outputs: Vec<Output> = (0..4500).map(|offset| alarm(offset, site(offset))).collect();
    for (end, size) in [(10, 4), (20, 1), (3500, SPREAD_OUTPUTS_MAX), (4500, 333)] {
        for outputs in outputs[..end].chunks(size) {
            destination.deliver(batch(outputs)).await.unwrap();
        }
    }
    for (partition, name) in [(0, "a"), (1, "b")] {
        let offsets = (0..4500).filter(|offset| site(*offset) == name);
        assert_eq!(payloads(&hub, partition), offsets.map(|offset| offset.to_string()).collect::<Vec<_>>());
    }
}

#[tokio::test(start_paused = true)]
async fn a_sender_can_neither_choose_a_subtree_nor_break_a_packet() {
    let (hub, _, destination) = setup();
    let refused = destination.deliver(batch(&[alarm(0, "a"), alarm(1, "x/#")])).await;
    assert!(matches!(refused, Err(Failure::Refused { index: Some(1), .. })), "{refused:?}");
    assert!(payloads(&hub, 0).is_empty());

    let mut output = alarm(0, "a");
    output.enrichments.push(("note".to_owned(), "\0".to_owned()));
    destination.deliver(batch(&[output])).await.unwrap();
    let record = hub.records_in(PartitionId::of_topics(0)).remove(0);
    assert!(record.properties().map(|(name, _)| name).eq(["site"]));
}

//! Named streams, on the in-memory hub.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_client::{
    Client, ClientError, ConsumeError, ConsumerOptions, GroupEvent, GroupOptions, HubError, NodeId, Offset,
    PartitionId, Record, StreamRetention,
};
use fleetline_hub::memory::{MemoryHub, MemoryNode, MemoryOptions};
use fleetline_hub::named_streams;
use fleetline_hub::stream::{Appended, Hub, Metadata, ReadFrom, ReadReply, Reply, Request};
use fleetline_types::Gaps;
use fleetline_types::streams::{CATALOG_SETTING, StreamCatalog};
use futures::FutureExt;
use tokio::net::UdpSocket;

use crate::integration::backlog::NEVER;
use crate::integration::faults::LONG;
use crate::integration::nodes::Nodes;
use crate::integration::one_address::balance;

/// The QUIC streams that a connection to [`two_restores`] can have.
const STREAMS_PER_CONNECTION: u32 = 8;

/// Lists no nodes, because those of the in-memory hub have no addresses. The client then keeps using its endpoint.
struct Unlisted {
    node: Arc<MemoryNode>,
    refuses_reports: AtomicBool,
}

fn unlisted(node: Arc<MemoryNode>) -> Arc<Unlisted> {
    Arc::new(Unlisted { node, refuses_reports: AtomicBool::new(false) })
}

#[async_trait]
impl Hub for Unlisted {
    async fn append(&self, partition: PartitionId, batch: Bytes) -> Result<Appended, HubError> {
        self.node.append(partition, batch).await
    }

    async fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        max_bytes: u64,
        wait: Duration,
    ) -> Result<ReadReply, HubError> {
        self.node.read(partition, from, max_bytes, wait).await
    }

    fn metadata(&self) -> Metadata {
        Metadata { nodes: Vec::new(), ..self.node.metadata() }
    }

    async fn call(&self, request: Request) -> Result<Reply, HubError> {
        match request {
            Request::Metadata => Ok(Reply::Metadata(self.metadata())),
            Request::Report(_) if self.refuses_reports.load(Ordering::Relaxed) => {
                Err(HubError::Invalid("scripted".into()))
            }
            request => self.node.call(request).await,
        }
    }
}

#[tokio::test]
async fn a_scoped_client_produces_and_consumes_on_its_stream() {
    let hub = MemoryHub::new(MemoryOptions { partitions: 2, ..MemoryOptions::default() });
    let nodes = Nodes::in_front_of(unlisted(hub.node(1)));
    let client = nodes.client().await;
    assert!(matches!(client.stream("alarms").await, Err(ClientError::Hub(HubError::NotFound(_)))));
    let stream =
        named_streams::create(hub.node(1).as_ref(), "Alarms", 4, StreamRetention::default()).await.unwrap();
    let alarms = client.stream("alarms").await.unwrap();
    assert_eq!(alarms.partitions(), stream.partition_ids().collect::<Vec<_>>());
    assert_eq!(client.partitions(), [PartitionId(0), PartitionId(1)]);

    // Event Hubs clients send this key to partition 3.
    let last = stream.partition(3).unwrap();
    let producer = alarms.producer(Default::default()).unwrap();
    assert_eq!(producer.send_wait(Record::new("machine-2", "hot")).await.unwrap().partition, last);
    let mut consumer = alarms.consumer(PartitionId(3), ReadFrom::Earliest, Default::default());
    assert_eq!(consumer.next().await.unwrap()[0].body, "hot");

    let options = GroupOptions { session_timeout: Duration::from_secs(120), ..GroupOptions::default() };
    let mut member = alarms.group("pager", options).await.unwrap();
    let batch = loop {
        if let GroupEvent::Batch(batch) = member.next().await.unwrap() {
            break batch;
        }
    };
    member.checkpoint(batch.partition(), batch.next_offset()).await.unwrap();
    let admin = alarms.admin();
    assert_eq!(admin.checkpoint(last, "pager").await.unwrap().next, Some(Offset(1)));
    assert_eq!(admin.groups().await.unwrap(), ["pager"]);
    let described = admin.group("pager").await.unwrap();
    assert_eq!((described.group.as_str(), described.members[0].2.len()), ("pager", 4));
    assert!(client.admin().groups().await.unwrap().is_empty());
    member.leave().await.unwrap();
}

/// The check of the stream's identity takes a round trip, which is longer than any of these calls.
#[tokio::test]
async fn a_consumer_whose_calls_are_always_cancelled_opens_its_stream() {
    let hub = MemoryHub::new(MemoryOptions::default());
    hub.create_stream("alarms", 1);
    let nodes = Nodes::in_front_of(unlisted(hub.node(1)));
    let alarms = nodes.client().await.stream("alarms").await.unwrap();
    let mut consumer = alarms.consumer(PartitionId(0), ReadFrom::Latest, Default::default());
    let opened = async {
        while consumer.position().is_none() {
            assert!(consumer.next_batch().now_or_never().is_none());
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(NEVER, opened).await.expect("each call starts the check again");
}

#[tokio::test]
async fn a_consumer_passes_the_unused_offsets_of_a_compacted_stream() {
    let hub = MemoryHub::new(MemoryOptions::default());
    let partition = hub.create_stream("table", 1).partition(0).unwrap();
    let nodes = Nodes::in_front_of(unlisted(hub.node(1)));
    let client = nodes.client().await;
    let table = client.stream("table").await.unwrap();
    let producer = table.producer(Default::default()).unwrap();
    for key in ["b", "a", "b", "b", "c"] {
        producer.send_wait(Record::new(key, "old")).await.unwrap();
    }
    hub.compact(partition);
    producer.send_wait(Record::new("a", "new")).await.unwrap();

    let mut consumer = table.consumer(PartitionId(0), ReadFrom::Earliest, Default::default());
    let mut offsets = Vec::new();
    while offsets.last() != Some(&5) {
        offsets.extend(consumer.next().await.unwrap().iter().map(|record| record.offset.0));
    }
    assert_eq!(offsets, [1, 3, 4, 5]);
}

/// The catalog is slow while the control group has no leader.
#[tokio::test]
async fn a_hub_that_was_never_restored_is_asked_for_its_catalog_only_at_the_lookup() {
    let hub = MemoryHub::new(MemoryOptions::default());
    named_streams::create(hub.node(1).as_ref(), "alarms", 1, StreamRetention::default()).await.unwrap();
    let node = unlisted(hub.node(1));
    let nodes = Nodes::in_front_of(node.clone());
    let alarms = nodes.client().await.stream("alarms").await.unwrap();
    node.refuses_reports.store(true, Ordering::Relaxed);
    alarms.admin().checkpoint(PartitionId(0), "g").await.unwrap();
}

/// A hub that was restored at `time` from a backup with the stream `kept`, and has then created the stream `weather`.
pub fn restored(time: u64) -> Arc<dyn Hub> {
    let mut catalog = StreamCatalog::default();
    catalog.add("kept", 1, StreamRetention::default()).unwrap();
    catalog.begin_origin(time);
    catalog.add("weather", 1, StreamRetention::default()).unwrap();
    let hub = MemoryHub::new(MemoryOptions::default());
    hub.put(CATALOG_SETTING, catalog.encode());
    unlisted(hub.node(1))
}

#[tokio::test]
async fn a_stream_of_another_restore_is_refused_despite_its_number_and_name() {
    let mut nodes = Nodes::in_front_of(restored(1));
    let client = nodes.client().await;
    let (kept, lost) = (client.stream("kept").await.unwrap(), client.stream("weather").await.unwrap());
    let producer = lost.producer(Default::default()).unwrap();
    producer.send_wait(Record::new("d", "before")).await.unwrap();
    let nodes = tokio::task::spawn_blocking(move || {
        nodes.replace(restored(2));
        nodes
    });
    let nodes = nodes.await.unwrap();

    assert!(producer.send_wait(Record::new("d", "after")).await.is_err());
    let refused = lost.admin().checkpoint(PartitionId(0), "g").await;
    assert!(matches!(refused, Err(ClientError::Hub(HubError::NotFound(_)))), "{refused:?}");
    assert!(client.stream("weather").await.is_err());
    kept.admin().checkpoint(PartitionId(0), "g").await.unwrap();
    let new = nodes.client().await.stream("weather").await.unwrap().producer(Default::default()).unwrap();
    assert_eq!(new.send_wait(Record::new("d", "first")).await.unwrap().offset, Gaps::LOWEST_END);
}

/// Two restores of the same data. The first client's first connection reaches the first hub, and its further connections reach
/// the second hub. The second client uses only the second hub.
async fn two_restores() -> (Nodes, Client, Client) {
    let mut nodes = Nodes::start(0, 1);
    nodes.streams_per_connection = STREAMS_PER_CONNECTION;
    for time in [1, 2] {
        nodes.launch_with(NodeId(1), "127.0.0.1:0".parse().unwrap(), restored(time));
    }
    let (first, second) = (nodes.nodes[0].address, nodes.nodes[1].address);
    let front = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
    let [split, direct] = [front.local_addr().unwrap(), second].map(|address| {
        let mut options = nodes.options(Some(&nodes.authority.client));
        options.endpoints = vec![address.to_string()];
        // A second attempt to connect would reach the second hub.
        options.connect_timeout = LONG;
        options
    });
    tokio::spawn(balance(front, [vec![first], vec![second; 1000]].concat()));
    (nodes, Client::connect(split).await.unwrap(), Client::connect(direct).await.unwrap())
}

#[tokio::test]
async fn a_read_connection_does_not_reach_a_stream_of_another_restore() {
    let (_nodes, split, direct) = two_restores().await;
    for name in ["kept", "weather"] {
        let producer = direct.stream(name).await.unwrap().producer(Default::default()).unwrap();
        producer.send_wait(Record::new("d", "second hub")).await.unwrap();
    }
    let (kept, lost) = (split.stream("kept").await.unwrap(), split.stream("weather").await.unwrap());
    let mut consumer = kept.consumer(PartitionId(0), ReadFrom::Earliest, Default::default());
    assert_eq!(consumer.next().await.unwrap()[0].body, "second hub");

    let impatient = ConsumerOptions { unreachable_timeout: Duration::from_millis(100), ..Default::default() };
    let mut consumer = lost.consumer(PartitionId(0), ReadFrom::Earliest, impatient);
    loop {
        match consumer.next().await.map(|records| records.len()) {
            Err(ConsumeError::Unavailable { .. }) => {}
            Err(ConsumeError::Hub(HubError::NotFound(_))) => break,
            other => panic!("the read wasn't refused: {other:?}"),
        }
    }
}

#[tokio::test]
async fn an_overflow_connection_does_not_reach_a_stream_of_another_restore() {
    let (_nodes, split, direct) = two_restores().await;
    let lost = split.stream("weather").await.unwrap();
    // Each producer keeps a QUIC stream, so one of them needs another connection.
    let mut producers = Vec::new();
    loop {
        let producer = lost.producer(Default::default()).unwrap();
        if let Err(error) = producer.send_wait(Record::new("d", "first hub")).await {
            assert!(error.to_string().contains("lost in a restore"), "{error}");
            break;
        }
        producers.push(producer);
        assert!(producers.len() <= STREAMS_PER_CONNECTION as usize, "the second hub has taken a record");
    }
    let new = direct.stream("weather").await.unwrap().producer(Default::default()).unwrap();
    assert_eq!(new.send_wait(Record::new("d", "first")).await.unwrap().offset, Gaps::LOWEST_END);
}

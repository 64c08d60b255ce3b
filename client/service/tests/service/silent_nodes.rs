//! Nodes that send nothing. Every timeout of the client is longer than a test waits, so only the watcher of leaders can help.

use std::time::Duration;

use fleetline_client::model::ReadFrom;
use fleetline_client::{
    Client, ConsumerOptions, GroupEvent, MemberOptions, NodeId, Offset, PartitionId, Record,
};
use tokio::time::timeout;

use crate::integration::backlog::NEVER;
use crate::integration::controls::next_batch;
use crate::integration::faults::small_batches;
use crate::integration::members::{join, until_stored};
use crate::integration::nodes::Nodes;

const P0: PartitionId = PartitionId(0);

/// Three nodes with one partition. A connection has the shorter idle timeout of its two sides.
fn patient_nodes() -> Nodes {
    let mut nodes = Nodes::start(0, 1);
    nodes.idle_timeout = 2 * NEVER;
    (1..=3).for_each(|id| nodes.launch(NodeId(id), "127.0.0.1:0".parse().unwrap()));
    nodes
}

async fn patient_client(nodes: &Nodes) -> Client {
    let mut options = nodes.options(Some(&nodes.authority.client));
    (options.request_timeout, options.idle_timeout) = (2 * NEVER, 2 * NEVER);
    options.connect_timeout = 2 * NEVER;
    Client::connect(options).await.unwrap()
}

fn patient_reader() -> ConsumerOptions {
    ConsumerOptions { unreachable_timeout: 4 * NEVER, ..Default::default() }
}

/// Freezes the leader of all partitions, and elects the second node.
fn replace_leader(nodes: &Nodes) -> impl Sized + use<> {
    let frozen = nodes.freeze(1);
    nodes.store.set_alive(NodeId(1), false);
    nodes.store.set_leader(Some(NodeId(2)));
    frozen
}

#[tokio::test]
async fn sends_reads_and_calls_follow_the_successor_of_a_frozen_leader() {
    let nodes = patient_nodes();
    let client = patient_client(&nodes).await;
    let (producer, admin) = (small_batches(&client, 2 * NEVER), client.admin());
    let mut consumer = client.consumer(P0, ReadFrom::Earliest, patient_reader());
    producer.send_wait(Record::new("d", "before")).await.unwrap();
    assert_eq!(consumer.next().await.unwrap()[0].body, "before");
    let _frozen = replace_leader(&nodes);
    let all = async {
        tokio::join!(
            producer.send_wait(Record::new("d", "after")),
            consumer.next(),
            admin.checkpoint(P0, "g")
        )
    };
    let (sent, read, called) = timeout(NEVER, all).await.expect("something waits for the frozen node");
    assert_eq!((sent.unwrap().offset, called.unwrap().next), (Offset(1), None));
    assert_eq!(read.unwrap()[0].body, "after");
}

#[tokio::test]
async fn a_member_keeps_its_partitions_when_its_coordinator_freezes() {
    let nodes = patient_nodes();
    nodes.store.fill(P0, 1, 1);
    let client = patient_client(&nodes).await;
    let mut options = MemberOptions::default();
    options.group.consumer = patient_reader();
    let mut member = join(&client, options).await;
    assert_eq!(next_batch(&mut member).await, (P0, 0));
    let _frozen = replace_leader(&nodes);
    member.mark(P0, Offset(1)).unwrap();
    nodes.store.fill(P0, 1, 1);
    let event = timeout(NEVER, member.next()).await.expect("the read stalls").unwrap();
    assert!(matches!(&event, GroupEvent::Batch(batch) if batch.first_offset() == Offset(1)), "{event:?}");
    until_stored(&client, Offset(1)).await;
    timeout(NEVER, member.leave()).await.expect("leaving stalls").unwrap();
}

#[tokio::test]
async fn a_slow_leader_is_awaited() {
    let nodes = patient_nodes();
    let producer = small_batches(&patient_client(&nodes).await, 2 * NEVER);
    producer.send_wait(Record::new("d", "before")).await.unwrap();
    let frozen = nodes.freeze(1);
    let mut receipt = producer.send(Record::new("d", "after")).await.unwrap();
    assert!(timeout(Duration::from_secs(3), &mut receipt).await.is_err());
    drop(frozen);
    assert_eq!((receipt.await.unwrap().offset, nodes.store.appends()), (Offset(1), 2));
}

#[tokio::test]
async fn silence_at_the_start_names_udp() {
    let nodes = Nodes::start(1, 1);
    let _frozen = nodes.freeze(1);
    let mut options = nodes.options(Some(&nodes.authority.client));
    (options.connect_timeout, options.request_timeout) = (Duration::from_millis(100), Duration::from_secs(1));
    let error = Client::connect(options).await.unwrap_err().to_string();
    assert!(error.contains("needs UDP"), "{error}");
}

#[tokio::test]
async fn a_client_shows_its_connections_and_no_private_key() {
    let nodes = Nodes::start(1, 1);
    let client = nodes.client().await;
    assert_eq!(client.connected_nodes().await, [NodeId(1)]);
    let shown = format!("{client:?} {:?}", client.producer(Default::default()).unwrap());
    assert!(shown.contains("Producer") && !shown.contains("PRIVATE KEY"), "{shown}");
    let mut events = client.connection_events();
    tokio::task::spawn_blocking(move || { nodes }.kill(1)).await.unwrap();
    timeout(NEVER, futures::StreamExt::next(&mut events)).await.expect("the loss is not noticed");
    assert_eq!(client.connected_nodes().await, []);
}

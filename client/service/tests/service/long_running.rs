//! Situations that a producer meets in a long-running service: large records, many partitions, partitions that forget
//! it, and new nodes.

use std::time::Duration;

use fleetline_client::{
    Client, ClientError, ClientOptions, Compression, HubError, NodeId, Offset, ProducerOptions, Record,
    SendError,
};
use futures::future::join_all;

use crate::integration::fake::{Fault, build};
use crate::integration::faults::{LONG, small_batches};
use crate::integration::nodes::Nodes;
use crate::integration::produce::{numbers, read_all, send_numbers};

/// The record is larger than a batch and than its partition's share of the buffer.
#[tokio::test]
async fn a_large_record_is_stored_in_order() {
    let nodes = Nodes::start(1, 1);
    let client = nodes.client().await;
    let producer = client.producer(ProducerOptions { buffer_bytes: 0, ..Default::default() }).unwrap();
    let bodies = [10, 1_000_000, 10, 65_400, 65_536, 10].map(|bytes| vec![b'x'; bytes]);
    let receipts = producer.send_many(bodies.iter().map(|body| Record::new("d", body))).await.unwrap();
    assert!(join_all(receipts).await.iter().all(Result::is_ok));
    let found = read_all(&client, 0, bodies.len()).await;
    assert!(found.iter().map(|record| record.body.len()).eq(bodies.iter().map(Vec::len)));
}

#[tokio::test]
async fn no_batch_exceeds_the_limit_of_the_node() {
    let nodes = Nodes::start(1, 1);
    let client = nodes.client().await;
    let options = ProducerOptions { batch_bytes: 4 << 20, ..Default::default() };
    let producer = client.producer(options.clone()).unwrap();
    let large = vec![b'x'; 1_500_000];
    let refused = producer.send(Record::new("d", &large)).await.unwrap_err();
    assert!(matches!(&refused, SendError::Failed(reason) if reason.contains("1048576")), "{refused}");

    let receipts = producer.send_many([Record::new("d", &large[..300_000]); 10]).await.unwrap();
    assert!(join_all(receipts).await.iter().all(Result::is_ok));

    let compressing = client.producer(ProducerOptions { compression: Compression::Lz4, ..options }).unwrap();
    let text: String = (0..1_500u32).map(|line| format!("{line:>100}").repeat(10)).collect();
    assert_eq!(compressing.send_wait(Record::new("d", &text)).await.unwrap().offset, Offset(10));
}

#[tokio::test]
async fn send_many_stores_nothing_if_it_fails() {
    let nodes = Nodes::start(1, 1);
    let client = nodes.client().await;
    let producer = client.producer(ProducerOptions::default()).unwrap();
    let (large, long_key) = (vec![0u8; 2 << 20], "k".repeat(600));
    for bad in [Record::new("d", &large), Record::new(&long_key, "x")] {
        let refused =
            producer.send_many([Record::new("d", "0"), Record::new("d", "1"), bad]).await.unwrap_err();
        assert!(matches!(&refused, SendError::Failed(reason) if reason.contains("index 2")), "{refused}");
    }
    assert_eq!(producer.send_wait(Record::new("d", "2")).await.unwrap().offset, Offset(0));
}

/// A batch that may be stored would be stored again in a new epoch.
#[tokio::test]
async fn a_forgotten_producer_does_not_resend_a_batch_in_doubt() {
    let nodes = Nodes::start(1, 1);
    let client = nodes.client().await;
    let producer = small_batches(&client, LONG);
    send_numbers(&producer, "d", 0..1).await;
    let forgotten = HubError::OutOfSequence { expected: 0, given: 1 };
    nodes.store.script([Fault::StoreThenUnknown, Fault::Refuse(forgotten)]);
    let result = producer.send_wait(Record::new("d", "1")).await;
    assert!(matches!(result, Err(SendError::Unknown(_))), "{result:?}");
    send_numbers(&producer, "d", 2..3).await;
    assert_eq!(numbers(&read_all(&client, 0, 3).await), [0, 1, 2]);
}

#[tokio::test]
async fn every_record_of_a_refused_producer_fails_with_the_cause() {
    let nodes = Nodes::start(1, 1);
    let client = nodes.client().await;
    let producer = small_batches(&client, LONG);
    let body = vec![b'x'; 600];
    nodes.store.script(vec![Fault::Refuse(HubError::Forbidden("scripted".into())); 1000]);
    for result in join_all(producer.send_many([Record::new("d", &body); 10]).await.unwrap()).await {
        assert!(
            matches!(&result, Err(SendError::Failed(reason)) if reason.contains("scripted")),
            "{result:?}"
        );
    }
}

/// The last endpoint is down, and its error must not hide the cause.
#[tokio::test]
async fn a_refused_certificate_is_reported_although_a_node_is_down() {
    let nodes = Nodes::start(1, 1);
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let other = crate::integration::nodes::Authority::new();
    let mut options = ClientOptions { authority_pem: other.pem, ..nodes.options(None) };
    options.endpoints.push(silent.local_addr().unwrap().to_string());
    options.request_timeout = Duration::ZERO;
    let error = Client::connect(options).await.err().unwrap();
    assert!(
        matches!(&error, ClientError::Unreachable { reason, .. } if reason.contains("certificate")),
        "{error}"
    );
}

#[tokio::test]
async fn an_idle_producer_learns_of_a_new_node() {
    let mut nodes = Nodes::start(1, 1);
    let client = nodes.client().await;
    let producer = small_batches(&client, LONG);
    send_numbers(&producer, "d", 0..1).await;
    nodes.launch(NodeId(2), "127.0.0.1:0".parse().unwrap());
    let learned = async {
        while client.metadata().nodes.len() < 2 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(600), learned)
        .await
        .expect("the metadata was never fetched again");
    let nodes = tokio::task::spawn_blocking(move || {
        nodes.kill(1);
        nodes
    });
    let nodes = nodes.await.unwrap();
    nodes.store.set_leader(Some(NodeId(2)));
    send_numbers(&producer, "d", 1..2).await;
}

#[tokio::test]
async fn more_partitions_than_a_connection_has_streams() {
    const PARTITIONS: u32 = 40;
    let mut nodes = Nodes::start(0, PARTITIONS);
    nodes.streams_per_connection = 16;
    nodes.launch(NodeId(1), "127.0.0.1:0".parse().unwrap());
    let client = nodes.client().await;
    let producer = small_batches(&client, LONG);
    let mut receipts = Vec::new();
    for partition in client.partitions() {
        receipts.push(producer.send_batch(partition, build(&[("d", "7")])).await.unwrap());
    }
    for result in join_all(receipts).await {
        result.unwrap();
    }
    let from = fleetline_client::model::ReadFrom::Earliest;
    let mut consumers: Vec<_> = client
        .partitions()
        .into_iter()
        .map(|partition| client.consumer(partition, from, Default::default()))
        .collect();
    for records in join_all(consumers.iter_mut().map(|consumer| consumer.next())).await {
        assert_eq!(numbers(&records.unwrap()), [7]);
    }
    assert_eq!(client.admin().metadata().await.unwrap().partitions, PARTITIONS);
}

#[test]
fn options_do_not_print_the_private_key() {
    let mut options = ClientOptions::new(vec!["node:4433".into()], String::new());
    options.identity = Some(("certificate".into(), "s3cret".into()));
    let text = format!("{options:?}");
    assert!(text.contains("node:4433") && !text.contains("s3cret"), "{text}");
}

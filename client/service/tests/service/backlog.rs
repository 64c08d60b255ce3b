//! Backlogs that are larger than every window: unread records block nothing, and memory stays bounded.

use std::collections::BTreeSet;
use std::time::Duration;

use fleetline_client::model::ReadFrom;
use fleetline_client::{Client, ClientOptions, Consumer, GroupEvent, GroupOptions, PartitionId, Record};
use tokio::time::timeout;

use crate::integration::nodes::Nodes;

/// Only a deadlock takes this long.
pub const NEVER: Duration = Duration::from_secs(300);
pub const RECORD_BYTES: usize = 60_000;

/// A consumer that has read one batch.
async fn paused(client: &Client, partition: u32) -> Consumer {
    let mut consumer = client.consumer(PartitionId(partition), ReadFrom::Earliest, Default::default());
    timeout(NEVER, consumer.next_batch()).await.expect("other consumers block this one").unwrap();
    consumer
}

#[tokio::test]
async fn paused_consumers_block_nothing_and_hold_little() {
    let nodes = Nodes::start(1, 2);
    nodes.store.fill(PartitionId(0), 40, RECORD_BYTES);
    nodes.store.fill(PartitionId(1), 40, RECORD_BYTES);
    let client = nodes.client().await;
    let mut consumers = Vec::new();
    for _ in 0..132 {
        consumers.push(paused(&client, 0).await);
    }
    let producer = client.producer(Default::default()).unwrap();
    producer.send_wait(Record::new("d", "sent")).await.unwrap();
    client.admin().metadata().await.unwrap();
    let mut other = paused(&client, 1).await;
    for _ in 1..40 {
        timeout(NEVER, other.next_batch()).await.unwrap().unwrap();
    }
    // With a credit of 1 MiB for each consumer, it would be 135 MiB.
    assert!(nodes.store.bytes_read() < 64 << 20, "{} bytes were read", nodes.store.bytes_read());
}

/// The member has more partitions than large windows, and waits for a checkpoint while the backlog is unread.
#[tokio::test]
async fn a_group_catches_up() {
    const PARTITIONS: u32 = 64;
    const RECORDS: u64 = 12;
    let nodes = Nodes::start(1, PARTITIONS);
    (0..PARTITIONS).for_each(|partition| nodes.store.fill(PartitionId(partition), RECORDS, RECORD_BYTES));
    let options = ClientOptions { request_timeout: NEVER, ..nodes.options(Some(&nodes.authority.client)) };
    let client = Client::connect(options).await.unwrap();
    let mut member = client.group("readers", GroupOptions::default()).await.unwrap();
    let mut read = BTreeSet::new();
    let catch_up = async {
        while read.len() < (u64::from(PARTITIONS) * RECORDS) as usize {
            if let GroupEvent::Batch(batch) = member.next().await.unwrap() {
                read.insert((batch.partition(), batch.first_offset()));
                member.checkpoint(batch.partition(), batch.next_offset()).await.unwrap();
            }
        }
    };
    timeout(NEVER, catch_up).await.expect("the member is stuck");
}

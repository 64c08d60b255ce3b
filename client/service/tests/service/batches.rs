//! The batches of a member: their size, marks that come too late, and pauses.

use std::time::Duration;

use fleetline_batch::{BatchBuilder, RecordRef};
use fleetline_client::{
    Compression, ErrorKind, GroupEvent, MemberOptions, Offset, PartitionId, ProducerOptions,
};

use crate::integration::controls::next_batch;
use crate::integration::members::{join, until};
use crate::integration::nodes::Nodes;

const P0: PartitionId = PartitionId(0);

#[tokio::test]
async fn a_large_batch_arrives_in_pieces() {
    for compression in [Compression::None, Compression::Lz4] {
        let nodes = Nodes::start(1, 1);
        let client = nodes.client().await;
        let mut builder = BatchBuilder::default();
        for number in 0..450 {
            let body = format!("record {number}");
            builder.push(&RecordRef { device: b"d", body: body.as_bytes(), ..RecordRef::default() }).unwrap();
        }
        let batch = builder.finish(Default::default(), compression).unwrap();
        let producer = client.producer(ProducerOptions::default()).unwrap();
        producer.send_batch(P0, batch).await.unwrap().await.unwrap();

        let mut member = join(&client, MemberOptions::default()).await;
        // The last piece follows a seek into the middle of the batch.
        for (first, end) in [(0, 200), (200, 400), (400, 450), (30, 230)] {
            let batch = until(&mut member, |event| match event {
                GroupEvent::Batch(batch) => Some(batch),
                _ => None,
            })
            .await;
            let bounds = (batch.first_offset().0, batch.next_offset().0, batch.len() as u64);
            assert_eq!(bounds, (first, end, end - first));
            let records = batch.records().map(|record| record.map(|record| (record.offset.0, record.body)));
            let expected = (first..end).map(|number| (number, format!("record {number}").into()));
            assert_eq!(records.collect::<Result<Vec<_>, _>>().unwrap(), expected.collect::<Vec<_>>());
            if end == 450 {
                member.handle().seek(P0, Offset(30)).unwrap();
            }
        }
    }
}

#[tokio::test]
async fn a_mark_after_the_handler_timeout_is_an_error() {
    let nodes = Nodes::start(1, 1);
    nodes.store.fill(P0, 1, 1);
    let client = nodes.client().await;
    let handler_timeout = Some(Duration::from_millis(200));
    let mut slow = join(&client, MemberOptions { handler_timeout, ..Default::default() }).await;
    next_batch(&mut slow).await;
    next_batch(&mut join(&client, MemberOptions::default()).await).await;
    assert_eq!(slow.mark(P0, Offset(1)).unwrap_err().kind(), ErrorKind::NotOwner);
}

#[tokio::test]
async fn a_pause_keeps_what_was_read() {
    const RECORDS: u64 = 200;
    let nodes = Nodes::start(1, 1);
    nodes.store.fill(P0, RECORDS, 1000);
    let mut member = join(&nodes.client().await, MemberOptions::default()).await;
    let handle = member.handle();
    for offset in 0..RECORDS {
        assert_eq!(next_batch(&mut member).await, (P0, offset));
        handle.pause(P0).unwrap();
        tokio::task::yield_now().await;
        handle.resume(P0).unwrap();
    }
    assert!(nodes.store.bytes_read() < 2 * RECORDS * 1000, "{} bytes", nodes.store.bytes_read());
}

#[tokio::test]
async fn paused_partitions_with_backlogs_do_not_block_another_partition() {
    let nodes = Nodes::start(1, 60);
    let client = nodes.client().await;
    let mut member = join(&client, MemberOptions::default()).await;
    for _ in 0..60 {
        let assigned =
            |event| if let GroupEvent::Assigned { partition, .. } = event { Some(partition) } else { None };
        let partition = until(&mut member, assigned).await;
        if partition != P0 {
            member.handle().pause(partition).unwrap();
            nodes.store.fill(partition, 20, 10_000);
        }
    }
    for offset in 0..50 {
        nodes.store.fill(P0, 1, 10_000);
        assert_eq!(next_batch(&mut member).await, (P0, offset));
    }
}

#[tokio::test]
async fn members_with_the_default_name_show_their_address() {
    let nodes = Nodes::start(1, 1);
    let client = nodes.client().await;
    let _member = join(&client, MemberOptions::default()).await;
    let name = client.admin().group("readers").await.unwrap().members.remove(0).1;
    assert!(name.starts_with("fleetline-client/") && name.ends_with(" at 127.0.0.1)"), "{name}");
}

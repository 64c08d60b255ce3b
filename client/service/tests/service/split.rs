//! Members with a stream for each partition.

use std::time::Duration;

use fleetline_client::{
    Client, GroupOptions, MemberOptions, Offset, PartitionEvent, PartitionId, PartitionStream, SplitMember,
    StreamExt,
};
use tokio::time::timeout;

use crate::integration::backlog::NEVER;
use crate::integration::nodes::Nodes;

const P0: PartitionId = PartitionId(0);
const P1: PartitionId = PartitionId(1);

/// A `GroupMember` with these options would lose a revoked partition at once.
async fn join(client: &Client) -> SplitMember {
    let group = GroupOptions { revoke_timeout: Duration::ZERO, ..GroupOptions::default() };
    SplitMember::join(client, "readers", MemberOptions { group, ..Default::default() }).await.unwrap()
}

/// The next `count` streams, in the order of their partitions.
async fn streams(member: &mut SplitMember, count: usize) -> Vec<PartitionStream> {
    let mut streams = Vec::new();
    for _ in 0..count {
        streams.push(timeout(NEVER, member.next()).await.expect("no partition").unwrap());
    }
    streams.sort_by_key(PartitionStream::partition);
    streams
}

async fn next_offset(stream: &mut PartitionStream) -> Option<u64> {
    timeout(NEVER, stream.next()).await.expect("no event").map(|event| event.next_offset().0)
}

#[tokio::test]
async fn streams_that_are_not_polled_do_not_block_the_others() {
    let nodes = Nodes::start(1, 60);
    let client = nodes.client().await;
    client.partitions().into_iter().for_each(|partition| nodes.store.fill(partition, 30, 10_000));
    let mut member = join(&client).await;
    for stream in streams(&mut member, 60).await.iter_mut().rev() {
        for offset in 1..=30 {
            assert_eq!(next_offset(stream).await, Some(offset));
        }
    }
}

#[tokio::test]
async fn a_revoked_partition_moves_only_when_its_task_is_done() {
    let nodes = Nodes::start(1, 2);
    nodes.store.fill(P1, 1, 1);
    let client = nodes.client().await;
    let mut first = join(&client).await;
    let mut held = streams(&mut first, 2).await;
    assert_eq!(next_offset(&mut held[1]).await, Some(1));
    let mut second = join(&client).await;
    assert_eq!(next_offset(&mut held[1]).await, None);
    let either = async {
        tokio::select! { stream = first.next() => stream, stream = second.next() => stream }
    };
    assert!(timeout(Duration::from_secs(2), either).await.is_err(), "two tasks have the partition");
    held.pop().unwrap().mark(Offset(1)).unwrap();
    let moved = streams(&mut second, 1).await.remove(0);
    assert_eq!((moved.partition(), moved.checkpoint()), (P1, Some(Offset(1))));
    assert_eq!(first.owned(), [P0]);
}

#[tokio::test]
async fn a_dropped_stream_returns_at_its_mark() {
    let nodes = Nodes::start(1, 1);
    nodes.store.fill(P0, 3, 1);
    let mut member = join(&nodes.client().await).await;
    let mut stream = streams(&mut member, 1).await.remove(0);
    assert_eq!((next_offset(&mut stream).await, next_offset(&mut stream).await), (Some(1), Some(2)));
    stream.mark(Offset(1)).unwrap();
    drop(stream);
    assert_eq!(next_offset(&mut streams(&mut member, 1).await[0]).await, Some(2));
}

#[tokio::test]
async fn leaving_waits_for_the_tasks_and_stores_their_marks() {
    let nodes = Nodes::start(1, 1);
    nodes.store.fill(P0, 3, 1);
    nodes.store.trim(P0, 1);
    let client = nodes.client().await;
    let mut member = join(&client).await;
    let mut stream = streams(&mut member, 1).await.remove(0);
    stream.seek(Offset(0)).unwrap();
    let gap = stream.next().await.unwrap();
    assert!(matches!(gap, PartitionEvent::Gap { asked: Offset(0), start: Offset(1) }), "{gap:?}");
    assert_eq!((next_offset(&mut stream).await, next_offset(&mut stream).await), (Some(2), Some(3)));
    let task = async move {
        assert_eq!(next_offset(&mut stream).await, None);
        tokio::time::sleep(Duration::from_millis(200)).await;
        stream.mark(Offset(3)).unwrap();
    };
    tokio::join!(member.leave(), task).0.unwrap();
    assert_eq!(client.admin().checkpoint(P0, "readers").await.unwrap().next, Some(Offset(3)));
}

#[tokio::test]
async fn the_stream_of_a_lost_partition_ends_and_refuses_marks() {
    let nodes = Nodes::start(1, 1);
    let mut member = join(&nodes.client().await).await;
    let mut old = streams(&mut member, 1).await.remove(0);
    nodes.store.expire_members("readers");
    assert_eq!(next_offset(&mut old).await, None);
    let mut new = streams(&mut member, 1).await.remove(0);
    assert!(old.mark(Offset(1)).is_err());
    drop(old);
    nodes.store.fill(P0, 1, 1);
    assert_eq!(next_offset(&mut new).await, Some(1));
}

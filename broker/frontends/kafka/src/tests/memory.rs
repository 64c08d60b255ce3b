//! The memory limits: who waits, who doesn't, and which connections are closed.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::*;
use crate::memory::Kind;

/// Lets all connections run, on the paused clock.
async fn settle() {
    sleep(Duration::from_millis(10)).await;
}

fn large_batch(bytes: usize) -> Bytes {
    batch(&"x".repeat(bytes), None)
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_request_delays_only_large_requests_of_its_own_client() {
    let world = World::new();
    let started = Instant::now();
    let mut stalled = world.client("service").await;
    stalled.io.write_u32(32 << 20).await.unwrap();
    settle().await;
    for (policy, bytes, seconds) in
        [("iothubowner", 100_000, 0), ("service", 100, 0), ("service", 100_000, 5)]
    {
        let response = world.client(policy).await.produce(HUB, large_batch(bytes)).await;
        assert_eq!((response.error_code, started.elapsed().as_secs()), (ErrorCode::NONE, seconds));
    }
    assert_eq!(stalled.frame().await, None);
}

#[tokio::test(start_paused = true)]
async fn unread_responses_are_dropped_only_when_another_connection_waits() {
    let world = World::new();
    let mut other = world.client("iothubowner").await;
    assert_eq!(other.produce(HUB, large_batch(3 << 20)).await.error_code, ErrorCode::NONE);
    let mut stalled = Vec::new();
    for _ in 0..11 {
        let mut client = world.client("service").await;
        client.send(fetch_request(HUB, &[0])).await;
        stalled.push(client);
        settle().await;
    }
    sleep(Duration::from_secs(60)).await;
    let started = Instant::now();
    assert_eq!(fetched(&other.fetch(HUB, 0).await).len(), 1);
    assert_eq!(started.elapsed(), Duration::ZERO);

    assert_eq!(fetched(&world.client("service").await.fetch(HUB, 0).await).len(), 1);
    let mut closed = 0;
    for client in &mut stalled {
        closed += usize::from(client.frame().await.is_none());
    }
    assert_eq!(closed, 1);
}

#[tokio::test(start_paused = true)]
async fn consumers_that_wait_for_records_hold_no_memory() {
    let world = World::new();
    let mut waiting = Vec::new();
    for _ in 0..40 {
        let mut client = world.client("service").await;
        client.send(FetchRequest { max_wait_ms: 30_000, ..fetch_request(HUB, &[0, 0]) }).await;
        waiting.push(client);
    }
    settle().await;
    let started = Instant::now();
    world.client("service").await.fetch(HUB, 0).await;
    assert_eq!(started.elapsed().as_secs(), 0);
}

#[tokio::test(start_paused = true)]
async fn batches_wait_for_memory_and_keep_their_order() {
    let world = World::new();
    let held = world.front.memory.account("service", [10, 1, 2, 3].into()).charge(Kind::Batches, 32 << 20);
    let mut client = world.client("service").await;
    let first = client.send(produce_request(HUB, batch("a", None))).await;
    let second = client.send(produce_request(HUB, batch("b", None))).await;
    settle().await;
    world.client("iothubowner").await.produce(HUB, batch("other", None)).await;
    drop(held);
    client.produced(&first).await;
    client.produced(&second).await;
    assert_eq!(world.bodies(PartitionId(0)), ["other", "a", "b"]);
}

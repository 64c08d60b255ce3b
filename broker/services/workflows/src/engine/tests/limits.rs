//! Concurrency, live runs, memory, calls, loops, the size of the history, and a full disk.

use std::time::Duration;

use fleetline_hub::memory_pool::MemoryPool;
use fleetline_hub::stream::HubError;
use fleetline_runs::RunStatus::{Cancelled, Running, Succeeded, Waiting};
use serde_json::json;

use super::kit::*;
use crate::engine::limits::{CallLimits, Limits, pause_after};
use crate::engine::{EngineError, Payload, Work};

fn memory_bytes(world: &World) -> usize {
    world.first_engine().resources.memory.used_and_free("app/w").0
}

#[tokio::test(start_paused = true)]
async fn queued_requests_keep_their_order_across_a_failover() {
    let world =
        World::with(&[("w", chain(limited(request(), 1, 3), [emit("@triggerBody()"), wait(60)]))]).await;
    for number in 0..4 {
        world.request("w", json!(number), None, 0).await.unwrap();
    }
    assert!(matches!(world.request("w", json!(4), None, 0).await, Err(EngineError::Busy(_))));
    world.handle.cancel(world.runs("w").await[1].id).await.unwrap();
    world.hub.lead(FIRST, Some(2));
    pass(90).await;
    assert_eq!(world.statuses("w").await, [Succeeded, Cancelled, Running, Waiting]);
    pass(100).await;
    assert_eq!(world.emitted(), ["0", "2", "3"]);
}

#[tokio::test(start_paused = true)]
async fn at_the_limit_of_live_runs_only_that_workflow_waits() {
    let workflows = [("w", chain(telemetry(), [wait(100)])), ("other", chain(telemetry(), []))];
    let world = World::new(1, Limits { live_runs: 4, ..Limits::DEFAULT }, &workflows).await;
    (0..5).for_each(|number| world.send("dev-1", json!(number)));
    pass(90).await;
    let status = world.status("w").await;
    assert_eq!((status.live, status.lag), (2, 3));
    assert_eq!(world.statuses("other").await, [Succeeded; 5]);
    assert!(
        matches!(&world.first_engine().resources.failures.stalls.reported()[..], [(workflow, _)] if workflow == "app/w")
    );
    assert!(matches!(world.request("w", json!(0), None, 0).await, Err(EngineError::Busy(_))));
    world.hub.trim(0, 3);
    pass(200).await;
    let status = world.status("w").await;
    assert_eq!((status.ended, status.missed, status.lag), (4, 1, 0));
}

#[tokio::test(start_paused = true)]
async fn waiting_runs_leave_memory_and_wake_within_its_limit() {
    let split = with(request(), "splitOn", json!("@triggerBody()"));
    let workflows =
        [("w", chain(split, [wait(100), http(10_000)])), ("other", chain(request(), [wait(101)]))];
    let world = World::new(1, Limits { memory_bytes: 400 << 10, ..Limits::DEFAULT }, &workflows).await;
    assert_eq!(world.request("w", json!(vec![0; 50]), None, 0).await.unwrap().runs.len(), 50);
    world.start("other").await;
    pass(50).await;
    assert_eq!(memory_bytes(&world), 0);
    pass(55).await;
    assert!((150 << 10..300 << 10).contains(&memory_bytes(&world)), "{}", memory_bytes(&world));
    assert_eq!(world.statuses("other").await, [Succeeded]);
    pass(100).await;
    assert_eq!((world.statuses("w").await, world.call_count()), (vec![Succeeded; 50], 50));
}

#[tokio::test(start_paused = true)]
async fn growing_runs_leave_memory_without_repeating_a_call() {
    let mut call = http(0);
    call["inputs"]["body"] = json!({"delay": "@add(1000, mul(item(), 300))", "data": "@triggerBody()"});
    let overlapping =
        with(for_each(16, "call", call), "runtimeConfiguration", json!({"concurrency": {"repetitions": 2}}));
    let limits = Limits { memory_bytes: 1 << 20, ..Limits::DEFAULT };
    let world = World::new(1, limits, &[("w", chain(request(), [overlapping]))]).await;
    for _ in 0..8 {
        world.request("w", json!("x".repeat(4000)), None, 0).await.unwrap();
    }
    for _ in 0..300 {
        pass(1).await;
        assert!(memory_bytes(&world) < limits.memory_bytes * 5 / 4, "{}", memory_bytes(&world));
    }
    assert_eq!((world.statuses("w").await, world.call_count()), (vec![Succeeded; 8], 8 * 16));
}

#[tokio::test(start_paused = true)]
async fn a_slow_host_gets_64_calls_and_delays_no_other_host() {
    let slow = chain(request(), [for_each(20, "call", http(10_000))]);
    let world = World::with(&[("w", slow), ("other", chain(request(), [http(0)]))]).await;
    for workflow in ["w", "w", "w", "w", "other"] {
        world.start(workflow).await;
    }
    pass(5).await;
    assert_eq!((world.statuses("other").await, world.call_count()), (vec![Succeeded], 65));
    pass(20).await;
    assert_eq!(world.statuses("w").await, [Succeeded; 4]);
}

#[tokio::test(start_paused = true)]
async fn more_changes_than_fit_into_a_commit_are_all_applied() {
    let emits = for_each(17, "inner", for_each(17, "emit", emit("x")));
    let world = World::with(&[("w", chain(request(), [emits]))]).await;
    world.start("w").await;
    pass(10).await;
    assert_eq!((world.statuses("w").await, world.emitted().len()), (vec![Succeeded], 289));
}

#[tokio::test(start_paused = true)]
async fn a_loop_is_paced_and_can_be_cancelled() {
    let endless = json!({"type": "Until", "expression": "@equals(1, 2)", "limit": {"count": 5000}, "actions": {"emit": emit("x")}});
    let world = World::with(&[("w", chain(request(), [endless]))]).await;
    let run = world.start("w").await;
    pass(1).await;
    world.handle.cancel(run).await.unwrap();
    assert!((50..100).contains(&world.emitted().len()));
}

#[tokio::test(start_paused = true)]
async fn short_loops_of_one_workflow_share_their_pace() {
    let actions = [for_each(1000, "step", json!({"type": "Compose", "inputs": 1})), respond("done")];
    let world = World::with(&[("w", chain(request(), actions))]).await;
    world.request("w", json!(0), None, 10).await.unwrap();
    let began = tokio::time::Instant::now();
    futures::future::try_join_all((0..3).map(|_| world.request("w", json!(0), None, 10))).await.unwrap();
    let pauses = 3 * (world.runs("w").await[0].turns - 1);
    assert!(pauses > 0 && began.elapsed().as_millis() as u64 >= 20 * pauses);
}

#[tokio::test(start_paused = true)]
async fn the_largest_history_loses_its_oldest_successes() {
    let workflows = [("w", chain(limited(request(), 9, 9), [wait(1)]))];
    // Each partition's share is 16 KiB.
    let world = World::new(64, Limits::DEFAULT, &workflows).await;
    world.hub.put("workflows", r#"{"historyBytes":1048576}"#);
    let cancelled = world.start("w").await;
    world.handle.cancel(cancelled).await.unwrap();
    let keyed = world.request("w", json!(0), Some("key"), 0).await.unwrap().runs[0];
    let mut plain = Vec::new();
    for _ in 0..50 {
        plain.push(world.start("w").await);
        pass(3).await;
    }
    let kept: Vec<_> = world.runs("w").await.iter().map(|head| head.id).collect();
    assert_eq!(kept[..2], [cancelled, keyed]);
    assert!(kept.len() < 50 && plain.ends_with(&kept[2..]));
    assert!((15 << 10..=16 << 10).contains(&world.status("w").await.bytes));
}

#[tokio::test(start_paused = true)]
async fn on_a_full_disk_runs_wait_and_new_runs_are_refused() {
    let world = World::with(&[("w", chain(request(), [http(1000), http(0)]))]).await;
    let ended = world.start("w").await;
    pass(5).await;
    world.start("w").await;
    *world.hub.asks.failing.lock() = Some(HubError::DiskFull(String::new()));
    pass(10).await;
    assert!(matches!(world.request("w", json!(0), None, 0).await, Err(EngineError::Unavailable(_))));
    let accept_one_commit = async {
        pass(5).await;
        world.hub.asks.next(fleetline_hub::memory::Fate::done());
    };
    assert_eq!(tokio::join!(world.handle.purge(ended), accept_one_commit).0, Ok(()));
    assert_eq!((world.statuses("w").await, world.call_count()), (vec![Running], 3));
    *world.hub.asks.failing.lock() = None;
    pass(10).await;
    assert_eq!((world.statuses("w").await, world.call_count()), (vec![Succeeded], 4));
}

#[tokio::test(start_paused = true)]
async fn on_a_full_disk_a_cancellation_overtakes_the_waiting_turns() {
    let world = World::with(&[("w", chain(request(), [http(1000), http(0)]))]).await;
    let cancelled = world.start("w").await;
    world.start("w").await;
    *world.hub.asks.failing.lock() = Some(HubError::DiskFull(String::new()));
    pass(10).await;
    let accept_one_commit = async {
        pass(5).await;
        world.hub.asks.next(fleetline_hub::memory::Fate::done());
    };
    assert_eq!(tokio::join!(world.handle.cancel(cancelled), accept_one_commit).0, Ok(()));
    assert_eq!(world.statuses("w").await, [Cancelled, Running]);
    *world.hub.asks.failing.lock() = None;
    pass(10).await;
    assert_eq!((world.statuses("w").await, world.call_count()), (vec![Cancelled, Succeeded], 3));
}

fn calling_forever(delay_ms: u64) -> serde_json::Value {
    let until = json!({"type": "Until", "expression": "@equals(1, 2)", "limit": {"count": 5000}});
    chain(request(), [with(until, "actions", json!({"call": http(delay_ms)}))])
}

#[tokio::test(start_paused = true)]
async fn loops_of_quick_calls_share_their_pace_and_are_cancelled_at_once() {
    let world = World::with(&[("w", calling_forever(1))]).await;
    let runs = [world.start("w").await, world.start("w").await];
    pass(1).await;
    let before = world.call_count();
    pass(1).await;
    assert!(before > 200, "{before}");
    assert!((48..=52).contains(&(world.call_count() - before)), "{before} {}", world.call_count());
    let began = tokio::time::Instant::now();
    for run in runs {
        world.handle.cancel(run).await.unwrap();
    }
    assert!(began.elapsed() < Duration::from_millis(10));
}

#[tokio::test(start_paused = true)]
async fn loops_of_slow_calls_are_not_paced() {
    let world = World::with(&[("w", calling_forever(25))]).await;
    world.start("w").await;
    world.start("w").await;
    pass(5).await;
    assert!(world.call_count() >= 380, "{}", world.call_count());
}

#[test]
fn a_pause_grows_with_the_cost_of_its_turn() {
    let pauses = [0, 1, 2, 5, 20, 500].map(|cost_ms| pause_after(Duration::from_millis(cost_ms)).as_millis());
    assert_eq!(pauses, [20, 49, 98, 245, 250, 250]);
}

#[tokio::test(start_paused = true)]
async fn the_runs_of_many_records_share_their_commits() {
    let world = World::with(&[("w", chain(telemetry(), [wait(3600)]))]).await;
    pass(1).await;
    let before = world.commit_count().await;
    (0..128).for_each(|number| world.send("dev-1", json!(number)));
    pass(1).await;
    assert_eq!((world.status("w").await.live, memory_bytes(&world)), (128, 0));
    let commits = world.commit_count().await - before;
    assert!(commits <= 8, "{commits}");
}

#[tokio::test(start_paused = true)]
async fn large_calls_to_a_slow_host_delay_no_other_host() {
    let limits = CallLimits::new(&MemoryPool::default());
    let call = |host: &str, seconds| {
        let future = Box::pin(async move {
            pass(seconds).await;
            Box::new(()) as Payload
        });
        let work = Work {
            id: 0,
            host: Some(host.to_owned()),
            bytes: 1 << 20,
            at_most_once: false,
            can_wait: true,
            responses: None,
            future,
        };
        tokio::spawn(limits.clone().call(work, Default::default()))
    };
    (0..64).for_each(|_| drop(call("slow", 100)));
    pass(1).await;
    let other = call("other", 1);
    pass(2).await;
    assert!(other.is_finished());
}

#[tokio::test(start_paused = true)]
async fn a_trigger_at_its_concurrency_limit_reports_lost_records() {
    let world = World::with(&[("w", chain(limited(telemetry(), 1, 9), [wait(3600)]))]).await;
    (0..5).for_each(|number| world.send("dev-1", json!(number)));
    pass(20).await;
    assert!(world.first_engine().resources.failures.stalls.reported().is_empty());
    world.hub.trim(0, 4);
    pass(3600).await;
    world.crash(1);
    pass(5).await;
    assert_eq!((world.status("w").await.missed, world.runs("w").await.len()), (3, 2));
}

#[tokio::test(start_paused = true)]
async fn waiting_callers_keep_out_no_other_workflow_and_no_cancellation() {
    let workflows = [("w", chain(request(), [wait(60), respond("done")])), ("other", chain(request(), []))];
    let world = World::new(1, Limits { request_bytes: 128 << 10, ..Limits::DEFAULT }, &workflows).await;
    let callers = futures::future::join_all((0..20).map(|_| world.request("w", json!(0), None, 100)));
    let (answers, ()) = tokio::join!(callers, async {
        pass(5).await;
        world.start("other").await;
        world.handle.cancel(world.runs("w").await[0].id).await.unwrap();
    });
    assert_eq!(answers.iter().filter(|answer| matches!(answer, Err(EngineError::Busy(_)))).count(), 12);
}

#[tokio::test(start_paused = true)]
async fn a_trigger_continues_after_lost_records() {
    let world = World::with(&[("w", chain(telemetry(), []))]).await;
    (0..4).for_each(|number| world.send("dev-1", json!(number)));
    world.hub.lose_records(0, 1..2);
    world.hub.lose_records(0, 3..4);
    pass(20).await;
    let status = world.status("w").await;
    assert_eq!((status.ended, status.missed, status.lag), (2, 2, 0));
}

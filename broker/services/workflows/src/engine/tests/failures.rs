//! The engine's reports and queues while its partition fails.

use fleetline_hub::memory::Fate;
use fleetline_hub::stream::HubError;
use fleetline_runs::RunStatus::Succeeded;
use fleetline_types::PartitionId;
use serde_json::json;

use super::kit::*;
use crate::engine::limits::Limits;

fn cause(world: &World) -> String {
    let reported = world.first_engine().resources.failures.partitions.reported();
    let found = reported.into_iter().find(|(partition, _)| *partition == FIRST.to_string());
    found.map(|(_, cause)| cause).unwrap_or_default()
}

fn broken() -> HubError {
    HubError::Invalid("broken".to_owned())
}

async fn with_due_run() -> World {
    let world = World::with(&[("w", chain(request(), [wait(60)]))]).await;
    world.start("w").await;
    pass(59).await;
    world
}

#[tokio::test(start_paused = true)]
async fn failing_reads_are_reported_until_they_succeed() {
    let world = with_due_run().await;
    *world.hub.questions.failing.lock() = Some(broken());
    pass(8).await;
    assert_eq!(cause(&world), "");
    pass(10).await;
    assert_eq!(cause(&world), format!("a read keeps failing: {}", broken()));
    world.crash(1);
    pass(20).await;
    assert_eq!(cause(&world), format!("the stored runs can't be read: {}", broken()));
    *world.hub.questions.failing.lock() = None;
    pass(10).await;
    assert_eq!((cause(&world), world.statuses("w").await), (String::new(), vec![Succeeded]));
}

#[tokio::test(start_paused = true)]
async fn restarts_are_reported_until_the_engine_is_stable_or_the_leader_changes() {
    for changes_leader in [false, true] {
        let world = with_due_run().await;
        *world.hub.asks.failing.lock() = Some(broken());
        pass(8).await;
        assert_eq!(cause(&world), "");
        pass(60).await;
        assert_eq!(cause(&world), format!("the engine keeps restarting: {}", broken()));
        *world.hub.asks.failing.lock() = None;
        if changes_leader {
            world.hub.lead(FIRST, Some(2));
        }
        pass(if changes_leader { 1 } else { 40 }).await;
        assert_eq!((cause(&world), world.statuses("w").await), (String::new(), vec![Succeeded]));
    }
}

#[tokio::test(start_paused = true)]
async fn cursor_moves_do_not_pile_up_behind_a_slow_commit() {
    let world = World::with(&[("w", chain(telemetry(), []))]).await;
    pass(2).await;
    let before = world.commit_count().await;
    let held = world.hub.asks.hold_answer(Fate::done());
    for number in 0..20 {
        world.send("unmatched", json!(number));
        pass(2).await;
    }
    drop(held);
    pass(5).await;
    assert_eq!(world.commit_count().await - before, 2);
}

#[tokio::test(start_paused = true)]
async fn failing_runs_are_reported_until_a_run_succeeds() {
    let ending =
        |status: &str| chain(request(), [json!({"type": "Terminate", "inputs": {"runStatus": status}})]);
    let world = World::with(&[("w", ending("Failed"))]).await;
    let reported = || world.first_engine().resources.failures.workflows.issues().len();
    world.start("w").await;
    pass(15).await;
    assert_eq!(reported(), 1);
    world.deploy(&[("w", ending("Succeeded"))]).await;
    pass(1).await;
    world.start("w").await;
    pass(1).await;
    assert_eq!(reported(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_failed_run_is_reported_until_any_partition_has_a_success_or_the_workflow_is_disabled() {
    let divide = json!({"type": "Compose", "inputs": "@div(1, triggerBody().body)"});
    let world = World::new(2, Limits::DEFAULT, &[("w", chain(telemetry(), [divide]))]).await;
    world.hub.lead(PartitionId(1), Some(2));
    let [first, second] = [FIRST, PartitionId(1)].map(|partition| {
        (0..)
            .map(|number| format!("dev-{number}"))
            .find(|id| world.hub.partition_of(id) == partition)
            .unwrap()
    });
    let is_reported_after = async |seconds| {
        pass(seconds).await;
        !world.issues("workflow-failing").is_empty()
    };
    for repaired in [Some(&first), Some(&second), None] {
        world.send(&second, json!(1));
        pass(1).await;
        world.send(&first, json!(0));
        assert!(is_reported_after(3600).await);
        world.crash(1);
        assert!(is_reported_after(60).await);
        match repaired {
            Some(device) => world.send(device, json!(1)),
            None => world.enable("w", false, None).await,
        }
        assert!(!is_reported_after(15).await, "{repaired:?}");
        world.enable("w", true, None).await;
        (1..=2).for_each(|node| world.crash(node));
        assert!(!is_reported_after(60).await, "{repaired:?}");
    }
}

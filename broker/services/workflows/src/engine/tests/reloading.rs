//! The memory of runs that are loaded from their journals. The journals compress to a small part of their size.

use fleetline_hub::memory::Fate;
use fleetline_runs::RunId;
use fleetline_runs::RunStatus::Succeeded;
use futures::future::try_join_all;
use serde_json::{Value as Json, json};

use super::kit::*;
use crate::engine::limits::Limits;

const LIMIT: usize = 2 << 20;
const RUNS: usize = 20;

/// Starts runs that need about twice the limit together. Each waits in `first`, and then makes a slow call.
async fn waiting_runs(first: Json) -> (World, Vec<RunId>) {
    start_all(chain(request(), [first, http(100_000)])).await
}

async fn start_all(definition: Json) -> (World, Vec<RunId>) {
    let limits = Limits { memory_bytes: LIMIT, ..Limits::DEFAULT };
    let world = World::new(1, limits, &[("w", definition)]).await;
    let mut runs = Vec::new();
    for _ in 0..RUNS {
        runs.extend(world.request("w", json!("x".repeat(50_000)), None, 0).await.unwrap().runs);
    }
    pass(5).await;
    (world, runs)
}

fn assert_within_share(world: &World) {
    let (used, _) = world.first_engine().resources.memory.used_and_free("app/w");
    assert!((LIMIT / 2..LIMIT * 5 / 8).contains(&used), "{used}");
}

fn webhook() -> Json {
    json!({"type": "HttpWebhook", "inputs": {"subscribe": http(0)["inputs"]}})
}

async fn call_back(world: &World, runs: &[RunId]) {
    let step = world.outside.calls.lock()[0].1.step;
    try_join_all(runs.iter().map(|run| world.handle.callback(*run, step, json!({}).into()))).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_loads_only_the_runs_that_fit() {
    let (world, _) = waiting_runs(wait(30)).await;
    pass(30).await;
    world.crash(1);
    pass(5).await;
    assert_within_share(&world);
    pass(1000).await;
    assert_eq!(world.statuses("w").await, [Succeeded; RUNS]);
}

#[tokio::test(start_paused = true)]
async fn callbacks_are_stored_while_their_workflow_has_no_room() {
    let (world, runs) = waiting_runs(webhook()).await;
    call_back(&world, &runs).await;
    pass(5).await;
    assert_within_share(&world);
    pass(1000).await;
    assert_eq!((world.statuses("w").await, world.call_count()), (vec![Succeeded; RUNS], 2 * RUNS));
}

#[tokio::test(start_paused = true)]
async fn cancellations_do_not_load_all_of_their_runs_at_once() {
    let (world, runs) = waiting_runs(wait(3600)).await;
    let held = world.hub.asks.hold_answer(Fate::done());
    let during_commit = async {
        pass(5).await;
        let (used, _) = world.first_engine().resources.memory.used_and_free("app/w");
        drop(held);
        used
    };
    let (cancelled, used) =
        tokio::join!(try_join_all(runs.iter().map(|run| world.handle.cancel(*run))), during_commit);
    cancelled.unwrap();
    assert!((LIMIT / 2..LIMIT).contains(&used), "{used}");
}

#[tokio::test(start_paused = true)]
async fn a_run_unsubscribes_before_it_leaves_memory() {
    let mut hook = with(webhook(), "limit", json!({"timeout": "PT30S"}));
    hook["inputs"]["unsubscribe"] = http(0)["inputs"].take();
    let mut definition = chain(request(), [webhook()]);
    definition["actions"]["expiring"] = hook;
    definition["actions"]["slow"] = with(http(100_000), "runAfter", json!({"expiring": ["TimedOut"]}));
    let (world, runs) = start_all(definition).await;
    // The runs that wait for memory notice their timeout in the turn for the callback.
    pass(30).await;
    call_back(&world, &runs).await;
    pass(1000).await;
    assert_eq!((world.statuses("w").await, world.call_count()), (vec![Succeeded; RUNS], 4 * RUNS));
}

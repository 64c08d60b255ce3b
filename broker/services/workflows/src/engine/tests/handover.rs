//! Calls at a planned leader transfer, and the history of calls that were interrupted.

use fleetline_runs::RunId;
use fleetline_runs::RunStatus::Succeeded;
use fleetline_runtime::leader::leading_term;
use fleetline_runtime::open_calls::CallGate;
use serde_json::{Value as Json, json};

use super::kit::*;

fn once(mut call: Json) -> Json {
    call["inputs"]["retryPolicy"] = json!({"type": "none"});
    call
}

async fn world_with(actions: impl IntoIterator<Item = Json>) -> World {
    World::with(&[("w", chain(request(), actions))]).await
}

fn first_gate(world: &World) -> CallGate {
    let cluster = world.first_engine().resources.cluster.clone();
    cluster.open_calls().of_leader(FIRST, leading_term(&*cluster.devices(), FIRST).unwrap())
}

/// The error codes of the failed attempts of all steps.
async fn attempts(world: &World, run: RunId) -> Vec<String> {
    let steps = serde_json::to_value(world.history(run).await.steps).unwrap();
    let attempts = steps.as_array().unwrap().iter().filter_map(|step| step["retryHistory"].as_array());
    attempts.flatten().map(|attempt| attempt["code"].as_str().unwrap().to_owned()).collect()
}

/// A host takes 64 calls at a time, so some calls are open at the pause, some are queued, and some begin during it.
#[tokio::test(start_paused = true)]
async fn the_next_leader_makes_the_calls_that_a_pause_has_withheld() {
    let world = world_with([once(http(3000)), once(http(3000))]).await;
    let mut runs = Vec::new();
    for _ in 0..70 {
        runs.push(world.start("w").await);
    }
    pass(1).await;
    let pause = first_gate(&world).pause();
    runs.push(world.start("w").await);
    assert!(pause.finish_calls().await);
    assert_eq!(world.call_count(), 64);
    world.hub.lead(FIRST, Some(2));
    pass(60).await;
    assert_eq!((world.statuses("w").await, world.call_count()), (vec![Succeeded; 71], 142));
    for run in runs {
        assert_eq!(attempts(&world, run).await, [""; 0]);
    }
}

/// The stored head must stop listing a call as unsent before the call is made.
#[tokio::test(start_paused = true)]
async fn a_call_that_resumes_after_a_pause_is_made_at_most_once() {
    let world = world_with([once(http(3000))]).await;
    let pause = first_gate(&world).pause();
    let run = world.start("w").await;
    pass(60).await;
    assert_eq!(world.call_count(), 0);
    drop(pause);
    pass(1).await;
    world.crash(1);
    pass(60).await;
    assert_eq!(world.call_count(), 1);
    assert_eq!(world.history(run).await.steps[0].error.as_ref().unwrap().code, "OutcomeUnknown");
}

#[tokio::test(start_paused = true)]
async fn a_call_that_outlasts_the_wait_is_an_attempt_that_uses_no_retry() {
    let world = world_with([http(20_000)]).await;
    let run = world.start("w").await;
    pass(1).await;
    let pause = first_gate(&world).pause();
    assert!(!pause.finish_calls().await);
    world.hub.lead(FIRST, Some(2));
    pass(1).await;
    world.crash(2);
    pass(60).await;
    assert_eq!(world.statuses("w").await, [Succeeded]);
    assert_eq!(attempts(&world, run).await, ["Interrupted"; 2]);
    assert_eq!(world.outside.calls.lock().iter().map(|(_, call)| call.attempt).collect::<Vec<_>>(), [0; 3]);
}

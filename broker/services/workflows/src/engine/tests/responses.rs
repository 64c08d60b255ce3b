//! The memory of runs that get large responses, under a memory limit.

use fleetline_hub::memory_pool::Purpose;
use fleetline_runs::RunStatus::{Failed, Succeeded};
use serde_json::{Value as Json, json};

use super::kit::*;

const MIB: usize = 1 << 20;

/// A call whose response takes about 1 MiB when it is parsed.
fn fetch() -> Json {
    let mut call = http(1000);
    call["inputs"]["body"]["readings"] = json!(2500);
    call
}

async fn limited_world(definition: Json) -> World {
    let world = World::with(&[("w", definition)]).await;
    for purpose in [Purpose::WorkflowRuns, Purpose::WorkflowResults] {
        world.first_engine().resources.pool.set_limit(purpose, MIB / 2);
    }
    world
}

#[tokio::test(start_paused = true)]
async fn responses_wait_while_runs_with_open_calls_fill_the_memory() {
    let mut definition = chain(request(), [fetch()]);
    definition["actions"]["slow"] = http(20_000);
    let world = limited_world(definition).await;
    for _ in 0..8 {
        world.start("w").await;
    }
    pass(10).await;
    let (used, _) = world.first_engine().resources.memory.used_and_free("app/w");
    assert!((MIB / 2..4 * MIB).contains(&used), "{used}");
    pass(200).await;
    assert_eq!((world.statuses("w").await, world.call_count()), (vec![Succeeded; 8], 16));
    assert_eq!(world.first_engine().resources.pool.account(Purpose::WorkflowResults).used(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_run_fails_when_it_outgrows_the_memory_limit() {
    let world = limited_world(chain(request(), (0..6).map(|_| fetch()))).await;
    let run = world.start("w").await;
    pass(60).await;
    assert_eq!(world.statuses("w").await, [Failed]);
    let error = world.handle.read(run).await.unwrap().engine_error.unwrap();
    assert!(error.contains("memory limit"), "{error}");
}

//! The memory of runs that get large responses, under a memory limit.

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::memory_pool::{MemoryPool, Purpose};
use fleetline_runs::RunStatus::{Failed, Succeeded};
use futures::FutureExt;
use serde_json::{Value as Json, json};
use tokio::time::timeout;

use super::kit::*;
use crate::engine::limits::CallLimits;
use crate::engine::{Payload, RunResponses, Work, loaded_bytes};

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
    world.first_engine().resources.pool.set_limit(Purpose::WorkflowLargeRun, 1);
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
    let world = limited_world(chain(request(), (0..16).map(|_| fetch()))).await;
    let run = world.start("w").await;
    pass(60).await;
    assert_eq!(world.statuses("w").await, [Failed]);
    let error = world.handle.read(run).await.unwrap().engine_error.unwrap();
    assert!(error.contains("memory limit"), "{error}");
    assert!(loaded_bytes(&world.handle.head(run).await.unwrap()) > 6 * MIB);
}

#[tokio::test(start_paused = true)]
async fn large_runs_wait_for_their_turn() {
    let world = limited_world(chain(request(), (0..5).map(|_| fetch()))).await;
    let account = world.first_engine().resources.pool.account(Purpose::WorkflowLargeRun);
    let other_run = account.charge(1);
    for _ in 0..2 {
        world.start("w").await;
    }
    pass(30).await;
    assert!(account.is_contended() && world.call_count() < 10);
    drop(other_run);
    pass(120).await;
    assert_eq!((world.statuses("w").await, account.used()), (vec![Succeeded; 2], 0));
}

#[tokio::test(start_paused = true)]
async fn an_admitted_run_does_not_queue_behind_the_calls_that_wait_for_it() {
    let pool = MemoryPool::new(|bytes| bytes as usize);
    let limits = CallLimits::new(&pool);
    let call = |run: &Arc<RunResponses>| {
        let memory = run.for_call();
        let future = async move { Box::new(memory.before_parsing(MIB).await.is_ok()) as Payload }.boxed();
        let (host, responses) = (Some("host".to_owned()), Some(run.clone()));
        tokio::spawn(limits.clone().call(
            Work { id: 0, host, bytes: 0, at_most_once: false, can_wait: true, responses, future },
            Default::default(),
        ))
    };
    let admitted = RunResponses::new(pool.clone());
    let first = admitted.for_call();
    first.before_parsing(20 * MIB).await.unwrap();
    let _admission = first.hand_over();
    let _others: Vec<_> = (0..100).map(|_| call(&RunResponses::new(pool.clone()))).collect();
    pass(1).await;
    timeout(Duration::from_secs(5), call(&admitted)).await.unwrap().unwrap().1.ok().unwrap();
}

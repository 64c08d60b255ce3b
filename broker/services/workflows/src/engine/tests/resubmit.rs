//! The links between a run and its successor, through repetitions, deletions and failovers.

use fleetline_runs::{RunFilter, RunHead, RunId, RunStatus};
use futures::future::join_all;
use serde_json::{Value as Json, json};

use super::kit::*;
use crate::engine::limits::Limits;
use crate::engine::{EngineError, Resubmission, predecessor};

const ALWAYS: Resubmission<'_> = Resubmission { from_action: None, uses_current: false, once: false };
const ONCE: Resubmission<'_> = Resubmission { once: true, ..ALWAYS };

fn fail() -> Json {
    json!({"type": "Compose", "inputs": "@int('x')"})
}

/// Six failed runs in several partitions, and then a version with this trigger.
async fn with_failures(trigger: Json) -> (World, Vec<RunHead>) {
    let world = World::new(3, Limits::DEFAULT, &[("w", chain(request(), [fail()]))]).await;
    for key in 0..6 {
        world.request("w", json!(0), Some(&key.to_string()), 0).await.unwrap();
    }
    world.deploy(&[("w", chain(trigger, [fail()]))]).await;
    let failed = world.runs("w").await;
    (world, failed)
}

async fn resubmit(world: &World, run: RunId, options: Resubmission<'_>) -> Result<Vec<RunId>, EngineError> {
    let app = world.apps.app(APP).unwrap();
    world.handle.resubmit(&app, app.workflow("w").unwrap(), run, options).await
}

#[tokio::test(start_paused = true)]
async fn concurrent_resubmissions_start_one_successor_that_counts_after_its_deletion() {
    for (trigger, moves) in [(request(), false), (limited(request(), 9, 9), true)] {
        let (world, failed) = with_failures(trigger).await;
        let mut has_moved = false;
        for old in failed.iter().map(|head| head.id) {
            let answers = join_all([(); 3].map(|()| resubmit(&world, old, ONCE))).await;
            let [new] = answers.into_iter().flat_map(Result::unwrap).collect::<Vec<_>>()[..] else {
                panic!()
            };
            assert_eq!(world.handle.head(old).await.unwrap().successor, Some(new));
            assert_eq!(predecessor(&world.handle.head(new).await.unwrap()), Some(old));
            has_moved |= new.partition() != old.partition();
            world.handle.purge(new).await.unwrap();
            assert_eq!(resubmit(&world, old, ONCE).await.unwrap(), []);
        }
        let status = world.status("w").await;
        assert_eq!((has_moved, status.failed, status.open), (moves, 6, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_chain_has_one_open_end_whichever_of_its_runs_is_resubmitted() {
    for trigger in [request(), limited(request(), 9, 9)] {
        let (world, failed) = with_failures(trigger).await;
        for first in failed.iter().map(|head| head.id) {
            let mut runs = vec![first];
            for index in [0, 1, 0, 0, 2] {
                runs.extend(resubmit(&world, runs[index], ALWAYS).await.unwrap());
            }
            for (index, run) in runs.into_iter().enumerate() {
                assert_eq!(resubmit(&world, run, ONCE).await.unwrap().len(), usize::from(index == 5));
            }
        }
        assert_eq!(world.status("w").await.open, 6);
    }
}

#[tokio::test(start_paused = true)]
async fn a_successor_whose_link_was_lost_in_a_crash_is_found_again() {
    let (world, failed) = with_failures(limited(request(), 9, 9)).await;
    let home = world.handle.home_partition("app/w");
    let old = failed.iter().find(|head| head.id.partition() != home).unwrap().id;
    // The old run can be read, but no engine stores its link.
    world.hub.lead(home, Some(1));
    world.hub.lead(old.partition(), Some(2));
    world.stop(2);
    assert!(matches!(resubmit(&world, old, ONCE).await, Err(EngineError::Unknown(_))));
    world.crash(1);
    world.crash(2);
    assert_eq!(resubmit(&world, old, ONCE).await.unwrap(), []);
    let runs = world.runs("w").await;
    assert_eq!((runs.len(), world.handle.head(old).await.unwrap().successor), (7, Some(runs[6].id)));
}

#[tokio::test(start_paused = true)]
async fn a_run_continues_from_a_step_with_a_corrected_definition() {
    let world = World::with(&[("w", chain(request(), [http(0), fail()]))]).await;
    let old = world.start("w").await;
    pass(1).await;
    world.deploy(&[("w", chain(request(), [http(0), emit("repaired")]))]).await;
    let corrected = Resubmission { from_action: Some("a1"), uses_current: true, once: true };
    resubmit(&world, old, corrected).await.unwrap();
    pass(1).await;
    assert_eq!((world.call_count(), world.emitted()), (1, vec!["repaired".to_owned()]));
}

#[tokio::test(start_paused = true)]
async fn a_child_is_skipped_if_its_parent_was_resubmitted() {
    let workflows = [("w", chain(request(), [fail()])), ("parent", chain(request(), [child("w"), fail()]))];
    let world = World::new(3, Limits::DEFAULT, &workflows).await;
    world.request("parent", json!(0), None, 0).await.unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    let (parent, child) = (world.runs("parent").await[0].id, world.runs("w").await[0].id);
    let app = world.apps.app(APP).unwrap();
    world.handle.resubmit(&app, app.workflow("parent").unwrap(), parent, ONCE).await.unwrap();
    assert_eq!(resubmit(&world, child, ONCE).await.unwrap(), []);
    assert_eq!(resubmit(&world, child, ALWAYS).await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_child_is_resubmitted_if_the_successor_of_its_parent_has_kept_its_call() {
    let workflows = [("w", chain(request(), [fail()])), ("parent", chain(request(), [child("w"), fail()]))];
    let world = World::with(&workflows).await;
    let parent = world.start("parent").await;
    pass(1).await;
    let app = world.apps.app(APP).unwrap();
    let after_the_call = Resubmission { from_action: Some("a1"), ..ONCE };
    world.handle.resubmit(&app, app.workflow("parent").unwrap(), parent, after_the_call).await.unwrap();
    assert_eq!(world.resubmit_once(world.runs("w").await[0].id).await.len(), 1);
}

/// The open failures as the list and the status have them.
async fn open_failures(world: &World) -> Vec<RunId> {
    let statuses = vec![RunStatus::Failed.into()];
    let mut filter = RunFilter { statuses, has_successor: Some(false), limit: 2, ..RunFilter::default() };
    let mut open = Vec::new();
    loop {
        let page = world.handle.list_with_takeovers(filter.clone()).await;
        open.extend(page.runs.iter().map(|head| head.id));
        filter.before = page.next;
        if page.next.is_none() {
            assert_eq!(world.status("w").await.open, open.len() as u64);
            return open;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_successor_hands_the_work_back() {
    for trigger in [request(), limited(request(), 9, 9)] {
        let (world, failed) = with_failures(trigger.clone()).await;
        world.deploy(&[("w", chain(trigger, [wait(60)]))]).await;
        for head in &failed {
            for _ in 0..2 {
                pass(1).await;
                let attempt = world.resubmit_once(head.id).await[0];
                assert_eq!(world.resubmit_once(head.id).await, []);
                assert!(!open_failures(&world).await.contains(&head.id));
                world.handle.cancel(attempt).await.unwrap();
            }
        }
        assert_eq!(open_failures(&world).await.len(), 6);
        for head in &failed {
            pass(1).await;
            assert_eq!(world.resubmit_once(head.id).await.len(), 1);
            // Cancelling a needless further attempt reopens nothing.
            let needless = resubmit(&world, head.id, ALWAYS).await.unwrap()[0];
            world.handle.cancel(needless).await.unwrap();
        }
        pass(100).await;
        assert_eq!(open_failures(&world).await, []);
    }
}

#[tokio::test(start_paused = true)]
async fn a_successor_that_cancels_itself_has_taken_over() {
    let (world, failed) = with_failures(request()).await;
    let stop = json!({"type": "Terminate", "inputs": {"runStatus": "Cancelled"}});
    world.deploy(&[("w", chain(request(), [stop]))]).await;
    assert_eq!(world.resubmit_once(failed[0].id).await.len(), 1);
    assert_eq!(world.resubmit_once(failed[0].id).await, []);
}

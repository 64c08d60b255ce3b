//! Requests, responses, callbacks, children, deployments and history.

use std::sync::atomic::Ordering;
use std::time::Duration;

use fleetline_hub::outbound::PAUSED_SETTING;
use fleetline_runs::RunFilter;
use fleetline_runs::RunStatus::{Cancelled, Running, Succeeded};
use serde_json::json;
use tokio::time::Instant;

use super::kit::*;
use crate::apps::Edit;
use crate::engine::limits::Limits;
use crate::engine::{EngineError, Response, Start};

#[tokio::test(start_paused = true)]
async fn a_hub_without_workflows_gets_no_entries_and_no_readers() {
    let world = World::with(&[]).await;
    world.send("dev-1", json!(1));
    pass(3600).await;
    assert!(world.handle.status().await.workflows.is_empty());
    assert_eq!(world.handle.runs(FIRST).summary("").await.unwrap().0.epoch, 0);
    assert_eq!(world.hub.counts.reads.load(Ordering::SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn a_repeated_key_gets_the_first_response_from_the_next_leader() {
    let world =
        World::with(&[("w", chain(request(), [http(5), http(5), http(5), respond("@guid()")]))]).await;
    let first = world.request("w", json!(1), Some("key"), 10).await.unwrap();
    assert!(matches!(first.response, Response::Ready(_)));
    assert_eq!(world.runs("w").await[0].turns, 4);
    world.hub.lead(FIRST, Some(2));
    let second = world.request("w", json!(2), Some("key"), 10).await.unwrap();
    assert_eq!((second.runs, second.response), (first.runs, first.response));
}

#[tokio::test(start_paused = true)]
async fn only_the_first_callback_counts() {
    let hook = json!({"type": "HttpWebhook", "inputs": {"subscribe": http(0)["inputs"]}});
    let world = World::with(&[("w", chain(request(), [hook, emit("@body('a0')"), wait(60)]))]).await;
    let run = world.start("w").await;
    pass(1).await;
    let step = world.outside.calls.lock()[0].1.step;
    let call_back = |body| world.handle.callback(run, step, json!({"body": body}).into());
    world.hub.lead(FIRST, Some(2));
    pass(1).await;
    assert_eq!(call_back("first").await, Ok(()));
    assert!(matches!(call_back("second").await, Err(EngineError::Conflict(_))));
    assert!(matches!(world.handle.purge(run).await, Err(EngineError::Conflict(_))));
    assert_eq!(world.handle.response(run, Duration::from_secs(100)).await, Ok(Response::Missing));
    assert!(matches!(call_back("late").await, Err(EngineError::Ended(_))));
    assert_eq!(world.emitted(), ["first"]);
    world.handle.purge(run).await.unwrap();
    assert!(matches!(call_back("purged").await, Err(EngineError::NotFound(_))));
}

#[tokio::test(start_paused = true)]
async fn a_slow_child_wakes_its_parent() {
    let parent = chain(request(), [child("slow"), respond("@body('a0')")]);
    let world =
        World::with(&[("w", parent), ("slow", chain(request(), [wait(1000), respond("late")]))]).await;
    let began = Instant::now();
    let response = world.request("w", json!(0), None, 2000).await.unwrap().response;
    assert!(matches!(response, Response::Ready(response) if response["body"].as_str() == Some("late")));
    assert_eq!(began.elapsed().as_secs(), 1000);
    assert_eq!(world.statuses("slow").await, [Succeeded]);
}

#[tokio::test(start_paused = true)]
async fn recursion_ends_at_the_depth_limit() {
    let world =
        World::with(&[("a", chain(request(), [child("b")])), ("b", chain(request(), [child("a")]))]).await;
    world.start("a").await;
    pass(10).await;
    assert_eq!((world.runs("a").await.len(), world.runs("b").await.len()), (9, 8));
    assert_eq!(world.status("a").await.failed, 1);
}

#[tokio::test(start_paused = true)]
async fn a_run_keeps_its_plan_until_its_workflow_is_deleted() {
    let version = |text| [("w", chain(telemetry(), [wait(60), emit(text), wait(600)]))];
    let world = World::with(&version("old")).await;
    world.send("dev-1", json!(1));
    pass(1).await;
    world.deploy(&version("new")).await;
    world.send("dev-1", json!(2));
    pass(1).await;
    world.crash(1);
    pass(100).await;
    assert_eq!(world.emitted(), ["old", "new"]);

    Edit::existing(&world.apps, APP).await.unwrap().delete().await.unwrap();
    pass(10).await;
    assert_eq!(world.statuses("w").await, [Cancelled; 2]);
    assert!(fleetline_hub::stream::Hub::group_list(&*world.hub.node(1), FIRST).await.unwrap().is_empty());
    for head in world.runs("w").await {
        world.handle.purge(head.id).await.unwrap();
    }
    assert_eq!(world.handle.runs(FIRST).summary(APP).await.unwrap().1, []);
}

#[tokio::test(start_paused = true)]
async fn a_paused_hub_only_cancels() {
    let world = World::with(&[("w", chain(request(), [wait(30), http(0)]))]).await;
    let first = world.start("w").await;
    world.start("w").await;
    world.hub.put(PAUSED_SETTING, "2030-01-01T00:00:00Z");
    world.crash(1);
    pass(60).await;
    assert_eq!(world.request("w", json!(0), None, 0).await.unwrap_err(), EngineError::paused());
    world.handle.cancel(first).await.unwrap();
    assert_eq!((world.statuses("w").await, world.call_count()), (vec![Cancelled, Running], 0));
    world.hub.put(PAUSED_SETTING, "");
    pass(1).await;
    assert_eq!((world.statuses("w").await, world.call_count()), (vec![Cancelled, Succeeded], 1));
}

#[tokio::test(start_paused = true)]
async fn pages_merge_all_partitions() {
    let world = World::new(3, Limits::DEFAULT, &[("w", chain(request(), []))]).await;
    let mut started = Vec::new();
    for key in 0..20 {
        started.insert(0, world.request("w", json!(0), Some(&key.to_string()), 0).await.unwrap().runs[0]);
        pass(1).await;
    }
    let mut listed = Vec::new();
    let mut before = None;
    while listed.is_empty() || before.is_some() {
        let page = world.handle.list(RunFilter { before, limit: 3, ..RunFilter::default() }).await;
        listed.extend(page.runs.iter().map(|head| head.id));
        before = page.next;
    }
    assert_eq!(listed, started);
}

#[tokio::test(start_paused = true)]
async fn history_ages_across_leaders_and_ignores_the_wall_clock() {
    let world = World::with(&[("w", chain(request(), []))]).await;
    world.hub.put("workflows", r#"{"historyDays":1}"#);
    world.start("w").await;
    world.hub.advance(400 * 86_400_000);
    pass(23 * 3600).await;
    assert_eq!(world.statuses("w").await, [Succeeded]);
    world.hub.lead(FIRST, Some(2));
    pass(2 * 3600).await;
    assert_eq!(world.statuses("w").await, []);
}

#[tokio::test(start_paused = true)]
async fn outdated_limits_delete_no_history() {
    let world = World::with(&[("w", chain(request(), []))]).await;
    world.hub.put("workflows", r#"{"historyDays":1}"#);
    let node = world.restart_first();
    pass(60).await;
    world.start("w").await;
    pass(60).await;
    node.fall_behind();
    world.hub.put("workflows", r#"{"historyDays":2}"#);
    pass(25 * 3600).await;
    assert_eq!(world.statuses("w").await, [Succeeded]);
}

#[tokio::test(start_paused = true)]
async fn a_workflow_that_is_created_again_inherits_no_runs() {
    let other = ("other", chain(request(), []));
    let workflows = [other, ("w", chain(limited(request(), 2, 2), [wait(600), emit("@triggerBody()")]))];
    // The old runs are either found by the search, or are due before it reaches them.
    for (deletes_app, absence_s) in [(true, 1), (false, 1), (true, 700)] {
        let world = World::with(&workflows).await;
        for _ in 0..3 {
            world.request("w", json!("old"), None, 0).await.unwrap();
        }
        // No engine of a leader sees the catalog between the two changes.
        world.stop(1);
        pass(absence_s).await;
        if deletes_app {
            Edit::existing(&world.apps, APP).await.unwrap().delete().await.unwrap();
        } else {
            world.deploy(&workflows[..1]).await;
        }
        world.deploy(&workflows).await;
        world.hub.lead(FIRST, Some(2));
        world.request("w", json!("new"), None, 0).await.unwrap();
        pass(10).await;
        assert_eq!(world.statuses("w").await, [Cancelled, Cancelled, Cancelled, Running]);
        let commits = world.commit_count().await;
        pass(60).await;
        assert_eq!(world.commit_count().await, commits);
        pass(600).await;
        assert_eq!(world.emitted(), ["new"]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_instance_is_found_by_its_id_as_the_tracking_id() {
    let world = World::with(&[]).await;
    let start = |id| world.handle.start_instance("$durable/app", id, bytes::Bytes::new());
    let run = start("order-1").await.unwrap();
    start("order-2").await.unwrap();
    let filter = RunFilter { tracking_id: "order-1".to_owned(), limit: 9, ..RunFilter::default() };
    assert!(matches!(&world.handle.list(filter).await.runs[..], [head] if head.id == run));
}

/// The node freezes while it lists the instances, and misses the deployment of the new app.
#[tokio::test(start_paused = true)]
async fn a_frozen_deletion_spares_the_instances_of_a_new_function_app() {
    for is_deployed_again in [true, false] {
        let world = World::with(&[]).await;
        let node = world.hub.node(2);
        node.fall_behind();
        world.hub.reach(2, false);
        let purging = tokio::spawn(crate::durable::purge_deleted_app(node, "app"));
        pass(1).await;
        if is_deployed_again {
            world.hub.put("function-app/app", "{}");
        }
        world.handle.start_instance("$durable/app", "order", bytes::Bytes::new()).await.unwrap();
        world.hub.reach(2, true);
        purging.await.unwrap().unwrap();
        let found = world.handle.find_instance("$durable/app", "order").await.unwrap();
        assert_eq!(found.is_some(), is_deployed_again);
        let is_live = found.is_some_and(|head| !head.status().has_ended());
        for (app, expected) in [("app", u64::from(is_live)), ("other", 0)] {
            assert_eq!(crate::durable::count_live_instances(world.hub.node(1), app).await.unwrap(), expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn keys_outlast_a_change_of_the_concurrency_limit() {
    let world = World::new(3, Limits::DEFAULT, &[]).await;
    for (trigger, keys) in [(request(), 6), (limited(request(), 9, 9), 12), (request(), 12)] {
        world.deploy(&[("w", chain(trigger, []))]).await;
        for key in 0..keys {
            world.request("w", json!(0), Some(&key.to_string()), 0).await.unwrap();
        }
        assert_eq!(world.runs("w").await.len(), keys);
    }
}

#[tokio::test(start_paused = true)]
async fn each_trigger_has_its_own_keys() {
    let world =
        World::with(&[("w", json!({"triggers": {"a": request(), "b": request()}, "actions": {}}))]).await;
    let app = &world.apps.app(APP).unwrap();
    let (workflow, outputs) = (app.workflow("w").unwrap(), &json!({}).into());
    for trigger in ["a", "b", "A"] {
        let start = Start { app, workflow, trigger, outputs, key: Some("key"), wait: Duration::ZERO };
        world.handle.start(start).await.unwrap();
    }
    assert_eq!(world.runs("w").await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn resubmitted_runs_obey_a_new_concurrency_limit() {
    let world = World::new(3, Limits::DEFAULT, &[("w", chain(request(), []))]).await;
    for key in 0..6 {
        world.request("w", json!(0), Some(&key.to_string()), 0).await.unwrap();
    }
    world.deploy(&[("w", chain(limited(request(), 1, 9), [wait(600)]))]).await;
    let app = world.apps.app(APP).unwrap();
    for head in world.runs("w").await {
        world.handle.resubmit(&app, app.workflow("w").unwrap(), head.id, Default::default()).await.unwrap();
    }
    assert_eq!(world.statuses("w").await.into_iter().filter(|status| *status == Running).count(), 1);
}

//! Deployments and deletions on a node that freezes, while another node changes the same app or a similar app.

use std::sync::Arc;

use fleetline_functions::FunctionsError;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::LeaseState;
use fleetline_hub::memory::Fate;
use fleetline_worker::Value;
use serde_json::{Value as Json, json};
use tokio::sync::oneshot::Sender;
use tokio::task::JoinHandle;

use super::fakes::{Rig, handler, outputs, throws};
use super::groups::{app, got};

const LETTER: &str = "route/parked/function:one.web/00000000000000000000-0000000";

pub type Deployment = JoinHandle<Result<u64, FunctionsError>>;

/// Node 1 hosts the apps. Node 2 is the slow node, and doesn't wait for node 1 to stop an app.
pub fn rig() -> Rig {
    let mut rig = Rig::new(2, 1, handler(|_, _| outputs(&[])));
    rig.stop_hosting(2);
    rig.world.hub.link(1, 2, false);
    rig
}

pub fn http_app() -> Json {
    json!([{ "name": "web", "bindings": [{ "type": "httpTrigger", "name": "r" }] }])
}

pub fn deploy_slowly(rig: &Rig, name: &'static str, functions: &Json) -> Deployment {
    let (service, archive) = (Arc::clone(&rig.services[1]), rig.archive(functions, &json!({})));
    tokio::spawn(async move { service.deploy(name, archive, Default::default()).await })
}

/// The deployment freezes before its first write, until the sender is dropped.
async fn freeze_deployment(rig: &Rig, name: &'static str, functions: &Json) -> (Deployment, Sender<()>) {
    let frozen = rig.world.hub.asks.hold(Fate::done());
    let deployment = deploy_slowly(rig, name, functions);
    rig.world.until(|| !rig.world.hub.asks.is_scripted()).await;
    (deployment, frozen)
}

/// Deploys the app `one`, whose function `a` then has a checkpoint.
async fn deploy_and_process(rig: &Rig) {
    rig.deploy("one", app(&["a"], "")).await;
    rig.until_processed("$fn-one-a", 1).await;
}

/// The function never finishes its record, so its member stays in the group for the whole grace period.
#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_waits_until_the_triggers_have_stopped() {
    let rig = Rig::new(1, 1, Arc::new(|_, _, _| Box::pin(std::future::pending())));
    rig.world.send("d", "1");
    rig.deploy("one", app(&["a"], "")).await;
    rig.world.until(|| rig.workers.calls() == 1).await;
    rig.services[0].delete("one").await.unwrap();
    assert!(rig.world.members("$fn-one-a").is_empty());
    assert_eq!(rig.world.checkpoint(0, "$fn-one-a"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_deletion_spares_a_new_app() {
    let rig = rig();
    rig.world.send("d", "1");
    deploy_and_process(&rig).await;
    rig.world.hub.reach(2, false);
    let slow = Arc::clone(&rig.services[1]);
    let deletion = tokio::spawn(async move { slow.delete("one").await });
    rig.world.until(|| rig.views[1].setting("function-app/one").value.is_empty()).await;
    rig.views[1].fall_behind();

    deploy_and_process(&rig).await;
    let documents = ["fn/s/one/a/0/key", LETTER];
    for name in documents {
        rig.world.put_document(name, b"{}");
    }
    rig.world.hub.reach(2, true);
    deletion.await.unwrap().unwrap();
    assert_eq!(rig.world.checkpoint(0, "$fn-one-a"), Some(1));
    assert_eq!(documents.map(|name| rig.world.documents(name).len()), [1, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slower_first_deployment_spares_the_checkpoints_of_the_faster() {
    let rig = rig();
    rig.world.send("d", "1");
    deploy_and_process(&rig).await;
    rig.services[0].delete("one").await.unwrap();
    rig.workers.held_node.send_replace(2);
    let starts = rig.workers.starts();
    // This version reads no stream, so it can't write a deleted checkpoint again.
    let slow = deploy_slowly(&rig, "one", &http_app());
    rig.world.until(|| rig.workers.starts() > starts).await;
    rig.views[1].fall_behind();

    deploy_and_process(&rig).await;
    rig.workers.held_node.send_replace(0);
    assert_eq!(slow.await.unwrap().unwrap(), 2);
    assert_eq!(rig.world.checkpoint(0, "$fn-one-a"), Some(1));
}

/// The node has checked that the name is free. The new app then fails on the same record as the deleted app did.
#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_node_deletes_only_the_dead_letters_that_it_has_read() {
    let rig = rig();
    rig.deploy("one", http_app()).await;
    rig.services[0].delete("one").await.unwrap();
    for name in [LETTER, "route/parked/function:one.other/00000000000000000000-0000000"] {
        rig.world.put_document(name, b"{}");
    }
    let (slow, frozen) = freeze_deployment(&rig, "one", &http_app()).await;

    rig.deploy("one", http_app()).await;
    assert_eq!(rig.world.documents("route/parked/"), []);
    rig.world.put_document(LETTER, b"{}");
    drop(frozen);
    slow.await.unwrap().unwrap();
    assert_eq!(rig.world.documents(LETTER).len(), 1);
}

/// The slow deployment has chosen its group before the other app exists.
#[tokio::test(flavor = "multi_thread")]
async fn simultaneous_apps_with_colliding_names_share_no_checkpoint() {
    let (plain, private) = (("a-b", "c", "$fn-a-b-c"), ("a", "b-c", "$fn-a/b-c/$fn-a-b-c"));
    for (slow, fast) in [(plain, private), (private, plain)] {
        let rig = rig();
        rig.world.send("d", "1");
        let (deployment, frozen) = freeze_deployment(&rig, slow.0, &app(&[slow.1], "")).await;
        rig.deploy(fast.0, app(&[fast.1], "")).await;
        let has_processed = |group: &str| rig.world.checkpoint(0, group) == Some(1);
        rig.world.until(|| has_processed(slow.2) || has_processed(fast.2)).await;
        drop(frozen);
        deployment.await.unwrap().unwrap();
        rig.world.send("d", "2");
        assert_eq!(got(&rig, slow.1, "2").await, ["1", "2"], "{}", slow.0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_deployment_keeps_the_private_groups_of_a_faster_one() {
    let rig = rig();
    let (slow, frozen) = freeze_deployment(&rig, "one", &http_app()).await;
    rig.deploy("one", app(&["b-c"], "")).await;
    drop(frozen);
    slow.await.unwrap().unwrap();
    let manifest: Json = serde_json::from_slice(&rig.views[0].setting("function-app/one").value).unwrap();
    assert_eq!(manifest["privateGroups"], json!(["$fn-one/b-c/$fn-one-b-c"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_fails_if_its_app_is_deleted_meanwhile() {
    let rig = rig();
    rig.deploy("one", http_app()).await;
    let (slow, frozen) = freeze_deployment(&rig, "one", &http_app()).await;
    rig.services[0].delete("one").await.unwrap();
    drop(frozen);
    assert_eq!(slow.await.unwrap(), Err(FunctionsError::Conflict("one".to_owned())));
}

/// The clean-up freezes while it deletes the state of `a`. Then `a` and `b` are deployed again, and `a` changes its state.
///
/// The runtime has one thread, so the clean-up starts only when the test waits.
#[tokio::test]
async fn a_frozen_clean_up_spares_the_state_of_functions_that_have_returned() {
    let rig = rig();
    let functions = |names: &[&str]| -> Json {
        let trigger = json!({ "type": "httpTrigger", "name": "r" });
        names.iter().map(|name| json!({ "name": name, "bindings": [trigger] })).collect()
    };
    let states = ["fn/s/one/a/0/key", "fn/s/one/b/0/key", "fn/s/one/c/0/key"];
    rig.deploy("one", functions(&["a", "b", "c"])).await;
    for name in states {
        rig.world.put_document(name, b"old");
    }
    for _ in 2..=5 {
        rig.deploy("one", http_app()).await;
    }
    rig.services[1].deploy("one", rig.archive(&http_app(), &json!({})), Default::default()).await.unwrap();
    let frozen = rig.world.hub.asks.hold(Fate::done());
    rig.world.until(|| !rig.world.hub.asks.is_scripted()).await;

    rig.deploy("one", functions(&["a", "b"])).await;
    rig.world.put_document(states[0], b"new");
    drop(frozen);
    rig.world.until(|| rig.world.documents(states[2]).is_empty()).await;
    assert_eq!(states.map(|name| rig.world.documents(name).len()), [1, 1, 0]);
}

/// Node 2 deletes the app `one` and deploys another app of that name, while node 1 still runs the old function `a`.
async fn replace_app_unnoticed(named: &str, group: &str) -> Rig {
    let rig = rig();
    rig.world.send("d", "1");
    rig.services[1]
        .deploy("one", rig.archive(&app(&["a"], named), &json!({})), Default::default())
        .await
        .unwrap();
    rig.until_processed(group, 1).await;
    rig.views[0].fall_behind();
    rig.services[1].delete("one").await.unwrap();
    deploy_slowly(&rig, "one", &http_app()).await.unwrap().unwrap();
    rig.views[0].set_lease(LeaseState::Expired);
    rig
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_missed_a_deletion_stores_no_new_checkpoint() {
    for (named, group) in [("", "$fn-one-a"), ("$Default", "$fn-one/a/$Default")] {
        let rig = replace_app_unnoticed(named, group).await;
        let world = &rig.world;
        world.send("d", "2");
        world.until(|| world.members(group).is_empty() || world.checkpoint(0, group).is_some()).await;
        assert_eq!(world.checkpoint(0, group), None, "{group}");

        rig.workers.seen.lock().clear();
        rig.deploy("one", app(&["a"], named)).await;
        assert_eq!(got(&rig, "a", "2").await, ["1", "2"], "{group}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_missed_a_deletion_stores_no_dead_letter() {
    let rig = replace_app_unnoticed("alarms", "alarms").await;
    let world = &rig.world;
    *rig.workers.handler.lock() = handler(|_, call| match &*super::fakes::bodies(&call.inputs[0].1)[0] {
        "2" => throws("broken"),
        _ => outputs(&[]),
    });
    world.send("d", "2");
    world.send("other", "3");
    world.until(|| world.members("alarms").is_empty() || world.checkpoint(0, "alarms") != Some(1)).await;
    assert_eq!(world.documents("route/parked/"), []);
}

/// The named group keeps its claim, so the partition accepts the deleted app's commit.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_app_does_not_read_the_state_of_a_late_commit() {
    let keep = handler(|_, _| outputs(&[("$state", json!({ "key": "eA==" }))]));
    let rig = Rig::with(1, 1, "wasm", keep, |options| options);
    let (world, asks) = (&rig.world, &rig.world.hub.asks);
    rig.deploy("one", app(&["a"], "alarms")).await;
    world.until(|| world.checkpoint(0, "alarms").is_some()).await;
    asks.next(Fate::stray());
    let _retry = asks.hold(Fate::lost());
    world.send("d", "1");
    world.until(|| !asks.is_scripted()).await;
    rig.services[0].delete("one").await.unwrap();
    rig.deploy("one", app(&["other"], "")).await;
    assert!(asks.deliver_stray(0));
    assert_eq!(world.document("fn/s/one/a/0/key", 0), b"x");

    rig.deploy("one", app(&["a"], "alarms")).await;
    rig.until_processed("$fn-one/a/alarms", 1).await;
    let (.., call) = rig.workers.seen.lock().iter().rfind(|(_, name, _)| name == "a").cloned().unwrap();
    assert!(call.inputs.contains(&("$state".to_owned(), Value::json(&json!({})))), "{:?}", call.inputs);
    assert_eq!(world.document("fn/s/one/a/0@2/key", 0), b"x");
    let manifest: Json = serde_json::from_slice(&rig.views[0].setting("function-app/one").value).unwrap();
    assert_eq!(manifest["incarnation"], 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_version_gets_no_incarnation() {
    let rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
    rig.deploy("one", http_app()).await;
    // An incarnation that came with a later version would hide the app's own state.
    rig.deploy("one", http_app()).await;
    let manifest: Json = serde_json::from_slice(&rig.views[0].setting("function-app/one").value).unwrap();
    assert_eq!(manifest.get("incarnation"), None);
}

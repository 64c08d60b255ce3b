//! Functions whose bindings name the same consumer group, in new apps and in apps of earlier releases.

use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::{Hub, HubError};
use fleetline_types::{MemberId, Offset, PartitionId};
use serde_json::{Value as Json, json};

use super::external::status_with;
use super::fakes::{Rig, bodies, classic, handler, outputs};

const P: PartitionId = PartitionId(0);

fn rig() -> Rig {
    Rig::new(1, 1, handler(|_, _| outputs(&[])))
}

/// A hub with the record `1`, which a group has processed in its epoch 1.
async fn rig_with_checkpoint(group: &str) -> Rig {
    let rig = rig();
    rig.world.send("d", "1");
    let hub = rig.world.node(1);
    hub.claim(P, group, MemberId(7), 1).await.unwrap();
    hub.checkpoint(P, group, 1, Offset(1)).await.unwrap();
    rig
}

pub fn app(functions: &[&str], group: &str) -> Json {
    let trigger = json!({ "type": "eventHubTrigger", "name": "e", "consumerGroup": group });
    functions.iter().map(|name| json!({ "name": name, "bindings": [trigger] })).collect()
}

/// The epoch of a group's last claim.
fn epoch(rig: &Rig, group: &str) -> u64 {
    rig.world.hub.streams(P).checkpoint(group).unwrap().epoch
}

pub async fn damage_first_version(rig: &Rig, app: &str) {
    let node = &rig.views[0];
    let setting = node.setting(&format!("function-app/{app}"));
    let mut manifest: Json = serde_json::from_slice(&setting.value).unwrap();
    manifest["versions"][0]["metadata"]["id"] = json!("missing");
    node.devices().put_setting(&setting.name, manifest.to_string().into(), setting.version).await.unwrap();
}

/// Waits until a function has been given `last`, and returns all that it has been given.
pub async fn got(rig: &Rig, function: &str, last: &str) -> Vec<String> {
    let all = || -> Vec<String> {
        let seen = rig.workers.seen.lock();
        let calls = seen.iter().filter(|(_, name, _)| name == function);
        calls.flat_map(|(_, _, call)| bodies(&call.inputs[0].1)).collect()
    };
    rig.world.until(|| all().iter().any(|body| body == last)).await;
    all()
}

/// In one app, in two apps, and after the app that had the name was deleted.
#[tokio::test(flavor = "multi_thread")]
async fn every_function_gets_every_record() {
    for group in ["$Default", "alarms", &"x".repeat(256)] {
        let rig = rig();
        rig.deploy("one", app(&["a"], group)).await;
        rig.world.send("d", "1");
        assert_eq!(got(&rig, "a", "1").await, ["1"]);
        rig.deploy("two", app(&["b", "c"], group)).await;
        rig.world.send("d", "2");
        for function in ["a", "b", "c"] {
            assert_eq!(got(&rig, function, "2").await, ["1", "2"], "{function} in {group}");
        }
        for name in ["one", "two"] {
            rig.services[0].delete(name).await.unwrap();
        }
        rig.deploy("two", app(&["d"], group)).await;
        assert_eq!(got(&rig, "d", "2").await, ["1", "2"], "{group}");
    }
}

/// Only a later version of the new app has the function `b`.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_app_inherits_nothing_from_an_incomplete_deletion() {
    for (named, prefix, suffix) in [("", "$fn-one-", ""), ("$Default", "$fn-one/", "/$Default")] {
        let rig = rig();
        rig.deploy("one", app(&["a", "b"], named)).await;
        rig.world.send("d", "1");
        for function in ["a", "b"] {
            rig.until_processed(&format!("{prefix}{function}{suffix}"), 1).await;
        }
        rig.world.put_document("fn/s/one/a/0/key", b"state");
        *rig.world.hub.asks.failing.lock() = Some(HubError::Invalid("made to fail".into()));
        rig.services[0].delete("one").await.unwrap();
        let archive = rig.archive(&app(&["a"], named), &json!({}));
        let refused =
            rig.services[0].deploy("one", archive, Default::default()).await.unwrap_err().to_string();
        assert!(refused.contains("the deleted app one"), "{refused}");

        *rig.world.hub.asks.failing.lock() = None;
        rig.workers.seen.lock().clear();
        rig.deploy("one", app(&["a"], named)).await;
        rig.world.send("d", "2");
        assert_eq!(got(&rig, "a", "2").await, ["1", "2"], "{named}");
        assert_eq!(rig.world.documents("fn/s/one/"), []);
        rig.deploy("one", app(&["a", "b"], named)).await;
        assert_eq!(got(&rig, "b", "2").await, ["1", "2"], "{named}");
    }
}

/// Only an earlier version of the other app has the function `c`.
#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_spares_an_app_with_a_similar_name() {
    let rig = rig();
    rig.world.send("d", "1");
    let all = [
        ("a-b", "c", "", "$fn-a-b-c"),
        ("a-b", "d", "$Default", "$fn-a-b/d/$Default"),
        ("a", "b-e", "", "$fn-a-b-e"),
    ];
    for (name, function, named, group) in all {
        if name == "a" {
            rig.store_old(name, &app(&[function], named), classic(), &[]).await;
        } else {
            rig.deploy(name, app(&[function], named)).await;
        }
        rig.until_processed(group, 1).await;
    }
    rig.services[0].delete("a").await.unwrap();
    assert_eq!(all.map(|(.., group)| rig.world.checkpoint(0, group)), [Some(1), Some(1), None]);
}

/// The damaged version is not active, so no node hosts its function.
#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_spares_a_similar_app_whose_metadata_is_damaged() {
    let rig = rig();
    rig.world.send("d", "1");
    let all = [("a-b", "c", "$fn-a-b-c"), ("a-b", "d", "$fn-a-b-d"), ("a", "e", "$fn-a-e")];
    for (name, function, group) in all {
        rig.deploy(name, app(&[function], "")).await;
        rig.until_processed(group, 1).await;
    }
    damage_first_version(&rig, "a-b").await;
    rig.services[0].delete("a").await.unwrap();
    assert_eq!(all.map(|(.., group)| rig.world.checkpoint(0, group)), [Some(1), Some(1), None]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_new_function_with_a_dash_starts_in_a_private_group() {
    let rig = rig();
    rig.store_old("a", &app(&["b-c"], ""), classic(), &[]).await;
    rig.world.send("d", "1");
    rig.until_processed("$fn-a-b-c", 1).await;
    rig.deploy("a", app(&["b-c", "b-d"], "")).await;
    rig.until_processed("$fn-a/b-d/$fn-a-b-d", 1).await;
    rig.world.send("d", "2");
    rig.until_processed("$fn-a-b-c", 1).await;
    assert_eq!(got(&rig, "b-c", "2").await, ["1", "2"]);
}

/// The group of `b-own` has its own checkpoint, that of `b-c` has another app's, and that of `b-new` has none.
#[tokio::test(flavor = "multi_thread")]
async fn with_damaged_metadata_a_function_keeps_only_a_group_that_may_be_its_own() {
    let rig = rig();
    rig.world.send("d", "1");
    rig.store_old("a", &app(&["b-own"], ""), classic(), &[]).await;
    rig.until_processed("$fn-a-b-own", 1).await;
    for (name, function) in [("a", "e"), ("a-b", "c"), ("a-b", "d")] {
        rig.deploy(name, app(&[function], "")).await;
        rig.until_processed(&format!("$fn-{name}-{function}"), 1).await;
    }
    damage_first_version(&rig, "a").await;
    rig.deploy("a", app(&["b-own", "b-c", "b-new"], "")).await;
    let manifest: Json = serde_json::from_slice(&rig.views[0].setting("function-app/a").value).unwrap();
    assert_eq!(manifest["privateGroups"], json!(["$fn-a/b-c/$fn-a-b-c", "$fn-a/b-new/$fn-a-b-new"]));
    rig.world.send("d", "2");
    for function in ["b-own", "b-c", "b-new"] {
        assert_eq!(got(&rig, function, "2").await, ["1", "2"], "{function}");
    }
}

/// Programs that watch the lag of a named group still find it, also after a rename. A private group goes with its app.
#[tokio::test(flavor = "multi_thread")]
async fn the_only_user_of_a_name_keeps_it() {
    let rig = rig();
    rig.deploy("one", app(&["a"], "alarms")).await;
    rig.deploy("two", app(&["b"], "alarms")).await;
    rig.world.send("d", "1");
    rig.until_processed("alarms", 1).await;
    rig.until_processed("$fn-two/b/alarms", 1).await;
    rig.services[0].delete("two").await.unwrap();
    assert_eq!(rig.world.checkpoint(0, "$fn-two/b/alarms"), None);
    let before = epoch(&rig, "alarms");
    rig.deploy("one", app(&["renamed"], "alarms")).await;
    rig.world.until(|| epoch(&rig, "alarms") > before).await;
    rig.world.send("d", "2");
    assert_eq!(got(&rig, "renamed", "2").await, ["2"]);
}

/// The function goes on where it was, and the old owner is fenced.
#[tokio::test(flavor = "multi_thread")]
async fn checkpoints_carry_over() {
    let rig = rig_with_checkpoint("$Default").await;
    rig.store_old("one", &app(&["a"], "$Default"), classic(), &[]).await;
    rig.world.send("d", "2");
    rig.until_processed("$fn-one/a/$Default", 1).await;
    assert_eq!(got(&rig, "a", "2").await, ["2"]);
    let late = rig.world.node(1).checkpoint(P, "$Default", 1, Offset(2)).await;
    assert!(matches!(late, Err(HubError::Fenced { .. })), "{late:?}");
    assert_eq!(rig.world.checkpoint(0, "$Default"), Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_group_of_a_stored_app_is_split() {
    let rig = rig_with_checkpoint("alarms").await;
    rig.store_old("one", &app(&["a", "b"], "alarms"), classic(), &[]).await;
    rig.world.send("d", "2");
    for function in ["a", "b"] {
        rig.until_processed(&format!("$fn-one/{function}/alarms"), 1).await;
        assert_eq!(got(&rig, function, "2").await, ["2"]);
    }
}

/// Dashes can make the generated group names of two functions equal.
#[tokio::test(flavor = "multi_thread")]
async fn generated_names_that_collide() {
    let rig = rig();
    rig.deploy("a-b", app(&["c"], "")).await;
    rig.store_old("a", &app(&["b-c"], ""), classic(), &[]).await;
    for group in ["$fn-a-b/c/$fn-a-b-c", "$fn-a/b-c/$fn-a-b-c"] {
        rig.world.until(|| rig.world.checkpoint(0, group).is_some()).await;
    }
    rig.world.send("d", "1");
    assert_eq!([got(&rig, "c", "1").await, got(&rig, "b-c", "1").await], [["1"], ["1"]]);
}

/// The first function may be running, or be left in an earlier version. It keeps its group either way.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_function_does_not_inherit_a_colliding_generated_name() {
    for function_of_next_version in ["c", "other"] {
        let rig = rig();
        rig.deploy("a-b", app(&["c"], "")).await;
        rig.world.send("d", "1");
        rig.until_processed("$fn-a-b-c", 1).await;
        rig.deploy("a-b", app(&[function_of_next_version], "")).await;
        rig.deploy("a", app(&["b-c"], "")).await;
        rig.world.send("d", "2");
        assert_eq!(got(&rig, "b-c", "2").await, ["1", "2"]);

        rig.deploy("a-b", app(&["c"], "")).await;
        rig.deploy("a", app(&["b-c"], "")).await;
        rig.world.send("d", "3");
        for group in ["$fn-a-b-c", "$fn-a/b-c/$fn-a-b-c"] {
            rig.world.until(|| rig.world.checkpoint(0, group) == Some(rig.world.end(0))).await;
        }
        assert_eq!(rig.world.checkpoint(0, "$fn-a-b/c/$fn-a-b-c"), None);
    }
}

/// Only an earlier version of the other app names the group, so no node hosts its function.
#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_spares_a_group_that_another_app_has_named() {
    let rig = rig();
    rig.world.send("d", "1");
    for (name, function, named, group) in [
        ("other", "a", "$fn-one-x", "$fn-one-x"),
        ("other", "b", "", "$fn-other-b"),
        ("one", "c", "", "$fn-one-c"),
    ] {
        rig.deploy(name, app(&[function], named)).await;
        rig.until_processed(group, 1).await;
    }
    rig.services[0].delete("one").await.unwrap();
    assert_eq!(["$fn-one-x", "$fn-one-c"].map(|group| rig.world.checkpoint(0, group)), [Some(1), None]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_claim_is_reported() {
    let rig = rig();
    let hub = rig.world.node(1);
    for number in 0..1000 {
        hub.claim(P, &format!("pod-{number}"), MemberId(1), 1).await.unwrap();
    }
    rig.deploy("app", app(&["a"], "alarms")).await;
    status_with(&rig, "lastError", "delete unused groups").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missed_records_are_reported() {
    let rig = rig();
    for body in ["0", "1", "2", "3"] {
        rig.world.send("d", body);
    }
    rig.world.hub.lose_records(0, 1..3);
    rig.deploy("app", app(&["a"], "alarms")).await;
    assert_eq!(got(&rig, "a", "3").await, ["0", "3"]);
    status_with(&rig, "lastError", "2 records of partition 0").await;
}

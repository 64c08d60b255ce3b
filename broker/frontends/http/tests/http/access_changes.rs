//! Changes of policies and CAs that open or close more than they seem to.

use fleetline_access::audit::Audit;
use serde_json::{Value, json};

use crate::integration::client::Reply;
use crate::integration::hub_file;
use crate::integration::world::{POLICY_KEY, World};

async fn put(world: &World, target: &str, value: &Value) -> Reply {
    world.owner("PUT", &format!("/hub/settings/{target}"), &["If-Match: *"], &value.to_string()).await
}

async fn get(world: &World, name: &str) -> Value {
    world.owner("GET", &format!("/hub/settings/{name}"), &[], "").await.json()
}

/// A hub whose policy `app` has `entries` in the list `field`, and its policies with that list emptied.
async fn hub_with(field: &str, entries: Value) -> (World, Value) {
    let world = hub_file::world();
    let mut policies = get(&world, "policies").await;
    policies["app"] = json!({ "rights": ["serviceConnect"], "primaryKey": POLICY_KEY, "secondaryKey": POLICY_KEY, field: entries });
    let reply = put(&world, "policies", &policies).await;
    assert_eq!(reply.status, 204, "{reply:?}");
    let mut emptied = get(&world, "policies").await;
    emptied["app"][field] = json!([]);
    (world, emptied)
}

async fn apply(world: &World, policies: &Value) -> Value {
    let file = json!({ "sections": { "policies": policies } });
    world.owner("POST", "/hub/apply", &[], &file.to_string()).await.json()
}

#[tokio::test]
async fn an_emptied_or_dropped_list_is_refused_and_a_star_lifts_the_limit() {
    for (field, entry) in [("devices", "plant-*"), ("actions", "twins/read"), ("streams", "alarms")] {
        let (world, emptied) = hub_with(field, json!([entry])).await;
        let before = get(&world, "policies").await;
        let mut dropped = emptied.clone();
        dropped["app"].as_object_mut().unwrap().remove(field);
        let mut new = before.clone();
        new["new"] = emptied["app"].clone();
        for policies in [&emptied, &dropped, &new] {
            let reply = put(&world, "policies", policies).await;
            assert!(reply.status == 400 && reply.error_text().contains("`*`"), "{reply:?}");
            let report = apply(&world, policies).await;
            assert!(report["problems"].to_string().contains("`*`"), "{report}");
            assert_eq!(get(&world, "policies").await, before);
        }
        dropped["app"]["devices"] = json!(["*"]);
        dropped["app"]["actions"] = json!(["*"]);
        let report = put(&world, "policies?report=true", &dropped).await.json();
        assert!(report["access"].to_string().contains("policy app gains on the whole hub"), "{report}");
    }
}

#[tokio::test]
async fn a_back_end_neither_reads_keys_nor_creates_policies() {
    let (world, _) = hub_with("rights", json!(["registryWrite", "serviceConnect"])).await;
    let policies = get(&world, "policies").await.to_string();
    let login = world.policy("app");
    assert_eq!(world.request(&login, "GET", "/devices", &[], b"").await.status, 200);
    assert_eq!(world.request(&login, "GET", "/hub/settings/policies", &[], b"").await.status, 401);
    let reply =
        world.request(&login, "PUT", "/hub/settings/policies", &["If-Match: *"], policies.as_bytes()).await;
    assert_eq!(reply.status, 401);
}

#[tokio::test]
async fn the_audit_log_has_the_difference_without_keys() {
    let folder = tempfile::tempdir().unwrap();
    let (world, mut policies) = hub_with("devices", json!(["plant-*"])).await;
    let audit = Audit::open(folder.path(), false).unwrap();
    *world.hub.audit.lock() = Some(audit.clone());
    let new_key = "bmV3IGtleSBvZiB0aGUgcG9saWN5IGFwcCAxMjM0NTY=";
    policies["app"]["devices"] = json!(["lab-*"]);
    policies["app"]["primaryKey"] = new_key.into();
    assert_eq!(put(&world, "policies", &policies).await.status, 204);
    let line = audit.read(0, 10).await.unwrap().concat();
    for part in ["policy app gains", "lab-*", "policy app loses", "plant-*", "primaryKey"] {
        assert!(line.contains(part), "{part}: {line}");
    }
    assert!(!line.contains(new_key) && !line.contains(POLICY_KEY), "{line}");
}

#[tokio::test]
async fn a_change_of_a_twin_shows_nothing_to_a_policy_that_may_not_read_twins() {
    for (actions, shows_twin) in [("*", true), ("twins/write", false), ("!twins/read", false)] {
        let (world, _) = hub_with("actions", json!([actions])).await;
        world.add_device("d").await;
        let twin = json!({ "tags": { "a": "hunter2" }, "properties": { "desired": { "b": "hunter2" } } });
        assert_eq!(world.owner("PATCH", "/twins/d", &[], &twin.to_string()).await.status, 200);
        for method in ["PATCH", "PUT"] {
            let reply = world.request(&world.policy("app"), method, "/twins/d", &[], b"{}").await;
            assert_eq!((reply.status, &reply.json()["deviceId"]), (200, &json!("d")));
            assert_eq!(reply.json().to_string().contains("hunter2"), shows_twin, "{method} with {actions}");
        }
    }
}

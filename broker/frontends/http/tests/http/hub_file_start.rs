//! A starting node's hub file writes only what the file has changed.

use fleetline_runtime::ownership::applied;
use serde_json::{Value, json};

use crate::integration::hub_file::world;
use crate::integration::world::{DEVICE_KEY, POLICY_KEY, World};

const NEW_KEY: &str = "CCECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

/// Returns the changes as `SECTION.NAME`.
async fn send(world: &World, body: Value) -> Vec<String> {
    let report = world.owner("POST", "/hub/apply", &[], &body.to_string()).await.json();
    assert_eq!((&report["problems"], &report["failure"]), (&json!([]), &Value::Null), "{report}");
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let name = |change: &Value| format!("{}.{}", text(&change["section"]), text(&change["name"]));
    report["changes"].as_array().unwrap().iter().map(name).collect()
}

async fn start(world: &World, sections: &Value) -> Vec<String> {
    send(world, json!({ "sections": sections, "start": "apply" })).await
}

async fn apply(world: &World, sections: &Value) -> Vec<String> {
    send(world, json!({ "sections": sections })).await
}

async fn get(world: &World, path: &str) -> Value {
    world.owner("GET", path, &[], "").await.json()
}

async fn edit(world: &World, path: &str, change: impl FnOnce(&mut Value)) {
    let mut value = get(world, path).await;
    change(&mut value);
    let reply = world.owner("PUT", path, &["If-Match: *"], &value.to_string()).await;
    assert!(reply.status < 300, "{reply:?}");
}

fn file() -> Value {
    let policy = json!({ "rights": ["serviceConnect"], "primaryKey": POLICY_KEY });
    json!({
        "policies": { "rotated": policy, "deleted": policy },
        "access": { "tls13Only": false },
        "devices": {
            "pump": { "primaryKey": DEVICE_KEY, "status": "enabled", "tags": { "site": 1 } },
            "gone": { "primaryKey": DEVICE_KEY },
        },
    })
}

/// Starts with [`file`], and revokes everything that it grants.
async fn revoked() -> World {
    let world = world();
    assert_eq!(start(&world, &file()).await.len(), 4);
    edit(&world, "/hub/settings/policies", |policies| {
        policies["rotated"]["primaryKey"] = NEW_KEY.into();
        policies["rotated"]["devices"] = json!(["pump"]);
        policies.as_object_mut().unwrap().remove("deleted");
    })
    .await;
    edit(&world, "/hub/settings/access", |access| access["tls13Only"] = true.into()).await;
    edit(&world, "/devices/pump", |device| {
        device["authentication"]["symmetricKey"]["primaryKey"] = NEW_KEY.into();
        device["status"] = "disabled".into();
    })
    .await;
    assert_eq!(world.owner("DELETE", "/devices/gone", &[], "").await.status, 204);
    world
}

async fn primary_key(world: &World, device: &str) -> Value {
    get(world, &format!("/devices/{device}")).await["authentication"]["symmetricKey"]["primaryKey"].take()
}

#[tokio::test]
async fn an_unchanged_file_undoes_nothing_unless_it_is_applied_on_request() {
    let world = revoked().await;
    for _ in 0..2 {
        assert_eq!(start(&world, &file()).await, [""; 0]);
    }
    let mut file = file();
    file["policies"]["rotated"]["devices"] = json!(["*"]);
    let expected = ["policies.deleted", "policies.rotated", "access.", "devices.gone", "devices.pump"];
    assert_eq!(apply(&world, &file).await, expected);
}

#[tokio::test]
async fn a_change_of_another_field_brings_nothing_back() {
    let world = revoked().await;
    let mut file = file();
    for name in ["rotated", "deleted"] {
        file["policies"][name]["rights"] = json!(["registryRead"]);
    }
    for name in ["pump", "gone"] {
        file["devices"][name]["tags"] = json!({ "site": 2 });
    }
    file["access"]["hostNames"] = json!(["other.example"]);
    assert_eq!(start(&world, &file).await, ["policies.rotated", "access.", "devices.pump"]);
    let policy = get(&world, "/hub/settings/policies").await["rotated"].take();
    assert_eq!(
        [&policy["rights"], &policy["devices"], &policy["primaryKey"]],
        [&json!(["registryRead"]), &json!(["pump"]), &json!(NEW_KEY)]
    );
    assert_eq!(get(&world, "/hub/settings/access").await["tls13Only"], true);
    let twin = get(&world, "/twins/pump").await;
    assert_eq!([&twin["tags"]["site"], &twin["status"]], [&json!(2), &json!("disabled")]);
    assert_eq!(primary_key(&world, "pump").await, NEW_KEY);
}

#[tokio::test]
async fn new_credentials_in_the_file_are_written() {
    let world = revoked().await;
    let mut file = file();
    file["devices"]["gone"]["primaryKey"] = POLICY_KEY.into();
    file["devices"]["pump"] = json!({ "primaryThumbprint": "AB".repeat(20) });
    assert_eq!(start(&world, &file).await, ["devices.gone", "devices.pump"]);
    assert_eq!(primary_key(&world, "gone").await, POLICY_KEY);
    assert_eq!(get(&world, "/devices/pump").await["authentication"]["type"], "selfSigned");
}

#[tokio::test]
async fn a_start_repeats_neither_its_old_file_nor_a_file_that_was_applied_on_request() {
    let world = world();
    let with = |key: &str| json!({ "devices": { "pump": { "primaryKey": key } } });
    start(&world, &with(DEVICE_KEY)).await;
    apply(&world, &with(POLICY_KEY)).await;
    assert_eq!(start(&world, &with(DEVICE_KEY)).await, [""; 0]);
    assert_eq!(world.owner("POST", "/hub/devices/pump/revoke-keys", &[], "").await.status, 200);
    assert_eq!(start(&world, &with(POLICY_KEY)).await, [""; 0]);
    assert_eq!(start(&world, &with(NEW_KEY)).await, ["devices.pump"]);
}

#[tokio::test]
async fn an_entry_that_was_dropped_and_listed_again_is_created() {
    let world = revoked().await;
    let mut without = file();
    without["devices"].as_object_mut().unwrap().remove("gone");
    assert_eq!(start(&world, &without).await, [""; 0]);
    assert_eq!(start(&world, &file()).await, ["devices.gone"]);
}

#[tokio::test]
async fn the_entries_of_a_list_change_one_by_one() {
    let world = world();
    let route = |name: &str, condition: &str| json!({ "name": name, "condition": condition, "endpointNames": ["events"] });
    let with = |condition| json!({ "routing": { "builtIn": "routed", "routes": [route("a", "true"), route("b", "true"), route("c", condition)] } });
    start(&world, &with("true")).await;
    edit(&world, "/hub/settings/routing", |routing| {
        routing["routes"].as_array_mut().unwrap().remove(0);
        routing["routes"][0]["condition"] = "false".into();
    })
    .await;
    assert_eq!(start(&world, &with("x = '1'")).await, ["routing.routes.c"]);
}

/// Release 0.5.0 has stored listings, but no digests.
#[tokio::test]
async fn without_digests_a_start_creates_only_entries_that_no_file_has_listed() {
    for mode in ["apply", "record"] {
        let world = revoked().await;
        for (section, records) in applied::all(&*world.node).await.unwrap() {
            for key in records.keys() {
                applied::set(&*world.node, &section, key, None).await.unwrap();
            }
        }
        let mut file = file();
        if mode == "apply" {
            file["devices"]["new"] = Value::Null;
        }
        let changes = send(&world, json!({ "sections": file, "start": mode })).await;
        assert_eq!(changes, Vec::from_iter((mode == "apply").then_some("devices.new")));
        file["devices"]["pump"]["tags"]["site"] = 2.into();
        assert_eq!(start(&world, &file).await, ["devices.pump"]);
        assert_eq!(primary_key(&world, "pump").await, NEW_KEY);
    }
}

//! A caller gets no more than its policy says, and no new key is easy to guess.

use fleetline_devices::{Condition, DeviceKey, Op, PutDevice};
use serde_json::{Value, json};

use crate::integration::client::Reply;
use crate::integration::world::{DEVICE_KEY, World};

/// Sends a request with the policy `name`, after restricting it to these actions.
async fn post(world: &World, name: &str, actions: &[&str], path: &str, body: &Value) -> Reply {
    let actions = actions.iter().map(|action| (*action).to_owned()).collect();
    world.hub.set(|settings| settings.policies.get_mut(name).unwrap().actions = actions);
    world.request(&world.policy(name), "POST", path, &[], body.to_string().as_bytes()).await
}

#[tokio::test]
async fn a_bulk_request_writes_twins_only_with_the_action_for_twins() {
    let world = World::new();
    world.add_device("d").await;
    let bulk = async |actions: &[&str], item: &Value| {
        post(&world, "registryReadWrite", actions, "/devices", &json!([item])).await.status
    };
    for item in [
        json!({ "id": "d", "importMode": "updateTwin", "properties": { "desired": { "valve": 1 } } }),
        json!({ "id": "d", "importMode": "updateTwinIfMatchETag", "twinETag": "*", "tags": { "a": 1 } }),
        json!({ "id": "tagged", "importMode": "create", "tags": { "a": 1 } }),
        json!({ "id": "configured", "properties": { "desired": { "valve": 1 } } }),
    ] {
        assert_eq!(bulk(&["!twins/write"], &item).await, 401, "{item}");
        assert_eq!(bulk(&[], &item).await, 200, "{item}");
    }
    let plain = json!({ "id": "plain", "tags": {}, "properties": { "desired": {} } });
    assert_eq!(bulk(&["!twins/write"], &plain).await, 200);
}

#[tokio::test]
async fn a_bulk_update_keeps_the_fields_that_it_does_not_mention() {
    let world = World::new();
    let scope = "ms-azure-iot-edge://gateway-637";
    let bulk = async |items: Value| post(&world, "registryReadWrite", &[], "/devices", &items).await.status;
    let created = json!([
        { "id": "gateway", "capabilities": { "iotEdge": true }, "deviceScope": scope },
        { "id": "leaf", "deviceScope": scope, "status": "disabled", "statusReason": "lost" },
    ]);
    assert_eq!(bulk(created).await, 200);
    let specs = || ["gateway", "leaf"].map(|id| world.hub.view(&DeviceKey::device(id)).device.spec);
    let before = specs();
    let update = |id: &str| json!({ "id": id, "importMode": "update", "tags": { "site": "b" } });
    assert_eq!(bulk(json!([update("gateway"), update("leaf")])).await, 200);
    assert_eq!(specs(), before);
    assert_eq!(bulk(json!([{ "id": "leaf", "deviceScope": null }])).await, 200);
    assert_eq!(specs(), before);
    // The second is the .NET SDK's form of a device whose scope was cleared.
    for removal in [
        json!([{ "id": "leaf", "parentScopes": [] }]),
        json!([{ "id": "leaf", "capabilities": { "iotEdge": false }, "deviceScope": null }]),
    ] {
        assert_eq!(bulk(json!([{ "id": "leaf", "deviceScope": scope }])).await, 200);
        assert_eq!(specs(), before);
        assert_eq!(bulk(removal).await, 200);
        let [_, leaf] = specs();
        assert!(leaf.parent_scopes.is_empty() && leaf.device_scope.is_empty());
    }
}

#[tokio::test]
async fn a_bulk_update_merges_its_tags_and_desired_properties() {
    let world = World::new();
    let twin = async || world.owner("GET", "/twins/d", &[], "").await.json();
    let bulk = async |item: Value| post(&world, "iothubowner", &[], "/devices", &json!([item])).await.status;
    let first = json!({ "id": "d", "tags": { "a": 1 }, "properties": { "desired": { "a": 1 } } });
    assert_eq!(bulk(first).await, 200);
    assert_eq!(twin().await["properties"]["desired"]["$version"], 2, "a new twin is written once");
    for (mode, name) in [("update", "b"), ("createOrUpdate", "c")] {
        let part = json!({ name: 1 });
        let item = json!({ "id": "d", "importMode": mode, "tags": part, "properties": { "desired": part } });
        assert_eq!(bulk(item).await, 200);
        assert_eq!(twin().await["properties"]["desired"][name], 1);
    }
    let before = twin().await;
    assert_eq!(before["tags"], json!({ "a": 1, "b": 1, "c": 1 }));
    assert_eq!(bulk(json!({ "id": "d", "tags": { "a": 2 }, "properties": { "desired": {} } })).await, 200);
    assert_eq!(twin().await["properties"], before["properties"]);
    assert_eq!(bulk(json!({ "id": "d", "tags": 1 })).await, 400);
}

fn keys(primary: &str, secondary: &str) -> Value {
    json!({ "symmetricKey": { "primaryKey": primary, "secondaryKey": secondary } })
}

#[tokio::test]
async fn new_short_keys_are_refused_and_stored_short_keys_stay() {
    let world = World::new();
    let key = DeviceKey::device("old");
    let old = PutDevice {
        key: key.clone(),
        condition: Condition::absent(),
        new_primary_key: "AA==".into(),
        new_secondary_key: DEVICE_KEY.into(),
        ..PutDevice::default()
    };
    world.hub.apply_to(&key, Op::PutDevice(old));
    let exists = ["If-Match: *"];
    for (path, headers, authentication, status) in [
        ("/devices/new", &[][..], keys("AA==", DEVICE_KEY), 400),
        ("/devices/old/modules/m", &[][..], keys(DEVICE_KEY, "AA=="), 400),
        ("/devices/old", &exists[..], keys("AQ==", DEVICE_KEY), 400),
        ("/devices/old", &exists[..], keys("AA==", DEVICE_KEY), 200),
        ("/devices/old", &exists[..], keys(DEVICE_KEY, "AA=="), 200),
    ] {
        let body = json!({ "authentication": authentication }).to_string();
        assert_eq!(world.owner("PUT", path, headers, &body).await.status, status, "{path} {body}");
    }

    let item = |number: usize| {
        let key = if number.is_multiple_of(2) { "AA==" } else { DEVICE_KEY };
        json!({ "id": format!("d{number}"), "authentication": keys(key, DEVICE_KEY) })
    };
    let result = post(&world, "iothubowner", &[], "/devices", &(0..10).map(item).collect()).await.json();
    let refused: Vec<&Value> =
        result["errors"].as_array().unwrap().iter().map(|error| &error["deviceId"]).collect();
    assert_eq!(json!(refused), json!(["d0", "d2", "d4", "d6", "d8"]));
    for number in 0..10 {
        assert_eq!(world.hub.find(&DeviceKey::device(format!("d{number}"))).is_some(), number % 2 == 1);
    }
    assert!(result["errors"][0]["errorStatus"].to_string().contains("allowShortKeys"), "{result}");
    let body = json!([item(0)]).to_string();
    assert_eq!(world.owner("POST", "/devices?allowShortKeys=true", &[], &body).await.status, 200);
    assert_eq!(world.hub.view(&DeviceKey::device("d0")).device.spec.auth.primary_key, "AA==");
}

#[tokio::test]
async fn a_caller_who_may_only_look_gets_no_secrets_from_twins() {
    let world = World::new();
    world.add_device("d").await;
    let desired = json!({
        "runtime": { "registryCredentials": { "acr": { "username": "puller", "password": "hunter2" } } },
        "update": { "url": "https://hub.example/updates/7/d?sig=1.hunter2" },
    });
    let patch = json!({ "properties": { "desired": desired } }).to_string();
    assert_eq!(world.owner("PATCH", "/twins/d", &[], &patch).await.status, 200);
    for (actions, may_see) in [(&[][..], true), (&["twins/read"][..], false)] {
        let query = async |text: &str| {
            post(&world, "service", actions, "/devices/query", &json!({ "query": text })).await
        };
        for reply in [
            query("SELECT * FROM devices").await,
            query("SELECT properties.desired.runtime AS a, properties.desired.update AS b FROM devices")
                .await,
            world.request(&world.policy("service"), "GET", "/twins/d", &[], b"").await,
            world.request(&world.policy("service"), "GET", "/digitaltwins/d", &[], b"").await,
        ] {
            let text = reply.json().to_string();
            assert!(text.contains("puller") && text.contains("hunter2") == may_see, "{text}");
        }
        for text in [
            "SELECT properties.desired.runtime.registryCredentials.acr.password AS a FROM devices",
            "SELECT deviceId FROM devices WHERE STARTSWITH(properties.desired.update.url, 'h')",
        ] {
            assert_eq!(query(text).await.status, if may_see { 200 } else { 401 }, "{text}");
        }
    }
}

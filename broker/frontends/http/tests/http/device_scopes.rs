//! The routes with which an IoT Edge gateway reads its downstream devices.

use fleetline_devices::DeviceKey;
use fleetline_hub::memory::Fate;
use serde_json::{Value, json};

use crate::integration::client::Reply;
use crate::integration::world::{DEVICE_KEY, World};

const OTHER_KEY: &str = "ZZECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

fn keys(primary: &str) -> Value {
    json!({ "symmetricKey": { "primaryKey": primary, "secondaryKey": OTHER_KEY } })
}

async fn bulk(world: &World, items: Value) {
    let reply = world.owner("POST", "/devices", &[], &items.to_string()).await;
    assert_eq!(reply.status, 200, "{reply:?}");
}

/// Creates a device below the gateway that has the scope `parent`, and returns the device's own scope.
async fn add(world: &World, id: &str, is_edge: bool, parent: Option<&str>) -> String {
    let parents = Vec::from_iter(parent);
    let device = json!({ "deviceId": id, "capabilities": { "iotEdge": is_edge }, "parentScopes": parents });
    let reply = world.owner("PUT", &format!("/devices/{id}"), &[], &device.to_string()).await;
    assert_eq!(reply.status, 200, "{reply:?}");
    reply.json()["deviceScope"].as_str().unwrap_or_default().to_owned()
}

/// `top` has the children `leaf` and `middle`, and `middle` has the child `deep`. `other` has the child `foreign`.
async fn hierarchy() -> World {
    let world = World::new();
    let top = add(&world, "top", true, None).await;
    add(&world, "leaf", false, Some(&top)).await;
    let middle = add(&world, "middle", true, Some(&top)).await;
    add(&world, "deep", false, Some(&middle)).await;
    let other = add(&world, "other", true, None).await;
    add(&world, "foreign", false, Some(&other)).await;
    world
}

/// A request of a gateway's `$edgeHub`, with the token of a policy.
async fn ask(world: &World, gateway: &str, method: &str, route: &str, body: Value) -> Reply {
    let target = format!("/devices/{gateway}/modules/%24edgeHub/{route}");
    world.owner(method, &target, &[], &body.to_string()).await
}

fn ids(reply: &Reply, list: &str, field: &str) -> Vec<String> {
    assert_eq!(reply.status, 200, "{reply:?}");
    reply.json()[list].as_array().unwrap().iter().map(|one| one[field].as_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn a_gateway_pages_through_its_children() {
    let world = hierarchy().await;
    let mut next =
        Some("/devices/top/modules/$edgeHub/devicesAndModulesInDeviceScope?deviceCount=1".to_owned());
    let mut devices = Vec::new();
    let mut modules = Vec::new();
    while let Some(link) = next {
        let reply = world.owner("GET", &link, &[], "").await;
        devices.extend(ids(&reply, "devices", "deviceId"));
        modules.extend(ids(&reply, "modules", "deviceId"));
        next = reply.json()["continuationLink"].as_str().map(str::to_owned);
    }
    devices.sort();
    modules.sort();
    assert_eq!(devices, ["leaf", "middle", "top"]);
    assert_eq!(modules, ["middle", "middle", "top", "top"]);

    let nested = json!({ "authChain": "middle;top", "pageSize": 10, "continuationLink": "" });
    let reply = ask(&world, "top", "POST", "devicesAndModulesInTargetDeviceScope", nested).await;
    assert_eq!(ids(&reply, "devices", "deviceId"), ["middle", "deep"]);
    assert_eq!(reply.json()["continuationLink"], Value::Null);
}

#[tokio::test]
async fn a_gateway_reads_only_the_devices_below_it() {
    let world = hierarchy().await;
    let get = async |gateway: &str, target: &str| {
        let body = json!({ "targetDeviceId": target, "authChain": format!("{target};{gateway}") });
        ask(&world, gateway, "POST", "getDeviceAndModuleOnBehalfOf", body).await
    };
    for target in ["top", "leaf", "deep"] {
        assert_eq!(ids(&get("top", target).await, "devices", "deviceId"), [target]);
    }
    for (gateway, target) in
        [("top", "foreign"), ("top", "missing"), ("top", ""), ("middle", "top"), ("middle", "leaf")]
    {
        assert_eq!(get(gateway, target).await.error(), "InvalidDeviceScope", "{gateway} reads {target}");
    }
    let foreign = json!({ "authChain": "other;top" });
    let reply = ask(&world, "top", "POST", "devicesAndModulesInTargetDeviceScope", foreign).await;
    assert_eq!(reply.error(), "InvalidDeviceScope");

    let route = "deviceAndModuleInDeviceScope?targetDeviceId=middle&targetModuleId=%24edgeAgent";
    assert_eq!(
        ids(&ask(&world, "top", "GET", route, Value::Null).await, "modules", "moduleId"),
        ["$edgeAgent"]
    );

    // The new gateway `middle` isn't the parent of the former gateway's children.
    assert_eq!(world.owner("DELETE", "/devices/middle", &["If-Match: *"], "").await.status, 204);
    let top = world.owner("GET", "/devices/top", &[], "").await.json();
    add(&world, "middle", true, top["deviceScope"].as_str()).await;
    assert_eq!(get("top", "deep").await.error(), "InvalidDeviceScope");
}

#[tokio::test]
async fn a_single_thumbprint_fills_both_fields() {
    let world = hierarchy().await;
    let top = world.owner("GET", "/devices/top", &[], "").await.json();
    let thumbprint = "AB".repeat(20);
    for (path, field) in
        [("/devices/x", "primaryThumbprint"), ("/devices/x/modules/m", "secondaryThumbprint")]
    {
        let authentication = json!({ "type": "selfSigned", "x509Thumbprint": { field: thumbprint } });
        let body = json!({ "deviceScope": top["deviceScope"], "authentication": authentication });
        assert_eq!(world.owner("PUT", path, &[], &body.to_string()).await.status, 200);
    }
    let both = json!({ "primaryThumbprint": thumbprint, "secondaryThumbprint": thumbprint });
    for route in
        ["devicesAndModulesInDeviceScope", "deviceAndModuleInDeviceScope?targetDeviceId=x&targetModuleId=m"]
    {
        let result = ask(&world, "top", "GET", route, Value::Null).await.json();
        for list in ["devices", "modules"] {
            let found = result[list].as_array().unwrap().iter().find(|one| one["deviceId"] == "x").unwrap();
            assert_eq!(found["authentication"]["x509Thumbprint"], both, "{route}, {list}");
        }
    }
}

#[tokio::test]
async fn other_modules_of_a_gateway_read_nothing() {
    let world = hierarchy().await;
    let module = json!({ "authentication": { "symmetricKey": { "primaryKey": DEVICE_KEY, "secondaryKey": DEVICE_KEY } } });
    assert_eq!(world.owner("PUT", "/devices/top/modules/m", &[], &module.to_string()).await.status, 200);
    for (module, status) in [("m", 400), ("%24edgeHub", 401)] {
        let target = format!("/devices/top/modules/{module}/devicesAndModulesInDeviceScope");
        assert_eq!(world.device("top/modules/m", "GET", &target, &[], b"").await.status, status, "{module}");
    }
}

#[tokio::test]
async fn a_policy_gets_only_the_keys_that_it_may_read() {
    let world = hierarchy().await;
    let list = "/devices/top/modules/%24edgeHub/devicesAndModulesInDeviceScope";
    assert_eq!(world.request(&world.policy("device"), "GET", list, &[], b"").await.status, 401);

    world.hub.set(|settings| {
        settings.policies.get_mut("iothubowner").unwrap().devices = vec!["top".into(), "middle".into()];
    });
    assert_eq!(ids(&world.owner("GET", list, &[], "").await, "devices", "deviceId"), ["top", "middle"]);
    let body = json!({ "targetDeviceId": "leaf" });
    assert_eq!(
        ask(&world, "top", "POST", "getDeviceAndModuleOnBehalfOf", body).await.error(),
        "InvalidDeviceScope"
    );
}

/// A slow body or a frozen node can delay a request after its token was verified.
#[tokio::test]
async fn a_request_that_a_revocation_overtakes_reads_and_sets_no_keys() {
    let requests = [
        ("top/modules/$edgeHub", "GET", "/%24edgeHub/devicesAndModulesInDeviceScope", 200),
        ("top/modules/$edgeHub", "POST", "/%24edgeHub/getDeviceAndModuleOnBehalfOf", 200),
        ("top", "GET", "", 200),
        ("top", "GET", "/%24edgeHub", 200),
        ("top", "PUT", "/%24edgeHub", 200),
        ("top", "DELETE", "/m", 204),
    ];
    for (caller, method, route, success) in requests {
        let spare = json!({ "symmetricKey": { "secondaryKey": "" } });
        for (change, refusal) in [
            (json!({ "id": "top", "status": "disabled" }), Some(404)),
            (json!({ "id": "top", "authentication": keys(OTHER_KEY) }), Some(401)),
            (json!({ "id": "top", "authentication": spare }), None),
        ] {
            let world = hierarchy().await;
            // `$edgeHub` has no keys, and so uses those of its device.
            let setup = json!([{ "id": "top", "authentication": keys(DEVICE_KEY) }, { "id": "top", "moduleId": "m" }]);
            bulk(&world, setup).await;
            // The token's check passes, and the next read waits.
            world.hub.questions.next(Fate::done());
            let release = world.hub.questions.hold(Fate::done());
            let overtake = async {
                while world.hub.questions.is_scripted() {
                    tokio::task::yield_now().await;
                }
                bulk(&world, json!([change])).await;
                release.send(()).unwrap();
            };
            let target = format!("/devices/top/modules{route}");
            let body: &[u8] = if method.starts_with('P') { br#"{"targetDeviceId":"leaf"}"# } else { b"" };
            let (reply, ()) =
                tokio::join!(world.device(caller, method, &target, &["If-Match: *"], body), overtake);
            assert_eq!(reply.status, refusal.unwrap_or(success), "{method} {target} after {change}");
        }
    }
}

#[tokio::test]
async fn a_delayed_change_of_a_revoked_gateway_sets_no_keys() {
    for (change, status) in [
        (json!({ "id": "top", "status": "disabled" }), 404),
        (json!({ "id": "top", "authentication": keys(OTHER_KEY) }), 503),
        (json!({ "id": "top", "statusReason": "this revokes nothing" }), 200),
    ] {
        let world = hierarchy().await;
        bulk(&world, json!([{ "id": "top", "authentication": keys(DEVICE_KEY) }])).await;
        let release = world.hub.asks.hold(Fate::done());
        let overtake = async {
            while world.hub.asks.is_scripted() {
                tokio::task::yield_now().await;
            }
            bulk(&world, json!([change])).await;
            release.send(()).unwrap();
        };
        let body = json!({ "authentication": keys(DEVICE_KEY) }).to_string();
        let target = "/devices/top/modules/%24edgeHub";
        let (reply, ()) =
            tokio::join!(world.device("top", "PUT", target, &["If-Match: *"], body.as_bytes()), overtake);
        assert_eq!(reply.status, status, "{change}");
        let stored = world.hub.view(&DeviceKey::module("top", "$edgeHub")).device.spec.auth;
        assert_eq!(stored.primary_key == DEVICE_KEY, status == 200, "{change}");
    }
}

/// Delays each read of a request in turn. Meanwhile `middle` and `deep` leave the caller's scope, and then get new keys.
#[tokio::test]
async fn a_delayed_request_reads_no_keys_that_were_set_outside_its_scope() {
    const NEW_KEY: &str = "YYECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
    let requests = [
        ("GET", "devicesAndModulesInDeviceScope", ""),
        ("POST", "devicesAndModulesInTargetDeviceScope", r#"{"authChain":"middle;top"}"#),
        (
            "POST",
            "getDeviceAndModuleOnBehalfOf",
            r#"{"targetDeviceId":"middle","targetModuleId":"$edgeHub"}"#,
        ),
    ];
    let revocations = [
        json!({ "id": "middle", "parentScopes": [] }),
        json!({ "id": "top", "capabilities": { "iotEdge": false } }),
    ];
    for (method, route, body) in requests {
        for revocation in &revocations {
            for earlier_reads in 0..100 {
                let world = hierarchy().await;
                bulk(&world, json!([{ "id": "top", "authentication": keys(DEVICE_KEY) }])).await;
                (0..earlier_reads).for_each(|_| world.hub.questions.next(Fate::done()));
                let release = world.hub.questions.hold(Fate::done());
                let target = format!("/devices/top/modules/%24edgeHub/{route}");
                let mut request =
                    Box::pin(world.device("top/modules/$edgeHub", method, &target, &[], body.as_bytes()));
                let delayed = async {
                    while world.hub.questions.is_scripted() {
                        tokio::task::yield_now().await;
                    }
                };
                tokio::select! {
                    reply = &mut request => {
                        assert!(ids(&reply, "modules", "deviceId").contains(&"middle".to_owned()), "{route}");
                        assert!(earlier_reads > 3, "{route}");
                        break;
                    }
                    () = delayed => {}
                }
                bulk(&world, json!([revocation])).await;
                let rotated = [("middle", None), ("middle", Some("$edgeHub")), ("deep", None)].map(
                    |(id, module)| json!({ "id": id, "moduleId": module, "authentication": keys(NEW_KEY) }),
                );
                bulk(&world, json!(rotated)).await;
                release.send(()).unwrap();
                let reply = request.await.json().to_string();
                assert!(!reply.contains(NEW_KEY), "{route} after {earlier_reads} reads and {revocation}");
            }
        }
    }
}

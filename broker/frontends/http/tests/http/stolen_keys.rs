//! One request revokes a stolen key of a device or of a policy.

use fleetline_hub::provisioning::REGISTRATIONS_PREFIX;
use fleetline_runtime::{Codec, Table};
use serde_json::{Value, json};

use crate::integration::world::{DEVICE_KEY, POLICY_KEY, World};

async fn revoke(world: &World, path: &str) -> Value {
    let reply = world.owner("POST", &format!("/hub/{path}/revoke-keys"), &[], "").await;
    assert_eq!(reply.status, 200, "{reply:?}");
    reply.json()
}

#[tokio::test]
async fn a_device_loses_both_keys_and_the_credentials_of_its_modules() {
    let world = World::new();
    world.add_device("d").await;
    let keys = json!({ "symmetricKey": { "primaryKey": DEVICE_KEY, "secondaryKey": DEVICE_KEY } });
    let thumbprint =
        json!({ "type": "selfSigned", "x509Thumbprint": { "primaryThumbprint": "AB".repeat(20) } });
    for (module, authentication) in [("a", keys), ("b", thumbprint)] {
        let body = json!({ "authentication": authentication }).to_string();
        let reply =
            world.device("d", "PUT", &format!("/devices/d/modules/{module}"), &[], body.as_bytes()).await;
        assert_eq!(reply.status, 200, "{reply:?}");
    }
    let upload = world.device("d", "POST", "/devices/d/files", &[], br#"{"blobName":"f"}"#).await.json();
    let url = format!("/uploads/d/f{}", upload["sasToken"].as_str().unwrap());
    let write = async || world.connect().call("PUT", &url, &["x-ms-blob-type: BlockBlob"], b"x").await.status;
    assert_eq!(write().await, 201);

    let answer = revoke(&world, "devices/d").await;
    assert_eq!([&answer["modules"], &answer["status"]], [&json!(["a", "b"]), &json!("enabled")]);
    assert_eq!(world.device("d", "GET", "/devices/d/modules", &[], b"").await.status, 401);
    assert_eq!(write().await, 403);
    let modules = world.owner("GET", "/devices/d/modules", &[], "").await.json().to_string();
    assert!(!modules.contains(DEVICE_KEY) && !modules.contains("ABAB"), "{modules}");
    let device = world.owner("GET", "/devices/d", &[], "").await.json();
    assert_eq!(device["authentication"]["symmetricKey"]["primaryKey"], answer["primaryKey"]);
}

#[tokio::test]
async fn a_gateway_and_a_provisioned_device_are_disabled() {
    let world = World::new();
    world.owner("PUT", "/devices/gateway", &[], r#"{"capabilities":{"iotEdge":true}}"#).await;
    world.add_device("Pump").await;
    let partition = world.context.gateway.partition_of("pump");
    let registrations = Table::new(REGISTRATIONS_PREFIX, Codec::RAW);
    registrations.upsert(&*world.node, partition, "pump", &"{}".into()).await.unwrap();
    for device in ["gateway", "Pump"] {
        let answer = revoke(&world, &format!("devices/{device}")).await;
        assert_eq!([&answer["modules"], &answer["status"]], [&json!([]), &json!("disabled")]);
        assert!(answer["remaining"][0].as_str().unwrap().contains("is disabled now"), "{answer}");
    }
}

#[tokio::test]
async fn a_device_without_a_key_is_left_unchanged() {
    let world = World::new();
    let body = r#"{"authentication":{"type":"certificateAuthority"}}"#;
    let before = world.owner("PUT", "/devices/d", &[], body).await.json();
    assert_eq!(world.owner("POST", "/hub/devices/d/revoke-keys", &[], "").await.status, 400);
    assert_eq!(world.owner("GET", "/devices/d", &[], "").await.json()["etag"], before["etag"]);
    for path in ["/hub/devices/nobody/revoke-keys", "/hub/policies/nobody/revoke-keys"] {
        assert_eq!(world.owner("POST", path, &[], "").await.status, 404);
    }
}

#[tokio::test]
async fn a_policy_loses_both_keys_and_the_answer_names_what_they_could_read() {
    let world = World::new();
    let reader = world.policy("registryRead");
    let own = world.request(&reader, "POST", "/hub/policies/registryRead/revoke-keys", &[], b"").await;
    assert_eq!(own.status, 401);
    let answer = revoke(&world, "policies/registryRead").await;
    assert_eq!(world.request(&reader, "GET", "/devices", &[], b"").await.status, 401);
    let policies = world.owner("GET", "/hub/settings/policies", &[], "").await.json();
    assert_eq!(policies["registryRead"]["primaryKey"], answer["primaryKey"]);
    assert!(!policies["registryRead"].to_string().contains(POLICY_KEY));
    let remaining = answer["remaining"].to_string();
    assert!(remaining.contains("keys of devices") && !remaining.contains("create"), "{remaining}");
}

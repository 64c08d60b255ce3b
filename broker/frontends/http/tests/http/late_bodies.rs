//! Requests whose caller loses its access between the head and the body.

use std::sync::Arc;
use std::time::Duration;

use fleetline_access::ip_filter::Access;
use fleetline_http_front::StreamsApi;
use fleetline_hub::devices::hub::{DeviceHub as _, LeaseState};
use fleetline_hub::named_streams::{self, StreamRetention};
use tokio::io::AsyncWriteExt as _;

use crate::integration::client::{Client, read_reply};
use crate::integration::uploads::{BLOCK_BLOB, address, begin};
use crate::integration::world::{DEVICE_KEY, POLICY_KEY, VERSION, World};

fn world() -> World {
    let mut world = World::new();
    let streams = StreamsApi::new(world.node.clone(), world.discards());
    Arc::get_mut(&mut world.context).unwrap().mounts.push(streams);
    world
}

/// Sends the head, calls `meanwhile` when the hub waits for the body, and returns the status.
async fn send_late(
    world: &World,
    request: &str,
    header: &str,
    body: &str,
    meanwhile: impl FnOnce(&World),
) -> u16 {
    let mut client = send_head(world, request, header, body.len()).await;
    meanwhile(world);
    client.io.write_all(body.as_bytes()).await.unwrap();
    read_reply(&mut client.io, false).await.status
}

/// Returns when the hub waits for the body.
async fn send_head(world: &World, request: &str, header: &str, length: usize) -> Client {
    let head =
        format!("{request} HTTP/1.1\r\nhost: hub.example\r\n{header}\r\ncontent-length: {length}\r\n\r\n");
    let mut client = world.connect();
    client.io.write_all(head.as_bytes()).await.unwrap();
    // The clock is paused, so this limit passes as soon as nothing else can happen.
    let early = tokio::time::timeout(Duration::from_secs(1), read_reply(&mut client.io, false)).await;
    assert!(early.is_err(), "{early:?}");
    client
}

/// Replaces the primary key of all policies, and sets their secondary key.
fn rotate(world: &World, secondary: &str) {
    world.hub.set(|settings| {
        for policy in settings.policies.values_mut() {
            (policy.primary_key, policy.secondary_key) = (DEVICE_KEY.to_owned(), secondary.to_owned());
        }
    });
}

fn restrict_owner(world: &World, action: &str) {
    world
        .hub
        .set(|settings| settings.policies.get_mut("iothubowner").unwrap().actions = vec![action.to_owned()]);
}

#[tokio::test(start_paused = true)]
async fn a_service_changes_nothing_after_a_revocation() {
    type Change = fn(&World);
    let cases: [(&str, Change, u16); 8] = [
        ("the key is kept", |world| rotate(world, POLICY_KEY), 201),
        ("the token expires", |world| world.hub.advance(2 * 3_600_000), 201),
        ("the lease is renewed", |world| world.node.set_lease(LeaseState::Expired), 201),
        ("the key is revoked", |world| rotate(world, DEVICE_KEY), 401),
        ("the permission is removed", |world| restrict_owner(world, "twins/read"), 401),
        ("the address is denied", |world| world.hub.set(|settings| settings.access = Access::nobody()), 401),
        ("another permission is removed", |world| restrict_owner(world, "!functions/write"), 503),
        ("the lease is lost", |world| world.node.set_lease(LeaseState::Lost), 503),
    ];
    for (name, change, expected) in cases {
        let world = world();
        let login = world.policy("iothubowner");
        let status =
            send_late(&world, "PUT /hub/streams/alarms", &login, r#"{"partitions":2}"#, change).await;
        assert_eq!(status, expected, "{name}");
        assert_eq!(world.node.settings().streams().get("alarms").is_some(), expected == 201, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_event_is_stored_after_a_revocation() {
    for (secondary, expected, count) in [(POLICY_KEY, 201, 1), (DEVICE_KEY, 401, 0)] {
        let world = world();
        let stream = named_streams::create(world.node.as_ref(), "alarms", 1, StreamRetention::default())
            .await
            .unwrap();
        let login = world.policy("service");
        let status =
            send_late(&world, "POST /alarms/messages", &login, "x", |world| rotate(world, secondary)).await;
        assert_eq!(status, expected);
        assert_eq!(world.hub.records_in(stream.partition(0).unwrap()).len(), count);
    }
}

#[tokio::test(start_paused = true)]
async fn a_revoked_policy_sends_no_telemetry_for_a_device() {
    for (secondary, expected) in [(POLICY_KEY, 204), (DEVICE_KEY, 401)] {
        let world = world();
        world.add_device("d").await;
        let (request, login) = (format!("POST /devices/d/messages/events?{VERSION}"), world.policy("device"));
        assert_eq!(
            send_late(&world, &request, &login, "x", |world| rotate(world, secondary)).await,
            expected
        );
    }
}

#[tokio::test(start_paused = true)]
async fn no_file_is_stored_after_the_key_of_its_url_is_revoked() {
    for (secondary, expected) in [(POLICY_KEY, 201), (DEVICE_KEY, 403)] {
        let world = world();
        world.add_device("d").await;
        let request = format!("PUT {}", address(&begin(&world, "f").await, ""));
        assert_eq!(
            send_late(&world, &request, BLOCK_BLOB, "x", |world| rotate(world, secondary)).await,
            expected
        );
    }
}

/// The telemetry of a neighbor makes the node apply the fence before the body arrives.
#[tokio::test(start_paused = true)]
async fn a_revoked_device_sends_no_telemetry() {
    for (status, key, expected) in
        [("enabled", DEVICE_KEY, 204), ("disabled", DEVICE_KEY, 404), ("enabled", POLICY_KEY, 401)]
    {
        let world = world();
        let gateway = &world.context.gateway;
        let mut ids = (0..100).map(|number| format!("n{number}"));
        let neighbor = ids.find(|id| gateway.partition_of(id) == gateway.partition_of("d")).unwrap();
        world.add_device(&neighbor).await;
        let mut device = world.add_device("d").await;
        let request = format!("POST /devices/d/messages/events?{VERSION}");
        let mut client = send_head(&world, &request, &world.own("d"), 4).await;

        device["status"] = status.into();
        device["authentication"]["symmetricKey"] =
            serde_json::json!({ "primaryKey": key, "secondaryKey": key });
        assert_eq!(world.owner("PUT", "/devices/d", &["If-Match: *"], &device.to_string()).await.status, 200);
        let target = format!("/devices/{neighbor}/messages/events");
        for _ in 0..2 {
            assert_eq!(world.device(&neighbor, "POST", &target, &[], b"x").await.status, 204);
        }

        client.io.write_all(b"late").await.unwrap();
        assert_eq!(read_reply(&mut client.io, false).await.status, expected);
        assert_eq!(world.hub.records().len(), 2 + usize::from(expected == 204));
    }
}

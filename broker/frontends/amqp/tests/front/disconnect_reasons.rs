//! The address and the disconnect reason that a device's session stores, and the memory of refused logins.

use std::time::Duration;

use fleetline_amqp::performative::{Close, Performative};
use fleetline_devices::{DeviceKey, DisconnectReason};
use fleetline_hub::devices::activity::Activity;
use fleetline_hub::devices::connections::Link;
use fleetline_hub::devices::trouble::TroubleQuery;
use tokio::time::sleep;

use crate::integration::world::{DEVICE_KEY, POLICY_KEY, World};

const EVENTS: &str = "/devices/a/messages/events";

/// The reasons in a device's disconnect events so far.
fn reasons(world: &World, device: &str) -> Vec<String> {
    let events = world.hub.events().into_iter().filter(|event| event.device == device);
    let properties = events.flat_map(|event| event.properties);
    properties
        .filter(|property| property.name == DisconnectReason::PROPERTY)
        .map(|property| property.value)
        .collect()
}

/// The devices `a` and `b` share a connection. If nothing else ends the session of `b`, the connection's silence does.
#[tokio::test(start_paused = true)]
async fn each_device_of_a_connection_stores_its_own_reason() {
    for (event, of_a, of_b) in [
        ("detach", "clientDisconnect", "keepAliveTimeout"),
        ("close", "clientDisconnect", "clientDisconnect"),
        ("drop", "connectionLost", "connectionLost"),
        ("garbage", "protocolError", "protocolError"),
        ("expiry", "tokenExpired", "keepAliveTimeout"),
        ("disable", "revoked", "keepAliveTimeout"),
        ("policy", "revoked", "keepAliveTimeout"),
        ("stop", "nodeStopped", "nodeStopped"),
    ] {
        let world = World::new().await;
        let seconds = if event == "expiry" { 20 } else { 100_000 };
        let token = world.signed("hub.example/devices/a", POLICY_KEY, seconds, Some("device"));
        let mut client = world.client_of(&[token, world.token("b")]).await;
        let link = client.sender(EVENTS).await;
        client.sender("/devices/b/messages/events").await;
        match event {
            "detach" => client.detach(link).await,
            "close" => client.send(0, &Performative::Close(Close::default()), &[]).await,
            "drop" => drop(client),
            // A frame that is shorter than its header.
            "garbage" => client.bytes(&[0, 0, 0, 1, 2, 0, 0, 0]).await,
            "expiry" => assert_eq!(client.detached(link).await, "amqp:unauthorized-access"),
            "disable" => world.disable("a"),
            "policy" => {
                world.hub.set(|settings| drop(settings.policies.remove("device")));
                world.connections.starting_with("a")[0].set(Link::LAPSED);
            }
            _ => world.context.stop(),
        }
        sleep(Duration::from_secs(3600)).await;
        for (device, expected) in [("a", of_a), ("b", of_b)] {
            let activity = Activity::of(&world.hub.view(&DeviceKey::device(device)));
            assert_eq!(activity.reason.map(DisconnectReason::name), Some(expected), "{event} {device}");
            assert_eq!(activity.address.as_deref(), Some("10.1.2.3"));
            assert_eq!(reasons(&world, device), [expected], "{event} {device}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_login_at_another_node_is_a_takeover() {
    let world = World::new().await;
    let other = world.on_node(2);
    let (mut first, mut second) = (world.device("a").await, other.device("a").await);
    let link = first.sender(EVENTS).await;
    second.sender(EVENTS).await;
    first.detached(link).await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(reasons(&world, "a"), ["takenOver"]);
}

#[tokio::test(start_paused = true)]
async fn expired_and_wrong_tokens_are_counted() {
    let world = World::new().await;
    let mut client = world.client_of(&[]).await;
    let query = TroubleQuery { device: Some("a".to_owned()), limit: 1, ..TroubleQuery::default() };
    for (count, key, seconds) in [(1, DEVICE_KEY, -100), (2, POLICY_KEY, 100)] {
        assert_eq!(client.put_token(&world.signed("hub.example/devices/a", key, seconds, None)).await, 401);
        let refused = world.connections.refusals().select(&query).remove(0);
        assert_eq!((refused.count, refused.address.as_str()), (count, "10.1.2.3"));
        assert_eq!(refused.cause.contains("expired"), seconds < 0, "{}", refused.cause);
    }
}

//! The address and the disconnect reason that a device's session stores, and the memory of refused logins.

use fleetline_devices::{DeviceKey, DisconnectReason};
use fleetline_hub::devices::activity::Activity;
use fleetline_hub::devices::connections::Link;
use fleetline_hub::devices::trouble::TroubleQuery;
use fleetline_mqtt::{Connect, Version, Will};

use crate::integration::client::{Client, events, settle};
use crate::integration::world::World;

/// Logs the device `a` in with a will and a token that lasts so many seconds. Returns the response too.
async fn log_in(world: &World, version: Version, token_secs: i64, keep_alive: u16) -> (Client, String) {
    let (token, topic) = (world.token("hub.example/devices/a", token_secs), events("a"));
    let mut connect = Connect::new(version, "a");
    connect.username = Some("hub.example/a/?api-version=2021-04-12");
    connect.password = Some(token.as_bytes());
    connect.keep_alive = keep_alive;
    connect.will = Some(Will { topic: &topic, payload: b"gone", ..Will::default() });
    let mut client = world.open();
    client.connect(&connect).await;
    let response = client.next().await;
    (client, response)
}

/// The reasons in the disconnect events so far.
fn reasons(world: &World) -> Vec<String> {
    let properties = world.hub.events().into_iter().flat_map(|event| event.properties);
    properties
        .filter(|property| property.name == DisconnectReason::PROPERTY)
        .map(|property| property.value)
        .collect()
}

/// Connects the device `a`, and ends its connection for this reason.
async fn end_for(world: &mut World, version: Version, reason: &str) {
    let token_secs = if reason == "tokenExpired" { 20 } else { 100_000 };
    let (mut client, response) = log_in(world, version, token_secs, 600).await;
    assert!(response.starts_with("connack 0x00"), "{response}");
    match reason {
        "clientDisconnect" => client.disconnect(0).await,
        "connectionLost" => drop(client),
        "keepAliveTimeout" | "tokenExpired" => drop(client.until_end().await),
        "protocolError" => client.publish("another/topic", b"x", 1).await,
        "revoked" => world.connections.set_all(Link::LAPSED),
        "nodeStopped" | "nodeLost" => world.restart(reason == "nodeStopped").await,
        other => panic!("{other}"),
    }
    settle().await;
}

#[tokio::test(start_paused = true)]
async fn each_end_stores_its_reason_and_only_a_clean_disconnect_cancels_the_will() {
    let all = "clientDisconnect connectionLost keepAliveTimeout tokenExpired protocolError revoked nodeStopped nodeLost";
    for version in [Version::V311, Version::V5] {
        for reason in all.split(' ') {
            let mut world = World::new().await;
            end_for(&mut world, version, reason).await;
            let activity = Activity::read(&*world.node, &DeviceKey::device("a")).await.unwrap().unwrap();
            assert_eq!(activity.reason.map(DisconnectReason::name), Some(reason));
            assert_eq!((activity.connected, activity.address.as_deref()), (false, Some("10.1.2.3")));
            assert_eq!(reasons(&world), [reason]);
            assert_eq!(world.wills().len(), usize::from(reason != "clientDisconnect"), "{reason}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_fenced_connection_reports_no_second_reason() {
    let world = World::new().await;
    let mut first = world.connect("a").await;
    let mut second = world.connect("a").await;
    first.until_end().await;
    assert_eq!(Activity::of(&world.view("a")).reason, None);
    world.disable("a");
    second.until_end().await;
    settle().await;
    assert_eq!(reasons(&world), ["takenOver", "revoked"]);
}

#[tokio::test(start_paused = true)]
async fn refusals_of_the_node_and_of_the_leader_are_counted() {
    let world = World::new().await;
    world.disable("a");
    let query = TroubleQuery { device: Some("a".to_owned()), limit: 1, ..TroubleQuery::default() };
    for (count, token_secs, cause) in [(1, -100, "expired"), (2, 100, "disabled")] {
        let (_, response) = log_in(&world, Version::V311, token_secs, 60).await;
        assert!(response.starts_with("connack 0x05"), "{response}");
        let refused = world.connections.refusals().select(&query).remove(0);
        assert_eq!((refused.count, refused.address.as_str()), (count, "10.1.2.3"));
        assert!(refused.cause.contains(cause), "{}", refused.cause);
    }
}

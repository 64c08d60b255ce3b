//! State that outlives a connection: subscriptions, and the will.

use std::time::Duration;

use fleetline_hub::memory::Fate;
use fleetline_hub::stream::HubError;
use fleetline_mqtt::encode::{self, DisconnectOut};
use fleetline_mqtt::{QoS, Version, Will, reason};

use crate::integration::client::settle;
use crate::integration::world::World;

const COMMANDS: &str = "devices/a/messages/devicebound/#";
const DESIRED: &str = "$iothub/twin/PATCH/properties/desired/#";

fn will() -> Will<'static> {
    Will { topic: "devices/a/messages/events/k=v", payload: b"gone", ..Will::default() }
}

/// [MQTT-3.1.2-8]: the will is sent when the connection ends without DISCONNECT, whatever ends it; once.
#[tokio::test(start_paused = true)]
async fn wills_of_broken_connections() {
    for how in ["socket", "violation", "silence", "takeover", "disconnect with will"] {
        let world = World::new().await;
        let mut client = world
            .connected("a", Version::V5, |connect| {
                (connect.will, connect.keep_alive) = (Some(will()), 10);
            })
            .await;
        assert_eq!(world.wills(), [""; 0]);
        match how {
            "socket" => drop(client),
            "violation" => client.send(&[0xd0, 0]).await,
            "silence" => tokio::time::sleep(Duration::from_secs(16)).await,
            "takeover" => drop(world.connect("a").await),
            // [MQTT5-3.14.4-3]
            _ => client.disconnect(reason::DISCONNECT_WITH_WILL).await,
        }
        settle().await;
        assert_eq!(world.wills(), ["gone"], "{how}");
        world.connect("a").await.disconnect(0).await;
        settle().await;
        assert_eq!(world.wills(), ["gone"], "{how}");
    }
}

/// [MQTT-3.14.4-3]: DISCONNECT discards it. Who is disabled sends none either.
#[tokio::test(start_paused = true)]
async fn wills_that_are_not_sent() {
    for version in [Version::V311, Version::V5] {
        let world = World::new().await;
        let mut client = world.connected("a", version, |connect| connect.will = Some(will())).await;
        client.disconnect(0).await;
        assert_eq!(client.until_end().await, [""; 0]);
        settle().await;
        let client = world.connected("a", version, |connect| connect.will = Some(will())).await;
        world.disable("a");
        settle().await;
        drop(client);
        settle().await;
        assert_eq!(world.wills(), [""; 0]);
        assert!(!world.view("a").session.unwrap().connected);
    }
}

/// The will comes behind the last record of its connection.
#[tokio::test(start_paused = true)]
async fn wills_wait_for_records() {
    let world = World::new().await;
    let mut client = world.connected("a", Version::V311, |connect| connect.will = Some(will())).await;
    world.hub.appends.held.send_replace(true);
    client.telemetry("a", "last", 1).await;
    drop(client);
    settle().await;
    assert_eq!((world.records().len(), world.wills().len()), (0, 0));
    world.hub.appends.held.send_replace(false);
    settle().await;
    assert_eq!((world.records().len(), world.wills().len()), (1, 1));
}

/// [MQTT-3.2.2-1..3], [MQTT-3.1.2-4..6]: a session that is kept is there again with its subscriptions;
/// who asks for a fresh one, or had a clean one, begins with nothing.
#[tokio::test(start_paused = true)]
async fn session_present() {
    let world = World::new().await;
    let kept = "connack 0x00 present=true";
    let fresh = "connack 0x00 present=false";
    let (mut client, answer) = world.login("a", Version::V311, |_| {}).await;
    assert_eq!(answer, fresh);
    client.subscribe(1, &[(COMMANDS, QoS::AtLeastOnce), (DESIRED, QoS::AtMostOnce)]).await;
    client.disconnect(0).await;
    settle().await;
    world.command("a", b"while away");
    // Without a SUBSCRIBE.
    let (mut client, answer) = world.login("a", Version::V311, |_| {}).await;
    assert_eq!(answer, kept);
    assert!(client.next().await.ends_with(" while away"));
    world.desire("a", "{\"x\":1}");
    assert!(client.next().await.ends_with(" {\"x\":1,\"$version\":2}"));
    // Also after a takeover, and in the other version.
    let (_client, answer) = world.login("a", Version::V5, |_| {}).await;
    assert_eq!(answer, kept);
    assert_eq!(world.view("a").session.unwrap().subscriptions.len(), 2);
    // A fresh one that is kept.
    let (_client, answer) = world.login("a", Version::V5, |connect| connect.clean_start = true).await;
    assert_eq!(answer, fresh);
    assert_eq!(world.view("a").session.unwrap().subscriptions.len(), 0);
    let (mut client, answer) = world.login("a", Version::V5, |_| {}).await;
    assert_eq!(answer, kept);
    client.subscribe(1, &[(COMMANDS, QoS::AtLeastOnce)]).await;
    // One that goes on with it and isn't kept: it ends with its connection.
    let (mut client, answer) =
        world.login("a", Version::V5, |connect| connect.properties.session_expiry = 0).await;
    assert_eq!(answer, kept);
    assert!(client.next().await.ends_with(" while away"));
    client.disconnect(0).await;
    settle().await;
    assert_eq!(world.login("a", Version::V5, |_| {}).await.1, fresh);
    let (client, answer) = world.login("a", Version::V311, |connect| connect.clean_start = true).await;
    assert_eq!(answer, fresh);
    drop(client);
    settle().await;
    let (_client, answer) = world.login("a", Version::V311, |_| {}).await;
    assert_eq!(answer, fresh);
}

/// A partition has no leader for as long as you like while devices go: each session ends once it has one again, and
/// the will comes then, not when the device is back.
#[tokio::test(start_paused = true)]
async fn ends_that_nobody_hears() {
    let world = World::new().await;
    let clients = [
        world.connected("a", Version::V5, |connect| connect.will = Some(will())).await,
        world.connect("b").await,
    ];
    *world.hub.asks.failing.lock() = Some(HubError::Unavailable("partition 0".to_owned()));
    drop(clients);
    tokio::time::sleep(Duration::from_secs(3600)).await;
    assert!(world.view("a").session.unwrap().connected && world.connections.is_empty());
    *world.hub.asks.failing.lock() = None;
    tokio::time::sleep(Duration::from_secs(30)).await;
    for device in ["a", "b"] {
        assert!(!world.view(device).session.unwrap().connected, "{device}");
    }
    assert_eq!(world.wills(), ["gone"]);
}

/// Whom the node stops is told so (0x8B), and its session is closed with its will.
#[tokio::test(start_paused = true)]
async fn shutdown() {
    use fleetline_hub::devices::connections::Link;
    let world = World::new().await;
    let mut client = world.connected("a", Version::V5, |connect| connect.will = Some(will())).await;
    let mut old = world.connect("b").await;
    world.connections.set_all(Link::SHUTDOWN);
    assert_eq!(
        (client.until_end().await, old.until_end().await),
        (vec!["disconnect 0x8b".to_owned()], vec![])
    );
    settle().await;
    assert!(!world.view("a").session.unwrap().connected && world.connections.is_empty());
}

/// MQTT 5, sections 3.1.2.11.2 and 3.14.2.2.2: a session is kept for as long as CONNECT says, or DISCONNECT after it.
#[tokio::test(start_paused = true)]
async fn session_expiry() {
    let world = World::new().await;
    let expiry = |seconds: u32| {
        move |connect: &mut fleetline_mqtt::Connect<'_>| connect.properties.session_expiry = seconds
    };
    let good_bye = |seconds| {
        let mut out = Vec::new();
        encode::disconnect_v5(
            &mut out,
            &DisconnectOut { session_expiry: Some(seconds), ..DisconnectOut::default() },
        )
        .unwrap();
        out
    };
    let away = async |seconds| {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        world.login("a", Version::V5, expiry(60)).await
    };
    let (client, _) = away(0).await;
    drop(client);
    let (client, answer) = away(58).await;
    assert_eq!(answer, "connack 0x00 present=true");
    drop(client);
    let (mut client, answer) = away(61).await;
    assert_eq!(answer, "connack 0x00 present=false");
    client.send(&good_bye(120)).await;
    let (mut client, answer) = away(118).await;
    assert_eq!(answer, "connack 0x00 present=true");
    client.send(&good_bye(0)).await;
    assert_eq!(away(1).await.1, "connack 0x00 present=false");
    // A session that was to end with its connection can't be made persistent afterwards.
    let mut client = world.connected("b", Version::V5, expiry(0)).await;
    client.send(&good_bye(60)).await;
    assert_eq!(client.until_end().await, ["disconnect 0x82"]);
}

/// A node that stops on purpose: what is in flight is acknowledged before the end, what comes behind it isn't taken, and
/// who is just logging in hears "later" instead of meeting an end.
#[tokio::test(start_paused = true)]
async fn a_planned_restart() {
    let world = World::new().await;
    let mut old = world.connect("a").await;
    let mut new = world.connected("b", Version::V5, |_| {}).await;
    let stored = world.hub.appends.hold_answer(Fate::done());
    old.telemetry("a", "in flight", 1).await;
    settle().await;
    world.add("c");
    let session = world.hub.questions.hold_answer(Fate::done());
    let late = world.login_on(world.open(), "c", Version::V311, |_| {});
    let stopping = async {
        settle().await;
        world.connections.end(Duration::ZERO).await;
        assert_eq!(new.until_end().await, ["disconnect 0x8b"]);
        old.telemetry("a", "too late", 2).await;
        assert_eq!(old.now().await, None);
        stored.send(()).unwrap();
        assert_eq!(old.until_end().await, ["puback 1"]);
        session.send(()).unwrap();
    };
    let ((_, answer), ()) = tokio::join!(late, stopping);
    assert_eq!(answer, "connack 0x03 present=false");
    for (version, refusal) in [(Version::V311, "connack 0x03"), (Version::V5, "connack 0x88")] {
        let (_, answer) = world.login("b", version, |_| {}).await;
        assert!(answer.starts_with(refusal), "{answer}");
    }
    settle().await;
    assert!(world.connections.is_empty() && !world.view("c").session.unwrap().connected);
    assert_eq!(world.records(), ["a in flight"]);
}

/// A partition that doesn't answer holds up no restart.
#[tokio::test(start_paused = true)]
async fn a_restart_waits_for_no_leader() {
    let world = World::new().await;
    let mut client = world.connected("a", Version::V5, |_| {}).await;
    let _never = world.hub.appends.hold_answer(Fate::done());
    client.telemetry("a", "1", 1).await;
    settle().await;
    let begun = tokio::time::Instant::now();
    world.connections.end(Duration::ZERO).await;
    assert_eq!(client.until_end().await, ["disconnect 0x8b"]);
    assert!(begun.elapsed() <= Duration::from_secs(3));
}

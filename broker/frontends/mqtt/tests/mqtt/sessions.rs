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

/// [MQTT-3.1.2-8]: the will is published once when the connection ends without DISCONNECT, whatever the cause.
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

/// [MQTT-3.14.4-3]: DISCONNECT discards the will. The will of a disabled device isn't published either.
#[tokio::test(start_paused = true)]
async fn a_disconnect_or_a_disabled_device_discards_the_will() {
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

/// The will is stored after the last record of its connection.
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

/// [MQTT-3.2.2-1..3], [MQTT-3.1.2-4..6]: a persistent session resumes with its subscriptions. A client that asks for a
/// clean start, or whose previous session was clean, starts without subscriptions.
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
    // A clean start that begins a new persistent session.
    let (_client, answer) = world.login("a", Version::V5, |connect| connect.clean_start = true).await;
    assert_eq!(answer, fresh);
    assert_eq!(world.view("a").session.unwrap().subscriptions.len(), 0);
    let (mut client, answer) = world.login("a", Version::V5, |_| {}).await;
    assert_eq!(answer, kept);
    client.subscribe(1, &[(COMMANDS, QoS::AtLeastOnce)]).await;
    // A client resumes the session with an expiry interval of 0, so the session ends with the connection.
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

/// Devices disconnect while their partition has no leader for a long time. Each session ends when the partition has a
/// leader again. The will is published then, and not only when the device reconnects.
#[tokio::test(start_paused = true)]
async fn sessions_that_end_without_a_leader_are_closed_later() {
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

/// When the node shuts down, an MQTT 5 client gets DISCONNECT 0x8B, and its session is closed with its will.
#[tokio::test(start_paused = true)]
async fn a_shutdown_disconnects_clients_and_closes_their_sessions() {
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
    let disconnect_packet = |seconds| {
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
    client.send(&disconnect_packet(120)).await;
    let (mut client, answer) = away(118).await;
    assert_eq!(answer, "connack 0x00 present=true");
    client.send(&disconnect_packet(0)).await;
    assert_eq!(away(1).await.1, "connack 0x00 present=false");
    // A session that was to end with its connection can't be made persistent afterwards.
    let mut client = world.connected("b", Version::V5, expiry(0)).await;
    client.send(&disconnect_packet(60)).await;
    assert_eq!(client.until_end().await, ["disconnect 0x82"]);
}

/// In a planned shutdown, in-flight messages are acknowledged before the connection ends, and later messages aren't
/// accepted. A client that is connecting gets a retryable error instead of a closed socket.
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
    let started = tokio::time::Instant::now();
    world.connections.end(Duration::ZERO).await;
    assert_eq!(client.until_end().await, ["disconnect 0x8b"]);
    assert!(started.elapsed() <= Duration::from_secs(3));
}

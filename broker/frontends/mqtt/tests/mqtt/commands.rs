//! Commands: delivered at least once, until they are acknowledged.

use fleetline_devices::{
    AuthRow, CloseSession, Condition, DeviceKey, DeviceSpec, Op, PurgeCommands, PutDevice, Wake,
};
use fleetline_hub::stream::HubError;
use fleetline_mqtt::{QoS, Version};

use crate::integration::client::{Client, settle};
use crate::integration::world::World;

const COMMANDS: &str = "devices/a/messages/devicebound/#";

/// The packet ID and the body of each command that has arrived.
async fn arrived(client: &mut Client) -> Vec<(u16, String)> {
    let mut lines = Vec::new();
    while let Some(line) = client.now().await {
        let mut words = line.split(' ');
        assert_eq!(words.next(), Some("publish"), "{line}");
        lines.push((words.next().unwrap().parse().unwrap(), words.next_back().unwrap().to_owned()));
    }
    lines
}

fn bodies(arrived: &[(u16, String)]) -> Vec<&str> {
    arrived.iter().map(|(_, body)| body.as_str()).collect()
}

/// PUBACK completes a command. Unacknowledged commands are resent in order on the next connection ([MQTT-4.4.0-1]).
/// Acknowledged commands are never resent.
#[tokio::test(start_paused = true)]
async fn only_unacknowledged_commands_are_redelivered() {
    let world = World::new().await;
    for body in ["1", "2", "3", "4"] {
        world.command("a", body.as_bytes());
    }
    let mut client = world.connect("a").await;
    client.subscribe(1, &[(COMMANDS, QoS::AtLeastOnce)]).await;
    let first = arrived(&mut client).await;
    assert_eq!(bodies(&first), ["1", "2", "3", "4"]);
    client.puback(first[1].0).await;
    settle().await;
    assert_eq!(world.view("a").commands, 3);
    // A duplicate PUBACK and a PUBACK with an unknown packet ID are ignored.
    client.puback(first[1].0).await;
    client.puback(999).await;
    assert_eq!(client.ping().await, "pingresp");
    drop(client);
    settle().await;
    world.command("a", b"5");
    let mut client = world.connect("a").await;
    let again = arrived(&mut client).await;
    assert_eq!(bodies(&again), ["1", "3", "4", "5"]);
    for (id, _) in &again {
        client.puback(*id).await;
    }
    settle().await;
    assert_eq!(world.view("a").commands, 0);
    client.disconnect(0).await;
    settle().await;
    assert_eq!(arrived(&mut world.connect("a").await).await, []);
}

/// No more messages are in flight than the client accepts. Each acknowledgement makes room for one message.
/// [MQTT5-3.3.4-9]
#[tokio::test(start_paused = true)]
async fn commands_stay_within_the_receive_maximum() {
    let world = World::new().await;
    let receive = |connect: &mut fleetline_mqtt::Connect<'_>| connect.properties.receive_maximum = 2;
    let mut client = world.connected("a", Version::V5, receive).await;
    client.subscribe(1, &[(COMMANDS, QoS::AtLeastOnce)]).await;
    for number in 1..=6 {
        world.command("a", number.to_string().as_bytes());
    }
    let mut open = arrived(&mut client).await;
    assert_eq!(bodies(&open), ["1", "2"]);
    for expected in [vec!["3"], vec!["4"], vec!["5"], vec!["6"], vec![], vec![]] {
        client.puback(open.remove(0).0).await;
        let more = arrived(&mut client).await;
        assert_eq!(bodies(&more), expected);
        open.extend(more);
    }
    assert_eq!(world.view("a").commands, 0);
}

/// Duplicate or spurious wake-ups deliver no command twice. The next wake-up makes up for a lost wake-up.
#[tokio::test(start_paused = true)]
async fn duplicate_and_lost_wake_ups_deliver_each_command_once() {
    let world = World::new().await;
    let mut client = world.connect("a").await;
    client.subscribe(1, &[(COMMANDS, QoS::AtLeastOnce)]).await;
    world.command("a", b"1");
    for _ in 0..5 {
        world.hub.wake_again("a", Wake::Commands);
        tokio::task::yield_now().await;
    }
    assert_eq!(bodies(&arrived(&mut client).await), ["1"]);
    world.hub.silent.store(true, std::sync::atomic::Ordering::SeqCst);
    world.command("a", b"2");
    assert_eq!(arrived(&mut client).await, []);
    world.hub.silent.store(false, std::sync::atomic::Ordering::SeqCst);
    world.command("a", b"3");
    assert_eq!(bodies(&arrived(&mut client).await), ["2", "3"]);
}

/// While the leader is unavailable, no command and no acknowledgement is lost.
#[tokio::test(start_paused = true)]
async fn commands_and_acks_survive_a_leader_outage() {
    let world = World::new().await;
    let mut client = world.connect("a").await;
    client.subscribe(1, &[(COMMANDS, QoS::AtLeastOnce)]).await;
    world.command("a", b"1");
    let open = arrived(&mut client).await;
    *world.hub.asks.failing.lock() = Some(HubError::Unavailable("partition 0".into()));
    client.puback(open[0].0).await;
    world.command("a", b"2");
    assert_eq!(arrived(&mut client).await, []);
    *world.hub.asks.failing.lock() = None;
    let line = client.next().await;
    assert!(line.ends_with(" 2"), "{line}");
    assert_eq!(world.view("a").commands, 1);
}

/// An acknowledgement counts even if the client disconnects at once while the leader is unavailable.
#[tokio::test(start_paused = true)]
async fn an_ack_before_a_disconnect_survives_a_leader_outage() {
    let world = World::new().await;
    let mut client = world.connect("a").await;
    client.subscribe(1, &[(COMMANDS, QoS::AtLeastOnce)]).await;
    world.command("a", b"1");
    world.command("a", b"2");
    let open = arrived(&mut client).await;
    *world.hub.asks.failing.lock() = Some(HubError::Unavailable("partition 0".into()));
    for (id, _) in &open {
        client.puback(*id).await;
    }
    client.disconnect(0).await;
    assert_eq!(client.until_end().await, [""; 0]);
    assert_eq!(world.view("a").commands, 2);
    *world.hub.asks.failing.lock() = None;
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    let view = world.view("a");
    assert_eq!((view.commands, view.session.unwrap().connected), (0, false));
}

/// [MQTT5-3.1.2-24], [MQTT5-3.1.2-25]: a command above the client's Maximum Packet Size isn't sent, and leaves the
/// queue. Later commands are delivered.
#[tokio::test(start_paused = true)]
async fn packets_too_large_for_the_client() {
    let world = World::new().await;
    let small =
        |connect: &mut fleetline_mqtt::Connect<'_>| connect.properties.maximum_packet_size = Some(1000);
    let mut client = world.connected("a", Version::V5, small).await;
    client.subscribe(1, &[(COMMANDS, QoS::AtLeastOnce)]).await;
    world.command("a", "x".repeat(1000).as_bytes());
    world.command("a", b"fits");
    assert_eq!(bodies(&arrived(&mut client).await), ["fits"]);
    assert_eq!(world.view("a").commands, 1);
}

/// The device gets both messages at each start. Its old connection either ends, or stays open until it is taken over.
#[tokio::test(start_paused = true)]
async fn a_poison_command_does_not_discard_the_next_command() {
    for stays_open in [false, true] {
        let world = World::new().await;
        let mut client = world.connect("a").await;
        client.subscribe(1, &[(COMMANDS, QoS::AtLeastOnce)]).await;
        world.command("a", b"poison");
        world.command("a", b"next");
        for start in 0..10 {
            assert_eq!(bodies(&arrived(&mut client).await), ["poison", "next"], "start {start}");
            let crashed = stays_open.then_some(client);
            settle().await;
            client = world.connect("a").await;
            settle().await;
            drop(crashed);
        }
        assert_eq!(bodies(&arrived(&mut client).await), ["next"]);
        assert_eq!(world.view("a").commands, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn unacknowledged_commands_do_not_block_later_commands() {
    let world = World::new().await;
    let key = DeviceKey::device("a");
    let mut client = world.connect("a").await;
    client.subscribe(1, &[(COMMANDS, QoS::AtLeastOnce)]).await;
    for number in 1..=120 {
        let body = number.to_string();
        world.command("a", body.as_bytes());
        assert_eq!(bodies(&arrived(&mut client).await), [body.as_str()]);
        if number % 50 == 0 {
            world.hub.apply_to(&key, Op::PurgeCommands(PurgeCommands { key: key.clone(), sequence: None }));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_acknowledgement_for_an_earlier_connection_completes_no_other_command() {
    let world = World::new().await;
    let key = DeviceKey::device("a");
    let mut client = world.connect("a").await;
    client.subscribe(1, &[(COMMANDS, QoS::AtLeastOnce)]).await;
    world.command("a", b"old");
    let old = arrived(&mut client).await;
    drop(client);
    settle().await;
    world.hub.apply_to(&key, Op::PurgeCommands(PurgeCommands { key: key.clone(), sequence: None }));
    world.command("a", b"new");
    let mut client = world.connect("a").await;
    assert_eq!(bodies(&arrived(&mut client).await), ["new"]);
    client.puback(old[0].0).await;
    settle().await;
    assert_eq!(world.view("a").commands, 1);
}

/// The first connection is lost, so the later connections record their deliveries in advance.
#[tokio::test(start_paused = true)]
async fn normal_disconnects_do_not_count_as_deliveries() {
    let world = World::new().await;
    let mut client = world.connect("a").await;
    client.subscribe(1, &[(COMMANDS, QoS::AtLeastOnce)]).await;
    world.command("a", b"waits");
    assert_eq!(bodies(&arrived(&mut client).await), ["waits"]);
    drop(client);
    settle().await;
    for connection in 0..12 {
        let mut client = world.connect("a").await;
        assert_eq!(bodies(&arrived(&mut client).await), ["waits"], "connection {connection}");
        client.disconnect(0).await;
        settle().await;
    }
    assert_eq!(world.view("a").commands, 1);
}

/// The device's key is removed, or the leader ends its session as it does for a silent node.
#[tokio::test(start_paused = true)]
async fn a_session_that_the_hub_ends_is_no_takeover() {
    const OTHER_KEY: &str = "CBECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
    for (removes_key, expected) in [(true, "disconnect 0x87"), (false, "disconnect 0x89")] {
        let world = World::new().await;
        let key = DeviceKey::device("a");
        let mut client = world.connected("a", Version::V5, |_| {}).await;
        client.subscribe(1, &[(COMMANDS, QoS::AtLeastOnce)]).await;
        world.command("a", b"waits");
        assert_eq!(arrived(&mut client).await.len(), 1);
        let end = if removes_key {
            let auth = AuthRow {
                primary_key: OTHER_KEY.into(),
                secondary_key: OTHER_KEY.into(),
                ..AuthRow::default()
            };
            let spec = DeviceSpec { auth, ..DeviceSpec::default() };
            Op::PutDevice(PutDevice {
                key: key.clone(),
                spec,
                condition: Condition::any(),
                ..PutDevice::default()
            })
        } else {
            let epoch = world.view("a").session.unwrap().epoch;
            Op::CloseSession(CloseSession { key: key.clone(), epoch, fence: true, ..CloseSession::default() })
        };
        world.hub.apply_to(&key, end);
        assert_eq!(client.until_end().await, [expected]);
    }
}

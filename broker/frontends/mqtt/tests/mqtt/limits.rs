//! The limits of MQTT clients, MQTT 3.1, and what an operator learns about refusals.

use std::time::Duration;

use fleetline_hub::devices::hub::{DeviceHub, LeaseState};
use fleetline_hub::memory::Fate;
use fleetline_hub::stream::HubError;
use fleetline_mqtt::{Connect, Packet, Publish, QoS, Version, Will, encode};
use fleetline_settings::definitions::mqtt::MQTT;
use fleetline_topics::message::{LONG_TOPIC_BYTES_MAX, Outgoing};
use fleetline_topics_service::{Topics, TopicsOptions};
use fleetline_types::{PartitionId, TimestampMs};
use tokio::time::{Instant, sleep};

use crate::integration::broker_clients::world_with_topics;
use crate::integration::client::{Client, id, publish, settle};
use crate::integration::world::World;

const ACCEPTED: &str = "connack 0x00 present=false";
const ONE: QoS = QoS::AtLeastOnce;

fn connect_packet(version: Version, client_id: &str) -> Connect<'_> {
    Connect { username: Some("plant"), password: Some(b"secret"), ..Connect::new(version, client_id) }
}

async fn answer(world: &World, connect: &Connect<'_>) -> (Client, String) {
    let mut client = world.open_with(8 << 20);
    client.connect(connect).await;
    let answer = client.next().await;
    (client, answer)
}

async fn connect_accepted(world: &World, connect: &Connect<'_>) -> Client {
    let (client, answer) = answer(world, connect).await;
    assert_eq!(answer, ACCEPTED);
    client
}

async fn subscriber(world: &World, client_id: &str, filter: &str) -> Client {
    let mut client = connect_accepted(world, &connect_packet(Version::V5, client_id)).await;
    assert_eq!(client.subscribe(1, &[(filter, ONE)]).await, "suback 1 [01]");
    client
}

async fn send(client: &mut Client, publish: Publish<'_>) {
    let mut bytes = Vec::new();
    let packet_id = (publish.qos != QoS::AtMostOnce).then(|| id(1));
    encode::publish(&mut bytes, client.version, &Publish { packet_id, ..publish }).unwrap();
    client.send(&bytes).await;
}

async fn payload_len(client: &mut Client) -> usize {
    client.next().await.rsplit(' ').next().unwrap().len()
}

async fn assert_refusal(topics: &Topics, parts: &[&str]) {
    let refusal = topics.last_refusal("plant").await.unwrap();
    let reason = refusal["reason"].as_str().unwrap();
    assert!(parts.iter().chain(&["10.1.2.3:4567"]).all(|part| reason.contains(part)), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn many_filters_in_one_packet() {
    let (world, _) = world_with_topics().await;
    let mut client = connect_accepted(&world, &connect_packet(Version::V5, "home")).await;
    let names: Vec<String> = (0..500).map(|number| format!("site/1/{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let filters: Vec<_> = names.iter().map(|name| (*name, ONE)).collect();
    assert_eq!(client.subscribe(1, &filters).await, format!("suback 1 {:02x?}", [1; 500]));
    assert_eq!(client.unsubscribe(2, &names).await, format!("unsuback 2 {:02x?}", [0; 500]));
}

#[tokio::test(start_paused = true)]
async fn large_messages_take_every_path() {
    let (world, _) = world_with_topics().await;
    let payload = vec![b'x'; (2 << 20) - 100];
    for (number, qos) in [QoS::AtMostOnce, ONE, QoS::ExactlyOnce].into_iter().enumerate() {
        let topic = format!("site/1/{number}");
        let mut live = subscriber(&world, "live", &topic).await;
        let mut member = subscriber(&world, "member", &format!("$share/all/{topic}")).await;
        let mut writer = connect_accepted(&world, &connect_packet(Version::V5, "writer")).await;
        send(&mut writer, Publish { topic: &topic, payload: b"small", qos: ONE, ..Publish::default() }).await;
        assert_eq!(writer.next().await, "puback 1");
        send(
            &mut writer,
            Publish { topic: &topic, payload: &payload, qos, retain: true, ..Publish::default() },
        )
        .await;
        for reader in [&mut live, &mut member] {
            assert_eq!([payload_len(reader).await, payload_len(reader).await], [5, payload.len()], "{qos:?}");
        }
        assert_eq!(
            payload_len(&mut subscriber(&world, "late", &topic).await).await,
            payload.len(),
            "{qos:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_packet_limit_follows_the_setting() {
    for limit in [3 << 20, 20_000] {
        let (world, topics) = world_with_topics().await;
        world.hub.put(MQTT.name, format!(r#"{{"maxPacketBytes": {limit}}}"#));
        let mut client = connect_accepted(&world, &connect_packet(Version::V5, "camera")).await;
        let of_size = |bytes: usize| publish(Version::V5, "picture", &vec![0; bytes], 1);
        let fitting = limit - (of_size(limit).len() - limit);
        client.send(&of_size(fitting)).await;
        assert_eq!(client.next().await, "puback 1");
        client.send(&of_size(fitting + 1)[..100]).await;
        assert_eq!(client.until_end().await, ["disconnect 0x95"]);
        assert_refusal(&topics, &["camera", "picture", &limit.to_string()]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_largest_will() {
    let (world, _) = world_with_topics().await;
    let payload = vec![b'x'; 65_535];
    let will = Some(Will { topic: "site/1/a", payload: &payload, qos: ONE, ..Will::default() });
    let connect = Connect { will, ..connect_packet(Version::V5, "pump") };
    let mut reader = subscriber(&world, "reader", "site/1/a").await;
    drop(connect_accepted(&world, &connect).await);
    assert_eq!(payload_len(&mut reader).await, payload.len());
}

#[tokio::test(start_paused = true)]
async fn a_connect_that_is_too_large_is_answered() {
    let (world, _) = world_with_topics().await;
    for (version, code) in [(Version::V5, "0x95"), (Version::V311, "0x03")] {
        let mut client = world.open();
        client.version = version;
        client.send(&[0x10, 0xff, 0xff, 0x7f, 0, 4, b'M', b'Q', b'T', b'T', version.level()]).await;
        assert_eq!(client.until_end().await, [format!("connack {code} present=false")]);
    }
    // A device keeps its smaller limit.
    let will = Will { topic: "devices/a/messages/events/", payload: &[0; 9000], ..Will::default() };
    let (_, answer) = world.login("a", Version::V5, |connect| connect.will = Some(will)).await;
    assert_eq!(answer, "connack 0x95 present=false");
}

#[tokio::test(start_paused = true)]
async fn an_unstorable_message_gets_its_reason_code() {
    let (world, topics) = world_with_topics().await;
    let mut reader = subscriber(&world, "reader", "site/1/a").await;
    let properties = [("name", "value"); 256];
    let long = "t".repeat(LONG_TOPIC_BYTES_MAX + 1);
    let with = |count: usize| {
        let mut message =
            Publish { topic: "site/1/a", payload: b"x", qos: QoS::ExactlyOnce, ..Publish::default() };
        message.properties.user_properties = properties[..count].into();
        message
    };
    for (message, code, reason) in [
        (with(256), 0x97, "255 user"),
        (Publish { topic: &long, ..with(0) }, 0x90, &*format!("{LONG_TOPIC_BYTES_MAX} bytes")),
    ] {
        let mut writer = connect_accepted(&world, &connect_packet(Version::V5, "writer")).await;
        send(&mut writer, message).await;
        assert!(writer.next().await.contains(&format!("reason: {code}")));
        assert_refusal(&topics, &["publish refused", "writer", reason]).await;
        send(&mut writer, Publish { qos: QoS::AtMostOnce, ..message }).await;
        assert_eq!(writer.until_end().await, [format!("disconnect {code:#04x}")]);
    }
    assert_eq!(reader.now().await, None);
    let mut writer = connect_accepted(&world, &connect_packet(Version::V5, "writer")).await;
    send(&mut writer, with(255)).await;
    assert_eq!(reader.next().await, "publish 1 site/1/a x");
}

#[tokio::test(start_paused = true)]
async fn long_topics_work_in_messages_filters_and_wills() {
    let (world, _) = world_with_topics().await;
    let topic = format!("site/1/{}t", "a/".repeat(2048));
    let line = |payload: &str| format!("publish 1 {topic} {payload}");
    let mut member = subscriber(&world, "member", &format!("$share/all/{topic}/#")).await;
    let will = Some(Will { topic: &topic, payload: b"gone", qos: ONE, retain: true, ..Will::default() });
    let mut writer =
        connect_accepted(&world, &Connect { will, ..connect_packet(Version::V5, "writer") }).await;
    send(
        &mut writer,
        Publish { topic: &topic, payload: b"on", qos: ONE, retain: true, ..Publish::default() },
    )
    .await;
    assert_eq!(member.next().await, line("on"));

    let persistent = Connect { clean_start: false, ..connect_packet(Version::V311, "reader") };
    let mut reader = connect_accepted(&world, &persistent).await;
    assert_eq!(reader.subscribe(1, &[(topic.as_str(), ONE)]).await, "suback 1 [01]");
    assert_eq!(reader.next().await, line("on"));
    reader.puback(1).await;
    for client in [reader, writer] {
        settle().await;
        drop(client);
    }
    settle().await;
    assert_eq!(answer(&world, &persistent).await.0.next().await, line("gone"));
}

#[tokio::test(start_paused = true)]
async fn a_topic_with_a_control_character_is_refused_but_a_stored_message_is_delivered() {
    let (world, topics) = world_with_topics().await;
    let mut reader = subscriber(&world, "reader", "site/1/#").await;
    let odd = "site/1/a\r";
    let mut writer = connect_accepted(&world, &connect_packet(Version::V5, "writer")).await;
    send(&mut writer, Publish { topic: odd, ..Publish::default() }).await;
    assert_eq!(writer.until_end().await, ["disconnect 0x90"]);
    let will = Some(Will { topic: odd, ..Will::default() });
    let refused = answer(&world, &Connect { will, ..connect_packet(Version::V5, "writer") }).await.1;
    assert_eq!(refused, "connack 0x90 present=false");
    let message = Outgoing { topic: odd, qos: 1, payload: b"x", ..Outgoing::default() };
    assert!(topics.publish("", &message).await.is_err());

    // The log of an upgraded hub can have these.
    for topic in ["site/1/\0", odd] {
        let batch = Outgoing { topic, ..message }.batch(TimestampMs(1)).unwrap();
        world.node.append(PartitionId::of_topics(0), batch).await.unwrap();
    }
    // The skipped message has used up a packet ID.
    assert_eq!(reader.next().await, "publish 2 site/1/a\r x");
}

#[tokio::test(start_paused = true)]
async fn the_setting_allows_control_characters_in_topics_and_properties() {
    let (world, topics) = world_with_topics().await;
    let mut earlier = subscriber(&world, "earlier", "site/1/#").await;
    world.hub.put(MQTT.name, r#"{"allowControlCharacters": true}"#);
    let mut reader = subscriber(&world, "reader", "site/1/#").await;
    let odd = "site/1/a\r";
    let will = Some(Will { topic: odd, ..Will::default() });
    let mut writer =
        connect_accepted(&world, &Connect { will, ..connect_packet(Version::V5, "writer") }).await;
    let mut message = Publish { topic: odd, payload: b"x", qos: ONE, ..Publish::default() };
    let properties = [("trace", "a\nb")];
    message.properties.user_properties = properties.as_slice().into();
    send(&mut writer, message).await;
    let describe = |packet: &Packet<'_>| {
        let Packet::Publish(publish) = packet else { panic!("{packet:?}") };
        let values = publish.properties.user_properties.iter().map(|(_, value)| value);
        format!("{} [{}]", publish.topic, values.collect::<String>())
    };
    assert_eq!(reader.next_as(describe).await, "site/1/a\r [a\nb]");
    assert_eq!(earlier.next_as(describe).await, "site/1/a\r []");
    let message = Outgoing { topic: odd, qos: 1, payload: b"x", ..Outgoing::default() };
    topics.publish("", &message).await.unwrap();
    assert!(topics.publish("", &Outgoing { topic: "site/1/\0", ..message }).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn any_keep_alive_unless_the_setting_limits_it() {
    let (world, topics) = world_with_topics().await;
    let mut without = connect_accepted(&world, &connect_packet(Version::V311, "without")).await;
    for (longest, keep_alive, seconds) in [(0, 3600, 5400), (60, 3600, 90), (60, 0, 90), (60, 10, 15)] {
        world.hub.put(MQTT.name, format!(r#"{{"maxKeepAliveSeconds": {longest}}}"#));
        let mut client =
            connect_accepted(&world, &Connect { keep_alive, ..connect_packet(Version::V311, "meter") }).await;
        let started = Instant::now();
        assert_eq!(client.next().await, "end");
        assert_eq!(started.elapsed().as_secs(), seconds);
        assert_refusal(&topics, &["meter", "keep-alive"]).await;
    }
    assert_eq!(without.ping().await, "pingresp");
}

#[tokio::test(start_paused = true)]
async fn sessions_of_3_1_1_expire_by_the_setting() {
    let (world, _) = world_with_topics().await;
    world.hub.put(MQTT.name, r#"{"sessionExpirySeconds": 100}"#);
    let connect = Connect { clean_start: false, ..connect_packet(Version::V311, "logger") };
    drop(connect_accepted(&world, &connect).await);
    for (away, present) in [(90, true), (110, false)] {
        sleep(Duration::from_secs(away)).await;
        assert_eq!(answer(&world, &connect).await.1, format!("connack 0x00 present={present}"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_never_gets_an_outdated_expiry() {
    let (world, _) = world_with_topics().await;
    world.hub.put(MQTT.name, r#"{"sessionExpirySeconds": 10}"#);
    world.node.fall_behind();
    world.node.set_lease(LeaseState::Expired);
    world.hub.put(MQTT.name, r#"{"sessionExpirySeconds": 100}"#);
    let connect = Connect { clean_start: false, ..connect_packet(Version::V311, "logger") };
    drop(connect_accepted(&world, &connect).await);
    sleep(Duration::from_secs(90)).await;
    assert_eq!(answer(&world, &connect).await.1, "connack 0x00 present=true");
}

#[tokio::test(start_paused = true)]
async fn a_local_client_keeps_its_session_without_the_lease() {
    let world = World::new().await;
    let topics = Topics::new(world.hub.node(1), world.connections.clone(), TopicsOptions { open: true });
    world.context.serve_topics(topics);
    world.context.open_topics_to("10.0.0.0/8".parse().unwrap());
    world.hub.put(MQTT.name, r#"{"sessionExpirySeconds": 10}"#);
    world.node.fall_behind();
    world.node.set_lease(LeaseState::Lost);
    world.hub.put(MQTT.name, r#"{"sessionExpirySeconds": 100}"#);
    let connect = Connect { clean_start: false, ..Connect::new(Version::V311, "local") };
    drop(connect_accepted(&world, &connect).await);
    sleep(Duration::from_secs(90)).await;
    assert_eq!(answer(&world, &connect).await.1, "connack 0x00 present=true");
}

#[tokio::test(start_paused = true)]
async fn receive_maximum_and_hidden_reasons() {
    let (world, topics) = world_with_topics().await;
    world.hub.put(MQTT.name, r#"{"receiveMaximum": 2, "hideReasons": true}"#);
    let mut client = connect_accepted(&world, &connect_packet(Version::V5, "eager")).await;
    assert_eq!(client.subscribe(1, &[("site/2/#", ONE)]).await, "suback 1 [80]");
    assert_refusal(&topics, &["subscription refused", "eager", "site/2/#", "permission"]).await;
    let _held = world.hub.appends.hold(Fate::done());
    client.publish("a", b"x", 1).await;
    client.publish("a", b"x", 2).await;
    assert_eq!(client.ping().await, "pingresp");
    client.publish("a", b"x", 3).await;
    assert_eq!(client.next().await, "disconnect 0x93");
}

#[tokio::test(start_paused = true)]
async fn refused_logins_and_publishes_are_remembered() {
    let (world, topics) = world_with_topics().await;
    assert_eq!(topics.last_refusal("plant").await, None);
    answer(&world, &Connect { password: Some(b"wrong"), ..connect_packet(Version::V311, "line\nbreak") })
        .await;
    assert_refusal(&topics, &["connection refused", r"line\nbreak", "password"]).await;
    let mut client = connect_accepted(&world, &connect_packet(Version::V311, "pump")).await;
    client.publish("$SYS/mine", b"x", 1).await;
    assert_eq!(client.next().await, "puback 1");
    drop(client);
    settle().await;
    assert_refusal(&topics, &["publish refused", "pump", "$SYS/mine", "permission"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_refusal_names_the_error_of_the_cluster() {
    let (world, topics) = world_with_topics().await;
    *world.hub.asks.failing.lock() = Some(HubError::Unavailable("partition 77".into()));
    assert_eq!(answer(&world, &connect_packet(Version::V5, "pump")).await.1, "end");
    *world.hub.asks.failing.lock() = None;
    assert_refusal(&topics, &["connection refused", "partition 77"]).await;
}

/// Logs in with MQTT 3.1 and a persistent session.
async fn connect_v31(world: &World, level: u8) -> Client {
    let mut standard = Vec::new();
    encode::connect(&mut standard, &Connect { clean_start: false, ..connect_packet(Version::V311, "old") })
        .unwrap();
    let mut client = world.open();
    client.send(&[&[0x10, standard[1] + 2, 0, 6][..], b"MQIsdp", &[level], &standard[9..]].concat()).await;
    assert_eq!(client.next().await, ACCEPTED);
    client
}

#[tokio::test(start_paused = true)]
async fn mqtt_3_1() {
    let (world, topics) = world_with_topics().await;
    let mut old = connect_v31(&world, 3).await;
    assert_eq!(old.subscribe(1, &[("site/1/a", ONE), ("site/2/a", ONE)]).await, "suback 1 [01, 01]");
    assert_refusal(&topics, &["subscription refused", "site/2/a"]).await;
    old.disconnect(0).await;
    assert_eq!(old.next().await, "end");
    let mut writer = connect_accepted(&world, &connect_packet(Version::V311, "writer")).await;
    for topic in ["site/2/a", "site/1/a"] {
        writer.publish(topic, b"x", 1).await;
        assert_eq!(writer.next().await, "puback 1");
    }
    // The session is there, although CONNACK can't say so.
    let mut old = connect_v31(&world, 3).await;
    assert_eq!(old.next().await, "publish 1 site/1/a x");
    let repeated_pubrel = [0x6a, 2, 0, 9];
    old.send(&repeated_pubrel).await;
    assert!(old.next().await.starts_with("PubComp"));
    assert_eq!(old.subscribe(2, &[(&"site/1/".repeat(LONG_TOPIC_BYTES_MAX / 7 + 1), ONE)]).await, "end");
}

#[tokio::test(start_paused = true)]
async fn a_bridge_of_mqtt_3_1_gets_no_echo() {
    let (world, _) = world_with_topics().await;
    let mut bridge = connect_v31(&world, 0x83).await;
    bridge.subscribe(1, &[("site/1/#", ONE)]).await;
    bridge.publish("site/1/own", b"x", 1).await;
    assert_eq!(bridge.next().await, "puback 1");
    let mut writer = connect_accepted(&world, &connect_packet(Version::V311, "writer")).await;
    writer.publish("site/1/other", b"x", 1).await;
    assert_eq!(bridge.next().await, "publish 1 site/1/other x");
}

/// The client clears a retained message and subscribes at once, while the log is slow.
#[tokio::test(start_paused = true)]
async fn a_subscribe_does_not_overtake_a_publish() {
    let (world, _) = world_with_topics().await;
    let mut client = connect_accepted(&world, &connect_packet(Version::V311, "panel")).await;
    let retained =
        Publish { topic: "site/1/a", payload: b"old", qos: ONE, retain: true, ..Publish::default() };
    send(&mut client, retained).await;
    assert_eq!(client.next().await, "puback 1");
    let held = world.hub.appends.hold(Fate::done());
    send(&mut client, Publish { payload: b"", qos: QoS::AtMostOnce, ..retained }).await;
    client.send_subscribe(2, &[("site/1/a", ONE)]).await;
    sleep(Duration::from_secs(1)).await;
    drop(held);
    assert_eq!(client.next().await, "suback 2 [01]");
    sleep(Duration::from_secs(1)).await;
    assert_eq!(client.now().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_device_that_breaks_the_protocol_leaves_its_reason() {
    let (world, _) = world_with_topics().await;
    let qos_3 = vec![0x36, 0];
    let foreign_topic = publish(Version::V311, "site/1/a", b"x", 1);
    for (packet, expected) in [(qos_3, "qos of a publish is 3"), (foreign_topic, "IoT Hub topics")] {
        let mut device = world.connect("a").await;
        device.send(&packet).await;
        assert_eq!(device.next().await, "end");
        let reason = world.connections.refusals().last_of("a").unwrap().reason;
        assert!(reason.contains(expected), "{reason}");
    }
}

//! Backpressure in both directions: a client that doesn't read is sent nothing more, and a client whose messages aren't
//! stored isn't read.

use std::time::Duration;

use fleetline_hub::devices::hub::{DeviceHub, GatewayAnswer, GatewayCall};
use fleetline_hub::devices::ingest::IngestOptions;
use fleetline_hub::memory_pool::Purpose;
use fleetline_mqtt::{QoS, Version, encode};
use fleetline_mqtt_front::MqttLimits;
use fleetline_settings::definitions::limits::LIMITS;
use tokio::time::{Instant, sleep};

use crate::integration::client::{events, publish, settle};
use crate::integration::world::World;

const COMMANDS: &str = "devices/a/messages/devicebound/#";

/// Records of 1 KiB each, numbered from 1 on.
fn records(device: &str, count: u16) -> Vec<u8> {
    let body = |number| format!("{number} {}", "x".repeat(1000));
    let record = |number| publish(Version::V311, &events(device), body(number).as_bytes(), number);
    (1..=count).flat_map(record).collect()
}

/// While appends hang, the hub stops reading sockets. A device can then send only as much as the batches, one read and
/// its stream hold. When the appends resume, all records are stored in order.
#[tokio::test(start_paused = true)]
async fn hanging_appends_stop_the_reading_of_sockets() {
    let ingest = IngestOptions { batch_bytes: 32 << 10, window: 2, ..IngestOptions::default() };
    let world = World::with(MqttLimits::default(), ingest).await;
    let mut a = world.connect("a").await;
    let mut b = world.connect("b").await;
    world.hub.appends.held.send_replace(true);
    let all = records("a", 2000);
    let sent = a.send_some(&all).await;
    // Three batches of 32 KiB, 64 KiB that were read, 256 KiB in the stream.
    assert!(sent <= (3 * 32 + 64 + 256 + 4) << 10, "{sent}");
    assert!(sent >= 256 << 10, "{sent}");
    assert_eq!(world.hub.counts.appends.lock().len(), 2);
    // Another device of the partition waits too: it gets no acknowledgement while the appends hang.
    let others = records("b", 100);
    let sent_by_b = b.send_some(&others).await;
    assert_eq!((a.now().await, b.now().await), (None, None));
    assert_eq!(world.hub.counts.appends.lock().len(), 2);

    world.hub.appends.held.send_replace(false);
    let (mut read, mut write) = tokio::io::split(a.io);
    let rest = all[sent..].to_vec();
    let sending = tokio::spawn(async move {
        use tokio::io::AsyncWriteExt;
        write.write_all(&rest).await.unwrap();
        write
    });
    let mut answers = vec![0; 2000 * 4];
    tokio::io::AsyncReadExt::read_exact(&mut read, &mut answers).await.unwrap();
    let expected: Vec<u8> =
        (1..=2000_u16).flat_map(|id| [0x40, 2, (id >> 8) as u8, (id & 0xff) as u8]).collect();
    assert_eq!(answers, expected);
    sending.await.unwrap();
    b.send(&others[sent_by_b..]).await;
    assert_eq!(b.take(100).await.last().unwrap(), "puback 100");
    let stored = world.records();
    let of_a: Vec<u16> = stored
        .iter()
        .filter_map(|line| line.strip_prefix("a "))
        .map(|line| line.split(' ').next().unwrap().parse().unwrap())
        .collect();
    assert_eq!(of_a, Vec::from_iter(1..=2000));
    assert_eq!(stored.len(), 2100);
}

/// A device isn't disconnected as idle if backpressure has stopped the reading of its socket for longer than its
/// keep-alive.
#[tokio::test(start_paused = true)]
async fn backpressure_does_not_expire_the_keep_alive() {
    let ingest = IngestOptions { batch_bytes: 32 << 10, window: 1, ..IngestOptions::default() };
    let world = World::with(MqttLimits::default(), ingest).await;
    let mut a = world.connected("a", Version::V311, |connect| connect.keep_alive = 10).await;
    world.hub.appends.held.send_replace(true);
    let all = records("a", 100);
    a.send(&all).await;
    settle().await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    world.hub.appends.held.send_replace(false);
    assert_eq!(a.take(100).await.last().unwrap(), "puback 100");
    // From here on the device is idle, so its keep-alive expires.
    assert_eq!(a.until_end().await, [""; 0]);
}

/// The Receive Maximum of CONNACK limits the unacknowledged PUBLISH packets.
#[tokio::test(start_paused = true)]
async fn in_flight_publishes_are_limited() {
    let limits = MqttLimits { in_flight_max: 100, ..MqttLimits::default() };
    let world = World::with(limits, IngestOptions::default()).await;
    let mut a = world.connect("a").await;
    world.hub.appends.held.send_replace(true);
    let all: Vec<u8> =
        (1..=1000).flat_map(|number| publish(Version::V311, &events("a"), b"x", number)).collect();
    a.send(&all).await;
    settle().await;
    let taken: u32 = world.hub.counts.appends.lock().iter().map(|(count, _)| count).sum();
    assert!(taken <= 100, "{taken}");
    assert_eq!(a.now().await, None);
    world.hub.appends.held.send_replace(false);
    assert_eq!(a.take(1000).await.last().unwrap(), "puback 1000");
    assert_eq!(world.records().len(), 1000);
}

/// If a client keeps sending requests and doesn't read, the front end stops reading at its output limit. It then closes
/// the connection as idle.
#[tokio::test(start_paused = true)]
async fn a_client_that_does_not_read_is_closed_as_idle() {
    let limits = MqttLimits { output_bytes_max: 4 << 10, ..MqttLimits::default() };
    let world = World::with(limits, IngestOptions::default()).await;
    let mut a = world.connected("a", Version::V311, |connect| connect.keep_alive = 10).await;
    let pings: Vec<u8> = [0xc0, 0].repeat(10 << 20 >> 1);
    let sent = a.send_some(&pings).await;
    // The stream's buffers in both directions, the limit, and a read of 64 KiB.
    assert!(sent <= (2 * 256 + 4 + 2 * 64) << 10, "{sent}");
    tokio::time::sleep(Duration::from_secs(18)).await;
    assert_eq!(world.context.connections(), 0);
}

/// Commands stay queued while a QoS 0 subscriber doesn't read. They are delivered when it reads again.
#[tokio::test(start_paused = true)]
async fn commands_stay_queued_while_the_client_does_not_read() {
    let limits = MqttLimits { output_bytes_max: 64 << 10, deliveries_max: 2, ..MqttLimits::default() };
    let world = World::with(limits, IngestOptions::default()).await;
    let mut a = world.connect("a").await;
    assert_eq!(a.subscribe(1, &[(COMMANDS, QoS::AtMostOnce)]).await, "suback 1 [00]");
    for number in 0..50 {
        world.command("a", format!("{number} {}", "x".repeat(60_000)).as_bytes());
        settle().await;
    }
    // The stream holds four commands, and the output buffer two or three more.
    let queued = world.view("a").commands;
    assert!(queued >= 50 - 4 - 5, "{queued}");
    for number in 0..50 {
        let line = a.next().await;
        assert!(line.split(' ').nth(3).unwrap() == number.to_string(), "{number}: {line:.200}");
    }
    settle().await;
    assert_eq!(world.view("a").commands, 0);
}

/// If QoS 1 twin responses are never acknowledged, the in-flight responses stay within the client's Receive Maximum
/// ([MQTT5-3.3.4-9]), and packet IDs don't run out.
#[tokio::test(start_paused = true)]
async fn unacknowledged_twin_responses_stay_within_the_receive_maximum() {
    let world = World::new().await;
    let mut a = world.connected("a", Version::V5, |connect| connect.properties.receive_maximum = 3).await;
    let answers = "$iothub/twin/res/#";
    assert_eq!(a.subscribe(1, &[(answers, QoS::AtLeastOnce)]).await, "suback 1 [01]");
    let get = publish(Version::V5, "$iothub/twin/GET/?$rid=7", b"", 0);
    let mut open = Vec::new();
    for number in 0..1000 {
        a.send(&get).await;
        let line = a.next().await;
        let id: u16 = line.split(' ').nth(1).unwrap().parse().unwrap();
        assert!(line.contains("$iothub/twin/res/200/?$rid=7"), "{number}: {line}");
        open.extend((id != 0).then_some(id));
        assert!(open.len() <= 3, "{number}");
    }
    // An acknowledgement makes room for one message.
    a.puback(open[1]).await;
    a.send(&[get.clone(), get].concat()).await;
    let ids: Vec<String> =
        a.take(2).await.iter().map(|line| line.split(' ').nth(1).unwrap().to_owned()).collect();
    assert_eq!(ids, [open[2] + 1, 0].map(|id| id.to_string()));
}

/// All 65,535 packet IDs are in flight at once. Each is acknowledged in order, and can then be reused.
#[tokio::test(start_paused = true)]
async fn all_packet_ids_can_be_in_flight() {
    let limits = MqttLimits { in_flight_max: 65_535, ..MqttLimits::default() };
    let world =
        World::with(limits, IngestOptions { batch_bytes: 1 << 20, window: 8, ..IngestOptions::default() })
            .await;
    let mut a = world.connect("a").await;
    let all: Vec<u8> =
        (1..=65_535).flat_map(|number| publish(Version::V311, &events("a"), b"", number)).collect();
    for round in 1..=2 {
        world.hub.appends.held.send_replace(true);
        a.send(&all).await;
        assert_eq!(a.now().await, None);
        world.hub.appends.held.send_replace(false);
        for number in 1..=65_535 {
            assert_eq!(a.next().await, format!("puback {number}"));
        }
        assert_eq!(world.records().len(), round * 65_535);
    }
}

/// A flood of SUBSCRIBE packets waits for the leader in a bounded queue.
#[tokio::test(start_paused = true)]
async fn pending_subscribes_are_limited() {
    let world = World::new().await;
    let mut a = world.connect("a").await;
    *world.hub.asks.failing.lock() = Some(fleetline_hub::stream::HubError::Unavailable("partition 0".into()));
    let mut one = Vec::new();
    let filters = [(COMMANDS, fleetline_mqtt::SubscribeOptions::with_qos(QoS::AtLeastOnce))];
    encode::subscribe(&mut one, Version::V311, crate::integration::client::id(7), None, &filters).unwrap();
    let all = one.repeat(50_000);
    let sent = a.send_some(&all).await;
    assert!(sent <= (256 + 64 + 4) << 10, "{sent}");
    *world.hub.asks.failing.lock() = None;
    assert_eq!(a.next().await, "suback 7 [01]");
}

/// A device that exceeds its rate limit is throttled and loses no message. Other devices aren't affected. The node
/// reports the device as its top talker.
#[tokio::test(start_paused = true)]
async fn a_device_above_its_message_rate_is_throttled() {
    let world = World::new().await;
    world.hub.put(LIMITS.name, r#"{"device":{"messages":10}}"#);
    // A node without rate limits checks the settings for new limits only periodically.
    sleep(Duration::from_secs(10)).await;
    let mut a = world.connect("a").await;
    let mut b = world.connect("b").await;
    let loudest = || {
        let call = GatewayCall { loudest: 5, ..GatewayCall::default() };
        let mut answer = GatewayAnswer::default();
        world.context.gateway.connections.tell(&call, &mut answer);
        answer.loudest
    };
    assert!(loudest().is_empty());
    let started = Instant::now();
    a.send(&records("a", 100)).await;
    b.telemetry("b", "x", 1).await;
    assert_eq!(b.take(1).await, ["puback 1"]);
    assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
    assert_eq!(a.take(100).await.last().unwrap(), "puback 100");
    assert!((8..=10).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
    let top_talkers = loudest();
    assert_eq!((top_talkers.len(), top_talkers[0].device.as_str()), (2, "a"));
    assert!((10..=12).contains(&top_talkers[0].messages) && top_talkers[0].bytes > 10_000, "{top_talkers:?}");
}

/// A device that reconnects repeatedly is throttled by the limit on operations.
#[tokio::test(start_paused = true)]
async fn reconnects_above_the_operation_rate_are_throttled() {
    let world = World::new().await;
    world.hub.put(LIMITS.name, r#"{"device":{"operations":1}}"#);
    // A node without rate limits checks the settings for new limits only periodically.
    sleep(Duration::from_secs(10)).await;
    let started = Instant::now();
    for _ in 0..10 {
        drop(world.connect("a").await);
    }
    assert!((8..=10).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
}

/// While the account for blocked output is full, a device that doesn't read gets only a few answers prepared. It gets the others
/// when it reads again.
#[tokio::test(start_paused = true)]
async fn a_silent_device_holds_little_while_others_fill_the_pool() {
    let world = World::new().await;
    world.desire("a", &format!(r#"{{"map":"{}"}}"#, "x".repeat(4000)));
    let pool = world.node.memory_pool();
    pool.set_limit(Purpose::Output, 1 << 20);
    let account = pool.account(Purpose::Output);
    let others = account.charge(1 << 20);
    let (mut client, _) = world.login_on(world.open_with(1024), "a", Version::V311, |_| {}).await;
    client.subscribe(1, &[("$iothub/twin/res/#", QoS::AtMostOnce)]).await;
    for rid in 0..16 {
        client.publish(&format!("$iothub/twin/GET/?$rid={rid}"), b"", 0).await;
    }
    sleep(Duration::from_secs(10)).await;
    assert!((4000..32 << 10).contains(&(account.used() - others.bytes())), "{}", account.used());
    for (rid, answer) in client.take(16).await.iter().enumerate() {
        assert!(answer.starts_with(&format!("publish 0 $iothub/twin/res/200/?$rid={rid} ")), "{answer}");
    }
}

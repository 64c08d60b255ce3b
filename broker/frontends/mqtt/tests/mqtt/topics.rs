//! The topics of other devices, and topics that only look like the device's own.

use fleetline_mqtt::{QoS, SubscribeOptions, UserProperties, Version, encode};

use crate::integration::client::{events, id, publish_with};
use crate::integration::world::World;

/// Publishing to any topic but the device's own closes the connection, and nothing is stored for any device.
#[tokio::test(start_paused = true)]
async fn publishing_to_a_foreign_topic_closes_the_connection() {
    let world = World::new().await;
    for device in ["A", "ab", "a-b"] {
        world.add(device);
    }
    let long = format!("devices/a/messages/events/{}", "x".repeat(16 << 10));
    let levels = "/".repeat(10_000);
    let topics = [
        "devices/b/messages/events/",
        "devices/A/messages/events/",
        "devices/ab/messages/events/",
        "devices/a%2Fb/messages/events/",
        "devices/a%2fmessages/events/",
        "devices/%61/messages/events/",
        "devices/a//messages/events/",
        "devices//a/messages/events/",
        "/devices/a/messages/events/",
        "Devices/a/messages/events/",
        "devices/a/../b/messages/events/",
        "devices/a/messages/eventsx/",
        "devices/a/messages/devicebound/",
        "devices/a/modules/m/messages/events/",
        "devices/a\u{301}/messages/events/",
        "devices/\u{ff41}/messages/events/",
        "$iothub/twin/PATCH/properties/desired/?$version=1",
        "$iothub/twin/res/200/?$rid=1",
        "$iothub/methods/POST/reboot/?$rid=1",
        "$iothub/twin/GET/",
        "$iothub/twin/GET/?$rid=",
        "$SYS/broker/uptime",
        "free",
        "devices/a/messages/events/a=%zz",
        "devices/a/messages/events/a=%ff",
        &long,
        &levels,
    ];
    for topic in topics {
        for (version, expected) in [(Version::V311, None), (Version::V5, Some("disconnect 0x90"))] {
            let mut client = world.connected("a", version, |_| {}).await;
            client.publish(topic, b"x", 1).await;
            let received = client.until_end().await;
            let expected =
                if topic.len() > 16 << 10 { expected.map(|_| "disconnect 0x97") } else { expected };
            assert_eq!(received, Vec::from_iter(expected), "{topic:.60}");
        }
    }
    assert_eq!(world.records(), [""; 0]);
}

/// MQTT 5 user properties follow the rules of the properties in a topic. Properties that only the hub may set are
/// dropped, and the first of several equal names counts.
#[tokio::test(start_paused = true)]
async fn user_properties_cannot_forge_system_properties() {
    let world = World::new().await;
    let mut client = world.connected("a", Version::V5, |_| {}).await;
    const PROPERTIES: &[(&str, &str)] = &[
        ("iothub-connection-device-id", "b"),
        ("IoTHub-EnqueuedTime", "1"),
        ("$.cdid", "b"),
        ("unit", "second"),
        ("room", "4"),
        ("room", "5"),
        ("$.ct", "text/plain"),
    ];
    let topic = format!("{}unit=first", events("a"));
    let packet = publish_with(Version::V5, &topic, b"x", 1, |packet| {
        packet.properties.user_properties = UserProperties::from(PROPERTIES);
        packet.properties.content_type = Some("application/json");
    });
    client.send(&packet).await;
    assert_eq!(client.next().await, "puback 1");
    let record = world.hub.records().pop().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let application: Vec<String> =
        record.properties().map(|(name, value)| format!("{}={}", text(&name), text(&value))).collect();
    assert_eq!(application, ["unit=first", "room=4"]);
    let system: Vec<String> = record.system().map(|(_, value)| text(&value)).collect();
    assert!(system.contains(&"application/json".to_owned()), "{system:?}");
    assert!(!system.contains(&"b".to_owned()) && !system.contains(&"text/plain".to_owned()), "{system:?}");
    // As many as the topic may have, and each with a name.
    let names = (0..101).map(|number| &*format!("k{number}").leak());
    let many: &'static [(&str, &str)] = names.map(|name| (name, "v")).collect::<Vec<_>>().leak();
    let nameless: &'static [(&str, &str)] = &[("", "v")];
    for (properties, refused) in [(many, true), (nameless, true), (&many[..100], false)] {
        let mut client = world.connected("a", Version::V5, |_| {}).await;
        let packet = publish_with(Version::V5, &events("a"), b"x", 1, |packet| {
            packet.properties.user_properties = UserProperties::from(properties);
        });
        client.send(&packet).await;
        assert_eq!(client.next().await, if refused { "disconnect 0x83" } else { "puback 1" });
    }
}

/// [MQTT-3.9.3-2], [MQTT5-3.9.3-2]: filters that match none of the device's topics are refused individually. The
/// connection stays open, and the session stores none of these filters.
#[tokio::test(start_paused = true)]
async fn foreign_filters_are_refused() {
    let world = World::new().await;
    let filters = [
        "devices/b/messages/devicebound/#",
        "devices/A/messages/devicebound/#",
        "devices/%61/messages/devicebound/#",
        "devices/a/messages/events/#",
        "+/b/#",
        "$share/g/devices/a/messages/devicebound/#",
        "$share/g/devices/b/messages/devicebound/#",
        "$SYS/#",
        "+/methods/POST/#",
        "devices/a/modules/m/#",
    ];
    let own = "devices/a/messages/devicebound/#";
    for (version, refused) in [(Version::V311, "80"), (Version::V5, "87")] {
        let mut client = world.connected("a", version, |_| {}).await;
        let mut all: Vec<(&str, QoS)> = filters.iter().map(|filter| (*filter, QoS::AtLeastOnce)).collect();
        all.push((own, QoS::ExactlyOnce));
        let codes = format!("{}01", format!("{refused}, ").repeat(filters.len()));
        assert_eq!(client.subscribe(9, &all).await, format!("suback 9 [{codes}]"));
        world.command("b", b"not for a");
        assert_eq!(client.ping().await, "pingresp");
        let session = world.view("a").session.unwrap();
        let stored_filters: Vec<&str> = session.subscriptions.iter().map(|row| row.filter.as_str()).collect();
        assert_eq!(stored_filters, [own]);
    }
}

/// A wider filter brings the device its own commands, and no other device's.
#[tokio::test(start_paused = true)]
async fn wider_filters() {
    let world = World::new().await;
    for filter in ["devices/+/messages/devicebound/#", "devices/a/messages/devicebound/+", "devices/#", "#"] {
        let mut client = world.connected("a", Version::V311, |_| {}).await;
        assert_eq!(client.subscribe(1, &[(filter, QoS::AtMostOnce)]).await, "suback 1 [00]");
        world.command("b", b"for b");
        world.command("a", b"for a");
        let got = client.next().await;
        assert!(got.starts_with("publish 0 devices/a/") && got.ends_with("for a"), "{filter}: {got}");
        assert_eq!(client.ping().await, "pingresp");
        client.unsubscribe(2, &[filter]).await;
        assert_eq!(world.view("a").session.unwrap().subscriptions, []);
    }
}

/// An invalid filter makes the packet malformed, so the connection ends. [MQTT-4.7.1-2], [MQTT-4.7.3-1]
#[tokio::test(start_paused = true)]
async fn an_invalid_filter_closes_the_connection() {
    let world = World::new().await;
    for filter in ["a#", "#/a", "a/+b", "", "$share/g", "$share//a", "$share/+/a"] {
        let mut client = world.connected("a", Version::V5, |_| {}).await;
        let filters = [(filter, SubscribeOptions::with_qos(QoS::AtMostOnce))];
        let mut out = Vec::new();
        encode::subscribe(&mut out, Version::V5, id(1), None, &filters).unwrap();
        client.send(&out).await;
        assert_eq!(client.until_end().await, ["disconnect 0x8f"], "{filter}");
    }
}

/// [MQTT-3.10.4-5], [MQTT5-3.11.3-2]: a client may unsubscribe from filters that it hasn't subscribed to, as many as a
/// packet holds. That changes nothing.
#[tokio::test(start_paused = true)]
async fn unsubscribing_from_unknown_filters_changes_nothing() {
    let world = World::new().await;
    let own = "devices/a/messages/devicebound/#";
    let mut client = world.connected("a", Version::V5, |_| {}).await;
    assert_eq!(client.subscribe(1, &[(own, QoS::AtLeastOnce)]).await, "suback 1 [01]");
    let long = "x".repeat(2000);
    let mut filters = vec![long.as_str(); 40];
    filters.push("devices/b/messages/devicebound/#");
    let codes = vec!["11"; filters.len()].join(", ");
    assert_eq!(client.unsubscribe(2, &filters).await, format!("unsuback 2 [{codes}]"));
    assert_eq!(world.view("a").session.unwrap().subscriptions.len(), 1);
    assert_eq!(client.unsubscribe(3, &[own, "x", own]).await, "unsuback 3 [00, 11, 11]");
    assert_eq!(world.view("a").session.unwrap().subscriptions.len(), 0);
    world.command("a", b"unheard");
    assert_eq!(client.ping().await, "pingresp");
}

/// A disabled device's subscription doesn't outlive its permission: the connection ends, its messages aren't stored,
/// and its next login is refused.
#[tokio::test(start_paused = true)]
async fn a_disabled_device_loses_its_connection() {
    let world = World::new().await;
    let mut client = world.connected("a", Version::V5, |_| {}).await;
    let mut quiet = world.connected("b", Version::V5, |_| {}).await;
    client.subscribe(1, &[("$iothub/twin/PATCH/properties/desired/#", QoS::AtLeastOnce)]).await;
    // The gateway isn't notified. It learns of the change when the log refuses the batch.
    world.hub.silent.store(true, std::sync::atomic::Ordering::SeqCst);
    world.disable("a");
    world.desire("a", "{\"secret\":1}");
    client.publish(&events("a"), b"too late", 5).await;
    quiet.publish(&events("b"), b"goes on", 6).await;
    assert_eq!(quiet.next().await, "puback 6");
    assert_eq!(client.until_end().await, ["disconnect 0x87"]);
    assert_eq!(world.records(), ["b goes on"]);
    assert_eq!(world.login("a", Version::V5, |_| {}).await.1, "connack 0x87 present=false");
}

//! Twins: desired changes are delivered once and in order. Requests of an ended session have no effect.

use std::sync::atomic::Ordering;

use fleetline_devices::Wake;
use fleetline_mqtt::{QoS, Version};

use crate::integration::client::settle;
use crate::integration::world::World;

const DESIRED: &str = "$iothub/twin/PATCH/properties/desired/#";
const ANSWERS: &str = "$iothub/twin/res/#";

fn change(number: u64) -> String {
    let id = 0;
    let version = number + 1;
    format!(
        "publish {id} $iothub/twin/PATCH/properties/desired/?$version={version} {{\"x\":{number},\"$version\":{version}}}"
    )
}

/// Each change is delivered once and in order, even if wake-ups are duplicated or lost.
#[tokio::test(start_paused = true)]
async fn desired_changes_are_delivered_once_and_in_order() {
    let world = World::new().await;
    let mut client = world.connect("a").await;
    client.subscribe(1, &[(DESIRED, QoS::AtMostOnce)]).await;
    let mut expected = Vec::new();
    let mut received = Vec::new();
    for number in 1..=20 {
        world.hub.silent.store(number % 4 == 2, Ordering::SeqCst);
        world.desire("a", &format!("{{\"x\":{number}}}"));
        expected.push(change(number));
        if number % 3 == 0 {
            world.hub.wake_again("a", Wake::Desired);
            tokio::task::yield_now().await;
            world.hub.wake_again("a", Wake::Desired);
            while let Some(line) = client.now().await {
                received.push(line);
            }
        }
    }
    while let Some(line) = client.now().await {
        received.push(line);
    }
    assert_eq!(received, expected);
    // Changes from before a connection aren't pushed to it, because it reads its twin.
    client.disconnect(0).await;
    settle().await;
    world.desire("a", "{\"x\":21}");
    let mut client = world.connect("a").await;
    world.hub.wake_again("a", Wake::Desired);
    assert_eq!(client.now().await, None);
    world.desire("a", "{\"x\":22}");
    assert_eq!(client.next().await, change(22));
}

/// Changes that the leader no longer keeps are delivered as one patch, and the connection stays open.
#[tokio::test(start_paused = true)]
async fn changes_that_the_leader_no_longer_keeps_arrive_as_one_patch() {
    for version in [Version::V311, Version::V5] {
        let world = World::new().await;
        let mut client = world.connected("a", version, |_| {}).await;
        client.subscribe(1, &[(DESIRED, QoS::AtMostOnce)]).await;
        world.hub.silent.store(true, Ordering::SeqCst);
        let count = fleetline_devices::level_limits::DESIRED_CHANGES_KEPT as u64 + 1;
        for number in 1..=count {
            world.desire("a", &format!("{{\"x\":{number}}}"));
        }
        assert_eq!(client.now().await, None);
        world.hub.silent.store(false, Ordering::SeqCst);
        world.hub.wake_again("a", Wake::Desired);
        assert_eq!(client.next().await, change(count));
        world.desire("a", &format!("{{\"x\":{}}}", count + 1));
        assert_eq!(client.next().await, change(count + 1));
    }
}

/// An ended session can neither change nor read the twin, even if its gateway hasn't been notified.
#[tokio::test(start_paused = true)]
async fn twin_requests_of_an_ended_session_have_no_effect() {
    let world = World::new().await;
    let requests: [(&str, &[u8]); 2] =
        [("$iothub/twin/GET/?$rid=1", b""), ("$iothub/twin/PATCH/properties/reported/?$rid=1", b"{\"x\":1}")];
    for (topic, body) in requests {
        world.hub.silent.store(true, Ordering::SeqCst);
        let mut first = world.connected("a", Version::V5, |_| {}).await;
        first.subscribe(1, &[(ANSWERS, QoS::AtLeastOnce)]).await;
        let _second = world.connected("a", Version::V5, |_| {}).await;
        first.publish(topic, body, 2).await;
        assert_eq!(first.until_end().await, ["disconnect 0x8e"], "{topic}");
    }
    let twin = world.view("a").twin;
    assert!(fleetline_twins::Section::decode(&twin.reported).unwrap().device_json()["$version"] == 1);
}

/// Invalid patches are refused with a 4xx status, and the connection stays open, even after many of them.
#[tokio::test(start_paused = true)]
async fn hostile_patches() {
    let world = World::new().await;
    let mut client = world.connect("a").await;
    client.subscribe(1, &[(ANSWERS, QoS::AtMostOnce)]).await;
    let deep = format!("{}1{}", "{\"a\":".repeat(10_000), "}".repeat(10_000));
    let large = format!("{{\"a\":\"{}\"}}", "x".repeat(200_000));
    let nulls =
        format!("{{{}}}", (0..20_000).map(|n| format!("\"k{n}\":null")).collect::<Vec<_>>().join(","));
    let patches = [
        deep.as_str(),
        &large,
        &nulls,
        "",
        "[]",
        "null",
        "{\"a\":",
        "{\"$a\":1}",
        "{\"a.b\":1}",
        "{\"a b\":1}",
        "{\"a\\u0000\":1}",
        "{\"a\":1e999}",
        "{}\0{}",
    ];
    let mut reported = 1;
    for patch in patches {
        client.publish("$iothub/twin/PATCH/properties/reported/?$rid=7", patch.as_bytes(), 0).await;
        let line = client.next().await;
        let refused = line.starts_with("publish 0 $iothub/twin/res/4");
        reported += u64::from(!refused);
        // A patch with only nulls is valid: it removes properties that don't exist.
        assert!(refused || patch == nulls, "{patch:.40}: {line:.100}");
    }
    client.publish("$iothub/twin/PATCH/properties/reported/?$rid=8&$version=99", b"{\"x\":1}", 0).await;
    assert!(client.next().await.starts_with("publish 0 $iothub/twin/res/412/?$rid=8"));
    client.publish("$iothub/twin/PATCH/properties/reported/?$rid=9", b"{\"x\":1}", 0).await;
    let expected = format!("publish 0 $iothub/twin/res/204/?$rid=9&$version={} ", reported + 1);
    assert_eq!(client.next().await, expected);
}

/// C programs send their whole buffer, and read properties only up to `$version`.
#[tokio::test(start_paused = true)]
async fn padded_reports_are_accepted_and_the_version_comes_last() {
    let world = World::new().await;
    let mut client = world.connect("a").await;
    client.subscribe(1, &[("$iothub/twin/res/#", QoS::AtMostOnce)]).await;
    world.desire("a", "{\"x\":1}");
    client.publish("$iothub/twin/PATCH/properties/reported/?$rid=1", b"{\"y\":2}\0\0\0", 0).await;
    assert!(client.next().await.contains("/res/204/"));
    client.publish("$iothub/twin/GET/?$rid=2", b"", 0).await;
    let twin = client.next().await;
    assert!(twin.ends_with(r#"{"desired":{"x":1,"$version":2},"reported":{"y":2,"$version":2}}"#), "{twin}");
}

/// SDKs don't subscribe again after a clean session has removed their filters.
#[tokio::test(start_paused = true)]
async fn a_device_without_a_filter_gets_the_responses_that_it_waits_for() {
    const REPORT: &str = "$iothub/twin/PATCH/properties/reported/?$rid=1";
    let world = World::new().await;
    let user = "hub.example/a/?api-version=2021-04-12&DeviceClientType=azure-iot-device";
    let mut sdk = world.connected("a", Version::V311, |connect| connect.username = Some(user)).await;
    sdk.publish(REPORT, b"{}", 0).await;
    assert!(sdk.next().await.starts_with("publish 0 $iothub/twin/res/204/?$rid=1"));

    let mut other = world.connect("b").await;
    other.publish(REPORT, b"{}", 0).await;
    settle().await;
    other.publish("$iothub/twin/GET/?$rid=2", b"", 0).await;
    assert!(other.next().await.starts_with("publish 0 $iothub/twin/res/200/?$rid=2"));
}

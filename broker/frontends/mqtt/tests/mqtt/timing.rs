//! Timeouts: keep-alive and token expiry.

use std::time::Duration;

use fleetline_mqtt::Version;
use tokio::time::Instant;

use crate::integration::client::events;
use crate::integration::counts::Counts;
use crate::integration::world::World;

/// [MQTT-3.1.2-24]: a client that is silent for one and a half times its keep-alive is disconnected. An MQTT 5 client
/// gets the reason 0x8D (`[MQTT5-3.1.2-22]`). Each packet restarts the timer.
#[tokio::test(start_paused = true)]
async fn keep_alive() {
    let counts = Counts::default();
    let _guard = metrics::set_default_local_recorder(&counts);
    let world = World::new().await;
    for (version, expected) in [(Version::V311, vec![]), (Version::V5, vec!["disconnect 0x8d"])] {
        let mut client = world.connected("a", version, |connect| connect.keep_alive = 10).await;
        let started = Instant::now();
        for _ in 0..5 {
            tokio::time::sleep(Duration::from_secs(14)).await;
            assert_eq!(client.ping().await, "pingresp");
        }
        assert_eq!(client.until_end().await, expected);
        assert_eq!(started.elapsed().as_secs(), 5 * 14 + 15);
    }
    assert_eq!(counts.refused("keep_alive"), 2);
}

/// A keep-alive of 0 or 65,535 is replaced by the front end's maximum, which CONNACK announces.
#[tokio::test(start_paused = true)]
async fn the_keep_alive_is_limited_by_the_server() {
    let world = World::new().await;
    for keep_alive in [0, 65_535] {
        let mut client = world.connected("a", Version::V5, |connect| connect.keep_alive = keep_alive).await;
        let started = Instant::now();
        assert_eq!(client.until_end().await, ["disconnect 0x8d"]);
        assert_eq!(started.elapsed().as_secs(), 1767);
    }
}

/// A connection ends when its token expires, even if the client is active.
#[tokio::test(start_paused = true)]
async fn token_expiry() {
    let counts = Counts::default();
    let _guard = metrics::set_default_local_recorder(&counts);
    let world = World::new().await;
    let username = "hub.example/a/?api-version=2021-04-12";
    for (version, expected) in [(Version::V311, vec![]), (Version::V5, vec!["disconnect 0xa0"])] {
        let token = world.token("hub.example/devices/a", 95);
        let mut client = world.open();
        let mut connect = fleetline_mqtt::Connect::new(version, "a");
        (connect.username, connect.password) = (Some(username), Some(token.as_bytes()));
        connect.keep_alive = 20;
        client.connect(&connect).await;
        assert_eq!(client.next().await, "connack 0x00 present=false");
        let started = Instant::now();
        for number in 1..=9 {
            tokio::time::sleep(Duration::from_secs(10)).await;
            client.telemetry("a", "x", number).await;
            assert_eq!(client.next().await, format!("puback {number}"));
        }
        assert_eq!(client.until_end().await, expected);
        assert!((94..=95).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
    }
    assert_eq!((counts.refused("token_expired"), world.records().len()), (2, 18));
}

/// After the clock has stepped forward, an idle connection ends when its token expires by the new time.
#[tokio::test(start_paused = true)]
async fn token_expiry_follows_a_clock_step() {
    for (step_secs, ends_secs) in [(30 * 86_400, 0..=2), (3500, 99..=101)] {
        let world = World::new().await;
        tokio::spawn(fleetline_hub::devices::revocation::follow(
            world.hub.node(1),
            world.connections.clone(),
        ));
        let token = world.token("hub.example/devices/a", 3600);
        let mut client = world.open();
        let mut connect = fleetline_mqtt::Connect::new(Version::V5, "a");
        (connect.username, connect.password) =
            (Some("hub.example/a/?api-version=2021-04-12"), Some(token.as_bytes()));
        connect.keep_alive = 1000;
        client.connect(&connect).await;
        assert_eq!(client.next().await, "connack 0x00 present=false");
        let started = Instant::now();
        world.hub.advance(step_secs * 1000);
        assert_eq!(client.until_end().await, ["disconnect 0xa0"]);
        assert!(ends_secs.contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
    }
}

/// A token that is valid for years doesn't expire early. As a 32-bit number, its milliseconds would run out after 14
/// days.
#[tokio::test(start_paused = true)]
async fn long_tokens() {
    let world = World::new().await;
    let mut client = world.connect("a").await;
    for _ in 0..15 * 60 {
        tokio::time::sleep(Duration::from_secs(1700)).await;
        assert_eq!(client.ping().await, "pingresp");
    }
    client.publish(&events("a"), b"after 17 days", 1).await;
    assert_eq!(client.next().await, "puback 1");
}

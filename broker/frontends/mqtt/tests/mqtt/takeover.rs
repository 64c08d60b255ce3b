//! One connection per identity (P12): once the second connection has its CONNACK, no record of the first is stored.

use std::sync::atomic::Ordering;
use std::time::Duration;

use fleetline_hub::memory::Fate;
use fleetline_mqtt::{Connect, QoS, Version};
use tokio::io::AsyncWriteExt;

use crate::integration::client::{events, publish, settle};
use crate::integration::world::World;

/// Sends on the first connection with its appends delayed, then opens the second. The gateway is either notified of the
/// takeover or learns of it from a refusal. The append hangs either before or after it is stored.
#[tokio::test(start_paused = true)]
async fn no_record_of_the_old_connection_is_stored_after_a_takeover() {
    for (is_notified, stored_before) in [(true, false), (false, false), (true, true), (false, true)] {
        let world = World::new().await;
        world.hub.silent.store(!is_notified, Ordering::SeqCst);
        let mut first = world.connected("a", Version::V5, |_| {}).await;
        let mut b = world.connect("b").await;
        let held = if stored_before {
            world.hub.appends.hold_answer(Fate::done())
        } else {
            world.hub.appends.hold(Fate::done())
        };
        first.telemetry("a", "old 1", 1).await;
        settle().await;
        let others = [world.hub.appends.hold(Fate::done()), world.hub.appends.hold(Fate::done())];
        for number in 2..=6 {
            first.telemetry("a", &format!("old {number}"), number).await;
            b.telemetry("b", &number.to_string(), number).await;
            settle().await;
        }
        let mut second = world.connect("a").await;
        let before = world.records();
        // Its socket may be closed already.
        first.send_some(&publish(Version::V5, &events("a"), b"old 7", 7)).await;
        second.telemetry("a", "new 1", 1).await;
        settle().await;
        held.send(()).unwrap();
        others.into_iter().for_each(|other| other.send(()).unwrap());
        second.telemetry("a", "new 2", 2).await;
        assert_eq!(second.take(2).await, ["puback 1", "puback 2"], "notified: {is_notified}");
        let acks: Vec<String> = (2..=6).map(|number| format!("puback {number}")).collect();
        assert_eq!(b.take(5).await, acks);
        let received = first.until_end().await;
        assert_eq!(received.last().unwrap(), "disconnect 0x8e", "notified: {is_notified}");
        // The first connection gets PUBACKs only for records that were stored before the takeover.
        assert!(received.len() <= 1 + before.len(), "{received:?}");
        let after = &world.records()[before.len()..];
        assert_eq!(after.iter().filter(|line| line.contains("old")).count(), 0, "{after:?}");
        let new: Vec<&String> = after.iter().filter(|line| line.contains("new")).collect();
        assert_eq!(new, ["a new 1", "a new 2"]);
    }
}

/// The first connection ends, by DISCONNECT or a broken socket, while its records are in flight. These records are
/// stored before the records of the second connection, or never.
#[tokio::test(start_paused = true)]
async fn in_flight_records_never_follow_those_of_the_next_connection() {
    for graceful in [true, false] {
        for second_before_append in [true, false] {
            let world = World::new().await;
            let mut first = world.connect("a").await;
            let held = world.hub.appends.hold(Fate::done());
            first.telemetry("a", "old", 1).await;
            settle().await;
            if graceful {
                first.disconnect(0).await;
            }
            drop(first);
            settle().await;
            if !second_before_append {
                held.send(()).unwrap();
                settle().await;
                let mut second = world.connect("a").await;
                second.telemetry("a", "new", 1).await;
                assert_eq!(second.next().await, "puback 1");
                assert_eq!(world.records(), ["a old", "a new"]);
                continue;
            }
            let mut second = world.connect("a").await;
            second.telemetry("a", "new", 1).await;
            settle().await;
            held.send(()).unwrap();
            assert_eq!(second.next().await, "puback 1");
            assert_eq!(world.records(), ["a new"], "{graceful}");
            assert_eq!(world.connections.len(), 1);
        }
    }
}

/// A client disconnects while the leader is asked for its session, either before the leader handles the request or
/// before it answers. The session of the next connection stays, and no other session is left open.
#[tokio::test(start_paused = true)]
async fn a_client_that_has_gone_takes_no_session() {
    for is_asked in [false, true] {
        let world = World::new().await;
        let held = if is_asked {
            world.hub.questions.hold_answer(Fate::done())
        } else {
            world.hub.questions.hold(Fate::done())
        };
        let wait = Duration::from_secs(5);
        assert!(tokio::time::timeout(wait, world.connect("a")).await.is_err());
        settle().await;
        assert!(world.view("a").session.is_none_or(|session| !session.connected));
        let mut second = world.connect("a").await;
        assert!(held.send(()).is_err(), "the first request is cancelled");
        settle().await;
        assert_eq!((second.ping().await.as_str(), world.connections.len()), ("pingresp", 1));
    }
}

/// Records that a client sends before CONNACK are stored, even if it then closes its side.
#[tokio::test(start_paused = true)]
async fn records_before_connack() {
    let world = World::new().await;
    let held = world.hub.questions.hold(Fate::done());
    let mut client = world.open();
    let token = world.token("hub.example/devices/a", 1000);
    let mut connect = Connect::new(Version::V311, "a");
    connect.username = Some("hub.example/a/?api-version=2021-04-12");
    connect.password = Some(token.as_bytes());
    client.connect(&connect).await;
    client.telemetry("a", "early", 1).await;
    client.io.shutdown().await.unwrap();
    settle().await;
    held.send(()).unwrap();
    assert!(client.next().await.starts_with("connack 0x00"));
    client.until_end().await;
    assert_eq!(world.records(), ["a early"]);
}

/// Two clients with one identity take over from each other a thousand times, and change subscriptions meanwhile. Each
/// replaced connection gets a DISCONNECT, and one connection remains. Records stay in the order of the sessions, and
/// nothing leaks.
#[tokio::test(start_paused = true)]
async fn repeated_takeovers_keep_the_order_and_leak_nothing() {
    let world = World::new().await;
    let filters = ["devices/a/messages/devicebound/#", "$iothub/methods/POST/#", "$iothub/twin/res/#"];
    let mut last = world.connected("a", Version::V5, |_| {}).await;
    for round in 1..=1000_u16 {
        let mut next = world.connected("a", Version::V5, |_| {}).await;
        let filter = filters[usize::from(round) % filters.len()];
        match round % 2 {
            0 => assert_eq!(next.subscribe(1, &[(filter, QoS::AtLeastOnce)]).await, "suback 1 [01]"),
            _ => drop(next.unsubscribe(1, &[filter]).await),
        }
        next.telemetry("a", &round.to_string(), round).await;
        if round % 3 == 0 {
            assert_eq!(next.next().await, format!("puback {round}"));
        }
        let received = last.until_end().await;
        assert_eq!(received.last().unwrap(), "disconnect 0x8e", "{round}");
        last = next;
    }
    settle().await;
    assert_eq!((world.connections.len(), world.context.connections()), (1, 1));
    assert_eq!(last.ping().await.split(' ').next(), Some("puback"));
    let stored: Vec<u16> =
        world.records().iter().map(|line| line.strip_prefix("a ").unwrap().parse().unwrap()).collect();
    assert!(stored.is_sorted_by(|a, b| a < b), "{stored:?}");
    let acknowledged = (1..=1000).filter(|round| round % 3 == 0);
    assert!(acknowledged.into_iter().all(|round| stored.contains(&round)));
    assert!(world.view("a").session.unwrap().connected);
}

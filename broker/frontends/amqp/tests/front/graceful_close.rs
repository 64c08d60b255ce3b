//! An answer to an attach, a detach or a close means that the change has taken effect. A node that stops answers first.

use std::time::Duration;

use fleetline_amqp::performative::{Close, Detach, End, Performative, Role};
use fleetline_devices::DeviceKey;
use tokio::time::{sleep, timeout};

use crate::integration::client::{Client, Wish, data};
use crate::integration::consumers::{address, consumer};
use crate::integration::devices::{reply, twin_links, twin_request};
use crate::integration::world::World;

const EVENTS: &str = "/devices/a/messages/events";
const METHODS: &str = "/devices/a/methods/devicebound";
const MOMENT: Duration = Duration::from_secs(1);

/// Runs `request` while the leaders are held for a moment. It must not get its answer before they are released.
async fn waits_for_the_leader<T>(world: &World, request: impl Future<Output = T>) -> T {
    let hold = |held| [&world.hub.asks, &world.hub.appends].map(|calls| calls.held.send_replace(held));
    hold(true);
    tokio::pin!(request);
    assert!(timeout(MOMENT, &mut request).await.is_err(), "answered before the leader was reached");
    hold(false);
    timeout(MOMENT, request).await.unwrap()
}

/// Ends the link, its session or its connection, and waits for the answer.
async fn end(client: &mut Client, link: u32, what: &str) {
    let sent = match what {
        "link" => Performative::Detach(Detach { handle: link, closed: true, error: None }),
        "session" => Performative::End(End::default()),
        _ => Performative::Close(Close::default()),
    };
    client.send(0, &sent, &[]).await;
    client.find(|seen| (seen.performative == sent).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn the_leader_knows_whether_a_device_listens_for_methods() {
    let world = World::new().await;
    let listens = || !world.hub.view(&DeviceKey::device("a")).session.unwrap().subscriptions.is_empty();
    let mut client = world.device("a").await;
    client.sender(METHODS).await;
    let calls = waits_for_the_leader(&world, client.attach(Role::Receiver, METHODS)).await;
    assert!(listens());
    waits_for_the_leader(&world, client.detach(calls)).await;
    assert!(!listens());
}

#[tokio::test(start_paused = true)]
async fn a_device_is_disconnected_after_the_answer() {
    for what in ["link", "session", "connection"] {
        let world = World::new().await;
        let mut client = world.device("a").await;
        let link = client.sender(EVENTS).await;
        waits_for_the_leader(&world, end(&mut client, link, what)).await;
        assert!(world.hub.view(&DeviceKey::device("a")).session.is_none_or(|session| !session.connected));
    }
}

/// Five receivers without an epoch are the limit, so each round needs the place that the previous round has freed.
#[tokio::test(start_paused = true)]
async fn a_partition_is_free_after_the_answer() {
    let world = World::new().await;
    let mut others = consumer(&world).await;
    for _ in 0..4 {
        others.attach(Role::Receiver, &address(0)).await;
    }
    for what in ["link", "session", "connection", "link"] {
        let mut client = consumer(&world).await;
        let link = client.attach(Role::Receiver, &address(0)).await;
        waits_for_the_leader(&world, end(&mut client, link, what)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn settled_events_are_stored_before_the_answer() {
    for what in ["link", "session", "connection"] {
        let world = World::new().await;
        let mut client = world.service().await;
        let link = client.sender("telemetry/Partitions/0").await;
        let send_and_end = async {
            for body in ["1", "2", "3"] {
                client.give(0, link, 0, true, &data(body)).await;
            }
            end(&mut client, link, what).await;
        };
        waits_for_the_leader(&world, send_and_end).await;
        assert_eq!(world.bodies(), ["1", "2", "3"], "{what}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_answer_comes_without_a_leader_too() {
    for what in ["link", "session", "connection"] {
        let world = World::new().await;
        let mut client = world.device("a").await;
        let link = client.sender(EVENTS).await;
        world.hub.asks.held.send_replace(true);
        timeout(11 * MOMENT, end(&mut client, link, what)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_stops_answers_what_it_has_accepted() {
    let world = World::new().await;
    let mut client = world.device("a").await;
    let events = client.sender(EVENTS).await;
    let twin = twin_links(&mut client).await;
    let patch = |id| twin_request("PATCH", "/properties/reported", id, None, r#"{"n":1}"#);
    let work = async {
        let telemetry = client.give(0, events, 0, false, &data("accepted")).await;
        client.give(0, twin.requests, 0, true, &patch("accepted")).await;
        sleep(MOMENT / 10).await;
        world.context.stop();
        sleep(MOMENT / 10).await;
        client.give(0, events, 0, false, &data("too late")).await;
        client.give(0, twin.requests, 0, true, &patch("too late")).await;
        for (id, status) in [("too late", 503), ("accepted", 204)] {
            let (found, found_status, _, _) = reply(&mut client, &twin).await;
            let found_status = found_status.and_then(|status| status.as_i64());
            assert_eq!((found.as_deref(), found_status), (Some(id), Some(status)));
        }
        client.outcome(telemetry).await
    };
    assert_eq!(waits_for_the_leader(&world, work).await, "accepted");
    assert_eq!(client.closed().await, "end of stream");
    assert_eq!(world.bodies(), ["accepted"]);
}

#[tokio::test(start_paused = true)]
async fn a_node_stops_without_a_leader_too() {
    let world = World::new().await;
    let mut client = world.service().await;
    let link = client.sender("telemetry").await;
    world.hub.appends.held.send_replace(true);
    client.give(0, link, 0, false, &data("x")).await;
    sleep(MOMENT).await;
    world.context.stop();
    assert_eq!(timeout(5 * MOMENT, client.closed()).await.unwrap(), "amqp:connection:forced");
}

/// Node's samples listen for the redirect only after the attach has arrived.
#[tokio::test(start_paused = true)]
async fn the_redirect_follows_its_attach_later() {
    let world = World::new().await;
    let mut client = world.service().await;
    let refused = client.try_attach(0, Role::Receiver, "/messages/events/$management", Wish::default());
    tokio::pin!(refused);
    assert!(timeout(Duration::from_millis(50), &mut refused).await.is_err());
    assert_eq!(refused.await.unwrap_err(), "amqp:link:redirect");
}

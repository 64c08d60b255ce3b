//! Many devices on one connection, takeovers, ends of sessions, full partitions.

use std::time::Duration;

use fleetline_amqp::performative::Role;
use fleetline_amqp::{DeliveryState, Limits};
use fleetline_amqp_front::AmqpLimits;
use fleetline_devices::{CommandRow, DeviceKey};
use fleetline_hub::devices::hub::MethodAnswer;
use fleetline_hub::devices::ingest::IngestOptions;
use fleetline_hub::memory::Fate;
use fleetline_types::PartitionId;
use tokio::time::timeout;

use crate::integration::client::{Client, Wish, body, data};
use crate::integration::world::World;

fn events(device: &str) -> String {
    format!("/devices/{device}/messages/events")
}

/// Hundreds of devices, each in a session of its own, all sending, each acknowledged.
#[tokio::test(start_paused = true)]
async fn many_devices() {
    const DEVICES: u16 = 300;
    let world = World::new().await;
    let names: Vec<String> = (0..DEVICES).map(|at| format!("d{at}")).collect();
    names.iter().for_each(|name| world.add(name));
    let tokens: Vec<String> = names.iter().map(|name| world.token(name)).collect();
    let mut client = world.client_of(&tokens).await;
    let mut handles = Vec::new();
    for (at, name) in names.iter().enumerate() {
        let channel = at as u16 + 1;
        client.begin(channel).await;
        let attached = client.try_attach(channel, Role::Sender, &events(name), Wish::default()).await;
        handles.push((channel, attached.unwrap()));
    }
    assert_eq!(world.connections.len(), usize::from(DEVICES));
    for (at, (channel, handle)) in handles.iter().enumerate() {
        for _ in 0..3 {
            client.give(*channel, *handle, 0, true, &data(&at.to_string())).await;
        }
    }
    while world.bodies().len() < 3 * usize::from(DEVICES) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // One is disabled: its link ends, and no other.
    world.disable("d7");
    let (_, seventh) = handles[7];
    assert_eq!(client.detached(seventh).await, "amqp:not-found");
    assert_eq!(world.connections.len(), usize::from(DEVICES) - 1);
    let (channel, handle) = handles[8];
    client.give(channel, handle, 0, true, &data("still here")).await;
    while !world.bodies().contains(&"still here".to_owned()) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    drop(client);
    while !world.connections.is_empty() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(!world.hub.view(&DeviceKey::device("d9")).session.unwrap().connected);
}

/// While many sessions of a connection are opening, the next device waits. Connected devices send and renew their tokens.
#[tokio::test(start_paused = true)]
async fn logins_are_paced() {
    const MOMENT: Duration = Duration::from_millis(100);
    let world = World::new().await;
    let mut client = world.device("a").await;
    let connected = client.sender(&events("a")).await;
    assert_eq!(client.deliver(connected, &data("before")).await, "accepted");
    let mut opening = Vec::new();
    for name in (0..16).map(|number| format!("d{number}")) {
        world.add(&name);
        assert_eq!(client.put_token(&world.token(&name)).await, 200);
        opening.push(world.hub.questions.hold(Fate::done()));
        assert!(timeout(MOMENT, client.sender(&events(&name))).await.is_err());
    }
    assert_eq!(client.put_token(&world.token("a")).await, 200);
    assert_eq!(client.deliver(connected, &data("meanwhile")).await, "accepted");
    let token = world.token("b");
    let mut response = std::pin::pin!(client.put_token(&token));
    assert!(timeout(MOMENT, &mut response).await.is_err());
    opening.pop().unwrap().send(()).unwrap();
    assert_eq!(timeout(MOMENT, response).await.unwrap(), 200);
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_login_does_not_take_the_next_session() {
    const SECOND: Duration = Duration::from_secs(1);
    let world = World::new().await;
    let mut first = world.device("a").await;
    tokio::time::sleep(SECOND).await;
    let queued = world.hub.questions.hold(Fate::done());
    assert!(timeout(SECOND, first.sender(&events("a"))).await.is_err());
    drop(first);
    tokio::time::sleep(SECOND).await;
    let mut second = world.device("a").await;
    let telemetry = second.sender(&events("a")).await;
    drop(queued);
    tokio::time::sleep(SECOND).await;
    assert!(world.hub.view(&DeviceKey::device("a")).session.unwrap().connected);
    assert_eq!(second.deliver(telemetry, &data("x")).await, "accepted");
}

/// Connects 300 devices over one connection, and returns their names.
async fn connect_many(world: &World) -> (Client, Vec<String>) {
    let names: Vec<String> = (0..300).map(|at| format!("d{at}")).collect();
    names.iter().for_each(|name| world.add(name));
    let tokens: Vec<String> = names.iter().map(|name| world.token(name)).collect();
    let mut client = world.client_of(&tokens).await;
    for (channel, name) in (1u16..).zip(&names) {
        client.begin(channel).await;
        client.try_attach(channel, Role::Sender, &events(name), Wish::default()).await.unwrap();
    }
    (client, names)
}

fn is_connected(world: &World, device: &str) -> bool {
    world.hub.view(&DeviceKey::device(device)).session.unwrap().connected
}

#[tokio::test(start_paused = true)]
async fn a_lost_connection_closes_few_sessions_at_a_time() {
    let world = World::new().await;
    let (client, names) = connect_many(&world).await;
    let closed = || names.iter().filter(|name| !is_connected(&world, name)).count();
    // Each request takes effect and then waits for its response, so the closed sessions are the requests in flight.
    let responses: Vec<_> = names.iter().map(|_| world.hub.asks.hold_answer(Fate::done())).collect();
    drop(client);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!((1..=32).contains(&closed()), "{} requests are in flight", closed());
    drop(responses);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(closed(), names.len());
    assert!(world.connections.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_partition_without_a_leader_delays_only_its_own_disconnects() {
    let world = World::new().await;
    let (client, names) = connect_many(&world).await;
    world.hub.lead(PartitionId(0), None);
    drop(client);
    tokio::time::sleep(Duration::from_secs(5)).await;
    for name in &names {
        assert_eq!(is_connected(&world, name), world.hub.partition_of(name) == PartitionId(0), "{name}");
    }
    // The first requests time out, and other devices still wait for their turn.
    tokio::time::sleep(Duration::from_secs(90)).await;
    world.hub.lead(PartitionId(0), Some(1));
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(!names.iter().any(|name| is_connected(&world, name)));
    assert!(world.connections.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_device_is_offline_for_methods_before_its_disconnect_is_stored() {
    let world = World::new().await;
    let mut client = world.client_of(&[world.token("a")]).await;
    client.receiver("/devices/a/methods/devicebound", 10).await;
    let call = crate::integration::devices::call(&world, "reboot", 5000);
    world.hub.lead(world.hub.partition_of("a"), None);
    drop(client);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(!world.connections.is_empty());
    assert_eq!(world.connections.call(call).await.outcome, MethodAnswer::NOT_ONLINE);
}

/// The later connection of a device displaces the earlier one's links.
#[tokio::test(start_paused = true)]
async fn takeover() {
    let world = World::new().await;
    let mut first = world.client_of(&[world.token("a"), world.token("b")]).await;
    let a = first.sender(&events("a")).await;
    let b = first.sender(&events("b")).await;
    let mut second = world.device("a").await;
    let again = second.sender(&events("a")).await;
    assert_eq!(first.detached(a).await, "com.microsoft:link-creation-conflict");
    assert_eq!(first.deliver(b, &data("1")).await, "accepted");
    assert_eq!(second.deliver(again, &data("2")).await, "accepted");
    // And back.
    let back = first.sender(&events("a")).await;
    assert_eq!(second.detached(again).await, "com.microsoft:link-creation-conflict");
    assert_eq!(first.deliver(back, &data("3")).await, "accepted");
}

/// A deleted or disabled device is refused, and other devices are unaffected.
#[tokio::test(start_paused = true)]
async fn refused_devices() {
    let world = World::new().await;
    let mut client = world.client_of(&[world.token("a"), world.token("b")]).await;
    let b = client.sender(&events("b")).await;
    world.disable("a");
    let refused = client.try_attach(0, Role::Sender, &events("a"), Wish::default()).await;
    assert_eq!(refused.unwrap_err(), "amqp:not-found");
    assert_eq!(client.deliver(b, &data("x")).await, "accepted");
}

/// The session lives as long as one link of it does, and ends behind its last record.
#[tokio::test(start_paused = true)]
async fn sessions() {
    let world = World::new().await;
    let mut client = world.device("a").await;
    let key = DeviceKey::device("a");
    let telemetry = client.sender(&events("a")).await;
    let twin = client.attach(Role::Receiver, "/devices/a/twin").await;
    let epoch = world.hub.view(&key).session.unwrap().epoch;
    client.detach(twin).await;
    assert!(world.hub.view(&key).session.unwrap().connected);
    world.hub.appends.held.send_replace(true);
    client.give(0, telemetry, 0, true, &data("last")).await;
    client.detach(telemetry).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(world.hub.view(&key).session.unwrap().connected);
    world.hub.appends.held.send_replace(false);
    while world.hub.view(&key).session.unwrap().connected {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(world.bodies(), ["last"]);
    client.sender(&events("a")).await;
    assert!(world.hub.view(&key).session.unwrap().epoch > epoch);
}

/// A full partition stops the reading, loses nothing, and goes on in order.
#[tokio::test(start_paused = true)]
async fn full_partition() {
    const COUNT: usize = 400;
    let ingest = IngestOptions { batch_bytes: 64 << 10, window: 1, ..IngestOptions::default() };
    let world = World::with(AmqpLimits::default(), ingest, |_| {}).await;
    let mut client = world.device("a").await;
    let telemetry = client.sender(&events("a")).await;
    world.hub.appends.held.send_replace(true);
    let mut last = 0;
    let padding = "x".repeat(1000);
    for at in 0..200 {
        last = client.give(0, telemetry, 0, false, &data(&format!("{at} {padding}"))).await;
    }
    tokio::time::sleep(Duration::from_secs(1000)).await;
    world.hub.appends.held.send_replace(false);
    assert_eq!(client.outcome(last).await, "accepted");
    for at in 200..COUNT {
        last = client.give(0, telemetry, 0, false, &data(&format!("{at} {padding}"))).await;
    }
    assert_eq!(client.outcome(last).await, "accepted");
    let found: Vec<usize> =
        world.bodies().iter().map(|body| body.split(' ').next().unwrap().parse().unwrap()).collect();
    assert_eq!(found, (0..COUNT).collect::<Vec<_>>());
}

/// Deliveries without an outcome are bounded over all links: who waits goes on when another's delivery is
/// settled here, and when another's link ends.
#[tokio::test(start_paused = true)]
async fn unsettled() {
    let engine = Limits { unsettled_max: 1, ..Limits::default() };
    let limits = AmqpLimits { engine, ..AmqpLimits::default() };
    let world = World::with(limits, IngestOptions::default(), |_| {}).await;
    world.add("c");
    let mut client = world.client_of(&["a", "b", "c"].map(|name| world.token(name))).await;
    let wish = Wish { second: true, ..Wish::default() };
    let mut handles = Vec::new();
    for name in ["a", "b", "c"] {
        let address = format!("/devices/{name}/messages/devicebound");
        let handle = client.try_attach(0, Role::Receiver, &address, wish).await.unwrap();
        client.credit(0, handle, 0, 5).await;
        world.command(name, CommandRow { body: name.as_bytes().to_vec().into(), ..CommandRow::default() });
        // Long enough for it to be fetched and sent, or to wait.
        tokio::time::sleep(Duration::from_secs(1)).await;
        handles.push(handle);
    }
    let (first, _, _) = client.delivery(handles[0]).await;
    client.dispose(first, false, DeliveryState::Accepted).await;
    assert_eq!(body(&client.delivery(handles[1]).await.2), "b");
    client.detach(handles[1]).await;
    assert_eq!(body(&client.delivery(handles[2]).await.2), "c");
}

/// A batch that doesn't fit in one go is stored once, in order.
#[tokio::test(start_paused = true)]
async fn batch_in_a_full_partition() {
    let ingest = IngestOptions { batch_bytes: 64 << 10, window: 1, ..IngestOptions::default() };
    let world = World::with(AmqpLimits::default(), ingest, |_| {}).await;
    let mut client = world.device("a").await;
    let telemetry = client.sender(&events("a")).await;
    let padding = "x".repeat(20_000);
    let bodies: Vec<String> = (0..10).map(|at| format!("{at} {padding}")).collect();
    let batch = crate::integration::client::message(|w| {
        for body in &bodies {
            w.data(&data(body));
        }
    });
    let id = client.give(0, telemetry, fleetline_amqp::message::FORMAT_BATCH, false, &batch).await;
    assert_eq!(client.outcome(id).await, "accepted");
    assert_eq!(world.bodies(), bodies);
}

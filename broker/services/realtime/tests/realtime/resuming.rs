//! Stateful reconnect: a connection outlives its socket.

use std::time::Duration;

use fleetline_realtime::{Destination, Encoded, RealtimeOptions};
use fleetline_realtime_protocol::{Message, Protocol};

use crate::integration::client::{Client, Wants, negotiate, open};
use crate::integration::events::{call, functions};
use crate::integration::sockets::message;
use crate::integration::world::{ENDPOINT, World};

fn all() -> Destination {
    Destination::All { excluded: Vec::new() }
}

#[tokio::test]
async fn what_was_missed_comes_again() {
    let (world, nodes) = World::cluster(1).await;
    let node = &nodes[0];
    let (id, token) = negotiate(&world, node, "chat", None).await;
    let wants = Wants { id: Some(&token), version: 2, ..Wants::of("chat") };
    let mut client = Client::with(&world, node, &wants).await;
    for number in 1..=3 {
        node.service.publish("chat", &all(), message("m", number)).expect("room");
    }
    for number in 1..=3 {
        assert_eq!(client.number().await, number);
    }
    client.say(&Message::Ack { sequence_id: 2 }).await;
    client.say(&Message::Ping).await;
    // Acknowledgements have been read when the next message is there.
    node.service.publish("chat", &Destination::Connection(id.clone()), message("m", 4)).expect("room");
    assert_eq!(client.number().await, 4);
    drop(client);
    for number in 5..=6 {
        node.service.publish("chat", &all(), message("m", number)).expect("room");
    }
    let socket = open(&world, node, &wants).await.expect("switched over");
    let mut client = Client::on(socket, Protocol::Json);
    client.say(&Message::Sequence { sequence_id: 1 }).await;
    let Ok(Message::Sequence { sequence_id }) = client.message().await else { panic!("no sequence") };
    assert!([1, 3].contains(&sequence_id), "{sequence_id}");
    for number in sequence_id..=6 {
        assert_eq!(client.number().await, number);
    }
    node.service.publish("chat", &all(), message("m", 7)).expect("room");
    assert_eq!(client.number().await, 7);
    assert_eq!(node.service.stats().connections, 1);
    // Over a socket that is still there, too: the old one is let go.
    let socket = open(&world, node, &wants).await.expect("switched over");
    let mut newer = Client::on(socket, Protocol::Json);
    newer.say(&Message::Sequence { sequence_id: 1 }).await;
    assert!(matches!(newer.message().await, Ok(Message::Sequence { .. })));
    assert!(client.frame().await.is_err());
}

#[tokio::test(start_paused = true)]
async fn who_stays_away_is_gone() {
    let (world, nodes) = World::cluster(1).await;
    let node = &nodes[0];
    let (_, token) = negotiate(&world, node, "chat", None).await;
    let wants = Wants { id: Some(&token), version: 2, ..Wants::of("chat") };
    drop(Client::with(&world, node, &wants).await);
    let start = tokio::time::Instant::now();
    while node.service.stats().connections > 0 {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(start.elapsed().as_secs(), 15);
    assert_eq!(open(&world, node, &wants).await.err(), Some(404), "it is not taken for a new connection");
}

/// A client that doesn't read is bounded by the frames before its socket and the outbox together.
#[tokio::test]
async fn who_never_reads_is_dropped() {
    let (world, nodes) = World::cluster(1).await;
    let node = &nodes[0];
    let (_, token) = negotiate(&world, node, "chat", None).await;
    let mut client =
        Client::with(&world, node, &Wants { id: Some(&token), version: 2, ..Wants::of("chat") }).await;
    let text = format!("[\"{}\"]", "x".repeat(20_000));
    while node.service.stats().slow_clients == 0 {
        let big = fleetline_realtime::Encoded::invocation("big", text.clone().into()).expect("json");
        node.service.publish("chat", &all(), big).expect("room");
        while node.service.stats().waiting_bytes > 0 {
            tokio::task::yield_now().await;
        }
    }
    let mut count = 0;
    let end = loop {
        match client.message().await {
            Ok(Message::Invocation(_)) => count += 1,
            other => break other,
        }
    };
    assert!((1..150).contains(&count), "{count}");
    assert!(matches!(end, Ok(Message::Close { allow_reconnect: true, .. })), "{end:?}");
}

/// Clients acknowledge once a second, which must not limit their rate. What they have read may be evicted.
#[tokio::test]
async fn who_reads_need_not_acknowledge() {
    let world = World::new();
    let mut options = RealtimeOptions::new(ENDPOINT);
    options.session.replay_bytes_max = 1_000;
    let node = world.start(1, options).await;
    let (_, token) = negotiate(&world, &node, "chat", None).await;
    let wants = Wants { id: Some(&token), version: 2, ..Wants::of("chat") };
    let mut client = Client::with(&world, &node, &wants).await;
    for number in 1..=5_000 {
        node.service.publish("chat", &all(), message("m", number)).expect("room");
        assert_eq!(client.number().await, number);
    }
    drop(client);
    node.service.publish("chat", &all(), message("m", 5_001)).expect("room");
    let mut client = Client::on(open(&world, &node, &wants).await.expect("switched over"), Protocol::Json);
    client.say(&Message::Sequence { sequence_id: 1 }).await;
    let Ok(Message::Sequence { sequence_id }) = client.message().await else { panic!("no sequence") };
    assert!((4_950..5_000).contains(&sequence_id), "{sequence_id}");
    for number in sequence_id..=5_001 {
        assert_eq!(client.number().await, number);
    }
    assert_eq!(node.service.stats().slow_clients, 0);
}

/// The client's call is answered while it is away and its replay buffer is full.
#[tokio::test(start_paused = true)]
async fn an_answer_waits_for_a_client_that_is_away() {
    let world = World::new();
    let mut options = RealtimeOptions::new(ENDPOINT);
    options.session.replay_bytes_max = 100;
    let node = world.start(1, options).await;
    let (functions, _events) = functions();
    node.service.on_client_event(functions.clone());
    let (_, token) = negotiate(&world, &node, "chat", None).await;
    let wants = Wants { id: Some(&token), version: 2, ..Wants::of("chat") };
    let mut client = Client::with(&world, &node, &wants).await;
    let big = format!("[\"{}\"]", "x".repeat(200));
    node.service
        .publish("chat", &all(), Encoded::invocation("big", big.into()).expect("json"))
        .expect("room");
    assert_eq!(client.call().await.0, "big");
    client.say(&Message::Invocation(call(Some("1"), "wait", "[]"))).await;
    // The paused clock moves only when everything else is done.
    tokio::time::sleep(Duration::from_millis(10)).await;
    drop(client);
    tokio::time::sleep(Duration::from_millis(10)).await;
    functions.gate.add_permits(1);
    tokio::time::sleep(Duration::from_millis(10)).await;

    let mut client = Client::on(open(&world, &node, &wants).await.expect("switched over"), Protocol::Json);
    client.say(&Message::Sequence { sequence_id: 2 }).await;
    assert_eq!(client.message().await, Ok(Message::Sequence { sequence_id: 1 }));
    assert_eq!(client.call().await.0, "big");
    let answer = loop {
        match client.message().await {
            Ok(Message::Ack { .. }) => {}
            other => break other,
        }
    };
    assert!(matches!(&answer, Ok(Message::Completion(done)) if done.invocation_id == "1"), "{answer:?}");
}

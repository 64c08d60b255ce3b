//! Hubs with app servers: routing, order, access, limits and failures. The clock is paused, so timeouts cost no time.

use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_realtime::{Realtime, RealtimeOptions, SETTING};
use fleetline_realtime_protocol::{Message, Protocol};
use fleetline_runtime::Service;
use rmpv::Value;
use serde_json::json;
use tokio::time::{Instant, timeout};

use crate::integration::app_server::{
    AppServer, HANDSHAKE, NORMAL, WEAK, call, items, knock, payloads, token,
};
use crate::integration::client::{Client, Wants, client_token, negotiate, open, request, rest, send};
use crate::integration::world::{ENDPOINT, World};

fn change_setting(world: &World, change: impl FnOnce(&mut serde_json::Value)) {
    let mut value = serde_json::from_slice(&world.hub.node(1).setting(SETTING).value).expect("json");
    change(&mut value);
    world.set(SETTING, value.to_string());
}

async fn assert_may_reconnect(client: &mut Client, reason: &str) {
    match client.message().await {
        Ok(Message::Close { error: Some(error), allow_reconnect: true }) if error.contains(reason) => {}
        other => panic!("{other:?}"),
    }
}

async fn assert_refused(mut client: Client, reason: &str) {
    let response = client.frame().await.expect("a response");
    assert!(String::from_utf8_lossy(&response).contains(reason), "{response:?}");
    assert_eq!(client.frame().await, Err(1000));
}

#[tokio::test(start_paused = true)]
async fn all_kinds_of_messages_keep_their_order_on_every_node() {
    let (world, nodes) = World::cluster(3).await;
    let mut server = AppServer::start(&world, &nodes[0], "a").await;
    for node in &nodes {
        let (mut client, id) = server.client(&world, node).await;
        for message in [
            items![10, items![], payloads(0)],
            items![11, &*id, "room"],
            items![13, "room", items![], payloads(1)],
            items![6, &*id, call(2)],
            items![8, "ann", payloads(3)],
            items![14, items!["hall", "room"], payloads(4)],
            items![13, "room", items![], payloads(99), Value::Nil, items!["ann"]],
            items![12, &*id, "room"],
            items![13, "room", items![], payloads(99)],
            items![10, items![&*id], payloads(99)],
            items![10, items![], payloads(99), Value::Map(vec![(4.into(), "userId eq 'bob'".into())])],
            items![7, items![&*id], payloads(5)],
            items![5, &*id, ""],
        ] {
            server.send(message).await;
        }
        for number in 0..=5 {
            assert_eq!(client.number().await, number);
        }
        assert_eq!(client.frame().await, Err(1000));
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_gets_nothing_until_the_app_accepts_it() {
    let (world, nodes) = World::cluster(2).await;
    let mut server = AppServer::start(&world, &nodes[0], "a").await;
    for response in ["{}\u{1e}", "{\"error\":\"no\"}\u{1e}"] {
        let mut client = knock(&world, &nodes[1], json!({})).await;
        let id = server.opened().await;
        server.send(items![10, items![], payloads(1)]).await;
        assert_eq!(server.status(items![18, &*id, "room", 1]).await, 1);
        server.send(items![6, &*id, response.as_bytes()]).await;
        assert_eq!(client.frame().await.unwrap(), response);
        assert_eq!(client.frame().await.is_err(), response.contains("error"));
        drop(client);
        assert_eq!(server.text(5, 1).await, id);
    }
}

#[tokio::test(start_paused = true)]
async fn split_and_large_messages_arrive_whole() {
    let (world, nodes) = World::cluster(2).await;
    let mut server = AppServer::start(&world, &nodes[0], "a").await;
    let (mut client, id) = server.client(&world, &nodes[1]).await;
    let large = call("x".repeat(5 << 20));
    server.send(items![6, &*id, &large[..9]]).await;
    server.send(items![10, items![], payloads(1)]).await;
    server.send(items![6, &*id, &large[9..]]).await;
    assert_eq!(client.number().await, 1);
    assert!(client.frame().await.unwrap() == large);
}

#[tokio::test(start_paused = true)]
async fn the_app_gets_long_claim_types_and_no_token() {
    let (world, nodes) = World::cluster(1).await;
    let mut server = AppServer::start(&world, &nodes[0], "a").await;
    let _client = knock(&world, &nodes[0], json!({ "role": ["r", "w"], "iss": "azure-signalr" })).await;
    let open = server.receive(4).await;
    let role = "http://schemas.microsoft.com/ws/2008/06/identity/claims/role";
    assert_eq!(open[2], Value::Map(vec![(role.into(), "r".into()), (role.into(), "w".into())]));
    assert_eq!(open[3]["X-Forwarded-For"], items!["127.0.0.1"]);
    assert_eq!(open[4].as_str(), Some("?hub=chat&app=1"));
}

#[tokio::test(start_paused = true)]
async fn the_query_of_an_app_may_have_its_own_id() {
    let (world, nodes) = World::cluster(1).await;
    let mut server = AppServer::start(&world, &nodes[0], "a").await;
    let (_, token) = negotiate(&world, &nodes[0], "chat", None).await;
    let ids = format!("5&id={token}");
    let socket = open(&world, &nodes[0], &Wants { id: Some(&ids), ..Wants::of("chat") }).await.unwrap();
    let mut client = Client::on(socket, Protocol::Json);
    client.write(HANDSHAKE.into()).await;
    assert_eq!(server.text(4, 4).await, "?hub=chat&id=5&app=1");
}

#[tokio::test(start_paused = true)]
async fn only_a_server_token_of_the_hub_opens_a_server_connection() {
    let (world, nodes) = World::cluster(1).await;
    for (hub, path, status) in [
        ("chat", "/client/?hub=chat", 401),
        ("chat", "/server/?hub=other", 401),
        ("chat", "/server/", 401),
        ("chat", "/api/hubs/chat", 401),
        ("console", "/server/?hub=console", 403),
    ] {
        let token = token(&world, &nodes[0], path, json!({}));
        assert_eq!(AppServer::upgrade(&nodes[0], hub, "a", &token).await.err(), Some(status), "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_connection_outlives_its_token_but_not_its_key() {
    let (world, nodes) = World::cluster(2).await;
    let mut server = AppServer::start(&world, &nodes[0], "a").await;
    world.pass(Duration::from_secs(7_200));
    change_setting(&world, |value| {
        value["accessKeys"] = json!({ "primary": "new", "secondary": value["accessKeys"]["primary"] })
    });
    // The client's own token must have the new key.
    while nodes[1].service.connection_string().is_none_or(|string| !string.contains("AccessKey=new;")) {
        tokio::task::yield_now().await;
    }
    let (mut client, _) = server.client(&world, &nodes[1]).await;
    change_setting(&world, |value| value["accessKeys"]["secondary"] = json!("newer"));
    assert!(server.text(15, 1).await.contains("key has been replaced"));
    assert_may_reconnect(&mut client, "app server").await;
}

#[tokio::test(start_paused = true)]
async fn a_hub_in_default_mode_has_no_serverless_clients() {
    let (world, nodes) = World::cluster(2).await;
    let mut early = Client::join(&world, &nodes[1], "chat", None).await;
    let mut other = Client::join(&world, &nodes[1], "other", None).await;
    drop(AppServer::start(&world, &nodes[0], "a").await);
    assert_may_reconnect(&mut early, "default mode").await;
    // This node has never seen the app server.
    let late = world.start(3, RealtimeOptions::new(ENDPOINT)).await;
    for node in [&nodes[0], &nodes[1], &late] {
        assert_refused(knock(&world, node, json!({})).await, "no app server").await;
    }
    rest(&world, &late, "POST", "/api/v1/hubs/other", r#"{"target":"m","arguments":[7]}"#).await;
    assert_eq!(other.number().await, 7);
    assert_eq!(late.service.health_issues()[0].subject, "chat");
    AppServer::start(&world, &nodes[0], "a").await.client(&world, &late).await;
    assert_eq!(late.service.health_issues(), []);
    // No client has come to this node since the repair.
    tokio::time::sleep(Duration::from_secs(50)).await;
    assert_eq!(nodes[1].service.health_issues(), []);
}

#[tokio::test(start_paused = true)]
async fn long_queues_share_a_budget_in_which_a_broadcast_counts_once() {
    let world = World::new();
    let mut options = RealtimeOptions::new(ENDPOINT);
    options.limits.queue_bytes_max = 1_000;
    let node = world.start(1, options).await;
    let mut server = AppServer::start(&world, &node, "a").await;
    // The app doesn't answer their handshakes, so all messages stay queued.
    let mut clients = Vec::new();
    for _ in 0..100 {
        clients.push((knock(&world, &node, json!({})).await, server.opened().await));
    }
    let message = payloads("x".repeat(7_000));
    server.send(items![10, items![], message.clone()]).await;
    for (index, (_, id)) in clients.iter().enumerate() {
        server.send(items![7, items![id.as_str()], message.clone()]).await;
        if index == 60 {
            assert_eq!(server.status(items![25, "nobody", 1]).await, 2);
            assert_eq!(node.service.counts().slow_clients, 0);
        }
    }
    assert!(server.text(5, 2).await.contains("fast enough"));
    assert!(node.service.counts().slow_clients <= 30);
}

#[tokio::test(start_paused = true)]
async fn a_lagging_node_learns_the_mode_for_a_client_of_an_app() {
    let (world, nodes) = World::cluster(1).await;
    world.hub.start(2);
    let lagging = world.hub.node(2);
    lagging.fall_behind();
    let service = Realtime::new(lagging, RealtimeOptions::new(ENDPOINT));
    drop(AppServer::start(&world, &nodes[0], "a").await);
    let token = client_token(&world, &service, "chat", None);
    let negotiate = request("POST", "/client/negotiate?hub=chat&asrs.op=%2Fchat", Some(&token), "");
    assert_eq!(send(&service, negotiate).await.status, 503);
}

#[tokio::test(start_paused = true)]
async fn app_servers_respect_serverless_mode() {
    let (world, nodes) = World::cluster(2).await;
    let mut client = Client::join(&world, &nodes[1], "chat", Some("ann")).await;
    let mut weak = AppServer::handshake(&world, &nodes[0], "a", WEAK).await.unwrap();
    change_setting(&world, |value| value["hubs"] = json!({ "Chat": { "mode": "serverless" } }));
    assert!(
        AppServer::handshake(&world, &nodes[0], "a", NORMAL)
            .await
            .is_err_and(|error| error.contains("serverless"))
    );
    assert_eq!(weak.status(items![26, "ann", "room", 1]).await, 1);
    weak.send(items![13, "room", items![], payloads(1)]).await;
    assert_eq!(client.number().await, 1);
}

#[tokio::test(start_paused = true)]
async fn requests_find_the_client_of_another_app_server() {
    let (world, nodes) = World::cluster(3).await;
    let mut own = AppServer::start(&world, &nodes[0], "a").await;
    let mut other = AppServer::start(&world, &nodes[1], "b").await;
    let (mut client, id) = own.client(&world, &nodes[2]).await;
    for (request, status) in [
        (items![18, &*id, "room", 1], 1),
        (items![18, "unknown", "room", 1], 2),
        (items![19, &*id, "", 1], 4),
        (items![21, "ann", "room", 1], 1),
        (items![23, "hall", 1], 2),
        (items![24, &*id, 1], 1),
        (items![25, "bob", 1], 2),
    ] {
        assert_eq!(other.status(request.clone()).await, status, "{request}");
    }
    other.send(items![40, Value::Nil, "room", 1]).await;
    let page = rmpv::decode::read_value(&mut other.receive(20).await[5].as_slice().unwrap()).unwrap();
    assert_eq!(page[0], items![items![&*id, "ann"]]);
    assert_eq!(other.status(items![33, "room", "bye", 1]).await, 1);
    assert_eq!(
        client.message().await,
        Ok(Message::Close { error: Some("bye".into()), allow_reconnect: false })
    );
}

#[tokio::test(start_paused = true)]
async fn every_call_of_a_client_ends() {
    let (world, nodes) = World::cluster(3).await;
    let mut own = AppServer::start(&world, &nodes[0], "a").await;
    let mut caller = AppServer::start(&world, &nodes[1], "b").await;
    let (first, first_id) = own.client(&world, &nodes[2]).await;
    let (mut second, second_id) = own.client(&world, &nodes[2]).await;
    for (invocation, id) in [("answered", &first_id), ("left", &first_id), ("lost", &second_id)] {
        caller.send(items![34, invocation, id.as_str(), "b", payloads(1)]).await;
        assert_eq!(own.text(34, 1).await, invocation);
    }
    assert_eq!(second.number().await, 1);
    own.send(items![35, "answered", &*first_id, "a", "json", &b"result"[..]]).await;
    assert_eq!(caller.receive(35).await[5].as_slice(), Some(&b"result"[..]));
    caller.send(items![34, "unknown", "nobody", "b", payloads(1)]).await;
    assert_eq!(caller.text(36, 1).await, "unknown");
    drop(first);
    assert_eq!(caller.text(36, 1).await, "left");
    world.lose(3);
    assert_eq!(caller.text(36, 1).await, "lost");
}

#[tokio::test(start_paused = true)]
async fn a_slow_client_is_dropped_and_delays_nobody() {
    let (world, nodes) = World::cluster(2).await;
    let mut server = AppServer::start(&world, &nodes[0], "a").await;
    let (_slow, slow_id) = server.client(&world, &nodes[1]).await;
    let (mut fast, _) = server.client(&world, &nodes[1]).await;
    let message = items![10, items![], payloads("x".repeat(1 << 20))];
    let start = Instant::now();
    for _ in 0..20 {
        server.send(message.clone()).await;
        assert!(fast.frame().await.unwrap().len() > 1 << 20);
    }
    assert_eq!(start.elapsed(), Duration::ZERO);
    assert_eq!(server.text(5, 1).await, slow_id);
}

#[tokio::test(start_paused = true)]
async fn a_busy_app_server_slows_its_client_and_loses_nothing() {
    let (world, nodes) = World::cluster(2).await;
    let mut server = AppServer::start(&world, &nodes[0], "a").await;
    let (mut client, id) = server.client(&world, &nodes[1]).await;
    let sent = "0123456".repeat(600_000);
    let bytes = sent.clone().into();
    let mut writing = tokio::spawn(async move { client.write(bytes).await });
    assert!(timeout(Duration::from_secs(2), &mut writing).await.is_err(), "the node has buffered everything");
    let mut received = Vec::new();
    while received.len() < sent.len() {
        received.extend_from_slice(server.receive(6).await[2].as_slice().unwrap());
    }
    assert!(received == sent.as_bytes());
    assert_eq!(server.text(5, 1).await, id);
}

#[tokio::test(start_paused = true)]
async fn a_lost_message_closes_both_ends_of_the_tunnel() {
    let (world, nodes) = World::cluster(2).await;
    let mut server = AppServer::start(&world, &nodes[0], "a").await;
    let (mut client, id) = server.client(&world, &nodes[1]).await;
    world.link(1, 2, false);
    server.send(items![6, &*id, call(1)]).await;
    assert_eq!(server.status(items![18, &*id, "room", 1]).await, 3);
    world.link(1, 2, true);
    server.send(items![7, items![&*id], payloads(2)]).await;
    server.send(items![6, &*id, call(3)]).await;
    assert_may_reconnect(&mut client, "app server").await;
    assert_eq!(server.text(5, 1).await, id);
    server.client(&world, &nodes[1]).await;
}

#[tokio::test(start_paused = true)]
async fn a_frozen_node_delays_no_other_node() {
    let (world, nodes) = World::cluster(3).await;
    let mut server = AppServer::start(&world, &nodes[0], "a").await;
    let (mut client, id) = server.client(&world, &nodes[1]).await;
    let (_frozen, frozen_id) = server.client(&world, &nodes[2]).await;
    world.stall(3);
    let start = Instant::now();
    assert_eq!(server.status(items![18, &*id, "room", 1]).await, 1);
    for number in 0..3 {
        server.send(items![13, "room", items![], payloads(number)]).await;
        assert_eq!(client.number().await, number);
    }
    assert_eq!(start.elapsed(), Duration::ZERO);
    assert_eq!(server.text(5, 1).await, frozen_id);
}

#[tokio::test(start_paused = true)]
async fn an_app_server_that_shuts_down_gets_no_new_clients() {
    let (world, nodes) = World::cluster(2).await;
    let mut old = AppServer::start(&world, &nodes[0], "a").await;
    let mut new = AppServer::start(&world, &nodes[1], "b").await;
    let (mut client, id) = old.client(&world, &nodes[0]).await;
    old.send(items![3, "shutdown", "fin:2"]).await;
    assert_eq!(old.text(3, 2).await, "finack");
    let sticky = |mode: &str| json!({ "asrs.s.sn": "a", "asrs.s.ssticky": mode });
    assert_refused(knock(&world, &nodes[0], sticky("Required")).await, "not connected").await;
    let _preferring = knock(&world, &nodes[0], sticky("Preferred")).await;
    new.opened().await;
    old.send(items![6, &*id, call(1)]).await;
    assert_eq!(client.number().await, 1);
    old.send(items![3, "shutdown", "fin:1"]).await;
    assert_may_reconnect(&mut client, "app server").await;
}

#[tokio::test(start_paused = true)]
async fn new_clients_avoid_a_silent_app_server_on_every_node() {
    for healthy_at in [0, 1] {
        let (world, nodes) = World::cluster(2).await;
        let mut frozen = AppServer::start(&world, &nodes[0], "frozen").await;
        let mut healthy = AppServer::start(&world, &nodes[healthy_at], "healthy").await;
        let mut clients = vec![healthy.client(&world, &nodes[0]).await.0];
        tokio::time::sleep(Duration::from_secs(10)).await;
        healthy.send(items![3]).await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        for node in &nodes {
            for claims in [json!({}), json!({ "asrs.s.sn": "frozen", "asrs.s.ssticky": "Preferred" })] {
                clients.push(knock(&world, node, claims).await);
                healthy.opened().await;
            }
        }
        let issues = nodes[0].service.health_issues();
        assert_eq!(
            Vec::from_iter(issues.iter().map(|issue| issue.id.as_str())),
            ["signalr-app-server-silent"]
        );
        // The app server responds again, and has the fewest clients.
        assert_eq!(frozen.status(items![25, "nobody", 1]).await, 2);
        assert_eq!(nodes[0].service.health_issues(), []);
        clients.push(knock(&world, &nodes[0], json!({})).await);
        frozen.opened().await;
        drop(clients);
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_app_server_is_the_last_resort_and_a_health_issue() {
    let (world, nodes) = World::cluster(1).await;
    let mut slow = AppServer::start(&world, &nodes[0], "a").await;
    tokio::time::sleep(Duration::from_secs(13)).await;
    let _first = knock(&world, &nodes[0], json!({})).await;
    slow.opened().await;
    assert_eq!(nodes[0].service.health_issues()[0].subject, "chat");
    assert_eq!(nodes[0].service.health_issues()[0].id, "signalr-no-app-server");
    assert_eq!(slow.status(items![25, "nobody", 1]).await, 2);
    let _second = slow.client(&world, &nodes[0]).await;
    assert_eq!(nodes[0].service.health_issues(), []);
}

#[tokio::test(start_paused = true)]
async fn a_malformed_message_or_silence_ends_a_server_connection() {
    let (world, nodes) = World::cluster(1).await;
    let mut silent = AppServer::start(&world, &nodes[0], "a").await;
    let mut broken = AppServer::start(&world, &nodes[0], "b").await;
    broken.send(items![6, 7]).await;
    assert!(broken.text(15, 1).await.contains("a string"));
    assert!(silent.text(15, 1).await.contains("timed out"));
}

#[tokio::test(start_paused = true)]
async fn messages_before_an_invalid_frame_are_delivered() {
    let (world, nodes) = World::cluster(1).await;
    let mut server = AppServer::start(&world, &nodes[0], "a").await;
    let (mut client, _) = server.client(&world, &nodes[0]).await;
    let mut sender = AppServer::handshake(&world, &nodes[0], "b", WEAK).await.unwrap();
    sender.send(items![10, items![], payloads(1)]).await;
    sender.send_invalid_frame().await;
    assert_eq!(client.number().await, 1);
}

#[tokio::test(start_paused = true)]
async fn messages_before_an_abrupt_close_are_delivered() {
    let (world, nodes) = World::cluster(1).await;
    let mut server = AppServer::start(&world, &nodes[0], "a").await;
    let (mut client, _) = server.client(&world, &nodes[0]).await;
    let token = token(&world, &nodes[0], "/server/?hub=chat", json!({}));
    let mut sender = AppServer::upgrade(&nodes[0], "chat", "b", &token).await.unwrap();
    // The node fails to write its handshake response before it has executed the second message.
    sender.send(items![1, 1, WEAK]).await;
    sender.send(items![10, items![], payloads(1)]).await;
    drop(sender);
    assert_eq!(client.number().await, 1);
}

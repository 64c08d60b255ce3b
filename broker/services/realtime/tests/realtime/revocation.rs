//! Open connections after a revocation of their key, their address or their user's session. The clock is paused.

use std::time::Duration;

use fleetline_access::ip_filter::{Access, IpRule};
use fleetline_access::policy::default_policies;
use fleetline_bindings::user_session::{self, APP_SETTING_PREFIX};
use fleetline_hub::cluster::Cluster as _;
use fleetline_hub::settings::HubSettings;
use fleetline_realtime::{Destination, SETTING};
use fleetline_realtime_protocol::Message;
use fleetline_settings::definitions::app_sign_in::APP_SIGN_IN;
use fleetline_settings::definitions::oidc::OIDC;
use serde_json::json;
use tokio::time::sleep;

use crate::integration::app_server::AppServer;
use crate::integration::client::{Client, Wants, client_token, negotiate, open, request, send};
use crate::integration::events::functions;
use crate::integration::sockets::message;
use crate::integration::world::{Node, World};

const HANDSHAKE: &str = "{\"protocol\":\"json\",\"version\":1}\u{1e}";
const APP: &str = "dashboard";
const SESSION_KEY: &str = "c2Vzc2lvbg==";
const OTHER_KEY: &str = "b3RoZXI=";

type Change = fn(&World);

/// Lets every node check its connections.
async fn settle() {
    sleep(Duration::from_secs(2)).await;
}

async fn set_keys(world: &World, primary: &str, secondary: &str) {
    let keys = json!({ "primary": primary, "secondary": secondary });
    world.set(SETTING, json!({ "accessKeys": keys, "connectionSecret": "s" }).to_string());
    settle().await;
}

/// The address of every test's client is 127.0.0.1.
fn deny(world: &World, mask: &str) {
    let rule = |mask: &str, allow| IpRule { mask: mask.to_owned(), allow };
    let ip_rules = vec![rule(mask, false), rule("0.0.0.0/0", true)];
    world.hub.set(|settings| settings.access = Access { ip_rules, ..Access::default() });
}

fn set_owner_keys(settings: &mut HubSettings, primary: &str, secondary: &str) {
    let owner = settings.policies.get_mut("iothubowner").expect("a default policy");
    primary.clone_into(&mut owner.primary_key);
    secondary.clone_into(&mut owner.secondary_key);
}

fn set_app(world: &World, manifest: &'static str) {
    world.set(&format!("{APP_SETTING_PREFIX}{APP}"), manifest);
}

/// Creates an app, and returns the token that its binding gives to a user who has signed in.
fn sign_in(world: &World, node: &Node) -> String {
    set_app(world, "{}");
    world.hub.set(|settings| {
        settings.policies = default_policies(|| OTHER_KEY.to_owned());
        set_owner_keys(settings, SESSION_KEY, OTHER_KEY);
    });
    let stamp = user_session::stamp(&node.cluster.devices().settings(), APP, SESSION_KEY);
    let claims = [(user_session::CLAIM.to_owned(), stamp)];
    let (hour, until) = (Duration::from_secs(3_600), world.now_secs() + 3_600);
    node.service.negotiate_until("chat", Some("u"), &claims, hour, until).expect("keys").1
}

async fn next_after_broadcast(node: &Node, client: &mut Client) -> Result<Message, u16> {
    settle().await;
    node.service.publish("chat", &Destination::All { excluded: Vec::new() }, message("m", 1)).expect("room");
    loop {
        match client.message().await {
            Ok(Message::Ping) => client.say(&Message::Ping).await,
            other => return other,
        }
    }
}

async fn assert_receives(node: &Node, client: &mut Client) {
    let next = next_after_broadcast(node, client).await;
    assert!(matches!(next, Ok(Message::Invocation(_))), "{next:?}");
}

async fn assert_revoked(node: &Node, client: &mut Client, reason: &str) {
    match next_after_broadcast(node, client).await {
        Ok(Message::Close { error: Some(error), allow_reconnect: true }) if error.contains(reason) => {}
        other => panic!("{reason}: {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_outlives_its_token_and_a_rotation_but_not_its_key() {
    let (world, nodes) = World::cluster(1).await;
    let node = &nodes[0];
    set_keys(&world, "a", "b").await;
    let mut client = Client::join(&world, node, "chat", None).await;
    world.pass(Duration::from_secs(7_200));
    set_keys(&world, "c", "a").await;
    assert_receives(node, &mut client).await;
    let mut newer = Client::join(&world, node, "chat", None).await;
    set_keys(&world, "d", "c").await;
    assert_revoked(node, &mut client, "key has been replaced").await;
    assert_receives(node, &mut newer).await;
}

#[tokio::test(start_paused = true)]
async fn a_token_of_the_secondary_key_depends_only_on_that_key() {
    let (world, nodes) = World::cluster(1).await;
    let node = &nodes[0];
    set_keys(&world, "a", "b").await;
    let wants = Wants { token: Some(client_token(&world, &node.service, "chat", None)), ..Wants::of("chat") };
    set_keys(&world, "b", "a").await;
    let mut client = Client::with(&world, node, &wants).await;
    set_keys(&world, "a", "c").await;
    assert_receives(node, &mut client).await;
    set_keys(&world, "b", "c").await;
    assert_revoked(node, &mut client, "key has been replaced").await;
}

#[tokio::test(start_paused = true)]
async fn a_resumed_connection_depends_on_its_newest_token() {
    let (world, nodes) = World::cluster(1).await;
    let node = &nodes[0];
    set_keys(&world, "a", "b").await;
    let (_, id) = negotiate(&world, node, "chat", None).await;
    let wants = Wants { id: Some(&id), version: 2, ..Wants::of("chat") };
    drop(Client::with(&world, node, &wants).await);
    set_keys(&world, "c", "a").await;
    let mut client = Client::on(open(&world, node, &wants).await.expect("resumed"), wants.protocol);
    client.say(&Message::Sequence { sequence_id: 1 }).await;
    assert!(matches!(client.message().await, Ok(Message::Sequence { .. })));
    set_keys(&world, "c", "d").await;
    assert_receives(node, &mut client).await;
    set_keys(&world, "e", "d").await;
    assert_revoked(node, &mut client, "key has been replaced").await;
}

#[tokio::test(start_paused = true)]
async fn an_ip_rule_closes_the_clients_that_it_denies() {
    let (world, nodes) = World::cluster(1).await;
    let node = &nodes[0];
    let mut client = Client::join(&world, node, "chat", None).await;
    deny(&world, "10.0.0.0/8");
    assert_receives(node, &mut client).await;
    deny(&world, "127.0.0.1");
    assert_revoked(node, &mut client, "IP rules").await;
}

#[tokio::test(start_paused = true)]
async fn an_ip_rule_closes_the_app_servers_that_it_denies() {
    let (world, nodes) = World::cluster(1).await;
    let mut server = AppServer::start(&world, &nodes[0], "a").await;
    deny(&world, "10.0.0.0/8");
    settle().await;
    let _client = server.client(&world, &nodes[0]).await;
    deny(&world, "127.0.0.1");
    assert!(server.text(15, 1).await.contains("IP rules"));
}

/// The test's requests don't pass the node's front end, like a request that has passed it just before the change.
#[tokio::test(start_paused = true)]
async fn a_connection_that_opens_after_the_check_of_all_connections_is_checked_too() {
    let (world, nodes) = World::cluster(1).await;
    deny(&world, "127.0.0.1");
    settle().await;
    let _socket = open(&world, &nodes[0], &Wants::of("chat")).await.expect("upgraded");
    sleep(Duration::from_secs(10)).await;
    assert_eq!(nodes[0].service.stats().connections, 0);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_missed_a_revocation_applies_it_when_it_catches_up() {
    let (world, nodes) = World::cluster(1).await;
    let node = &nodes[0];
    let mut client = Client::join(&world, node, "chat", None).await;
    node.cluster.fall_behind();
    set_keys(&world, "a", "b").await;
    assert_receives(node, &mut client).await;
    // This sends no notification.
    node.cluster.refresh_settings().await.expect("caught up");
    assert_revoked(node, &mut client, "key has been replaced").await;
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_session_closes_its_connections_and_invalidates_its_tokens() {
    let endings: [Change; 4] = [
        |world| world.set(OIDC.name, "{}"),
        |world| world.set(APP_SIGN_IN.name, "{}"),
        |world| world.hub.set(|settings| set_owner_keys(settings, OTHER_KEY, OTHER_KEY)),
        |world| set_app(world, ""),
    ];
    for end in endings {
        let (world, nodes) = World::cluster(1).await;
        let node = &nodes[0];
        let token = sign_in(&world, node);
        let wants = Wants { token: Some(token.clone()), ..Wants::of("chat") };
        let mut client = Client::with(&world, node, &wants).await;
        // Neither a deployment nor one rotation ends a session.
        set_app(&world, r#"{"active":2}"#);
        world.hub.set(|settings| set_owner_keys(settings, OTHER_KEY, SESSION_KEY));
        assert_receives(node, &mut client).await;

        let mut without_session = Client::join(&world, node, "chat", Some("u")).await;
        end(&world);
        assert_eq!(open(&world, node, &wants).await.err(), Some(401));
        let negotiation = request("POST", "/client/negotiate?hub=chat", Some(&token), "");
        assert_eq!(send(&node.service, negotiation).await.status, 401);
        assert_revoked(node, &mut client, "session has ended").await;
        assert_receives(node, &mut without_session).await;
    }
}

#[tokio::test(start_paused = true)]
async fn functions_do_not_get_the_stamp_as_a_claim() {
    let (world, nodes) = World::cluster(1).await;
    let node = &nodes[0];
    let (functions, mut events) = functions();
    node.service.on_client_event(functions);
    let wants = Wants { token: Some(sign_in(&world, node)), ..Wants::of("chat") };
    let _client = Client::with(&world, node, &wants).await;
    assert_eq!(events.recv().await.expect("connected").claims, []);
}

#[tokio::test(start_paused = true)]
async fn a_poll_that_waits_through_another_node_ends() {
    let revocations: [(Change, &str); 3] = [
        (|world| world.set(SETTING, r#"{"accessKeys":{"primary":"new"}}"#), "key has been replaced"),
        (|world| deny(world, "127.0.0.1"), "IP rules"),
        (|world| world.set(OIDC.name, "{}"), "session has ended"),
    ];
    for (revoke, reason) in revocations {
        let (world, nodes) = World::cluster(2).await;
        let token = sign_in(&world, &nodes[0]);
        let (_, id) = negotiate(&world, &nodes[0], "chat", Some("u")).await;
        let path = format!("/client/?hub=chat&id={id}");
        let ask = |method, body| send(&nodes[1].service, request(method, &path, Some(&token), body));
        for (method, body) in [("GET", ""), ("POST", HANDSHAKE), ("GET", "")] {
            assert_eq!(ask(method, body).await.status, 200);
        }
        let later = async {
            settle().await;
            revoke(&world);
        };
        let (reply, ()) = tokio::join!(ask("GET", ""), later);
        let text = String::from_utf8_lossy(&reply.body);
        assert!(text.contains(reason) && text.contains(r#""allowReconnect":true"#), "{text}");
    }
}

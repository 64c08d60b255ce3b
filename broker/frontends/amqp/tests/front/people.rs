//! Tokens of the hub's issuer, as credentials of the public SDKs put them.

use fleetline_access::oidc::SignIn;
use fleetline_access::oidc::testkit::{AUDIENCE, TestIssuer};
use fleetline_amqp::message::Properties;
use fleetline_amqp::performative::Role;
use fleetline_hub::devices::revocation;
use serde_json::json;

use crate::integration::client::{Wish, data, message};
use crate::integration::world::World;

const EVENTS: &str = "telemetry/ConsumerGroups/$Default/Partitions/0";

/// The permissions of roles, an unreachable issuer, expired tokens, and the removal of the setting.
#[tokio::test]
async fn tokens_of_the_issuer() {
    let world = World::new().await;
    let issuer = TestIssuer::start().await;
    tokio::spawn(revocation::follow(world.hub.node(1), world.connections.clone()));
    let now = world.hub.now_ms() / 1000;
    let token = |who: &str, expires: u64, role: &str| {
        issuer.token(json!({ "aud": AUDIENCE, "sub": who, "exp": expires, "roles": [role] }))
    };
    let reads = token("reader", now + 36_000, "Azure Event Hubs Data Receiver");
    let mut client = world.client().await;
    client.cbs().await;
    assert_eq!(client.put_token(&reads).await, 401, "the hub has no issuer");
    world.hub.set(|settings| settings.sign_in = issuer.setting());
    issuer.set_away(true);
    assert_eq!(client.put_token(&reads).await, 503, "nobody can say now");
    issuer.set_away(false);
    world.hub.advance(30_000);
    // Clients of Event Hubs put the token alone, and need this status.
    assert_eq!(client.put_token(&reads).await, 202);
    let events = client.attach(Role::Receiver, EVENTS).await;
    for (role, address) in [
        (Role::Sender, "telemetry"),
        (Role::Sender, "/messages/devicebound"),
        (Role::Sender, "/devices/a/messages/events"),
    ] {
        let refused = client.try_attach(0, role, address, Wish::default()).await;
        assert_eq!(refused.unwrap_err(), "amqp:unauthorized-access", "{address}");
    }
    let short = token("sender", now - 100, "Azure Event Hubs Data Sender");
    assert_eq!(client.put_token(&short).await, 202);
    let sender = client.sender("telemetry").await;
    assert_eq!(client.deliver(sender, &data("21")).await, "accepted");
    // Clients of services write `Bearer` before it.
    let serves = token("service", now + 36_000, "IoT Hub Data Contributor");
    assert_eq!(client.put_token(&format!("Bearer {serves}")).await, 200);
    let commands = client.sender("/messages/devicebound").await;
    let command = message(|w| {
        let to = Some("/devices/a/messages/devicebound");
        w.properties(&Properties { to, ..Properties::default() }).data(b"go");
    });
    assert_eq!(client.deliver(commands, &command).await, "accepted");

    // Nobody is asked any more: time may fly.
    tokio::time::pause();
    assert_eq!(client.detached(sender).await, "amqp:unauthorized-access");
    client.alive().await;
    world.hub.set(|settings| settings.sign_in = SignIn::default());
    assert_eq!(client.detached(events).await, "amqp:unauthorized-access");
    assert_eq!(client.detached(commands).await, "amqp:unauthorized-access");
}

/// The connection closes with an error that SDKs retry. Only a token whose key was withdrawn is refused afterwards.
#[tokio::test]
async fn a_client_must_put_its_token_again_after_a_change_of_the_setting() {
    for (is_withdrawn, status) in [(false, 202), (true, 401)] {
        let world = World::new().await;
        let issuer = TestIssuer::start().await;
        world.hub.set(|settings| settings.sign_in = issuer.setting());
        tokio::spawn(revocation::follow(world.hub.node(1), world.connections.clone()));
        let token = issuer.service(world.hub.now_ms() / 1000, &["Azure Event Hubs Data Receiver"]);
        let mut client = world.client().await;
        client.cbs().await;
        assert_eq!(client.put_token(&token).await, 202);
        client.attach(Role::Receiver, EVENTS).await;

        tokio::time::pause();
        let begun = tokio::time::Instant::now();
        if is_withdrawn {
            issuer.roll_key();
        }
        world.hub.set(|settings| settings.sign_in.scopes.push("phone".to_owned()));
        assert_eq!(client.closed().await, "amqp:connection:forced");
        assert!(begun.elapsed() < revocation::REVOCATION_DELAY_MAX, "{:?}", begun.elapsed());
        tokio::time::resume();
        let mut client = world.client().await;
        client.cbs().await;
        assert_eq!(client.put_token(&token).await, status);
    }
}

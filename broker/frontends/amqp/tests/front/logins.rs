//! Authentication and authorization: SASL, tokens, certificates, expiry, and what an unknown peer costs.

use std::time::Duration;

use fleetline_amqp::frame::Protocol;
use fleetline_amqp::performative::Role;
use fleetline_amqp::sasl::{SaslInit, write_init};
use fleetline_hub::stream::HubError;

use crate::integration::client::{Client, Wish, data};
use crate::integration::world::{DEVICE_KEY, POLICY_KEY, World};

const EVENTS: &str = "/devices/a/messages/events";

/// A client that logs in by SASL; the code of the outcome.
async fn sasl(world: &World, certificate: Option<&str>, mechanism: &str, response: &str) -> (Client, u8) {
    let (near, served) = world.pipe(certificate);
    let mut client = Client::new(near, served);
    client.bytes(&Protocol::Sasl.header()).await;
    assert_eq!(client.read_exactly(8).await, Protocol::Sasl.header());
    let size = client.read_exactly(4).await;
    let rest = u32::from_be_bytes(size.try_into().unwrap()) as usize - 4;
    let mechanisms = String::from_utf8_lossy(&client.read_exactly(rest).await).into_owned();
    assert!(mechanisms.contains("MSSBCBS") && mechanisms.contains("PLAIN"));
    let mut init = Vec::new();
    let initial_response = Some(response.as_bytes());
    write_init(&mut init, &SaslInit { mechanism, initial_response, hostname: Some("hub.example") });
    client.bytes(&init).await;
    let outcome = client.read_exactly(16).await;
    (client, *outcome.last().unwrap())
}

#[tokio::test(start_paused = true)]
async fn mechanisms() {
    let world = World::new().await;
    let token = world.token("a");
    let plain = format!("\0a@sas.hub\0{token}");
    let service = world.signed("hub.example", POLICY_KEY, 3600, Some("service"));
    let wrong = format!("\0a@sas.hub\0{}", world.signed("hub.example/devices/a", POLICY_KEY, 3600, None));
    for (certificate, mechanism, response, code) in [
        (None, "ANONYMOUS", "", 0),
        (None, "MSSBCBS", "", 0),
        (None, "PLAIN", plain.as_str(), 0),
        (None, "PLAIN", &format!("\0service@sas.root.hub\0{service}"), 0),
        // Programs that know no tokens: a policy's name and key.
        (None, "PLAIN", &format!("\0service\0{POLICY_KEY}"), 0),
        (None, "PLAIN", &format!("\0service@sas.root.hub\0{POLICY_KEY}"), 0),
        (None, "PLAIN", &format!("\0service\0{DEVICE_KEY}"), 1),
        (None, "PLAIN", &format!("\0nobody\0{POLICY_KEY}"), 1),
        (None, "PLAIN", &wrong, 1),
        (None, "PLAIN", "\0a@sas.hub\0secret", 1),
        (None, "PLAIN", "nonsense", 1),
        (None, "EXTERNAL", "", 1),
        (Some("AB"), "EXTERNAL", "", 0),
        (None, "SCRAM-SHA-256", "", 1),
    ] {
        let (_, found) = sasl(&world, certificate, mechanism, response).await;
        assert_eq!(found, code, "{mechanism} {response}");
    }
    // The permissions from a password apply to links.
    let (mut client, _) = sasl(&world, None, "PLAIN", &plain).await;
    client.open().await;
    client.begin(0).await;
    client.sender(EVENTS).await;
    let other = client.try_attach(0, Role::Sender, "/devices/b/messages/events", Wish::default()).await;
    assert_eq!(other.unwrap_err(), "amqp:unauthorized-access");
    let (mut client, _) = sasl(&world, None, "PLAIN", &format!("\0service\0{POLICY_KEY}")).await;
    client.open().await;
    client.begin(0).await;
    client.attach(Role::Receiver, "telemetry/ConsumerGroups/$Default/Partitions/0").await;
}

/// A leader that can't be asked is no reason to say "never".
#[tokio::test(start_paused = true)]
async fn no_leader() {
    let world = World::new().await;
    let plain = format!("\0a@sas.hub\0{}", world.token("a"));
    *world.hub.asks.failing.lock() = Some(HubError::Unavailable("partition".into()));
    assert_eq!(sasl(&world, None, "PLAIN", &plain).await.1, 4);
}

/// Tokens are refused when they are put, not later.
#[tokio::test(start_paused = true)]
async fn tokens() {
    let world = World::new().await;
    let mut client = world.client().await;
    client.cbs().await;
    let rows = [
        (world.signed("hub.example/devices/a", POLICY_KEY, 3600, None), 401),
        (world.signed("hub.example/devices/nobody", DEVICE_KEY, 3600, None), 401),
        (world.signed("hub.example/devices/a", DEVICE_KEY, -1, None), 401),
        (world.signed("other.example/devices/a", DEVICE_KEY, 3600, None), 401),
        (world.signed("hub.example", POLICY_KEY, 3600, Some("nobody")), 401),
        (world.signed("hub.example", DEVICE_KEY, 3600, Some("service")), 401),
        ("Bearer a.b.c".to_owned(), 401),
        (String::new(), 400),
        (world.signed("HUB.example:5671/devices/a", DEVICE_KEY, 3600, None), 200),
        (world.signed("hub.example", POLICY_KEY, 3600, Some("service")), 200),
        (world.signed_by_text("sb://hub.example/telemetry", "service"), 202),
    ];
    for (token, status) in rows {
        assert_eq!(client.put_token(&token).await, status, "{token}");
    }
}

/// Per link: what one token covers, another device's link doesn't get.
#[tokio::test(start_paused = true)]
async fn links_are_authorized_separately() {
    let world = World::new().await;
    let mut client = world.device("a").await;
    let mut refused = Vec::new();
    for (role, address) in [
        (Role::Sender, "/devices/b/messages/events"),
        (Role::Receiver, "/devices/ab/messages/deviceBound"),
        (Role::Sender, "/messages/devicebound"),
        (Role::Receiver, "/messages/serviceBound/feedback"),
        (Role::Receiver, "telemetry/ConsumerGroups/$Default/Partitions/0"),
        (Role::Sender, "telemetry"),
    ] {
        refused.push(client.try_attach(0, role, address, Wish::default()).await.unwrap_err());
    }
    assert!(refused.iter().all(|condition| condition == "amqp:unauthorized-access"), "{refused:?}");
    let nodes = [
        (Role::Sender, "/devices/a/nothing", "amqp:not-found"),
        (Role::Sender, "", "amqp:not-found"),
        (Role::Sender, "/devices/a/messages/devicebound", "amqp:not-allowed"),
        (Role::Receiver, "/devices/a/messages/events", "amqp:not-allowed"),
        (Role::Receiver, "/messages/devicebound", "amqp:not-allowed"),
    ];
    for (role, address, condition) in nodes {
        let refused = client.try_attach(0, role, address, Wish::default()).await;
        assert_eq!(refused.unwrap_err(), condition, "{address}");
    }
    client.sender(EVENTS).await;
    // A policy of devices is for each of them, and for nothing else.
    let policy = world.signed("hub.example/devices", POLICY_KEY, 3600, Some("device"));
    let mut client = world.client_of(&[policy]).await;
    client.sender("/devices/b/messages/events").await;
    let refused = client.try_attach(0, Role::Sender, "/messages/devicebound", Wish::default()).await;
    assert_eq!(refused.unwrap_err(), "amqp:unauthorized-access");
}

/// A certificate is the credential where there is no token.
#[tokio::test(start_paused = true)]
async fn certificates() {
    let world = World::new().await;
    let thumbprint = "AB".repeat(32);
    world.add_certified("c", &thumbprint);
    let mut client = world.client_with(Some(&thumbprint)).await;
    let events = client.sender("/devices/c/messages/events").await;
    assert_eq!(client.deliver(events, &data("x")).await, "accepted");
    let mut client = world.client_with(Some(&thumbprint)).await;
    let refused = client.try_attach(0, Role::Sender, EVENTS, Wish::default()).await;
    assert_eq!(refused.unwrap_err(), "amqp:unauthorized-access");
    let mut client = world.client_with(Some(&"CD".repeat(32))).await;
    let refused = client.try_attach(0, Role::Sender, "/devices/c/messages/events", Wish::default()).await;
    assert_eq!(refused.unwrap_err(), "amqp:unauthorized-access");
}

/// A token that lapses ends what rests on it, and nothing else; one that is put again lives on.
#[tokio::test(start_paused = true)]
async fn expiry() {
    let world = World::new().await;
    let short = |device: &str, seconds| {
        world.signed(&format!("hub.example/devices/{device}"), DEVICE_KEY, seconds, None)
    };
    let service = world.signed("hub.example", POLICY_KEY, 60, Some("service"));
    let mut client = world.client_of(&[short("a", 30), short("b", 300), service]).await;
    let a = client.sender(EVENTS).await;
    let b = client.sender("/devices/b/messages/events").await;
    let commands = client.sender("/messages/devicebound").await;
    assert_eq!(client.detached(a).await, "amqp:unauthorized-access");
    assert_eq!(client.detached(commands).await, "amqp:unauthorized-access");
    assert_eq!(client.deliver(b, &data("x")).await, "accepted");
    assert_eq!(client.put_token(&short("b", 1000)).await, 200);
    tokio::time::sleep(Duration::from_secs(400)).await;
    assert_eq!(client.deliver(b, &data("y")).await, "accepted");
    let again = client.try_attach(0, Role::Sender, EVENTS, Wish::default()).await;
    assert_eq!(again.unwrap_err(), "amqp:unauthorized-access");
}

/// A peer that never authenticates is closed after a minute, or after ten seconds if it doesn't even open. Until then
/// it may send nothing large.
#[tokio::test(start_paused = true)]
async fn unknown_peers() {
    let world = World::new().await;
    let begun = tokio::time::Instant::now();
    let mut client = world.client().await;
    client.cbs().await;
    // Said, so that a client which has kept it for later opens another one.
    assert_eq!(client.closed().await, "amqp:connection:forced");
    assert_eq!(begun.elapsed(), world.context.limits.token_timeout);
    let begun = tokio::time::Instant::now();
    let (near, served) = world.pipe(None);
    assert_eq!(Client::new(near, served).closed().await, "end of stream");
    assert_eq!(begun.elapsed(), world.context.limits.login_timeout);
    let mut client = world.client().await;
    client.bytes(&(9u32 << 10).to_be_bytes()).await;
    assert_eq!(client.closed().await, "amqp:connection:framing-error");
    let mut client = world.device("a").await;
    let events = client.sender(EVENTS).await;
    assert_eq!(client.deliver(events, &data(&"x".repeat(100_000))).await, "accepted");
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(client.deliver(events, &data("y")).await, "accepted");
}

/// Java opens a session for each partition that it reads, or for each of up to 995 devices, before a token is answered.
#[tokio::test(start_paused = true)]
async fn sessions_before_the_token() {
    let world = World::new().await;
    let mut client = world.client().await;
    for channel in 1..=995 {
        client.begin(channel).await;
    }
    client.cbs().await;
    assert_eq!(client.put_token(&world.signed_by_text("sb://hub.example/telemetry", "service")).await, 202);
}

/// A leader that doesn't answer prolongs nobody's login, and wrong tokens have an end.
#[tokio::test(start_paused = true)]
async fn logins_without_end() {
    let world = World::new().await;
    let mut client = world.client().await;
    client.cbs().await;
    world.hub.asks.held.send_replace(true);
    let begun = tokio::time::Instant::now();
    let token = world.token("a");
    tokio::select! {
        status = client.put_token(&token) => panic!("answered {status}"),
        _ = tokio::time::sleep(world.context.limits.token_timeout / 2) => {}
    }
    assert_eq!(client.closed().await, "amqp:connection:forced");
    assert_eq!(begun.elapsed(), world.context.limits.token_timeout);
    world.hub.asks.held.send_replace(false);
    let mut client = world.client().await;
    client.cbs().await;
    let wrong = world.signed("hub.example/devices/a", POLICY_KEY, 3600, None);
    for _ in 0..15 {
        assert_eq!(client.put_token(&wrong).await, 401);
    }
    let refused = async { client.put_token(&wrong).await };
    // The last answer may be cut off by the end.
    drop(tokio::time::timeout(Duration::from_secs(1), refused).await);
    assert_eq!(client.closed().await, "amqp:unauthorized-access");
    // An authenticated peer may fail any number of times.
    let mut client = world.device("b").await;
    for _ in 0..50 {
        assert_eq!(client.put_token(&wrong).await, 401);
    }
}

/// A further link of a device is checked like its first one.
#[tokio::test(start_paused = true)]
async fn further_links() {
    let world = World::new().await;
    let policy = world.signed("hub.example/devices", POLICY_KEY, 3600, Some("device"));
    let mut client = world.client_of(&[policy]).await;
    let events = client.sender(EVENTS).await;
    world.hub.set(|settings| drop(settings.policies.remove("device")));
    let twin = client.try_attach(0, Role::Sender, "/devices/a/twin", Wish::default()).await;
    assert_eq!(twin.unwrap_err(), "amqp:unauthorized-access");
    assert_eq!(client.deliver(events, &data("x")).await, "accepted");
}

/// A policy of some devices reads no partition, hears no feedback and sends no events.
#[tokio::test(start_paused = true)]
async fn policies_of_some_devices() {
    let world = World::new().await;
    world.hub.set(|settings| settings.policies.get_mut("service").unwrap().devices = vec!["a".into()]);
    let mut client = world.service().await;
    for (role, address) in [
        (Role::Receiver, "/messages/serviceBound/feedback"),
        (Role::Receiver, "/messages/serviceBound/filenotifications"),
        (Role::Receiver, "telemetry/ConsumerGroups/$Default/Partitions/0"),
        (Role::Sender, "telemetry"),
    ] {
        let refused = client.try_attach(0, role, address, Wish::default()).await;
        assert_eq!(refused.unwrap_err(), "amqp:unauthorized-access", "{address}");
    }
    client.sender("/messages/devicebound").await;
}

/// All connections end when the node stops.
#[tokio::test(start_paused = true)]
async fn stopping() {
    let world = World::new().await;
    let mut service = world.service().await;
    service.sender("/messages/devicebound").await;
    let mut device = world.device("a").await;
    device.sender(EVENTS).await;
    world.context.stop();
    assert_eq!(service.closed().await, "amqp:connection:forced");
    assert_eq!(device.closed().await, "end of stream");
    service.served.await.unwrap();
    device.served.await.unwrap();
    assert_eq!((world.context.connections(), world.connections.len()), (0, 0));
}

/// A node that stops also ends the connections that are still logging in.
#[tokio::test(start_paused = true)]
async fn logging_in_while_the_node_stops() {
    let world = World::new().await;
    let (near, served) = world.pipe(None);
    let mut early = Client::new(near, served);
    tokio::time::sleep(Duration::from_millis(1)).await;
    let mut open = world.client().await;
    world.connections.end(Duration::ZERO).await;
    assert_eq!(open.closed().await, "end of stream");
    let (near, served) = world.pipe(None);
    let mut late = Client::new(near, served);
    for client in [&mut early, &mut late] {
        client.open().await;
        assert_eq!(client.closed().await, "end of stream");
    }
}

/// The .NET SDK escapes an id before it escapes the token's resource.
#[tokio::test(start_paused = true)]
async fn a_token_with_an_id_that_is_escaped_twice() {
    let world = World::new().await;
    // Escaped, the second id is longer than any id.
    for id in ["00:1a".to_owned(), ":".repeat(100)] {
        world.add(&id);
        let escaped = id.replace(':', "%3A");
        let mut client = world.client_of(&[world.token(&escaped)]).await;
        let events = client.sender(&format!("/devices/{escaped}/messages/events")).await;
        assert_eq!(client.deliver(events, &data("x")).await, "accepted");
    }
}

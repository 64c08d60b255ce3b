//! Logins, permissions and their revocation.

use std::time::Duration;

use fleetline_hub::devices::revocation;
use fleetline_kafka::{ApiVersionsRequest, ApiVersionsResponse, MetadataRequest};
use tokio::time::{Instant, sleep};

use super::*;

#[tokio::test(start_paused = true)]
async fn a_later_version_of_api_versions_gets_the_whole_list() {
    let world = World::new();
    for mut client in [TestClient::connect(&world.front), world.client("service").await] {
        let header = client.send_as(5, ApiVersionsRequest::default()).await;
        let response: ApiVersionsResponse = client.receive(&header).await;
        assert_eq!(response.error_code, ErrorCode::UNSUPPORTED_VERSION);
        assert_eq!(response.api_keys.len(), ApiKey::ALL.len());
        let response: ApiVersionsResponse = client.call(ApiVersionsRequest::default()).await;
        assert_eq!(response.error_code, ErrorCode::NONE);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_login_names_its_cause() {
    let world = World::new();
    let long = "a".repeat(256);
    let emulator = format!("UseDevelopmentEmulator=true;SharedAccessKeyName=service;SharedAccessKey={KEY}");
    for (user, password, cause) in [
        ("$ConnectionString", format!("Endpoint=sb://{long};{emulator}"), "at most 255 bytes"),
        (
            "$ConnectionString",
            format!("{};EntityPath={long}", connection_string("service")),
            "at most 255 bytes",
        ),
        ("", connection_string("service"), "user name must be $ConnectionString"),
        ("$ConnectionString", KEY.to_owned(), "must be the connection string"),
        ("$ConnectionString", connection_string("nobody"), "no policy \"nobody\" with this key"),
        ("$ConnectionString", connection_string("service").replace("AAEC", "BBEC"), "with this key"),
        ("$ConnectionString", connection_string("device"), "may not read or send events"),
    ] {
        let mut client = TestClient::connect(&world.front);
        let response = client.log_in(user, &password).await;
        assert_eq!(response.error_code, ErrorCode::SASL_AUTHENTICATION_FAILED, "{cause}");
        assert!(response.error_message.unwrap().contains(cause), "{cause}");
        assert_eq!(client.frame().await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_string_of_iot_hub_works_as_people_paste_it() {
    let world = World::new();
    let password =
        format!("\"HostName=hub.example; sharedaccesskeyname=service;SharedAccessKey={KEY};\"\r\n");
    let mut client = TestClient::logged_in(&world.front, &password).await;
    assert_eq!(client.fetch(HUB, 0).await.error_code, ErrorCode::NONE);
}

#[tokio::test(start_paused = true)]
async fn handshake_version_0_is_followed_by_a_token_without_a_header() {
    let world = World::new();
    let mut client = TestClient::connect(&world.front);
    let refused: SaslHandshakeResponse =
        client.call(SaslHandshakeRequest { mechanism: "GSSAPI".into() }).await;
    assert_eq!(refused.error_code, ErrorCode::UNSUPPORTED_SASL_MECHANISM);
    assert_eq!(refused.mechanisms, ["PLAIN"]);
    let header = client.send_as(0, SaslHandshakeRequest { mechanism: "PLAIN".into() }).await;
    let _: SaslHandshakeResponse = client.receive(&header).await;
    let token = PlainCredentials { user: "$ConnectionString".into(), password: connection_string("service") }
        .encode();
    client.io.write_u32(token.len() as u32).await.unwrap();
    client.io.write_all(&token).await.unwrap();
    assert_eq!(client.frame().await, Some(Bytes::new()));
    assert_eq!(client.fetch(HUB, 0).await.error_code, ErrorCode::NONE);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_answered_without_a_login() {
    let world = World::new();
    let started = Instant::now();
    let mut asking = TestClient::connect(&world.front);
    asking.send(MetadataRequest::default()).await;
    assert_eq!(asking.frame().await, None);
    let mut large = TestClient::connect(&world.front);
    large.io.write_u32(1 << 20).await.unwrap();
    assert_eq!(large.frame().await, None);
    assert_eq!(started.elapsed(), Duration::ZERO);
    assert_eq!(TestClient::connect(&world.front).frame().await, None);
}

#[tokio::test(start_paused = true)]
async fn the_entity_path_and_the_policy_limit_the_topics() {
    let world = World::new();
    world.stream("alarms").await;
    world.stream("orders").await;
    world.restrict("alarms");
    let with_path = format!("{};EntityPath=Alarms", connection_string("service"));
    for password in [with_path, connection_string("alarms")] {
        let mut client = TestClient::logged_in(&world.front, &password).await;
        assert_eq!(client.produce("alarms", batch("a", None)).await.error_code, ErrorCode::NONE);
        assert_eq!(client.fetch("alarms", 0).await.error_code, ErrorCode::NONE);
        for topic in ["orders", HUB, "missing"] {
            let denied = ErrorCode::TOPIC_AUTHORIZATION_FAILED;
            assert_eq!(client.produce(topic, batch("a", None)).await.error_code, denied, "{topic}");
            assert_eq!(client.fetch(topic, 0).await.error_code, denied, "{topic}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_accepted_after_a_key_is_replaced() {
    let world = World::new();
    let mut client = world.client("service").await;
    assert_eq!(client.produce(HUB, batch("before", None)).await.error_code, ErrorCode::NONE);
    world.hub.set(|settings| {
        let policy = settings.policies.get_mut("service").unwrap();
        policy.primary_key = "b3RoZXI=".to_owned();
        policy.secondary_key = "b3RoZXI=".to_owned();
    });
    client.send(produce_request(HUB, batch("after", None))).await;
    assert_eq!(client.frame().await, None);
    assert_eq!(world.bodies(PartitionId(0)), ["before"]);
}

#[tokio::test(start_paused = true)]
async fn a_revocation_ends_only_the_connections_of_its_policy() {
    let world = World::new();
    tokio::spawn(revocation::follow(world.hub.node(1), world.connections.clone()));
    let mut revoked = world.client("service").await;
    let mut other = world.client("iothubowner").await;
    sleep(Duration::from_secs(1)).await;
    world.hub.set(|settings| drop(settings.policies.remove("service")));
    let changed = Instant::now();
    assert_eq!(revoked.frame().await, None);
    assert!(changed.elapsed() <= revocation::REVOCATION_DELAY_MAX);
    sleep(revocation::REVOCATION_DELAY_MAX).await;
    assert_eq!(other.fetch(HUB, 0).await.error_code, ErrorCode::NONE);
}

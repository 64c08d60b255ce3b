//! Registration over AMQP, against a provisioning service that the test plays.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use data_encoding::BASE64;
use fleetline_amqp::frame::{Protocol, read_frame};
use fleetline_amqp::message::{Message, Properties};
use fleetline_amqp::performative::Role;
use fleetline_amqp::sasl::{Sasl, SaslInit, write_init, write_response};
use fleetline_amqp::value::Value;
use fleetline_dps::enrollment::TpmAttestation;
use fleetline_dps::registration::{Operation, RegistrationRequest, RegistrationState, Status};
use fleetline_dps::{DpsCode, DpsError};
use fleetline_hub::provisioning::{Registrant, Registrar};
use serde_json::json;

use crate::integration::client::{Client, Wish, body, message};
use crate::integration::world::World;

const ADDRESS: &str = "0ne1/registrations/pump";

/// Accepts the token `good` and the certificate `AB`. A registration echoes its request as the payload.
struct Service;

#[async_trait]
impl Registrar for Service {
    fn has_scope(&self, scope: &str) -> bool {
        scope == "0ne1"
    }

    async fn authenticate(&self, device: &Registrant) -> Result<(), DpsError> {
        let thumbprint = device.peer.certificate.as_ref().map(|shown| shown.proof.sha256.as_str());
        match device.token.as_deref().or(thumbprint) {
            Some("good" | "AB") => Ok(()),
            Some("later") => Err(DpsError::new(DpsCode::UNAVAILABLE, "no leader")),
            _ => Err(DpsError::unauthorized()),
        }
    }

    async fn register(&self, _: &Registrant, request: RegistrationRequest) -> Result<Operation, DpsError> {
        let state = RegistrationState {
            status: Status::Assigning,
            payload: Some(json!(request)),
            ..Default::default()
        };
        Ok(Operation::new("op".to_owned(), state))
    }

    async fn operation(&self, _: &Registrant, operation_id: &str) -> Result<Operation, DpsError> {
        let code = if operation_id == "busy" { DpsCode::THROTTLED } else { DpsCode::OPERATION_NOT_FOUND };
        Err(DpsError::new(code, "no"))
    }

    async fn tpm_challenge(&self, _: &Registrant, keys: &TpmAttestation) -> Result<Vec<u8>, DpsError> {
        if keys.endorsement_key == BASE64.encode(b"ek") {
            Ok(vec![7; 800])
        } else {
            Err(DpsError::unauthorized())
        }
    }
}

async fn world() -> World {
    let world = World::new().await;
    world.context.serve_provisioning(Arc::new(Service));
    world
}

async fn next_sasl(client: &mut Client) -> Sasl<'static> {
    let mut frame = client.read_exactly(4).await;
    let size = u32::from_be_bytes(frame[..].try_into().unwrap()) as usize;
    assert!(size <= 512, "a SASL frame of {size} bytes");
    frame.extend(client.read_exactly(size - 4).await);
    Sasl::read(read_frame(frame.leak()).unwrap().body).unwrap()
}

async fn begin_sasl(world: &World, mechanism: &str, response: &[u8]) -> (Client, Sasl<'static>) {
    let (near, served) = world.pipe(None);
    let mut client = Client::new(near, served);
    let mut bytes = Protocol::Sasl.header().to_vec();
    write_init(&mut bytes, &SaslInit { mechanism, initial_response: Some(response), hostname: None });
    client.bytes(&bytes).await;
    client.read_exactly(8).await;
    assert!(matches!(next_sasl(&mut client).await, Sasl::Mechanisms(offered) if offered.contains(mechanism)));
    let answer = next_sasl(&mut client).await;
    (client, answer)
}

async fn respond(client: &mut Client, response: &[u8]) -> Sasl<'static> {
    let mut bytes = Vec::new();
    write_response(&mut bytes, response);
    client.bytes(&bytes).await;
    next_sasl(client).await
}

fn request(kind: &str, operation_id: &str, json: &str) -> Vec<u8> {
    message(|w| {
        w.properties(&Properties { correlation_id: Value::String("c-1"), ..Properties::default() })
            .application_properties(|w| {
                ["iotdps-operation-type", kind, "iotdps-operation-id", operation_id]
                    .into_iter()
                    .for_each(|text| w.string(text));
            })
            .data(json.as_bytes());
    })
}

/// Registers on an open session, and returns the request as the service has received it.
async fn register(client: &mut Client, address: &str, json: &str) -> serde_json::Value {
    let responses = client.receiver(address, 1).await;
    let requests = client.sender(address).await;
    assert_eq!(client.deliver(requests, &request("iotdps-register", "", json)).await, "accepted");
    let (_, _, payload) = client.delivery(responses).await;
    let response = Message::parse(&payload).unwrap();
    assert_eq!(response.properties().unwrap().correlation_id, Value::String("c-1"));
    for name in ["retry-after", "Retry-After"] {
        assert_eq!(response.application_properties.get(name), Some(Value::String("2")));
    }
    serde_json::from_str::<serde_json::Value>(&body(&payload)).unwrap()["registrationState"]["payload"].take()
}

async fn refusal(client: &mut Client, address: &str) -> String {
    client.try_attach(0, Role::Sender, address, Wish::default()).await.unwrap_err()
}

#[tokio::test(start_paused = true)]
async fn a_password_authorizes_only_its_own_registration() {
    let world = world().await;
    for (password, code) in [("bad", 1), ("", 1), ("later", 4)] {
        let (_, outcome) = begin_sasl(&world, "PLAIN", format!("\0{ADDRESS}\0{password}").as_bytes()).await;
        assert_eq!(outcome, Sasl::Outcome(code), "{password}");
    }
    let (mut client, outcome) = begin_sasl(&world, "PLAIN", format!("\0{ADDRESS}\0good").as_bytes()).await;
    assert_eq!(outcome, Sasl::Outcome(0));
    client.open().await;
    client.begin(0).await;
    assert_eq!(register(&mut client, &format!("amqps://hub.example:5671/{ADDRESS}"), "").await, json!({}));
    for other in ["0ne1/registrations/valve", "0ne2/registrations/pump", "/devices/pump/messages/events"] {
        assert_eq!(refusal(&mut client, other).await, "amqp:unauthorized-access", "{other}");
    }
}

/// The payload needs a frame that only an authenticated client may send.
#[tokio::test(start_paused = true)]
async fn a_certificate_is_checked_when_a_link_attaches() {
    let world = world().await;
    for certificate in [None, Some("CD")] {
        assert_eq!(
            refusal(&mut world.client_with(certificate).await, ADDRESS).await,
            "amqp:unauthorized-access"
        );
    }
    let sent = json!({ "payload": "x".repeat(20_000) });
    assert_eq!(register(&mut world.client_with(Some("AB")).await, ADDRESS, &sent.to_string()).await, sent);
}

#[tokio::test(start_paused = true)]
async fn an_error_rejects_its_request() {
    let mut client = world().await.client_with(Some("AB")).await;
    let requests = client.sender(ADDRESS).await;
    for (sent, condition) in [
        (request("iotdps-register", "", "{"), "com.microsoft:argument-error"),
        (request("iotdps-other", "", ""), "com.microsoft:argument-error"),
        (request("iotdps-get-operationstatus", "gone", ""), "amqp:not-found"),
        (request("iotdps-get-operationstatus", "busy", ""), "com.microsoft:device-container-throttled"),
    ] {
        assert_eq!(client.deliver(requests, &sent).await, condition);
    }
}

#[tokio::test(start_paused = true)]
async fn a_tpm_gets_its_challenge_in_segments_and_has_time_to_answer() {
    let world = world().await;
    let (mut client, challenge) = begin_sasl(&world, "TPM", b"\x000ne1\0pump\0ek").await;
    assert_eq!(challenge, Sasl::Challenge(&[0]));
    assert!(matches!(respond(&mut client, b"\0srk").await, Sasl::Challenge([0x80, 7, ..])));
    assert!(matches!(respond(&mut client, b"\0").await, Sasl::Challenge([0xc1, 7, ..])));
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(respond(&mut client, b"\0good").await, Sasl::Outcome(0));
    client.open().await;
    client.begin(0).await;
    let keys = json!({ "endorsementKey": BASE64.encode(b"ek"), "storageRootKey": BASE64.encode(b"srk") });
    assert_eq!(register(&mut client, ADDRESS, "").await, json!({ "tpm": keys }));
}

#[tokio::test(start_paused = true)]
async fn a_tpm_login_can_fail_in_each_round() {
    let world = world().await;
    assert_eq!(begin_sasl(&world, "TPM", b"pump").await.1, Sasl::Outcome(1));
    let (mut client, _) = begin_sasl(&world, "TPM", b"\x000ne1\0pump\0another").await;
    assert_eq!(respond(&mut client, b"\0srk").await, Sasl::Outcome(1));
    let (mut client, _) = begin_sasl(&world, "TPM", b"\x000ne1\0pump\0ek").await;
    respond(&mut client, b"\0srk").await;
    respond(&mut client, b"\0").await;
    assert_eq!(respond(&mut client, b"\0bad").await, Sasl::Outcome(1));
}

#[tokio::test(start_paused = true)]
async fn a_device_cannot_keep_its_connection_forever() {
    let mut client = world().await.client_with(Some("AB")).await;
    client.sender(ADDRESS).await;
    for _ in 0..19 {
        tokio::time::sleep(Duration::from_secs(30)).await;
        client.alive().await;
    }
    assert!(!client.served.is_finished());
    assert_eq!(client.closed().await, "amqp:connection:forced");
}

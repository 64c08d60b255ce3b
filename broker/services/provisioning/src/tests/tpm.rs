//! Attestation with a TPM. These tests derive the challenge key; the interoperability tests import it into a TPM.

use data_encoding::BASE64;
use fleetline_dps::enrollment::TpmAttestation;

use super::*;
use crate::enrollments::Kind;
use crate::tpm::challenge_key;

const ENDORSEMENT_KEY: &[u8] = include_bytes!("../../../../../protocol/tpm/samples/endorsement-key.bin");
const ROOT_KEY: &[u8] = include_bytes!("../../../../../protocol/tpm/samples/storage-root-key.bin");

fn keys(endorsement_key: &[u8], root_key: Option<&[u8]>) -> TpmAttestation {
    let storage_root_key = root_key.map(|key| BASE64.encode(key));
    TpmAttestation { endorsement_key: BASE64.encode(endorsement_key), storage_root_key }
}

fn enrollment(keys: &TpmAttestation) -> Value {
    json!({ "attestation": { "type": "tpm", "tpm": keys } })
}

/// A device that has imported the challenge of so many hours ago.
async fn answering(world: &World, hours_ago: u64) -> Registrant {
    let stored =
        world.first.enrollment(Kind::Individual, "pump").await.unwrap().attestation.symmetric_key.unwrap();
    let key = challenge_key(&stored, world.hub.now_ms() / 3_600_000 - hours_ago);
    world.device("pump", &BASE64.encode(key.as_ref()))
}

async fn register(world: &World, device: &Registrant) -> Result<Operation, DpsError> {
    let tpm = Some(keys(ENDORSEMENT_KEY, Some(ROOT_KEY)));
    world.second.register(device, RegistrationRequest { tpm, ..Default::default() }).await
}

#[tokio::test(start_paused = true)]
async fn only_the_enrolled_tpm_gets_a_challenge() {
    let world = World::new();
    world.ok("PUT /enrollments/pump", &enrollment(&keys(ENDORSEMENT_KEY, Some(ROOT_KEY)))).await;
    world.ok("PUT /enrollments/valve", &with_keys(KEY)).await;
    for (id, endorsement_key, root_key, is_challenged) in [
        ("pump", ENDORSEMENT_KEY, ROOT_KEY, true),
        ("pump", ROOT_KEY, ROOT_KEY, false),
        ("pump", ENDORSEMENT_KEY, ENDORSEMENT_KEY, false),
        ("valve", ENDORSEMENT_KEY, ROOT_KEY, false),
        ("nobody", ENDORSEMENT_KEY, ROOT_KEY, false),
    ] {
        let body = json!({ "registrationId": id, "tpm": keys(endorsement_key, Some(root_key)) });
        let reply = world.send("", &format!("PUT /{SCOPE}/registrations/{id}/register"), "", &body).await;
        assert_eq!((reply.status, reply.body["authenticationKey"].is_string()), (401, is_challenged), "{id}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_recent_challenge_attests_the_device() {
    let world = World::new();
    world.ok("PUT /enrollments/pump", &enrollment(&keys(ENDORSEMENT_KEY, None))).await;
    assert!(world.refusal(&answering(&world, 2).await).await.contains("recent TPM challenge"));
    let device = answering(&world, 1).await;
    assert!(world.register(&device).await.unwrap_err().message.contains("storageRootKey is missing"));
    assert!(world.identity("pump").is_none());
    assert!(register(&world, &device).await.unwrap().registration_state.tpm.is_some());
    // Services can read the keys of the identity, so these keys must not attest anything.
    let auth = world.identity("pump").unwrap().device.spec.auth;
    assert_eq!(auth.primary_key, auth.secondary_key);
    world.refusal(&world.device("pump", &auth.primary_key)).await;
}

#[tokio::test(start_paused = true)]
async fn the_generated_keys_are_hidden_and_belong_to_one_tpm() {
    let world = World::new();
    let created = world.ok("PUT /enrollments/pump", &enrollment(&keys(ENDORSEMENT_KEY, None))).await;
    let mechanism = world.ok("POST /enrollments/pump/attestationmechanism", &Value::Null).await;
    let expected = &enrollment(&keys(ENDORSEMENT_KEY, None))["attestation"];
    assert_eq!([&created["attestation"], &mechanism], [expected, expected]);
    let device = answering(&world, 0).await;
    world.ok("PUT /enrollments/pump", &created).await;
    register(&world, &device).await.unwrap();

    world.ok("PUT /enrollments/pump", &enrollment(&keys(ROOT_KEY, None))).await;
    world.refusal(&device).await;
    let hub_key = world.identity("pump").unwrap().device.spec.auth.primary_key;
    world.ok("PUT /enrollments/pump", &enrollment(&keys(ENDORSEMENT_KEY, None))).await;
    register(&world, &answering(&world, 0).await).await.unwrap();
    assert_ne!(world.identity("pump").unwrap().device.spec.auth.primary_key, hub_key);
}

#[tokio::test]
async fn an_enrollment_needs_a_usable_key() {
    let world = World::new();
    for (path, keys, expected) in [
        ("enrollments", keys(&ENDORSEMENT_KEY[2..], None), "tpm.endorsementKey is invalid"),
        ("enrollments", keys(ENDORSEMENT_KEY, Some(b"x")), "tpm.storageRootKey is invalid"),
        ("enrollmentGroups", keys(ENDORSEMENT_KEY, None), "individual enrollment"),
    ] {
        let reply = world.call(&format!("PUT /{path}/pump"), "", &enrollment(&keys)).await;
        assert!(reply.status == 400 && reply.body.to_string().contains(expected), "{}", reply.body);
    }
}

/// IoT Edge sends the keys only when it asks for the challenge, and reads its key for the hub only from the poll.
#[tokio::test(start_paused = true)]
async fn the_root_key_of_the_challenge_is_enough_and_the_poll_has_the_key() {
    let world = World::new();
    world.ok("PUT /enrollments/pump", &enrollment(&keys(ENDORSEMENT_KEY, None))).await;
    let device = answering(&world, 0).await;
    world.first.tpm_challenge(&device, &keys(ENDORSEMENT_KEY, Some(ROOT_KEY))).await.unwrap();
    let result = world.register(&device).await.unwrap();
    assert!(result.registration_state.tpm.is_some());
    assert_eq!(world.first.operation(&device, &result.operation_id).await.unwrap(), result);
}

/// A device that repeats its request may still poll for the operation of the first response.
#[tokio::test(start_paused = true)]
async fn an_unchanged_registration_keeps_its_operation_id() {
    let world = World::new();
    world.ok("PUT /enrollments/pump", &enrollment(&keys(ENDORSEMENT_KEY, Some(ROOT_KEY)))).await;
    let device = answering(&world, 0).await;
    let first = world.register(&device).await.unwrap();
    let second = world.register(&device).await.unwrap();
    assert_ne!(second.registration_state.tpm, first.registration_state.tpm);
    assert_eq!(second.operation_id, first.operation_id);
    assert_eq!(world.first.operation(&device, &first.operation_id).await.unwrap(), second);

    world.disable_identity("pump");
    assert_ne!(world.register(&device).await.unwrap().operation_id, first.operation_id);
}

//! The input that a device sends to the provisioning service before it is authenticated: names, requests and TPM
//! structures.

use fleetline_dps::enrollment::Enrollment;
use fleetline_dps::names::{Address, check_id, check_scope};
use fleetline_dps::registration::RegistrationRequest;
use fleetline_tpm::{StorageKey, activation_blob, sasl};

use crate::{Seen, Target};

pub(crate) const TEXTS: Target = Target {
    name: "provisioning-text",
    about: "addresses, registrations and enrollments are parsed, and are the same after writing and parsing them again",
    run: texts,
    seeds: text_seeds,
    len_max: 1024,
    quick: 100_000,
};

pub(crate) const TPM: Target = Target {
    name: "tpm-structures",
    about: "a key can be encrypted for every TPM key that is accepted, and the result fits into SASL frames",
    run: tpm,
    seeds: tpm_seeds,
    len_max: 1024,
    quick: 2_000,
};

const ENDORSEMENT_KEY: &[u8] = include_bytes!("../../../protocol/tpm/samples/endorsement-key.bin");
const STORAGE_ROOT_KEY: &[u8] = include_bytes!("../../../protocol/tpm/samples/storage-root-key.bin");

/// The first byte says what the rest is.
fn texts(data: &[u8], seen: &mut Seen) {
    let Some((kind, bytes)) = data.split_first() else { return };
    match kind % 3 {
        0 => address(&String::from_utf8_lossy(bytes), seen),
        1 => {
            let Ok(mut request) = RegistrationRequest::parse(bytes) else { return seen.mark("request", 0) };
            seen.note("request", &(request.tpm.is_some(), request.csr.is_some(), request.payload.is_some()));
            // A floating-point number may be rounded.
            request.payload = None;
            assert_eq!(RegistrationRequest::parse(&serde_json::to_vec(&request).unwrap()), Ok(request));
        }
        _ => {
            let Ok(mut enrollment) = serde_json::from_slice::<Enrollment>(bytes) else { return };
            seen.note("enrollment", &(enrollment.attestation.kind, enrollment.allocation_policy));
            (enrollment.initial_twin, enrollment.optional_device_information) = (None, None);
            let written = serde_json::to_vec(&enrollment).unwrap();
            assert_eq!(serde_json::from_slice::<Enrollment>(&written).unwrap(), enrollment);
        }
    }
}

fn address(text: &str, seen: &mut Seen) {
    let Some(address) = Address::parse(text) else { return seen.mark("address", 0) };
    let is_valid = (check_scope(&address.scope).is_ok(), check_id(&address.registration_id).is_ok());
    seen.note("address", &is_valid);
    let resource = format!("{}/registrations/{}", address.scope, address.registration_id);
    assert!(address.is_resource(&resource) && !address.is_resource(&format!("{resource}x")));
    // A valid ID becomes part of document names, topics and URLs.
    assert!(!is_valid.1 || !address.registration_id.contains(['/', '\0', '+', '#', '?', '&', '%', ' ']));
    assert_eq!(Address::parse(&resource), Some(address));
}

fn text_seeds() -> Vec<Vec<u8>> {
    let texts: [(u8, &str); 6] = [
        (0, "0ne00000A1B/registrations/pump-7"),
        (0, "0ne00000A1B/registrations/a:b.c/api-version=2019-03-31&ClientVersion=x%2F1"),
        (1, r#"{"registrationId":"d","tpm":{"endorsementKey":"AQ==","storageRootKey":"Ag=="}}"#),
        (1, r#"{"registrationId":"d","csr":"MII=","payload":{"model":[1,"a"]}}"#),
        (
            2,
            r#"{"registrationId":"d","attestation":{"type":"tpm","tpm":{"endorsementKey":"AQ=="}},"iotHubs":["h"]}"#,
        ),
        (
            2,
            r#"{"enrollmentGroupId":"g","allocationPolicy":"custom","customAllocationDefinition":{"webhookUrl":"u"}}"#,
        ),
    ];
    texts.iter().map(|(kind, text)| [&[*kind], text.as_bytes()].concat()).collect()
}

/// The input is a public key, or the first SASL message, which contains a public key.
fn tpm(data: &[u8], seen: &mut Seen) {
    let init = sasl::Init::parse(data);
    seen.note("init", &init.is_some());
    let key = match StorageKey::parse(init.map_or(data, |init| init.endorsement_key)) {
        Ok(key) => key,
        Err(error) => return seen.mark("refused", error.to_string().len()),
    };
    let blob = activation_blob(&key, &key, &[1; 64]).unwrap();
    let segments = sasl::segments(&blob);
    seen.mark("segments", segments.len());
    assert!(segments.len() <= 4 && segments.iter().all(|segment| (2..=490).contains(&segment.len())));
}

fn tpm_seeds() -> Vec<Vec<u8>> {
    vec![ENDORSEMENT_KEY.to_vec(), STORAGE_ROOT_KEY.to_vec(), [b"\0s\0id\0", ENDORSEMENT_KEY].concat()]
}

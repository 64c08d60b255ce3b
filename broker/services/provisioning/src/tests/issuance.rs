//! Certificates for signing requests.

use data_encoding::BASE64;
use fleetline_devices::AuthKind;
use fleetline_dps::registration::Status;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, date_time_ymd};
use x509_parser::parse_x509_certificate;

use super::*;

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(vec!["hub.example".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

/// A request that asks for far more than a device may get: a CA certificate with the hub's name.
fn csr(name: &str, key: &KeyPair) -> String {
    BASE64.encode(params(name).serialize_request(key).unwrap().der())
}

fn put_authority(world: &World, ca: &CertificateParams, key: &KeyPair, more: &Value) {
    let authority = json!({ "pem": ca.self_signed(key).unwrap().pem() });
    world.hub.put("authorities", json!({ "ops": with(authority, more) }).to_string());
}

/// The issuer `ops` and the enrollment `pump`. Returns the issuer's key.
async fn with_issuer(world: &World) -> KeyPair {
    let key = KeyPair::generate().unwrap();
    put_authority(world, &params("ops"), &key, &json!({}));
    world.hub.put("issuers", json!({ "ops": { "key": key.serialize_pem(), "validDays": 7 } }).to_string());
    let fields = json!({ "deviceId": "Pump-7", "namespaceName": "n", "certificateAuthorityName": "ops" });
    world.ok("PUT /enrollments/pump", &with(with_keys(KEY), &fields)).await;
    key
}

async fn request(world: &World, csr: String) -> Result<Operation, DpsError> {
    world
        .second
        .register(&world.device("pump", KEY), RegistrationRequest { csr: Some(csr), ..Default::default() })
        .await
}

async fn chain(world: &World, key: &KeyPair) -> Vec<Vec<u8>> {
    let response = json!(request(world, csr("pump", key)).await.unwrap());
    let texts = response["registrationState"]["issuedCertificateChain"].as_array().unwrap().iter();
    texts.map(|text| BASE64.decode(text.as_str().unwrap().as_bytes()).unwrap()).collect()
}

#[tokio::test]
async fn only_the_key_comes_from_the_request() {
    let world = World::new();
    with_issuer(&world).await;
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
    let chain = chain(&world, &key).await;
    let [leaf, ca] = [0, 1].map(|index| parse_x509_certificate(&chain[index]).unwrap().1);
    assert_eq!((chain.len(), leaf.subject().to_string()), (2, "CN=Pump-7".to_owned()));
    leaf.verify_signature(Some(ca.public_key())).unwrap();
    assert_eq!(&*leaf.public_key().subject_public_key.data, key.public_key_raw());
    assert!(!leaf.is_ca() && leaf.subject_alternative_name().unwrap().is_none());
    let usage = leaf.extended_key_usage().unwrap().unwrap().value;
    assert!(usage.client_auth && !usage.server_auth);
    let validity = leaf.validity();
    assert_eq!(validity.not_after.timestamp() - validity.not_before.timestamp(), 7 * 86_400 + 300);
    assert_eq!(
        world.identity("Pump-7").unwrap().device.spec.auth.kind,
        AuthKind::CertificateAuthority as i32
    );
}

#[tokio::test]
async fn a_renewal_leaves_the_identity_alone() {
    let world = World::new();
    with_issuer(&world).await;
    let key = KeyPair::generate().unwrap();
    let first = chain(&world, &key).await;
    let identity = world.identity("Pump-7").unwrap().device;
    assert_ne!(chain(&world, &key).await[0], first[0]);
    assert_eq!(world.identity("Pump-7").unwrap().device, identity);
    let record = world.ok("GET /registrations/pump", &Value::Null).await;
    assert!(record.get("issuedCertificateChain").is_none());

    world.disable_identity("Pump-7");
    let state = request(&world, csr("pump", &key)).await.unwrap().registration_state;
    assert_eq!((state.status, state.issued_certificate_chain), (Status::Disabled, None));
}

#[tokio::test]
async fn a_bad_request_changes_nothing() {
    let world = World::new();
    with_issuer(&world).await;
    let key = KeyPair::generate().unwrap();
    let mut forged = BASE64.decode(csr("pump", &key).as_bytes()).unwrap();
    *forged.last_mut().unwrap() ^= 1;
    for (csr, expected) in [
        ("?".to_owned(), "not Base64"),
        ("AAAA".to_owned(), "not a PKCS #10 request"),
        (BASE64.encode(&forged), "signature"),
        (csr("valve", &key), "common name must be the registration ID pump"),
    ] {
        let error = request(&world, csr).await.unwrap_err();
        assert!(error.code.status() == 400 && error.message.contains(expected), "{error}");
    }
    assert!(world.identity("Pump-7").is_none());
    let pem = params("pump").serialize_request(&key).unwrap().pem().unwrap().replace('\n', "\r\n");
    assert_eq!(request(&world, pem).await.unwrap().status, Status::Assigned);
}

/// The device must never get an identity without a certificate that the hub accepts.
#[tokio::test]
async fn an_issuer_that_cannot_sign_fails_the_registration() {
    let world = World::new();
    let key = with_issuer(&world).await;
    let other = KeyPair::generate().unwrap();
    let failure = async || {
        let state = request(&world, csr("pump", &other)).await.unwrap().registration_state;
        assert!(state.status == Status::Failed && world.identity("Pump-7").is_none());
        state.error_message.unwrap()
    };
    let mut expired = params("ops");
    expired.not_after = date_time_ymd(1999, 1, 1);
    for (ca, key, more, expected) in [
        (params("ops"), &key, json!({ "inactive": true }), "not an active CA"),
        (params("ops"), &key, json!({ "devices": ["valve-*"] }), "restricted to other devices"),
        (params("ops"), &other, json!({}), "doesn't belong to its certificate"),
        (expired, &key, json!({}), "has expired"),
    ] {
        put_authority(&world, &ca, key, &more);
        assert!(failure().await.contains(expected), "{expected}");
    }
    let issues = world.second.health_issues();
    assert!(matches!(&issues[..], [issue] if issue.what.contains("the issuer ops can't sign")), "{issues:?}");

    world.ok("PUT /enrollments/pump", &with_keys(KEY)).await;
    assert!(failure().await.contains("has no issuer"));
    let unknown = with(with_keys(KEY), &json!({ "credentialPolicyName": "other" }));
    assert_eq!(world.call("PUT /enrollments/pump", "", &unknown).await.status, 400);

    with_issuer(&world).await;
    chain(&world, &other).await;
    assert!(world.second.health_issues().is_empty());
}

#[tokio::test]
async fn a_failure_that_no_device_repeats_is_forgotten_within_a_minute() {
    let world = World::new();
    let key = with_issuer(&world).await;
    put_authority(&world, &params("ops"), &key, &json!({ "inactive": true }));
    request(&world, csr("pump", &key)).await.unwrap();
    assert_eq!(world.second.health_issues().len(), 1);
    tokio::time::pause();
    tokio::time::advance(std::time::Duration::from_secs(50)).await;
    assert!(world.second.health_issues().is_empty());
}

#[tokio::test]
async fn a_node_that_has_missed_the_issuer_issues_a_certificate() {
    let mut world = World::new();
    world.fall_behind();
    with_issuer(&world).await;
    assert_eq!(chain(&world, &KeyPair::generate().unwrap()).await.len(), 2);
}

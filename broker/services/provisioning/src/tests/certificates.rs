//! Registrations with X.509 certificates.

use data_encoding::BASE64;
use fleetline_access::device_ca::DeviceAuthority;
use fleetline_devices::AuthKind;
use fleetline_dps::registration::Status;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, KeyIdMethod, KeyPair,
    RevokedCertParams, date_time_ymd,
};

use super::*;

type Issuer = rcgen::CertifiedIssuer<'static, KeyPair>;

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn signed(params: CertificateParams, issuer: Option<&Issuer>) -> Issuer {
    let key = KeyPair::generate().unwrap();
    match issuer {
        Some(issuer) => Issuer::signed_by(params, key, issuer).unwrap(),
        None => Issuer::self_signed(params, key).unwrap(),
    }
}

fn ca(name: &str, issuer: Option<&Issuer>) -> Issuer {
    let mut params = params(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    signed(params, issuer)
}

/// A device that presents this chain.
fn presenting(id: &str, chain: &[&Issuer]) -> Registrant {
    let chain: Vec<_> = chain.iter().map(|certificate| certificate.der().clone()).collect();
    let peer = PeerInfo { certificate: fleetline_listener::tls::shown(Some(&chain)), ..peer() };
    let address = Address { scope: SCOPE.to_owned(), registration_id: id.to_owned() };
    Registrant { address, token: None, peer, protocol: "mqtt" }
}

fn x509(field: &str, pair: &Value) -> Value {
    json!({ "attestation": { "type": "x509", "x509": { field: pair } } })
}

fn signed_by(ca: &Issuer) -> Value {
    x509("signingCertificates", &json!({ "primary": { "certificate": ca.pem() } }))
}

#[tokio::test(start_paused = true)]
async fn an_individual_enrollment_takes_either_certificate() {
    let world = World::new();
    let mut expired = params("old");
    expired.not_after = date_time_ymd(2001, 1, 1);
    let [first, second, stranger, expired] =
        [params("pump"), params("pump"), params("pump"), expired].map(|one| signed(one, None));
    let saved = format!("\u{feff}subject=pump\r\n{}", first.pem().replace('\n', "\r\n"));
    let pair = json!({ "primary": { "certificate": saved }, "secondary": { "certificate": BASE64.encode(second.der()) } });
    world.ok("PUT /enrollments/pump", &x509("clientCertificates", &pair)).await;
    // A client sends back what it has read, which only describes the certificates.
    let read = world.ok("GET /enrollments/pump", &Value::Null).await;
    let primary = &read["attestation"]["x509"]["clientCertificates"]["primary"];
    assert_eq!((primary.get("certificate"), &primary["info"]["subjectName"]), (None, &json!("CN=pump")));
    world.ok("PUT /enrollments/pump", &read).await;
    for certificate in [&first, &second] {
        assert_eq!(
            world.register(&presenting("pump", &[certificate])).await.unwrap().status,
            Status::Assigned
        );
    }
    let row = world.identity("pump").unwrap().device;
    assert_eq!(
        (row.etag, &json!(row.spec.auth.primary_thumbprint)),
        (row.created_ms * 1000, &primary["info"]["sha256Thumbprint"])
    );
    assert!(
        world
            .refusal(&presenting("pump", &[&stranger]))
            .await
            .contains("not a certificate of the individual")
    );
    assert!(world.refusal(&world.device("pump", KEY)).await.contains("no certificate"));

    // A rotation ends with the removal of the primary certificate. The remaining thumbprint fills both fields.
    let mut rotated = read.clone();
    rotated["attestation"]["x509"]["clientCertificates"]["primary"] = Value::Null;
    world.ok("PUT /enrollments/pump", &rotated).await;
    world.refusal(&presenting("pump", &[&first])).await;
    world.register(&presenting("pump", &[&second])).await.unwrap();
    let auth = world.identity("pump").unwrap().device.spec.auth;
    assert_eq!(
        [&auth.primary_thumbprint, &auth.secondary_thumbprint],
        [&row.spec.auth.secondary_thumbprint; 2]
    );

    let pair = json!({ "primary": { "certificate": BASE64.encode(expired.pem().as_bytes()) } });
    world.ok("PUT /enrollments/old", &x509("clientCertificates", &pair)).await;
    assert!(world.refusal(&presenting("old", &[&expired])).await.contains("valid only from"));
}

#[tokio::test(start_paused = true)]
async fn the_nearest_enrolled_ca_decides() {
    let world = World::new();
    let root = ca("root", None);
    let line = ca("line", Some(&root));
    let [pump, valve] =
        [("pump", &line), ("valve", &root)].map(|(id, issuer)| signed(params(id), Some(issuer)));
    let (of_line, of_root) = (presenting("pump", &[&pump, &line]), presenting("valve", &[&valve]));
    world.ok("PUT /enrollmentGroups/all", &signed_by(&root)).await;
    assert_eq!(world.call("PUT /enrollmentGroups/again", "", &signed_by(&root)).await.status, 409);
    assert_eq!(world.register(&of_line).await.unwrap().registration_state.group(), Some("all"));
    let auth = world.identity("pump").unwrap().device.spec.auth;
    let shown = &of_line.peer.certificate.as_ref().unwrap().proof;
    assert_eq!((auth.kind, &auth.primary_thumbprint), (AuthKind::SelfSigned as i32, &shown.sha256));

    world.ok("PUT /enrollmentGroups/line", &signed_by(&line)).await;
    assert_eq!(world.register(&of_line).await.unwrap().registration_state.group(), Some("line"));
    world
        .ok(
            "PUT /enrollmentGroups/line",
            &with(signed_by(&line), &json!({ "provisioningStatus": "disabled" })),
        )
        .await;
    assert_eq!(world.register(&of_line).await.unwrap().status, Status::Disabled);
    assert_eq!(world.register(&of_root).await.unwrap().status, Status::Assigned);

    assert!(world.refusal(&presenting("other", &[&valve])).await.contains("common name"));
    let same_name = signed(params("fake"), Some(&ca("root", None)));
    assert!(world.refusal(&presenting("fake", &[&same_name])).await.contains("leads to no group's CA"));
    let below_device = signed(params("fake"), Some(&valve));
    assert!(
        world.refusal(&presenting("fake", &[&below_device, &valve])).await.contains("leads to no group's CA")
    );
}

#[tokio::test(start_paused = true)]
async fn a_referenced_ca_keeps_its_limits_and_its_revocation_list() {
    let world = World::new();
    let root = ca("root", None);
    let device = |id: &str, serial: u64| {
        let mut params = params(id);
        params.serial_number = Some(serial.into());
        presenting(id, &[&signed(params, Some(&root))])
    };
    let trust = |is_active: bool, crl: String| {
        let authority =
            DeviceAuthority { pem: root.pem(), inactive: !is_active, crl, devices: vec!["a-*".into()] };
        world.hub.set(|settings| settings.authorities = [("plant".to_owned(), authority)].into());
    };
    let group = x509("caReferences", &json!({ "primary": "plant" }));
    trust(false, String::new());
    assert_eq!(world.call("PUT /enrollmentGroups/plant", "", &group).await.status, 400);
    trust(true, String::new());
    world.ok("PUT /enrollmentGroups/plant", &group).await;
    world.register(&device("a-1", 7)).await.unwrap();
    assert_eq!(world.identity("a-1").unwrap().device.spec.auth.kind, AuthKind::CertificateAuthority as i32);
    assert!(world.refusal(&device("b-1", 8)).await.contains("leads to no group's CA"));

    let time = date_time_ymd(2020, 1, 1);
    let revoked = RevokedCertParams {
        serial_number: 7.into(),
        revocation_time: time,
        reason_code: None,
        invalidity_date: None,
    };
    let list = CertificateRevocationListParams {
        this_update: time,
        next_update: date_time_ymd(2021, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    trust(true, list.signed_by(&root).unwrap().pem().unwrap());
    assert!(world.refusal(&device("a-1", 7)).await.contains("revoked"));
    world.register(&device("a-2", 9)).await.unwrap();
    world.hub.set(|settings| settings.authorities.clear());
    assert!(world.refusal(&device("a-2", 9)).await.contains("leads to no group's CA"));
}

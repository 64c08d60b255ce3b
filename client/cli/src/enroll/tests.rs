//! Tests of `fleetline enroll` against a fake hub.

use super::*;
use crate::fake_hub::{FakeHub, fake_response};

const SCOPES: &str = r#"{"hostName":"hub","scopes":["0ne1"]}"#;

#[tokio::test]
async fn a_change_keeps_other_fields_and_depends_on_the_etag() {
    let stored = r#"{"etag":"e","attestation":{"type":"x509"},"initialTwin":{"tags":{"a":1}}}"#;
    let mut hub = FakeHub::start(vec![
        fake_response(200, stored),
        fake_response(200, "{}"),
        fake_response(200, SCOPES),
    ])
    .await;
    let fields = Fields { desired: object(r#"{"rate":5}"#).ok(), ..Fields::default() };
    enroll(&mut hub.rest(), [GROUPS, "plant"], &fields, ("attestation", None), Format::Text).await.unwrap();
    hub.asked().await;
    let put = hub.asked().await;
    assert_eq!((put.header("if-match"), &put.json()["attestation"]), ("\"e\"", &json!({ "type": "x509" })));
    assert_eq!(
        put.json()["initialTwin"],
        json!({ "tags": { "a": 1 }, "properties": { "desired": { "rate": 5 } } })
    );
}

#[test]
fn turning_one_reprovisioning_flag_off_keeps_the_other() {
    let policy =
        |moves: bool, migrates: bool| json!({ "updateHubAssignment": moves, "migrateDeviceData": migrates });
    for (flag, before, after) in [
        ("--reset-twin=false", policy(false, false), policy(false, false)),
        ("--reset-twin=false", policy(true, false), policy(true, true)),
        ("--keep-hub=false", policy(true, false), policy(true, false)),
        ("--keep-hub=false", policy(false, false), policy(true, true)),
    ] {
        let mut enrollment = json!({ "reprovisionPolicy": before });
        crate::parsed_args::parsed::<Fields>(&[flag]).apply([GROUPS, "plant"], &mut enrollment).unwrap();
        assert_eq!(enrollment["reprovisionPolicy"], after, "{flag}");
    }
}

#[tokio::test]
async fn only_the_certificate_of_a_file_is_sent() {
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, "Pump");
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("pump.pem");
    let saved = format!("\u{feff}{}\n{}", key.serialize_pem(), certificate.pem()).replace('\n', "\r\n");
    std::fs::write(&file, saved).unwrap();
    let mut hub =
        FakeHub::start(vec![fake_response(404, "{}"), fake_response(200, "{}"), fake_response(200, SCOPES)])
            .await;
    let fields = Fields { certificate: vec![file.clone()], ..Fields::default() };
    enroll(&mut hub.rest(), [INDIVIDUALS, "pump"], &fields, ("deviceId", None), Format::Text).await.unwrap();
    hub.asked().await;
    let put = hub.asked().await;
    assert_eq!(put.header("if-none-match"), "*");
    let pair = json!({ "primary": { "certificate": BASE64.encode(certificate.der()) }, "secondary": null });
    assert_eq!(
        put.json(),
        json!({ "attestation": { "type": "x509", "x509": { "clientCertificates": pair } } })
    );

    std::fs::write(&file, certificate.pem().replace('\n', "\r")).unwrap();
    assert_eq!(read_certificate(&file, None).unwrap(), pair["primary"]);
    assert!(read_certificate(&file, Some("valve")).unwrap_err().to_string().contains("common name \"Pump\""));
    std::fs::write(&file, key.serialize_pem()).unwrap();
    assert!(read_certificate(&file, None).unwrap_err().to_string().contains("no certificate"));
}

#[tokio::test]
async fn a_list_continues_after_an_empty_page() {
    let mut hub = FakeHub::start(vec![
        fake_response(200, "[]").with("x-ms-continuation", "3:k"),
        fake_response(200, "[1,2]"),
    ])
    .await;
    let mut found = Vec::new();
    list::for_each(&mut hub.rest(), Call::new(Method::POST, &["x"]), || (), |one| found.push(one.clone()))
        .await
        .unwrap();
    assert_eq!(found, [1, 2]);
    hub.asked().await;
    assert_eq!(hub.asked().await.header("x-ms-continuation"), "3:k");
}

#[tokio::test]
async fn a_list_has_no_heading_before_an_error() {
    let hub = FakeHub::start(vec![fake_response(503, "{}"), fake_response(200, "[]")]).await;
    let mut rest = hub.rest();
    for succeeds in [false, true] {
        let mut has_begun = false;
        let result =
            list::for_each(&mut rest, Call::new(Method::GET, &["x"]), || has_begun = true, |_| ()).await;
        assert_eq!((result.is_ok(), has_begun), (succeeds, succeeds));
    }
}

#[test]
fn a_refused_device_cannot_steer_the_terminal() {
    let refusal =
        json!({ "time": "2026-12-21T17:05:09.1230000Z", "registrationId": "a\u{1b}[2J", "reason": "no" });
    assert_eq!(list::refusal_line(&refusal), "2026-12-21T17:05:09  a\\u001b[2J: no");
}

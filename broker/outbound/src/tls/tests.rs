//! Which server certificates are trusted.

use std::time::Duration;

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    date_time_ymd,
};

use super::*;

/// A certificate that is valid from 2020 to 2030. Like those of `openssl req -x509`, it calls itself a CA.
fn parameters(common_name: &str, names: &[&str]) -> CertificateParams {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut parameters = CertificateParams::new(names).unwrap();
    parameters.distinguished_name.push(DnType::CommonName, common_name);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.not_before = date_time_ymd(2020, 1, 1);
    parameters.not_after = date_time_ymd(2030, 1, 1);
    parameters
}

fn self_signed(parameters: &CertificateParams) -> Certificate {
    parameters.self_signed(&KeyPair::generate().unwrap()).unwrap()
}

fn verify(trusted: &Certificate, shown: &Certificate, name: &str, year: i32) -> Result<(), Error> {
    let seconds = u64::try_from(date_time_ymd(year, 6, 1).unix_timestamp()).unwrap();
    let now = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
    let name = ServerName::try_from(name).unwrap();
    Verifier::of_pem(&trusted.pem()).verify_server_cert(shown.der(), &[], &name, &[], now).map(drop)
}

#[test]
fn a_certificate_that_equals_the_authority_needs_the_name_and_must_be_valid() {
    let own = self_signed(&parameters("common", &["db", "127.0.0.1"]));
    assert_eq!(verify(&own, &own, "db", 2025), Ok(()));
    assert_eq!(verify(&own, &own, "127.0.0.1", 2025), Ok(()));
    assert!(verify(&own, &own, "other", 2025).is_err());
    assert!(verify(&own, &own, "common", 2025).is_err());
    assert_eq!(verify(&own, &own, "db", 2019), Err(CertificateError::NotValidYet.into()));
    assert_eq!(verify(&own, &own, "db", 2030), Err(CertificateError::Expired.into()));

    let lookalike = self_signed(&parameters("common", &["db", "127.0.0.1"]));
    assert!(verify(&own, &lookalike, "db", 2025).is_err());

    let mut for_clients = parameters("db", &["db"]);
    for_clients.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let for_clients = self_signed(&for_clients);
    assert_eq!(verify(&for_clients, &for_clients, "db", 2025), Err(CertificateError::InvalidPurpose.into()));
}

#[test]
fn the_common_name_counts_only_for_a_certificate_that_equals_the_authority() {
    let key = KeyPair::generate().unwrap();
    let authority = parameters("DB", &[]);
    let own = authority.self_signed(&key).unwrap();
    assert_eq!(verify(&own, &own, "db", 2025), Ok(()));
    assert!(verify(&own, &own, "other", 2025).is_err());

    let issuer = Issuer::new(authority, key);
    let issue = |names: &[&str]| {
        let mut leaf = parameters("web", names);
        leaf.is_ca = IsCa::ExplicitNoCa;
        leaf.signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap()
    };
    assert_eq!(verify(&own, &issue(&["web"]), "web", 2025), Ok(()));
    assert!(verify(&own, &issue(&["web"]), "other", 2025).is_err());
    assert!(verify(&own, &issue(&[]), "web", 2025).is_err());
}

#[test]
fn a_changed_ca_file_replaces_the_trusted_certificates() {
    let [old, new] = ["old", "new"].map(|common_name| self_signed(&parameters(common_name, &["db"])));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), old.pem()).unwrap();
    let verifier = Verifier::new(Trusted::of_file("ca", file.path().to_owned()).unwrap());
    let name = ServerName::try_from("db").unwrap();
    let in_2025 = UnixTime::since_unix_epoch(Duration::from_secs(1_750_000_000));
    let trusts =
        |shown: &Certificate| verifier.verify_server_cert(shown.der(), &[], &name, &[], in_2025).is_ok();
    assert!(trusts(&old) && !trusts(&new));
    std::fs::write(file.path(), new.pem()).unwrap();
    while !trusts(&new) {
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(!trusts(&old));
}

#[test]
fn unusable_settings_are_errors() {
    let key = KeyPair::generate().unwrap();
    let pem = parameters("hub", &["hub"]).self_signed(&key).unwrap().pem();
    check_authority(&pem).unwrap();
    assert!(matches!(check_authority("ca.pem"), Err(TlsError::NoCertificate)));

    mutual_tls_config(Some(&pem), &pem, &key.serialize_pem()).unwrap();
    assert!(matches!(mutual_tls_config(Some(&pem), &pem, "key.pem"), Err(TlsError::KeyPem)));
    let other = KeyPair::generate().unwrap().serialize_pem();
    assert!(matches!(mutual_tls_config(Some(&pem), &pem, &other), Err(TlsError::Unusable(_))));
}

//! `fleetline enroll issuer`: sets up a CA that issues certificates to registering devices.
//!
//! The command adds the CA to the setting `authorities`, and stores its key in the setting `issuers`.
//! It stores a generated key first, so that it can continue after an interruption.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::Args;
use fleetline_settings::definitions::authorities::{AUTHORITIES, INACTIVE};
use fleetline_settings::definitions::issuers::ISSUERS;
use fleetline_values::Unit;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, KeyPair, KeyUsagePurpose,
    date_time_ymd,
};
use serde_json::Value;
use x509_parser::pem::Pem;

use crate::CliError;
use crate::client_certificates::generate_key;
use crate::hub_settings::{read, write};
use crate::rest::Rest;
use crate::user_files::read_file;

const DAY: Duration = Duration::from_secs(86_400);
/// For how many days a generated CA is valid.
const CA_DAYS: u32 = 20 * 365;

/// The arguments of `fleetline enroll issuer`.
#[derive(Args, Debug)]
pub(super) struct IssuerArgs {
    /// The issuer's name, by which enrollments refer to it.
    name: String,
    /// For how many days a device's certificate is valid. Default: 30.
    #[arg(long, value_name = "DAYS", value_parser = |text: &str| Unit::Days.parse(text))]
    valid_days: Option<u64>,
    /// Use this CA certificate (PEM) instead of generating a CA.
    #[arg(long, value_name = "FILE", requires = "key")]
    certificate: Option<PathBuf>,
    /// The private key of that certificate (PKCS #8 in PEM). The hub stores it.
    #[arg(long, value_name = "FILE", requires = "certificate")]
    key: Option<PathBuf>,
}

pub(super) async fn run(rest: &mut Rest, args: &IssuerArgs) -> Result<String, CliError> {
    let name = args.name.as_str();
    let issuers = read(rest, &ISSUERS.untyped()).await?;
    let authorities = read(rest, &AUTHORITIES).await?;
    let (certificate, key) = choose_ca(args, &authorities.value[name], &issuers.value[name])?;

    let mut value = issuers.value.clone();
    value[name]["key"] = key.serialize_pem().into();
    if let Some(days) = args.valid_days {
        value[name]["validDays"] = days.into();
    }
    write(rest, &ISSUERS.untyped(), &issuers, &value).await?;
    let mut value = authorities.value.clone();
    value[name]["pem"] = certificate.as_str().into();
    if let Some(fields) = value[name].as_object_mut() {
        fields.remove(INACTIVE);
    }
    write(rest, &AUTHORITIES, &authorities, &value).await?;
    Ok(format!("{name} issues certificates to the devices of enrollments with `--issuer {name}`"))
}

/// The CA from the files, or the CA that the hub has already, or a new CA.
fn choose_ca(args: &IssuerArgs, authority: &Value, issuer: &Value) -> Result<(String, KeyPair), CliError> {
    let name = &args.name;
    let stored_certificate = authority["pem"].as_str();
    let stored_key = issuer["key"].as_str().filter(|key| !key.is_empty());
    let key = match args.key.as_deref().map(read_file).transpose()?.as_deref().or(stored_key) {
        Some(pem) => KeyPair::from_pem(pem).map_err(|_| {
            CliError::Failed(
                "the key is not an unencrypted PKCS #8 key\nhint: convert it with `openssl pkey`".to_owned(),
            )
        })?,
        None => generate_key().map_err(failed)?,
    };
    let certificate = match (&args.certificate, stored_certificate) {
        (Some(path), _) => read_file(path)?,
        (None, Some(pem)) => pem.to_owned(),
        (None, None) => generate_ca(name, &key)?,
    };
    // Replacing a CA would lock out all devices with its certificates.
    if stored_certificate.is_some_and(|pem| !begins_with_key(pem, &key)) {
        let text = format!("the hub already has a CA {name} with another key\nhint: choose another name");
        return Err(CliError::Failed(text));
    }
    if !begins_with_key(&certificate, &key) {
        return Err(CliError::Failed(
            "the key doesn't belong to the first certificate of the file".to_owned(),
        ));
    }
    Ok((certificate, key))
}

fn begins_with_key(certificates: &str, key: &KeyPair) -> bool {
    let Some(Ok(pem)) = Pem::iter_from_buffer(certificates.as_bytes()).next() else { return false };
    pem.parse_x509().is_ok_and(|parsed| *parsed.public_key().subject_public_key.data == *key.public_key_raw())
}

fn generate_ca(name: &str, key: &KeyPair) -> Result<String, CliError> {
    let mut params = named(name);
    params.distinguished_name.push(DnType::OrganizationName, "Fleetline device issuer");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let now = date_time_ymd(1970, 1, 1) + SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    params.not_before = now - DAY;
    params.not_after = now + DAY * CA_DAYS;
    Ok(params.self_signed(key).map_err(failed)?.pem())
}

fn named(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

fn failed(error: rcgen::Error) -> CliError {
    CliError::Failed(format!("could not sign with the CA: {error}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn args() -> IssuerArgs {
        IssuerArgs { name: "plant".to_owned(), valid_days: None, certificate: None, key: None }
    }

    #[test]
    fn a_generated_ca_has_a_p256_key() {
        let (_, key) = choose_ca(&args(), &Value::Null, &Value::Null).unwrap();
        assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }

    #[test]
    fn a_second_run_keeps_the_ca() {
        let (certificate, key) = choose_ca(&args(), &Value::Null, &Value::Null).unwrap();
        let issuer = json!({ "key": key.serialize_pem() });
        assert_eq!(choose_ca(&args(), &json!({ "pem": certificate }), &issuer).unwrap().0, certificate);
        // The first run was interrupted after it had stored the key.
        assert!(begins_with_key(&choose_ca(&args(), &Value::Null, &issuer).unwrap().0, &key));
    }

    #[test]
    fn another_ca_of_the_same_name_is_not_replaced() {
        let (certificate, _) = choose_ca(&args(), &Value::Null, &Value::Null).unwrap();
        let error = choose_ca(&args(), &json!({ "pem": certificate }), &Value::Null).unwrap_err();
        assert!(error.to_string().contains("already has a CA plant"), "{error}");
    }

    #[test]
    fn files_from_windows_are_read_and_must_match() {
        let folder = tempfile::tempdir().unwrap();
        let save = |name: &str, text: &str| {
            let path = folder.path().join(name);
            std::fs::write(&path, format!("\u{feff}{}\r\n", text.replace('\n', "\r\n"))).unwrap();
            Some(path)
        };
        let (certificate, key) = choose_ca(&args(), &Value::Null, &Value::Null).unwrap();
        let mut args = IssuerArgs {
            certificate: save("ca.pem", &certificate),
            key: save("ca.key", &key.serialize_pem()),
            ..args()
        };
        assert_eq!(
            choose_ca(&args, &Value::Null, &Value::Null).unwrap().1.public_key_raw(),
            key.public_key_raw()
        );
        args.key = save("other.key", &KeyPair::generate().unwrap().serialize_pem());
        let error = choose_ca(&args, &Value::Null, &Value::Null).unwrap_err();
        assert!(error.to_string().contains("doesn't belong"), "{error}");
    }
}

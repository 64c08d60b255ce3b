//! The setting `issuers`: the keys with which the provisioning service signs certificates for devices.

use std::collections::BTreeMap;

use fleetline_values::Unit;
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;

use crate::{Schema, Setting, checks, setting_struct};

/// Issuers by the name of their CA in the setting `authorities`.
pub const ISSUERS: Setting<BTreeMap<String, Issuer>> = Setting::new(
    "issuers",
    "keys of the CAs that issue certificates to registering devices",
    Schema::map("CA", checks::name, &Issuer::SCHEMA, 25),
)
.with_remarks(
    "An issuer's certificate is the CA of the same name in the setting authorities. `fleetline enroll issuer NAME` \
     creates both.",
)
.with_example(r#"{ "operations": { "validDays": 30 } }"#);

setting_struct! {
    /// A CA that issues certificates to devices.
    #[non_exhaustive]
    pub struct Issuer {
        /// The CA's private key (PKCS #8 in PEM). No certificate can be issued without it.
        pub key: String => Schema::secret(private_key).pem(),
        /// For how many days a certificate is valid.
        pub valid_days: u64 = 30 => Schema::number(1..=3650).unit(Unit::Days),
    }
}

fn private_key(text: &str) -> Result<(), String> {
    if text.is_empty() || PrivatePkcs8KeyDer::from_pem_slice(text.as_bytes()).is_ok() {
        return Ok(());
    }
    Err("this is not a key that begins with -----BEGIN PRIVATE KEY-----: convert it with `openssl pkey`"
        .to_owned())
}

//! The setting `authorities`: the CAs that may issue device certificates. `broker/access` has their Rust type.

use serde_json::{Value, json};

use crate::trusted_ca::{TrustedCa, has_same_owner};
use crate::{Problem, Property, Schema, Setting, checks, object};

/// Device CAs by name.
pub const AUTHORITIES: Setting = Setting::new(
    "authorities",
    "certificate authorities (CAs) that are trusted for device certificates",
    Schema::map("CA", checks::name, &AUTHORITY, 25),
)
.with_remarks("A CA is trusted only after you prove possession of its key with `fleetline hub verify-ca CA`.")
.with_example(
    r#"{
  "plant": { "pem": "-----BEGIN CERTIFICATE-----\nMIIBUTCB96ADAgECAhQLbKs0xIJLVJ…\n-----END CERTIFICATE-----\n",
             "devices": ["plant-*"] }
}"#,
)
.with_check(check_usable)
.on_write(keep_verification);

/// The only read-only field that a hub file can set. Without it, an exported CA would admit no device.
pub const VERIFIED: &str = "verified";

const AUTHORITY: Schema = object![
    Property::new("pem", "The CA certificate (PEM).", Schema::text(checks::certificate).pem().required()),
    Property::new(
        VERIFIED,
        "Read-only, except in a hub file: whether possession of the CA's key was proved.",
        Schema::BOOLEAN.read_only(),
    ),
    Property::new(
        "code",
        "Read-only: the code that the verification certificate must contain.",
        Schema::text(checks::any).read_only(),
    ),
    Property::new(
        "devices",
        "Restricts the CA to these device IDs, or prefixes that end in `*`. If empty, it covers all devices.",
        Schema::list(&Schema::text(checks::devices), Schema::UNLIMITED),
    ),
    Property::new(
        "crl",
        "Certificate revocation lists (PEM) of this CA and of its intermediate CAs, if any.",
        Schema::text(checks::revocation_lists).pem(),
    ),
]
.with_defaults(|| json!({ "verified": false, "code": "", "devices": [], "crl": "" }));

/// Builds each CA as the TLS listener will. The schema has already reported fields that are malformed by themselves.
fn check_usable(authorities: &Value, out: &mut Vec<Problem>) {
    for (name, authority) in authorities.as_object().into_iter().flatten() {
        let [pem, crl] = ["pem", "crl"].map(|field| authority[field].as_str().unwrap_or_default());
        if checks::certificate(pem).is_ok()
            && checks::revocation_lists(crl).is_ok()
            && let Err(text) = TrustedCa::check(pem, crl)
        {
            out.push(Problem::new(name, text));
        }
    }
}

/// Only the hub sets `verified` and `code`. They keep their values for as long as a CA keeps its key.
fn keep_verification(authorities: &mut Value, current: &Value) {
    for (name, authority) in authorities.as_object_mut().into_iter().flatten() {
        let Some(authority) = authority.as_object_mut() else { continue };
        let pem = authority.get("pem").and_then(Value::as_str).unwrap_or_default();
        // A hub file removes the final line end of a certificate, and converts CRLF.
        let is_same =
            |stored: &str| stored.trim().lines().eq(pem.trim().lines()) || has_same_owner(stored, pem);
        let known = current.get(name).filter(|known| known["pem"].as_str().is_some_and(is_same));
        let known = known.unwrap_or(&Value::Null);
        authority.insert("verified".to_owned(), known["verified"].as_bool().unwrap_or_default().into());
        authority.insert("code".to_owned(), known["code"].as_str().unwrap_or_default().into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ca_stays_verified_if_only_its_line_ends_change() {
        let current = json!({ "ca": { "pem": "a\r\nb\r\n", "verified": true } });
        for (pem, is_verified) in [("a\nb", true), ("a\nc", false)] {
            let mut value = json!({ "ca": { "pem": pem } });
            keep_verification(&mut value, &current);
            assert_eq!(value["ca"]["verified"], is_verified);
        }
    }
}

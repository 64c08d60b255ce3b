//! The setting `authorities`: the CAs that may issue device certificates. `broker/access` has their Rust type.

use serde_json::{Value, json};

use crate::access_lists::{ALL, check_authorities};
use crate::trusted_ca::TrustedCa;
use crate::{Problem, Property, Schema, Setting, checks, object};

/// Device CAs by name.
pub const AUTHORITIES: Setting = Setting::new(
    "authorities",
    "certificate authorities (CAs) that are trusted for device certificates",
    Schema::map("CA", checks::name, &AUTHORITY, 25),
)
.with_remarks("The hub trusts a CA as soon as you store it.")
.with_example(
    r#"{
  "plant": { "pem": "-----BEGIN CERTIFICATE-----\nMIIBUTCB96ADAgECAhQLbKs0xIJLVJ…\n-----END CERTIFICATE-----\n",
             "devices": ["plant-*"] }
}"#,
)
.with_check(check_usable)
.with_change_check(check_authorities)
.on_write(omit_active);

/// The field of a CA that admits no device.
pub const INACTIVE: &str = "inactive";

const AUTHORITY: Schema = object![
    Property::new("pem", "The CA certificate (PEM).", Schema::text(checks::certificate).pem().required()),
    Property::new(
        INACTIVE,
        "Whether the CA admits no device. Storing the CA again without this field activates it.",
        Schema::BOOLEAN,
    ),
    Property::new(
        "devices",
        "The device IDs that the CA covers, or prefixes that end in `*`. A new CA without this list covers all devices.",
        Schema::list(&Schema::text(checks::devices), Schema::UNLIMITED),
    ),
    Property::new(
        "crl",
        "Certificate revocation lists (PEM) of this CA and of its intermediate CAs, if any.",
        Schema::text(checks::revocation_lists).pem().restriction(),
    ),
]
.with_defaults(|| json!({ "devices": [ALL], "crl": "" }));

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

/// An active CA has one stored form.
fn omit_active(authorities: &mut Value, _: &Value) {
    let entries = authorities.as_object_mut().into_iter().flat_map(|entries| entries.values_mut());
    for fields in entries.filter_map(Value::as_object_mut) {
        fields.retain(|name, value| name != INACTIVE || *value == true);
    }
}

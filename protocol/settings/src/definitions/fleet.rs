//! The setting `fleet`: twin indexes, the hosts of import and export jobs, and the keys that sign firmware updates.

use serde_json::Value;
use x509_parser::pem::parse_x509_pem;

use crate::{Schema, Setting, checks, setting_struct};

/// The maximum number of declared indexes.
pub const INDEXES_MAX: usize = 16;
/// The maximum length of an indexed path.
const PATH_BYTES_MAX: usize = 256;
/// The DER encoding of a P-256 public key, up to its 64 bytes of coordinates.
const P256_PREFIX: &[u8] =
    b"\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00\x04";

/// The options of fleet management.
pub const FLEET: Setting<FleetSettings> = Setting::new(
    "fleet",
    "twin indexes, hosts for import and export jobs, and keys that sign firmware updates",
    FleetSettings::SCHEMA,
)
.with_remarks("Tags are always indexed. The command fleetline index changes the list of indexes.")
.with_example(
    r#"{
  "indexes": ["properties.reported.firmware.version"],
  "containerHosts": ["backups.blob.core.windows.net"]
}"#,
)
.on_write(store_any_signer);

setting_struct! {
    /// The value of [`FLEET`].
    #[non_exhaustive]
    pub struct FleetSettings {
        /// The desired and reported properties that are indexed for equality tests.
        pub indexes: Vec<String> => Schema::list(&Schema::text(check_index_path), INDEXES_MAX).keyed(""),
        /// The hosts whose blob containers import and export jobs may use.
        pub container_hosts: Vec<String> => Schema::list(&Schema::text(checks::host), 100),
        /// P-256 public keys in PEM format. If there is a key, each firmware update must be signed with a listed key. `*` removes
        /// the keys.
        pub update_keys: Vec<String> => Schema::list(&Schema::text(check_signer).pem(), 2).never_emptied("write *"),
    }
}

fn check_signer(text: &str) -> Result<(), String> {
    if text == "*" { Ok(()) } else { update_key(text).map(drop) }
}

/// A hub without keys accepts every update, so `*` is stored as the empty list.
fn store_any_signer(fleet: &mut Value, _: &Value) {
    if let Some(keys) = fleet.get_mut("updateKeys").and_then(Value::as_array_mut)
        && keys.iter().any(|key| key == "*")
    {
        keys.clear();
    }
}

/// Checks the path of a declared index.
///
/// # Errors
/// An explanation for the user.
pub fn check_index_path(path: &str) -> Result<(), String> {
    if path.starts_with("tags.") {
        return Err(format!("{path:?} needs no declaration: all tags are indexed"));
    }
    let sections = ["properties.desired.", "properties.reported."];
    let Some(rest) = sections.iter().find_map(|section| path.strip_prefix(section)) else {
        return Err(format!(
            "{path:?} can't be indexed: use a path that starts with properties.desired. or properties.reported."
        ));
    };
    let is_name = |name: &str| {
        !name.is_empty()
            && !name.contains(|c: char| c.is_control() || matches!(c, '$' | ' ' | '[' | ']' | '*'))
    };
    if path.len() > PATH_BYTES_MAX || !rest.split('.').all(is_name) {
        return Err(format!(
            "{path:?} can't be indexed: use at most {PATH_BYTES_MAX} bytes of property names, separated by dots and without \
             spaces, brackets, * or $"
        ));
    }
    Ok(())
}

/// The uncompressed point of an entry of `updateKeys`: the byte 4, followed by both coordinates.
///
/// # Errors
/// An explanation for the user.
pub fn update_key(pem: &str) -> Result<Vec<u8>, String> {
    if pem.contains("PRIVATE KEY") {
        return Err("this is a private key: use only its public key, from `openssl pkey -pubout`".to_owned());
    }
    let parsed = parse_x509_pem(pem.trim_start_matches('\u{feff}').as_bytes()).ok();
    let der = parsed.map(|(_, pem)| pem.contents).unwrap_or_default();
    match der.strip_prefix(P256_PREFIX) {
        Some(coordinates) if coordinates.len() == 64 => Ok([&[4], coordinates].concat()),
        _ => Err("this is not a P-256 public key in PEM format (BEGIN PUBLIC KEY)".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "-----BEGIN PUBLIC KEY-----
MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEbQlRcYyobWDCD1qLj2UalUokkCVj
LxatxyVuCnbmkBvoI4+JlQzUtyGo2sXYc7wdwYmzVohe8VWNEa8nhlq/YA==
-----END PUBLIC KEY-----
";

    #[test]
    fn only_properties_can_be_indexed() {
        for path in ["properties.reported.firmware.version", "properties.desired.max-speed"] {
            assert_eq!(check_index_path(path), Ok(()));
        }
        for path in
            ["", "status", "properties.desired", "properties.desired.a..b", "properties.desired.$version"]
        {
            assert!(check_index_path(path).unwrap_err().contains("can't be indexed"), "{path}");
        }
        assert!(check_index_path("tags.site").unwrap_err().contains("all tags are indexed"));
    }

    #[test]
    fn update_keys_are_public_p256_keys() {
        let point = update_key(KEY).unwrap();
        assert_eq!((point.len(), point[0]), (65, 4));
        assert_eq!(update_key(&format!("\u{feff}{}", KEY.replace('\n', "\r\n"))), Ok(point));
        assert!(update_key(&KEY.replace("PUBLIC", "PRIVATE")).unwrap_err().contains("private key"));
        assert!(update_key(&KEY.replace("MFkw", "MFow")).is_err());
        assert!(update_key("").is_err());
    }
}

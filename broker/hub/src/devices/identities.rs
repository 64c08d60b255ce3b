//! Converts between the registry's JSON models and its stored forms.
//!
//! The registry's routes and the importer of `devices.txt` both use this module, so they accept the same input.
//!
//! Not here: the limits of twins and identities, which `apply` checks.

use bytes::Bytes;
use fleetline_devices::{
    AuthKind, AuthRow, Condition, DeleteDevice, DeviceKey, DeviceSpec, Op, PartialUpdate, PatchTwin,
    PutDevice, normalize_scopes,
};
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::{
    Authentication, AuthenticationType, DeviceStatus, ExportImportDevice, ImportMode, parse_etag,
    parse_twin_etag,
};
use fleetline_iothub::names::{check_device_id, check_module_id};
use fleetline_iothub::sas::SasKey;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

pub use fleetline_devices::json::authentication;

use super::hub::DeviceHub;

/// A field of an identity's JSON has a value that the registry can't accept.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct InvalidField {
    /// The top-level field, as `devices.txt` spells it.
    pub field: &'static str,
    /// The error code for the caller.
    pub code: ErrorCode,
    /// The explanation.
    pub text: String,
}

impl InvalidField {
    /// An error with the code `ArgumentInvalid`.
    pub fn new(field: &'static str, text: impl ToString) -> InvalidField {
        InvalidField { field, code: ErrorCode::ArgumentInvalid, text: text.to_string() }
    }
}

/// A new symmetric key: 32 random bytes in Base64.
pub fn new_key(hub: &dyn DeviceHub) -> String {
    let mut bytes = [0; 32];
    hub.random(&mut bytes);
    data_encoding::BASE64.encode(&bytes)
}

/// Checks the device ID, and the module ID if there is one.
///
/// # Errors
/// An ID is empty, too long, or has a character that isn't allowed.
pub fn check_ids(key: &DeviceKey) -> Result<(), InvalidField> {
    check_device_id(&key.device).map_err(|error| InvalidField::new("id", error))?;
    if key.is_module() {
        check_module_id(&key.module).map_err(|error| InvalidField::new("moduleId", error))?;
    }
    Ok(())
}

/// Credentials in their stored form. An empty key requests a new key, and an absent key stays unchanged.
///
/// # Errors
/// A key or thumbprint is malformed, or a required thumbprint is missing.
pub fn auth_row(given: &Authentication, new_key: impl Fn() -> String) -> Result<AuthRow, InvalidField> {
    let invalid = |text: &str| InvalidField::new("authentication", text);
    let key = |key: &Option<String>| match key.as_deref().map(str::trim) {
        Some("") => Ok(new_key()),
        Some(key) if SasKey::from_base64(key).is_err() => Err(invalid("a key is not Base64")),
        Some(key) => Ok(key.to_owned()),
        None => Ok(String::new()),
    };
    let kind = match given.resolved_type() {
        AuthenticationType::Sas => AuthKind::Sas,
        AuthenticationType::SelfSigned => AuthKind::SelfSigned,
        AuthenticationType::CertificateAuthority => AuthKind::CertificateAuthority,
        AuthenticationType::None => AuthKind::None,
    };
    let keys = &given.symmetric_key;
    let thumbprints = &given.x509_thumbprint;
    let mut row = AuthRow { kind: kind as i32, ..AuthRow::default() };
    match kind {
        AuthKind::Sas => {
            row.primary_key = key(&keys.primary_key)?;
            row.secondary_key = key(&keys.secondary_key)?;
        }
        AuthKind::SelfSigned => {
            row.primary_thumbprint = thumbprint(thumbprints.primary_thumbprint.as_deref())?;
            row.secondary_thumbprint = thumbprint(thumbprints.secondary_thumbprint.as_deref())?;
            if row.primary_thumbprint.is_empty() && row.secondary_thumbprint.is_empty() {
                return Err(invalid("an identity with a self-signed certificate needs a thumbprint"));
            }
        }
        AuthKind::CertificateAuthority | AuthKind::None => {}
    }
    Ok(row)
}

/// Whether a request says nothing about credentials, so that an existing identity keeps its own.
pub fn is_omitted(authentication: &Authentication) -> bool {
    *authentication == Authentication::default()
}

/// SHA-1 (40 hex digits) or SHA-256 (64), compared in any case and without `:` and spaces.
fn thumbprint(text: Option<&str>) -> Result<String, InvalidField> {
    let digits = text.unwrap_or_default().chars().filter(|c| *c != ':' && !c.is_whitespace());
    let digits: String = digits.map(|c| c.to_ascii_uppercase()).collect();
    let is_hex = digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_hex && matches!(digits.len(), 0 | 40 | 64) {
        Ok(digits)
    } else {
        Err(InvalidField::new("authentication", "a thumbprint is neither SHA-1 nor SHA-256 in hex"))
    }
}

/// The identity that an item of a bulk request names.
pub fn key_of(item: &ExportImportDevice) -> DeviceKey {
    DeviceKey { device: item.id.clone(), module: item.module_id.clone().unwrap_or_default() }
}

/// The operation for an item of a bulk request. For `createOrUpdateIfMatchETag` this is the update, and the caller
/// must create the identity if it is missing.
///
/// # Errors
/// The first invalid field.
pub fn operation(item: ExportImportDevice, new_key: impl Fn() -> String) -> Result<Op, InvalidField> {
    let key = key_of(&item);
    check_ids(&key)?;
    let mode = item.import_mode.unwrap_or(ImportMode::CreateOrUpdate);
    let condition = match mode {
        ImportMode::Create => Condition::absent(),
        ImportMode::CreateOrUpdate | ImportMode::CreateOrMerge => Condition::upsert(),
        ImportMode::Update | ImportMode::Merge | ImportMode::Delete | ImportMode::UpdateTwin => {
            Condition::any()
        }
        ImportMode::UpdateIfMatchETag
        | ImportMode::CreateOrUpdateIfMatchETag
        | ImportMode::DeleteIfMatchETag => if_match("eTag", item.etag.as_deref(), parse_etag)?,
        ImportMode::UpdateTwinIfMatchETag => {
            if_match("twinETag", item.twin_etag.as_deref(), parse_twin_etag)?
        }
    };
    let tags = json_text(item.tags.as_deref());
    let desired = json_text(item.properties.as_ref().and_then(|properties| properties.desired.as_deref()));
    Ok(match mode {
        ImportMode::Delete | ImportMode::DeleteIfMatchETag => {
            Op::DeleteDevice(DeleteDevice { key, condition })
        }
        ImportMode::UpdateTwin | ImportMode::UpdateTwinIfMatchETag => {
            Op::PatchTwin(PatchTwin { key, tags, desired, replace: false, condition })
        }
        _ => {
            let spec = spec(item, &new_key)?;
            let spare = |given: &str| if given.is_empty() { new_key() } else { String::new() };
            let (new_primary_key, new_secondary_key) =
                (spare(&spec.auth.primary_key), spare(&spec.auth.secondary_key));
            Op::PutDevice(PutDevice {
                key,
                spec,
                condition,
                new_primary_key,
                new_secondary_key,
                tags,
                desired,
                ..PutDevice::default()
            })
        }
    })
}

/// The fields of an item whose absence [`ExportImportDevice`] doesn't show.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Mentions {
    capabilities: Option<MentionedCapabilities>,
    parent_scopes: Option<IgnoredAny>,
    #[serde(rename = "deviceScope", deserialize_with = "is_null")]
    has_null_scope: bool,
}

fn is_null<'de, D: Deserializer<'de>>(value: D) -> Result<bool, D::Error> {
    Ok(Option::<IgnoredAny>::deserialize(value)?.is_none())
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct MentionedCapabilities {
    iot_edge: Option<bool>,
}

/// Like [`operation`], but an existing identity keeps each field that the item doesn't mention. `mentions` is parsed from the
/// same JSON as `item`.
///
/// # Errors
/// The first invalid field.
pub fn partial_operation(
    item: ExportImportDevice,
    mentions: &Mentions,
    new_key: impl Fn() -> String,
) -> Result<Op, InvalidField> {
    let keeps = (item.status.is_none(), item.authentication.as_ref().is_none_or(is_omitted));
    let edge = mentions.capabilities.as_ref().and_then(|capabilities| capabilities.iot_edge);
    // Null otherwise counts as absent. The .NET SDK writes every unset scope as null, and has no parent scopes in bulk
    // requests. With the capabilities it sends back a whole device, so there the null removes the parent.
    let leaves_gateway = mentions.has_null_scope && edge == Some(false);
    let partial = PartialUpdate {
        edge,
        device_scope: item.device_scope.clone(),
        parent_scopes: item.parent_scopes.clone(),
        keeps_parent_scopes: mentions.parent_scopes.is_none() && !leaves_gateway,
        keeps_status_reason: item.status_reason.is_none(),
        keeps_managed_by: true,
    };
    let mut op = operation(item, new_key)?;
    if let Op::PutDevice(put) = &mut op {
        (put.keeps_status, put.keeps_auth) = keeps;
        put.partial = Some(Box::new(partial));
    }
    Ok(op)
}

fn if_match(
    field: &'static str,
    etag: Option<&str>,
    parse: fn(&str) -> Option<u64>,
) -> Result<Condition, InvalidField> {
    match etag.map(|etag| etag.trim_matches('"')) {
        None | Some("") => Err(InvalidField::new(field, "the mode needs an etag")),
        Some("*") => Ok(Condition::any()),
        Some(etag) => parse(etag).map(Condition::tag).ok_or_else(|| InvalidField {
            code: ErrorCode::PreconditionFailed,
            ..InvalidField::new(field, "the etag is not the current one")
        }),
    }
}

fn spec(item: ExportImportDevice, new_key: impl Fn() -> String) -> Result<DeviceSpec, InvalidField> {
    let edge = item.capabilities.unwrap_or_default().iot_edge;
    let (device_scope, parent_scopes) =
        normalize_scopes(&item.id, edge, item.device_scope, item.parent_scopes);
    Ok(DeviceSpec {
        disabled: item.status == Some(DeviceStatus::Disabled),
        status_reason: item.status_reason.unwrap_or_default(),
        auth: auth_row(&item.authentication.unwrap_or_default(), new_key)?,
        edge,
        device_scope,
        parent_scopes,
        ..DeviceSpec::default()
    })
}

/// A part of a twin as it was sent. Null counts as absent.
fn json_text(part: Option<&RawValue>) -> Bytes {
    let text = part.map(RawValue::get).filter(|text| *text != "null");
    text.map(|text| Bytes::copy_from_slice(text.as_bytes())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use fleetline_iothub::model::SymmetricKey;

    use super::*;

    /// Thumbprints come with colons, spaces and in any case; keys must be usable.
    #[test]
    fn proofs_are_checked_before_they_are_stored() {
        let sha1 = "ab:CD ".to_owned() + &"0".repeat(36);
        assert_eq!(thumbprint(Some(&sha1)), Ok("ABCD".to_owned() + &"0".repeat(36)));
        for bad in ["ab", &"g".repeat(40), &"0".repeat(41)] {
            assert!(thumbprint(Some(bad)).is_err(), "{bad}");
        }
        let stored = |primary: Option<&str>| {
            let symmetric_key = SymmetricKey { primary_key: primary.map(str::to_owned), secondary_key: None };
            let given = Authentication { symmetric_key, ..Authentication::default() };
            auth_row(&given, || "new".into()).map(|row| (row.primary_key, row.secondary_key))
        };
        assert_eq!(stored(Some(" a2V5")), Ok(("a2V5".into(), String::new())));
        assert_eq!(stored(Some("")), Ok(("new".into(), String::new())));
        assert_eq!(stored(None), Ok((String::new(), String::new())));
        assert!(stored(Some("no base64")).is_err());
        let bare = Authentication { kind: Some(AuthenticationType::SelfSigned), ..Authentication::default() };
        assert!(auth_row(&bare, String::new).is_err());
    }
}

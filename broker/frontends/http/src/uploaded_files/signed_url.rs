//! Signed URLs of uploads. The holder of a URL may write and read that file until the URL expires.
//!
//! The signature covers the file's name, the expiry time, the version of the device's credentials and the upload's ID. Its keys
//! are derived from the keys of the unrestricted policies: every node has them, and a key rotation in two steps invalidates no
//! URL.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fleetline_access::policy::Right;
use fleetline_access::route::Query;
use fleetline_hub::http::rest::RestError;
use fleetline_hub::settings::HubSettings;
use fleetline_iothub::bag::format_time;
use fleetline_iothub::errors::ErrorCode;
use fleetline_types::percent;
use fleetline_values::parse_time;
use ring::hmac;

/// Sets these keys apart from the ones that sign tokens.
const LABEL: &[u8] = b"fleetline address of an uploaded file";

/// The query of a file's URL, with its question mark.
pub(crate) fn token(
    settings: &HubSettings,
    blob: &str,
    expiry_secs: u64,
    auth_version: u64,
    upload: &str,
) -> Result<String, RestError> {
    let missing = || {
        let text = "upload URLs can't be signed, because no policy has registryWrite and serviceConnect without restrictions";
        RestError::coded(ErrorCode::DefaultStorageEndpointNotConfigured, text)
    };
    let key = keys(settings).next().ok_or_else(missing)?;
    let expiry = expiry_text(expiry_secs);
    // The storage SDKs pass on only the parameters that they know, so the version and the ID are stored in `si`.
    let scope = format!("{auth_version}.{upload}");
    let signature = STANDARD.encode(hmac::sign(&key, signed(blob, &expiry, &scope).as_bytes()));
    let mut query = format!("?sv=2021-12-02&sr=b&sp=rcw&si={scope}&se=");
    percent::encode_into(&mut query, &expiry);
    query.push_str("&sig=");
    percent::encode_into(&mut query, &signature);
    Ok(query)
}

/// Whether a request's parameters are such a token for this file, and not expired.
pub(super) fn check(settings: &HubSettings, blob: &str, query: &Query, now_ms: u64) -> bool {
    let (Some(expiry), Some(signature)) = (query.get("se"), query.get("sig")) else {
        return false;
    };
    let Ok(signature) = STANDARD.decode(signature) else {
        return false;
    };
    let text = signed(blob, expiry, query.get("si").unwrap_or_default());
    let is_signed = keys(settings).any(|key| hmac::verify(&key, text.as_bytes(), &signature).is_ok());
    is_signed && parse_time(expiry).is_ok_and(|expires_ms| expires_ms > now_ms)
}

fn keys(settings: &HubSettings) -> impl Iterator<Item = hmac::Key> + '_ {
    let may_all = |policy: &&fleetline_access::policy::Policy| {
        policy.rights.contains(&Right::RegistryWrite)
            && policy.rights.contains(&Right::ServiceConnect)
            && policy.devices.is_empty()
            && policy.actions.is_empty()
    };
    let secrets = settings
        .policies
        .values()
        .filter(may_all)
        .flat_map(|policy| [&policy.primary_key, &policy.secondary_key]);
    secrets.filter_map(|secret| {
        let secret = STANDARD.decode(secret.trim()).ok().filter(|secret| !secret.is_empty())?;
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret), LABEL);
        Some(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()))
    })
}

/// The version of the device's credentials for which a URL was signed.
pub(super) fn auth_version(query: &Query) -> Option<u64> {
    query.get("si")?.split('.').next()?.parse().ok()
}

/// The ID of the upload for which a URL was signed.
pub(super) fn upload_id(query: &Query) -> Option<&str> {
    Some(query.get("si")?.split_once('.')?.1)
}

fn signed(blob: &str, expiry: &str, scope: &str) -> String {
    format!("/{scope}\n{blob}\n{expiry}")
}

/// To the second, as storage SDKs parse it.
fn expiry_text(secs: u64) -> String {
    let text = format_time(secs.saturating_mul(1000));
    format!("{}Z", text.get(..19).unwrap_or(&text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fleetline_access::policy::default_policies;

    fn settings(key: &str) -> HubSettings {
        HubSettings { policies: default_policies(|| key.to_owned()), ..HubSettings::default() }
    }

    /// A URL is valid for one file, until it expires or the keys are replaced.
    #[test]
    fn addresses() {
        let hub = settings("AAECAwQFBgcICQoLDA0ODw==");
        let token = token(&hub, "d/a b", 1_795_500_938, 7, "u1").unwrap();
        assert!(token.starts_with("?sv=") && token.contains("se=2026-11-24T06%3A15%3A38Z"), "{token}");
        let query = Query::parse(&token[1..]);
        let before = 1_795_500_937_999;
        assert!(check(&hub, "d/a b", &query, before));
        assert!(!check(&hub, "d/a b", &query, before + 1));
        assert!(!check(&hub, "d/a", &query, before));
        assert!(!check(&settings("BBECAwQFBgcICQoLDA0ODw=="), "d/a b", &query, before));
        let later = Query::parse(&token[1..].replace("2026", "2036"));
        assert!(!check(&hub, "d/a b", &later, before));
        assert!(!check(&hub, "d/a b", &Query::parse("se=x"), before));
        assert!(super::token(&HubSettings::default(), "d/a", 1, 7, "u1").is_err());
    }

    #[test]
    fn the_credential_version_cannot_be_changed_or_removed() {
        let hub = settings("AAECAwQFBgcICQoLDA0ODw==");
        let token = token(&hub, "d/f", 1_795_500_938, 7, "u1").unwrap();
        let is_valid =
            |version| check(&hub, "d/f", &Query::parse(&token[1..].replace("&si=7.u1", version)), 0);
        assert_eq!(["&si=7.u1", "&si=8.u1", "&si=x.u1", ""].map(is_valid), [true, false, false, false]);
    }

    #[test]
    fn the_upload_id_cannot_be_changed_or_removed() {
        let hub = settings("AAECAwQFBgcICQoLDA0ODw==");
        let token = token(&hub, "d/f", 1_795_500_938, 7, "u1").unwrap();
        let query = Query::parse(&token[1..]);
        assert_eq!((auth_version(&query), upload_id(&query)), (Some(7), Some("u1")));
        let is_valid = |scope| check(&hub, "d/f", &Query::parse(&token[1..].replace("&si=7.u1", scope)), 0);
        assert_eq!(["&si=7.u1", "&si=7.u2", "&si=7"].map(is_valid), [true, false, false]);
    }
}

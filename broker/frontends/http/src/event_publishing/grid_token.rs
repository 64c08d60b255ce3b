//! The shared access signatures of Azure Event Grid: `r={resource}&e={expiry}&s={signature}`.
//!
//! The signature is the HMAC-SHA256 of the text before `&s=`. The token names no policy, so the keys of all policies
//! are tried.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fleetline_access::{LoginError, Principal};
use fleetline_hub::confirmed::Confirmed;
use fleetline_hub::settings::HubSettings;
use fleetline_iothub::limits::SAS_CLOCK_SKEW_SECS;
use fleetline_types::percent;
use fleetline_values::parse_dotnet_time;
use ring::hmac;

/// Authenticates a token for the stream with this name.
pub(super) fn verify(
    settings: &Confirmed,
    now_secs: u64,
    token: &str,
    stream: &str,
) -> Result<Principal, LoginError> {
    let malformed = |reason: &str| LoginError::Malformed(format!("the Event Grid token {reason}"));
    let parts = token.trim().rsplit_once("&s=").and_then(|(signed, signature)| {
        let (resource, expiry) = signed.strip_prefix("r=")?.split_once("&e=")?;
        let signature = STANDARD.decode(percent::decode(signature).ok()?.as_bytes()).ok()?;
        Some((signed, form_decoded(resource)?, form_decoded(expiry)?, signature))
    });
    let (signed, resource, expiry, signature) = parts.ok_or_else(|| malformed("is not r=…&e=…&s=…"))?;
    let expiry = expiry_secs(&expiry).ok_or_else(|| malformed("has an expiry that is not a time"))?;
    if now_secs > expiry.saturating_add(SAS_CLOCK_SKEW_SECS) {
        return Err(LoginError::Expired);
    }
    if !covers(settings, &resource, stream) {
        return Err(LoginError::OtherResource);
    }
    settings.policy_with_key(|_, key| {
        STANDARD.decode(key.trim()).is_ok_and(|key| {
            let is_signed =
                hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, &key), signed.as_bytes(), &signature).is_ok();
            is_signed && !key.is_empty()
        })
    })
}

fn form_decoded(text: &str) -> Option<String> {
    percent::decode(&text.replace('+', " ")).ok().map(String::from)
}

/// Whether a URL is that of the stream's topic, or of a path above it.
fn covers(settings: &HubSettings, resource: &str, stream: &str) -> bool {
    let url = resource.split('?').next().unwrap_or_default();
    let mut segments = url.split_once("://").map_or(url, |(_, rest)| rest).trim_end_matches('/').split('/');
    let authority = segments.next().unwrap_or_default();
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    };
    let mut path = ["streams", stream, "api", "events"].into_iter();
    settings.is_host(host)
        && segments.all(|segment| path.next().is_some_and(|own| own.eq_ignore_ascii_case(segment)))
}

/// Reads an expiry as seconds since 1970. Python writes ISO 8601, and the other SDKs write `6/15/2027 6:20:15 PM`.
/// Both forms may end with an offset from UTC.
fn expiry_secs(text: &str) -> Option<u64> {
    Some(parse_dotnet_time(text).ok()? / 1000)
}

#[cfg(test)]
mod tests {
    use fleetline_access::policy::default_policies;

    use super::*;

    #[test]
    fn expiries_of_all_sdks() {
        let expected = parse_dotnet_time("2027-06-05T18:20:05Z").ok().map(|ms| ms / 1000);
        for text in [
            "6/5/2027 6:20:05 PM",
            "6/5/2027 6:20:5 PM",
            "6/5/2027 6:20:05\u{202f}PM +00:00",
            "6/5/2027 12:20:05 PM -06:00",
            "2027-06-05 18:20:05.123456",
            "2027-06-05 20:20:05+02:00",
            "2027-06-05T18:20:05Z",
        ] {
            assert_eq!(expiry_secs(text), expected, "{text}");
        }
        for text in ["", "soon", "13/5/2027 6:20:05 PM", "1812219605", "üüüü0"] {
            assert_eq!(expiry_secs(text), None, "{text}");
        }
    }

    #[test]
    fn a_token_needs_its_key_its_stream_and_its_time() {
        let mut policies = default_policies(|| STANDARD.encode("other"));
        policies.get_mut("service").unwrap().secondary_key = STANDARD.encode("key");
        let settings = Confirmed::assume(HubSettings {
            policies,
            host_names: vec!["hub".into()],
            ..HubSettings::default()
        });
        let check = |resource: &str, key: &str, now_secs: u64| {
            let signed = format!("r={resource}&e=1%2f1%2f1970+1%3a00%3a00+AM");
            let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), signed.as_bytes());
            verify(&settings, now_secs, &format!("{signed}&s={}", STANDARD.encode(signature)), "alarms")
        };
        let own = "https%3a%2f%2fhub%3a8443%2fstreams%2fAlarms%2fapi%2fevents%3fapiVersion%3d2018-01-01";
        let service = Principal::of_policy("service", &settings.policies["service"]);
        assert_eq!(check(own, "key", 3600), Ok(service));
        assert_eq!(check(own, "key", 3601 + SAS_CLOCK_SKEW_SECS), Err(LoginError::Expired));
        assert_eq!(check(own, "wrong", 0), Err(LoginError::Policy));
        for other in ["https://hub/streams/alarms2/api/events", "https://other/streams/alarms", "hub/devices"]
        {
            assert_eq!(check(other, "key", 0), Err(LoginError::OtherResource), "{other}");
        }
    }
}

//! The tokens with which a browser signs in to the console.
//!
//! A policy's console token is a JWT (RFC 7519) that is signed with HMAC-SHA-256 and a key of the policy. Its `aud` is
//! [`AUDIENCE`], its `sub` is the policy's name, and its `exp` is at most [`TOKEN_TTL_MAX`] ahead. The page signs the token
//! itself from a connection string, or the CLI does. A user who has signed in with OIDC presents a session token instead
//! ([`crate::oidc::session`]).
//!
//! The token in a link also has the claim `setting`, the version of the setting `oidc`. So the link ends with the users' sessions.
//!
//! The same keys sign SAS tokens. Neither token can pass as the other, because only the signed text of a SAS token contains a
//! line break.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fleetline_iothub::jwt::{self, Jwt};
use ring::hmac;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::oidc::{self, session};
use crate::policy::Policy;
use crate::principal::{NamedPolicy, Principal};
use crate::settings::AccessSettings;

/// The audience of a console token.
pub const AUDIENCE: &str = "console";
/// Bytes of a token.
pub const TOKEN_BYTES_MAX: usize = 4 << 10;
/// The longest lifetime of a policy's token.
pub const TOKEN_TTL_MAX: Duration = Duration::from_secs(24 * 3600);
/// How far the signer's clock may be ahead.
pub const CLOCK_SKEW: Duration = Duration::from_secs(300);
/// Bytes of a policy's name in a token.
const NAME_BYTES_MAX: usize = 128;

/// The path, without its first slash, that opens the console and signs the user in. The token is in the fragment, which browsers
/// don't send and servers don't log.
pub fn sign_in_path(token: &str) -> String {
    format!("console/#token={token}")
}

/// A signed-in user of the console.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsoleSession {
    /// A policy, or an OIDC user with one role.
    pub principal: Principal,
    /// When the token expires, in seconds since 1970.
    pub expires: u64,
}

impl ConsoleSession {
    /// The name of the policy or the user.
    pub fn name(&self) -> &str {
        match &self.principal {
            Principal::Policy { name, .. } | Principal::Oidc { name, .. } => name,
            _ => "",
        }
    }

    /// The caller's name in the audit log. A policy's holder writes the other claims of its token, so they don't count.
    pub fn audit_name(&self) -> String {
        let kind = if matches!(self.principal, Principal::Policy { .. }) { "policy" } else { "person" };
        format!("{kind} {}, by the console", self.name())
    }
}

#[derive(Deserialize)]
struct Claims {
    aud: String,
    sub: String,
    exp: u64,
    nbf: Option<u64>,
    setting: Option<u64>,
}

/// Verifies a console token. The caller is never told why a token is invalid.
pub fn verify(token: &str, settings: &dyn AccessSettings, now_secs: u64) -> Option<ConsoleSession> {
    if token.len() > TOKEN_BYTES_MAX {
        return None;
    }
    if let Some(person) = session::verify(settings, token, now_secs) {
        let policies = NamedPolicy::all(settings, person.policies.iter().map(String::as_str));
        let principal = Principal::Oidc { name: person.name, roles: vec![person.role], policies };
        return Some(ConsoleSession { principal, expires: person.expires });
    }
    let token = Jwt::parse(token).ok()?;
    let claims: Claims = token.claims().ok()?;
    if claims.sub.len() > NAME_BYTES_MAX {
        return None;
    }
    let policy = settings.policies().get(&claims.sub)?;
    signing_key(&token, policy)?;
    let skew = CLOCK_SKEW.as_secs();
    let is_current = now_secs < claims.exp
        && claims.exp <= now_secs.saturating_add(TOKEN_TTL_MAX.as_secs() + skew)
        && claims.nbf.is_none_or(|from| from <= now_secs.saturating_add(skew))
        && claims.setting.is_none_or(|version| version == settings.versions().sign_in);
    (is_current && claims.aud == AUDIENCE)
        .then(|| ConsoleSession { principal: Principal::of_policy(&claims.sub, policy), expires: claims.exp })
}

/// The policy's key that has signed a console token.
pub fn signing_key<'a>(token: &Jwt<'_>, policy: &'a Policy) -> Option<&'a str> {
    let keys = [policy.primary_key.as_str(), policy.secondary_key.as_str()];
    keys.into_iter().find(|key| key_of(key).is_some_and(|key| token.is_signed_by(&key)))
}

/// The policy that a token names, with or without `Bearer` before it. Nothing is verified.
pub(crate) fn claimed_policy(token: &str) -> Option<String> {
    Jwt::parse(oidc::jwt(token)?).ok()?.claims::<Value>().ok()?["sub"].as_str().map(str::to_owned)
}

fn key_of(base64: &str) -> Option<hmac::Key> {
    let bytes = STANDARD.decode(base64.trim()).ok().filter(|bytes| !bytes.is_empty())?;
    Some(hmac::Key::new(hmac::HMAC_SHA256, &bytes))
}

/// Signs a token for a policy. A `ttl` above [`TOKEN_TTL_MAX`] is reduced to that limit. Returns `None` if `key` is empty or
/// not Base64.
pub fn sign(policy: &str, key: &str, ttl: Duration, now_secs: u64) -> Option<String> {
    let expires = now_secs.saturating_add(ttl.min(TOKEN_TTL_MAX).as_secs());
    Some(jwt::sign(&key_of(key)?, &json!({ "aud": AUDIENCE, "exp": expires, "sub": policy })))
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    use super::*;
    use crate::policy::default_policies;
    use crate::settings::TestSettings;

    const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
    const NOW: u64 = 1_795_500_938;
    const HOUR: Duration = Duration::from_secs(3600);

    fn settings() -> TestSettings {
        TestSettings { policies: default_policies(|| KEY.to_owned()), ..TestSettings::default() }
    }

    fn forge(head: Value, claims: Value) -> String {
        let part = |value: Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let signed = format!("{}.{}", part(head), part(claims));
        let signature = hmac::sign(&key_of(KEY).unwrap(), signed.as_bytes());
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
    }

    #[test]
    fn a_token_cannot_choose_its_name_in_the_audit_log() {
        let claims =
            json!({ "aud": AUDIENCE, "sub": "service", "exp": NOW + 60, "iss": "fleetline", "name": "anna" });
        let token = forge(json!({ "alg": "HS256" }), claims);
        assert_eq!(verify(&token, &settings(), NOW).unwrap().audit_name(), "policy service, by the console");
        assert_eq!(claimed_policy(&format!("Bearer {token}")).as_deref(), Some("service"));
    }

    fn who(token: &str) -> Option<String> {
        verify(token, &settings(), NOW).map(|session| session.name().to_owned())
    }

    /// Either key of a policy signs; another key, another name, changed claims don't.
    #[test]
    fn signatures() {
        let token = sign("service", KEY, HOUR, NOW).unwrap();
        assert_eq!(who(&token).as_deref(), Some("service"));
        let other = "BBECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
        assert_eq!(who(&sign("service", other, HOUR, NOW).unwrap()), None);
        assert_eq!(who(&sign("nobody", KEY, HOUR, NOW).unwrap()), None);
        let mut rotated = settings();
        rotated.policies.get_mut("service").unwrap().primary_key = other.to_owned();
        assert!(verify(&token, &rotated, NOW).is_some(), "the secondary key still signs");
        rotated.policies.get_mut("service").unwrap().secondary_key = other.to_owned();
        assert!(verify(&token, &rotated, NOW).is_none());
        let (signed, signature) = token.rsplit_once('.').unwrap();
        let (head, _) = signed.split_once('.').unwrap();
        let claims = json!({ "aud": AUDIENCE, "sub": "iothubowner", "exp": NOW + 60 }).to_string();
        let swapped = format!("{head}.{}.{signature}", URL_SAFE_NO_PAD.encode(claims));
        assert_eq!(who(&swapped), None);
        let mut emptied = settings();
        let policy = emptied.policies.get_mut("service").unwrap();
        (policy.primary_key, policy.secondary_key) = (String::new(), String::new());
        let empty = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b""), signed.as_bytes());
        let with_empty_key = format!("{signed}.{}", URL_SAFE_NO_PAD.encode(empty));
        assert!(verify(&with_empty_key, &emptied, NOW).is_none(), "an empty key signs nothing");
    }

    #[test]
    fn a_link_ends_with_the_sessions_of_users() {
        let claims = json!({ "aud": AUDIENCE, "sub": "service", "exp": NOW + 60, "setting": 3 });
        let token = forge(json!({ "alg": "HS256" }), claims);
        let is_valid =
            |sign_in_version| verify(&token, &TestSettings { sign_in_version, ..settings() }, NOW).is_some();
        assert_eq!([3, 4].map(is_valid), [true, false]);
    }

    /// The requirements on a token's claims and header.
    #[test]
    fn claims() {
        let head = || json!({ "alg": "HS256" });
        let good = json!({ "aud": AUDIENCE, "sub": "service", "exp": NOW + 60 });
        let with = |name: &str, value: Value| {
            let mut claims = good.clone();
            claims[name] = value;
            forge(head(), claims)
        };
        assert!(who(&forge(head(), good.clone())).is_some());
        assert!(who(&with("nbf", json!(NOW + 60))).is_some(), "within the skew");
        assert!(who(&with("exp", json!(NOW + TOKEN_TTL_MAX.as_secs()))).is_some());
        let bad = [
            with("exp", json!(NOW)),
            with("exp", json!(NOW + 2 * TOKEN_TTL_MAX.as_secs())),
            with("exp", json!("soon")),
            with("exp", Value::Null),
            with("nbf", json!(NOW + 3600)),
            with("aud", json!("https://hub/client")),
            with("aud", json!(["console"])),
            with("sub", json!(7)),
            forge(json!({ "alg": "none" }), good.clone()),
            forge(json!({ "alg": "HS512" }), good.clone()),
            forge(json!({ "alg": "HS256", "crit": ["b64"] }), good.clone()),
            forge(head(), json!([])),
            String::new(),
            ".".into(),
            "..".into(),
            "a.b.c".into(),
            format!("{}.{}.", URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#), URL_SAFE_NO_PAD.encode("{}")),
            "é".repeat(10),
            "x".repeat(TOKEN_BYTES_MAX + 1),
        ];
        for token in bad {
            assert_eq!(who(&token), None, "{token}");
        }
    }
}

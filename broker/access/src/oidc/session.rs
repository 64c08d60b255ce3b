//! Console sessions of users: a short-lived session token, and an encrypted renewal token that gets the next one.
//!
//! Any node can create and verify both, and no node stores them. Their keys are derived from the keys of the policy
//! `iothubowner`. Rotating that policy's key twice ends all sessions, and so does any change of the setting `oidc`. If
//! `iothubowner` is missing or restricted, the first policy with all permissions takes its place.
//!
//! The sessions of function apps are encrypted with the same keys, for other purposes.
//!
//! Not here: console tokens that a policy's key signs directly.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use fleetline_iothub::jwt::{self, Jwt};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

pub use super::claims::SESSION_ISSUER as ISSUER;
use super::claims::{self, SESSION_AUDIENCE};
use super::roles::Role;
use crate::settings::AccessSettings;

/// How long after the sign-in a session ends, including all renewals.
pub(super) const LIFETIME_MAX_SECS: u64 = 12 * 3600;
/// The purpose for which the console's renewal tokens are encrypted.
pub(super) const CONSOLE_RENEWAL: &str = "";
const OWNER_POLICY: &str = "iothubowner";
/// The labels from which the two keys are derived.
const SIGNING_LABEL: &[u8] = b"fleetline: sessions of people";
const ENCRYPTION_LABEL: &[u8] = b"fleetline: renewal of sessions";

/// A user who has signed in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Person {
    /// The user's name.
    pub name: String,
    /// The user's role.
    pub role: Role,
    /// The names of the policies that the user's claims map to.
    pub policies: Vec<String>,
    /// When the session token expires, in seconds since 1970.
    pub expires: u64,
}

/// The content of a renewal token.
#[derive(Serialize, Deserialize)]
pub(super) struct Renewal {
    /// The provider's refresh token.
    pub(super) refresh_token: String,
    /// The user's `sub`.
    pub(super) subject: String,
    /// When the session ends for good, in seconds since 1970.
    pub(super) ends_secs: u64,
}

impl Renewal {
    /// Reads the renewal token of a session that hasn't ended, and returns its key too. The session stays with that key. If it
    /// moved to the primary key, it could outlive two rotations.
    pub(super) fn read(
        settings: &dyn AccessSettings,
        purpose: &str,
        token: &str,
        now_secs: u64,
    ) -> Option<(Renewal, SessionKey)> {
        let decrypted =
            keys(settings).into_iter().find_map(|key| Some((key.decrypt::<Renewal>(purpose, token)?, key)));
        decrypted.filter(|(renewal, _)| now_secs < renewal.ends_secs)
    }
}

/// A key of the policy that sessions depend on.
pub(super) struct SessionKey {
    policy_key: hmac::Key,
    setting_version: u64,
}

/// The primary and the secondary key. Only an administrator's policy qualifies, so that its holder gains nothing by
/// forging a session.
pub(super) fn keys(settings: &dyn AccessSettings) -> Vec<SessionKey> {
    let policies = settings.policies();
    let policy = policies
        .get(OWNER_POLICY)
        .into_iter()
        .chain(policies.values())
        .find(|policy| policy.is_administrator());
    let secrets = policy.into_iter().flat_map(|policy| [&policy.primary_key, &policy.secondary_key]);
    let key = |secret: &String| {
        let secret = STANDARD.decode(secret.trim()).ok().filter(|secret| !secret.is_empty())?;
        let policy_key = hmac::Key::new(hmac::HMAC_SHA256, &secret);
        Some(SessionKey { policy_key, setting_version: settings.versions().sign_in })
    };
    secrets.filter_map(key).collect()
}

impl SessionKey {
    fn signing_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&self.policy_key, SIGNING_LABEL).as_ref())
    }

    fn encryption_key(&self) -> Option<LessSafeKey> {
        let derived = hmac::sign(&self.policy_key, ENCRYPTION_LABEL);
        UnboundKey::new(&AES_256_GCM, derived.as_ref()).ok().map(LessSafeKey::new)
    }

    /// Creates a session token.
    pub(super) fn sign(&self, person: &Person) -> String {
        let mut claims = json!({
            "iss": ISSUER,
            "aud": SESSION_AUDIENCE,
            "name": person.name,
            "role": person.role.name(),
            "exp": person.expires,
            "setting": self.setting_version,
        });
        if !person.policies.is_empty() {
            claims["policies"] = json!(person.policies);
        }
        jwt::sign(&self.signing_key(), &claims)
    }

    /// Creates an encrypted token: a random nonce, followed by the ciphertext. It is bound to the purpose and to the version
    /// of the setting.
    pub(super) fn encrypt(&self, purpose: &str, content: &impl Serialize) -> Option<String> {
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce).ok()?;
        let mut bytes = serde_json::to_vec(content).ok()?;
        self.encryption_key()?
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), self.context(purpose), &mut bytes)
            .ok()?;
        Some(URL_SAFE_NO_PAD.encode([nonce.as_slice(), bytes.as_slice()].concat()))
    }

    pub(super) fn decrypt<T: DeserializeOwned>(&self, purpose: &str, token: &str) -> Option<T> {
        let mut bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
        let (nonce, ciphertext) = bytes.split_at_mut_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let content = self.encryption_key()?.open_in_place(nonce, self.context(purpose), ciphertext).ok()?;
        serde_json::from_slice(content).ok()
    }

    fn context(&self, purpose: &str) -> Aad<Vec<u8>> {
        Aad::from([self.setting_version.to_be_bytes().as_slice(), purpose.as_bytes()].concat())
    }
}

pub(super) fn is_signed(settings: &dyn AccessSettings, token: &Jwt<'_>) -> bool {
    keys(settings).iter().any(|key| token.is_signed_by(&key.signing_key()))
}

/// The user of a valid session token.
pub fn verify(settings: &dyn AccessSettings, text: &str, now_secs: u64) -> Option<Person> {
    let (_, claims) = claims::parse(text).ok().filter(|(token, _)| is_signed(settings, token))?;
    let role = claims.session_role(settings, now_secs).ok()?;
    let name = claims.text("name").unwrap_or_default().to_owned();
    let policies = claims.values("policies").into_iter().map(str::to_owned).collect();
    Some(Person { name, role, policies, expires: claims.expires() })
}

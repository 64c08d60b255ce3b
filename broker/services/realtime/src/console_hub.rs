//! The console's own SignalR hub, which the access keys alone don't open.
//!
//! Its feed carries records of any device, and the console decides who may see them. So a client's token for this hub
//! must carry a proof that is derived from the `connectionSecret` of the settings, which no connection string
//! contains. The proof is bound to one user and one expiry time, so it can't be copied into another token. Back ends
//! may only raise alarms in this hub.
//!
//! The proof is also bound to the versions of the settings that decide who may use the console. Any change of them ends all
//! tokens and connections of this hub. Each page then asks the console for a new token, which a revoked user doesn't get.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use fleetline_access::settings::{AccessSettings as _, Versions};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_realtime_protocol::token::{Claim, Claims};
use ring::hmac;

/// The hub that the console's page listens to.
pub const CONSOLE_HUB: &str = "console";
/// The method that backends may call on that hub.
pub(crate) const ALARM: &str = "alarm";
/// The type of the claim with the proof.
const CLAIM: &str = "fleetline.console";

/// Makes and checks proofs.
#[derive(Clone, Debug)]
pub(crate) struct ConsoleKey(hmac::Key);

impl ConsoleKey {
    /// The key of a `connectionSecret`.
    pub(crate) fn new(secret: &str) -> ConsoleKey {
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
        let tag = hmac::sign(&key, b"fleetline realtime console key 1");
        ConsoleKey(hmac::Key::new(hmac::HMAC_SHA256, tag.as_ref()))
    }

    /// The proof for a user whose connection ends at this Unix time in seconds.
    pub(crate) fn claim(&self, user: &str, close_at_secs: u64, versions: &str) -> Claim {
        let tag = hmac::sign(&self.0, signed_text(user, close_at_secs, versions).as_bytes());
        Claim { kind: CLAIM.to_owned(), value: URL_SAFE_NO_PAD.encode(tag) }
    }

    /// Whether the console has made the token with these claims, under these [`access_versions`].
    pub(crate) fn has_made(&self, claims: &Claims, versions: &str) -> bool {
        let (Some(user), Some(close_at)) = (&claims.user_id, claims.close_at_secs) else { return false };
        let signed_text = signed_text(user, close_at, versions);
        let is_good = |value: &str| {
            let tag = URL_SAFE_NO_PAD.decode(value).unwrap_or_default();
            hmac::verify(&self.0, signed_text.as_bytes(), &tag).is_ok()
        };
        claims.values(CLAIM).any(is_good)
    }
}

/// The current versions of the policies, the IP rules and the OIDC setting, as text.
pub(crate) fn access_versions(devices: &dyn DeviceHub) -> String {
    let Versions { policies, access, sign_in, .. } = devices.settings().versions();
    format!("{policies}.{access}.{sign_in}")
}

/// Replaces a client's proof, which upstreams and functions must not see, with the versions under which it was accepted. As a
/// claim, they reach the node that owns the connection.
pub(crate) fn replace_proof(claims: &mut Claims, versions: String) {
    claims.items.retain(|claim| claim.kind != CLAIM);
    claims.items.push(Claim { kind: CLAIM.to_owned(), value: versions });
}

/// The versions that [`replace_proof`] has stored. Without them, the result is empty, and so never current.
pub(crate) fn accepted_versions(claims: &[Claim]) -> String {
    claims.iter().find(|claim| claim.kind == CLAIM).map(|claim| claim.value.clone()).unwrap_or_default()
}

fn signed_text(user: &str, close_at_secs: u64, versions: &str) -> String {
    format!("{versions} {close_at_secs} {user}")
}

//! The console's own SignalR hub, which the access keys alone don't open.
//!
//! Its feed carries records of any device, and the console decides who may see them. So a client's token for this hub
//! must carry a proof that is derived from the `connectionSecret` of the settings, which no connection string
//! contains. The proof is bound to one user and one expiry time, so it can't be copied into another token. Back ends
//! may only raise alarms in this hub.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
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

    /// The claim for a user whose connection ends at this Unix time in seconds.
    pub(crate) fn claim(&self, user: &str, close_at_secs: u64) -> Claim {
        let tag = hmac::sign(&self.0, signed_text(user, close_at_secs).as_bytes());
        Claim { kind: CLAIM.to_owned(), value: URL_SAFE_NO_PAD.encode(tag) }
    }

    /// Whether the console has made the token with these claims.
    pub(crate) fn has_made(&self, claims: &Claims) -> bool {
        let (Some(user), Some(close_at)) = (&claims.user_id, claims.close_at_secs) else { return false };
        let signed_text = signed_text(user, close_at);
        let is_good = |value: &str| {
            let tag = URL_SAFE_NO_PAD.decode(value).unwrap_or_default();
            hmac::verify(&self.0, signed_text.as_bytes(), &tag).is_ok()
        };
        claims.values(CLAIM).any(is_good)
    }
}

/// Removes the proof from a client's claims, so that upstreams and functions don't see it.
pub(crate) fn strip(claims: &mut Claims) {
    claims.items.retain(|claim| claim.kind != CLAIM);
}

fn signed_text(user: &str, close_at_secs: u64) -> String {
    format!("{close_at_secs} {user}")
}

//! Authorizes a connection's links again when a token expires or is replaced, and when the hub's settings change.

use fleetline_access::login::LoginError;
use fleetline_amqp::{Error, condition};

use super::Front;
use crate::errors;
use crate::tokens::Auth;

impl Front {
    /// Detaches the links whose tokens have expired, unless another token covers them.
    pub(crate) fn expire_tokens(&mut self) {
        let now_secs = self.shared.now_secs();
        let expired = self.shared.tokens.expire(now_secs);
        if expired.is_empty() {
            return;
        }
        let is_expired = |auth: Auth| matches!(auth, Auth::Token(id) if expired.binary_search(&id).is_ok());
        let settings = self.shared.hub().settings();
        let error = Error::new(condition::UNAUTHORIZED_ACCESS, "ExpiredToken: the token has expired");
        for id in self.devices.relying_on(is_expired) {
            self.devices.on_token_expired(&mut self.shared, &mut self.nodes, &settings, now_secs, id, &error);
        }
        self.reauthorize_service_links(now_secs, is_expired, &error);
    }

    /// An OIDC token was replaced by a token that may have other roles.
    pub(super) fn on_token_replaced(&mut self, replaced: Auth) {
        let now_secs = self.shared.now_secs();
        let error = Error::new(condition::UNAUTHORIZED_ACCESS, "the new token's roles don't allow this");
        self.reauthorize_service_links(now_secs, |auth| auth == replaced, &error);
    }

    /// Rechecks the connection after the hub's settings have changed. Detaches the service links that are no longer
    /// allowed, and closes the connection if its address is blocked. The hub rechecks the logins of devices itself, for
    /// all front ends.
    pub(crate) fn review(&mut self) {
        let settings = self.shared.hub().settings();
        let now_secs = self.shared.now_secs();
        if !settings.admits(self.shared.peer.address.ip()) {
            let error = Error::new(condition::UNAUTHORIZED_ACCESS, "this address may not connect any more");
            return self.shared.close(error);
        }
        self.devices.review_policy_tokens(&self.shared.tokens);
        let error = Error::new(condition::UNAUTHORIZED_ACCESS, "the policy doesn't allow this any more");
        self.reauthorize_service_links(now_secs, |_| true, &error);
    }

    /// Looks for a token for each service link whose credential is `affected`. Detaches the link with `error` if there is none.
    fn reauthorize_service_links(&mut self, now_secs: u64, affected: impl Fn(Auth) -> bool, error: &Error) {
        for link in self.admission.links_relying_on(affected) {
            let Some(settings) = self.shared.hub().settings_for_recheck() else {
                return self.interrupt(errors::UNCONFIRMED);
            };
            match self.admission.reauthorize(&self.shared.tokens, &settings, now_secs, link) {
                Ok(()) => {}
                // Storing the setting `oidc` drops all keys, and only a new put-token request fetches them. SDKs don't retry
                // after `error`.
                Err(LoginError::Issuer) => return self.interrupt(errors::UNCONFIRMED),
                Err(_) => self.detach_service_link(link, error),
            }
        }
    }
}

//! OpenID Connect (OIDC): users, services and MQTT clients that the provider in the setting `oidc` authenticates.
//!
//! ```text
//! token ─► fetch_keys ─► validate ─► Identity ─► Role ─► Policy
//!
//! browser ─► flow::begin ─► the provider's page ─► flow::complete ─► session token ─► flow::renew
//! ```
//!
//! Invariants:
//! 1. Only [`fetch_keys`], [`check_provider`] and the [`flow`] call the provider. [`validate`] never waits.
//! 2. The provider's key decides which algorithms are accepted. `iss`, `aud`, `exp` and `nbf` are always checked.
//! 3. Claims map to roles, which are fixed policies without keys, and to the hub's own policies. Nothing here says which permission a request needs.
//! 4. Nodes store nothing about a sign-in. Its state is in the browser, so any node can continue it.
//!
//! Not here: logins of devices.

mod claims;
pub mod flow;
mod keys_and_discovery;
mod requests;
mod roles;
pub mod session;
mod setting;
mod signatures;
#[cfg(any(test, feature = "testkit"))]
pub mod testkit;
#[cfg(test)]
mod tests;
mod user_info;

use crate::error::LoginError;
use crate::settings::AccessSettings;

pub use claims::{Claims, ClientIdentity, Identity, LEEWAY_SECS, claimed_caller, jwt};
pub use keys_and_discovery::Issuer;
pub use roles::Role;
pub use setting::{Clients, People, SIGN_IN, Services, SignIn};

/// Fetches the provider's keys if `text` is a token of the provider and the cached keys are not enough to validate it.
///
/// # Errors
/// [`LoginError::Away`] if the token's key is unknown and the provider is unreachable.
pub async fn fetch_keys(
    settings: &dyn AccessSettings,
    now_ms: u64,
    text: Option<&str>,
) -> Result<(), LoginError> {
    if settings.sign_in().issuer.is_empty() {
        return Ok(());
    }
    match text.map(claims::parse) {
        Some(Ok((token, claims))) if claims.is_from_provider(settings) => {
            settings
                .issuer()
                .ensure_key(keys_and_discovery::Provider::of(settings), token.key_id(), now_ms)
                .await
        }
        _ => Ok(()),
    }
}

/// Checks that the provider serves its metadata and keys, without changing the cache. Succeeds if there is no provider.
///
/// # Errors
/// A description of the failure, for the operator.
pub async fn check_provider(settings: &dyn AccessSettings) -> Result<(), String> {
    let issuer = &settings.sign_in().issuer;
    if issuer.is_empty() {
        return Ok(());
    }
    settings.issuer().fetch(issuer).await.map(drop).map_err(|error| error.to_string())
}

/// Whether the provider has refused the setting's client ID or secret within the last hour, and has issued no tokens since.
pub fn is_client_refused(settings: &dyn AccessSettings, now_ms: u64) -> bool {
    settings.issuer().is_client_refused(keys_and_discovery::Provider::of(settings), now_ms)
}

/// Validates the token of a service or a user with the cached keys.
///
/// # Errors
/// [`LoginError`].
pub fn validate(settings: &dyn AccessSettings, now_secs: u64, text: &str) -> Result<Identity, LoginError> {
    let claims = verified_claims(settings, text)?;
    let identity = claims.who(settings, now_secs);
    let services = &settings.sign_in().services;
    let problem = match &identity {
        Ok(identity) if identity.roles.is_empty() && identity.policies.is_empty() => {
            claims.explain(&services.claim)
        }
        Err(LoginError::OtherResource) => claims.explain("aud"),
        _ => return identity,
    };
    warn_of(settings, now_secs, &claims, "services", &problem);
    identity
}

/// Validates the token of an MQTT client with the cached keys.
///
/// # Errors
/// [`LoginError`].
pub fn validate_client(
    settings: &dyn AccessSettings,
    now_secs: u64,
    text: &str,
) -> Result<ClientIdentity, LoginError> {
    let claims = verified_claims(settings, text)?;
    let identity = claims.client(settings, now_secs);
    let problem = match &identity {
        Err(LoginError::OtherResource) => claims.explain("aud"),
        Err(LoginError::Malformed(reason)) => reason.clone(),
        _ => return identity,
    };
    warn_of(settings, now_secs, &claims, "clients", &problem);
    identity
}

/// The claims of a token that the provider or the hub has signed.
fn verified_claims(settings: &dyn AccessSettings, text: &str) -> Result<Claims, LoginError> {
    if settings.sign_in().issuer.is_empty() {
        return Err(LoginError::NoIssuer);
    }
    let (token, claims) = claims::parse(text)?;
    if claims.is_from_provider(settings) {
        settings.issuer().verify(keys_and_discovery::Provider::of(settings), &token)?;
    } else if !(claims.is_session() && session::is_signed(settings, &token)) {
        return Err(LoginError::Issuer);
    }
    Ok(claims)
}

/// A token that the provider has signed but that grants nothing usually means a mistake in the configuration.
fn warn_of(settings: &dyn AccessSettings, now_secs: u64, claims: &Claims, section: &str, problem: &str) {
    if settings.issuer().may_warn(now_secs) {
        let subject = claims.name();
        tracing::warn!(
            subject,
            section,
            %problem,
            "a token of the OIDC provider doesn't match the setting oidc"
        );
    }
}

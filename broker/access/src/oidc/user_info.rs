//! Finds a user's name and role in what the provider returns at a sign-in or a renewal.
//!
//! Providers put the role claim in different places, so these sources are read in order until one has it:
//!
//! | source | for example |
//! |---|---|
//! | the ID token | Entra ID, Auth0 |
//! | the access token, if it is a JWT that the provider has signed | Keycloak's `realm_access.roles` |
//! | the UserInfo endpoint | Okta's `groups` |
//!
//! Every source must have the same `sub`.

use std::collections::BTreeMap;

use serde_json::Value;
use tracing::warn;

use super::claims::{self, Claims, NAME_CLAIMS};
use super::keys_and_discovery::{Metadata, Provider};
use super::requests::{RequestError, is_temporary};
use super::roles::Role;
use crate::principal::NamedPolicy;
use crate::settings::AccessSettings;

/// The claims that describe a token, and not its user.
const TOKEN_CLAIMS: &[&str] = &[
    "aio",
    "allowed-origins",
    "at_hash",
    "aud",
    "azp",
    "c_hash",
    "exp",
    "iat",
    "jti",
    "nbf",
    "nonce",
    "rh",
    "scope",
    "scp",
    "session_state",
    "sid",
    "typ",
    "uti",
];

/// The provider's claims about one user.
pub(super) struct UserClaims<'a> {
    settings: &'a dyn AccessSettings,
    /// The role claim.
    claim: &'a str,
    subject: &'a str,
    /// The name of each source, with its claims.
    sources: Vec<(&'static str, Claims)>,
    /// Whether UserInfo was needed and is unavailable for now.
    pub(super) is_incomplete: bool,
}

impl<'a> UserClaims<'a> {
    /// Reads as many sources as are needed. The caller has validated the ID token.
    pub(super) async fn collect(
        settings: &'a dyn AccessSettings,
        metadata: &Metadata,
        claim: &'a str,
        subject: &'a str,
        id_token: Option<Claims>,
        access_token: Option<&str>,
    ) -> UserClaims<'a> {
        let sources = id_token.map(|claims| ("ID token", claims)).into_iter().collect();
        let mut user = UserClaims { settings, claim, subject, sources, is_incomplete: false };
        let Some(access_token) = access_token else { return user };
        if user.needs_more()
            && let Some(claims) = user.signed_claims(access_token)
        {
            user.add("access token", claims);
        }
        if user.needs_more()
            && let Some(url) = &metadata.userinfo_endpoint
        {
            match user.fetch(url, access_token).await {
                Ok(claims) => user.add("UserInfo", claims),
                Err(error) => {
                    warn!(%error, "the request to the OIDC provider's UserInfo endpoint failed");
                    user.is_incomplete = match error {
                        RequestError::Status(status) => is_temporary(status),
                        error => matches!(error, RequestError::Outbound(_)),
                    };
                }
            }
        }
        user
    }

    fn all(&self) -> impl Iterator<Item = &Claims> {
        self.sources.iter().map(|(_, claims)| claims)
    }

    /// The values of the role claim in the first source that has any.
    pub(super) fn values(&self) -> Vec<&str> {
        self.values_of(self.claim)
    }

    fn is_unverified(&self, name: &str) -> bool {
        self.all().any(|claims| claims.is_unverified(name))
    }

    fn values_of(&self, name: &str) -> Vec<&str> {
        if self.is_unverified(name) {
            return Vec::new();
        }
        self.all().map(|claims| claims.values(name)).find(|values| !values.is_empty()).unwrap_or_default()
    }

    /// Okta's ID token has `email`, but only its UserInfo says whether the address is verified.
    fn needs_more(&self) -> bool {
        let lacks_flag =
            self.claim == "email" && !self.all().any(|claims| claims.0.contains_key("email_verified"));
        lacks_flag || self.values().is_empty()
    }

    fn add(&mut self, source: &'static str, claims: Claims) {
        if claims.text("sub").unwrap_or_default() == self.subject {
            self.sources.push((source, claims));
        } else if source == "UserInfo" {
            warn!(
                "the OIDC provider's UserInfo is ignored, because its claim sub differs from the ID token's"
            );
        }
    }

    fn signed_claims(&self, text: &str) -> Option<Claims> {
        let (token, claims) = claims::parse(text).ok()?;
        self.settings.issuer().verify(Provider::of(self.settings), &token).ok()?;
        claims.is_from_provider(self.settings).then_some(claims)
    }

    /// The response is JSON, or a signed JWT if the client is registered that way.
    async fn fetch(&self, url: &str, access_token: &str) -> Result<Claims, RequestError> {
        let body = self.settings.issuer().client().get(url, Some(access_token)).await?;
        match self.signed_claims(String::from_utf8_lossy(&body).trim()) {
            Some(claims) => Ok(claims),
            None => Ok(Claims(serde_json::from_slice(&body)?)),
        }
    }

    pub(super) fn name(&self) -> String {
        let named = self.all().find(|claims| claims.display_name().is_some()).or_else(|| self.all().next());
        named.map_or_else(|| self.subject.to_owned(), Claims::name)
    }

    /// A readable name that the provider doesn't report as unverified, or else the user's ID.
    pub(super) fn verified_name(&self) -> &str {
        let mut names = NAME_CLAIMS.into_iter().flat_map(|name| self.values_of(name));
        names.find(|name| !name.is_empty()).unwrap_or(self.subject)
    }

    /// The claims about the user as texts, each from the first source that has it. Unverified claims and objects are left
    /// out, but the role claim may be a path into an object.
    pub(super) fn profile(&self) -> BTreeMap<String, Vec<String>> {
        let text = |value: &Value| match value {
            Value::String(text) => Some(text.clone()),
            Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
            _ => None,
        };
        let mut profile: BTreeMap<String, Vec<String>> = BTreeMap::new();
        profile.insert(self.claim.to_owned(), self.values().into_iter().map(str::to_owned).collect());
        for (name, value) in self.all().flat_map(|claims| &claims.0) {
            if !TOKEN_CLAIMS.contains(&name.as_str()) && !self.is_unverified(name) {
                let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
                profile.entry(name.clone()).or_insert_with(|| values.iter().filter_map(text).collect());
            }
        }
        profile.retain(|_, values| !values.is_empty());
        profile
    }

    /// The highest role that the claim's values map to.
    pub(super) fn role(&self) -> Option<Role> {
        let roles = &self.settings.sign_in().people.roles;
        self.values().into_iter().filter_map(|value| Role::of_person(roles.get(value)?)).max()
    }

    /// The names of the existing policies that the claim's values map to, in alphabetical order.
    pub(super) fn policies(&self) -> Vec<String> {
        let mapped = &self.settings.sign_in().people.policies;
        let names = self.values().into_iter().filter_map(|value| mapped.get(value));
        NamedPolicy::all(self.settings, names.map(String::as_str))
            .into_iter()
            .map(|found| found.name)
            .collect()
    }

    /// For the log: what each source has in the role claim.
    pub(super) fn explain(&self) -> String {
        let explain = |(source, claims): &(&str, Claims)| format!("{source}: {}", claims.explain(self.claim));
        self.sources.iter().map(explain).collect::<Vec<_>>().join("; ")
    }
}

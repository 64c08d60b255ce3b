//! The claims of OIDC tokens and session tokens, and the identity and roles that they map to.
//!
//! Not here: signatures. [`super::validate`] verifies them before it looks at claims.

use fleetline_iothub::jwt::{Jwt, JwtError};
use serde_json::{Map, Value};

use super::roles::Role;
use crate::error::LoginError;
use crate::principal::NamedPolicy;
use crate::settings::AccessSettings;

/// The allowed clock skew between the provider and the hub, in seconds.
pub const LEEWAY_SECS: u64 = 300;
/// The `iss` of session tokens.
pub const SESSION_ISSUER: &str = "fleetline";
/// The `aud` of session tokens.
pub(super) const SESSION_AUDIENCE: &str = "console";
/// The largest token, which is also MQTT's largest password. A token with 200 groups has about 11 KiB.
const TOKEN_BYTES_MAX: usize = 64 << 10;
/// The claims that can have a user's readable name, the best first.
pub(super) const NAME_CLAIMS: [&str; 5] = ["preferred_username", "upn", "unique_name", "email", "name"];
/// Longer names are cut.
const NAME_BYTES_MAX: usize = 256;
/// How many claim names or values a log line lists.
const LISTED_MAX: usize = 30;

/// A service or a user with a valid token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The name for messages and the audit log.
    pub name: String,
    /// A request is allowed if one of these roles allows it.
    pub roles: Vec<Role>,
    /// It is also allowed if one of these policies allows it.
    pub policies: Vec<NamedPolicy>,
}

/// An MQTT client with a valid token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientIdentity {
    /// The client's name.
    pub name: String,
    /// Until when the token is accepted, in seconds since 1970.
    pub until_secs: u64,
}

/// The JWT in a credential, with or without `Bearer` before it. `None` for anything else, such as a SAS token.
pub fn jwt(text: &str) -> Option<&str> {
    let text = match text.get(..7) {
        Some(scheme) if scheme.eq_ignore_ascii_case("bearer ") => text[7..].trim(),
        _ => text,
    };
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let is_jwt =
        text.len() <= TOKEN_BYTES_MAX && text.bytes().all(is_allowed) && text.split('.').count() == 3;
    is_jwt.then_some(text)
}

/// Parses a credential without verifying it.
pub(super) fn parse(text: &str) -> Result<(Jwt<'_>, Claims), LoginError> {
    let malformed = |error: JwtError| LoginError::Malformed(error.to_string());
    let token = jwt(text).ok_or(JwtError::Malformed).and_then(Jwt::parse).map_err(malformed)?;
    let claims = Claims(token.claims().map_err(malformed)?);
    Ok((token, claims))
}

/// The caller that a token names, for the audit log. The token is not verified. `None` if the text is no JWT.
pub fn claimed_caller(text: &str) -> Option<String> {
    let claims = Claims::read(text)?;
    match claims.text("iss")? {
        SESSION_ISSUER => Some(format!("person {}, by the console", claims.text("name")?)),
        _ if claims.display_name().is_some() => Some(format!("person {}", claims.name())),
        _ => Some(format!("service {}", claims.name())),
    }
}

/// The claims of a token or of a UserInfo response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims(pub(super) Map<String, Value>);

/// Reading claims.
impl Claims {
    /// Reads the claims of a token, with or without `Bearer` before it. The signature is not verified.
    pub fn read(text: &str) -> Option<Claims> {
        parse(text).ok().map(|(_, claims)| claims)
    }

    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name).and_then(Value::as_str).filter(|text| !text.is_empty())
    }

    /// A time in whole seconds since 1970. A provider may write a fraction.
    fn secs(&self, name: &str) -> Option<u64> {
        let value = self.0.get(name)?;
        value.as_u64().or_else(|| value.as_f64().filter(|secs| *secs >= 0.0).map(|secs| secs as u64))
    }

    /// The claim `exp`, or 0.
    pub(super) fn expires(&self) -> u64 {
        self.secs("exp").unwrap_or_default()
    }

    /// Until when the token is accepted, in seconds since 1970.
    pub fn taken_until(&self) -> u64 {
        self.expires().saturating_add(LEEWAY_SECS)
    }

    /// The token's subject and audience. A newer token with the same owner replaces this one.
    pub fn owner(&self) -> String {
        let part = |name: &str| self.0.get(name).map(Value::to_string).unwrap_or_default();
        ["iss", "sub", "azp", "appid", "aud"].map(part).join(" ")
    }

    /// Whether the provider says that it has not verified this claim, as with `email_verified: false`. Some providers
    /// write the flag as a text.
    pub(super) fn is_unverified(&self, name: &str) -> bool {
        let flag = self.0.get(&format!("{name}_verified"));
        flag.is_some_and(|flag| flag.as_bool() != Some(true) && flag.as_str() != Some("true"))
    }

    /// The texts of a claim. A name with dots may also be a path. An unverified claim has no values.
    pub(super) fn values(&self, name: &str) -> Vec<&str> {
        if self.is_unverified(name) {
            return Vec::new();
        }
        match self.0.get(name) {
            // Scopes are a list in one text (RFC 8693 §4.2).
            Some(Value::String(all)) if matches!(name, "scope" | "scp") => all.split(' ').collect(),
            Some(value) => texts(Some(value)),
            None => texts_at(&self.0, name),
        }
    }

    /// A readable name, followed by the provider's ID for the subject, which a user can't choose.
    pub(super) fn name(&self) -> String {
        let id = ["sub", "oid", "azp", "appid"].into_iter().find_map(|name| self.text(name));
        match (self.display_name(), id) {
            (Some(name), Some(id)) if name != id => format!("{} ({})", cut(name), cut(id)),
            (Some(name), _) | (None, Some(name)) => cut(name).to_owned(),
            (None, None) => "nobody".to_owned(),
        }
    }

    /// A user's readable name. Services have none.
    pub(super) fn display_name(&self) -> Option<&str> {
        NAME_CLAIMS.into_iter().find_map(|name| self.text(name))
    }

    /// For the log: which values a claim has, or why it has none.
    pub(super) fn explain(&self, name: &str) -> String {
        let mut values = self.values(name);
        if !values.is_empty() {
            values.truncate(LISTED_MAX);
            let values: Vec<&str> = values.into_iter().map(cut).collect();
            return format!("the claim {name:?} has the values {values:?}");
        }
        if self.is_unverified(name) {
            return format!("the claim {name:?} is ignored, because {name}_verified is not true");
        }
        // Entra ID's "groups overage".
        if self.0.get("_claim_names").is_some_and(|names| names.get(name).is_some()) {
            return format!(
                "the provider has left out the claim {name:?}, because it is too large: use app roles, or include only the \
                 groups that are assigned to the application"
            );
        }
        let present: Vec<&str> = self.0.keys().take(LISTED_MAX).map(|key| cut(key)).collect();
        format!("the claim {name:?} is missing or empty, and the claims present are {present:?}")
    }
}

/// Checking claims against the settings. Signatures are not verified here.
impl Claims {
    pub(super) fn is_session(&self) -> bool {
        self.text("iss") == Some(SESSION_ISSUER)
    }

    pub(super) fn is_from_provider(&self, settings: &dyn AccessSettings) -> bool {
        self.text("iss").is_some_and(|found| is_same_issuer(found, &settings.sign_in().issuer))
    }

    /// Whether the token has one of these audiences. A trailing slash is ignored, because Event Hubs SDKs add one.
    pub(super) fn is_for(&self, audiences: &[impl AsRef<str>]) -> bool {
        let is_accepted = |found: &str| {
            audiences
                .iter()
                .any(|audience| audience.as_ref().trim_end_matches('/') == found.trim_end_matches('/'))
        };
        texts(self.0.get("aud")).into_iter().any(is_accepted)
    }

    /// Whether the token is meant for the hub: as a session, or for a service or an MQTT client. It may have expired.
    pub fn is_for_hub(&self, settings: &dyn AccessSettings) -> bool {
        let sign_in = settings.sign_in();
        let has_audience =
            self.is_for(&sign_in.services.audiences) || self.is_for(&sign_in.clients.audiences);
        self.is_session() || (self.is_from_provider(settings) && has_audience)
    }

    /// Checks the issuer, the validity period and the audience of a token of the provider.
    pub(super) fn check(
        &self,
        settings: &dyn AccessSettings,
        audiences: &[impl AsRef<str>],
        now_secs: u64,
    ) -> Result<(), LoginError> {
        if !self.is_from_provider(settings) {
            return Err(LoginError::Issuer);
        }
        if self.secs("exp").is_none() {
            return Err(LoginError::Malformed("it has no expiry time".to_owned()));
        }
        if now_secs > self.taken_until() {
            return Err(LoginError::Expired);
        }
        let has_begun = self.secs("nbf").is_some_and(|from| from <= now_secs.saturating_add(LEEWAY_SECS));
        if self.0.contains_key("nbf") && !has_begun {
            return Err(LoginError::Malformed("it is not valid yet".to_owned()));
        }
        if self.is_for(audiences) { Ok(()) } else { Err(LoginError::OtherResource) }
    }

    /// The role in a session token, if the session is still valid.
    pub(super) fn session_role(
        &self,
        settings: &dyn AccessSettings,
        now_secs: u64,
    ) -> Result<Role, LoginError> {
        let is_current = !settings.sign_in().issuer.is_empty()
            && self.0.get("setting").and_then(Value::as_u64) == Some(settings.versions().sign_in);
        if !self.is_session() || !is_current {
            return Err(LoginError::Issuer);
        }
        // The hub's own clock has set the time, so no skew is allowed.
        if now_secs >= self.expires() {
            return Err(LoginError::Expired);
        }
        if !self.is_for(&[SESSION_AUDIENCE]) {
            return Err(LoginError::OtherResource);
        }
        self.text("role").and_then(Role::of_person).ok_or(LoginError::Forbidden)
    }

    /// The service or user that the claims stand for, under the current settings.
    ///
    /// # Errors
    /// [`LoginError`].
    pub fn who(&self, settings: &dyn AccessSettings, now_secs: u64) -> Result<Identity, LoginError> {
        if self.is_session() {
            let roles = vec![self.session_role(settings, now_secs)?];
            let policies = NamedPolicy::all(settings, self.values("policies"));
            return Ok(Identity { name: self.text("name").unwrap_or_default().to_owned(), roles, policies });
        }
        let services = &settings.sign_in().services;
        self.check(settings, &services.audiences, now_secs)?;
        let values = self.values(&services.claim);
        let names = values.iter().filter_map(|value| services.roles.get(*value));
        let mut roles: Vec<Role> = names.flatten().filter_map(|name| Role::of_service(name)).collect();
        roles.sort_unstable();
        roles.dedup();
        let mapped = values.iter().filter_map(|value| services.policies.get(*value));
        let policies = NamedPolicy::all(settings, mapped.map(String::as_str));
        Ok(Identity { name: self.name(), roles, policies })
    }

    /// The MQTT client that the claims stand for, under the current settings.
    pub(super) fn client(
        &self,
        settings: &dyn AccessSettings,
        now_secs: u64,
    ) -> Result<ClientIdentity, LoginError> {
        let clients = &settings.sign_in().clients;
        self.check(settings, &clients.audiences, now_secs)?;
        match self.values(&clients.claim).as_slice() {
            [name] if !name.is_empty() => {
                Ok(ClientIdentity { name: (*name).to_owned(), until_secs: self.taken_until() })
            }
            _ => Err(LoginError::Malformed(format!(
                "it must name one client, but {}",
                self.explain(&clients.claim)
            ))),
        }
    }
}

/// Entra ID signs a tenant's tokens with the same keys under two issuer names, one for each token version. The console gets
/// version 2, and Azure's SDKs get version 1.
fn is_same_issuer(one: &str, other: &str) -> bool {
    fn entra_tenant(issuer: &str) -> Option<&str> {
        let version_1 =
            issuer.strip_prefix("https://sts.windows.net/").and_then(|rest| rest.strip_suffix('/'));
        version_1.or_else(|| issuer.strip_prefix("https://login.microsoftonline.com/")?.strip_suffix("/v2.0"))
    }
    one == other || entra_tenant(one).is_some_and(|tenant| entra_tenant(other) == Some(tenant))
}

fn texts(value: Option<&Value>) -> Vec<&str> {
    match value {
        Some(Value::String(one)) => vec![one],
        Some(Value::Array(all)) => all.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    }
}

/// The texts at a path such as `realm_access.roles`. A key can contain dots, as a client ID does in Keycloak's
/// `resource_access`, so the shortest key that leads to a text is used. A path continues in each object of a list.
fn texts_at<'a>(object: &'a Map<String, Value>, path: &str) -> Vec<&'a str> {
    for (dot, _) in path.match_indices('.') {
        let children = match object.get(&path[..dot]) {
            Some(Value::Array(all)) => all.as_slice(),
            Some(one) => std::slice::from_ref(one),
            None => continue,
        };
        let objects = children.iter().filter_map(Value::as_object);
        let found: Vec<&str> = objects.flat_map(|child| texts_at(child, &path[dot + 1..])).collect();
        if !found.is_empty() {
            return found;
        }
    }
    texts(object.get(path))
}

fn cut(text: &str) -> &str {
    &text[..text.floor_char_boundary(NAME_BYTES_MAX)]
}

//! Signs users in with the authorization code flow and PKCE (RFC 7636), and renews their sessions. The node is the OIDC client.
//!
//! ```text
//! browser ──ticket──► begin ──► the provider's URL, with a state, a nonce and a challenge derived from the ticket
//!    │◄── the provider's page ──► redirects back with a code and the state
//!    ├──ticket, state, code──► complete ──code, verifier──► provider ──► session token, renewal token
//!    └──renewal token──► renew ──refresh token──► provider ──► session token, renewal token
//! ```
//!
//! The ticket is a random text that only the browser's tab has. The other values are hashes of it, so nodes store nothing, any
//! node can complete what another has begun, and only that tab can use the code. The browser never sees the client secret, and
//! gets the refresh token only in encrypted form.
//!
//! The functions of this module serve the console. [`apps`] runs the same flow for function apps.

pub mod apps;

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::Value;
use thiserror::Error;
use tracing::{debug, warn};

use super::claims::{self, Claims};
use super::keys_and_discovery::{Metadata, Provider};
use super::requests::{RequestError, is_temporary, secure_url};
use super::roles::Role;
use super::session::{self, CONSOLE_RENEWAL, LIFETIME_MAX_SECS, Person, Renewal, SessionKey};
use super::user_info::UserClaims;
use crate::error::LoginError;
use crate::settings::AccessSettings;

/// The length of a ticket: at least 32 bytes in Base64.
const TICKET_CHARS: std::ops::RangeInclusive<usize> = 43..=128;
/// The longest code and the longest page URL.
const TEXT_BYTES_MAX: usize = 4 << 10;
/// The policies of one user. Their names must fit into a session token.
const POLICIES_MAX: usize = 24;
/// The lifetime of a renewed session token if the provider's response states none.
const DEFAULT_LIFETIME_SECS: u64 = 300;

/// Why a user is not signed in.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum FlowError {
    /// The setting has no issuer or no client ID.
    #[error("OIDC sign-in is not configured")]
    Off,
    /// The browser's request is malformed.
    #[error("{0}")]
    Invalid(&'static str),
    /// The provider is unreachable.
    #[error("the OIDC provider is unreachable")]
    Away,
    /// The code, the renewal token or the provider's response is not valid.
    #[error("the OIDC provider's response is not valid for this sign-in")]
    Refused,
    /// The provider has authenticated this user, but the setting maps the user to no role.
    #[error("{0} has no role in this hub")]
    NoRole(String),
}

impl From<LoginError> for FlowError {
    fn from(error: LoginError) -> FlowError {
        match error {
            LoginError::Away => FlowError::Away,
            _ => FlowError::Refused,
        }
    }
}

/// The values that the browser sends with each step of a sign-in.
#[derive(Clone, Copy, Debug)]
pub struct Attempt<'a> {
    /// The random text of its tab.
    pub ticket: &'a str,
    /// The URL to which the provider redirects: that of the console in the browser, or an app's callback.
    pub page: &'a str,
}

impl Attempt<'_> {
    /// Checks the values that the console's page has sent.
    fn check(&self) -> Result<(), FlowError> {
        let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        if !TICKET_CHARS.contains(&self.ticket.len()) || !self.ticket.bytes().all(is_base64) {
            return Err(FlowError::Invalid("the ticket is not a random text in Base64"));
        }
        let is_url = self.page.starts_with("https://") || self.page.starts_with("http://");
        if is_url && self.page.ends_with("/console/") && self.page.len() <= TEXT_BYTES_MAX {
            Ok(())
        } else {
            Err(FlowError::Invalid("page is not the console's address"))
        }
    }

    /// The parameter `state`, with which the provider redirects to the page.
    pub fn state(&self) -> String {
        self.derived("state")
    }

    /// The value that is derived from the ticket for one purpose.
    fn derived(&self, purpose: &str) -> String {
        hash(&format!("{purpose}\n{}", self.ticket))
    }
}

/// The result of a sign-in or a renewal.
pub struct Session {
    /// The user.
    pub person: Person,
    /// The token for the console's queries and the REST API.
    pub token: String,
    /// The token for [`renew`]. `None` if the provider gave no refresh token, or if the session has reached its longest life.
    pub renewal: Option<String>,
}

/// The response of the token endpoint.
#[derive(Default, Deserialize)]
#[serde(default)]
struct TokenResponse {
    id_token: Option<String>,
    access_token: Option<String>,
    refresh_token: Option<String>,
    /// Some providers write it as a text.
    expires_in: Value,
    error: Option<String>,
    error_description: Option<String>,
}

/// Returns the provider's URL that the browser must go to.
///
/// # Errors
/// [`FlowError`].
pub async fn begin(
    settings: &dyn AccessSettings,
    now_ms: u64,
    attempt: Attempt<'_>,
) -> Result<String, FlowError> {
    let client = Client::new(settings, Registration::of_console(settings), now_ms).await?;
    attempt.check()?;
    client.authorization_url(attempt)
}

/// Exchanges the code that the browser has come back with for a session.
///
/// # Errors
/// [`FlowError`].
pub async fn complete(
    settings: &dyn AccessSettings,
    now_ms: u64,
    attempt: Attempt<'_>,
    state: &str,
    code: &str,
) -> Result<Session, FlowError> {
    let client = Client::new(settings, Registration::of_console(settings), now_ms).await?;
    attempt.check()?;
    let grant = client.redeem(attempt, state, code, LIFETIME_MAX_SECS).await?;
    client.open_console_session(grant).await
}

/// Renews a session with the provider's refresh token (OpenID Connect Core 1.0). The user's role is read again.
///
/// # Errors
/// [`FlowError`]. After [`FlowError::Away`] the same token can be tried again.
pub async fn renew(
    settings: &dyn AccessSettings,
    now_ms: u64,
    renewal_token: &str,
) -> Result<Session, FlowError> {
    let (renewal, key) =
        Renewal::read(settings, CONSOLE_RENEWAL, renewal_token, now_ms / 1000).ok_or(FlowError::Refused)?;
    let client = Client::new(settings, Registration::of_console(settings), now_ms).await?;
    let grant = client.refresh(renewal, key).await?;
    client.open_console_session(grant).await
}

/// The credentials of a client at the provider.
#[derive(Clone, Copy)]
struct Registration<'a> {
    id: &'a str,
    /// It is empty for a public client.
    secret: &'a str,
}

impl Registration<'_> {
    fn of_console(settings: &dyn AccessSettings) -> Registration<'_> {
        Registration { id: &settings.sign_in().client_id, secret: &settings.sign_in().client_secret }
    }
}

/// The provider's validated response to a code or a refresh token.
struct Grant {
    /// The key of the session.
    key: SessionKey,
    tokens: TokenResponse,
    id_token: Option<Claims>,
    /// It has the newest refresh token, or an empty one.
    renewal: Renewal,
}

/// The node as a client of the provider, during one request.
struct Client<'a> {
    settings: &'a dyn AccessSettings,
    registration: Registration<'a>,
    metadata: Arc<Metadata>,
    now_ms: u64,
}

impl<'a> Client<'a> {
    async fn new(
        settings: &'a dyn AccessSettings,
        registration: Registration<'a>,
        now_ms: u64,
    ) -> Result<Client<'a>, FlowError> {
        if settings.sign_in().issuer.is_empty() || registration.id.is_empty() {
            return Err(FlowError::Off);
        }
        let metadata = settings.issuer().metadata(Provider::of(settings), now_ms).await?;
        Ok(Client { settings, registration, metadata, now_ms })
    }

    fn authorization_url(&self, attempt: Attempt<'_>) -> Result<String, FlowError> {
        let mut url = secure_url(&self.metadata.authorization_endpoint).map_err(unreachable)?;
        let more_scopes =
            self.settings.sign_in().scopes.iter().map(String::as_str).filter(|scope| *scope != "openid");
        let scopes: Vec<&str> = std::iter::once("openid").chain(more_scopes).collect();
        let pairs: [(&str, &str); 8] = [
            ("response_type", "code"),
            ("client_id", self.registration.id),
            ("redirect_uri", attempt.page),
            ("scope", &scopes.join(" ")),
            ("state", &attempt.state()),
            ("nonce", &attempt.derived("nonce")),
            ("code_challenge", &hash(&attempt.derived("verifier"))),
            ("code_challenge_method", "S256"),
        ];
        url.query_pairs_mut().extend_pairs(pairs);
        Ok(url.into())
    }

    /// Exchanges a code for tokens. The session ends after `lifetime_secs`, including all renewals.
    async fn redeem(
        &self,
        attempt: Attempt<'_>,
        state: &str,
        code: &str,
        lifetime_secs: u64,
    ) -> Result<Grant, FlowError> {
        if state != attempt.state() || code.is_empty() || code.len() > TEXT_BYTES_MAX {
            return Err(FlowError::Refused);
        }
        let Some(key) = session::keys(self.settings).into_iter().next() else {
            warn!("users cannot sign in, because no policy has all permissions");
            return Err(FlowError::Refused);
        };
        let verifier = attempt.derived("verifier");
        let grant = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", attempt.page),
            ("code_verifier", verifier.as_str()),
        ];
        let mut tokens = self.request_tokens(grant).await?;
        let id_token = self.validate_id_token(tokens.id_token.as_deref().unwrap_or_default()).await?;
        if id_token.text("nonce") != Some(attempt.derived("nonce").as_str()) {
            warn!("the OIDC provider's ID token has the wrong nonce");
            return Err(FlowError::Refused);
        }
        let renewal = Renewal {
            refresh_token: tokens.refresh_token.take().unwrap_or_default(),
            subject: id_token.text("sub").unwrap_or_default().to_owned(),
            ends_secs: self.now_ms / 1000 + lifetime_secs,
        };
        Ok(Grant { key, tokens, id_token: Some(id_token), renewal })
    }

    /// Exchanges a refresh token for new tokens.
    async fn refresh(&self, mut renewal: Renewal, key: SessionKey) -> Result<Grant, FlowError> {
        let grant = vec![("grant_type", "refresh_token"), ("refresh_token", renewal.refresh_token.as_str())];
        let mut tokens = self.request_tokens(grant).await?;
        let id_token = match &tokens.id_token {
            Some(text) => Some(self.validate_id_token(text).await?),
            None => None,
        };
        if id_token.as_ref().is_some_and(|claims| claims.text("sub").unwrap_or_default() != renewal.subject) {
            warn!("the OIDC provider's renewed ID token is for another user");
            return Err(FlowError::Refused);
        }
        // A provider that doesn't rotate refresh tokens sends none at a renewal.
        if let Some(next) = tokens.refresh_token.take() {
            renewal.refresh_token = next;
        }
        Ok(Grant { key, tokens, id_token, renewal })
    }

    /// Records whether the provider has refused the console's client, for the node's health.
    fn set_refused(&self, refused_ms: Option<u64>) {
        if self.registration.id == self.settings.sign_in().client_id {
            self.settings.issuer().set_client_refused(Provider::of(self.settings), refused_ms);
        }
    }

    /// Sends a grant to the token endpoint.
    async fn request_tokens(&self, grant: Vec<(&str, &str)>) -> Result<TokenResponse, FlowError> {
        let Registration { id, secret } = self.registration;
        let credentials =
            (!secret.is_empty() && !self.metadata.takes_secret_in_form()).then_some((id, secret));
        let mut form = grant;
        if credentials.is_none() {
            form.push(("client_id", id));
            if !secret.is_empty() {
                form.push(("client_secret", secret));
            }
        }
        let http = self.settings.issuer().client();
        let response =
            http.post(&self.metadata.token_endpoint, credentials, &form).await.map_err(unreachable)?;
        let status = response.status();
        let tokens: TokenResponse = serde_json::from_slice(response.body()).unwrap_or_default();
        let error = tokens.error.as_deref().unwrap_or_default();
        let description = tokens.error_description.as_deref().unwrap_or_default();
        if status.is_success() && error.is_empty() {
            self.set_refused(None);
            return Ok(tokens);
        }
        if error == "invalid_grant" {
            debug!(description, "the OIDC provider has rejected a code or a refresh token");
        } else {
            // An operator must fix this, for example a wrong client secret.
            warn!(client = id, %status, error, description, "the OIDC provider's token endpoint has returned an error");
            // Keycloak answers `unauthorized_client`, and Auth0 answers `access_denied` with status 401.
            if matches!(error, "invalid_client" | "unauthorized_client") || status.as_u16() == 401 {
                self.set_refused(Some(self.now_ms));
            }
        }
        Err(if is_temporary(status) { FlowError::Away } else { FlowError::Refused })
    }

    /// "ID Token Validation" of OpenID Connect Core 1.0, except for the nonce.
    async fn validate_id_token(&self, text: &str) -> Result<Claims, FlowError> {
        let validated = async {
            let provider = Provider::of(self.settings);
            let client_id = self.registration.id;
            let (token, claims) = claims::parse(text)?;
            claims.check(self.settings, &[client_id], self.now_ms / 1000)?;
            if claims.text("azp").is_some_and(|party| party != client_id) {
                return Err(LoginError::OtherResource);
            }
            self.settings.issuer().ensure_key(provider, token.key_id(), self.now_ms).await?;
            self.settings.issuer().verify(provider, &token)?;
            Ok(claims)
        };
        Ok(validated.await.inspect_err(|error| warn!(%error, "the OIDC provider's ID token is not valid"))?)
    }

    /// Reads the user's claims, from as many sources as are needed to find `claim`.
    async fn user_claims<'c>(
        &'c self,
        claim: &'c str,
        subject: &'c str,
        id_token: Option<Claims>,
        tokens: &TokenResponse,
    ) -> Result<UserClaims<'c>, FlowError> {
        let access_token = tokens.access_token.as_deref();
        let user =
            UserClaims::collect(self.settings, &self.metadata, claim, subject, id_token, access_token).await;
        if user.is_incomplete { Err(FlowError::Away) } else { Ok(user) }
    }

    /// Creates the next tokens of a console session.
    async fn open_console_session(&self, grant: Grant) -> Result<Session, FlowError> {
        let Grant { key, tokens, id_token, renewal } = grant;
        let lifetime = tokens.expires_in.as_u64().or_else(|| tokens.expires_in.as_str()?.parse().ok());
        let without_id_token = (self.now_ms / 1000).saturating_add(lifetime.unwrap_or(DEFAULT_LIFETIME_SECS));
        let expires = id_token.as_ref().map_or(without_id_token, Claims::expires).min(renewal.ends_secs);
        let claim = &self.settings.sign_in().people.claim;
        let user = self.user_claims(claim, &renewal.subject, id_token, &tokens).await?;
        let name = user.name();
        let mut policies = user.policies();
        if policies.len() > POLICIES_MAX {
            warn!(
                user = name,
                "a user's claims map to more than {POLICIES_MAX} policies, so only the first ones apply"
            );
            policies.truncate(POLICIES_MAX);
        }
        let Some(role) = user.role().or((!policies.is_empty()).then_some(Role::Member)) else {
            let claims = user.explain();
            warn!(
                user = name,
                %claims,
                "a user cannot sign in, because people.roles in the setting oidc gives the user no role"
            );
            return Err(FlowError::NoRole(name));
        };
        let is_renewable = !renewal.refresh_token.is_empty() && expires < renewal.ends_secs;
        let person = Person { name, role, policies, expires };
        let renewal = if is_renewable { key.encrypt(CONSOLE_RENEWAL, &renewal) } else { None };
        Ok(Session { token: key.sign(&person), person, renewal })
    }
}

fn hash(text: &str) -> String {
    URL_SAFE_NO_PAD.encode(digest(&SHA256, text.as_bytes()))
}

fn unreachable(error: RequestError) -> FlowError {
    warn!(%error, "the OIDC provider is unreachable");
    FlowError::Away
}

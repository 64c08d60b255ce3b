//! Gets and caches access tokens of OAuth 2.0, with client credentials or a refresh token.
//!
//! The cache's key is the whole token request including the secret, so a step gets only tokens that its own credentials
//! have earned. Tokens are never stored on disk.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_expression::Value;
use fleetline_outbound::{HttpClient, OutboundError, Scope, Url};
use fleetline_types::percent;
use fleetline_workflow::connectors::OAuth;
use http::Request;
use http::header::{ACCEPT, CONTENT_TYPE};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use tokio::sync::OnceCell;
use tokio::time::Instant;
use url::form_urlencoded::Serializer;

use super::content::first_of;
use super::outcome::{Failure, is_transient_status};
use crate::connections::parse_url;

const DEFAULT_AUTHORITY: &str = "https://login.microsoftonline.com";
const CLIENT_CREDENTIALS: (&str, &str) = ("grant_type", "client_credentials");
const FAILED: &str = "TokenRequestFailed";
/// The cache is emptied when it has this many tokens.
const TOKENS_MAX: usize = 256;
const TOKEN_BYTES_MAX: usize = 64 << 10;
/// A token is renewed this long before it expires.
const RENEWAL_MARGIN_SECS: u64 = 60;
const LIFETIME_SECS_MAX: i64 = 24 * 60 * 60;

/// A request for a token.
pub(super) struct Grant {
    url: Url,
    scope: Scope,
    form: Bytes,
    cache_key: Vec<u8>,
}

impl Grant {
    /// The grant for the authentication type `ActiveDirectoryOAuth`.
    pub(super) fn of_directory(authentication: &Value, scope: Scope) -> Result<Grant, Failure> {
        let required = |name: &str| {
            let text = Some(authentication[name].to_text()).filter(|text| !text.is_empty());
            text.ok_or_else(|| Failure::invalid(format!("authentication.{name} is required")))
        };
        let authority = required("authority").unwrap_or(DEFAULT_AUTHORITY.into());
        let mut url = format!("{}/", authority.trim_end_matches('/'));
        percent::encode_into(&mut url, &required("tenant")?);
        url.push_str("/oauth2/token");
        let (client, secret, audience) = (required("clientId")?, required("secret")?, required("audience")?);
        let fields = [
            CLIENT_CREDENTIALS,
            ("client_id", &*client),
            ("client_secret", &*secret),
            ("resource", &*audience),
        ];
        Grant::new(&url, scope, &fields)
    }

    /// The grant of an `oauth` connection.
    pub(super) fn of_connection(client: &OAuth, audience: &str) -> Result<Grant, Failure> {
        let has_refresh_token = !client.refresh_token.is_empty();
        let scope = match (client.scope.as_str(), audience.trim_end_matches('/')) {
            ("", _) if has_refresh_token => String::new(),
            ("", "") => "https://management.azure.com/.default".to_owned(),
            ("", audience) => format!("{audience}/.default"),
            (scope, _) => scope.to_owned(),
        };
        let mut fields = vec![
            if has_refresh_token { ("grant_type", "refresh_token") } else { CLIENT_CREDENTIALS },
            ("client_id", client.client_id.as_str()),
            ("client_secret", client.client_secret.as_str()),
            ("refresh_token", client.refresh_token.as_str()),
            ("scope", scope.as_str()),
        ];
        fields.retain(|(_, value)| !value.is_empty());
        Grant::new(&client.token_url, Scope::Standard, &fields)
    }

    fn new(url: &str, scope: Scope, fields: &[(&str, &str)]) -> Result<Grant, Failure> {
        let url = parse_url(url)?;
        let form = Serializer::new(String::new()).extend_pairs(fields).finish();
        let cache_key = digest(&SHA256, format!("{url} {form}").as_bytes()).as_ref().to_vec();
        Ok(Grant { url, scope, form: form.into(), cache_key })
    }

    async fn request(&self, client: &HttpClient) -> Result<Token, Failure> {
        let request = Request::post(self.url.as_str())
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .header(ACCEPT, "application/json")
            .body(self.form.clone())
            .map_err(|_| OutboundError::InvalidUrl)?;
        let requested = Instant::now();
        let response = client.send(request, self.scope).await.map_err(|error| {
            let message = format!("cannot reach the token endpoint: {error}");
            Failure { message, ..error.into() }
        })?;
        let status = response.status();
        let body = Value::from_json(response.body()).unwrap_or_default();
        if !status.is_success() {
            let reason = first_of(&body, &["error_description", "error"]).to_text();
            let message = format!("the token endpoint answered {status}: {reason:.300}");
            return Err(Failure {
                code: FAILED,
                message,
                is_transient: is_transient_status(status.as_u16()),
            });
        }
        let token =
            body["access_token"].as_str().filter(|token| (1..=TOKEN_BYTES_MAX).contains(&token.len()));
        let token = token
            .ok_or_else(|| Failure::permanent(FAILED, "the token endpoint returned no valid access_token"))?;
        let lifetime =
            body["expires_in"].to_integer().unwrap_or_default().clamp(0, LIFETIME_SECS_MAX).unsigned_abs();
        let renew_at = requested + Duration::from_secs(lifetime.saturating_sub(RENEWAL_MARGIN_SECS));
        Ok(Token { text: token.to_owned(), renew_at })
    }
}

struct Token {
    text: String,
    renew_at: Instant,
}

/// Concurrent steps share one token request and its result.
type Slot = Arc<OnceCell<Result<Token, Failure>>>;

/// The tokens of one node.
#[derive(Default)]
pub(super) struct Tokens(Mutex<HashMap<Vec<u8>, Slot>>);

impl Tokens {
    /// A cached or new access token.
    pub(super) async fn get(&self, client: &HttpClient, grant: &Grant) -> Result<String, Failure> {
        let slot = self.slot(grant);
        let token = slot.get_or_init(|| grant.request(client)).await;
        token.as_ref().map(|token| token.text.clone()).map_err(Failure::clone)
    }

    /// Drops a token that a server has rejected.
    pub(super) fn forget(&self, grant: &Grant) {
        self.0.lock().remove(&grant.cache_key);
    }

    fn slot(&self, grant: &Grant) -> Slot {
        let mut slots = self.0.lock();
        if let Some(slot) = slots.get(&grant.cache_key)
            && slot
                .get()
                .is_none_or(|token| token.as_ref().is_ok_and(|token| Instant::now() < token.renew_at))
        {
            return slot.clone();
        }
        if slots.len() >= TOKENS_MAX {
            slots.clear();
        }
        let slot = Slot::default();
        slots.insert(grant.cache_key.clone(), slot.clone());
        slot
    }
}

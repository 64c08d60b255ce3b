//! Logins with a token of the hub's identity provider (setting `oidc`). The token is the password, or the authentication
//! data of MQTT 5. With AUTH, a client can present a new token before the old token expires.

use std::time::Duration;

use fleetline_access::oidc;
use fleetline_access::oidc::ClientIdentity;
use fleetline_mqtt::{Auth, encode, reason};

use super::client::Client;
use super::connect_refusals::{Refusal, UNAVAILABLE};
use crate::close_reason::Close;
use crate::context::MqttContext;
use crate::token_expiry::TokenExpiry;

/// The name of the authentication method, which is the same as in Azure Event Grid.
pub(super) const METHOD: &str = "OAUTH2-JWT";

/// The claims of a valid token; `None` for anything else.
pub(super) async fn validate(context: &MqttContext, token: &[u8]) -> Result<Option<ClientIdentity>, Refusal> {
    let Some(text) = std::str::from_utf8(token).ok().filter(|text| oidc::jwt(text).is_some()) else {
        return Ok(None);
    };
    let settings = context.gateway.hub.leased_settings().await.map_err(|_| UNAVAILABLE)?;
    let now_ms = context.gateway.hub.credential_time_ms();
    oidc::fetch_keys(&settings, now_ms, Some(text)).await.map_err(|error| {
        tracing::debug!(%error, "a client's token can't be validated now");
        UNAVAILABLE
    })?;
    let validated = settings.validate_client(now_ms / 1000, text);
    Ok(validated.inspect_err(|error| tracing::debug!(%error, "a client's token is invalid")).ok())
}

/// When a token expires.
pub(super) fn expiry(context: &MqttContext, until_secs: u64) -> Option<TokenExpiry> {
    TokenExpiry::new(context, until_secs, Duration::ZERO)
}

/// Handles a re-authentication with a new token ([MQTT5-4.12.1]). Returns when the new token expires.
pub(super) async fn reauthenticate(
    client: &Client,
    auth: &Auth<'_>,
    output: &mut Vec<u8>,
) -> Result<Option<TokenExpiry>, Close> {
    if !client.has_method || auth.reason != reason::RE_AUTHENTICATE {
        return Err(Close::error(reason::PROTOCOL_ERROR, "auth"));
    }
    if auth.authentication_method != Some(METHOD) {
        // [MQTT5-4.12.1-1]
        return Err(Close::error(reason::BAD_AUTHENTICATION_METHOD, "authentication_method"));
    }
    let validated = validate(&client.context, auth.authentication_data.unwrap_or_default()).await;
    let identity = validated.map_err(|(_, code, why)| Close::error(code, why))?;
    let Some(identity) = identity.filter(|identity| client.rights.name() == Some(&identity.name)) else {
        return Err(Close::error(reason::NOT_AUTHORIZED, "bad_login"));
    };
    let answer = Auth { reason: reason::SUCCESS, authentication_method: Some(METHOD), ..Auth::default() };
    // This short packet can always be encoded.
    drop(encode::auth(output, &answer));
    Ok(expiry(&client.context, identity.until_secs))
}

//! The handlers of the console's API. Each has limits on its work, and answers with JSON.

mod concurrent;
mod declared_groups;
pub(crate) mod devices;
pub(crate) mod group_offsets;
pub(crate) mod groups;
pub(crate) mod newest_records;
pub(crate) mod record;
pub(crate) mod records;
pub(crate) mod sign_in;
pub(crate) mod status;
pub(crate) mod twins;

use fleetline_access::console_token::ConsoleSession;
use fleetline_hub::http::rest::{RestError, RestRequest, from_json};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::access;
use crate::console::Console;
use crate::error;
use crate::limits::FEED_CONNECTION_TTL;

/// The parameter `limit`, between 1 and `max`.
fn limit(call: &RestRequest, default: usize, max: usize) -> Result<usize, RestError> {
    Ok(call.query.number::<usize>("limit")?.map_or(default, |limit| limit.clamp(1, max)))
}

/// The request's body, which is JSON.
fn body<T: DeserializeOwned>(call: &RestRequest) -> Result<T, RestError> {
    from_json(call.buffered_body())
        .map_err(|error| RestError::invalid(format!("invalid request body: {error}")))
}

/// The status of the functions.
pub(crate) async fn functions(console: &Console) -> Result<Value, RestError> {
    let functions = console.functions.as_ref().ok_or_else(|| error::absent("functions"))?;
    Ok(functions.status().await)
}

/// A token with which the page calls the hub's REST API as the same policy or user. Changes made in the console therefore
/// pass the same authorization and audit as those of any service.
pub(crate) fn hub_token(
    console: &Console,
    session: &ConsoleSession,
    call: &RestRequest,
) -> Result<Value, RestError> {
    let settings = console.devices.settings();
    let own = call.bearer_token().unwrap_or_default();
    let (authorization, expires) =
        access::hub_token(session, &settings, own, console.devices.credential_time_ms() / 1000)
            .ok_or_else(error::unauthorized)?;
    Ok(json!({ "authorization": authorization, "expires": expires, "host": settings.host_name }))
}

/// The URL of the live feed and a token for it.
pub(crate) async fn negotiate(
    console: &Console,
    session: &ConsoleSession,
    call: &RestRequest,
) -> Result<Value, RestError> {
    let live = console.live.as_ref().ok_or_else(|| error::absent("live feed"))?;
    let latest = console.devices.credential_time_ms() / 1000 + FEED_CONNECTION_TTL.as_secs();
    let (url, token) = live.negotiate(session.name(), session.expires.min(latest));
    // The token lasts until the settings change. They may already be newer than those that have authorized the caller.
    call.confirm_caller().await?;
    Ok(json!({ "url": url, "accessToken": token }))
}

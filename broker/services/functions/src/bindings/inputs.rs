//! Input bindings: what a function gets beside its trigger.
//!
//! | binding | value |
//! |---|---|
//! | `twin` | the twin of `deviceId` (an expression; by default the trigger's device), as the service API has it |
//! | `signalRConnectionInfo` | `{"url","accessToken"}` for `hubName` and `userId`, with those claims of `idToken` that `claimTypeList` names |
//! | `signalRNegotiation` | `{"endpoints":[…]}` with the same as each one's `connectionInfo`, for functions that choose one |
//! | `signalREndpoints` | a list of endpoints, for functions that choose where an output goes |
//! | `durableClient` | the addresses of the management API of Durable Functions |
//! | `blob`, `table`, `cosmosDB` | see `external_inputs.rs` |
//!
//! An app in Azure may have several SignalR services, called endpoints. Here the hub is the only endpoint.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use fleetline_bindings::signalr_api::ConnectionInfo;
use fleetline_bindings::user_session;
use fleetline_devices::search::twin_json;
use fleetline_devices::{Ask, DeviceKey, Request};
use fleetline_hub::devices::hub::answered;
use fleetline_hub::memory_pool::Reservation;
use fleetline_runtime::retry::retry;
use fleetline_types::partition_of_key;
use fleetline_worker::{Binding, Value};
use serde_json::{Map, Value as Json, json};

use crate::bindings::caller::Caller;
use crate::bindings::{dotnet, external_inputs};
use crate::config::expression::Scope;
use crate::context::Core;
use crate::durable::{ManagementUrls, client_binding, is_client};
use crate::external::ExternalError;
use crate::options::REQUEST_RETRIES;
use crate::principal_headers;

/// The lifetime of the access token in a connection info.
const CONNECTION_TTL: Duration = Duration::from_secs(60 * 60);
/// The path at which SignalR clients connect.
const CLIENT_PATH: &str = "/client/";

/// Why a function's inputs can't be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InputError {
    /// The binding is wrong, or the trigger lacks a value. A retry fails too.
    #[error("input {name}: {reason}")]
    Wrong { name: String, reason: String },
    /// The hub or an external service doesn't answer now.
    #[error("input {name}: {reason}")]
    Passing { name: String, reason: String },
}

/// Values of all inputs, by name. Also completes the trigger's metadata for the function's worker.
///
/// Keep the reservation until the worker has answered.
pub(crate) async fn read(
    caller: Caller<'_>,
    scope: &Scope,
    metadata: &mut Vec<(String, Value)>,
) -> Result<(Vec<(String, Value)>, Option<Reservation>), InputError> {
    let Caller { core, spec, .. } = caller;
    let mut reservation = None;
    if let Some(external) = spec.external.values().flatten().next() {
        // A function doesn't start if its outputs couldn't be delivered.
        core.external.check_allowed().map_err(|error| external_error(&external.binding, error))?;
        let bytes: usize = spec.external.values().flatten().map(|input| input.input_bytes_max()).sum();
        let reserved = spec.input_budget.reserve(&core.devices.memory_pool(), bytes).await;
        reservation = Some(reserved.map_err(|error| external_error(&external.binding, error))?);
    }
    if caller.is_dotnet {
        dotnet::unquote(metadata);
    }
    let mut values = Vec::new();
    for binding in spec.inputs() {
        let value = if let Some(input) = spec.external.get(&binding.name) {
            let input = input.as_ref().map_err(|reason| wrong(binding, reason))?;
            // Boxed, so that the invocations of other functions don't carry this large future.
            let reading = Box::pin(external_inputs::read(caller, input, scope, metadata));
            reading.await.map_err(|error| external_error(binding, error))?
        } else if binding.is("twin") {
            twin(core, binding, scope).await?
        } else if binding.is("signalRConnectionInfo") {
            Value::json(&connection_json(&connection_info(caller, binding, scope)?))
        } else if binding.is("signalRNegotiation") {
            let info = connection_info(caller, binding, scope)?;
            let mut endpoint = endpoint(&info);
            endpoint["connectionInfo"] = connection_json(&info);
            Value::json(&json!({ "endpoints": [endpoint] }))
        } else if binding.is("signalREndpoints") {
            Value::json(&json!([endpoint(&connection_info(caller, binding, scope)?)]))
        } else if is_client(binding) {
            Box::pin(durable_client(caller, binding)).await?
        } else {
            // Only an app that was stored before deployments were validated gets here (`deploy/validate.rs`).
            return Err(wrong(binding, format!("inputs of type {} are not supported", binding.kind)));
        };
        values.push((binding.name.clone(), value));
    }
    if let Some(reservation) = &mut reservation {
        reservation.resize(values.iter().map(|(_, value)| value.size()).sum());
    }
    Ok((values, reservation))
}

fn external_error(binding: &Binding, error: ExternalError) -> InputError {
    match error {
        ExternalError::Unavailable(reason) => InputError::Passing { name: binding.name.clone(), reason },
        ExternalError::Rejected(reason) => wrong(binding, reason),
    }
}

fn wrong(binding: &Binding, reason: impl Into<String>) -> InputError {
    InputError::Wrong { name: binding.name.clone(), reason: reason.into() }
}

fn expanded(binding: &Binding, scope: &Scope, key: &str) -> Result<Option<String>, InputError> {
    let text = binding.text(key).filter(|text| !text.is_empty());
    text.map(|text| scope.expand(text).map_err(|error| wrong(binding, error.to_string()))).transpose()
}

async fn durable_client(caller: Caller<'_>, binding: &Binding) -> Result<Value, InputError> {
    let Caller { core, app, keys, .. } = caller;
    let passing =
        |error: std::io::Error| InputError::Passing { name: binding.name.clone(), reason: error.to_string() };
    let listener = core.durable.listen(&core.kinds).await.map_err(passing)?;
    let origin = caller.origin.map_or_else(|| core.origin(), str::to_owned);
    let urls = ManagementUrls::new(&origin, app, &keys.read().durable);
    Ok(Value::Text(client_binding(listener, app, &urls).to_string()))
}

async fn twin(core: &Core, binding: &Binding, scope: &Scope) -> Result<Value, InputError> {
    let device = match expanded(binding, scope, "deviceId")? {
        Some(device) => device,
        None => scope.expand("{deviceId}").map_err(|error| wrong(binding, error.to_string()))?,
    };
    let module = expanded(binding, scope, "moduleId")?.unwrap_or_default();
    let partition = partition_of_key(device.as_bytes(), core.devices.partitions());
    let key = DeviceKey { device, module };
    let ask = Ask { key, epoch: 0, after: 0, limit: 1 };
    let passing = |reason: String| InputError::Passing { name: binding.name.clone(), reason };
    let answer = retry(REQUEST_RETRIES, || core.devices.ask(partition, Request::Get(ask.clone())))
        .await
        .map_err(|error| passing(error.to_string()))?;
    let answer = answered(answer).map_err(|error| wrong(binding, error.to_string()))?;
    match answer.views.first() {
        Some(view) => {
            twin_json(view).map(|json| Value::json(&json)).map_err(|error| wrong(binding, error.to_string()))
        }
        // A missing twin is passed as `null`.
        None => Ok(Value::Json("null".into())),
    }
}

fn connection_info(
    caller: Caller<'_>,
    binding: &Binding,
    scope: &Scope,
) -> Result<ConnectionInfo, InputError> {
    let hub =
        expanded(binding, scope, "hubName")?.ok_or_else(|| wrong(binding, "the binding has no hubName"))?;
    // `{headers.x-ms-client-principal-id}` is missing for an anonymous caller, who then has no user ID.
    let user = expanded(binding, scope, "userId").unwrap_or_default();
    let user = user.as_deref().filter(|user| !user.is_empty());
    let token = expanded(binding, scope, "idToken").unwrap_or_default();
    let mut claims = token.map(|token| claims(&token, binding.property("claimTypeList"))).unwrap_or_default();
    let header = |name: &str| scope.expand(&format!("{{headers.{name}}}")).ok();
    // The stamp is from the moment when the session was verified. A slow request must not get the stamp of later sessions.
    claims.retain(|(kind, _)| kind != user_session::CLAIM);
    claims.extend(header(principal_headers::SESSION).map(|stamp| (user_session::CLAIM.to_owned(), stamp)));
    let core = caller.core;
    let negotiated = match header(principal_headers::EXPIRES).and_then(|secs| secs.parse::<u64>().ok()) {
        // Neither the token nor the connection outlasts the session of a signed-in user.
        Some(end_secs) => {
            let left = Duration::from_secs(end_secs.saturating_sub(core.devices.credential_time_ms() / 1000));
            core.realtime.negotiate_until(&hub, user, &claims, CONNECTION_TTL.min(left), end_secs)
        }
        None => core.realtime.negotiate(&hub, user, &claims, CONNECTION_TTL),
    };
    let mut info = negotiated.map_err(|error| wrong(binding, error.to_string()))?;
    // The token is valid on every port of the node.
    if let Some((origin, path_at)) = caller.origin.zip(info.url.find(CLIENT_PATH)) {
        info.url.replace_range(..path_at, origin);
    }
    Ok(info)
}

fn connection_json(info: &ConnectionInfo) -> Json {
    json!({ "url": info.url, "accessToken": info.access_token })
}

/// The hub, in the form in which Azure's SignalR extension describes an endpoint.
fn endpoint(info: &ConnectionInfo) -> Json {
    let address = info.url.split_once(CLIENT_PATH).map_or(info.url.as_str(), |(address, _)| address);
    json!({ "endpointType": "Primary", "name": "", "endpoint": address, "online": true })
}

/// The requested claims of a JWT; empty for an invalid token. As in Azure's extension, the signature isn't verified: a
/// proxy in front of the function must do that.
fn claims(token: &str, wanted: Option<&Json>) -> Vec<(String, String)> {
    let wanted: Vec<&str> = match wanted {
        Some(Json::Array(list)) => list.iter().filter_map(Json::as_str).collect(),
        Some(Json::String(text)) => text.split(',').map(str::trim).collect(),
        _ => Vec::new(),
    };
    let payload =
        token.split('.').nth(1).and_then(|part| URL_SAFE_NO_PAD.decode(part.trim_end_matches('=')).ok());
    let payload = payload.and_then(|bytes| serde_json::from_slice::<Map<String, Json>>(&bytes).ok());
    let text = |value: &Json| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let mut found = Vec::new();
    for (name, value) in payload.into_iter().flatten().filter(|(name, _)| wanted.contains(&name.as_str())) {
        match value {
            // Each element becomes one claim, as in .NET.
            Json::Array(list) => found.extend(list.iter().map(|value| (name.clone(), text(value)))),
            value => found.push((name, text(&value))),
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_of_a_token() {
        let payload = json!({ "role": ["driver", "admin"], "age": 7, "name": "Ä", "other": "x" }).to_string();
        let token = format!("e30.{}.sig", URL_SAFE_NO_PAD.encode(payload));
        let expected = [("age", "7"), ("name", "Ä"), ("role", "driver"), ("role", "admin")];
        let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let mut found = claims(&token, Some(&json!(["role", "age", "name", "missing"])));
        found.sort_by(|one, other| one.0.cmp(&other.0));
        assert_eq!(found, expected);
        assert_eq!(claims(&token, Some(&json!("age, name"))).len(), 2);
        for (token, wanted) in
            [(token.as_str(), None), ("", Some(json!(["a"]))), ("a.b.c", Some(json!(["a"])))]
        {
            assert_eq!(claims(token, wanted.as_ref()), [], "{token}");
        }
    }
}

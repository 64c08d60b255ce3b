//! The demo's route: it copies the positions of high aircraft to a named stream, so it needs no outside server.
//!
//! A later run of the demo leaves the setting `routing` as the user has changed it.

use fleetline_cli::{Call, CliError, Rest};
use http::{Method, StatusCode};
use serde_json::{Value, json};

use crate::retry;

/// The name of the route, of its endpoint and of the stream.
pub(crate) const NAME: &str = "high-flyers";
pub(crate) const CONDITION: &str = "$body.altitude >= 38000";

fn setting() -> Value {
    let select = "$body.callsign AS callsign, $body.altitude AS altitude, $body.latitude AS latitude, $body.longitude AS longitude";
    json!({
        "routes": [{ "name": NAME, "source": "DeviceMessages", "condition": CONDITION, "select": select, "endpointNames": [NAME] }],
        "endpoints": { NAME: { "kind": "stream", "stream": NAME } },
    })
}

/// Creates the stream and the route, unless the hub has an endpoint already. Returns whether it has created them.
///
/// # Errors
/// If the hub rejects a request.
pub(crate) async fn ensure(rest: &mut Rest) -> Result<bool, CliError> {
    let routing = |method| Call::new(method, &["hub", "settings", "routing"]);
    let stored = retry::call(rest, routing(Method::GET)).await?;
    if stored.json()?["endpoints"].as_object().is_some_and(|endpoints| !endpoints.is_empty()) {
        return Ok(false);
    }
    // A conflict means that the user has created this stream with more partitions.
    let stream = Call::new(Method::PUT, &["hub", "streams", NAME]).json(&json!({ "partitions": 1 }));
    retry::call_tolerating(rest, stream, StatusCode::CONFLICT).await?;
    // A failed precondition means that an attempt without a response has written the setting.
    let write = routing(Method::PUT).json(&setting()).if_match(stored.header("etag").unwrap_or("*"))?;
    retry::call_tolerating(rest, write, StatusCode::PRECONDITION_FAILED).await?;
    Ok(true)
}

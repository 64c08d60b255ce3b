//! Sends an orchestrator's HTTP requests through the node's outbound client.
//!
//! A polled `Location` of another origin gets none of the request's headers, and its host must be public or listed in
//! `outbound_networks`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use fleetline_functions::workflow_api::DURABLE_VALUE_BYTES_MAX;
use fleetline_hub::memory_pool::Account;
use fleetline_outbound::{HttpClient, HttpOptions, Scope, Url};
use fleetline_values::parse_retry_after;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, DATE, LOCATION, RETRY_AFTER, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderValue, Request, StatusCode};
use serde_json::json;

use super::calls::Reply;
use super::journal::{HttpRequest, Outcome, to_raw};

pub(super) const OPTIONS: HttpOptions = HttpOptions {
    timeout: Duration::from_secs(120),
    response_bytes_max: DURABLE_VALUE_BYTES_MAX,
    idle_connections_per_host: 64,
};
/// The interval between polls if the server names none, as in Azure.
const POLL_SECONDS: u64 = 30;

/// Sends the request, or polls `location` for its result. A response with any status becomes
/// `{statusCode, headers, content}`.
pub(super) async fn send(
    client: &HttpClient,
    memory: &Account,
    call: HttpRequest,
    location: Option<String>,
) -> Result<Reply, String> {
    let parse = |url: &str| Url::parse(url).map_err(|error| format!("the URL is invalid: {error}"));
    let url = parse(location.as_ref().unwrap_or(&call.uri))?;
    let is_same_origin = url.origin() == parse(&call.uri)?.origin();
    let (method, content) =
        if location.is_some() { ("GET", None) } else { (call.method.as_str(), call.content) };
    let mut head = Request::builder().method(method).uri(url.as_str());
    for (name, value) in call.headers.iter().filter(|_| is_same_origin) {
        head = head.header(name, value);
    }
    let mut request =
        head.body(Bytes::from(content.unwrap_or_default())).map_err(|error| error.to_string())?;
    request.headers_mut().remove(CONTENT_LENGTH);
    request.headers_mut().remove(TRANSFER_ENCODING);
    if !request.body().is_empty() {
        request.headers_mut().entry(CONTENT_TYPE).or_insert(HeaderValue::from_static("application/json"));
    }
    let scope = if is_same_origin { Scope::Standard } else { Scope::PublicOrListed };
    let mut reservation = None;
    let has_memory = async { reservation = Some(memory.reserve(DURABLE_VALUE_BYTES_MAX).await) };
    let response = client.send_with(request, scope, has_memory).await.map_err(|error| error.to_string())?;
    let header = |name| response.headers().get(name).and_then(|value| value.to_str().ok());
    if let Some(next) = header(LOCATION).filter(|_| call.polls && response.status() == StatusCode::ACCEPTED) {
        let location =
            url.join(next).map_err(|error| format!("the Location of the response is invalid: {error}"))?;
        let delay = header(RETRY_AFTER).and_then(|text| parse_retry_after(text, header(DATE), None).ok());
        let seconds = delay.map_or(POLL_SECONDS, |delay| delay.as_secs_f64().ceil() as u64);
        return Ok(Reply::Accepted {
            location: location.into(),
            delay_ms: seconds.max(1).saturating_mul(1000),
        });
    }
    let result = to_raw(&json!({
        "statusCode": response.status().as_u16(),
        "headers": capitalized(response.headers()),
        "content": String::from_utf8_lossy(response.body()),
    }));
    drop(reservation);
    Ok(Reply::Finished(Outcome::Returned(result)))
}

/// The headers with names such as `Content-Type`, because Python code looks them up by that spelling.
fn capitalized(headers: &HeaderMap) -> BTreeMap<String, String> {
    let word = |word: &str| {
        word.split_at_checked(1).map_or_else(String::new, |(first, rest)| first.to_uppercase() + rest)
    };
    let pairs = headers.keys().map(|name| {
        let words: Vec<_> = name.as_str().split('-').map(word).collect();
        let values: Vec<_> =
            headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes())).collect();
        (words.join("-"), values.join(", "))
    });
    pairs.collect()
}

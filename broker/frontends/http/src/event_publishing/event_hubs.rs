//! The REST API of Azure Event Hubs for senders: one event in the body, or a batch in JSON.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::bag::SystemProperty;
use http::{StatusCode, header};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::{BODY_BYTES_MAX, Event, Target};
use crate::call::Call;
use crate::errors;
use crate::reply::{self, Answer};
use crate::request_header_case::APPLICATION_PREFIX;

const BATCH_MEDIA_TYPE: &str = "application/vnd.microsoft.servicebus.json";
/// The media types that Azure's samples and `curl` send with any body. They say nothing about the event.
const MEANINGLESS_MEDIA_TYPES: [&str; 3] = ["", "application/atom+xml", "application/x-www-form-urlencoded"];
/// The length of a partition key.
const KEY_CHARS_MAX: usize = 128;

/// Headers of HTTP, browsers and proxies. Every other header is an application property.
const TRANSPORT_HEADERS: [&str; 18] = [
    "authorization",
    "brokerproperties",
    "cache-control",
    "connection",
    "cookie",
    "date",
    "expect",
    "forwarded",
    "host",
    "keep-alive",
    "origin",
    "pragma",
    "referer",
    "te",
    "transfer-encoding",
    "upgrade",
    "user-agent",
    "via",
];
const TRANSPORT_PREFIXES: [&str; 7] = ["accept", "aeg-", "cf-", "content-", "proxy-", "sec-", "x-"];

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BrokerProperties {
    partition_key: Option<String>,
    message_id: Option<String>,
    correlation_id: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BatchItem {
    body: Box<RawValue>,
    user_properties: Option<BTreeMap<String, Value>>,
    broker_properties: Option<BrokerProperties>,
}

pub(super) async fn send(call: &mut Call) -> Answer {
    let target = Target::any(call).await?;
    let index = call.params.find("partition").map(|text| partition(text, target.partitions)).transpose()?;
    let mut events = if call.media_type() == BATCH_MEDIA_TYPE {
        batch(&call.read_json(BODY_BYTES_MAX).await?)?
    } else {
        let body = call.read_body(BODY_BYTES_MAX).await?;
        vec![single(call, body)?]
    };
    let common = broker_properties(call)?.partition_key;
    for (position, event) in events.iter_mut().enumerate() {
        match (call.params.find("publisher"), &common) {
            (Some(publisher), _) => publisher.clone_into(&mut event.key),
            (None, Some(key)) if event.key.is_empty() => event.key.clone_from(key),
            _ => {}
        }
        if event.key.chars().count() > KEY_CHARS_MAX {
            let text = format!("event {position}: a partition key has at most {KEY_CHARS_MAX} characters");
            return Err(RestError::invalid(text));
        }
    }
    target.store(call, index, &events).await?;
    Ok(reply::empty(StatusCode::CREATED))
}

fn partition(text: &str, partitions: u32) -> Result<u32, RestError> {
    let index = text.parse::<u32>().ok().filter(|index| *index < partitions);
    let last = partitions.saturating_sub(1);
    index.ok_or_else(|| RestError::invalid(format!("there is no partition {text:?}: use 0 to {last}")))
}

fn broker_properties(call: &Call) -> Result<BrokerProperties, RestError> {
    let Some(value) = call.headers.get("brokerproperties") else { return Ok(BrokerProperties::default()) };
    serde_json::from_slice(value.as_bytes())
        .map_err(|error| errors::malformed("the header BrokerProperties", &error))
}

fn event(broker: BrokerProperties, body: Bytes) -> Event {
    let ids = [
        (SystemProperty::MessageId, broker.message_id),
        (SystemProperty::CorrelationId, broker.correlation_id),
    ];
    let system = ids.into_iter().filter_map(|(property, id)| Some((property, id?))).collect();
    Event { key: broker.partition_key.unwrap_or_default(), system, properties: Vec::new(), body }
}

fn single(call: &Call, body: Bytes) -> Result<Event, RestError> {
    let mut event = event(broker_properties(call)?, body);
    if !MEANINGLESS_MEDIA_TYPES.contains(&call.media_type().as_str()) {
        let content_type = call.header(header::CONTENT_TYPE.as_str()).unwrap_or_default();
        event.system.push((SystemProperty::ContentType, content_type.to_owned()));
    }
    for (name, value) in call.spelled_headers() {
        let Some(name) = property_name(name) else { continue };
        // Azure's clients put a text in quotes.
        let text = serde_json::from_slice::<String>(value.as_bytes())
            .unwrap_or_else(|_| String::from_utf8_lossy(value.as_bytes()).into_owned());
        event.properties.push((name.to_owned(), text));
    }
    Ok(event)
}

/// The application property that a header sets. Only names after `iothub-app-` arrive with their case.
fn property_name(header: &str) -> Option<&str> {
    let lower = header.to_ascii_lowercase();
    if lower.starts_with(APPLICATION_PREFIX) {
        return header.get(APPLICATION_PREFIX.len()..).filter(|name| !name.is_empty());
    }
    let is_transport = TRANSPORT_HEADERS.contains(&lower.as_str())
        || TRANSPORT_PREFIXES.iter().any(|prefix| lower.starts_with(prefix));
    (!is_transport).then_some(header)
}

fn batch(body: &[u8]) -> Result<Vec<Event>, RestError> {
    let items: Vec<BatchItem> =
        serde_json::from_slice(body).map_err(|error| errors::malformed("the batch", &error))?;
    if items.is_empty() {
        return Err(RestError::invalid("the batch has no events"));
    }
    let convert = |item: BatchItem| {
        // A body that isn't a string is stored as its JSON.
        let body =
            serde_json::from_str::<String>(item.body.get()).unwrap_or_else(|_| item.body.get().to_owned());
        let as_text = |(name, value): (String, Value)| match value {
            Value::String(text) => (name, text),
            other => (name, other.to_string()),
        };
        let properties = item.user_properties.unwrap_or_default().into_iter().map(as_text).collect();
        Event { properties, ..event(item.broker_properties.unwrap_or_default(), body.into()) }
    };
    Ok(items.into_iter().map(convert).collect())
}

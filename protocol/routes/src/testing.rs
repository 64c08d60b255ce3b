//! The route tests of Azure's management API, `$testall` and `$testnew`. They evaluate routes for a message in the request.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fleetline_batch::RecordRef;
use fleetline_topics::message::{Outgoing, property};
use fleetline_types::{Offset, PartitionId, TimestampMs};
use fleetline_values::{parse_bool, parse_time};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::budget::within;
use crate::message::{SystemField, into_text};
use crate::row::MessageRow;
use crate::rule::Rule;
use crate::setting::{BUILT_IN, BuiltIn, InvalidField, Route, Routing, Source};
use crate::{FALLBACK_ROUTE, Message, Origin};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Request {
    routing_source: Option<Source>,
    route: Option<Route>,
    #[serde(default)]
    message: TestMessage,
    twin: Option<Value>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct TestMessage {
    /// The API has a string. Any other JSON value is accepted as the body too.
    body: Option<Value>,
    /// A binary body, which replaces `body`.
    body_base64: Option<String>,
    app_properties: BTreeMap<String, String>,
    system_properties: BTreeMap<String, String>,
}

/// Answers `$testall` with the enabled routes of `routing` that match.
///
/// # Errors
/// The request is malformed, or the items of its message need too much work.
pub fn test_all(routing: &Routing, request: &[u8], now: TimestampMs) -> Result<Value, String> {
    let request = parse(request)?;
    let source = request.routing_source.unwrap_or_default();
    let message = request.message.to_message(source, now)?;
    let fallback = Route {
        name: FALLBACK_ROUTE.to_owned(),
        condition: routing.fallback_route.condition.clone(),
        endpoint_names: vec![BUILT_IN.to_owned()],
        is_enabled: routing.fallback_route.is_enabled && routing.built_in == BuiltIn::Routed,
        ..Route::default()
    };
    let matched = within(usize::MAX, |budget| {
        let row = MessageRow::new(&message, request.twin.as_ref(), budget);
        let is_match = |route: &Route| {
            route.is_enabled
                && route.source == source
                && Rule::new(route).is_ok_and(|rule| matches(&rule, &row))
        };
        let mut matched: Vec<&Route> = routing.routes.iter().filter(|route| is_match(route)).collect();
        if matched.is_empty() && is_match(&fallback) {
            matched.push(&fallback);
        }
        budget.check().map(|()| matched)
    })?;
    Ok(json!({ "routes": matched.iter().map(|route| json!({ "properties": route })).collect::<Vec<_>>() }))
}

/// Answers `$testnew`: whether the route in the request matches, or where its mistake is.
///
/// # Errors
/// The request is malformed, or the items of its message need too much work.
pub fn test_new(request: &[u8], now: TimestampMs) -> Result<Value, String> {
    let request = parse(request)?;
    let route = request.route.ok_or("the request has no route")?;
    let message = request.message.to_message(route.source, now)?;
    match Rule::new(&route) {
        Ok(rule) => {
            let is_match = within(usize::MAX, |budget| {
                let is_match = matches(&rule, &MessageRow::new(&message, request.twin.as_ref(), budget));
                budget.check().map(|()| is_match)
            })?;
            Ok(json!({ "result": is_match.to_string() }))
        }
        Err(InvalidField { field, error }) => {
            let position = json!({ "line": error.line, "column": error.column });
            let error = json!({
                "message": format!("{field}: {}", error.message),
                "severity": "error",
                "location": { "start": position, "end": position },
            });
            Ok(json!({ "result": "undefined", "details": { "compilationErrors": [error] } }))
        }
    }
}

/// A topic filter is applied only if the test message has a topic. A body that can't be decoded doesn't match.
fn matches(rule: &Rule, row: &MessageRow<'_>) -> bool {
    let has_topic = row.message.topic().is_some_and(|topic| !topic.is_empty());
    (!has_topic || rule.reads(Source::Topics, row.message))
        && rule.matches(row)
        && row.decode_error().is_none()
}

fn parse(request: &[u8]) -> Result<Request, String> {
    let malformed = |error: serde_json::Error| format!("the request is malformed: {error}");
    let request = request.strip_prefix("\u{feff}".as_bytes()).unwrap_or(request);
    let mut request: Value = serde_json::from_slice(request).map_err(malformed)?;
    for part in ["/route", "/message", ""] {
        // Azure's clients write null for a field that isn't set.
        if let Some(Value::Object(fields)) = request.pointer_mut(part) {
            fields.retain(|_, value| !value.is_null());
        }
    }
    serde_json::from_value(request).map_err(malformed)
}

impl TestMessage {
    fn to_message(&self, source: Source, now: TimestampMs) -> Result<Message, String> {
        let origin = if source == Source::Topics { Origin::Topics } else { Origin::Devices };
        let mut mqtt = Outgoing::default();
        let mut system = Vec::new();
        let mut enqueued = now;
        for (name, value) in &self.system_properties {
            let Some(field) = SystemField::named(name.trim_start_matches('$')) else { continue };
            match field {
                SystemField::Topic | SystemField::PartitionKey => mqtt.topic = value,
                SystemField::Qos => mqtt.qos = value.parse().map_err(|_| "qos must be 0, 1 or 2")?,
                SystemField::Retain => {
                    mqtt.retain = parse_bool(value).map_err(|error| format!("retain: {error}"))?
                }
                SystemField::EnqueuedTime => {
                    enqueued =
                        TimestampMs(parse_time(value).map_err(|error| format!("enqueuedTime: {error}"))?);
                }
                SystemField::ContentType if origin == Origin::Topics => {
                    system.push((property::CONTENT_TYPE, value.as_bytes()))
                }
                SystemField::Mqtt(number) => system.push((number, value.as_bytes())),
                _ => system.extend(field.property().map(|stored| (stored.number(), value.as_bytes()))),
            }
        }
        let properties: Vec<_> =
            self.app_properties.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect();
        let body = match &self.body_base64 {
            Some(encoded) => STANDARD.decode(encoded).map_err(|error| format!("bodyBase64: {error}"))?,
            None => self.body.clone().map(into_text).unwrap_or_default().into_bytes(),
        };
        let record = RecordRef { system: &system, properties: &properties, body: &body, ..mqtt.record(now) };
        let record = record.alone().ok_or("the message has too many or too large properties")?;
        Ok(Message { origin, partition: PartitionId(0), offset: Offset(0), enqueued, record })
    }
}

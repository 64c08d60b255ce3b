//! A message as the `data` of an Event Grid event, for webhooks and for the triggers of functions.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde_json::value::RawValue;

use crate::Output;
use crate::setting::Source;

/// Event Grid's names of system properties. The other properties keep the names that routes use.
const GRID_NAMES: [(&str, &str); 10] = [
    ("connectionDeviceId", "iothub-connection-device-id"),
    ("connectionModuleId", "iothub-connection-module-id"),
    ("connectionAuthMethod", "iothub-connection-auth-method"),
    ("connectionDeviceGenerationId", "iothub-connection-auth-generation-id"),
    ("enqueuedTime", "iothub-enqueuedtime"),
    ("contentType", "iothub-content-type"),
    ("contentEncoding", "iothub-content-encoding"),
    ("messageSource", "iothub-message-source"),
    ("messageId", "message-id"),
    ("correlationId", "correlation-id"),
];

/// The `data` of an event for a message.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MessageData<'a> {
    body: Body<'a>,
    /// Tells an encoded body from a JSON string.
    #[serde(skip_serializing_if = "Option::is_none")]
    body_encoding: Option<&'static str>,
    properties: BTreeMap<Cow<'a, str>, Cow<'a, str>>,
    system_properties: BTreeMap<&'static str, String>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Body<'a> {
    Json(&'a RawValue),
    Base64(String),
}

/// The `data` of the Event Grid event for a message.
pub fn message_data(output: &Output) -> impl Serialize {
    let renamed = |(name, value): (&'static str, String)| {
        (GRID_NAMES.iter().find(|(known, _)| *known == name).map_or(name, |(_, grid_name)| *grid_name), value)
    };
    let mut system_properties: BTreeMap<_, _> = output.system().into_iter().map(renamed).collect();
    if output.message.source() == Some(Source::DeviceMessages) {
        system_properties.insert("iothub-message-source", "Telemetry".to_owned());
    }
    let body = output.json_body().map_or_else(|| Body::Base64(STANDARD.encode(output.body())), Body::Json);
    let body_encoding = matches!(body, Body::Base64(_)).then_some("base64");
    MessageData { body, body_encoding, properties: output.text_properties(), system_properties }
}

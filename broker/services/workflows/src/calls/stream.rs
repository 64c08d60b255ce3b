//! The shapes of the Service Bus and Event Hubs connectors, for connections of kind `stream`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use fleetline_expression::Value;
use fleetline_workflow::connectors::{ReceiveShape, Stream};

use super::content::{first_of, path_argument};
use super::hub_changes::{Effect, with_encoded};
use super::outcome::Failure;

/// The records that an action sends.
pub(super) fn send(connection: &Stream, inputs: &Value) -> Result<Effect, Failure> {
    let parameters = &inputs["parameters"];
    let path = inputs["path"].as_str();
    let (entity, messages, partition_key) = match path {
        Some(path) => {
            let entity = path_argument(path.trim_start_matches('/').split('/').next().unwrap_or_default());
            (entity, &inputs["body"], &inputs["queries"]["partitionKey"])
        }
        None => (
            first_of(parameters, &["entityName", "eventHubName"]).to_text().into_owned(),
            first_of(parameters, &["message", "messages", "eventData", "eventDatas"]),
            &parameters["partitionKey"],
        ),
    };
    let messages = messages.as_array().unwrap_or(std::slice::from_ref(messages));
    let events = messages.iter().map(|message| event(message, partition_key, path.is_some()));
    let stream = if connection.stream.is_empty() { entity } else { connection.stream.clone() };
    Ok(Effect::Events { stream, events: events.collect::<Result<_, _>>()? })
}

/// The content of a managed connector's message is in Base64.
fn event(message: &Value, partition_key: &Value, is_managed: bool) -> Result<Value, Failure> {
    let properties = first_of(message, &["Properties", "userProperties"]);
    if message.as_object().is_none() || !matches!(properties, Value::Null | Value::Object(_)) {
        return Err(Failure::invalid("a message and its properties must be objects"));
    }
    if !message["ScheduledEnqueueTimeUtc"].to_text().is_empty() {
        return Err(Failure::invalid("a stream can't schedule messages; use a Wait action"));
    }
    let content = &message["ContentData"];
    let key = if partition_key.is_null() { &message["SessionId"] } else { partition_key };
    let event = Value::object([
        (if is_managed && content.as_str().is_some() { "bodyBase64" } else { "body" }, content.clone()),
        ("contentType", message["ContentType"].as_str().into()),
        ("partitionKey", Value::from(&*key.to_text())),
        ("properties", properties.clone()),
    ]);
    with_encoded(event, "body")
}

/// The body of a trigger. `record` is the body that the trigger `telemetry` has, and `raw_body` is the device's message.
pub(crate) fn trigger_body(shape: ReceiveShape, record: &Value, raw_body: &[u8]) -> Value {
    let system = &record["systemProperties"];
    let with_device = |properties: &Value| {
        let mut properties = properties.clone();
        properties.insert("iothub-connection-device-id", &record["deviceId"]);
        properties
    };
    let is_built_in = matches!(shape, ReceiveShape::ServiceBusBuiltIn | ReceiveShape::EventHubsBuiltIn);
    let is_parsed = is_built_in || (shape == ReceiveShape::EventHubs && Value::from_json(raw_body).is_ok());
    let mut fields = vec![(
        "ContentData",
        if is_parsed { record["body"].clone() } else { BASE64.encode(raw_body).into() },
    )];
    if matches!(shape, ReceiveShape::EventHubs | ReceiveShape::EventHubsBuiltIn) {
        let mut system = with_device(system);
        system.insert("EnqueuedTimeUtc", &record["enqueuedTime"]);
        fields.extend([("Properties", record["properties"].clone()), ("SystemProperties", system)]);
    } else {
        fields.extend([
            (if is_built_in { "UserProperties" } else { "Properties" }, with_device(&record["properties"])),
            ("ContentType", system["contentType"].clone()),
            ("MessageId", system["messageId"].clone()),
            ("CorrelationId", system["correlationId"].clone()),
            ("SessionId", record["deviceId"].clone()),
            ("EnqueuedTimeUtc", record["enqueuedTime"].clone()),
            ("LockToken", "00000000-0000-0000-0000-000000000000".into()),
        ]);
    }
    let mut message = Value::Null;
    for (name, value) in fields {
        let mut name = name.to_owned();
        if is_built_in {
            name[..1].make_ascii_lowercase();
        }
        message.insert(name, value);
    }
    if shape == ReceiveShape::ServiceBus { message } else { vec![message].into() }
}

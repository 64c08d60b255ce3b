//! The AMQP messages that a simulated device sends, in the forms that the Azure SDKs use.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fleetline_amqp::message::{Message, MessageWriter, Properties};
use fleetline_amqp::value::Value;
use ring::digest::{SHA256, digest};
use serde_json::json;

use super::ledger;
use crate::Outcome;
use crate::mqtt::{dial, sas};

/// The operation that subscribes to desired properties. A twin request has its operation as its correlation ID.
pub const SUBSCRIBE: &str = "PUT";

/// A key of the device with this number. All keys differ, so that they take as much disk space as real keys.
pub fn key(device: usize, name: &str) -> String {
    STANDARD.encode(digest(&SHA256, format!("{name}{device}").as_bytes()))
}

/// Authenticates the device with this number by its own key. The response has `id` as its correlation ID.
pub fn put_token(host: &str, device: usize, id: &str) -> Outcome<Vec<u8>> {
    let resource = format!("{host}/devices/{}", dial::device(device));
    let token = sas::token(&resource, &key(device, "primary"), None)?;
    let mut out = Vec::new();
    MessageWriter::new(&mut out)
        .properties(&Properties { message_id: Value::String(id), ..Properties::default() })
        .application_properties(|writer| {
            for text in [
                "operation",
                "put-token",
                "type",
                "servicebus.windows.net:sastoken",
                "name",
                resource.as_str(),
            ] {
                writer.string(text);
            }
        })
        .value(|writer| writer.string(&token));
    Ok(out)
}

pub fn telemetry(number: usize) -> Vec<u8> {
    let mut out = Vec::new();
    MessageWriter::new(&mut out).data(ledger::body(number).as_bytes());
    out
}

pub fn subscribe() -> Vec<u8> {
    twin_request(SUBSCRIBE, "/notifications/twin/properties/desired", " ")
}

/// Copies the field `probe` of a received message to the reported property with this name.
pub fn report(name: &str, received: &Message<'_>) -> Outcome<Vec<u8>> {
    let body: serde_json::Value = serde_json::from_slice(&received.data())?;
    Ok(twin_request("PATCH", "/properties/reported", &json!({ name: body["probe"] }).to_string()))
}

fn twin_request(operation: &str, resource: &str, body: &str) -> Vec<u8> {
    let mut out = Vec::new();
    MessageWriter::new(&mut out)
        .message_annotations(|writer| {
            writer.symbol("operation");
            writer.string(operation);
            writer.symbol("resource");
            writer.string(resource);
        })
        .properties(&Properties { correlation_id: Value::String(operation), ..Properties::default() })
        .data(body.as_bytes());
    out
}

/// Answers a method call with the device's number and the call's payload.
pub fn method_response(device: usize, call: &Message<'_>) -> Outcome<Vec<u8>> {
    let payload: serde_json::Value = serde_json::from_slice(&call.data())?;
    let mut out = Vec::new();
    MessageWriter::new(&mut out)
        .properties(&Properties {
            correlation_id: call.properties()?.correlation_id,
            ..Properties::default()
        })
        .application_properties(|writer| {
            writer.string("IoThub-status");
            writer.int(200);
        })
        .data(json!([device, payload]).to_string().as_bytes());
    Ok(out)
}

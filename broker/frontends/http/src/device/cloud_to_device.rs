//! Cloud-to-device messages for a device that polls.
//!
//! Devices may poll as often as they like. Node's SDK polls every second, and repeats until it gets 204.

use fleetline_devices::{AckMode, CommandRow, DeviceKey, LockCommand, Op, Settle, SettleCommand};
use fleetline_iothub::bag::{SystemProperty, format_time};
use fleetline_iothub::limits::C2D_LOCK_MS;
use http::{Response, StatusCode, header};

use super::change;
use crate::call::Call;
use crate::reply::{self, Answer, Body};
use crate::request_header_case::APPLICATION_PREFIX;

/// Returns the oldest message and locks it, for a minute by default. Returns 204 if there is no message.
pub(super) async fn receive(call: &Call) -> Answer {
    let key = &call.identity();
    let verified = call.verified.clone();
    let lock_ms = call.lock_ms(C2D_LOCK_MS)?;
    let token = call.guid();
    let lock = |auth_version| {
        let key = key.clone();
        let token = token.clone();
        Op::LockCommand(LockCommand { key, auth_version, token, lock_ms })
    };
    let reply = change(call, key, verified, lock).await?;
    Ok(match reply.command {
        Some(command) => response(key, &command),
        None => reply::empty(StatusCode::NO_CONTENT),
    })
}

/// Completes a message, or rejects it with the parameter `reject`.
pub(super) async fn complete(call: &Call) -> Answer {
    // Node and .NET send the parameter without a value, and Java sends `true`.
    let rejects = call.query.get("reject").is_some() && call.query.flag("reject") != Ok(Some(false));
    settle(call, if rejects { Settle::Reject } else { Settle::Complete }).await
}

pub(super) async fn abandon(call: &Call) -> Answer {
    settle(call, Settle::Abandon).await
}

/// The lock token is taken from the path, because SDKs send `If-Match` bare, quoted, or under another name.
async fn settle(call: &Call, settle: Settle) -> Answer {
    let key = &call.identity();
    let token = call.params.get("lock");
    let verified = call.verified.clone();
    let op = |auth_version| {
        let key = key.clone();
        let token = token.to_owned();
        let settle = settle as i32;
        Op::SettleCommand(SettleCommand { key, token, settle, auth_version, epoch: 0, sequence: 0 })
    };
    change(call, key, verified, op).await?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

fn response(key: &DeviceKey, command: &CommandRow) -> Response<Body> {
    let content_type = system(command, SystemProperty::ContentType).unwrap_or("application/octet-stream");
    let mut response = reply::text(StatusCode::OK, content_type, command.body.clone());
    // The quotes are required: Node's SDK strips the first and last character, and the C SDK refuses a value without quotes.
    reply::put_etag(&mut response, &command.lock_token);
    for row in &command.system {
        let property = u8::try_from(row.id).ok().and_then(SystemProperty::from_number);
        if let Some(name) = property.and_then(SystemProperty::http_header) {
            reply::put(&mut response, name, &row.value);
        }
    }
    let mut put = |name: SystemProperty, value: &str| {
        if let Some(name) = name.http_header() {
            reply::put(&mut response, name, value);
        }
    };
    put(SystemProperty::To, &to(key));
    put(SystemProperty::Expiry, &format_time(command.expires_ms));
    put(SystemProperty::EnqueuedTime, &format_time(command.enqueued_ms));
    put(SystemProperty::DeliveryCount, &command.deliveries.to_string());
    put(SystemProperty::SequenceNumber, &command.sequence.to_string());
    put(SystemProperty::Ack, ack_text(command.ack));
    if !command.message_id.is_empty() {
        put(SystemProperty::MessageId, &command.message_id);
    }
    // The C SDK reads these two headers.
    for (name, property) in
        [("ContentType", SystemProperty::ContentType), ("ContentEncoding", SystemProperty::ContentEncoding)]
    {
        if let Some(value) = system(command, property) {
            reply::put(&mut response, name, value);
        }
    }
    for property in &command.properties {
        let name = format!("{APPLICATION_PREFIX}{}", reply::header_name_part(&property.name));
        reply::add_spelled(&mut response, name, &property.value);
    }
    if !response.headers().contains_key(header::CONTENT_TYPE) {
        reply::put(&mut response, header::CONTENT_TYPE.as_str(), "application/octet-stream");
    }
    response
}

fn system(command: &CommandRow, property: SystemProperty) -> Option<&str> {
    let found = command.system.iter().find(|row| row.id == u32::from(property.number()));
    found.map(|row| row.value.as_str())
}

/// The address of a device's commands.
fn to(key: &DeviceKey) -> String {
    if key.is_module() {
        format!("/devices/{}/modules/{}/messages/deviceBound", key.device, key.module)
    } else {
        format!("/devices/{}/messages/deviceBound", key.device)
    }
}

fn ack_text(ack: i32) -> &'static str {
    AckMode::try_from(ack).unwrap_or(AckMode::None).name()
}

//! Lists the cloud-to-device messages that wait for a device or a module, and withdraws a single message.
//!
//! A message is addressed by its sequence number, because its sender may omit or repeat the message ID.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fleetline_access::Action;
use fleetline_access::audit::Kind;
use fleetline_access::route::Route;
use fleetline_devices::{AckMode, Ask, CommandRow, Op, PurgeCommands, Request};
use fleetline_hub::devices::hub::answered;
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::time::format_time;
use fleetline_types::Feature;
use http::StatusCode;
use serde_json::{Map, Value, json};

use crate::call::{Call, Endpoint};
use crate::reply::{self, Answer};

/// A caller that may send messages may also read them.
pub(super) const fn list_route(pattern: &'static str, summary: &'static str) -> Endpoint {
    Endpoint(Route::new(pattern, Action::SendToDevices, summary), |call| Box::pin(list(call)))
}

pub(super) const fn withdraw_route(pattern: &'static str, summary: &'static str) -> Endpoint {
    let route = Route::new(pattern, Action::PurgeQueues, summary).audited(Kind::Devices, "withdraw command");
    Endpoint(route, |call| Box::pin(withdraw(call)))
}

async fn list(call: &Call) -> Answer {
    let key = call.identity();
    let partition = call.gateway().partition_of(&key.device);
    let count = super::view(call, &key).await?.commands as usize;
    let mut rows: Vec<CommandRow> = Vec::new();
    // A queue exceeds one page only after a move or a recovery.
    while rows.len() < count {
        let after = rows.last().map_or(0, |row| row.sequence);
        let ask = Ask { key: key.clone(), epoch: 0, after, limit: Ask::WITH_LOCKED };
        let page = answered(call.hub().ask(partition, Request::Commands(ask)).await?)?.commands;
        if page.is_empty() {
            break;
        }
        rows.extend(page);
    }
    let now_ms = call.hub().now_ms();
    let waiting = rows.iter().filter(|row| row.expires_ms.max(row.locked_until_ms) > now_ms);
    reply::json(&waiting.map(|row| describe(row, now_ms)).collect::<Vec<_>>())
}

fn describe(row: &CommandRow, now_ms: u64) -> Value {
    let properties: Map<String, Value> = row
        .properties
        .iter()
        .map(|property| (property.name.clone(), property.value.clone().into()))
        .collect();
    let (body, encoding) = match std::str::from_utf8(&row.body) {
        Ok(text) => (text.to_owned(), "utf-8"),
        Err(_) => (STANDARD.encode(&row.body), "base64"),
    };
    json!({
        // It can exceed the integers of JavaScript.
        "sequenceNumber": row.sequence.to_string(),
        "messageId": row.message_id,
        "enqueuedTimeUtc": format_time(row.enqueued_ms),
        "expiryTimeUtc": format_time(row.expires_ms),
        "deliveryCount": row.deliveries,
        "locked": row.locked_until_ms > now_ms,
        "ack": AckMode::try_from(row.ack).unwrap_or(AckMode::None).name(),
        "properties": properties,
        "body": body,
        "bodyEncoding": encoding,
    })
}

async fn withdraw(call: &Call) -> Answer {
    // A leader of an earlier release would ignore the sequence number, and purge the whole queue.
    call.hub().require(Feature::CommandWithdrawal, "withdrawing a single message needs")?;
    let (key, text) = (call.identity(), call.params.get("sequenceNumber"));
    let sequence: u64 = text.parse().map_err(|_| {
        RestError::invalid(format!(
            "{text:?} is not a sequence number: take it from the list of waiting messages"
        ))
    })?;
    let partition = call.gateway().partition_of(&key.device);
    let op = Op::PurgeCommands(PurgeCommands { key: key.clone(), sequence: Some(sequence) });
    if call.hub().change(partition, op).await?.number == 0 {
        let text = format!(
            "no message with the sequence number {sequence} waits for {}; it may have ended",
            key.text()
        );
        return Err(RestError::not_found(text));
    }
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

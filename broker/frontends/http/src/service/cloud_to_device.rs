//! Sends and purges cloud-to-device messages.
//!
//! Azure IoT Hub accepts these messages only over AMQP. The REST route is Fleetline's own, and uses the same headers as
//! telemetry.

use fleetline_devices::{AckMode, CommandRow, Op, Property, PurgeCommands, SendCommand, SystemPropertyRow};
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::bag::SystemProperty;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::limits::C2D_MESSAGE_BYTES_MAX;
use fleetline_iothub::model::PurgeMessageQueueResult;
use fleetline_iothub::time::format_time;
use fleetline_values::parse_dotnet_time;
use http::StatusCode;

use crate::call::Call;
use crate::message::{Message, check_size};
use crate::reply::{self, Answer};

/// DELETE `/devices/{id}/commands`.
pub(super) async fn purge(call: &Call) -> Answer {
    let key = call.identity();
    let partition = call.gateway().partition_of(&key.device);
    let op = Op::PurgeCommands(PurgeCommands { key: key.clone(), sequence: None });
    let reply = call.hub().change(partition, op).await?;
    let module_id = key.is_module().then_some(key.module);
    reply::json(&PurgeMessageQueueResult {
        total_messages_purged: reply.number,
        device_id: key.device,
        module_id,
    })
}

/// POST `/devices/{id}/messages/devicebound`.
pub(super) async fn send(call: &mut Call) -> Answer {
    let key = call.identity();
    let body = call.read_body(C2D_MESSAGE_BYTES_MAX).await?;
    let message = Message::from_headers(&call.spelled_headers(), body)?;
    check_size(std::slice::from_ref(&message), C2D_MESSAGE_BYTES_MAX)?;
    let command = command(message, call.guid())?;
    let message_id = command.message_id.clone();
    let partition = call.gateway().partition_of(&key.device);
    let stored = call.hub().change(partition, Op::SendCommand(SendCommand { key, command })).await?.command;
    let mut response = reply::empty(StatusCode::CREATED);
    reply::put(&mut response, "iothub-messageid", &message_id);
    if let Some(stored) = stored {
        reply::put(&mut response, "iothub-expiry", &format_time(stored.expires_ms));
    }
    Ok(response)
}

/// Properties that the hub interprets become fields of the row. The others are stored in lists.
fn command(message: Message, new_id: String) -> Result<CommandRow, RestError> {
    let value = |property| message.value(property).unwrap_or_default();
    let ack = AckMode::parse(value(SystemProperty::Ack))
        .ok_or_else(|| RestError::invalid("iothub-ack must be none, positive, negative or full"))?;
    let expires_ms = match value(SystemProperty::Expiry) {
        "" => 0,
        text => parse_dotnet_time(text).map_err(|error| {
            RestError::coded(ErrorCode::InvalidMessageExpiryTime, format!("iothub-expiry: {error}"))
        })?,
    };
    let message_id = match value(SystemProperty::MessageId) {
        "" => new_id,
        id => id.to_owned(),
    };
    let in_fields =
        [SystemProperty::Ack, SystemProperty::Expiry, SystemProperty::MessageId, SystemProperty::To];
    let system = message.system.iter().filter(|(property, _)| !in_fields.contains(property));
    let row = |(property, value): &(SystemProperty, String)| -> Result<SystemPropertyRow, RestError> {
        let value = match property {
            // The .NET device SDK accepts only this format, and closes the connection on any other.
            SystemProperty::CreationTime => {
                let invalid = |error| RestError::invalid(format!("the creation time: {error}"));
                format_time(parse_dotnet_time(value).map_err(invalid)?)
            }
            _ => value.clone(),
        };
        Ok(SystemPropertyRow { id: property.number().into(), value })
    };
    let system = system.map(row).collect::<Result<_, RestError>>()?;
    let properties = message.properties.into_iter().map(|(name, value)| Property { name, value }).collect();
    Ok(CommandRow {
        system,
        properties,
        body: message.body,
        expires_ms,
        ack: ack as i32,
        message_id,
        ..CommandRow::default()
    })
}

//! Telemetry: one message, or a batch of them, answered with 204 once a quorum has all of it.
//!
//! The sender is registered as a connection of the node before its credential is verified. A fence, such as after the device is
//! disabled or gets a new key, therefore stops a body that arrives later, and records that are still in flight. The connection
//! stays registered until its records are stored or dropped, even if the client disconnects.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_batch::RecordRef;
use fleetline_devices::{DeviceKey, Verified, endpoints};
use fleetline_hub::devices::connections::{Dropped, Link, Registered};
use fleetline_hub::devices::ingest::Pushed;
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::bag::SystemProperty;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::limits::D2C_MESSAGE_BYTES_MAX;
use fleetline_types::TimestampMs;
use http::StatusCode;
use tokio::time::{Instant, timeout_at};

use super::batch;
use super::system_properties;
use crate::authentication;
use crate::call::Call;
use crate::errors;
use crate::message::{Message, check_size};
use crate::reply::{self, Answer};

/// How often messages are sent if their session ends while the sender is still authorized.
const ATTEMPTS: usize = 3;

pub(super) async fn send(call: &mut Call) -> Answer {
    let key = &call.identity();
    let verified = std::mem::take(&mut call.verified);
    let connection =
        call.connection.take().ok_or_else(|| RestError::internal("the sender has no connection"))?;
    let messages = if call.media_type() == batch::MEDIA_TYPE {
        let limit = call.context.limits.batch_body_max;
        batch::parse(&call.read_json(limit).await?)?
    } else {
        let body: Bytes = call.read_body(D2C_MESSAGE_BYTES_MAX).await?;
        vec![Message::from_headers(&call.spelled_headers(), body)?]
    };
    check_size(&messages, D2C_MESSAGE_BYTES_MAX)?;
    store(call, key, connection, verified, &messages).await?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

/// Stores the messages in order. If the session ends meanwhile, for example because the device connects over MQTT, the
/// credential is verified again and the messages that aren't stored are sent again.
async fn store(
    call: &Call,
    key: &DeviceKey,
    mut connection: Registered,
    mut verified: Verified,
    messages: &[Message],
) -> Result<(), RestError> {
    let deadline = Instant::now() + call.context.limits.commit_wait;
    let mut rest = messages;
    for _ in 0..ATTEMPTS {
        let stored = push_and_wait(call, key, connection, &verified, rest, deadline).await?;
        rest = &rest[stored..];
        if rest.is_empty() {
            return Ok(());
        }
        (connection, verified, _) = authentication::connect_device(call, key).await?;
    }
    let text = "the device's session keeps ending; what was sent may not be stored";
    Err(RestError::unavailable(text))
}

/// Sends messages through one session. Returns how many are certainly stored, which is fewer than all if the session has ended.
async fn push_and_wait(
    call: &Call,
    key: &DeviceKey,
    registered: Registered,
    verified: &Verified,
    messages: &[Message],
    deadline: Instant,
) -> Result<usize, RestError> {
    let link = registered.link.clone();
    if let Some(pause) = link.pause() {
        return Err(errors::limited(pause));
    }
    let mut under_way = UnderWay { registered: Some(registered), pushed: 0 };
    for message in messages {
        let pushed = push(call, key, verified, &link, under_way.pushed + 1, message);
        match timeout_at(deadline, pushed).await {
            Err(_) if under_way.pushed == 0 => {
                let text = "the partition is overloaded, nothing was stored";
                return Err(RestError::unavailable(text).with_retry_after(10));
            }
            Err(_) => return Err(unknown()),
            Ok(Pushed::Taken) => under_way.pushed += 1,
            Ok(Pushed::Over) => break,
            Ok(Pushed::Refused(error)) => {
                return Err(RestError::coded(ErrorCode::MessageTooLarge, error.to_string()));
            }
            // `push_when_possible` waits for room.
            Ok(Pushed::Full) => return Err(RestError::internal("the batch was full")),
        }
    }
    match timeout_at(deadline, link.stored(under_way.pushed)).await {
        Err(_) => Err(unknown()),
        // A new login could be refused, which would tell the device that nothing is stored.
        Ok(Err(Dropped::MaybeStored)) => {
            let text = "the device's session has ended: the outcome is unknown, the message may be stored";
            Err(RestError::unavailable(text))
        }
        Ok(Ok(()) | Err(Dropped::NotStored)) => Ok(link.acked().min(under_way.pushed) as usize),
    }
}

fn unknown() -> RestError {
    let text = "no quorum has answered in time: the outcome is unknown, the message may be stored later";
    RestError::unavailable(text).with_retry_after(10)
}

async fn push(
    call: &Call,
    key: &DeviceKey,
    verified: &Verified,
    link: &Arc<Link>,
    number: u64,
    message: &Message,
) -> Pushed {
    let stamps = system_properties::stamps(key, verified);
    let own = message.system.iter().map(|(property, value)| (*property, value.as_str()));
    let bytes =
        |(property, value): (SystemProperty, &str)| (property.number(), value.to_owned().into_bytes());
    let system: Vec<(u8, Vec<u8>)> = own.chain(stamps).map(bytes).collect();
    let system: Vec<(u8, &[u8])> = system.iter().map(|(id, value)| (*id, value.as_slice())).collect();
    let pairs = message.properties.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
    let properties: Vec<(&[u8], &[u8])> = pairs.collect();
    let record = RecordRef {
        device: key.device.as_bytes(),
        time: TimestampMs(call.hub().now_ms()),
        endpoints: endpoints::TELEMETRY,
        system: &system,
        properties: &properties,
        body: &message.body,
    };
    let partition = call.gateway().partition_of(&key.device);
    call.gateway().ingest.push_when_possible(partition, link, number, &record).await
}

/// Keeps a connection registered while its records are in flight, so that fences reach them.
struct UnderWay {
    registered: Option<Registered>,
    pushed: u64,
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        let Some(registered) = self.registered.take() else { return };
        let pushed = self.pushed;
        if registered.link.acked() >= pushed || registered.link.is_over() {
            return;
        }
        // The request has ended before its records. The open and in-flight batches limit the number of such connections.
        tokio::spawn(async move { registered.link.stored(pushed).await });
    }
}

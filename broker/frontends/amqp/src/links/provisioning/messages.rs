//! Translates between AMQP messages and the requests of the provisioning service.
//!
//! A device sends requests on one link and receives the responses on another. An error is no response: the request is
//! rejected, and the description of the error is its JSON body.

use fleetline_amqp::message::{Message, MessageWriter, Properties};
use fleetline_amqp::sasl::SaslCode;
use fleetline_amqp::value::Value;
use fleetline_amqp::{Error, Info, Writer, condition};
use fleetline_dps::registration::{Operation, RegistrationRequest};
use fleetline_dps::{DpsCode, DpsError};

use crate::incoming::body_of;

/// The Node and Java SDKs look for the first spelling, and the .NET SDK for the second.
const RETRY_AFTER: [&str; 2] = ["retry-after", "Retry-After"];

/// A device's provisioning request.
pub(crate) enum Request {
    Register(RegistrationRequest),
    /// The status of the operation with this ID.
    Status(String),
}

impl Request {
    pub(crate) fn parse(message: &Message<'_>) -> Result<Request, DpsError> {
        let text = |name: &str| message.application_properties.get(name).and_then(|value| value.as_text());
        match text("iotdps-operation-type") {
            Some("iotdps-register") => {
                let body = body_of(message).map_err(|error| DpsError::invalid(error.to_string()))?;
                RegistrationRequest::parse(&body).map(Request::Register)
            }
            Some("iotdps-get-operationstatus") => text("iotdps-operation-id")
                .map(|id| Request::Status(id.to_owned()))
                .ok_or_else(|| DpsError::invalid("the application property iotdps-operation-id is missing")),
            _ => Err(DpsError::invalid(
                "the application property iotdps-operation-type must be iotdps-register or iotdps-get-operationstatus",
            )),
        }
    }
}

/// The encoded correlation ID of a request, or else its message ID.
pub(crate) fn correlation_id(message: &Message<'_>) -> Vec<u8> {
    let properties = message.properties().unwrap_or_default();
    let mut encoded = Vec::new();
    Writer::new(&mut encoded).value(match &properties.correlation_id {
        Value::Null => &properties.message_id,
        id => id,
    });
    encoded
}

/// The response with this encoded correlation ID.
pub(crate) fn response(mut correlation_id: &[u8], operation: &Operation) -> Vec<u8> {
    let correlation_id = Value::read(&mut correlation_id).unwrap_or(Value::Null);
    let mut out = Vec::new();
    MessageWriter::new(&mut out)
        .properties(&Properties { correlation_id, ..Properties::default() })
        .application_properties(|w| {
            let Some(seconds) = operation.retry_after() else { return };
            for name in RETRY_AFTER {
                w.string(name);
                w.string(&seconds.to_string());
            }
        })
        .data(&serde_json::to_vec(operation).unwrap_or_default());
    out
}

/// The error with which a request or a link is refused.
pub(crate) fn rejection(error: &DpsError, tracking_id: &str, now_ms: u64) -> Error {
    let condition = match error.code.status() {
        401 | 403 => condition::UNAUTHORIZED_ACCESS,
        404 => condition::NOT_FOUND,
        429 => condition::DEVICE_CONTAINER_THROTTLED,
        400..500 => condition::ARGUMENT_ERROR,
        _ => condition::INTERNAL_ERROR,
    };
    let mut rejection = Error::new(condition, error.body(tracking_id, now_ms).to_string());
    if let Some(seconds) = error.retry_after {
        rejection.info.extend(RETRY_AFTER.map(|name| (name, Info::Text(seconds.to_string()))));
    }
    rejection
}

/// The outcome of a SASL login that has failed.
pub(crate) fn sasl_code(error: &DpsError) -> SaslCode {
    if error.is_transient() { SaslCode::SysTemp } else { SaslCode::Auth }
}

/// The error for a device that doesn't wait for its responses.
pub(crate) fn too_many_requests() -> DpsError {
    DpsError::new(DpsCode::THROTTLED, "too many requests are in progress on this connection")
}

//! The result of one attempt, in the form that all connectors share.

use fleetline_devices::ErrorReply;
use fleetline_expression::Value;
use fleetline_hub::devices::hub::AskError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_outbound::OutboundError;
use fleetline_runtime::retry::is_transient;

use crate::engine::NoMemory;

/// The step's outputs `{statusCode, headers, body}` with any status, or why there are no outputs.
pub(super) type Outcome = Result<Value, Failure>;

/// Why an attempt has no response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Failure {
    /// The step's `code`.
    pub(super) code: &'static str,
    pub(super) message: String,
    /// Whether the retry policy applies.
    pub(super) is_transient: bool,
}

impl Failure {
    pub(super) fn permanent(code: &'static str, message: impl ToString) -> Failure {
        Failure { code, message: message.to_string(), is_transient: false }
    }

    pub(super) fn transient(code: &'static str, message: impl ToString) -> Failure {
        Failure { code, message: message.to_string(), is_transient: true }
    }

    /// The step's inputs are wrong, and nothing was sent.
    pub(super) fn invalid(message: impl ToString) -> Failure {
        Failure::permanent("BadRequest", message)
    }
}

impl From<OutboundError> for Failure {
    fn from(error: OutboundError) -> Failure {
        match error {
            OutboundError::InvalidUrl => Failure::invalid(error),
            OutboundError::Refused(_) => Failure::permanent("AddressNotAllowed", error),
            OutboundError::TooLarge(_) => Failure::permanent("ResponseTooLarge", error),
            _ => Failure::transient("ConnectionFailed", error),
        }
    }
}

impl From<NoMemory> for Failure {
    fn from(error: NoMemory) -> Failure {
        Failure::transient("ServiceUnavailable", error)
    }
}

impl From<ErrorReply> for Failure {
    fn from(reply: ErrorReply) -> Failure {
        let code = ErrorCode::from_number(reply.code).unwrap_or(ErrorCode::ServerError);
        Failure {
            code: code.name(),
            message: reply.text,
            is_transient: is_transient_status(code.http_status()),
        }
    }
}

impl From<AskError> for Failure {
    fn from(error: AskError) -> Failure {
        match error {
            AskError::Refused(reply) => reply.into(),
            AskError::Hub(error) if is_transient(&error) => Failure::transient("ServiceUnavailable", error),
            AskError::Hub(error) => Failure::invalid(error),
        }
    }
}

/// The outcome in the form that the journal records.
pub(super) fn for_interpreter(outcome: Outcome) -> fleetline_workflow::Outcome {
    match outcome {
        Ok(outputs) => fleetline_workflow::Outcome::response(outputs),
        Err(Failure { code, message, is_transient }) => fleetline_workflow::Outcome {
            retryable: is_transient,
            ..fleetline_workflow::Outcome::failed(code, message)
        },
    }
}

/// Whether the retry policy applies to a response with this status.
pub(super) fn is_transient_status(status: u16) -> bool {
    matches!(status, 408 | 429 | 500..)
}

/// The outputs of a successful action that has no result.
pub(super) fn done() -> Value {
    Value::object([("statusCode", Value::Int(200))])
}

/// The outputs of a successful action.
pub(super) fn done_with(body: Value) -> Value {
    Value::object([("statusCode", Value::Int(200)), ("body", body)])
}

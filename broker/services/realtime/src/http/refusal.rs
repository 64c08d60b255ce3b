//! The error responses for requests of back ends.

use fleetline_hub::http::mount::Body;
use fleetline_realtime_protocol::rest::{ERROR_CODE_HEADER, Notice, RestError, ServiceResponse};
use http::header::HeaderName;
use http::{Response, StatusCode};
use serde_json::json;

use super::reply;
use crate::groups::GroupError;
use crate::invoke::InvokeError;
use crate::publish::PublishError;

/// Why a request was rejected.
pub(super) enum Refusal {
    Rest(RestError),
    Busy,
    Groups(GroupError),
    /// A client wasn't called, or didn't answer.
    Invoke {
        status: StatusCode,
        code: &'static str,
        message: String,
    },
    /// The hub's keys aren't made yet.
    NoKeys,
    /// The connection, user or group doesn't exist.
    Missing(ServiceResponse),
    /// The same for an existence check, whose response has only the error code.
    No(ServiceResponse),
    Body(&'static str),
    Reserved,
}

impl From<RestError> for Refusal {
    fn from(error: RestError) -> Refusal {
        Refusal::Rest(error)
    }
}

impl From<PublishError> for Refusal {
    fn from(_: PublishError) -> Refusal {
        Refusal::Busy
    }
}

impl From<GroupError> for Refusal {
    fn from(error: GroupError) -> Refusal {
        Refusal::Groups(error)
    }
}

impl Refusal {
    /// Why there is no result of a call to this connection.
    pub(super) fn of_call(connection: &str, error: &InvokeError) -> Refusal {
        let (status, code) = match error {
            InvokeError::Gone => {
                return Refusal::Missing(ServiceResponse::new(Notice::ConnectionNotFound, connection));
            }
            InvokeError::Busy => return Refusal::Busy,
            InvokeError::Client(_) => (StatusCode::FAILED_DEPENDENCY, "ClientInvocationFailed"),
            InvokeError::Arguments(_) => (StatusCode::BAD_REQUEST, "InvalidArguments"),
            InvokeError::Late => (StatusCode::GATEWAY_TIMEOUT, "ClientInvocationTimeout"),
            InvokeError::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, "Unavailable"),
        };
        Refusal::Invoke { status, code, message: error.to_string() }
    }

    /// What the backend is answered.
    pub(super) fn answer(self) -> Response<Body> {
        match self {
            Refusal::Rest(error) => reply::text(reply::status(error.status()), error.to_string()),
            Refusal::Busy => reply::busy(),
            Refusal::Groups(error @ GroupError::Unavailable(_)) => {
                reply::text(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
            }
            Refusal::Groups(error @ GroupError::TooMany) => {
                reply::text(StatusCode::BAD_REQUEST, error.to_string())
            }
            Refusal::Invoke { status, code, message } => {
                reply::json(status, json!({ "code": code, "message": message }).to_string())
            }
            Refusal::NoKeys => reply::text(
                StatusCode::SERVICE_UNAVAILABLE,
                "the SignalR access keys haven't been generated yet",
            ),
            Refusal::Missing(said) => noted(reply::json(StatusCode::NOT_FOUND, said.to_json()), &said),
            Refusal::No(said) => noted(reply::empty(StatusCode::NOT_FOUND), &said),
            Refusal::Body(text) => reply::text(StatusCode::BAD_REQUEST, text),
            Refusal::Reserved => reply::text(
                StatusCode::FORBIDDEN,
                "this hub is reserved for the console: only `alarm` may be called",
            ),
        }
    }
}

/// Adds a notice to a response.
pub(super) fn noted(mut response: Response<Body>, said: &ServiceResponse) -> Response<Body> {
    reply::put(&mut response, HeaderName::from_static(ERROR_CODE_HEADER), &said.code);
    response
}

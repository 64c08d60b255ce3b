//! [`RestError`], the one error type of all HTTP handlers.
//!
//! An error says what has failed. Each protocol turns it into its own body and headers, in
//! [`Protocol::respond`](super::dispatch::Protocol::respond).

use fleetline_access::route::{InvalidParameter, NoRoute};
use fleetline_devices::ErrorReply;
use fleetline_iothub::errors::{ERROR_CODE_HEADER, ErrorCode, http_body};
use fleetline_types::cause::{CAUSE_HEADER, Cause, without_tags};
use http::{Response, StatusCode};
use serde_json::Value;

use crate::devices::hub::{AskError, LevelTooLow};
use crate::devices::identities::InvalidField;
use crate::devices::methods::MethodError;
use crate::http::body::BodyError;
use crate::http::mount::Body;
use crate::http::reply::{self, JSON};
use crate::stream::HubError;

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestError {
    /// The status.
    pub status: StatusCode,
    /// The explanation for the caller.
    pub text: String,
    /// The header `Retry-After`, in seconds.
    pub retry_after: Option<u64>,
    code: Option<ErrorCode>,
    protocol_code: Option<&'static str>,
    cause: Option<Cause>,
    hub_failure: Option<Box<HubError>>,
}

impl RestError {
    /// An error with this status. A 503 asks the caller to retry after a second.
    pub fn new(status: StatusCode, text: impl Into<String>) -> RestError {
        let retry_after = (status == StatusCode::SERVICE_UNAVAILABLE).then_some(1);
        RestError {
            status,
            text: text.into(),
            retry_after,
            code: None,
            protocol_code: None,
            cause: None,
            hub_failure: None,
        }
    }

    /// An error with one of Azure IoT Hub's codes, which determines the status.
    pub fn coded(code: ErrorCode, text: impl Into<String>) -> RestError {
        let status = match code {
            // With 404, .NET reports that the job or configuration doesn't exist, and Node reports nothing.
            ErrorCode::FeatureNotSupported => StatusCode::NOT_IMPLEMENTED,
            _ => StatusCode::from_u16(code.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
        };
        RestError { code: Some(code), ..RestError::new(status, text) }
    }

    /// A 400 error.
    pub fn invalid(text: impl Into<String>) -> RestError {
        RestError::new(StatusCode::BAD_REQUEST, text)
    }

    /// A 401 error. The caller learns no reason.
    pub fn unauthorized() -> RestError {
        RestError::new(StatusCode::UNAUTHORIZED, "the caller is not known, or may not do this")
    }

    /// A 403 error.
    pub fn forbidden(text: impl Into<String>) -> RestError {
        RestError::new(StatusCode::FORBIDDEN, text)
    }

    /// A 404 error.
    pub fn not_found(text: impl Into<String>) -> RestError {
        RestError::new(StatusCode::NOT_FOUND, text)
    }

    /// A 405 error.
    pub fn method_not_allowed(text: impl Into<String>) -> RestError {
        RestError::new(StatusCode::METHOD_NOT_ALLOWED, text)
    }

    /// A 413 error.
    pub fn too_large(text: impl Into<String>) -> RestError {
        RestError::new(StatusCode::PAYLOAD_TOO_LARGE, text)
    }

    /// A 429 error, which asks the caller to retry after a second.
    pub fn too_many_requests(text: impl Into<String>) -> RestError {
        RestError::new(StatusCode::TOO_MANY_REQUESTS, text).with_retry_after(1)
    }

    /// A 500 error.
    pub fn internal(text: impl Into<String>) -> RestError {
        RestError::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    }

    /// A 503 error.
    pub fn unavailable(text: impl Into<String>) -> RestError {
        RestError::new(StatusCode::SERVICE_UNAVAILABLE, text)
    }

    /// Asks the caller to retry after this many seconds.
    pub fn with_retry_after(self, seconds: u64) -> RestError {
        RestError { retry_after: Some(seconds), ..self }
    }

    /// Adds an error code of a protocol other than Azure IoT Hub's.
    pub fn with_protocol_code(self, code: &'static str) -> RestError {
        RestError { protocol_code: Some(code), ..self }
    }

    /// Adds a cause that the status and the error code don't imply.
    pub fn with_cause(self, cause: Cause) -> RestError {
        RestError { cause: Some(cause), ..self }
    }

    /// The error's Azure IoT Hub code, or the general code for its status.
    pub fn code(&self) -> ErrorCode {
        self.code.unwrap_or_else(|| match self.status.as_u16() {
            400 => ErrorCode::ArgumentInvalid,
            401 => ErrorCode::IotHubUnauthorized,
            408 => ErrorCode::RequestTimedOut,
            413 => ErrorCode::MessageTooLarge,
            503 => ErrorCode::ServiceUnavailable,
            status => ErrorCode::from_number(u32::from(status) * 1000).unwrap_or(ErrorCode::ServerError),
        })
    }

    /// The code from [`RestError::with_protocol_code`].
    pub fn protocol_code(&self) -> Option<&'static str> {
        self.protocol_code
    }

    /// The failure of the hub that has caused a 5xx error. Some protocols have their own statuses for these failures.
    pub fn hub_failure(&self) -> Option<&HubError> {
        self.hub_failure.as_deref()
    }

    /// The response with this JSON body.
    pub fn json_response(&self, body: &Value) -> Response<Body> {
        self.response(body.to_string())
    }

    /// The response in Azure IoT Hub's form, with an error code that its SDKs parse.
    pub fn iot_hub_response(&self, request_id: &str) -> Response<Body> {
        let mut response = self.response(http_body(self.code(), &self.text, request_id));
        reply::put(&mut response, ERROR_CODE_HEADER, self.code().name());
        response
    }

    fn response(&self, json: String) -> Response<Body> {
        let mut response = reply::text(self.status, JSON, json);
        if let Some(seconds) = self.retry_after {
            reply::put(&mut response, "retry-after", &seconds.to_string());
        }
        if let Some(cause) = self.cause {
            reply::put(&mut response, CAUSE_HEADER, cause.name());
        }
        response
    }
}

impl From<HubError> for RestError {
    fn from(error: HubError) -> RestError {
        let status = match error {
            HubError::Invalid(_) => StatusCode::BAD_REQUEST,
            HubError::Forbidden(_) => StatusCode::FORBIDDEN,
            HubError::NotFound(_) => StatusCode::NOT_FOUND,
            _ if error.is_definite() => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let general = RestError::new(status, without_tags(&error.to_string()));
        let cause = matches!(error, HubError::Unknown(_)).then_some(Cause::OutcomeUnknown);
        RestError { cause, hub_failure: status.is_server_error().then(|| Box::new(error)), ..general }
    }
}

impl From<ErrorReply> for RestError {
    fn from(error: ErrorReply) -> RestError {
        let code = ErrorCode::from_number(error.code).unwrap_or(ErrorCode::ServerError);
        let is_arriving = code == ErrorCode::DeviceLocked && Cause::DeviceArriving.is_in(&error.text);
        RestError {
            cause: is_arriving.then_some(Cause::DeviceArriving),
            ..RestError::coded(code, without_tags(&error.text))
        }
    }
}

impl From<AskError> for RestError {
    fn from(error: AskError) -> RestError {
        match error {
            AskError::Refused(refusal) => refusal.into(),
            AskError::Hub(error) => error.into(),
        }
    }
}

impl From<LevelTooLow> for RestError {
    fn from(error: LevelTooLow) -> RestError {
        RestError::coded(ErrorCode::InvalidOperation, error.to_string())
    }
}

impl From<MethodError> for RestError {
    fn from(error: MethodError) -> RestError {
        match error {
            MethodError::Refused(code, text) => RestError::coded(code, text),
            MethodError::Ask(error) => error.into(),
        }
    }
}

impl From<InvalidField> for RestError {
    fn from(error: InvalidField) -> RestError {
        RestError::coded(error.code, error.text)
    }
}

impl From<InvalidParameter> for RestError {
    fn from(error: InvalidParameter) -> RestError {
        RestError::invalid(error.to_string())
    }
}

impl From<NoRoute> for RestError {
    fn from(error: NoRoute) -> RestError {
        let status = match error {
            NoRoute::NotFound => StatusCode::NOT_FOUND,
            NoRoute::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
            NoRoute::Invalid(_) => StatusCode::BAD_REQUEST,
        };
        RestError::new(status, error.to_string())
    }
}

impl From<BodyError> for RestError {
    fn from(error: BodyError) -> RestError {
        let text = error.to_string();
        match error {
            BodyError::TooLarge { .. } => RestError::too_large(text),
            BodyError::Unreadable(_) => RestError::invalid(text),
            BodyError::TimedOut => RestError::new(StatusCode::REQUEST_TIMEOUT, text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_names_its_cause_in_a_header() {
        let arriving = fleetline_devices::DeviceError::Expected("d".into()).reply().error.unwrap();
        let departed = fleetline_devices::DeviceError::Departed("d".into()).reply().error.unwrap();
        for (error, expected) in [
            (RestError::from(HubError::Unknown("no answer".into())), Some("outcome-unknown")),
            (RestError::from(HubError::Internal("a bug".into())), None),
            (RestError::from(arriving), Some("device-arriving")),
            (RestError::from(departed), None),
        ] {
            let response = error.iot_hub_response("r");
            assert_eq!(response.headers().get(CAUSE_HEADER).map(|name| name.to_str().unwrap()), expected);
        }
    }

    #[test]
    fn a_low_feature_level_is_a_bad_request() {
        let error =
            RestError::from(LevelTooLow { what_needs: "routes need".to_owned(), needed: 6, current: 5 });
        assert_eq!(error.status, StatusCode::BAD_REQUEST);
        assert_eq!(
            error.text,
            "routes need feature level 6: upgrade all nodes, then run `fleetline cluster upgrade finish`"
        );
    }
}

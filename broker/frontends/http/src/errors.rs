//! Error responses, in the form that the Azure SDKs parse.

use fleetline_devices::ErrorReply;
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::devices::identities::InvalidField;
use fleetline_hub::devices::methods::MethodError;
use fleetline_hub::devices::rate_limits::Throttle;
use fleetline_hub::http::mount::Body;
use fleetline_hub::http::reply;
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::{ERROR_CODE_HEADER, ErrorCode, http_body};
use http::{Response, StatusCode};

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HttpError {
    /// The error code. Its first three digits are the HTTP status, except for unsupported features.
    pub(super) code: ErrorCode,
    /// The explanation.
    pub(super) text: String,
    /// When to try again, in seconds.
    pub(super) retry_after: Option<u64>,
}

impl HttpError {
    pub(super) fn new(code: ErrorCode, text: impl Into<String>) -> HttpError {
        HttpError { code, text: text.into(), retry_after: None }
    }

    /// An invalid argument.
    pub(super) fn invalid(text: impl Into<String>) -> HttpError {
        HttpError::new(ErrorCode::ArgumentInvalid, text)
    }

    /// A body that cannot be parsed.
    pub(super) fn malformed(what: &str, error: &serde_json::Error) -> HttpError {
        HttpError::new(ErrorCode::IotHubFormatError, format!("{what} can't be read: {error}"))
    }

    /// An internal error.
    pub(super) fn internal(text: impl Into<String>) -> HttpError {
        HttpError::new(ErrorCode::ServerError, text)
    }

    /// The HTTP status. An unsupported feature gets 501: with 404, .NET reports that the job or configuration doesn't exist,
    /// and Node reports nothing.
    pub(super) fn status(&self) -> StatusCode {
        match self.code {
            ErrorCode::FeatureNotSupported => StatusCode::NOT_IMPLEMENTED,
            code => StatusCode::from_u16(code.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
        }
    }

    /// A failed authentication. The caller learns no reason.
    pub(super) fn unauthorized() -> HttpError {
        HttpError::new(ErrorCode::IotHubUnauthorized, "caller is not authorised")
    }

    /// The error as a device must see it. A disabled device gets 404, as in Azure IoT Hub. With 403, Java reports an exceeded
    /// quota.
    pub(super) fn for_device(self) -> HttpError {
        match self.code {
            ErrorCode::DeviceDisabled => HttpError { code: ErrorCode::DeviceNotFound, ..self },
            _ => self,
        }
    }

    pub(super) fn busy(code: ErrorCode, text: impl Into<String>, seconds: u64) -> HttpError {
        HttpError { code, text: text.into(), retry_after: Some(seconds) }
    }

    /// A rate limit was exceeded. Azure IoT Hub has one code for a device's limit, and another for the hub's.
    pub(super) fn limited(pause: Throttle) -> HttpError {
        let (code, of) = if pause.is_of_hub {
            (ErrorCode::ThrottlingException, "hub")
        } else {
            (ErrorCode::DeviceThrottlingLimitExceeded, "device")
        };
        let seconds = pause.time.as_secs() + 1;
        HttpError::busy(code, format!("the {of} has exceeded its rate limit"), seconds)
    }

    pub(super) fn into_response(self, tracking: &str) -> Response<Body> {
        let body = http_body(self.code, &self.text, tracking);
        let mut response = reply::text(self.status(), reply::JSON, body);
        reply::put(&mut response, ERROR_CODE_HEADER, self.code.name());
        if let Some(seconds) = self.retry_after {
            reply::put(&mut response, "retry-after", &seconds.to_string());
        }
        response
    }
}

impl From<InvalidField> for HttpError {
    fn from(error: InvalidField) -> HttpError {
        HttpError::new(error.code, error.text)
    }
}

impl From<ErrorReply> for HttpError {
    fn from(error: ErrorReply) -> HttpError {
        let code = ErrorCode::from_number(error.code).unwrap_or(ErrorCode::ServerError);
        let retry_after = (code.http_status() == 503).then_some(1);
        HttpError { code, text: error.text, retry_after }
    }
}

impl From<HubError> for HttpError {
    fn from(error: HubError) -> HttpError {
        let text = error.to_string();
        match error {
            HubError::NotLeader { .. } | HubError::Unavailable(_) => {
                HttpError::busy(ErrorCode::ServiceUnavailable, text, 1)
            }
            HubError::Busy { retry_after_ms, .. } => {
                HttpError::busy(ErrorCode::ServiceUnavailable, text, retry_after_ms.div_ceil(1000).max(1))
            }
            HubError::DiskFull(_) | HubError::Damaged(_) => {
                HttpError::busy(ErrorCode::ServiceUnavailable, text, 10)
            }
            HubError::NotFound(_) => HttpError::new(ErrorCode::GenericNotFound, text),
            HubError::Invalid(_) => HttpError::invalid(text),
            HubError::Forbidden(_) => HttpError::new(ErrorCode::GenericForbidden, text),
            // `Unknown` says "outcome unknown" itself.
            _ => HttpError::internal(text),
        }
    }
}

impl From<AskError> for HttpError {
    fn from(error: AskError) -> HttpError {
        match error {
            AskError::Refused(reply) => reply.into(),
            AskError::Hub(error) => error.into(),
        }
    }
}

impl From<MethodError> for HttpError {
    fn from(error: MethodError) -> HttpError {
        match error {
            MethodError::Refused(code, text) => HttpError::new(code, text),
            MethodError::Ask(error) => error.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each error of the hub has a status that the SDKs handle correctly: they retry a 503, and an unknown outcome says so.
    #[test]
    fn hub_errors() {
        let rows = [
            (HubError::NotLeader { what: "p".into(), leader: None }, 503, Some(1)),
            (HubError::Unavailable("p".into()), 503, Some(1)),
            (HubError::Busy { reason: "r".into(), retry_after_ms: 2500 }, 503, Some(3)),
            (HubError::DiskFull("d".into()), 503, Some(10)),
            (HubError::Damaged("d".into()), 503, Some(10)),
            (HubError::Unknown("lost".into()), 500, None),
            (HubError::Invalid("i".into()), 400, None),
            (HubError::Internal("i".into()), 500, None),
        ];
        for (error, status, retry_after) in rows {
            let unknown = matches!(error, HubError::Unknown(_));
            let error = HttpError::from(error);
            assert_eq!((error.code.http_status(), error.retry_after), (status, retry_after), "{error:?}");
            assert_eq!(error.text.contains("outcome unknown"), unknown);
        }
        let refused = AskError::Refused(ErrorReply { code: 404_001, text: "no".into() });
        assert_eq!(HttpError::from(refused).code, ErrorCode::DeviceNotFound);
    }
}

//! The error responses of function apps.

use fleetline_hub::http::mount::Body;
use fleetline_hub::http::rest::RestError;
use fleetline_hub::stream::HubError;
use fleetline_types::cause::Cause;
use http::{Response, StatusCode};
use serde_json::json;

use crate::error::FunctionsError;

/// The host's response for an error.
pub(super) fn error_response(error: RestError) -> Response<Body> {
    error.json_response(&json!({ "error": error.text }))
}

impl From<FunctionsError> for RestError {
    fn from(error: FunctionsError) -> RestError {
        let text = error.to_string();
        match error {
            FunctionsError::NotFound(_) => RestError::not_found(text).with_cause(Cause::NoSuchApp),
            FunctionsError::Invalid(_) | FunctionsError::Worker(_) => RestError::invalid(text),
            FunctionsError::Unconfirmed(refusal) => refusal.into(),
            FunctionsError::TooLarge(_) => RestError::too_large(text),
            FunctionsError::Conflict(_) => RestError::new(StatusCode::CONFLICT, text),
            FunctionsError::Hub(HubError::Invalid(_)) => RestError::invalid(text),
            FunctionsError::Hub(HubError::Unknown(_)) => {
                RestError::internal(text).with_cause(Cause::OutcomeUnknown)
            }
            FunctionsError::Hub(HubError::Internal(_)) => RestError::internal(text),
            FunctionsError::Hub(_) => RestError::unavailable(text),
            FunctionsError::Damaged { .. } | FunctionsError::Disk(_) => RestError::internal(text),
        }
    }
}

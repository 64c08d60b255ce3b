//! The errors of SignalR's routes, in the form of Azure SignalR Service.

use fleetline_hub::http::mount::Body;
use fleetline_hub::http::rest::RestError;
use fleetline_realtime_protocol::rest;
use http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use http::{Response, StatusCode};
use serde_json::json;

use super::reply;
use crate::groups::GroupError;
use crate::publish::PublishError;

/// A back end's request can't be parsed.
pub(super) fn invalid(error: rest::RestError) -> RestError {
    RestError::new(reply::status(error.status()), error.to_string())
}

/// A queue is full.
pub(super) fn busy() -> RestError {
    RestError::too_many_requests("the hub is busy, try again soon")
}

pub(super) fn no_keys() -> RestError {
    RestError::unavailable("the SignalR access keys haven't been generated yet")
}

impl From<PublishError> for RestError {
    fn from(_: PublishError) -> RestError {
        busy()
    }
}

impl From<GroupError> for RestError {
    fn from(error: GroupError) -> RestError {
        match error {
            GroupError::Unavailable(_) => RestError::unavailable(error.to_string()),
            GroupError::TooMany => RestError::invalid(error.to_string()),
        }
    }
}

/// An error is plain text, or JSON if it has a code.
pub(super) fn response(error: RestError) -> Response<Body> {
    let status = error.status;
    let mut response = match error.protocol_code() {
        Some(code) => reply::json(status, json!({ "code": code, "message": error.text }).to_string()),
        None => reply::text(status, error.text),
    };
    match status {
        StatusCode::UNAUTHORIZED => reply::put(&mut response, WWW_AUTHENTICATE, "Bearer"),
        StatusCode::TOO_MANY_REQUESTS => reply::put(&mut response, RETRY_AFTER, "1"),
        _ => {}
    }
    response
}

//! The errors of the console, and their HTTP status codes.

use fleetline_hub::http::rest::RestError;
use fleetline_hub::stream::HubError;
use http::StatusCode;

/// The caller isn't authenticated. The answer gives no details.
pub(crate) fn unauthorized() -> RestError {
    RestError::new(StatusCode::UNAUTHORIZED, "the token is missing, invalid or expired; sign in again")
}

/// The address has too many failed sign-ins.
pub(crate) fn throttled(seconds: u64) -> RestError {
    RestError::too_many_requests(format!("too many failed sign-ins, wait {seconds} s"))
        .with_retry_after(seconds)
}

/// The resource doesn't exist.
pub(crate) fn not_found(resource: &str) -> RestError {
    RestError::not_found(format!("{resource} does not exist"))
}

/// The node runs without this service.
pub(crate) fn absent(service: &str) -> RestError {
    RestError::not_found(format!("this node has no {service}"))
}

/// The path takes another method.
pub(crate) fn wrong_method() -> RestError {
    RestError::method_not_allowed("this path doesn't support the method")
}

/// A concurrency limit is reached.
pub(crate) fn busy(reason: &str) -> RestError {
    RestError::unavailable(format!("busy: {reason}; try again"))
}

/// Stored data can't be decoded.
pub(crate) fn stored(what: &str, error: impl std::fmt::Display) -> RestError {
    RestError::internal(format!("stored {what} can't be read: {error}"))
}

/// The error as the page must see it. Only a temporary failure of the hub gets 503, and an unknown outcome gets 504.
pub(crate) fn for_page(error: RestError) -> RestError {
    match error.hub_failure() {
        None | Some(HubError::NotLeader { .. } | HubError::Unavailable(_) | HubError::Busy { .. }) => error,
        Some(HubError::Unknown(_)) => RestError::new(StatusCode::GATEWAY_TIMEOUT, error.text),
        Some(_) => RestError::internal(error.text),
    }
}

#[cfg(test)]
mod tests {
    use fleetline_devices::ErrorReply;
    use fleetline_iothub::errors::ErrorCode;

    use super::*;

    /// Each error has its status, and only temporary errors have a `Retry-After`.
    #[test]
    fn refusals_on_the_wire() {
        let refused = |code: u32| RestError::from(ErrorReply { code, text: "t".into() });
        let rows = [
            (unauthorized(), 401, None),
            (throttled(7), 429, Some(7)),
            (not_found("x"), 404, None),
            (absent("functions"), 404, None),
            (wrong_method(), 405, None),
            (busy("x"), 503, Some(1)),
            (refused(ErrorCode::DeviceNotFound.number()), 404, None),
            (refused(ErrorCode::PreconditionFailed.number()), 412, None),
            (refused(1), 500, None),
            (HubError::NotLeader { what: "p".into(), leader: None }.into(), 503, Some(1)),
            (HubError::Unknown("x".into()).into(), 504, None),
            (HubError::NotFound("x".into()).into(), 404, None),
            (HubError::DiskFull("x".into()).into(), 500, None),
            (HubError::Internal("x".into()).into(), 500, None),
            (stored("twin", "x"), 500, None),
        ];
        for (error, status, retry) in rows {
            let error = for_page(error);
            assert_eq!((error.status.as_u16(), error.retry_after), (status, retry), "{error:?}");
        }
    }
}

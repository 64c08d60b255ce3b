//! The errors of the Azure IoT Hub APIs, with the codes and statuses that the Azure SDKs expect.

use fleetline_hub::devices::rate_limits::Throttle;
use fleetline_hub::http::rest::RestError;
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_types::cause::Cause;

/// A body that cannot be parsed.
pub(super) fn malformed(what: &str, error: &serde_json::Error) -> RestError {
    RestError::coded(ErrorCode::IotHubFormatError, format!("{what} can't be read: {error}"))
}

/// A failed authentication. The caller learns no reason.
pub(super) fn unauthorized() -> RestError {
    RestError::coded(ErrorCode::IotHubUnauthorized, "caller is not authorised")
}

/// A rate limit was exceeded. Azure IoT Hub has one code for a device's limit, and another for the hub's.
pub(super) fn limited(pause: Throttle) -> RestError {
    let (code, of) = if pause.is_of_hub {
        (ErrorCode::ThrottlingException, "hub")
    } else {
        (ErrorCode::DeviceThrottlingLimitExceeded, "device")
    };
    RestError::coded(code, format!("the {of} has exceeded its rate limit"))
        .with_retry_after(pause.time.as_secs() + 1)
}

/// The error as a device must see it. A disabled device gets 404, as in Azure IoT Hub. With 403, Java reports an exceeded
/// quota.
pub(super) fn for_device(error: RestError) -> RestError {
    match error.code() {
        ErrorCode::DeviceDisabled => RestError::coded(ErrorCode::DeviceNotFound, error.text),
        _ => error,
    }
}

/// The error as the Azure SDKs must see it. They retry every 503, so only a temporary failure of the hub gets that status.
pub(super) fn for_sdk(error: RestError) -> RestError {
    match error.hub_failure() {
        None | Some(HubError::NotLeader { .. } | HubError::Unavailable(_)) => error,
        Some(&HubError::Busy { retry_after_ms, .. }) => {
            error.with_retry_after(retry_after_ms.div_ceil(1000).max(1))
        }
        Some(HubError::DiskFull(_) | HubError::Damaged(_)) => error.with_retry_after(10),
        Some(HubError::Unknown(_)) => RestError::internal(error.text).with_cause(Cause::OutcomeUnknown),
        Some(_) => RestError::internal(error.text),
    }
}

#[cfg(test)]
mod tests {
    use fleetline_devices::ErrorReply;
    use fleetline_hub::devices::hub::AskError;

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
            let error = for_sdk(error.into());
            assert_eq!((error.code().http_status(), error.retry_after), (status, retry_after), "{error:?}");
            assert_eq!(error.text.contains("outcome unknown"), unknown);
        }
        let refused = AskError::Refused(ErrorReply { code: 404_001, text: "no".into() });
        assert_eq!(RestError::from(refused).code(), ErrorCode::DeviceNotFound);
    }
}

//! Error codes and broker errors → conditions that the SDKs know.

use data_encoding::HEXLOWER;
use fleetline_access::login::LoginError;
use fleetline_access::{Action, permissions};
use fleetline_amqp::{Error, Info, condition};
use fleetline_devices::ErrorReply;
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::session::OpenError;
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::ErrorCode;

/// The key under which an error carries the number of its log line.
pub(crate) const TRACKING_ID: &str = "com.microsoft:tracking-id";

/// The condition of a code.
pub(crate) fn condition_of(code: ErrorCode) -> &'static str {
    use ErrorCode::*;
    match code {
        // `amqp:not-found`: the device is missing or disabled.
        DeviceNotFound | ModuleNotFound | DeviceDisabled | GenericNotFound => condition::NOT_FOUND,
        IotHubUnauthorized | IotHubUnauthorizedAccess | GenericUnauthorized | GenericForbidden => {
            condition::UNAUTHORIZED_ACCESS
        }
        DeviceMaximumQueueDepthExceeded
        | DeviceMaximumQueueSizeExceeded
        | IotHubQuotaExceeded
        | IotHubMaxCbsTokenExceeded => condition::RESOURCE_LIMIT_EXCEEDED,
        MessageTooLarge => condition::MESSAGE_SIZE_EXCEEDED,
        DeviceMessageLockLost => condition::MESSAGE_LOCK_LOST,
        PreconditionFailed | EtagDoesNotMatch => condition::MS_PRECONDITION_FAILED,
        DeviceConnectionClosedRemotely | LinkCreationConflict => condition::LINK_CREATION_CONFLICT,
        FeatureNotSupported => condition::NOT_IMPLEMENTED,
        InvalidOperation => condition::NOT_ALLOWED,
        ThrottlingException | DeviceThrottlingLimitExceeded | GenericTooManyRequests => {
            condition::DEVICE_CONTAINER_THROTTLED
        }
        GenericTimeout | GatewayTimeout | RequestTimedOut => condition::TIMEOUT,
        // Not `com.microsoft:server-busy`: SDKs of devices and services don't know it, and give up.
        ServerBusy | ServiceUnavailable => condition::INTERNAL_ERROR,
        code if code.http_status() == 400 || code == InvalidMessageExpiryTime => condition::ARGUMENT_ERROR,
        _ => condition::INTERNAL_ERROR,
    }
}

/// An error of a code.
pub(crate) fn of_code(code: ErrorCode, text: impl Into<String>) -> Error {
    Error::new(condition_of(code), text).with("com.microsoft:error-code", Info::Number(code.number()))
}

/// What a client is told while this node has no lease on its settings.
pub(crate) const UNCONFIRMED: &str = "this node can't confirm that the credential is still valid";

/// This node has no lease on its settings, so the client must try again.
pub(crate) fn unconfirmed() -> Error {
    of_code(ErrorCode::ServiceUnavailable, UNCONFIRMED)
}

/// The error for a link whose direction its node does not support.
pub(crate) fn wrong_direction() -> Error {
    Error::new(condition::NOT_ALLOWED, "the node does not support links in this direction")
}

/// There is no such node. To .NET and Java these words mean that there is none; with any others they take
/// `amqp:not-found` for a trouble that passes, and try again.
pub(crate) fn no_entity(address: &str) -> Error {
    Error::new(condition::NOT_FOUND, format!("The messaging entity {address:?} could not be found."))
}

/// The error for an unknown partition, worded as in Azure Event Hubs.
pub(crate) fn no_partition(partitions: u32) -> Error {
    let text = "The specified partition is invalid for an EventHub partition sender or receiver.";
    let last = partitions.saturating_sub(1);
    Error::new(condition::ARGUMENT_OUT_OF_RANGE, format!("{text} It should be between 0 and {last}."))
}

/// Why a device's session isn't open.
pub(crate) fn of_opening(error: OpenError) -> Error {
    match error {
        OpenError::Refused(code, text) => of_code(code, text),
        OpenError::Unavailable => {
            Error::new(condition::INTERNAL_ERROR, "the session can't be opened now, try again")
        }
    }
}

/// Whether an error tells a device to try again.
pub(crate) fn is_temporary(error: &Error) -> bool {
    error.condition == condition::INTERNAL_ERROR
}

/// A leader's refusal.
pub(crate) fn of_refusal(refused: &ErrorReply) -> Error {
    match ErrorCode::from_number(refused.code) {
        Some(code) => of_code(code, refused.text.clone()),
        None => Error::new(condition::INTERNAL_ERROR, refused.text.clone()),
    }
}

/// A leader's refusal, or why it could not be asked, for a device or a service.
pub(crate) fn of_ask(error: &AskError) -> Error {
    match error {
        AskError::Refused(refused) => of_refusal(refused),
        AskError::Hub(error) => match of_hub(error) {
            busy if busy.condition == condition::SERVER_BUSY => {
                of_code(ErrorCode::ServerBusy, error.to_string())
            }
            other => other,
        },
    }
}

/// Converts a partition's error for stream readers and producers.
pub(crate) fn of_hub(error: &HubError) -> Error {
    let condition = match error {
        HubError::NotLeader { .. }
        | HubError::Unavailable(_)
        | HubError::Busy { .. }
        | HubError::DiskFull(_)
        | HubError::Damaged(_) => condition::SERVER_BUSY,
        HubError::Unknown(_) => condition::TIMEOUT,
        HubError::NotFound(_) => condition::NOT_FOUND,
        HubError::OffsetGone { .. } | HubError::OffsetBeyondEnd { .. } => condition::ARGUMENT_OUT_OF_RANGE,
        HubError::Fenced { .. } => condition::LINK_STOLEN,
        HubError::OutOfSequence { .. } | HubError::Internal(_) => condition::INTERNAL_ERROR,
        HubError::Invalid(_) => condition::ARGUMENT_ERROR,
        HubError::Forbidden(_) => condition::UNAUTHORIZED_ACCESS,
    };
    Error::new(condition, error.to_string())
}

/// A login that was refused. The caller hears no reason, but for a token's time.
pub(crate) fn of_login(error: &LoginError) -> Error {
    metrics::counter!("fleetline_amqp_login_refused_total", "reason" => error.reason()).increment(1);
    let text = match error {
        LoginError::Expired => "the token has expired",
        LoginError::Missing => "no token and no certificate covers this address",
        LoginError::NoIssuer => "the hub has no OIDC provider configured for tokens",
        _ => "the caller is not authorised",
    };
    Error::new(condition::UNAUTHORIZED_ACCESS, text)
}

/// Like [`of_login`]. A service with a valid token also learns what its action needs.
pub(crate) fn of_service_login(error: &LoginError, action: Action) -> Error {
    let refusal = of_login(error);
    if *error != LoginError::Forbidden {
        return refusal;
    }
    let text = format!(
        "the caller is not authorised: it needs {} for this address",
        permissions::requirement(action)
    );
    Error::new(condition::UNAUTHORIZED_ACCESS, text)
}

/// Counts a refusal, and adds a tracking number under which an operator finds it in the log.
pub(crate) fn tracked(hub: &dyn DeviceHub, error: Error) -> Error {
    metrics::counter!("fleetline_amqp_refused_total", "condition" => error.condition.clone()).increment(1);
    let mut bytes = [0; 16];
    hub.random(&mut bytes);
    let id = HEXLOWER.encode(&bytes);
    tracing::debug!(tracking = id, %error, "refused");
    error.with(TRACKING_ID, Info::Text(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each code has a condition; those that SDKs look for have their own.
    #[test]
    fn codes() {
        for &code in ErrorCode::ALL {
            let condition = condition_of(code);
            assert!(condition.starts_with("amqp:") || condition.starts_with("com.microsoft:"));
        }
        for (code, condition) in [
            (ErrorCode::DeviceNotFound, "amqp:not-found"),
            (ErrorCode::DeviceMaximumQueueDepthExceeded, "amqp:resource-limit-exceeded"),
            (ErrorCode::DeviceMessageLockLost, "com.microsoft:message-lock-lost"),
            (ErrorCode::ArgumentInvalid, "com.microsoft:argument-error"),
            (ErrorCode::InvalidMessageExpiryTime, "com.microsoft:argument-error"),
            (ErrorCode::ServerError, "amqp:internal-error"),
        ] {
            assert_eq!(condition_of(code), condition);
        }
    }

    /// .NET and Java look for `The messaging entity .* could not be found`, in which the dot is no end of a line.
    #[test]
    fn final_words() {
        let text = no_entity("a\nb").description;
        assert!(text.starts_with("The messaging entity ") && text.ends_with(" could not be found."));
        assert!(!text.contains('\n'));
        assert_eq!(no_partition(4).condition, "com.microsoft:argument-out-of-range");
    }

    /// While a partition has no leader, each kind of SDK is told so by a condition that it tries again on.
    #[test]
    fn without_a_leader() {
        let error = HubError::NotLeader { what: "partition 1".to_owned(), leader: None };
        assert_eq!(of_hub(&error).condition, "com.microsoft:server-busy");
        assert_eq!(of_ask(&AskError::Hub(error)).condition, "amqp:internal-error");
        let unknown = HubError::Unknown("partition 1".to_owned());
        assert_eq!(of_ask(&AskError::Hub(unknown)).condition, "com.microsoft:timeout");
    }
}

//! The reasons for which a client's CONNECT is refused.

use std::fmt::Display;

use fleetline_mqtt::reason;

/// The reason codes of MQTT 3.1.1 and MQTT 5, and the label for the metric.
pub(super) type Refusal = (u8, u8, &'static str);

/// A refusal, with the cluster's error for the log if that was the cause.
pub(super) struct Refused {
    pub(super) refusal: Refusal,
    pub(super) cause: Option<String>,
}

impl From<Refusal> for Refused {
    fn from(refusal: Refusal) -> Refused {
        Refused { refusal, cause: None }
    }
}

/// The cluster has failed at this step of the login.
pub(super) fn unavailable(step: &str, error: &dyn Display) -> Refused {
    Refused { refusal: UNAVAILABLE, cause: Some(format!("{step}: {error}")) }
}

pub(super) const UNAVAILABLE: Refusal =
    (reason::V311_SERVER_UNAVAILABLE, reason::SERVER_UNAVAILABLE, "unavailable");
pub(super) const SERVICE_FAILED: Refusal =
    (reason::V311_SERVER_UNAVAILABLE, reason::SERVER_UNAVAILABLE, "auth_service");
pub(super) const BUSY: Refusal = (reason::V311_SERVER_UNAVAILABLE, reason::SERVER_BUSY, "logins_max");
pub(super) const TOO_LARGE: Refusal =
    (reason::V311_SERVER_UNAVAILABLE, reason::PACKET_TOO_LARGE, "answer_too_large");
pub(super) const BAD_LOGIN: Refusal =
    (reason::V311_BAD_USER_NAME_OR_PASSWORD, reason::BAD_USER_NAME_OR_PASSWORD, "bad_login");
pub(super) const BAD_CLIENT_ID: Refusal =
    (reason::V311_IDENTIFIER_REJECTED, reason::CLIENT_IDENTIFIER_NOT_VALID, "client_id");
pub(super) const OTHER_LOGIN: Refusal = (reason::V311_NOT_AUTHORIZED, reason::NOT_AUTHORIZED, "other_login");
pub(super) const WILL_FORBIDDEN: Refusal =
    (reason::V311_NOT_AUTHORIZED, reason::NOT_AUTHORIZED, "will_forbidden");
pub(super) const WILL_TOPIC: Refusal =
    (reason::V311_NOT_AUTHORIZED, reason::TOPIC_NAME_INVALID, "will_topic");
pub(super) const WILL_PROPERTIES: Refusal =
    (reason::V311_NOT_AUTHORIZED, reason::QUOTA_EXCEEDED, "will_properties");
pub(super) const BAD_METHOD: Refusal =
    (reason::V311_NOT_AUTHORIZED, reason::BAD_AUTHENTICATION_METHOD, "authentication_method");

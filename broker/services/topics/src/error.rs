//! The error type of this crate.

use fleetline_hub::devices::hub::AskError;
use fleetline_hub::stream::HubError;

/// Why an operation of the MQTT broker has failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TopicsError {
    /// The cluster can't do it now. A retry may succeed.
    #[error(transparent)]
    Hub(#[from] HubError),
    /// The request is invalid. A retry fails again.
    #[error("{0}")]
    Refused(String),
    /// The session belongs to another login.
    #[error("the session of this client id belongs to another login")]
    OtherLogin,
    /// The request has a precondition that doesn't hold. Nothing was changed.
    #[error("{0}")]
    PreconditionFailed(&'static str),
}

impl From<AskError> for TopicsError {
    fn from(error: AskError) -> TopicsError {
        match error {
            AskError::Refused(refusal) => TopicsError::Refused(refusal.text),
            AskError::Hub(error) => TopicsError::Hub(error),
        }
    }
}

/// Converts the error of a read, which a leader has no reason to reject.
pub(crate) fn hub_error(error: AskError) -> HubError {
    match error {
        AskError::Hub(error) => error,
        AskError::Refused(refusal) => HubError::Internal(refusal.text),
    }
}

/// The error for a request that needs the topic partitions before they exist.
pub(crate) fn no_partitions() -> HubError {
    HubError::Unavailable("the MQTT broker".to_owned())
}

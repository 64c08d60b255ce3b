//! The errors of operations on function apps.

use fleetline_bindings::blob_store::BlobError;
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::stream::HubError;
use fleetline_runtime::discards::Unconfirmed;
use fleetline_workers::WorkerError;

/// Why an operation on a function app failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FunctionsError {
    /// No such app, function, version or key.
    #[error("{0} does not exist")]
    NotFound(String),
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The request exceeds a size limit.
    #[error("{0}")]
    TooLarge(String),
    /// The app was changed concurrently during every attempt.
    #[error("app {0} was changed by somebody else at the same time; try again")]
    Conflict(String),
    /// The change would discard data.
    #[error(transparent)]
    Unconfirmed(#[from] Unconfirmed),
    /// The app's archive isn't what was stored.
    #[error("the archive of app {app} is damaged: {reason}")]
    Damaged {
        /// Which app.
        app: String,
        /// The description of the problem.
        reason: String,
    },
    /// The cluster did not do it, or its outcome is unknown.
    #[error(transparent)]
    Hub(#[from] HubError),
    /// The worker did not start or refused the app.
    #[error(transparent)]
    Worker(#[from] WorkerError),
    /// This node's disk.
    #[error("this node's scratch directory: {0}")]
    Disk(String),
}

impl From<std::io::Error> for FunctionsError {
    fn from(error: std::io::Error) -> FunctionsError {
        FunctionsError::Disk(error.to_string())
    }
}

impl From<BlobError> for FunctionsError {
    fn from(error: BlobError) -> FunctionsError {
        match error {
            BlobError::Damaged { app, reason } => FunctionsError::Damaged { app, reason },
            BlobError::Hub(error) => FunctionsError::Hub(error),
            BlobError::Source(error) => error.into(),
        }
    }
}

impl From<AskError> for FunctionsError {
    fn from(error: AskError) -> FunctionsError {
        match error {
            AskError::Hub(error) => FunctionsError::Hub(error),
            AskError::Refused(reply) => FunctionsError::Hub(HubError::Invalid(reply.text)),
        }
    }
}

//! The errors of device commands. A command that fails has changed nothing.

use fleetline_iothub::errors::ErrorCode;
use fleetline_types::cause::Cause;
use thiserror::Error;

use crate::command::{DeviceReply, ErrorReply};

/// A refusal. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DeviceError {
    /// No such identity.
    #[error("device {0} is not registered")]
    NotFound(String),
    /// No such module.
    #[error("module {0} is not registered")]
    ModuleNotFound(String),
    /// It exists already.
    #[error("device {0} exists already")]
    Exists(String),
    /// The module exists already.
    #[error("module {0} exists already")]
    ModuleExists(String),
    /// The ETag or version doesn't match.
    #[error("{what} is {current}, the request expects {expected}")]
    Precondition {
        /// The name of the compared value.
        what: &'static str,
        /// The current value.
        current: u64,
        /// The expected value.
        expected: u64,
    },
    /// The identity is disabled.
    #[error("device {0} is disabled")]
    Disabled(String),
    /// A service sends to a disabled identity, which Azure IoT Hub answers as if it weren't there.
    #[error("device {0} is disabled and accepts no cloud-to-device messages")]
    TakesNothing(String),
    /// A service tries to create or delete a system module.
    #[error("module {0} is a system module, which is created and deleted only with its device")]
    HubModule(String),
    /// The proof was checked against an identity that has changed since: check again.
    #[error("device {0} has changed and must authenticate again")]
    AuthChanged(String),
    /// The session has ended: another connection has taken over the identity, or the identity may no longer connect.
    #[error("session {given} of {device} has ended")]
    Fenced {
        /// The identity.
        device: String,
        /// The epoch that was given.
        given: u64,
    },
    /// A field is wrong.
    #[error("{0}")]
    Invalid(String),
    /// Something is too large.
    #[error("{0}")]
    TooLarge(String),
    /// A twin document is refused.
    #[error("{text}")]
    Twin {
        /// The number of the error.
        code: u32,
        /// The error message.
        text: String,
    },
    /// The device's queue is full.
    #[error("device {0} already has {limit} queued cloud-to-device messages", limit = crate::level_limits::QUEUE_MAX)]
    QueueFull(String),
    /// The lock has expired or never existed.
    #[error("lock {0} is invalid or has expired")]
    LockLost(String),
    /// Too many modules, uploads or subscriptions.
    #[error("{0}")]
    Limit(String),
    /// No such upload.
    #[error("upload {0} is not known")]
    UploadNotFound(String),
    /// The device has left for another hub, and may still return.
    #[error(
        "device {0} is moving to another hub: try again when it has arrived or returned (if nobody will finish the move, \
         send the step `return` to /hub/provisioning/moves/{0})"
    )]
    Departed(String),
    /// The device is about to arrive from another hub.
    #[error("device {0} is moving here from another hub: change it there, or try again when it has arrived")]
    Expected(String),
}

/// Refuses a size above its limit.
pub(crate) fn at_most(what: &str, found: usize, limit: usize) -> Result<(), DeviceError> {
    if found > limit {
        Err(DeviceError::TooLarge(format!("{found} {what}, at most {limit} are allowed")))
    } else {
        Ok(())
    }
}

impl DeviceError {
    /// A wrong field.
    pub fn invalid(text: impl Into<String>) -> DeviceError {
        DeviceError::Invalid(text.into())
    }

    /// The matching error code of Azure IoT Hub.
    pub fn code(&self) -> ErrorCode {
        match self {
            DeviceError::NotFound(_) | DeviceError::TakesNothing(_) => ErrorCode::DeviceNotFound,
            DeviceError::ModuleNotFound(_) => ErrorCode::ModuleNotFound,
            DeviceError::Exists(_) => ErrorCode::DeviceAlreadyExists,
            DeviceError::ModuleExists(_) => ErrorCode::ModuleAlreadyExistsOnDevice,
            DeviceError::Precondition { .. } => ErrorCode::PreconditionFailed,
            DeviceError::Disabled(_) => ErrorCode::DeviceDisabled,
            DeviceError::HubModule(_) => ErrorCode::SystemModuleModifyUnauthorizedAccess,
            DeviceError::AuthChanged(_) => ErrorCode::ServerBusy,
            DeviceError::Fenced { .. } => ErrorCode::DeviceConnectionClosedRemotely,
            DeviceError::Invalid(_) => ErrorCode::ArgumentInvalid,
            DeviceError::TooLarge(_) => ErrorCode::MessageTooLarge,
            DeviceError::Twin { code, .. } => {
                ErrorCode::from_number(*code).unwrap_or(ErrorCode::ArgumentInvalid)
            }
            DeviceError::QueueFull(_) => ErrorCode::DeviceMaximumQueueDepthExceeded,
            DeviceError::LockLost(_) => ErrorCode::DeviceMessageLockLost,
            DeviceError::Limit(_) => ErrorCode::IotHubQuotaExceeded,
            DeviceError::UploadNotFound(_) => ErrorCode::InvalidFileUploadCorrelationId,
            DeviceError::Departed(_) | DeviceError::Expected(_) => ErrorCode::DeviceLocked,
        }
    }

    /// The error as a reply.
    pub fn reply(&self) -> DeviceReply {
        let text = match self {
            DeviceError::Expected(_) => Cause::DeviceArriving.attach(self.to_string()),
            _ => self.to_string(),
        };
        let error = ErrorReply { code: self.code().number(), text };
        DeviceReply { error: Some(error), ..DeviceReply::default() }
    }
}

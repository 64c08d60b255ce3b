//! [`ErrorKind`]: one classification of all errors of this crate, by what the caller can do about them.

use fleetline_native::HubError;
use fleetline_types::cause::Cause;

use crate::consumer::ConsumeError;
use crate::error::{ClientError, SendError};
use crate::group::GroupError;

/// The class of an error. Each error type of a request has a method `kind`.
///
/// ```
/// use fleetline_client::{ClientError, ErrorKind, HubError};
///
/// let error = ClientError::from(HubError::Unavailable("partition 3".into()));
/// assert_eq!(error.kind(), ErrorKind::Unavailable);
/// assert!(error.kind().is_transient());
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The request may have taken effect once. Repeat it only if a second effect does no harm.
    OutcomeUnknown,
    /// No node could serve the request in time. It had no effect.
    Unavailable,
    /// The hub has reached a rate limit or is out of space. The request had no effect.
    Busy,
    /// The device is not connected.
    DeviceOffline,
    /// The options or the request are wrong.
    Invalid,
    /// The record or request exceeds a size limit.
    TooLarge,
    /// A credential or certificate is not accepted, or lacks the permission.
    Forbidden,
    /// The stream, partition, device or job does not exist.
    NotFound,
    /// The item exists already, or has changed since it was read.
    Conflict,
    /// The group member does not own the partition.
    NotOwner,
    /// The offset is no longer retained, or is beyond the end of the partition.
    OffsetOutOfRange,
    /// Stored data is damaged.
    Damaged,
    /// Any other failure.
    Other,
    /// The device has its maximum of waiting messages. It must receive some, or they must expire or be purged.
    DeviceQueueFull,
}

impl ErrorKind {
    /// Whether the request had no effect, and the same request may succeed later.
    pub fn is_transient(self) -> bool {
        matches!(self, ErrorKind::Unavailable | ErrorKind::Busy)
    }
}

impl From<&HubError> for ErrorKind {
    fn from(error: &HubError) -> ErrorKind {
        match error {
            HubError::Unknown(_) | HubError::Internal(_) => ErrorKind::OutcomeUnknown,
            HubError::NotLeader { .. } | HubError::Unavailable(_) => ErrorKind::Unavailable,
            HubError::Busy { .. } | HubError::DiskFull(_) => ErrorKind::Busy,
            HubError::NotFound(_) => ErrorKind::NotFound,
            HubError::OffsetGone { .. } | HubError::OffsetBeyondEnd { .. } => ErrorKind::OffsetOutOfRange,
            HubError::Fenced { .. } => ErrorKind::NotOwner,
            HubError::OutOfSequence { .. } => ErrorKind::Conflict,
            HubError::Invalid(_) => ErrorKind::Invalid,
            HubError::Forbidden(_) => ErrorKind::Forbidden,
            HubError::Damaged(_) => ErrorKind::Damaged,
        }
    }
}

impl ClientError {
    /// The class of this error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            ClientError::Options(_) => ErrorKind::Invalid,
            ClientError::Unreachable { reason, .. } if Cause::CertificateRefused.is_in(reason) => {
                ErrorKind::Forbidden
            }
            ClientError::Unreachable { .. } => ErrorKind::Unavailable,
            ClientError::Hub(error) => error.into(),
            ClientError::Unknown { .. } | ClientError::Protocol(_) => ErrorKind::OutcomeUnknown,
        }
    }
}

/// The causes of [`SendError::Failed`]. That variant has only a text, which carries them. The first match applies.
const SEND_FAILURES: &[(Cause, ErrorKind)] = &[
    (Cause::CertificateRefused, ErrorKind::Forbidden),
    (Cause::DeliveryTimeout, ErrorKind::Unavailable),
    (Cause::Forbidden, ErrorKind::Forbidden),
    (Cause::NotFound, ErrorKind::NotFound),
    (Cause::TooLarge, ErrorKind::TooLarge),
    (Cause::Invalid, ErrorKind::Invalid),
    (Cause::DiskFull, ErrorKind::Busy),
];

/// The reason of a [`SendError`] for a node's refusal.
pub(crate) fn send_failure(error: &HubError) -> String {
    let cause = match error {
        HubError::Forbidden(_) => Cause::Forbidden,
        HubError::NotFound(_) => Cause::NotFound,
        HubError::Invalid(_) => Cause::Invalid,
        HubError::DiskFull(_) => Cause::DiskFull,
        _ => return error.to_string(),
    };
    cause.attach(error.to_string())
}

/// Whether a stream has reached its retention size. The hub sends that as a full disk, but no other leader has room either.
pub(crate) fn is_stream_full(error: &HubError) -> bool {
    matches!(error, HubError::DiskFull(text) if text.starts_with("stream-full"))
}

impl SendError {
    /// The class of this error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            SendError::Unknown(_) => ErrorKind::OutcomeUnknown,
            SendError::Failed(reason) => {
                let found = SEND_FAILURES.iter().find(|(cause, _)| cause.is_in(reason));
                found.map_or(ErrorKind::Other, |(_, kind)| *kind)
            }
        }
    }
}

impl ConsumeError {
    /// The class of this error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            ConsumeError::OffsetGone { .. } => ErrorKind::OffsetOutOfRange,
            ConsumeError::Unavailable { .. } => ErrorKind::Unavailable,
            // A read has no effect that could be unknown.
            ConsumeError::Hub(HubError::Internal(_)) => ErrorKind::Other,
            ConsumeError::Hub(error) => error.into(),
            ConsumeError::Damaged { .. } => ErrorKind::Damaged,
        }
    }
}

impl GroupError {
    /// The class of this error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            GroupError::NotOwned(_) | GroupError::Fenced(_) => ErrorKind::NotOwner,
            GroupError::Client(error) => error.kind(),
            GroupError::Left => ErrorKind::Other,
        }
    }
}

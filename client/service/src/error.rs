//! The outcomes of a request: ok, failed or unknown.
//!
//! *Failed* means that the request had no effect and never will. *Unknown* means that the response was lost: the
//! request may have taken effect once, may still do so, or may never. A caller that needs certainty reads the state
//! back.

use fleetline_native::{HubError, ProtocolError};
use fleetline_types::cause::without_tags;
use thiserror::Error;

use crate::options::OptionsError;

/// Why a request was not done, or may not have been.
#[derive(Debug, Error)]
#[allow(clippy::exhaustive_enums, reason = "applications match all its variants")]
pub enum ClientError {
    /// The options can't work.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// No node could be asked in the time allowed; nothing was done.
    #[error("{what} was not done: {}", without_tags(.reason))]
    Unreachable {
        /// The requested operation.
        what: &'static str,
        /// The last obstacle.
        reason: String,
    },
    /// A node returned an error. The request had no effect, unless the error reports an unknown outcome.
    #[error(transparent)]
    Hub(#[from] HubError),
    /// The request was sent and no answer came.
    #[error("{what} may have been done: {}", without_tags(.reason))]
    Unknown {
        /// The requested operation.
        what: &'static str,
        /// Why no response arrived.
        reason: String,
    },
    /// A node answered with something that is no answer; whether the request was done is unknown.
    #[error("a node broke the protocol: {0}")]
    Protocol(#[from] ProtocolError),
}

impl ClientError {
    /// Whether the request definitely did not happen.
    pub fn is_definite(&self) -> bool {
        match self {
            ClientError::Options(_) | ClientError::Unreachable { .. } => true,
            ClientError::Hub(error) => error.is_definite(),
            ClientError::Unknown { .. } | ClientError::Protocol(_) => false,
        }
    }
}

/// Why a record has no known place in its stream.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(clippy::exhaustive_enums, reason = "applications match all its variants")]
pub enum SendError {
    /// It was not stored and will not be.
    #[error("not stored: {}", without_tags(.0))]
    Failed(String),
    /// It was sent and no answer came in time: it may be stored, once.
    #[error("may be stored: {}", without_tags(.0))]
    Unknown(String),
}

#[cfg(test)]
mod tests {
    use fleetline_types::cause::Cause;

    use super::*;
    use crate::ErrorKind;

    #[test]
    fn a_cause_decides_the_kind_but_is_not_shown() {
        let refused =
            ClientError::Unreachable { what: "reading", reason: Cause::CertificateRefused.attach("refused") };
        assert_eq!(
            (refused.kind(), refused.to_string().as_str()),
            (ErrorKind::Forbidden, "reading was not done: refused")
        );
        let large = SendError::Failed(Cause::TooLarge.attach("2 MiB"));
        assert_eq!((large.kind(), large.to_string().as_str()), (ErrorKind::TooLarge, "not stored: 2 MiB"));
    }
}

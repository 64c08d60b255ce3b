//! Why a request of a device fails, and how errors of the hub become errors of the provisioning protocol.

use fleetline_dps::{DpsCode, DpsError};
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::ErrorCode;

/// After how many seconds a caller should repeat a request that the cluster couldn't serve.
const RETRY_SECONDS: u64 = 3;

/// Why a request of a device fails.
#[derive(Debug, derive_more::From)]
pub(crate) enum Failure {
    /// The attestation has failed. The device gets a 401 without the reason.
    Refused {
        /// The label `reason` of the metric.
        label: &'static str,
        /// The explanation for operators.
        reason: String,
    },
    /// The device gets this error.
    #[from]
    Error(DpsError),
}

impl Failure {
    pub(crate) fn refused(label: &'static str, reason: impl Into<String>) -> Failure {
        Failure::Refused { label, reason: reason.into() }
    }

    /// The error that the caller gets.
    pub(crate) fn into_error(self) -> DpsError {
        match self {
            Failure::Refused { .. } => DpsError::unauthorized(),
            Failure::Error(error) => error,
        }
    }
}

impl From<AskError> for Failure {
    fn from(error: AskError) -> Failure {
        Failure::Error(dps_error(error))
    }
}

pub(crate) fn dps_error(error: impl Into<AskError>) -> DpsError {
    let error = error.into();
    let code = match &error {
        AskError::Refused(refusal) => match refusal.code / 1000 {
            403 => DpsCode::FORBIDDEN,
            413 => DpsCode::TOO_LARGE,
            429.. => DpsCode::UNAVAILABLE,
            _ if refusal.code == ErrorCode::DeviceLocked.number() => DpsCode::UNAVAILABLE,
            _ => DpsCode::INVALID,
        },
        AskError::Hub(HubError::Invalid(_)) => DpsCode::INVALID,
        AskError::Hub(HubError::Busy { .. }) => DpsCode::THROTTLED,
        AskError::Hub(error) if error.is_definite() => DpsCode::UNAVAILABLE,
        AskError::Hub(_) => DpsCode::INTERNAL,
    };
    let error = DpsError::new(code, error.to_string());
    DpsError { retry_after: error.is_transient().then_some(RETRY_SECONDS), ..error }
}

/// The error after a compare-and-set has lost too often.
pub(crate) fn contended(what: &str) -> DpsError {
    dps_error(HubError::Busy { reason: format!("other requests keep changing {what}"), retry_after_ms: 1000 })
}

//! Repeats requests while the cluster can't answer, for example during a leader election.
//!
//! [`Retry`] is the policy for a loop of your own. [`retry()`] is a complete loop for a few repetitions of an idempotent request.

use std::time::Duration;

use fleetline_hub::devices::hub::AskError;
pub use fleetline_hub::retry::{Retry, is_transient};
use fleetline_hub::stream::HubError;

/// The policy of [`retry()`].
const RETRY: Retry = Retry::every(Duration::from_millis(250)).idempotent();

/// An error that may come from the cluster.
pub trait ClusterError {
    /// The cluster's error, unless this is a rejection of the request.
    fn hub_error(&self) -> Option<&HubError>;
}

impl ClusterError for HubError {
    fn hub_error(&self) -> Option<&HubError> {
        Some(self)
    }
}

impl ClusterError for AskError {
    fn hub_error(&self) -> Option<&HubError> {
        match self {
            AskError::Hub(error) => Some(error),
            AskError::Refused(_) => None,
        }
    }
}

/// Runs `request`, and repeats it up to `retries` times after a transient error. The request must be idempotent,
/// because an attempt that failed may have been applied.
///
/// # Errors
/// The first error that isn't transient, or the error of the last attempt.
pub async fn retry<T, E: ClusterError, F>(retries: u32, mut request: impl FnMut() -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let mut policy = RETRY;
    for _ in 0..retries {
        match request().await {
            Err(error) if error.hub_error().is_some_and(|error| policy.may_repeat(error)) => {}
            outcome => return outcome,
        }
        policy.wait().await;
    }
    request().await
}

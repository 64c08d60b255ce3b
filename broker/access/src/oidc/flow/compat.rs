//! The sign-in function of release 0.2.0, for programs that were written against it.

use super::{Attempt, FlowError, complete};
use crate::oidc::session::Person;
use crate::settings::AccessSettings;

/// [`complete`] as release 0.2.0 had it, without the renewal token.
#[doc(hidden)]
pub async fn finish(
    settings: &dyn AccessSettings,
    now_ms: u64,
    attempt: Attempt<'_>,
    state: &str,
    code: &str,
) -> Result<(Person, String), FlowError> {
    complete(settings, now_ms, attempt, state, code).await.map(|session| (session.person, session.token))
}

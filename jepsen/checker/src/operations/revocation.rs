//! Revocation: a credential of any kind is refused everywhere once the call that revoked it has returned.
//!
//! The rule has no time limit and no exception for faults. An attempt that began before the call returned may succeed.

use std::collections::{BTreeMap, BTreeSet};

use super::{Failure, Login, Observations, seconds};

/// Checks the revocations of these kinds of credentials.
///
/// # Errors
/// The latest acceptance of each kind. Vacuous unless each kind has a credential that worked and was tried after its revocation.
pub fn check_revocation(observed: &Observations, kinds: &[&str]) -> Result<(), Failure> {
    let revoked: BTreeMap<_, _> =
        observed.revocations.iter().map(|call| (call.credential, call.returned)).collect();
    let delay =
        |login: &Login| login.from.checked_sub(*revoked.get(&login.credential)?).filter(|delay| *delay > 0);
    let late = || observed.logins.iter().filter_map(|login| Some((login, delay(login)?)));
    let latest_acceptance = |kind: &&str| {
        let accepted = late().filter(|(login, _)| login.was_accepted && login.credential.kind == *kind);
        let (login, delay) = accepted.max_by_key(|(_, delay)| *delay)?;
        Some(format!(
            "node {} accepted a {kind} at {}, {delay} ms after its revocation ({})",
            login.node,
            seconds(login.from),
            observed.describe_faults(login.from - delay, login.from),
        ))
    };
    let violations: Vec<String> = kinds.iter().filter_map(latest_acceptance).collect();
    if !violations.is_empty() {
        return Err(Failure::Violated(violations.join("; ")));
    }
    let worked: BTreeSet<_> =
        observed.logins.iter().filter(|login| login.was_accepted).map(|login| login.credential).collect();
    let is_tested = |kind: &str| {
        late().any(|(login, _)| login.credential.kind == kind && worked.contains(&login.credential))
    };
    match kinds.iter().find(|kind| !is_tested(kind)) {
        Some(kind) => {
            Err(Failure::Vacuous(format!("no {kind} has worked and was tried after its revocation")))
        }
        None => Ok(()),
    }
}

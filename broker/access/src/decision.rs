//! Joins authorization and the audit log, so that every audited operation has a line whatever the decision is.
//!
//! ```text
//! AuditTrail::new ─► decide ─┬► refused: writes the line
//!                            └► allowed: the operation runs ─► finish writes the line
//! ```
//!
//! Invariant: a trail writes exactly one final line, unless its details need more lines. If it is dropped before [`AuditTrail::finish`], for example because the
//! client has disconnected, the outcome of an allowed operation is recorded as unknown.

use std::sync::Arc;

use fleetline_native::HubError;
use parking_lot::Mutex;
use thiserror::Error;

use crate::action::Action;
use crate::audit::{Audit, AuditEvent, Kind, Outcome, Trust};
use crate::error::LoginError;
use crate::principal::{Principal, Resource, authorize};

/// Why an operation must not run.
#[derive(Debug, Error)]
pub enum Denied {
    /// Authentication or authorization has failed.
    #[error(transparent)]
    Login(LoginError),
    /// The audit log is required and cannot be written.
    #[error(transparent)]
    Unaudited(HubError),
}

/// The audit record of one operation. The default trail belongs to an operation that isn't audited.
#[derive(Debug, Default)]
pub struct AuditTrail(Option<Pending>);

#[derive(Debug)]
struct Pending {
    log: Arc<Audit>,
    event: AuditEvent,
    details: Details,
    created_ms: u64,
    trust: Trust,
    has_begun: bool,
}

/// The details of an audited operation, such as the difference of a change. Clones share them with the trail, so they are
/// recorded even if the operation is cancelled. The default belongs to an operation that isn't audited.
#[derive(Clone, Debug, Default)]
pub struct Details(Option<Arc<Mutex<Vec<String>>>>);

impl Details {
    /// Replaces the details. They must contain no secret. `details` is called only if the operation is audited.
    pub fn set(&self, details: impl FnOnce() -> Vec<String>) {
        if let Some(shared) = &self.0 {
            *shared.lock() = details();
        }
    }

    /// Like [`Details::set`], but keeps the earlier details.
    pub fn add(&self, detail: impl FnOnce() -> String) {
        if let Some(shared) = &self.0 {
            shared.lock().push(detail());
        }
    }

    fn get(&self) -> Vec<String> {
        self.0.as_ref().map(|shared| shared.lock().clone()).unwrap_or_default()
    }
}

impl AuditTrail {
    /// A trail for an audited operation. `event` is called only if the log is on.
    pub fn new(log: Arc<Audit>, now_ms: u64, event: impl FnOnce() -> AuditEvent) -> AuditTrail {
        AuditTrail(log.is_on().then(|| Pending {
            log,
            event: event(),
            details: Details(Some(Arc::default())),
            created_ms: now_ms,
            trust: Trust::Unverified,
            has_begun: false,
        }))
    }

    /// Authorizes the result of an authentication, and records the decision.
    ///
    /// # Errors
    /// [`Denied`]. The trail is then finished.
    pub async fn decide(
        &mut self,
        authenticated: Result<Principal, LoginError>,
        action: Action,
        resource: Resource<'_>,
    ) -> Result<Principal, Denied> {
        let decision =
            authenticated.and_then(|principal| authorize(&principal, action, resource).map(|()| principal));
        let principal = decision.map_err(|error| {
            self.refuse(&error);
            Denied::Login(error)
        })?;
        if let Some(pending) = &mut self.0 {
            match principal {
                Principal::Anonymous => {}
                // A compromised device must not be able to push the hub's lines out of the log.
                Principal::Device(_) => {
                    pending.trust = Trust::Authorized;
                    pending.event.kind = Kind::Devices;
                }
                _ => pending.trust = Trust::Authorized,
            }
        }
        self.begin().await.map_err(Denied::Unaudited)?;
        Ok(principal)
    }

    /// Starts an operation that needs no authorization, such as a sign-in. [`AuditTrail::decide`] calls this itself.
    ///
    /// # Errors
    /// If the audit log is required and cannot be written. The trail is then finished.
    pub async fn begin(&mut self) -> Result<(), HubError> {
        let Some(pending) = &mut self.0 else { return Ok(()) };
        let written = pending.log.begin_as(pending.trust, pending.created_ms, &pending.event).await;
        pending.has_begun = written.is_ok();
        if written.is_err() {
            self.0 = None;
        }
        written
    }

    /// Records a failed authentication or authorization. It never waits for the disk.
    pub fn refuse(&mut self, error: &LoginError) {
        // If the OIDC provider is unreachable, the caller's permissions are not known.
        self.finish_now(if *error == LoginError::Away { Outcome::Failed } else { Outcome::Refused });
    }

    /// Replaces the caller's name, for an operation that finds out who is calling.
    pub fn set_caller(&mut self, caller: String) {
        if let Some(pending) = &mut self.0 {
            pending.event.caller = caller;
        }
    }

    /// Replaces the object, for an operation whose body names it.
    pub fn set_object(&mut self, object: String) {
        if let Some(pending) = &mut self.0 {
            pending.event.object = object;
        }
    }

    /// The handle with which the operation says what it changes.
    pub fn details(&self) -> Details {
        self.0.as_ref().map(|pending| pending.details.clone()).unwrap_or_default()
    }

    /// Records the outcome, unless the trail is already finished. A change of the hub also waits for the line's replication.
    pub async fn finish(&mut self, now_ms: u64, outcome: Outcome) {
        let Some(pending) = &self.0 else { return };
        // An operation such as a sign-in verifies a credential itself, and its success proves that the credential was valid.
        let trust = if outcome == Outcome::Done { Trust::Authorized } else { pending.trust };
        let receipt =
            pending.log.end_as(trust, now_ms, &pending.event, &pending.details.get(), outcome).await;
        // The line is queued, so a request that is cancelled from here on must not write another line.
        self.0 = None;
        if let Some(receipt) = receipt {
            receipt.replicated().await;
        }
    }

    fn finish_now(&mut self, outcome: Outcome) {
        if let Some(Pending { log, event, details, created_ms, trust, .. }) = self.0.take() {
            log.end_now(trust, created_ms, &event, &details.get(), outcome);
        }
    }
}

impl Drop for AuditTrail {
    fn drop(&mut self) {
        let has_begun = self.0.as_ref().is_some_and(|pending| pending.has_begun);
        self.finish_now(if has_begun { Outcome::Unknown } else { Outcome::Failed });
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use serde_json::Value;

    use super::*;

    fn trail(log: &Arc<Audit>) -> AuditTrail {
        AuditTrail::new(log.clone(), 1000, || AuditEvent {
            kind: Kind::Hub,
            caller: "caller".into(),
            address: [10, 1, 2, 3].into(),
            action: "drain node",
            object: String::new(),
            request: String::new(),
        })
    }

    /// The outcomes in the first file with this name.
    async fn outcomes(log: &Audit, directory: &Path, name: &str) -> Vec<String> {
        // A read waits for the writes before it.
        log.read(0, 1).await.unwrap();
        let text =
            std::fs::read_to_string(directory.join(format!("{name}-00000001.jsonl"))).unwrap_or_default();
        let outcome =
            |line: &str| serde_json::from_str::<Value>(line).unwrap()["outcome"].as_str().unwrap().to_owned();
        text.lines().map(outcome).collect()
    }

    #[tokio::test]
    async fn unauthorized_callers_write_nothing_into_the_files_of_changes() {
        let directory = tempfile::tempdir().unwrap();
        let log = Audit::open(directory.path(), true).unwrap();
        for authenticated in [Err(LoginError::Missing), Ok(Principal::Anonymous), Err(LoginError::Away)] {
            let mut trail = trail(&log);
            assert!(trail.decide(authenticated, Action::AdministerCluster, Resource::Hub).await.is_err());
            trail.finish(2000, Outcome::Done).await;
        }
        let mut join = trail(&log);
        join.decide(Ok(Principal::Anonymous), Action::JoinCluster, Resource::Hub).await.unwrap();
        join.finish(2000, Outcome::Failed).await;
        let refused = outcomes(&log, directory.path(), "refused").await;
        assert_eq!(refused, ["refused", "refused", "failed", "begun", "failed"]);
        assert!(outcomes(&log, directory.path(), "hub").await.is_empty());
    }

    #[tokio::test]
    async fn an_abandoned_operation_has_an_unknown_outcome() {
        let directory = tempfile::tempdir().unwrap();
        let log = Audit::open(directory.path(), false).unwrap();
        for is_finished in [true, false] {
            let mut trail = trail(&log);
            trail
                .decide(Ok(Principal::ClusterAdmin), Action::AdministerCluster, Resource::Hub)
                .await
                .unwrap();
            if is_finished {
                trail.finish(2000, Outcome::Done).await;
            }
        }
        assert_eq!(outcomes(&log, directory.path(), "hub").await, ["done", "unknown"]);
    }
}

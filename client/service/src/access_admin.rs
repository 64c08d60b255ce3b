//! Administration of access with an administrator's certificate, which needs neither a policy's key nor HTTPS.
//!
//! These calls have their own type because [`Admin`] is released.

use fleetline_native::{Reply, Request};
use fleetline_types::Feature;

use crate::admin::Admin;
use crate::cluster::{Target, wrong_reply};
use crate::error::ClientError;
use crate::request_retry::Repeat;

/// Searches the audit log, and changes the IP rules. Cheap to clone.
///
/// Each call needs admin access, and nodes that know feature level 5. Timeouts and cancellation work as for [`Admin`].
#[derive(Clone)]
pub struct AccessAdmin {
    admin: Admin,
}

impl AccessAdmin {
    /// Shares the connections of `admin`. Returns `None` while a node runs release 0.4.0 or an earlier release.
    ///
    /// # Errors
    /// [`ClientError`] when no node answers.
    pub async fn new(admin: &Admin) -> Result<Option<AccessAdmin>, ClientError> {
        // A node of an earlier release would close the connection.
        let known = admin.metadata().await?.release.known;
        let level = known.iter().map(|(_, level)| *level).min().unwrap_or(0);
        Ok(Feature::PolicyOptions.is_enabled_at(level).then(|| AccessAdmin { admin: admin.clone() }))
    }

    /// One page of the audit log, like the response of `GET /hub/audit`. `query` has that route's parameters, such as
    /// `caller=anna&limit=100`.
    ///
    /// # Errors
    /// [`ClientError`], with `HubError::Invalid` for an invalid parameter.
    pub async fn search_audit_log(&self, query: &str) -> Result<String, ClientError> {
        self.report(Repeat::Safe, Request::SearchAuditLog(query.to_owned())).await
    }

    /// The hub setting `access` as JSON: `{"version": 3, "value": {…}}`.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn access_setting(&self) -> Result<String, ClientError> {
        self.report(Repeat::Safe, Request::AccessSetting { set: None, version: 0 }).await
    }

    /// Replaces the hub setting `access` with this JSON, if it still has this version.
    ///
    /// # Errors
    /// [`ClientError`], with `HubError::Invalid` for an invalid value or an outdated version.
    pub async fn set_access_setting(&self, value: &str, version: u64) -> Result<(), ClientError> {
        self.report(Repeat::Never, Request::AccessSetting { set: Some(value.to_owned()), version })
            .await
            .map(drop)
    }

    async fn report(&self, repeat: Repeat, request: Request) -> Result<String, ClientError> {
        match self.admin.cluster.call(Target::Any, repeat, request).await? {
            Reply::Report(text) => Ok(text),
            _ => Err(wrong_reply().into()),
        }
    }
}

//! Administration requests of the native protocol: changes of the cluster, and reports.
//!
//! This file only dispatches each request to the part of the node that handles it.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use fleetline_access::audit::Audit;
use fleetline_access::route::Query;
use fleetline_cluster::ControlCommand;
use fleetline_cluster::removal_check::Departure;
use fleetline_env::Clock;
use fleetline_http_frontend::search_audit_log;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::{ClusterChange, Hub, HubError};
use fleetline_native::limits::HEAD_BYTES_MAX;
use fleetline_native::model::{CertifyReply, CertifyRequest, Report};
use fleetline_runtime::discards::{Consent, of_hub_retention};
use fleetline_settings::definitions::retention::{HubRetention, RETENTION};
use fleetline_types::GroupId;
use serde_json::Value;

use crate::backup::{last_backup, resume_outbound};
use crate::control_group::Control;
use crate::error::internal;
use crate::feature_level;
use crate::health::issues::Health;
use crate::health::readiness::Readiness;
use crate::hub_retention;
use crate::membership::decommission::Decommissioner;
use crate::membership::join_tokens::JoinTokens;
use crate::membership::{restart_lock, seeds};
use crate::pki::{ca_rotation, client_certificates};
use crate::placement::moves::Moves;
use crate::placement::{full_streams, leader_commands};
use crate::repair::replica_comparison::ReplicaComparison;
use crate::settings_lease::SettingsLease;

/// How long the catalog of streams waits for the control group's leader, which may be known but out of reach. Clients check
/// new connections against the catalog, and give up after 5 seconds.
const CATALOG_WAIT: Duration = Duration::from_secs(3);

/// The parts of the node that handle administration requests.
pub(crate) struct Admin {
    pub(crate) control: Control,
    pub(crate) lease: Arc<SettingsLease>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) cluster: String,
    /// Whether this node encrypts its secrets at rest. `backup create` then needs a key too.
    pub(crate) has_data_key: bool,
    pub(crate) audit: Arc<Audit>,
    /// The cluster as services see it. It is built on top of this value, so it is set later.
    pub(crate) services: OnceLock<Weak<dyn Cluster>>,
    pub(crate) decommissioner: Decommissioner,
    pub(crate) join_tokens: JoinTokens,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) health: Arc<Health>,
    pub(crate) compare: Arc<ReplicaComparison>,
    pub(crate) moves: Moves,
}

impl Admin {
    /// Proposes an operator's change.
    pub(super) async fn change(&self, change: ClusterChange) -> Result<(), HubError> {
        match change {
            ClusterChange::Drain { node, fewer_replicas } => {
                self.decommissioner.drain(node, fewer_replicas).await
            }
            ClusterChange::Maintenance { node, is_on } => {
                leader_commands::set_maintenance(&self.control, node, is_on).await
            }
            ClusterChange::UnpinLeaders => leader_commands::unpin(&self.control).await,
            ClusterChange::Undrain(node) => {
                self.apply(ControlCommand::SetDraining { node, draining: false }).await
            }
            ClusterChange::Remove { node, force } => {
                self.decommissioner.depart(Departure::Remove { node, force }).await
            }
            ClusterChange::Replace { old, new } => {
                self.decommissioner.replace(old, new, &self.readiness.conditions).await
            }
            ClusterChange::TransferLeader { partition, to } => {
                leader_commands::transfer(&self.control, partition, to).await
            }
            ClusterChange::Retention { time_ms, bytes, is_confirmed } => {
                self.set_retention(
                    time_ms,
                    bytes,
                    if is_confirmed { Consent::Given } else { Consent::Missing },
                )
                .await
            }
            ClusterChange::MoveRate(rate) => {
                let command = self.control.view().to_move_at(rate);
                self.apply(command).await
            }
            ClusterChange::FinishUpgrade => {
                let to = self.control.view().level_known_by_all();
                full_streams::adopt_sizes(&self.control, &self.readiness.conditions, to).await?;
                feature_level::raise(&self.control, to).await
            }
            ClusterChange::Resume => {
                resume_outbound::resume_outbound(&self.control).await?;
                self.readiness.two_hubs.end_probation().await.map_err(internal)
            }
            ClusterChange::Expel(node) => {
                self.decommissioner.expel(node, self.clock.as_ref()).await?;
                self.lease.complete_revocation().await
            }
            ClusterChange::RevokeCertificate(serial) => {
                client_certificates::revoke(&self.control, self.clock.wall(), &serial).await?;
                self.lease.complete_revocation().await
            }
            ClusterChange::BackupMade { took, warn_after } => {
                last_backup::record(&self.control, self.clock.as_ref(), took, warn_after).await
            }
            ClusterChange::RevokeToken(id) => self.join_tokens.revoke(&id).await,
            ClusterChange::Turn { holder, valid_for } => {
                let valid_ms = u64::try_from(valid_for.as_millis()).unwrap_or(u64::MAX);
                restart_lock::update(&self.control, self.clock.wall().0, &holder, valid_ms).await
            }
            ClusterChange::RenewAuthority(step) => {
                ca_rotation::step(&self.control, &self.cluster, step).await?;
                self.lease.complete_revocation().await
            }
        }
    }

    async fn set_retention(
        &self,
        time_ms: u64,
        bytes: Option<u64>,
        consent: Consent,
    ) -> Result<(), HubError> {
        // The version must be current. Without a leader, nothing can be changed, so there is nothing to confirm.
        let refreshed = self.control.refresh().await;
        if consent == Consent::Missing {
            refreshed.map_err(|cause| HubError::Unavailable(format!("the control group ({cause})")))?;
        }
        let state = self.control.view();
        let retention_bytes = bytes.unwrap_or_else(|| hub_retention::chosen(&state).retention_bytes);
        let wanted = HubRetention { retention_ms: time_ms, retention_bytes };
        let command = hub_retention::to_change(&state, &wanted, state.hub_version(RETENTION.name))?;
        let cluster = self.services()?;
        consent.check(of_hub_retention(&*cluster, &wanted)).await?;
        self.apply(command).await
    }

    async fn apply(&self, command: ControlCommand) -> Result<(), HubError> {
        self.control.propose_and_refresh(&command).await.map(drop)
    }

    /// The cluster as services see it.
    pub(super) fn services(&self) -> Result<Arc<dyn Cluster>, HubError> {
        let cluster = self.services.get().and_then(Weak::upgrade);
        cluster.ok_or_else(|| HubError::Unavailable("a node that is starting or stopping".to_owned()))
    }

    /// Issues a certificate to a client or an administrator.
    pub(super) async fn certify(&self, request: CertifyRequest) -> Result<CertifyReply, HubError> {
        client_certificates::issue(&self.control, self.clock.wall(), request).await
    }

    /// A page of the search that a query string of `GET /hub/audit` describes.
    pub(super) async fn search_audit_log(&self, query: &str) -> Result<String, HubError> {
        // The page must fit into the head of a frame.
        let page = search_audit_log(&*self.services()?, &Query::parse(query), HEAD_BYTES_MAX * 3 / 4).await?;
        Ok(page.to_string())
    }

    /// The requested report, as JSON.
    pub(super) async fn report(&self, report: Report, hub: &impl Hub) -> Result<String, HubError> {
        let state = self.control.view();
        let value: Value = match report {
            Report::Certificates => client_certificates::report(&state)?,
            Report::JoinTokens => self.join_tokens.report()?,
            Report::Origin => last_backup::origin(&state)?,
            Report::Authority => ca_rotation::report(&state)?,
            Report::Streams => {
                // Another node may have just created a stream. Without a control leader, this node's view has to do.
                drop(tokio::time::timeout(CATALOG_WAIT, self.control.refresh()).await);
                return Ok(fleetline_native::stream_catalog::to_report(&hub.streams()));
            }
            Report::Moves => self.moves.report(),
            Report::Readiness => {
                let mut report = self.readiness.report();
                let control = self.health.driver.group(GroupId::CONTROL);
                let voters = control.into_iter().flat_map(|group| group.status().voters);
                report["controlVoters"] = voters.map(|node| node.0).collect();
                report["timeMs"] = self.clock.wall().0.into();
                report["hasDataKey"] = self.has_data_key.into();
                // Clients take every entry of `Report::Findings` for a failure.
                report["notices"] = serde_json::to_value(self.health.notices()).map_err(internal)?;
                report
            }
            Report::ClusterKey => seeds::current_key(&state)?.into(),
            Report::Replicas { round } => self.compare.report(round),
            Report::Findings => {
                serde_json::to_value(self.health.failures(&hub.metadata())).map_err(internal)?
            }
        };
        Ok(value.to_string())
    }
}

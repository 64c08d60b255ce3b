//! Registers a node that has started: tells the cluster its addresses, zone and feature level. For a new hub it also
//! sets the hub's name, the first placements and the default policies.
//!
//! A node registers at every start, because its own copy of the control state may lack its last registration. It is not ready
//! until it is registered. After a first phase (`first_phase`) it registers again, because the leader may have announced it meanwhile
//! with its previous addresses.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use fleetline_access::policy::default_policies;
use fleetline_cluster::{ControlCommand, ControlReply, ControlState, upgrade_delay};
use fleetline_config::NodeConfig;
use fleetline_env::real::RealEntropy;
use fleetline_env::{Clock, Entropy};
use fleetline_hub::cluster::Cluster;
use fleetline_raft_group::Blocking;
use fleetline_runtime::retry::Retry;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_types::{FEATURE_LEVEL, LEVEL_MIN, NodeId, PartitionId};

use crate::addresses::{client_address, peer_address};
use crate::control_group::Control;
use crate::health::readiness::Readiness;
use crate::hub_name::{self, HubName};
use crate::pki::certificates::Certificates;
use crate::pki::certificates::refresh::authorities_to_adopt;
use crate::storage::data_dir::{DataDir, Identity};
use crate::storage::incarnation::HistoryFiles;
use crate::wiring::client_context::ClientContext;
use crate::wiring::development_setup;
use crate::wiring::replication::Replication;

/// The delays between registration attempts.
const RETRY: Retry = Retry::backoff(Duration::from_millis(20), Duration::from_millis(300));
/// How long a registration waits for the current control state.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// Registers this node with the cluster.
pub(super) struct Registration {
    config: NodeConfig,
    data: DataDir,
    identity: Identity,
    memory: Arc<HistoryFiles>,
    control: Control,
    certificates: Arc<Certificates>,
    clock: Arc<dyn Clock>,
    readiness: Arc<Readiness>,
}

impl Registration {
    pub(super) fn of(node: &Replication, readiness: Arc<Readiness>) -> Registration {
        Registration {
            config: node.config.clone(),
            data: node.data.clone(),
            identity: node.identity.clone(),
            memory: node.memory.clone(),
            control: node.control.clone(),
            certificates: node.certs.clone(),
            clock: node.clock.clone(),
            readiness,
        }
    }

    /// Retries until the cluster has this node's addresses and feature level.
    pub(super) async fn run_in_first_phase(self) {
        let mut retry = RETRY;
        while let Err(error) = self.register(false).await {
            tracing::debug!(error, "the node is not registered yet");
            retry.wait().await;
        }
    }

    /// Retries until the node is registered, and then keeps the files for local clients up to date.
    pub(super) async fn run(self, files: ClientContext, cluster: Arc<dyn Cluster>) {
        let (mut retry, mut is_registered, mut has_files) = (RETRY, false, false);
        let written = loop {
            match self.announce(&files, cluster.as_ref(), &mut is_registered).await {
                Ok(written) => break written,
                Err(error) => tracing::debug!(error, "the node is not registered yet"),
            }
            // Operators need the CLI on this machine most when the node finds no leader.
            if !has_files && self.memory.starts() > 1 && self.control.view().hub.contains_key(POLICIES.name) {
                has_files = files.write_all().await.is_ok();
            }
            retry.wait().await;
        };
        self.readiness.set_registered();
        files.follow(written).await;
    }

    /// Adds the hub's names to this node's certificate, before they are published.
    async fn certify(&self, state: &Arc<ControlState>) {
        let certificates = self.certificates.clone();
        let state = state.clone();
        let authorities = authorities_to_adopt(&certificates, &self.control).await;
        let tended = move || {
            certificates.add_host_names(HubName::of(&state).into_iter().flat_map(HubName::all));
            certificates.refresh(authorities.as_ref(), SystemTime::now());
        };
        Blocking::Pool.run(tended).await;
    }

    /// Stores the hub's name if it has none, or if this node's options choose another.
    async fn name_hub(&self, state: &ControlState) -> Result<(), String> {
        if let Some(warning) = hub_name::warning(&self.config) {
            tracing::warn!("{warning}");
        }
        let Some(next) = hub_name::next(state, &self.config) else { return Ok(()) };
        let value = serde_json::to_vec(&next).map_err(|error| error.to_string())?;
        let expected_version = state.hub_version(hub_name::SETTING);
        let name = hub_name::SETTING.to_owned();
        let command = ControlCommand::PutHubSetting { name, value: value.into(), expected_version };
        match self.control.propose(&command).await {
            Ok(_) => tracing::info!(name = next.name, "the hub's name was set"),
            // Another node was first, and its value arrives with the control state.
            Err(fleetline_native::HubError::Invalid(_)) => {}
            Err(error) => return Err(error.to_string()),
        }
        Ok(())
    }

    /// Records in the data directory that the log has been written.
    async fn note_begun(&self) -> Result<(), String> {
        let memory = self.memory.clone();
        match Blocking::Pool.run(move || memory.note_begun()).await {
            Ok(true) => Ok(()),
            Ok(false) => Err("the log has no durable mark yet".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Returns the version of the settings in the written client files.
    async fn announce(
        &self,
        files: &ClientContext,
        cluster: &dyn Cluster,
        is_registered: &mut bool,
    ) -> Result<u64, String> {
        let state = self.control.view();
        self.note_begun().await?;
        self.certify(&state).await;
        if !*is_registered {
            let is_founder = self.identity.node_id() == NodeId(1) && state.nodes.is_empty();
            self.register(is_founder).await?;
            *is_registered = true;
        }
        self.control.refresh().await?;
        self.settle_join().await?;
        self.name_hub(&self.control.view()).await?;
        self.place_partitions().await;
        if !state.hub.contains_key(POLICIES.name) {
            create_policies(&self.control, &self.config).await?;
        }
        if self.config.development {
            development_setup::create_resources(cluster).await?;
        }
        files.write_all().await
    }

    /// Tells the control group's leader this node's addresses.
    async fn register(&self, is_founder: bool) -> Result<(), String> {
        let this = self.identity.node_id();
        // For a removed node, the command would create a new member. So the leader must confirm the membership, unless this
        // node creates the cluster.
        match self.readiness.membership.is_member().await {
            Some(true) => {}
            Some(false) => return Err("the cluster has removed this node".to_owned()),
            None if is_founder => {}
            None => return Err("the control group has no leader".to_owned()),
        }
        self.restart_upgrade_delay().await?;
        let command = ControlCommand::AddNode {
            disk_id: self.data.disk_id().to_owned(),
            client_address: client_address(&self.config),
            peer_address: peer_address(&self.config),
            zone: self.config.zone.clone(),
            feature_level: FEATURE_LEVEL,
        };
        match self.control.propose(&command).await {
            Ok(ControlReply::Node(node)) if node == this => Ok(()),
            Ok(reply) => Err(format!("the cluster has registered this data directory as {reply:?}")),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Restarts the delay before the next feature level, if this node was rolled back since that delay began.
    async fn restart_upgrade_delay(&self) -> Result<(), String> {
        if !(LEVEL_MIN..FEATURE_LEVEL).contains(&self.control.view().settings.feature_level) {
            return Ok(());
        }
        // A node that the log doesn't reach must still be able to register, so it then decides by its own state.
        drop(tokio::time::timeout(REFRESH_TIMEOUT, self.control.refresh()).await);
        match upgrade_delay::to_restart(&self.control.view(), self.identity.node_id(), FEATURE_LEVEL) {
            Some(command) => match self.control.propose(&command).await {
                // The leader or another node has restarted it.
                Ok(_) | Err(fleetline_native::HubError::Invalid(_)) => Ok(()),
                Err(error) => Err(error.to_string()),
            },
            None => Ok(()),
        }
    }

    /// The node that creates the cluster initially holds all partitions. Those of a seeded hub are left to the planner.
    async fn place_partitions(&self) {
        if self.control.view().expected_replicas() > 1 {
            return;
        }
        let this = self.identity.node_id();
        for partition in (0..self.identity.partitions).map(PartitionId) {
            if this == NodeId(1) && !self.control.view().placements.contains_key(&partition) {
                let command =
                    ControlCommand::SetPlacement { partition, replicas: vec![this], expected_epoch: 0 };
                if let Err(error) = self.control.propose(&command).await {
                    tracing::debug!(%error, "partition is placed already");
                }
            }
        }
    }

    /// Completes the use of this node's join token, so that its data directory can't join again.
    async fn settle_join(&self) -> Result<(), String> {
        let disk = self.data.disk_id();
        let now = self.clock.wall();
        let settled = self.control.change_credentials(now, |_, list| {
            for token in list.tokens.values_mut().filter(|token| token.waiting.contains(disk)) {
                token.waiting.remove(disk);
                token.used += 1;
            }
            Ok(())
        });
        settled.await.map_err(|error| error.to_string())
    }
}

/// Gives a new hub its initial settings, and its policies with new keys. The first node to try succeeds.
async fn create_policies(control: &Control, config: &NodeConfig) -> Result<(), String> {
    // A node that is getting the log again may lack the policies of an existing hub.
    if !control.has_caught_up().await {
        return Err("the control state has not arrived yet".to_owned());
    }
    if control.view().hub.contains_key(POLICIES.name) {
        return Ok(());
    }
    let key = || {
        let mut bytes = [0; 32];
        RealEntropy.fill(&mut bytes);
        base64::engine::general_purpose::STANDARD.encode(bytes)
    };
    let policies = if config.development { development_setup::policies() } else { default_policies(key) };
    let policies = serde_json::to_vec(&policies).map_err(|error| error.to_string())?;
    // The policies come last, because a hub that has them no longer counts as new.
    let settings = fleetline_settings::SETTINGS
        .iter()
        .filter_map(|setting| Some((setting.name, setting.initial_value()?.as_bytes().to_vec())));
    let settings: Vec<_> = settings.chain([(POLICIES.name, policies)]).collect();
    for (name, value) in settings {
        let command =
            ControlCommand::PutHubSetting { name: name.to_owned(), value: value.into(), expected_version: 0 };
        match control.propose(&command).await {
            // Another node was first; its value arrives with the control state.
            Ok(_) | Err(fleetline_native::HubError::Invalid(_)) => {}
            Err(error) => return Err(error.to_string()),
        }
    }
    if control.view().hub.contains_key(POLICIES.name) {
        Ok(())
    } else {
        Err("the hub's policies have not arrived yet".to_owned())
    }
}

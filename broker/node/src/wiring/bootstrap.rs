//! Creates a new cluster from an empty data directory.

use std::collections::BTreeMap;

use fleetline_cluster::ControlCommand;
use fleetline_cluster::placement::replica_count;
use fleetline_config::NodeConfig;
use fleetline_env::Entropy;
use fleetline_env::real::RealEntropy;
use fleetline_log::NodeLog;
use fleetline_native::HubError;
use fleetline_pki::{Authority, DataCerts, Role};
use fleetline_types::FEATURE_LEVEL;

use crate::addresses::certificate_hosts;
use crate::backup::last_backup;
use crate::control_group::Control;
use crate::development;
use crate::error::NodeError;
use crate::storage::data_dir::{DataDir, Identity};
use crate::storage::probation::Probation;
use crate::wiring::listeners::ports_are_free;

/// Makes an empty data directory the first node of a new cluster. `authority` is the cluster's CA, if it already exists.
pub(super) fn create_identity(
    config: &NodeConfig,
    data: &DataDir,
    log: &dyn NodeLog,
    authority: Option<&Authority>,
) -> Result<Identity, NodeError> {
    if !log.groups().is_empty() {
        let path = data.path("node.json");
        return Err(NodeError::data(&path, "is missing, but the log isn't empty: restore it from a backup"));
    }
    // Writing the identity is final, so a port that is in use must be found first.
    ports_are_free(config)?;
    let prefix = if config.development { development::CLUSTER_PREFIX } else { "" };
    let random_name = || format!("{prefix}{:016x}", RealEntropy.next_u64());
    let cluster = authority.map_or_else(random_name, |authority| authority.cluster().to_owned());
    let identity =
        Identity { format: 1, cluster, node: 1, partitions: config.partitions, peers: BTreeMap::new() };
    if let Some(authority) = authority {
        // The CA is stored before the identity. Otherwise a crash in between would make the node create another CA.
        let bundle = authority
            .issue(&Role::Node(identity.node_id()), &certificate_hosts(config))
            .map_err(NodeError::certificates)?;
        DataCerts::store(data.certs(), &bundle, Some(authority)).map_err(NodeError::certificates)?;
    }
    // A development hub is used from the start, and has no peers.
    Probation::store(data, (!config.development).then_some(&Probation::Founded))?;
    data.write_identity(&identity)?;
    Ok(identity)
}

/// Creates the cluster with this node as its member, unless that is already done.
pub(super) async fn create_cluster(
    config: &NodeConfig,
    identity: &Identity,
    control: &Control,
    (authority_pem, authority_key_pem): (String, String),
) -> Result<(), NodeError> {
    let failed =
        |error: &dyn std::fmt::Display| NodeError::Stopped(format!("the cluster can't be created: {error}"));
    if !control.view().settings.cluster.is_empty() {
        return Ok(());
    }
    // This comes first, so that a seeded hub can't exist without it, even after a crash.
    let seeded = replica_count(config.replicas, config.seeds().len()).max(1);
    if let Some(command) = control.view().to_expect_replicas(seeded) {
        match control.propose(&command).await {
            // An earlier start of this node has recorded it.
            Ok(_) | Err(HubError::Invalid(_)) => {}
            Err(error) => return Err(failed(&error)),
        }
    }
    let command = ControlCommand::Bootstrap {
        cluster: identity.cluster.clone(),
        partitions: identity.partitions,
        replicas: config.replicas,
        authority_pem,
        authority_key_pem,
    };
    match control.propose(&command).await {
        Ok(_) => {}
        // Another node already leads, so an earlier start of this node has created the cluster.
        Err(HubError::Invalid(_)) => return Ok(()),
        Err(error) => return Err(failed(&error)),
    }
    complete_cluster(control).await.map_err(|error| failed(&error))
}

/// Gives a cluster that has no members yet its origin and its feature level. That is the newest level, because a new cluster has
/// nothing to migrate and no release to roll back to. The rise comes last, so a start after a crash repeats these steps.
pub(super) async fn complete_cluster(control: &Control) -> Result<(), HubError> {
    let rise = ControlCommand::RaiseFeatureLevel { to: FEATURE_LEVEL };
    for command in last_backup::to_draw_origin(&control.view()).into_iter().chain([rise]) {
        control.propose(&command).await?;
    }
    Ok(())
}

//! Starts a node that is configured with `seeds` and `cluster_key`.
//!
//! A node with an empty data directory either creates the cluster or joins it. To join, it uses the cluster key to act as an
//! administrator and requests a join token. Once it runs, it replaces any member that had its address and lost its disk.
//!
//! With an `instance_id`, a removed node stays idle, and a later instance joins as a new node.
//!
//! `membership/seeds.rs` in `broker/node` decides which node creates the cluster.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::time::Duration;

use fleetline_cli::CliError;
use fleetline_client::model::ClusterChange;
use fleetline_client::{Client, ClientError, ClientOptions, HubError, NodeId};
use fleetline_config::NodeConfig;
use fleetline_node::{ClusterKey, DataDir, Next, Node, RemovedNode, gather};
use fleetline_telemetry::Metrics;
use futures::future::join_all;
use tokio::time::sleep;

use crate::failed;
use crate::serve;

/// The interval between attempts to join, and the first interval between attempts to replace a node.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The longest interval between attempts to replace a node. Each attempt adds a line to the audit log.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The lifetime of the join token that a node requests for itself.
const TOKEN_LIFETIME: Duration = Duration::from_secs(60);

/// A member may have seeds without a key. It only finds its peers through them.
fn can_join(config: &NodeConfig) -> bool {
    !config.seeds().is_empty() && !config.cluster_key.as_os_str().is_empty()
}

/// Starts the node. With seeds and an empty directory, it first begins or joins their cluster.
pub async fn start(config: NodeConfig, metrics: Metrics) -> Result<Node, CliError> {
    if !can_join(&config) {
        return Node::start(config, metrics).await.map_err(failed);
    }
    // A member doesn't need the key. A file that can't be read is reported now, not after the next lost disk.
    ClusterKey::read(&config.cluster_key).map_err(failed)?;
    if !config.instance_id.is_empty()
        && let Some(removed) = RemovedNode::find(&config).map_err(failed)?
    {
        if removed.is_this_instance(&config) {
            match removed.idle(&config).await.map_err(failed)? {}
        }
        removed.set_aside().map_err(failed)?;
    }
    let context = config.data.join("client");
    let is_member = DataDir::is_member(&config).map_err(failed)?;
    let founding_key = if is_member { None } else { join_or_begin(&config).await? };
    let node = match founding_key {
        Some(key) => Node::begin(config.clone(), metrics, &key).await,
        None => Node::start(config.clone(), metrics).await,
    };
    let node = match node {
        Ok(node) => node,
        // The node has learned of its removal in the first phase of its start.
        Err(_) if !config.instance_id.is_empty() && matches!(RemovedNode::find(&config), Ok(Some(_))) => {
            return Err(start_over());
        }
        Err(error) => return Err(failed(error)),
    };
    let own = node.id();
    let (predecessors, has_met) = (node.predecessors(), node.met_peers());
    tokio::spawn(async move {
        join_all(predecessors.await.into_iter().map(|old| replace(&context, old, own, &has_met))).await;
    });
    Ok(node)
}

/// Whether the node has stopped because it was removed, and its process must continue with [`after_removal`].
pub fn outlives_removal(config: &NodeConfig, node: &Node) -> bool {
    node.was_removed() && can_join(config) && !config.instance_id.is_empty()
}

/// Shuts a removed node down gracefully. Then stays idle, or starts over if it was an earlier instance that was removed.
pub async fn after_removal(config: &NodeConfig, node: Node) -> Result<(), CliError> {
    node.shutdown().await;
    let removed = RemovedNode::find(config).map_err(failed)?;
    let removed =
        removed.ok_or_else(|| failed("the cluster has removed this node, but that could not be recorded"))?;
    if removed.is_this_instance(config) {
        match removed.idle(config).await.map_err(failed)? {}
    }
    Err(start_over())
}

/// Replaces the process of a removed node, and returns only if that fails. A new process image has none of the old node's files,
/// threads and metrics. An exit would count as a crash.
fn start_over() -> CliError {
    let exec = |program| std::process::Command::new(program).args(std::env::args_os().skip(1)).exec();
    let error = std::env::current_exe().map_or_else(std::convert::identity, exec);
    failed(format!("the removed node can't start over: {error}"))
}

/// Joins the cluster of the seeds. If there is none yet and this node has to begin it, returns the key for that.
async fn join_or_begin(config: &NodeConfig) -> Result<Option<ClusterKey>, CliError> {
    let mut last_error = String::new();
    loop {
        let (members, key) = match gather(config).await.map_err(failed)? {
            (Next::Begin, key) => return Ok(Some(key)),
            (Next::Join(members), key) => (members, key),
        };
        let joined = async {
            let admin = connect(members.clone(), &key).await?.admin();
            let token = admin.create_join_token(TOKEN_LIFETIME, 1).await?;
            serve::join(config, &token).await
        };
        match joined.await {
            Ok(()) => return Ok(None),
            Err(error) if error.to_string() != last_error => {
                last_error = error.to_string();
                tracing::warn!(
                    seeds = members.join(", "),
                    "joining the cluster failed and will be retried: {last_error}"
                );
            }
            Err(_) => {}
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn connect(endpoints: Vec<String>, key: &ClusterKey) -> Result<Client, CliError> {
    let administrator = key.administrator().map_err(failed)?;
    let mut options = ClientOptions::new(endpoints, administrator.authority_pem);
    options.identity = Some((administrator.certificate_pem, administrator.key_pem));
    Ok(Client::connect(options).await?)
}

/// Asks the cluster to give the replicas of `old` to `new`, until `old` is no longer a member. The cluster refuses while
/// `old` answers. The request uses the certificate in the node's own `client` directory, which follows the cluster's
/// authority; `cluster_key` may be outdated. If `old` connects to this node, it has its disk, and one of the two has a wrong
/// address.
async fn replace(context: &Path, old: NodeId, new: NodeId, has_met: &impl Fn(NodeId) -> bool) {
    tracing::info!(%old, %new, "this node replaces the node that had its address");
    let mut last_error = String::new();
    let mut pause = RETRY_INTERVAL;
    while !has_met(old) {
        let attempt = async {
            let admin = Client::connect(ClientOptions::from_context(context).map_err(failed)?).await?.admin();
            match admin.change(ClusterChange::Replace { old, new }).await {
                Ok(()) | Err(ClientError::Hub(HubError::NotFound(_))) => Ok(()),
                Err(error) => Err(CliError::from(error)),
            }
        };
        match attempt.await {
            Ok(()) => return,
            Err(error) if error.to_string() != last_error => {
                last_error = error.to_string();
                tracing::warn!(%old, "the node that lost its disk here is not replaced yet: {last_error}");
            }
            Err(_) => {}
        }
        sleep(pause).await;
        pause = (pause + RETRY_INTERVAL).min(RETRY_INTERVAL_MAX);
    }
    tracing::warn!(%old, "the node with this node's address is running, so it is not replaced; check the option advertise");
}

//! `fleetline cluster shrink`: drains and removes all nodes except the named nodes. A Helm hook runs it before the
//! StatefulSet shrinks.
//!
//! Invariants:
//! 1. All progress is in the cluster, so the command can be interrupted and repeated.
//! 2. No node is removed until all leaving nodes are empty, and none is removed by force.
//! 3. If no node has to leave, it succeeds on a hub of any release, because the hook runs before the nodes are upgraded.

use std::time::{Duration, Instant};

use clap::Args;
use fleetline_client::model::{ClusterChange, Metadata, NodeInfo, Report};
use fleetline_client::{Admin, ClientError, HubError, NodeId};
use fleetline_values::parse_timeout;
use tokio::time::{sleep, timeout};

use super::status_summary::waiting_for_space;
use super::{Status, explain, gather, node_names};
use crate::{CliError, ContextArgs, supported_release};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a node may be down before the command refuses. It may only be restarting.
const DOWN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long removed nodes get to notice their removal. A node that misses it finds out at its next start.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(10);

/// Flags of `fleetline cluster shrink`.
#[derive(Args, Debug)]
pub struct ShrinkArgs {
    /// The names or IDs of the nodes that stay. If any node leaves, all of them must be members.
    #[arg(long, required = true, value_delimiter = ',', value_name = "NODE,…")]
    keep: Vec<String>,
    /// Shrink even if too few nodes remain to keep the replication factor.
    #[arg(long)]
    fewer_replicas: bool,
    /// How long to wait for the replicas to move.
    #[arg(long, default_value = "1h", value_parser = parse_timeout, value_name = "TIME")]
    wait: Duration,
}

fn is_name_of(name: &str, info: &NodeInfo) -> bool {
    info.is_named(name.trim()) || name.trim().parse() == Ok(info.node.0)
}

impl ShrinkArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// Why the cluster can't shrink, or what is unfinished after the time limit.
    pub(super) async fn run(self, context: &ContextArgs) -> Result<(), CliError> {
        let client = context.connect_to_any_release().await?;
        let admin = client.admin();
        let entry = client.metadata().node;
        explain(&admin, self.shrink(&admin, entry).await).await
    }

    /// `entry` is the node at the endpoint that has answered. The others may be reachable only through it, so it leaves last.
    async fn shrink(&self, admin: &Admin, entry: NodeId) -> Result<(), CliError> {
        let begun = Instant::now();
        let (metadata, mut leaving) = self.plan(admin, begun).await?;
        leaving.sort_by_key(|info| info.node == entry);
        if leaving.is_empty() {
            say!("no node has to leave");
            return Ok(());
        }
        supported_release::check(&metadata.release)?;
        for info in &leaving {
            let drain = ClusterChange::Drain { node: info.node, fewer_replicas: self.fewer_replicas };
            self.change(admin, drain, entry, begun).await?;
            say!("node {} is being drained", metadata.label(info.node));
        }
        self.until_empty(admin, &leaving, begun).await?;
        for info in &leaving {
            let node = info.node;
            self.change(admin, ClusterChange::Remove { node, force: false }, entry, begun).await?;
            say!("node {} is removed", metadata.label(node));
        }
        let _ = timeout(NOTICE_TIMEOUT, until_stopped(admin, &leaving)).await;
        Ok(())
    }

    /// Finds the nodes that must leave, and checks that they can. Changes nothing.
    async fn plan(&self, admin: &Admin, begun: Instant) -> Result<(Metadata, Vec<NodeInfo>), CliError> {
        loop {
            let metadata = admin.metadata().await?;
            let obstacle = if metadata.nodes.is_empty() {
                "the node that answered doesn't know its cluster yet".to_owned()
            } else {
                let leaving = self.leaving(&metadata)?;
                let down = metadata.nodes.iter().find(|info| !info.alive && !leaving.is_empty());
                let Some(down) = down.map(|info| info.node) else { return Ok((metadata, leaving)) };
                format!(
                    "node {} is down\nhint: start it or, if it is permanently lost, run `fleetline cluster decommission {} --force`",
                    metadata.label(down),
                    down.0
                )
            };
            if begun.elapsed() >= DOWN_TIMEOUT.min(self.wait) {
                return Err(CliError::Failed(format!("nothing was changed, because {obstacle}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn keeps(&self, info: &NodeInfo) -> bool {
        self.keep.iter().any(|name| is_name_of(name, info))
    }

    /// The members that are not kept. Fails if the others can't take their replicas.
    fn leaving(&self, metadata: &Metadata) -> Result<Vec<NodeInfo>, CliError> {
        let (kept, leaving): (Vec<_>, Vec<_>) =
            metadata.nodes.iter().cloned().partition(|info| self.keeps(info));
        let remain = kept.iter().filter(|info| !info.draining).count();
        let replicas = metadata.leaders.iter().map(|(_, _, replicas)| replicas.len()).max().unwrap_or(1);
        if leaving.is_empty() {
            return Ok(leaving);
        }
        if remain > 0 && (remain >= replicas || self.fewer_replicas) {
            let is_unknown = |name: &&String| !kept.iter().any(|info| is_name_of(name, info));
            let Some(unknown) = self.keep.iter().find(is_unknown) else { return Ok(leaving) };
            return Err(CliError::Failed(format!(
                "nothing was changed, because --keep names {unknown:?}, which is not a member. The nodes are {}",
                node_names::list(&metadata.nodes)
            )));
        }
        let hint = match kept.iter().find(|info| info.draining) {
            Some(info) => {
                format!("a kept node is being drained: run `fleetline cluster undrain {}`", info.node.0)
            }
            None if remain == 0 => "--keep names no node".to_owned(),
            None => "keep more nodes, or confirm with --fewer-replicas".to_owned(),
        };
        Err(CliError::Failed(format!(
            "nothing was changed, because partitions have {replicas} replicas and only {remain} of the nodes could hold \
             them\nhint: {hint}. The nodes are {}",
            node_names::list(&metadata.nodes)
        )))
    }

    /// Repeats a change until it is done or its node has left.
    async fn change(
        &self,
        admin: &Admin,
        change: ClusterChange,
        entry: NodeId,
        begun: Instant,
    ) -> Result<(), CliError> {
        let mut reported = String::new();
        loop {
            match admin.change(change.clone()).await {
                Ok(()) | Err(ClientError::Hub(HubError::NotFound(_))) => return Ok(()),
                Err(error) if has_lost_entry(&change, entry, &error) => {
                    return Err(CliError::Failed(format!(
                        "the removal of node {}, through which this command entered, is unconfirmed: {error}\nhint: \
                         put the address of a kept node into the context's `endpoints` file, and repeat the command",
                        entry.0
                    )));
                }
                Err(error) if !is_temporary(&change, &error) || begun.elapsed() >= self.wait => {
                    return Err(error.into());
                }
                Err(error) if error.to_string() != reported => {
                    reported = error.to_string();
                    progress!("waiting: {reported}");
                }
                Err(_) => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn until_empty(&self, admin: &Admin, leaving: &[NodeInfo], begun: Instant) -> Result<(), CliError> {
        let mut reported = String::new();
        loop {
            let progress = match gather(admin).await.map(|status| replicas_on(&status, leaving)) {
                Ok(0) => return Ok(()),
                Ok(count) => match waiting_for_space(admin).await {
                    Some(reason) => format!("replicas left to move: {count}; {reason}"),
                    None => format!("replicas left to move: {count}"),
                },
                Err(error) => error.to_string(),
            };
            if begun.elapsed() >= self.wait {
                return Err(CliError::Failed(format!(
                    "the nodes are not empty yet, so none was removed ({progress})\nhint: draining continues, see `fleetline \
                     cluster moves`. Repeat this command, or cancel with `fleetline cluster undrain NODE`"
                )));
            }
            if progress != reported {
                progress!("{progress}");
                reported = progress;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Whether no node answers since the command has asked to remove the node through which it entered.
fn has_lost_entry(change: &ClusterChange, entry: NodeId, error: &ClientError) -> bool {
    matches!((change, error), (ClusterChange::Remove { node, .. }, ClientError::Unreachable { .. }) if *node == entry)
}

fn is_temporary(change: &ClusterChange, error: &ClientError) -> bool {
    match error {
        // A node without replicas may still vote in the control group.
        ClientError::Hub(HubError::Invalid(_)) => matches!(change, ClusterChange::Remove { .. }),
        ClientError::Hub(error) => error.is_retryable(),
        ClientError::Unreachable { .. } | ClientError::Unknown { .. } => true,
        ClientError::Options(_) | ClientError::Protocol(_) => false,
    }
}

/// The replicas that these nodes hold, or are still meant to hold.
fn replicas_on(status: &Status, nodes: &[NodeInfo]) -> usize {
    let count = |info: &NodeInfo| {
        let placed = status.metadata.leaders.iter().filter(|(_, _, replicas)| replicas.contains(&info.node));
        placed.count().max(status.replicas.get(&info.node).copied().unwrap_or(0))
    };
    nodes.iter().map(count).sum()
}

/// A node closes its client port once it has recorded its removal.
async fn until_stopped(admin: &Admin, removed: &[NodeInfo]) {
    for info in removed {
        while admin.report_of(info.clone(), Report::Moves, "moves").await.1.is_ok() {
            sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::metadata;
    use super::*;

    fn leaving(keep: &str, fewer_replicas: bool, draining: &[u64]) -> Result<Vec<u64>, String> {
        let keep = keep.split(',').map(str::to_owned).collect();
        let args = ShrinkArgs { keep, fewer_replicas, wait: Duration::ZERO };
        let leaving = args.leaving(&metadata(draining, &[1, 2, 3])).map_err(|error| error.to_string())?;
        Ok(leaving.iter().map(|info| info.node.0).collect())
    }

    #[test]
    fn an_outage_is_waited_out_and_a_refusal_is_not() {
        let drain = ClusterChange::Drain { node: NodeId(4), fewer_replicas: false };
        assert!(is_temporary(&drain, &ClientError::Unreachable { what: "change", reason: String::new() }));
        assert!(is_temporary(&drain, &HubError::Unavailable(String::new()).into()));
        assert!(!is_temporary(&drain, &HubError::Invalid(String::new()).into()));
    }

    #[test]
    fn a_removed_endpoint_is_not_waited_for() {
        let remove = ClusterChange::Remove { node: NodeId(4), force: false };
        let unreachable = ClientError::Unreachable { what: "change", reason: String::new() };
        assert!(has_lost_entry(&remove, NodeId(4), &unreachable));
        assert!(!has_lost_entry(&remove, NodeId(1), &unreachable));
        assert!(!has_lost_entry(
            &ClusterChange::Drain { node: NodeId(4), fewer_replicas: false },
            NodeId(4),
            &unreachable
        ));
    }

    #[test]
    fn a_misspelled_name_does_not_remove_its_node() {
        assert!(leaving("n1,n2,n3,m4", false, &[]).unwrap_err().contains("\"m4\", which is not a member"));
    }

    #[test]
    fn enough_nodes_must_remain() {
        assert_eq!(leaving("n1, n2,4", false, &[3]), Ok(vec![3]));
        assert_eq!(leaving("n1,n2,n3,n4,n5", false, &[1, 2]), Ok(vec![]));
        assert_eq!(leaving("n1", true, &[]), Ok(vec![2, 3, 4]));
        assert!(leaving("n1,n2,n9", false, &[]).unwrap_err().contains("--fewer-replicas"));
        assert!(leaving("n1,n2,n3", false, &[2]).unwrap_err().contains("undrain 2"));
        assert!(leaving("other", true, &[]).unwrap_err().contains("--keep names no node"));
    }
}

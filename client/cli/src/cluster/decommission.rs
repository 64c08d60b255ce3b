//! Removes, replaces or evicts a node, and retries until the node is known to have left.
//!
//! The cluster decides whether a node may leave. This module adds what only the CLI can do. It asks for confirmation
//! before partitions permanently lose replicas, waits for a draining node, and checks the result after a lost
//! response. Responses are lost in normal use, because the responding leader may be the node that leaves.

use std::time::{Duration, Instant};

use fleetline_client::model::{ClusterChange, Metadata};
use fleetline_client::{Admin, ClientError, HubError, NodeId};

use super::status_summary::waiting_for_space;
use crate::CliError;

/// The delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// How often the cluster is queried before a node counts as down. A busy node may be silent for a second.
const STATUS_ATTEMPTS: usize = 6;

fn most_replicas(metadata: &Metadata) -> usize {
    metadata.leaders.iter().map(|(_, _, replicas)| replicas.len()).max().unwrap_or(0)
}

/// Fails if partitions would have fewer replicas without this node. Unlike the cluster's own check, it doesn't count on nodes
/// that are down.
pub(super) async fn check_replicas(admin: &Admin, node: NodeId) -> Result<(), CliError> {
    for _ in 1..STATUS_ATTEMPTS {
        let metadata = admin.metadata().await?;
        let checked = check_replicas_without(&metadata, node);
        if checked.is_ok() || metadata.nodes.iter().all(|info| info.alive) {
            return checked;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    check_replicas_without(&admin.metadata().await?, node)
}

/// Checks that partitions keep their number of replicas without this node, so that the operator is warned beforehand.
pub(super) fn check_replicas_without(metadata: &Metadata, node: NodeId) -> Result<(), CliError> {
    let takes = metadata.nodes.iter().filter(|info| info.node != node && !info.draining && info.alive);
    let remain = takes.count();
    let fullest = most_replicas(metadata);
    if remain >= fullest {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "partitions have {fullest} replicas, and without node {node} only {remain} other nodes could \
         hold them: they would survive fewer failures\nhint: add a node first (`fleetline cluster \
         token`), or confirm with --fewer-replicas",
        node = node.0
    )))
}

/// The observed state of the node that should leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Member {
    /// It is no longer a member.
    Gone,
    /// It is draining, and the request waits for that.
    Leaving,
    /// It is still a member, or its state is unknown.
    There,
}

/// The next step after an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Done,
    Again,
    Refused,
}

/// Chooses the next step. `asked` means that this or an earlier request may have been applied although its response
/// was lost.
fn next_after_error(error: &ClientError, asked: bool, member: Member) -> Next {
    let unknown_node = matches!(error, ClientError::Hub(HubError::NotFound(_)));
    match (error.is_definite(), member) {
        (_, Member::Gone) if asked => Next::Done,
        (true, _) if asked && unknown_node => Next::Done,
        (false, _) | (true, Member::Leaving) => Next::Again,
        (true, _) => Next::Refused,
    }
}

/// Repeats the request until `node` has left. `wait` limits the retries while the node is draining or the outcome is
/// unknown.
pub(super) async fn ask(
    admin: &Admin,
    change: ClusterChange,
    node: NodeId,
    wait: Duration,
) -> Result<(), CliError> {
    let begun = Instant::now();
    let waits = matches!(change, ClusterChange::Remove { force: false, .. });
    let mut asked = false;
    let mut is_announced = false;
    let mut obstacle = None;
    loop {
        let error = match admin.change(change.clone()).await {
            Ok(()) => return Ok(()),
            Err(error) => error,
        };
        asked |= !error.is_definite();
        let metadata = admin.metadata().await.ok();
        let member = match metadata.map(|found| found.nodes.into_iter().find(|info| info.node == node)) {
            Some(None) => Member::Gone,
            Some(Some(info)) if info.draining && waits => Member::Leaving,
            _ => Member::There,
        };
        match next_after_error(&error, asked, member) {
            Next::Done => return Ok(()),
            Next::Again if begun.elapsed() < wait => {}
            Next::Again | Next::Refused => return Err(error.into()),
        }
        if !is_announced && member == Member::Leaving {
            progress!("node {} is not empty yet, waiting (draining continues if you press Ctrl-C)", node.0);
            is_announced = true;
        }
        if obstacle.is_none() && member == Member::Leaving {
            obstacle = waiting_for_space(admin).await.inspect(|reason| progress!("{reason}"));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::metadata;
    use super::*;

    /// A drain that would cost replicas is refused, with what to do instead. Nodes that are away take none.
    #[test]
    fn drains_that_cost_replicas() {
        assert!(check_replicas_without(&metadata(&[], &[1, 2, 3]), NodeId(2)).is_ok());
        let refused = check_replicas_without(&metadata(&[4], &[1, 2, 3]), NodeId(2)).unwrap_err();
        assert!(refused.to_string().contains("only 2 other nodes"), "{refused}");
        assert!(refused.to_string().contains("--fewer-replicas"), "{refused}");
        assert!(check_replicas_without(&metadata(&[], &[1]), NodeId(1)).is_ok());
        let mut away = metadata(&[], &[1, 2, 3]);
        away.nodes[3].alive = false;
        assert!(check_replicas_without(&away, NodeId(2)).is_err());
    }

    /// A lost answer is looked into: the node may have left by it. A refusal stands, but for a node that is still being
    /// emptied.
    #[test]
    fn lost_answers() {
        let unknown = || ClientError::Hub(HubError::Unknown("cut".to_owned()));
        let refused = || ClientError::Hub(HubError::Invalid("holds replicas".to_owned()));
        let missing = || ClientError::Hub(HubError::NotFound("node 1".to_owned()));
        let table = [
            (unknown(), true, Member::Gone, Next::Done),
            (unknown(), true, Member::There, Next::Again),
            (refused(), false, Member::Leaving, Next::Again),
            (refused(), false, Member::There, Next::Refused),
            (refused(), true, Member::There, Next::Refused),
            // The responding node may not know of the removal yet.
            (missing(), true, Member::Leaving, Next::Done),
            (missing(), false, Member::Gone, Next::Refused),
        ];
        for (row, (error, asked, member, expected)) in table.into_iter().enumerate() {
            assert_eq!(next_after_error(&error, asked, member), expected, "row {row}");
        }
    }
}

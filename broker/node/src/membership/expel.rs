//! Expels a node that is no longer trusted and may still be running, for example because it was stolen or copied.
//!
//! The order matters: first the node is removed from all Raft groups, and then its connections are rejected. So no group
//! loses its majority. A node that doesn't give up its leadership is cut off after [`REMOVAL_TIMEOUT`] anyway, because the
//! check has shown that the others form a majority. Every step can be repeated.
//!
//! `decommission` does the check, and `pki/authentication.rs` rejects the node. The node still knows the CA's key if that is
//! stored in the control group, until the CA is rotated (`pki/ca_rotation.rs`).

use std::collections::BTreeSet;
use std::time::Duration;

use fleetline_cluster::removal_check::Departure;
use fleetline_env::Clock;
use fleetline_hub::stream::HubError;
use fleetline_types::{GroupId, NodeId};
use tokio::time::{Instant, sleep};

use crate::membership::decommission::Decommissioner;

/// How long the groups may take to remove the node.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(6);
/// How long one request may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between retries.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl Decommissioner {
    /// Removes a node from all groups, and revokes its access and the certificates in its data directory.
    ///
    /// # Errors
    /// `Invalid` with advice if the other nodes can't do without it, and the errors of a proposal.
    pub(crate) async fn expel(&self, node: NodeId, clock: &dyn Clock) -> Result<(), HubError> {
        let state = self.control.view();
        if node == self.driver.node() {
            // Another node must observe the removal.
            let other = state
                .nodes
                .keys()
                .copied()
                .find(|other| *other != node && self.driver.transport().is_up(*other));
            return Err(match other {
                Some(_) => HubError::NotLeader { what: "the removal of this node".to_owned(), leader: other },
                None => HubError::Invalid(
                    "no other node is reachable that could continue without this node".to_owned(),
                ),
            });
        }
        if !state.nodes.contains_key(&node) && node.0 >= state.settings.next_node {
            return Err(HubError::NotFound(format!("node {}", node.0)));
        }
        let held = state.placements.iter().filter(|(_, placement)| placement.holds(node));
        let mut groups: BTreeSet<GroupId> = held.map(|(id, _)| GroupId::of_partition(*id)).collect();
        groups.insert(GroupId::CONTROL);
        if state.nodes.contains_key(&node) {
            self.depart_without(Departure::Remove { node, force: true }, Some(node)).await?;
        }
        self.wait_until_out(node, groups).await;
        let now = clock.wall();
        self.control
            .change_credentials(now, |_, list| {
                list.expel(node);
                Ok(())
            })
            .await?;
        tracing::warn!(%node, "the node was expelled, and its access is revoked");
        Ok(())
    }

    /// Waits until these groups have removed the node, or until the timeout.
    async fn wait_until_out(&self, node: NodeId, mut groups: BTreeSet<GroupId>) {
        let others: BTreeSet<NodeId> =
            self.control.view().nodes.keys().copied().filter(|other| *other != node).collect();
        let begun = Instant::now();
        while !groups.is_empty() && begun.elapsed() < REMOVAL_TIMEOUT {
            let asked = groups.iter().map(|group| {
                let others = &others;
                async move {
                    let confirmed = self.driver.confirm(*group, others, REQUEST_TIMEOUT).await;
                    confirmed.is_ok_and(|confirmed| !confirmed.has_member(node)).then_some(*group)
                }
            });
            for out in futures::future::join_all(asked).await.into_iter().flatten() {
                groups.remove(&out);
            }
            sleep(RETRY_INTERVAL).await;
        }
        if !groups.is_empty() {
            tracing::warn!(%node, groups = groups.len(), "some groups still list the expelled node as a voter");
        }
    }
}

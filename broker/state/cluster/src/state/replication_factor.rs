//! The replication factor, and the number of replicas that the hub is expected to have.
//!
//! The factor is a target: a hub with one node has one replica, and that is no fault. The expected number is what the hub
//! has had before, or what its seeds promise. Health reports a hub below it, and a seeded hub waits for a majority of it.
//! It is stored as a hub setting.

use std::collections::BTreeSet;

use fleetline_state::StateBatch;
use fleetline_types::NodeId;

use super::{Applied, ControlState, Placement, refused};
use crate::command::ControlCommand;
use crate::reply::ControlReply;

const SETTING: &str = "expected-replicas";

fn check_factor(replicas: u32) -> Result<(), String> {
    match replicas {
        1 | 3 | 5 => Ok(()),
        _ => Err(format!("a partition has 1, 3 or 5 replicas, not {replicas}")),
    }
}

impl ControlState {
    pub(super) fn set_replicas(&mut self, replicas: u32, out: &mut StateBatch) -> Applied {
        check_factor(replicas).map_err(refused)?;
        self.settings.replicas = replicas;
        self.put_settings(out);
        Ok(ControlReply::Done)
    }

    /// Apply decides this, so that two drains can't each count on the node that the other empties.
    pub(super) fn drain(&mut self, node: NodeId, fewer_replicas: bool, out: &mut StateBatch) -> Applied {
        let mut member = self.member(node)?;
        let others = self.nodes.iter().filter(|(id, other)| **id != node && !other.draining).count();
        let factor = self.settings.replicas as usize;
        // Placements reach the factor only some time after it was raised, or after a node has joined.
        let needed = self.most_replicas().max(if others + 1 >= factor { factor } else { 0 });
        if others < needed && !fewer_replicas && !member.draining {
            return Err(refused(format!(
                "partitions need {needed} replicas, and without node {} only {others} nodes that are not draining could \
                 hold them: add a node first (`fleetline cluster token`), or confirm with --fewer-replicas",
                node.0
            )));
        }
        member.draining = true;
        self.put_node(node, member, out);
        Ok(ControlReply::Done)
    }

    /// Checks whether the replication factor may become `replicas`, while the nodes in `alive` answer. `fewer_replicas` is
    /// the operator's consent to deleting copies.
    ///
    /// # Errors
    /// The reason and the remedy, for the operator.
    pub fn check_replication_factor(
        &self,
        replicas: u32,
        fewer_replicas: bool,
        alive: &BTreeSet<NodeId>,
    ) -> Result<(), String> {
        check_factor(replicas)?;
        let current = self.settings.replicas;
        let takers = self.nodes.iter().filter(|(id, member)| !member.draining && alive.contains(id)).count();
        if replicas > current && takers < replicas as usize {
            return Err(format!(
                "{replicas} replicas need {replicas} nodes that answer and are not draining, and the cluster has \
                 {takers}: start or add nodes first (`fleetline cluster token`)"
            ));
        }
        if replicas >= current {
            return Ok(());
        }
        if !fewer_replicas {
            return Err(format!(
                "lowering the replication factor from {current} to {replicas} deletes copies: confirm with \
                 --fewer-replicas"
            ));
        }
        let holds = |node: &NodeId| self.placements.values().any(|placement| placement.holds(*node));
        if let Some(node) = self.nodes.keys().find(|node| !alive.contains(node) && holds(node)) {
            return Err(format!(
                "node {0} doesn't answer, and might be chosen to keep a copy: start it, or remove it if it is lost \
                 (`fleetline cluster decommission --force {0}`)",
                node.0
            ));
        }
        if self.placements.values().any(Placement::in_motion) {
            return Err(
                "replicas are still moving: wait until `fleetline cluster moves` shows none".to_owned()
            );
        }
        Ok(())
    }

    /// The number of replicas that partitions have had before or that the seeds promise, at most the replication factor.
    pub fn expected_replicas(&self) -> usize {
        self.recorded_replicas().min(self.settings.replicas as usize).max(1)
    }

    fn recorded_replicas(&self) -> usize {
        self.hub_number(SETTING).unwrap_or(1)
    }

    /// Whether this is a new seeded hub that still waits for a majority of its seeds. It has no partitions yet.
    pub fn is_forming(&self) -> bool {
        self.placements.is_empty() && self.expected_replicas() > 1
    }

    /// Whether so many nodes are a majority of the expected replicas.
    pub fn is_expected_majority(&self, nodes: usize) -> bool {
        nodes * 2 > self.expected_replicas()
    }

    /// The command that records the expected number of replicas, unless that number is recorded already.
    pub fn to_expect_replicas(&self, replicas: usize) -> Option<ControlCommand> {
        (replicas != self.recorded_replicas()).then(|| ControlCommand::PutHubSetting {
            name: SETTING.to_owned(),
            value: replicas.to_string().into(),
            expected_version: self.hub_version(SETTING),
        })
    }

    /// The size of the largest placement.
    pub(crate) fn most_replicas(&self) -> usize {
        self.placements.values().map(|placement| placement.replicas.len()).max().unwrap_or(0)
    }
}

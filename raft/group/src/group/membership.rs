//! Changes the voters and learners of a group. Called on its leader by the reconciler of `broker/node`.

use std::collections::BTreeSet;

use fleetline_types::NodeId;
use openraft::ChangeMembers;
use openraft::errors::{ClientWriteError, RaftError};

use super::Group;
use crate::convert::empty_node;
use crate::error::ProposeError;
use crate::types::TypeConfig;

impl Group {
    /// Adds a replica that doesn't vote; returns when the change is committed, not when the replica
    /// is filled.
    pub async fn add_learner(&self, node: NodeId) -> Result<(), ProposeError> {
        drop(self.turn().await);
        let change = self.raft.add_learner(node.0, empty_node(), false).await;
        change.map(drop).map_err(|error| self.change_error(error))
    }

    /// Makes exactly these nodes the voters. New ones must be learners that have caught up; those
    /// that leave are forgotten. Goes through a joint membership, never below the old majority.
    pub async fn change_voters(&self, voters: &BTreeSet<NodeId>) -> Result<(), ProposeError> {
        drop(self.turn().await);
        let voters: BTreeSet<u64> = voters.iter().map(|node| node.0).collect();
        let change = self.raft.change_membership(voters, false).await;
        change.map(drop).map_err(|error| self.change_error(error))
    }

    /// Forgets learners.
    pub async fn remove_learners(&self, nodes: &BTreeSet<NodeId>) -> Result<(), ProposeError> {
        drop(self.turn().await);
        let nodes: BTreeSet<u64> = nodes.iter().map(|node| node.0).collect();
        let change = self.raft.change_membership(ChangeMembers::RemoveNodes(nodes), false).await;
        change.map(drop).map_err(|error| self.change_error(error))
    }

    fn change_error(&self, error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ProposeError {
        match error {
            RaftError::Fatal(error) => self.stopped(error.to_string()),
            RaftError::APIError(ClientWriteError::ForwardToLeader(to)) => self.not_leader(to.leader_id),
            RaftError::APIError(ClientWriteError::LogEntryDiscarded(to)) => self.unknown(to.to_string()),
            RaftError::APIError(error) => {
                ProposeError::Refused { group: self.group, reason: error.to_string() }
            }
        }
    }
}

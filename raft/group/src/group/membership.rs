//! Changes the voters and learners of a group. Called on its leader by the reconciler of `broker/node`.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_types::NodeId;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::impls::EmptyNode;
use openraft::{ChangeMembers, Precondition};

use super::Group;
use crate::convert::{empty_node, log_id_to_raft};
use crate::error::ProposeError;
use crate::types::TypeConfig;

impl Group {
    /// Adds a replica that doesn't vote; returns when the change is committed, not when the replica
    /// is filled.
    pub async fn add_learner(&self, node: NodeId) -> Result<(), ProposeError> {
        self.change_members(ChangeMembers::AddNodes(BTreeMap::from([(node.0, empty_node())])), true).await
    }

    /// Makes exactly these nodes the voters. New ones must be learners that have caught up; those
    /// that leave are forgotten. Goes through a joint membership, never below the old majority.
    /// A new leader first waits until an entry of its own term is committed.
    pub async fn change_voters(&self, voters: &BTreeSet<NodeId>) -> Result<(), ProposeError> {
        let voters: BTreeSet<u64> = voters.iter().map(|node| node.0).collect();
        self.change_members(voters, false).await
    }

    /// Every change leaves a joint membership, even a change of learners, so each needs a commit in this term.
    async fn change_members(
        &self,
        change: impl Into<ChangeMembers<u64, EmptyNode>>,
        keeps_former_voters: bool,
    ) -> Result<(), ProposeError> {
        drop(self.turn().await);
        let same_leader = self.commit_in_own_term().await?;
        let change = self.raft.change_membership_if(change, keeps_former_voters, [same_leader]).await;
        change.map(drop).map_err(|error| self.change_error(error))
    }

    /// Waits until this leader has committed an entry of its term. Returns the condition that it still leads in that
    /// term, because it may be deposed and elected again before openraft takes the change.
    ///
    /// openraft 0.10.0-alpha.37 doesn't wait. An earlier leader may have left a joint membership for one half, in an
    /// entry that this leader lacks. If this leader chose the other half, each half could elect a leader and commit.
    /// After a commit in this term, no replica with that entry can be elected.
    async fn commit_in_own_term(&self) -> Result<Precondition<TypeConfig>, ProposeError> {
        let applied = || self.applied.borrow().unwrap_or_default();
        if applied().term != self.leader().1 {
            self.read_barrier().await?;
        }
        let committed_leader_id = *log_id_to_raft(applied()).committed_leader_id();
        Ok(Precondition::CommittedLeaderId { committed_leader_id })
    }

    /// Forgets learners.
    pub async fn remove_learners(&self, nodes: &BTreeSet<NodeId>) -> Result<(), ProposeError> {
        let nodes: BTreeSet<u64> = nodes.iter().map(|node| node.0).collect();
        self.change_members(ChangeMembers::RemoveNodes(nodes), false).await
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

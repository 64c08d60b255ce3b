//! The hub setting that holds an operator's decision to recover partitions, and the progress of the nodes.
//!
//! `recovery/online.rs` describes the steps. A later recovery replaces the record, and keeps only its lost nodes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fleetline_cluster::ControlState;
use fleetline_hub::stream::HubError;
use fleetline_types::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

use crate::control_group::Control;
use crate::error::internal;

/// The name of the setting.
pub(crate) const SETTING: &str = "partition-recovery";

/// The latest recovery of partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecoveryRecord {
    /// Rises with each recovery.
    pub(crate) id: u64,
    /// The cluster's era. After a restore or a recovery of the whole cluster, the record no longer applies.
    pub(crate) era: u32,
    /// The nodes that this recovery and all earlier recoveries have given up.
    pub(crate) lost: BTreeSet<u64>,
    /// The nodes that take part, and how far each has got.
    pub(crate) survivors: BTreeMap<u64, Progress>,
    /// By partition: the best replica that was reported so far.
    pub(crate) partitions: BTreeMap<u32, Successor>,
    /// The replicas may start again.
    pub(crate) is_finished: bool,
}

/// The last step that a survivor has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Progress {
    /// None yet.
    Running,
    /// It has stopped and reported its replicas.
    Stopped,
    /// It has taken over the partitions of which it has the best replica.
    TakenOver,
}

/// The replica from which a partition continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Successor {
    pub(crate) node: u64,
    /// The term and index of its last usable entry. With `None`, the partition starts empty.
    pub(crate) last: Option<(u64, u64)>,
    /// The last term in which any survivor voted.
    pub(crate) voted: u64,
}

impl Successor {
    /// Takes another survivor's replica into account. The highest last entry wins, as in an election.
    pub(crate) fn consider(&mut self, other: Successor) {
        let best = if other.last > self.last { other } else { *self };
        *self = Successor { voted: self.voted.max(other.voted), ..best };
    }
}

/// The nodes that recoveries of partitions have given up in this era.
pub(crate) fn given_up(state: &ControlState, era: u32) -> BTreeSet<NodeId> {
    RecoveryRecord::of(state, era).into_iter().flat_map(|record| record.lost).map(NodeId).collect()
}

impl RecoveryRecord {
    /// The stored record, if there was a recovery in this era.
    pub(crate) fn of(state: &ControlState, era: u32) -> Option<RecoveryRecord> {
        let record: RecoveryRecord = serde_json::from_slice(&state.hub.get(SETTING)?.value).ok()?;
        (record.era == era).then_some(record)
    }

    /// The recovery that is in progress in this era.
    pub(crate) fn unfinished(state: &ControlState, era: u32) -> Option<RecoveryRecord> {
        RecoveryRecord::of(state, era).filter(|record| !record.is_finished)
    }

    pub(crate) fn encode(&self) -> Result<Bytes, HubError> {
        serde_json::to_vec(self).map(Bytes::from).map_err(internal)
    }

    /// Whether all survivors have done this step.
    pub(crate) fn all_have(&self, step: Progress) -> bool {
        self.survivors.values().all(|progress| *progress >= step)
    }

    /// The partitions that continue on `node`, except those of streams that were deleted meanwhile.
    pub(crate) fn continued_by(&self, node: NodeId, state: &ControlState) -> BTreeSet<PartitionId> {
        let own = self.partitions.iter().filter(|(_, successor)| successor.node == node.0);
        own.map(|(id, _)| PartitionId(*id))
            .filter(|partition| state.placements.contains_key(partition))
            .collect()
    }

    /// Changes the stored record, unless another recovery has replaced it.
    pub(crate) async fn update(
        &self,
        control: &Control,
        change: impl Fn(&mut RecoveryRecord),
    ) -> Result<(), HubError> {
        let changed = |state: &ControlState, _: &Bytes| {
            let Some(mut stored) = RecoveryRecord::of(state, self.era).filter(|stored| stored.id == self.id)
            else {
                return Ok((None, ()));
            };
            change(&mut stored);
            Ok((Some(stored.encode()?), ()))
        };
        control.change_setting(SETTING, changed).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_term_wins_and_every_vote_counts() {
        let mut best = Successor { node: 1, last: None, voted: 0 };
        for (node, last, voted) in
            [(2, Some((4, 90)), 4), (3, Some((5, 70)), 5), (4, Some((4, 99)), 8), (5, None, 6)]
        {
            best.consider(Successor { node, last, voted });
        }
        assert_eq!(best, Successor { node: 3, last: Some((5, 70)), voted: 8 });
    }
}

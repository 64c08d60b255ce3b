//! Decides which survivor takes over which group, when several nodes survived the loss of a majority.
//!
//! ```text
//! node 2   partition 0 … 41   partition 1 … 90   ──►  2.json ─┐
//! node 5   partition 0 … 38   partition 1 … 97   ──►  5.json ─┴►  partition 0: node 2, partition 1: node 5
//! ```
//!
//! Each survivor writes a survey of its replicas, and every survivor gets all surveys. So they compute the same plan without
//! a connection. The replica with the highest last entry holds every acknowledged entry that any survivor still has, because
//! every later leader had those entries. The other replicas are rebuilt from it before they vote.
//!
//! Invariant: nodes that got different surveys never connect. The plan's era depends on the whole content of the surveys,
//! and peers of an earlier era are rejected (`raft/transport`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use fleetline_partition::Shifts;
use fleetline_raft_group::Remains;
use fleetline_streams::after_restore::MovingRecords;
use fleetline_types::{GroupId, LogId, LogIndex, NodeId, Offset, Term};
use serde::{Deserialize, Serialize};

use crate::storage::data_dir::Identity;

/// The version of the survey file.
const FORMAT: u32 = 3;
/// The number of eras that different surveys can lead to.
const ERAS: u32 = 1 << 20;

/// The replicas of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Survey {
    format: u32,
    /// When it was made, in milliseconds since 1970. All survivors derive the new offsets from the latest time.
    #[serde(default)]
    made_ms: u64,
    cluster: String,
    pub(super) node: u64,
    /// The node's peer address.
    address: String,
    era: u32,
    partitions: u32,
    groups: BTreeMap<u32, SurveyedReplica>,
}

/// A node's replica of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SurveyedReplica {
    /// The term and index of the last usable entry.
    last: Option<(u64, u64)>,
    /// The last term in which it voted.
    voted: u64,
    /// The start and the end of a partition's records that would move, once all usable entries are applied.
    #[serde(default, alias = "retained")]
    moving: Option<(u64, u64)>,
    /// Whether the earlier records would keep their offsets.
    #[serde(default)]
    leaves_gap: bool,
}

/// Which survivor takes over which group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// The new era.
    pub(super) era: u32,
    /// The survivors, with their peer addresses.
    pub(super) survivors: BTreeMap<u64, String>,
    best_replicas: BTreeMap<u32, BestReplica>,
    /// The groups that their successor doesn't know. It doesn't take them over.
    unclaimed: BTreeSet<u32>,
    /// The time of the latest survey.
    made_ms: u64,
}

/// The replica from which a group continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BestReplica {
    pub(super) node: u64,
    pub(super) last: Option<LogId>,
    /// The last term in which any survivor voted.
    pub(super) voted: Term,
    /// The start and the end of its records that move.
    moving: Option<(u64, u64)>,
    leaves_gap: bool,
}

impl Survey {
    /// A survey without any groups yet.
    pub(super) fn new(identity: &Identity, address: String, era: u32, made_ms: u64) -> Survey {
        Survey {
            format: FORMAT,
            made_ms,
            cluster: identity.cluster.clone(),
            node: identity.node,
            address,
            era,
            partitions: identity.partitions,
            groups: BTreeMap::new(),
        }
    }

    /// Adds the node's replica of a group.
    pub(super) fn add(&mut self, group: &Remains, moving: Option<MovingRecords>) {
        let last = group.last.map(|last| (last.term.0, last.index.0));
        let leaves_gap = moving.as_ref().is_some_and(|moving| moving.leaves_gap);
        let moving = moving.map(|moving| (moving.offsets.start.0, moving.offsets.end.0));
        self.groups.insert(group.group.0, SurveyedReplica { last, voted: group.voted.0, moving, leaves_gap });
    }

    /// Whether the two differ only in their time.
    pub(super) fn has_same_copies(&self, other: &Survey) -> bool {
        *self == Survey { made_ms: self.made_ms, ..other.clone() }
    }
}

impl Plan {
    /// Computes the plan. The order of the surveys doesn't matter.
    ///
    /// # Errors
    /// A message that says why the surveys don't belong together.
    pub(super) fn of(mut surveys: Vec<Survey>) -> Result<Plan, String> {
        surveys.sort_by_key(|survey| survey.node);
        let Some(first) = surveys.first() else { return Err("there is no survey".to_owned()) };
        for other in &surveys {
            if other.format < FORMAT {
                return Err(format!(
                    "the survey of node {} was made by an earlier release: make it again with this one",
                    other.node
                ));
            }
            if other.format > FORMAT {
                return Err(format!("the survey of node {} was made by a later release", other.node));
            }
            let is_of = |one: &Survey| (one.cluster.clone(), one.partitions, one.era);
            if is_of(other) != is_of(first) {
                return Err(format!(
                    "the surveys of nodes {} and {} are from different clusters, or one of the nodes was recovered since",
                    first.node, other.node
                ));
            }
        }
        if surveys.windows(2).any(|two| two[0].node == two[1].node) {
            return Err("two surveys are from the same node: each survivor provides one".to_owned());
        }
        let text = serde_json::to_vec(&surveys).map_err(|error| error.to_string())?;
        let sum = text.iter().fold(0u32, |sum, byte| sum.wrapping_mul(31).wrapping_add(u32::from(*byte)));
        // A node that recovers alone starts the next era, which is lower than any of these.
        let era = first.era + 2 + sum % ERAS;
        let control = best_replica(&surveys, GroupId::CONTROL.0, first.node);
        // A node that was disconnected may not know the newest partitions.
        let groups: BTreeSet<u32> = surveys.iter().flat_map(|survey| survey.groups.keys().copied()).collect();
        let best_replicas: BTreeMap<u32, BestReplica> =
            groups.into_iter().map(|group| (group, best_replica(&surveys, group, control.node))).collect();
        let knows = |node, group| {
            surveys.iter().any(|survey| survey.node == node && survey.groups.contains_key(&group))
        };
        let unclaimed = best_replicas
            .iter()
            .filter(|(group, best)| !knows(best.node, **group))
            .map(|(group, _)| *group)
            .collect();
        let made_ms = surveys.iter().map(|survey| survey.made_ms).max().unwrap_or_default();
        let survivors = surveys.into_iter().map(|survey| (survey.node, survey.address)).collect();
        Ok(Plan { era, survivors, best_replicas, unclaimed, made_ms })
    }

    /// Where the streams move. Each survivor needs all of them, because documents hold offsets of other partitions.
    pub(super) fn shifts(&self) -> Shifts {
        let mut shifts = Shifts::default();
        for (group, best) in &self.best_replicas {
            if let Some((partition, (start, end))) = GroupId(*group).partition().zip(best.moving) {
                let moving =
                    MovingRecords { offsets: Offset(start)..Offset(end), leaves_gap: best.leaves_gap };
                shifts.choose(partition, &moving, self.made_ms);
            }
        }
        shifts
    }

    /// The replica from which a group continues.
    pub(super) fn best_replica(&self, group: GroupId) -> Option<BestReplica> {
        self.best_replicas.get(&group.0).copied()
    }

    /// The partitions' groups that survivors other than `node` take over.
    pub(super) fn taken_over_elsewhere(&self, node: NodeId) -> impl Iterator<Item = GroupId> {
        let others = self.best_replicas.iter().filter(move |(_, best)| best.node != node.0);
        let claimed = others.map(|(group, _)| *group).filter(|group| !self.unclaimed.contains(group));
        claimed.map(GroupId).filter(|group| *group != GroupId::CONTROL)
    }

    /// Whether `node` takes over the control group, and therefore removes the lost nodes.
    pub(super) fn leads(&self, node: NodeId) -> bool {
        self.best_replica(GroupId::CONTROL).is_some_and(|best| best.node == node.0)
    }
}

/// The best replica of a group. If there is none, the group starts empty on node `or`.
fn best_replica(surveys: &[Survey], group: u32, or: u64) -> BestReplica {
    let held = surveys.iter().filter_map(|survey| Some((survey.node, survey.groups.get(&group)?)));
    let any_leaves_gap = held.clone().any(|(_, held)| held.leaves_gap);
    let best = held
        .clone()
        .filter(|(_, held)| held.last.is_some())
        .max_by_key(|(node, held)| (held.last, Reverse(*node)));
    let last = best.and_then(|(_, held)| held.last);
    BestReplica {
        node: best.map_or(or, |(node, _)| node),
        last: last.map(|(term, index)| LogId { term: Term(term), index: LogIndex(index) }),
        voted: Term(held.map(|(_, held)| held.voted).max().unwrap_or_default()),
        moving: best.map_or(Some((0, 0)), |(_, held)| held.moving),
        leaves_gap: best.map_or(any_leaves_gap, |(_, held)| held.leaves_gap),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survey(node: u64, copies: &[Option<(u64, u64)>]) -> Survey {
        let held = |last: &Option<(u64, u64)>| SurveyedReplica {
            last: *last,
            voted: node,
            moving: last.map(|(_, index)| (1, index)),
            leaves_gap: true,
        };
        Survey {
            format: FORMAT,
            made_ms: 1_800_000_000_000 + node,
            cluster: "c".to_owned(),
            node,
            address: format!("n{node}:1"),
            era: 3,
            partitions: copies.len() as u32 - 1,
            groups: (0..).zip(copies.iter().map(held)).collect(),
        }
    }

    /// Node 5 hasn't heard of group 2, and only node 3 has heard of group 3.
    #[test]
    fn survivors_know_which_groups_they_must_not_create() {
        let knowing = |node, copies: &[_]| Survey { partitions: 1, ..survey(node, copies) };
        let surveys = vec![
            knowing(2, &[Some((5, 9)), None, None]),
            knowing(3, &[Some((5, 8)), None, None, None]),
            knowing(5, &[Some((5, 7)), Some((1, 1))]),
        ];
        let plan = Plan::of(surveys).unwrap();
        let elsewhere =
            |node| plan.taken_over_elsewhere(NodeId(node)).map(|group| group.0).collect::<Vec<_>>();
        assert_eq!([elsewhere(2), elsewhere(3), elsewhere(5)], [vec![1], vec![1, 2], vec![2]]);
    }

    /// Each group continues from the replica with the highest last entry, comparing the term before the index. A group
    /// without a replica starts empty on the node that has the control group. The order of the surveys doesn't matter.
    #[test]
    fn the_best_copy_of_each_group() {
        let two = survey(2, &[Some((5, 9)), Some((4, 90)), Some((1, 1)), None]);
        let five = survey(5, &[Some((5, 8)), Some((5, 70)), Some((1, 1)), None]);
        let plan = Plan::of(vec![two.clone(), five.clone()]).unwrap();
        assert_eq!(Plan::of(vec![five.clone(), two.clone()]), Ok(plan.clone()));
        let nodes: Vec<u64> = (0..4).map(|group| plan.best_replica(GroupId(group)).unwrap().node).collect();
        assert_eq!(nodes, [2, 5, 2, 2]);
        let best = plan.best_replica(GroupId(1)).unwrap();
        assert_eq!((best.last, best.voted), (Some(LogId { term: Term(5), index: LogIndex(70) }), Term(5)));
        assert!(plan.leads(NodeId(2)) && !plan.leads(NodeId(5)) && plan.era > 4);
        let shift = plan.shifts().get(GroupId(1).partition().unwrap());
        let moving = MovingRecords { offsets: Offset(1)..Offset(70), leaves_gap: true };
        assert_eq!(shift, Some(moving.shift(five.made_ms)));

        // Different surveys lead to a different era.
        let third = survey(3, &[None, None, None, None]);
        assert_ne!(Plan::of(vec![two.clone(), five.clone(), third]).unwrap().era, plan.era);
        for (other, why) in [
            (Survey { cluster: "d".to_owned(), ..five.clone() }, "different clusters"),
            (Survey { era: 4, ..five.clone() }, "recovered since"),
            (Survey { format: FORMAT - 1, ..five.clone() }, "earlier release"),
            (Survey { format: FORMAT + 1, ..five }, "later release"),
            (two.clone(), "same node"),
        ] {
            let refused = Plan::of(vec![two.clone(), other]).unwrap_err();
            assert!(refused.contains(why), "{refused}");
        }
    }
}

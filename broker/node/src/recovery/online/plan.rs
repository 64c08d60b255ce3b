//! Finds the partitions that have lost their majority, reports them to the operator, and records the operator's decision.
//!
//! The report describes running replicas. The successors are chosen later, from the stopped replicas.
//!
//! Invariant: a decision is recorded only for exactly the nodes and partitions that the operator was shown.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_cluster::{ControlCommand, ControlState, Placement};
use fleetline_hub::stream::HubError;
use fleetline_raft_driver::Driver;
use fleetline_raft_transport::Lane;
use fleetline_types::{GroupId, NodeId, PartitionId};
use futures::future::{join_all, try_join_all};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::control_group::Control;
use crate::membership::decommission::{Decommissioner, not_fresh};
use crate::peer_operation;
use crate::recovery_record::{Progress, RecoveryRecord, SETTING, Successor};
use crate::replicas::LocalReplicas;

/// How long a survivor or a group's leader may take to answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The replicas of a running node.
#[derive(Debug, Default, Serialize, Deserialize)]
struct NodeSurvey {
    /// A recovery keeps replicas of the node stopped.
    has_suspended: bool,
    replicas: BTreeMap<u32, SurveyedReplica>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct SurveyedReplica {
    /// The term and index of its last entry.
    last: (u64, u64),
    /// The voters that it knows. Empty if it isn't running.
    voters: BTreeSet<u64>,
    /// A change of the voters is half done.
    is_joint: bool,
    /// It is running, and its disk has lost nothing.
    votes: bool,
}

fn survey(driver: &Driver, hosting: &LocalReplicas) -> NodeSurvey {
    let describe = |group: GroupId| {
        let log = driver.log().state(group);
        let status = driver.group(group).map(|running| running.status());
        let replica = SurveyedReplica {
            last: log.last.map(|last| (last.term.0, last.index.0))?,
            voters: status.iter().flat_map(|status| &status.voters).map(|node| node.0).collect(),
            is_joint: status.as_ref().is_some_and(|status| status.joint),
            votes: status.is_some() && !log.amnesia,
        };
        Some((group.partition()?.0, replica))
    };
    let replicas = driver.log().groups().into_iter().filter_map(describe).collect();
    NodeSurvey { has_suspended: hosting.has_suspended(), replicas }
}

/// Answers the node that plans a recovery.
pub(crate) fn on_survey(driver: &Driver, hosting: &LocalReplicas) -> Result<Bytes, String> {
    serde_json::to_vec(&survey(driver, hosting)).map(Bytes::from).map_err(|error| error.to_string())
}

/// The surveys of all members that answer.
struct Survivors(BTreeMap<u64, NodeSurvey>);

impl Survivors {
    /// The surviving replicas of a partition, the best first.
    fn replicas(&self, partition: PartitionId) -> Vec<(u64, &SurveyedReplica)> {
        let held =
            self.0.iter().filter_map(|(node, survey)| Some((*node, survey.replicas.get(&partition.0)?)));
        let mut held: Vec<_> = held.collect();
        held.sort_by_key(|(_, replica)| Reverse(replica.last));
        held
    }

    /// The missing nodes that a partition may be waiting for. Empty if its survivors can elect a leader.
    fn awaited(&self, partition: PartitionId, placement: &Placement) -> BTreeSet<u64> {
        let replicas = self.replicas(partition);
        let placed = placement.replicas.iter().chain(&placement.leaving).map(|node| node.0);
        let mut members: BTreeSet<u64> = placed.collect();
        if let Some((_, best)) = replicas.first() {
            let voting =
                replicas.iter().filter(|(node, replica)| replica.votes && best.voters.contains(node));
            if !best.is_joint && voting.count() * 2 > best.voters.len() {
                return BTreeSet::new();
            }
            members.extend(&best.voters);
        }
        members.retain(|node| !self.0.contains_key(node));
        members
    }
}

/// What a recovery would do now.
struct Plan {
    state: Arc<ControlState>,
    survivors: Survivors,
    /// The nodes that would be given up, apart from those that already are.
    lost: BTreeSet<u64>,
    partitions: BTreeSet<PartitionId>,
    /// The recovery that hasn't finished.
    unfinished: Option<RecoveryRecord>,
    /// Nodes are still carrying out the recorded recovery.
    is_in_progress: bool,
}

impl Plan {
    /// Whether the unfinished recovery already does all of this.
    fn is_recorded(&self) -> bool {
        self.unfinished.as_ref().is_some_and(|record| {
            self.lost.is_empty()
                && record.survivors.keys().all(|node| self.survivors.0.contains_key(node))
                && self.partitions.iter().all(|partition| record.partitions.contains_key(&partition.0))
        })
    }

    fn report(&self, control: &Control) -> Value {
        let streams = control.streams();
        let describe = |partition: &PartitionId| {
            let replicas = self.survivors.replicas(*partition).into_iter();
            let replicas = replicas.map(
                |(node, replica)| json!({ "node": node, "term": replica.last.0, "entry": replica.last.1 }),
            );
            let holds = match streams.of_partition(*partition) {
                Some(stream) => format!("stream {}", stream.name),
                None if partition.is_of_devices() => "devices".to_owned(),
                None => "MQTT topics".to_owned(),
            };
            json!({ "partition": partition.0, "holds": holds, "replicas": replicas.collect::<Vec<_>>() })
        };
        let undecided = self.partitions.iter().filter(|_| !self.is_recorded());
        json!({
            "lost": self.lost,
            "partitions": undecided.map(describe).collect::<Vec<_>>(),
            "inProgress": self.is_in_progress,
        })
    }

    fn record(&self, era: u32) -> RecoveryRecord {
        let earlier = RecoveryRecord::of(&self.state, era).unwrap_or_default();
        // A partition without a replica starts empty on any survivor.
        let empty =
            self.survivors.0.keys().cycle().map(|node| Successor { node: *node, last: None, voted: 0 });
        RecoveryRecord {
            id: self.state.hub_version(SETTING) + 1,
            era,
            lost: &earlier.lost | &self.lost,
            survivors: self.survivors.0.keys().map(|node| (*node, Progress::Running)).collect(),
            partitions: self.partitions.iter().map(|partition| partition.0).zip(empty).collect(),
            is_finished: false,
        }
    }

    /// Refuses a decision that was made for another situation.
    fn check_consent(&self, partitions: &[PartitionId], lost: &[NodeId]) -> Result<(), HubError> {
        if let Some(node) = lost.iter().find(|node| self.survivors.0.contains_key(&node.0)) {
            return Err(HubError::Invalid(format!(
                "node {} answers, so it isn't lost. Nothing was changed: check `fleetline cluster health`",
                node.0
            )));
        }
        let has_same_nodes = self.lost == lost.iter().map(|node| node.0).collect::<BTreeSet<_>>();
        if has_same_nodes && self.partitions == partitions.iter().copied().collect::<BTreeSet<_>>() {
            return Ok(());
        }
        Err(HubError::Invalid(
            "other nodes or partitions are affected now than the report has shown. Nothing was changed: try again"
                .to_owned(),
        ))
    }
}

/// Handles the requests of `fleetline cluster recover`.
pub(crate) struct RecoveryPlanner<'a> {
    pub(crate) decommissioner: &'a Decommissioner,
    pub(crate) driver: &'a Arc<Driver>,
    pub(crate) control: &'a Control,
    pub(crate) hosting: &'a LocalReplicas,
    pub(crate) era: u32,
}

impl RecoveryPlanner<'_> {
    /// Returns the report. If `partitions` has any, records the decision to recover them without the `lost` nodes.
    pub(crate) async fn call(&self, partitions: &[PartitionId], lost: &[NodeId]) -> Result<Value, HubError> {
        let plan = self.plan().await?;
        if partitions.is_empty() {
            return Ok(plan.report(self.control));
        }
        // A repeated request finds its own decision.
        let is_decided = |record: RecoveryRecord| {
            lost.iter().all(|node| record.lost.contains(&node.0))
                && partitions.iter().all(|partition| record.partitions.contains_key(&partition.0))
        };
        let is_complete = plan.is_recorded() || plan.partitions.is_empty();
        if !(is_complete && RecoveryRecord::of(&plan.state, self.era).is_some_and(is_decided)) {
            plan.check_consent(partitions, lost)?;
            let (name, expected_version) = (SETTING.to_owned(), plan.state.hub_version(SETTING));
            let value = plan.record(self.era).encode()?;
            let command = ControlCommand::PutHubSetting { name, value, expected_version };
            if let Err(error) = self.control.propose_and_refresh(&command).await {
                // Another command may have recorded the same decision.
                self.control.refresh().await.ok();
                if !RecoveryRecord::of(&self.control.view(), self.era).is_some_and(is_decided) {
                    return Err(error);
                }
            }
            tracing::warn!(?partitions, ?lost, "an operator has begun a recovery of partitions");
        }
        Ok(plan.report(self.control))
    }

    async fn plan(&self) -> Result<Plan, HubError> {
        self.control.refresh().await.map_err(not_fresh)?;
        let state = self.control.view();
        let given_up = RecoveryRecord::of(&state, self.era).unwrap_or_default().lost;
        let mut probed = ControlState::clone(&state);
        probed.nodes.retain(|node, _| !given_up.contains(&node.0));
        let answering = self.decommissioner.answering(&probed).await;
        let surveys = try_join_all(answering.iter().map(|node| self.survey_of(*node))).await?;
        let survivors = Survivors(answering.iter().map(|node| node.0).zip(surveys).collect());
        let unfinished = RecoveryRecord::unfinished(&state, self.era);
        let is_suspended = survivors.0.values().any(|survey| survey.has_suspended);
        // While lost nodes vote in the control group, it tolerates fewer failures.
        let voters =
            self.driver.group(GroupId::CONTROL).map(|group| group.status().voters).unwrap_or_default();
        let is_removing = state.nodes.keys().chain(&voters).any(|node| given_up.contains(&node.0));
        let is_in_progress = unfinished.is_some() || is_suspended || is_removing;
        let mut plan = Plan {
            lost: probed.nodes.keys().filter(|node| !answering.contains(node)).map(|node| node.0).collect(),
            partitions: unfinished
                .iter()
                .flat_map(|record| record.partitions.keys())
                .map(|id| PartitionId(*id))
                .collect(),
            state,
            survivors,
            unfinished,
            is_in_progress,
        };
        // A node needs the record of the finished recovery until it has resumed its replicas.
        if plan.unfinished.is_some() || !is_suspended {
            for (partition, awaited) in self.without_majority(&plan, &answering).await {
                plan.partitions.insert(partition);
                plan.lost.extend(awaited.difference(&given_up));
            }
        }
        Ok(plan)
    }

    /// The other partitions that have lost their majority, each with the nodes that it waits for.
    async fn without_majority(
        &self,
        plan: &Plan,
        nodes: &BTreeSet<NodeId>,
    ) -> Vec<(PartitionId, BTreeSet<u64>)> {
        let others =
            plan.state.placements.iter().filter(|(partition, _)| !plan.partitions.contains(partition));
        let checks = others.map(|(partition, placement)| async move {
            let awaited = plan.survivors.awaited(*partition, placement);
            let group = GroupId::of_partition(*partition);
            let is_lost =
                !awaited.is_empty() && self.driver.confirm(group, nodes, REQUEST_TIMEOUT).await.is_err();
            is_lost.then_some((*partition, awaited))
        });
        join_all(checks).await.into_iter().flatten().collect()
    }

    async fn survey_of(&self, node: NodeId) -> Result<NodeSurvey, HubError> {
        if node == self.driver.node() {
            return Ok(survey(self.driver, self.hosting));
        }
        let unavailable = |reason: String| HubError::Unavailable(format!("node {} ({reason})", node.0));
        let operation = peer_operation::SURVEY;
        let call =
            self.driver.call(node, Lane::Control, GroupId::CONTROL, operation, Bytes::new(), REQUEST_TIMEOUT);
        let answer = call.await.map_err(|error| unavailable(error.to_string()))?;
        serde_json::from_slice(&answer).map_err(|error| unavailable(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: PartitionId = PartitionId(0);

    /// Nodes 1, 4 and 5 survive. Each row is a node, the index of its last entry, its voters, and whether it votes.
    fn survivors(replicas: &[(u64, u64, &[u64], bool)]) -> Survivors {
        let mut all: BTreeMap<u64, NodeSurvey> = [1, 4, 5].map(|node| (node, NodeSurvey::default())).into();
        for (node, index, voters, votes) in replicas.iter().copied() {
            let (is_joint, voters) = (voters.len() > 3, voters.iter().copied().collect());
            let replica = SurveyedReplica { last: (1, index), voters, is_joint, votes };
            all.get_mut(&node).unwrap().replicas.insert(P.0, replica);
        }
        Survivors(all)
    }

    #[test]
    fn the_voters_of_the_best_replica_decide() {
        let awaited = |placed: &[u64], replicas: &[(u64, u64, &[u64], bool)]| {
            let placement =
                Placement { replicas: placed.iter().copied().map(NodeId).collect(), ..Placement::default() };
            Vec::from_iter(survivors(replicas).awaited(P, &placement))
        };
        assert!(awaited(&[1, 2, 4], &[(1, 9, &[1, 2, 4], true), (4, 8, &[1, 2, 4], true)]).is_empty());
        assert_eq!(awaited(&[1, 2, 4], &[(1, 9, &[1, 2, 4], true), (4, 8, &[1, 2, 4], false)]), [2]);
        // The placement names nodes that never got the data.
        assert_eq!(awaited(&[1, 4, 5], &[(1, 9, &[1, 2, 3], true)]), [2, 3]);
        // Node 4 has left the group, and doesn't know it.
        assert_eq!(awaited(&[1, 2, 3], &[(1, 9, &[1, 2, 3], true), (4, 5, &[1, 2, 4], true)]), [2, 3]);
        let joint = [1, 4, 5].map(|node| (node, 9, &[1, 2, 3, 4, 5][..], true));
        assert_eq!(awaited(&[1, 4, 5], &joint), [2, 3]);
        assert_eq!(awaited(&[2], &[]), [2]);
    }

    #[test]
    fn consent_counts_only_for_what_was_shown() {
        let plan = Plan {
            state: Arc::default(),
            survivors: survivors(&[]),
            lost: [2, 3].into(),
            partitions: [P].into(),
            unfinished: None,
            is_in_progress: false,
        };
        let check = |partitions: &[PartitionId], lost: &[u64]| {
            let lost: Vec<NodeId> = lost.iter().copied().map(NodeId).collect();
            plan.check_consent(partitions, &lost).map_err(|error| error.to_string())
        };
        assert_eq!(check(&[P], &[2, 3]), Ok(()));
        assert!(check(&[P], &[2, 3, 4]).unwrap_err().contains("node 4 answers"));
        assert!(check(&[P], &[2]).unwrap_err().contains("Nothing was changed"));
        assert!(check(&[P, PartitionId(1)], &[2, 3]).unwrap_err().contains("Nothing was changed"));
    }
}

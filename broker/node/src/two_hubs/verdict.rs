//! The rules that turn evidence into health issues, and that end a hub's probation.

use std::collections::BTreeMap;

use fleetline_cluster::ControlState;
use fleetline_health::{
    Finding, called_by_other_cluster, founded_beside_old_nodes, other_hub_at_address,
    restored_beside_old_nodes,
};
use fleetline_hub::outbound::PAUSED_SETTING;
use fleetline_types::NodeId;

use super::evidence::{OtherHub, Sighting};
use crate::storage::probation::{FormerNodes, Probation};

/// The inputs of a verdict.
pub(super) struct Situation<'a> {
    pub(super) node: NodeId,
    pub(super) state: &'a ControlState,
    pub(super) sightings: Vec<Sighting>,
    /// Until the node has applied its log, a used hub can look unused.
    pub(super) has_caught_up: bool,
    pub(super) is_used: &'a dyn Fn() -> bool,
    pub(super) is_up: &'a dyn Fn(NodeId) -> bool,
}

impl Situation<'_> {
    /// The probation that follows `current`.
    pub(super) fn next_probation(&self, current: Option<Probation>) -> Option<Probation> {
        let is_called = !self.callers().is_empty();
        match current? {
            restored @ Probation::Restored(_) => {
                let is_resumed =
                    self.state.hub.get(PAUSED_SETTING).is_some_and(|pause| pause.value.is_empty());
                (!is_resumed).then_some(restored)
            }
            _ if self.state.nodes.len() > 1 => None,
            Probation::Called if is_called => Some(Probation::Called),
            _ if (self.is_used)() => None,
            _ if is_called && self.has_caught_up => Some(Probation::Called),
            _ => Some(Probation::Founded),
        }
    }

    pub(super) fn findings(&self, probation: Option<&Probation>) -> Vec<Finding> {
        let mut findings = Vec::new();
        if let Some(Probation::Restored(former)) = probation {
            let peers = self.running(former);
            findings.extend((!peers.is_empty()).then(|| restored_beside_old_nodes(self.node, &peers)));
        }
        let callers = self.callers();
        if !callers.is_empty() {
            findings.push(match probation {
                Some(Probation::Founded | Probation::Called) => founded_beside_old_nodes(self.node, &callers),
                Some(Probation::Restored(_)) | None => called_by_other_cluster(self.node, &callers),
            });
        }
        findings.extend(self.displaced_members());
        findings
    }

    /// Describes the callers that ask for another cluster.
    fn callers(&self) -> Vec<String> {
        let describe = |sighting: &Sighting| match sighting {
            Sighting::ForeignCall(cluster, from) => Some(format!("cluster {cluster} calls from {from}")),
            _ => None,
        };
        self.sightings.iter().filter_map(describe).collect()
    }

    /// Describes the `former` nodes that still run.
    fn running(&self, former: &FormerNodes) -> Vec<String> {
        let mut nodes = BTreeMap::new();
        for sighting in &self.sightings {
            match sighting {
                Sighting::FormerNodeCalls(node) => nodes.insert(*node, former.addresses.get(&node.0)),
                // A former machine may have joined the restored hub.
                Sighting::FormerNodeAt(node, address)
                    if *node == self.node || !self.state.nodes.contains_key(node) =>
                {
                    nodes.insert(*node, Some(address))
                }
                _ => None,
            };
        }
        let describe = |(node, address): (NodeId, Option<&String>)| {
            format!("node {}{}", node.0, address.map(|address| format!(" at {address}")).unwrap_or_default())
        };
        nodes.into_iter().filter(|(node, _)| former.may_include(*node)).map(describe).collect()
    }

    fn displaced_members(&self) -> impl Iterator<Item = Finding> {
        let members = self.state.nodes.iter().filter(|(node, _)| !(self.is_up)(**node));
        members.filter_map(|(node, member)| {
            let cluster = self.sightings.iter().find_map(|sighting| match sighting {
                Sighting::OtherHub(at, OtherHub::RestoredCopy) if at == node => Some(None),
                Sighting::OtherHub(at, OtherHub::Cluster(cluster)) if at == node => {
                    Some(Some(cluster.as_str()))
                }
                _ => None,
            })?;
            Some(other_hub_at_address(*node, &member.peer_address, cluster))
        })
    }
}

#[cfg(test)]
mod tests {
    use fleetline_cluster::Member;
    use fleetline_cluster::after_restore::replace_setting;

    use super::*;

    fn state(nodes: &[u64], next_node: u64) -> ControlState {
        let mut state = ControlState::default();
        let member = |node: &u64| Member { peer_address: format!("n{node}:4434"), ..Member::default() };
        state.nodes = nodes.iter().map(|node| (NodeId(*node), member(node))).collect();
        state.settings.next_node = next_node;
        state
    }

    fn stranger() -> Sighting {
        Sighting::ForeignCall("other".to_owned(), [10, 0, 0, 2].into())
    }

    /// The next probation of node 1, and whether it refuses clients.
    fn decide(
        probation: Option<Probation>,
        state: &ControlState,
        sightings: &[Sighting],
        (is_used, has_caught_up): (bool, bool),
    ) -> (Option<Probation>, bool) {
        let (node, sightings) = (NodeId(1), sightings.to_vec());
        let situation =
            Situation { node, state, sightings, has_caught_up, is_used: &|| is_used, is_up: &|_| false };
        let next = situation.next_probation(probation);
        let refuses = situation.findings(next.as_ref()).iter().any(Finding::is_beside_old_nodes);
        (next, refuses)
    }

    #[test]
    fn strangers_hold_back_only_an_unused_single_node() {
        use Probation::{Called, Founded};
        let (alone, calls) = (state(&[1], 2), [stranger()]);
        let (unused, used, replaying) = ((false, true), (true, true), (false, false));
        assert_eq!(decide(Some(Founded), &alone, &[], unused), (Some(Founded), false));
        assert_eq!(decide(Some(Founded), &alone, &calls, unused), (Some(Called), true));
        assert_eq!(decide(Some(Founded), &alone, &calls, replaying), (Some(Founded), true));
        assert_eq!(decide(Some(Founded), &alone, &calls, used), (None, false));
        assert_eq!(decide(Some(Called), &alone, &calls, used), (Some(Called), true), "a hub file came later");
        assert_eq!(decide(Some(Called), &alone, &[], used), (None, false));
        assert_eq!(decide(Some(Called), &state(&[1, 2], 3), &calls, unused), (None, false));
        assert_eq!(decide(None, &alone, &calls, unused), (None, false));
    }

    /// Node 2 was removed before the backup, and nodes from 4 on may have joined after it.
    #[test]
    fn only_former_members_hold_back_a_restored_node_until_it_is_resumed() {
        let restored = Probation::Restored(FormerNodes::of(&state(&[1, 3], 4), 7));
        let mut now = state(&[1, 4], 5);
        replace_setting(&mut now, PAUSED_SETTING, "since noon".into());
        let calls = |node| Sighting::FormerNodeCalls(NodeId(node));
        let answers = |node| Sighting::FormerNodeAt(NodeId(node), "n3:4434".to_owned());
        let holding =
            [calls(3), calls(4), answers(1), answers(3), answers(5)].map(|sighting| (sighting, true));
        let harmless = [calls(2), answers(2), answers(4), stranger()].map(|sighting| (sighting, false));
        for (sighting, refuses) in holding.into_iter().chain(harmless) {
            let verdict = decide(Some(restored.clone()), &now, std::slice::from_ref(&sighting), (true, true));
            assert_eq!(verdict, (Some(restored.clone()), refuses), "{sighting:?}");
        }
        replace_setting(&mut now, PAUSED_SETTING, "".into());
        assert_eq!(decide(Some(restored), &now, &[calls(3)], (true, true)), (None, false));
    }
}

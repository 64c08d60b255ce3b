//! Decides when a lease is valid, and when a revocation is complete. It reads no clock and sends nothing.
//!
//! A *witness* is a voter of the control group that grants leases. It has caught up with the leader since it started, and since
//! the voters last changed. A lease and a revocation each need a majority of witnesses that agree on the voters. The two
//! majorities share a witness. Either that witness granted the lease after it knew the revocation, and passed the revocation
//! on, or it reports how long the lease may still last.
//!
//! Clocks must run at about the same rate, but need not agree.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fleetline_types::NodeId;

/// How long a lease lasts, from the moment at which its holder began to ask for it.
const LEASE: Duration = Duration::from_secs(5);
/// How long a witness expects a lease to last. The margin covers a holder whose clock is slower.
const LEASE_WITH_MARGIN: Duration = Duration::from_millis(5500);

pub(super) type Nodes = BTreeSet<NodeId>;

/// A reading of both clocks of the holder. The monotonic clock stands still while a machine is suspended, and the wall clock
/// can be set back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Moment {
    pub(super) monotonic: Duration,
    pub(super) wall: Duration,
}

/// Whether a lease that was asked for at `asked` is still valid.
pub(super) fn is_valid(asked: Moment, now: Moment) -> bool {
    now.monotonic.saturating_sub(asked.monotonic) < LEASE && now.wall.abs_diff(asked.wall) < LEASE
}

/// The witnesses that have answered, each with the voters that it knows.
#[derive(Default)]
pub(super) struct Answers(BTreeMap<NodeId, Nodes>);

impl Answers {
    /// `voters` is empty if the node is no witness.
    pub(super) fn add(&mut self, from: NodeId, voters: Nodes) {
        if voters.contains(&from) {
            self.0.insert(from, voters);
        }
    }

    /// Witnesses that agree on the voters and are a majority of them.
    pub(super) fn majority(&self) -> Option<Nodes> {
        self.0.values().find_map(|voters| {
            let agreeing = self.0.iter().filter(|(_, known)| *known == voters);
            let agreeing: Nodes = agreeing.map(|(node, _)| *node).collect();
            (agreeing.len() * 2 > voters.len()).then_some(agreeing)
        })
    }
}

/// The leases that a witness has granted.
pub(super) struct Witness {
    pub(super) voters: Nodes,
    /// Any node may hold a lease from before this time, granted by an earlier process or by earlier voters.
    since: Duration,
    /// The time of each node's last lease, and the log index that the node had then.
    granted: BTreeMap<NodeId, (Duration, u64)>,
}

/// A witness's report on the nodes that a revocation must reach.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Report {
    /// Empty if the node is no witness.
    pub(super) voters: Nodes,
    /// The nodes that have the revocation.
    pub(super) informed: Nodes,
    /// How long the leases of the other nodes may still last.
    pub(super) leases: BTreeMap<NodeId, Duration>,
}

impl Witness {
    pub(super) fn new(voters: Nodes, now: Duration) -> Witness {
        Witness { voters, since: now, granted: BTreeMap::new() }
    }

    pub(super) fn grant(&mut self, node: NodeId, index: u64, now: Duration) {
        self.granted.insert(node, (now, index));
    }

    /// The report for a revocation at the log index `revoked`, which this witness already has.
    pub(super) fn report(&self, members: &Nodes, revoked: u64, now: Duration) -> Report {
        let mut report = Report { voters: self.voters.clone(), ..Report::default() };
        for node in members.iter().chain(self.granted.keys()) {
            let (at, index) = self.granted.get(node).copied().unwrap_or((self.since, 0));
            if index >= revoked {
                report.informed.insert(*node);
            } else {
                report.leases.insert(*node, (at + LEASE_WITH_MARGIN).saturating_sub(now));
            }
        }
        report
    }
}

/// Collects the answers of the nodes that have learned of a revocation.
pub(super) struct Revocation {
    members: Nodes,
    informed: Nodes,
    answers: Answers,
    /// When each lease ends, by witness and holder.
    ends: BTreeMap<NodeId, BTreeMap<NodeId, Duration>>,
}

impl Revocation {
    pub(super) fn new(members: Nodes) -> Revocation {
        Revocation { members, informed: Nodes::new(), answers: Answers::default(), ends: BTreeMap::new() }
    }

    pub(super) fn add(&mut self, from: NodeId, report: Report, now: Duration) {
        self.informed.insert(from);
        self.informed.extend(report.informed);
        // Leases that a witness grants after its first report come with the revocation.
        if report.voters.contains(&from) && self.answers.0.get(&from) != Some(&report.voters) {
            self.answers.add(from, report.voters);
            self.ends
                .insert(from, report.leases.into_iter().map(|(node, left)| (node, now + left)).collect());
        }
    }

    /// The time from which no node can accept the revoked credential. `None` if too few nodes have answered.
    pub(super) fn complete_at(&self) -> Option<Duration> {
        let Some(majority) = self.answers.majority() else {
            return self.members.is_subset(&self.informed).then_some(Duration::ZERO);
        };
        let ends = majority.iter().filter_map(|witness| self.ends.get(witness)).flatten();
        let open = ends.filter(|(holder, _)| !self.informed.contains(holder));
        Some(open.map(|(_, end)| *end).max().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REVOKED: u64 = 10;

    fn nodes(ids: &[u64]) -> Nodes {
        ids.iter().copied().map(NodeId).collect()
    }

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// A witness of three voters since time 0, whose last lease for node 3 had this time and index.
    fn witness(at: u64, index: u64) -> Witness {
        let mut witness = Witness::new(nodes(&[1, 2, 3]), secs(0));
        witness.grant(NodeId(3), index, secs(at));
        witness
    }

    /// When a revocation is complete, if nodes 1, 2 and so on report at the time 100.
    fn complete_at(witnesses: &[Witness]) -> Option<Duration> {
        let members = nodes(&[1, 2, 3]);
        let mut revocation = Revocation::new(members.clone());
        for (id, witness) in (1..).zip(witnesses) {
            revocation.add(NodeId(id), witness.report(&members, REVOKED, secs(100)), secs(100));
        }
        revocation.complete_at()
    }

    #[test]
    fn either_clock_ends_a_lease() {
        let at = |monotonic, wall| Moment { monotonic: secs(monotonic), wall: secs(wall) };
        assert!(is_valid(at(10, 1000), at(14, 1004)));
        assert!(!is_valid(at(10, 1000), at(15, 1005)), "the process was frozen");
        assert!(!is_valid(at(10, 1000), at(11, 2000)), "the machine was suspended");
        assert!(!is_valid(at(10, 1000), at(15, 1000)), "the wall clock was set back");
    }

    #[test]
    fn a_lease_needs_a_majority_that_agrees_on_the_voters() {
        let mut answers = Answers::default();
        answers.add(NodeId(3), nodes(&[1, 2, 3]));
        answers.add(NodeId(1), nodes(&[]));
        answers.add(NodeId(4), nodes(&[1, 2, 3]));
        answers.add(NodeId(2), nodes(&[1, 2, 4]));
        assert_eq!(answers.majority(), None);
        answers.add(NodeId(4), nodes(&[1, 2, 4]));
        assert_eq!(answers.majority(), Some(nodes(&[2, 4])));
    }

    #[test]
    fn a_revocation_outlasts_the_lease_of_a_silent_node() {
        assert_eq!(complete_at(&[witness(99, 9)]), None);
        // Only the second witness has heard from node 3 lately.
        let end = complete_at(&[witness(20, 9), witness(99, 9)]);
        assert!(end > Some(secs(99) + LEASE) && end < Some(secs(106)), "{end:?}");
    }

    #[test]
    fn a_revocation_waits_neither_for_a_long_dead_node_nor_for_an_informed_node() {
        assert_eq!(complete_at(&[witness(20, 9), witness(20, 9)]), Some(secs(100)));
        assert_eq!(complete_at(&[witness(99, 9), witness(100, REVOKED)]), Some(Duration::ZERO));
        assert_eq!(complete_at(&[witness(99, 9), witness(99, 9), witness(99, 9)]), Some(Duration::ZERO));
    }

    #[test]
    fn a_new_witness_expects_that_every_node_has_a_lease() {
        let restarted = Witness::new(nodes(&[1, 2, 3]), secs(98));
        assert_eq!(complete_at(&[witness(20, 9), restarted]), Some(secs(98) + LEASE_WITH_MARGIN));
    }

    #[test]
    fn leases_that_come_with_the_revocation_do_not_prolong_it() {
        let members = nodes(&[1, 2, 3]);
        let mut revocation = Revocation::new(members.clone());
        for (id, now) in [(1, 100), (2, 100), (2, 103)] {
            revocation.add(NodeId(id), witness(now, 9).report(&members, REVOKED, secs(now)), secs(now));
        }
        assert_eq!(revocation.complete_at(), Some(secs(100) + LEASE_WITH_MARGIN));
    }
}

//! Collects the condition of all nodes, from which `broker/state/cluster` decides who may lead and where copies fit.
//!
//! Every second, each node asks its peers for the condition of their disks, their memory limits and the nodes that they can't
//! reach. Nothing is stored or replicated, because a node with a stalled disk can do neither.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fleetline_cluster::ControlState;
use fleetline_cluster::leadership::{Conditions, DiskCondition};
use fleetline_cluster::placement::Observations;
use fleetline_hub::cluster::MemoryRoom;
use fleetline_raft_driver::{CallError, Driver};
use fleetline_raft_transport::Lane;
use fleetline_types::{GroupId, NodeId};
use futures::future::join_all;
use parking_lot::Mutex;
use prost::Message;

use crate::control_group::Control;
use crate::memory::stream_room;
use crate::peer_operation;
use crate::placement::disk_monitor::DiskMonitor;
use crate::placement::disk_space::{SpaceReport, SpaceReports};
use crate::placement::intervals::spaced_ticks;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// A link counts as cut after this many polls in a row. Peers notice a node's start or end at slightly different times.
const POLLS_UNTIL_CUT: u32 = 4;
/// A link counts as repaired after this many polls in a row, so that leaders don't follow a link that comes and goes.
const POLLS_UNTIL_REPAIRED: u32 = 10;

/// A node's answer to a poll.
#[derive(Clone, PartialEq, Message)]
struct Report {
    #[prost(uint32, tag = "1")]
    current_sync_ms: u32,
    #[prost(uint32, tag = "2")]
    slowest_sync_ms: u32,
    #[prost(bool, tag = "3")]
    is_full: bool,
    /// The members that the node reaches.
    #[prost(uint64, repeated, tag = "4")]
    reached: Vec<u64>,
    /// The members that it doesn't reach. A member that it doesn't know yet is in neither list.
    #[prost(uint64, repeated, tag = "5")]
    unreached: Vec<u64>,
    #[prost(message, optional, tag = "6")]
    space: Option<SpaceReport>,
    /// Most peers don't reach the node at its advertised IP address.
    #[prost(bool, tag = "7")]
    has_wrong_address: bool,
    /// Bytes. 0 means that the node has no limit.
    #[prost(uint64, tag = "8")]
    memory_limit: u64,
}

impl Report {
    fn disk(&self) -> DiskCondition {
        DiskCondition {
            current_sync: Duration::from_millis(self.current_sync_ms.into()),
            slowest_sync: Duration::from_millis(self.slowest_sync_ms.into()),
            is_full: self.is_full,
        }
    }
}

enum Answer {
    Report(Report),
    /// The peer is connected to this node, but this node can't send to it.
    NotSent,
    Silence,
}

type Link = (NodeId, NodeId);

/// Tells cut links from dead nodes and from short interruptions.
#[derive(Debug, Default)]
struct Links {
    /// For how many polls each link has been down.
    down: BTreeMap<Link, u32>,
    /// The cut links, each with the number of polls since it was last down.
    cut: BTreeMap<Link, u32>,
}

impl Links {
    /// Takes the reports of one poll, and returns the cut links.
    fn update(&mut self, reports: &BTreeMap<NodeId, Report>) -> BTreeSet<Link> {
        let reached = reports.values().flat_map(|report| &report.reached).copied().map(NodeId);
        let running: BTreeSet<NodeId> = reached.chain(reports.keys().copied()).collect();
        let down = reports.iter().flat_map(|(node, report)| {
            let peers = report.unreached.iter().copied().map(NodeId).filter(|peer| running.contains(peer));
            peers.map(|peer| (peer.min(*node), peer.max(*node)))
        });
        self.down =
            down.map(|link| (link, self.down.get(&link).map_or(1, |n| n.saturating_add(1)))).collect();
        self.cut.retain(|link, polls| {
            *polls = if self.down.contains_key(link) { 0 } else { *polls + 1 };
            *polls < POLLS_UNTIL_REPAIRED && running.contains(&link.0) && running.contains(&link.1)
        });
        let lasting = self.down.iter().filter(|(_, polls)| **polls >= POLLS_UNTIL_CUT);
        self.cut.extend(lasting.map(|(link, _)| (*link, 0)));
        self.cut.keys().copied().collect()
    }
}

/// This node's view of the condition of all nodes.
pub(crate) struct NodeConditions {
    driver: Arc<Driver>,
    control: Control,
    pub(crate) disk: Arc<DiskMonitor>,
    /// The result of the last poll.
    polled: Mutex<Conditions>,
    /// The peers to which the last poll couldn't be sent.
    not_sent: Mutex<BTreeSet<NodeId>>,
    has_wrong_address: AtomicBool,
    spaces: SpaceReports,
    /// The nodes that had a memory limit at their last answer, including this node.
    memory_limits: Mutex<BTreeMap<NodeId, u64>>,
}

impl NodeConditions {
    pub(crate) fn new(
        driver: Arc<Driver>,
        control: Control,
        memory_limit: Option<u64>,
    ) -> Arc<NodeConditions> {
        let (disk, polled, not_sent, has_wrong_address) = Default::default();
        let spaces = SpaceReports::new();
        let memory_limits =
            Mutex::new(memory_limit.map(|limit| (driver.node(), limit)).into_iter().collect());
        Arc::new(NodeConditions {
            driver,
            control,
            disk,
            polled,
            not_sent,
            has_wrong_address,
            spaces,
            memory_limits,
        })
    }

    /// The room that the nodes' memory limits leave for named streams.
    pub(crate) fn memory_room(&self) -> Option<MemoryRoom> {
        stream_room::of_cluster(&self.control.view(), &self.memory_limits.lock())
    }

    /// Sets whether most peers fail to reach this node at its advertised IP address.
    pub(crate) fn set_wrong_address(&self, is_wrong: bool) {
        self.has_wrong_address.store(is_wrong, Ordering::Relaxed);
    }

    pub(crate) fn node(&self) -> NodeId {
        self.driver.node()
    }

    pub(crate) fn members(&self) -> Vec<NodeId> {
        self.control.view().nodes.keys().copied().collect()
    }

    pub(crate) fn current(&self) -> Conditions {
        let maintenance = self.control.view().nodes_in_maintenance();
        Conditions { maintenance, ..self.polled.lock().clone() }
    }

    /// The nodes as the polls show them. The planner decides by its own probes which nodes are really lost.
    pub(crate) fn observations(&self, state: &ControlState, dead_after: Duration) -> Observations {
        self.spaces.observations(state, Some(dead_after))
    }

    /// The space of the nodes that have reported it recently.
    pub(crate) fn reported_spaces(&self, state: &ControlState) -> Observations {
        self.spaces.observations(state, None)
    }

    /// The space of all nodes. Those of `running` that have no recent report, such as a node that has just joined, are asked
    /// first. A node that still has no report counts as down.
    pub(crate) async fn space_of(&self, state: &ControlState, running: &BTreeSet<NodeId>) -> Observations {
        let seen = self.spaces.observations(state, None);
        if seen.down.is_disjoint(running) {
            return seen;
        }
        let unknown = state.nodes.keys().filter(|node| seen.down.contains(node) && running.contains(node));
        let asked: Vec<_> = unknown.map(|node| self.ask(*node)).collect();
        join_all(asked).await;
        self.spaces.observations(state, None)
    }

    #[cfg(test)]
    pub(super) fn assume_healthy(&self, nodes: &[NodeId]) {
        self.polled.lock().disks = nodes.iter().map(|node| (*node, DiskCondition::default())).collect();
    }

    /// Answers a peer's poll.
    pub(crate) fn on_poll(&self) -> Result<Bytes, String> {
        Ok(self.own_report().ok_or("the node is still starting")?.encode_to_vec().into())
    }

    fn own_report(&self) -> Option<Report> {
        let disk = self.disk.condition()?;
        let millis = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let not_sent = self.not_sent.lock().clone();
        let peers = self.members().into_iter().filter(|node| *node != self.node()).map(|node| node.0);
        let (reached, unreached) = peers
            .partition(|id| self.driver.transport().is_up(NodeId(*id)) && !not_sent.contains(&NodeId(*id)));
        Some(Report {
            current_sync_ms: millis(disk.current_sync),
            slowest_sync_ms: millis(disk.slowest_sync),
            is_full: disk.is_full,
            reached,
            unreached,
            space: Some(self.disk.space()),
            has_wrong_address: self.has_wrong_address.load(Ordering::Relaxed),
            memory_limit: self.memory_limits.lock().get(&self.node()).copied().unwrap_or(0),
        })
    }

    /// Polls the peers until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut ticks = spaced_ticks(POLL_INTERVAL);
        let mut links = Links::default();
        loop {
            ticks.tick().await;
            self.poll(&mut links).await;
        }
    }

    async fn poll(&self, links: &mut Links) {
        let this = self.node();
        // This node is measured first. If all disks stall together, it then doesn't seem to be the slowest.
        let mut reports: BTreeMap<NodeId, Report> =
            self.own_report().map(|own| (this, own)).into_iter().collect();
        if let Some(own) = reports.get(&this) {
            self.record(this, own);
        }
        let asked: Vec<_> =
            self.members().into_iter().filter(|node| *node != this).map(|peer| self.ask(peer)).collect();
        let mut not_sent = BTreeSet::new();
        for (peer, answer) in join_all(asked).await {
            match answer {
                Answer::Report(report) => drop(reports.insert(peer, report)),
                Answer::NotSent => drop(not_sent.insert(peer)),
                Answer::Silence => {}
            }
        }
        let disks = reports.iter().map(|(node, report)| (*node, report.disk())).collect();
        let wrong_addresses =
            reports.iter().filter(|(_, report)| report.has_wrong_address).map(|(node, _)| *node).collect();
        let polled =
            Conditions { disks, cut_links: links.update(&reports), wrong_addresses, ..Conditions::default() };
        *self.not_sent.lock() = not_sent;
        let before = std::mem::replace(&mut *self.polled.lock(), polled.clone());
        for (one, other) in polled.cut_links.difference(&before.cut_links) {
            tracing::warn!(%one, %other, "two running nodes can't reach each other");
        }
    }

    /// Asks a node for its disk's condition now. The last poll may be from before its restart.
    pub(super) async fn refresh_disk(&self, node: NodeId) {
        if !self.control.view().nodes.contains_key(&node) {
            return;
        }
        match self.answer_of(node).await {
            Answer::Report(report) => drop(self.polled.lock().disks.insert(node, report.disk())),
            Answer::NotSent | Answer::Silence => drop(self.polled.lock().disks.remove(&node)),
        }
    }

    /// Gets a node's answer, and records its space and its memory limit.
    async fn ask(&self, node: NodeId) -> (NodeId, Answer) {
        let answer = self.answer_of(node).await;
        if let Answer::Report(report) = &answer {
            self.record(node, report);
        }
        (node, answer)
    }

    fn record(&self, node: NodeId, report: &Report) {
        if let Some(space) = &report.space {
            self.spaces.record(node, space);
        }
        match report.memory_limit {
            0 => self.memory_limits.lock().remove(&node),
            limit => self.memory_limits.lock().insert(node, limit),
        };
    }

    async fn answer_of(&self, peer: NodeId) -> Answer {
        if peer == self.node() {
            return self.own_report().map_or(Answer::Silence, Answer::Report);
        }
        if !self.driver.transport().is_up(peer) {
            return Answer::Silence;
        }
        let operation = peer_operation::CONDITION;
        let call =
            self.driver.call(peer, Lane::Control, GroupId::CONTROL, operation, Bytes::new(), POLL_TIMEOUT);
        read_answer(call.await)
    }
}

fn read_answer(answer: Result<Bytes, CallError>) -> Answer {
    match answer {
        Ok(body) => Report::decode(body).map_or(Answer::Silence, Answer::Report),
        // The link works, because the refusal has arrived.
        Err(error) if error.is_busy() => Answer::Silence,
        Err(CallError::NotSent { .. }) => Answer::NotSent,
        Err(CallError::Unknown { .. }) => Answer::Silence,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The reports that node 2 has: its own, and that of node 1. Each says whether it reaches node 3.
    fn reports(from_1: bool, from_2: bool) -> BTreeMap<NodeId, Report> {
        let report = |other: u64, reaches_3: bool| {
            let (reached, unreached) = [other, 3].into_iter().partition(|node| *node != 3 || reaches_3);
            Report { reached, unreached, ..Report::default() }
        };
        [(NodeId(1), report(2, from_1)), (NodeId(2), report(1, from_2))].into()
    }

    #[test]
    fn a_link_is_cut_only_while_both_ends_run_and_it_stays_down() {
        let mut links = Links::default();
        let mut polls_with_cut = |count: u32, from_1, from_2| {
            let cut = [(NodeId(2), NodeId(3))].into();
            (0..count).filter(|_| links.update(&reports(from_1, from_2)) == cut).count()
        };
        assert_eq!(polls_with_cut(20, false, false), 0, "node 3 is down");
        assert_eq!(polls_with_cut(POLLS_UNTIL_CUT - 1, true, false), 0, "node 3 starts");
        assert_eq!(polls_with_cut(1, true, true), 0);
        assert_eq!(polls_with_cut(POLLS_UNTIL_CUT, true, false), 1);
        assert_eq!(polls_with_cut(20, true, true), 9);
        assert_eq!(polls_with_cut(POLLS_UNTIL_CUT, true, false), 1);
        assert_eq!(polls_with_cut(1, false, false), 0, "node 3 has died");
    }

    #[test]
    fn a_busy_peer_is_no_cut_link() {
        let failed = |reason: &str| Err(CallError::NotSent { node: NodeId(2), reason: reason.to_owned() });
        assert!(matches!(read_answer(failed("too many calls at once")), Answer::Silence));
        assert!(matches!(read_answer(failed("its queue stayed full")), Answer::NotSent));
    }

    #[test]
    fn the_wire_format_is_pinned() {
        let report = Report {
            current_sync_ms: 1,
            slowest_sync_ms: 2,
            is_full: true,
            reached: vec![4],
            unreached: vec![5],
            ..Report::default()
        };
        assert_eq!(report.encode_to_vec(), [8, 1, 16, 2, 24, 1, 34, 1, 4, 42, 1, 5]);
        assert_eq!(Report { has_wrong_address: true, ..Report::default() }.encode_to_vec(), [56, 1]);
        assert_eq!(Report { memory_limit: 9, ..Report::default() }.encode_to_vec(), [64, 9]);
        let space =
            SpaceReport { free_bytes: 1, reserve_bytes: 2, state_bytes: 3, log_bytes: [(4, 5)].into() };
        let report = Report { space: Some(space), ..Report::default() };
        assert_eq!(report.encode_to_vec(), [50, 12, 8, 1, 16, 2, 24, 3, 34, 4, 8, 4, 16, 5]);
    }
}

//! Measures the replicas of this node, and keeps the latest report of each node's disk space.
//!
//! `disk_monitor` measures, and `node_conditions` exchanges the reports. The planner and health read them. `broker/state/cluster`
//! decides what fits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_cluster::ControlState;
use fleetline_cluster::placement::{NodeSpace, Observations};
use fleetline_log::{LogError, NodeLog};
use fleetline_types::{GroupId, NodeId, PartitionId};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use crate::replicas::LocalReplicas;

/// An older report is ignored. A node that is down would otherwise keep partitions at their former sizes.
const REPORT_AGE_MAX: Duration = Duration::from_secs(10);
/// Logs are measured in units of this many bytes.
const UNIT_BYTES: u64 = 4096;

/// A [`NodeSpace`] on the wire.
#[derive(Clone, PartialEq, Message)]
pub(super) struct SpaceReport {
    #[prost(uint64, tag = "1")]
    pub(super) free_bytes: u64,
    #[prost(uint64, tag = "2")]
    pub(super) reserve_bytes: u64,
    #[prost(uint64, tag = "3")]
    pub(super) state_bytes: u64,
    #[prost(btree_map = "uint32, uint64", tag = "4")]
    pub(super) log_bytes: BTreeMap<u32, u64>,
}

impl From<&SpaceReport> for NodeSpace {
    fn from(report: &SpaceReport) -> NodeSpace {
        NodeSpace {
            free_bytes: report.free_bytes,
            reserve_bytes: report.reserve_bytes,
            state_bytes: report.state_bytes,
            log_bytes: report.log_bytes.iter().map(|(id, bytes)| (PartitionId(*id), *bytes)).collect(),
        }
    }
}

/// An upper estimate of a size, for a test that holds below that size. A previous estimate that is still close saves the search.
fn estimate(previous: Option<u64>, is_larger_than: impl Fn(u64) -> bool) -> u64 {
    let is_close = |bytes: &u64| {
        let lower = (bytes - bytes / 64).saturating_sub(UNIT_BYTES);
        !is_larger_than(*bytes) && (lower == 0 || is_larger_than(lower))
    };
    previous.filter(is_close).unwrap_or_else(|| {
        let steps = (0..36).rev().map(|bit| UNIT_BYTES << bit);
        let lower =
            steps.fold(0, |lower, step| if is_larger_than(lower + step) { lower + step } else { lower });
        lower + lower / 128 + UNIT_BYTES
    })
}

/// Measures the space of this node.
pub(crate) struct SpaceMeter {
    pub(crate) log: Arc<dyn NodeLog>,
    pub(crate) hosting: Arc<LocalReplicas>,
    /// Returns the size of the state store.
    pub(crate) state_bytes: Box<dyn Fn() -> u64 + Send + Sync>,
    pub(crate) reserve_bytes: u64,
}

impl SpaceMeter {
    /// May block. Returns `None` if the log can't measure the free space now.
    pub(super) fn measure(&self, previous: &SpaceReport) -> Option<SpaceReport> {
        // The logs come first. Data that arrives meanwhile then counts twice, instead of not at all.
        let log_bytes = self.hosting.all().into_iter().map(|partition| {
            let (id, group) = (partition.id().0, GroupId::of_partition(partition.id()));
            // The log can't tell how much its oldest segment holds, and compacted records aren't in the log.
            let records = partition.head().stored_bytes();
            let first = self.log.start_of_newest(group, u64::MAX);
            let is_larger_than = |bytes| records > bytes || self.log.start_of_newest(group, bytes) > first;
            (id, estimate(previous.log_bytes.get(&id).copied(), is_larger_than))
        });
        let log_bytes = log_bytes.collect();
        // Asking for room makes the log measure the free space, unless its queue is full.
        matches!(self.log.admit(0), Ok(()) | Err(LogError::DiskFull { .. })).then(|| SpaceReport {
            free_bytes: self.log.stats().free_bytes,
            reserve_bytes: self.reserve_bytes,
            state_bytes: (self.state_bytes)(),
            log_bytes,
        })
    }
}

/// The time of each node's last answer, and its space.
#[derive(Debug)]
pub(super) struct SpaceReports {
    begun: Instant,
    latest: Mutex<BTreeMap<NodeId, (Instant, NodeSpace)>>,
}

impl SpaceReports {
    pub(super) fn new() -> SpaceReports {
        SpaceReports { begun: Instant::now(), latest: Mutex::default() }
    }

    pub(super) fn record(&self, node: NodeId, space: &SpaceReport) {
        self.latest.lock().insert(node, (Instant::now(), NodeSpace::from(space)));
    }

    /// The members' space. A member without a recent answer counts as down. Without `dead_after`, none counts as lost.
    pub(super) fn observations(&self, state: &ControlState, dead_after: Option<Duration>) -> Observations {
        let mut latest = self.latest.lock();
        latest.retain(|node, _| state.nodes.contains_key(node));
        let mut seen = Observations::default();
        for node in state.nodes.keys().copied() {
            let answer = latest.get(&node);
            let silence = answer.map_or(self.begun, |(at, _)| *at).elapsed();
            if dead_after.is_some_and(|dead_after| silence > state.lost_after(node, dead_after)) {
                seen.lost.insert(node);
            }
            match answer.filter(|_| silence <= REPORT_AGE_MAX) {
                Some((_, space)) => drop(seen.spaces.insert(node, space.clone())),
                None => drop(seen.down.insert(node)),
            }
        }
        seen
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeSet;

    use fleetline_cluster::{HubSetting, Member};

    use super::*;

    #[test]
    fn an_estimate_follows_the_size_and_is_cheap_to_confirm() {
        let mut previous = None;
        for size in [0, 5000, 3 << 20, 10 << 30, (10 << 30) + 9000, 1 << 20, 0] {
            let bytes = estimate(previous, |bytes| size > bytes);
            assert!((size..=size + size / 60 + 2 * UNIT_BYTES).contains(&bytes), "{size}: {bytes}");
            previous = Some(bytes);
            let tests = Cell::new(0);
            let counted = |bytes| {
                tests.set(tests.get() + 1);
                size > bytes
            };
            assert!(estimate(previous, counted) == bytes && tests.get() <= 2, "{size}");
        }
    }

    /// Nodes 1 and 2 keep answering, node 3 is in maintenance, and node 4 never answers.
    #[tokio::test(start_paused = true)]
    async fn silent_nodes_lose_their_reports_and_then_count_as_lost() {
        let members = (1..=4).map(|id| (NodeId(id), Member::default()));
        let mut state = ControlState { nodes: members.collect(), ..ControlState::default() };
        let maintenance = HubSetting { version: 1, value: "3".into() };
        state.hub.insert(ControlState::MAINTENANCE_SETTING.to_owned(), maintenance);
        let (reports, space) = (SpaceReports::new(), SpaceReport::default());
        reports.record(NodeId(3), &space);
        let table: [(u64, [&[u64]; 3]); 4] = [
            (1, [&[1, 2, 3], &[4], &[]]),
            (10, [&[1, 2], &[3, 4], &[]]),
            (23 * 3600, [&[1, 2], &[3, 4], &[4]]),
            (3600, [&[1, 2], &[3, 4], &[3, 4]]),
        ];
        for (seconds, expected) in table {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            reports.record(NodeId(1), &space);
            reports.record(NodeId(2), &space);
            let seen = reports.observations(&state, Some(Duration::from_secs(300)));
            let expected = expected.map(|ids| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>());
            assert_eq!([seen.spaces.into_keys().collect(), seen.down, seen.lost], expected, "{seconds}");
        }
    }
}

//! The retention size that follows the disks: the largest size per partition with which the logs of every node fit into half of
//! that node's space. The other half is left for deleted entries that wait for their segment, for the state, and for copies.
//!
//! Each device partition counts with the whole size. Other partitions count with the bytes that they have, so an empty stream
//! costs no records, and the size falls as that stream grows.
//!
//! The control group's leader calls [`SizePlanner::next_command`], and the result is stored in [`SETTING`], with each node's space:
//! `SIZE NODE:SPACE…`. So a node that is down still counts.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_types::streams::{RETENTION_BYTES_MAX, RETENTION_BYTES_MIN};
use fleetline_types::{NodeId, PartitionId};

use crate::placement::NodeSpace;
use crate::{ControlCommand, ControlState};

/// The internal hub setting. A restore deletes it, because the restored hub has other disks.
pub(crate) const SETTING: &str = "retention-size";
/// How long a node must have less space before records are deleted for it. A file that is there briefly then costs no records.
const SHRINK_AFTER: Duration = Duration::from_secs(60 * 60);

/// The size per partition that follows the disks, once they have been measured.
pub fn size_for_disks(state: &ControlState) -> Option<u64> {
    state.words(SETTING).next()?.parse().ok()
}

fn stored_spaces(state: &ControlState) -> BTreeMap<NodeId, u64> {
    let parse = |word: &str| {
        let (node, bytes) = word.split_once(':')?;
        Some((NodeId(node.parse().ok()?), bytes.parse::<u64>().ok()?))
    };
    state.words(SETTING).filter_map(parse).filter(|(node, _)| state.nodes.contains_key(node)).collect()
}

/// Whether a partition with `used` bytes is at its retention size, or so close that its next batches reach it.
pub fn has_reached(used: u64, size: u64) -> bool {
    used.saturating_add(used.min(4 << 20)) >= size - size / 10
}

/// The largest reported log among the replicas of a partition.
pub fn log_bytes(reports: &BTreeMap<NodeId, NodeSpace>, partition: PartitionId) -> Option<u64> {
    reports.values().filter_map(|report| report.log_bytes.get(&partition)).max().copied()
}

/// Plans the size while this node leads the control group.
#[derive(Debug, Default)]
pub struct SizePlanner {
    /// Since when each node has had less space than is stored.
    smaller_since: BTreeMap<NodeId, Duration>,
}

impl SizePlanner {
    /// The command that stores a new size or space, if the stored values are outdated. `now` is any monotonic time.
    pub fn next_command(
        &mut self,
        state: &ControlState,
        follows_disks: bool,
        reports: &BTreeMap<NodeId, NodeSpace>,
        now: Duration,
    ) -> Option<ControlCommand> {
        let value = if follows_disks { self.next_value(state, reports, now)? } else { String::new() };
        (state.hub_value(SETTING) != value.as_bytes()).then(|| state.to_put(SETTING, value))
    }

    fn next_value(
        &mut self,
        state: &ControlState,
        reports: &BTreeMap<NodeId, NodeSpace>,
        now: Duration,
    ) -> Option<String> {
        let spaces = self.spaces(state, reports, now);
        let mut demands = demands(state, reports);
        let sizes =
            spaces.iter().filter_map(|(node, space)| Some(demands.remove(node)?.largest_size(space / 2)));
        let fitting = rounded(sizes.min()?);
        let size = match size_for_disks(state) {
            // A small gain isn't worth an entry.
            Some(size) if (size..size + size / 4).contains(&fitting) => size,
            _ => fitting,
        };
        let words = spaces.iter().map(|(node, space)| format!("{}:{space}", node.0));
        Some(std::iter::once(size.to_string()).chain(words).collect::<Vec<_>>().join(" "))
    }

    /// The space that each node has for logs.
    fn spaces(
        &mut self,
        state: &ControlState,
        reports: &BTreeMap<NodeId, NodeSpace>,
        now: Duration,
    ) -> BTreeMap<NodeId, u64> {
        let mut spaces = stored_spaces(state);
        let earlier = std::mem::take(&mut self.smaller_since);
        for (node, report) in reports.iter().filter(|(node, report)| is_complete(state, **node, report)) {
            let logs: u64 = report.log_bytes.values().sum();
            let measured = report.free_bytes.saturating_sub(report.reserve_bytes).saturating_add(logs);
            let stored = spaces.entry(*node).or_insert(measured);
            if measured > stored.saturating_add(*stored / 8) {
                *stored = measured;
            } else if measured < *stored - *stored / 8 {
                let since = earlier.get(node).copied().unwrap_or(now);
                self.smaller_since.insert(*node, since);
                if now.saturating_sub(since) >= SHRINK_AFTER {
                    *stored = measured;
                }
            }
        }
        spaces
    }
}

/// A node that is starting hasn't measured all its logs, so it seems to have less space.
fn is_complete(state: &ControlState, node: NodeId, report: &NodeSpace) -> bool {
    let is_missing = |(partition, placement): (&PartitionId, &crate::Placement)| {
        !placement.in_motion()
            && placement.replicas.contains(&node)
            && !report.log_bytes.contains_key(partition)
    };
    *report != NodeSpace::default() && !state.placements.iter().any(is_missing)
}

/// The replicas of one node.
#[derive(Default)]
struct Demand {
    /// The number of device partitions.
    devices: u64,
    /// The bytes of each other partition that deletes records at the hub's size.
    trimmed: Vec<u64>,
    /// The bytes of the partitions that refuse records at the hub's size. A lower size frees none of these bytes.
    refusing: u64,
    /// The bytes of the streams that have their own size.
    sized: u64,
}

impl Demand {
    fn largest_size(&self, budget: u64) -> u64 {
        // The hub's size can't stop a stream with its own size, so that stream must not displace all other records.
        let budget = budget - self.sized.min(budget / 4 * 3);
        let budget = budget.saturating_sub(self.refusing);
        let fits = |size: u64| {
            let trimmed: u64 = self.trimmed.iter().map(|bytes| size.min(*bytes)).sum();
            // A node without device partitions keeps room for one partition to grow.
            size.saturating_mul(self.devices.max(1)).saturating_add(trimmed) <= budget
        };
        let steps = (0..RETENTION_BYTES_MAX.ilog2()).rev().map(|bit| 1_u64 << bit);
        steps.fold(0, |size, step| if fits(size + step) { size + step } else { size })
    }
}

fn demands(state: &ControlState, reports: &BTreeMap<NodeId, NodeSpace>) -> BTreeMap<NodeId, Demand> {
    let streams = state.streams();
    let mut demands = BTreeMap::<NodeId, Demand>::new();
    for (partition, placement) in &state.placements {
        let own = streams.of_partition(*partition).map(|stream| stream.retention).unwrap_or_default();
        let bytes = log_bytes(reports, *partition).unwrap_or(0);
        for node in &placement.replicas {
            let demand = demands.entry(*node).or_default();
            if partition.is_of_devices() {
                demand.devices += 1;
            } else if own.bytes.is_some() {
                demand.sized += bytes;
            } else if own.refuses_when_full(state.settings.feature_level) {
                demand.refusing += bytes;
            } else {
                demand.trimmed.push(bytes);
            }
        }
    }
    demands
}

/// Rounds down to whole MiB and four significant bits, so that the size changes in steps.
fn rounded(size: u64) -> u64 {
    let size = size.max(RETENTION_BYTES_MIN);
    let unit = (1_u64 << (size.ilog2() - 3)).max(RETENTION_BYTES_MIN);
    size / unit * unit
}

#[cfg(test)]
mod tests {
    use fleetline_state::StateBatch;
    use fleetline_types::FEATURE_LEVEL;
    use fleetline_types::streams::{CATALOG_SETTING, StreamRetention};

    use super::*;
    use crate::{ControlReply, Member, Placement};

    const GIB: u64 = 1 << 30;

    /// Each node has a replica of every partition.
    struct Hub {
        state: ControlState,
        planner: SizePlanner,
        reports: BTreeMap<NodeId, NodeSpace>,
        now: Duration,
    }

    impl Hub {
        /// Four device partitions, on disks with so many GiB beyond their reserve.
        fn new(disks: &[u64]) -> Hub {
            let mut state = ControlState::default();
            state.settings.feature_level = FEATURE_LEVEL;
            let mut reports = BTreeMap::new();
            for (node, disk) in (1..).map(NodeId).zip(disks) {
                state.nodes.insert(node, Member::default());
                reports.insert(
                    node,
                    NodeSpace { free_bytes: (disk + 1) * GIB, reserve_bytes: GIB, ..NodeSpace::default() },
                );
            }
            let mut hub = Hub { state, planner: SizePlanner::default(), reports, now: Duration::ZERO };
            (0..4).for_each(|id| hub.place(PartitionId(id), 0));
            hub
        }

        fn place(&mut self, partition: PartitionId, bytes: u64) {
            let replicas = self.state.nodes.keys().copied().collect();
            self.state
                .placements
                .insert(partition, Placement { replicas, leaving: Vec::new(), epoch: 1, reached: 1 });
            for report in self.reports.values_mut() {
                report.log_bytes.insert(partition, bytes);
                report.free_bytes -= bytes;
            }
        }

        fn apply(&mut self, command: &ControlCommand) {
            assert_eq!(self.state.apply(command, &mut StateBatch::default()), ControlReply::Done);
        }

        fn add_stream(&mut self, retention: StreamRetention, bytes: u64) {
            let mut catalog = self.state.streams();
            let stream = catalog.add(&format!("s{}", catalog.next_number()), 4, retention).unwrap();
            let command = self.state.to_put(CATALOG_SETTING, catalog.encode());
            self.apply(&command);
            stream.partition_ids().for_each(|partition| self.place(partition, bytes));
        }

        /// The size in GiB. It must be stable after one command.
        fn size(&mut self) -> Option<u64> {
            if let Some(command) = self.planner.next_command(&self.state, true, &self.reports, self.now) {
                self.apply(&command);
            }
            assert_eq!(self.planner.next_command(&self.state, true, &self.reports, self.now), None);
            size_for_disks(&self.state).map(|size| size / GIB)
        }
    }

    #[test]
    fn the_smallest_disk_decides_even_while_its_node_is_down() {
        let mut hub = Hub::new(&[640, 64, 640]);
        assert_eq!(hub.size(), Some(8));
        hub.reports.remove(&NodeId(2));
        hub.planner = SizePlanner::default();
        assert_eq!(hub.size(), Some(8));
        hub.state.placements.values_mut().for_each(|placement| placement.replicas.retain(|node| node.0 != 2));
        assert_eq!(hub.size(), Some(80));
    }

    #[test]
    fn streams_count_with_the_bytes_that_they_can_keep() {
        let default = StreamRetention::default();
        for (retention, gib, size) in [
            (default, 0, 8),
            (default, 2, 6),
            (default, 7, 4),
            (StreamRetention { time_ms: Some(60_000), ..default }, 7, 1),
            (StreamRetention { bytes: Some(RETENTION_BYTES_MAX), ..default }, 12, 2),
        ] {
            let mut hub = Hub::new(&[64]);
            assert_eq!(hub.size(), Some(8));
            hub.add_stream(retention, gib * GIB);
            assert_eq!(hub.size(), Some(size), "{retention:?} with {gib} GiB");
        }
    }

    #[test]
    fn more_space_counts_at_once_and_less_space_only_if_it_lasts() {
        let mut hub = Hub::new(&[64]);
        let mut size_with = |free: u64, minutes: u64| {
            hub.reports.get_mut(&NodeId(1)).unwrap().free_bytes = (free + 1) * GIB;
            hub.now += Duration::from_secs(minutes * 60);
            hub.size().unwrap()
        };
        assert_eq!([size_with(64, 0), size_with(0, 1), size_with(0, 59), size_with(64, 1)], [8; 4]);
        assert_eq!([size_with(32, 1), size_with(32, 60), size_with(128, 0)], [8, 4, 16]);
    }

    #[test]
    fn a_node_that_has_not_measured_its_logs_sets_no_size() {
        let mut hub = Hub::new(&[64]);
        hub.reports.get_mut(&NodeId(1)).unwrap().log_bytes.pop_last();
        assert_eq!(hub.size(), None);
    }

    #[test]
    fn a_chosen_size_clears_the_measurements() {
        let mut hub = Hub::new(&[64]);
        assert_eq!(hub.size(), Some(8));
        let command = hub.planner.next_command(&hub.state, false, &hub.reports, hub.now).unwrap();
        hub.apply(&command);
        assert_eq!(size_for_disks(&hub.state), None);
        assert_eq!(hub.planner.next_command(&hub.state, false, &hub.reports, hub.now), None);
    }
}

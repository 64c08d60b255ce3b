//! Decides which node of a restored hub gets which partitions, and estimates the disk space that they need.
//!
//! Invariant: the layout depends only on the backups and the number of parts, so all parts compute it without a connection.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use fleetline_backup::Piece;
use fleetline_cluster::ControlState;
use fleetline_types::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

/// The size of a partition in a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Size {
    /// The bytes that are on the disk only while the partition is being restored.
    fetched: u64,
    /// An estimate of the bytes that stay.
    pub(super) stored: u64,
}

impl Size {
    /// Each piece has all rows, and only one set of rows stays. The smallest piece stands in for their size.
    pub(super) fn of<'a>(pieces: impl Iterator<Item = &'a Piece>) -> Size {
        let sizes = Vec::from_iter(pieces.map(|piece| piece.bytes));
        let fetched = sizes.iter().fold(0u64, |sum, bytes| sum.saturating_add(*bytes));
        let rows = sizes.iter().copied().min().unwrap_or(0);
        Size {
            fetched,
            stored: fetched.saturating_sub(rows.saturating_mul(sizes.len().saturating_sub(1) as u64)),
        }
    }
}

/// The most disk space that is in use while partitions of these sizes are restored, one after the other.
pub(super) fn space_needed(sizes: impl Iterator<Item = Size>) -> u64 {
    let (_, most) = sizes.fold((0u64, 0), |(stored, most), size| {
        let stored = stored.saturating_add(size.stored);
        (stored, stored.saturating_add(size.fetched).max(most))
    });
    most
}

/// The nodes of a restored hub, and their partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Layout {
    /// The node of each part. The first node gets the control group.
    nodes: Vec<u64>,
    /// The node of each partition.
    owners: BTreeMap<u32, u64>,
}

impl Layout {
    /// Spreads the partitions over `count` nodes, by their size. The nodes get the ids of former members, for which an
    /// operator's own PKI has certificates, and then unused ids. `None` if `state` has no member.
    pub(super) fn new(
        state: &ControlState,
        count: u32,
        sizes: &BTreeMap<PartitionId, Size>,
    ) -> Option<Layout> {
        state.nodes.first_key_value()?;
        let ids = state.nodes.keys().map(|node| node.0).chain(state.settings.next_node..);
        let nodes: Vec<u64> = ids.take(count as usize).collect();
        let mut largest_first = Vec::from_iter(sizes);
        largest_first.sort_by_key(|(_, size)| Reverse(size.stored));
        // The bytes and the number of partitions of each node.
        let mut loads: BTreeMap<u64, (u64, usize)> = nodes.iter().map(|node| (*node, (0, 0))).collect();
        let mut owners = BTreeMap::new();
        for (partition, size) in largest_first {
            let (node, load) = loads.iter_mut().min_by_key(|(_, load)| **load)?;
            *load = (load.0.saturating_add(size.stored), load.1 + 1);
            owners.insert(partition.0, *node);
        }
        Some(Layout { nodes, owners })
    }

    /// The nodes, in the order of their parts.
    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().copied().map(NodeId)
    }

    /// The node that gets a partition. `None` if the partition isn't restored.
    pub(super) fn owner(&self, partition: PartitionId) -> Option<NodeId> {
        self.owners.get(&partition.0).copied().map(NodeId)
    }

    /// Each restored partition with its node.
    pub(super) fn owners(&self) -> impl Iterator<Item = (PartitionId, NodeId)> {
        self.owners.iter().map(|(partition, node)| (PartitionId(*partition), NodeId(*node)))
    }
}

#[cfg(test)]
mod tests {
    use fleetline_cluster::Member;

    use super::*;

    fn size(pieces: &[u64]) -> Size {
        let piece = |bytes: &u64| Piece {
            object: String::new(),
            first: 0,
            last: 0,
            bytes: *bytes,
            sha256: String::new(),
            sealed: false,
        };
        Size::of(Vec::from_iter(pieces.iter().map(piece)).iter())
    }

    #[test]
    fn partitions_are_spread_by_size_over_former_and_new_nodes() {
        let mut state = ControlState::default();
        let sizes =
            (0..).map(PartitionId).zip([10, 90, 40, 50, 40, 30].map(|bytes| size(&[bytes]))).collect();
        assert_eq!(Layout::new(&state, 3, &sizes), None);
        state.nodes = [2, 5].map(|node| (NodeId(node), Member::default())).into();
        state.settings.next_node = 7;
        let layout = Layout::new(&state, 3, &sizes).unwrap();
        assert!(layout.nodes().eq([2, 5, 7].map(NodeId)));
        assert!(layout.owners().map(|(_, node)| node.0).eq([5, 2, 7, 5, 7, 5]));
    }

    #[test]
    fn rows_count_once_and_only_one_partition_is_fetched_at_a_time() {
        let incremental = size(&[100, 10, 30]);
        assert_eq!(incremental, Size { fetched: 140, stored: 120 });
        assert_eq!(space_needed([incremental, size(&[20])].into_iter()), 260);
        assert_eq!(space_needed([size(&[20]), incremental, size(&[])].into_iter()), 280);
    }
}

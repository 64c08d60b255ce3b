//! Free space as an input of placement: which copies fit, which copies wait, and which losses the hub couldn't absorb.
//!
//! Invariants:
//! 1. A copy leaves its node the headroom that writes need.
//! 2. Data that is placed on a node counts as soon as it is placed. Each report has a node's free space together with the
//!    sizes of its replicas, so an outdated report still shows what is missing.
//! 3. Space that a move will free doesn't count until it is free. So any part of a plan fits.
//!
//! A node without a report gets copies without a check.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_types::{NodeId, PartitionId};

use super::{Layout, Observations, usable};
use crate::state::ControlState;

/// The headroom is one part in so many of the space that a node has for replicas.
const HEADROOM_DIVISOR: u64 = 8;
/// The smallest headroom is one part in so many of the node's reserve.
const RESERVE_DIVISOR: u64 = 16;

/// A node's report of its disk. All sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeSpace {
    /// The free space, including the reserve.
    pub free_bytes: u64,
    /// The node's option `disk_reserve`.
    pub reserve_bytes: u64,
    /// The size of the state store, which all replicas of the node share.
    pub state_bytes: u64,
    /// The size of each replica's log.
    pub log_bytes: BTreeMap<PartitionId, u64>,
}

impl NodeSpace {
    /// The free space beyond the reserve and the headroom. Copying data to the node doesn't change the headroom.
    fn spare_bytes(&self) -> u64 {
        let free = self.free_bytes.saturating_sub(self.reserve_bytes);
        let capacity = free.saturating_add(self.state_bytes + self.log_bytes.values().sum::<u64>());
        free.saturating_sub((capacity / HEADROOM_DIVISOR).max(self.reserve_bytes / RESERVE_DIVISOR))
    }
}

/// The space that is left for copies while a plan is made.
pub(super) struct Room<'a> {
    spaces: &'a BTreeMap<NodeId, NodeSpace>,
    /// The largest log among the replicas of each partition.
    log_bytes: BTreeMap<PartitionId, u64>,
    /// The mean size of a replica's state. The store doesn't know the size of each.
    state_bytes: u64,
    left: BTreeMap<NodeId, u64>,
}

impl<'a> Room<'a> {
    pub(super) fn new(state: &ControlState, spaces: &'a BTreeMap<NodeId, NodeSpace>) -> Room<'a> {
        let replicas: usize = spaces.values().map(|space| space.log_bytes.len()).sum();
        let state_bytes =
            spaces.values().map(|space| space.state_bytes).sum::<u64>() / replicas.max(1) as u64;
        let measured = state.placements.iter().filter_map(|(partition, placement)| {
            let holders = placement.replicas.iter().chain(&placement.leaving);
            let sizes = holders.filter_map(|node| spaces.get(node)?.log_bytes.get(partition));
            Some((*partition, *sizes.max()?))
        });
        let left = spaces.iter().map(|(node, space)| (*node, space.spare_bytes())).collect();
        let mut room = Room { spaces, log_bytes: measured.collect(), state_bytes, left };
        for (partition, placement) in &state.placements {
            placement.replicas.iter().for_each(|node| room.take(*partition, *node));
        }
        room
    }

    /// The bytes that `node` still needs for a complete replica of `partition`.
    fn missing_bytes(&self, partition: PartitionId, node: NodeId) -> u64 {
        let Some(size) = self.log_bytes.get(&partition) else { return 0 };
        let held = self.spaces.get(&node).and_then(|space| space.log_bytes.get(&partition));
        let has_state = held.is_some_and(|held| *held >= size / 2);
        size.saturating_sub(held.copied().unwrap_or(0)) + if has_state { 0 } else { self.state_bytes }
    }

    pub(super) fn fits(&self, partition: PartitionId, node: NodeId) -> bool {
        self.left.get(&node).is_none_or(|left| self.missing_bytes(partition, node) < *left)
    }

    pub(super) fn take(&mut self, partition: PartitionId, node: NodeId) {
        let missing = self.missing_bytes(partition, node);
        self.left.entry(node).and_modify(|left| *left = left.saturating_sub(missing));
    }
}

/// Whether `new` has room for all replicas of `old`.
pub fn has_room_to_replace(state: &ControlState, seen: &Observations, old: NodeId, new: NodeId) -> bool {
    let mut room = Room::new(state, &seen.spaces);
    let mut moved = state
        .placements
        .iter()
        .filter(|(_, placement)| placement.replicas.contains(&old) && !placement.replicas.contains(&new));
    moved.all(|(partition, _)| {
        let fits = room.fits(*partition, new);
        room.take(*partition, new);
        fits
    })
}

/// The copies that lack space, now or after a loss.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpaceShortage {
    /// The partitions that wait for space, by the lost or draining node whose replica should move. The partitions under `None`
    /// wait for an additional replica.
    pub waiting: BTreeMap<Option<NodeId>, Vec<PartitionId>>,
    /// The nodes whose replicas wouldn't all fit on the other nodes. Empty while partitions wait.
    pub irreplaceable: Vec<NodeId>,
}

/// Finds the copies that only a lack of space prevents. A copy also needs a majority, and a running node without a replica of
/// the partition.
pub fn space_shortage(state: &ControlState, seen: &Observations) -> SpaceShortage {
    let has_majority = |partition: &PartitionId, without: Option<NodeId>| {
        state.placements.get(partition).is_some_and(|placement| {
            let is_up = |node: &&NodeId| seen.is_up(**node) && Some(**node) != without;
            placement.replicas.iter().filter(is_up).count() * 2 > placement.replicas.len()
        })
    };
    let all: BTreeSet<NodeId> = usable(state, &seen.lost);
    let mut layout = Layout::new(state, seen, all.clone());
    let mut shortage = SpaceShortage::default();
    for partition in layout.fill().into_iter().filter(|partition| has_majority(partition, None)) {
        let mut replicas = layout.partitions.get(&partition).into_iter().flatten().copied();
        shortage.waiting.entry(replicas.find(|node| !all.contains(node))).or_default().push(partition);
    }
    if !shortage.waiting.is_empty() {
        return shortage;
    }
    let (planned, left) = (std::mem::take(&mut layout.partitions), layout.room.left.clone());
    for node in all {
        let held = planned.iter().filter(|(_, replicas)| replicas.contains(&node));
        layout.partitions = held.map(|(partition, replicas)| (*partition, replicas.clone())).collect();
        layout.room.left.clone_from(&left);
        layout.usable.remove(&node);
        if layout.fill().iter().any(|partition| has_majority(partition, Some(node))) {
            shortage.irreplaceable.push(node);
        }
        layout.usable.insert(node);
    }
    shortage
}

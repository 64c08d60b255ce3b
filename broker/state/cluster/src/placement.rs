//! Replica placement: computes which nodes should hold each partition, as a pure function of the nodes, their free
//! space and the current placement.
//!
//! The control group's leader runs it and proposes the result as `SetPlacement` commands.
//!
//! The rules, in order of priority: a replica is copied only to a running node that has room for it. A partition's replicas
//! are on different nodes, and in different zones where possible. Draining and lost nodes hold no replicas. Replica counts
//! per node differ by at most one, and so do preferred leader counts. As few replicas as possible move.
//!
//! A partition has the largest odd number of replicas that the target and the non-draining nodes allow. Two replicas
//! would both be needed for every write, so they are no more available than a single replica. They are more durable,
//! though, so a partition that is left with an even number of copies keeps them.
//!
//! Invariants:
//! 1. Losing a node never lowers the replication factor. A replica of a lost or draining node is assigned to another
//!    node, or stays assigned where it is if no other node can take it. With one of three nodes lost, a partition keeps
//!    two copies and a slot for the third. Removing the lost node removes only that slot.
//! 2. At most `limit` partitions are moving (placed, but not yet reported as complete), not counting repairs of lost
//!    replicas. Partitions that are stuck without a majority count too, so a degraded cluster is repaired but not
//!    rebalanced.
//! 3. Plans don't undo each other. A zone repair lowers the number of replica pairs that share a zone, and balancing never
//!    raises it. Balancing waits until no repair is left.

mod space;
mod voters;
mod zones;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use fleetline_types::{NodeId, PartitionId};

use self::space::Room;
use crate::command::ControlCommand;
use crate::state::ControlState;

pub use space::{NodeSpace, SpaceShortage, has_room_to_replace, space_shortage};
pub use voters::control_voters;
pub use zones::avoidable_zone_majority;

/// What is known about the nodes beyond the control state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observations {
    /// The nodes that have been down so long that their replicas should be rebuilt. See [`ControlState::lost_after`].
    pub lost: BTreeSet<NodeId>,
    /// The nodes that don't answer, but may not be lost yet. No replica is copied to them. They get replicas of a new partition
    /// only if there are too few other nodes.
    pub down: BTreeSet<NodeId>,
    /// The disk space of the nodes that report it.
    pub spaces: BTreeMap<NodeId, NodeSpace>,
}

impl Observations {
    fn is_up(&self, node: NodeId) -> bool {
        !self.down.contains(&node) && !self.lost.contains(&node)
    }
}

/// A placement that should be proposed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacementChange {
    /// Which partition.
    pub partition: PartitionId,
    /// The nodes; the first is the preferred leader.
    pub replicas: Vec<NodeId>,
    /// The epoch that it was computed from.
    pub expected_epoch: u64,
}

/// How many replicas a partition gets on so many usable nodes.
pub fn replica_count(target: u32, usable: usize) -> usize {
    let most = (target as usize).min(usable);
    match most % 2 {
        0 => most.saturating_sub(1),
        _ => most,
    }
}

/// How many replicas a group gets that has `present` now. It loses copies only if it has more than the target, or more than
/// the nodes that stay. Both take the operator's consent.
fn kept_count(target: u32, staying: usize, present: usize) -> usize {
    let odd = replica_count(target, staying);
    if present <= staying.min(target as usize) { odd.max(present) } else { odd }
}

/// Returns up to `limit` changes that bring the placement closer to the rules. Returns none when the rules hold or
/// enough partitions are moving.
pub fn plan(state: &ControlState, seen: &Observations, limit: usize) -> Vec<PlacementChange> {
    let lost = &seen.lost;
    let usable = usable(state, lost);
    let lacks_seeds = state.is_forming() && !state.is_expected_majority(usable.len());
    if state.settings.replicas == 0 || usable.is_empty() || lacks_seeds {
        return Vec::new();
    }
    let mut layout = Layout::new(state, seen, usable);
    layout.fill();
    if !layout.spread_over_zones() {
        layout.balance_replicas();
    }
    layout.balance_leaders();
    let changes = state.partitions().filter_map(|partition| {
        let current = state.placements.get(&partition);
        let replicas = layout.partitions.get(&partition)?.clone();
        let differs = current.is_none_or(|current| current.is_made() && current.replicas != replicas);
        let expected_epoch = current.map_or(0, |current| current.epoch);
        differs.then_some(PlacementChange { partition, replicas, expected_epoch })
    });
    let moving = state.placements.values().filter(|placement| placement.in_motion()).count();
    let mut free = limit.saturating_sub(moving);
    let allowed = changes.filter(|change| {
        let current = state.placements.get(&change.partition);
        let counts = current.is_some_and(|current| {
            let repairs = current.replicas.iter().any(|node| lost.contains(node));
            !repairs && !current.in_motion() && !current.same_nodes(&change.replicas)
        });
        let allowed = !counts || free > 0;
        free -= usize::from(counts && allowed);
        allowed
    });
    allowed.take(limit).collect()
}

impl ControlState {
    /// The command that brings the expected number of replicas up to date, if it has changed. The number rises with the
    /// placements. It falls only by the operator's consent: with the replication factor, or with a drain that costs copies.
    pub fn to_update_expected_replicas(&self) -> Option<ControlCommand> {
        let placed = self.most_replicas();
        let staying = staying(self);
        let expected = if placed > staying {
            replica_count(self.settings.replicas, staying)
        } else {
            self.expected_replicas().max(placed).min(self.settings.replicas as usize)
        };
        self.to_expect_replicas(expected).filter(|_| placed > 0 && expected > 0)
    }
}

/// Nodes that may get replicas.
fn usable(state: &ControlState, lost: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let takes = state.nodes.iter().filter(|(id, member)| !member.draining && !lost.contains(id));
    takes.map(|(id, _)| *id).collect()
}

/// How many nodes don't drain. Lost ones count: they may come back.
pub(crate) fn staying(state: &ControlState) -> usize {
    state.nodes.values().filter(|member| !member.draining).count()
}

/// The zone of a node; a node without one is a zone of its own only together with all such.
fn zone_of(state: &ControlState, node: NodeId) -> &str {
    state.nodes.get(&node).map_or("", |member| member.zone.as_str())
}

struct Layout<'a> {
    state: &'a ControlState,
    seen: &'a Observations,
    room: Room<'a>,
    usable: BTreeSet<NodeId>,
    partitions: BTreeMap<PartitionId, Vec<NodeId>>,
}

impl<'a> Layout<'a> {
    fn new(state: &'a ControlState, seen: &'a Observations, usable: BTreeSet<NodeId>) -> Layout<'a> {
        let replicas = |partition| state.placements.get(&partition).map(|p| p.replicas.clone());
        let partitions = state
            .partitions()
            .map(|partition| (partition, replicas(partition).unwrap_or_default()))
            .collect();
        Layout { state, seen, room: Room::new(state, &seen.spaces), usable, partitions }
    }

    /// Replicas of each usable node.
    fn loads(&self) -> BTreeMap<NodeId, usize> {
        let mut loads: BTreeMap<NodeId, usize> = self.usable.iter().map(|id| (*id, 0)).collect();
        for node in self.partitions.values().flatten() {
            loads.entry(*node).and_modify(|load| *load += 1);
        }
        loads
    }

    /// How many of `replicas` share the zone of `node`, itself left out.
    fn zone_mates(&self, replicas: &[NodeId], node: NodeId) -> usize {
        let zone = zone_of(self.state, node);
        replicas.iter().filter(|other| **other != node && zone_of(self.state, **other) == zone).count()
    }

    /// Gives each partition its number of replicas, on usable nodes as far as there are. Returns the partitions that still
    /// need a copy for which a node lacks only the room.
    fn fill(&mut self) -> Vec<PartitionId> {
        let mut without_room = Vec::new();
        let mut loads = self.loads();
        let ids: Vec<PartitionId> = self.partitions.keys().copied().collect();
        let staying = staying(self.state);
        let for_new = self.state.expected_replicas().min(staying);
        for id in ids {
            let mut replicas = self.partitions.remove(&id).unwrap_or_default();
            let is_new = replicas.is_empty();
            let present = if is_new { for_new } else { replicas.len() };
            let count = kept_count(self.state.settings.replicas, staying, present);
            self.shrink(&mut replicas, count, &mut loads);
            self.substitute(id, &mut replicas, &mut loads);
            self.grow(id, &mut replicas, count, &mut loads);
            let needs_copy =
                replicas.len() < count || replicas.iter().any(|node| !self.usable.contains(node));
            if is_new {
                self.complete(&mut replicas, count, &mut loads);
            } else if needs_copy
                && self.running().any(|node| !replicas.contains(node) && !self.room.fits(id, *node))
            {
                without_room.push(id);
            }
            if is_new && !id.is_of_devices() {
                // Otherwise one node would lead all new partitions, and balancing would move the leaders of other partitions.
                let led = self.led();
                replicas.sort_by_key(|node| led.get(node).copied().unwrap_or(usize::MAX));
            }
            self.partitions.insert(id, replicas);
        }
        without_room
    }

    /// Drops what is too much: lost ones first, then draining ones, then those that share a zone.
    fn shrink(&self, replicas: &mut Vec<NodeId>, count: usize, loads: &mut BTreeMap<NodeId, usize>) {
        while replicas.len() > count {
            let keeps = replicas.iter().position(|node| self.usable.contains(node));
            let surplus = replicas.iter().enumerate().filter(|(at, _)| Some(*at) != keeps);
            let goes = surplus.map(|(_, node)| *node).max_by_key(|node| {
                let unusable = !self.usable.contains(node);
                (
                    self.seen.lost.contains(node),
                    unusable,
                    self.zone_mates(replicas, *node),
                    loads.get(node).copied(),
                )
            });
            let Some(goes) = goes else {
                return;
            };
            replicas.retain(|node| *node != goes);
            loads.entry(goes).and_modify(|load| *load -= 1);
        }
    }

    /// Hands replicas of lost and draining nodes to usable ones, lost ones first.
    fn substitute(&mut self, id: PartitionId, replicas: &mut [NodeId], loads: &mut BTreeMap<NodeId, usize>) {
        for lost in [true, false] {
            for at in 0..replicas.len() {
                if self.usable.contains(&replicas[at]) || self.seen.lost.contains(&replicas[at]) != lost {
                    continue;
                }
                let others: Vec<NodeId> =
                    replicas.iter().copied().filter(|node| *node != replicas[at]).collect();
                if let Some(comes) = self.destination(id, &others, loads) {
                    self.room.take(id, comes);
                    replicas[at] = comes;
                    loads.entry(comes).and_modify(|load| *load += 1);
                }
            }
        }
    }

    /// Adds replicas up to the number, in pairs so that it stays odd. A new partition has nothing to copy, so it takes
    /// nodes that are down or have no room if it must.
    fn grow(
        &mut self,
        id: PartitionId,
        replicas: &mut Vec<NodeId>,
        count: usize,
        loads: &mut BTreeMap<NodeId, usize>,
    ) {
        let before = replicas.len();
        while replicas.len() < count {
            let for_new = || {
                let running = self.emptiest_of(self.running(), replicas, loads);
                running
                    .or_else(|| self.emptiest_of(self.usable.iter(), replicas, loads))
                    .filter(|_| before == 0)
            };
            let Some(comes) = self.destination(id, replicas, loads).or_else(for_new) else {
                break;
            };
            replicas.push(comes);
            loads.entry(comes).and_modify(|load| *load += 1);
        }
        if replicas.len() > before
            && replicas.len().is_multiple_of(2)
            && let Some(odd) = replicas.pop()
        {
            loads.entry(odd).and_modify(|load| *load -= 1);
        }
        replicas[before..].iter().for_each(|node| self.room.take(id, *node));
    }

    /// Gives a new partition its full number of replicas, with lost nodes if there are too few usable nodes.
    /// Otherwise a stream or the MQTT topics would acknowledge writes with one copy, if they are created while one of
    /// three nodes is lost.
    fn complete(&self, replicas: &mut Vec<NodeId>, count: usize, loads: &mut BTreeMap<NodeId, usize>) {
        let staying = self.state.nodes.iter().filter(|(_, member)| !member.draining);
        let mut spare: Vec<NodeId> = staying.map(|(id, _)| *id).filter(|id| !replicas.contains(id)).collect();
        spare.sort_by_key(|node| (self.seen.lost.contains(node), self.zone_mates(replicas, *node)));
        for node in spare.into_iter().take(count.saturating_sub(replicas.len())) {
            replicas.push(node);
            loads.entry(node).and_modify(|load| *load += 1);
        }
    }

    /// The usable nodes that answer.
    fn running(&self) -> impl Iterator<Item = &NodeId> {
        self.usable.difference(&self.seen.down)
    }

    /// The best node for a copy of a partition beside `replicas`.
    fn destination(
        &self,
        id: PartitionId,
        replicas: &[NodeId],
        loads: &BTreeMap<NodeId, usize>,
    ) -> Option<NodeId> {
        self.emptiest_of(self.running().filter(|node| self.room.fits(id, **node)), replicas, loads)
    }

    fn emptiest_of<'n>(
        &self,
        candidates: impl Iterator<Item = &'n NodeId>,
        replicas: &[NodeId],
        loads: &BTreeMap<NodeId, usize>,
    ) -> Option<NodeId> {
        let free = candidates.filter(|node| !replicas.contains(node));
        free.min_by_key(|node| (self.zone_mates(replicas, **node), loads.get(node).copied(), **node)).copied()
    }

    /// Moves replicas from the fullest to the emptiest node while they differ by more than one, the
    /// replicas fit, and zones don't get worse.
    fn balance_replicas(&mut self) {
        while let Some((partition, from, to)) = self.next_move() {
            self.room.take(partition, to);
            if let Some(replicas) = self.partitions.get_mut(&partition)
                && let Some(place) = replicas.iter_mut().find(|node| **node == from)
            {
                *place = to;
            }
        }
    }

    fn next_move(&self) -> Option<(PartitionId, NodeId, NodeId)> {
        let loads = self.loads();
        let mut by_load: Vec<(usize, NodeId)> = loads.into_iter().map(|(node, load)| (load, node)).collect();
        by_load.sort_unstable();
        for (least, to) in by_load.iter().filter(|(_, node)| self.seen.is_up(*node)) {
            for (most, from) in by_load.iter().rev() {
                if *most <= least + 1 {
                    break;
                }
                let movable = self.partitions.iter().find(|(partition, replicas)| {
                    replicas.contains(from)
                        && !replicas.contains(to)
                        && self.room.fits(**partition, *to)
                        && self.zone_mates(&moved(replicas, *from, *to), *to)
                            <= self.zone_mates(replicas, *from)
                });
                if let Some((partition, _)) = movable {
                    return Some((*partition, *from, *to));
                }
            }
        }
        None
    }

    /// Makes the numbers of partitions that nodes lead as equal as replicas allow: no node leads two more
    /// than another that could take one from it, directly or over others. Pinned leaders don't move.
    fn balance_leaders(&mut self) {
        let mut pinned = self.state.pinned_leaders();
        pinned.retain(|_, node| self.usable.contains(node));
        for (partition, node) in &pinned {
            self.make_leader(*partition, *node);
        }
        self.replace_unusable_leaders();
        loop {
            // The node that leads the most partitions may have only pinned partitions.
            let counts: BTreeSet<usize> = self.led().into_values().collect();
            let Some(chain) = counts.iter().rev().find_map(|most| self.leader_chain(*most, &pinned)) else {
                return;
            };
            for (partition, successor) in chain {
                self.make_leader(partition, successor);
            }
        }
    }

    fn led(&self) -> BTreeMap<NodeId, usize> {
        let mut led: BTreeMap<NodeId, usize> = self.usable.iter().map(|id| (*id, 0)).collect();
        for leader in self.partitions.values().filter_map(|replicas| replicas.first()) {
            led.entry(*leader).and_modify(|count| *count += 1);
        }
        led
    }

    fn make_leader(&mut self, partition: PartitionId, successor: NodeId) {
        if let Some(replicas) = self.partitions.get_mut(&partition)
            && let Some(at) = replicas.iter().position(|node| *node == successor)
        {
            replicas.swap(0, at);
        }
    }

    /// Replaces a lost or draining preferred leader with the replica whose node leads the fewest partitions.
    fn replace_unusable_leaders(&mut self) {
        let ids: Vec<PartitionId> = self.partitions.keys().copied().collect();
        for partition in ids {
            let Some(replicas) = self.partitions.get(&partition) else { continue };
            if replicas.first().is_none_or(|leader| self.usable.contains(leader)) {
                continue;
            }
            let led = self.led();
            let may_lead = replicas.iter().filter_map(|node| Some((*led.get(node)?, *node)));
            if let Some((_, successor)) = may_lead.min() {
                self.make_leader(partition, successor);
            }
        }
    }

    /// The shortest chain of leadership transfers from a node that leads `most` partitions to a node that leads at
    /// least two fewer. Each node in the chain passes one partition to the next.
    fn leader_chain(
        &self,
        most: usize,
        pinned: &BTreeMap<PartitionId, NodeId>,
    ) -> Option<Vec<(PartitionId, NodeId)>> {
        let led = self.led();
        // By whom, and with which partition, a node was reached.
        let mut reached: BTreeMap<NodeId, Option<(NodeId, PartitionId)>> = BTreeMap::new();
        let mut queue: VecDeque<NodeId> =
            led.iter().filter(|(_, n)| **n == most).map(|(id, _)| *id).collect();
        reached.extend(queue.iter().map(|node| (*node, None)));
        while let Some(node) = queue.pop_front() {
            if led.get(&node).is_some_and(|n| n + 2 <= most) {
                let mut chain = Vec::new();
                let mut at = node;
                while let Some(Some((from, partition))) = reached.get(&at) {
                    chain.push((*partition, at));
                    at = *from;
                }
                return Some(chain);
            }
            let leads = self.partitions.iter().filter(|(_, replicas)| replicas.first() == Some(&node));
            for (partition, replicas) in leads.filter(|(partition, _)| !pinned.contains_key(partition)) {
                for successor in replicas.iter().filter(|successor| led.contains_key(successor)) {
                    if !reached.contains_key(successor) {
                        reached.insert(*successor, Some((node, *partition)));
                        queue.push_back(*successor);
                    }
                }
            }
        }
        None
    }
}

fn moved(replicas: &[NodeId], from: NodeId, to: NodeId) -> Vec<NodeId> {
    replicas.iter().map(|node| if *node == from { to } else { *node }).collect()
}

#[cfg(test)]
pub(crate) mod tests;

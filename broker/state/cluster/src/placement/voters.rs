//! Chooses the voters of the control group.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_types::NodeId;

use super::{kept_count, staying, usable, zone_of, zones};
use crate::state::ControlState;

/// The number of voters that a cluster with enough nodes has.
fn target(state: &ControlState) -> u32 {
    let staying = staying(state);
    // With three of five nodes in one zone, only three voters can survive the loss of that zone.
    let zones_allow_five = zones::can_survive_any_zone(state, 5) || !zones::can_survive_any_zone(state, 3);
    if staying >= 7 || state.settings.replicas == 5 || (staying >= 5 && zones_allow_five) { 5 } else { 3 }
}

/// The nodes that should vote in the control group: up to three, or five in a cluster of five or more nodes, in different
/// zones where possible. Current voters stay. A lost voter stays until another node can replace it, so a loss never shrinks
/// the group.
///
/// The nodes in `down` don't answer, but may not be lost yet. They don't become voters, and they lose their votes first if the
/// group shrinks.
pub fn control_voters(
    state: &ControlState,
    current: &BTreeSet<NodeId>,
    lost: &BTreeSet<NodeId>,
    down: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let mut usable = usable(state, lost);
    usable.retain(|id| current.contains(id) || !down.contains(id));
    let staying = staying(state);
    let present = if state.is_forming() {
        state.expected_replicas().min(staying)
    } else {
        current.iter().filter(|id| state.nodes.contains_key(id)).count()
    };
    // A hub that keeps one copy of its partitions doesn't trade availability for a second copy of its settings.
    let count = kept_count(target(state), staying, if state.settings.replicas == 1 { 0 } else { present });
    let mut chosen: Vec<NodeId> = Vec::new();
    let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
    while chosen.len() < count {
        let next = usable.iter().filter(|id| !chosen.contains(id)).min_by_key(|id| {
            let zone = zone_of(state, **id);
            (zones.get(zone).copied().unwrap_or(0), !current.contains(id), down.contains(id), **id)
        });
        let Some(next) = next else {
            break;
        };
        *zones.entry(zone_of(state, *next)).or_default() += 1;
        chosen.push(*next);
    }
    let away = current.iter().filter(|id| !usable.contains(id) && state.nodes.contains_key(id));
    chosen.extend(away.take(count - chosen.len()));
    if chosen.len().is_multiple_of(2) && chosen.len() > present {
        // An even number of voters adds no fault tolerance. So a voter that is away leaves, or a candidate waits.
        if let Some(last) = chosen.iter().rposition(|id| !usable.contains(id) || !current.contains(id)) {
            chosen.remove(last);
        }
    }
    let chosen = BTreeSet::from_iter(chosen);
    // The current voters stay unless others are spread better over the zones.
    let keeps: BTreeSet<NodeId> = current.intersection(&usable).copied().collect();
    let is_spread = zones::shared_pairs(state, &keeps) <= zones::shared_pairs(state, &chosen);
    if keeps.len() == count && is_spread { keeps } else { chosen }
}

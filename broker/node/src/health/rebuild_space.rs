//! Reports copies that wait for disk space, and nodes whose loss the other disks couldn't absorb.
//!
//! `issues` asks for these health issues. Each node runs the planner's pure function on the reports that it has polled.

use fleetline_cluster::ControlState;
use fleetline_cluster::placement::{Observations, space_shortage};
use fleetline_health::{CopyReason, Finding, no_room_for_rebuild, waiting_for_space};

/// The health issues.
pub(crate) fn findings(state: &ControlState, seen: &Observations) -> Vec<Finding> {
    let shortage = space_shortage(state, seen);
    let waiting = shortage.waiting.iter().map(|(node, partitions)| {
        let reason = match *node {
            Some(node) if seen.lost.contains(&node) => CopyReason::Lost(node),
            Some(node) => CopyReason::Drain(node),
            None => CopyReason::TooFewReplicas,
        };
        waiting_for_space(reason, &Vec::from_iter(partitions.iter().map(|partition| partition.0)))
    });
    waiting.chain(no_room_for_rebuild(&shortage.irreplaceable)).collect()
}

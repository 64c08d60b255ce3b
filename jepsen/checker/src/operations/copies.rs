//! Copies: the hub never deletes a copy that it can't replace, unless the operator asked for that.
//!
//! A node has deleted a copy if it listed the replica in one census, and no longer does in the next. Copies that a fault
//! destroys don't count, because their node is down in between. A member that doesn't answer is assumed to have its copy.

use std::collections::BTreeSet;

use super::{Census, Failure, Millis, Observations, seconds};

/// Nodes are not asked at the same instant, and a node may drop a damaged replica in order to fetch it again. So a shortage
/// counts only if it lasts this long.
const REPLACED_WITHIN: Millis = 10_000;

/// Checks that no deletion leaves a partition with fewer copies than the operator wants.
///
/// # Errors
/// The first such deletion. Vacuous if no node has listed a replica.
pub fn check_copies(observed: &Observations) -> Result<(), Failure> {
    for (index, pair) in observed.censuses.windows(2).enumerate() {
        let (before, after) = (&pair[0], &pair[1]);
        for (node, partition) in deletions(before, after) {
            let is_short =
                |census: &&Census| copies(census, partition).is_some_and(|count| count < census.wanted);
            let mut shortage = observed.censuses[index + 1..].iter().take_while(is_short);
            if let Some(later) = shortage.find(|census| census.at >= after.at + REPLACED_WITHIN) {
                return Err(Failure::Violated(format!(
                    "node {node} deleted its copy of partition {partition} at {}, which leaves {} of {} copies ({})",
                    seconds(after.at),
                    copies(later, partition).unwrap_or_default(),
                    later.wanted,
                    observed.describe_faults(before.at, after.at),
                )));
            }
        }
    }
    if observed.censuses.iter().flat_map(|census| census.nodes.values()).all(|replicas| replicas.is_empty()) {
        return Err(Failure::Vacuous("no node has listed a replica".to_owned()));
    }
    Ok(())
}

/// The nodes and partitions of the replicas that have disappeared.
fn deletions<'a>(before: &'a Census, after: &'a Census) -> impl Iterator<Item = (u64, u32)> + 'a {
    let listed =
        before.nodes.iter().flat_map(|(node, replicas)| replicas.keys().map(|partition| (*node, *partition)));
    listed.filter(|(node, partition)| after.nodes.get(node).is_some_and(|now| !now.contains_key(partition)))
}

/// The highest number of copies that a partition can have. `None` if only nodes that didn't answer can know it.
fn copies(census: &Census, partition: u32) -> Option<usize> {
    let mut holders = BTreeSet::new();
    for (node, replicas) in &census.nodes {
        if let Some(replica) = replicas.get(&partition) {
            holders.insert(node);
            holders.extend(replica.members.iter().filter(|member| !census.nodes.contains_key(member)));
        }
    }
    (!holders.is_empty()).then_some(holders.len())
}

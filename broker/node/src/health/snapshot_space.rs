//! Reports replicas that can't catch up, because their snapshots don't fit on this node's disk.
//!
//! `issues` asks for the health issue. `storage/snapshot` keeps track of the space.

use fleetline_health::{Finding, State};
use fleetline_raft_driver::Driver;
use fleetline_types::{GroupId, NodeId};

/// The health issue, if a snapshot doesn't fit.
pub(crate) fn finding(driver: &Driver) -> Option<Finding> {
    let shortages = driver.space_shortages();
    let missing: Vec<_> = shortages.iter().map(|shortage| (shortage.group, shortage.missing_bytes)).collect();
    describe(driver.node(), &missing)
}

fn describe(node: NodeId, missing: &[(GroupId, u64)]) -> Option<Finding> {
    let (group, bytes) = missing.iter().max_by_key(|(_, bytes)| *bytes)?;
    let name = group.partition().map_or("the control group".to_owned(), |id| format!("partition {}", id.0));
    let mut what = format!(
        "its replica of {name} can't catch up: the snapshot needs {} MiB more disk space",
        bytes.div_ceil(1 << 20)
    );
    if missing.len() > 1 {
        what += &format!("; {} replicas don't fit in all", missing.len());
    }
    let todo = "enlarge the disk or free space on it, or lower the retention (`fleetline cluster retention TIME SIZE`); \
                the replica then catches up by itself";
    Some(Finding { node: Some(node.0), ..Finding::new("replica-does-not-fit", State::Degraded, what, todo) })
}

#[cfg(test)]
mod tests {
    use fleetline_types::PartitionId;

    use super::*;

    #[test]
    fn the_largest_shortage_is_named() {
        assert!(describe(NodeId(3), &[]).is_none());
        let missing = [(GroupId::CONTROL, 1), (GroupId::of_partition(PartitionId(2)), 5 << 20)];
        assert_eq!(
            describe(NodeId(3), &missing).unwrap().what,
            "its replica of partition 2 can't catch up: the snapshot needs 5 MiB more disk space; 2 replicas don't fit in all"
        );
    }
}

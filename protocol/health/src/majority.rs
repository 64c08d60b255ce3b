//! The health issue of a leader that can't confirm its majority.
//!
//! Such a leader still counts as the leader, so no other issue shows that its partitions accept no writes.

use fleetline_types::{GroupId, NodeId};

use crate::{Finding, State};

/// At most so many partitions are named.
const NAMED_MAX: usize = 8;

/// The issue of `node`, which leads `groups` without a majority. `None` when there are no such groups.
pub fn leader_without_majority(node: NodeId, groups: &[GroupId]) -> Option<Finding> {
    let partitions: Vec<String> = groups
        .iter()
        .filter_map(|group| group.partition())
        .map(|partition| partition.0.to_string())
        .collect();
    let mut led = Vec::new();
    if groups.contains(&GroupId::CONTROL) {
        led.push("the control group".to_owned());
    }
    match partitions.len() {
        0 => {}
        1 => led.push(format!("partition {}", partitions[0])),
        2..=NAMED_MAX => led.push(format!("partitions {}", partitions.join(", "))),
        count => led.push(format!("{count} partitions")),
    }
    if led.is_empty() {
        return None;
    }
    let what = format!("it leads {}, but no majority of the replicas answers in time", led.join(" and "));
    let todo = "check that the other nodes run (`fleetline cluster status`), and check the network and the CPU load; \
                if a round trip between nodes takes more than a second, raise `election_min` and `election_max` on all nodes";
    Some(Finding {
        node: Some(node.0),
        ..Finding::new("leader-without-majority", State::Unavailable, what, todo)
    })
}

#[cfg(test)]
mod tests {
    use fleetline_types::PartitionId;

    use super::*;

    /// Few partitions are named, and many are counted.
    #[test]
    fn groups_are_named() {
        let text = |control: bool, partitions: u32| {
            let groups = (0..partitions).map(PartitionId).map(GroupId::of_partition);
            let groups: Vec<GroupId> = groups.chain(control.then_some(GroupId::CONTROL)).collect();
            leader_without_majority(NodeId(2), &groups).map(|finding| finding.what)
        };
        assert_eq!(text(false, 0), None);
        for (control, partitions, expected) in [
            (true, 0, "it leads the control group, but"),
            (false, 1, "it leads partition 0, but"),
            (true, 2, "it leads the control group and partitions 0, 1, but"),
            (false, 9, "it leads 9 partitions, but"),
        ] {
            assert!(text(control, partitions).unwrap().starts_with(expected), "{expected}");
        }
    }
}

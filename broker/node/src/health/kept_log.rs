//! Reports replicas that have fallen behind the retention, with the log that this node keeps for them as their leader.

use std::collections::BTreeMap;

use fleetline_health::{Finding, State};
use fleetline_raft_driver::Driver;
use fleetline_types::NodeId;

/// The log that is kept for the replicas of one node.
#[derive(Default)]
struct Kept {
    replicas: usize,
    bytes: u64,
    /// How many of the replicas need a snapshot.
    snapshots: usize,
}

fn kept(driver: &Driver) -> BTreeMap<NodeId, Kept> {
    let mut nodes = BTreeMap::<NodeId, Kept>::new();
    for log in driver.groups().iter().flat_map(|group| group.snapshots().holds().kept()) {
        let kept = nodes.entry(log.node).or_default();
        kept.replicas += 1;
        kept.bytes += log.bytes;
        kept.snapshots += usize::from(log.needs_snapshot);
    }
    nodes
}

pub(crate) fn record(driver: &Driver) {
    let bytes: u64 = kept(driver).values().map(|kept| kept.bytes).sum();
    metrics::gauge!("fleetline_log_catch_up_bytes").set(bytes as f64);
}

/// An issue for each node that has such replicas.
pub(crate) fn findings(driver: &Driver) -> Vec<Finding> {
    let describe = |(node, kept)| describe(driver.node(), node, driver.transport().is_up(node), &kept);
    kept(driver).into_iter().map(describe).collect()
}

fn describe(this: NodeId, behind: NodeId, is_up: bool, kept: &Kept) -> Finding {
    let (cause, remedy) = if is_up {
        ("is slower than the writes, or still catches up", "if this lasts, check its disk and its network")
    } else {
        ("is away", "start it again")
    };
    let Kept { replicas, bytes, snapshots } = kept;
    let what = format!(
        "node {} {cause}; replicas behind the retention: {replicas}, of which {snapshots} need a snapshot; this node keeps {} MiB of log for them",
        behind.0,
        bytes.div_ceil(1 << 20),
    );
    let issue = Finding::new("replica-behind", State::Notice, what, remedy);
    Finding { node: Some(this.0), subject: format!("node {}", behind.0), ..issue }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_and_the_bytes_are_named() {
        let kept = Kept { replicas: 2, bytes: 5 << 20, snapshots: 1 };
        let [away, slow] = [false, true].map(|is_up| describe(NodeId(1), NodeId(3), is_up, &kept).what);
        assert_eq!(
            away,
            "node 3 is away; replicas behind the retention: 2, of which 1 need a snapshot; this node keeps 5 MiB of log for them"
        );
        assert!(slow.starts_with("node 3 is slower than the writes"), "{slow}");
    }
}

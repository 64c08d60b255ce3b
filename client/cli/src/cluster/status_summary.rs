//! The first lines of `fleetline cluster status`: whether the cluster is healthy, or its issues and their remedies.

use fleetline_health::{Cluster, Finding};

use super::Status;

/// The remedy for a missing leader while all nodes are up, such as just after nodes have joined.
pub(super) const WAIT_FOR_ELECTION: &str = "all nodes are up, so wait a few seconds for the election. If this lasts, check \
                                            `fleetline cluster health`, the nodes' logs and the network between them";

fn seen(status: &Status) -> Cluster<'_> {
    let Status { metadata, partitions, silent, .. } = status;
    Cluster { metadata, partitions, silent, is_whole: true }
}

/// The cluster-wide health issues, the worst first.
pub(super) fn findings(status: &Status) -> Vec<Finding> {
    let findings = fleetline_health::cluster(&seen(status));
    findings.into_iter().map(|finding| with_fitting_remedy(status, finding)).collect()
}

/// Replaces the advice to start nodes if no node is down.
fn with_fitting_remedy(status: &Status, mut finding: Finding) -> Finding {
    if status.all_up() && matches!(finding.id.as_str(), "control-without-leader" | "partition-without-leader")
    {
        WAIT_FOR_ELECTION.clone_into(&mut finding.todo);
    }
    finding
}

/// Explains why the cluster cannot accept changes now, with the remedy. `None` if it can.
pub(super) fn no_changes(status: &Status) -> Option<String> {
    fleetline_health::no_changes(&seen(status)).map(|finding| line(&with_fitting_remedy(status, finding)))
}

/// Whether the cluster has no health issues.
pub(super) fn is_healthy(status: &Status) -> bool {
    findings(status).is_empty()
}

/// One line for a healthy cluster. Otherwise one line per issue, the worst first.
pub(super) fn of(status: &Status) -> Vec<String> {
    let findings = findings(status);
    if findings.is_empty() {
        let nodes = status.metadata.nodes.len();
        vec![format!("healthy: all {nodes} nodes answer, all partitions have a leader")]
    } else {
        findings.iter().map(|finding| format!("degraded: {}", line(finding))).collect()
    }
}

fn line(finding: &Finding) -> String {
    format!("{}: {}", finding.what, finding.todo)
}

#[cfg(test)]
mod tests {
    use fleetline_client::NodeId;

    use super::super::summarize;
    use super::super::tests::{info, metadata};
    use super::*;

    #[test]
    fn starting_nodes_is_advised_only_if_a_node_is_down() {
        let leaderless = |silent: Option<u64>| {
            let told =
                (1..=4).map(|id| (NodeId(id), (silent != Some(id)).then(|| vec![info(None, 3, &[1, 2, 3])])));
            summarize(
                fleetline_client::model::Metadata { control_leader: None, ..metadata(&[], &[1, 2, 3]) },
                told,
            )
        };
        let electing = leaderless(None);
        let lines = of(&electing);
        assert_eq!(lines.len(), 2, "{lines:?}");
        assert!(lines.iter().all(|line| line.ends_with(WAIT_FOR_ELECTION)), "{lines:?}");
        assert!(no_changes(&electing).unwrap().ends_with(WAIT_FOR_ELECTION));
        let lines = of(&leaderless(Some(2)));
        assert!(lines[..2].iter().all(|line| line.ends_with("start the nodes that are down")), "{lines:?}");
    }

    /// All is well in one line; what isn't is named with what to do, the worst first.
    #[test]
    fn verdicts() {
        let told = |silent: &[u64], leader: Option<u64>, voters: &[u64]| {
            let nodes = (1..=4).map(|id| {
                let tells = !silent.contains(&id);
                (NodeId(id), tells.then(|| vec![info(leader, 3, voters)]))
            });
            of(&summarize(metadata(&[], &[1, 2, 3]), nodes)).join("\n")
        };
        assert_eq!(
            told(&[], Some(1), &[1, 2, 3]),
            "healthy: all 4 nodes answer, all partitions have a leader"
        );
        let away = told(&[2], Some(1), &[1, 2, 3]);
        assert!(
            away.starts_with("degraded: node 2 (n2) is down") && away.contains("replace 2 NEW"),
            "{away}"
        );
        assert!(away.ends_with("rebuilt on other nodes"), "{away}");
        let orphan = told(&[2, 3], None, &[1, 2, 3]);
        assert!(orphan.starts_with("degraded: partition 0 has no leader"), "{orphan}");
        assert_eq!((orphan.lines().count(), orphan.contains("rebuilt on")), (3, false));
        // Who is left may still hold itself for the leader.
        let lonely = told(&[2, 3], Some(1), &[1, 2, 3]);
        assert!(lonely.starts_with("degraded: partition 0 has no leader"), "{lonely}");
        assert!(told(&[], Some(1), &[1, 2]).contains("missing replicas"));

        let mut three = metadata(&[], &[1, 2, 3]);
        three.nodes.truncate(3);
        let alone = |silent: &[u64]| {
            let told = (1..=3).map(|id| (NodeId(id), (!silent.contains(&id)).then(Vec::new)));
            no_changes(&summarize(three.clone(), told))
        };
        assert_eq!(alone(&[2]), None);
        let lost = alone(&[2, 3]).unwrap();
        assert!(lost.contains("2 of 3 nodes are down") && lost.contains("`fleetline recover"), "{lost}");
    }
}

//! The health issues that keep running nodes from leading: maintenance, and cut links.

use fleetline_types::NodeId;

use crate::{Finding, State};

const CUT_LINK: &str = "link-cut";
pub(crate) const IN_MAINTENANCE: &str = "node-in-maintenance";

/// The issue of a node that an operator has put into maintenance.
pub fn in_maintenance(node: NodeId) -> Finding {
    let what = format!("node {} is in maintenance, and leads only if no other node can", node.0);
    let todo = format!(
        "when the work is done, run `fleetline cluster maintenance {} --end`; the node keeps its replicas while it is down, \
         but counts as lost after 24 hours down",
        node.0
    );
    Finding {
        subject: format!("node {}", node.0),
        ..Finding::new(IN_MAINTENANCE, State::Degraded, what, todo)
    }
}

/// The issue of two running nodes that can't reach each other.
pub fn cut_link(one: NodeId, other: NodeId) -> Finding {
    let what =
        format!("the link between node {} and node {} is cut, although both are running", one.0, other.0);
    let todo = "check the network, firewall and DNS between these two nodes; meanwhile, leaders move to nodes that all \
                nodes can reach";
    let subject = format!("node {}, node {}", one.0, other.0);
    Finding { subject, ..Finding::new(CUT_LINK, State::Degraded, what, todo) }
}

/// Whether `finding` calls a node down that is only at the far end of a cut link in `all`.
pub fn is_caused_by_cut_link<'a>(finding: &Finding, all: impl IntoIterator<Item = &'a Finding>) -> bool {
    let mut ends =
        all.into_iter().filter(|other| other.id == CUT_LINK).flat_map(|link| link.subject.split(", "));
    finding.id == "node-away" && ends.any(|end| end == finding.subject)
}

/// Removes the issues for which [`is_caused_by_cut_link`] holds.
pub fn blame_cut_links(findings: &mut Vec<Finding>) {
    let links: Vec<Finding> = findings.iter().filter(|finding| finding.id == CUT_LINK).cloned().collect();
    findings.retain(|finding| !is_caused_by_cut_link(finding, &links));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_cut_link_is_not_called_down() {
        let away = |node: u64| Finding {
            subject: format!("node {node}"),
            ..Finding::new("node-away", State::Degraded, "", "")
        };
        let link = cut_link(NodeId(2), NodeId(31));
        let mut findings = vec![away(2), away(3), away(31), link.clone()];
        blame_cut_links(&mut findings);
        assert_eq!(findings, [away(3), link]);
    }
}

//! `fleetline cluster health`: the health issues that any node sees, with their remedies.

use fleetline_client::model::Metadata;
use fleetline_client::{Admin, NodeId};
use serde_json::json;

use super::status_summary::{ReportedIssue, Verdict, after_elections, observe};
use crate::CliError;
use crate::time::show_duration;

pub(super) async fn run(admin: &Admin, as_json: bool) -> Result<(), CliError> {
    let status = after_elections(|| observe(admin)).await?;
    let verdict = Verdict::ask(admin, &status, true).await;
    let Verdict { issues, notices, answered, unchecked } = &verdict;
    let listed = issues.iter().chain(notices);
    if as_json {
        let findings: Vec<_> =
            listed.map(|issue| json!({ "finding": issue.finding, "by": issue.by })).collect();
        say!("{:#}", json!({ "state": verdict.state(), "findings": findings, "unchecked": unchecked }));
        return verdict.check();
    }
    if issues.is_empty() {
        let nodes =
            if *answered == 1 { "1 node reports".to_owned() } else { format!("{answered} nodes report") };
        say!("available: {nodes} no health issues{}", show_unchecked(unchecked));
    }
    listed.for_each(|issue| say!("{}", show(issue, *answered, &status.metadata)));
    verdict.check()
}

/// Names the nodes that are running but gave no report.
fn show_unchecked(nodes: &[u64]) -> String {
    nodes.iter().map(|node| format!("; node {node} was not checked, because it gave no report")).collect()
}

fn show(issue: &ReportedIssue, answered: usize, metadata: &Metadata) -> String {
    let ReportedIssue { finding, by } = issue;
    let label = |node: u64| metadata.label(NodeId(node));
    let node = finding.node.map_or(String::new(), |node| format!("node {}: ", label(node)));
    let nodes: Vec<String> = by.iter().copied().map(label).collect();
    // A node that is cut off sees issues that the others do not, so name it.
    let seen = if finding.node.is_none() && !by.is_empty() && by.len() < answered {
        format!(" (seen by node {})", nodes.join(", "))
    } else {
        String::new()
    };
    let lasts = match finding.lasts_s {
        0..60 => String::new(),
        seconds => format!(", for {}", show_duration(seconds / 60 * 60_000)),
    };
    format!("{:<12} {node}{}{seen}{lasts}\n{:13}{}", finding.state.name(), finding.what, "", finding.todo)
}

#[cfg(test)]
mod tests {
    use fleetline_health::Finding;

    use super::super::status_summary::{from_here, merge};
    use super::super::tests::metadata;
    use super::*;

    fn finding(id: &str, node: Option<u64>, lasts_s: u64) -> Finding {
        let text = format!(
            r#"{{"id":"{id}","state":"degraded","what":"{id} is wrong","todo":"mend it","lasts_s":{lasts_s}}}"#
        );
        Finding { node, ..serde_json::from_str(&text).unwrap() }
    }

    #[test]
    fn nodes_without_a_report_are_named() {
        assert_eq!(show_unchecked(&[]), "");
        assert!(show_unchecked(&[3]).starts_with("; node 3 was not checked"));
    }

    #[test]
    fn a_notice_of_one_node_does_not_hide_the_failure_that_another_node_sees() {
        let failure = finding("a", None, 0);
        let notice = Finding { state: fleetline_health::State::Notice, ..failure.clone() };
        let mut issues = Vec::new();
        for (node, found) in (1..).zip([&notice, &failure, &notice]) {
            merge(&mut issues, NodeId(node), vec![found.clone()]);
        }
        assert_eq!((issues.len(), &issues[0].finding), (1, &failure));
    }

    /// An issue that several nodes see is shown once; an issue of the hub that only one node sees is attributed to that
    /// node.
    #[test]
    fn who_sees_what() {
        let mut issues = vec![from_here(finding("a", None, 0))];
        merge(&mut issues, NodeId(1), vec![finding("a", None, 130), finding("disk", Some(1), 0)]);
        merge(
            &mut issues,
            NodeId(2),
            vec![finding("a", None, 70), finding("disk", Some(2), 0), finding("b", None, 0)],
        );
        let shown: Vec<String> = issues.iter().map(|issue| show(issue, 2, &metadata(&[], &[]))).collect();
        assert_eq!(
            shown,
            [
                "degraded     a is wrong, for 2m\n             mend it",
                "degraded     node 1 (n1): disk is wrong\n             mend it",
                "degraded     node 2 (n2): disk is wrong\n             mend it",
                "degraded     b is wrong (seen by node 2 (n2))\n             mend it",
            ]
        );
    }
}

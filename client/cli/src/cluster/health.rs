//! `fleetline cluster health`: the health issues that any node sees, with their remedies.

use std::collections::BTreeSet;

use fleetline_client::model::{Metadata, Report};
use fleetline_client::{Admin, NodeId};
use fleetline_health::{Finding, State, Watch};
use serde_json::json;

use super::{gather, status_summary};
use crate::CliError;
use crate::time::show_duration;

/// A health issue, and the nodes that report it.
#[derive(Debug)]
struct ReportedIssue {
    finding: Finding,
    /// The nodes that report it. Empty if the CLI itself detected it.
    by: BTreeSet<u64>,
}

pub(super) async fn run(admin: &Admin, as_json: bool) -> Result<(), CliError> {
    let status = gather(admin).await?;
    let mut told: Vec<ReportedIssue> = status_summary::findings(&status).into_iter().map(from_here).collect();
    let mut answered = 0;
    let mut unchecked = Vec::new();
    for (node, answer) in admin.report_all(Report::Findings, "findings").await? {
        let read = answer.map_err(|error| error.to_string());
        match read.and_then(|text| serde_json::from_str(&text).map_err(|error| error.to_string())) {
            Ok(findings) => {
                answered += 1;
                merge(&mut told, node.node, findings);
            }
            Err(_) if status.silent.contains(&node.node) => {}
            Err(error) => {
                eprintln!("node {} gave no health report: {error}", node.node.0);
                unchecked.push(node.node.0);
            }
        }
    }
    // A node that can't apply its log may know no members at all.
    if status.metadata.nodes.is_empty()
        && let Ok(text) = admin.report(Report::Findings).await
    {
        merge(&mut told, status.metadata.node, serde_json::from_str(&text).unwrap_or_default());
    }
    explain_missing_leaders(&mut told);
    told.sort_by_key(|told| told.finding.state);
    let findings: Vec<Finding> = told.iter().map(|told| told.finding.clone()).collect();
    let state = Watch::worst(&findings).map_or("available", State::name);
    if as_json {
        let findings: Vec<_> =
            told.iter().map(|told| json!({ "finding": told.finding, "by": told.by })).collect();
        say!("{:#}", json!({ "state": state, "findings": findings, "unchecked": unchecked }));
    } else if findings.is_empty() {
        let nodes =
            if answered == 1 { "1 node reports".to_owned() } else { format!("{answered} nodes report") };
        say!("available: {nodes} no health issues{}", show_unchecked(&unchecked));
    } else {
        told.iter().for_each(|told| say!("{}", show(told, answered, &status.metadata)));
    }
    if findings.is_empty() { Ok(()) } else { Err(CliError::Failed(format!("the hub is {state}"))) }
}

/// Puts a needed recovery first, and replaces the advice to wait for an election that will never happen.
fn explain_missing_leaders(told: &mut [ReportedIssue]) {
    let Some(at) = told.iter().position(|told| told.finding.id == "needs-recovery") else { return };
    told[..=at].rotate_right(1);
    for other in told.iter_mut().filter(|told| told.finding.todo == status_summary::WAIT_FOR_ELECTION) {
        "run the recovery that is named above".clone_into(&mut other.finding.todo);
    }
}

/// Names the nodes that are running but gave no report, as a node of release 0.1.0 does.
fn show_unchecked(nodes: &[u64]) -> String {
    nodes.iter().map(|node| format!("; node {node} was not checked, because it gave no report")).collect()
}

fn from_here(finding: Finding) -> ReportedIssue {
    ReportedIssue { finding, by: BTreeSet::new() }
}

/// Adds a node's health issues. A known issue is listed once, with the longest duration that any node reports.
fn merge(told: &mut Vec<ReportedIssue>, node: NodeId, findings: Vec<Finding>) {
    for finding in findings {
        let is_same = |other: &&mut ReportedIssue| {
            let other = &other.finding;
            (&other.id, &other.subject, other.node) == (&finding.id, &finding.subject, finding.node)
        };
        match told.iter_mut().find(is_same) {
            Some(same) => {
                same.finding.lasts_s = same.finding.lasts_s.max(finding.lasts_s);
                if !same.by.is_empty() {
                    same.by.insert(node.0);
                }
            }
            None => told.push(ReportedIssue { finding, by: BTreeSet::from([node.0]) }),
        }
    }
}

fn show(told: &ReportedIssue, answered: usize, metadata: &Metadata) -> String {
    let ReportedIssue { finding, by } = told;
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

    /// What several see is told once; what one node alone sees of the hub is told as its word.
    #[test]
    fn who_sees_what() {
        let mut told = vec![from_here(finding("a", None, 0))];
        merge(&mut told, NodeId(1), vec![finding("a", None, 130), finding("disk", Some(1), 0)]);
        merge(
            &mut told,
            NodeId(2),
            vec![finding("a", None, 70), finding("disk", Some(2), 0), finding("b", None, 0)],
        );
        let shown: Vec<String> = told.iter().map(|told| show(told, 2, &metadata(&[], &[]))).collect();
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

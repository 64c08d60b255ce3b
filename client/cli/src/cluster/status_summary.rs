//! The verdict on a cluster's health: the issues that the CLI sees in the status, and those that each node reports.
//!
//! `fleetline cluster status` and `fleetline cluster health` both show this verdict and take their exit code from it. They list
//! notices too, but a notice changes neither the state nor the exit code.

use std::collections::BTreeSet;
use std::time::Duration;

use fleetline_client::model::{Metadata, Report};
use fleetline_client::{Admin, ClientError, NodeId};
use fleetline_health::{Cluster, Finding, State, Voters};
use fleetline_types::GroupId;
use futures::future::join_all;
use serde::Deserialize;

use super::maintenance_mode::LeaderChoices;
use super::{Status, gather};
use crate::CliError;

/// The remedy for a missing leader while all nodes are up, such as just after nodes have joined.
const WAIT_FOR_ELECTION: &str = "all nodes are up, so wait a few seconds for the election. If this lasts, check \
                                            `fleetline cluster health`, the nodes' logs and the network between them";

/// How often, and after which pause, a cluster is asked again while it only elects a leader.
const ELECTION_RETRIES: (usize, Duration) = (6, Duration::from_millis(500));

/// The status with the voters of the control group, which the health issues depend on.
pub(super) async fn observe(admin: &Admin) -> Result<Status, CliError> {
    let mut status = gather(admin).await?;
    status.choices = LeaderChoices::fetch(admin, &status.metadata).await;
    Ok(status)
}

/// Repeats `observe` while all nodes are up and a leader is missing. Each handover leaves a group without a leader for a moment,
/// as when a restarted node gets its leaderships back.
pub(super) async fn after_elections<F>(mut observe: impl FnMut() -> F) -> Result<Status, CliError>
where
    F: Future<Output = Result<Status, CliError>>,
{
    for _ in 0..ELECTION_RETRIES.0 {
        let status = observe().await?;
        if findings(&status).iter().all(|finding| finding.todo != WAIT_FOR_ELECTION) {
            return Ok(status);
        }
        tokio::time::sleep(ELECTION_RETRIES.1).await;
    }
    observe().await
}

fn seen(status: &Status) -> Cluster<'_> {
    let Status { metadata, partitions, silent, .. } = status;
    Cluster { metadata, partitions, silent, is_whole: true }
}

/// The cluster-wide health issues, the worst first.
fn findings(status: &Status) -> Vec<Finding> {
    let control = status.choices.control_voters.iter().flatten().copied().map(NodeId);
    let voters = Voters::from([(GroupId::CONTROL, control.collect())]);
    let findings = fleetline_health::cluster(&seen(status), &voters);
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
    findings(status).iter().find(|finding| finding.id == "control-without-leader").map(line)
}

/// Explains why a node that is down can't be removed, with the remedy: the control group or a partition has no leader.
pub(super) fn no_removal(status: &Status) -> Option<String> {
    let is_cause = |finding: &&Finding| finding.id == "partition-without-leader" && !status.all_up();
    no_changes(status).or_else(|| findings(status).iter().find(is_cause).map(line))
}

/// Why replicas don't move, with the remedy, if they wait for disk space.
pub(super) async fn waiting_for_space(admin: &Admin) -> Option<String> {
    let findings: Vec<Finding> = serde_json::from_str(&admin.report(Report::Findings).await.ok()?).ok()?;
    findings.iter().find(|finding| finding.id == fleetline_health::WAITING_FOR_SPACE).map(line)
}

/// A health issue, and the nodes that report it.
#[derive(Debug)]
pub(super) struct ReportedIssue {
    pub(super) finding: Finding,
    /// The nodes that report it. Empty if the CLI itself detected it.
    pub(super) by: BTreeSet<u64>,
}

/// All health issues of a cluster.
#[derive(Debug, Default)]
pub(super) struct Verdict {
    /// The failures, the worst first.
    pub(super) issues: Vec<ReportedIssue>,
    pub(super) notices: Vec<ReportedIssue>,
    /// How many nodes have reported.
    pub(super) answered: usize,
    /// The nodes that are running but gave no report.
    pub(super) unchecked: Vec<u64>,
}

impl Verdict {
    /// Asks the nodes for their issues. A node that was silent about its partitions is an issue already, and asking it again
    /// can take until a timeout, so that needs `asks_silent_nodes`.
    pub(super) async fn ask(admin: &Admin, status: &Status, asks_silent_nodes: bool) -> Verdict {
        let nodes = status.metadata.nodes.iter();
        let nodes = nodes.filter(|info| asks_silent_nodes || !status.silent.contains(&info.node));
        let answers =
            join_all(nodes.map(|info| admin.report_of(info.clone(), Report::Findings, "findings"))).await;
        let mut answers: Vec<_> = answers.into_iter().map(|(info, answer)| (info.node, answer)).collect();
        // A node that can't apply its log may know no members at all.
        if status.metadata.nodes.is_empty() {
            answers.push((status.metadata.node, admin.report(Report::Findings).await));
        }
        let mut reports: Vec<(NodeId, Vec<Finding>)> = Vec::new();
        let mut unchecked = Vec::new();
        let mut unanswered = Vec::new();
        for (node, answer) in answers {
            let is_unanswered = matches!(answer, Err(ClientError::Unreachable { .. }));
            let text = answer.map_err(|error| error.to_string());
            match text.and_then(|text| serde_json::from_str(&text).map_err(|error| error.to_string())) {
                Ok(findings) => reports.push((node, findings)),
                Err(_) if status.silent.contains(&node) => {}
                Err(error) => {
                    progress!("node {} gave no health report: {error}", node.0);
                    unchecked.push(node.0);
                    unanswered.extend(is_unanswered.then_some(node));
                }
            }
        }
        join_all(
            reports.iter_mut().map(|(node, findings)| add_notices(admin, &status.metadata, *node, findings)),
        )
        .await;
        let mut verdict = Verdict { unchecked, ..Verdict::of(status, reports) };
        unanswered.into_iter().for_each(|node| verdict.add_unanswered(node, &status.metadata));
        verdict
    }

    /// A node that hasn't reported may have issues that no other node sees.
    fn add_unanswered(&mut self, node: NodeId, metadata: &Metadata) {
        let what = format!("node {} gave no health report", metadata.label(node));
        let todo = "try again; if this lasts, check the node's load, its disk and its log";
        let finding = Finding::new("node-away", State::Degraded, what, todo);
        self.issues.push(from_here(Finding { subject: format!("node {}", node.0), ..finding }));
    }

    fn of(status: &Status, mut reports: Vec<(NodeId, Vec<Finding>)>) -> Verdict {
        // The answer from the address of a displaced node describes another hub.
        let reported = reports.iter().flat_map(|(_, findings)| findings);
        let mut displaced: Vec<NodeId> = reported.filter_map(Finding::displaced_node).collect();
        reports.retain(|(node, _)| !displaced.contains(node));
        let answered = reports.len();
        let mut issues: Vec<ReportedIssue> = findings(status).into_iter().map(from_here).collect();
        reports.into_iter().for_each(|(node, findings)| merge(&mut issues, node, findings));
        let all: Vec<Finding> = issues.iter().map(|issue| issue.finding.clone()).collect();
        issues.retain(|issue| !fleetline_health::is_caused_by_cut_link(&issue.finding, &all));
        // A node with a wrong address is running, although this client may not reach it.
        let wrong_addresses = all.iter().filter(|finding| finding.id == "address-unreachable");
        displaced.extend(wrong_addresses.filter_map(|finding| finding.node).map(NodeId));
        issues.retain(|issue| !issue.finding.calls_down(&displaced));
        explain_missing_leaders(&mut issues);
        fleetline_health::correct_rebuild_promises(issues.iter_mut().map(|issue| &mut issue.finding));
        issues.sort_by_key(|issue| issue.finding.state);
        let (notices, issues) = issues.into_iter().partition(|issue| issue.finding.is_notice());
        Verdict { issues, notices, answered, unchecked: Vec::new() }
    }

    /// `available`, `degraded` or `unavailable`.
    pub(super) fn state(&self) -> &'static str {
        self.issues.first().map_or("available", |worst| worst.finding.state.name())
    }

    /// Fails if there is any failure.
    pub(super) fn check(&self) -> Result<(), CliError> {
        if self.issues.is_empty() {
            Ok(())
        } else {
            Err(CliError::Failed(format!("the hub is {}", self.state())))
        }
    }

    /// The first lines of the status: one line for a healthy cluster, and otherwise one line per failure.
    pub(super) fn lines(&self, metadata: &Metadata) -> Vec<String> {
        if self.issues.is_empty() {
            let nodes = metadata.nodes.len();
            return vec![format!("healthy: all {nodes} nodes answer, all partitions have a leader")];
        }
        issue_lines(&self.issues, metadata)
    }

    /// One line per notice.
    pub(super) fn notice_lines(&self, metadata: &Metadata) -> Vec<String> {
        issue_lines(&self.notices, metadata)
    }
}

fn issue_lines(issues: &[ReportedIssue], metadata: &Metadata) -> Vec<String> {
    let show = |ReportedIssue { finding, .. }: &ReportedIssue| {
        let node =
            finding.node.map_or(String::new(), |node| format!("node {}: ", metadata.label(NodeId(node))));
        format!("{}: {node}{}", finding.state.name(), line(finding))
    };
    issues.iter().map(show).collect()
}

/// Adds the notices that a node has found for its latest [`Report::Findings`]. They are part of its [`Report::Readiness`].
async fn add_notices(admin: &Admin, metadata: &Metadata, node: NodeId, findings: &mut Vec<Finding>) {
    #[derive(Deserialize)]
    struct Readiness {
        notices: Vec<Finding>,
    }
    let Some(info) = metadata.nodes.iter().find(|info| info.node == node) else { return };
    let (_, report) = admin.report_of(info.clone(), Report::Readiness, "readiness").await;
    if let Some(Readiness { notices }) = report.ok().and_then(|text| serde_json::from_str(&text).ok()) {
        findings.extend(notices);
    }
}

/// Puts a needed recovery first, and replaces the advice to wait for an election that will never happen.
fn explain_missing_leaders(issues: &mut [ReportedIssue]) {
    let Some(at) = issues.iter().position(|issue| issue.finding.id == "needs-recovery") else { return };
    issues[..=at].rotate_right(1);
    for other in issues.iter_mut().filter(|issue| issue.finding.todo == WAIT_FOR_ELECTION) {
        "run the recovery that is named above".clone_into(&mut other.finding.todo);
    }
}

pub(super) fn from_here(finding: Finding) -> ReportedIssue {
    ReportedIssue { finding, by: BTreeSet::new() }
}

/// Adds a node's health issues. A known issue is listed once, with the longest duration that any node reports. A node's own
/// description of an issue replaces that of its peers.
pub(super) fn merge(issues: &mut Vec<ReportedIssue>, node: NodeId, findings: Vec<Finding>) {
    for finding in findings {
        let is_same = |other: &&mut ReportedIssue| {
            let other = &other.finding;
            (&other.id, &other.subject, other.node) == (&finding.id, &finding.subject, finding.node)
        };
        match issues.iter_mut().find(is_same) {
            Some(same) => {
                let lasts_s = same.finding.lasts_s.max(finding.lasts_s);
                // Only some nodes may see why a notice has become a failure.
                if finding.node == Some(node.0) || (same.finding.is_notice() && !finding.is_notice()) {
                    same.finding = finding;
                }
                same.finding.lasts_s = lasts_s;
                if !same.by.is_empty() {
                    same.by.insert(node.0);
                }
            }
            None => issues.push(ReportedIssue { finding, by: BTreeSet::from([node.0]) }),
        }
    }
}

fn line(finding: &Finding) -> String {
    format!("{}: {}", finding.what, finding.todo)
}

#[cfg(test)]
mod tests {
    use super::super::summarize;
    use super::super::tests::{info, metadata};
    use super::*;

    fn of(status: &Status) -> Vec<String> {
        Verdict::of(status, Vec::new()).lines(&status.metadata)
    }

    #[test]
    fn an_issue_of_one_node_fails_the_check() {
        let reports = (1..=4).map(|id| (NodeId(id), Some(vec![info(Some(1), 3, &[1, 2, 3])])));
        let status = summarize(metadata(&[], &[1, 2, 3]), reports);
        assert!(Verdict::of(&status, Vec::new()).check().is_ok());
        let full = Finding::new("disk-full", State::Unavailable, "its disk is full", "free space");
        let verdict = Verdict::of(&status, vec![(NodeId(2), vec![Finding { node: Some(2), ..full }])]);
        assert_eq!(
            verdict.lines(&status.metadata),
            ["unavailable: node 2 (n2): its disk is full: free space"]
        );
        assert!(verdict.check().is_err());
    }

    #[test]
    fn a_restored_copy_at_the_address_of_a_member_does_not_speak_for_the_hub() {
        let mut metadata = metadata(&[], &[1, 2, 3]);
        metadata.nodes[0].alive = false;
        metadata.control_leader = Some(NodeId(2));
        let partition = |node| if node == 1 { info(Some(1), 9, &[1]) } else { info(Some(2), 3, &[1, 2, 3]) };
        let status = summarize(metadata, (1..=4).map(|node| (NodeId(node), Some(vec![partition(node)]))));
        let reports = vec![
            (NodeId(1), vec![fleetline_health::outbound_paused("noon")]),
            (NodeId(2), vec![fleetline_health::other_hub_at_address(NodeId(1), "n1:4434", None)]),
        ];
        let issues = Verdict::of(&status, reports).issues;
        assert_eq!(
            issues.iter().map(|issue| issue.finding.id.as_str()).collect::<Vec<_>>(),
            ["other-hub-at-address"]
        );
    }

    #[test]
    fn a_node_with_a_wrong_address_is_not_called_down() {
        let answer = |node| (node != 3).then(|| vec![info(Some(1), 3, &[1, 2, 3])]);
        let status = summarize(metadata(&[], &[1, 2, 3]), (1..=4).map(|node| (NodeId(node), answer(node))));
        let ids = |reports| -> Vec<String> {
            Verdict::of(&status, reports).issues.into_iter().map(|issue| issue.finding.id).collect()
        };
        assert_eq!(ids(Vec::new()), ["node-away"]);
        let wrong = Finding::new("address-unreachable", State::Degraded, "it is wrong", "correct it");
        let report = |node| (NodeId(node), vec![Finding { node: Some(3), ..wrong.clone() }]);
        assert_eq!(ids(vec![report(1), report(2)]), ["address-unreachable"]);
    }

    #[test]
    fn a_notice_is_listed_once_and_passes_the_check() {
        let reports = (1..=4).map(|id| (NodeId(id), Some(vec![info(Some(1), 3, &[1, 2, 3])])));
        let status = summarize(metadata(&[], &[1, 2, 3]), reports);
        let report =
            |node| (NodeId(node), vec![Finding::new("short-key", State::Notice, "short", "replace it")]);
        let mut verdict = Verdict::of(&status, [2, 1].map(report).into());
        assert_eq!((verdict.state(), verdict.check().is_ok()), ("available", true));
        assert_eq!(verdict.lines(&status.metadata), of(&status));
        assert_eq!(verdict.notice_lines(&status.metadata), ["notice: short: replace it"]);

        verdict.add_unanswered(NodeId(3), &status.metadata);
        assert_eq!((verdict.state(), verdict.check().is_ok()), ("degraded", false));
    }

    #[test]
    fn a_node_describes_its_own_issue() {
        let stalled = |state| vec![Finding { node: Some(2), ..Finding::new("disk-stalled", state, "", "") }];
        let mut issues = Vec::new();
        for (node, state) in [(1, State::Degraded), (2, State::Unavailable), (3, State::Degraded)] {
            merge(&mut issues, NodeId(node), stalled(state));
        }
        assert!(matches!(&issues[..], [issue] if issue.finding.state == State::Unavailable));
    }

    #[test]
    fn starting_nodes_is_advised_only_if_a_node_is_down() {
        let leaderless = |silent: Option<u64>| {
            let reports =
                (1..=4).map(|id| (NodeId(id), (silent != Some(id)).then(|| vec![info(None, 3, &[1, 2, 3])])));
            summarize(
                fleetline_client::model::Metadata { control_leader: None, ..metadata(&[], &[1, 2, 3]) },
                reports,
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

    #[tokio::test]
    async fn only_a_lasting_election_is_reported() {
        for (leaderless_answers, is_healthy) in [(0, true), (1, true), (usize::MAX, false)] {
            let mut answers = 0;
            let status = after_elections(|| {
                answers += 1;
                let leader = (answers > leaderless_answers).then_some(1);
                let reports = (1..=4).map(|id| (NodeId(id), Some(vec![info(leader, 3, &[1, 2, 3])])));
                std::future::ready(Ok(summarize(metadata(&[], &[1, 2, 3]), reports)))
            });
            assert_eq!(findings(&status.await.unwrap()).is_empty(), is_healthy);
        }
    }

    #[test]
    fn the_voters_decide_why_a_node_cannot_be_removed() {
        let reason = |control: &[u64], voters: &[u64]| {
            let reports = (1..=4).map(|id| (NodeId(id), (id < 3).then(|| vec![info(Some(1), 3, voters)])));
            let mut status = summarize(metadata(&[], voters), reports);
            status.choices.control_voters = Some(control.to_vec());
            no_removal(&status).unwrap_or_default()
        };
        assert_eq!(reason(&[1, 2, 3], &[1, 2, 4]), "");
        assert!(reason(&[1, 3, 4], &[1, 2, 4]).starts_with("the control group has no leader"));
        let partition = reason(&[1, 2, 3], &[1, 3, 4]);
        assert!(
            partition.starts_with("partition 0") && partition.contains("`fleetline cluster recover`"),
            "{partition}"
        );
    }

    /// All is well in one line; what isn't is named with what to do, the worst first.
    #[test]
    fn verdicts() {
        let summary_text = |silent: &[u64], leader: Option<u64>, voters: &[u64]| {
            let nodes = (1..=4).map(|id| {
                let tells = !silent.contains(&id);
                (NodeId(id), tells.then(|| vec![info(leader, 3, voters)]))
            });
            of(&summarize(metadata(&[], &[1, 2, 3]), nodes)).join("\n")
        };
        assert_eq!(
            summary_text(&[], Some(1), &[1, 2, 3]),
            "healthy: all 4 nodes answer, all partitions have a leader"
        );
        let away = summary_text(&[2], Some(1), &[1, 2, 3]);
        assert!(
            away.starts_with("degraded: node 2 (n2) is down") && away.contains("replace 2 NEW"),
            "{away}"
        );
        assert!(away.ends_with("rebuilt on other nodes"), "{away}");
        let orphan = summary_text(&[2, 3], None, &[1, 2, 3]);
        assert!(orphan.starts_with("unavailable: partition 0 has no leader"), "{orphan}");
        assert_eq!((orphan.lines().count(), orphan.contains("rebuilt on")), (3, false));
        // The remaining node may still consider itself the leader.
        let lonely = summary_text(&[2, 3], Some(1), &[1, 2, 3]);
        assert!(lonely.starts_with("unavailable: partition 0 has no leader"), "{lonely}");
        assert!(summary_text(&[], Some(1), &[1, 2]).contains("missing replicas"));

        let mut three = metadata(&[], &[1, 2, 3]);
        three.nodes.truncate(3);
        let alone = |silent: &[u64]| {
            let reports = (1..=3).map(|id| (NodeId(id), (!silent.contains(&id)).then(Vec::new)));
            no_changes(&summarize(three.clone(), reports))
        };
        assert_eq!(alone(&[2]), None);
        let lost = alone(&[2, 3]).unwrap();
        assert!(lost.contains("2 of 3 nodes are down") && lost.contains("`fleetline recover"), "{lost}");
    }
}

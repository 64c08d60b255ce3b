//! `fleetline cluster resume`: lets a restored hub replace the original hub.

use fleetline_client::Admin;
use fleetline_client::model::{ClusterChange, Report};
use fleetline_health::Finding;
use futures::future::join_all;

use crate::{CliError, preview};

/// Warns while the nodes of another hub run, because they may stop for good. Without `yes`, it then asks at a terminal.
pub(super) async fn run(admin: &Admin, yes: bool) -> Result<(), CliError> {
    if let Some(issue) = conflict(admin).await? {
        progress!(
            "warning: node {}: {}\nwarning: after this command, this hub serves anyway. A restored hub stops the old nodes \
             that call it for good, and lacks their newer data\nhint: {}",
            issue.node.unwrap_or_default(),
            issue.what,
            issue.todo
        );
        if !yes {
            preview::ask_at_terminal()?;
        }
    }
    admin.change(ClusterChange::Resume).await?;
    say!("outbound activity is allowed: MQTT bridges, functions, workflows and SignalR upstreams run");
    Ok(())
}

/// The issue of a node that refuses clients because of another hub.
async fn conflict(admin: &Admin) -> Result<Option<Finding>, CliError> {
    let mut nodes = admin.metadata().await?.nodes;
    // A node that was just restored may still be listed with the address from the backup.
    let reports = if nodes.len() == 1 {
        vec![admin.report(Report::Findings).await]
    } else {
        nodes.retain(|node| node.alive);
        let reports = nodes.into_iter().map(|node| admin.report_of(node, Report::Findings, "findings"));
        join_all(reports).await.into_iter().map(|(_, report)| report).collect()
    };
    let issues = reports.iter().flatten().flat_map(|text| serde_json::from_str::<Vec<Finding>>(text));
    Ok(issues.flatten().find(Finding::is_beside_old_nodes))
}

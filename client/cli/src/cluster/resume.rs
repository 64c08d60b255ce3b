//! `fleetline cluster resume`: lets a restored hub replace the original hub.

use std::time::Duration;

use fleetline_client::Admin;
use fleetline_client::model::{ClusterChange, Report};
use fleetline_health::Finding;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use crate::CliError;

/// A node reports old nodes for up to this long after they have stopped.
const REPORT_LAG: Duration = Duration::from_secs(10);

/// Without `force`, it refuses while the nodes of another hub run, because they would stop for good.
pub(super) async fn run(admin: &Admin, force: bool) -> Result<(), CliError> {
    let deadline = Instant::now() + REPORT_LAG;
    while !force && let Some(issue) = conflict(admin).await? {
        if Instant::now() >= deadline {
            return Err(CliError::Failed(format!(
                "nothing was changed. Node {}: {}\nhint: {}\nhint: with --force, this hub serves anyway. A restored hub then \
                 stops the old nodes that call it for good, and lacks their newer data",
                issue.node.unwrap_or_default(),
                issue.what,
                issue.todo
            )));
        }
        sleep(Duration::from_secs(1)).await;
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

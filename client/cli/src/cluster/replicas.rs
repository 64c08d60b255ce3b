//! `fleetline cluster replicas`: shows or changes the replication factor.
//!
//! The cluster checks that enough nodes answer and that no replica is moving. This module adds the checks that need a
//! report from every node: free disk space before copies are added, and intact copies before others are deleted.

use clap::Args;
use fleetline_client::Admin;
use fleetline_client::model::{PartitionInfo, Report};
use fleetline_health::Finding;
use serde_json::json;

use super::gather;
use crate::CliError;
use crate::output::Format;
use crate::time::show_bytes;

/// Entries that a replica may be behind and still count as caught up. Under load, some are always in flight.
const LAG_MAX: u64 = 10_000;

/// Arguments of `fleetline cluster replicas`.
#[derive(Args, Debug)]
pub struct ReplicasArgs {
    /// The new replication factor: 1, 3 or 5.
    #[arg(value_name = "N", value_parser = factor)]
    replicas: Option<u32>,
    /// Confirm a lower factor, which deletes copies.
    #[arg(long, requires = "replicas")]
    fewer_replicas: bool,
}

fn factor(text: &str) -> Result<u32, String> {
    text.parse().ok().filter(|factor| matches!(factor, 1 | 3 | 5)).ok_or_else(|| "use 1, 3 or 5".to_owned())
}

impl ReplicasArgs {
    pub(super) async fn run(&self, admin: &Admin, format: Format) -> Result<(), CliError> {
        let current = admin.replication_factor().await?;
        let Some(replicas) = self.replicas.filter(|replicas| *replicas != current) else {
            if !format.print_json(&json!({ "replicas": current })) {
                say!("the replication factor is {current}");
            }
            return Ok(());
        };
        if replicas > current {
            check_disks(admin).await?;
        } else if self.fewer_replicas {
            let reports = admin.partitions().await?.into_iter().filter_map(|node| node.partitions.ok());
            reports.flatten().try_for_each(|info| check_intact(&info))?;
        }
        let partitions = gather(admin).await?.partitions;
        admin.set_replication_factor(replicas, self.fewer_replicas).await?;
        if format.print_json(&json!({ "replicas": replicas, "previous": current })) {
            return Ok(());
        }
        let added = |info: &PartitionInfo| u64::from(replicas).saturating_sub(info.voters.len() as u64);
        let copying = match partitions.values().map(|info| info.bytes * added(info)).sum() {
            0 => String::new(),
            bytes => format!(", copying about {}", show_bytes(bytes)),
        };
        say!(
            "the replication factor goes from {current} to {replicas}{copying}; `fleetline cluster status` shows the progress"
        );
        Ok(())
    }
}

/// Fails if a node is short of disk space.
async fn check_disks(admin: &Admin) -> Result<(), CliError> {
    for (node, report) in admin.report_all(Report::Findings, "findings").await? {
        let findings: Vec<Finding> =
            report.ok().and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
        if let Some(finding) = findings.iter().find(|finding| finding.id == "disk-full") {
            return Err(CliError::Failed(format!(
                "nothing was changed, because node {} has no room for more replicas: {}\nhint: {}",
                node.node.0, finding.what, finding.todo
            )));
        }
    }
    Ok(())
}

/// Fails unless any replica of the partition could be the one that stays.
fn check_intact(info: &PartitionInfo) -> Result<(), CliError> {
    let problem = if info.damaged > 0 {
        "has damaged entries"
    } else if info.replication_lag > LAG_MAX {
        "is catching up"
    } else {
        return Ok(());
    };
    Err(CliError::Failed(format!(
        "nothing was changed, because a replica of partition {} {problem}\nhint: try again when `fleetline cluster \
         status` shows no lag and no damage",
        info.partition.0
    )))
}

#[cfg(test)]
mod tests {
    use super::super::tests::info;
    use super::*;

    #[test]
    fn copies_are_deleted_only_while_all_are_intact() {
        let intact = || info(Some(1), 3, &[1, 2, 3]);
        assert!(check_intact(&intact()).is_ok());
        assert!(check_intact(&PartitionInfo { damaged: 1, ..intact() }).is_err());
        assert!(check_intact(&PartitionInfo { replication_lag: LAG_MAX + 1, ..intact() }).is_err());
    }
}

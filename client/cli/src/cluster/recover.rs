//! `fleetline cluster recover`: shows the partitions that have lost their majority, asks for confirmation, and waits until the
//! nodes have recovered them.

use std::io::Write;
use std::time::Duration;

use clap::Args;
use fleetline_client::model::Metadata;
use fleetline_client::{Admin, ErrorKind, NodeId, PartitionId};
use fleetline_values::parse_timeout;
use serde::Deserialize;

use crate::CliError;

/// The pause between two looks at the progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments of `fleetline cluster recover`.
#[derive(Args, Debug)]
pub struct RecoverPartitionsArgs {
    /// Don't ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// How long to wait for the recovery. It continues without the command.
    #[arg(long, default_value = "1h", value_parser = parse_timeout, value_name = "TIME")]
    wait: Duration,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    lost: Vec<u64>,
    /// The partitions that need a decision.
    partitions: Vec<LostPartition>,
    in_progress: bool,
}

#[derive(Deserialize)]
struct LostPartition {
    partition: u32,
    holds: String,
    /// The best replica is first.
    replicas: Vec<Replica>,
}

#[derive(Deserialize)]
struct Replica {
    node: u64,
    term: u64,
    entry: u64,
}

impl Report {
    fn parse(text: &str) -> Result<Report, CliError> {
        serde_json::from_str(text).map_err(|error| CliError::Failed(format!("answer: {error}")))
    }

    fn lost_nodes(&self, metadata: &Metadata) -> String {
        let nodes = self.lost.iter().map(|node| format!("node {}", metadata.label(NodeId(*node))));
        nodes.collect::<Vec<_>>().join(", ")
    }

    fn show(&self, metadata: &Metadata) {
        say!("cluster {}: these partitions have lost their majority\n", metadata.cluster);
        for lost in &self.partitions {
            say!("partition {} ({}): {}", lost.partition, lost.holds, lost.outcome());
        }
        say!(
            "\nAcknowledged writes that only the lost nodes had are lost. Offsets and twin versions continue at higher \
             numbers, so consumers may read some records again. Disable devices and replace keys again if you did so \
             shortly before the loss.\n"
        );
        if !self.lost.is_empty() {
            say!("These nodes don't answer, and are removed permanently: {}", self.lost_nodes(metadata));
            say!("If one of them can be brought back, don't do this: start it instead.");
        }
    }
}

impl LostPartition {
    fn outcome(&self) -> String {
        let describe = |Replica { node, term, entry }: &Replica| {
            format!("node {node}, up to entry {entry} of term {term}")
        };
        if self.replicas.is_empty() {
            return "no replica survives: starts empty, and all its data is lost".to_owned();
        }
        let all: Vec<String> = self.replicas.iter().map(describe).collect();
        format!("continues from {}", all.join("; also on "))
    }
}

impl RecoverPartitionsArgs {
    pub(super) async fn run(&self, admin: &Admin) -> Result<(), CliError> {
        let report = Report::parse(&admin.recovery_report().await?)?;
        let metadata = admin.metadata().await?;
        if !report.partitions.is_empty() {
            report.show(&metadata);
            if !self.yes {
                confirm(&metadata.cluster).await?;
            }
            let partitions = report.partitions.iter().map(|lost| PartitionId(lost.partition)).collect();
            admin.begin_recovery(partitions, report.lost.iter().copied().map(NodeId).collect()).await?;
        } else if !report.in_progress {
            return Err(CliError::Failed(
                "no partition has lost its majority, so there is nothing to recover\nhint: `fleetline cluster health` names \
                 the remedy for a node that is down"
                    .to_owned(),
            ));
        }
        progress!("the nodes are recovering the partitions; they continue if this command is interrupted");
        let finished = tokio::time::timeout(self.wait, wait_until_finished(admin, &metadata)).await;
        finished.map_err(|_| {
            CliError::Unknown(
                "the recovery hasn't finished yet\nhint: start the nodes that are down, check the logs of the others, and \
                 run this command again"
                    .to_owned(),
            )
        })??;
        say!(
            "The partitions are recovered, and the lost nodes are removed. Each has one replica until `fleetline cluster \
             moves` shows that its copies are complete."
        );
        Ok(())
    }
}

/// Outlasts restarts of nodes.
async fn wait_until_finished(admin: &Admin, metadata: &Metadata) -> Result<(), CliError> {
    let mut awaited = Vec::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let report = match admin.recovery_report().await {
            Ok(text) => Report::parse(&text)?,
            Err(error) if error.kind() == ErrorKind::Forbidden => return Err(error.into()),
            Err(_) => continue,
        };
        if !report.in_progress {
            return Ok(());
        }
        if !report.lost.is_empty() && report.lost != awaited {
            progress!(
                "waiting for {}; to give up a node that is permanently lost too, run this command again",
                report.lost_nodes(metadata)
            );
            awaited = report.lost;
        }
    }
}

async fn confirm(cluster: &str) -> Result<(), CliError> {
    // Nobody would answer a question that can't be shown.
    write!(std::io::stdout(), "Type the cluster's id to continue ({cluster}): ")?;
    std::io::stdout().flush()?;
    // The connections to the cluster stay alive meanwhile.
    let typed = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await;
    match typed.ok().flatten().transpose()? {
        Some(typed) if typed.trim() == cluster => Ok(()),
        _ => Err(CliError::Failed("that is not its id: nothing was changed".to_owned())),
    }
}

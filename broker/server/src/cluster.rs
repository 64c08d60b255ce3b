//! `fleetline cluster`: the subcommands for cluster keys, and those that the released `ClusterCommand` of `client/cli` lacks.

use clap::Subcommand;
use fleetline_cli::{CliError, ClusterCommand, ContextArgs};
use fleetline_client::model::Report;
use fleetline_node::ClusterKey;

use crate::failed;

/// The subcommands of `fleetline cluster`.
#[derive(Subcommand)]
pub enum ClusterCommands {
    /// Generates the key for a new cluster whose nodes start from a seed list.
    ///
    /// Example: `fleetline cluster prepare > cluster.key && chmod 600 cluster.key`. Copy the file to three
    /// machines. On each, in any order, run `fleetline serve --cluster-key cluster.key --seeds
    /// node-1,node-2,node-3 --advertise NAME`. The file grants administrator access, so keep it secret.
    Prepare,
    /// Prints the current key of a running cluster, for the option cluster_key.
    ///
    /// Example: `fleetline cluster key > cluster.key`, after `fleetline cluster ca use`. A node with an
    /// empty data directory needs the current key to join through its seeds. The file grants administrator access,
    /// so keep it secret.
    Key,
    #[command(flatten)]
    Running(ClusterCommand),
    /// Allows a restored hub to call out: starts MQTT bridges, routes, timer and stream functions, workflows, and SignalR upstreams.
    ///
    /// Example: `fleetline cluster resume`, once the original hub is off for good. Don't run it on a trial copy, which
    /// would then take messages from the live hub's bridges and repeat its calls.
    Resume,
}

/// Runs a `cluster` command.
pub async fn run(context: &ContextArgs, command: ClusterCommands) -> Result<(), CliError> {
    match command {
        ClusterCommands::Prepare => {
            print!("{}", ClusterKey::create().map_err(failed)?);
            Ok(())
        }
        ClusterCommands::Key => {
            let report = context.admin().await?.report(Report::ClusterKey).await?;
            print!("{}", serde_json::from_str::<String>(&report).map_err(failed)?);
            Ok(())
        }
        ClusterCommands::Resume => fleetline_cli::resume_cluster(context).await,
        ClusterCommands::Running(command) => fleetline_cli::cluster(context, command).await,
    }
}

//! `fleetline cluster`: the subcommands for cluster keys, beside those of `client/cli` for a running cluster.

mod key_files;

use std::path::PathBuf;

use clap::Subcommand;
use fleetline_cli::output::Format;
use fleetline_cli::{CliError, ClusterCommand, ContextArgs};
use fleetline_client::model::Report;

use crate::failed;

/// The subcommands of `fleetline cluster`.
#[derive(Subcommand)]
pub enum ClusterCommands {
    /// Generates the key for a new cluster whose nodes start from a seed list.
    ///
    /// Example: `fleetline cluster prepare > cluster.key && chmod 600 cluster.key`. Copy the file to three
    /// machines. On each, in any order, run `fleetline serve --cluster-key cluster.key --seeds
    /// node-1,node-2,node-3 --advertise NAME`. The file grants administrator access, so keep it secret.
    Prepare {
        /// Write the key to this file instead of printing it. A key that is already there is kept.
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Prints the current key of a running cluster, for the option cluster_key.
    ///
    /// Example: `fleetline cluster key > cluster.key`, after `fleetline cluster ca use`. A node with an
    /// empty data directory needs the current key to join through its seeds. The file grants administrator access,
    /// so keep it secret.
    Key {
        /// Replace this file with the key instead of printing it.
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Creates an administrator's context directory from the cluster key, without contacting the cluster.
    ///
    /// Example: `fleetline cluster context --cluster-key cluster.key --endpoints hub.example --out admin`, then
    /// `fleetline --context admin cluster status`.
    Context(key_files::NewContextArgs),
    #[command(flatten)]
    Running(ClusterCommand),
}

/// Runs a `cluster` command.
pub async fn run(context: &ContextArgs, command: ClusterCommands, format: Format) -> Result<(), CliError> {
    match command {
        ClusterCommands::Prepare { out } => key_files::prepare(out.as_deref()),
        ClusterCommands::Context(args) => key_files::write_context(args),
        ClusterCommands::Key { out } => {
            let report = context.admin().await?.report(Report::ClusterKey).await?;
            key_files::output(out.as_deref(), &serde_json::from_str::<String>(&report).map_err(failed)?)
        }
        ClusterCommands::Running(command) => command.run(context, format).await,
    }
}

//! `fleetline cluster`: the subcommands for cluster keys, and those that the released `ClusterCommand` of `client/cli` lacks.

mod key_files;

use std::path::PathBuf;

use clap::Subcommand;
use fleetline_cli::{
    CliError, ContextArgs, LeaderCommand, NamedClusterCommand, RecoverPartitionsArgs, ReplicasArgs,
    ShrinkArgs,
};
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
    Running(NamedClusterCommand),
    #[command(flatten)]
    Leaders(LeaderCommand),
    /// Shows or changes the replication factor.
    ///
    /// Example: `fleetline cluster replicas 5`, in a cluster of at least five nodes. The hub keeps serving, and
    /// `fleetline cluster moves` shows the progress.
    Replicas(ReplicasArgs),
    /// Drains and decommissions all nodes except the named nodes, and waits until they have left.
    ///
    /// Example: `fleetline cluster shrink --keep hub-0,hub-1,hub-2`. It changes nothing if a node is down or too few nodes
    /// would remain. You can repeat the command, also after an interruption.
    Shrink(ShrinkArgs),
    /// Recovers the partitions that have lost their majority, while the other partitions keep serving.
    ///
    /// Example: `fleetline cluster recover`, after two of five nodes are permanently lost. It shows the surviving replicas
    /// and asks for confirmation, because acknowledged writes can be lost. All nodes that are down are removed permanently.
    /// If the control group has lost its majority too, use `fleetline recover`.
    Recover(RecoverPartitionsArgs),
    /// Allows a restored hub to call out: starts MQTT bridges, routes, timer and stream functions, workflows, and SignalR upstreams.
    ///
    /// Example: `fleetline cluster resume`, once the original hub is off for good. Don't run it on a trial copy, which
    /// would then take messages from the live hub's bridges and repeat its calls.
    Resume {
        /// Don't ask at a terminal if nodes of another hub still run. A restored hub stops the old nodes that call it for good. A
        /// new hub starts to serve at the address of another cluster's member.
        #[arg(long)]
        yes: bool,
    },
}

/// Runs a `cluster` command.
pub async fn run(context: &ContextArgs, command: ClusterCommands) -> Result<(), CliError> {
    match command {
        ClusterCommands::Prepare { out } => key_files::prepare(out.as_deref()),
        ClusterCommands::Context(args) => key_files::write_context(args),
        ClusterCommands::Leaders(command) => command.run(context).await,
        ClusterCommands::Replicas(args) => args.run(context).await,
        ClusterCommands::Recover(args) => args.run(context).await,
        ClusterCommands::Shrink(args) => args.run(context).await,
        ClusterCommands::Key { out } => {
            let report = context.admin().await?.report(Report::ClusterKey).await?;
            key_files::output(out.as_deref(), &serde_json::from_str::<String>(&report).map_err(failed)?)
        }
        ClusterCommands::Resume { yes: false } => fleetline_cli::resume_cluster(context).await,
        ClusterCommands::Resume { yes: true } => fleetline_cli::resume_cluster_anyway(context).await,
        ClusterCommands::Running(command) => command.run(context).await,
    }
}

//! `fleetline restore`: creates a data directory from a backup.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use fleetline_cli::{CliError, output};
use fleetline_node::{RestoreOptions, restore_with_report};
use fleetline_values::parse_time;

use crate::backup::{BackupKey, Place, without_node};
use crate::serve::ServeArgs;

/// The handling of pending cloud-to-device messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Commands {
    /// Discard them and notify their senders, so that devices don't act on outdated messages.
    Drop,
    /// Keep them for delivery.
    Keep,
}

/// The handling of access that was revoked after the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Revoked {
    /// Keep their access revoked, as recorded by newer backups.
    Disable,
    /// Restore the access that they had at the time of the backup.
    Restore,
}

/// Flags of `fleetline restore`.
#[derive(Args, Debug)]
pub struct RestoreArgs {
    #[command(flatten)]
    place: Place,
    /// The data directory to restore into. It must be empty or not exist yet.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// The node's configuration file, if it has one.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Restore the hub as it was at that time, instead of the newest backup. The entries between two backups come from the
    /// later backup, so back up a running hub once more first.
    #[arg(long, value_name = "2027-03-01T11:58:00Z", value_parser = parse_time)]
    at: Option<u64>,
    /// The hub's id as `backup list` shows it. Needed only if the location has backups of several hubs.
    #[arg(long, value_name = "ID")]
    hub: Option<String>,
    /// How to handle pending cloud-to-device messages.
    #[arg(long = "c2d-messages", alias = "commands", value_name = "ACTION", value_enum, default_value_t = Commands::Drop)]
    commands: Commands,
    /// How to handle devices, services and clients whose access was revoked after the backup.
    #[arg(long, value_enum, default_value_t = Revoked::Disable)]
    revoked: Revoked,
    #[command(flatten)]
    key: BackupKey,
}

/// Runs `fleetline restore`.
///
/// # Errors
/// The failure, with a hint for the next step.
pub async fn run(args: RestoreArgs) -> Result<(), CliError> {
    let serve = ServeArgs { data: args.data, config: args.config, ..ServeArgs::default() };
    let config = serve.to_config()?;
    let options = RestoreOptions {
        at_ms: args.at,
        keep_commands: args.commands == Commands::Keep,
        forgive: args.revoked == Revoked::Restore,
        key: args.key.sealer()?,
    };
    let store = args.place.open_existing().await?;
    let report =
        restore_with_report(&config, &store, &options, args.hub.as_deref()).await.map_err(without_node)?;
    report.notes.iter().for_each(|note| output::print(note));
    output::print(&format!(
        "Done. Start the node: `fleetline serve --data {}`, then add others: `fleetline cluster token`.",
        config.data.display()
    ));
    output::print("If this hub replaces the original hub, first stop all nodes of the original hub.");
    output::print(
        "A backup holds no node options, so add those that the node needs. Without the privilege to open port 443, add \
         `--https-listen ADDR:PORT`, such as `--https-listen 127.0.0.1:8443`.",
    );
    report.unreached_time.iter().for_each(output::progress);
    Ok(())
}

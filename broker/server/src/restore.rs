//! `fleetline restore`: creates a data directory from a backup.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use fleetline_backup::{Store, open_backups};
use fleetline_cli::{CliError, output};
use fleetline_config::ObjectPlace;
use fleetline_node::{PartNumber, RestoreOptions, RestorePart, RestoreRequest, restore};
use fleetline_values::{parse_duration, parse_time};

use crate::backup::{BackupKey, Place, failed, place, without_node};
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
    #[arg(long = "c2d-messages", value_name = "ACTION", value_enum, default_value_t = Commands::Drop)]
    commands: Commands,
    /// How to handle devices, services and clients whose access was revoked after the backup.
    #[arg(long, value_enum, default_value_t = Revoked::Disable)]
    revoked: Revoked,
    #[command(flatten)]
    key: BackupKey,
    /// Restore a partial backup that has no copy of some partitions. They start empty.
    #[arg(long)]
    allow_empty_partitions: bool,
    #[command(flatten)]
    part: PartArgs,
}

/// The flags of a restore onto several nodes.
#[derive(Args, Debug)]
struct PartArgs {
    /// Restore onto several nodes, of which this is one. Run all parts at the same time, with the same backup and flags.
    #[arg(long, value_name = "2/3")]
    part: Option<PartNumber>,
    /// With --part: the host name or IP address at which the other nodes reach this node, as for `serve`.
    #[arg(long, value_name = "HOST", requires = "part")]
    advertise: Option<String>,
    /// With --part: this node's address for other nodes, as for `serve`.
    #[arg(long, value_name = "ADDR:PORT", requires = "part")]
    peer_listen: Option<SocketAddr>,
    /// With --part: a location that all parts can write to, for the small files that they exchange. Default: the backup
    /// location.
    #[arg(long, value_name = "PLACE", value_parser = place, requires = "part")]
    surveys: Option<ObjectPlace>,
    /// With --part: how long to wait for the other parts to start.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "30m", requires = "part")]
    wait: Duration,
    /// With --part: go on although the disk seems too small.
    #[arg(long, requires = "part")]
    ignore_free_space: bool,
}

impl PartArgs {
    async fn open(&self, backups: &Store) -> Result<Option<RestorePart>, CliError> {
        let Some(number) = self.part else { return Ok(None) };
        let surveys = match &self.surveys {
            Some(place) => open_backups(place).await.map_err(failed)?,
            None => backups.clone(),
        };
        let mut part = RestorePart::new(number, surveys, self.wait);
        part.ignores_free_space = self.ignore_free_space;
        Ok(Some(part))
    }
}

/// Runs `fleetline restore`.
///
/// # Errors
/// The failure, with a hint for the next step.
pub async fn run(args: RestoreArgs) -> Result<(), CliError> {
    let serve = ServeArgs {
        data: args.data,
        config: args.config,
        advertise: args.part.advertise.clone(),
        peer_listen: args.part.peer_listen,
        ..ServeArgs::default()
    };
    let config = serve.to_config()?;
    let options = RestoreOptions {
        at_ms: args.at,
        keep_commands: args.commands == Commands::Keep,
        forgive: args.revoked == Revoked::Restore,
        key: args.key.sealer()?,
    };
    let store = args.place.open_existing().await?;
    let request = RestoreRequest {
        hub: args.hub,
        allows_empty_partitions: args.allow_empty_partitions,
        part: args.part.open(&store).await?,
        progress: Some(|line| output::progress(line)),
    };
    let report = restore(&config, &store, &options, &request).await.map_err(without_node)?;
    report.notes.iter().for_each(|note| output::print(note));
    let start = if request.part.is_some() {
        "When all parts are done, start each node with the same --advertise and --peer-listen"
    } else {
        "Start the node"
    };
    output::print(&format!(
        "Done. {start}: `fleetline serve --data {}`, then add others: `fleetline cluster token`.",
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

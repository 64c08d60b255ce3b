//! `fleetline backup`: the arguments and the output of its subcommands. `broker/backup` does the work.

mod encryption;
mod nodes;

use std::sync::{Arc, Once};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand, ValueEnum};
use fleetline_backup::store::METADATA_SERVICE;
use fleetline_backup::{
    ArchiveError, Backup, Catalog, Check, CreateOptions, Made, Schedule, Sealer, SkippedPartition, Store,
    Throttle, open_backups, open_existing_backups, prune, verify,
};
use fleetline_cli::output::{Format, print, progress};
use fleetline_cli::{CliError, ContextArgs};
use fleetline_client::model::ClusterChange;
use fleetline_config::{KeySource, ObjectPlace};
use fleetline_node::{NodeError, sealer_of};
use fleetline_telemetry::{LogFormat, init_logs};
use fleetline_types::utc::format_time;
use fleetline_values::{parse_duration, parse_size, parse_time};
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::encryption::check_needs_no_key;
use self::nodes::Cluster;

/// The minimum rate limit, in bytes per second.
const RATE_MIN: u64 = 100 << 10;

/// The subcommands for backups.
#[derive(Subcommand, Debug)]
pub enum BackupCommand {
    /// Backs up the hub: devices, twins, streams, settings and function apps.
    ///
    /// Example: `fleetline backup create s3://backups/hub`. The command reads from the running nodes, so it can run
    /// on any machine. Later backups to the same location are incremental. Files that devices uploaded are not
    /// included.
    Create(CreateArgs),
    /// Lists the backups in a location.
    List {
        #[command(flatten)]
        place: Place,
    },
    /// Reads a whole backup and verifies its integrity.
    Verify {
        #[command(flatten)]
        place: Place,
        /// Verify the newest backup up to that time, instead of the newest of all.
        #[arg(long, value_name = "2027-03-01T11:58:00Z", value_parser = parse_time)]
        at: Option<u64>,
        /// The hub's id as `backup list` shows it. Needed only if the location has backups of several hubs.
        #[arg(long, value_name = "ID")]
        hub: Option<String>,
    },
    /// Removes old backups, and the leftovers of backups that were killed. The newest complete, intact backup always stays.
    Prune {
        #[command(flatten)]
        place: Place,
        /// How long to keep backups.
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        keep: Duration,
        /// How to check the newest backup before deleting older backups. Default: content in a directory, metadata
        /// in a bucket.
        #[arg(long, value_enum)]
        check: Option<CheckArg>,
    },
}

/// Flags of `fleetline backup create`.
#[derive(Args, Debug)]
pub struct CreateArgs {
    #[command(flatten)]
    place: Place,
    #[command(flatten)]
    key: BackupKey,
    /// Make a backup without --key, even if a node has a data key or the location has encrypted backups.
    #[arg(long, conflicts_with = "key")]
    unencrypted: bool,
    /// Keep running, and make a backup at this interval.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    every: Option<Duration>,
    /// Limit the bytes per second read from the nodes, for example 50MiB.
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
    /// Copy everything, and reuse no file of an earlier backup.
    #[arg(long)]
    full: bool,
    /// Make a partial backup if some partitions are unavailable, instead of failing. It keeps their copies from the previous
    /// backup, and doesn't count for the age of the last backup.
    #[arg(long)]
    skip_unavailable: bool,
    /// How to check files of the previous backup before reusing them. Default: content in a directory, metadata in
    /// a bucket.
    #[arg(long, value_enum)]
    check: Option<CheckArg>,
    /// Report a health issue when the last successful backup is older than this; 0s turns the check off. The hub
    /// remembers the value, which is initially 26h. With --every, the default is three intervals.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    warn_after: Option<Duration>,
}

impl CreateArgs {
    fn schedule(&self) -> Schedule {
        Schedule { every: self.every, warn_after: self.warn_after }
    }
}

/// How stored files are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum CheckArg {
    /// Read every file and compare its hash.
    Content,
    /// Compare sizes and modification marks, and read only the files that have changed.
    Metadata,
}

/// Where backups are.
#[derive(Args, Debug, Clone)]
pub struct Place {
    /// A directory, `s3://bucket/prefix` or `azure://container/prefix`. Credentials come from the AWS_* and AZURE_*
    /// environment variables.
    #[arg(value_name = "PLACE", value_parser = place)]
    pub place: ObjectPlace,
}

impl Place {
    fn is_folder(&self) -> bool {
        matches!(self.place, ObjectPlace::Folder(_))
    }

    /// A disk can damage a file silently. An object store checks its files itself, and charges for reading them.
    fn check(&self, asked: Option<CheckArg>) -> Check {
        match asked {
            Some(CheckArg::Content) => Check::Content,
            None if self.is_folder() => Check::Content,
            Some(CheckArg::Metadata) | None => Check::Metadata,
        }
    }

    /// Requests to an object store are retried for minutes, so the user must see why a command waits.
    fn show_warnings(&self) {
        if !self.is_folder() {
            let _already_set_up = init_logs("error,fleetline_archive=warn", LogFormat::Text);
        }
    }

    pub async fn open_existing(&self) -> Result<Store, CliError> {
        self.show_warnings();
        open_existing_backups(&self.place).await.map_err(failed)
    }
}

/// The key that encrypts and decrypts a backup.
#[derive(Args, Debug, Clone, Default)]
pub struct BackupKey {
    /// Encrypt or decrypt the backup with this key: a file, env:NAME or `command:PROGRAM ARGUMENTS`. Generate a key
    /// with `openssl rand -base64 32`. Store it separately, because the backup cannot be restored without it.
    #[arg(long, value_name = "FILE")]
    key: Option<String>,
}

impl BackupKey {
    pub fn sealer(&self) -> Result<Option<Arc<Sealer>>, CliError> {
        let Some(source) = &self.key else { return Ok(None) };
        let source = match KeySource::parse(source) {
            Some(_) => source.clone(),
            None => format!("file:{source}"),
        };
        let sealer = sealer_of(&source).map_err(|error| CliError::Failed(format!("--key: {error}")))?;
        Ok(Some(Arc::new(sealer)))
    }
}

pub fn failed(error: impl std::fmt::Display) -> CliError {
    let mut text = error.to_string();
    if text.contains(METADATA_SERVICE) {
        text.push_str(
            "\nhint: no credentials were found, so the cloud's metadata service was asked: set AWS_ACCESS_KEY_ID and \
             AWS_SECRET_ACCESS_KEY, or AZURE_STORAGE_CONNECTION_STRING",
        );
    }
    CliError::Failed(text)
}

/// The error of a command that works on a data directory. No node runs, so the text doesn't say that one stops.
pub fn without_node(error: NodeError) -> CliError {
    match error {
        NodeError::Stopped(reason) => CliError::Failed(reason),
        error => failed(error),
    }
}

pub fn place(text: &str) -> Result<ObjectPlace, String> {
    if text.contains("://") {
        return text.parse();
    }
    if text.trim().is_empty() {
        return Err("name a directory or an object store".to_owned());
    }
    std::path::absolute(text).map(ObjectPlace::Folder).map_err(|error| error.to_string())
}

fn rate(text: &str) -> Result<u64, String> {
    // A node closes an export after two minutes without a request.
    match parse_size(text).map_err(|error| error.to_string())? {
        few if few < RATE_MIN => Err(format!("{text}: use at least 100KiB")),
        rate => Ok(rate),
    }
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

/// Runs a `backup` command.
///
/// # Errors
/// The failure, with a hint for the next step.
pub async fn run(context: &ContextArgs, command: BackupCommand, format: Format) -> Result<(), CliError> {
    match command {
        BackupCommand::Create(args) => create(context, &args, format).await,
        BackupCommand::List { place } => {
            let catalog = Catalog::read(&place.open_existing().await?).await.map_err(failed)?;
            if !format.print_json(&catalog.backups.iter().map(to_json).collect::<Vec<_>>()) {
                catalog.backups.iter().for_each(|backup| print(&line(backup)));
            }
            catalog.unreadable.iter().for_each(|unreadable| progress(format!("warning: {unreadable}")));
            if catalog.backups.is_empty() {
                progress(format!("there is no usable backup in {}", place.place));
            }
            Ok(())
        }
        BackupCommand::Verify { place, at, hub } => {
            let store = place.open_existing().await?;
            let catalog = Catalog::read(&store).await.map_err(failed)?;
            let choice = catalog.choose(hub.as_deref(), at).map_err(failed)?;
            let backup = choice.backup;
            if let Some(skipped) = choice.skipped {
                let earlier = format_time(backup.made_ms);
                return Err(failed(format!("{skipped}: use an earlier backup, such as --at {earlier}")));
            }
            catalog.unreadable.iter().for_each(|unreadable| progress(format!("warning: {unreadable}")));
            verify(&store, backup).await.map_err(|error| match error {
                ArchiveError::Unusable(damage) => failed(catalog.explain_damage(backup, &damage)),
                error => failed(error),
            })?;
            print(&format.text_or_json(&format!("whole: {}", line(backup)), &to_json(backup)));
            Ok(())
        }
        BackupCommand::Prune { place, keep, check } => {
            let store = place.open_existing().await?;
            let now = now_ms();
            let before = now.saturating_sub(keep.as_millis() as u64);
            let warn = |warning: String| progress(format!("warning: {warning}"));
            let pruned = prune(&store, before, now, place.check(check), warn).await.map_err(failed)?;
            let text = format!("removed {} backups and {} pieces", pruned.backups, pruned.pieces);
            let data =
                serde_json::json!({ "removedBackups": pruned.backups, "removedPieces": pruned.pieces });
            print(&format.text_or_json(&text, &data));
            Ok(())
        }
    }
}

fn to_json(backup: &Backup) -> serde_json::Value {
    let mut data = serde_json::json!({
        "time": format_time(backup.made_ms),
        "hub": backup.cluster,
        "release": backup.release,
        "groups": backup.groups.len(),
        "bytes": backup.bytes(),
        "encrypted": backup.is_sealed(),
    });
    if backup.is_partial() {
        let describe = |skipped: &SkippedPartition| {
            let as_of = skipped.as_of_ms.map(format_time);
            serde_json::json!({ "partition": skipped.name, "asOf": as_of })
        };
        data["skipped"] = backup.skipped().values().map(describe).collect();
    }
    data
}

fn line(backup: &Backup) -> String {
    let groups = backup.groups.len();
    let size = mebibytes(backup.bytes());
    let sealed = if backup.is_sealed() { "  sealed" } else { "" };
    let skipped = Vec::from_iter(backup.skipped().values().map(SkippedPartition::to_string)).join(", ");
    let partial = if backup.is_partial() { format!("  partial ({skipped})") } else { String::new() };
    format!(
        "{}  hub {}  {groups} groups  {size}{sealed}{partial}",
        format_time(backup.made_ms),
        backup.cluster
    )
}

async fn create(context: &ContextArgs, args: &CreateArgs, format: Format) -> Result<(), CliError> {
    let key = args.key.sealer()?;
    args.place.show_warnings();
    let store = open_backups(&args.place.place).await.map_err(failed)?;
    let throttle = Throttle::new(args.rate);
    let advice = Once::new();
    let back_up = async || {
        let nodes = Cluster { admin: context.admin().await?, throttle: &throttle };
        if key.is_none() && !args.unencrypted {
            check_needs_no_key(&nodes, &store).await?;
            advice.call_once(|| {
                progress(format!(
                    "a backup contains the keys of devices and of the hub's CA: restrict access to {}, or encrypt the \
                     backup with --key",
                    args.place.place
                ));
            });
        }
        let made = create_one(&nodes, args, &store, key.as_deref()).await?;
        let text = format!("{}, {} of it new", line(&made.backup), mebibytes(made.new_bytes));
        let mut data = to_json(&made.backup);
        data["newBytes"] = made.new_bytes.into();
        print(&format.text_or_json(&text, &data));
        Ok::<(), CliError>(())
    };
    run_schedule(args.schedule(), back_up).await
}

/// Runs `back_up` on the schedule. A usage error ends the schedule, because only other flags can correct it.
async fn run_schedule(
    schedule: Schedule,
    back_up: impl AsyncFn() -> Result<(), CliError>,
) -> Result<(), CliError> {
    let (stop, mut stopped) = mpsc::channel(1);
    let on_failure = |error: CliError| match error {
        CliError::Usage(_) => drop(stop.try_send(error)),
        error => progress(format!("error: {error}")),
    };
    tokio::select! {
        ended = schedule.run(back_up, on_failure) => ended,
        Some(error) = stopped.recv() => Err(error),
    }
}

/// Makes one backup, and tells the hub if it is complete.
async fn create_one(
    nodes: &Cluster<'_>,
    args: &CreateArgs,
    store: &Store,
    key: Option<&Sealer>,
) -> Result<Made, CliError> {
    let mut options = CreateOptions::default();
    options.full = args.full;
    options.skip_unavailable = args.skip_unavailable;
    options.check = args.place.check(args.check);
    options.unlimited_parts = args.place.is_folder();
    let begun = Instant::now();
    let made =
        fleetline_backup::create(nodes, store, key, now_ms(), options, progress).await.map_err(failed)?;
    if made.backup.is_partial() {
        progress(
            "warning: the backup is partial, so health keeps reporting the age of the last complete backup",
        );
    } else {
        let change =
            ClusterChange::BackupMade { took: begun.elapsed(), warn_after: args.schedule().age_limit() };
        if let Err(error) = nodes.admin.change(change).await {
            progress(format!(
                "warning: the backup is good, but the hub may not have recorded its time: {error}"
            ));
        }
    }
    Ok(made)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_usage_error_ends_a_schedule() {
        let outcomes =
            [Ok(()), Err(failed("no node answers")), Err(CliError::Usage("pass --key".to_owned()))];
        let outcomes = RefCell::new(outcomes.into_iter());
        let back_up = async || outcomes.borrow_mut().next().expect("the schedule has ended");
        let hourly = Schedule { every: Some(Duration::from_secs(3600)), warn_after: None };
        assert_eq!(run_schedule(hourly, back_up).await.unwrap_err().to_string(), "pass --key");
    }

    #[test]
    fn rates() {
        assert_eq!(rate("50MiB"), Ok(50 << 20));
        assert!(rate("1KiB").is_err());
    }

    /// A directory can be given as a plain path.
    #[test]
    fn places() {
        assert!(matches!(place("backups"), Ok(ObjectPlace::Folder(path)) if path.is_absolute()));
        assert!(matches!(place("file:///b"), Ok(ObjectPlace::Folder(_))));
        assert!(matches!(place("s3://bucket/hub"), Ok(ObjectPlace::S3 { .. })));
        assert!(place("ftp://x").is_err() && place(" ").is_err());
    }
}

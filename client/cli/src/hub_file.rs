//! `fleetline apply` and `fleetline export`.
//!
//! The hub compares and stores the entries. These modules read the file and its apps, send them, and print the result.
//! `fleetline serve --apply` uses [`LoadedFile`] too.
//!
//! Not here: the file's syntax (`client/hubfile`), and its sections (`protocol/settings`).

mod apply;
mod export;
mod parts;
mod skipped;
mod sources;
mod unlisted;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use fleetline_hubfile::{describe_change, entry_path, summary};
use fleetline_settings::hub_file::Report;
use serde_json::json;

pub use self::apply::{ApplyError, ApplyOptions, LoadedFile};
use self::export::ExportHubArgs;
use self::unlisted::KnownEntries;
use crate::confirmation::Confirm;
use crate::hub::HubArgs;
use crate::rest::Rest;
use crate::{CliError, ContextArgs};

/// The exit code of `apply --exit-code` if the hub differs from the file.
const DRIFT: u8 = 4;

/// Commands on the file that describes a hub.
#[derive(Subcommand, Debug)]
#[non_exhaustive]
pub enum HubFileCommand {
    /// Creates and updates what a YAML or JSON file describes.
    ///
    /// The whole file is checked first, and nothing is changed if it has an error. Entries that already match are not written.
    #[command(after_help = "Examples:
  fleetline apply hub.yaml --dry-run
  fleetline apply hub.yaml --prune
  fleetline apply config/ --adopt --prune
  fleetline apply config/ --dry-run --exit-code

A small file:
  devices:
    thermostat-7:
      primaryKey: { $env: THERMOSTAT_KEY }
      desired: { interval: 30 }")]
    Apply(Box<ApplyArgs>),
    /// Writes the hub's configuration as a file for `fleetline apply`.
    ///
    /// Function apps and workflow apps are written to directories beside the file.
    #[command(
        after_help = "Examples:\n  fleetline export hub.yaml\n  fleetline export --secrets copy/hub.yaml"
    )]
    Export(Box<ExportHubArgs>),
}

/// The arguments of `apply`.
#[derive(Args, Debug)]
pub struct ApplyArgs {
    /// The hub file, or - for standard input. Several files, or those in a directory, count as one file.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Print the difference, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Delete the entries that an earlier apply created or adopted and that the file no longer has, with their data.
    #[arg(long)]
    prune: bool,
    /// Take over the existing entries that the file lists, so that --prune deletes them once the file drops them. With --prune,
    /// also remove the entries and values that the file has already dropped, such as tags, passwords and fields of settings.
    /// The hub's other entries stay, and a warning names them.
    #[arg(long)]
    adopt: bool,
    /// Keep the dropped entries and values that only --prune --adopt would remove, and stop naming them.
    #[arg(long, conflicts_with = "adopt")]
    forget: bool,
    /// Accept new keys with fewer than 16 bytes. Such keys can be guessed.
    #[arg(long)]
    allow_short_keys: bool,
    /// Exit with 4 if the hub still differs from the file: something dropped stays, or --dry-run finds a change.
    #[arg(long)]
    exit_code: bool,
    /// A name for this file, if several files describe one hub. --prune deletes only entries with the same owner.
    #[arg(long, value_name = "NAME", default_value = apply::DEFAULT_OWNER)]
    owner: String,
    /// Only check the file, as far as that is possible without a hub.
    #[arg(long, conflicts_with_all = ["dry_run", "prune", "adopt", "forget", "exit_code"])]
    check: bool,
    /// Print the changes as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    hub: HubArgs,
}

impl HubFileCommand {
    /// Runs the command, and returns its exit code.
    ///
    /// # Errors
    /// The errors of the file, or the cause of the failure with a hint.
    pub async fn run(self, context: &ContextArgs) -> Result<u8, CliError> {
        match self {
            HubFileCommand::Apply(args) => args.run(context).await,
            HubFileCommand::Export(args) => args.run(context).await.map(|()| 0),
        }
    }
}

impl ApplyArgs {
    async fn run(&self, context: &ContextArgs) -> Result<u8, CliError> {
        let mut file = LoadedFile::read_all(self.files.clone()).await?;
        if self.check {
            file.check()?;
            file.outdated().iter().for_each(|line| progress!("warning: {line}"));
            if self.json {
                self.print(&Report::default());
            } else {
                say!("no errors found; use --dry-run to also check the file against a hub");
            }
            return Ok(0);
        }
        let hub = self.hub.find(context).map_err(|error| file.check().err().unwrap_or(error))?;
        let mut rest = Rest::new(hub);
        rest.confirm(self.confirm);
        let options = ApplyOptions {
            dry_run: self.dry_run,
            prune: self.prune,
            adopt: self.adopt,
            forget: self.forget,
            allows_short_keys: self.allow_short_keys,
            owner: self.owner.clone(),
            ..ApplyOptions::new(std::env::temp_dir())
        };
        let mut differs = false;
        let mut known = self.adopt.then(|| KnownEntries::of_file(&file.sections));
        file.apply(&mut rest, &options, |report, warnings| {
            differs = !report.kept.is_empty() || (self.dry_run && !report.changes.is_empty());
            self.print(report);
            if let Some(known) = &mut known {
                known.add(report);
            }
            warnings.iter().for_each(|warning| progress!("warning: {warning}"));
        })
        .await?;
        file.access.iter().for_each(|line| progress!("{}", fleetline_saved::escape::line(line)));
        if self.adopt {
            progress!("{} {}", file.counts.adopted, if self.dry_run { "to adopt" } else { "adopted" });
        }
        if let Some(context) = rest.hub().context.as_ref().filter(|_| !self.dry_run) {
            file.wait_for_keys(context, |_, _| true).await;
        }
        if let Some(known) = known {
            // The file may have replaced the key of `rest`.
            let listing = async { known.warn_of_others(&mut Rest::new(self.hub.find(context)?)).await };
            if let Err(error) = listing.await {
                progress!(
                    "warning: entries that the file doesn't list stay, and they can't all be named: {error}"
                );
            }
        }
        Ok(if self.exit_code && (differs || file.counts.leftovers > 0) { DRIFT } else { 0 })
    }

    fn print(&self, report: &Report) {
        if self.json {
            return say!("{:#}", json!(report));
        }
        for change in &report.changes {
            say!("{}", describe_change(change));
        }
        for kept in &report.kept {
            say!(
                "? {} is no longer in the file; --prune deletes it",
                entry_path(&[&kept.section, &kept.name])
            );
        }
        for discarded in &report.discards {
            say!("! discards {}", fleetline_saved::escape::line(discarded));
        }
        say!("{}", summary(report, self.dry_run));
    }
}

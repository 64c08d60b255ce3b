//! `fleetline apply` and `fleetline export`.
//!
//! The hub compares and stores the entries. These modules read the file and its apps, send them, and print the result.
//! `fleetline serve --apply` uses [`LoadedFile`] too.
//!
//! Not here: the file's syntax (`client/hubfile`), and its sections (`protocol/settings`).

mod apply;
mod export;
mod sources;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use fleetline_hubfile::{describe_change, entry_path, summary};
use fleetline_settings::hub_file::Report;
use serde_json::json;

pub use self::apply::{ApplyError, ApplyOptions, LoadedFile};
use self::export::ExportHubArgs;
use crate::hub::HubArgs;
use crate::rest::Rest;
use crate::{CliError, ContextArgs};

/// Commands on the file that describes a hub.
#[derive(Subcommand, Debug)]
#[non_exhaustive]
pub enum HubFileCommand {
    /// Makes the hub match a YAML or JSON file.
    ///
    /// The whole file is checked first, and nothing is changed if it has an error. Entries that already match are not written.
    #[command(after_help = "Examples:
  fleetline apply hub.yaml --dry-run
  fleetline apply hub.yaml --prune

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
    /// The hub file, or - for standard input.
    file: PathBuf,
    /// Print the difference, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Delete the entries that an earlier apply created and that the file no longer has, with their data.
    #[arg(long)]
    prune: bool,
    /// A name for this file, if several files describe one hub. --prune deletes only entries with the same owner.
    #[arg(long, value_name = "NAME", default_value = apply::DEFAULT_OWNER)]
    owner: String,
    /// Only check the file, as far as that is possible without a hub.
    #[arg(long, conflicts_with_all = ["dry_run", "prune", "json"])]
    check: bool,
    /// Print the changes as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    hub: HubArgs,
}

impl HubFileCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// The errors of the file, or the cause of the failure with a hint.
    pub async fn run(self, context: &ContextArgs) -> Result<(), CliError> {
        match self {
            HubFileCommand::Apply(args) => args.run(context).await,
            HubFileCommand::Export(args) => args.run(context).await,
        }
    }
}

impl ApplyArgs {
    async fn run(&self, context: &ContextArgs) -> Result<(), CliError> {
        let mut file = LoadedFile::read(&self.file).await?;
        if self.check {
            file.check()?;
            say!("no errors found; use --dry-run to also check the file against a hub");
            return Ok(());
        }
        let hub = self.hub.find(context).map_err(|error| file.check().err().unwrap_or(error))?;
        let mut rest = Rest::new(hub);
        let options = ApplyOptions {
            dry_run: self.dry_run,
            prune: self.prune,
            owner: self.owner.clone(),
            ..ApplyOptions::new(std::env::temp_dir())
        };
        file.apply(&mut rest, &options, |report, warnings| {
            self.print(report);
            warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
        })
        .await?;
        if let Some(context) = rest.hub().context.as_ref().filter(|_| !self.dry_run) {
            file.wait_for_keys(context).await;
        }
        Ok(())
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
        say!("{}", summary(report, self.dry_run));
    }
}

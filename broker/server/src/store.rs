//! `fleetline store`: the arguments and the output of its subcommands. `broker/backup` does the work.

use clap::Subcommand;
use fleetline_backup::store::{TrialStep, try_store};
use fleetline_cli::CliError;
use fleetline_cli::output::{Format, print, progress};
use fleetline_config::ObjectPlace;
use serde_json::{Value, json};

use crate::backup::{Place, failed};

/// The subcommands for object stores.
#[derive(Subcommand, Debug)]
pub enum StoreCommand {
    /// Tries a store with each operation that uploads and backups need, and names the missing permissions.
    ///
    /// Example: `fleetline store check s3://files/hub`. Run it with the environment of the node or of the backup. It
    /// writes about 5 MiB into a new folder `fleetline-trial-…`, and deletes them. The exit code is 1 if an operation fails.
    Check {
        #[command(flatten)]
        place: Place,
    },
}

pub async fn run(StoreCommand::Check { place }: StoreCommand, format: Format) -> Result<(), CliError> {
    if let ObjectPlace::Folder(path) = &place.place {
        if path.iter().any(|name| name == "s3:" || name == "azure:") {
            return Err(failed("a bucket or container needs two slashes, as in s3://bucket/prefix"));
        }
        progress(format!("trying the directory {}", path.display()));
    }
    let steps = try_store(&place.place).await.map_err(failed)?;
    if !format.print_json(&steps.iter().map(to_json).collect::<Vec<_>>()) {
        steps.iter().for_each(|step| print(&line(step)));
    }
    let Some(first_error) = steps.iter().find_map(|step| step.error.as_ref()) else { return Ok(()) };
    let mut missing: Vec<&str> = steps.iter().filter_map(|step| step.missing_permission).collect();
    missing.sort_unstable();
    missing.dedup();
    if missing.is_empty() {
        return Err(failed(format!("{}: {first_error}", place.place)));
    }
    Err(failed(format!("{}: the key lacks these permissions: {}", place.place, missing.join("; "))))
}

fn line(step: &TrialStep) -> String {
    let operation = step.operation;
    match (&step.error, step.missing_permission) {
        (None, _) => format!("ok      {operation}"),
        (Some(error), None) => format!("FAILED  {operation}: {error}"),
        (Some(error), Some(permission)) => format!("FAILED  {operation}: {error}; it needs {permission}"),
    }
}

fn to_json(step: &TrialStep) -> Value {
    json!({
        "operation": step.operation,
        "ok": step.error.is_none(),
        "error": step.error,
        "missingPermission": step.missing_permission,
    })
}

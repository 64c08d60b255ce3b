//! The group `health`: what history and alarms cost ingest (`ingest`), the speed of a device's history (`history`), and alarms
//! and windows for many devices (`fleet`). Every measurement has a new hub.

mod fleet;
mod history;
pub mod hub;
mod ingest;

use clap::Args;

use crate::{Arguments, Outcome, Report};

/// The options of the group `health`.
#[derive(Args)]
#[group(id = "health")]
#[command(next_help_heading = "Device health")]
pub struct Options {
    /// The devices of the cases that end in `-scaled`.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1000..))]
    monitored_devices: u32,
}

/// Runs the cases that were asked for.
///
/// # Errors
/// When nobody reads the output.
pub async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    ingest::run(arguments, arguments.baseline.as_deref(), report).await?;
    history::run(arguments, report).await?;
    fleet::run(arguments, arguments.health.monitored_devices as usize, report).await
}

//! `fleetline update …` and `fleetline rollout …`: firmware updates and their staged rollouts.

mod rollouts;
mod tokens;
mod updates;

use clap::Subcommand;

use crate::output::Format;
use crate::table::{cell, table};
use crate::{CliError, ContextArgs};

/// Commands for firmware updates.
#[derive(Subcommand, Debug)]
pub enum FirmwareCommand {
    /// Signs, uploads and removes firmware updates.
    Update(updates::UpdateArgs),
    /// Starts, shows and stops staged rollouts of firmware updates.
    Rollout(rollouts::RolloutArgs),
}

impl FirmwareCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// The cause of the failure, with a hint.
    pub async fn run(self, context: &ContextArgs, format: Format) -> Result<(), CliError> {
        match self {
            FirmwareCommand::Update(args) => updates::run(context, args, format).await,
            FirmwareCommand::Rollout(args) => rollouts::run(context, args, format).await,
        }
    }
}

/// Prints rows in aligned columns.
fn print_table<const N: usize>(heads: [&str; N], rows: impl IntoIterator<Item = [String; N]>) {
    say!("{}", table(heads, rows));
}

//! The flag `--yes` of changes that can discard data, and the question that replaces it at a terminal.
//!
//! The hub decides whether a change discards data, and names the amount. The CLI estimates nothing.

use clap::Args;
use fleetline_saved::escape;

use crate::{CliError, preview};

/// The flag of each command whose change can discard data.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct Confirm {
    /// Make the change even if it discards data. Without this flag, the hub names the amount, and the command asks first.
    #[arg(long)]
    pub(crate) yes: bool,
}

/// Shows the hub's refusal, and asks whether to make the change anyway.
pub(crate) fn ask(refusal: &str) -> Result<(), CliError> {
    progress!("{}", escape::line(refusal));
    preview::ask()
}

//! `fleetline functions move-checkpoint`: makes a function repeat or skip records.

use std::time::Duration;

use clap::Args;
use fleetline_client::model::ReadFrom;
use http::Method;

use super::FunctionOf;
use crate::CliError;
use crate::confirmation::Confirm;
use crate::consumer_groups::move_checkpoints;
use crate::output::Format;
use crate::rest::{Call, Rest};
use crate::time::read_from;

/// The hub waits until the function has stopped on all nodes.
const STOP_MAX: Duration = Duration::from_secs(300);

/// The arguments of `functions move-checkpoint`.
#[derive(Args, Debug)]
pub(super) struct MoveCheckpointArgs {
    #[command(flatten)]
    of: FunctionOf,
    /// Where the function continues: earliest, latest, offset:N, time:RFC3339 or time:-10m.
    #[arg(long, value_name = "POSITION", value_parser = read_from)]
    to: ReadFrom,
    /// Only this partition. A move to an offset needs it.
    #[arg(long)]
    partition: Option<u32>,
    #[command(flatten)]
    confirm: Confirm,
}

/// Returns the text to print.
pub(super) async fn run(
    rest: &mut Rest,
    args: MoveCheckpointArgs,
    format: Format,
) -> Result<String, CliError> {
    let MoveCheckpointArgs { of: FunctionOf { app, function }, to, partition, confirm } = args;
    let call =
        Call::new(Method::PATCH, &["hub", "functions", &app, &function, "checkpoints"]).hub_waits(STOP_MAX);
    let moved = move_checkpoints(rest.confirm(confirm), call, to, partition, format).await?;
    if format.is_json() {
        return Ok(moved);
    }
    Ok(format!("{moved}\n`fleetline functions enable {app} {function}` continues from there"))
}

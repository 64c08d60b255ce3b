//! `fleetline device history`: selects the records of a device. The crate's module `history` prints them.

use clap::Args;
use fleetline_client::rest::HistoryQuery;

use super::args::{device_id, module_id};
use crate::CliError;
use crate::history::{self, HistoryArgs, Subject};
use crate::rest::Rest;

#[derive(Args, Debug)]
pub(super) struct DeviceHistoryArgs {
    /// The device.
    #[arg(value_parser = device_id)]
    id: String,
    /// Print events instead of messages: connections, twin changes, the device's creation, its alarms and the outcomes of cloud-to-device messages.
    #[arg(long)]
    events: bool,
    /// Only this module.
    #[arg(long, value_parser = module_id, value_name = "M")]
    module: Option<String>,
    /// Include deleted devices that had this ID.
    #[arg(long)]
    include_deleted: bool,
    #[command(flatten)]
    history: HistoryArgs,
}

pub(super) async fn run(rest: &Rest, args: &DeviceHistoryArgs) -> Result<(), CliError> {
    let mut query = HistoryQuery::device(&args.id);
    if args.events {
        query = query.events(&[]);
    }
    if let Some(module) = &args.module {
        query = query.module(module);
    }
    if args.include_deleted {
        query = query.include_deleted();
    }
    let subject = if args.events { Subject::Events } else { Subject::Telemetry };
    history::run(rest, query, subject, &args.history).await.map_err(|error| match error {
        // The hub's message names its parameter.
        CliError::Failed(text) => CliError::Failed(text.replace("includeDeleted=true", "--include-deleted")),
        error => error,
    })
}

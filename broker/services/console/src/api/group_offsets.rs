//! Resets the offsets of a consumer group of the device stream, or deletes the group. `fleetline_runtime::consumer_groups`
//! does the work.

use fleetline_hub::named_streams::Source;
use fleetline_runtime::consumer_groups::{ChangeError, ConsumerGroups};
use serde_json::{Value, json};

use crate::call::Call;
use crate::console::Console;
use crate::error::ConsoleError;

impl From<ChangeError> for ConsoleError {
    fn from(error: ChangeError) -> ConsoleError {
        match error {
            ChangeError::InUse(text) => ConsoleError::Conflict(text),
            ChangeError::Incomplete(text) => ConsoleError::Incomplete(text),
            ChangeError::Hub(error) => ConsoleError::Hub(error),
        }
    }
}

/// The groups of the device stream.
pub(super) fn groups(console: &Console) -> ConsumerGroups {
    ConsumerGroups::new(console.hub.clone(), console.devices.clone(), Source::Devices)
}

/// `PATCH groups/{group}/offsets`. Answers with the new offsets.
pub(crate) async fn reset(console: &Console, call: &Call, group: String) -> Result<Value, ConsoleError> {
    Ok(groups(console).reset(&group, &call.body).await?)
}

/// `DELETE groups/{group}`: deletes the group's checkpoint in every partition.
pub(crate) async fn delete(console: &Console, group: String) -> Result<Value, ConsoleError> {
    groups(console).delete(&group).await?;
    Ok(json!({}))
}

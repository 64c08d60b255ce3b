//! Checks a command's condition on the ETag of an existing identity or twin.

use fleetline_types::mutant;

use crate::command::Condition;
use crate::error::DeviceError;
use crate::lost_entries::LostEntries;

/// Returns the ETag from which the change continues. It differs from `current` only if lost entries explain the difference.
pub(crate) fn check_tag(
    what: &'static str,
    condition: &Condition,
    current: u64,
    lost: &LostEntries,
) -> Result<u64, DeviceError> {
    match condition.kind {
        Condition::ANY | Condition::UPSERT => Ok(current),
        Condition::TAG if condition.tag == current || mutant("conditions aren't looked at") => Ok(current),
        Condition::TAG if lost.explain_counter(current, condition.tag) => Ok(condition.tag),
        Condition::TAG => Err(DeviceError::Precondition { what, current, expected: condition.tag }),
        kind => Err(DeviceError::invalid(format!("condition {kind} on {what}"))),
    }
}

//! The limits of definitions and runs.

use std::ops::RangeInclusive;

use fleetline_expression::Value;

/// Workflows in one app.
pub const WORKFLOWS_MAX: usize = 100;
/// Triggers in one definition.
pub const TRIGGERS_MAX: usize = 10;
/// Actions in one definition.
pub const ACTIONS_MAX: usize = 500;
/// Levels of actions inside actions.
pub const NESTING_MAX: usize = 16;
/// Variables in one definition.
pub const VARIABLES_MAX: usize = 250;
/// Bytes in the name of an action or trigger, or in a tracking ID.
pub const NAME_BYTES_MAX: usize = 255;
/// Bytes in a definition, a trigger's body, a step's inputs or outputs, or a variable, as JSON.
pub const VALUE_BYTES_MAX: usize = 1_048_576;
/// Bytes in the tracked properties of one step.
pub const TRACKED_BYTES_MAX: usize = 65_536;
/// Runs that `splitOn` starts at once.
pub const SPLIT_MAX: usize = 1000;
/// Bytes in the trigger outputs of all runs that `splitOn` starts at once. They are stored in one log entry.
pub const SPLIT_BYTES_MAX: usize = 2_097_152;
/// Elements of one `Foreach`.
pub const FOREACH_ITEMS_MAX: usize = 100_000;
/// Iterations of one `Foreach` that run at the same time.
pub const FOREACH_WIDTH_MAX: u32 = 50;
/// Iterations of one `Until`.
pub const UNTIL_COUNT_MAX: u32 = 5000;
/// Steps after which a run stores its progress and lets other runs proceed.
pub const TURN_STEPS_MAX: usize = 1000;
/// Bytes of new history after which a run stores its progress.
pub const TURN_BYTES_MAX: usize = 1_048_576;
/// Bytes in the history of one run. Beyond this size, the run fails.
pub const JOURNAL_BYTES_MAX: usize = 16_777_216;
/// Bytes in the results that a run keeps when it is resubmitted from a step. They are stored in one log entry.
pub const RESUBMIT_BYTES_MAX: usize = 3_145_728;
/// Operations of all expressions in a run on mocks.
pub const MOCK_OPERATIONS_MAX: usize = 100_000_000;

/// The size of a value as JSON, or why it can't be stored.
pub(crate) fn measure(what: &str, value: &Value, bytes_max: usize) -> Result<usize, String> {
    let estimate = value.check_size(bytes_max).map_err(|error| format!("{what}: {}", error.message))?;
    // An escaped character takes up to six bytes.
    let bytes = if estimate > bytes_max / 6 { value.to_json().len() } else { estimate };
    if bytes > bytes_max {
        return Err(format!("{what}: {bytes} bytes exceed the limit of {bytes_max} bytes"));
    }
    Ok(bytes)
}

/// A whole number within `range`, or `default` for null.
pub(crate) fn number(
    what: &str,
    value: &Value,
    range: RangeInclusive<u32>,
    default: u32,
) -> Result<u32, String> {
    if value.is_null() {
        return Ok(default);
    }
    let number = value.to_integer().and_then(|number| u32::try_from(number).ok());
    number
        .filter(|number| range.contains(number))
        .ok_or_else(|| format!("{what} must be a whole number from {} to {}", range.start(), range.end()))
}

/// An ISO 8601 duration in milliseconds, or `None` for null. Azure can't run a definition with another spelling.
pub(crate) fn duration(what: &str, value: &Value) -> Result<Option<u64>, String> {
    if value.is_null() {
        return Ok(None);
    }
    let text = value.to_text();
    match fleetline_values::parse_duration(&text) {
        Ok(duration) if text.trim_start().starts_with(['P', 'p', '+']) => {
            Ok(Some(duration.as_millis() as u64))
        }
        _ => Err(format!("{what} must be an ISO 8601 duration, such as PT30S")),
    }
}

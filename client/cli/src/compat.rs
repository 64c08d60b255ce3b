//! Names that earlier releases have published, for programs that were written against them.

use std::time::Duration;

/// [`fleetline_values::parse_duration`] with its error as text.
pub fn duration(text: &str) -> Result<Duration, String> {
    fleetline_values::parse_duration(text).map_err(|error| error.to_string())
}

/// [`fleetline_values::parse_size`] with its error as text.
pub fn bytes(text: &str) -> Result<u64, String> {
    fleetline_values::parse_size(text).map_err(|error| error.to_string())
}

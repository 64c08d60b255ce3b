//! Names that earlier releases have published, for programs that were written against them.

use crate::error::Error;

/// [`fleetline_values::parse_duration`] in milliseconds.
pub fn duration_ms(text: &str) -> Result<u64, Error> {
    let duration = fleetline_values::parse_duration(text).map_err(|error| Error::new(error.to_string()))?;
    Ok(duration.as_millis() as u64)
}

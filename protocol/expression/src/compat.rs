//! Names that earlier releases have published, for programs that were written against them.

use crate::error::Error;
use crate::{Context, Template};

/// [`fleetline_values::parse_duration`] in milliseconds.
pub fn duration_ms(text: &str) -> Result<u64, Error> {
    let duration = fleetline_values::parse_duration(text).map_err(|error| Error::new(error.to_string()))?;
    Ok(duration.as_millis() as u64)
}

impl Template {
    /// Evaluates a condition. Fails if the result is not a boolean.
    pub fn evaluate_bool(&self, context: &mut dyn Context) -> Result<bool, Error> {
        let value = self.evaluate(context)?;
        value
            .as_bool()
            .ok_or_else(|| format!("the condition must be a boolean, but is {}", value.type_name()).into())
    }
}

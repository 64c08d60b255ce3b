//! Booleans.

use crate::InvalidValue;

/// Parses `true`, `yes`, `y`, `on` or `1`, and `false`, `no`, `n`, `off` or `0`, in any case.
///
/// # Errors
/// Any other text, including an empty text.
pub fn parse_bool(text: &str) -> Result<bool, InvalidValue> {
    let is_any = |words: [&str; 5]| words.iter().any(|word| word.eq_ignore_ascii_case(text.trim()));
    if is_any(["true", "yes", "y", "on", "1"]) {
        Ok(true)
    } else if is_any(["false", "no", "n", "off", "0"]) {
        Ok(false)
    } else {
        Err(InvalidValue::new(text, "true or false"))
    }
}

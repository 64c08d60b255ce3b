//! Moments as the SDKs write and read them: ISO 8601 in UTC, seven fractional digits, `Z`.
//!
//! The .NET client takes no other form in a property bag. Moments are milliseconds since 1970; no clock is
//! read here.
//!
//! | form | who wants it |
//! |---|---|
//! | [`format_time`] | all, unless a line below says otherwise |
//! | [`format_offset_time`] | Java, where a file was changed |

pub use fleetline_types::utc::format_time;

/// How Azure IoT Hub writes "never". Readers map it to their own least date.
pub const NEVER: &str = "0001-01-01T00:00:00Z";

/// Writes milliseconds since 1970 as `2026-11-24T06:15:38+00:00`. Java's parser of some moments takes no
/// fraction, and an offset instead of `Z`; the others read this form too.
pub fn format_offset_time(ms_since_epoch: u64) -> String {
    let mut text = format_time(ms_since_epoch);
    text.truncate("2026-11-24T06:15:38".len());
    text + "+00:00"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offset_and_no_fraction() {
        let text = format_offset_time(1_795_500_938_123);
        assert_eq!(text, "2026-11-24T06:15:38+00:00");
        assert_eq!(fleetline_values::parse_time(&text), Ok(1_795_500_938_000));
        assert_eq!(format_offset_time(u64::MAX), "9999-12-31T23:59:59+00:00");
    }
}

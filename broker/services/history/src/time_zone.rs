//! [`Calendar`], the time zone of daily steps and of the times in a spreadsheet.

use fleetline_hub::http::rest::RestError;
use fleetline_routes::parse_time_zone;
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::query::invalid;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// A time zone.
pub(crate) struct Calendar(TimeZone);

impl Calendar {
    /// An empty name is UTC.
    pub(crate) fn new(zone: &str) -> Result<Calendar, RestError> {
        let parsed = match zone {
            "" => Some(TimeZone::UTC),
            name => parse_time_zone(name),
        };
        let expected = "a time zone such as Europe/Berlin, or an offset such as -05:00";
        parsed.map(Calendar).ok_or_else(|| invalid("timeZone", expected, zone))
    }

    /// The start of the step that contains a time. Steps of whole days start at local midnight, and others are aligned to UTC.
    pub(crate) fn step_start(&self, time_ms: u64, step_ms: u64) -> u64 {
        let local = step_ms.is_multiple_of(DAY_MS).then(|| self.first_midnight(time_ms, step_ms)).flatten();
        local.unwrap_or(time_ms - time_ms % step_ms)
    }

    fn first_midnight(&self, time_ms: u64, step_ms: u64) -> Option<u64> {
        let offset_ms = i64::from(self.0.to_offset(timestamp(time_ms)?).seconds()) * 1000;
        let local_ms = time_ms.checked_add_signed(offset_ms)?;
        let midnight = TimeZone::UTC.to_datetime(timestamp(local_ms - local_ms % step_ms)?);
        self.0.to_timestamp(midnight).ok()?.as_millisecond().try_into().ok()
    }

    /// The local time without a zone. By default, LibreOffice takes no other form with a time of day for a date.
    pub(crate) fn spreadsheet_time(&self, time_ms: u64) -> String {
        format!("{:.3}", self.0.to_datetime(timestamp(time_ms).unwrap_or(Timestamp::MAX)))
    }
}

fn timestamp(time_ms: u64) -> Option<Timestamp> {
    Timestamp::from_millisecond(time_ms.try_into().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use fleetline_values::parse_time;

    use super::*;

    #[test]
    fn days_start_at_local_midnight() {
        for (zone, time, start) in [
            ("", "2024-03-31T23:30:00Z", "2024-03-31T00:00:00Z"),
            ("+05:30", "2024-03-31T19:00:00Z", "2024-03-31T18:30:00Z"),
            // This day has 23 hours.
            ("Europe/Berlin", "2024-03-31T21:59:59Z", "2024-03-30T23:00:00Z"),
            ("Europe/Berlin", "2024-03-31T22:00:00Z", "2024-03-31T22:00:00Z"),
            // This day starts at one o'clock.
            ("America/Havana", "2024-03-10T12:00:00Z", "2024-03-10T05:00:00Z"),
            // This day has two midnights.
            ("America/Havana", "2024-11-03T12:00:00Z", "2024-11-03T04:00:00Z"),
        ] {
            let found = Calendar::new(zone).unwrap().step_start(parse_time(time).unwrap(), DAY_MS);
            assert_eq!(found, parse_time(start).unwrap(), "{zone} {time}");
        }
    }
}

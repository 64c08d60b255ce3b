//! Formats UTC timestamps in the Gregorian calendar. No clock is read here.

use jiff::SignedDuration;
use jiff::civil::{self, Date, DateTime};

const EPOCH: Date = civil::date(1970, 1, 1);
/// 9999-12-31T23:59:59.999: later moments have no form with four digits of a year.
const LAST_MS: u64 = 253_402_300_799_999;
/// The calendar repeats after 400 years, which have this many days.
const ERA_DAYS: i64 = 146_097;
/// [`date_of_day`] saturates at this day.
const LAST_DAY: i64 = i64::MAX - 719_468;

/// Writes milliseconds since 1970 as `2026-11-24T06:15:38.1230000Z` (ISO 8601, always seven fractional
/// digits). Moments beyond the year 9999 are written as its end.
pub fn format_time(ms_since_epoch: u64) -> String {
    format!("{}.{:03}0000Z", whole_second(ms_since_epoch), ms_since_epoch.min(LAST_MS) % 1_000)
}

/// Writes milliseconds since 1970 as `Tue, 24 Nov 2026 06:15:38 GMT` (RFC 9110 §5.6.7).
pub fn format_http_date(ms_since_epoch: u64) -> String {
    whole_second(ms_since_epoch).strftime("%a, %d %b %Y %H:%M:%S GMT").to_string()
}

/// The time without its milliseconds. A `jiff::Timestamp` would end a day before the year 9999 does.
fn whole_second(ms_since_epoch: u64) -> DateTime {
    let seconds = ms_since_epoch.min(LAST_MS) / 1_000;
    DateTime::from(EPOCH).saturating_add(SignedDuration::from_secs(seconds.cast_signed()))
}

/// Year, month and day of a day, counted from 1970-01-01. The year may have more than four digits.
pub fn date_of_day(days: i64) -> (i64, u64, u64) {
    let days = days.min(LAST_DAY);
    let date = EPOCH.saturating_add(SignedDuration::from_hours(days.rem_euclid(ERA_DAYS) * 24));
    (days.div_euclid(ERA_DAYS) * 400 + i64::from(date.year()), date.month() as u64, date.day() as u64)
}

#[cfg(test)]
mod tests {
    use fleetline_values::parse_time;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn known_moments() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.0000000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.0000000Z"),
            (1_795_500_938_123, "2026-11-24T06:15:38.1230000Z"),
            (LAST_MS, "9999-12-31T23:59:59.9990000Z"),
        ] {
            assert_eq!(format_time(ms), text);
            assert_eq!(parse_time(text), Ok(ms), "{text}");
        }
        assert_eq!(format_http_date(1_795_500_938_123), "Tue, 24 Nov 2026 06:15:38 GMT");
        assert_eq!(format_time(u64::MAX), "9999-12-31T23:59:59.9990000Z");
    }

    #[test]
    fn extreme_dates() {
        assert_eq!(format_http_date(0), "Thu, 01 Jan 1970 00:00:00 GMT");
        assert_eq!(format_http_date(u64::MAX), "Fri, 31 Dec 9999 23:59:59 GMT");
        assert_eq!((date_of_day(-719_529), date_of_day(2_932_897)), ((-1, 12, 31), (10_000, 1, 1)));
        assert_eq!(date_of_day(i64::MIN), (-25_252_734_927_764_585, 6, 7));
        assert_eq!(date_of_day(i64::MAX), (25_252_734_927_766_554, 9, 25));
    }

    /// Days follow each other without a gap, for 800 years on both sides of 1970.
    #[test]
    fn every_day_follows_the_one_before() {
        let mut before = date_of_day(-292_195);
        for days in -292_194..292_194 {
            let (year, month, day) = date_of_day(days);
            let next_day = (year, month) == (before.0, before.1) && day == before.2 + 1;
            let next_month =
                day == 1 && before.2 >= 28 && year * 12 + month as i64 == before.0 * 12 + before.1 as i64 + 1;
            assert!(next_day || next_month, "{before:?} then {:?}", (year, month, day));
            before = (year, month, day);
        }
        assert_eq!((before, date_of_day(-1)), ((2769, 12, 31), (1969, 12, 31)));
    }

    proptest! {
        #[test]
        fn moments_survive(ms in 0..=LAST_MS) {
            prop_assert_eq!(parse_time(&format_time(ms)), Ok(ms));
        }
    }
}

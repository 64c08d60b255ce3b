//! Formats UTC timestamps in the Gregorian calendar. No clock is read here.

pub use crate::compat::parse_time;

const DAY_MS: u64 = 86_400_000;
/// 9999-12-31T23:59:59.999: later moments have no form with four digits of a year.
const LAST_MS: u64 = 253_402_300_799_999;

/// Writes milliseconds since 1970 as `2026-11-24T06:15:38.1230000Z` (ISO 8601, always seven fractional
/// digits). Moments beyond the year 9999 are written as its end.
pub fn format_time(ms_since_epoch: u64) -> String {
    let ms = ms_since_epoch.min(LAST_MS);
    let (year, month, day) = date_of_day((ms / DAY_MS) as i64);
    let of_day = ms % DAY_MS;
    let hour = of_day / 3_600_000;
    let minute = of_day / 60_000 % 60;
    let second = of_day / 1_000 % 60;
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{:03}0000Z", of_day % 1_000)
}

/// Writes milliseconds since 1970 as `Tue, 24 Nov 2026 06:15:38 GMT` (RFC 9110 §5.6.7).
pub fn format_http_date(ms_since_epoch: u64) -> String {
    const DAYS: [&str; 7] = ["Thu", "Fri", "Sat", "Sun", "Mon", "Tue", "Wed"];
    const MONTHS: [&str; 12] =
        ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
    let days = ms_since_epoch.min(LAST_MS) / DAY_MS;
    let (year, month, day) = date_of_day(days as i64);
    let (weekday, month) = (DAYS[(days % 7) as usize], MONTHS[month as usize - 1]);
    format!("{weekday}, {day:02} {month} {year:04} {} GMT", &format_time(ms_since_epoch)[11..19])
}

/// Year, month and day of a day, counted from 1970-01-01.
///
/// Counts eras of 400 years (146,097 days) from 0000-03-01, so that the leap day is a year's last.
pub fn date_of_day(days: i64) -> (i64, u64, u64) {
    let shifted = days.saturating_add(719_468);
    let era = shifted.div_euclid(146_097);
    let of_era = shifted.rem_euclid(146_097) as u64;
    let year_of_era = (of_era - of_era / 1_460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * of_year + 2) / 153;
    let day = of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    (era * 400 + year_of_era as i64 + i64::from(month <= 2), month, day)
}

/// The inverse of [`date_of_day`] for years of four digits; `None` for days that the calendar doesn't have.
pub fn day_of_date(year: i64, month: u64, day: u64) -> Option<i64> {
    if !(0..=9999).contains(&year) || !(1..=12).contains(&month) || !(1..=31).contains(&day) {
        return None;
    }
    let from_march = year - i64::from(month <= 2);
    let era = from_march.div_euclid(400);
    let year_of_era = from_march.rem_euclid(400) as u64;
    let month_from_march = (month + 9) % 12;
    let of_year = (153 * month_from_march + 2) / 5 + day - 1;
    let of_era = year_of_era * 365 + year_of_era / 4 - year_of_era / 100 + of_year;
    let days = era * 146_097 + of_era as i64 - 719_468;
    (date_of_day(days) == (year, month, day)).then_some(days)
}

#[cfg(test)]
mod tests {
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
            assert_eq!(parse_time(text), Some(ms), "{text}");
        }
        assert_eq!(format_http_date(1_795_500_938_123), "Tue, 24 Nov 2026 06:15:38 GMT");
        assert_eq!(format_time(u64::MAX), "9999-12-31T23:59:59.9990000Z");
    }

    /// Days follow each other without a gap, for 800 years on both sides of 1970, and lead back.
    #[test]
    fn every_day_follows_the_one_before() {
        let mut before = date_of_day(-292_195);
        for days in -292_194..292_194 {
            let (year, month, day) = date_of_day(days);
            let next_day = (year, month) == (before.0, before.1) && day == before.2 + 1;
            let next_month =
                day == 1 && before.2 >= 28 && year * 12 + month as i64 == before.0 * 12 + before.1 as i64 + 1;
            assert!(next_day || next_month, "{before:?} then {:?}", (year, month, day));
            assert_eq!(day_of_date(year, month, day), Some(days));
            before = (year, month, day);
        }
        assert_eq!((before, date_of_day(-1)), ((2769, 12, 31), (1969, 12, 31)));
    }

    proptest! {
        #[test]
        fn moments_survive(ms in 0..=LAST_MS) {
            prop_assert_eq!(parse_time(&format_time(ms)), Some(ms));
        }

        #[test]
        fn no_text_panics(text in any::<String>()) {
            let _ = parse_time(&text);
        }
    }
}

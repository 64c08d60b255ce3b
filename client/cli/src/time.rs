//! Parses and formats start positions, durations and sizes in arguments.

use std::ops::RangeInclusive;

use fleetline_client::model::ReadFrom;
use fleetline_client::{Offset, TimestampMs};
use fleetline_types::utc::date_of_day;
use fleetline_values::{Unit, parse_duration, parse_time};

/// Parses `earliest`, `latest`, `offset:N`, `time:RFC3339` or `time:-10m`.
pub(crate) fn read_from(text: &str) -> Result<ReadFrom, String> {
    let wrong = || format!("{text}: use earliest, latest, offset:N, time:2026-01-31T12:00:00Z or time:-10m");
    match text.split_once(':') {
        None if text == "earliest" => Ok(ReadFrom::Earliest),
        None if text == "latest" => Ok(ReadFrom::Latest),
        Some(("offset", number)) => number.parse().map(|n| ReadFrom::Offset(Offset(n))).map_err(|_| wrong()),
        Some(("time", time)) => match time.strip_prefix('-') {
            Some(ago) => {
                let ago = parse_duration(ago).map_err(|_| wrong())?;
                let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
                let now = now.map_err(|_| "this machine's clock is before 1970".to_owned())?;
                Ok(ReadFrom::Time(TimestampMs(now.saturating_sub(ago).as_millis() as u64)))
            }
            None => parse_time(time).map(|ms| ReadFrom::Time(TimestampMs(ms))).map_err(|_| wrong()),
        },
        _ => Err(wrong()),
    }
}

/// The parser of an integer flag that also takes a duration or a size, such as `--timeout 1min` for 60 seconds.
pub(crate) fn integer<T: TryFrom<u64> + 'static>(
    unit: Unit,
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static {
    move |text: &str| {
        let number = unit.parse(text).map_err(|error| error.to_string())?;
        let allowed = T::try_from(number).ok().filter(|_| range.contains(&number));
        allowed.ok_or_else(|| format!("{number} is not in {range:?}"))
    }
}

/// A duration as [`parse_duration`] reads it, such as `6m`.
pub(crate) fn show_duration(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")];
    let fits = units.into_iter().find(|(unit, _)| ms > 0 && ms.is_multiple_of(*unit));
    let (unit, symbol) = fits.unwrap_or((1, "ms"));
    format!("{}{symbol}", ms / unit)
}

/// Bytes as `parse_size` reads them, in the largest unit that fits evenly.
pub(crate) fn show_bytes(bytes: u64) -> String {
    let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
    let fits = units.into_iter().find(|(_, shift)| bytes > 0 && bytes.trailing_zeros() >= *shift);
    fits.map_or_else(|| bytes.to_string(), |(name, shift)| format!("{}{name}", bytes >> shift))
}

/// `YYYY-MM-DD HH:MM:SS.fff` in UTC.
pub(crate) fn show(time: TimestampMs) -> String {
    let seconds = time.0 / 1000;
    let millis = time.0 % 1000;
    let (year, month, day) = date_of_day((seconds / 86_400) as i64);
    let second = seconds % 86_400;
    let h = second / 3600;
    let min = second / 60 % 60;
    let s = second % 60;
    format!("{year:04}-{month:02}-{day:02} {h:02}:{min:02}:{s:02}.{millis:03}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Times and durations read as people write them, and print back.
    #[test]
    fn times() {
        for (text, ms) in [
            ("1970-01-01T00:00:00Z", 0),
            ("2000-02-29T12:30:45.250Z", 951_827_445_250),
            ("2026-11-24T08:00:00Z", 1_795_507_200_000),
        ] {
            assert_eq!(parse_time(text), Ok(ms));
            assert_eq!(parse_time(&show(TimestampMs(ms))), Ok(ms));
        }
        assert!(matches!(read_from("offset:7"), Ok(ReadFrom::Offset(Offset(7)))));
        assert!(matches!(read_from("time:-5m"), Ok(ReadFrom::Time(_))));
        for bad in ["", "later", "offset:x", "time:yesterday", "time:2026-13-01T00:00:00Z"] {
            assert!(read_from(bad).is_err(), "{bad}");
        }
        assert!(matches!(read_from("time:1970-01-01T01:00:01+01:00"), Ok(ReadFrom::Time(TimestampMs(1000)))));
        assert_eq!(integer::<u32>(Unit::Seconds, 5..=300)("1.5min"), Ok(90));
        for text in ["7d", "36h", "90m", "61s", "1500ms"] {
            assert_eq!(show_duration(parse_duration(text).unwrap().as_millis() as u64), text);
        }
        for text in ["50GiB", "1025MiB", "1000", "0"] {
            assert_eq!(show_bytes(fleetline_values::parse_size(text).unwrap()), text);
        }
        assert!(parse_duration("90").is_err());
    }
}

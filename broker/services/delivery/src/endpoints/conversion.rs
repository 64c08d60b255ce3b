//! Connects the options of endpoints with typed columns to the parsers of `protocol/values` (P43).

use fleetline_routes::parse_time_zone;
use fleetline_routes::setting::{DateOrder, SERVER_ZONE};
use fleetline_values::parse_float;
use fleetline_values::time::{self, TimeReader};

/// The reader for the options `timeZone` and `dateOrder`. It lacks what a PostgreSQL server decides.
///
/// # Errors
/// This node doesn't know the zone.
pub(super) fn time_reader(zone: &str, date_order: DateOrder) -> Result<TimeReader, String> {
    let known =
        |name| parse_time_zone(name).ok_or_else(|| format!("timeZone: {name:?} is not a known time zone"));
    Ok(TimeReader {
        zone: Some(zone).filter(|name| !["", SERVER_ZONE].contains(name)).map(known).transpose()?,
        date_order: match date_order {
            DateOrder::Unknown | DateOrder::Server => None,
            DateOrder::DayFirst => Some(time::DateOrder::DayFirst),
            DateOrder::MonthFirst => Some(time::DateOrder::MonthFirst),
        },
    })
}

/// A float. A number that is too large doesn't become infinity.
pub(super) fn float(text: &str) -> Option<f64> {
    if is_non_finite(text.trim()) { text.trim().parse().ok() } else { parse_float(text) }
}

/// Whether this is a decoder's text for a float that JSON can't express.
pub(super) fn is_non_finite(text: &str) -> bool {
    matches!(text, "NaN" | "Infinity" | "-Infinity")
}

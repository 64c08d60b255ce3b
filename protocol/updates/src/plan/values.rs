//! The values in a rollout's plan. Each is checked when it is read, and is written in a form that reads the same.

use std::time::Duration;

use fleetline_query::Filter;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use serde_json::Number;

use crate::check_name;

/// The name and version of an update, written with a space between them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(try_from = "String", into = "String")]
#[display("{name} {version}")]
pub struct UpdateName {
    /// The name.
    pub name: String,
    /// The version.
    pub version: String,
}

impl UpdateName {
    /// Checks a name and a version.
    ///
    /// # Errors
    /// As [`check_name`].
    pub fn new(name: &str, version: &str) -> Result<UpdateName, String> {
        check_name("update name", name)?;
        check_name("version", version)?;
        Ok(UpdateName { name: name.to_owned(), version: version.to_owned() })
    }
}

impl TryFrom<String> for UpdateName {
    type Error = String;

    fn try_from(text: String) -> Result<UpdateName, String> {
        match text.split_whitespace().collect::<Vec<_>>()[..] {
            [name, version] => UpdateName::new(name, version),
            _ => Err(format!("{text:?} is not an update's name and version, such as \"thermostat 2.4.0\"")),
        }
    }
}

impl From<UpdateName> for String {
    fn from(name: UpdateName) -> String {
        name.to_string()
    }
}

/// A condition on twins.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, derive_more::Into)]
#[serde(try_from = "String", into = "String")]
pub struct Condition {
    #[into]
    text: String,
    filter: Filter,
}

impl Condition {
    /// The parsed condition.
    pub fn filter(&self) -> &Filter {
        &self.filter
    }
}

impl TryFrom<String> for Condition {
    type Error = String;

    fn try_from(text: String) -> Result<Condition, String> {
        let filter = Filter::parse(&text).map_err(|error| format!("invalid condition ({error})"))?;
        Ok(Condition { text, filter })
    }
}

/// A share from 0.01 % to 100 %.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[serde(try_from = "f64", into = "Number")]
#[display("{}%", Number::from(*self))]
pub struct Percent(u16);

impl Percent {
    /// 100 % in the unit of [`Percent::basis_points`].
    pub const ALL_BASIS_POINTS: u64 = 10_000;

    pub(super) const fn whole(percent: u16) -> Percent {
        Percent(percent * 100)
    }

    /// The share in hundredths of a percent.
    pub fn basis_points(self) -> u64 {
        u64::from(self.0)
    }
}

impl TryFrom<f64> for Percent {
    type Error = String;

    fn try_from(percent: f64) -> Result<Percent, String> {
        if !(0.01..=100.0).contains(&percent) {
            return Err(format!("{percent} is not a percentage from 0.01 to 100"));
        }
        Ok(Percent((percent * 100.0).round() as u16))
    }
}

impl From<Percent> for Number {
    fn from(Percent(points): Percent) -> Number {
        let fraction = Number::from_f64(f64::from(points) / 100.0).filter(|_| !points.is_multiple_of(100));
        fraction.unwrap_or_else(|| Number::from(points / 100))
    }
}

/// A duration in whole seconds, from a second to a year.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Period(u64);

impl Period {
    const SECONDS_MAX: u64 = 366 * 86_400;

    pub(super) const fn hour() -> Period {
        Period(3600)
    }

    /// The duration.
    pub fn duration(self) -> Duration {
        Duration::from_secs(self.0)
    }

    /// The duration in milliseconds.
    pub fn millis(self) -> u64 {
        self.0 * 1000
    }
}

impl TryFrom<String> for Period {
    type Error = String;

    fn try_from(text: String) -> Result<Period, String> {
        match fleetline_values::parse_duration(&text).map(|duration| duration.as_secs()) {
            Ok(seconds @ 1..=Period::SECONDS_MAX) => Ok(Period(seconds)),
            _ => Err(format!(
                "{text:?} is not a duration from a second to a year, such as 90s, 10min, 2h or 1d"
            )),
        }
    }
}

impl From<Period> for String {
    fn from(Period(seconds): Period) -> String {
        let units = [(86_400, "d"), (3600, "h"), (60, "min")];
        let (size, unit) =
            units.into_iter().find(|(size, _)| seconds.is_multiple_of(*size)).unwrap_or((1, "s"));
        format!("{}{unit}", seconds / size)
    }
}

/// A number of devices per second, minute or hour.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, derive_more::Into)]
#[serde(try_from = "String", into = "String")]
pub struct Rate {
    #[into]
    text: String,
    per_second: f64,
}

impl Rate {
    /// Devices per second.
    pub fn per_second(&self) -> f64 {
        self.per_second
    }
}

impl TryFrom<String> for Rate {
    type Error = String;

    fn try_from(text: String) -> Result<Rate, String> {
        let (count, unit) = text.split_once('/').unwrap_or((&text, "s"));
        let seconds = match unit.trim() {
            "s" => Some(1.0),
            "m" | "min" => Some(60.0),
            "h" => Some(3600.0),
            _ => None,
        };
        let count = fleetline_values::parse_float(count).filter(|count| *count > 0.0);
        match count.zip(seconds) {
            Some((count, seconds)) => Ok(Rate { per_second: count / seconds, text }),
            None => Err(format!("{text:?} is not a rate, such as 500/s, 2000/min or 100/h")),
        }
    }
}

/// A daily period in local time. It may cross midnight.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Window {
    /// When it opens.
    pub from: TimeOfDay,
    /// When it closes.
    pub to: TimeOfDay,
    /// The time zone; UTC by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<Zone>,
}

impl Window {
    /// Whether the window is open at this time, in milliseconds since 1970.
    pub fn is_open(&self, now_ms: u64) -> bool {
        let Some(now) = i64::try_from(now_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()) else {
            return false;
        };
        let local = self.zone.as_ref().map_or(TimeZone::UTC, |zone| zone.rules.clone()).to_datetime(now);
        let now = TimeOfDay { hour: local.hour(), minute: local.minute() };
        if self.from < self.to {
            self.from <= now && now < self.to
        } else {
            self.from <= now || now < self.to
        }
    }
}

/// A time such as `22:00`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TimeOfDay {
    hour: i8,
    minute: i8,
}

impl TryFrom<String> for TimeOfDay {
    type Error = String;

    fn try_from(text: String) -> Result<TimeOfDay, String> {
        match text.trim().split_once(':').map(|(hour, minute)| (hour.parse(), minute.parse())) {
            Some((Ok(hour @ 0..24), Ok(minute @ 0..60))) => Ok(TimeOfDay { hour, minute }),
            _ => Err(format!("{text:?} is not a time of day from 00:00 to 23:59, such as 22:00")),
        }
    }
}

impl From<TimeOfDay> for String {
    fn from(time: TimeOfDay) -> String {
        format!("{:02}:{:02}", time.hour, time.minute)
    }
}

/// A time zone of the IANA database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Into)]
#[serde(try_from = "String", into = "String")]
pub struct Zone {
    #[into]
    name: String,
    rules: TimeZone,
}

impl TryFrom<String> for Zone {
    type Error = String;

    fn try_from(name: String) -> Result<Zone, String> {
        match TimeZone::get(&name) {
            Ok(rules) => Ok(Zone { name, rules }),
            Err(_) => Err(format!("{name:?} is not a time zone, such as Europe/Berlin or UTC")),
        }
    }
}

//! Functions on timestamps, which are strings in the language.

use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::{Arguments, Function};
use crate::error::Result;
use crate::time::{self, Time, span};
use crate::value::Value;

pub(super) static FUNCTIONS: &[Function] = &[
    Function::new("utcNow", 0..=1, |a| formatted(now(a)?, a, 0)),
    Function::new("addSeconds", 2..=3, |a| add(a, "Second")),
    Function::new("addMinutes", 2..=3, |a| add(a, "Minute")),
    Function::new("addHours", 2..=3, |a| add(a, "Hour")),
    Function::new("addDays", 2..=3, |a| add(a, "Day")),
    Function::new("addToTime", 3..=4, |a| shift(given(a)?, 1, a, 1)),
    Function::new("subtractFromTime", 3..=4, |a| shift(given(a)?, -1, a, 1)),
    Function::new("getFutureTime", 2..=3, |a| shift(now(a)?, 1, a, 0)),
    Function::new("getPastTime", 2..=3, |a| shift(now(a)?, -1, a, 0)),
    Function::new("startOfHour", 1..=2, |a| truncate(a, |time| time.date().at(time.hour(), 0, 0, 0))),
    Function::new("startOfDay", 1..=2, |a| truncate(a, |time| time.start_of_day())),
    Function::new("startOfMonth", 1..=2, |a| truncate(a, |time| time.first_of_month().start_of_day())),
    Function::new("dayOfWeek", 1..=1, |a| {
        Ok(Value::Int(given(a)?.civil.weekday().to_sunday_zero_offset().into()))
    }),
    Function::new("dayOfMonth", 1..=1, |a| Ok(Value::Int(given(a)?.civil.day().into()))),
    Function::new("dayOfYear", 1..=1, |a| Ok(Value::Int(given(a)?.civil.day_of_year().into()))),
    Function::new("ticks", 1..=1, |a| Ok(given(a)?.ticks().into())),
    Function::new("dateDifference", 2..=2, |a| {
        Ok(span::format(Time::parse(a.text(1)?)?.ticks() - given(a)?.ticks(), "c")?.into())
    }),
    Function::new("formatDateTime", 1..=3, |a| formatted(given(a)?, a, 1)).locale_at(2),
    Function::new("parseDateTime", 1..=3, parse_date_time).locale_at(1),
    Function::new("formatTimeSpan", 1..=3, |a| {
        Ok(span::format(span::parse(a.text(0)?)?, format(a, 1)?)?.into())
    })
    .locale_at(2),
    Function::new("convertFromUtc", 2..=3, |a| {
        formatted(given(a)?.convert(&TimeZone::UTC, &zone(a, 1)?)?, a, 2)
    }),
    Function::new("convertToUtc", 2..=3, |a| {
        formatted(given(a)?.convert(&zone(a, 1)?, &TimeZone::UTC)?, a, 2)
    }),
    Function::new("convertTimeZone", 3..=4, |a| {
        formatted(given(a)?.convert(&zone(a, 1)?, &zone(a, 2)?)?, a, 3)
    }),
];

fn now(a: &mut Arguments<'_>) -> Result<Time> {
    Time::from_unix_ticks(a.context.now_ticks())
}

fn given(a: &Arguments<'_>) -> Result<Time> {
    Time::parse(a.text(0)?)
}

fn zone(a: &Arguments<'_>, index: usize) -> Result<TimeZone> {
    time::zone(a.text(index)?)
}

fn format<'a>(a: &Arguments<'a>, index: usize) -> Result<&'a str> {
    Ok(a.optional(index, Arguments::text)?.unwrap_or_default())
}

/// `time` in the format of the argument at `index`.
fn formatted(time: Time, a: &Arguments<'_>, index: usize) -> Result<Value> {
    Ok(time.format(format(a, index)?)?.into())
}

fn add(a: &Arguments<'_>, unit: &str) -> Result<Value> {
    formatted(given(a)?.add(a.integer(1)?, unit)?, a, 2)
}

/// The arguments from `index` on are an interval, its unit and a format.
fn shift(time: Time, sign: i64, a: &Arguments<'_>, index: usize) -> Result<Value> {
    formatted(time.add(a.integer(index)?.saturating_mul(sign), a.text(index + 1)?)?, a, index + 2)
}

fn truncate(a: &Arguments<'_>, start: fn(DateTime) -> DateTime) -> Result<Value> {
    let time = given(a)?;
    formatted(Time { civil: start(time.civil), ..time }, a, 1)
}

fn parse_date_time(a: &mut Arguments<'_>) -> Result<Value> {
    let time = match format(a, 2)? {
        "" => given(a)?,
        format => Time::parse_exact(a.text(0)?, format, now(a)?.civil.date())?,
    };
    Ok(time.format("o")?.into())
}

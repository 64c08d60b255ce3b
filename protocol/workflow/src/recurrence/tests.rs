//! Ticks around changes of daylight saving time, ends of months and start times.

use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::project::parse_json;

fn recurrence(fields: &str) -> Result<Recurrence, String> {
    Recurrence::parse(&parse_json(&format!("{{{fields}}}")).unwrap())
}

/// A Friday. Clocks in Europe go forward on March 29, and back on October 25.
const DEPLOYED: &str = "2026-03-27T10:20:30Z";

/// The fields, and the first three ticks in UTC.
const CASES: &[(&str, &str)] = &[
    ("frequency: 'minute', interval: '45'", "03-27T10:20 03-27T11:05 03-27T11:50"),
    ("frequency: 'Hour', interval: 8, startTime: '2001-01-01T01:00Z'", "03-27T17:00 03-28T01:00 03-28T09:00"),
    ("frequency: 'Hour', interval: 2, schedule: {minutes: [15, 45]}", "03-27T10:20 03-27T10:45 03-27T12:15"),
    ("frequency: 'Day', schedule: {hours: ['18', 6]}", "03-27T10:20 03-27T18:20 03-28T06:20"),
    (
        "frequency: 'Day', startTime: '2020-01-01T02:30', timeZone: 'W. Europe Standard Time'",
        "03-28T01:30 03-29T01:30 03-30T00:30",
    ),
    (
        "frequency: 'Day', startTime: '2026-10-24T02:30', timeZone: 'Europe/Berlin'",
        "10-24T00:30 10-25T00:30 10-26T01:30",
    ),
    (
        "frequency: 'Week', interval: 2, startTime: '2026-04-01', schedule: {weekDays: 'Friday, monday', hours: 9}",
        "04-03T09:00 04-13T09:00 04-17T09:00",
    ),
    ("frequency: 'Month', startTime: '2026-01-31T08:00Z'", "03-31T08:00 04-30T08:00 05-31T08:00"),
    (
        "frequency: 'Month', startTime: '2026-01-01', schedule: {monthDays: [15, -1]}",
        "03-31T00:00 04-15T00:00 04-30T00:00",
    ),
    (
        "frequency: 'Month', startTime: '2026-04-01', schedule: {monthlyOccurrences: [{day: 'Friday', occurrence: -1}]}",
        "04-24T00:00 05-29T00:00 06-26T00:00",
    ),
    ("frequency: 'Day', endTime: '2026-03-29'", "03-27T10:20 03-28T10:20"),
    ("frequency: 'Year', startTime: '2026-02-01', schedule: {monthDays: [30]}", ""),
];

#[test]
fn ticks_follow_the_schedule() {
    let deployed = time::parse_ms(DEPLOYED).unwrap();
    for (fields, expected) in CASES {
        let recurrence = recurrence(fields).unwrap();
        let ticks =
            std::iter::successors(recurrence.first(deployed), |tick| recurrence.next_after(deployed, *tick));
        let ticks: Vec<_> = ticks.take(3).map(|tick| time::format_ms(tick)[5..16].to_owned()).collect();
        assert_eq!(ticks.join(" "), *expected, "{fields}");
        for extreme in [i64::MIN, i64::MAX] {
            assert!(recurrence.next_after(extreme, i64::MAX).is_none());
            assert!(recurrence.last_until(deployed, extreme).is_none_or(|tick| tick <= extreme));
        }
    }
}

#[test]
fn errors_name_the_field() {
    for (fields, expected) in [
        ("interval: 1", "frequency must be"),
        ("frequency: 'Day', interval: 0", "interval: 0 is not"),
        ("frequency: 'Day', intervall: 2", "did you mean interval?"),
        ("frequency: 'Day', count: 2", "recurrence.count is not supported"),
        ("frequency: 'Day', startTime: 'soon'", "startTime: 'soon'"),
        ("frequency: 'Day', timeZone: 'Mars'", "timeZone: there is no"),
        ("frequency: 'Day', schedule: {hours: [24]}", "schedule.hours: 24"),
        ("frequency: 'Day', schedule: {weekDays: ['Monday']}", "schedule.weekDays cannot"),
    ] {
        let error = recurrence(fields).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

proptest! {
    #[test]
    fn searching_forward_and_backward_finds_the_same_ticks((fields, _) in select(CASES), later_ms in 0..40_000_000_000_i64) {
        let (recurrence, deployed) = (recurrence(fields).unwrap(), time::parse_ms(DEPLOYED).unwrap());
        let now = deployed + later_ms;
        let (last, next) = (recurrence.last_until(deployed, now), recurrence.next_after(deployed, now));
        if let Some(last) = last {
            prop_assert!(last <= now);
            prop_assert_eq!(recurrence.next_after(deployed, last), next);
        }
        if let Some(next) = next {
            prop_assert!(next > now);
            prop_assert_eq!(recurrence.last_until(deployed, next), Some(next));
            prop_assert_eq!(recurrence.last_until(deployed, next - 1), last);
        }
    }
}

//! The times that the parser accepts and refuses.

use super::*;

const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

fn in_berlin(text: &str, arrival: &str) -> Result<String, InvalidTime> {
    let reader = TimeReader { zone: Some(TimeZone::posix(BERLIN).unwrap()), date_order: None };
    reader.read(text, parse_time(arrival).unwrap()).map(|time| time.utc.to_string())
}

#[test]
fn all_forms_name_the_same_time() {
    for text in [
        "2026-11-24T06:15:38Z",
        "2026-11-24T06:15:38",
        "2026-11-24 06:15:38.000",
        "2026-11-24T06:15:38,0Z",
        "2026-11-24T06:15:38.000000000000000000001Z",
        "2026-11-24T07:15:38+01:00",
        "2026-11-24T07:15:38+01:00[Europe/Berlin]",
        "2026-11-24T01:15:38-0500",
        "2026-11-24T6:15:38Z",
        "2026-11-24 06:15:38 UTC",
        "2026/11/24 7:15:38,0 AM +01:00",
        "20261124T061538Z",
        "Tue, 24 Nov 2026 06:15:38 GMT",
        "Tue, 24 Nov 26 06:15:38 UT",
        "Tue, 24 Nov 2026 07:15:38 +0100 (CET)",
        "Tue Nov 24 2026 07:15:38 GMT+0100 (Central European Standard Time)",
        "Tuesday, 24-Nov-26 06:15:38 GMT",
        "Tue Nov 24 06:15:38 2026",
        "1795500938",
        " 1795500938000",
        "1.795500938e15",
        "1795500938000000000",
    ] {
        assert_eq!(parse_time(text), Ok(1_795_500_938_000), "{text}");
    }
    assert_eq!(parse_time("20260701"), parse_time("2026-07-01T00:00:00Z"));
    assert_eq!(parse_time("1970-01-02"), Ok(86_400_000));
    assert_eq!(parse_time("9999-12-31T23:59:59.9999999Z"), Ok(253_402_300_799_999));
    assert!(parse_time("0001-01-01T00:00:00Z").is_err());
    assert_eq!(parse_time_saturating("0001-01-01T00:00:00Z"), Ok(0));
}

#[test]
fn a_fraction_keeps_its_nanoseconds() {
    for text in ["2026-07-01T00:00:00.123456789Z", "2026/7/1 0:00:00.123456789", "1782864000.123456789"] {
        let nanos = TimeReader::default().read(text, 0).map(Time::unix_nanos);
        assert_eq!(nanos, Ok(1_782_864_000_123_456_789), "{text}");
    }
}

#[test]
fn a_refusal_has_its_cause() {
    use InvalidTime::*;
    for (cause, texts) in [
        (Unknown, &["", "soon", "2026-02-29T00:00:00Z", "2026-11-24T24:00:00Z", "2026-11-2éT06:15:38"][..]),
        (Unknown, &["20260231", "2026-11-24T06:15:38.12x", "06:15:38"]),
        (AmbiguousDate, &["07/01/2026", "13/01/2026", "Tue, 11/24/26 8:00", "01.07.2026 12:00:00"]),
        (NoUnixTime, &["86400", "0", "-1", "20260131120000", "202601311200", "1e30"]),
        (
            ZoneName,
            &["Wed, 01 Jul 2026 12:00:00 CEST", "Wed, 01 Jul 2026 12:00:00 CST", "2026-07-01 12:00 EST"],
        ),
        (ZoneName, &["2026-11-24T06:15:38[Europe/Berlin]", "2026-11-24 06:15:38 Europe/Berlin"]),
    ] {
        for text in texts {
            assert_eq!(TimeReader::default().read(text, 0), Err(cause), "{text}");
        }
    }
}

#[test]
fn a_date_order_decides_the_meaning() {
    let read = |text: &str, order| {
        TimeReader { zone: None, date_order: Some(order) }.read(text, 0).map(|time| time.utc.to_string())
    };
    for text in ["01/07/2026 12:00", "01-07-26 12:00 PM"] {
        assert_eq!(read(text, DateOrder::DayFirst).as_deref(), Ok("2026-07-01T12:00:00"), "{text}");
        assert_eq!(read(text, DateOrder::MonthFirst).as_deref(), Ok("2026-01-07T12:00:00"), "{text}");
    }
    assert_eq!(read("1.7.2026 12:00:00", DateOrder::DayFirst).as_deref(), Ok("2026-07-01T12:00:00"));
    for text in ["13/01/2026", "01.07.2026"] {
        assert_eq!(read(text, DateOrder::MonthFirst), Err(InvalidTime::Unknown), "{text}");
    }
    assert_eq!(read("2026/01/07", DateOrder::DayFirst).as_deref(), Ok("2026-01-07T00:00:00"));
}

#[test]
fn a_zone_applies_only_without_an_offset() {
    for text in ["2026-07-01 14:00", "2026-07-01T12:00:00Z", "2026-07-01T07:00:00-05:00", "1782907200"] {
        assert_eq!(in_berlin(text, "2027-01-01").as_deref(), Ok("2026-07-01T12:00:00"), "{text}");
    }
}

#[test]
fn a_zone_accepts_only_its_own_abbreviation() {
    let read = |text| in_berlin(text, "2027-01-01");
    assert_eq!(read("Sun, 25 Oct 2026 02:30:00 CEST").as_deref(), Ok("2026-10-25T00:30:00"));
    assert_eq!(read("2026-10-25 02:30:00 CET").as_deref(), Ok("2026-10-25T01:30:00"));
    for text in ["2026-07-01 12:00 CET", "2026-07-01 12:00 JST"] {
        assert_eq!(read(text), Err(InvalidTime::ZoneName), "{text}");
    }
}

#[test]
fn a_repeated_local_time_is_the_instant_nearer_to_its_arrival() {
    for (arrival, expected) in [
        ("2026-10-25T00:29:00Z", "2026-10-25T00:30:00"),
        ("2026-10-25T00:59:00Z", "2026-10-25T00:30:00"),
        ("2026-10-25T01:29:00Z", "2026-10-25T01:30:00"),
        ("2026-10-25T01:31:00Z", "2026-10-25T01:30:00"),
    ] {
        assert_eq!(in_berlin("2026-10-25T02:30:00", arrival).as_deref(), Ok(expected), "{arrival}");
    }
}

#[test]
fn a_skipped_local_time_needs_a_prompt_arrival() {
    let read = |arrival| in_berlin("2026-03-29T02:05:00", arrival);
    assert_eq!(read("2026-03-29T01:05:02Z").as_deref(), Ok("2026-03-29T01:05:00"));
    assert_eq!(read("2026-03-29T00:05:02Z").as_deref(), Ok("2026-03-29T00:05:00"));
    assert_eq!(read("2026-03-29T08:00:00Z"), Err(InvalidTime::Skipped));
}

#[test]
fn azures_protocols_begin_with_the_month() {
    for text in ["11/24/2026 7:15:38 AM +01:00", "Tue, 24 Nov 2026 01:15:38 EST", "2026-11-24T06:15:38Z"] {
        assert_eq!(parse_dotnet_time(text), Ok(1_795_500_938_000), "{text}");
    }
    for text in ["24/11/2026", "1795500938", "Wed, 01 Jul 2026 12:00:00 CEST"] {
        assert!(parse_dotnet_time(text).is_err(), "{text}");
    }
}

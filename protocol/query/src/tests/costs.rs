//! The limit on the work for one row.

use super::row;
use crate::{Filter, Statement, parse_condition};

const REFUSAL: &str = "more than 512 KiB for one row";

fn any_of(test: &str, count: usize) -> String {
    vec![test; count].join(" OR ")
}

fn query(condition: &str) -> String {
    format!("SELECT * FROM devices WHERE {condition}")
}

fn assert_refused(condition: &str) {
    for error in [Filter::parse(condition).unwrap_err(), Statement::parse(&query(condition)).unwrap_err()] {
        assert!(error.message.contains(REFUSAL), "{error}");
    }
}

#[test]
fn every_function_that_reads_a_whole_value_is_counted() {
    for test in [
        "ARRAY_CONTAINS(tags.list, 1)",
        "AS_NUMBER(tags.a) = 1",
        "CONCAT(tags.a, '') = 'x'",
        "CONTAINS(tags.a, '')",
        "INDEX_OF(tags.a, '') = 1",
        "LENGTH(tags.list[0]) = 1",
        "LOWER(tags.a) = 'x'",
        "SUBSTRING(tags.a, 1) = 'x'",
        "UPPER(tags.a) = 'x'",
    ] {
        assert!(Filter::parse(&any_of(test, 128)).is_ok(), "{test}");
        assert_refused(&any_of(test, 129));
    }
    let error = Filter::parse(&format!("{}\n OR LOWER(id)", any_of("LOWER(id)", 128))).unwrap_err();
    assert_eq!((error.line, error.column), (2, 5));
}

#[test]
fn a_large_value_is_counted_at_each_level() {
    let converted = |value: &str| format!("{}{value}{} = 'x'", "UPPER(LOWER(".repeat(30), "))".repeat(30));
    assert!(Filter::parse(&converted("tags.a")).is_ok());
    assert_refused(&converted(&format!("CONCAT({})", ["tags.a"; 15].join(","))));
    assert_refused(&converted("SUBSTRING(CONCAT(tags.a, tags.a, tags.a), 0)"));
    assert_refused(&converted(&format!("'{}'", "ä".repeat(5000))));
}

#[test]
fn all_clauses_share_the_limit() {
    let part = any_of("LOWER(id) = 'x'", 43);
    let text = format!("SELECT COUNT({part}) FROM devices WHERE {part}");
    assert_eq!(Statement::parse(&text).unwrap().cost(), 87);
    let error = Statement::parse(&format!("{text} GROUP BY {part}")).unwrap_err();
    assert!(error.message.contains(REFUSAL), "{error}");
}

#[test]
fn the_basic_subset_is_not_limited() {
    for condition in [
        any_of("STARTS_WITH(id, id)", 700),
        any_of("IS_DEFINED(tags)", 800),
        any_of("tags.site = tags.site", 600),
        format!("id IN [{}]", vec!["'d1'"; 3000].join(",")),
    ] {
        assert!(parse_condition(&condition).unwrap().matches(&row()));
        assert!(Filter::parse(&condition).unwrap().matches(&row()));
        assert_eq!(Statement::parse(&query(&condition)).unwrap().cost(), 0);
    }
}

//! Runs `cases.txt`, and the examples in the manual. A line is `STRING => JSON`, or `STRING => error: PART OF THE MESSAGE`.

use fleetline_expression::{function_names, time};

use crate::integration::evaluate;

const MANUAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/workflow-language.md");

fn check<'a>(lines: impl Iterator<Item = &'a str>) {
    let mut count = 0;
    let mut wrong = Vec::new();
    for line in lines {
        let (text, expected) = line.split_once(" => ").unwrap();
        count += 1;
        match (evaluate(text.trim_end()), expected.strip_prefix("error: ")) {
            (Ok(value), None) if value.to_json() == expected => {}
            (Err(error), Some(part)) if error.to_string().contains(part) => {}
            (found, _) => wrong.push(format!("{line}\n  gave {found:?}")),
        }
    }
    assert!(count > 10);
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn expressions_give_the_expected_results() {
    check(include_str!("cases.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#')));
}

#[test]
fn the_manual_lists_every_function_and_its_examples_hold() {
    let manual = std::fs::read_to_string(MANUAL).unwrap();
    check(manual.lines().filter(|line| line.contains(" => ")));
    let missing: Vec<_> = function_names().filter(|name| !manual.contains(&format!("`{name}("))).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn milliseconds() {
    assert_eq!(time::format_ms(1500), "1970-01-01T00:00:01.5000000Z");
    assert_eq!(time::format_ms(i64::MIN), "0001-01-01T00:00:00.0000000Z");
    assert_eq!(time::format_ms(i64::MAX), "9999-12-31T23:59:59.9999999Z");
    assert_eq!(time::add_ms(0, 2, "minute"), Ok(120_000));
}

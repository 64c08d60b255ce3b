//! No input makes parsing or evaluation panic, and every result survives being stored as JSON.

use fleetline_expression::{FixedContext, Value, call, document, function_names, time};
use proptest::prelude::*;
use proptest::sample::select;

use crate::integration::{evaluate, json};

const EDGES: &str = r#"[null, true, 0, 1, -1, 3, 9223372036854775807, -9223372036854775808, 1e308, 5e-324, -0.5, "", "é😀ß", "-",
    "Month", "UTC+13", "0001-01-01", "9999-12-31T23:59:59.9999999Z", "data:;base64,é", "a:b", [], [1, 2.5], [{"": 1}, "a"], {"": {}},
    {"$content-type": "a", "$content": "/w=="}]"#;

fn argument() -> impl Strategy<Value = Value> {
    prop_oneof![
        6 => select(json(EDGES).items().to_vec()),
        1 => any::<i64>().prop_map(Value::Int),
        1 => any::<f64>().prop_map(Value::Float),
        1 => (-(1_i128 << 95)..1 << 95, 0..=28_u32).prop_map(|(digits, scale)| Value::Decimal(rust_decimal::Decimal::from_i128_with_scale(digits, scale))),
        2 => "[-+0-9.,:eé_x&#; ]{0,12}".prop_map(Value::from),
    ]
}

fn assert_storable(value: &Value) {
    assert_eq!(&json(&value.to_json()), value);
    assert_eq!(&json(&serde_json::to_string(value).unwrap()), value);
}

proptest! {
    #[test]
    fn every_function_takes_any_arguments(arguments in prop::collection::vec(argument(), 1..=4), now_ms: i64) {
        let mut context = FixedContext { now_ms, ..FixedContext::default() };
        for name in function_names() {
            // Inside a real evaluation, decimals come only from functions.
            if let Ok(value) = call(name, &arguments, &mut context) && !arguments.iter().any(|argument| matches!(argument, Value::Decimal(_))) {
                assert_storable(&value);
            }
        }
    }

    #[test]
    fn damaged_expressions_do_not_panic(
        line in select(include_str!("cases.txt").lines().filter_map(|line| line.split_once(" => ")).collect::<Vec<_>>()),
        place: prop::sample::Index,
        removed in 0..3_usize,
        inserted in r"[@{}()\[\]'?.,é😀0-9 \\-]{0,3}",
    ) {
        let mut text: Vec<char> = line.0.chars().collect();
        let start = place.index(text.len());
        text.splice(start..(start + removed).min(text.len()), inserted.chars());
        if let Ok(value) = evaluate(&String::from_iter(text)) {
            assert_storable(&value);
        }
    }

    #[test]
    fn any_format_is_safe(number in argument(), numeric in r"[0#.,;%Ee+'\\é-]{0,10}|[A-Za-z][0-9]{0,3}", format in r"[yMdHhmsfFtKzg%'\\é.]{0,10}|f{6,9}") {
        let call = |name, arguments: &[Value]| call(name, arguments, &mut FixedContext::default()).unwrap_or_default();
        let format = Value::from(format);
        call("formatNumber", &[number, numeric.into()]);
        call("formatTimeSpan", &["-1.02:03:04.5".into(), format.clone()]);
        let text = call("formatDateTime", &["2026-11-30T23:59:58.125Z".into(), format.clone()]);
        call("parseDateTime", &[text, "en-US".into(), format]);
    }

    #[test]
    fn any_document_is_safe(text in r#"[\[\]{}"':,/*\\ué😀0-9x.\n-]{0,24}"#) {
        if let Ok(document) = document::parse(&text) {
            assert_storable(&document.value);
        }
    }

    #[test]
    fn timestamps_read_back(ms in -62_135_596_800_000_i64..253_402_300_800_000) {
        prop_assert_eq!(time::parse_ms(&time::format_ms(ms)), Ok(ms));
    }

    /// Sevenths are never halfway between two results, where the two rules for rounding differ.
    #[test]
    fn fixed_point_agrees_with_the_standard_library(sevenths in 0..10_000_000_u32, decimals in 0..6_usize) {
        let number = f64::from(sevenths) / 7.0;
        prop_assert_eq!(evaluate(&format!("@formatNumber({number:?}, 'F{decimals}')")), Ok(format!("{number:.decimals$}").into()));
    }
}

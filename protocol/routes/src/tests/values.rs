//! Selected values keep their text, or the output has a defect that says why (P43).

use fleetline_iothub::bag::SystemProperty;
use serde_json::json;

use super::{bodies, evaluate, from_device, routes, telemetry};
use crate::{Output, RequestTemplate, Scope, Template};

#[test]
fn a_whole_body_keeps_its_text_or_its_bytes() {
    let rules = routes(json!([{ "select": "$body AS v" }]));
    for text in ["1.10", "89490200001234567890", "12345E67", "1e999", "-0", r#"{"b":1.0,"a":2}"#] {
        assert_eq!(bodies(&rules, &telemetry(text)), [format!(r#"{{"v":{text}}}"#)]);
    }
    assert_eq!(bodies(&rules, &telemetry("007")), [r#"{"v":"007"}"#]);
    assert_eq!(bodies(&rules, &from_device(&[], &[], b"\xff\x00")), [r#"{"v":{"base64":"/wA="}}"#]);
}

#[test]
fn fields_elements_and_templates_keep_their_text() {
    let text = r#"{"v":1.10,"list":[{"sim":89490200001234567890}]}"#;
    let wide: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let rules = routes(json!([
        { "select": "$body.missing ?? $body.v AS v, $body.list[0].sim AS sim" },
        { "each": "$body.list", "condition": "$item.sim > 0", "select": "$body.v, $item.sim" },
    ]));
    let template = Template::parse("${v}/${sim}/${$body.v}").unwrap();
    for message in [telemetry(text), from_device(&[(SystemProperty::ContentEncoding, "utf-16")], &[], &wide)]
    {
        assert_eq!(bodies(&rules, &message), [r#"{"v":1.10,"sim":89490200001234567890}"#; 2]);
        let outputs = evaluate(&rules, &message).0;
        assert_eq!(template.render(&outputs[0]).unwrap(), "1.10/89490200001234567890/1.10");
    }
}

#[test]
fn selecting_from_an_unreadable_body_is_a_defect() {
    let unreadable = [
        (telemetry(r#"{"kw": 1.5, "humidity": NaN}"#), "is not JSON in UTF-8"),
        (telemetry(r#"{"kw": 1.5, "name": "\ud800"}"#), "is not JSON in UTF-8"),
        (from_device(&[], &[], b"{\"kw\": 1.5, \"unit\": \"\xb0C\"}"), "is not JSON in UTF-8"),
        (from_device(&[(SystemProperty::ContentType, "application/cbor")], &[], b"\xa0"), "content type"),
        (from_device(&[(SystemProperty::ContentEncoding, "utf-16")], &[], b"{"), "content encoding"),
    ];
    for route in [
        json!({ "select": "$connectionDeviceId, $body.kw" }),
        json!({ "select": "$body[0] AS first" }),
        json!({ "select": "$body.kw * 2 AS kw" }),
        json!({ "each": "$body.list", "select": "$item AS kw" }),
    ] {
        let rules = routes(json!([route]));
        for (message, reason) in &unreadable {
            let (outputs, counts) = evaluate(&rules, message);
            let defect = outputs[0].defect.as_deref().unwrap_or_default();
            assert!(defect.contains(reason), "{route}: {defect}");
            assert_eq!((outputs.len(), counts[0].1.errors), (1, 1));
        }
    }
}

#[test]
fn an_unreadable_body_is_no_defect_if_only_the_condition_reads_it() {
    let rules = routes(json!([{ "condition": "NOT is_defined($body.kw)", "select": "$body AS state" }]));
    let (outputs, counts) = evaluate(&rules, &telemetry("ON"));
    assert_eq!((outputs[0].defect.as_deref(), counts[0].1.errors), (None, 1));
}

#[test]
fn a_failed_conversion_is_a_defect_that_names_its_field() {
    for (expression, value, cause) in [
        ("AS_NUMBER($body.x)", json!("12,5"), "not a number"),
        ("ROUND(AS_NUMBER($body.x), 1) + 1", json!(""), "not a number"),
        ("ROUND($body.x)", json!(true), "not a number"),
        ("$body.x * 2", json!("much"), "not a number"),
        ("$body.x-1", json!("much"), "not a number"),
        ("-$body.x", json!([1]), "not a number"),
        ("FLOOR($body.x)", json!("NaN"), "not a number"),
        ("1 / $body.x", json!(0), "not a finite number"),
        ("SQRT($body.x)", json!(-1), "not a finite number"),
        ("'id-' || $body.x", json!(7), "not a string"),
        ("SUBSTRING($body.x, 1)", json!(7), "not a string"),
        ("ARRAY_LENGTH($body.x)", json!("[]"), "not an array"),
        ("FROM_BASE64($body.x)", json!("?"), "not Base64"),
        ("HEX_TO_NUMBER($body.x)", json!("xy"), "not a hexadecimal number"),
        ("TO_UTC($body.x, 'Europe/London')", json!("01/07/2026 12:00:00"), "date is ambiguous"),
        ("TO_UTC($body.x, 'Europe/Berlin')", json!("2026-03-29 02:30"), "skips this local time"),
        ("TO_UTC('2026-07-01', $body.x)", json!(null), "is missing"),
        ("TO_UNIXTIME($body.x)", json!("Wed, 01 Jul 2026 12:00:00 CEST"), "name of its time zone"),
        ("FORMAT_TIME($body.x, '%F')", json!(86400), "not a Unix time"),
        ("FROM_UNIXTIME($body.x)", json!(20_260_701), "not a Unix time"),
        ("FROM_UNIXTIME($body.x, 's')", json!(1_782_864_000_000_u64), "outside the years"),
        ("AS_NUMBER($body.x) > 30", json!("31,5"), "not a number"),
        ("CASE WHEN AS_NUMBER($body.x) > 30 THEN 'hot' ELSE $body.other END", json!("31,5"), "not a number"),
        ("COALESCE(AS_NUMBER($body.x), $body.missing)", json!("12,5"), "not a number"),
        ("$body.missing ?? AS_NUMBER($body.x)", json!("12,5"), "not a number"),
    ] {
        let rules = routes(json!([{ "select": format!("$body.other, {expression} AS v") }]));
        let (outputs, counts) = evaluate(&rules, &telemetry(&json!({ "x": value, "other": 1 }).to_string()));
        let defect = outputs[0].defect.as_deref().unwrap_or_default();
        assert!(
            defect.contains("can't compute v from $body.x: ") && defect.contains(cause),
            "{expression}: {defect}"
        );
        assert_eq!((outputs.len(), counts[0].1.errors), (1, 1), "{expression}");
    }
}

#[test]
fn a_missing_value_and_a_handled_failure_are_no_defects() {
    for (expression, expected) in [
        ("ROUND($body.none) + $body.missing", "{}"),
        ("TO_UTC($body.missing, $body.missing)", "{}"),
        ("UPPER($body.none) || 'a'", "{}"),
        ("AS_NUMBER($body.x) ?? null", r#"{"v":null}"#),
        ("COALESCE(AS_NUMBER($body.x), $body.x)", r#"{"v":"off"}"#),
        ("CASE WHEN IS_NUMBER(AS_NUMBER($body.x)) THEN $body.x * 2 ELSE 0 END", r#"{"v":0}"#),
        ("IS_NUMBER($body.x) AND $body.x * 2 > 1", r#"{"v":false}"#),
        ("$body.x-1", r#"{"v":1.10}"#),
    ] {
        let rules = routes(json!([{ "select": format!("{expression} AS v") }]));
        let (outputs, counts) = evaluate(&rules, &telemetry(r#"{"x":"off","x-1":1.10,"none":null}"#));
        assert_eq!((&outputs[0].defect, counts[0].1.errors), (&None, 0), "{expression}");
        assert_eq!(outputs[0].body(), expected, "{expression}");
    }
}

#[test]
fn a_failed_conversion_affects_only_its_item() {
    let rules = routes(json!([{ "each": "$body.list", "select": "ROUND($item) AS v" }]));
    let message = telemetry(r#"{"list":[1.2,"off","3.5"]}"#);
    let outputs = evaluate(&rules, &message).0;
    let defects: Vec<_> = outputs.iter().map(|output| (output.scope, output.defect.is_some())).collect();
    assert_eq!(defects, [(Scope::Element(0), false), (Scope::Element(1), true), (Scope::Element(2), false)]);
    assert_eq!(
        (outputs[1].stored_body(), outputs[2].body()),
        (message.record.body.clone(), &r#"{"v":4}"#.into())
    );

    let large = json!({ "list": vec!["off"; 100], "padding": "x".repeat(100_000) }).to_string();
    let outputs = evaluate(&rules, &telemetry(&large)).0;
    assert_eq!((outputs.len(), outputs[0].scope, outputs[0].defect.is_some()), (1, Scope::Route, true));
}

#[test]
fn a_template_refuses_a_failed_conversion() {
    let output = Output::new(telemetry(r#"{"x":"12,5"}"#));
    let webhook = serde_json::from_value(json!({ "body": r#"{"v":${AS_NUMBER($body.x)}}"# })).unwrap();
    let of_request = RequestTemplate::of(&webhook).unwrap().unwrap().render(&output).unwrap_err();
    let of_topic = Template::parse("t/${$body.x * 2 > 1}").unwrap().render(&output).unwrap_err();
    for error in [of_request, of_topic] {
        assert!(error.starts_with("the template can't convert $body.x: "), "{error}");
    }
}

#[test]
fn a_body_with_an_unpaired_surrogate_is_not_passed_on_as_json() {
    let is_json = |body: &str| Output::new(telemetry(body)).json_body().is_some();
    for body in [r#""\ud83d\ude00""#, r#""\\ud800""#, r#""\u00e9\n""#] {
        assert!(is_json(body), "{body}");
    }
    for body in [r#""\ud83d""#, r#""\uDE00""#, r#""\ud83d\u0041""#] {
        assert!(!is_json(body), "{body}");
    }
}

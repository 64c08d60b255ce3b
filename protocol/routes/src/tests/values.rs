//! Selected values keep their text, or the output has a defect that says why (P43).

use fleetline_iothub::bag::SystemProperty;
use serde_json::json;

use super::{bodies, evaluate, from_device, routes, telemetry};
use crate::{Output, Template};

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
fn a_body_with_an_unpaired_surrogate_is_not_passed_on_as_json() {
    let is_json = |body: &str| Output::new(telemetry(body)).json_body().is_some();
    for body in [r#""\ud83d\ude00""#, r#""\\ud800""#, r#""\u00e9\n""#] {
        assert!(is_json(body), "{body}");
    }
    for body in [r#""\ud83d""#, r#""\uDE00""#, r#""\ud83d\u0041""#] {
        assert!(!is_json(body), "{body}");
    }
}

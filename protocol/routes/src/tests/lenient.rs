//! Routes to an endpoint with lenient data rules, compared with the same routes to a strict endpoint.

use super::*;
use crate::setting::DataRules;
use crate::testing::test_all;

fn routing(mut route: Value, data_rules: &str) -> Value {
    route["name"] = json!("r");
    route["endpointNames"] = json!(["e"]);
    let endpoints = json!({ "e": { "kind": "webhook", "dataRules": data_rules } });
    json!({ "routes": [route], "endpoints": endpoints, "builtIn": "routed" })
}

/// The bodies for a strict and for a lenient endpoint. A defect is shown as `dead letter`.
fn delivered(route: &Value, body: &[u8]) -> [String; 2] {
    let shown = |output: &Output| match output.defect {
        Some(_) => "dead letter".to_owned(),
        None => String::from_utf8_lossy(output.body()).into_owned(),
    };
    ["strict", "lenient"].map(|data_rules| {
        let message = from_device(&[], &[("level", "high")], body);
        let (outputs, _) = evaluate(&rules(routing(route.clone(), data_rules), "e"), &message);
        outputs.iter().map(shown).collect()
    })
}

#[test]
fn the_fields_of_an_unreadable_body_are_missing() {
    let select = json!({ "select": "level, $body.temp" });
    assert_eq!(delivered(&select, b"door open"), ["dead letter", r#"{"level":"high"}"#]);
    let each = json!({ "each": "$body.list", "select": "$item AS n" });
    assert_eq!(delivered(&each, b"door open"), ["dead letter", ""]);
    let whole = json!({ "select": "$body AS v" });
    assert_eq!(delivered(&whole, b"\xff"), [r#"{"v":{"base64":"/w=="}}"#, "{}"]);
    assert_eq!(delivered(&whole, b"ON"), [r#"{"v":"ON"}"#; 2]);
}

#[test]
fn values_lose_their_spelling() {
    let body = r#"{"v":1.10,"list":[{"b": 1e1, "a": 0}]}"#;
    let route = json!({ "each": "$body.list", "select": "$body.v, $item AS i" });
    let expected = [r#"{"v":1.10,"i":{"b": 1e1, "a": 0}}"#, r#"{"v":1.1,"i":{"a":0,"b":10.0}}"#];
    assert_eq!(delivered(&route, body.as_bytes()), expected);

    let template = Template::parse("t/${$body.v}").unwrap().with_data_rules(DataRules::Lenient);
    assert_eq!(template.render(&Output::new(telemetry(body))).unwrap(), "t/1.1");
}

#[test]
fn a_hyphen_before_a_digit_only_subtracts() {
    let body = br#"{"n":3,"s-1":9,"s-01":1,"list":[{"s-1":8}]}"#;
    let select = "$body.n-1 AS a, $body.s-1 AS b, $item.s-1 AS c, $body.s-01 AS d";
    let route = json!({ "each": "$body.list", "select": select });
    assert_eq!(delivered(&route, body), [r#"{"a":2,"b":9,"c":8,"d":1}"#, r#"{"a":2,"d":1}"#]);

    let (template, output) =
        (Template::parse("${$body.s-1 + 0}").unwrap(), Output::new(telemetry(r#"{"s-1":9}"#)));
    assert_eq!(template.render(&output).unwrap(), "9");
    assert!(template.with_data_rules(DataRules::Lenient).render(&output).is_err());
}

#[test]
fn only_the_parts_of_a_twin_ignore_case() {
    let select = "$twin.tags.Site AS a, $twin.properties.desired.Limit AS b, $twin.Tags.site AS c, \
        $twin.Properties.Desired.limit AS d";
    let expected = [r#"{"a":"b","b":80,"c":"b","d":80}"#, r#"{"c":"b","d":80}"#];
    assert_eq!(delivered(&json!({ "select": select }), b"{}"), expected);
}

#[test]
fn the_work_for_the_items_of_each_has_no_limit() {
    let body = json!({ "list": vec![0; 1000], "s": "x".repeat(200_000) }).to_string();
    let route = json!({ "each": "$body.list", "select": "$body.s = $body.s AS v" });
    assert_eq!(delivered(&route, body.as_bytes()), ["dead letter".to_owned(), r#"{"v":true}"#.repeat(1000)]);
}

#[test]
fn the_fallback_route_and_route_tests_use_the_data_rules_of_each_route() {
    for (data_rules, route, fallbacks) in [("strict", "r", 0), ("lenient", "$fallback", 1)] {
        let routing = routing(json!({ "condition": "$twin.tags.Site = 'b'" }), data_rules);
        assert_eq!(bodies(&rules(routing.clone(), "events"), &telemetry("{}")).len(), fallbacks);

        let request = json!({ "twin": twin() }).to_string();
        let routing: Routing = serde_json::from_value(routing).unwrap();
        let answer = test_all(&routing, request.as_bytes(), TimestampMs(0)).unwrap();
        assert_eq!(answer["routes"][0]["properties"]["name"], route);
    }
}

//! The options of an endpoint that change its outputs, and the tags that keep InfluxDB's points apart.

use fleetline_batch::limits::PROPERTY_BYTES_MAX;
use fleetline_iothub::bag::internal::KAFKA_HEADER_REST;

use super::*;
use crate::{Aggregation, Window};

fn rules_of(mut route: Value, endpoint: &Value) -> Rules {
    route["name"] = json!("r");
    route["endpointNames"] = json!(["e"]);
    rules(json!({ "routes": [route], "endpoints": { "e": endpoint } }), "e")
}

fn influx(tags: &[&str]) -> Value {
    json!({ "kind": "influxdb", "timeField": "t", "tags": tags })
}

/// The added tags of each output.
fn tags(outputs: &[Output]) -> Vec<String> {
    let of = |output: &Output| {
        output.tags.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>()
    };
    outputs.iter().map(|output| of(output).join(" ")).collect()
}

#[test]
fn a_body_that_is_not_json_has_no_fields_if_the_endpoint_allows_it() {
    let delivered = |route: Value| {
        [false, true].map(|is_allowed| {
            let rules = rules_of(route.clone(), &json!({ "kind": "webhook", "allowNonJson": is_allowed }));
            let outputs = evaluate(&rules, &from_device(&[], &[("level", "high")], b"door open")).0;
            let shown = |output: &Output| match output.defect {
                Some(_) => "dead letter".to_owned(),
                None => String::from_utf8_lossy(output.body()).into_owned(),
            };
            outputs.iter().map(shown).collect::<String>()
        })
    };
    assert_eq!(delivered(json!({ "select": "level, $body.temp" })), ["dead letter", r#"{"level":"high"}"#]);
    assert_eq!(delivered(json!({ "each": "$body.list", "select": "$item AS n" })), ["dead letter", ""]);
}

#[test]
fn a_point_names_its_sender_unless_a_tag_does() {
    let body = r#"{"t":1782864000,"site":"b","id":"pump"}"#;
    let of_module = from_device(&[(SystemProperty::ConnectionModuleId, "m")], &[], body.as_bytes());
    let (device, topic) = (telemetry(body), published("meter/a\\b/7", body));
    let of_component = from_device(&[(SystemProperty::Component, "c")], &[], body.as_bytes());
    let measured = |name: &str| json!({ "kind": "influxdb", "timeField": "t", "measurement": name });
    let without_sender = json!({ "kind": "influxdb", "timeField": "t", "senderTag": false });
    for (message, select, endpoint, expected) in [
        (&device, "$connectionDeviceId AS d", influx(&[]), "sender=pump"),
        (&device, "$connectionDeviceId AS d, $body.site", influx(&["site"]), "sender=pump"),
        (&device, "$connectionDeviceId AS d, $body.site", influx(&["site", "d"]), ""),
        (&device, "$body.id", influx(&["id"]), "sender=pump"),
        (&device, "$body.id AS sender", influx(&[]), "sender_=pump"),
        (&device, "$body.site", without_sender, ""),
        (&device, "$body.site", json!({ "kind": "influxdb" }), ""),
        (&of_module, "$connectionDeviceId AS d", influx(&["d"]), "module=m"),
        (&of_component, "$connectionDeviceId AS d", influx(&["d"]), "component=c"),
        (&of_component, "$connectionDeviceId AS d, $dt-subject AS c", influx(&["d", "c"]), ""),
        (&device, "$connectionDeviceId AS d, $body.id", influx(&["id"]), "sender=pump"),
        (&device, "LOWER($connectionDeviceId) AS d", influx(&["d"]), "sender=pump"),
        (&device, "$connectionDeviceId AS d", measured("of_${d}"), ""),
        (&device, "$body.site", measured("${$connectionDeviceId}"), ""),
        (&topic, "$topic AS a", influx(&["a"]), ""),
        (&topic, "$topic[1] AS a", influx(&["a"]), "sender=meter/a%5Cb/7"),
        (&topic, "$topic[1] AS a, $topic[2] AS b", influx(&["a", "b"]), ""),
        (&topic, "$topic[2] AS b", influx(&["b"]), "sender=meter/a%5Cb/7"),
    ] {
        let mut route = json!({ "select": format!("$body.t, {select}") });
        if message.origin == Origin::Topics {
            (route["source"], route["filter"]) = (json!("Topics"), json!("meter/+/#"));
        }
        assert_eq!(
            tags(&evaluate(&rules_of(route, &endpoint), message).0),
            [expected],
            "{select}: {endpoint}"
        );
    }
}

#[test]
fn a_value_that_equals_a_level_of_the_topic_does_not_name_the_sender() {
    let route = json!({ "source": "Topics", "filter": "plant/+/+", "select": "$body.t, $topic[1] AS line, $body.phase" });
    let message = published("plant/1/2", r#"{"t":1782864000,"phase":2}"#);
    assert_eq!(
        tags(&evaluate(&rules_of(route, &influx(&["line", "phase"])), &message).0),
        ["sender=plant/1/2"]
    );
}

#[test]
fn an_item_has_its_own_key_whatever_the_other_items_are() {
    let body =
        r#"{"t":1782864000,"list":[{"v":"n/a"},{"v":2},{"v":2}],"bus":{"a":[1,1],"b":[1]},"one":[{"v":1}]}"#;
    for (each, value, expected) in [
        ("$body.list", "$item.v * 1", &["", "item=1", "item=2"][..]),
        ("$body.list", "AS_NUMBER($item.v) ?? -1", &["item=0", "item=1", "item=2"]),
        ("$body.one", "$item.v", &["item=0"]),
        ("$body.bus.*[*]", "$item", &["item=a.0", "item=a.1", "item=b.0"]),
    ] {
        let route =
            json!({ "each": each, "select": format!("$connectionDeviceId AS d, $body.t, {value} AS v") });
        assert_eq!(
            tags(&evaluate(&rules_of(route, &influx(&["d"])), &telemetry(body)).0),
            expected,
            "{each}"
        );
    }
}

#[test]
fn items_with_their_own_time_or_tags_have_their_key_if_they_share_a_point() {
    let list = json!([
        { "t": 1_782_864_000, "v": "n/a" }, { "t": "2026-07-01T00:00:00Z", "v": 1 }, { "t": 2, "v": 2 }, { "t": 2, "v": 2 },
        { "t": 2, "v": 5, "of": { "id": "x" } }, { "t": 3, "v": 6 }, { "v": 7 }, { "v": 8 },
    ]);
    let message = telemetry(&json!({ "list": list }).to_string());
    for (value, first) in [("$item.v * 1", ""), ("AS_NUMBER($item.v) ?? -1", "item=0")] {
        let select = format!("$connectionDeviceId AS d, $item.t, {value} AS v, $item.of");
        let rules = rules_of(json!({ "each": "$body.list", "select": select }), &influx(&["d", "of_id"]));
        let outputs = evaluate(&rules, &message).0;
        assert_eq!(tags(&outputs), [first, "item=1", "item=2", "item=3", "", "", "", ""]);
        let stored: Output = serde_json::from_value(json!(outputs[2])).unwrap();
        assert_eq!(stored.tags, outputs[2].tags);
    }
}

#[test]
fn routes_that_would_overwrite_each_other_are_named() {
    for (second, expected) in [("$body.b AS v", ["route=a", "route=b"]), ("$body.b", [""; 2])] {
        let routes = [("a", "$body.a AS v"), ("b", second)].map(|(name, value)| {
            json!({ "name": name, "endpointNames": ["e"], "select": format!("$connectionDeviceId AS d, $body.t, {value}") })
        });
        let rules = rules(json!({ "routes": routes, "endpoints": { "e": influx(&["d"]) } }), "e");
        assert_eq!(tags(&evaluate(&rules, &telemetry(r#"{"t":1782864000,"a":1,"b":2}"#)).0), expected);
    }
}

#[test]
fn the_result_of_a_window_names_its_group_unless_a_tag_does() {
    let select = "$connectionDeviceId AS d, $windowStart AS t, $item.name, 'a' AS c, AVG($item.v) AS v";
    let route = json!({ "window": "10s", "each": "$body.list", "groupBy": "$item.name", "select": select });
    let message = telemetry(r#"{"list":[{"name":"a","v":1},{"name":"b","v":1},{"v":1}]}"#);
    for (labels, expected) in [(&["d", "c"][..], ["group=a", "group=b", ""]), (&["d", "name"], [""; 3])] {
        let (rules, inputs) = (rules_of(route.clone(), &influx(labels)), Inputs::default());
        let window = Window::at(message.enqueued, 10_000);
        let (mut aggregation, mut outputs) = (Aggregation::new(window, usize::MAX), Vec::new());
        aggregation.add(&rules, &message, inputs, true);
        let results = aggregation.finish().0;
        window.append_outputs(&rules, &message, inputs, &results, &mut outputs);
        assert_eq!(tags(&outputs), expected);
        assert!(outputs.iter().all(|output| output.replaces_point));
    }
}

#[test]
fn tags_can_name_the_added_sender() {
    let message = published("meter/7", r#"{"t":1782864000,"v":1}"#);
    for (select, expected) in
        [("$body.t, $body.v", "sender=meter/7"), ("$body.t, $body.v AS sender", "sender_=meter/7")]
    {
        let rules = rules_of(
            json!({ "source": "Topics", "filter": "meter/+", "select": select }),
            &influx(&["sender"]),
        );
        let outputs = evaluate(&rules, &message).0;
        assert_eq!((tags(&outputs), outputs[0].replaces_point), (vec![expected.to_owned()], false));
    }
}

#[test]
fn a_long_kafka_header_is_read_whole() {
    let first = vec![b'x'; PROPERTY_BYTES_MAX];
    let system: [(u8, &[u8]); 1] = [(KAFKA_HEADER_REST, b"\x01yz")];
    let properties: [(&[u8], &[u8]); 2] = [(b"short", b"a"), (b"trace", &first)];
    let record = RecordRef { system: &system, properties: &properties, ..RecordRef::default() };
    let output = Output::new(message(Origin::Stream("ledger".into()), &record));
    let whole = "x".repeat(PROPERTY_BYTES_MAX) + "yz";
    assert!(output.to_json()["properties"] == json!({ "short": "a", "trace": whole }));
    assert!(output.message.property("trace").is_some_and(|value| value == whole));
}

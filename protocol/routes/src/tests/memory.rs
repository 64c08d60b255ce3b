//! The budget of memory and work for one message.

use super::*;
use crate::budget::{Budget, TURN, within};
use crate::row::MessageRow;
use crate::setting::Decode;
use crate::{Birth, JsonText, RequestTemplate};

const LIMIT: usize = 1 << 20;

/// This takes 6 MB when it is parsed.
fn small_objects() -> String {
    format!(r#"{{"id":1,"list":[{}]}}"#, vec![r#"{"v":0}"#; 10_000].join(","))
}

fn outputs(route: &Value, body: &str, parse_bytes_max: usize) -> Vec<Output> {
    let (mut outputs, inputs) = (Vec::new(), Inputs { parse_bytes_max, ..Inputs::default() });
    routes(json!([route])).evaluate(&telemetry(body), inputs, &mut outputs, &mut Counts::default());
    outputs
}

#[test]
fn a_body_that_does_not_fit_is_a_defect_and_never_a_missing_value() {
    for route in [
        json!({ "condition": "$body.id = 1" }),
        json!({ "condition": "NOT IS_DEFINED($body.other)" }),
        json!({ "select": "$body.id" }),
        json!({ "each": "$body.list", "condition": "$item.v = 1", "select": "$item.v" }),
    ] {
        let refused = outputs(&route, &small_objects(), LIMIT);
        assert_eq!((refused.len(), refused[0].scope), (1, Scope::Message), "{route}");
        assert!(refused[0].defect.as_ref().unwrap().contains("memory limit"), "{route}");

        let forms = |limit| -> Vec<Value> {
            let outputs = outputs(&route, &small_objects(), limit);
            outputs.into_iter().map(|output| serde_json::to_value(output).unwrap()).collect()
        };
        assert_eq!(forms(16 * LIMIT), forms(usize::MAX), "{route}");
    }
}

#[test]
fn a_large_body_that_takes_little_memory_is_routed() {
    let (text, csv) = (json!({ "id": 1, "s": "{[,:".repeat(50_000) }).to_string(), "1,".repeat(100_000));
    for (route, body) in [
        (json!({ "condition": "$body.id = 1", "select": "$body.s" }), text),
        (json!({ "condition": "STARTS_WITH($body, '1,')", "select": "$body AS csv" }), csv),
        (json!({ "condition": "$connectionDeviceId = 'pump' OR $body.id = 1" }), small_objects()),
    ] {
        let defects: Vec<_> = outputs(&route, &body, LIMIT).into_iter().map(|output| output.defect).collect();
        assert_eq!(defects, [None], "{route}");
    }
}

#[test]
fn templates_and_flattening_keep_the_limit() {
    let topic = Template::parse("n/${$body.id ?? 0}").unwrap();
    let webhook = json!({ "body": r#"{"n":${$body.id + 1}}"# });
    let request = RequestTemplate::of(&serde_json::from_value(webhook).unwrap()).unwrap().unwrap();
    let output = outputs(&json!({}), &small_objects(), LIMIT).remove(0);
    for reason in
        [topic.render(&output).err(), request.render(&output).err(), output.with_fields(|_| ()).err()]
    {
        assert!(reason.unwrap().contains("memory limit"));
    }
    let output = outputs(&json!({}), &small_objects(), 16 * LIMIT).remove(0);
    assert_eq!((topic.render(&output).unwrap().as_str(), output.with_fields(|_| ()).err()), ("n/1", None));

    let selected = Output { selected: Some(small_objects().into()), parse_bytes_max: LIMIT, ..output };
    assert!(Template::parse("${id + 1}").unwrap().render(&selected).unwrap_err().contains("memory limit"));
}

#[test]
fn flattening_takes_turns_with_large_bodies() {
    let template = Template::parse("${$body.id + 1}").unwrap();
    for (limit, is_large) in [(16 * LIMIT, true), (256 * LIMIT, false), (usize::MAX, false)] {
        let output = outputs(&json!({}), &small_objects(), limit).remove(0);
        let seen = output.with_fields(|_| (template.render(&output), TURN.is_owned_by_current_thread()));
        assert_eq!(seen, Ok((Ok("2".to_owned()), is_large)));
        assert!(!TURN.is_owned_by_current_thread());
    }
}

#[test]
fn a_small_body_that_decodes_to_many_values_takes_turns() {
    // An array of 10,000 empty objects in CBOR.
    let message = from_device(&[], &[], &[vec![0x99_u8, 0x27, 0x10], vec![0xa0; 10_000]].concat());
    let text = format!("[{}]", vec!["{}"; 10_000].join(","));
    for (limit, is_large) in [(16 * LIMIT, true), (usize::MAX, false)] {
        for decoded in [None, Some(text.clone().into())] {
            let output = Output { decode: Some(Decode::Cbor), decoded, ..Output::new(message.clone()) };
            let seen = within(limit, |budget| {
                let is_read = MessageRow::of_output(&output, budget).body().is_ok();
                (is_read, TURN.is_owned_by_current_thread())
            });
            assert_eq!(seen, (true, is_large));
        }
    }
}

#[test]
fn more_threads_get_no_more_memory() {
    for workers in [2, 8, 64] {
        let (budget, share) = (Budget::small(LIMIT, workers), LIMIT / 4 / workers);
        assert!(budget.has_room(share) && !budget.has_room(share + 1), "{workers}");
    }
}

#[test]
fn a_repeated_evaluation_counts_and_delivers_once() {
    let rules = routes(json!([{ "select": "1 AS one" }, { "condition": "$body.id = 1" }]));
    let (mut outputs, mut counts) = (Vec::new(), Counts::default());
    let inputs = Inputs { parse_bytes_max: 16 * LIMIT, ..Inputs::default() };
    rules.evaluate(&telemetry(&small_objects()), inputs, &mut outputs, &mut counts);
    let made: Vec<_> = outputs.iter().map(|output| (output.index, output.defect.is_some())).collect();
    assert_eq!(made, [(0, false), (1, false)]);
    let once = RouteCount { matched: 1, errors: 0 };
    assert_eq!(counts.iter().collect::<Vec<_>>(), [("0", once), ("1", once)]);
}

#[test]
fn the_lists_of_a_sparkplug_payload_count() {
    // 50,000 empty metrics.
    let payload = [0x12_u8, 0].repeat(50_000);
    let rules = routes(json!([{ "source": "Topics", "filter": "#", "decode": "sparkplug" }]));
    let outgoing = Outgoing { topic: "spBv1.0/g/NDATA/e", payload: &payload, ..Outgoing::default() };
    let message = message(Origin::Topics, &outgoing.record(TimestampMs(0)));
    for (parse_bytes_max, reason) in [(LIMIT, "memory limit"), (16 * LIMIT, "a metric has no name")] {
        let (mut outputs, inputs) = (Vec::new(), Inputs { parse_bytes_max, ..Inputs::default() });
        rules.evaluate(&message, inputs, &mut outputs, &mut Counts::default());
        assert!(outputs[0].defect.as_ref().unwrap().contains(reason), "{:?}", outputs[0].defect);
    }
}

#[test]
fn a_large_birth_is_read_with_the_whole_budget() {
    // One metric named `a`, and a `body` of 1 MiB.
    let metric = vec![0x12_u8, 3, 0x0a, 1, b'a'];
    let large = [metric.clone(), vec![0x2a, 0x80, 0x80, 0x40], vec![0; 1 << 20]].concat();
    assert_eq!(Birth::of_payload(&large.into()).unwrap(), Birth::of_payload(&metric.into()).unwrap());
}

/// A body with this many items, a text of 200,000 bytes and an array of 20,000 numbers.
fn items(count: usize) -> String {
    json!({ "list": vec![0; count], "s": "x".repeat(200_000), "numbers": vec![1; 20_000] }).to_string()
}

fn assert_too_much_work(outputs: &[Output]) {
    assert_eq!((outputs.len(), outputs[0].scope), (1, Scope::Message));
    assert!(outputs[0].defect.as_ref().unwrap().contains("for the items of each"), "{:?}", outputs[0].defect);
}

#[test]
fn the_work_for_the_items_of_each_is_limited() {
    for (condition, select) in [
        ("", "LENGTH($body.s) AS n"),
        ("", "IS_STRING(AS_STRING($body.s)) AS n"),
        ("$item = 0 AND $body.s = $body.s", "$item AS n"),
        ("$item = 0 AND NOT ARRAY_CONTAINS($body.numbers, 'a text that is not in the array')", "$item AS n"),
    ] {
        let route = json!({ "each": "$body.list", "condition": condition, "select": select });
        assert_too_much_work(&outputs(&route, &items(1000), usize::MAX));
        let few = outputs(&route, &items(20), usize::MAX);
        assert_eq!(few.iter().filter(|output| output.defect.is_none()).count(), 20, "{route}");
    }
    let cheap = json!({ "each": "$body.list", "select": "IS_STRING($body.s) AS s, ARRAY_LENGTH($body.numbers) AS n" });
    assert_eq!(outputs(&cheap, &items(1000), usize::MAX).len(), 1000);
}

/// The outputs for an endpoint, from a body with this many items and a text of this length.
fn item_outputs(endpoint: Value, count: usize, length: usize) -> Vec<Output> {
    let route = json!({ "name": "r", "endpointNames": ["e"], "each": "$body.list", "select": "$item AS n" });
    let rules = rules(json!({ "routes": [route], "endpoints": { "e": endpoint } }), "e");
    let body = json!({ "id": 1, "list": vec![0; count], "s": "x".repeat(length) }).to_string();
    evaluate(&rules, &telemetry(&body)).0
}

#[test]
fn templates_can_read_a_device_message_for_all_its_items() {
    let endpoint = json!({ "kind": "topic", "topic": "t/${$body.site}/${$body.id}" });
    assert_eq!(item_outputs(endpoint, 1000, 250_000).len(), 1000);
}

#[test]
fn a_stored_item_has_a_large_body_only_if_a_template_reads_it() {
    for (topic, rendered, has_body) in [("t/${n}", "t/0", false), ("t/${$body.id}", "t/1", true)] {
        let output = item_outputs(json!({ "kind": "topic", "topic": topic }), 2, 40_000).remove(0);
        let stored = serde_json::to_string(&output).unwrap();
        assert_eq!(stored.len() > 1000, has_body, "{topic}");
        let read: Output = serde_json::from_str(&stored).unwrap();
        assert_eq!(read.to_json(), output.to_json());
        assert_eq!(Template::parse(topic).unwrap().render(&read).unwrap(), rendered);
    }
}

#[test]
fn a_template_that_reads_the_body_for_each_item_counts_as_work() {
    let made = |endpoint: Value, count: usize| item_outputs(endpoint, count, 500_000);
    for endpoint in [
        json!({ "kind": "topic", "topic": "t/${$body.id}" }),
        json!({ "kind": "influxdb", "measurement": "${$body.id}" }),
        json!({ "kind": "webhook", "body": "${$body.id}" }),
    ] {
        assert_too_much_work(&made(endpoint.clone(), 1000));
        assert_eq!(made(endpoint, 100).len(), 100);
    }
    assert_eq!(made(json!({ "kind": "topic", "topic": "t/${n}" }), 1000).len(), 1000);
    assert_too_much_work(&item_outputs(
        json!({ "kind": "topic", "topic": "t/${$body.id}" }),
        10_000,
        100_000,
    ));
}

#[test]
fn the_padding_of_a_body_is_not_repeated_for_each_output() {
    let field = JsonText::parse(&"[1,2]".into()).unwrap();
    let is_whole = |padding: usize, fingerprint: u32| {
        let output = Output::new(telemetry(&format!("[1,2]{}", " ".repeat(padding))));
        Output { fingerprint, ..output }.is_whole_body(&field)
    };
    assert_eq!([is_whole(2, 7), is_whole(1000, 0), is_whole(1000, 7)], [true, true, false]);
}

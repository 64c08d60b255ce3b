//! The groups of a window. The delivery service tests windows on a log.

use super::*;
use crate::{Aggregation, Window};

/// The outputs of one window with these messages, and the errors of the route.
fn aggregate(route: Value, bodies: &[&str]) -> (Vec<Output>, u64) {
    aggregate_messages(route, bodies.iter().map(|body| telemetry(body)))
}

fn aggregate_messages(mut route: Value, messages: impl Iterator<Item = Message>) -> (Vec<Output>, u64) {
    route["window"] = json!("10s");
    let (rules, inputs) = (routes(json!([route])), Inputs::default());
    let numbered = |(at, message): (usize, Message)| Message { offset: Offset(at as u64), ..message };
    let messages: Vec<Message> = messages.enumerate().map(numbered).collect();
    let mut aggregation = Aggregation::new(Window::at(messages[0].enqueued, 10_000), usize::MAX);
    for message in &messages {
        aggregation.add(&rules, message, inputs, true);
    }
    let (results, counts) = aggregation.finish();
    let mut outputs = Vec::new();
    for results in results.chunk_by(|a, b| a.first == b.first) {
        let first = &messages[results[0].first.0 as usize];
        Window::at(first.enqueued, 10_000).append_outputs(&rules, first, inputs, results, &mut outputs);
    }
    (outputs, counts.routes.iter().map(|(_, count)| count.errors).sum())
}

fn texts(outputs: &[Output]) -> Vec<&str> {
    let results = outputs.iter().filter(|output| output.defect.is_none());
    results.map(|output| std::str::from_utf8(output.body()).unwrap()).collect()
}

/// The offset and the reason of each dead letter.
fn defects(outputs: &[Output]) -> Vec<(u64, &str)> {
    outputs.iter().filter_map(|output| Some((output.message.offset.0, output.defect.as_deref()?))).collect()
}

#[test]
fn a_number_in_a_text_counts_and_any_other_value_is_a_dead_letter() {
    let bodies =
        [r#"{"t":"21.5"}"#, r#"{"t":20.5}"#, r#"{"t":null}"#, "{}", r#"{"t":"n/a"}"#, r#"{"t":[1]}"#];
    let (outputs, errors) =
        aggregate(json!({ "select": "AVG($body.t) AS mean, MAX($body.t) AS high" }), &bodies);
    assert_eq!((texts(&outputs), errors), (vec![r#"{"mean":21,"high":21.5}"#], 2));
    let defects = defects(&outputs);
    assert!(matches!(defects[..], [(4, text), (5, _)] if text.contains("$body.t")), "{defects:?}");
}

#[test]
fn items_with_wrong_values_make_one_dead_letter_and_the_other_items_count() {
    let route = json!({ "each": "$body", "select": "SUM($item) AS sum" });
    let (outputs, _) = aggregate(route, &[r#"["12,5",1,"x",2]"#, "[4]"]);
    assert_eq!(
        (texts(&outputs), defects(&outputs).len(), outputs[0].scope),
        (vec![r#"{"sum":7}"#], 1, Scope::Element(0))
    );
}

#[test]
fn a_selected_name_never_labels_the_values_of_another_sensor() {
    let of_items = json!({ "each": "$body", "select": "$item.name AS metric, $enqueuedTime > '' AS a, AVG($item.v) AS v" });
    let (outputs, _) = aggregate(
        of_items,
        &[r#"[{"name":"C","v":20},{"name":"hPa","v":1000}]"#, r#"[{"name":"C","v":22}]"#],
    );
    assert_eq!(
        texts(&outputs),
        [r#"{"metric":"C","a":true,"v":21}"#, r#"{"metric":"hPa","a":true,"v":1000}"#]
    );

    let bodies = [r#"{"id":"a","v":1}"#, r#"{"id":"b","v":2}"#, r#"{"id":"a","v":4}"#];
    let select = "SUM($body.v) AS v, UPPER($body.id) AS id";
    assert_eq!(
        texts(&aggregate(json!({ "select": select }), &bodies).0),
        [r#"{"v":5,"id":"A"}"#, r#"{"v":2,"id":"B"}"#]
    );
    let explicit = json!({ "select": select, "groupBy": "$connectionDeviceId" });
    assert_eq!(texts(&aggregate(explicit, &bodies).0), [r#"{"v":7,"id":"A"}"#]);
}

#[test]
fn a_sparkplug_birth_and_its_data_have_one_result() {
    // The metric `t` with an integer value.
    let published_with = |(topic, value): (&str, char)| {
        published(&format!("spBv1.0/g/{topic}"), &format!("\x12\x07\x0a\x01t\x20\x03\x50{value}"))
    };
    let sent = [("DBIRTH/e/a", '\x01'), ("DDATA/e/a", '\x02'), ("DDATA/e/b", '\x04'), ("DCMD/e/a", '\x08')];
    let results = |label: &str| {
        let select = format!("{label} AS l, $item.name AS m, SUM($item.value) AS v");
        let route = json!({ "source": "Topics", "filter": "#", "decode": "sparkplug", "each": "$body.metrics", "select": select });
        texts(&aggregate_messages(route, sent.into_iter().map(published_with)).0).join(" ")
    };
    assert_eq!(
        results("$topic[4]"),
        r#"{"l":"a","m":"t","v":3} {"l":"b","m":"t","v":4} {"l":"a","m":"t","v":8}"#
    );
    assert!(results("$topic[2]").starts_with(r#"{"l":"DBIRTH","m":"t","v":1} {"l":"DDATA","m":"t","v":2}"#));
}

#[test]
fn windows_can_follow_the_time_of_each_item() {
    let route =
        json!({ "each": "$body", "time": "$item.at", "select": "$windowStart AS start, SUM($item.v) AS v" });
    let bodies = [
        r#"[{"at":"2023-05-01T10:00:09Z","v":1},{"at":"2023-05-01T10:00:10Z","v":2},{"v":4}]"#,
        r#"[{"at":"2023-05-01T12:00:00+02:00","v":8},{"at":"05/01/2023","v":16}]"#,
    ];
    let (outputs, _) = aggregate(route, &bodies);
    let expected = [
        r#"{"start":"2023-05-01T10:00:00.0000000Z","v":9}"#,
        r#"{"start":"2023-05-01T10:00:10.0000000Z","v":2}"#,
    ];
    assert_eq!(texts(&outputs), expected);
    let defects = defects(&outputs);
    assert!(
        defects.len() == 2 && defects.iter().all(|(_, reason)| reason.contains("$item.at")),
        "{defects:?}"
    );
}

#[test]
fn each_value_of_the_grouping_key_has_its_own_result() {
    let long = json!({ "id": "x".repeat(2000), "v": 64 }).to_string();
    let bodies = [
        r#"{"id":89490200001234567890,"v":1}"#,
        r#"{"id":89490200001234567891,"v":2}"#,
        r#"{"v":4}"#,
        r#"{"id":89490200001234567890,"v":8}"#,
        r#"{"id":null,"v":16}"#,
        &long,
    ];
    let (outputs, errors) =
        aggregate(json!({ "groupBy": "$body.id", "select": "$body.id, SUM($body.v) AS v" }), &bodies);
    let expected =
        [r#"{"id":89490200001234567890,"v":9}"#, r#"{"id":89490200001234567891,"v":2}"#, r#"{"v":20}"#];
    assert_eq!((texts(&outputs), errors), (expected.to_vec(), 1));
}

#[test]
fn the_result_of_items_stands_for_its_first_item() {
    let route = json!({
        "each": "$body.*", "condition": "$item > 0", "groupBy": "LOWER($key)",
        "select": "$key, SUBSTRING($windowEnd, 17, 2) AS until, SUM($item) AS v, COUNT(*) AS n",
    });
    let (outputs, errors) = aggregate(route, &[r#"{"A":1,"a":2,"b":0,"c":4}"#, "[]", r#"{"a":8,"b":16}"#]);
    let expected = [
        r#"{"key":"A","until":"10","v":11,"n":3}"#,
        r#"{"key":"c","until":"10","v":4,"n":1}"#,
        r#"{"key":"b","until":"10","v":16,"n":1}"#,
    ];
    assert_eq!((texts(&outputs), errors), (expected.to_vec(), 1));
    let places: Vec<_> = outputs.iter().map(|output| (output.message.offset.0, output.scope)).collect();
    assert_eq!(places, [(0, Scope::Element(0)), (0, Scope::Element(3)), (2, Scope::Element(1))]);
}

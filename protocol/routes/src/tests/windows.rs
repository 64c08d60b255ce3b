//! The groups of a window. The delivery service tests windows on a log.

use super::*;
use crate::{Aggregation, Window};

/// The outputs of one window with these messages, and the errors of the route.
fn aggregate(mut route: Value, bodies: &[&str]) -> (Vec<Output>, u64) {
    route["window"] = json!("10s");
    let (rules, inputs) = (routes(json!([route])), Inputs::default());
    let numbered = |(at, body): (usize, &&str)| Message { offset: Offset(at as u64), ..telemetry(body) };
    let messages: Vec<Message> = bodies.iter().enumerate().map(numbered).collect();
    let mut aggregation = Aggregation::new(usize::MAX);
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
    outputs.iter().map(|output| std::str::from_utf8(output.body()).unwrap()).collect()
}

#[test]
fn a_number_in_a_text_counts_and_any_other_value_is_an_error() {
    let bodies =
        [r#"{"t":"21.5"}"#, r#"{"t":20.5}"#, r#"{"t":null}"#, "{}", r#"{"t":"n/a"}"#, r#"{"t":[1]}"#];
    let (outputs, errors) =
        aggregate(json!({ "select": "AVG($body.t) AS mean, MAX($body.t) AS high" }), &bodies);
    assert_eq!((texts(&outputs), errors), (vec![r#"{"mean":21,"high":21.5}"#], 2));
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

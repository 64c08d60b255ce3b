//! Tests of the expression language through its public interface.
#![allow(clippy::unwrap_used)]

mod cases;
mod corpus;
mod limits;
mod properties;
mod templates;

use fleetline_expression::{Error, FixedContext, Template, Value, time};

fn json(text: &str) -> Value {
    Value::from_json(text).unwrap()
}

fn context() -> FixedContext {
    FixedContext {
        now_ms: time::parse_ms("2026-01-31T08:05:09.25Z").unwrap(),
        seed: 1,
        trigger_outputs: json(
            r#"{"body": {"deviceId": "boiler-7", "temperature": 95.5, "tags": ["a", "b"], "note": null}}"#,
        ),
        parameters: json(r#"{"limit": 90}"#),
        settings: json(r#"{"SITE": "north"}"#),
        variables: json(r#"{"count": 3}"#),
        outputs: json(
            r#"{"Get": {"statusCode": 200, "body": {"ok": true}}, "Inner": [{"body": 1}, {"body": 2}],
                "Form": {"body": {"$formdata": [{"key": "a", "value": "1"}, {"key": "b", "value": "2"}, {"key": "b", "value": "3"}]}}}"#,
        ),
    }
}

fn evaluate(text: &str) -> Result<Value, Error> {
    Template::parse_str(text)?.evaluate(&mut context())
}

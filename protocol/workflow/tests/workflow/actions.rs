//! The results of the actions that only compute.

use fleetline_workflow::Failure;
use serde_json::json;

use crate::integration::kit::*;

#[test]
fn each_action_gives_its_outputs_or_an_error_code() {
    let rows = json!([{ "a": 1, "b": "x,<y>" }, { "a": true }]);
    let schema = json!({ "type": "Object", "required": ["a"], "properties": { "a": { "type": "string" }, "@odata.id": {} } });
    let html = "<table><thead><tr><th>B</th></tr></thead><tbody><tr><td>x,&lt;y&gt;</td></tr><tr><td></td></tr></tbody></table>";
    for (type_name, inputs, expected) in [
        ("Compose", json!(["@1", "@{1}", "@{null}@{true}", "@@x"]), json!([1, "1", "True", "@x"])),
        (
            "ParseJson",
            json!({ "content": "{\"a\":\"x\"}", "schema": schema }),
            json!({ "body": { "a": "x" } }),
        ),
        ("ParseJson", json!({ "content": "@binary('[1]')", "schema": {} }), json!({ "body": [1] })),
        ("ParseJson", json!({ "content": 1, "schema": { "$ref": "#" } }), json!({ "body": 1 })),
        ("ParseJson", json!({ "content": { "a": null }, "schema": schema }), json!("ValidationFailed")),
        (
            "ParseJson",
            json!({ "content": {}, "schema": { "required": ["@triggerBody()"] } }),
            json!("ValidationFailed"),
        ),
        ("ParseJson", json!({ "content": "{", "schema": schema }), json!("InvalidJSON")),
        ("Query", json!({ "from": [1, 2, 3], "where": "@greater(item(), 1)" }), json!({ "body": [2, 3] })),
        ("Query", json!({ "from": "@null", "where": "@true" }), json!("InvalidTemplate")),
        ("Select", json!({ "from": [1], "select": { "n": "@item()" } }), json!({ "body": [{ "n": 1 }] })),
        ("Select", json!({ "from": "@range(0, 2000)", "select": "x".repeat(1000) }), json!("LimitExceeded")),
        ("Join", json!({ "from": [1, null, true], "joinWith": ";" }), json!({ "body": "1;;True" })),
        (
            "Table",
            json!({ "from": rows, "format": "csv" }),
            json!({ "body": "a,b\r\n1,\"x,<y>\"\r\nTrue,\r\n" }),
        ),
        ("Table", json!({ "from": [], "format": "CSV" }), json!({ "body": "" })),
        (
            "Table",
            json!({ "from": rows, "format": "HTML", "columns": [{ "header": "B", "value": "@item()?.b" }] }),
            json!({ "body": html }),
        ),
        ("Response", json!({ "statusCode": "201", "body": 1 }), json!({ "statusCode": 201, "body": 1 })),
        ("Response", json!({ "statusCode": "@add(300, length(triggerBody()))" }), json!("BadRequest")),
    ] {
        assert_eq!(
            result(&run(json!({ "A": action(type_name, inputs.clone()) })), "A"),
            expected,
            "{inputs}"
        );
    }
}

#[test]
fn time_actions_use_the_time_of_the_run() {
    let inputs = json!({ "baseTime": "2026-03-10T00:00:00Z", "interval": "2", "timeUnit": "Day",
        "sourceTimeZone": "UTC", "destinationTimeZone": "Tokyo Standard Time", "formatString": "MM-dd HH" });
    for (kind, expected) in [
        ("CurrentTime", "01-01 00"),
        ("GetFutureTime", "01-03 00"),
        ("GetPastTime", "12-30 00"),
        ("AddToTime", "03-12 00"),
        ("SubtractFromTime", "03-08 00"),
        ("ConvertTimeZone", "03-10 09"),
    ] {
        let run = run(json!({ "A": with(action("Expression", inputs.clone()), "kind", kind) }));
        assert_eq!(result(&run, "A"), json!({ "body": expected }), "{kind}");
    }
    for (timestamp, expected) in [("2026-01-03T00:00:00Z", 172_800), ("2020-01-01T00:00:00Z", 0)] {
        assert_eq!(
            seconds(&run(json!({ "A": action("Wait", json!({ "until": { "timestamp": timestamp } })) }))),
            expected
        );
    }
}

/// Each change is made twice.
#[test]
fn variables_keep_their_type() {
    for (type_name, change, value, code) in [
        ("integer", action("IncrementVariable", json!({ "name": "v" })), json!(2), "OK"),
        ("integer", change("Decrement", 3), json!(-6), "OK"),
        ("integer", change("Increment", 0.5), json!(0), "BadRequest"),
        ("integer", change("Increment", i64::MAX), json!(i64::MAX), "BadRequest"),
        ("integer", change("Set", "1"), json!(0), "BadRequest"),
        ("Float", change("Increment", 1), json!(2.0), "OK"),
        ("string", change("AppendToString", "ab"), json!("abab"), "OK"),
        ("string", change("Increment", 1), json!(""), "BadRequest"),
        ("boolean", change("Set", "@null"), json!(false), "BadRequest"),
        ("object", change("Set", json!({ "a": 1 })), json!({ "a": 1 }), "OK"),
        ("array", change("AppendToArray", 1), json!([1, 1]), "OK"),
        ("array", change("AppendToArray", json!([1])), json!([]), "BadRequest"),
        ("array", change("AppendToArray", "@null"), json!([]), "BadRequest"),
    ] {
        let twice = after("A", foreach("@range(0, 2)", json!({ "C": change })));
        let run = run(
            json!({ "A": variable(type_name), "B": twice, "D": after("B:Succeeded,Failed", compose("@variables('v')")) }),
        );
        assert_eq!((result(&run, "D"), step(&run, "C").code.as_deref()), (value, Some(code)), "{change}");
    }
}

#[test]
fn values_beyond_the_limit_fail_their_step() {
    let append = change("AppendToString", "@triggerBody()");
    let workflow = compile(&definition(json!({
        "A": variable("string"), "B": after("A", append.clone()), "C": after("B", append),
        "D": compose("@{triggerBody()}@{triggerBody()}"), "E": http(),
    })));
    // The reply is only too large once it is escaped.
    let replies = json!({ "E": { "body": "\u{1}".repeat(200_000) } });
    let run = finish(&workflow, start(&workflow, json!("x".repeat(600_000))), replies);
    assert_eq!(statuses(&run), "Failed: A=Succeeded B=Succeeded C=Failed D=Failed E=Failed");
}

#[test]
fn a_run_responds_once_and_continues() {
    let respond = |body| action("Response", json!({ "body": body }));
    let stop = action(
        "Terminate",
        json!({ "runStatus": "Failed", "runError": { "code": 7, "message": "@triggerBody()" } }),
    );
    let run = run(json!({ "A": respond(1), "B": after("A", respond(2)), "C": after("B:Failed", stop) }));
    assert_eq!(json!(run.history.response), json!({ "statusCode": 200, "body": 1 }));
    assert_eq!(run.history.error, Some(Failure::new("7", "data")));
}

#[test]
fn tracked_properties_outputs_and_static_results_are_reported() {
    let fixed = with(
        http(),
        "runtimeConfiguration.staticResult",
        json!({ "name": "r", "staticResultOptions": "Enabled" }),
    );
    let source = definition(json!({ "A": with(fixed, "trackedProperties.seen", "@action().outputs.body") }));
    let source = with(with(source, "staticResults.r.outputs.body", 5), "outputs.n.value", "@body('A')");
    let run = run_workflow(&compile(&source), json!(1), json!({}));
    assert_eq!(json!(step(&run, "A").tracked_properties), json!({ "seen": 5 }));
    assert_eq!((json!(run.history.outputs), run.calls.len()), (json!({ "n": { "value": 5 } }), 0));
}

//! The errors and warnings of deployment.

use fleetline_workflow::connectors::ConnectionKind;
use fleetline_workflow::project::Problem;
use fleetline_workflow::{Bindings, Checked};
use serde_json::{Value as Json, json};

use crate::integration::kit::*;

/// Checks a definition in which `action` follows the action `Check`.
fn deploy(trigger: Json, action: Json) -> Checked {
    let bindings = Bindings {
        app: "plant",
        connections: [("Mail".to_owned(), ConnectionKind::Smtp)].into(),
        allow_unbound: false,
        check_url: Some(&|url| {
            if url.contains("erp.invalid") { Ok(()) } else { Err(format!("{url} is not allowed")) }
        }),
        has_function: Some(&|_, _| false),
        shows_responses: true,
    };
    let source =
        definition(json!({ "Check": variable("string"), "Other": ok(), "Step": after("Check", action) }));
    check_text(&with(source, "triggers.Start", trigger).to_string(), &bindings)
}

fn request() -> Json {
    json!({ "type": "Request" })
}

fn assert_only(problems: &[Problem], expected: &str) {
    assert!(matches!(problems, [only] if only.to_string().contains(expected)), "{expected}: {problems:?}");
}

#[test]
fn each_mistake_in_an_action_gives_one_problem() {
    let in_loop = |action| foreach("@range(0, 1)", json!({ "Inner": action }));
    let nested = (0..17).fold(ok(), |inner, level| scope(json!({ format!("L{level}"): inner })));
    let many = scope((0..498).map(|number| (format!("N{number}"), ok())).collect());
    let declare = action("InitializeVariable", json!({ "variables": [{ "name": "w", "type": "string" }] }));
    for (action, expected) in [
        (action("Xslt", json!({})), "Step: actions of type Xslt are not supported"),
        (action("Compos", json!({})), "did you mean Compose?"),
        (json!({}), "with a type"),
        (compose("@greather(1, 2)"), "did you mean greater?"),
        (compose("@xpath(1, 2)"), "xpath"),
        (compose("@body('Chek')"), "there is no action Chek; did you mean Check?"),
        (compose("@variables('count')"), "there is no variable count"),
        (compose("@items('Step')"), "there is no Foreach loop Step"),
        (compose("@item()"), "item() is only available"),
        (compose("@result('Check')"), "contains no actions"),
        (compose("@parameters('limit')"), "parameter limit has no value: --set limit=…"),
        (compose("@appsetting('URL')"), "setting URL has no value"),
        (after("Chek", ok()), "runs after Chek, which is not in the same scope; did you mean Check?"),
        (after("Other:Done", ok()), "must be a list of Succeeded"),
        (
            scope(json!({ "A": after("B", ok()), "B": after("C", ok()), "C": after("B", ok()) })),
            "cycle: B after C after B",
        ),
        (scope(json!({ "OTHER": ok() })), "used twice"),
        (variable("string"), "initialized twice"),
        (scope(json!({ "Inner": declare })), "top level"),
        (in_loop(action("Response", json!({}))), "Inner: a Response can't be inside a loop"),
        (in_loop(action("Terminate", json!({ "runStatus": "Failed" }))), "a Terminate can't"),
        (with(in_loop(ok()), "runtimeConfiguration.concurrency.repetitions", 51), "from 1 to 50"),
        (with(until("@true", json!({})), "limit.count", 5001), "from 1 to 5000"),
        (action("Response", json!({ "statusCode": 302 })), "3xx"),
        (action("Wait", json!({})), "either inputs.interval or inputs.until"),
        (action("ParseJson", json!({ "content": 1, "schema": { "type": "text" } })), "the schema is invalid"),
        (action("Http", json!({ "method": "GET" })), "inputs.uri is missing"),
        (with(http(), "limit.timeout", "5s"), "ISO 8601"),
        (with(http(), "inputs.retryPolicy", json!({ "type": "fixed", "count": 91 })), "from 1 to 90"),
        (
            with(http(), "inputs.uri", "https://other.invalid/@{triggerBody()}"),
            "other.invalid/ is not allowed",
        ),
        (with(http(), "inputs.uri", "@parameters('key')"), "the URL from a setting or secure parameter"),
        (with(http(), "inputs.authentication.type", "ManagedServiceIdentity"), "bind identity to oauth"),
        (with(http(), "inputs.authentication.type", "ClientCertificate"), "client certificates"),
        (with(http(), "inputs.body.$multipart", json!([])), "multipart"),
        (managed("'office365'", "post", "/v2/Mail"), "fleetline workflows connect plant office365 smtp"),
        (managed("'mail'", "get", "/v3/Mail"), "smtp can't do \"get /v3/Mail\""),
        (hub("reboot", json!({})), "iotHub has no action reboot"),
        (hub("getTwin", json!({})), "deviceId"),
        (with(ok(), "conditions", json!([{ "dependsOn": "Other" }])), "use runAfter instead of dependsOn"),
        (with(ok(), "run_after", json!({})), "unknown field run_after; did you mean runAfter?"),
        (with(http(), "retryPolicy.type", "none"), "did you mean inputs.retryPolicy?"),
        (with(http(), "timeout", "PT1M"), "did you mean limit.timeout?"),
        (with(http(), "inputs.header.a", "b"), "did you mean inputs.headers?"),
        (with(http(), "runtimeConfiguration.securData", json!({})), "runtimeConfiguration.secureData?"),
        (json!({ "type": "If", "expression": "@true", "else": { "Inner": ok() } }), "into else.actions"),
        (
            json!({ "type": "Switch", "expression": "a", "cases": { "A": { "case": "a", "Inner": ok() } } }),
            "into cases.A.actions",
        ),
        (json!({ "type": "If", "expression": "@{equals(1, 1)}" }), "this condition is text"),
        (until("equals(1, 1)", json!({})), "this condition is text"),
        (with(ok(), "runtimeConfiguration.secureData.properties", json!(["input"])), "secureData.properties"),
        (with(ok(), "runtimeConfiguration.secureData", true), "secureData.properties"),
        (nested, "more than 16 levels"),
        (many, "more than 500 actions"),
    ] {
        let checked = deploy(request(), action);
        assert_only(&checked.problems, expected);
        assert!(checked.workflows.is_empty());
    }
}

#[test]
fn each_mistake_in_a_trigger_gives_one_problem() {
    let hourly = json!({ "type": "Recurrence", "recurrence": { "frequency": "hour", "interval": 1 } });
    for (trigger, expected) in [
        (hourly.clone(), "a Response needs a Request trigger"),
        (with(hourly, "recurrence.interval", "@parameters('n')"), "parameter n has no value"),
        (with(request(), "splitOn", "@triggerBody()"), "can't be used with splitOn"),
        (with(request(), "conditions", json!(["@true"])), "objects with an expression"),
        (with(request(), "conditions", json!([{ "expression": "@variables('v')" }])), "a trigger can't read"),
        (with(request(), "conditions", json!([{ "expression": "less(1, 2)" }])), "this condition is text"),
        (with(request(), "condition", json!([])), "did you mean conditions?"),
        (with(request(), "inputs.splitOn", "@triggerBody()"), "did you mean splitOn?"),
        (http(), "Start: triggers of type Http are not supported; poll with a Recurrence"),
        (hub("mqttMessage", json!({ "topic": "a/#/b" })), "not a topic filter"),
        (hub("telemetry", json!({ "oneRunPerDevice": "yes" })), "true or false"),
    ] {
        assert_only(&deploy(trigger, action("Response", json!({}))).problems, expected);
    }
}

#[test]
fn likely_mistakes_give_warnings() {
    for (trigger, action, expected) in [
        (request(), with(http(), "inputs.method", "MERGE"), "not a standard HTTP method"),
        (request(), with(http(), "inputs.uri", ""), "the URL is empty"),
        (
            request(),
            compose("@{outputs('Check')}@{outputs('Other')}"),
            "reads Other, which may not have ended",
        ),
        (request(), foreach("@range(0, 2)", json!({ "Set": change("Set", "x") })), "parallel iterations"),
        (hub("telemetry", json!({})), managed("'mail'", "post", "/v2/Mail"), "every telemetry message"),
        (
            hub("twinChanged", json!({})),
            hub("updateTwin", json!({ "deviceId": "d", "tags": {} })),
            "can form a loop",
        ),
    ] {
        let checked = deploy(trigger, action);
        assert_eq!(checked.problems, []);
        assert_only(&checked.warnings, expected);
    }
}

#[test]
fn a_missing_function_or_workflow_stops_only_a_new_deployment() {
    for (action, expected) in [
        (action("Function", json!({ "function": { "id": "app/f" } })), "function app/f is not deployed"),
        (action("Workflow", json!({ "host": { "workflow": { "id": "absent" } } })), "has no workflow absent"),
    ] {
        let checked = deploy(request(), action);
        assert_eq!(checked.problems, []);
        assert_only(&checked.ignored, expected);
    }
}

#[test]
fn an_unknown_field_does_not_stop_a_stored_app() {
    let checked = deploy(request(), with(ok(), "color", "red"));
    assert_eq!((checked.problems.len(), checked.workflows.len()), (0, 1));
    assert_only(&checked.ignored, "the unknown field color has no effect");
}

#[test]
fn a_callback_url_needs_a_webhook_action_or_a_request_trigger() {
    let call = with(http(), "inputs.body", "@listCallbackUrl()");
    let alarm = || hub("alarm", json!({}));
    assert_only(&deploy(alarm(), call.clone()).warnings, "Step: listCallbackUrl() gives no working URL");
    for checked in [deploy(request(), call), deploy(alarm(), webhook())] {
        assert_eq!((checked.problems, checked.warnings), (vec![], vec![]));
    }
}

#[test]
fn the_fields_that_designers_add_are_accepted() {
    let action =
        json!({ "Type": "Compose", "inputs": { "runAfter": 1 }, "conditions": [], "metadata": { "id": 1 } });
    let checked = deploy(with(request(), "description", "Orders"), action);
    assert_eq!((checked.problems, checked.warnings), (vec![], vec![]));
}

#[test]
fn a_url_without_a_scheme_gives_a_warning_without_a_hub() {
    let source =
        definition(json!({ "Bad": with(http(), "inputs.uri", "erp.invalid/orders"), "Good": http() }));
    assert_only(
        &check_text(&source.to_string(), &offline()).warnings,
        "Bad: the URL doesn't start with http",
    );
}

#[test]
fn all_problems_are_reported_with_file_line_and_step() {
    let text = r#"{ "definition": {
        "triggers": { "Poll": { "type": "Batch" } },
        "actions": { "Try": { "type": "Scope", "actions": {
            "Map": { "type": "Xslt" },
            "Log": { "type": "Compose", "inputs": {
                "a": "@concat(",
                "b": "@body('Nothing')" },
              "runAfter": { "Mop": ["Succeeded"] } } } } } } }"#;
    let problems = check_text(text, &offline()).problems;
    let places: Vec<_> =
        problems.iter().map(|problem| (problem.line, problem.step.as_deref().unwrap())).collect();
    assert_eq!(places, [(2, "Poll"), (4, "Map"), (6, "Log"), (7, "Log"), (8, "Log")]);
    assert!(problems.iter().all(|problem| problem.file == "flow/workflow.json"));
}

#[test]
fn hub_actions_need_their_inputs() {
    let problems = |operation, parameters| deploy(request(), hub(operation, parameters)).problems;
    for (operation, parameters, expected) in [
        ("getTwin", json!({ "deviceId": "" }), "deviceId is empty"),
        ("queryTwins", json!({ "query": null }), "query is empty"),
        ("updateTwin", json!({ "deviceId": "d" }), "needs a patch"),
        ("updateTwin", json!({ "deviceId": "d", "tags": null, "properties": { "a": 1 } }), "needs a patch"),
        ("updateTwin", json!({ "deviceId": "d", "tags": "a" }), "tags must be an object"),
        ("sendCommand", json!({ "body": 1 }), "deviceId is required"),
        ("sendCommand", json!({ "deviceId": "d", "ack": "yes" }), "ack must be one of none,"),
        ("invokeMethod", json!({ "deviceId": "d" }), "methodName is required"),
        ("sendEvent", json!("text"), "must be an object"),
        ("publishMqtt", json!({ "topic": "t", "payload": 1, "payloadBase64": "" }), "either payload or"),
        ("sendRealtime", json!({ "hubName": "h", "target": "t", "userId": "" }), "userId is empty"),
    ] {
        assert_only(&problems(operation, parameters), expected);
    }
    for (operation, parameters) in [
        ("updateTwin", json!("@triggerBody()")),
        ("updateTwin", json!({ "deviceId": 7, "desired": "@triggerBody()", "replace": "True" })),
        ("updateTwin", json!({ "deviceId": "d", "properties": "@triggerBody()", "replace": true })),
        ("sendCommand", json!({ "deviceId": "d", "ack": "Full", "body": "@null", "bodyBase64": "" })),
    ] {
        assert_eq!(problems(operation, parameters), []);
    }
}

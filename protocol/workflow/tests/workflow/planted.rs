//! Plants a secret in each position of a run, passes it through each kind of step, and searches the whole history.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use fleetline_workflow::mock::MockRun;
use serde_json::{Value as Json, json};

use crate::integration::kit::*;

const KEY: &str = "@parameters('key')";

/// The action `A`, its reply, and an expression that reads the secret in a later step.
type Position = (Json, Json, &'static str);

fn secure(action: Json, part: &str) -> Json {
    with(action, "runtimeConfiguration.secureData.properties", json!([part]))
}

fn login() -> Json {
    with(http(), "inputs.authentication", json!({ "type": "Basic", "username": "u", "password": KEY }))
}

fn child(field: &str, value: Json) -> Json {
    with(action("Workflow", json!({ "host": { "workflow": { "id": "flow" } } })), field, value)
}

fn configured() -> Vec<Position> {
    vec![
        (ok(), json!({}), "parameters('key')"),
        (ok(), json!({}), "parameters(concat('k', 'ey'))"),
        (ok(), json!({}), "appsetting('TOKEN')"),
        (compose(KEY), json!({}), "outputs('A')"),
        (secure(compose(SECRET), "inputs"), json!({}), "outputs('A')"),
        (secure(http(), "outputs"), json!({ "body": SECRET }), "body('A')"),
        (secure(with(http(), "inputs.body", SECRET), "inputs"), json!({}), "actions('A').inputs.body"),
        (child("inputs.body", json!(KEY)), json!({ "body": SECRET }), "body('A')"),
        (child("inputs.headers", json!({ "k": KEY })), json!({ "body": SECRET }), "body('A')"),
        (hub("sendEvent", json!({ "body": KEY })), json!({ "body": SECRET }), "body('A')"),
    ]
}

/// The secret is in a request, and the server repeats it in a response or in an error.
fn sent() -> Vec<Position> {
    let requests = [
        login(),
        with(http(), "inputs.authentication", json!({ "type": "Raw", "value": KEY })),
        with(http(), "inputs.headers.Authorization", "Bearer @{appsetting('TOKEN')}"),
        with(http(), "inputs.headers.X-Key", KEY),
        with(http(), "inputs.cookie", "id=@{parameters('key')}"),
        with(http(), "inputs.queries.key", KEY),
        with(http(), "inputs.uri", "https://erp.invalid/?key=@{parameters('key')}"),
        with(http(), "inputs.body", KEY),
    ];
    let is_in_url = |request: &Json| request["inputs"]["uri"] != http()["inputs"]["uri"];
    let mut positions = Vec::new();
    for request in requests {
        // A short part of a URL is searched only together with the rest.
        let echo =
            if is_in_url(&request) { format!("https://erp.invalid/?key={SECRET}") } else { SECRET.into() };
        let request =
            with(request, "inputs.retryPolicy", json!({ "type": "fixed", "count": 1, "interval": "PT5S" }));
        positions.extend([
            (request.clone(), json!({ "body": { "sent": echo } }), "body('A').sent"),
            (
                request.clone(),
                json!({ "statusCode": 500, "headers": { "Sent": echo } }),
                "outputs('A').headers.sent",
            ),
            (
                request,
                json!({ "error": format!("Connection refused: {echo}") }),
                "actions('A').error.message",
            ),
        ]);
    }
    positions
}

/// A server returns a new credential, which is read in each way that the language has.
fn returned() -> Vec<Position> {
    let cookie = json!({ "headers": { "Set-Cookie": SECRET }, "body": {} });
    let token =
        json!({ "body": { "id": 1, "grant": { "accessToken": SECRET }, "all": [{ "token": SECRET }] } });
    let form = json!({ "body": { "$content": "", "$formdata": [{ "key": "k", "value": format!("{SECRET}.eyJ") }] } });
    let tracking = with(login(), "trackedProperties.t", "@toUpper(action().outputs.headers['set-cookie'])");
    let mut positions = vec![
        (tracking, cookie.clone(), "actions('A').trackedProperties.t"),
        (login(), form, "formDataValue('A', 'k')"),
        (
            login(),
            json!({ "body": { "$content": BASE64.encode(SECRET) } }),
            "base64ToString(body('A')['$content'])",
        ),
    ];
    let of_cookie = [
        "outputs('A').headers['Set-Cookie']",
        "outputs('a')?['HEADERS']?['set-cookie']",
        "outputs('A')[concat('head', 'ers')]['Set-Cookie']",
        "string(outputs('A').headers)",
        "string(actionOutputs('A'))",
        "actions('A').outputs.headers['Set-Cookie']",
        "string(actions('A'))",
        "string(result('First'))",
    ];
    let of_token = [
        "body('A').grant.accessToken",
        "actionBody('A').all[0].token",
        "string(body('A'))",
        "body(concat('A', '')).grant.accessToken",
        "outputs('A').body.grant.accessToken",
    ];
    positions.extend(of_cookie.map(|read| (login(), cookie.clone(), read)));
    positions.extend(of_token.map(|read| (login(), token.clone(), read)));
    positions
}

/// Steps that copy or transform the secret, or fail because of it.
fn uses(read: &str) -> Json {
    let (plain, upper) = (format!("@{read}"), format!("@toUpper({read})"));
    let in_loop = json!({ "Item": compose("@toUpper(item())"), "Items": compose("@base64(items('Loop'))") });
    let end = json!({ "runStatus": "Failed", "runError": { "code": upper, "message": upper } });
    let steps = json!({
        "Copy": compose(&plain),
        "Encode": after("Copy", compose("@base64(outputs('Copy'))")),
        "Track": with(ok(), "trackedProperties.t", upper.as_str()),
        "Convert": compose(&format!("@int(toUpper({read}))")),
        "Handle": after("Convert:Failed", compose("@actions('Convert').error")),
        "Key": compose(&format!("@json('{{}}')[{read}]")),
        "Name": compose(&format!("@variables({read})")),
        "Suggest": compose(&format!("@setProperty(json('{{}}'), {read}, 1).hunter")),
        "Set": change("Set", upper.as_str()),
        "Get": after("Set", compose("@variables('v')")),
        "SetAgain": after("Get", change("AppendToString", "x")),
        "Loop": foreach(&format!("@createArray({read})"), in_loop),
        "AfterLoop": after("Loop", compose("@outputs('Item')")),
        "Select": action("Select", json!({ "from": format!("@createArray({read})"), "select": "@toUpper(item())" })),
        "Parse": action("ParseJson", json!({
            "content": format!("@setProperty(json('{{}}'), {read}, 1)"),
            "schema": { "additionalProperties": { "type": "string" } },
        })),
        "Wait": action("Wait", json!({ "until": { "timestamp": upper } })),
        "Condition": { "type": "If", "expression": format!("@less(int({read}), 1)"), "actions": {} },
        "Call": with(http(), "inputs.headers.X-Key", upper.as_str()),
        "Login": with(http(), "inputs.headers.Authorization", plain.as_str()),
        "Child": child("inputs.body", json!(upper)),
        "Respond": action("Response", json!({ "body": upper })),
    });
    let source = definition(json!({
        "Declare": variable("string"),
        "Uses": after("First:Succeeded,Failed", scope(steps)),
        "Summary": after("Uses:Failed", compose("@result('Uses')")),
        "End": after("Summary", action("Terminate", end)),
    }));
    with(source, "outputs.o.value", upper)
}

/// Runs all uses, without and with the `Terminate` at their end, because only the former has outputs.
fn search(source: Json, first: Json, reply: &Json, body: &Json) {
    let source = with(source, "actions.First", after("Declare", scope(json!({ "A": first }))));
    let replies = json!({
        "A": reply,
        "Call": { "error": format!("{} has no address", SECRET.to_uppercase()) },
        "Child": { "body": BASE64.encode(SECRET) },
    });
    for source in [with(source.clone(), "actions.End", after("Summary", ok())), source] {
        let run = run_workflow(&compile_showing(&source), body.clone(), replies.clone());
        assert!(step(&run, "End").status.has_ended() && step(&run, "Convert").error.is_some(), "{source}");
        // The error of a hidden call loses its secret before a step can read it.
        let planted = if reply["error"].is_null() { SECRET.to_uppercase() } else { SECRET.to_owned() };
        assert!(String::from_utf8_lossy(&run.journal.concat()).contains(&planted), "{source}");
        assert_no_secret(&run);
    }
}

fn assert_no_secret(run: &MockRun) {
    let shown = json!(run.history).to_string();
    for form in [
        SECRET.to_owned(),
        SECRET.to_uppercase(),
        BASE64.encode(SECRET),
        BASE64.encode(format!("u:{SECRET}")),
    ] {
        assert!(!shown.contains(&form), "{form} is in {shown}");
    }
}

#[test]
fn no_use_reveals_a_secret_from_any_position() {
    for (first, reply, read) in configured().into_iter().chain(sent()).chain(returned()) {
        search(uses(read), first, &reply, &json!(1));
    }
}

#[test]
fn no_use_reveals_the_inputs_of_a_secure_trigger() {
    for read in ["triggerBody()", "triggerOutputs().body", "trigger().outputs.body"] {
        let trigger = secure(json!({ "type": "Request" }), "inputs");
        search(with(uses(read), "triggers.Start", trigger), ok(), &json!({}), &json!(SECRET));
    }
}

#[test]
fn a_later_call_whose_server_repeats_a_secret_stays_hidden() {
    let source =
        definition(json!({ "A": login(), "B": after("A", with(login(), "inputs.body", "@body('A').id")) }));
    let echo = json!({ "plain": SECRET, "upper": SECRET.to_uppercase() });
    let replies = json!({ "A": { "body": { "id": 1 } }, "B": { "body": echo } });
    assert_no_secret(&run_workflow(&compile_showing(&source), json!(1), replies));
}

fn message<'a>(run: &'a MockRun, name: &str) -> &'a str {
    &step(run, name).error.as_ref().unwrap().message
}

#[test]
fn a_masked_value_that_no_step_reads_hides_nothing() {
    let end = json!({ "runStatus": "Failed", "runError": { "code": "NoSite", "message": "@body('A').why" } });
    let source = definition(json!({
        "A": login(),
        "Reads": after("A", compose("@body('A').nextPageToken")),
        "Header": after("A", compose("@outputs('A').headers.Date")),
        "Status": after("A", compose("@actions('A').status")),
        "Next": after("A", with(login(), "inputs.body", "@body('A').why")),
        "Whole": after("Next", compose("@body('Next')")),
        "Wrong": after("Whole", compose("@int(outputs('Whole').key)")),
        "End": after("Wrong:Failed", action("Terminate", end)),
    }));
    let headers =
        json!({ "Set-Cookie": "id=5A1F", "X-Csrf-Token": "5A1F", "X-Sent": SECRET, "Date": "today" });
    let replies = json!({
        "A": { "headers": headers, "body": { "why": "no site", "nextPageToken": "5A1F" } },
        "Next": { "headers": { "Set-Cookie": "id=5A1F" }, "body": { "key": "PLANT-17" } },
    });
    let run = run_workflow(&compile_showing(&source), json!(1), replies);
    let hidden: Vec<_> = run.history.steps.iter().filter(|step| step.outputs_hidden).collect();
    assert!(matches!(hidden[..], [only] if only.name == "Reads"), "{hidden:?}");
    assert!(message(&run, "Wrong").contains("cannot convert 'PLANT-17'"));
    assert_eq!(json!(run.history.error), json!({ "code": "NoSite", "message": "no site" }));
    assert!(!json!(run.history).to_string().contains("5A1F"));
    assert_no_secret(&run);
}

/// The errors are those of the hub's HTTP and mail clients.
#[test]
fn a_hidden_call_names_the_cause_of_its_failure() {
    let connect =
        |cause: &str| json!({ "error": format!("error sending request: client error (Connect): {cause}") });
    for (reply, expected) in [
        (connect("tcp connect error: Connection refused (os error 111)"), "the connection was refused"),
        (
            connect("dns error: failed to lookup address information: Name or service not known"),
            "can't be resolved",
        ),
        (connect("invalid peer certificate: UnknownIssuer"), "not signed by a trusted CA"),
        (
            connect("invalid peer certificate: certificate not valid for name \"HUNTER2\""),
            "for another host name",
        ),
        (json!({ "error": "error sending request: operation timed out" }), "did not answer in time"),
        (json!({ "error": "HUNTER2 is not in the node option outbound_networks" }), "outbound_networks"),
        (json!({ "error": "the mail server refuses the login: HUNTER2" }), "has refused the login"),
        (json!({ "error": "HUNTER2 is unwell" }), "the details are hidden"),
        (json!({ "statusCode": 503, "body": "busy" }), "the response has the status 503"),
    ] {
        for field in ["inputs.queries.key", "inputs.body"] {
            let source = definition(json!({ "A": with(http(), field, "@appsetting('TOKEN')") }));
            let run = run_workflow(&compile_showing(&source), json!(1), json!({ "A": reply }));
            assert!(message(&run, "A").contains(expected), "{expected}: {}", message(&run, "A"));
            assert_eq!(step(&run, "A").retry_history[0].error.message, message(&run, "A"));
            assert_no_secret(&run);
        }
    }
}

/// The plan hides a step that reads the parameter. The history withholds one that reads the token.
#[test]
fn a_hidden_step_names_the_mistake_in_its_expression() {
    for secret in ["parameters('key')", "body('A').token"] {
        for (wrong, expected) in [
            ("triggerBody().devcie", "the object has no property 'devcie'"),
            ("triggerBody()?.none['id']", "cannot read property 'id' of null"),
            ("triggerBody()[SECRET]", "the object has no property …"),
            ("toUpper(triggerBody())", "argument 1 of toUpper() must be a string, but is an object"),
            ("int(SECRET)", "int() cannot convert …"),
            ("div(1, 0)", "div() cannot divide by zero"),
            ("addDays(SECRET, 1)", "a timestamp is not valid"),
        ] {
            let inputs = format!("@{{{secret}}}/@{{{}}}", wrong.replace("SECRET", secret));
            let source = definition(json!({ "A": login(), "B": after("A", compose(&inputs)) }));
            let replies = json!({ "A": { "body": { "token": SECRET } } });
            let run = run_workflow(&compile_showing(&source), json!({ "device": 1 }), replies);
            let shown = message(&run, "B");
            assert!(shown.starts_with("inputs: column ") && shown.contains(expected), "{expected}: {shown}");
            assert_eq!(run.history.error.as_ref().unwrap().message, "B failed with InvalidTemplate");
            assert_no_secret(&run);
        }
    }
}

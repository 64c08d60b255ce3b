//! Secrets reach calls, and never the history or a plan.

use fleetline_workflow::history;
use serde_json::json;

use crate::integration::kit::*;

#[test]
fn the_history_shows_no_secret() {
    let key = "@parameters('key')";
    let secure = |action, part| with(action, "runtimeConfiguration.secureData.properties", json!([part]));
    let basic = with(http(), "inputs.authentication", json!({ "type": "Basic", "password": SECRET }));
    for (first, second) in [
        (compose(key), compose("@outputs('B')")),
        (compose("@appsetting('TOKEN')"), compose("@int(outputs(concat('B', '')))")),
        (change("Set", key), action("Response", json!({ "body": "@variables('v')" }))),
        (scope(json!({ "Inner": compose(key) })), compose("@result('B')")),
        (
            foreach(
                "@array(parameters('key'))",
                json!({ "I": compose("@item()"), "J": compose("@items('B')") }),
            ),
            ok(),
        ),
        (secure(compose(SECRET), "inputs"), with(ok(), "trackedProperties.t", "@outputs('B')")),
        (secure(with(http(), "inputs.body", SECRET), "inputs"), compose("@actions('B')")),
        (scope(json!({ "Vault": secure(http(), "outputs") })), compose("@body('Vault')")),
        (basic, compose("@string(actions('B'))")),
        (
            with(http(), "inputs.headers.authorization", SECRET),
            compose("https://erp.invalid/?a=1&sig=hunter2"),
        ),
        (ok(), action("Wait", json!({ "until": { "timestamp": key } }))),
        (
            ok(),
            action(
                "Terminate",
                json!({ "runStatus": "Failed", "runError": { "code": key, "message": key } }),
            ),
        ),
    ] {
        let source = definition(
            json!({ "A": variable("string"), "Also": ok(), "B": after("A", first), "C": after("B", second) }),
        );
        let workflow = compile_showing(&with(source.clone(), "outputs.o.value", "@outputs('C')"));
        let run =
            run_workflow(&workflow, json!(1), json!({ "Vault": [{ "error": SECRET }, { "body": SECRET }] }));
        assert!(String::from_utf8_lossy(&run.journal.concat()).contains(SECRET), "{source}");
        assert!(!json!(run.history).to_string().contains(SECRET), "{source}");
        assert_eq!(result(&run, "Also"), json!("ok"));
    }
}

#[test]
fn a_secret_login_or_address_leaves_the_response_visible() {
    let key = "@parameters('key')";
    for (field, value, hidden) in [
        ("authentication", json!({ "type": "Basic", "username": "u", "password": key }), (false, false)),
        ("headers.Authorization", json!(key), (false, false)),
        ("headers.X-Key", json!("@appsetting('TOKEN')"), (true, false)),
        ("queries.key", json!(key), (true, false)),
        ("body", json!({ "authentication": key }), (true, true)),
        ("headers", json!({ "Authorization": key, "@{parameters('key')}": "1" }), (true, true)),
    ] {
        let call = with(http(), &format!("inputs.{field}"), value);
        let source = definition(json!({ "A": call, "B": after("A:Failed", compose("@body('A').why")) }));
        let replies = json!({ "A": { "statusCode": 400, "body": { "why": "no site" } } });
        let run = run_workflow(&compile_showing(&source), json!(1), replies.clone());
        assert_eq!((step(&run, "A").inputs_hidden, step(&run, "A").outputs_hidden), hidden, "{field}");
        assert_eq!(step(&run, "B").outputs_hidden, hidden.1, "{field}");
        let shown = json!(run.history).to_string();
        assert_eq!(shown.contains("no site"), !hidden.1, "{shown}");
        assert!(!shown.contains(SECRET), "{shown}");

        let earlier = run_workflow(&compile(&source), json!(1), replies);
        assert!(!json!(earlier.history).to_string().contains("no site"), "{field}");
    }
}

#[test]
fn a_secret_in_a_response_reaches_no_later_step_of_the_history() {
    let basic = json!({ "type": "Basic", "username": "u", "password": "@parameters('key')" });
    let url = json!("https://erp.invalid/bot@{parameters('key')}/send");
    for (field, value, name, secret) in [
        ("authentication", basic.clone(), "sent", SECRET),
        ("authentication", basic.clone(), "sent", "dTpodW50ZXIy"),
        ("authentication", basic.clone(), "accessToken", "granted"),
        ("authentication", basic, "value", "eyJhbGc.eyJzdWI.c2ln"),
        ("headers.Authorization", json!("Bearer @{parameters('key')}"), "sent", SECRET),
        ("uri", url, "sent", "bothunter2"),
    ] {
        let read = format!("@body('A').{name}");
        let source = definition(json!({
            "A": with(with(http(), &format!("inputs.{field}"), value), "trackedProperties.t", "@action().outputs"),
            "B": after("A", compose(&format!("@toUpper(body('A').{name})"))),
            "C": after("B", with(http(), "inputs.headers.X-Key", read.as_str())),
            "D": after("C", compose(&format!("@int(body('A').{name})"))),
            "E": after("D:Failed", action("Terminate", json!({ "runStatus": "Failed", "runError": { "code": read } }))),
        }));
        let body = with(json!({ "why": "no site" }), name, secret);
        let run = run_workflow(&compile_showing(&source), json!(1), json!({ "A": { "body": body } }));
        let shown = json!(run.history).to_string().to_lowercase();
        assert!(shown.contains("no site") && !shown.contains(&secret.to_lowercase()), "{shown}");
    }
}

#[test]
fn a_secure_trigger_hides_its_readers() {
    let source = definition(json!({ "A": compose("@triggerBody()") }));
    let source =
        with(source, "triggers.Start.runtimeConfiguration.secureData.properties", json!(["outputs"]));
    assert!(
        !json!(run_workflow(&compile(&source), json!(SECRET), json!({})).history)
            .to_string()
            .contains(SECRET)
    );
}

#[test]
fn a_secure_parameter_reaches_the_call_but_not_the_plan() {
    let workflow = compile(&definition(json!({ "A": with(http(), "inputs.body", "@parameters('KEY')") })));
    assert!(!String::from_utf8_lossy(&workflow.plan.to_bytes()).contains(SECRET));
    assert_eq!(run_workflow(&workflow, json!(1), json!({})).calls[0].inputs["body"].as_str(), Some(SECRET));
}

#[test]
fn without_content_only_the_structure_is_shown() {
    let workflow = compile(&definition(
        json!({ "A": scope(json!({ "B": compose("private"), "C": compose("@int('private')") })) }),
    ));
    let run = run_workflow(&workflow, json!("private"), json!({}));
    assert!(step(&run, "C").error.as_ref().unwrap().message.contains("@int('private')"));
    let shown =
        json!([history(workflow.plan.clone(), &run.journal, false).unwrap(), workflow.plan.outline()]);
    assert!(!shown.to_string().contains("private"));
    assert_eq!(shown[1]["actions"]["A"]["actions"]["B"], json!({ "type": "Compose" }));
}

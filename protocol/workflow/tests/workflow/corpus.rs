//! Checks public definitions, and runs them on mocks. `FLEETLINE_WORKFLOW_CORPUS` names the directory of the corpus.

use std::path::{Path, PathBuf};

use fleetline_expression::Value;
use fleetline_workflow::connectors::ConnectionKind;
use fleetline_workflow::project::{self, File, Inputs};
use fleetline_workflow::{Checked, Run, Status, check, mock};
use serde_json::{Value as Json, json};

use crate::integration::kit::*;

fn directory() -> Option<PathBuf> {
    let directory = std::env::var_os("FLEETLINE_WORKFLOW_CORPUS").filter(|path| !path.is_empty());
    if directory.is_none() {
        eprintln!("skipped: FLEETLINE_WORKFLOW_CORPUS doesn't name a directory of public definitions");
    }
    directory.map(PathBuf::from)
}

fn declared_type(value: &Value, name: &str) -> Option<String> {
    let mut inner = value.entries().map(|(_, inner)| inner).chain(value.items());
    let here = value["parameters"][name]["type"].as_str().map(str::to_lowercase);
    here.or_else(|| inner.find_map(|inner| declared_type(inner, name)))
}

/// The corpus has no values for parameters, so this makes one up from the declaration or the name.
fn placeholder(file: &Value, name: &str) -> Value {
    let lower = name.to_lowercase().replace('_', "");
    let value = match declared_type(file, name).as_deref() {
        Some("int" | "float") => json!(1),
        Some("bool") => json!(true),
        Some("array") => json!(["1"]),
        Some("object" | "secureobject") => {
            let (text, access) = (file.to_json(), format!("parameters('{name}')."));
            let properties = text
                .split(&access)
                .skip(1)
                .filter_map(|rest| rest.split(|c: char| !c.is_alphanumeric()).next());
            properties.map(|property| (property, "1")).collect()
        }
        _ if lower.contains("frequency") => json!("Hour"),
        _ if lower.contains("timezone") => json!("UTC"),
        _ if lower.ends_with("time") => json!("2026-01-01T00:00:00"),
        _ => json!("1"),
    };
    file["parameters"][name]["allowedValues"].items().first().cloned().unwrap_or(value.into())
}

/// Checks a file, and supplies the values that the problems ask for.
fn deploy(directory: &Path, name: &str) -> Checked {
    let text = std::fs::read_to_string(directory.join("definitions").join(name)).unwrap();
    let parsed = project::parse_json(&text).unwrap();
    let files = [File { path: name.into(), text }];
    let mut inputs = Inputs { app: "plant".into(), ..Inputs::default() };
    loop {
        let checked = check(&project::read(&files, &inputs), &offline());
        let before = inputs.clone();
        for problem in &checked.problems {
            for (option, values) in [("--set ", &mut inputs.parameters), ("--setting ", &mut inputs.settings)]
            {
                if let Some((name, _)) =
                    problem.message.split_once(option).and_then(|(_, rest)| rest.split_once('='))
                {
                    values.insert(name.into(), placeholder(&parsed, name));
                }
            }
        }
        if inputs == before {
            return checked;
        }
    }
}

/// A value that matches a JSON schema.
fn example(schema: &Value) -> Json {
    match schema["type"].as_str().or(schema["type"][0].as_str()) {
        Some("string") => json!("1"),
        Some("integer" | "number") => json!(1),
        Some("boolean") => json!(true),
        Some("array") => json!([example(&schema["items"])]),
        _ => schema["properties"].entries().map(|(name, inner)| (name.clone(), example(inner))).collect(),
    }
}

#[test]
fn public_definitions_run_to_an_end_or_are_refused_with_their_cause() {
    let Some(directory) = directory() else { return };
    let index = Value::from_json(std::fs::read(directory.join("index.json")).unwrap()).unwrap();
    let (mut ended, mut unforwarded, mut expected) = (0, 0, 0);
    for entry in index.items() {
        let name = entry["file"].to_text();
        let checked = deploy(&directory, &name);
        let problems = checked.problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
        let causes = entry["because"].items();
        let is_named = |cause: &Value| problems.contains(cause.to_text().trim_end_matches("()"));
        assert!(causes.is_empty() || causes.iter().any(is_named), "{name}: {problems}");
        if causes.is_empty() && !problems.is_empty() {
            eprintln!("refused: {problems}");
        }
        expected += usize::from(causes.is_empty() && entry["exception"].is_null());
        if !problems.is_empty() {
            continue;
        }
        let workflow = &checked.workflows[0];
        let body =
            example(&workflow.plan.definition()["triggers"][&*workflow.triggers[0].name]["inputs"]["schema"]);
        for reply in [json!({ "body": { "value": [{}] } }), json!({ "statusCode": 400 })] {
            let run = run_workflow(workflow, body.clone(), json!({ "*": reply }));
            assert!(run.history.status.has_ended(), "{name}");
            assert!(run.history.error.is_none_or(|error| error.code != "InternalError"), "{name}");
        }
        ended += 1;
        let forwards =
            |kind: &ConnectionKind| matches!(kind, ConnectionKind::Function | ConnectionKind::Request);
        unforwarded += usize::from(!checked.unbound.values().any(forwards));
    }
    eprintln!(
        "{ended} of {} definitions ran to an end, {unforwarded} without forwarding",
        index.items().len()
    );
    assert!(ended >= expected.max(1), "the index expects {expected} definitions to run");
}

/// Scenarios for the HTTP, loop and child workflows of LogicAppUnit. Each handles its failures, so each run succeeds.
#[test]
fn public_workflows_take_the_expected_path() {
    let Some(directory) = directory() else { return };
    let authorized = json!({ "headers": { "x-api-key": "1" }, "body": { "customerId": 5 } });
    let refusal = json!({ "statusCode": 400, "body": "no" });
    let collected =
        json!({ "loopCounter": 2, "serviceOneResponses": ["yes", "no"], "serviceTwoResponses": [{}, {}] });
    for (file, trigger, replies, calls, response) in [
        ("http", json!({}), json!({}), 0, json!([401, "Invalid/No authorization header passed"])),
        ("http", authorized.clone(), json!({}), 2, json!([200, "Webhook processed successfully"])),
        (
            "http",
            authorized.clone(),
            json!({ "*": refusal }),
            1,
            json!([400, "Unable to get customer details: no"]),
        ),
        (
            "http",
            authorized,
            json!({ "Update_Customer_Details_in_Service_Two": refusal }),
            2,
            json!([500, "Unable to update customer details: no"]),
        ),
        (
            "loop",
            json!({ "body": { "numberOfIterations": 2 } }),
            json!({ "Call_Service_One": [{ "body": "yes" }, refusal] }),
            4,
            json!([200, collected]),
        ),
        (
            "invoke",
            json!({ "body": { "name": "Priority.json" } }),
            json!({ "Invoke_a_workflow_(Priority)": refusal }),
            3,
            json!([null, null]),
        ),
        ("invoke", json!({ "body": { "name": "Standard.json" } }), json!({}), 2, json!([null, null])),
    ] {
        let name = format!("{file}-workflow.json");
        if !directory.join("definitions").join(&name).exists() {
            return eprintln!("skipped: the corpus has no {name}");
        }
        let workflow = deploy(&directory, &name).workflows.remove(0);
        let run = mock::run(&workflow, trigger.into(), &mocks(replies), START_MS).unwrap().remove(0);
        let sent = Run::fold(workflow.plan, &run.journal).unwrap().response().cloned().unwrap_or_default();
        assert_eq!((run.history.status, run.calls.len()), (Status::Succeeded, calls), "{name}: {response}");
        assert_eq!(json!([sent["statusCode"], sent["body"]]), response);
    }
}

//! Builds definitions and runs them. Every run is also restored from its journal before each turn, and must end the same.
//!
//! `json!` sorts the keys of an object, so actions are defined in alphabetical order.

use std::sync::Arc;

use fleetline_expression::{Value, time};
use fleetline_workflow::mock::{self, MockRun, Mocks, VirtualHost};
use fleetline_workflow::project::{self, File, Inputs};
use fleetline_workflow::{Bindings, Checked, Firing, Plan, Run, StepView, Workflow, check, history};
use serde_json::{Value as Json, json};

/// 2026-01-01T00:00:00Z.
pub const START_MS: i64 = 1_767_225_600_000;
pub const SECRET: &str = "hunter2";

pub fn definition(actions: Json) -> Json {
    json!({
        "parameters": {
            "base": { "type": "String", "defaultValue": "https://erp.invalid" },
            "key": { "type": "SecureString", "defaultValue": SECRET },
        },
        "triggers": { "Start": { "type": "Request" } },
        "actions": actions,
    })
}

pub fn offline() -> Bindings<'static> {
    Bindings { app: "plant", allow_unbound: true, ..Bindings::default() }
}

pub fn check_text(text: &str, bindings: &Bindings<'_>) -> Checked {
    let mut inputs = Inputs { app: "plant".into(), ..Inputs::default() };
    inputs.settings.insert("TOKEN".into(), SECRET.into());
    check(&project::read(&[File { path: "flow/workflow.json".into(), text: text.into() }], &inputs), bindings)
}

pub fn compile(definition: &Json) -> Workflow {
    let mut checked = check_text(&definition.to_string(), &offline());
    assert_eq!(checked.problems, []);
    checked.workflows.remove(0)
}

/// Compiles as a new deployment does.
pub fn compile_showing(definition: &Json) -> Workflow {
    let mut checked = check_text(&definition.to_string(), &Bindings { shows_responses: true, ..offline() });
    assert_eq!(checked.problems, []);
    checked.workflows.remove(0)
}

pub fn start(workflow: &Workflow, body: Json) -> Run {
    let firing =
        Firing { trigger: "Start".into(), outputs: json!({ "body": body }).into(), ..Firing::default() };
    Run::start(workflow.plan.clone(), "mock-1", "1", firing, START_MS)
}

pub fn mocks(replies: Json) -> Mocks {
    Mocks::parse(&replies.into()).unwrap()
}

pub fn finish(workflow: &Workflow, run: Run, replies: Json) -> MockRun {
    mock::complete(run, &mocks(replies), &mut VirtualHost::new(workflow, START_MS), |run, inputs, host| {
        run.turn(inputs, host)
    })
}

pub fn run_workflow(workflow: &Workflow, body: Json, replies: Json) -> MockRun {
    let straight = finish(workflow, start(workflow, body.clone()), replies.clone());
    let plan = Arc::new(Plan::from_bytes(&workflow.plan.to_bytes()).unwrap());
    let mut journal = Vec::new();
    let host = &mut VirtualHost::new(workflow, START_MS);
    let restored = mock::complete(start(workflow, body), &mocks(replies), host, |run, inputs, host| {
        let turn = run.turn(inputs, host);
        journal.push(turn.events.clone());
        let folded = Run::fold(plan.clone(), &journal).unwrap();
        assert_eq!((folded.open_calls(), folded.due_ms()), (run.open_calls(), turn.due_ms));
        *run = folded;
        turn
    });
    assert_eq!(history(plan, &journal, true).unwrap(), straight.history);
    assert_eq!((&restored.calls, &restored.journal), (&straight.calls, &straight.journal));
    straight
}

pub fn run_with(actions: Json, replies: Json) -> MockRun {
    run_workflow(&compile(&definition(actions)), json!("data"), replies)
}

pub fn run(actions: Json) -> MockRun {
    run_with(actions, json!({}))
}

/// The last step of an action.
pub fn step<'a>(run: &'a MockRun, name: &str) -> &'a StepView {
    run.history.steps.iter().rfind(|step| step.name == name).unwrap()
}

/// The outputs of an action, or the code of its error.
pub fn result(run: &MockRun, name: &str) -> Json {
    let step = step(run, name);
    step.error
        .as_ref()
        .map_or_else(|| step.outputs.as_ref().map_or(Json::Null, Value::to_serde), |error| json!(error.code))
}

/// The status of the run, and of its steps in alphabetical order.
pub fn statuses(run: &MockRun) -> String {
    let mut steps = run.history.steps.clone();
    steps.sort_by(|a, b| a.name.cmp(&b.name));
    let steps: Vec<_> = steps.iter().map(|step| format!("{}={}", step.name, step.status.name())).collect();
    format!("{}: {}", run.history.status.name(), steps.join(" "))
}

pub fn seconds(run: &MockRun) -> i64 {
    (time::parse_ms(run.history.end_time.as_ref().unwrap()).unwrap() - START_MS) / 1000
}

/// Sets the field at a path with dots.
pub fn with(mut value: Json, path: &str, field: impl Into<Json>) -> Json {
    *path.split('.').fold(&mut value, |value, key| &mut value[key]) = field.into();
    value
}

/// Adds `runAfter`, written as `A B:Failed,Skipped`.
pub fn after(earlier: &str, action: Json) -> Json {
    earlier.split_whitespace().fold(action, |action, entry| {
        let (name, statuses) = entry.split_once(':').unwrap_or((entry, "Succeeded"));
        with(action, &format!("runAfter.{name}"), statuses.split(',').collect::<Vec<_>>())
    })
}

pub fn action(type_name: &str, inputs: Json) -> Json {
    json!({ "type": type_name, "inputs": inputs })
}

pub fn compose(inputs: &str) -> Json {
    action("Compose", json!(inputs))
}

pub fn ok() -> Json {
    compose("ok")
}

pub fn fail() -> Json {
    compose("@div(1, 0)")
}

pub fn http() -> Json {
    action("Http", json!({ "method": "POST", "uri": "https://erp.invalid/" }))
}

pub fn webhook() -> Json {
    let request =
        |method| json!({ "method": method, "uri": "https://erp.invalid/", "body": "@listCallbackUrl()" });
    action("HttpWebhook", json!({ "subscribe": request("POST"), "unsubscribe": request("DELETE") }))
}

pub fn managed(connection: &str, method: &str, path: &str) -> Json {
    let name = format!("@parameters('$connections')[{connection}]['connectionId']");
    action(
        "ApiConnection",
        json!({ "host": { "connection": { "name": name } }, "method": method, "path": path }),
    )
}

pub fn hub(operation: &str, parameters: Json) -> Json {
    let configuration = json!({ "serviceProviderId": "/serviceProviders/iotHub", "operationId": operation });
    action(
        "ServiceProvider",
        json!({ "serviceProviderConfiguration": configuration, "parameters": parameters }),
    )
}

pub fn wait(seconds: u32) -> Json {
    action("Wait", json!({ "interval": { "count": seconds, "unit": "Second" } }))
}

pub fn scope(actions: Json) -> Json {
    json!({ "type": "Scope", "actions": actions })
}

pub fn foreach(elements: &str, actions: Json) -> Json {
    json!({ "type": "Foreach", "foreach": elements, "actions": actions })
}

pub fn until(condition: &str, actions: Json) -> Json {
    json!({ "type": "Until", "expression": condition, "actions": actions })
}

/// Initializes the variable `v`.
pub fn variable(type_name: &str) -> Json {
    action("InitializeVariable", json!({ "variables": [{ "name": "v", "type": type_name }] }))
}

/// Changes the variable `v`.
pub fn change(how: &str, value: impl Into<Json>) -> Json {
    action(&format!("{how}Variable"), json!({ "name": "V", "value": value.into() }))
}

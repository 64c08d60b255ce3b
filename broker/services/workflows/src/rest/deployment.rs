//! The routes that check and change apps, workflows and connections. A change that has any problem stores nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_expression::{Object, Value};
use fleetline_hub::http::reply::empty;
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult};
use fleetline_runtime::discards::Consent;
use fleetline_settings::unknown_fields;
use fleetline_workflow::mock::{self, Mocks};
use fleetline_workflow::project::{File, Problem};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;
use tokio::task::spawn_blocking;

use super::api::{Api, may_read_content, run_id, workflow_in};
use super::discards;
use super::history::{self, RunView};
use super::inventory::{app_json, workflow_json};
use super::messages::{
    SMALL_BODY_BYTES_MAX, header, ok, parse_timestamp, read_json, refuse, respond, timestamp,
};
use crate::apps::{App, Edit, Package, Workflow, WorkflowChange, internal, not_found};
use crate::engine::{parsed_bytes, run_bytes_max};

/// The largest request with one definition, its parameters and mocks.
const DRAFT_BYTES_MAX: usize = 4 << 20;

/// The files of an app, and the values that they need.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Source {
    files: Vec<File>,
    parameters: Object,
    settings: Object,
    connections: BTreeMap<String, serde_json::Value>,
    from: Option<String>,
}

pub(super) async fn deploy(api: Arc<Api>, mut request: RestRequest) -> RestResult {
    let (edit, ignored) = edit_app(&api, &mut request).await?;
    let describe = |app: &App, warnings: &[Problem]| {
        let mut body = app_json(app);
        body.insert("warnings", json!(warnings));
        body.insert("ignored", json!(ignored));
        let next_tick = |workflow: &Arc<Workflow>| {
            Some((workflow.id.clone(), timestamp(workflow.next_tick_ms(api.now_ms())?)))
        };
        body.insert("nextTicks", app.workflows.values().filter_map(next_tick).collect::<serde_json::Value>());
        ok(&body)
    };
    save(&api, &request, edit, describe).await
}

pub(super) async fn check(api: Arc<Api>, mut request: RestRequest) -> RestResult {
    let (edit, _) = edit_app(&api, &mut request).await?;
    let checked = edit.check(Some(api.functions.clone()), false).await?;
    ok(&json!({ "problems": checked.problems, "warnings": checked.warnings }))
}

pub(super) async fn roll_back(api: Arc<Api>, mut request: RestRequest) -> RestResult {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Choice {
        version: Option<u64>,
    }
    let choice: Choice = read_json(&mut request, SMALL_BODY_BYTES_MAX).await?;
    let mut edit = Edit::existing(&api.apps, request.params.get("app")).await?;
    edit.roll_back(choice.version).await?;
    save(&api, &request, edit, |app, _| ok(&app_json(app))).await
}

pub(super) async fn delete_app(api: Arc<Api>, request: RestRequest) -> RestResult {
    if request.uri.path().ends_with('/') {
        return Err(RestError::invalid(
            "the workflow's name is empty: to delete the whole app, remove the final slash",
        ));
    }
    let edit = Edit::existing(&api.apps, request.params.get("app")).await?;
    Consent::of(&request.headers).check(discards::of_deletion(&api, &edit)).await?;
    edit.delete().await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

pub(super) async fn connect(api: Arc<Api>, mut request: RestRequest) -> RestResult {
    let connection = read_json(&mut request, SMALL_BODY_BYTES_MAX).await?;
    let mut edit = Edit::begin(&api.apps, request.params.get("app")).await?;
    edit.connect(request.params.get("name"), &connection)?;
    save(&api, &request, edit, no_content).await
}

pub(super) async fn disconnect(api: Arc<Api>, request: RestRequest) -> RestResult {
    let mut edit = Edit::existing(&api.apps, request.params.get("app")).await?;
    if !edit.disconnect(request.params.get("name")) {
        return Err(not_found("connection", request.params.get("name")));
    }
    save(&api, &request, edit, no_content).await
}

pub(super) async fn put_workflow(api: Arc<Api>, mut request: RestRequest) -> RestResult {
    let body = read_json(&mut request, DRAFT_BYTES_MAX).await?;
    let (edit, existed) = edit_workflow(&api, &request, &body).await?;
    let version = edit.manifest.active.to_string();
    let is_current = |tag: &str| existed && ["*", version.as_str()].contains(&tag.trim_matches('"'));
    if !header(&request, "if-match").is_none_or(is_current) {
        return Err(RestError::new(
            StatusCode::PRECONDITION_FAILED,
            format!("the app has changed, and is now at version {version}"),
        ));
    }
    if header(&request, "if-none-match").is_some_and(is_current) {
        return Err(RestError::new(
            StatusCode::PRECONDITION_FAILED,
            "a workflow with this name already exists",
        ));
    }
    let describe = |app: &App, warnings: &[Problem]| {
        let workflow = workflow_in(app, &request)?;
        let warnings = own_warnings(warnings, &request);
        let mut body = workflow_json(app, &workflow, may_read_content(&request));
        body.insert("warnings", json!(warnings));
        respond(if existed { StatusCode::OK } else { StatusCode::CREATED }, &body)
    };
    save(&api, &request, edit, describe).await
}

pub(super) async fn delete_workflow(api: Arc<Api>, request: RestRequest) -> RestResult {
    let mut edit = Edit::existing(&api.apps, request.params.get("app")).await?;
    edit.remove_workflow(request.params.get("workflow")).await?;
    save(&api, &request, edit, no_content).await
}

pub(super) async fn validate(api: Arc<Api>, mut request: RestRequest) -> RestResult {
    let body = read_json(&mut request, DRAFT_BYTES_MAX).await?;
    let (edit, _) = edit_workflow(&api, &request, &body).await?;
    let checked = edit.check(Some(api.functions.clone()), false).await?;
    if !checked.problems.is_empty() {
        return refuse(&checked.problems);
    }
    ok(&json!({ "problems": [], "warnings": own_warnings(&checked.warnings, &request) }))
}

pub(super) async fn try_draft(api: Arc<Api>, mut request: RestRequest) -> RestResult {
    let body: Value = read_json(&mut request, DRAFT_BYTES_MAX).await?;
    check_trial_fields(&body).map_err(RestError::invalid)?;
    let mocks = if body["mocks"].is_null() {
        Mocks::default()
    } else {
        Mocks::parse(&body["mocks"]).map_err(RestError::invalid)?
    };
    let (edit, _) = edit_workflow(&api, &request, &body).await?;
    let checked = edit.check(None, true).await?;
    if !checked.problems.is_empty() {
        return refuse(&checked.problems);
    }
    let name = edit.workflow_name(request.params.get("workflow"))?;
    let id = format!("{}/{name}", edit.name);
    drop(edit);
    let workflow = checked
        .workflows
        .into_iter()
        .find(|workflow| workflow.name == name)
        .ok_or_else(|| not_found("workflow", &id))?;
    let firing = match body["run"].as_str() {
        Some(_) if !may_read_content(&request) => return Err(RestError::unauthorized()),
        Some(run) => {
            let view = history::read(&api, &request, run_id(run)?, true).await?;
            if !view.has_content {
                return Err(RestError::unauthorized());
            }
            Some(view.firing()?)
        }
        None => None,
    };
    let (permit, now_ms) = (api.journal_permit().await?, api.now_ms() as i64);
    let simulate = move || {
        let _permit = permit;
        let run = match firing {
            Some(firing) => mock::run_firing(&workflow, firing, &mocks, now_ms),
            None => mock::run(&workflow, Value::object([("body", body["input"].clone())]), &mocks, now_ms).and_then(|runs| {
                let cause = "this input starts no run: a condition of the trigger is false, or splitOn found no element";
                runs.into_iter().next().ok_or_else(|| cause.to_owned())
            }),
        };
        run.map(|run| (workflow, run))
    };
    let (workflow, run) = spawn_blocking(simulate).await.map_err(internal)?.map_err(RestError::invalid)?;
    // The steps share the values of their mocks, but the view has a copy for each step.
    let bytes: usize = run.journal.iter().map(|turn| parsed_bytes(turn)).sum();
    if bytes > run_bytes_max(&api.cluster.devices().memory_pool()) {
        return Err(RestError::invalid(
            "the run's values take more memory than the node's memory limit allows",
        ));
    }
    let memory = history::reserve(&api, bytes).await?;
    let show = move || {
        let _memory = memory;
        ok(&RunView::of_trial(id, &workflow.plan, run.history)?.details())
    };
    spawn_blocking(show).await.map_err(internal)?
}

/// `properties` is Azure's workflow resource, which may have the other fields of such a resource inside and beside it.
pub(super) fn check_trial_fields(body: &Value) -> Result<(), String> {
    const FIELDS: [&str; 4] = ["properties", "input", "run", "mocks"];
    const OF_RESOURCE: [&str; 6] = ["id", "name", "type", "location", "tags", "identity"];
    let is_known = |name: &str| {
        FIELDS.contains(&name) || OF_RESOURCE.contains(&name) || unknown_fields::is_comment(name, &FIELDS)
    };
    match body.entries().find(|(name, _)| !is_known(name.as_str())) {
        Some((name, _)) => Err(format!("the body is invalid: {}", unknown_fields::describe(name, &FIELDS))),
        None => Ok(()),
    }
}

/// Checks a change, and saves it if it has no problem. `describe` gets the new app and the warnings.
async fn save(
    api: &Api,
    request: &RestRequest,
    mut edit: Edit<'_>,
    describe: impl FnOnce(&App, &[Problem]) -> RestResult,
) -> RestResult {
    let checked = edit.check(Some(api.functions.clone()), false).await?;
    if !checked.problems.is_empty() {
        return refuse(&checked.problems);
    }
    Consent::of(&request.headers).check(discards::of_change(api, &mut edit)).await?;
    let app = edit.save().await?;
    describe(&app, &checked.warnings)
}

fn no_content(_: &App, _: &[Problem]) -> RestResult {
    Ok(empty(StatusCode::NO_CONTENT))
}

/// The warnings about the path's workflow.
fn own_warnings(all: &[Problem], request: &RestRequest) -> Vec<Problem> {
    let name = request.params.get("workflow");
    let is_own = |(directory, _): (&str, &str)| directory.eq_ignore_ascii_case(name);
    all.iter().filter(|problem| problem.file.split_once('/').is_some_and(is_own)).cloned().collect()
}

/// The change that a [`Source`] asks for, and the resources that it ignores.
async fn edit_app<'a>(api: &'a Api, request: &mut RestRequest) -> Result<(Edit<'a>, Vec<String>), RestError> {
    let source: Source = read_json(request, 2 * Package::BYTES_MAX).await?;
    if source.files.is_empty() {
        return Err(RestError::invalid("the body has no files"));
    }
    let from_ms = source.from.as_deref().map(parse_timestamp).transpose()?;
    let mut edit = Edit::begin(&api.apps, request.params.get("app")).await?;
    for (name, connection) in &source.connections {
        edit.connect(name, connection)?;
    }
    let ignored = edit.replace(source.files, source.parameters, source.settings, from_ms).await?;
    Ok((edit, ignored))
}

/// The change that a workflow resource asks for, and whether the workflow exists already.
async fn edit_workflow<'a>(
    api: &'a Api,
    request: &RestRequest,
    body: &Value,
) -> Result<(Edit<'a>, bool), RestError> {
    let properties = &body["properties"];
    if properties["definition"].as_object().is_none() {
        return Err(RestError::invalid("properties.definition must be an object"));
    }
    if let Some((name, _)) = properties["parameters"].entries().find(|(_, given)| given.as_object().is_none())
    {
        return Err(RestError::invalid(format!(
            "properties.parameters.{name} must be an object with the field value"
        )));
    }
    let change = WorkflowChange {
        definition: properties["definition"].clone(),
        parameters: properties["parameters"].clone(),
        access_control: properties["accessControl"].clone(),
        stateless: choice(properties, "kind", "Stateless", "Stateful")?,
        enabled: choice(properties, "state", "Enabled", "Disabled")?,
    };
    let name = request.params.get("workflow");
    let mut edit = Edit::begin(&api.apps, request.params.get("app")).await?;
    let existed = edit.workflow_name(name).is_ok();
    edit.put_workflow(name, change).await?;
    Ok((edit, existed))
}

/// An optional property with two possible values.
fn choice(properties: &Value, name: &str, yes: &str, no: &str) -> Result<Option<bool>, RestError> {
    match &*properties[name].to_text() {
        "" | "NotSpecified" => Ok(None),
        text if text.eq_ignore_ascii_case(yes) => Ok(Some(true)),
        text if text.eq_ignore_ascii_case(no) => Ok(Some(false)),
        _ => Err(RestError::invalid(format!("properties.{name} must be {yes} or {no}"))),
    }
}

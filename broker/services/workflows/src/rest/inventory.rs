//! The routes that read apps, workflows and their versions. No response contains a secret or the value of a setting.

use std::sync::Arc;

use fleetline_expression::Value;
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult};
use fleetline_workflow::connectors;
use http::StatusCode;
use serde_json::json;

use super::api::{Api, may_read_content};
use super::messages::{list, ok, resource, timestamp};
use crate::apps::{App, Package, StoredWorkflow, Version, Workflow, not_found};

pub(super) async fn all(api: Arc<Api>, _request: RestRequest) -> RestResult {
    let apps = api.apps.all().await;
    let mut body = list(apps.iter().flat_map(|app| summaries(app)));
    body.insert("apps", apps.iter().map(|app| app_facts(app)).collect::<Value>());
    ok(&body)
}

pub(super) async fn catalog(_api: Arc<Api>, _request: RestRequest) -> RestResult {
    let mut catalog = connectors::catalog();
    for (name, entries) in fleetline_workflow::catalog().as_object().into_iter().flatten() {
        catalog[name] = entries.clone();
    }
    catalog["functions"] = fleetline_expression::function_names().collect();
    ok(&catalog)
}

pub(super) async fn app(api: Arc<Api>, request: RestRequest) -> RestResult {
    let app = api.app(&request).await?;
    ok(&app_json(&app))
}

pub(super) async fn workflow(api: Arc<Api>, request: RestRequest) -> RestResult {
    let (app, workflow) = api.workflow(&request).await?;
    ok(&workflow_json(&app, &workflow, may_read_content(&request)))
}

pub(super) async fn versions(api: Arc<Api>, request: RestRequest) -> RestResult {
    let (app, workflow) = api.workflow(&request).await?;
    let mut found = Vec::new();
    for version in app.manifest.versions.iter().rev() {
        match version_json(&api, &app, &workflow, version).await {
            Err(error) if error.status == StatusCode::NOT_FOUND => {}
            version => found.push(version?),
        }
    }
    ok(&list(found))
}

pub(super) async fn version(api: Arc<Api>, request: RestRequest) -> RestResult {
    let (app, workflow) = api.workflow(&request).await?;
    let name = request.params.get("version");
    let version = name.parse().ok().and_then(|number| app.manifest.version(number));
    ok(&version_json(&api, &app, &workflow, version.ok_or_else(|| not_found("version", name))?).await?)
}

async fn version_json(
    api: &Api,
    app: &App,
    workflow: &Workflow,
    version: &Version,
) -> Result<Value, RestError> {
    let package = Package::read(&*api.cluster.devices(), &app.name, version).await?;
    let name = version.version.to_string();
    let stored = package.workflow(&workflow.name).ok_or_else(|| not_found("version", &name))?;
    let mut properties = Value::from(json!({ "version": name, "createdTime": timestamp(version.at_ms) }));
    add_content(&mut properties, stored);
    Ok(resource(&workflow.id, &[("versions", &name)], properties))
}

/// An app, with its workflows as `value`.
pub(super) fn app_json(app: &App) -> Value {
    let mut body = app_facts(app);
    body.insert("value", summaries(app));
    body
}

/// A workflow with its definition, or only with the definition's outline.
pub(super) fn workflow_json(app: &App, workflow: &Workflow, with_content: bool) -> Value {
    let mut properties = workflow_facts(app, workflow);
    match app.package.workflow(&workflow.name) {
        Some(stored) if with_content => add_content(&mut properties, stored),
        _ => properties.insert("definition", workflow.compiled.plan.outline()),
    }
    resource(&workflow.id, &[], properties)
}

pub(super) fn state_name(workflow: &Workflow) -> &'static str {
    if workflow.state.enabled { "Enabled" } else { "Disabled" }
}

fn summaries(app: &App) -> Vec<Value> {
    app.workflows
        .values()
        .map(|workflow| resource(&workflow.id, &[], workflow_facts(app, workflow)))
        .collect()
}

fn app_facts(app: &App) -> Value {
    let manifest = &app.manifest;
    let version =
        |version: &Version| json!({ "version": version.version, "createdTime": timestamp(version.at_ms) });
    let connections =
        manifest.connections.iter().map(|(name, connection)| (name, connection.without_secrets()));
    Value::from(json!({
        "name": app.name,
        "version": app.version,
        "versions": manifest.versions.iter().map(version).collect::<Vec<_>>(),
        "connections": connections.collect::<serde_json::Value>(),
        "settings": manifest.settings.keys().collect::<Vec<_>>(),
    }))
}

fn workflow_facts(app: &App, workflow: &Workflow) -> Value {
    let triggers =
        workflow.compiled.triggers.iter().map(|trigger| (&trigger.name, trigger.type_name.as_str()));
    Value::from(json!({
        "provisioningState": "Succeeded",
        "state": state_name(workflow),
        "kind": if workflow.compiled.plan.is_stateless() { "Stateless" } else { "Stateful" },
        "version": workflow.version.to_string(),
        "changedTime": app.manifest.active().map(|version| timestamp(version.at_ms)),
        "triggers": triggers.collect::<serde_json::Value>(),
    }))
}

fn add_content(properties: &mut Value, stored: &StoredWorkflow) {
    stored.add_definition(properties);
    properties.insert("parameters", stored.shown_parameters());
}

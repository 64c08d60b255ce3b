//! The routes that manage triggers: their state, their URLs and keys, and starting a run by hand.

use std::sync::Arc;
use std::time::Duration;

use fleetline_expression::Value;
use fleetline_hub::http::reply::empty;
use fleetline_hub::http::rest::{RestRequest, RestResult};
use fleetline_runtime::discards::Consent;
use fleetline_types::query_string;
use fleetline_workflow::Trigger;
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use super::api::Api;
use super::inventory::state_name;
use super::invoke::{read_content, request_trigger};
use super::messages::{
    SMALL_BODY_BYTES_MAX, header, list, ok, parse_timestamp, query, read_json, reference, resource, timestamp,
};
use super::runs::started_json;
use crate::apps::{Edit, Grant, KeyType, Workflow};
use crate::engine::Start;

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct KeyChoice {
    key_type: KeyType,
    not_after: Option<String>,
}

pub(super) async fn all(api: Arc<Api>, request: RestRequest) -> RestResult {
    let (_, workflow) = api.workflow(&request).await?;
    ok(&list(workflow.compiled.triggers.iter().map(|trigger| trigger_json(&api, &workflow, trigger))))
}

pub(super) async fn one(api: Arc<Api>, request: RestRequest) -> RestResult {
    let (_, workflow) = api.workflow(&request).await?;
    ok(&trigger_json(&api, &workflow, workflow.trigger(request.params.get("trigger"))?))
}

pub(super) async fn enable(api: Arc<Api>, request: RestRequest) -> RestResult {
    set_enabled(&api, &request, true).await
}

pub(super) async fn disable(api: Arc<Api>, request: RestRequest) -> RestResult {
    set_enabled(&api, &request, false).await
}

async fn set_enabled(api: &Api, request: &RestRequest, enabled: bool) -> RestResult {
    let time = |text: &str| if text == "now" { Ok(api.now_ms()) } else { parse_timestamp(text) };
    let from_ms = query(request, "from").map(time).transpose()?;
    let mut edit = Edit::existing(&api.apps, request.params.get("app")).await?;
    edit.set_enabled(request.params.get("workflow"), enabled, from_ms)?;
    Consent::of(&request.headers).check(super::discards::of_change(api, &mut edit)).await?;
    edit.save().await?;
    Ok(empty(StatusCode::OK))
}

pub(super) async fn url(api: Arc<Api>, mut request: RestRequest) -> RestResult {
    let choice: KeyChoice = read_json(&mut request, SMALL_BODY_BYTES_MAX).await?;
    let expires_ms = choice.not_after.as_deref().map(parse_timestamp).transpose()?;
    let (app, workflow) = api.workflow(&request).await?;
    let trigger = workflow.trigger(request.params.get("trigger"))?;
    let accepted = request_trigger(trigger)?;
    let url = app.urls.sign(&workflow.name, Grant::Trigger(&trigger.name), choice.key_type, expires_ms);
    let (base, query) = url.split_once('?').unwrap_or_default();
    let relative = accepted.relative_path.as_ref().map(|path| format!("/{}", path.trim_start_matches('/')));
    ok(&json!({
        "value": format!("{base}{}?{query}", relative.unwrap_or_default()),
        "method": accepted.method.as_deref().unwrap_or("POST"),
        "basePath": base,
        "relativePath": accepted.relative_path,
        "queries": query_string::pairs(query).collect::<serde_json::Value>(),
    }))
}

pub(super) async fn regenerate_key(api: Arc<Api>, mut request: RestRequest) -> RestResult {
    let choice: KeyChoice = read_json(&mut request, SMALL_BODY_BYTES_MAX).await?;
    let mut edit = Edit::existing(&api.apps, request.params.get("app")).await?;
    edit.workflow_name(request.params.get("workflow"))?;
    match choice.key_type {
        KeyType::Primary => edit.manifest.keys.primary.clear(),
        KeyType::Secondary => edit.manifest.keys.secondary.clear(),
    }
    edit.save().await?;
    Ok(empty(StatusCode::OK))
}

pub(super) async fn rotate_key(api: Arc<Api>, request: RestRequest) -> RestResult {
    let mut edit = Edit::existing(&api.apps, request.params.get("app")).await?;
    edit.manifest.keys.secondary = std::mem::take(&mut edit.manifest.keys.primary);
    edit.save().await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

pub(super) async fn fire(api: Arc<Api>, mut request: RestRequest) -> RestResult {
    let (app, workflow) = api.workflow(&request).await?;
    let trigger = &workflow.trigger(request.params.get("trigger"))?.name;
    workflow.ensure_enabled()?;
    // The request's headers hold the caller's token, so the run gets none of them.
    let mut outputs = Value::from(json!({ "headers": {} }));
    if let Some(body) = read_content(&mut request).await? {
        outputs.insert("body", body);
    }
    let key = header(&request, "idempotency-key");
    let start =
        Start { app: &app, workflow: &workflow, trigger, outputs: &outputs, key, wait: Duration::ZERO };
    let encoded = api.runs.encode(start).await?;
    drop(outputs);
    ok(&started_json(&api.runs.start_encoded(encoded).await?.runs))
}

fn trigger_json(api: &Api, workflow: &Workflow, trigger: &Trigger) -> Value {
    let mut properties = json!({ "provisioningState": "Succeeded", "state": state_name(workflow), "workflow": reference(&workflow.id, &[]) });
    if let Some(next_ms) = workflow.next_tick_of(trigger, api.now_ms()) {
        properties["nextExecutionTime"] = timestamp(next_ms).into();
    }
    resource(&workflow.id, &[("triggers", &trigger.name)], properties)
}

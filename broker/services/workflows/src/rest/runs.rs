//! The routes that count, list, show, cancel and resubmit runs. The runs of a deleted workflow stay readable.

use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_expression::Value;
use fleetline_hub::http::reply::{self, JSON, empty};
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult};
use fleetline_hub::memory_pool::Purpose;
use fleetline_hub::outbound::is_paused;
use fleetline_runs::{RunHead, RunId};
use fleetline_types::percent;
use http::StatusCode;
use serde_json::json;

use super::api::{Api, may_read_content, run_id};
use super::inventory::state_name;
use super::messages::{header, list, ok, query, reference, resource, respond, timestamp};
use super::{filter, history};
use crate::apps::{internal, not_found};

/// The workflows that a request selects by its path or its query.
#[derive(Default)]
struct Scope {
    /// `app/`, or empty for all apps.
    prefix: String,
    /// `app/name`, or empty for all workflows with the prefix.
    workflow: String,
    is_deployed: bool,
}

impl Scope {
    async fn of(api: &Api, request: &RestRequest) -> Result<Scope, RestError> {
        let given = |name| request.params.find(name).or_else(|| query(request, name));
        let name = given("workflow");
        let Some(app) = given("app") else {
            let all = Scope { is_deployed: true, ..Scope::default() };
            return if name.is_none() {
                Ok(all)
            } else {
                Err(RestError::invalid("the parameter workflow needs the parameter app"))
            };
        };
        let prefix = app.to_ascii_lowercase() + "/";
        api.apps.refresh().await;
        let app = api.apps.current(app).await.ok();
        let Some(name) = name else {
            return Ok(Scope { prefix, workflow: String::new(), is_deployed: app.is_some() });
        };
        let id = app.and_then(|app| Some(app.workflow(name)?.id.clone()));
        Ok(Scope {
            is_deployed: id.is_some(),
            workflow: id.unwrap_or_else(|| [&prefix, name].concat()),
            prefix,
        })
    }

    fn contains(&self, id: &str) -> bool {
        id.starts_with(&self.prefix) && (self.workflow.is_empty() || self.workflow == id)
    }

    /// Refuses a name that is neither deployed nor has any runs, because an empty list would hide a typing error.
    async fn ensure_known(&self, api: &Api) -> Result<(), RestError> {
        // The instances of Durable Functions have no workflow app.
        if self.is_deployed
            || self.prefix.starts_with('$')
            || api.runs.status().await.workflows.keys().any(|id| self.contains(id))
        {
            Ok(())
        } else if self.workflow.is_empty() {
            Err(not_found("workflow app", self.prefix.trim_end_matches('/')))
        } else {
            Err(not_found("workflow", &self.workflow))
        }
    }
}

pub(super) async fn status(api: Arc<Api>, request: RestRequest) -> RestResult {
    let scope = Scope::of(&api, &request).await?;
    scope.ensure_known(&api).await?;
    let (apps, mut status) = tokio::join!(api.apps.all(), api.runs.status());
    api.runs.add_named_streams(&mut status, &apps).await;
    let deployed = apps.iter().flat_map(|app| app.workflows.values());
    let deployed_by_id: BTreeMap<&str, _> =
        deployed.clone().map(|workflow| (workflow.id.as_str(), workflow)).collect();
    let mut rows: Vec<_> = deployed
        .map(|workflow| {
            (
                workflow.id.clone(),
                state_name(workflow),
                status.workflows.remove(&workflow.id).unwrap_or_default(),
            )
        })
        .collect();
    for (id, counts) in status.workflows {
        let state = if id.starts_with('$') { "Enabled" } else { "Deleted" };
        rows.push((id, state, counts));
    }
    let mut value = Vec::new();
    for (id, state, mut counts) in rows.into_iter().filter(|(id, ..)| scope.contains(id)) {
        if !may_read_content(&request) {
            counts.last_error = counts.last_error.map(|_| "the trigger could not be evaluated".to_owned());
            counts.recent_errors.clear();
        }
        let next_tick_ms =
            deployed_by_id.get(id.as_str()).and_then(|workflow| workflow.next_tick_ms(api.now_ms()));
        let mut row = json!(counts);
        row["workflow"] = id.into();
        row["state"] = state.into();
        row["nextTick"] = json!(next_tick_ms.map(timestamp));
        value.push(row);
    }
    ok(&json!({ "value": value, "unavailable": status.unavailable }))
}

pub(super) async fn search(api: Arc<Api>, request: RestRequest) -> RestResult {
    let is_paused = is_paused(&*api.cluster);
    let describe = |head: &RunHead| {
        resource(&head.workflow, &[("runs", &head.id.to_string())], history::summary(head, is_paused))
    };
    page(&api, &request, describe).await
}

/// Only events that have started a run are stored, so the history of a trigger has an entry for each run.
pub(super) async fn firings(api: Arc<Api>, request: RestRequest) -> RestResult {
    let describe = |head: &RunHead| {
        let properties = json!({ "status": "Succeeded", "startTime": timestamp(head.id.started_ms) });
        firing_json(&request, &head.workflow, &head.id.to_string(), properties.into())
    };
    page(&api, &request, describe).await
}

pub(super) fn firing_json(request: &RestRequest, workflow: &str, run: &str, mut properties: Value) -> Value {
    properties.insert("fired", true);
    properties.insert("run", reference(workflow, &[("runs", run)]));
    resource(workflow, &[("triggers", request.params.get("trigger")), ("histories", run)], properties)
}

async fn page(api: &Api, request: &RestRequest, describe: impl Fn(&RunHead) -> Value) -> RestResult {
    let mut filter = filter::parse(&request.query, is_paused(&*api.cluster))?;
    let scope = Scope::of(api, request).await?;
    scope.ensure_known(api).await?;
    filter.workflow = scope.workflow;
    filter.workflow_prefix = scope.prefix;
    let page = api.runs.list(filter).await;
    let mut body = list(page.runs.iter().map(describe));
    body.insert("unavailable", json!(page.unavailable));
    if let Some(next) = page.next {
        body.insert("skipToken", next.to_string());
        body.insert("nextLink", next_link(api, request, next));
    }
    ok(&body)
}

/// The request's own URL with another `$skiptoken`.
fn next_link(api: &Api, request: &RestRequest, next: RunId) -> String {
    let origin = api.apps.origin();
    let (scheme, host) = origin.split_once("://").unwrap_or_default();
    let mut link = format!(
        "{scheme}://{}{}?$skiptoken={next}",
        header(request, "host").unwrap_or(host),
        request.uri.path()
    );
    for part in request.uri.query().unwrap_or_default().split('&').filter(|part| !part.is_empty()) {
        if !percent::decode_lenient(part).to_ascii_lowercase().starts_with(b"$skiptoken=") {
            link.extend(["&", part]);
        }
    }
    link
}

pub(super) async fn details(api: Arc<Api>, request: RestRequest) -> RestResult {
    let view =
        history::read(&api, &request, run_id(request.params.get("run"))?, may_read_content(&request)).await?;
    let text = serde_json::to_vec(&view.details()).map_err(internal)?;
    let account = api.cluster.devices().memory_pool().account(Purpose::WorkflowHistories);
    Ok(reply::text(StatusCode::OK, JSON, account.charge_buffer(text)))
}

pub(super) async fn cancel(api: Arc<Api>, request: RestRequest) -> RestResult {
    let head = api.run(&request).await?;
    api.runs.cancel(head.id).await?;
    Ok(empty(StatusCode::OK))
}

pub(super) async fn resubmit(api: Arc<Api>, request: RestRequest) -> RestResult {
    let (app, workflow) = api.workflow(&request).await?;
    workflow.ensure_enabled()?;
    let head = api.run(&request).await?;
    let started = api.runs.resubmit(&app, &workflow, head.id, query(&request, "from")).await?;
    respond(StatusCode::ACCEPTED, &started_json(&started))
}

pub(super) fn started_json(runs: &[RunId]) -> serde_json::Value {
    json!({ "runs": runs.iter().map(RunId::to_string).collect::<Vec<_>>() })
}

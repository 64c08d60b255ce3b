//! The routes that count, list, show, cancel and resubmit runs. The runs of a deleted workflow stay readable.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_expression::Value;
use fleetline_hub::http::reply::{self, JSON, empty};
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult};
use fleetline_hub::memory_pool::Purpose;
use fleetline_hub::outbound::is_paused;
use fleetline_runs::{RunHead, RunId, RunStatus};
use fleetline_types::percent;
use futures::{StreamExt, stream};
use http::StatusCode;
use serde_json::json;
use tokio::time::{Instant, timeout_at};

use super::api::{Api, may_read_content, run_id};
use super::inventory::state_name;
use super::messages::{header, list, ok, query, reference, resource, respond, timestamp};
use super::{filter, history};
use crate::apps::{internal, not_found};
use crate::engine::{Resubmission, RunPage};

/// The journals that one list reads at a time for their errors. Other requests need the node's remaining permits.
const ERRORS_AT_ONCE: usize = 2;
/// After this time, the remaining runs of a page are listed without their errors. Large histories can wait for memory.
const ERRORS_TIMEOUT: Duration = Duration::from_secs(15);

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
    api.runs.complete_status(&mut status, &apps).await;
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
    let with_errors = request.query.flag("errors")? == Some(true);
    let mut page = find(&api, &request).await?;
    let (api, request, deadline) = (&*api, &request, Instant::now() + ERRORS_TIMEOUT);
    let reopened = &std::mem::take(&mut page.reopened);
    let describe = |head: RunHead| async move {
        let mut properties = history::summary(&head, is_paused);
        if reopened.contains(&head.id) {
            properties.insert("reopened", true);
        }
        if with_errors && matches!(head.status(), RunStatus::Failed | RunStatus::TimedOut) {
            let _ = timeout_at(deadline, add_errors(api, request, head.id, &mut properties)).await;
        }
        resource(&head.workflow, &[("runs", &head.id.to_string())], properties)
    };
    let runs =
        stream::iter(std::mem::take(&mut page.runs)).map(describe).buffered(ERRORS_AT_ONCE).collect().await;
    page_json(api, request, &page, runs)
}

/// Takes the errors from the run's history, which hides their secrets. A run that can't be read is listed without them.
async fn add_errors(api: &Api, request: &RestRequest, run: RunId, properties: &mut Value) {
    let Ok(view) = history::read(api, request, run, may_read_content(request)).await else { return };
    for (name, value) in
        [("error", view.properties.get("error").cloned()), ("failedStep", view.failed_step())]
    {
        if let Some(value) = value {
            properties.insert(name, value);
        }
    }
}

/// Only events that have started a run are stored, so the history of a trigger has an entry for each run.
pub(super) async fn firings(api: Arc<Api>, request: RestRequest) -> RestResult {
    let describe = |head: &RunHead| {
        let properties = json!({ "status": "Succeeded", "startTime": timestamp(head.id.started_ms) });
        firing_json(&request, &head.workflow, &head.id.to_string(), properties.into())
    };
    let page = find(&api, &request).await?;
    page_json(&api, &request, &page, page.runs.iter().map(describe).collect())
}

pub(super) fn firing_json(request: &RestRequest, workflow: &str, run: &str, mut properties: Value) -> Value {
    properties.insert("fired", true);
    properties.insert("run", reference(workflow, &[("runs", run)]));
    resource(workflow, &[("triggers", request.params.get("trigger")), ("histories", run)], properties)
}

async fn find(api: &Api, request: &RestRequest) -> Result<RunPage, RestError> {
    let mut filter = filter::parse(&request.query, is_paused(&*api.cluster))?;
    let scope = Scope::of(api, request).await?;
    scope.ensure_known(api).await?;
    filter.workflow = scope.workflow;
    filter.workflow_prefix = scope.prefix;
    if request.query.flag("byEndTime")? == Some(true) {
        filter.ended_since_ms = std::mem::take(&mut filter.since_ms);
    }
    Ok(api.runs.list_with_takeovers(filter).await)
}

fn page_json(api: &Api, request: &RestRequest, page: &RunPage, runs: Vec<Value>) -> RestResult {
    let mut body = list(runs);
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
    if request.params.get("app").starts_with('$') {
        // The status is the one for any other name that isn't a workflow app.
        return Err(RestError::not_found(
            "an instance of Durable Functions can't be resubmitted; restart it with a Durable client, or start a new instance",
        ));
    }
    let options = Resubmission {
        from_action: query(&request, "from"),
        uses_current: request.query.flag("currentVersion")? == Some(true),
        once: request.query.flag("once")? == Some(true),
    };
    let (app, workflow) = api.workflow(&request).await?;
    workflow.ensure_enabled()?;
    let head = api.run(&request).await?;
    let started = api.runs.resubmit(&app, &workflow, head.id, options).await?;
    respond(if started.is_empty() { StatusCode::OK } else { StatusCode::ACCEPTED }, &started_json(&started))
}

pub(super) fn started_json(runs: &[RunId]) -> serde_json::Value {
    json!({ "runs": runs.iter().map(RunId::to_string).collect::<Vec<_>>() })
}

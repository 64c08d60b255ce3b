//! Reads a run's journal into the JSON that the routes show. The language has already hidden all secrets in it.

use std::time::Duration;

use fleetline_expression::Value;
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_hub::memory_pool::{Purpose, Reservation};
use fleetline_hub::outbound::is_paused;
use fleetline_runs::{RunHead, RunId};
use fleetline_workflow::{Firing, History, Plan, Run, StepId};
use serde_json::json;
use tokio::task::spawn_blocking;

use super::api::Api;
use super::filter::shown_status;
use super::messages::{reference, resource, timestamp};
use crate::apps::internal;
use crate::durable;
use crate::engine::{EngineError, is_large_run, loaded_bytes, predecessor};

/// How long a request waits for the memory of a history.
const MEMORY_WAIT: Duration = Duration::from_secs(30);

/// A run with its steps.
pub(super) struct RunView {
    /// `app/name`.
    pub(super) workflow: String,
    pub(super) run: String,
    pub(super) properties: Value,
    /// In the order in which they began.
    pub(super) steps: Value,
    /// Null for an instance of Durable Functions.
    definition: Value,
    pub(super) has_content: bool,
    /// The memory of a stored run's values.
    _memory: Option<Reservation>,
}

/// The properties of a run that need no journal.
pub(super) fn summary(head: &RunHead, is_paused: bool) -> Value {
    let tracking_id =
        if head.tracking_id.is_empty() { head.id.to_string() } else { head.tracking_id.clone() };
    let mut properties = json!({
        "status": shown_status(head.status(), is_paused),
        "startTime": timestamp(head.id.started_ms),
        "correlation": { "clientTrackingId": tracking_id },
        "workflow": reference(&head.workflow, &[]),
    });
    if head.status().has_ended() {
        properties["endTime"] = timestamp(head.updated_ms).into();
    }
    if !head.device.is_empty() {
        properties["device"] = head.device.as_str().into();
    }
    for (name, run) in [("predecessor", predecessor(head)), ("successor", head.successor)] {
        if let Some(run) = run {
            properties[name] = json!(reference(&head.workflow, &[("runs", &run.to_string())]));
        }
    }
    properties.into()
}

/// Waits for the memory of a history whose values take `bytes`. Callers don't hold a journal permit meanwhile.
pub(super) async fn reserve(api: &Api, bytes: usize) -> Result<Reservation, RestError> {
    let pool = api.cluster.devices().memory_pool();
    let purpose =
        if is_large_run(&pool, bytes) { Purpose::WorkflowLargeRun } else { Purpose::WorkflowHistories };
    let account = pool.account(purpose);
    let memory = account
        .reserve_within(bytes, MEMORY_WAIT, "a request for a run's history was told to try again")
        .await;
    memory.ok_or_else(|| EngineError::Busy("other runs use all memory for histories".to_owned()).into())
}

/// The view has content if the caller has the permission for it, and its address is allowed.
pub(super) async fn read(
    api: &Api,
    request: &RestRequest,
    run: RunId,
    has_permission: bool,
) -> Result<RunView, RestError> {
    let head = api.runs.head(run).await?;
    let with_content = has_permission && api.shows_contents_to(request, &head.workflow).await;
    let memory = reserve(api, loaded_bytes(&head)).await?;
    let permit = api.journal_permit().await?;
    let journal = api.runs.read(run).await?;
    let plan = if journal.head.plan.is_empty() { None } else { Some(api.runs.plan(&journal.head).await?) };
    let summary = summary(&journal.head, is_paused(&*api.cluster));
    let fold = move || {
        let _permit = permit;
        let (definition, mut properties) = match plan {
            Some(plan) => {
                let definition = if with_content { plan.definition().clone() } else { plan.outline() };
                let history =
                    fleetline_workflow::history(plan, &journal.turns, with_content).map_err(internal)?;
                (definition, to_value(history)?)
            }
            None => (Value::Null, to_value(durable::history(&journal, with_content).map_err(internal)?)?),
        };
        for (name, value) in summary.entries() {
            properties.insert(name.clone(), value.clone());
        }
        if let Some(message) = journal.engine_error {
            properties.insert("error", json!({ "code": "RunAborted", "message": message }));
        }
        let view = RunView::new(journal.head.workflow, run.to_string(), properties, definition, with_content);
        Ok(RunView { _memory: Some(memory), ..view })
    };
    spawn_blocking(fold).await.map_err(internal)?
}

/// Whether a step of a run still waits for its callback.
pub(super) async fn accepts_callback(api: &Api, run: RunId, step: StepId) -> Result<bool, RestError> {
    let head = api.runs.head(run).await?;
    if head.status().has_ended() {
        return Ok(false);
    }
    inspect(api, &head, move |run| run.accepts_callback(step)).await
}

/// Restores a workflow's run to ask it something.
pub(super) async fn inspect<T: Send + 'static>(
    api: &Api,
    head: &RunHead,
    ask: impl FnOnce(&Run) -> T + Send + 'static,
) -> Result<T, RestError> {
    let memory = reserve(api, loaded_bytes(head)).await?;
    let permit = api.journal_permit().await?;
    let (plan, journal) = (api.runs.plan(head).await?, api.runs.read(head.id).await?);
    let fold = move || {
        let _held = (memory, permit);
        Run::fold(plan, &journal.turns).map(|run| ask(&run)).map_err(internal)
    };
    spawn_blocking(fold).await.map_err(internal)?
}

impl RunView {
    fn new(
        workflow: String,
        run: String,
        mut properties: Value,
        definition: Value,
        has_content: bool,
    ) -> RunView {
        let steps = properties.remove("steps").unwrap_or_default();
        if let Some(mut trigger) = properties.remove("trigger") {
            trigger.insert("originHistoryName", run.as_str());
            properties.insert("trigger", trigger);
        }
        RunView { workflow, run, properties, steps, definition, has_content, _memory: None }
    }

    /// A run on mocks.
    pub(super) fn of_trial(workflow: String, plan: &Plan, history: History) -> Result<RunView, RestError> {
        let mut properties = to_value(history)?;
        properties.insert("workflow", reference(&workflow, &[]));
        Ok(RunView::new(workflow, "trial".to_owned(), properties, plan.definition().clone(), true))
    }

    /// The name and the error of the step that has made the run fail, unless the run has an error of its own.
    pub(super) fn failed_step(&self) -> Option<Value> {
        let passes_on = |error: &Value| error["code"].as_str() == Some("ActionFailed");
        let error = Some(&self.properties["error"]).filter(|error| passes_on(error))?;
        let causes =
            self.steps.items().iter().filter(|step| !step["error"].is_null() && !passes_on(&step["error"]));
        // The message is missing for a caller who may not read content.
        let is_named = |step: &&Value| {
            error["message"].to_text().starts_with(&format!("{} failed with ", step["name"].to_text()))
        };
        let step = causes.clone().find(is_named).or(causes.clone().next_back())?;
        Some(Value::object([("name", step["name"].clone()), ("error", step["error"].clone())]))
    }

    /// The run's resource, with the definition and all steps.
    pub(super) fn details(self) -> Value {
        let mut body = resource(&self.workflow, &[("runs", &self.run)], self.properties);
        body.insert("definition", self.definition);
        body.insert("steps", self.steps);
        body.insert("hasContent", self.has_content);
        body
    }

    /// The trigger's data as the history shows it, so that a trial can't reveal what the history hides.
    pub(super) fn firing(&self) -> Result<Firing, RestError> {
        let trigger = &self.properties["trigger"];
        if trigger.is_null() || trigger["outputsHidden"].as_bool() == Some(true) {
            return Err(RestError::invalid("this run's trigger data is hidden: give an input instead"));
        }
        Ok(Firing {
            trigger: trigger["name"].to_text().into_owned(),
            outputs: trigger["outputs"].clone(),
            ..Firing::default()
        })
    }
}

/// Converts through text, because `serde_json::Value` would sort the keys. The values never exist twice.
fn to_value(history: History) -> Result<Value, RestError> {
    let text = serde_json::to_vec(&history).map_err(internal)?;
    drop(history);
    serde_json::from_slice(&text).map_err(internal)
}

//! A run, its trigger and its actions in Azure's shapes, where inputs and outputs are behind signed links.
//!
//! Only a caller who may read content gets links. A link is named `STEP.PART`, where the step is `trigger` or a [`step_key`].

use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_expression::Value;
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult};
use serde_json::json;

use super::api::{Api, may_read_content, run_id};
use super::history::{self, RunView};
use super::invoke::verify;
use super::messages::{list, ok, resource};
use super::runs::firing_json;
use crate::apps::{App, Grant, KeyType, not_found};

/// How long a link works. It is short, because a link outlives the permission of its holder.
const LINK_TTL_MS: u64 = 15 * 60 * 1000;

/// A run, and what is needed to sign its links.
struct Linked {
    view: RunView,
    /// `None` if the app was deleted.
    app: Option<Arc<App>>,
    expires_ms: u64,
}

impl Linked {
    async fn read(api: &Api, request: &RestRequest) -> Result<Linked, RestError> {
        let head = api.run(request).await?;
        let view = history::read(api, request, head.id, may_read_content(request)).await?;
        let app = api.apps.current(request.params.get("app")).await.ok();
        Ok(Linked { view, app, expires_ms: api.credential_time_ms() + LINK_TTL_MS })
    }

    fn trigger(&self) -> Value {
        self.with_links("trigger", &self.view.properties["trigger"])
    }

    /// A step with links in place of its inputs and outputs.
    fn with_links(&self, key: &str, step: &Value) -> Value {
        let (_, workflow) = self.view.workflow.split_once('/').unwrap_or_default();
        let mut step = step.clone();
        for (part, field) in [("inputs", "inputsLink"), ("outputs", "outputsLink")] {
            if let (Some(value), Some(app)) = (step.remove(part), &self.app) {
                let grant = Grant::Content { run: &self.view.run, content: &format!("{key}.{part}") };
                let uri = app.urls.sign(workflow, grant, KeyType::Primary, Some(self.expires_ms));
                step.insert(field, json!({ "uri": uri, "contentSize": value.to_json().len() }));
            }
        }
        step
    }

    /// The steps of an action, or of all actions.
    fn steps<'a>(&'a self, action: Option<&'a str>) -> impl Iterator<Item = &'a Value> {
        let steps = self.view.steps.items().iter();
        steps.filter(move |step| action.is_none_or(|name| step["name"].to_text().eq_ignore_ascii_case(name)))
    }

    fn step_json(&self, step: &Value, repetition: Option<&str>) -> Value {
        let name = step["name"].to_text();
        let mut path = vec![("runs", self.view.run.as_str()), ("actions", &*name)];
        path.extend(repetition.map(|name| ("repetitions", name)));
        resource(&self.view.workflow, &path, self.with_links(&step_key(step), step))
    }
}

pub(super) async fn run(api: Arc<Api>, request: RestRequest) -> RestResult {
    let linked = Linked::read(&api, &request).await?;
    let mut properties = linked.view.properties.clone();
    properties.insert("trigger", linked.trigger());
    if let Some(code) = linked.view.properties["error"].get("code") {
        properties.insert("code", code.clone());
    }
    if let Some(response) = properties.remove("response") {
        properties.insert("response", Value::object([("status", "Succeeded".into()), ("outputs", response)]));
    }
    ok(&resource(&linked.view.workflow, &[("runs", &linked.view.run)], properties))
}

pub(super) async fn firing(api: Arc<Api>, request: RestRequest) -> RestResult {
    let linked = Linked::read(&api, &request).await?;
    ok(&firing_json(&request, &linked.view.workflow, &linked.view.run, linked.trigger()))
}

/// An action in a loop is shown by its first failed iteration, or else by its last iteration.
pub(super) async fn actions(api: Arc<Api>, request: RestRequest) -> RestResult {
    let linked = Linked::read(&api, &request).await?;
    let name = request.params.find("action");
    let mut shown = BTreeMap::new();
    for step in linked.steps(name) {
        let entry = shown.entry(step["name"].as_str()).or_insert(step);
        if entry["status"].as_str() != Some("Failed") {
            *entry = step;
        }
    }
    let found = shown.into_values().map(|step| linked.step_json(step, None)).collect();
    one_or_all("action", name, found)
}

pub(super) async fn repetitions(api: Arc<Api>, request: RestRequest) -> RestResult {
    let linked = Linked::read(&api, &request).await?;
    let wanted = request.params.find("repetition");
    let mut found = Vec::new();
    for step in linked.steps(request.params.find("action")) {
        let name = repetition_name(step);
        if !name.is_empty() && wanted.is_none_or(|wanted| wanted == name) {
            found.push(linked.step_json(step, Some(&name)));
        }
    }
    one_or_all("repetition", wanted, found)
}

fn one_or_all(kind: &str, name: Option<&str>, found: Vec<Value>) -> RestResult {
    match name {
        Some(name) => ok(found.first().ok_or_else(|| not_found(kind, name))?),
        None => ok(&list(found)),
    }
}

pub(super) async fn content(api: Arc<Api>, request: RestRequest) -> RestResult {
    let (run, content) = (request.params.get("run"), request.params.get("content"));
    verify(&api, &request, Grant::Content { run, content }).await?;
    let view = history::read(&api, &request, run_id(run)?, true).await?;
    let (key, part) = content.rsplit_once('.').unwrap_or_default();
    let trigger = (key == "trigger").then(|| &view.properties["trigger"]);
    let step = trigger.or_else(|| view.steps.items().iter().find(|step| step_key(step) == key));
    ok(&step.ok_or_else(|| not_found("step", key))?[part])
}

/// Azure's name of an iteration, such as `000002-000000`. It is empty outside loops.
fn repetition_name(step: &Value) -> String {
    let number = |index: &Value| format!("{:06}", index["itemIndex"].as_i64().unwrap_or(0));
    step["repetitionIndexes"].items().iter().map(number).collect::<Vec<_>>().join("-")
}

/// Identifies a step in its run.
fn step_key(step: &Value) -> String {
    format!("{}~{}", step["name"].to_text(), repetition_name(step))
}

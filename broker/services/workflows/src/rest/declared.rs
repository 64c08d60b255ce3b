//! The section `workflow-apps` of the hub file. An entry is one [`Edit`], so an app changes atomically.

use std::collections::BTreeMap;

use async_trait::async_trait;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use fleetline_access::Action;
use fleetline_expression::Object;
use fleetline_runtime::discards::{Consent, Discards};
use fleetline_runtime::resources::{
    Entry, Listing, Plan, Problem, ResourceError, ResourceKind, ResourceResult, Resources, Stored, parse,
};
use fleetline_settings::hub_file::apps::{FUNCTION_APPS, WORKFLOW_APPS};
use fleetline_workflow::connectors::ConnectionKind;
use fleetline_workflow::project::File;
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::Value;

use super::api::Api;
use super::discards;
use crate::apps::{APP_SETTING_PREFIX, Edit};

/// An entry.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Wanted {
    source: Option<Source>,
    parameters: Object,
    settings: Object,
    connections: BTreeMap<String, Value>,
    workflows: BTreeMap<String, WantedWorkflow>,
    keys: BTreeMap<String, String>,
    /// The connections that `--prune --adopt` removes, each as `["connections", NAME]`.
    #[serde(rename = "$removed")]
    removed: Vec<[String; 2]>,
}

#[derive(Deserialize)]
struct Source {
    files: Vec<File>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct WantedWorkflow {
    enabled: Option<bool>,
    secure_parameters: Object,
}

fn keep_secrets(connection: &mut Value, stored: &Value) {
    let kind =
        stored["kind"].as_str().filter(|kind| connection["kind"] == *kind).and_then(ConnectionKind::parse);
    let has_oauth = connection["oauth"].as_str().is_some_and(|name| !name.is_empty());
    for field in kind.into_iter().flat_map(ConnectionKind::fields) {
        let is_replaced = has_oauth && field.name == "password";
        if field.secret && !is_replaced && connection.get(field.name).is_none() {
            connection[field.name] = stored[field.name].clone();
        }
    }
}

/// The change that an entry asks for, and the problems of the entry's own fields.
async fn edit_app<'a>(api: &'a Api, entry: Entry<'_>) -> ResourceResult<(Edit<'a>, Vec<Problem>)> {
    let wanted: Wanted = parse("source", entry.value)?;
    let mut edit = Edit::begin(&api.apps, entry.name).await?;
    let mut problems = Vec::new();
    for [_, name] in &wanted.removed {
        edit.disconnect(name);
    }
    for (name, mut connection) in wanted.connections {
        keep_secrets(&mut connection, &entry.before()["connections"][&name]);
        let error = edit.connect(&name, &connection).err();
        problems.extend(error.map(|error| Problem::new(&format!("connections.{name}"), error.text)));
    }
    for (name, key) in wanted.keys {
        let keys = &mut edit.manifest.keys;
        *(if name == "primary" { &mut keys.primary } else { &mut keys.secondary }) = key;
    }
    for (name, workflow) in
        wanted.workflows.iter().filter(|(_, workflow)| !workflow.secure_parameters.is_empty())
    {
        edit.manifest.secrets.entry(name.clone()).or_default().extend(workflow.secure_parameters.clone());
    }
    if let Some(source) = wanted.source {
        edit.replace(source.files, wanted.parameters, wanted.settings, None).await?;
    } else if !wanted.parameters.is_empty() || !wanted.settings.is_empty() {
        problems
            .push(Problem::new("source", "is missing. Parameters and settings need the files that use them"));
    }
    for (name, workflow) in &wanted.workflows {
        if !edit.manifest.workflows.contains_key(name) {
            problems.push(Problem::new(&format!("workflows.{name}"), "the app has no such workflow"));
        } else if let Some(enabled) = workflow.enabled {
            edit.set_enabled(name, enabled, None)?;
        }
    }
    Ok((edit, problems))
}

/// Says whether an HTTP function will exist. Any function passes in an app whose archive isn't uploaded yet.
fn planned_functions(api: &Api, plan: &Plan) -> impl Fn(&str, &str) -> bool + Send + use<> {
    let offered =
        |app: &String| (app.clone(), plan.offers.lock().get(&(FUNCTION_APPS.name, app.clone())).cloned());
    let mut apps: BTreeMap<String, Option<Vec<String>>> = plan.names(&FUNCTION_APPS).map(offered).collect();
    apps.extend(
        plan.pruned.get(FUNCTION_APPS.name).into_iter().flatten().map(|app| (app.clone(), Some(Vec::new()))),
    );
    let functions = api.functions.clone();
    move |app: &str, function: &str| match apps.get(app) {
        Some(names) => {
            names.as_ref().is_none_or(|names| names.iter().any(|name| name.eq_ignore_ascii_case(function)))
        }
        None => functions.may_have_http_function(app, function),
    }
}

#[async_trait]
impl Resources for Api {
    fn kind(&self) -> ResourceKind {
        // The secrets of an app are readable only for a caller who could deploy a workflow that uses them.
        let read = &[Action::ReadWorkflowContent, Action::WriteWorkflows];
        let write = &[Action::WriteWorkflows, Action::OperateWorkflows];
        ResourceKind {
            ignores_case: true,
            ..ResourceKind::new(&WORKFLOW_APPS, read, write, Action::WriteWorkflows)
        }
    }

    /// An app can have many megabytes, so a page has one app.
    async fn list(&self, from: &str) -> ResourceResult<Listing> {
        let settings = self.cluster.settings_with(APP_SETTING_PREFIX);
        let next = settings
            .iter()
            .map(|setting| &setting.name[APP_SETTING_PREFIX.len()..])
            .filter(|name| *name > from)
            .min();
        let Some(name) = next else { return Ok(Listing::default()) };
        let entry = self.read(name).await?.map(|stored| (name.to_owned(), stored.value));
        Ok(Listing { entries: Vec::from_iter(entry), next: Some(name.to_owned()) })
    }

    async fn read(&self, name: &str) -> ResourceResult<Option<Stored>> {
        let edit = Edit::begin(&self.apps, name).await?;
        if edit.is_new() {
            return Ok(None);
        }
        // Only a file can choose a key, so an app that was deployed again by hand has another key.
        let identity = BASE64_STANDARD.encode(digest(&SHA256, edit.manifest.keys.primary.as_bytes()));
        Ok(Some(Stored { value: edit.describe().await?, identity }))
    }

    async fn check(&self, entry: Entry<'_>, plan: &Plan) -> ResourceResult<Value> {
        let (mut edit, mut problems) = edit_app(self, entry).await?;
        let value = edit.describe().await?;
        let is_unchanged = value == *entry.before();
        // A node that is starting hasn't loaded its function apps yet.
        let is_settled = is_unchanged && !plan.pruned.contains_key(FUNCTION_APPS.name);
        let has_function = planned_functions(self, plan);
        let checked = edit
            .check_with(move |app, name| is_settled || has_function(app, name), Some(plan), false)
            .await?;
        problems.extend(checked.problems.iter().map(|problem| Problem::new("source", problem.to_string())));
        if problems.is_empty() && !is_unchanged && plan.consent == Consent::Missing {
            plan.note_discards(&WORKFLOW_APPS, entry.name, discards::of_change(self, &mut edit).await);
        }
        if problems.is_empty() { Ok(value) } else { Err(ResourceError::Invalid(problems)) }
    }

    async fn write(&self, entry: Entry<'_>) -> ResourceResult<()> {
        let (edit, problems) = edit_app(self, entry).await?;
        if !problems.is_empty() {
            return Err(ResourceError::Invalid(problems));
        }
        edit.save().await?;
        Ok(())
    }

    async fn discards_of_deletion(&self, name: &str) -> ResourceResult<Discards> {
        let edit = Edit::existing(&self.apps, name).await?;
        Ok(discards::of_deletion(self, &edit).await)
    }

    async fn delete(&self, name: &str, _current: &Stored) -> ResourceResult<()> {
        Ok(Edit::existing(&self.apps, name).await?.delete().await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_omitted_password_stays_unless_oauth_replaces_it() {
        let stored = serde_json::json!({ "kind": "smtp", "password": "old" });
        for (oauth, password) in [("", Some("old")), ("microsoft", None)] {
            let mut connection = serde_json::json!({ "kind": "smtp", "oauth": oauth });
            keep_secrets(&mut connection, &stored);
            assert_eq!(connection["password"].as_str(), password);
        }
    }

    #[test]
    fn the_hub_file_has_every_field_of_a_connection_and_marks_its_secrets() {
        let declared = WORKFLOW_APPS.fields();
        for field in ConnectionKind::ALL.into_iter().flat_map(ConnectionKind::fields) {
            let path = format!("APP.connections.CONNECTION.{}", field.name);
            let found = declared.iter().find(|declared| declared.path == path);
            assert_eq!(found.map(|found| found.is_secret), Some(field.secret), "{path}");
        }
    }
}

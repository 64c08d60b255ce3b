//! An app as an entry of the hub file. Deploying the entry's files gives an app with the same description.

use fleetline_expression::Value;
use fleetline_workflow::project::{File, WORKFLOW_FILE};
use serde_json::{Map, Value as Json, json};

use super::manifest::Manifest;
use super::package::{Package, StoredWorkflow, is_listed};
use super::shown_responses;

/// The entry with its secrets. The files contain no secure parameter, and no app setting that the user defines.
pub(super) fn describe(manifest: &Manifest, package: &Package, shows_responses: bool) -> Json {
    let file = |path: String, content: &Value| File {
        path,
        text: serde_json::to_string_pretty(content).unwrap_or_default() + "\n",
    };
    let mut files = Vec::new();
    let mut workflows = Map::new();
    for (name, stored) in &package.workflows {
        files.push(file([name, WORKFLOW_FILE].join("/"), &workflow_file(stored)));
        let mut secrets = manifest.secrets.get(name).cloned().unwrap_or_default();
        secrets.retain(|parameter, _| is_listed(&stored.secure, parameter));
        let enabled = manifest.workflows.get(name).is_some_and(|state| state.enabled);
        workflows.insert(name.clone(), json!({ "enabled": enabled, "secureParameters": secrets }));
    }
    let mut entry =
        json!({ "connections": manifest.connections, "workflows": workflows, "keys": manifest.keys });
    if !files.is_empty() {
        if !package.connections.is_null() {
            files.push(file("connections.json".to_owned(), &package.connections));
        }
        if !shows_responses {
            // An export without secrets has the files, but not the values of `settings`.
            let content = json!({ "Values": { shown_responses::SETTING: "false" } });
            files.push(file("local.settings.json".to_owned(), &content.into()));
        }
        let mut settings = manifest.settings.clone();
        settings.retain(|name, _| !name.eq_ignore_ascii_case(shown_responses::SETTING));
        // Such a setting has taken effect at deployment, and the workflow may have been enabled since.
        settings.retain(|name, _| !name.ends_with(".FlowState"));
        entry["source"] = json!({ "files": files });
        entry["settings"] = json!(settings);
    }
    entry
}

fn workflow_file(stored: &StoredWorkflow) -> Value {
    let mut parameters = stored.shown_parameters();
    parameters.sort_keys();
    let kind = if stored.stateless { "Stateless" } else { "Stateful" };
    let mut file = Value::object([("kind", kind.into())]);
    stored.add_definition(&mut file);
    if !parameters.is_empty() {
        file.insert("parameters", parameters);
    }
    file
}

//! An app as an entry of the hub file. Deploying the entry's files gives an app with the same description.

use fleetline_expression::Value;
use fleetline_workflow::project::{File, WORKFLOW_FILE};
use serde_json::{Map, Value as Json, json};

use super::manifest::Manifest;
use super::package::{Package, StoredWorkflow, is_listed};

/// The entry with its secrets. The files contain no secure parameter and no app setting.
pub(super) fn describe(manifest: &Manifest, package: &Package) -> Json {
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
        let mut settings = manifest.settings.clone();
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
    let mut file = Value::object([("kind", kind.into()), ("definition", stored.definition.clone())]);
    if !parameters.is_empty() {
        file.insert("parameters", parameters);
    }
    file
}

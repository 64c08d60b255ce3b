//! The OpenAPI 3.1 description of the REST API, served at `GET /openapi.json`.
//!
//! Paths, summaries and permissions come from the route declarations, and the bodies of hub settings come from their declarations.
//! `openapi/operations.json` adds each route's parameters, bodies and responses, and `openapi/schemas.json` has the shared schemas.
//! The interop case `https.openapi` checks the result against the responses of a real node.

use std::sync::LazyLock;

use fleetline_access::Action;
use fleetline_access::route::{Auth, Route};
use fleetline_settings::{SETTINGS, Setting};
use fleetline_types::confirmation;
use serde_json::{Map, Value, json};

use crate::call::Call;
use crate::reply::{self, Answer};
use crate::unknown_input::OPERATIONS;

static SCHEMAS: LazyLock<Value> = LazyLock::new(|| parse(include_str!("openapi/schemas.json")));

/// The kinds of routes that are not part of the REST API: WebSocket upgrades, paths that only explain a missing feature, the
/// console's private queries, and Azure SignalR Service's protocols.
const EXCLUDED_KINDS: &[&str] = &["websocket", "none", "console", "realtime"];
/// This path is described once for each setting, with that setting's schema.
const SETTING_PATH: &str = "/hub/settings/{name}";

fn parse(text: &str) -> Value {
    serde_json::from_str(text).expect("invariant: the embedded file is JSON")
}

/// `GET /openapi.json`. `own` has the front end's routes with their kinds.
pub(crate) fn get(call: &Call, own: Vec<(&'static str, &'static Route)>) -> Answer {
    let mounts = call.context.mounts.iter();
    let mounted = mounts.flat_map(|mount| mount.routes().into_iter().map(|route| (mount.kind(), route)));
    reply::json(&document(own.into_iter().chain(mounted)))
}

fn document(routes: impl Iterator<Item = (&'static str, &'static Route)>) -> Value {
    let mut paths = json!({});
    let mut undescribed = Vec::new();
    for (kind, route) in routes.filter(|(kind, route)| is_included(kind, route)) {
        let path = route.documented_path();
        let method = route.method.to_ascii_lowercase();
        let key = format!("{} {path}", route.method);
        let Some(described) = OPERATIONS.get(&key) else {
            undescribed.push(key);
            continue;
        };
        if path == SETTING_PATH {
            for setting in SETTINGS {
                let path = path.replace("{name}", setting.documented_name());
                paths[&path][&method] = for_setting(operation(described, kind, route, &path), setting);
            }
        } else {
            paths[&path][&method] = operation(described, kind, route, &path);
        }
    }
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Fleetline REST API",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The Azure IoT Hub APIs for services and devices, and Fleetline's own APIs for hub settings, \
                            the MQTT broker, function apps and workflows.",
        },
        "servers": [{ "url": "/" }],
        "paths": paths,
        "components": components(),
    });
    if !undescribed.is_empty() {
        document["x-undescribed-routes"] = undescribed.into();
    }
    document
}

/// Routes that take a function key belong to their app, and so do its sign-in pages. The hub's ID is the CLI's private query.
fn is_included(kind: &str, route: &Route) -> bool {
    !EXCLUDED_KINDS.contains(&kind)
        && route.path != "/hub/id"
        && !route.documented_path().starts_with("/apps/{app}/.auth/")
        && (route.path == "/hub/permissions"
            || !matches!(route.auth, Auth::Handler(_) | Auth::Action(Action::CallUnsupported)))
}

/// Completes an entry of `operations.json` with the facts of its route declaration.
fn operation(described: &Value, kind: &str, route: &Route, path: &str) -> Value {
    let mut operation = described.clone();
    operation["summary"] = route.summary.into();

    let names = path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
    let in_path =
        |name| json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } });
    let mut parameters: Vec<Value> = names.map(in_path).collect();
    if matches!(kind, "device" | "service") {
        parameters.push(reference("parameters", "ApiVersion"));
    }
    parameters.extend(described["parameters"].as_array().into_iter().flatten().cloned());
    if described["x-may-discard"] == true {
        parameters.push(reference("parameters", "Confirm"));
    }
    operation["parameters"] = parameters.into();

    let error = match kind {
        "object" => "StorageError",
        "functions" => "FunctionsError",
        "provisioning" => "ProvisioningError",
        "workflows" => "WorkflowsError",
        _ => "HubError",
    };
    operation["responses"]["default"] = reference("responses", error);

    // A route whose handler checks the caller describes its credentials itself.
    operation["security"] = described.get("security").cloned().unwrap_or_else(|| json!([]));
    if let Auth::Action(action) = route.auth {
        operation["security"] = security(action);
        let description = described["description"].as_str().unwrap_or_default();
        operation["description"] = format!("{description} {}", permissions(action)).trim().into();
    }
    operation
}

fn for_setting(mut operation: Value, setting: &Setting) -> Value {
    let name = setting.documented_name();
    for (field, separator) in [("operationId", "_"), ("summary", ": ")] {
        operation[field] =
            format!("{}{separator}{name}", operation[field].as_str().unwrap_or_default()).into();
    }
    // The response to a change is a report, and not the setting.
    let body = if operation.get("requestBody").is_some() { "/requestBody" } else { "/responses/200" };
    if let Some(body) = operation.pointer_mut(body) {
        body["content"]["application/json"]["schema"] = reference("schemas", &schema_name(setting));
    }
    operation
}

fn schema_name(setting: &Setting) -> String {
    format!("Setting_{}", setting.documented_name())
}

/// The alternative credentials for an action.
fn security(action: Action) -> Value {
    let has_policies = !action.rules().is_empty();
    let schemes = [
        ("sas", has_policies),
        ("bearer", has_policies && action != Action::ConnectDevice),
        ("certificate", action.is_allowed_for_device()),
        ("signedUrl", action.is_allowed_for_signed_url()),
    ];
    schemes.into_iter().filter(|(_, applies)| *applies).map(|(scheme, _)| json!({ scheme: [] })).collect()
}

/// A sentence that says which shared access policies allow an action.
fn permissions(action: Action) -> String {
    let quote = |word: Value| format!("`{}`", word.as_str().unwrap_or_default());
    let rules = action.rules().iter().map(|rule| {
        let words =
            rule.rights.iter().map(|right| json!(right)).chain(rule.names.iter().map(|name| json!(name)));
        words.map(quote).collect::<Vec<_>>().join(" and ")
    });
    let rules = rules.collect::<Vec<_>>().join(", or ");
    if rules.is_empty() { rules } else { format!("A policy must allow {rules}.") }
}

fn components() -> Value {
    let mut schemas: Map<String, Value> = SCHEMAS.as_object().cloned().unwrap_or_default();
    schemas.extend(SETTINGS.iter().map(|setting| (schema_name(setting), setting.json_schema())));
    let error = |schema| json!({ "description": "An error.", "content": { "application/json": { "schema": reference("schemas", schema) } } });
    json!({
        "schemas": schemas,
        "responses": {
            "HubError": error("HubError"),
            "ProvisioningError": error("ProvisioningError"),
            "FunctionsError": error("FunctionsError"),
            "WorkflowsError": error("WorkflowsError"),
            "StorageError": { "description": "An error of Azure Blob Storage.", "content": { "application/xml": {} } },
        },
        "parameters": {
            "Confirm": {
                "name": confirmation::HEADER, "in": "header",
                "description": "Confirms a change that discards data. Without it, such a change gets status 409 with the amount, \
                                and the header `fleetline-error-cause: would-discard`.",
                "schema": { "type": "string", "enum": [confirmation::DISCARD] },
            },
            "ApiVersion": {
                "name": "api-version", "in": "query", "required": true,
                "description": "Any version of the Azure IoT Hub API from 2016-02-03 on.",
                "schema": { "type": "string", "default": "2021-04-12" },
            },
        },
        "securitySchemes": {
            "sas": {
                "type": "apiKey", "in": "header", "name": "Authorization",
                "description": "A shared access signature (SAS) of a policy or a device: `SharedAccessSignature sr=…&sig=…&se=…`.",
            },
            "bearer": { "type": "http", "scheme": "bearer", "description": "A token from the hub's OIDC provider." },
            "certificate": { "type": "mutualTLS", "description": "The device's X.509 certificate." },
            "signedUrl": {
                "type": "apiKey", "in": "query", "name": "sig",
                "description": "The whole `sasToken` that the hub has returned for this upload, as the query string.",
            },
        },
    })
}

fn reference(section: &str, name: &str) -> Value {
    json!({ "$ref": format!("#/components/{section}/{name}") })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::routes_by_kind;

    #[test]
    fn every_route_of_the_front_end_is_described() {
        let document = document(routes_by_kind().into_iter());
        assert_eq!(document.get("x-undescribed-routes"), None);
        let get_twin = &document["paths"]["/twins/{device}"]["get"];
        assert_eq!(get_twin["description"], "A policy must allow `serviceConnect` and `twins/read`.");
        assert_eq!(get_twin["parameters"][0]["name"], "device");
        let body =
            &document["paths"]["/hub/settings/oidc"]["put"]["requestBody"]["content"]["application/json"];
        assert_eq!(body["schema"], reference("schemas", "Setting_oidc"));
    }

    #[test]
    fn a_route_without_a_description_is_reported() {
        const NEW: &Route = &Route::public("GET /new", "A new route");
        assert_eq!(document([("hub", NEW)].into_iter())["x-undescribed-routes"], json!(["GET /new"]));
    }
}

//! Finds the fields of a step that nothing reads.
//!
//! A misspelled or misplaced field is a problem, because the step would run without its order, condition or limit. Any
//! other unknown field is noted as ignored, because stored apps may have it.

use fleetline_expression::{Object, Value, closest};

use crate::plan::diagnostics::{Notes, Place};

type Names = &'static [&'static str];

const STEP: Names =
    &["type", "kind", "inputs", "description", "metadata", "operationOptions", "runtimeConfiguration"];
const TRIGGER: Names =
    &["conditions", "splitOn", "splitOnConfiguration", "correlation", "recurrence", "evaluatedRecurrence"];
const ACTION: Names = &["runAfter", "limit", "trackedProperties", "conditions"];
const REQUEST: Names = &["method", "queries", "headers", "body", "authentication", "retryPolicy"];
const RUNTIME: Names = &["concurrency", "secureData", "paginationPolicy", "staticResult", "contentTransfer"];

/// An object in a step: its path with a final dot, and its fields.
struct Part(&'static str, Vec<&'static str>);

pub(super) fn check_trigger(type_name: &str, source: &Value, place: &Place, notes: &mut Notes) {
    let mut parts = vec![Part("", [STEP, TRIGGER].concat()), Part("runtimeConfiguration.", RUNTIME.into())];
    match type_name {
        "Request" => parts.push(Part("inputs.", vec!["method", "relativePath", "schema"])),
        "ServiceProvider" => parts.extend(inputs(type_name)),
        _ => {}
    }
    check_parts(&parts, source, place, notes);
    check_secure_data(source, place, notes);
}

pub(super) fn check_action(type_name: &str, source: &Value, place: &Place, notes: &mut Notes) {
    let own: Names = match type_name {
        "If" => &["expression", "actions", "else"],
        "Switch" => &["expression", "cases", "default"],
        "Foreach" => &["foreach", "actions"],
        "Until" => &["expression", "actions"],
        "Scope" => &["actions"],
        _ => &[],
    };
    let mut parts = vec![
        Part("", [STEP, ACTION, own].concat()),
        Part("limit.", vec!["count", "timeout"]),
        Part("runtimeConfiguration.", RUNTIME.into()),
    ];
    parts.extend(inputs(type_name));
    check_parts(&parts, source, place, notes);
    check_secure_data(source, place, notes);

    // The schema of 2015 ordered and skipped actions with this field. Exports still contain empty lists.
    let conditions = &source["conditions"];
    if !conditions.is_null() && !conditions.as_array().is_some_and(<[Value]>::is_empty) {
        let message = "conditions on an action are not supported; use runAfter instead of dependsOn, and an If \
                       action instead of an expression";
        notes.problem(&place.field("conditions"), message);
    }
    for key in ["else", "default"] {
        check_branch(&[key], &source[key], place, notes);
    }
    for (name, case) in source["cases"].entries() {
        check_branch(&["cases", name], case, place, notes);
    }
}

/// The inputs of the types in which a wrong name would go unnoticed, because their fields are optional.
fn inputs(type_name: &str) -> Option<Part> {
    let fields = match type_name {
        "Http" => [REQUEST, &["uri", "cookie"]].concat(),
        "Function" => [REQUEST, &["function"]].concat(),
        "ApiConnection" | "ApiConnectionWebhook" => [REQUEST, &["host", "path", "schema"]].concat(),
        "Workflow" => vec!["host", "headers", "body", "retryPolicy"],
        "ServiceProvider" => vec!["serviceProviderConfiguration", "parameters", "retryPolicy"],
        "Response" => vec!["statusCode", "headers", "body", "schema"],
        "Terminate" => vec!["runStatus", "runError"],
        "Table" => vec!["from", "format", "columns"],
        "ParseJson" => vec!["content", "schema"],
        "IncrementVariable" | "DecrementVariable" => vec!["name", "value"],
        _ => return None,
    };
    Some(Part("inputs.", fields))
}

fn check_parts(parts: &[Part], source: &Value, place: &Place, notes: &mut Notes) {
    for Part(prefix, fields) in parts {
        let path = prefix.split_terminator('.');
        let object = path.clone().fold(source, |value, key| &value[key]);
        for (key, _) in object.entries().filter(|(key, _)| !has(fields, key)) {
            let misplaced =
                parts.iter().find(|other| has(&other.1, key)).map(|other| (other.0, key.as_str()));
            let meant = misplaced.or_else(|| Some((*prefix, closest(key, fields.iter().copied())?)));
            let place = place.below(path.clone()).below([key.as_str()]);
            match meant {
                Some((part, field)) => {
                    notes
                        .problem(&place, format!("unknown field {prefix}{key}; did you mean {part}{field}?"));
                }
                None => {
                    notes.ignore(&place, format!("the unknown field {prefix}{key} has no effect; remove it"))
                }
            }
        }
    }
}

/// A mistake in this setting would leave secrets in the history.
fn check_secure_data(source: &Value, place: &Place, notes: &mut Notes) {
    let setting = &source["runtimeConfiguration"]["secureData"];
    let is_empty = setting.is_null() || setting.as_object().is_some_and(Object::is_empty);
    let is_part = |name: &Value| has(&["inputs", "outputs"], &name.to_text());
    let is_valid =
        is_empty || setting["properties"].as_array().is_some_and(|names| names.iter().all(is_part));
    if !is_valid {
        let message = r#"secureData.properties must be a list of "inputs", "outputs" or both"#;
        notes.problem(&place.field("runtimeConfiguration.secureData"), message);
    }
}

fn has(names: &[&str], key: &str) -> bool {
    names.iter().any(|name| name.eq_ignore_ascii_case(key))
}

/// Finds actions that would never run, because they are not under the key `actions` of their branch.
fn check_branch(path: &[&str], branch: &Value, place: &Place, notes: &mut Notes) {
    let is_known = |key: &str| has(&["actions", "case", "metadata"], key);
    for (key, _) in branch.entries().filter(|(key, value)| !is_known(key) && value.entries().next().is_some())
    {
        let name = path.join(".");
        let place = place.below(path.iter().copied()).below([key.as_str()]);
        notes.problem(&place, format!("unknown field {name}.{key}; put actions into {name}.actions"));
    }
}

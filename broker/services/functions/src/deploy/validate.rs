//! Validates the bindings of an app when it is deployed. Called by `loading`.
//!
//! A function with an unsupported trigger, input or output is left out.
//!
//! Not here: the names of event hubs (`event_hubs`).

use std::collections::BTreeSet;

use fleetline_hub::http::reserved_paths::is_reserved;
use fleetline_types::Feature;
use fleetline_worker::Binding;
use serde_json::Value as Json;

use crate::bindings::dotnet;
use crate::config::expression::BODY;
use crate::config::host_json::HostJson;
use crate::config::spec::{FunctionSpec, StreamKind, StreamTrigger, Trigger};
use crate::durable::is_client;
use crate::error::FunctionsError;
use crate::storage::function_metadata::StoredApp;

/// The supported input bindings (`bindings/inputs.rs`).
pub(crate) const INPUTS: [&str; 8] = [
    "twin",
    "signalRConnectionInfo",
    "signalRNegotiation",
    "signalREndpoints",
    "blob",
    "table",
    "cosmosDB",
    "durableClient",
];
/// The supported output bindings (`bindings/outputs.rs`).
pub(crate) const OUTPUTS: [&str; 11] = [
    "twin",
    "command",
    "eventHub",
    "mqtt",
    "signalR",
    "http",
    "blob",
    "queue",
    "table",
    "cosmosDB",
    "eventGrid",
];

/// Leaves out the functions with an input or an output that isn't supported.
pub(crate) fn admit_bindings(stored: &mut StoredApp, specs: &[FunctionSpec]) {
    for spec in specs.iter().filter(|spec| spec.trigger.is_ok()) {
        if let Some(reason) = unsupported(spec) {
            stored.leave_out(&spec.name, reason);
        }
    }
}

/// Refuses `{$body.NAME}` at a feature `level` at which some node may not know it, and would make the function's records poison.
pub(crate) fn check_body_expressions(specs: &[FunctionSpec], level: u32) -> Result<(), FunctionsError> {
    let has_one = |spec: &&FunctionSpec| {
        let properties = spec.inputs().chain(spec.outputs()).flat_map(|binding| binding.raw.values());
        let mut expressions = properties.filter_map(Json::as_str).flat_map(|text| text.split('{').skip(1));
        expressions.any(|expression| expression.trim_start().starts_with(BODY))
    };
    match specs.iter().find(has_one) {
        Some(spec) if !Feature::BodyExpressions.is_enabled_at(level) => {
            Err(FunctionsError::Invalid(format!(
                "{{{BODY}NAME}} in function {} needs feature level {}; see `fleetline cluster upgrade`",
                spec.name,
                Feature::BodyExpressions.level()
            )))
        }
        _ => Ok(()),
    }
}

/// Leaves out the functions whose Service Bus trigger has none of these `streams`, or needs a lock on its messages.
pub(crate) fn admit_service_bus(
    stored: &mut StoredApp,
    specs: &[FunctionSpec],
    streams: &BTreeSet<String>,
    worker: &str,
) {
    for spec in specs {
        let Ok(Trigger::Stream(StreamTrigger {
            kind: StreamKind::ServiceBus,
            named_stream: Some(stream),
            ..
        })) = &spec.trigger
        else {
            continue;
        };
        let name = &spec.name;
        if !streams.contains(stream) {
            let reason = format!(
                "its Service Bus trigger reads the named stream {stream:?}, which doesn't exist; run `fleetline stream create` \
                 and deploy with --force, or name another stream in the app setting AzureWebJobs.{name}.Stream"
            );
            stored.leave_out(name, reason);
        } else if worker.starts_with(dotnet::KIND_PREFIX)
            && spec.metadata.trigger().is_some_and(Binding::supports_deferred)
        {
            let reason = "ServiceBusReceivedMessage isn't supported; take the message as a string, as bytes or as your own type";
            stored.leave_out(name, reason.to_owned());
        }
    }
}

/// Leaves out the Durable Functions that can't run with this kind of `worker`. Returns whether any Durable Function remains.
pub(crate) fn admit_durable(stored: &mut StoredApp, worker: &str) -> bool {
    let is_durable = |binding: &Binding| {
        is_client(binding) || binding.is("orchestrationTrigger") || binding.is("activityTrigger")
    };
    let mut functions = stored.functions();
    functions.retain(|(function, error)| error.is_none() && function.bindings.iter().any(is_durable));
    if matches!(worker, "python" | "node") {
        return !functions.is_empty();
    }
    let reason =
        format!("Durable Functions are supported only for Python and Node, not for {worker} workers");
    for (function, _) in functions {
        stored.leave_out(&function.name, reason.clone());
    }
    false
}

/// Rejects an app whose HTTP routes would collide with the hub's own paths.
///
/// # Errors
/// When the route prefix in `host.json` starts with a reserved path segment.
pub(crate) fn check_prefix(host: &HostJson) -> Result<(), FunctionsError> {
    let prefix = &host.route_prefix;
    if is_reserved(prefix) {
        Err(FunctionsError::Invalid(format!(
            "routePrefix {prefix:?} in host.json begins with a path of the hub itself; take another one, such as \"api\""
        )))
    } else {
        Ok(())
    }
}

/// Why a function can't run for one of its inputs or outputs.
fn unsupported(spec: &FunctionSpec) -> Option<String> {
    let wrong = |way: &str, binding: &Binding, known: &[&str]| {
        let is_known = known.iter().any(|kind| binding.is(kind));
        if let Some(Err(reason)) = spec.external.get(&binding.name).filter(|_| is_known) {
            return Some(format!("{way} {} ({}): {reason}", binding.name, binding.kind));
        }
        (!is_known).then(|| {
            let name = &binding.name;
            let kind = &binding.kind;
            format!(
                "{way} {name} is of type {kind}, which isn't supported; {way}s can be {}",
                known.join(", ")
            )
        })
    };
    let input = spec
        .inputs()
        .filter(|binding| !is_client(binding))
        .find_map(|binding| wrong("input", binding, &INPUTS));
    input.or_else(|| spec.outputs().find_map(|binding| wrong("output", binding, &OUTPUTS)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use fleetline_worker::FunctionMetadata;
    use fleetline_workers::LoadedFunction;
    use serde_json::json;

    use super::*;

    fn loaded(name: &str, bindings: impl Iterator<Item = Json>) -> LoadedFunction {
        let parse = |raw: Json| Binding::parse(raw.as_object().unwrap().clone()).unwrap();
        let bindings = bindings.map(parse).collect();
        LoadedFunction {
            metadata: FunctionMetadata { name: name.into(), bindings, ..FunctionMetadata::default() },
            load_error: None,
        }
    }

    #[test]
    fn a_body_expression_needs_level_6() {
        let check = |device: &str, level| {
            let twin = json!({ "type": "twin", "direction": "in", "name": "t", "deviceId": device });
            let stored = StoredApp::new(json!({}), &[loaded("f", [twin].into_iter())], false).unwrap();
            check_body_expressions(
                &FunctionSpec::all(stored.functions(), &BTreeMap::new(), &BTreeSet::new()),
                level,
            )
        };
        assert!(check("{ $body.deviceId }", 5).unwrap_err().to_string().contains("needs feature level 6"));
        assert!(check("{$body.deviceId}", 6).is_ok() && check("{deviceId}", 5).is_ok());
    }

    #[test]
    fn durable_functions_need_python_or_node() {
        for (worker, refusal) in [
            ("python", None),
            ("node", None),
            ("java", Some("not for java workers")),
            ("dotnet-isolated", Some("not for dotnet-isolated workers")),
        ] {
            let functions = ["orchestrationTrigger", "httpTrigger"]
                .map(|kind| loaded(kind, [json!({ "type": kind, "name": "t" })].into_iter()));
            let mut stored = StoredApp::new(json!({}), &functions, false).unwrap();
            assert_eq!(admit_durable(&mut stored, worker), refusal.is_none());
            let errors: Vec<_> = stored.functions().into_iter().map(|(_, error)| error).collect();
            assert_eq!((errors[0].is_some(), errors[1].is_some()), (refusal.is_some(), false));
            assert!(errors[0].as_deref().unwrap_or_default().contains(refusal.unwrap_or_default()));
        }
    }

    /// A function with a binding that isn't supported is left out, with a reason, and the others stay.
    #[test]
    fn bindings() {
        let http = json!({ "type": "httpTrigger", "name": "r" });
        let functions = [
            loaded(
                "good",
                [http.clone(), json!({ "type": "http", "direction": "out", "name": "$return" })].into_iter(),
            ),
            loaded(
                "writes",
                [http.clone(), json!({ "type": "serviceBus", "direction": "out", "name": "q" })].into_iter(),
            ),
            loaded("reads", [http, json!({ "type": "sql", "direction": "in", "name": "b" })].into_iter()),
        ];
        let mut stored = StoredApp::new(json!({}), &functions, false).unwrap();
        let specs = FunctionSpec::all(stored.functions(), &BTreeMap::new(), &BTreeSet::new());
        admit_bindings(&mut stored, &specs);
        let again = StoredApp::decode("a", &stored.encode().unwrap()).unwrap();
        let errors: Vec<Option<String>> = again.functions().into_iter().map(|(_, error)| error).collect();
        let text = |text: &str| Some(text.to_owned());
        let expected = [
            None,
            text(
                "output q is of type serviceBus, which isn't supported; outputs can be twin, command, eventHub, mqtt, signalR, http, \
                 blob, queue, table, cosmosDB, eventGrid",
            ),
            text(
                "input b is of type sql, which isn't supported; inputs can be twin, signalRConnectionInfo, \
                 signalRNegotiation, signalREndpoints, blob, table, cosmosDB, durableClient",
            ),
        ];
        assert_eq!(errors, expected);
    }
}

//! Validates an app when it is deployed.
//!
//! A function with an unsupported trigger, input or output is left out. An unknown event hub rejects the whole app,
//! because its functions would process data that they weren't written for.
//!
//! The known event hubs are: the hub itself under each of its names, those of `topic-streams`, the named streams, and each
//! name that one function of the app writes and another reads (a private step). The first match counts. A trigger with
//! an unknown name reads the event hub that its connection string names. The same holds for outputs, and for bindings
//! without a name if the event hub is a named stream. Between two named streams, the connection string decides.
//!
//! Invariant: an app that was stored before validation existed keeps running unchanged, also with new settings and
//! after a rollback ([`StoredApp::is_validated`]).

use std::collections::{BTreeMap, BTreeSet};

use fleetline_bindings::placement::event_hub;
use fleetline_hub::http::reserved_paths::is_reserved;
use fleetline_types::Feature;
use fleetline_values::connection_string::field;
use fleetline_worker::Binding;

use crate::config::external_binding::service_of;
use crate::config::host_json::HostJson;
use crate::config::spec::FunctionSpec;
use crate::durable::is_client;
use crate::error::FunctionsError;
use crate::external::connection::setting;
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
/// The event hub name that every hub accepts.
const STREAM: &str = "messages/events";

/// Validates an app with its settings. `names` are the hub's names, and `topics` are the event hubs of
/// `topic-streams`. `streams` are the named streams that the app may use, in lower case.
///
/// # Errors
/// When the app names an unknown event hub. The message lists the known event hubs.
pub(crate) fn validate(
    stored: &mut StoredApp,
    settings: &BTreeMap<String, String>,
    names: &[String],
    topics: &[String],
    streams: &BTreeSet<String>,
) -> Result<(), FunctionsError> {
    stored.is_validated = true;
    let read = |(metadata, error)| FunctionSpec::read(metadata, error, settings, false);
    let mut specs: Vec<FunctionSpec> = stored.functions().into_iter().map(read).collect();
    specs.retain(|spec| spec.trigger.is_ok());
    for spec in &specs {
        if let Some(reason) = unsupported(spec) {
            stored.leave_out(&spec.name, reason);
        }
    }
    let uses: Vec<Use<'_>> = specs.iter().flat_map(|spec| uses(spec, names)).collect();
    let is_between = |name: &str| {
        let of =
            |is_output: bool| uses.iter().filter(move |one| one.is_output == is_output && one.name == name);
        of(true).any(|writer| of(false).any(|reader| reader.function != writer.function))
    };
    let own = names.first().map_or("", String::as_str);
    let mut wrong = Vec::new();
    let is_of_topics = |one: &Use<'_>| !one.is_output && topics.contains(&one.name);
    for one in uses.iter().filter(|one| !is_of_topics(one)) {
        let is_step = one.name != STREAM && is_between(&one.name);
        if let Some(stream) = named_stream(one, is_step, settings, streams) {
            if stream != one.name {
                stored.set_event_hub(one.function, &one.binding.name, &stream);
            }
            stored.named_streams.insert(stream);
            continue;
        }
        if is_step {
            continue;
        }
        let path = entity_path(one.binding, settings).map(|path| known(&path, names));
        if let Some(path) =
            path.as_ref().filter(|path| !one.is_output && one.name != STREAM && topics.contains(path))
        {
            stored.set_event_hub(one.function, &one.binding.name, path);
            continue;
        }
        // An output that just shares a trigger's connection isn't meant to feed that trigger.
        let is_shared = |other: &Use<'_>| {
            !other.is_output && other.binding.text("connection") == one.binding.text("connection")
        };
        let would_loop = one.is_output && uses.iter().any(is_shared);
        if one.name == STREAM || (path.as_deref() == Some(STREAM) && !would_loop) {
            // The code that reads and writes records knows only one name of the hub.
            if event_hub(one.binding.text("eventHubName").unwrap_or_default(), own).is_some() {
                stored.set_event_hub(one.function, &one.binding.name, STREAM);
            }
            continue;
        }
        let does = if one.is_output { "writes to" } else { "reads" };
        let function = one.function;
        let binding = &one.binding.name;
        wrong.push(format!("function {function} (binding {binding}) {does} event hub {:?}", one.name));
    }
    if wrong.is_empty() {
        Ok(())
    } else {
        Err(FunctionsError::Invalid(format!(
            "{}, which isn't there: the hub's telemetry is in {STREAM:?}, also called {own:?}; any other name must be a named \
             stream (`fleetline stream create NAME`), an event hub of the hub setting topic-streams, or a name that one \
             function of the app writes and another function reads. \
             To read the hub's telemetry under another name, set the app setting that the trigger's `connection` names to \
             the output of `fleetline connection-string --policy service --event-hubs`",
            wrong.join("; ")
        )))
    }
}

/// Accepts the app's bindings for external services, if the cluster's feature `level` allows them. Otherwise leaves their
/// functions out, because a node of the previous release would make their records poison.
pub(crate) fn admit_external(stored: &mut StoredApp, level: u32) {
    for (function, _) in stored.functions().into_iter().filter(|(_, error)| error.is_none()) {
        let Some(binding) = function.bindings.iter().find(|binding| service_of(binding).is_some()) else {
            continue;
        };
        if level >= Feature::ExternalBindings.level() {
            stored.has_external_bindings = true;
        } else {
            let reason = format!(
                "bindings of type {} need feature level {needed}; deploy the app again after the cluster's upgrade",
                binding.kind,
                needed = Feature::ExternalBindings.level()
            );
            stored.leave_out(&function.name, reason);
        }
    }
}

/// Leaves out the Durable Functions that can't run with this kind of `worker` or at this feature `level`. Returns
/// whether any Durable Function remains.
pub(crate) fn admit_durable(stored: &mut StoredApp, worker: &str, level: u32) -> bool {
    let is_durable = |binding: &Binding| {
        is_client(binding) || binding.is("orchestrationTrigger") || binding.is("activityTrigger")
    };
    let mut functions = stored.functions();
    functions.retain(|(function, error)| error.is_none() && function.bindings.iter().any(is_durable));
    let reason = if !matches!(worker, "python" | "node") {
        format!("Durable Functions are supported only for Python and Node, not for {worker} workers")
    } else if level < Feature::DurableFunctions.level() {
        format!(
            "Durable Functions need feature level {needed}; deploy the app again after the cluster's upgrade",
            needed = Feature::DurableFunctions.level()
        )
    } else {
        return !functions.is_empty();
    };
    for (function, _) in functions {
        stored.leave_out(&function.name, reason.clone());
    }
    false
}

/// The named stream that a binding means, by its own name or by its connection string.
fn named_stream(
    one: &Use<'_>,
    is_step: bool,
    settings: &BTreeMap<String, String>,
    streams: &BTreeSet<String>,
) -> Option<String> {
    let path = entity_path(one.binding, settings).map(|path| path.to_ascii_lowercase());
    let path = path.filter(|path| streams.contains(path));
    if streams.contains(&one.name) {
        return path.or_else(|| Some(one.name.clone()));
    }
    let is_unnamed = one.binding.text("eventHubName").unwrap_or_default().trim().is_empty();
    let is_unknown = one.name != STREAM && !is_step;
    path.filter(|_| is_unnamed || is_unknown)
}

/// The event hub names of a deployed app that didn't mean named streams. They keep their meaning when the app gets new
/// settings or is rolled back, even if a stream has such a name by then.
pub(crate) fn private_names(stored: &StoredApp, settings: &BTreeMap<String, String>) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (metadata, error) in stored.functions() {
        let spec = FunctionSpec::read(metadata, error, settings, false);
        for one in uses(&spec, &[]) {
            names.extend(entity_path(one.binding, settings).map(|path| path.to_ascii_lowercase()));
            names.insert(one.name);
        }
    }
    names.retain(|name| !stored.named_streams.contains(name));
    names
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

/// A binding that names an event hub.
struct Use<'a> {
    function: &'a str,
    binding: &'a Binding,
    /// As [`known`] has it.
    name: String,
    is_output: bool,
}

fn uses<'a>(spec: &'a FunctionSpec, names: &'a [String]) -> impl Iterator<Item = Use<'a>> {
    let of = move |binding: &'a Binding| {
        let is_output = binding.is("eventHub") && binding.is_output();
        let name = binding.text("eventHubName").unwrap_or_default();
        // The value of an expression isn't known until the function runs.
        let is_use = (is_output || binding.is("eventHubTrigger")) && !name.contains('{');
        is_use.then(|| Use { function: &spec.name, binding, name: known(name, names), is_output })
    };
    spec.metadata.bindings.iter().filter_map(of)
}

/// The name in lower case; each name of the hub itself is [`STREAM`].
fn known(name: &str, names: &[String]) -> String {
    let other = event_hub(name, "").filter(|name| !names.iter().any(|own| own.eq_ignore_ascii_case(name)));
    other.unwrap_or_else(|| STREAM.to_owned())
}

/// `EntityPath` of the connection string in the setting that a binding names.
fn entity_path(binding: &Binding, settings: &BTreeMap<String, String>) -> Option<String> {
    field(setting(settings, binding.text("connection")?)?, "EntityPath").map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use fleetline_worker::FunctionMetadata;
    use fleetline_workers::LoadedFunction;
    use serde_json::{Value as Json, json};

    use super::*;

    /// Functions by name, with the event hubs that they read and write, and the result of their validation.
    fn validated(functions: &[(&str, &str, &str)], settings: &[(&str, &str)]) -> Result<StoredApp, String> {
        let function = |(name, from, to): &(&str, &str, &str)| {
            let trigger =
                json!({ "type": "eventHubTrigger", "name": "e", "eventHubName": from, "connection": "Hub" });
            let output = json!({ "type": "eventHub", "direction": "OUT", "name": "$return", "eventHubName": to, "connection": "Out" });
            loaded(name, [trigger, output].into_iter().filter(|json| json["eventHubName"] != "-"))
        };
        let functions: Vec<LoadedFunction> = functions.iter().map(function).collect();
        let mut stored = StoredApp::new(json!({}), &functions, false).unwrap();
        let settings =
            settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let names = ["hub".to_owned(), "other".to_owned()];
        let topics = ["machines".to_owned()];
        let streams = BTreeSet::from(["alarms".to_owned(), "audit".to_owned()]);
        validate(&mut stored, &settings, &names, &topics, &streams)
            .map(|()| stored)
            .map_err(|error| error.to_string())
    }

    fn loaded(name: &str, bindings: impl Iterator<Item = Json>) -> LoadedFunction {
        let parse = |raw: Json| Binding::parse(raw.as_object().unwrap().clone()).unwrap();
        let bindings = bindings.map(parse).collect();
        LoadedFunction {
            metadata: FunctionMetadata { name: name.into(), bindings, ..FunctionMetadata::default() },
            load_error: None,
        }
    }

    #[test]
    fn event_hubs_that_are_there() {
        for (functions, settings) in [
            (&[("f", "messages/events", "Messages/Events")][..], &[][..]),
            (&[("f", "HUB", "other")], &[]),
            (&[("f", "", "-")], &[]),
            (&[("f", "Machines", "hub")], &[]),
            (&[("f", "%FROM%", "to-{deviceId}")], &[("FROM", "hub")]),
            (&[("f", "hub", "mid"), ("g", "Mid", "-")], &[]),
            // The connection string says where a trigger reads.
            (&[("f", "src", "-")], &[("Hub", "Endpoint=sb://hub.example/;EntityPath=hub")]),
            (&[("f", "src", "-")], &[("ConnectionStrings:hub", "EntityPath=Machines")]),
            (&[("f", "alarms", "dst")], &[("Out", "EntityPath=hub")]),
        ] {
            validated(functions, settings).unwrap();
        }
    }

    #[test]
    fn named_streams_are_stored_with_the_app() {
        let connection = [("Hub", "Endpoint=sb://hub.example/;EntityPath=Alarms")];
        for (functions, settings) in [
            (&[("f", "ALARMS", "-")][..], &[][..]),
            (&[("f", "hub", "alarms")], &[]),
            // A named stream takes precedence over a private step.
            (&[("f", "hub", "alarms"), ("g", "alarms", "-")], &[]),
            (&[("f", "", "-")], &connection),
            (&[("f", "src", "-")], &connection),
            (&[("f", "audit", "-")], &connection),
        ] {
            let stored = validated(functions, settings).unwrap();
            let text = String::from_utf8(stored.encode().unwrap().to_vec()).unwrap();
            assert!(text.contains(r#""namedStreams":["alarms"]"#), "{text}");
            assert!(text.to_lowercase().contains(r#""eventhubname":"alarms""#), "{text}");
        }
        let steps = validated(&[("f", "hub", "mid"), ("g", "mid", "-")], &connection).unwrap();
        assert!(steps.named_streams.is_empty() && private_names(&steps, &BTreeMap::new()).contains("mid"));
    }

    #[test]
    fn event_hubs_that_are_not() {
        for (functions, part) in [
            (&[("f", "src", "-")][..], "function f (binding e) reads event hub \"src\""),
            (&[("f", "hub", "dst")], "function f (binding $return) writes to event hub \"dst\""),
            (
                &[("f", "hub", "mid"), ("g", "mid", "dst")],
                "function g (binding $return) writes to event hub \"dst\"",
            ),
            // Of topics, and nobody's output.
            (&[("f", "hub", "machines")], "writes to event hub \"machines\""),
            // Nobody else writes there: nothing would ever start it.
            (&[("f", "loop", "loop")], "reads event hub \"loop\""),
        ] {
            let text =
                validated(functions, &[("Hub", "Endpoint=sb://elsewhere/;EntityPath=src")]).unwrap_err();
            assert!(
                text.contains(part)
                    && text.contains("--event-hubs")
                    && text.contains("\"messages/events\", also called \"hub\""),
                "{text}"
            );
            assert!(!text.contains("\"mid\""), "{text}");
        }
    }

    #[test]
    fn durable_functions_need_python_or_node_and_level_3() {
        for (worker, level, refusal) in [
            ("python", 3, None),
            ("node", 2, Some("feature level 3")),
            ("java", 3, Some("not for java workers")),
            ("dotnet-isolated", 3, Some("not for dotnet-isolated workers")),
        ] {
            let functions = ["orchestrationTrigger", "httpTrigger"]
                .map(|kind| loaded(kind, [json!({ "type": kind, "name": "t" })].into_iter()));
            let mut stored = StoredApp::new(json!({}), &functions, false).unwrap();
            assert_eq!(admit_durable(&mut stored, worker, level), refusal.is_none());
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
        validate(&mut stored, &BTreeMap::new(), &[], &[], &BTreeSet::new()).unwrap();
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
        assert!(again.is_validated && errors == expected, "{errors:?}");
    }
}

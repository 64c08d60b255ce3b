//! Converts the routing configuration of an Azure IoT Hub into the setting `routing`.
//!
//! Every part that is skipped or changed gets a note. An endpoint whose service doesn't exist here becomes a named stream,
//! so its messages are kept and don't fall back to the built-in endpoint.

use std::collections::BTreeSet;
use std::iter::successors;

use serde_json::{Map, Value, json};

use crate::setting::{BUILT_IN, ROUTING};

const SOURCES: [&str; 4] =
    ["DeviceMessages", "TwinChangeEvents", "DeviceLifecycleEvents", "DeviceConnectionStateEvents"];
const ENCODINGS: [&str; 3] = ["avro", "avroDeflate", "json"];
/// The longest chain of variables and parameters that is followed. It ends a cycle.
const REFERENCES_MAX: usize = 16;

/// The result of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Imported {
    /// A valid value of the setting.
    pub setting: Value,
    /// A sentence for each part that was skipped or changed.
    pub notes: Vec<String>,
    /// The named streams that the endpoints write to, without the stream `events`.
    pub streams: Vec<String>,
}

/// Reads an ARM template, the output of `az iot hub show` or `az iot hub state export`, or only its object `routing`.
///
/// # Errors
/// The file doesn't have exactly one routing configuration, or has an invalid route.
pub fn from_azure(file: &Value) -> Result<Imported, String> {
    let mut routing = find_routing(file)?.clone();
    fill_references(&mut routing, file);
    check_expressions(&routing)?;
    let mut import = Import::default();
    for (kind, endpoints) in routing["endpoints"].as_object().into_iter().flatten() {
        for endpoint in items(endpoints) {
            import.endpoint(kind, endpoint);
        }
    }
    let routes: Vec<Value> = items(&routing["routes"]).filter_map(|route| import.route(route)).collect();
    let enrichments: Vec<Value> =
        items(&routing["enrichments"]).filter_map(|found| import.enrichment(found)).collect();
    let fallback = &routing["fallbackRoute"];
    let setting = json!({
        "builtIn": "routed",
        "routes": routes,
        "endpoints": import.endpoints,
        "enrichments": enrichments,
        "fallbackRoute": { "isEnabled": is_enabled(fallback), "condition": string(fallback, "condition") },
    });
    let problems: Vec<String> =
        ROUTING.problems(&setting).iter().map(|problem| named(&setting, &problem.to_string())).collect();
    if !problems.is_empty() {
        return Err(problems.join("\n"));
    }
    Ok(Imported { setting, notes: import.notes, streams: import.streams.into_iter().collect() })
}

/// Replaces the position of a route in an error by its name, because skipped routes shift the positions.
fn named(setting: &Value, problem: &str) -> String {
    let renamed =
        problem.strip_prefix("routes[").and_then(|rest| rest.split_once("].")).and_then(|(index, rest)| {
            Some(format!("route {}: {rest}", setting["routes"].get(index.parse::<usize>().ok()?)?["name"]))
        });
    renamed.unwrap_or_else(|| problem.to_owned())
}

fn find_routing(file: &Value) -> Result<&Value, String> {
    if file["routes"].is_array() {
        return Ok(file);
    }
    let mut found = Vec::new();
    collect_routing(file, &mut found);
    match found[..] {
        [routing] => Ok(routing),
        [] => Err("this has no routing configuration: export the hub's template, or run `az iot hub show`"
            .to_owned()),
        _ => Err(format!("this has the routing configurations of {} hubs: export only one hub", found.len())),
    }
}

/// The JSON parser limits the depth of this recursion.
fn collect_routing<'a>(value: &'a Value, found: &mut Vec<&'a Value>) {
    let routing = &value["routing"];
    if routing.get("routes").or(routing.get("endpoints")).is_some() {
        found.push(routing);
        return;
    }
    for inner in items(value).chain(value.as_object().into_iter().flat_map(Map::values)) {
        collect_routing(inner, found);
    }
}

/// Replaces each `[parameters('name')]` by the parameter's default, and each `[variables('name')]` by the variable's value.
fn fill_references(value: &mut Value, template: &Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| fill_references(item, template)),
        Value::Object(fields) => fields.values_mut().for_each(|field| fill_references(field, template)),
        _ => {
            let chain = successors(referenced(value, template), |found| referenced(found, template));
            if let Some(last) = chain.take(REFERENCES_MAX).last() {
                *value = last.clone();
            }
        }
    }
}

fn referenced<'a>(value: &Value, template: &'a Value) -> Option<&'a Value> {
    let (function, name) = value.as_str()?.strip_prefix('[')?.strip_suffix("')]")?.split_once("('")?;
    match function {
        "parameters" => template["parameters"][name].get("defaultValue"),
        "variables" => template["variables"].get(name),
        _ => None,
    }
}

/// Whether a text is an expression of an ARM template, such as `[concat('a', 'b')]`.
fn is_expression(text: &str) -> bool {
    let call = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')?.split_once('('));
    call.is_some_and(|(function, _)| !function.is_empty() && function.chars().all(char::is_alphanumeric))
}

fn first_expression(value: &Value) -> Option<&str> {
    match value {
        Value::Array(items) => items.iter().find_map(first_expression),
        Value::Object(fields) => fields.values().find_map(first_expression),
        _ => value.as_str().filter(|text| is_expression(text)),
    }
}

/// Only Azure can evaluate the remaining expressions. The import has substitutes for destinations and keys, but not for rules.
fn check_expressions(routing: &Value) -> Result<(), String> {
    let endpoints = routing["endpoints"].as_object().into_iter().flat_map(Map::values).flat_map(items);
    let rules = ["routes", "enrichments", "fallbackRoute"].map(|part| &routing[part]);
    match endpoints.map(|endpoint| &endpoint["name"]).chain(rules).find_map(first_expression) {
        Some(text) => Err(format!(
            "the template's expression {text:?} can't be evaluated here: replace it by its value, or import the output of \
             `az iot hub show`"
        )),
        None => Ok(()),
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn string<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}

fn is_enabled(route: &Value) -> bool {
    route["isEnabled"].as_bool().unwrap_or(true)
}

fn spelled(names: &[&'static str], name: &str) -> Option<&'static str> {
    names.iter().copied().find(|known| known.eq_ignore_ascii_case(name))
}

/// A value in a connection string.
fn connection_part<'a>(endpoint: &'a Value, name: &str) -> Option<&'a str> {
    let text = Some(string(endpoint, "connectionString")).filter(|text| !is_expression(text))?;
    fleetline_values::connection_string::field(text, name)
}

#[derive(Default)]
struct Import {
    endpoints: Map<String, Value>,
    streams: BTreeSet<String>,
    notes: Vec<String>,
}

impl Import {
    fn endpoint(&mut self, kind: &str, azure: &Value) {
        let name = string(azure, "name");
        let endpoint = if kind == "storageContainers" {
            self.files(name, azure)
        } else {
            self.stream(name, kind, azure)
        };
        self.endpoints.insert(name.to_owned(), endpoint);
    }

    fn stream(&mut self, name: &str, kind: &str, azure: &Value) -> Value {
        let event_hub = azure["entityPath"].as_str().or_else(|| connection_part(azure, "EntityPath"));
        // A path that is still an expression of the template, or the name of the built-in stream, can't be used.
        let is_usable =
            |path: &&str| kind == "eventHubs" && !is_expression(path) && !path.eq_ignore_ascii_case(BUILT_IN);
        let stream = event_hub.filter(is_usable).unwrap_or(name).to_ascii_lowercase();
        self.notes.push(format!(
            "The endpoint {name:?} ({kind}) now writes to the named stream {stream:?} of this hub, and no longer to Azure."
        ));
        self.streams.insert(stream.clone());
        json!({ "kind": "stream", "stream": stream })
    }

    fn files(&mut self, name: &str, azure: &Value) -> Value {
        let container = Some(string(azure, "containerName")).filter(|text| !is_expression(text));
        let key =
            connection_part(azure, "AccountKey").or_else(|| connection_part(azure, "SharedAccessSignature"));
        let mut endpoint = if let Some(container) = container
            && key.is_some_and(|key| !key.contains('*'))
        {
            self.notes.push(format!(
                "The endpoint {name:?} keeps writing to the container {container:?} in Azure."
            ));
            json!({ "kind": "files", "containerName": container, "connectionString": azure["connectionString"] })
        } else {
            let folder = container.unwrap_or(name);
            self.notes.push(format!(
                "This file lacks the storage key or the container of the endpoint {name:?}, so it writes to the directory {folder:?} \
                 below the node option files_folder. To write to Azure, replace its folder by containerName and connectionString."
            ));
            json!({ "kind": "files", "folder": folder })
        };
        for field in ["fileNameFormat", "batchFrequencyInSeconds", "maxChunkSizeInBytes", "encoding"] {
            if !azure[field].is_null() {
                endpoint[field] = azure[field].clone();
            }
        }
        if let Some(encoding) = spelled(&ENCODINGS, string(azure, "encoding")) {
            endpoint["encoding"] = encoding.into();
        }
        endpoint
    }

    fn route(&mut self, azure: &Value) -> Option<Value> {
        let name = string(azure, "name");
        let Some(source) = spelled(&SOURCES, string(azure, "source")) else {
            self.notes.push(format!(
                "The route {name:?} was skipped, because this hub has no source {}.",
                azure["source"]
            ));
            return None;
        };
        let endpoint_names = self.endpoint_names(&format!("route {name:?}"), azure)?;
        Some(json!({
            "name": name,
            "source": source,
            "condition": string(azure, "condition"),
            "endpointNames": endpoint_names,
            "isEnabled": is_enabled(azure),
        }))
    }

    fn enrichment(&mut self, azure: &Value) -> Option<Value> {
        let key = string(azure, "key");
        let endpoint_names = self.endpoint_names(&format!("enrichment {key:?}"), azure)?;
        Some(json!({ "key": key, "value": azure["value"], "endpointNames": endpoint_names }))
    }

    /// The endpoints of a route or enrichment that exist here. Azure compares their names without case.
    fn endpoint_names(&mut self, owner: &str, azure: &Value) -> Option<Vec<String>> {
        let mut names = Vec::new();
        for name in items(&azure["endpointNames"]).filter_map(Value::as_str) {
            let found = self
                .endpoints
                .keys()
                .map(String::as_str)
                .chain([BUILT_IN])
                .find(|known| known.eq_ignore_ascii_case(name));
            match found {
                Some(known) => names.push(known.to_owned()),
                None => self.notes.push(format!(
                    "The {owner} no longer has the endpoint {name:?}, which this file doesn't define. For an Event Grid subscription, \
                     add a route to a webhook."
                )),
            }
        }
        if names.is_empty() {
            self.notes.push(format!("The {owner} was skipped, because it has no endpoint."));
            return None;
        }
        Some(names)
    }
}

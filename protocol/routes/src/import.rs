//! Converts the routing configuration of an Azure IoT Hub into the setting `routing`.
//!
//! Every part that is skipped or changed gets a note. An endpoint whose service doesn't exist here becomes a named stream,
//! so its messages are kept and don't fall back to the built-in endpoint.
//!
//! The import has substitutes for destinations and keys that only Azure can evaluate, but not for names and rules. It reads
//! the file's field names in any case, as Azure does.

mod condition;
mod template;

use std::collections::BTreeMap;

use fleetline_expression::Value as Azure;
use fleetline_expression::arm::unknown_cause;
use serde_json::{Map, Value, json};

use self::template::not_evaluated;
use crate::setting::{BUILT_IN, ROUTING};

const SOURCES: [&str; 4] =
    ["DeviceMessages", "TwinChangeEvents", "DeviceLifecycleEvents", "DeviceConnectionStateEvents"];
const ENCODINGS: [&str; 3] = ["avro", "avroDeflate", "json"];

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
/// The file doesn't have exactly one routing configuration, or has a route that is invalid or can't be evaluated.
pub fn from_azure(file: &Value) -> Result<Imported, String> {
    let routing = template::routing(&Azure::from(file))?;
    let endpoints = &object("routing", &routing)?["endpoints"];
    let mut import = Import::default();
    for (kind, list) in object("endpoints", endpoints)?.entries() {
        for endpoint in objects(kind, list)? {
            require_known(&format!("the name of an endpoint in {kind}"), &endpoint["name"])?;
            import.endpoint(kind, endpoint);
        }
    }
    for part in ["routes", "enrichments", "fallbackRoute"] {
        require_known(part, &routing[part])?;
    }
    let listed = objects("routes", &routing["routes"])?;
    let has_routes = !listed.is_empty();
    let routes: Vec<Value> = listed.into_iter().filter_map(|route| import.route(route)).collect();
    let enrichments: Vec<Value> = objects("enrichments", &routing["enrichments"])?
        .into_iter()
        .filter_map(|found| import.enrichment(found))
        .collect();
    let fallback = import.fallback(object("fallbackRoute", &routing["fallbackRoute"])?, has_routes);
    let mut setting = json!({
        "builtIn": "routed",
        "routes": routes,
        "endpoints": import.endpoints,
        "enrichments": enrichments,
        "fallbackRoute": fallback,
    });
    ROUTING.parse_texts(&mut setting);
    let problems: Vec<String> =
        ROUTING.problems(&setting).iter().map(|problem| named(&setting, &problem.to_string())).collect();
    if !problems.is_empty() {
        return Err(problems.join("\n"));
    }
    Ok(Imported { setting, notes: import.notes, streams: import.streams.into_keys().collect() })
}

/// Replaces the position of a route in an error by its name, because skipped routes shift the positions.
fn named(setting: &Value, problem: &str) -> String {
    let renamed =
        problem.strip_prefix("routes[").and_then(|rest| rest.split_once("].")).and_then(|(index, rest)| {
            Some(format!("route {}: {rest}", setting["routes"].get(index.parse::<usize>().ok()?)?["name"]))
        });
    renamed.unwrap_or_else(|| problem.to_owned())
}

fn require_known(place: &str, value: &Azure) -> Result<(), String> {
    unknown_cause(value).map_or(Ok(()), |cause| Err(not_evaluated(place, cause)))
}

/// The value, if it is an object or is missing.
fn object<'a>(place: &str, value: &'a Azure) -> Result<&'a Azure, String> {
    if value.is_null() || value.as_object().is_some() {
        return Ok(value);
    }
    require_known(place, value)?;
    Err(format!("{place} has {} where an object is expected", value.type_name()))
}

/// The objects in an array, which can be missing.
fn objects<'a>(place: &str, list: &'a Azure) -> Result<Vec<&'a Azure>, String> {
    if list.is_null() || list.as_array().is_some() {
        return list.items().iter().filter(|item| !item.is_null()).map(|item| object(place, item)).collect();
    }
    require_known(place, list)?;
    Err(format!("{place} must be an array, but is {}", list.type_name()))
}

/// The text of a field, unless it is empty or only Azure knows it.
fn text<'a>(object: &'a Azure, field: &str) -> Option<&'a str> {
    object[field].as_str().filter(|text| !text.is_empty() && unknown_cause(&object[field]).is_none())
}

fn string<'a>(object: &'a Azure, field: &str) -> &'a str {
    text(object, field).unwrap_or_default()
}

/// A text such as `"false"` is converted and checked with the rest of the setting.
fn is_enabled(route: &Azure) -> Value {
    if route["isEnabled"].is_null() { true.into() } else { route["isEnabled"].to_serde() }
}

fn spelled(names: &[&'static str], name: &str) -> Option<&'static str> {
    names.iter().copied().find(|known| known.eq_ignore_ascii_case(name))
}

/// A value in a connection string.
fn connection_part<'a>(endpoint: &'a Azure, name: &str) -> Option<&'a str> {
    fleetline_values::connection_string::field(text(endpoint, "connectionString")?, name)
}

/// The host name of an endpoint's Event Hubs namespace.
fn namespace(endpoint: &Azure) -> Option<&str> {
    let url = text(endpoint, "endpointUri").or_else(|| connection_part(endpoint, "Endpoint"))?;
    url.split_once("://").map_or(url, |(_, rest)| rest).split([':', '/']).next()
}

#[derive(Default)]
struct Import {
    endpoints: Map<String, Value>,
    /// Each stream, with the address of the event hub that it replaces, if that is known.
    streams: BTreeMap<String, Option<String>>,
    notes: Vec<String>,
}

impl Import {
    fn endpoint(&mut self, kind: &str, azure: &Azure) {
        let name = string(azure, "name");
        let endpoint = if kind.eq_ignore_ascii_case("storageContainers") {
            self.files(name, azure)
        } else {
            self.stream(name, kind, azure)
        };
        self.endpoints.insert(name.to_owned(), endpoint);
    }

    /// Two endpoints share a stream only if they are known to write to the same event hub.
    fn stream(&mut self, name: &str, kind: &str, azure: &Azure) -> Value {
        let event_hub = text(azure, "entityPath")
            .or_else(|| connection_part(azure, "EntityPath"))
            .filter(|_| kind.eq_ignore_ascii_case("eventHubs"));
        let address =
            namespace(azure).zip(event_hub).map(|(host, path)| format!("{host}/{path}").to_ascii_lowercase());
        let is_free = |stream: &str| {
            stream != BUILT_IN
                && self.streams.get(stream).is_none_or(|taken| address.is_some() && *taken == address)
        };
        let wanted = event_hub.unwrap_or(name).to_ascii_lowercase();
        let mut stream = wanted.clone();
        let mut attempt = 1;
        while !is_free(&stream) {
            let suffix = if attempt == 1 { String::new() } else { format!("-{attempt}") };
            stream = format!("{name}{suffix}").to_ascii_lowercase();
            attempt += 1;
        }
        let reason = if stream == wanted {
            String::new()
        } else {
            format!(" Another destination has the name {wanted:?}.")
        };
        self.notes.push(format!(
            "The endpoint {name:?} ({kind}) now writes to the named stream {stream:?} of this hub, and no longer to Azure.{reason}"
        ));
        self.streams.insert(stream.clone(), address);
        json!({ "kind": "stream", "stream": stream })
    }

    fn files(&mut self, name: &str, azure: &Azure) -> Value {
        let container = text(azure, "containerName");
        let key =
            connection_part(azure, "AccountKey").or_else(|| connection_part(azure, "SharedAccessSignature"));
        let mut endpoint = if let Some(container) = container
            && key.is_some_and(|key| !key.contains('*'))
        {
            self.notes.push(format!(
                "The endpoint {name:?} keeps writing to the container {container:?} in Azure."
            ));
            json!({ "kind": "files", "containerName": container, "connectionString": string(azure, "connectionString") })
        } else {
            let folder = container.unwrap_or(name);
            self.notes.push(format!(
                "This file lacks the storage key or the container of the endpoint {name:?}, so it writes to the directory {folder:?} \
                 below the node option files_folder. To write to Azure, replace its folder by containerName and connectionString."
            ));
            json!({ "kind": "files", "folder": folder })
        };
        for field in ["fileNameFormat", "batchFrequencyInSeconds", "maxChunkSizeInBytes", "encoding"] {
            if let Some(cause) = unknown_cause(&azure[field]) {
                self.notes.push(format!("The endpoint {name:?} has the default {field}, because {cause}."));
            } else if !azure[field].is_null() {
                endpoint[field] = azure[field].to_serde();
            }
        }
        if let Some(encoding) = spelled(&ENCODINGS, string(azure, "encoding")) {
            endpoint["encoding"] = encoding.into();
        }
        endpoint
    }

    fn route(&mut self, azure: &Azure) -> Option<Value> {
        let name = string(azure, "name");
        let Some(source) = spelled(&SOURCES, string(azure, "source")) else {
            self.notes.push(format!(
                "The route {name:?} was skipped, because this hub has no source {}.",
                azure["source"]
            ));
            return None;
        };
        let owner = format!("route {name:?}");
        let endpoint_names = self.endpoint_names(&owner, azure)?;
        Some(json!({
            "name": name,
            "source": source,
            "condition": self.condition(&owner, azure),
            "endpointNames": endpoint_names,
            "isEnabled": is_enabled(azure),
        }))
    }

    fn fallback(&mut self, azure: &Azure, has_routes: bool) -> Value {
        if azure.is_null() && !has_routes {
            self.notes.push(
                "The fallback route is enabled, because this file has no routes, and Azure then delivers all messages to the \
                 built-in endpoint."
                    .to_owned(),
            );
            return json!({ "isEnabled": true, "condition": "" });
        }
        if azure.is_null() {
            self.notes.push(
                "The fallback route is disabled, because this file has none. Messages that match no route don't reach the \
                 built-in endpoint. To change that, set fallbackRoute.isEnabled to true."
                    .to_owned(),
            );
            return json!({ "isEnabled": false, "condition": "" });
        }
        json!({ "isEnabled": is_enabled(azure), "condition": self.condition("fallback route", azure) })
    }

    fn condition(&mut self, owner: &str, route: &Azure) -> String {
        let azure = route["condition"].to_text();
        let translated = condition::translate(&azure);
        if translated != azure {
            self.notes.push(format!(
                "The condition of the {owner} became {translated:?}, so that its names and numbers are read as in Azure."
            ));
        }
        for difference in condition::differences(&azure) {
            self.notes.push(format!("Check the condition of the {owner}. {difference}"));
        }
        translated
    }

    fn enrichment(&mut self, azure: &Azure) -> Option<Value> {
        let key = string(azure, "key");
        let endpoint_names = self.endpoint_names(&format!("enrichment {key:?}"), azure)?;
        Some(json!({ "key": key, "value": azure["value"].to_serde(), "endpointNames": endpoint_names }))
    }

    /// The endpoints of a route or enrichment that exist here. Azure compares their names without case.
    fn endpoint_names(&mut self, owner: &str, azure: &Azure) -> Option<Vec<String>> {
        let mut names = Vec::new();
        for name in azure["endpointNames"].items().iter().filter_map(Azure::as_str) {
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

//! Converts the routing endpoints of release 0.5.0, whose modes `dataRules` and `timeRules` no longer exist.
//!
//! A lenient mode becomes the options that describe what the destination already holds. An InfluxDB endpoint whose tags may
//! already identify its senders keeps its series. A stored endpoint without the member [`MARK`] is converted on each read.
//!
//! Below [`Feature::EndpointOptions`], an endpoint is stored with both its modes and its options. Nodes of 0.5.0 read the modes
//! and ignore the rest. If such a node writes the setting, it drops the mark and the options, and the modes are converted again.

use std::borrow::Cow;

use fleetline_types::Feature;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::Notice;
use super::subtractions::with_spaces;
use crate::definitions::routing::{ParsedRoute, ROUTING, Route, is_default_option, option_default};
use crate::problem::FileProblem;
use crate::{LevelRequirement, Problem};

/// The member of a stored endpoint in today's form. It lists the IDs of the endpoint's [`NOTICES`].
const MARK: &str = "$converted";
const DATA_RULES: &str = "dataRules";
const TIME_RULES: &str = "timeRules";
const LENIENT: &str = "lenient";
const SENDER_TAG: &str = "senderTag";
const ALLOW_NON_JSON: &str = "allowNonJson";

/// Each mode, and the options that can replace it.
const MODES: [(&str, &[&str]); 2] = [
    (DATA_RULES, &[ALLOW_NON_JSON, "floats", "requiredBody", "typedColumnsOnly"]),
    (TIME_RULES, &["timeZone", "dateOrder", "localTimestamps"]),
];
/// The fields of a route in which a hyphen is rewritten. `each` and `groupBy` are a part of the IDs of outputs, so they stay.
const REWRITTEN_FIELDS: [&str; 2] = ["condition", "select"];

/// The IDs in stored marks, which never change, and their texts.
const NOTICES: [(&str, &str); 3] = [
    (
        DATA_RULES,
        "dataRules no longer exists, so a value that can't arrive unchanged becomes a dead letter. Switch off the options \
         allowNonJson, floats, requiredBody and typedColumnsOnly that the endpoint doesn't need",
    ),
    (
        TIME_RULES,
        "timeRules no longer exists, so an ambiguous time becomes a dead letter. Check that the options timeZone and dateOrder \
         match what the devices send",
    ),
    (
        SENDER_TAG,
        "these InfluxDB endpoints keep their series, so senders with the same tags and time still overwrite each other. Unless \
         the tags identify each sender, set senderTag to true",
    ),
];

/// The options that keep what a lenient mode has written to this endpoint's destination.
fn options_of(mode: &str, endpoint: &Value) -> Map<String, Value> {
    let is_set = |field: &str| endpoint[field].as_str().is_some_and(|text| !text.is_empty());
    let has_times =
        endpoint["columnTypes"].as_object().is_some_and(|types| types.values().any(|of| of == "timestamp"));
    let options = match (mode, endpoint["kind"].as_str(), endpoint["encoding"].as_str()) {
        (TIME_RULES, Some("postgres"), _) => {
            json!({ "timeZone": "server", "dateOrder": "server", "localTimestamps": true })
        }
        (TIME_RULES, Some("influxdb"), _) if is_set("timeField") => json!({ "dateOrder": "monthFirst" }),
        (TIME_RULES, Some("files"), _) if has_times => json!({ "dateOrder": "monthFirst" }),
        (TIME_RULES, ..) => json!({}),
        (_, Some("influxdb"), _) => json!({ ALLOW_NON_JSON: true, "floats": ["*"] }),
        (_, Some("files"), Some("parquet")) => json!({ ALLOW_NON_JSON: true, "typedColumnsOnly": true }),
        (_, Some("files"), None | Some("avro" | "avroDeflate")) => {
            json!({ ALLOW_NON_JSON: true, "requiredBody": true })
        }
        _ => json!({ ALLOW_NON_JSON: true }),
    };
    options.as_object().cloned().unwrap_or_default()
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn has_endpoint(item: &Value, name: &str) -> bool {
    list(&item["endpointNames"]).any(|other| other == name)
}

/// The routes of an endpoint that have `select`.
fn selecting_routes(routing: &Value, name: &str) -> Vec<ParsedRoute> {
    let routes = list(&routing["routes"]).filter(|route| has_endpoint(route, name));
    let parsed = routes.filter_map(|route| ParsedRoute::new(&Route::deserialize(route).ok()?).ok());
    parsed.filter(|route| route.select.is_some()).collect()
}

/// Whether a body that isn't JSON would make a dead letter in a route of this endpoint.
fn selects_from_body(routing: &Value, name: &str) -> bool {
    selecting_routes(routing, name).iter().any(|route| {
        route.each.is_some() || route.select.iter().any(|select| select.paths().has_root("$body"))
    })
}

/// Whether an InfluxDB endpoint has tags of which only its owner knows whether they identify the sender, such as `$body.serial`.
fn has_own_series(routing: &Value, name: &str, endpoint: &Value) -> bool {
    if endpoint["kind"] != "influxdb" || endpoint["timeField"].as_str().is_none_or(str::is_empty) {
        return false;
    }
    let tags: Vec<&str> = list(&endpoint["tags"]).filter_map(Value::as_str).collect();
    let mut enrichments = list(&routing["enrichments"]).filter(|enrichment| has_endpoint(enrichment, name));
    let is_enriched = enrichments.any(|enrichment| {
        let key = enrichment["key"].as_str().unwrap_or_default();
        tags.iter().any(|tag| tag.eq_ignore_ascii_case(key))
    });
    selecting_routes(routing, name).iter().filter_map(|route| route.select.as_ref()).any(|select| {
        let has_tag = is_enriched || select.names().any(|name| tags.iter().any(|tag| tag.starts_with(&name)));
        let roots = ["$connectionDeviceId", "$topic", "$partitionKey"];
        has_tag && !roots.iter().any(|root| select.paths().has_root(root))
    })
}

/// Removes the modes of an endpoint, and adds the options of those that are lenient. Returns the latter modes.
fn replace_modes(endpoint: &mut Value, selects_from_body: impl Fn() -> bool) -> Vec<&'static str> {
    let mut lenient = Vec::new();
    for (mode, _) in MODES {
        let options = options_of(mode, endpoint);
        let Some(fields) = endpoint.as_object_mut() else { continue };
        if fields.remove(mode).is_some_and(|value| value == LENIENT) {
            lenient.push(mode);
            for (option, value) in options {
                if option != ALLOW_NON_JSON || selects_from_body() {
                    fields.entry(option).or_insert(value);
                }
            }
        }
    }
    lenient
}

/// Writes `sensor-1` as `sensor - 1` in the routes for which `is_meant` holds, given the route, the field and its new text.
/// Returns the index of each changed route with the field.
fn space_subtractions(
    routing: &mut Value,
    is_meant: impl Fn(&Value, &str, &str) -> bool,
) -> Vec<(usize, &'static str)> {
    let mut changed = Vec::new();
    let routes = routing.get_mut("routes").and_then(Value::as_array_mut);
    for (index, route) in routes.into_iter().flatten().enumerate() {
        for field in REWRITTEN_FIELDS {
            let text = route[field].as_str().and_then(|text| with_spaces(text, field == "select"));
            if let Some(text) = text.filter(|text| is_meant(route, field, text)) {
                route[field] = text.into();
                changed.push((index, field));
            }
        }
    }
    changed
}

/// A route that also serves another endpoint keeps its text, which subtracts wherever that has a value.
fn serves_only(route: &Value, endpoints: &[String]) -> bool {
    let is_listed = |name: &Value| endpoints.iter().any(|listed| name == listed);
    !endpoints.is_empty() && list(&route["endpointNames"]).all(is_listed)
}

fn endpoints_mut(routing: &mut Value) -> impl Iterator<Item = (&String, &mut Value)> {
    let endpoints = routing.get_mut("endpoints").and_then(Value::as_object_mut);
    endpoints.into_iter().flatten().filter(|(_, endpoint)| endpoint.is_object())
}

/// A stored setting in today's form, and the IDs of the notices of each endpoint.
fn read(stored: &Value) -> (Value, Map<String, Value>) {
    let (mut routing, mut marks, mut lenient) = (stored.clone(), Map::new(), Vec::new());
    for (name, endpoint) in endpoints_mut(&mut routing) {
        if let Some(fields) = endpoint.as_object_mut()
            && let Some(ids) = fields.remove(MARK)
        {
            fields.retain(|field, _| field != DATA_RULES && field != TIME_RULES);
            marks.insert(name.clone(), ids);
            continue;
        }
        let mut ids = replace_modes(endpoint, || selects_from_body(stored, name));
        if ids.contains(&DATA_RULES) {
            lenient.push(name.clone());
        }
        ids.retain(|mode| !options_of(mode, endpoint).is_empty());
        if endpoint[SENDER_TAG].is_null() && has_own_series(stored, name, endpoint) {
            endpoint[SENDER_TAG] = false.into();
            ids.push(SENDER_TAG);
        }
        marks.insert(name.clone(), json!(ids));
    }
    if !lenient.is_empty() {
        space_subtractions(&mut routing, |route, _, _| serves_only(route, &lenient));
    }
    (routing, marks)
}

/// Bytes that aren't JSON have no endpoints.
fn parse(stored: &[u8]) -> Value {
    serde_json::from_slice(stored).unwrap_or_default()
}

/// The stored bytes in today's form.
pub(super) fn current(stored: &[u8]) -> Cow<'_, [u8]> {
    let former = parse(stored);
    let (routing, _) = read(&former);
    if routing == former { Cow::Borrowed(stored) } else { Cow::Owned(routing.to_string().into_bytes()) }
}

/// The bytes that [`current`] reads as exactly this value.
pub(super) fn todays_form(value: &Value) -> Vec<u8> {
    let mut routing = value.clone();
    endpoints_mut(&mut routing).for_each(|(_, endpoint)| endpoint[MARK] = json!([]));
    routing.to_string().into_bytes()
}

/// Those of these options that don't have their default.
fn set_options(endpoint: &Value, options: &[&str]) -> Map<String, Value> {
    let all = options.iter().map(|option| ((*option).to_owned(), endpoint[*option].clone()));
    all.filter(|(option, value)| !is_default_option(option, value)).collect()
}

/// The bytes with which a hub at `level` replaces the bytes `stored`.
pub(super) fn to_store(value: &Value, stored: &[u8], level: u32) -> Result<Vec<u8>, LevelRequirement> {
    let former = parse(stored);
    let (old, marks) = read(&former);
    let mut routing = value.clone();
    for (name, endpoint) in endpoints_mut(&mut routing) {
        let before = &old["endpoints"][name];
        let ids = marks.get(name).filter(|_| *endpoint == *before).cloned().unwrap_or_else(|| json!([]));
        let mut needs_mark = endpoint["kind"] == "influxdb" || list(&ids).next().is_some();
        for (mode, options) in MODES.into_iter().filter(|_| !Feature::EndpointOptions.is_enabled_at(level)) {
            let wanted = set_options(endpoint, options);
            let (mut of_mode, mut given) = (options_of(mode, endpoint), wanted.clone());
            of_mode.remove(ALLOW_NON_JSON);
            given.remove(ALLOW_NON_JSON);
            let is_lenient = if endpoint["kind"] == before["kind"] && wanted == set_options(before, options) {
                former["endpoints"][name][mode] == LENIENT
            } else if wanted.is_empty() || given == of_mode {
                !wanted.is_empty()
            } else {
                return Err(LevelRequirement {
                    level: Feature::EndpointOptions.level(),
                    feature: if mode == TIME_RULES {
                        "new values of timeZone, dateOrder and localTimestamps"
                    } else {
                        "new values of allowNonJson, floats, requiredBody and typedColumnsOnly"
                    },
                    applies_to: |_| true,
                });
            };
            if is_lenient {
                endpoint[mode] = LENIENT.into();
                needs_mark = true;
            }
        }
        if needs_mark {
            endpoint[MARK] = ids;
        }
    }
    Ok(routing.to_string().into_bytes())
}

/// Converts the section of a hub file. Returns the edits that the file needs.
pub(super) fn read_section(value: &mut Value, stored: &[u8]) -> Vec<FileProblem> {
    let (given, (stored, _)) = (value.clone(), read(&parse(stored)));
    let (mut edits, mut lenient) = (Vec::new(), Vec::new());
    for (name, endpoint) in endpoints_mut(value) {
        let before = endpoint.clone();
        let selects = || selects_from_body(&given, name) || selects_from_body(&stored, name);
        if replace_modes(endpoint, selects).contains(&DATA_RULES) {
            lenient.push(name.clone());
        }
        for (mode, options) in MODES.into_iter().filter(|(mode, _)| before.get(*mode).is_some()) {
            if before[mode] == "strict" {
                // An omitted option would keep its stored value.
                for (option, _) in
                    options_of(mode, &before).into_iter().filter(|(option, _)| before[option].is_null())
                {
                    let default = option_default(&option).unwrap_or_default();
                    endpoint[option] = default;
                }
            }
            let added = Value::from(set_options(endpoint, options));
            let edit = if added == json!({}) {
                "delete this field".to_owned()
            } else {
                format!("replace this field with {added}")
            };
            edits.push(Problem::new(&format!("endpoints.{name}.{mode}"), edit));
        }
    }
    let is_stored = |route: &Value, field: &str, text: &str| {
        list(&stored["routes"]).any(|known| known["name"] == route["name"] && known[field] == text)
    };
    let spaced = space_subtractions(value, |route, field, text| {
        serves_only(route, &lenient) || is_stored(route, field, text)
    });
    edits.extend(spaced.into_iter().map(|(index, field)| {
        let edit = "write a subtraction such as sensor-1 as sensor - 1, or the name as [[sensor-1]]";
        Problem::new(&format!("routes[{index}].{field}"), edit)
    }));
    edits.into_iter().map(|edit| FileProblem::new(ROUTING.name, "", edit)).collect()
}

/// The notices about the stored bytes.
pub(super) fn notices(stored: &[u8]) -> Vec<Notice> {
    let (_, marks) = read(&parse(stored));
    let notice = |(id, text): (&str, &'static str)| {
        let marked = marks.iter().filter(|(_, ids)| list(ids).any(|known| known == id));
        let entries: Vec<String> = marked.map(|(name, _)| format!("routing.endpoints.{name}")).collect();
        (!entries.is_empty()).then(|| Notice { subject: format!("routing/{id}"), entries, text })
    };
    NOTICES.into_iter().filter_map(notice).collect()
}

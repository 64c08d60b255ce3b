//! The setting `routing`: routes, their endpoints and enrichments. They are one setting, so a change is atomic.
//!
//! Field names follow `properties.routing` of Azure IoT Hub. `protocol/routes` evaluates the routes, and the delivery
//! service sends their outputs.

mod endpoints;
mod expressions;
mod host;
mod options;
mod postgres_url;
#[cfg(test)]
mod tests;
mod validation;
mod webhook_templates;
mod windows;

use std::collections::BTreeMap;

use fleetline_values::parse_time;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use endpoints::{
    ColumnType, DateOrder, Encoding, Endpoint, EndpointKind, Files, Influxdb, Kafka, OnConflict, Postgres,
    SaslMechanism, StreamTarget, TopicTarget, VERSION_COLUMN, Webhook, WebhookFormat, signing_key,
};
pub use expressions::{DEVICE_TIME, EnrichmentValue, InvalidField, ParsedRoute, parse_template};
pub(crate) use options::is_default_option;
pub use options::{SERVER_ZONE, option_default};
pub use postgres_url::{PostgresAddress, PostgresTls};
pub(super) use validation::{authority, header_name, header_value, http_url};
pub use webhook_templates::{Piece, Place, has_relative_segment};

use crate::{Problem, Schema, Setting, checks, one_of, setting_enum, setting_struct};

/// The name of the built-in endpoint, and of the named stream behind it.
pub const BUILT_IN: &str = "events";

/// A new endpoint starts this long before its creation, which covers differences between the clocks of nodes.
const START_MARGIN_MS: u64 = 5_000;

/// Routes, endpoints and enrichments.
pub const ROUTING: Setting<Routing> =
    Setting::new("routing", "message routes, their endpoints and enrichments", Routing::SCHEMA)
        .needs_level(super::date_orders::DATE_ORDERS)
        .with_remarks(
            "A changed route applies to new messages. Waiting messages keep the routes of their time.",
        )
        .with_example(
            r#"{
  "routes": [
    { "name": "hot", "source": "DeviceMessages", "endpointNames": ["pager"],
      "condition": "$body.temp > 80 AND $twin.tags.site = 'b'" },
    { "name": "meters", "source": "Topics", "filter": "site/+/meter", "endpointNames": ["db"],
      "each": "$body.readings", "select": "$enqueuedTime AS time, $topic[1] AS site, $item.kw AS kw" }
  ],
  "endpoints": {
    "pager": { "kind": "webhook", "url": "https://pager.example/hook" },
    "db": { "kind": "postgres", "url": "postgres://hub@db.example/plant", "table": "power" }
  }
}"#,
        )
        .with_check(validation::check)
        .with_change_check(check_start_times)
        .needs_level(windows::DEVICE_TIME_LEVEL)
        .on_write(update_built_in_endpoint);

setting_struct! {
    /// The value of [`ROUTING`].
    pub struct Routing {
        /// The routes. Each route selects messages and sends them to endpoints.
        pub routes: Vec<Route> => Schema::list(&Route::SCHEMA, 1000).keyed("name"),
        /// The destinations of routes.
        pub endpoints: BTreeMap<String, Endpoint> => Schema::map("ENDPOINT", checks::name, &endpoints::ENDPOINT, 64),
        /// Application properties that are added to messages at delivery.
        pub enrichments: Vec<Enrichment> => Schema::list(&Enrichment::SCHEMA, 100).keyed("key"),
        /// The messages that Event Hubs and Kafka clients read from the built-in endpoint.
        pub built_in: BuiltIn => BuiltIn::SCHEMA,
        /// Sends device messages that match no route to the built-in endpoint, if `builtIn` is `routed`.
        pub fallback_route: FallbackRoute => FallbackRoute::SCHEMA,
    }
}

impl Routing {
    /// The filters of the enabled routes that read MQTT topics.
    pub fn topic_filters(&self) -> impl Iterator<Item = &str> {
        let routes = self.routes.iter().filter(|route| route.is_enabled && route.source == Source::Topics);
        routes.map(|route| route.filter.as_str())
    }
}

setting_enum! {
    /// The contents of the built-in endpoint.
    pub enum BuiltIn {
        /// All telemetry, whatever the routes do.
        All,
        /// Only the messages that routes send to the endpoint `events`, as in Azure IoT Hub.
        Routed,
    }
}

setting_struct! {
    /// The route for device messages that match no other route.
    pub struct FallbackRoute {
        /// Whether the fallback route is used.
        pub is_enabled: bool = true => Schema::BOOLEAN,
        /// A condition that these messages must also fulfill.
        pub condition: String => Schema::text(checks::any),
    }
}

setting_struct! {
    /// Selects messages, optionally reshapes them, and sends them to endpoints.
    pub struct Route {
        /// A unique name.
        pub name: String => Schema::text(checks::name).required(),
        /// The messages that the route reads.
        pub source: Source => Source::SCHEMA,
        /// The topic filter, for the source `Topics`.
        pub filter: String => Schema::text(checks::any),
        /// The name of the stream, for the source `Stream`.
        pub stream: String => Schema::text(checks::any),
        /// The format of the body. Expressions and templates then see its content as `$body`. The default is JSON.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub decode: Option<Decode> => Decode::SCHEMA,
        /// The condition. If empty, every message matches.
        pub condition: String => Schema::text(checks::any),
        /// An array such as `$body.readings`, or a path with `[*]` and `.*`. The route makes one output for each `$item`.
        pub each: String => Schema::text(checks::any),
        /// The fields of a JSON object that replaces the body, such as `$body.temp AS celsius`.
        pub select: String => Schema::text(checks::any),
        /// A duration from `10s` to `1h`. The route then makes one output for each sender and window, with aggregates in `select`.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub window: String => Schema::text(windows::length),
        /// Values such as `$item.name`, separated by commas. A window then has one output for each sender and combination of values.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub group_by: String => Schema::text(checks::any),
        /// The time of a reading, such as `$body.time`, or `device` for its creation time. Windows then follow that time.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub time: String => Schema::text(checks::any),
        /// The endpoints that get the messages.
        pub endpoint_names: Vec<String> => Schema::list(&Schema::text(checks::name), 64).required(),
        /// Whether the route is used.
        pub is_enabled: bool = true => Schema::BOOLEAN,
    }
}

setting_enum! {
    /// The format of the bodies that a route reads.
    pub enum Decode {
        /// CBOR.
        Cbor,
        /// JSON that is compressed with gzip.
        Gzip,
        /// Sparkplug B, for the source `Topics`.
        Sparkplug,
    }
}

/// The messages that a route reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// Telemetry.
    #[default]
    DeviceMessages,
    /// Changes of twins.
    TwinChangeEvents,
    /// Creation and deletion of devices and modules.
    DeviceLifecycleEvents,
    /// Connections and disconnections.
    DeviceConnectionStateEvents,
    /// Messages on MQTT topics.
    Topics,
    /// Records of a named stream.
    Stream,
    /// Alarms that are raised, acknowledged or cleared.
    AlarmEvents,
}

impl Source {
    const SCHEMA: Schema = one_of![
        "DeviceMessages",
        "TwinChangeEvents",
        "DeviceLifecycleEvents",
        "DeviceConnectionStateEvents",
        "Topics",
        "Stream",
        "AlarmEvents",
    ];
}

setting_struct! {
    /// An application property that is added to the messages for some endpoints.
    pub struct Enrichment {
        /// The name of the property.
        pub key: String => Schema::text(validation::enrichment_key).required(),
        /// A text, `$iothubname`, or a path in the sender's twin such as `$twin.tags.site`.
        pub value: String => Schema::text(validation::enrichment_value).required(),
        /// The endpoints whose messages get the property.
        pub endpoint_names: Vec<String> => Schema::list(&Schema::text(checks::name), 64).required(),
    }
}

/// The endpoint `events` exists exactly while `builtIn` is `routed`, so it is delivered like any other endpoint.
fn update_built_in_endpoint(routing: &mut Value, _current: &Value) {
    let is_routed = routing["builtIn"] == "routed";
    let Some(endpoints) = routing.get_mut("endpoints").and_then(Value::as_object_mut) else { return };
    if is_routed {
        endpoints.entry(BUILT_IN).or_insert_with(|| json!({ "kind": "stream", "stream": BUILT_IN }));
    } else {
        endpoints.remove(BUILT_IN);
    }
}

/// Refuses another `startTime` for an existing endpoint, because the endpoint keeps its position.
fn check_start_times(routing: &Value, stored: &Value, out: &mut Vec<Problem>) {
    let start_of = |endpoint: &Value| endpoint["startTime"].as_str().and_then(|text| parse_time(text).ok());
    for (name, endpoint) in routing["endpoints"].as_object().into_iter().flatten() {
        if let Some(known) = stored["endpoints"].get(name)
            && let Some(start_ms) = start_of(endpoint)
            && ![start_of(known), known["startMs"].as_u64()].contains(&Some(start_ms))
        {
            out.push(Problem::new(
                &format!("endpoints.{name}.startTime"),
                "only a new endpoint takes a start time: omit the field, and use `fleetline endpoint replay` to deliver earlier messages",
            ));
        }
    }
}

/// Sets `generation` and `startMs` of every endpoint in a value that is about to be stored. An endpoint that `current`
/// has keeps both, whatever the user wrote. It also keeps `paused` and options such as `timeZone`, unless the user wrote them.
pub fn stamp(routing: &mut Value, current: &Value, now_ms: u64) {
    let Some(endpoints) = routing.get_mut("endpoints").and_then(Value::as_object_mut) else { return };
    for (name, endpoint) in endpoints {
        let Some(endpoint) = endpoint.as_object_mut() else { continue };
        let (generation, start_ms) = match current["endpoints"].get(name) {
            Some(known) => (
                known["generation"].as_u64().unwrap_or_default(),
                known["startMs"].as_u64().unwrap_or_default(),
            ),
            None => {
                let start_time =
                    endpoint.get("startTime").and_then(Value::as_str).and_then(|text| parse_time(text).ok());
                (now_ms, start_time.unwrap_or(now_ms.saturating_sub(START_MARGIN_MS)))
            }
        };
        let paused = endpoint.remove("paused").and_then(|given| given.as_bool());
        if paused.unwrap_or(current["endpoints"][name]["paused"] == true) {
            endpoint.insert("paused".to_owned(), true.into());
        }
        options::keep_omitted(endpoint, &current["endpoints"][name]);
        endpoint.insert("generation".to_owned(), generation.into());
        endpoint.insert("startMs".to_owned(), start_ms.into());
    }
}

/// Sets `createdVersion` of every endpoint in a value that replaces `current`, whatever the user wrote.
///
/// A new `createdVersion` discards the parked messages under the endpoint's name. So store the value only if the setting still
/// has `current_version`.
pub fn stamp_created(routing: &mut Value, current: &Value, current_version: u64) {
    let Some(endpoints) = routing.get_mut("endpoints").and_then(Value::as_object_mut) else { return };
    for (name, endpoint) in endpoints {
        let Some(endpoint) = endpoint.as_object_mut() else { continue };
        let created = match current["endpoints"].get(name) {
            Some(known) => known["createdVersion"].as_u64(),
            None => Some(current_version + 1),
        };
        match created {
            Some(version) => endpoint.insert("createdVersion".to_owned(), version.into()),
            None => endpoint.remove("createdVersion"),
        };
    }
}

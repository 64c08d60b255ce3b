//! The setting `signalr`, stored as `realtime`: keys, transports, upstreams and bridges of the SignalR service.
//!
//! It has no Rust type here. `broker/services/realtime` parses each part separately, so that one invalid part doesn't disable the rest.

use fleetline_realtime_protocol::limits::{MESSAGE_BYTES_MAX, MESSAGE_BYTES_MIN};
use fleetline_values::Unit;
use serde_json::Value;

use crate::short_keys::is_short_text;
use crate::{Choice, Problem, Property, Schema, Setting, checks, object, one_of};

/// The maximum number of conditions and fields in a bridge. Each is evaluated for every record.
const BRIDGE_PARTS_MAX: usize = 64;

/// The configuration of the SignalR service.
pub const SIGNALR: Setting = Setting::new("realtime", "SignalR hubs: keys, upstreams and bridges", SCHEMA)
    .documented_as("signalr")
    .with_remarks("The hub calls the first upstream that matches.")
    .with_example(
        r#"{
  "allowedOrigins": ["https://app.example.com"],
  "hubs": { "chat": { "transports": ["WebSockets"] } },
  "upstreams": [ { "UrlTemplate": "https://app.example.com/{hub}/{category}/{event}", "HubPattern": "chat" } ],
  "bridges": [ { "source": "twins", "hub": "fleet", "group": "device/{deviceId}", "target": "twinChanged" } ]
}"#,
    )
    .with_check(check_bridges)
    .with_change_check(check_limits_stay)
    .verbatim();

const TEXT: Schema = Schema::text(checks::any);

const SCHEMA: Schema = object![
    Property::new("accessKeys", "The keys that sign client and server tokens.", ACCESS_KEYS.required()),
    Property::new(
        "connectionSecret",
        "The secret that signs connection IDs and console tokens. It is independent of the access keys.",
        Schema::secret(checks::non_empty).signing_key(is_short_text).required(),
    ),
    Property::new(
        "endpoints",
        "Additional URLs that tokens can be issued for.",
        Schema::list(&Schema::text(checks::endpoint), 64),
    ),
    Property::new(
        "allowedOrigins",
        "Allowed origins (CORS), or `*`. Until you set them, all origins are allowed.",
        Schema::list(&Schema::text(checks::origin), Schema::UNLIMITED).never_emptied("write *"),
    ),
    Property::new(
        "maxMessageBytes",
        "The largest message from a client, 1 MiB by default. A change applies to new connections.",
        Schema::number(MESSAGE_BYTES_MIN as u64..=MESSAGE_BYTES_MAX as u64).unit(Unit::Bytes),
    ),
    Property::new(
        "internalUpstreams",
        "Whether upstreams can have loopback, private and link-local addresses. By default, only link-local addresses \
         are blocked.",
        Schema::BOOLEAN.restriction(),
    ),
    Property::new(
        "hubs",
        "Options of individual hubs.",
        Schema::map("HUB", checks::hub, &HUB, Schema::UNLIMITED)
    ),
    Property::new(
        "upstreams",
        "Webhooks that are called when clients connect, disconnect or invoke a method.",
        Schema::list(&UPSTREAM, 128),
    ),
    Property::new("bridges", "Rules that forward records to clients.", Schema::list(&BRIDGE, 64)),
];

const ACCESS_KEYS: Schema = object![
    Property::new(
        "primary",
        "The key in the connection string.",
        Schema::secret(checks::non_empty).signing_key(is_short_text).required()
    ),
    Property::new(
        "secondary",
        "A second key, for rotation without downtime.",
        Schema::secret(checks::any).signing_key(is_short_text)
    ),
];

/// The check ignores case, so this doesn't use `one_of!`.
const TRANSPORT: Schema = Schema::choice(
    &[
        Choice { value: "WebSockets", description: "" },
        Choice { value: "ServerSentEvents", description: "" },
        Choice { value: "LongPolling", description: "" },
    ],
    checks::transport,
);

const MODE: Schema = one_of![
    "default" => "App servers handle all clients.",
    "serverless" => "Functions and upstreams handle the clients, and app servers are refused.",
];

const HUB: Schema = object![
    Property::new(
        "transports",
        "The transports that clients can use. Until you set them, all are allowed.",
        Schema::list(&TRANSPORT, Schema::UNLIMITED).never_emptied("list all transports"),
    ),
    Property::new(
        "mode",
        "A hub without a mode is serverless, until its first app server sets `default`.",
        MODE
    ),
];

/// The names are capitalized as in Azure SignalR Service.
const UPSTREAM: Schema = object![
    Property::new(
        "UrlTemplate",
        "The URL to post to. Its path and query can contain `{hub}`, `{category}` and `{event}`.",
        Schema::text(checks::url_template).url().required(),
    )
    .alias("urlTemplate"),
    Property::new("HubPattern", "Comma-separated hub names, or `*`.", TEXT).alias("hubPattern"),
    Property::new("CategoryPattern", "`connections`, `messages` or `*`.", Schema::text(checks::categories))
        .alias("categoryPattern"),
    Property::new(
        "EventPattern",
        "Comma-separated events (`connected`, `disconnected` or a method name), or `*`.",
        TEXT,
    )
    .alias("eventPattern"),
    Property::new("Auth", "Stored for compatibility with Azure, but ignored.", Schema::JSON).alias("auth"),
];

const SOURCE: Schema = one_of![
    "records" => "Telemetry.",
    "twins" => "Changes of twins.",
    "topics" => "MQTT messages that the setting `topic-streams` selects.",
];

const BRIDGE: Schema = object![
    Property::new("source", "The kind of records to forward.", SOURCE.required()),
    Property::new("filter", "Conditions that a record must all meet.", FILTER),
    Property::new("hub", "The SignalR hub to send to.", Schema::text(checks::hub).required()),
    Property::new(
        "group",
        "Send only to this group. It can contain `{deviceId}`, `{moduleId}`, `{property:NAME}`, `{topic}` and \
         `{topic:2}` (the second level). Without `group` or `user`, all clients get the messages.",
        Schema::text(checks::template),
    ),
    Property::new(
        "user",
        "Send only to this user, instead of a group. It takes the same placeholders.",
        Schema::text(checks::template),
    ),
    Property::new("target", "The client method to invoke.", Schema::text(checks::non_empty).required()),
    Property::new(
        "fields",
        "Paths of the JSON body's fields to send. If empty, the whole body is sent.",
        Schema::list(&TEXT, Schema::UNLIMITED),
    ),
];

const FILTER: Schema = object![
    Property::new("device", "A device ID, or a prefix that ends in `*`.", TEXT),
    Property::new("topic", "A topic filter, such as `site/+/alarm`.", Schema::text(checks::topic_filter)),
    Property::new(
        "properties",
        "Required values of application properties.",
        Schema::map("PROPERTY", checks::any, &TEXT, Schema::UNLIMITED),
    ),
    Property::new(
        "body",
        "Required values in a JSON body, by a path such as `properties.reported.state`.",
        Schema::map("PATH", checks::any, &Schema::JSON, Schema::UNLIMITED),
    ),
];

/// Reports a bridge that an omission has widened.
fn check_limits_stay(signalr: &Value, stored: &Value, out: &mut Vec<Problem>) {
    let is_same = |one: &Value, other: &Value| {
        ["source", "hub", "target"].into_iter().all(|field| one[field] == other[field])
    };
    let [new, old] =
        [signalr, stored].map(|value| value["bridges"].as_array().map_or(&[][..], Vec::as_slice));
    for (index, bridge) in new.iter().enumerate().filter(|(_, bridge)| !old.contains(bridge)) {
        let mut replaced = old.iter().filter(|other| is_same(bridge, other) && !new.contains(other));
        if let Some(effect) = replaced.find_map(|other| widening(other, bridge)) {
            let text = format!("{effect}: to do that, remove the bridge, and then add it again");
            out.push(Problem::new(&format!("bridges[{index}]"), text));
        }
    }
}

/// What a bridge would newly send, because it omits a limit of its former version.
fn widening(old: &Value, new: &Value) -> Option<&'static str> {
    let is_for_all = |bridge: &Value| !bridge["group"].is_string() && !bridge["user"].is_string();
    let sends_whole_body = |bridge: &Value| bridge["fields"][0].is_null();
    let (before, now) = (conditions(&old["filter"]), conditions(&new["filter"]));
    if is_for_all(new) && !is_for_all(old) {
        Some("without its group or user, this bridge would send to all clients")
    } else if sends_whole_body(new) && !sends_whole_body(old) {
        Some("without its fields, this bridge would send the whole body")
    } else if now.len() < before.len() && now.iter().all(|condition| before.contains(condition)) {
        Some("without a condition of its filter, this bridge would send more records")
    } else {
        None
    }
}

/// The conditions of a filter, each with its field, its name in that field and its value.
fn conditions(filter: &Value) -> Vec<(&str, &str, &Value)> {
    let mut found = Vec::new();
    for (field, value) in filter.as_object().into_iter().flatten() {
        match value {
            Value::Object(named) => {
                found.extend(named.iter().map(|(name, value)| (field.as_str(), name.as_str(), value)));
            }
            Value::Null => {}
            _ => found.push((field.as_str(), "", value)),
        }
    }
    found
}

fn check_bridges(signalr: &Value, out: &mut Vec<Problem>) {
    let count = |value: &Value| match value {
        Value::Object(fields) => fields.len(),
        Value::Array(items) => items.len(),
        _ => 0,
    };
    for (index, bridge) in signalr["bridges"].as_array().into_iter().flatten().enumerate() {
        let path = format!("bridges[{index}]");
        if bridge["group"].is_string() && bridge["user"].is_string() {
            out.push(Problem::new(&path, "a bridge can't have both group and user: use two bridges"));
        }
        let filter = &bridge["filter"];
        let parts = count(&filter["properties"]) + count(&filter["body"]) + count(&bridge["fields"]);
        if parts > BRIDGE_PARTS_MAX {
            let text = format!(
                "there are {parts} conditions and fields, and at most {BRIDGE_PARTS_MAX} are allowed"
            );
            out.push(Problem::new(&path, text));
        }
    }
}

//! The sections `streams`, `consumer-groups`, `mqtt-clients` and `mqtt-rules`.

use fleetline_types::streams::{STREAM_PARTITIONS_MAX, check_name};
use fleetline_values::Unit;
use serde_json::json;

use crate::{Property, Schema, Setting, checks, object, one_of};

/// Named streams.
pub const STREAMS: Setting = Setting::new(
    "streams",
    "named streams, which are event hubs and Kafka topics",
    Schema::map(
        "STREAM",
        |name| check_name(name).map_err(|error| error.to_string()),
        &STREAM,
        Schema::UNLIMITED,
    ),
)
.with_remarks("Pruning a stream deletes its records.")
.with_example(r#"{ "alarms": { "partitions": 2, "retentionMs": 86400000 } }"#);

const STREAM: Schema = object![
    Property::new(
        "partitions",
        "The number of partitions, which can't change. A new stream gets 4 by default.",
        Schema::number(1..=STREAM_PARTITIONS_MAX as u64),
    ),
    Property::new(
        "retentionMs",
        "How long records are kept. The default is the hub's retention.",
        Schema::NUMBER.unit(Unit::Milliseconds)
    ),
    Property::new(
        "retentionBytes",
        "The bytes that each partition keeps. The default is the hub's limit, at which a stream with its own time refuses records.",
        Schema::NUMBER.unit(Unit::Bytes)
    ),
    Property::new(
        "keepAll",
        "Whether a full stream refuses new records instead of deleting old records.",
        Schema::BOOLEAN
    ),
    Property::new("compact", "Whether a record is deleted once a later record has its key.", Schema::BOOLEAN),
]
.with_defaults(|| json!({ "keepAll": false }));

/// Consumer groups of the device stream.
pub const CONSUMER_GROUPS: Setting = Setting::new(
    "consumer-groups",
    "consumer groups of the device stream whose checkpoints the hub stores",
    Schema::map("GROUP", checks::non_empty, &CONSUMER_GROUP, Schema::UNLIMITED),
)
.with_remarks(
    "Clients can use any group without declaring it. Declare a group to fix where its first consumer starts. Event Hubs and \
     Kafka clients keep their positions elsewhere.",
)
.with_example(r#"{ "billing": { "start": "earliest" } }"#);

const CONSUMER_GROUP: Schema = object![Property::new(
    "start",
    "The first checkpoints of a new group. An existing group keeps its checkpoints.",
    one_of!["earliest", "latest"],
)]
.with_defaults(|| json!({ "start": "earliest" }));

/// MQTT clients.
pub const MQTT_CLIENTS: Setting = Setting::new(
    "mqtt-clients",
    "MQTT clients with their credentials and permissions",
    Schema::map("CLIENT", checks::non_empty, &MQTT_CLIENT, Schema::UNLIMITED),
)
.with_remarks(
    "A new client needs a password, a certificate or byToken. An export has the hash of the password.",
)
.with_example(
    r#"{ "meter-1": { "byAuthority": true, "publish": ["site/+/meter"], "subscribe": ["orders/#"] } }"#,
);

const TEXTS: Schema = Schema::list(&Schema::text(checks::any), Schema::UNLIMITED);

const MQTT_CLIENT: Schema = object![
    Property::new("password", "The password.", Schema::secret(checks::non_empty)),
    Property::new(
        "passwordHash",
        "The hash of a password, instead of `password`.",
        Schema::secret(checks::non_empty)
    ),
    Property::new(
        "byPassword",
        "`false` removes the stored password. If omitted, the password stays.",
        Schema::BOOLEAN
    ),
    Property::new(
        "thumbprints",
        "The SHA-256 thumbprints of certificates that the client may present.",
        TEXTS
    ),
    Property::new("byAuthority", "Whether it may present a certificate from a trusted CA.", Schema::BOOLEAN),
    Property::new("byToken", "Whether it may present a token from the OIDC provider.", Schema::BOOLEAN),
    Property::new("publish", "The topic filters that it may publish to.", TEXTS),
    Property::new("subscribe", "The topic filters that it may subscribe to.", TEXTS),
    Property::new(
        "denyPublish",
        "The topic filters that it must not publish to. If omitted, they stay. `[]` removes them.",
        TEXTS
    ),
    Property::new(
        "denySubscribe",
        "The topic filters that it must not receive. If omitted, they stay. `[]` removes them.",
        TEXTS
    ),
    Property::new(
        "disabled",
        "Whether it is refused. If omitted, an existing client keeps its state.",
        Schema::BOOLEAN
    ),
    Property::new("attributes", "Values for the conditions of `mqtt-groups`.", Schema::JSON_OBJECT),
]
.with_defaults(|| {
    json!({
        "thumbprints": [], "byAuthority": false, "byToken": false, "publish": [], "subscribe": [],
        "denyPublish": [], "denySubscribe": [], "attributes": {},
    })
});

/// Topic rules.
pub const MQTT_RULES: Setting = Setting::new(
    "mqtt-rules",
    "topic rules, which spread the MQTT topics below a prefix over partitions",
    Schema::map("PREFIX", checks::non_empty, &MQTT_RULE, Schema::UNLIMITED),
)
.with_remarks(
    "A rule can change only while its topics are unused. The hub checks that when it writes the rule.",
)
.with_example(r#"{ "plant/line": { "levels": 3 } }"#);

const MQTT_RULE: Schema = object![Property::new(
    "levels",
    "The number of topic levels that select the partition. The default includes the first level after the prefix.",
    Schema::NUMBER,
)];

//! The endpoints of the setting `routing`.
//!
//! In JSON, an endpoint is one object with a `kind` and the fields of that kind. Its schema lists the fields of all kinds
//! and has no defaults, so only the fields that the user wrote are stored. The Rust types have the defaults.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fleetline_values::Unit;
use serde::{Deserialize, Serialize};

use super::{options, validation};
use crate::url_credentials::{hidden_suffix, hidden_value};
use crate::{Property, Schema, checks, object, one_of, setting_enum};

/// A destination of routes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Endpoint {
    /// The kind and its fields.
    #[serde(flatten)]
    pub kind: EndpointKind,
    /// The time of the first message that a new endpoint gets, or empty.
    #[serde(default)]
    pub start_time: String,
    /// The most messages per second that the whole hub delivers. 0 means no limit.
    #[serde(default)]
    pub rate: u32,
    /// Whether an operator has paused the endpoint. It is stored only if it is set.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// Whether a body that isn't JSON has no fields for `select` and `each`, instead of making a dead letter.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_non_json: bool,
    /// Changes when the endpoint is created again or replayed. Checkpoints belong to one generation.
    #[serde(default)]
    pub generation: u64,
    /// The enqueued time at which this generation starts, in milliseconds since 1970.
    #[serde(default)]
    pub start_ms: u64,
    /// The version of the setting that added the endpoint, unless release 0.3.0 added it. It never changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_version: Option<u64>,
}

impl Endpoint {
    /// Starts a new generation, which delivers the messages since `from_ms` again.
    pub fn replay(&mut self, from_ms: u64, now_ms: u64) {
        self.generation = now_ms.max(self.generation.saturating_add(1));
        self.start_ms = from_ms;
    }
}

setting_enum! {
    /// The meaning of a date that begins with its day or its month.
    pub enum DateOrder {
        /// Such a date makes a dead letter.
        Unknown,
        /// `07/01/2026` and `07.01.2026` are January 7.
        DayFirst,
        /// `07/01/2026` is July 1.
        MonthFirst,
        /// The order of the PostgreSQL server's `DateStyle`.
        Server,
    }
}

impl DateOrder {
    fn is_unknown(&self) -> bool {
        *self == DateOrder::Unknown
    }
}

/// The kinds of endpoints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(tag = "kind", rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum EndpointKind {
    /// An HTTP server.
    Webhook(Webhook),
    /// A table in PostgreSQL.
    Postgres(Postgres),
    /// A database that accepts InfluxDB's line protocol.
    Influxdb(Influxdb),
    /// Files in a directory, S3 or Azure Blob Storage.
    Files(Files),
    /// A topic of another Kafka cluster.
    Kafka(Kafka),
    /// A named stream of this hub.
    Stream(StreamTarget),
    /// MQTT topics of this hub.
    Topic(TopicTarget),
}

impl Default for EndpointKind {
    fn default() -> EndpointKind {
        EndpointKind::Webhook(Webhook::default())
    }
}

impl EndpointKind {
    /// The value of `kind`.
    pub fn name(&self) -> &'static str {
        self.into()
    }

    /// Whether the destination is outside the hub.
    pub fn is_external(&self) -> bool {
        !matches!(self, EndpointKind::Stream(_) | EndpointKind::Topic(_))
    }
}

/// Declares the fields of one kind, each as `pub name: Type = default,` with an optional default.
macro_rules! endpoint_struct {
    (
        $(#[$meta:meta])*
        pub struct $name:ident {
            $( $(#[$field_meta:meta])* pub $field:ident: $type:ty $(= $default:expr)?, )+
        }
    ) => {
        $(#[$meta])*
        #[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "camelCase", default)]
        pub struct $name {
            $( $(#[$field_meta])* pub $field: $type, )+
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                $crate::macros::debug(f, stringify!($name), &ENDPOINT, self)
            }
        }

        impl Default for $name {
            fn default() -> $name {
                $name { $( $field: $crate::setting_struct!(@default $($default)?), )+ }
            }
        }
    };
}

endpoint_struct! {
    /// A webhook.
    pub struct Webhook {
        /// The URL that gets the requests.
        pub url: String,
        /// The format of the request body.
        pub format: WebhookFormat,
        /// The secret that signs requests. See [`signing_key`].
        pub secret: String,
        /// A second secret that also signs requests during a rotation.
        pub previous_secret: String,
        /// A bearer token, or the value of the header `token_header`.
        pub token: String,
        /// The header that carries the token, instead of `Authorization`.
        pub token_header: String,
        /// Fixed request headers.
        pub headers: BTreeMap<String, String>,
        /// The CA certificates of the server (PEM).
        pub authority: String,
        /// The most events in one request.
        pub max_events_per_batch: u32 = 1,
        /// Whether a failing event blocks its whole partition, and not only its sender.
        pub ordered: bool,
        /// A template for the request body. Like the following fields, it is stored only if it is set.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub body: String,
        /// The content type of `body`.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub content_type: String,
        /// A template for further segments and parameters of the URL.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub url_suffix: String,
    }
}

setting_enum! {
    /// The format of a webhook's requests.
    pub enum WebhookFormat {
        /// Plain JSON.
        Json,
        /// CloudEvents 1.0 in structured mode.
        Cloudevents,
        /// The event schema of Azure Event Grid.
        Eventgrid,
    }
}

/// The HMAC key of a Standard Webhooks secret, which is Base64 with an optional prefix `whsec_`.
///
/// # Errors
/// The secret isn't Base64 of at least 16 bytes. The text doesn't contain the secret.
pub fn signing_key(secret: &str) -> Result<Vec<u8>, String> {
    let key = STANDARD.decode(secret.strip_prefix("whsec_").unwrap_or(secret));
    key.ok().filter(|key| key.len() >= 16).ok_or_else(|| {
        "this is not a key of at least 16 bytes in Base64: generate one with `openssl rand -base64 32`"
            .to_owned()
    })
}

/// The column in which a table with [`Postgres::upsert_key`] records the messages that each row is from.
pub const VERSION_COLUMN: &str = "fleetline_version";

endpoint_struct! {
    /// A table in PostgreSQL.
    pub struct Postgres {
        /// The connection URL, without a password.
        pub url: String,
        /// The password.
        pub password: String,
        /// `name` or `schema.name`.
        pub table: String,
        /// The handling of a row that violates a unique constraint.
        pub on_conflict: OnConflict,
        /// The columns of a unique key, for a table with one row for each key. Like the next field, it is stored only if it is
        /// set.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub upsert_key: Vec<String>,
        /// The column that decides which row of a key is newer, before the enqueued time does.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub time_field: String,
        /// The zone of a time without an offset. Empty means UTC. Like the next field, it is stored only if it is set.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub time_zone: String,
        /// The meaning of a date such as `07/01/2026`.
        #[serde(skip_serializing_if = "DateOrder::is_unknown")]
        pub date_order: DateOrder,
        /// Whether a `timestamp` column gets the clock time that the sender has written, instead of the time in UTC.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        pub local_timestamps: bool,
        /// The CA certificates of the server (PEM).
        pub authority: String,
    }
}

setting_enum! {
    /// The handling of a row that violates a unique constraint.
    pub enum OnConflict {
        /// The message becomes a dead letter.
        Fail,
        /// The row is skipped.
        Ignore,
    }
}

endpoint_struct! {
    /// A database that accepts InfluxDB's line protocol.
    pub struct Influxdb {
        /// The whole write URL.
        pub url: String,
        /// An API token.
        pub token: String,
        /// The user name for basic authentication.
        pub username: String,
        /// The password for basic authentication.
        pub password: String,
        /// A template for the name of the measurement.
        pub measurement: String = "telemetry".to_owned(),
        /// The fields that are written as tags.
        pub tags: Vec<String>,
        /// The fields that are written as integers.
        pub integers: Vec<String>,
        /// The field that holds the timestamp.
        pub time_field: String,
        /// The zone of a time without an offset. Empty means UTC. Like the next field, it is stored only if it is set.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub time_zone: String,
        /// The meaning of a date such as `07/01/2026`.
        #[serde(skip_serializing_if = "DateOrder::is_unknown")]
        pub date_order: DateOrder,
        /// The fields that are numbers, and that a float may round. `*` lets a float round the number of any field.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub floats: Vec<String>,
        /// Whether the selected points of an endpoint with `time_field` get a tag with their sender, unless they have such a tag.
        #[serde(skip_serializing_if = "Clone::clone")]
        pub sender_tag: bool = true,
        /// The CA certificates of the server (PEM).
        pub authority: String,
    }
}

endpoint_struct! {
    /// Files. Exactly one of `folder`, `bucket` and `container_name` is set.
    pub struct Files {
        /// A directory below the node option `files_folder`.
        pub folder: String,
        /// An S3 bucket.
        pub bucket: String,
        /// The region of the bucket.
        pub region: String,
        /// The URL of an S3-compatible server.
        pub url: String,
        /// The S3 access key ID.
        pub access_key_id: String,
        /// The S3 secret access key.
        pub secret_access_key: String,
        /// A container in Azure Blob Storage.
        pub container_name: String,
        /// The connection string of the storage account.
        pub connection_string: String,
        /// The file format.
        pub encoding: Encoding,
        /// The types of Parquet columns, by their selected names. It is stored only if it is set.
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        pub column_types: BTreeMap<String, ColumnType>,
        /// The zone of a time without an offset. Empty means UTC. Like the next field, it is stored only if it is set.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub time_zone: String,
        /// The meaning of a date such as `07/01/2026`.
        #[serde(skip_serializing_if = "DateOrder::is_unknown")]
        pub date_order: DateOrder,
        /// Whether Avro's `Body` has the type `bytes`, and not a union with `null`.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        pub required_body: bool,
        /// Whether only the names in `column_types` become Parquet columns.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        pub typed_columns_only: bool,
        /// The pattern of file names.
        pub file_name_format: String = "{iothub}/{partition}/{YYYY}/{MM}/{DD}/{HH}/{mm}".to_owned(),
        /// The longest time that a message waits for its file.
        pub batch_frequency_in_seconds: u32 = 300,
        /// A file is written early when this many bytes are waiting.
        pub max_chunk_size_in_bytes: u64 = 300 << 20,
        /// The CA certificates of the server (PEM).
        pub authority: String,
    }
}

setting_enum! {
    /// The format of files.
    pub enum Encoding {
        /// Avro.
        Avro,
        /// Avro with deflate compression.
        AvroDeflate,
        /// JSON lines.
        Json,
        /// Parquet.
        Parquet,
    }
}

setting_enum! {
    /// The type of a Parquet column.
    pub enum ColumnType {
        /// The value's text.
        String,
        /// True or false.
        Boolean,
        /// A whole number of 64 bits.
        Int64,
        /// A floating-point number of 64 bits.
        Double,
        /// A time in UTC, in microseconds.
        Timestamp,
        /// The value as JSON.
        Json,
    }
}

endpoint_struct! {
    /// A topic of another Kafka cluster.
    pub struct Kafka {
        /// The bootstrap brokers as `HOST:PORT`.
        pub brokers: Vec<String>,
        /// The name of the topic.
        pub topic: String,
        /// Whether connections use TLS.
        pub tls: bool = true,
        /// The SASL mechanism, if `username` is set.
        pub mechanism: SaslMechanism,
        /// The SASL user name.
        pub username: String,
        /// The SASL password.
        pub password: String,
        /// The CA certificates of the brokers (PEM).
        pub authority: String,
    }
}

/// A SASL mechanism of Kafka.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SaslMechanism {
    /// `PLAIN`
    #[default]
    #[serde(rename = "PLAIN")]
    Plain,
    /// `SCRAM-SHA-256`
    #[serde(rename = "SCRAM-SHA-256")]
    ScramSha256,
    /// `SCRAM-SHA-512`
    #[serde(rename = "SCRAM-SHA-512")]
    ScramSha512,
}

/// A named stream of this hub.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StreamTarget {
    /// The name of the stream.
    pub stream: String,
    /// Whether a message's key selects its partition as in Kafka's Java producer. It is stored only if it is set.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub kafka_partitioner: bool,
}

endpoint_struct! {
    /// MQTT topics of this hub.
    pub struct TopicTarget {
        /// A template for the topic.
        pub topic: String,
        /// The QoS of the published messages.
        pub qos: u8 = 1,
        /// Whether the messages are retained.
        pub retain: bool,
    }
}

const TEXT: Schema = Schema::text(checks::any);
const SECRET: Schema = Schema::secret(checks::any);
const NAMES: Schema = Schema::list(&Schema::text(checks::non_empty), 100);
const KIND: Schema = one_of!["webhook", "postgres", "influxdb", "files", "kafka", "stream", "topic"];

/// The fields of all kinds. Each description begins with the kinds that have the field.
pub(super) const ENDPOINT: Schema = object![
    Property::new("kind", "The kind of destination.", KIND.required()),
    Property::new(
        "url",
        "`webhook`: the URL. `postgres`: `postgres://USER@HOST:PORT/DATABASE`. `influxdb`: the write URL. `files`: the URL of an \
         S3-compatible server.",
        TEXT.url(),
    ),
    Property::new(
        "format",
        "`webhook`: the format of requests. The default is `json`.",
        WebhookFormat::SCHEMA
    ),
    Property::new(
        "secret",
        "`webhook`: a key in Base64 that signs requests.",
        Schema::secret(validation::secret)
    ),
    Property::new(
        "previousSecret",
        "`webhook`: a second key that also signs requests while you rotate the key.",
        Schema::secret(validation::secret),
    ),
    Property::new(
        "token",
        "`webhook`: a bearer token. `influxdb`: an API token.",
        Schema::secret(validation::header_value)
    ),
    Property::new(
        "tokenHeader",
        "`webhook`: a header that carries the token instead of `Authorization`.",
        TEXT
    ),
    Property::new(
        "headers",
        "`webhook`: fixed request headers. Their values are secrets.",
        Schema::map(
            "HEADER",
            validation::header_name,
            &Schema::text(validation::header_value).redacted(hidden_value),
            16
        ),
    ),
    Property::new(
        "maxEventsPerBatch",
        "`webhook`: the most events in one request. The default is 1.",
        Schema::number(1..=5000)
    ),
    Property::new(
        "ordered",
        "`webhook`: whether a failing event blocks its whole partition, and not only its sender.",
        Schema::BOOLEAN
    ),
    Property::new("body", "`webhook`: a template for the request body, which replaces the event.", TEXT),
    Property::new(
        "contentType",
        "`webhook`: the content type of `body`: JSON (the default), `text/plain` or `application/x-www-form-urlencoded`.",
        Schema::text(validation::header_value),
    ),
    Property::new(
        "urlSuffix",
        "`webhook`: a template for segments and parameters that are added to the URL. Keys in it are secrets.",
        TEXT.redacted(hidden_suffix),
    ),
    Property::new("username", "`influxdb`, `kafka`: the user name.", TEXT),
    Property::new("password", "`postgres`, `influxdb`, `kafka`: the password.", SECRET),
    Property::new("table", "`postgres`: the table, as `NAME` or `SCHEMA.NAME`.", TEXT),
    Property::new(
        "onConflict",
        "`postgres`: what happens to a row that violates a unique constraint. The default is `fail`.",
        OnConflict::SCHEMA,
    ),
    Property::new(
        "upsertKey",
        "`postgres`: the columns of a unique key. The table then has one row for each key, with the newest value of each column.",
        Schema::list(&Schema::text(checks::non_empty), 32),
    ),
    Property::new(
        "measurement",
        "`influxdb`: a template for the measurement. The default is `telemetry`.",
        TEXT
    ),
    Property::new("tags", "`influxdb`: the fields that are written as tags.", NAMES),
    Property::new(
        "integers",
        "`influxdb`: the fields that are written as integers instead of floats.",
        NAMES
    ),
    Property::new(
        "timeField",
        "`influxdb`: the field with the timestamp. `postgres`: the column that decides which row of a key is newer. The default is the enqueued time.",
        TEXT
    ),
    Property::new(
        "floats",
        "`influxdb`: the fields that must be numbers, and that a float may round. `*` allows rounding in all fields. If omitted, it stays.",
        NAMES.kept(options::option_default),
    ),
    Property::new(
        "senderTag",
        "`influxdb`: whether a selected point with `timeField` gets the tag `sender`, unless its tags name the sender. The default is \
         `true`. If omitted, it stays.",
        Schema::BOOLEAN.kept(options::option_default),
    ),
    Property::new(
        "timeZone",
        "`postgres`, `influxdb`, `files`: the zone of a time without an offset, such as `Europe/Berlin`. `server` is PostgreSQL's zone. \
         The default, an empty text, is UTC. If omitted, it stays.",
        Schema::text(options::time_zone).kept(options::option_default),
    ),
    Property::new(
        "dateOrder",
        "`postgres`, `influxdb`, `files`: the meaning of a date such as `07/01/2026`. The default is `unknown`. If omitted, it stays.",
        DateOrder::SCHEMA.kept(options::option_default),
    ),
    Property::new(
        "localTimestamps",
        "`postgres`: whether a `timestamp` column gets the clock time that the sender has written, instead of UTC. If omitted, it stays.",
        Schema::BOOLEAN.kept(options::option_default),
    ),
    Property::new("folder", "`files`: a directory below the node option `files_folder`.", TEXT),
    Property::new("bucket", "`files`: an S3 bucket.", TEXT),
    Property::new("region", "`files`: the region of the bucket.", TEXT),
    Property::new("accessKeyId", "`files`: the S3 access key ID.", TEXT),
    Property::new("secretAccessKey", "`files`: the S3 secret access key.", SECRET),
    Property::new("containerName", "`files`: a container in Azure Blob Storage.", TEXT),
    Property::new("connectionString", "`files`: the connection string of the storage account.", SECRET),
    Property::new("encoding", "`files`: the file format. The default is `avro`.", Encoding::SCHEMA),
    Property::new(
        "columnTypes",
        "`files`: the types of Parquet columns, by their names in `select`. The default is `string`.",
        Schema::map("COLUMN", checks::non_empty, &ColumnType::SCHEMA, 1000),
    ),
    Property::new(
        "typedColumnsOnly",
        "`files`: whether only the names in `columnTypes` become Parquet columns. If omitted, it stays.",
        Schema::BOOLEAN.kept(options::option_default),
    ),
    Property::new(
        "requiredBody",
        "`files`: whether Avro's `Body` has the type `bytes`, and not a union with `null`. If omitted, it stays.",
        Schema::BOOLEAN.kept(options::option_default),
    ),
    Property::new(
        "fileNameFormat",
        "`files`: the pattern of file names. The default is `{iothub}/{partition}/{YYYY}/{MM}/{DD}/{HH}/{mm}`.",
        TEXT,
    ),
    Property::new(
        "batchFrequencyInSeconds",
        "`files`: the longest time that a message waits for its file. The default is 300.",
        Schema::number(1..=720).unit(Unit::Seconds),
    ),
    Property::new(
        "maxChunkSizeInBytes",
        "`files`: a file is written early when this many bytes are waiting. The default is 300 MiB.",
        Schema::number((10 << 20)..=(500 << 20)).unit(Unit::Bytes),
    ),
    Property::new(
        "brokers",
        "`kafka`: the bootstrap brokers, as `HOST:PORT`.",
        Schema::list(&Schema::text(validation::host_and_port), 16),
    ),
    Property::new("tls", "`kafka`: whether connections use TLS. The default is `true`.", Schema::BOOLEAN),
    Property::new(
        "mechanism",
        "`kafka`: the SASL mechanism, if there is a user name. The default is `PLAIN`.",
        one_of!["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"],
    ),
    Property::new("topic", "`kafka`: the Kafka topic. `topic`: a template for the MQTT topic.", TEXT),
    Property::new("qos", "`topic`: the QoS. The default is 1.", Schema::number(0..=2)),
    Property::new("retain", "`topic`: whether the messages are retained.", Schema::BOOLEAN),
    Property::new("stream", "`stream`: the name of the stream.", TEXT),
    Property::new(
        "kafkaPartitioner",
        "`stream`: whether a message's key selects its partition as in Kafka's Java producer, for joins with other topics.",
        Schema::BOOLEAN,
    ),
    Property::new(
        "authority",
        "The CA certificates (PEM) of a server outside the hub. The default is the system's CAs.",
        Schema::text(validation::authority).pem(),
    ),
    Property::new(
        "startTime",
        "The enqueued time at which a new endpoint starts, such as `2026-01-31T08:00:00Z`. The default is 5 seconds before its creation.",
        Schema::text(validation::time),
    ),
    Property::new(
        "rate",
        "The most messages per second that the whole hub delivers. The default, 0, means no limit.",
        Schema::number(0..=10_000_000),
    ),
    Property::new(
        "paused",
        "Whether the endpoint's messages wait in the log. If omitted, a paused endpoint stays paused.",
        Schema::BOOLEAN,
    ),
    Property::new(
        "allowNonJson",
        "Whether a body that isn't JSON has no fields for `select` and `each`, instead of making a dead letter. If omitted, it stays.",
        Schema::BOOLEAN.kept(options::option_default),
    ),
    Property::new(
        "generation",
        "Read-only: changes when the endpoint is replayed.",
        Schema::NUMBER.read_only()
    ),
    Property::new(
        "startMs",
        "Read-only: the time at which this generation starts, in milliseconds since 1970.",
        Schema::NUMBER.read_only(),
    ),
    Property::new(
        "createdVersion",
        "Read-only: the version of this setting that added the endpoint.",
        Schema::NUMBER.read_only(),
    ),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definitions::mqtt_bridges::MqttBridge;

    #[test]
    fn debug_omits_secrets() {
        let url = "postgres://user:s3cret@shown/db".to_owned();
        let endpoint = Postgres { url, password: "s3cret".into(), ..Postgres::default() };
        let bridge = MqttBridge { password: "s3cret".into(), key: "s3cret".into(), ..MqttBridge::default() };
        let text = format!("{endpoint:?} {bridge:?}");
        assert!(text.contains("shown") && !text.contains("s3cret"), "{text}");
    }
}

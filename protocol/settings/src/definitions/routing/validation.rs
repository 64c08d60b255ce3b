//! Validates the setting `routing`: single strings, the fields of each endpoint kind, and the references between its parts.
//!
//! Errors don't repeat URLs, because a URL can contain a secret.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_query::{Projection, TemplatePart};
use fleetline_values::{connection_string, parse_time};
use serde::de::DeserializeOwned;
use serde_json::Value;
use url::Url;

use super::endpoints::ENDPOINT;
use super::host::is_host;
use super::{
    BUILT_IN, Decode, Encoding, Endpoint, EndpointKind, Enrichment, EnrichmentValue, Files, OnConflict,
    ParsedRoute, Postgres, Route, Source, VERSION_COLUMN, Webhook, WebhookFormat, options, parse_template,
    signing_key, windows,
};
use crate::{Form, Problem, checks};

type Checked = Result<(), String>;

const FILE_NAME_TOKENS: [&str; 7] = ["{iothub}", "{partition}", "{YYYY}", "{MM}", "{DD}", "{HH}", "{mm}"];
/// Headers that the HTTP client or the webhook's format sets. A name that ends in `-` is a prefix.
const RESERVED_HEADERS: [&str; 7] = [
    "host",
    "connection",
    "content-length",
    "content-type",
    "transfer-encoding",
    "webhook-",
    "aeg-event-type",
];

fn require(is_valid: bool, error: &str) -> Checked {
    if is_valid { Ok(()) } else { Err(error.to_owned()) }
}

fn optional(text: &str, check: impl FnOnce(&str) -> Checked) -> Checked {
    if text.is_empty() { Ok(()) } else { check(text) }
}

fn present(text: &str) -> Checked {
    require(!text.is_empty(), "is missing")
}

pub(super) fn secret(text: &str) -> Checked {
    optional(text, |text| signing_key(text).map(drop))
}

pub(crate) fn authority(text: &str) -> Checked {
    optional(text, checks::certificate)
}

pub(super) fn time(text: &str) -> Checked {
    optional(text, |text| {
        parse_time(text).map(drop).map_err(|error| format!("{text:?} is not {}", error.expected()))
    })
}

pub(crate) fn header_name(text: &str) -> Checked {
    checks::name(text)?;
    let name = text.to_ascii_lowercase();
    let is_it =
        |reserved: &&str| name == *reserved || (reserved.ends_with('-') && name.starts_with(*reserved));
    require(!RESERVED_HEADERS.iter().any(is_it), "the hub sets this header itself")
}

pub(crate) fn header_value(text: &str) -> Checked {
    let is_printable = text.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic());
    require(
        is_printable && text.len() <= 8192,
        "use at most 8192 printable ASCII characters, without line breaks",
    )
}

pub(super) fn host_and_port(text: &str) -> Checked {
    let is_valid = text
        .rsplit_once(':')
        .is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok_and(|port| port > 0));
    require(is_valid, "use HOST:PORT, such as kafka.example.com:9093")
}

pub(super) fn enrichment_key(text: &str) -> Checked {
    checks::name(text)?;
    require(!fleetline_iothub::bag::is_stamped_name(text), "only the hub can set this property")
}

pub(super) fn enrichment_value(text: &str) -> Checked {
    require(text.len() <= 4096, "use at most 4096 bytes")?;
    EnrichmentValue::parse(text).map(drop)
}

/// The name of a named stream or of a Kafka topic.
fn stream_name(text: &str) -> Checked {
    present(text)?;
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    require(text.len() <= 249 && text.bytes().all(is_plain), "use 1 to 249 letters, digits and - _ .")
}

/// Uses the parser of the HTTP client, so that a stored URL is usable.
pub(crate) fn http_url(text: &str) -> Checked {
    present(text)?;
    let rest = ["https://", "http://"].into_iter().find_map(|scheme| text.strip_prefix(scheme));
    require(
        rest.is_some_and(|rest| {
            !rest.starts_with(['/', '\\']) && rest.bytes().all(|byte| byte.is_ascii_graphic())
        }),
        "use a URL that begins with https:// or http://, and percent-encode spaces and other special characters",
    )?;
    let url = Url::parse(text).map_err(|error| format!("the URL is not valid: {error}"))?;
    require(
        url.username().is_empty() && url.password().is_none(),
        "remove the user name and password from the URL, and use the endpoint's fields",
    )?;
    require(
        url.host_str().is_some_and(is_host) && url.port() != Some(0),
        "the URL has an invalid host or port",
    )
}

/// Timestamps are written in nanoseconds.
fn influx_url(text: &str) -> Checked {
    http_url(text)?;
    let precision = text.split(['?', '&']).find_map(|parameter| parameter.strip_prefix("precision="));
    let is_nanoseconds = precision.is_none_or(|unit| ["n", "ns", "nanosecond", "auto"].contains(&unit));
    require(is_nanoseconds, "remove precision from the URL, because timestamps are in nanoseconds")
}

/// The name of a bucket, a region or a container, which becomes a part of a URL.
fn storage_name(text: &str) -> Checked {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    require(text.len() <= 255 && text.bytes().all(is_plain), "use at most 255 letters, digits and - _ .")
}

fn is_postgres_name(name: &str) -> bool {
    (1..=63).contains(&name.len()) && !name.contains('\0')
}

fn table(text: &str) -> Checked {
    present(text)?;
    require(
        text.split('.').count() <= 2 && text.split('.').all(is_postgres_name),
        "use NAME or SCHEMA.NAME, each with 1 to 63 bytes",
    )
}

fn template(text: &str) -> Checked {
    present(text)?;
    parse_template(text).map(drop).map_err(|error| error.to_string())
}

fn topic_template(text: &str) -> Checked {
    present(text)?;
    let template = parse_template(text).map_err(|error| error.to_string())?;
    let has_wildcard =
        |part: &TemplatePart| matches!(part, TemplatePart::Text(text) if text.contains(['+', '#', '\0']));
    require(!template.parts().iter().any(has_wildcard), "a topic can't contain + or #")?;
    require(
        !text.starts_with('$') || text.starts_with("${"),
        "topics that begin with $ are reserved for the hub",
    )
}

fn relative_path(text: &str) -> Checked {
    let is_name = |name: &str| {
        !["", ".", ".."].contains(&name) && !name.contains(|c: char| c == '\\' || c.is_control())
    };
    require(text.trim_end_matches('/').split('/').all(is_name), "use a relative path without . or .. in it")
}

fn file_name_format(text: &str) -> Checked {
    relative_path(text)?;
    match FILE_NAME_TOKENS.iter().find(|token| !text.contains(**token)) {
        Some(token) => Err(format!("{token} is missing: use each of {}", FILE_NAME_TOKENS.join(" "))),
        None => Ok(()),
    }
}

/// The checks of an endpoint that depend on its kind, each with its field.
fn kind_checks(kind: &EndpointKind) -> Vec<(&'static str, Checked)> {
    match kind {
        EndpointKind::Webhook(webhook) => webhook_checks(webhook),
        EndpointKind::Postgres(postgres) => {
            let url = present(&postgres.url).and_then(|()| postgres.address().map(drop));
            vec![
                ("url", url),
                ("table", table(&postgres.table)),
                ("upsertKey", upsert_key(postgres)),
                ("timeField", upsert_time(postgres)),
            ]
        }
        EndpointKind::Influxdb(influx) => {
            vec![("url", influx_url(&influx.url)), ("measurement", template(&influx.measurement))]
        }
        EndpointKind::Files(files) => files_checks(files),
        EndpointKind::Kafka(kafka) => {
            vec![
                ("brokers", require(!kafka.brokers.is_empty(), "is missing")),
                ("topic", stream_name(&kafka.topic)),
            ]
        }
        EndpointKind::Stream(target) => vec![("stream", stream_name(&target.stream))],
        EndpointKind::Topic(target) => vec![("topic", topic_template(&target.topic))],
    }
}

fn upsert_key(postgres: &Postgres) -> Checked {
    let key = &postgres.upsert_key;
    require(key.is_empty() || postgres.on_conflict == OnConflict::Fail, "can't be combined with onConflict")?;
    require(key.iter().collect::<BTreeSet<_>>().len() == key.len(), "names a column twice")
}

fn upsert_time(postgres: &Postgres) -> Checked {
    optional(&postgres.time_field, |name| {
        require(!postgres.upsert_key.is_empty(), "needs upsertKey")?;
        require(postgres.upsert_key.iter().all(|column| column != name), "can't be a column of upsertKey")
    })
}

fn webhook_checks(webhook: &Webhook) -> Vec<(&'static str, Checked)> {
    let is_single = |_: &str| {
        require(
            webhook.format == WebhookFormat::Json && webhook.max_events_per_batch <= 1,
            "a template makes a request for each message, so remove format and maxEventsPerBatch",
        )
    };
    vec![
        ("url", http_url(&webhook.url)),
        ("tokenHeader", optional(&webhook.token_header, header_name)),
        ("body", optional(&webhook.body, is_single).and(webhook.body_pieces().map(drop))),
        ("contentType", optional(&webhook.content_type, |_| require(!webhook.body.is_empty(), "needs body"))),
        ("urlSuffix", optional(&webhook.url_suffix, is_single).and(webhook.url_pieces().map(drop))),
    ]
}

fn files_checks(files: &Files) -> Vec<(&'static str, Checked)> {
    let places = [&files.folder, &files.bucket, &files.container_name];
    let has_one_place = places.iter().filter(|place| !place.is_empty()).count() == 1;
    vec![
        (
            "kind",
            require(
                has_one_place,
                "an endpoint for files needs exactly one of folder, bucket and containerName",
            ),
        ),
        ("folder", optional(&files.folder, relative_path)),
        ("url", optional(&files.url, http_url)),
        ("bucket", storage_name(&files.bucket)),
        ("region", storage_name(&files.region)),
        (
            "accessKeyId",
            optional(&files.bucket, |_| present(&files.access_key_id))
                .and(header_value(&files.access_key_id)),
        ),
        ("secretAccessKey", optional(&files.bucket, |_| present(&files.secret_access_key))),
        ("containerName", storage_name(&files.container_name)),
        ("connectionString", optional(&files.container_name, |_| present(&files.connection_string))),
        (
            "columnTypes",
            require(
                files.column_types.is_empty() || files.encoding == Encoding::Parquet,
                "needs the encoding parquet",
            ),
        ),
        ("fileNameFormat", file_name_format(&files.file_name_format)),
    ]
}

/// Deserializes the known fields of a part. Returns `None` if the schema has already reported the part's types.
pub(super) fn typed<T: DeserializeOwned>(value: &Value) -> Option<T> {
    let mut fields = value.as_object()?.clone();
    fields.retain(|_, value| !value.is_null());
    serde_json::from_value(fields.into()).ok()
}

/// Forms send the fields of other kinds with such values.
fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(_) => false,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(entries) => entries.is_empty(),
    }
}

fn report(place: &str, checks: Vec<(&str, Checked)>, out: &mut Vec<Problem>) {
    for (field, checked) in checks {
        out.extend(checked.err().map(|error| Problem::new(&format!("{place}.{field}"), error)));
    }
}

fn check_endpoint(name: &str, value: &Value, routing: &Value, out: &mut Vec<Problem>) {
    let Some(endpoint) = typed::<Endpoint>(value) else { return };
    let place = format!("endpoints.{name}");
    let is_built_in = matches!(&endpoint.kind, EndpointKind::Stream(target) if target.stream == BUILT_IN);
    if name == BUILT_IN && !is_built_in {
        out.push(Problem::new(&place, "this is the name of the built-in endpoint: choose another name"));
    }
    report(&place, kind_checks(&endpoint.kind), out);
    report(&place, options::checks(&endpoint.kind), out);
    if let EndpointKind::Influxdb(influx) = &endpoint.kind {
        options::check_supplied(name, influx, routing, out);
    }
    let own = serde_json::to_value(&endpoint).unwrap_or_default();
    for (field, given) in value.as_object().into_iter().flatten() {
        // A secret is exempt, because tools copy a stored secret into an endpoint whose kind has changed.
        let is_plain_field =
            ENDPOINT.form.at(field).is_some_and(|(_, form)| !matches!(form, Form::Secret(_)));
        // The defaults of these fields aren't serialized.
        let is_common = field == "paused" || options::has_option(endpoint.kind.name(), field);
        if is_plain_field && !is_common && own.get(field).is_none() && !is_unset(given) {
            let text = format!("an endpoint of the kind {} doesn't have this field", endpoint.kind.name());
            out.push(Problem::new(&format!("{place}.{field}"), text));
        }
    }
}

/// Two endpoints could choose the same name for a file at the same time, and one file would then be lost.
/// A server can have many names, so only different account names prove that two destinations differ.
fn check_file_names(routing: &Value, out: &mut Vec<Problem>) {
    let mut taken: BTreeMap<[String; 3], Vec<Option<String>>> = BTreeMap::new();
    for (name, value) in routing["endpoints"].as_object().into_iter().flatten() {
        let Some(Endpoint { kind: EndpointKind::Files(files), .. }) = typed(value) else { continue };
        let path = [&files.folder, &files.file_name_format].map(|part| part.trim_end_matches('/')).join("/");
        let account = account_name(&files);
        let accounts = taken.entry([files.bucket, files.container_name, path]).or_default();
        let is_taken = accounts.iter().any(|other| other.is_none() || account.is_none() || *other == account);
        accounts.push(account);
        if is_taken {
            let text = "another endpoint writes files with the same names to a destination of this name";
            out.push(Problem::new(&format!("endpoints.{name}.fileNameFormat"), text));
        }
    }
}

/// The Azure storage account of an endpoint, if its connection string names the account.
fn account_name(files: &Files) -> Option<String> {
    let name = connection_string::field(&files.connection_string, "AccountName")?;
    (!files.container_name.is_empty()).then(|| name.to_ascii_lowercase())
}

/// PostgreSQL would shorten a longer name in the statement but not in the row, and store null in that column.
fn column_names(route: &Route, parsed: &ParsedRoute, routing: &Value) -> Checked {
    let has_table = route.endpoint_names.iter().any(|name| routing["endpoints"][name]["kind"] == "postgres");
    let mut names = parsed.select.iter().flat_map(Projection::names);
    require(
        !has_table || names.all(|name| is_postgres_name(&name)),
        "the name of a PostgreSQL column has 1 to 63 bytes: choose another name with AS",
    )
}

/// Without these columns, each message of the route would become a dead letter.
fn upsert_columns(route: &Route, parsed: &ParsedRoute, routing: &Value) -> Checked {
    for name in &route.endpoint_names {
        let Some(Endpoint { kind: EndpointKind::Postgres(table), .. }) = typed(&routing["endpoints"][name])
        else {
            continue;
        };
        if table.upsert_key.is_empty() {
            continue;
        }
        let selected: BTreeSet<String> = parsed.select.iter().flat_map(Projection::names).collect();
        let mut needed =
            table.upsert_key.iter().chain([&table.time_field]).filter(|column| !column.is_empty());
        if let Some(column) = needed.find(|column| !selected.contains(*column)) {
            return Err(format!(
                "must have the column {column:?}, which the endpoint {name} needs for its upsert"
            ));
        }
        require(
            !selected.contains(VERSION_COLUMN),
            &format!("the hub writes the column {VERSION_COLUMN} itself"),
        )?;
    }
    Ok(())
}

fn endpoint_names(names: &[String], routing: &Value) -> Checked {
    require(!names.is_empty(), "is empty: name at least one endpoint")?;
    for name in names {
        if name == BUILT_IN {
            require(
                routing["builtIn"] == "routed",
                "the built-in endpoint events already has all telemetry. To fill it with routes, set builtIn to routed",
            )?;
        } else if routing["endpoints"].get(name).is_none() {
            return Err(format!("there is no endpoint {name:?}"));
        }
    }
    Ok(())
}

fn route_checks(route: &Route, routing: &Value) -> Vec<(&'static str, Checked)> {
    let filter = if route.source == Source::Topics {
        present(&route.filter).and_then(|()| checks::topic_filter(&route.filter))
    } else {
        require(route.filter.is_empty(), "only a route with the source Topics has a filter")
    };
    let stream = if route.source == Source::Stream {
        stream_name(&route.stream)
    } else {
        require(route.stream.is_empty(), "only a route with the source Stream has a stream")
    };
    let has_select = route.each.trim().is_empty() || !route.select.trim().is_empty();
    let mut checks = vec![
        ("filter", filter),
        ("stream", stream),
        (
            "decode",
            require(
                route.decode != Some(Decode::Sparkplug) || route.source == Source::Topics,
                "sparkplug needs the source Topics, because only there do birth messages stay in order with the data",
            ),
        ),
        ("select", require(has_select, "is missing. A route with each needs select, such as $item.kw AS kw")),
        ("endpointNames", endpoint_names(&route.endpoint_names, routing)),
    ];
    checks.extend(windows::route_checks(route, routing));
    checks.push(match ParsedRoute::new(route) {
        Ok(parsed) => {
            ("select", column_names(route, &parsed, routing).and(upsert_columns(route, &parsed, routing)))
        }
        Err(invalid) => (invalid.field, Err(invalid.error.to_string())),
    });
    checks
}

/// The checks across fields.
pub(super) fn check(routing: &Value, out: &mut Vec<Problem>) {
    let items = |name: &str| routing[name].as_array().into_iter().flatten().enumerate();
    let mut names = BTreeSet::new();
    for (index, value) in items("routes") {
        let Some(route) = typed::<Route>(value) else { continue };
        let mut checks = route_checks(&route, routing);
        let is_new = route.name.is_empty() || names.insert(route.name.to_ascii_lowercase());
        checks.push(("name", require(is_new, "another route has the same name")));
        report(&format!("routes[{index}]"), checks, out);
    }
    for (name, value) in routing["endpoints"].as_object().into_iter().flatten() {
        check_endpoint(name, value, routing, out);
    }
    check_file_names(routing, out);
    let mut keys = BTreeSet::new();
    for (index, value) in items("enrichments") {
        let Some(Enrichment { key, endpoint_names: names, .. }) = typed::<Enrichment>(value) else {
            continue;
        };
        let is_new = names.iter().all(|name| keys.insert((name.clone(), key.to_ascii_lowercase())));
        let checks = vec![
            ("endpointNames", endpoint_names(&names, routing)),
            ("key", require(is_new, "an endpoint already has an enrichment with this key")),
        ];
        report(&format!("enrichments[{index}]"), checks, out);
    }
    let condition = routing["fallbackRoute"]["condition"].as_str().unwrap_or_default().to_owned();
    if let Err(invalid) = ParsedRoute::new(&Route { condition, ..Route::default() }) {
        out.push(Problem::new("fallbackRoute.condition", invalid.error.to_string()));
    }
}

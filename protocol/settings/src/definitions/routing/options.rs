//! The options of an endpoint that describe what its destination holds. An update that omits such an option keeps it.

use fleetline_query::{Projection, parse_time_zone};
use serde_json::{Map, Value, json};

use super::{DateOrder, Encoding, EndpointKind, Influxdb, ParsedRoute, Route};
use crate::Problem;

type Checked = Result<(), String>;

/// The value of `timeZone` that stands for the zone of a PostgreSQL session.
pub const SERVER_ZONE: &str = "server";

/// Each option, and the kinds that have it. No kind stands for all kinds.
const OPTIONS: [(&str, &[&str]); 8] = [
    ("allowNonJson", &[]),
    ("dateOrder", &["postgres", "influxdb", "files"]),
    ("floats", &["influxdb"]),
    ("localTimestamps", &["postgres"]),
    ("requiredBody", &["files"]),
    ("senderTag", &["influxdb"]),
    ("timeZone", &["postgres", "influxdb", "files"]),
    ("typedColumnsOnly", &["files"]),
];

/// Whether an endpoint of this kind has an option of this name.
pub(super) fn has_option(kind: &str, field: &str) -> bool {
    OPTIONS.iter().any(|(name, kinds)| *name == field && (kinds.is_empty() || kinds.contains(&kind)))
}

/// The value that resets an option of an endpoint. `None` if there is no such option.
pub fn option_default(option: &str) -> Option<Value> {
    OPTIONS.iter().any(|(name, _)| *name == option).then(|| match option {
        "dateOrder" => json!("unknown"),
        "floats" => json!([]),
        "timeZone" => json!(""),
        _ => json!(option == "senderTag"),
    })
}

/// Whether this value of an option means the same as a new endpoint without the option.
pub(crate) fn is_default_option(option: &str, value: &Value) -> bool {
    value.is_null() || option_default(option).as_ref() == Some(value)
}

/// Takes the omitted options from the `known` endpoint of the same name, and removes the options that have their default.
pub(super) fn keep_omitted(endpoint: &mut Map<String, Value>, known: &Value) {
    let is_same_kind = endpoint.get("kind") == known.get("kind");
    for (option, _) in OPTIONS {
        let kept = || known.get(option).filter(|_| is_same_kind).cloned();
        if let Some(value) = endpoint.remove(option).or_else(kept)
            && !is_default_option(option, &value)
        {
            endpoint.insert(option.to_owned(), value);
        }
    }
}

pub(super) fn time_zone(text: &str) -> Checked {
    if text.is_empty() || text == SERVER_ZONE || parse_time_zone(text).is_some() {
        return Ok(());
    }
    Err(format!("{text:?} is not a time zone such as Europe/Berlin or +01:00"))
}

/// The failed checks of an endpoint's options, each with its field.
pub(super) fn checks(kind: &EndpointKind) -> Vec<(&'static str, Checked)> {
    const NO_SERVER: &str = "only a PostgreSQL endpoint can take this from its server";
    let mistakes = match kind {
        EndpointKind::Influxdb(influx) => vec![
            ("timeZone", influx.time_zone == SERVER_ZONE, NO_SERVER),
            ("dateOrder", influx.date_order == DateOrder::Server, NO_SERVER),
            (
                "floats",
                influx.floats.iter().any(|name| influx.integers.contains(name)),
                "names a field that is also in integers",
            ),
        ],
        EndpointKind::Files(files) => vec![
            ("timeZone", files.time_zone == SERVER_ZONE, NO_SERVER),
            ("dateOrder", files.date_order == DateOrder::Server, NO_SERVER),
            (
                "requiredBody",
                files.required_body && !matches!(files.encoding, Encoding::Avro | Encoding::AvroDeflate),
                "needs the encoding avro or avroDeflate",
            ),
            (
                "typedColumnsOnly",
                files.typed_columns_only && files.encoding != Encoding::Parquet,
                "needs the encoding parquet",
            ),
        ],
        _ => Vec::new(),
    };
    let made = mistakes.into_iter().filter(|(_, is_made, _)| *is_made);
    made.map(|(field, _, text)| (field, Err(text.to_owned()))).collect()
}

/// Refuses the tags and the time field of an InfluxDB endpoint that none of its routes can supply.
pub(super) fn check_supplied(name: &str, influx: &Influxdb, routing: &Value, out: &mut Vec<Problem>) {
    let own = |list: &str| -> Vec<&Value> {
        let has_endpoint =
            |item: &&Value| item["endpointNames"].as_array().into_iter().flatten().any(|other| other == name);
        routing[list].as_array().into_iter().flatten().filter(has_endpoint).collect()
    };
    let select = |route: &Value| -> Option<Projection> {
        ParsedRoute::new(&super::validation::typed::<Route>(route)?).ok()?.select
    };
    // Without `select`, the body can have any name.
    let selects: Option<Vec<Projection>> = own("routes").into_iter().map(select).collect();
    let Some(selects) = selects.filter(|selects| !selects.is_empty()) else { return };
    let names: Vec<String> = selects.iter().flat_map(Projection::names).collect();
    let is_selected = |field: &str| {
        let mut rests = names.iter().filter_map(|name| field.strip_prefix(name.as_str()));
        rests.any(|rest| rest.is_empty() || rest.starts_with('_'))
    };
    let enrichments = own("enrichments");
    let is_enriched = |tag: &str| {
        enrichments.iter().any(|found| found["key"].as_str().is_some_and(|key| key.eq_ignore_ascii_case(tag)))
    };
    let is_added = |tag: &str| tag == "sender" && influx.sender_tag && !influx.time_field.is_empty();
    let tags = influx.tags.iter().filter(|tag| !is_enriched(tag) && !is_added(tag)).map(|tag| ("tags", tag));
    let time = Some(("timeField", &influx.time_field)).filter(|(_, field)| !field.is_empty());
    for (option, field) in tags.chain(time).filter(|(_, field)| !is_selected(field)) {
        let text = format!(
            "no route of the endpoint selects {field:?}: add it to select, or remove it from {option}"
        );
        out.push(Problem::new(&format!("endpoints.{name}.{option}"), text));
    }
}

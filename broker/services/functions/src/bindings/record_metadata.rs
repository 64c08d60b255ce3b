//! The metadata that stream triggers pass with their records, as JSON text.
//!
//! It is written directly from the stored records, because a batch has hundreds of records with a dozen values each.
//!
//! Called by `records`. Not here: which record a function gets, and its value.

use std::borrow::Cow;

use bytes::Bytes;
use fleetline_hub::devices::record_origin::{auth_method, sender};
use fleetline_iothub::bag::{KafkaParts, SystemProperty};
use fleetline_iothub::time::format_time;
use fleetline_worker::{Event, Value};
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::{Map, Value as Json};

use crate::bindings::records::{Origin, StreamRecord};

const DEVICE: &str = "iothub-connection-device-id";
const ENQUEUED: &str = "iothub-enqueuedtime";
const SOURCE: &str = "iothub-message-source";

fn text(bytes: &Bytes) -> Cow<'_, str> {
    String::from_utf8_lossy(bytes)
}

/// A record, with its enqueued time as text.
struct Row<'a> {
    record: &'a StreamRecord,
    enqueued: &'a Bytes,
}

/// The system properties of a record other than its position, under the names that Azure IoT Hub uses.
pub(super) fn for_each_system_property(
    record: &StreamRecord,
    enqueued: &Bytes,
    mut visit: impl FnMut(&'static str, Bytes),
) {
    let device = sender(&record.view);
    if let Some(device) = &device {
        visit(DEVICE, device.clone());
    }
    let is_module = |(id, _): (u8, Bytes)| id == SystemProperty::ConnectionModuleId.number();
    let mut has_time = false;
    let mut has_source = false;
    for (id, value) in record.view.system() {
        let Some(property) = SystemProperty::from_number(id) else { continue };
        let Some(name) = property.routed_name().filter(|name| *name != DEVICE || device.is_none()) else {
            continue;
        };
        has_time |= name == ENQUEUED;
        has_source |= name == SOURCE;
        match property {
            SystemProperty::ConnectionAuthMethod => {
                visit(name, auth_method(&text(&value), record.view.system().any(is_module)).into());
            }
            _ => visit(name, value),
        }
    }
    if !has_time {
        visit(ENQUEUED, enqueued.clone());
    }
    if !has_source && device.is_some() {
        visit(SOURCE, Bytes::from_static(b"Telemetry"));
    }
}

struct SystemProperties<'a>(&'a Row<'a>);

impl Serialize for SystemProperties<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Row { record, enqueued } = *self.0;
        let offset = record.offset.to_string();
        let key = partition_key(record);
        let mut map = serializer.serialize_map(None)?;
        for name in ["SequenceNumber", "x-opt-sequence-number"] {
            map.serialize_entry(name, &record.offset)?;
        }
        for name in ["Offset", "x-opt-offset"] {
            map.serialize_entry(name, &offset)?;
        }
        for name in ["EnqueuedTimeUtc", "x-opt-enqueued-time"] {
            map.serialize_entry(name, &text(enqueued))?;
        }
        map.serialize_entry("PartitionKey", &key)?;
        let mut written = Ok(());
        for_each_system_property(record, enqueued, |name, value| {
            if written.is_ok() {
                written = map.serialize_entry(name, &text(&value));
            }
        });
        written?;
        map.end()
    }
}

struct Properties<'a>(&'a Row<'a>);

impl Serialize for Properties<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        let view = &self.0.record.view;
        for (name, value) in KafkaParts::new(view.system_slices()).whole_properties(view.properties()) {
            map.serialize_entry(&text(&name), &text(&value))?;
        }
        map.end()
    }
}

fn partition_key(record: &StreamRecord) -> Option<Cow<'_, str>> {
    Some(&record.view.device).filter(|device| !device.is_empty()).map(text)
}

fn written(value: &impl Serialize) -> Value {
    // This can't fail, because all keys are strings.
    Value::Json(serde_json::to_vec(value).unwrap_or_default().into())
}

#[derive(serde::Serialize)]
#[serde(rename_all = "PascalCase")]
struct PartitionContext<'a> {
    consumer_group_name: &'a str,
    event_hub_name: &'a str,
    event_hub_path: &'a str,
    fully_qualified_namespace: &'a str,
    owner: &'a str,
    partition_id: &'a str,
    runtime_information: RuntimeInformation<'a>,
}

#[derive(serde::Serialize)]
#[serde(rename_all = "PascalCase")]
struct RuntimeInformation<'a> {
    last_enqueued_offset: Option<String>,
    last_enqueued_time_utc: Option<Cow<'a, str>>,
    last_sequence_number: Option<u64>,
    partition_id: &'a str,
}

fn context(origin: &Origin, last: Option<&Row<'_>>) -> Value {
    let partition_id = &origin.partition.to_string();
    written(&PartitionContext {
        consumer_group_name: &origin.group,
        event_hub_name: &origin.hub,
        event_hub_path: &origin.hub,
        fully_qualified_namespace: &origin.host,
        owner: "",
        partition_id,
        runtime_information: RuntimeInformation {
            last_enqueued_offset: last.map(|row| row.record.offset.to_string()),
            last_enqueued_time_utc: last.map(|row| text(row.enqueued)),
            last_sequence_number: last.map(|row| row.record.offset),
            partition_id,
        },
    })
}

/// The metadata of one record.
pub(crate) fn of_one(origin: &Origin, record: &StreamRecord) -> Vec<(String, Value)> {
    let enqueued = format_time(record.enqueued_ms).into();
    let row = Row { record, enqueued: &enqueued };
    let values = [
        ("PartitionContext", context(origin, Some(&row))),
        ("EnqueuedTimeUtc", written(&text(&enqueued))),
        ("Offset", written(&record.offset.to_string())),
        ("PartitionKey", written(&partition_key(record))),
        ("SequenceNumber", written(&record.offset)),
        ("Properties", written(&Properties(&row))),
        ("SystemProperties", written(&SystemProperties(&row))),
    ];
    values.map(|(name, value)| (name.to_owned(), value)).into()
}

struct Each<'a, F>(&'a [Row<'a>], F);

fn each<'a, T: Serialize, F: Fn(&'a Row<'a>) -> T>(rows: &'a [Row<'a>], value: F) -> Each<'a, F> {
    Each(rows, value)
}

impl<'a, T: Serialize, F: Fn(&'a Row<'a>) -> T> Serialize for Each<'a, F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(&self.1))
    }
}

/// The enqueued times of records, as text. The records of a stored batch share one time.
fn times(records: &[StreamRecord]) -> Vec<Bytes> {
    let mut last = (u64::MAX, Bytes::new());
    let time = |record: &StreamRecord| {
        if last.0 != record.enqueued_ms {
            last = (record.enqueued_ms, format_time(record.enqueued_ms).into());
        }
        last.1.clone()
    };
    records.iter().map(time).collect()
}

/// The metadata of several records: one array for each value.
pub(crate) fn of_many(origin: &Origin, records: &[StreamRecord]) -> Vec<(String, Value)> {
    let times = times(records);
    let rows: Vec<Row<'_>> =
        records.iter().zip(&times).map(|(record, enqueued)| Row { record, enqueued }).collect();
    let values = [
        ("PartitionContext", context(origin, rows.last())),
        ("EnqueuedTimeUtcArray", written(&each(&rows, |row| text(row.enqueued)))),
        ("OffsetArray", written(&each(&rows, |row| row.record.offset.to_string()))),
        ("PartitionKeyArray", written(&each(&rows, |row| partition_key(row.record)))),
        ("SequenceNumberArray", written(&each(&rows, |row| row.record.offset))),
        ("PropertiesArray", written(&each(&rows, Properties))),
        ("SystemPropertiesArray", written(&each(&rows, SystemProperties))),
    ];
    values.map(|(name, value)| (name.to_owned(), value)).into()
}

/// The same metadata as values, for binding expressions.
pub(crate) fn fields(metadata: &[(String, Value)]) -> Map<String, Json> {
    let read = |value: &Value| match value {
        Value::Json(text) => serde_json::from_slice(text).unwrap_or_default(),
        _ => Json::Null,
    };
    metadata.iter().map(|(name, value)| (name.clone(), read(value))).collect()
}

/// The records for a worker that needs no JSON.
pub(crate) fn events(records: &[StreamRecord], body: impl Fn(&StreamRecord) -> Bytes) -> Vec<Event> {
    let event = |(record, enqueued): (&StreamRecord, &Bytes)| {
        let mut system = Vec::with_capacity(8);
        for_each_system_property(record, enqueued, |name, value| system.push((name, value)));
        Event {
            offset: record.offset,
            enqueued_ms: record.enqueued_ms,
            system,
            properties: KafkaParts::new(record.view.system_slices())
                .whole_properties(record.view.properties())
                .collect(),
            body: body(record),
        }
    };
    records.iter().zip(&times(records)).map(event).collect()
}

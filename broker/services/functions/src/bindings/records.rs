//! Converts records of the stream into the values that triggers pass to functions.
//!
//! ```text
//!   one      value                 SystemProperties, Properties, Offset, SequenceNumber, …
//!   many     list of values        SystemPropertiesArray, PropertiesArray, …, parallel to it
//! ```
//!
//! Python distinguishes one record from many only by whether `SystemProperties` or `SystemPropertiesArray` is present.
//! It takes the sequence number, offset, key and time from each entry, while Node reads the parallel arrays. So both
//! forms are always written.
//!
//! Which records a trigger gets ([`wanted`]):
//!
//! | trigger | gets |
//! |---|---|
//! | `eventHubTrigger` | telemetry, and the hub's events whose message source its `sources` names |
//! | `twinTrigger` | changes of twins |
//! | `serviceBusTrigger` | the records of its named stream |
//! | `eventGridTrigger` | lifecycle and connection events of devices; their telemetry and alarms if the trigger names such an event type |
//!
//! No trigger gets poison records (`functionPoison`). A function doesn't get the records that it wrote itself, unless
//! its binding has `own`. Records written to an event hub of another name go only to functions that read that name.
//! Otherwise two chained functions would trigger each other for ever. A trigger on a named stream gets all other
//! records of that stream.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_batch::RecordView;
use fleetline_bindings::records::{HUB_SOURCES, ORIGIN_PROPERTY, POISON_SOURCE, TWIN_SOURCE};
use fleetline_bindings::twins::twin_change;
use fleetline_hub::alarm_events::ALARM_SOURCE;
use fleetline_hub::amqp_event::encode_event;
use fleetline_hub::devices::record_origin::{OUTPUT_SOURCE, TOPICS_SOURCE, event_hubs, is_for, sender};
use fleetline_hub::grid::{self, GridSource};
use fleetline_hub::visible::is_hub_event;
use fleetline_iothub::bag::SystemProperty;
use fleetline_routes::{Message, Output};
use fleetline_types::{Offset, PartitionId, TimestampMs};
use fleetline_worker::{Events, Value};
use serde_json::value::RawValue;
use serde_json::{Value as Json, json};

use crate::bindings::{record_metadata, service_bus};
use crate::config::expression::Fields;
use crate::config::spec::{DataType, StreamKind, StreamTrigger};

const TELEMETRY_TYPE: &str = "Microsoft.Devices.DeviceTelemetry";

/// A record with its offset and time.
#[derive(Clone, Debug)]
pub(crate) struct StreamRecord {
    pub(crate) offset: u64,
    pub(crate) enqueued_ms: u64,
    pub(crate) view: RecordView,
}

impl StreamRecord {
    /// Its partition key: a device ID, or any key that the sender chose.
    pub(crate) fn key(&self) -> String {
        String::from_utf8_lossy(&self.view.device).into_owned()
    }

    /// The device that it is from or about, if that is known.
    pub(crate) fn device(&self) -> Option<String> {
        sender(&self.view).map(|device| String::from_utf8_lossy(&device).into_owned())
    }

    pub(crate) fn size(&self) -> usize {
        self.view.body.len() + self.view.device.len() + 64
    }

    fn source(&self) -> Option<Bytes> {
        let source = SystemProperty::MessageSource.number();
        self.view.system().find(|(id, _)| *id == source).map(|(_, value)| value)
    }

    /// Whether a device has sent it.
    fn is_telemetry(&self) -> bool {
        self.source().is_none_or(|source| source == "Telemetry")
            && !is_hub_event(&self.view)
            && sender(&self.view).is_some()
    }

    fn property(&self, name: &str) -> Option<Bytes> {
        self.view.properties().find(|(found, _)| found == name.as_bytes()).map(|(_, value)| value)
    }
}

/// Whether a trigger gets a record. `origin` is the function's own, as [`ORIGIN_PROPERTY`] has it.
pub(crate) fn wanted(trigger: &StreamTrigger, origin: &str, record: &StreamRecord) -> bool {
    let source = record.source();
    let is_source = |name: &str| source.as_ref().is_some_and(|source| source.as_ref() == name.as_bytes());
    if is_source(POISON_SOURCE) {
        return false;
    }
    if is_source(OUTPUT_SOURCE)
        && !trigger.own
        && record.property(ORIGIN_PROPERTY).is_some_and(|found| found == origin.as_bytes())
    {
        return false;
    }
    let named = || {
        let source = source.as_ref().map(|source| String::from_utf8_lossy(source).to_ascii_lowercase());
        trigger.sources.iter().any(|wanted| Some(wanted) == source.as_ref())
    };
    match trigger.kind {
        StreamKind::Twins => is_source(TWIN_SOURCE),
        StreamKind::HubEvents if record.is_telemetry() => {
            trigger.types.iter().any(|kind| kind.eq_ignore_ascii_case(TELEMETRY_TYPE))
        }
        StreamKind::HubEvents if trigger.sources.is_empty() => {
            let is_default = HUB_SOURCES.iter().any(|source| is_source(source));
            (is_default || (is_source(ALARM_SOURCE) && !trigger.types.is_empty()))
                && type_is_wanted(trigger, record)
        }
        StreamKind::HubEvents => named() && type_is_wanted(trigger, record),
        StreamKind::ServiceBus => true,
        StreamKind::Events if trigger.named_stream.is_some() => true,
        StreamKind::Events => {
            let is_topic = is_source(TOPICS_SOURCE);
            let is_for_it = match event_hubs(&record.view) {
                Some(hubs) => {
                    trigger.event_hub.as_ref().is_some_and(|read| is_for(&hubs, read))
                        && (is_topic || is_of_app(record, origin))
                }
                None => trigger.event_hub.is_none(),
            };
            (!is_hub_event(&record.view) && is_for_it) || named()
        }
    }
}

/// Whether a function of the same app has made a record. Names of apps have no slash.
fn is_of_app(record: &StreamRecord, origin: &str) -> bool {
    let app = origin.split('/').next().map(str::as_bytes);
    record.property(ORIGIN_PROPERTY).is_some_and(|found| found.split(|byte| *byte == b'/').next() == app)
}

fn type_is_wanted(trigger: &StreamTrigger, record: &StreamRecord) -> bool {
    let is_wanted =
        |kind: &str| trigger.types.is_empty() || trigger.types.contains(&kind.to_ascii_lowercase());
    grid::event_type(&record.view).is_some_and(is_wanted)
}

/// Where records come from, for metadata.
#[derive(Clone, Debug)]
pub(crate) struct Origin {
    pub(crate) partition: u32,
    pub(crate) group: Arc<str>,
    pub(crate) hub: Arc<str>,
    pub(crate) host: Arc<str>,
}

/// A trigger's value and metadata.
pub(crate) struct TriggerData {
    pub(crate) value: Value,
    pub(crate) metadata: Vec<(String, Value)>,
    /// The same for binding expressions, and the record's own values.
    pub(crate) fields: Fields,
    pub(crate) body: Fields,
    /// The records, for a worker that takes them without conversion.
    pub(crate) events: Option<Arc<Events>>,
    /// The `traceparent` of a single record, under either of the names that SDKs use.
    pub(crate) trace_parent: Option<String>,
}

/// One record.
pub(crate) fn one(trigger: &StreamTrigger, origin: &Origin, record: &StreamRecord) -> TriggerData {
    let (value, metadata) = match trigger.kind {
        StreamKind::HubEvents if record.is_telemetry() => return telemetry_event(origin, record),
        StreamKind::HubEvents => {
            let data = ("data".to_owned(), Value::json(&grid::event_data(&origin.host, &record.view)));
            let source =
                GridSource { host: &origin.host, partition: origin.partition, offset: record.offset };
            (Value::json(&grid::grid_event(source, &record.view)), vec![data])
        }
        StreamKind::Twins => {
            (Value::json(&twin_change(&record.view)), record_metadata::of_one(origin, record))
        }
        StreamKind::ServiceBus => return service_bus_message(trigger, origin, record),
        StreamKind::Events => {
            (single_value(trigger.data_type, &record.view.body), record_metadata::of_one(origin, record))
        }
    };
    TriggerData { trace_parent: trace_parent(record), body: body_of(record), ..data(value, metadata) }
}

/// A record as a Service Bus message. Its metadata has no system properties, but binding expressions need the authenticated sender.
fn service_bus_message(trigger: &StreamTrigger, origin: &Origin, record: &StreamRecord) -> TriggerData {
    let given = data(single_value(trigger.data_type, &record.view.body), service_bus::of_one(origin, record));
    let (own, origin, copy) = (given.fields.clone(), origin.clone(), record.clone());
    let fields = Fields::later(move || {
        let mut of_event = record_metadata::fields(&record_metadata::of_one(&origin, &copy));
        let mut fields = own.get().clone();
        fields.extend(of_event.remove_entry("SystemProperties"));
        fields
    });
    TriggerData { trace_parent: trace_parent(record), body: body_of(record), fields, ..given }
}

/// A device's message as an Event Grid event.
fn telemetry_event(origin: &Origin, record: &StreamRecord) -> TriggerData {
    let message = Output::new(Message {
        origin: fleetline_routes::Origin::Devices,
        partition: PartitionId(origin.partition),
        offset: Offset(record.offset),
        enqueued: TimestampMs(record.enqueued_ms),
        record: record.view.clone(),
    });
    let source = GridSource { host: &origin.host, partition: origin.partition, offset: record.offset };
    let mut event = grid::grid_event(source, &record.view);
    event["eventType"] = TELEMETRY_TYPE.into();
    event["dataVersion"] = "".into();
    // This fails only for JSON that is nested too deeply or has a number out of range.
    event["data"] = serde_json::to_value(fleetline_routes::grid::message_data(&message))
        .unwrap_or_else(|_| json!({ "body": data_encoding::BASE64.encode(&record.view.body) }));
    let given = data(Value::json(&event), vec![("data".to_owned(), Value::json(&event["data"]))]);
    // Binding expressions can name the event's attributes, and the device.
    event["deviceId"] = record.device().into();
    let body = Fields::later(move || event.as_object().cloned().unwrap_or_default());
    TriggerData { trace_parent: trace_parent(record), body, ..given }
}

/// The records as AMQP messages, for a C# parameter of type `EventData` or `EventData[]`.
pub(crate) fn amqp(
    trigger: &StreamTrigger,
    parameter: &str,
    origin: &Origin,
    records: &[StreamRecord],
) -> TriggerData {
    let encode =
        |record: &StreamRecord| Bytes::from(encode_event(&record.view, record.offset, record.enqueued_ms));
    let mut given = match records {
        [record] if !trigger.many => TriggerData {
            trace_parent: trace_parent(record),
            body: body_of(record),
            ..data(Value::Bytes(encode(record)), record_metadata::of_one(origin, record))
        },
        _ => data(
            Value::BytesList(records.iter().map(encode).collect()),
            record_metadata::of_many(origin, records),
        ),
    };
    given.metadata.push(fleetline_worker::deferred(
        parameter,
        "AzureEventHubsEventData",
        "application/octet-stream",
    ));
    given
}

/// Several records.
pub(crate) fn many(trigger: &StreamTrigger, origin: &Origin, records: &[StreamRecord]) -> TriggerData {
    let value = match trigger.kind {
        StreamKind::Twins => {
            Value::json(&Json::Array(records.iter().map(|record| twin_change(&record.view)).collect()))
        }
        _ => many_values(trigger.data_type, records),
    };
    match trigger.kind {
        StreamKind::ServiceBus => data(value, service_bus::of_many(origin, records)),
        _ => data(value, record_metadata::of_many(origin, records)),
    }
}

fn data(value: Value, metadata: Vec<(String, Value)>) -> TriggerData {
    let copy = metadata.clone();
    let fields = Fields::later(move || record_metadata::fields(&copy));
    TriggerData { value, metadata, fields, body: Fields::default(), events: None, trace_parent: None }
}

/// The records for a worker that takes them without metadata; `None` if the trigger has to convert them. A function
/// that takes single records gets one.
pub(crate) fn events(
    trigger: &StreamTrigger,
    origin: &Origin,
    records: &[StreamRecord],
) -> Option<TriggerData> {
    if trigger.kind != StreamKind::Events {
        return None;
    }
    let body = |record: &StreamRecord| match trigger.data_type {
        DataType::Text => String::from_utf8_lossy(&record.view.body).into_owned().into(),
        _ => record.view.body.clone(),
    };
    let events = record_metadata::events(records, body);
    let single = records.first().filter(|_| !trigger.many);
    let (copies, of_many, origin, partition) =
        (records.to_vec(), trigger.many, origin.clone(), origin.partition);
    let fields = Fields::later(move || {
        record_metadata::fields(&match copies.first().filter(|_| !of_many) {
            Some(record) => record_metadata::of_one(&origin, record),
            None => record_metadata::of_many(&origin, &copies),
        })
    });
    Some(TriggerData {
        value: Value::Null,
        metadata: Vec::new(),
        fields,
        body: single.map(body_of).unwrap_or_default(),
        trace_parent: single.and_then(trace_parent),
        events: Some(Arc::new(Events { partition, events })),
    })
}

fn trace_parent(record: &StreamRecord) -> Option<String> {
    let found = ["traceparent", "Diagnostic-Id"].iter().find_map(|name| record.property(name))?;
    String::from_utf8(found.into()).ok()
}

/// The record's own values, if it is a JSON object.
fn body_of(record: &StreamRecord) -> Fields {
    let body = record.view.body.clone();
    Fields::later(move || serde_json::from_slice(&body).unwrap_or_default())
}

/// The JSON unchanged, if it is valid.
fn raw_json(body: &[u8]) -> Option<&RawValue> {
    serde_json::from_slice(body).ok()
}

fn single_value(data_type: DataType, body: &Bytes) -> Value {
    match data_type {
        DataType::Binary => Value::Bytes(body.clone()),
        DataType::Text => Value::Text(String::from_utf8_lossy(body).into_owned()),
        DataType::Any if raw_json(body).is_some() => Value::Json(body.clone()),
        DataType::Any => match std::str::from_utf8(body) {
            Ok(text) => Value::Text(text.to_owned()),
            Err(_) => Value::Bytes(body.clone()),
        },
    }
}

fn many_values(data_type: DataType, records: &[StreamRecord]) -> Value {
    let bodies = || records.iter().map(|record| &record.view.body);
    let texts = || bodies().map(|body| String::from_utf8_lossy(body).into_owned()).collect();
    match data_type {
        DataType::Binary => Value::BytesList(bodies().cloned().collect()),
        DataType::Text => Value::TextList(texts()),
        DataType::Any => {
            let raw: Option<Vec<&RawValue>> = bodies().map(|body| raw_json(body)).collect();
            if let Some(text) = raw.and_then(|raw| serde_json::to_vec(&raw).ok()) {
                return Value::Json(text.into());
            }
            if bodies().all(|body| std::str::from_utf8(body).is_ok()) {
                Value::TextList(texts())
            } else {
                Value::BytesList(bodies().cloned().collect())
            }
        }
    }
}

#[cfg(test)]
mod tests;

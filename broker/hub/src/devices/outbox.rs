//! Turns the events in a partition's outbox into a batch for its stream.
//!
//! Invariant: the outbox never stalls. An event that is too large for a batch would block all later events. So it
//! becomes a truncated record, with its device, its properties and the names of the omitted parts.
//!
//! The partition's leader appends the batches, and `fleetline_devices` defines the events.

use bytes::Bytes;
use fleetline_batch::limits::{DEVICE_ID_BYTES_MAX, PROPERTIES_MAX, PROPERTY_BYTES_MAX};
use fleetline_batch::{BatchBuilder, Compression, Producer, PushError, RecordRef};
use fleetline_devices::{EventRow, OUTBOX_PRODUCER, Property};
use fleetline_types::{ProducerId, TimestampMs, mutant};
use serde_json::{Map, Value};

/// The property that lists the omitted parts of a truncated event, separated by commas: `$metadata`, `body`,
/// `properties` or `device`.
pub const CUT_PROPERTY: &str = "iothub-event-cut";
/// The bytes of each kind of property that a truncated event keeps. This is more than any message can have.
const PROPERTIES_BYTES_MAX: usize = 300 << 10;
/// The maximum size of a body that is reduced to its summary.
const SUMMARY_BYTES_MAX: usize = 16 << 10;

/// Shortens a body, if this method applies to it.
type Shorten = fn(&Bytes) -> Option<Bytes>;

/// A batch with as many events as fit, and at least one. Its sequence numbers start at `first`. Returns `None` only if
/// there are no events.
pub fn events_batch(first: u64, events: &[EventRow]) -> Option<Bytes> {
    let mut builder = BatchBuilder::default();
    for event in events {
        let pushed = match push_event(&mut builder, event) {
            Err(error)
                if error != PushError::Full
                    && !mutant("an event that fits no record stops the partition") =>
            {
                push_cut(&mut builder, event, &error)
            }
            pushed => pushed,
        };
        // The next batch begins with it.
        if pushed.is_err() {
            break;
        }
    }
    let producer = Producer { id: ProducerId(OUTBOX_PRODUCER), epoch: 1, first_sequence: first };
    builder.finish(producer, Compression::None)
}

/// Adds an event to a batch.
///
/// # Errors
/// When it doesn't fit.
pub fn push_event(builder: &mut BatchBuilder, event: &EventRow) -> Result<(), PushError> {
    let system: Vec<(u8, &[u8])> =
        event.system.iter().map(|row| (row.id as u8, row.value.as_bytes())).collect();
    let properties: Vec<(&[u8], &[u8])> =
        event.properties.iter().map(|row| (row.name.as_bytes(), row.value.as_bytes())).collect();
    builder.push(&RecordRef {
        device: event.device.as_bytes(),
        time: TimestampMs(event.time_ms),
        endpoints: event.endpoints,
        system: &system,
        properties: &properties,
        body: &event.body,
    })
}

/// Adds as much as possible of an event that is too large for any batch.
///
/// # Errors
/// [`PushError::Full`].
fn push_cut(builder: &mut BatchBuilder, event: &EventRow, error: &PushError) -> Result<(), PushError> {
    let (kept, mut cut) = within_limits(event);
    let bodies: [(&str, Shorten); 3] = [
        ("", |body| Some(body.clone())),
        ("$metadata", without_metadata),
        ("body", |body| Some(summary(body))),
    ];
    for (what, shorten) in bodies {
        let Some(body) = shorten(&event.body) else { continue };
        let named = [cut.as_slice(), &[what]].concat().join(",");
        let value = named.trim_matches(',').to_owned();
        let mut record = EventRow { body, ..kept.clone() };
        record.properties.push(Property { name: CUT_PROPERTY.to_owned(), value });
        match push_event(builder, &record) {
            Err(PushError::Full) => return Err(PushError::Full),
            Err(_) => {}
            Ok(()) => {
                cut.push(what);
                metrics::counter!("fleetline_events_cut_total").increment(1);
                tracing::warn!(device = event.device, %error, ?cut, "an event was too large for a record");
                return Ok(());
            }
        }
    }
    unreachable!("invariant: the rest of an event has less than a batch has room for")
}

/// The event with its device ID and properties cut to the limits of a record, and the names of the parts that were
/// cut.
fn within_limits(event: &EventRow) -> (EventRow, Vec<&'static str>) {
    let mut kept = event.clone();
    let end = kept.device.floor_char_boundary(DEVICE_ID_BYTES_MAX);
    kept.device.truncate(end);
    let mut bytes = (0, 0);
    let fits = |sum: &mut usize, longest: usize, both: usize| {
        let fits = longest <= PROPERTY_BYTES_MAX && *sum + both <= PROPERTIES_BYTES_MAX;
        *sum += if fits { both } else { 0 };
        fits
    };
    kept.system.retain(|row| fits(&mut bytes.0, row.value.len(), row.value.len()));
    kept.properties.retain(|row| {
        let name = row.name.len();
        let value = row.value.len();
        fits(&mut bytes.1, name.max(value), name + value)
    });
    kept.system.truncate(PROPERTIES_MAX);
    // Leave room for `CUT_PROPERTY`.
    kept.properties.truncate(PROPERTIES_MAX - 1);
    let mut cut = Vec::new();
    if kept.device != event.device {
        cut.push("device");
    }
    if (kept.system.len(), kept.properties.len()) != (event.system.len(), event.properties.len()) {
        cut.push("properties");
    }
    (kept, cut)
}

/// The body of a twin event without its timestamps, which are most of its size.
fn without_metadata(body: &Bytes) -> Option<Bytes> {
    fn strip(members: &mut Map<String, Value>) {
        members.remove("$metadata");
        members.values_mut().filter_map(Value::as_object_mut).for_each(strip);
    }
    let mut members: Map<String, Value> = serde_json::from_slice(body).ok()?;
    strip(&mut members);
    serde_json::to_vec(&members).ok().map(Bytes::from)
}

/// The body's top-level scalars, such as versions and names, which let a reader fetch the whole document.
fn summary(body: &Bytes) -> Bytes {
    let Ok(mut members) = serde_json::from_slice::<Map<String, Value>>(body) else { return Bytes::new() };
    let mut bytes = 2;
    members.retain(|name, value| {
        let is_small = !value.is_object() && !value.is_array();
        bytes += if is_small { name.len() + value.to_string().len() + 4 } else { 0 };
        is_small && bytes <= SUMMARY_BYTES_MAX
    });
    serde_json::to_vec(&members).map(Bytes::from).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use fleetline_batch::BatchReader;
    use fleetline_devices::SystemPropertyRow;
    use serde_json::json;

    use super::*;

    fn event(device: &str, body: impl Into<Bytes>) -> EventRow {
        let properties = vec![Property { name: "opType".into(), value: "updateTwin".into() }];
        EventRow { device: device.into(), body: body.into(), properties, ..EventRow::default() }
    }

    /// A twin change with `values` strings of `text` bytes each.
    fn twin(values: usize, text: usize) -> EventRow {
        let names = || (0..values).map(|number| format!("{number}"));
        let texts: Map<String, Value> = names().map(|name| (name, json!("x".repeat(text)))).collect();
        let times: Map<String, Value> =
            names().map(|name| (name, json!({ "$lastUpdated": "2026-12-21T10:00:00.0000000Z" }))).collect();
        let mut reported = texts;
        reported.insert("$metadata".into(), times.into());
        let body = json!({ "version": 7, "properties": { "reported": reported } });
        event("pump", body.to_string())
    }

    /// The device, the omitted parts and the body of each record in the batch.
    fn records(first: u64, events: &[EventRow]) -> Vec<(String, String, Bytes)> {
        let batch = events_batch(first, events).expect("the outbox moves");
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let record = |record: fleetline_batch::RecordView| {
            let cut = record.properties().find(|(name, _)| *name == CUT_PROPERTY.as_bytes());
            (
                text(&record.device),
                cut.map(|(_, value)| text(&value)).unwrap_or_default(),
                record.body.clone(),
            )
        };
        BatchReader::new(batch).unwrap().map(|found| record(found.unwrap())).collect()
    }

    /// An oversized event becomes a record that names its omitted parts, and later events follow it.
    #[test]
    fn an_oversized_event_does_not_stall_the_outbox() {
        let after = event("valve", "{}");
        let found = records(5, &[twin(17_000, 0), after.clone()]);
        let lines: Vec<_> = found.iter().map(|(device, cut, _)| (device.as_str(), cut.as_str())).collect();
        assert_eq!(lines, [("pump", "$metadata"), ("valve", "")]);
        let body: Value = serde_json::from_slice(&found[0].2).unwrap();
        assert_eq!(body["properties"]["reported"].as_object().unwrap().len(), 17_000);
        // The values alone are too large.
        let found = records(5, &[twin(3000, 500), after]);
        assert_eq!(found[0], ("pump".into(), "body".into(), Bytes::from_static(b"{\"version\":7}")));
        assert_eq!(found.len(), 2);
    }

    /// Every other limit of a record truncates the event too.
    #[test]
    fn every_record_limit_truncates_an_event() {
        let long = |bytes: usize| "y".repeat(bytes);
        let property = |name: &str, value: String| Property { name: name.into(), value };
        let many = |count: usize| (0..count).map(|at| property(&at.to_string(), long(60_000))).collect();
        let system = |id| SystemPropertyRow { id, value: long(60_000) };
        let whole = event("pump", "body");
        let cases = [
            (EventRow { device: long(600), ..whole.clone() }, "device", "body"),
            (
                EventRow { properties: vec![property("k", long(70_000))], ..whole.clone() },
                "properties",
                "body",
            ),
            (EventRow { properties: many(300), ..whole.clone() }, "properties", "body"),
            (
                EventRow { properties: many(300), body: long(2 << 20).into(), ..whole.clone() },
                "properties,body",
                "",
            ),
            (EventRow { system: (1..=40).map(system).collect(), ..whole }, "properties", "body"),
        ];
        for (event, cut, body) in cases {
            let found = records(1, &[event]);
            assert_eq!((found[0].1.as_str(), &found[0].2[..]), (cut, body.as_bytes()));
        }
    }

    /// A full batch truncates nothing, because the next batch has room.
    #[test]
    fn a_full_batch_truncates_no_event() {
        let half = event("pump", "z".repeat(600_000));
        let found = records(1, &[half.clone(), half]);
        assert_eq!((found.len(), found[0].1.as_str()), (1, ""));
        assert!(events_batch(1, &[]).is_none());
    }
}

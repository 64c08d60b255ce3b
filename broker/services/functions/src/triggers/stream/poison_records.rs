//! Records that a function could not process: they go back into the stream, marked, so that nothing is lost
//! and no trigger gets them again.
//!
//! ```text
//! message source  functionPoison
//! properties      iothub-poison-function, -reason, -offset, -partition, -count, -enqueued; -key of no device's record;
//!                 -stream of a record from a named stream; then the record's own, as far as they fit
//! body            the record's own, cut to what fits (then iothub-poison-cut is set)
//! ```
//!
//! A batch with more records than [`RECORDS_MAX`] is one poison record that names their range: the
//! records themselves stay readable at their offsets for as long as the stream keeps them.

use fleetline_bindings::records::POISON_SOURCE;
use fleetline_devices::level_limits::PROPERTIES_MAX;
use fleetline_devices::{Emit, EventRow, Op, Property, SystemPropertyRow, endpoints};
use fleetline_iothub::bag::SystemProperty;
use fleetline_iothub::time::format_time;
use fleetline_types::PartitionId;

use crate::bindings::records::StreamRecord;

/// Records of a batch that become a poison record each; all have to fit into one commit.
const RECORDS_MAX: usize = 200;
/// Bytes of all bodies together, for the same reason.
const BODIES_MAX: usize = 2 << 20;
/// Bytes of one body.
const BODY_MAX: usize = 128 << 10;
/// Bytes that encoding adds to a property.
const PROPERTY_OVERHEAD: usize = 12;
/// Bytes of the reason.
const REASON_MAX: usize = 1024;

/// The events that a commit has to put into the stream for these records.
pub(crate) fn emits(
    origin: &str,
    partition: PartitionId,
    records: &[StreamRecord],
    reason: &str,
    now_ms: u64,
) -> Vec<Op> {
    if records.len() > RECORDS_MAX {
        return vec![event(origin, partition, &records[0], records.len(), reason, 0, now_ms)];
    }
    let body_max = (BODIES_MAX / records.len().max(1)).min(BODY_MAX);
    records.iter().map(|record| event(origin, partition, record, 1, reason, body_max, now_ms)).collect()
}

/// Adds the name of the named stream that the record of a poison record is in.
pub(crate) fn of_stream(mut op: Op, stream: &str) -> Op {
    if let Op::Emit(Emit { event }) = &mut op {
        event.properties.push(Property { name: "iothub-poison-stream".to_owned(), value: stream.to_owned() });
    }
    op
}

fn event(
    origin: &str,
    partition: PartitionId,
    record: &StreamRecord,
    count: usize,
    reason: &str,
    body_max: usize,
    now_ms: u64,
) -> Op {
    let body = record.view.body.slice(..record.view.body.len().min(body_max));
    let mut properties = vec![
        ("iothub-poison-function", origin.to_owned()),
        ("iothub-poison-reason", cut(reason)),
        ("iothub-poison-offset", record.offset.to_string()),
        ("iothub-poison-partition", partition.index().to_string()),
        ("iothub-poison-count", count.to_string()),
        ("iothub-poison-enqueued", format_time(record.enqueued_ms)),
    ];
    // A partition key that isn't a device ID must not be presented as a device ID.
    let device = record.device().unwrap_or_else(|| {
        properties.push(("iothub-poison-key", cut(&record.key())));
        format!("functions/{origin}")
    });
    if body.len() < record.view.body.len() {
        properties.push(("iothub-poison-cut", record.view.body.len().to_string()));
    }
    let copied = [SystemProperty::ContentType, SystemProperty::ContentEncoding, SystemProperty::MessageId];
    let copied = record.view.system().filter(|(id, _)| copied.iter().any(|kept| kept.number() == *id));
    let mut system: Vec<SystemPropertyRow> = copied
        .map(|(id, value)| SystemPropertyRow { id: id.into(), value: cut(&String::from_utf8_lossy(&value)) })
        .collect();
    let source = SystemProperty::MessageSource.number().into();
    system.push(SystemPropertyRow { id: source, value: POISON_SOURCE.to_owned() });
    let property = |(name, value): (&str, String)| Property { name: name.to_owned(), value };
    let mut properties: Vec<Property> = properties.into_iter().map(property).collect();
    // `of_stream` may add another property.
    let room = PROPERTIES_MAX - properties.len() - 1;
    properties.extend(own_properties(record, body_max / 4).take(room));
    Op::Emit(Emit {
        event: EventRow { device, time_ms: now_ms, system, properties, body, endpoints: endpoints::EVENTS },
    })
}

/// The application properties of a record that fit into `bytes`. A sender can't set the hub's description of the failure.
fn own_properties(record: &StreamRecord, mut bytes: usize) -> impl Iterator<Item = Property> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let all = record
        .view
        .property_slices()
        .map(move |(name, value)| Property { name: text(name), value: text(value) });
    all.filter(move |property| {
        let size = property.name.len() + property.value.len() + PROPERTY_OVERHEAD;
        let is_kept = size <= bytes && !property.name.to_ascii_lowercase().starts_with("iothub-poison-");
        if is_kept {
            bytes -= size;
        }
        is_kept
    })
}

fn cut(text: &str) -> String {
    text[..text.floor_char_boundary(REASON_MAX)].to_owned()
}

//! The metadata with which a Service Bus trigger presents records as messages.
//!
//! Python tells one message from many by whether `UserProperties` or `UserPropertiesArray` is present. It turns a null into the
//! text `None`, so a single message omits the values that it doesn't have.
//!
//! Called by `records`. Not here: locks and settling, which streams don't have.

use bytes::Bytes;
use fleetline_iothub::bag::{KafkaParts, SystemProperty};
use fleetline_iothub::time::format_time;
use fleetline_worker::Value;
use serde_json::{Map, Value as Json};

use crate::bindings::record_metadata::for_each_system_property;
use crate::bindings::records::{Origin, StreamRecord};
use crate::ids::guid_of;

const DELIVERY_COUNT: &str = "DeliveryCount";

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn fields(origin: &Origin, record: &StreamRecord) -> Vec<(&'static str, Json)> {
    let system = |wanted: SystemProperty| {
        record.view.system_slices().find(|(id, _)| *id == wanted.number()).map(|(_, value)| text(value))
    };
    let enqueued = format_time(record.enqueued_ms);
    let mut properties: Map<String, Json> = KafkaParts::new(record.view.system_slices())
        .whole_properties(record.view.properties())
        .map(|(name, value)| (text(&name), Json::from(text(&value))))
        .collect();
    // IoT Hub sends its own properties, such as the device ID, as application properties.
    for_each_system_property(record, &Bytes::from(enqueued.clone()), |name, value| {
        if name.starts_with("iothub-") {
            properties.insert(name.to_owned(), Json::from(text(&value)));
        }
    });
    let place = format!("{}/{}/{}/{}", origin.hub, origin.partition, record.offset, record.enqueued_ms);
    let id = guid_of(&["message", place.as_str()]);
    let key = Json::from(Some(record.key()).filter(|key| !key.is_empty()));
    vec![
        ("MessageId", Json::from(system(SystemProperty::MessageId).unwrap_or_else(|| id.clone()))),
        ("CorrelationId", Json::from(system(SystemProperty::CorrelationId))),
        ("ContentType", Json::from(system(SystemProperty::ContentType))),
        (DELIVERY_COUNT, Json::from(1)),
        ("EnqueuedTimeUtc", Json::from(enqueued)),
        ("SequenceNumber", Json::from(record.offset)),
        ("LockToken", Json::from(id)),
        ("PartitionKey", key.clone()),
        ("SessionId", key),
        ("ApplicationProperties", Json::Object(properties.clone())),
        ("UserProperties", Json::Object(properties)),
    ]
}

/// The metadata of one message.
pub(crate) fn of_one(origin: &Origin, record: &StreamRecord) -> Vec<(String, Value)> {
    let present = fields(origin, record).into_iter().filter(|(_, value)| !value.is_null());
    present.map(|(name, value)| (name.to_owned(), Value::json(&value))).collect()
}

/// The metadata of several messages: one array for each value.
pub(crate) fn of_many(origin: &Origin, records: &[StreamRecord]) -> Vec<(String, Value)> {
    let mut arrays: Vec<(&str, Vec<Json>)> = Vec::new();
    for record in records {
        for (index, (name, value)) in fields(origin, record).into_iter().enumerate() {
            match arrays.get_mut(index) {
                Some((_, array)) => array.push(value),
                None => arrays.push((name, vec![value])),
            }
        }
    }
    arrays
        .into_iter()
        .map(|(name, array)| (format!("{name}Array"), Value::json(&Json::Array(array))))
        .collect()
}

/// Tells a repeated invocation how often its messages have been delivered, including this time.
pub(crate) fn set_delivery_count(metadata: &mut [(String, Value)], count: u32) {
    for (name, value) in metadata.iter_mut().filter(|(name, _)| name.starts_with(DELIVERY_COUNT)) {
        if name.as_str() == DELIVERY_COUNT {
            *value = Value::json(&Json::from(count));
        } else if let Value::Json(array) = value {
            let messages = serde_json::from_slice::<Vec<u32>>(array).map_or(0, |counts| counts.len());
            *value = Value::json(&Json::from(vec![count; messages]));
        }
    }
}

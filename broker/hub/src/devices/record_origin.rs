//! The system properties (stamps) that the hub adds to a record, and how to derive the record's sender from them.
//!
//! The key of a device's record is the device ID. Other producers choose their keys freely, so a key proves nothing.
//! Only the stamps do, because no client can set them: [`check_unstamped`] checks native batches, and the AMQP and
//! HTTP front ends build the records themselves.

use bytes::Bytes;
use fleetline_batch::limits::DEVICE_ID_BYTES_MAX;
use fleetline_batch::{BatchReader, RecordView};
use fleetline_iothub::bag::SystemProperty;

use crate::stream::HubError;

pub use fleetline_routes::stamps::{TOPICS_SOURCE, auth_method, sender};

/// The message source of records that functions have written.
pub const OUTPUT_SOURCE: &str = "functionOutput";
/// The application property that lists a record's event hubs, separated by commas. Without it, the record belongs to
/// the hub's whole stream.
pub const EVENT_HUB_PROPERTY: &str = "iothub-event-hub";

/// The properties that only the hub sets: a record's sender, its authentication, its source and its position.
const STAMPS: [SystemProperty; 8] = [
    SystemProperty::ConnectionDeviceId,
    SystemProperty::ConnectionModuleId,
    SystemProperty::ConnectionAuthMethod,
    SystemProperty::ConnectionGenerationId,
    SystemProperty::MessageSource,
    SystemProperty::EnqueuedTime,
    SystemProperty::DeliveryCount,
    SystemProperty::SequenceNumber,
];

/// A record's event hubs, separated by commas. They come from the setting `topic-streams` or from a function's output.
/// Returns `None` for a record of the whole stream.
pub fn event_hubs(record: &RecordView) -> Option<Bytes> {
    let source = SystemProperty::MessageSource.number();
    let is_own =
        |value: &Bytes| [TOPICS_SOURCE, OUTPUT_SOURCE].iter().any(|own| value.as_ref() == own.as_bytes());
    record.system().find(|(number, value)| *number == source && is_own(value))?;
    record
        .properties()
        .find(|(name, _)| name.as_ref() == EVENT_HUB_PROPERTY.as_bytes())
        .map(|(_, value)| value)
}

/// Whether a record is for the event hub of this name.
pub fn is_for(hubs: &[u8], name: &str) -> bool {
    hubs.split(|byte| *byte == b',').any(|hub| hub == name.as_bytes())
}

/// Refuses a client's batch if it has properties or keys that only the hub may set.
///
/// # Errors
/// A record has a stamp, or a key that only an MQTT topic may have.
pub fn check_unstamped(batch: &Bytes) -> Result<(), HubError> {
    // An unreadable batch is refused by the leader, or stops every reader before it reaches a stamp.
    let Ok(records) = BatchReader::new(batch.clone()) else { return Ok(()) };
    if records.longest_key() > DEVICE_ID_BYTES_MAX {
        return Err(HubError::Invalid(format!("a key has at most {DEVICE_ID_BYTES_MAX} bytes")));
    }
    let is_stamp = |number: u8| STAMPS.iter().any(|stamp| stamp.number() == number);
    if records.has(|_, mut numbers| Iterator::any(&mut numbers, is_stamp)) {
        Err(HubError::Invalid(
            "a client can't set the system properties that identify a record's sender".to_owned(),
        ))
    } else {
        Ok(())
    }
}

/// The stamps of a connection's records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stamps {
    /// The identity's generation.
    pub generation: String,
    /// The authentication method, from `fleetline_devices::Proof::method`.
    pub method: &'static str,
    /// Its module, or empty.
    pub module: String,
    /// The model that it announced, or empty.
    pub model: String,
}

impl Stamps {
    /// The maximum number of properties from [`Stamps::properties`].
    pub const COUNT_MAX: usize = 4;

    /// The system properties in their stored form, and the number of array entries that are used.
    pub fn properties(&self) -> ([(u8, &[u8]); Stamps::COUNT_MAX], usize) {
        let mut stamps = [
            (SystemProperty::ConnectionGenerationId.number(), self.generation.as_bytes()),
            (SystemProperty::ConnectionAuthMethod.number(), self.method.as_bytes()),
            (0, &[][..]),
            (0, &[][..]),
        ];
        let mut count = 2;
        let optional =
            [(SystemProperty::ConnectionModuleId, &self.module), (SystemProperty::ModelId, &self.model)];
        for (property, value) in optional.into_iter().filter(|(_, value)| !value.is_empty()) {
            stamps[count] = (property.number(), value.as_bytes());
            count += 1;
        }
        (stamps, count)
    }
}

#[cfg(test)]
mod tests {
    use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};

    use super::*;

    fn batch(device: &str, system: &[(SystemProperty, &str)], compression: Compression) -> Bytes {
        let system: Vec<(u8, &[u8])> =
            system.iter().map(|(id, value)| (id.number(), value.as_bytes())).collect();
        let mut builder = BatchBuilder::default();
        // Stamps are also found after a record that has none.
        builder.push(&RecordRef { device: b"other", body: &[7; 300], ..RecordRef::default() }).unwrap();
        builder
            .push(&RecordRef { device: device.as_bytes(), system: &system, ..RecordRef::default() })
            .unwrap();
        builder.finish(Producer::default(), compression).unwrap()
    }

    /// A key alone identifies no sender, and a client's own stamps are refused.
    #[test]
    fn only_stamps_identify_the_sender() {
        use SystemProperty::*;
        type Row<'a> = (&'a str, &'a [(SystemProperty, &'a str)], Option<&'a str>, bool);
        let rows: [Row<'_>; 9] = [
            ("status", &[(MessageSource, TOPICS_SOURCE)], None, false),
            ("d", &[], None, true),
            ("d", &[(MessageId, "1"), (ContentType, "text/plain")], None, true),
            ("d", &[(MessageId, "1"), (ConnectionAuthMethod, "s")], Some("d"), false),
            ("d", &[(MessageSource, "twinChangeEvents")], Some("d"), false),
            ("key", &[(ConnectionDeviceId, "d")], Some("d"), false),
            ("functions/app/f", &[(MessageSource, "functionOutput")], None, false),
            ("", &[(MessageSource, "functionOutput")], None, false),
            ("d", &[(ConnectionModuleId, "m")], None, false),
        ];
        for (key, system, expected, is_taken) in rows {
            for compression in [Compression::None, Compression::Lz4] {
                let batch = batch(key, system, compression);
                assert_eq!(check_unstamped(&batch).is_ok(), is_taken, "{key} {system:?}");
                let record = BatchReader::new(batch).unwrap().nth(1).unwrap().unwrap();
                assert_eq!(sender(&record).as_deref(), expected.map(str::as_bytes), "{key} {system:?}");
            }
        }
    }

    /// An empty module or model is omitted.
    #[test]
    fn empty_optional_stamps_are_omitted() {
        let ids = |module: &str, model: &str| {
            let stamps =
                Stamps { generation: "g".into(), method: "s", module: module.into(), model: model.into() };
            let (rows, count) = stamps.properties();
            rows[..count].iter().map(|(id, _)| *id).collect::<Vec<u8>>()
        };
        assert_eq!(ids("", "").len(), 2);
        assert_eq!(ids("m", "").last(), Some(&SystemProperty::ConnectionModuleId.number()));
        assert_eq!(ids("", "dtmi:a;1").last(), Some(&SystemProperty::ModelId.number()));
        assert_eq!(ids("m", "dtmi:a;1").len(), 4);
    }
}

//! Where the copy of an MQTT message in a stream has its topic.
//!
//! The copy's key is the topic. Clients of streams accept keys of only [`DEVICE_ID_BYTES_MAX`] bytes, so a long topic is cut
//! there, and the copy's last property [`TOPIC_PROPERTY`] has all of it.

use fleetline_batch::RecordView;
use fleetline_batch::limits::DEVICE_ID_BYTES_MAX;

use crate::message::TOPIC_BYTES_MAX;

/// The application property with a topic of more than [`TOPIC_BYTES_MAX`] bytes.
pub const TOPIC_PROPERTY: &str = "mqtt-topic";

/// The key of a copy.
pub fn key(topic: &str) -> &str {
    &topic[..topic.floor_char_boundary(DEVICE_ID_BYTES_MAX)]
}

/// The property that a copy needs after those of its message, if any.
pub fn property(topic: &str) -> Option<(&[u8], &[u8])> {
    (topic.len() > TOPIC_BYTES_MAX).then_some((TOPIC_PROPERTY.as_bytes(), topic.as_bytes()))
}

/// The topic of a copy.
pub fn topic(copy: &RecordView) -> &[u8] {
    if copy.device.len() <= TOPIC_BYTES_MAX {
        return &copy.device;
    }
    let whole = copy.property_slices().filter(|(name, _)| *name == TOPIC_PROPERTY.as_bytes()).last();
    whole.map_or(&copy.device[..], |(_, topic)| topic)
}

#[cfg(test)]
mod tests {
    use fleetline_batch::{BatchBuilder, RecordRef};

    use super::*;

    #[test]
    fn a_copy_fits_a_stream_and_keeps_its_whole_topic() {
        for whole in ["a/b".to_owned(), "€".repeat(160), "€".repeat(2000)] {
            let forged = (TOPIC_PROPERTY.as_bytes(), &b"other"[..]);
            let properties: Vec<_> = [forged].into_iter().chain(property(&whole)).collect();
            let copy =
                RecordRef { device: key(&whole).as_bytes(), properties: &properties, ..RecordRef::default() };
            BatchBuilder::default().push(&copy).unwrap();
            assert_eq!(topic(&copy.alone().unwrap()), whole.as_bytes());
        }
    }
}

//! The documents with the Sparkplug birth messages of a topic partition, and the birth messages in the log.
//!
//! A sender is an edge node or a device. It gets a new version only if its birth message declares other metrics or is the
//! first after a restore, so reconnecting stores nothing.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use fleetline_batch::RecordView;
use fleetline_devices::after_restore::documents::Offsets;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_routes::Birth;
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::{Codec, Table};
use fleetline_topics::message::RETAINED;
use fleetline_topics::sparkplug::{CERTIFICATES, is_birth};
use fleetline_types::{Offset, PartitionId};
use serde::{Deserialize, Serialize};

/// The first record that the recorder hasn't read. Each write of the other documents is guarded by this document.
pub(crate) const POSITION: Table<u64> = Table::new("route-births/position", Codec::json());
pub(super) const POSITION_KEY: &str = "";
/// The key is the [`digest`] of the sender's birth topic.
pub(crate) const SENDERS: Table<Sender> = Table::new("route-births/sender/", Codec::json());
/// The stored form of each [`Birth`], in pieces that fit into a document. The key is `<sender>/<version>-<piece>`.
pub(crate) const PARTS: Table<Bytes> = Table::new("route-births/metrics/", Codec::RAW);
pub(super) const PART_BYTES: usize = 60 << 10;
/// The retained messages of the MQTT broker, by topic. They include a copy of each sender's latest birth message.
pub(super) const RETAINED_MESSAGES: Table<Bytes> = Table::new(RETAINED, Codec::RAW);

/// The birth messages of one sender, from the oldest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sender {
    pub(super) versions: Vec<Version>,
}

/// The metrics of a sender from one record up to the next version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Version {
    pub(super) number: u64,
    pub(super) from: u64,
    /// The size and the [`digest`] of the stored form. That form is empty if the metrics aren't known.
    pub(super) bytes: usize,
    pub(super) digest: String,
}

impl Sender {
    pub(super) fn at(&self, offset: Offset) -> Option<&Version> {
        self.versions.iter().rfind(|version| version.from <= offset.0)
    }

    /// Whether the oldest version applies to no record from `start` on.
    pub(super) fn has_expired_version(&self, start: Offset) -> bool {
        self.versions.get(1).is_some_and(|second| second.from <= start.0)
    }
}

impl Version {
    /// Whether the birth message with this payload has the same metrics.
    pub(super) fn is_declared_by(&self, payload: &Bytes) -> bool {
        Birth::of_payload(payload).is_ok_and(|birth| digest(&birth.encode()) == self.digest)
    }

    /// The keys of its documents in [`PARTS`].
    pub(super) fn keys(&self, sender: &str) -> Vec<String> {
        (0..self.bytes.div_ceil(PART_BYTES)).map(|part| format!("{sender}/{}-{part}", self.number)).collect()
    }

    /// `None` if the metrics aren't known, or if their documents were deleted meanwhile.
    pub(super) async fn read(
        &self,
        devices: &dyn DeviceHub,
        partition: PartitionId,
        sender: &str,
    ) -> Result<Option<Arc<Birth>>, HubError> {
        let mut encoded = Vec::new();
        for key in self.keys(sender) {
            let part = PARTS.get(devices, partition, &key).await.map_err(hub_error)?;
            encoded.extend_from_slice(&part.value.unwrap_or_default());
        }
        Ok(Birth::decode(&encoded).filter(|_| digest(&encoded) == self.digest).map(Arc::new))
    }
}

/// The first 144 bits of SHA-256, as 24 characters.
pub(super) fn digest(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(&ring::digest::digest(&ring::digest::SHA256, bytes).as_ref()[..18])
}

/// The birth topic, if the record is a birth message or its retained copy.
///
/// The copy counts because it is always stored. A birth message at QoS 0 is stored only if a route's filter matches it.
pub(super) fn birth_in(record: &RecordView) -> Option<&str> {
    let topic = std::str::from_utf8(&record.device).ok()?;
    let topic = topic.strip_prefix(CERTIFICATES).unwrap_or(topic);
    (is_birth(topic) && !record.body.is_empty()).then_some(topic)
}

pub(crate) fn position_after_restore(
    value: &Bytes,
    partition: PartitionId,
    offsets: &dyn Offsets,
) -> Option<Bytes> {
    let next: u64 = serde_json::from_slice(value).ok()?;
    // A position before the start of the log stays there, so that the recorder notices the records that it has missed.
    let stays = offsets.record(partition.0, next) == Some(next);
    let next = if stays { next } else { offsets.position(partition.0, next) };
    Some(next.to_string().into())
}

/// Converts the offset that follows a record. If retention has deleted that record, the offset stays, as those of retained
/// copies and dead letters do. So birth messages and losses keep their order.
pub(super) fn boundary_after_restore(offset: u64, partition: PartitionId, offsets: &dyn Offsets) -> u64 {
    let Some(before) = offset.checked_sub(1) else { return offset };
    let before = offsets.applied_record(partition.0, before);
    before.map_or_else(|| offsets.boundary(partition.0, offset), |before| before + 1)
}

pub(crate) fn sender_after_restore(
    value: &Bytes,
    partition: PartitionId,
    offsets: &dyn Offsets,
) -> Option<Bytes> {
    let mut sender: Sender = serde_json::from_slice(value).ok()?;
    for version in &mut sender.versions {
        version.from = boundary_after_restore(version.from, partition, offsets);
    }
    serde_json::to_vec(&sender).ok().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_of_a_sender_is_pinned() {
        assert_eq!(digest(b"spBv1.0/g/NBIRTH/e"), "S4Eftc-4K33eW209nikwv1cz");
    }
}

//! Turns outputs into Kafka records, with one record batch for each partition of the topic.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_kafka::{BatchWriter, partition_for_key};
use fleetline_routes::{Origin, Output, Position};

use crate::destination::Batch;

/// The start of the names of the headers that the hub sets. An application property can't have such a name.
const HUB_HEADERS: &str = "fleetline-";

/// The records for one partition of the topic.
pub(super) struct Part {
    pub(super) partition: usize,
    /// One record batch.
    pub(super) records: Bytes,
    /// The position after the last output in `records`.
    pub(super) last: Position,
}

impl Part {
    /// The partition's index in requests.
    pub(super) fn index(&self) -> i32 {
        self.partition as i32
    }
}

/// Splits a batch by partition, and leaves out the outputs up to the `accepted` position of each partition.
///
/// A key selects the same partition as in Kafka's Java producer. Outputs without a key follow their source partition, which
/// keeps their order.
pub(super) fn split(batch: Batch<'_>, partitions: usize, accepted: &BTreeMap<usize, Position>) -> Vec<Part> {
    let mut writers: BTreeMap<usize, (BatchWriter, Position)> = BTreeMap::new();
    for output in batch.outputs {
        let key = output.message.kafka_parts().key(output.message.key());
        let key = key.as_deref();
        let partition =
            key.map_or(batch.partition.0 as usize % partitions, |key| partition_for_key(key, partitions));
        if accepted.get(&partition).is_none_or(|last| !last.covers(output)) {
            let (writer, last) = writers.entry(partition).or_default();
            push(writer, output, key);
            *last = Position::after(output);
        }
    }
    let part = |(partition, (writer, last)): (usize, (BatchWriter, Position))| Part {
        partition,
        records: writer.finish(),
        last,
    };
    writers.into_iter().map(part).collect()
}

fn push(writer: &mut BatchWriter, output: &Output, key: Option<&[u8]>) {
    let system = [("id", output.id())].into_iter().chain(output.system());
    let system: Vec<(String, String)> =
        system.map(|(name, value)| ([HUB_HEADERS, name].concat(), value)).collect();
    let mut properties: Vec<_> =
        output.headers().map(|(name, value)| (String::from_utf8_lossy(name), value)).collect();
    properties.retain(|(name, _)| !name.starts_with(HUB_HEADERS));

    let headers = system.iter().map(|(name, value)| (name.as_str(), Some(value.as_bytes())));
    let headers = headers.chain(properties.iter().map(|(name, value)| (&**name, value.as_deref())));
    let message = &output.message;
    // Consumers of a named stream get the producer's timestamp too.
    let time =
        if matches!(message.origin, Origin::Stream(_)) { message.record.time } else { message.enqueued };
    let value = message.kafka_parts().value(output.body());
    let is_added = writer.push(writer.count() as i64, time.0 as i64, key, value, headers);
    debug_assert!(is_added, "consecutive offsets always fit");
}

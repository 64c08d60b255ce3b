//! Idempotent Event Hubs producers: a batch that is sent again is stored once.
//!
//! A producer gets an ID, an epoch and its last sequence number when it attaches to a partition. It repeats them in the
//! annotations of each event. These values become the producer fields of the stored batch, so the partition recognizes
//! duplicates across connections, nodes and leader changes. The front end stores nothing.
//!
//! Only the annotations count. When the .NET SDK attaches again after an error, it asks for a new ID, ignores the
//! answer, and resends the batch with the former ID.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use fleetline_amqp::message::{FORMAT_BATCH, Message, batch_messages};
use fleetline_amqp::value::{Map, Value};
use fleetline_amqp::{Error, Outcome, Writer, condition};
use fleetline_batch::{Producer, restamp};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_types::{PartitionId, ProducerId};

use crate::errors;

/// The link capability of idempotent producers.
pub(crate) const CAPABILITY: &str = "com.microsoft:idempotent-producer";
const ID: &str = "com.microsoft:producer-id";
const EPOCH: &str = "com.microsoft:producer-epoch";
const SEQUENCE: &str = "com.microsoft:producer-sequence-number";
/// The names of the link properties and of the message annotations.
pub(crate) const FIELDS: [&str; 3] = [ID, EPOCH, SEQUENCE];

/// The largest ID that a JavaScript number can hold.
const ID_MAX: i64 = (1 << 53) - 1;
/// The high bits of every stored ID. They keep a client from choosing the IDs that the hub reserves.
const ID_PREFIX: u64 = 0xe0 << 56;
/// Clients continue with 0 after this many sequence numbers. Partitions count on.
const SEQUENCES: u64 = 1 << 31;

fn field(map: Map<'_>, name: &str, min: i64, max: i64) -> Result<Option<i64>, Error> {
    let Some(value) = map.get(name).filter(|value| !value.is_null()) else { return Ok(None) };
    let number = value.as_i64().filter(|number| (min..=max).contains(number));
    let text = || format!("{name} must be a number from {min} to {max}");
    number.map(Some).ok_or_else(|| Error::new(condition::ARGUMENT_OUT_OF_RANGE, text()))
}

/// The encoded link properties that answer an attach. `random` supplies a new ID.
///
/// A client that names an ID without a sequence number gets a new ID. It would start again at 0, and its first events
/// would count as duplicates.
///
/// # Errors
/// A property is out of range.
pub(crate) fn link_properties(asked: Map<'_>, random: u64) -> Result<Vec<u8>, Error> {
    let epoch = field(asked, EPOCH, 0, i16::MAX.into())?.unwrap_or(0);
    let resumed = field(asked, ID, 0, ID_MAX)?.zip(field(asked, SEQUENCE, -1, i32::MAX.into())?);
    let (id, last_sequence) = resumed.unwrap_or(((random as i64 & ID_MAX).max(1), -1));
    let mut out = Vec::new();
    Writer::new(&mut out).map(|w| {
        w.symbol(ID);
        w.long(id);
        w.symbol(EPOCH);
        w.value(&Value::Short(epoch as i16));
        w.symbol(SEQUENCE);
        w.int(last_sequence as i32);
    });
    Ok(out)
}

/// The producer fields of a delivery, from its first event or else from the envelope of its batch.
///
/// # Errors
/// An annotation is missing or out of range.
pub(crate) fn producer_of(format: u32, payload: &[u8]) -> Result<Producer, Error> {
    let message = Message::parse(payload)?;
    let mut annotations = message.message_annotations;
    if format == FORMAT_BATCH
        && let Some(first) = batch_messages(&message)?.next()
    {
        let own = Message::parse(first)?.message_annotations;
        if own.get(SEQUENCE).is_some() {
            annotations = own;
        }
    }
    let required = |name: &str, max: i64| {
        let missing = || format!("the events of an idempotent producer need the annotation {name}");
        field(annotations, name, 0, max)?.ok_or_else(|| Error::new(condition::ARGUMENT_ERROR, missing()))
    };
    Ok(Producer {
        id: ProducerId(ID_PREFIX | required(ID, ID_MAX)? as u64),
        epoch: required(EPOCH, i16::MAX.into())? as u32,
        first_sequence: required(SEQUENCE, i32::MAX.into())? as u64,
    })
}

/// The partition's sequence number for a client's 31-bit number: the match that is closest to `near`.
fn widen(sequence: u64, near: u64) -> u64 {
    let sequence = sequence % SEQUENCES;
    let laps = near.saturating_add(SEQUENCES / 2).saturating_sub(sequence) / SEQUENCES;
    laps * SEQUENCES + sequence
}

/// The sequence number of a link's last stored batch, as the partition counts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress(Arc<AtomicU64>);

impl Progress {
    /// Replaces a client's sequence number with the partition's.
    pub(crate) fn widen(&self, producer: Producer) -> Producer {
        Producer {
            first_sequence: widen(producer.first_sequence, self.0.load(Ordering::Relaxed)),
            ..producer
        }
    }

    /// Appends a batch that has the fields of `producer`.
    pub(crate) async fn append(
        &self,
        hub: &dyn DeviceHub,
        partition: PartitionId,
        batch: Bytes,
        mut producer: Producer,
    ) -> Outcome {
        let mut result = hub.append(partition, batch.clone()).await;
        // A new link doesn't know how often the producer's numbers have wrapped around.
        if let Err(HubError::OutOfSequence { expected, given }) = result {
            producer.first_sequence = widen(given, expected);
            if producer.first_sequence != given
                && let Ok(batch) = restamp(&batch, producer)
            {
                result = hub.append(partition, batch).await;
            }
        }
        match result {
            Ok(_) => {
                self.0.store(producer.first_sequence, Ordering::Relaxed);
                Outcome::Accepted
            }
            Err(error) => Outcome::Rejected(refusal(&error)),
        }
    }
}

fn refusal(error: &HubError) -> Error {
    match error {
        HubError::Fenced { .. } => Error::new(condition::PRODUCER_EPOCH_STOLEN, error.to_string()),
        HubError::OutOfSequence { expected: 0, .. } => Error::new(
            condition::OUT_OF_ORDER_SEQUENCE,
            "the partition doesn't know this producer and epoch, for example after a restore: create a new producer",
        ),
        HubError::OutOfSequence { .. } => Error::new(condition::OUT_OF_ORDER_SEQUENCE, error.to_string()),
        _ => errors::of_hub(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_numbers_continue_after_they_wrap_around() {
        let rows = [
            (0, 0, 0),
            (SEQUENCES - 1, 0, SEQUENCES - 1),
            (5, 9, 5),
            (3, SEQUENCES - 2, SEQUENCES + 3),
            (SEQUENCES - 2, SEQUENCES + 3, SEQUENCES - 2),
            (7, 3 * SEQUENCES + 7, 3 * SEQUENCES + 7),
        ];
        for (sequence, near, expected) in rows {
            assert_eq!(widen(sequence, near), expected, "{sequence} near {near}");
        }
    }
}

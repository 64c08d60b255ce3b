//! An Event Hubs sender: single messages and batches, sent with a partition key, to a given partition, or to any
//! partition.
//!
//! Deliveries that arrive while an append is in flight are appended together next. A delivery goes to one partition,
//! and its messages are stored consecutively. Each delivery of an idempotent producer is a batch of its own.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_amqp::message::{FORMAT_BATCH, Message, batch_messages};
use fleetline_amqp::{Error, Outcome, Receipt, condition};
use fleetline_batch::limits::{BATCH_BYTES_MAX, PROPERTY_BYTES_MAX};
use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_devices::endpoints;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_iothub::bag::SystemProperty;
use fleetline_settings::definitions::event_hubs::KeyHash;
use fleetline_types::{PartitionId, TimestampMs};

use crate::cloud_to_device::invalid;
use crate::entity::Entity;
use crate::idempotent::{self, Progress};
use crate::incoming::{Incoming, MessageError};
use crate::original_message::{StampNames, Texts};
use crate::{errors, original_message};

/// The maximum bytes of a sender's message or batch, as announced in the attach.
pub(crate) const EVENT_BYTES_MAX: u64 = 1 << 20;
/// The maximum bytes of an append that combines several deliveries. A single delivery may be larger as a record,
/// because small numbers have long text forms.
const APPEND_BYTES: usize = 2 << 20;
/// Characters of a partition key. A record has room for four bytes of each.
const KEY_CHARS_MAX: usize = 128;

/// A delivery that waits.
#[derive(Debug)]
struct Waiting {
    receipt: Receipt,
    partition: PartitionId,
    format: u32,
    payload: Vec<u8>,
    /// The default, unless the producer is idempotent.
    producer: Producer,
}

/// A sender's link.
#[derive(Debug)]
pub(crate) struct EventSender {
    entity: Entity,
    partition: Option<PartitionId>,
    /// Set for an idempotent producer.
    progress: Option<Progress>,
    /// Where the next delivery without a key goes.
    turn: u32,
    queue: VecDeque<Waiting>,
    pub(crate) sending: bool,
}

/// An append, and the deliveries in it.
#[derive(Debug)]
pub(crate) struct Append {
    pub(crate) partition: PartitionId,
    pub(crate) batch: Bytes,
    /// Set for an idempotent producer.
    pub(crate) sequenced: Option<(Progress, Producer)>,
    pub(crate) receipts: Vec<Receipt>,
    /// Bytes of the deliveries.
    pub(crate) bytes: usize,
}

/// A delivery that no append can hold.
#[derive(Debug)]
pub(crate) struct Refused {
    pub(crate) receipt: Receipt,
    pub(crate) bytes: usize,
    pub(crate) error: Error,
}

impl EventSender {
    pub(crate) fn new(
        entity: Entity,
        partition: Option<PartitionId>,
        turn: u32,
        is_idempotent: bool,
    ) -> EventSender {
        let progress = is_idempotent.then(Progress::default);
        EventSender { entity, partition, progress, turn, queue: VecDeque::new(), sending: false }
    }

    /// Takes a delivery. `key_hash` applies to the device stream.
    ///
    /// # Errors
    /// The error with which the delivery is rejected.
    pub(crate) fn take(
        &mut self,
        receipt: Receipt,
        format: u32,
        payload: &[u8],
        key_hash: KeyHash,
    ) -> Result<(), Error> {
        let key = check(format, payload, self.partition.is_some())?;
        let producer = if self.progress.is_some() {
            idempotent::producer_of(format, payload)?
        } else {
            Producer::default()
        };
        let key_hash = if self.entity.is_named() { KeyHash::Azure } else { key_hash };
        let partition = match (self.partition, key) {
            // Buffered producers choose the partition from the key themselves, and send both.
            (Some(partition), _) => partition,
            (None, Some(key)) => self.entity.partition(key_hash.partition(&key, self.entity.partitions).0)?,
            (None, None) => {
                self.turn = self.turn.wrapping_add(1);
                self.entity.partition(self.turn % self.entity.partitions.max(1))?
            }
        };
        self.queue.push_back(Waiting { receipt, partition, format, payload: payload.to_vec(), producer });
        Ok(())
    }

    /// Bytes of the deliveries that wait.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.queue.iter().map(|waiting| waiting.payload.len()).sum()
    }

    /// The next append, if none is in flight: the first delivery and the following deliveries for the same partition,
    /// as many as fit.
    pub(crate) fn next(&mut self, now: TimestampMs) -> Option<Result<Append, Refused>> {
        if self.sending {
            return None;
        }
        let first = self.queue.pop_front()?;
        let partition = first.partition;
        let sequenced =
            self.progress.as_ref().map(|progress| (progress.clone(), progress.widen(first.producer)));
        let mut builder = match begin_batch(&first, now) {
            Ok(builder) => builder,
            Err(error) => {
                return Some(Err(Refused { receipt: first.receipt, bytes: first.payload.len(), error }));
            }
        };
        let mut taken = vec![first];
        while sequenced.is_none()
            && self.queue.front().is_some_and(|next| {
                next.partition == partition && builder.len() + 2 * next.payload.len() + 4096 < APPEND_BYTES
            })
        {
            let Some(next) = self.queue.pop_front() else { break };
            let pushed = push(&mut builder, &next, now, Texts::All);
            taken.push(next);
            if pushed.is_err() {
                // A part of the delivery may already be in the batch. Send the first delivery alone, and requeue the
                // others.
                taken.drain(1..).rev().for_each(|waiting| self.queue.push_front(waiting));
                builder = begin_batch(&taken[0], now).ok()?;
                break;
            }
        }
        let producer = sequenced.as_ref().map(|(_, producer)| *producer).unwrap_or_default();
        let batch = builder.finish(producer, Compression::None)?;
        self.sending = true;
        let receipts = taken.iter().map(|waiting| waiting.receipt).collect();
        let bytes = taken.iter().map(|waiting| waiting.payload.len()).sum();
        Some(Ok(Append { partition, batch, sequenced, receipts, bytes }))
    }
}

/// The messages of a delivery.
fn each(
    format: u32,
    payload: &[u8],
    texts: Texts,
    stamps: StampNames,
    mut with: impl FnMut(&Incoming<'_>, &[u8], &Message<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    let parse = |bytes| Message::parse(bytes).map_err(|error| invalid(&MessageError::from(error)));
    let message = parse(payload)?;
    if format != FORMAT_BATCH {
        let incoming =
            Incoming::of_event(payload, &message, texts, stamps).map_err(|error| invalid(&error))?;
        return with(&incoming, payload, &message);
    }
    let key = message.message_annotations.get("x-opt-partition-key").and_then(|key| key.as_text());
    let messages = batch_messages(&message).map_err(|error| invalid(&MessageError::from(error)))?;
    for bytes in messages {
        let inner = parse(bytes)?;
        let mut incoming =
            Incoming::of_event(bytes, &inner, texts, stamps).map_err(|error| invalid(&error))?;
        incoming.partition_key = incoming.partition_key.or(key);
        with(&incoming, bytes, &inner)?;
    }
    Ok(())
}

/// Checks a delivery; its partition key. Its messages may have several when its partition is known without them.
fn check(format: u32, payload: &[u8], is_placed: bool) -> Result<Option<String>, Error> {
    let mut key: Option<Option<String>> = None;
    each(format, payload, Texts::Given, StampNames::Dropped, |incoming, _, _| {
        let found = incoming.partition_key.map(str::to_owned);
        if found.as_ref().is_some_and(|key| key.chars().count() > KEY_CHARS_MAX) {
            let text = format!("a partition key has at most {KEY_CHARS_MAX} characters");
            return Err(Error::new(condition::ARGUMENT_OUT_OF_RANGE, text));
        }
        match &key {
            None => key = Some(found),
            Some(known) if is_placed || *known == found => {}
            Some(_) => {
                let text = "messages of a batch have different partition keys";
                return Err(Error::new(condition::ARGUMENT_ERROR, text));
            }
        }
        Ok(())
    })?;
    key.ok_or_else(|| Error::new(condition::ARGUMENT_ERROR, "a batch without messages"))
}

/// A batch with one delivery. If the texts of its typed values make it too large, it is stored without them.
fn begin_batch(waiting: &Waiting, now: TimestampMs) -> Result<BatchBuilder, Error> {
    let with = |texts| {
        let mut builder = BatchBuilder::new(BATCH_BYTES_MAX);
        push(&mut builder, waiting, now, texts).map(|()| builder)
    };
    with(Texts::All).or_else(|_| with(Texts::Given))
}

fn push(builder: &mut BatchBuilder, waiting: &Waiting, now: TimestampMs, texts: Texts) -> Result<(), Error> {
    let stamps = if waiting.partition.is_of_devices() { StampNames::Dropped } else { StampNames::Kept };
    each(waiting.format, &waiting.payload, texts, stamps, |incoming, payload, message| {
        let original = original_message::keep(payload, message, texts, stamps)
            .map_err(|error| invalid(&error.into()))?;
        let original =
            original.chunks(PROPERTY_BYTES_MAX).map(|part| (SystemProperty::Original.number(), part));
        let named = incoming.system.iter().map(|(id, value)| (id.number(), value.as_bytes()));
        let system: Vec<(u8, &[u8])> = named.chain(original).collect();
        let pairs = incoming.properties.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        let properties: Vec<(&[u8], &[u8])> = pairs.collect();
        let record = RecordRef {
            device: incoming.partition_key.unwrap_or_default().as_bytes(),
            time: now,
            endpoints: endpoints::TELEMETRY,
            system: &system,
            properties: &properties,
            body: &incoming.body,
        };
        builder.push(&record).map_err(|error| Error::new(condition::MESSAGE_SIZE_EXCEEDED, error.to_string()))
    })
}

/// Appends; the outcome of all deliveries in it.
pub(crate) async fn append(
    hub: Arc<dyn DeviceHub>,
    partition: PartitionId,
    batch: Bytes,
    sequenced: Option<(Progress, Producer)>,
) -> Outcome {
    if let Some((progress, producer)) = sequenced {
        return progress.append(hub.as_ref(), partition, batch, producer).await;
    }
    match hub.append(partition, batch).await {
        Ok(_) => Outcome::Accepted,
        Err(error) => Outcome::Rejected(errors::of_hub(&error)),
    }
}

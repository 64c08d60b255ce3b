//! An Event Hubs sender: single messages and batches, sent with a partition key, to a given partition, or to any
//! partition.
//!
//! Deliveries that arrive while an append is in flight are appended together next. A delivery goes to one partition,
//! and its messages are stored consecutively. Each delivery of an idempotent producer is a batch of its own.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_amqp::message::{FORMAT_BATCH, Message, batch_messages};
use fleetline_amqp::performative::Attach;
use fleetline_amqp::{Accept, Error, LinkId, Outcome, Receipt, condition};
use fleetline_batch::limits::{BATCH_BYTES_MAX, PROPERTY_BYTES_MAX};
use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_devices::endpoints;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_iothub::bag::SystemProperty;
use fleetline_settings::definitions::event_hubs::{EVENT_HUBS, KeyHash};
use fleetline_types::{PartitionId, TimestampMs};

use super::Done;
use super::admission::Admission;
use super::shared::Shared;
use crate::entity::Entity;
use crate::idempotent::{self, Progress};
use crate::incoming::{Incoming, MessageError, invalid};
use crate::original_message::{StampNames, Texts};
use crate::permissions::SEND_EVENTS;
use crate::{errors, original_message};

/// The maximum bytes of a sender's message or batch, as announced in the attach.
const EVENT_BYTES_MAX: u64 = 1 << 20;
/// The maximum bytes of an append that combines several deliveries. A single delivery may be larger as a record,
/// because small numbers have long text forms.
const APPEND_BYTES: usize = 2 << 20;
/// The maximum characters of a partition key. A record has room for four bytes of each.
const KEY_CHARS_MAX: usize = 128;

/// A delivery that waits to be appended.
#[derive(Debug)]
struct Waiting {
    receipt: Receipt,
    partition: PartitionId,
    format: u32,
    payload: Vec<u8>,
    /// The default, unless the producer is idempotent.
    producer: Producer,
}

/// A link on which a client sends events.
#[derive(Debug)]
pub(crate) struct EventSender {
    entity: Entity,
    partition: Option<PartitionId>,
    /// Set for an idempotent producer.
    progress: Option<Progress>,
    /// Chooses the partition of each delivery without a key.
    round_robin: u32,
    queue: VecDeque<Waiting>,
    /// An append is in flight.
    is_appending: bool,
}

/// An append, and the deliveries in it.
#[derive(Debug)]
struct Append {
    partition: PartitionId,
    batch: Bytes,
    /// Set for an idempotent producer.
    sequenced: Option<(Progress, Producer)>,
    receipts: Vec<Receipt>,
    /// The size of the deliveries.
    bytes: usize,
}

/// A delivery that no append can hold.
#[derive(Debug)]
struct Refused {
    receipt: Receipt,
    bytes: usize,
    error: Error,
}

impl EventSender {
    /// Authorizes and accepts a link.
    pub(crate) fn attach(
        shared: &mut Shared,
        admission: &mut Admission,
        link: LinkId,
        attach: &Attach<'_>,
        hub: &str,
        partition: Option<u32>,
        path: String,
    ) -> Result<EventSender, Error> {
        let entity = Entity::to_send(&shared.context, hub)?;
        let partition = partition.map(|partition| entity.partition(partition)).transpose()?;
        admission.check_service_limit(shared)?;
        admission.authorize(shared, link, path, SEND_EVENTS, entity.stream.as_deref())?;
        let mut random = [0; 8];
        shared.hub().random(&mut random);
        let random = u64::from_le_bytes(random);
        // Idempotent producers send only to partitions. They open a link without a partition just to learn the size limit.
        let is_idempotent =
            partition.is_some() && attach.desired_capabilities.contains(idempotent::CAPABILITY);
        let capabilities: &[&str] = if is_idempotent { &[idempotent::CAPABILITY] } else { &[] };
        let properties = if is_idempotent {
            idempotent::link_properties(attach.properties.unwrap_or_default(), random)?
        } else {
            Vec::new()
        };
        let accept = Accept {
            window: shared.context.limits.events_window,
            message_bytes_max: EVENT_BYTES_MAX,
            settled: false,
            second: false,
            capabilities,
        };
        shared.engine.accept_with_properties(link, &accept, &properties);
        Ok(EventSender {
            entity,
            partition,
            progress: is_idempotent.then(Progress::default),
            round_robin: random as u32,
            queue: VecDeque::new(),
            is_appending: false,
        })
    }

    pub(crate) fn on_received(&mut self, shared: &mut Shared, receipt: Receipt, format: u32, payload: &[u8]) {
        let key_hash = shared.hub().settings().get(&EVENT_HUBS).partition_key_hash;
        match self.enqueue(receipt, format, payload, key_hash) {
            Ok(()) => {
                shared.waiting_bytes += payload.len();
                self.start_append(shared, receipt.link);
            }
            Err(error) => shared.reject(receipt, error),
        }
    }

    /// The append in flight has its outcome.
    pub(crate) fn on_appended(&mut self, shared: &mut Shared, link: LinkId) {
        self.is_appending = false;
        self.start_append(shared, link);
    }

    /// Starts the next append, if none is in flight.
    fn start_append(&mut self, shared: &mut Shared, link: LinkId) {
        let now = TimestampMs(shared.hub().now_ms());
        while let Some(next) = self.next_append(now) {
            match next {
                Err(refused) => {
                    shared.waiting_bytes -= refused.bytes;
                    shared.engine.settle(refused.receipt, &Outcome::Rejected(refused.error));
                }
                Ok(Append { partition, batch, sequenced, receipts, bytes }) => {
                    let hub = shared.hub().clone();
                    shared.requests.begin(link);
                    shared.requests.cancellable.push(Box::pin(async move {
                        let outcome = append(hub, partition, batch, sequenced).await;
                        Done::EventsAppended { link, receipts, bytes, outcome }
                    }));
                }
            }
        }
    }

    /// Validates and queues a delivery. `key_hash` applies to the device stream.
    ///
    /// # Errors
    /// The error with which the delivery is rejected.
    fn enqueue(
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
                self.round_robin = self.round_robin.wrapping_add(1);
                self.entity.partition(self.round_robin % self.entity.partitions.max(1))?
            }
        };
        self.queue.push_back(Waiting { receipt, partition, format, payload: payload.to_vec(), producer });
        Ok(())
    }

    /// The size of the queued deliveries.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.queue.iter().map(|waiting| waiting.payload.len()).sum()
    }

    /// The next append, if none is in flight: the first delivery and the following deliveries for the same partition,
    /// as many as fit.
    fn next_append(&mut self, now: TimestampMs) -> Option<Result<Append, Refused>> {
        if self.is_appending {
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
        self.is_appending = true;
        let receipts = taken.iter().map(|waiting| waiting.receipt).collect();
        let bytes = taken.iter().map(|waiting| waiting.payload.len()).sum();
        Some(Ok(Append { partition, batch, sequenced, receipts, bytes }))
    }
}

/// Calls `with` for each message of a delivery.
fn for_each_message(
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

/// Validates a delivery, and returns its partition key. Its messages may have different keys if the link has a partition.
fn check(format: u32, payload: &[u8], has_partition: bool) -> Result<Option<String>, Error> {
    let mut key: Option<Option<String>> = None;
    for_each_message(format, payload, Texts::Given, StampNames::Dropped, |incoming, _, _| {
        let found = incoming.partition_key.map(str::to_owned);
        if found.as_ref().is_some_and(|key| key.chars().count() > KEY_CHARS_MAX) {
            let text = format!("a partition key has at most {KEY_CHARS_MAX} characters");
            return Err(Error::new(condition::ARGUMENT_OUT_OF_RANGE, text));
        }
        match &key {
            None => key = Some(found),
            Some(known) if has_partition || *known == found => {}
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
    for_each_message(waiting.format, &waiting.payload, texts, stamps, |incoming, payload, message| {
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
        builder
            .push(&record)
            .map_err(|error| Error::new(condition::MESSAGE_SIZE_EXCEEDED, builder.describe(error)))
    })
}

/// Appends a batch. Returns the outcome of all deliveries in it.
async fn append(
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

//! A device's link for sending telemetry.
//!
//! Messages go to the node's ingest, and a delivery is accepted when its last record is stored. If the partition is full, the
//! delivery is parked, and the connection reads nothing until there is room.

use std::sync::Arc;
use std::task::Context;

use fleetline_amqp::message::{FORMAT_BATCH, Message, batch_messages};
use fleetline_amqp::{Engine, Outcome, Receipt};
use fleetline_batch::RecordRef;
use fleetline_devices::endpoints;
use fleetline_hub::devices::ingest::{Ingest, Pushed};
use fleetline_iothub::limits::D2C_MESSAGE_BYTES_MAX;
use fleetline_types::TimestampMs;
use futures::future::BoxFuture;

use super::Device;
use crate::incoming::{Incoming, MessageError, invalid};
use crate::links::shared::Shared;

/// The maximum number of messages in a device's batch. All are parsed before the first is stored, which costs a few
/// hundred bytes each, however small they are. The Azure SDKs send a few hundred.
const BATCH_MESSAGES_MAX: usize = 4096;

/// How much of a delivery the ingest has taken.
#[derive(Clone, Copy)]
pub(crate) enum Progress {
    Complete,
    /// There is no room for the message with this index.
    Full(usize),
    SessionOver,
}

/// A delivery that waits for room in its partition.
struct Parked {
    device: u64,
    receipt: Receipt,
    format: u32,
    payload: Vec<u8>,
    /// The index of its first message that the ingest has not taken.
    first: usize,
    room: BoxFuture<'static, ()>,
}

/// The state that the telemetry links of one connection share.
#[derive(Default)]
pub(crate) struct Telemetry {
    parked: Option<Parked>,
    /// The arrival time of the messages of the current read, set when it is first needed.
    arrived: Option<TimestampMs>,
}

impl Telemetry {
    pub(crate) fn reset_arrival_time(&mut self) {
        self.arrived = None;
    }

    /// Passes a delivery to the ingest, starting at the message with the index `first`. Returns `None` if it is rejected.
    pub(crate) fn ingest(
        &mut self,
        shared: &mut Shared,
        device: &mut Device,
        receipt: Receipt,
        format: u32,
        payload: &[u8],
        first: usize,
    ) -> Option<Progress> {
        let gateway = &shared.context.gateway;
        let now = *self.arrived.get_or_insert_with(|| TimestampMs(gateway.hub.now_ms()));
        let result = with_messages(format, payload, |messages| {
            let size: usize = messages.iter().map(Incoming::size).sum();
            if size > D2C_MESSAGE_BYTES_MAX {
                return Err(MessageError::TooLarge { bytes: size, limit: D2C_MESSAGE_BYTES_MAX });
            }
            // No message is stored if a later one is invalid.
            messages.iter().try_for_each(Incoming::check_lengths)?;
            for (at, message) in messages.iter().enumerate().skip(first) {
                let pushed = push(device, &gateway.ingest, now, message);
                match pushed {
                    Pushed::Taken => device.sent += 1,
                    Pushed::Full => return Ok(Progress::Full(at)),
                    Pushed::Over => return Ok(Progress::SessionOver),
                    Pushed::Refused(error) => return Err(MessageError::Invalid(error.to_string())),
                }
            }
            Ok(Progress::Complete)
        });
        match &result {
            Ok(Progress::Complete) => device.accept_when_stored(receipt),
            Ok(Progress::SessionOver) => {}
            Ok(Progress::Full(at)) => {
                let room = gateway.ingest.room_for(device.partition, device.link());
                let room = room.unwrap_or_else(|| Box::pin(std::future::ready(())));
                let payload = payload.to_vec();
                self.parked = Some(Parked { device: device.id, receipt, format, payload, first: *at, room });
            }
            Err(error) => shared.reject(receipt, invalid(error)),
        }
        result.ok()
    }

    /// The device whose delivery is parked.
    pub(crate) fn parked_device(&self) -> Option<u64> {
        self.parked.as_ref().map(|parked| parked.device)
    }

    pub(crate) fn drop_parked(&mut self) {
        self.parked = None;
    }

    /// Whether the parked delivery of this device should be tried again.
    pub(crate) fn poll_room(&mut self, shared: &Shared, device: &Device, cx: &mut Context<'_>) -> bool {
        let Some(parked) = self.parked.as_mut() else { return false };
        let ingest = &shared.context.gateway.ingest;
        let is_full = ingest.has_waiting(device.partition) || device.link().pause().is_some();
        parked.room.as_mut().poll(cx).is_ready() || !is_full
    }

    /// Passes the rest of the parked delivery to the ingest. It may be parked again.
    pub(crate) fn resume(&mut self, shared: &mut Shared, device: &mut Device) -> Option<Progress> {
        let Parked { receipt, format, payload, first, .. } = self.parked.take()?;
        self.ingest(shared, device, receipt, format, &payload, first)
    }

    /// Makes a delivery that was parked again wake the task when there is room.
    pub(crate) fn register_waker(&mut self, cx: &mut Context<'_>) {
        if let Some(parked) = self.parked.as_mut()
            && parked.room.as_mut().poll(cx).is_ready()
        {
            cx.waker().wake_by_ref();
        }
    }
}

impl Device {
    /// Remembers a delivery whose last record was just passed to the ingest.
    fn accept_when_stored(&mut self, receipt: Receipt) {
        // Most devices never have a second delivery in flight.
        if self.acks.capacity() == 0 {
            self.acks.reserve_exact(1);
        }
        self.acks.push_back((self.sent, receipt));
    }

    /// Accepts the deliveries whose records are among the first `acked`, which are stored.
    pub(crate) fn accept_stored(&mut self, engine: &mut Engine, acked: u64) {
        while let Some((_, receipt)) = self.acks.pop_front_if(|(number, _)| *number <= acked) {
            engine.settle(receipt, &Outcome::Accepted);
        }
    }
}

/// Parses the messages of a delivery, and passes them to `with`.
fn with_messages<T>(
    format: u32,
    payload: &[u8],
    with: impl FnOnce(&[Incoming<'_>]) -> Result<T, MessageError>,
) -> Result<T, MessageError> {
    let message = Message::parse(payload)?;
    if format != FORMAT_BATCH {
        return with(&[Incoming::of(&message)?]);
    }
    let count = batch_messages(&message)?.take(BATCH_MESSAGES_MAX + 1).count();
    if count > BATCH_MESSAGES_MAX {
        let text = format!("a batch has at most {BATCH_MESSAGES_MAX} messages");
        return Err(MessageError::Invalid(text));
    }
    let inner: Vec<Message<'_>> = batch_messages(&message)?.map(Message::parse).collect::<Result<_, _>>()?;
    if inner.is_empty() {
        return Err(MessageError::Invalid("a batch without messages".to_owned()));
    }
    let incoming: Vec<Incoming<'_>> = inner.iter().map(Incoming::of).collect::<Result<_, _>>()?;
    with(&incoming)
}

fn push(device: &Device, ingest: &Arc<Ingest>, now: TimestampMs, message: &Incoming<'_>) -> Pushed {
    let (stamps, count) = device.stamps.properties();
    let own = message.system.iter().map(|(property, value)| (property.number(), value.as_bytes()));
    let system: Vec<(u8, &[u8])> = stamps[..count].iter().copied().chain(own).collect();
    let pairs = message.properties.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
    let properties: Vec<(&[u8], &[u8])> = pairs.collect();
    let record = RecordRef {
        device: device.key().device.as_bytes(),
        time: now,
        endpoints: endpoints::TELEMETRY,
        system: &system,
        properties: &properties,
        body: &message.body,
    };
    ingest.push(device.partition, device.link(), device.sent + 1, &record)
}

//! Turns a device's packets into records. This is the hot path.
//!
//! Bytes are read into a buffer of the thread, packets are decoded in place, and a record's payload is
//! copied once, into the open batch. Only the beginning of a packet that hasn't arrived whole is kept.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::Arc;

use fleetline_batch::RecordRef;
use fleetline_devices::endpoints;
use fleetline_hub::devices::connections::Link;
use fleetline_hub::devices::ingest::{Ingest, Pushed};
use fleetline_hub::devices::record_origin::Stamps;
use fleetline_iothub::bag::{Bag, parse_into};
use fleetline_iothub::limits::D2C_MESSAGE_BYTES_MAX;
use fleetline_mqtt::{DecodeError, Version, decode, frame_len, reason};
use fleetline_types::{PartitionId, TimestampMs};

use super::session::{Session, Step, Telemetry};
use crate::close_reason::Close;
use crate::context::MqttContext;

thread_local! {
    /// The properties of the current message. The allocation is reused.
    static BAG: RefCell<Bag<'static>> = RefCell::new(Bag::new());
}

/// Where a device's messages go.
pub(crate) struct Sink<'a> {
    pub(crate) ingest: &'a Ingest,
    pub(crate) partition: PartitionId,
    pub(crate) link: &'a Arc<Link>,
    pub(crate) stamps: &'a Stamps,
    pub(crate) context: &'a MqttContext,
    pub(crate) address: SocketAddr,
    pub(crate) now: TimestampMs,
}

/// How much of the input was handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// All whole packets are done; the rest begins at this byte.
    All(usize),
    /// The packet at this byte has to wait for room: in the partition (`true`), or in the session.
    Blocked(usize, bool),
}

/// Handles the packets in `bytes`.
pub(crate) fn handle(
    session: &mut Session,
    sink: &Sink<'_>,
    bytes: &[u8],
    out: &mut Vec<u8>,
) -> Result<Progress, Close> {
    let limits = &sink.context.limits.packets;
    let malformed = |error: DecodeError| {
        sink.context.report_device(&sink.link.key, sink.address, &error);
        Close::error(error.reason(), "malformed")
    };
    let mut at = 0;
    loop {
        let rest = &bytes[at..];
        let len = match frame_len(rest, limits) {
            Ok(Some(len)) if rest.len() >= len => len,
            Ok(_) => return Ok(Progress::All(at)),
            Err(error) => return Err(malformed(error)),
        };
        if !session.has_room() {
            return Ok(Progress::Blocked(at, false));
        }
        let packet = decode(&rest[..len], Some(session.version), limits).map_err(malformed)?;
        if let Step::Telemetry(telemetry) = session.on_packet(packet, out)? {
            if push(session, sink, &telemetry)? {
                session.taken(telemetry.ack)
            } else {
                return Ok(Progress::Blocked(at, true));
            }
        }
        at += len;
    }
}

/// Gives a message to the ingest; `false` when there is no room.
fn push(session: &Session, sink: &Sink<'_>, telemetry: &Telemetry<'_>) -> Result<bool, Close> {
    let (stamps, count) = sink.stamps.properties();
    let plain = telemetry.bag.is_empty() && !telemetry.retain && session.version == Version::V311;
    let pushed = if plain {
        if telemetry.payload.len() > D2C_MESSAGE_BYTES_MAX {
            return Err(Close::error(reason::PACKET_TOO_LARGE, "message_too_large"));
        }
        let record = RecordRef {
            device: session.key.device.as_bytes(),
            time: sink.now,
            endpoints: endpoints::TELEMETRY,
            system: &stamps[..count],
            properties: &[],
            body: telemetry.payload,
        };
        sink.ingest.push(sink.partition, sink.link, session.next_number(), &record)
    } else {
        push_with_properties(session, sink, telemetry, &stamps[..count])?
    };
    match pushed {
        Pushed::Taken => Ok(true),
        Pushed::Full => Ok(false),
        Pushed::Over => Err(Close::error(reason::SESSION_TAKEN_OVER, "session_over")),
        Pushed::Refused(_) => Err(Close::error(reason::PACKET_TOO_LARGE, "message_too_large")),
    }
}

fn push_with_properties(
    session: &Session,
    sink: &Sink<'_>,
    telemetry: &Telemetry<'_>,
    stamps: &[(u8, &[u8])],
) -> Result<Pushed, Close> {
    BAG.with_borrow_mut(|kept| {
        let mut bag = std::mem::take(kept).recycle();
        parse_into(telemetry.bag, &mut bag)
            .map_err(|_| Close::error(reason::TOPIC_NAME_INVALID, "property_bag"))?;
        // Properties in the topic take precedence over MQTT 5 properties.
        let properties = &telemetry.properties;
        let content_type = properties.content_type.map(|value| ("$.ct", value));
        for (name, value) in content_type.into_iter().chain(properties.user_properties.iter()) {
            bag.add(name, value)
                .map_err(|_| Close::error(reason::IMPLEMENTATION_SPECIFIC_ERROR, "user_properties"))?;
        }
        let mut system: Vec<(u8, &[u8])> = Vec::with_capacity(stamps.len() + bag.system.len());
        system.extend_from_slice(stamps);
        system.extend(bag.system.iter().map(|(id, value)| (id.number(), value.as_bytes())));
        let mut application: Vec<(&[u8], &[u8])> = Vec::with_capacity(bag.application.len() + 1);
        application.extend(bag.application.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())));
        if telemetry.retain {
            application.push((b"mqtt-retain", b"true"));
        }
        let counted = |rows: &[(&[u8], &[u8])]| {
            rows.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
        };
        let size = telemetry.payload.len()
            + system[stamps.len()..].iter().map(|(_, value)| value.len()).sum::<usize>()
            + counted(&application);
        if size > D2C_MESSAGE_BYTES_MAX {
            return Err(Close::error(reason::PACKET_TOO_LARGE, "message_too_large"));
        }
        let record = RecordRef {
            device: session.key.device.as_bytes(),
            time: sink.now,
            endpoints: endpoints::TELEMETRY,
            system: &system,
            properties: &application,
            body: telemetry.payload,
        };
        let pushed = sink.ingest.push(sink.partition, sink.link, session.next_number(), &record);
        drop((system, application));
        *kept = bag.recycle();
        Ok(pushed)
    })
}

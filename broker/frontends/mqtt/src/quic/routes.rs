//! Remembers on which stream each outgoing packet belongs.
//!
//! A client that uses only its first stream leaves the tables empty, and its packets are not decoded here.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use fleetline_mqtt::{Limits, Packet, PacketType, Sender, Version, decode, reason, split_shared};
use fleetline_topics::matching::matches;
use parking_lot::Mutex;
use quinn::SendStream;

use crate::packet_head::{body_of, packet_id_of, qos_of, topic_of, type_of};

/// The most requests whose stream is remembered. Further answers go to the first stream.
const ANSWERS_MAX: usize = 8192;
/// The most subscriptions whose stream is remembered. The messages of further subscriptions go to the first stream.
const FILTERS_MAX: usize = 128;
/// The same applies to longer filters.
const FILTER_BYTES_MAX: usize = 1024;

/// The sending side of a data stream. It is finished when the last clone is dropped. `None`: the client has stopped it.
pub(super) type DataStream = Arc<Mutex<Option<SendStream>>>;

/// Where a packet goes.
#[derive(Clone, Default)]
pub(super) enum Target {
    #[default]
    First,
    Data(DataStream),
    /// The packet is discarded.
    Nowhere,
}

impl From<Option<DataStream>> for Target {
    fn from(stream: Option<DataStream>) -> Target {
        stream.map_or(Target::First, Target::Data)
    }
}

/// The streams of a connection's open requests and subscriptions.
#[derive(Default)]
pub(super) struct Routes {
    /// Known once CONNACK has been sent.
    version: Option<Version>,
    /// By the type and the packet ID of the answer.
    answers: HashMap<(PacketType, u16), DataStream>,
    /// One for each unanswered PINGREQ.
    pings: VecDeque<Target>,
    filters: Vec<(Box<str>, DataStream)>,
    /// The messages on data streams that the client hasn't acknowledged, by their packet ID.
    in_flight: HashMap<u16, DataStream>,
}

impl Routes {
    /// Whether CONNECT has been answered.
    pub(super) fn has_connack(&self) -> bool {
        self.version.is_some()
    }

    /// Whether every packet goes to the first stream now.
    pub(super) fn is_empty(&self) -> bool {
        self.has_connack() && self.answers.is_empty() && self.pings.is_empty() && self.filters.is_empty()
    }

    /// Records a PINGREQ that doesn't come from the client.
    pub(super) fn discard_ping_response(&mut self) {
        self.pings.push_back(Target::Nowhere);
    }

    /// Records a packet from the client, or the beginning of a large packet. Its answer belongs on `stream`.
    pub(super) fn on_received(&mut self, packet: &[u8], stream: Option<&DataStream>) {
        let Some(kind) = type_of(packet) else { return };
        if kind == PacketType::PingReq {
            return self.pings.push_back(stream.cloned().into());
        }
        if stream.is_none() && self.is_empty() && self.in_flight.is_empty() {
            return;
        }
        let Some(packet_id) = packet_id_of(packet) else { return };
        if let Some(answer) = answer_to(kind, packet) {
            let answer = (answer, packet_id);
            match stream.filter(|_| self.answers.len() < ANSWERS_MAX) {
                Some(stream) => self.answers.insert(answer, stream.clone()),
                None => self.answers.remove(&answer),
            };
        } else {
            self.in_flight.remove(&packet_id);
        }
        if matches!(kind, PacketType::Subscribe | PacketType::Unsubscribe) {
            match decode(packet, self.version, &Limits::of_size(usize::MAX, Sender::Client)) {
                Ok(Packet::Subscribe(request)) => {
                    request.filters.for_each(|(filter, _)| self.set_filter(filter, stream))
                }
                Ok(Packet::Unsubscribe(request)) => {
                    request.filters.for_each(|filter| self.set_filter(filter, None))
                }
                _ => {}
            }
        }
    }

    fn set_filter(&mut self, filter: &str, stream: Option<&DataStream>) {
        self.filters.retain(|(known, _)| **known != *filter);
        if let Some(stream) = stream
            && self.filters.len() < FILTERS_MAX
            && filter.len() <= FILTER_BYTES_MAX
        {
            self.filters.push((filter.into(), stream.clone()));
        }
    }

    /// Where a whole packet from the node goes. Call this once for each packet, unless [`Routes::is_empty`].
    pub(super) fn take_target(&mut self, packet: &[u8]) -> Target {
        match type_of(packet) {
            Some(PacketType::ConnAck) => {
                // Only MQTT 5 has properties behind the flags and the code.
                self.version = Some(if packet.len() > 4 { Version::V5 } else { Version::V311 });
                Target::First
            }
            Some(PacketType::PingResp) => self.pings.pop_front().unwrap_or_default(),
            Some(PacketType::Publish) => self.stream_of_message(packet).into(),
            Some(kind) => packet_id_of(packet).and_then(|id| self.answers.remove(&(kind, id))).into(),
            None => Target::First,
        }
    }

    /// The stream of the oldest subscription on a data stream that matches.
    fn stream_of_message(&mut self, packet: &[u8]) -> Option<DataStream> {
        let topic = topic_of(packet)?;
        let (_, stream) = self.filters.iter().find(|(filter, _)| {
            let shared = split_shared(filter).ok().flatten();
            matches(shared.map_or(filter, |(_, inner)| inner), topic)
        })?;
        if let Some(packet_id) = packet_id_of(packet) {
            self.in_flight.insert(packet_id, stream.clone());
        }
        Some(stream.clone())
    }

    /// The client has stopped reading a stream.
    pub(super) fn on_stopped(&mut self, stream: &DataStream) {
        *stream.lock() = None;
        self.filters.retain(|(_, known)| !Arc::ptr_eq(known, stream));
    }

    /// Whether a stopped stream has messages that the client hasn't acknowledged.
    pub(super) fn has_lost_messages(&self) -> bool {
        self.in_flight.values().any(|stream| stream.lock().is_none())
    }
}

/// The type of the answer to a packet with a packet ID. `None`: the packet completes a message from the node.
fn answer_to(kind: PacketType, packet: &[u8]) -> Option<PacketType> {
    match kind {
        PacketType::Publish if qos_of(packet) == 1 => Some(PacketType::PubAck),
        PacketType::Publish => Some(PacketType::PubRec),
        PacketType::PubRec if body_of(packet).get(2).copied().is_some_and(reason::is_failure) => None,
        PacketType::PubRec => Some(PacketType::PubRel),
        PacketType::PubRel => Some(PacketType::PubComp),
        PacketType::Subscribe => Some(PacketType::SubAck),
        PacketType::Unsubscribe => Some(PacketType::UnsubAck),
        _ => None,
    }
}

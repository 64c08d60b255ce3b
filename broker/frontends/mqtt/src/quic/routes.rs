//! Remembers on which stream each outgoing packet belongs.
//!
//! A client that uses only its first stream leaves the tables empty, and its packets are not decoded here.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use fleetline_mqtt::{Limits, Packet, PacketType, Sender, Version, decode, reason, split_shared};
use fleetline_topics::matching::matches;
use parking_lot::Mutex;
use quinn::SendStream;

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
    /// A topic with an alias stays on the stream that has defined the alias. On another stream it could overtake the definition.
    aliases: HashMap<u16, DataStream>,
}

impl Routes {
    /// Whether CONNECT has been answered.
    pub(super) fn has_connack(&self) -> bool {
        self.version.is_some()
    }

    /// Whether every packet goes to the first stream now.
    pub(super) fn is_empty(&self) -> bool {
        self.has_connack() && self.answers.is_empty() && self.pings.is_empty() && !self.routes_messages()
    }

    fn routes_messages(&self) -> bool {
        !self.filters.is_empty() || !self.aliases.is_empty()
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
        if stream.is_none() && self.is_empty() {
            return;
        }
        if let Some(answer) = answer_to(kind, packet) {
            match stream.filter(|_| self.answers.len() < ANSWERS_MAX) {
                Some(stream) => self.answers.insert(answer, stream.clone()),
                None => self.answers.remove(&answer),
            };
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
            Some(kind) => {
                number_at(body_of(packet), 0).and_then(|id| self.answers.remove(&(kind, id))).into()
            }
            None => Target::First,
        }
    }

    fn stream_of_message(&mut self, packet: &[u8]) -> Option<DataStream> {
        if !self.routes_messages() {
            return None;
        }
        let limits = Limits::of_size(usize::MAX, Sender::Server);
        let Ok(Packet::Publish(message)) = decode(packet, self.version, &limits) else { return None };
        let alias = message.properties.topic_alias;
        if message.topic.is_empty() {
            return self.aliases.get(&alias?).cloned();
        }
        let (_, stream) = self.filters.iter().find(|(filter, _)| {
            let shared = split_shared(filter).ok().flatten();
            matches(shared.map_or(filter, |(_, inner)| inner), message.topic)
        })?;
        if let Some(alias) = alias {
            self.aliases.insert(alias, stream.clone());
        }
        Some(stream.clone())
    }
}

/// The type of the packet at the start of `bytes`.
pub(super) fn type_of(bytes: &[u8]) -> Option<PacketType> {
    PacketType::from_repr(bytes.first()? >> 4)
}

/// The bytes behind the fixed header.
fn body_of(packet: &[u8]) -> &[u8] {
    let length_end = packet.iter().skip(1).position(|byte| byte & 0x80 == 0);
    length_end.map_or(&[], |last| &packet[last + 2..])
}

fn number_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().copied().map(u16::from_be_bytes)
}

/// The type and the packet ID of the answer to a packet. The decoder can't be used, because the packet may be incomplete.
fn answer_to(kind: PacketType, packet: &[u8]) -> Option<(PacketType, u16)> {
    let body = body_of(packet);
    let behind_topic = || number_at(body, 0).map(|length| 2 + usize::from(length));
    let (answer, id_at) = match (kind, packet[0] >> 1 & 0b11) {
        (PacketType::Publish, 1) => (PacketType::PubAck, behind_topic()?),
        (PacketType::Publish, 2) => (PacketType::PubRec, behind_topic()?),
        (PacketType::PubRec, _) if !body.get(2).copied().is_some_and(reason::is_failure) => {
            (PacketType::PubRel, 0)
        }
        (PacketType::PubRel, _) => (PacketType::PubComp, 0),
        (PacketType::Subscribe, _) => (PacketType::SubAck, 0),
        (PacketType::Unsubscribe, _) => (PacketType::UnsubAck, 0),
        _ => return None,
    };
    Some((answer, number_at(body, id_at)?))
}

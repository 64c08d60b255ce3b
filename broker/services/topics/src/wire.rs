//! Converts between PUBLISH packets and stored messages, for clients and for bridges.

use fleetline_hub::log_limit::LogLimit;
use fleetline_mqtt::{EncodeError, PacketId, Publish, PublishProperties, QoS, Version, encode};
use fleetline_topics::Message;
use fleetline_topics::message::{Outgoing, USER_PROPERTIES_MAX, property};
use smallvec::SmallVec;

use crate::control_characters::is_sendable;

/// A message's MQTT properties. Each [`property`] occurs at most once.
type System<'a> = SmallVec<(u8, &'a [u8]), 7>;

/// A received message in the form in which it is stored. It borrows from its packet.
pub struct IncomingMessage<'a> {
    topic: &'a str,
    qos: u8,
    retain: bool,
    system: System<'a>,
    properties: Vec<(&'a [u8], &'a [u8])>,
    payload: &'a [u8],
}

/// The numeric properties of a message, encoded for storage.
#[derive(Clone, Copy, Debug, Default)]
pub struct NumericProperties {
    expiry: Option<[u8; 4]>,
    connection: Option<[u8; 8]>,
}

impl NumericProperties {
    /// The numeric properties of a PUBLISH. `connection` is the number of the publisher's connection, if it has one.
    pub fn of(publish: &Publish<'_>, connection: Option<u64>) -> NumericProperties {
        let expiry = publish.properties.message_expiry.map(u32::to_le_bytes);
        NumericProperties { expiry, connection: connection.filter(|_| publish.retain).map(u64::to_le_bytes) }
    }
}

impl<'a> IncomingMessage<'a> {
    /// The message of a PUBLISH from `client`.
    pub fn new(
        topic: &'a str,
        publish: &Publish<'a>,
        client: &'a str,
        numbers: &'a NumericProperties,
    ) -> IncomingMessage<'a> {
        let properties = &publish.properties;
        let mut system: System<'a> = SmallVec::from([(property::CLIENT, client.as_bytes())]);
        let mut add =
            |id: u8, value: Option<&'a [u8]>| value.into_iter().for_each(|value| system.push((id, value)));
        add(property::CONTENT_TYPE, properties.content_type.map(str::as_bytes));
        add(property::RESPONSE_TOPIC, properties.response_topic.map(str::as_bytes));
        add(property::CORRELATION_DATA, properties.correlation_data);
        add(property::EXPIRY, numbers.expiry.as_ref().map(|seconds| &seconds[..]));
        add(property::CONNECTION, numbers.connection.as_ref().map(|number| &number[..]));
        add(property::PAYLOAD_FORMAT, (properties.payload_format == Some(1)).then_some(&[1]));
        let user = properties.user_properties.iter();
        IncomingMessage {
            topic,
            qos: publish.qos.bits(),
            retain: publish.retain,
            system,
            properties: user.map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect(),
            payload: publish.payload,
        }
    }

    /// Leaves out the user properties beyond the limit, and returns their number.
    pub(crate) fn limit_user_properties(&mut self) -> usize {
        let excess = self.properties.len().saturating_sub(USER_PROPERTIES_MAX);
        self.properties.truncate(USER_PROPERTIES_MAX);
        excess
    }

    /// The message for a batch.
    pub fn outgoing(&self) -> Outgoing<'_> {
        Outgoing {
            topic: self.topic,
            qos: self.qos,
            retain: self.retain,
            system: &self.system,
            properties: &self.properties,
            payload: self.payload,
        }
    }

    /// Its approximate stored size.
    pub fn bytes(&self) -> usize {
        let system: usize = self.system.iter().map(|(_, value)| 3 + value.len()).sum();
        let user: usize = self.properties.iter().map(|(name, value)| 6 + name.len() + value.len()).sum();
        self.topic.len() + self.payload.len() + system + user
    }
}

/// The fields of a PUBLISH that aren't part of the stored message.
#[derive(Clone, Copy, Debug, Default)]
pub struct PublishHeader<'a> {
    /// The DUP flag.
    pub dup: bool,
    /// QoS.
    pub qos: QoS,
    /// The RETAIN flag.
    pub retain: bool,
    /// The topic; empty if the alias stands for it.
    pub topic: &'a str,
    /// The number that stands for the topic on this connection.
    pub alias: Option<u16>,
    /// The packet ID, for QoS 1 and 2.
    pub id: Option<PacketId>,
    /// The remaining message expiry interval, in seconds.
    pub lives: Option<u32>,
    /// The identifiers of the matching subscriptions.
    pub subscriptions: &'a [u32],
    /// Whether the properties that contain a control character are sent.
    pub allows_control_characters: bool,
}

#[cold]
fn log_omitted_property(message: &Message) {
    static LOG: LogLimit = LogLimit::new();
    let topic = message.topic();
    if let Some(suppressed) = LOG.allow(topic) {
        tracing::warn!(
            ?topic,
            suppressed,
            "an MQTT message is sent without a property that contains a control character; to send it, set mqtt.allowControlCharacters"
        );
    }
}

/// The value of a property, if it may be sent.
fn sendable_text<'a>(head: &PublishHeader<'_>, message: &Message, value: &'a [u8]) -> Option<&'a str> {
    let text = std::str::from_utf8(value).ok()?;
    if !is_sendable(text, || head.allows_control_characters) {
        log_omitted_property(message);
        return None;
    }
    Some(text)
}

/// Writes a PUBLISH. It leaves out the properties that would make some clients reject the packet, unless `head` allows
/// them.
///
/// # Errors
/// When the message is too large for a packet.
pub fn publish(
    out: &mut Vec<u8>,
    version: Version,
    head: &PublishHeader<'_>,
    message: &Message,
) -> Result<(), EncodeError> {
    let mut packet = Publish {
        dup: head.dup,
        qos: head.qos,
        retain: head.retain,
        topic: head.topic,
        packet_id: head.id,
        payload: message.payload(),
        properties: PublishProperties::default(),
    };
    if version == Version::V311 {
        return encode::publish(out, version, &packet);
    }
    let text = |value| sendable_text(head, message, value);
    let user = message.record().property_slices();
    let user: SmallVec<(&str, &str), 4> =
        user.filter_map(|(name, value)| text(name).zip(text(value))).collect();
    let properties = &mut packet.properties;
    (properties.message_expiry, properties.topic_alias) = (head.lives, head.alias);
    properties.user_properties = user.as_slice().into();
    properties.subscription_ids = head.subscriptions.into();
    for (id, value) in message.record().system_slices() {
        match id {
            property::PAYLOAD_FORMAT => properties.payload_format = Some(1),
            property::RESPONSE_TOPIC => properties.response_topic = text(value),
            property::CORRELATION_DATA => properties.correlation_data = Some(value),
            property::CONTENT_TYPE => properties.content_type = text(value),
            _ => {}
        }
    }
    encode::publish(out, version, &packet)
}

#[cfg(test)]
mod tests {
    use fleetline_types::TimestampMs;

    use super::*;

    #[test]
    fn properties_that_clients_reject_are_left_out() {
        let packet = |system: &[(u8, &[u8])], properties: &[(&[u8], &[u8])]| {
            let outgoing = Outgoing { topic: "a", system, properties, ..Outgoing::default() };
            let message = Message::passing(&outgoing, TimestampMs(1)).unwrap();
            let mut out = Vec::new();
            publish(
                &mut out,
                Version::V5,
                &PublishHeader { topic: "a", ..PublishHeader::default() },
                &message,
            )
            .unwrap();
            out
        };
        let unit = ("unit".as_bytes(), "°C".as_bytes());
        let odd = packet(
            &[(property::CONTENT_TYPE, "text\r".as_bytes())],
            &[unit, ("trace".as_bytes(), "a\nb".as_bytes())],
        );
        assert_eq!(odd, packet(&[], &[unit]));
        assert_ne!(odd, packet(&[], &[]));
    }
}

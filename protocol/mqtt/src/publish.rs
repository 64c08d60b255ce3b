//! PUBLISH: an application message, from a client or a server. This is the codec's hot path.

use crate::context::Context;
use crate::properties::{Property, PropertyReader};
use crate::reader::Reader;
use crate::{DecodeError, Limits, PacketId, PacketType, QoS, Sender, SubscriptionIds, UserProperties, topic};

pub(crate) const DUP: u8 = 0b1000;
const RETAIN: u8 = 0b0001;

/// A PUBLISH packet, decoded or for [`crate::encode::publish`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Publish<'a> {
    /// The DUP flag: the packet is a retransmission. It is never set with QoS 0.
    pub dup: bool,
    /// The QoS level.
    pub qos: QoS,
    /// The RETAIN flag. From a client: retain this message. From a server: this is a retained message.
    pub retain: bool,
    /// A valid topic name. Empty only if `properties.topic_alias` replaces it.
    pub topic: &'a str,
    /// Present exactly if the QoS is 1 or 2.
    pub packet_id: Option<PacketId>,
    /// The message's bytes; may be empty.
    pub payload: &'a [u8],
    /// All absent on 3.1.1.
    pub properties: PublishProperties<'a>,
}

/// The properties that a message has, in PUBLISH or as a will. To forward a message to others, copy all of them except
/// `topic_alias` and `subscription_ids`, which belong to one connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PublishProperties<'a> {
    /// 1: the payload is text in UTF-8. 0 (or absent): bytes. Not checked against the payload.
    pub payload_format: Option<u8>,
    /// The Message Expiry Interval in seconds.
    pub message_expiry: Option<u32>,
    /// A number that replaces the topic name; at least 1. Never in a will.
    pub topic_alias: Option<u16>,
    /// A valid topic name for the response to this message.
    pub response_topic: Option<&'a str>,
    /// Lets the requester match a response to its request.
    pub correlation_data: Option<&'a [u8]>,
    /// The content type of the payload, as defined by the application.
    pub content_type: Option<&'a str>,
    /// Name-value pairs that the application defines. They are forwarded in order ([MQTT5-3.3.2-18]).
    pub user_properties: UserProperties<'a>,
    /// From servers: the identifiers of the subscriptions that matched. Never in a will.
    pub subscription_ids: SubscriptionIds<'a>,
}

/// Checks the flags of the fixed header. The body isn't needed for this.
pub(crate) fn check_flags(flags: u8) -> Result<(), DecodeError> {
    let qos = QoS::from_bits("the qos of a publish", flags >> 1)?; // [MQTT-3.3.1-4], [MQTT5-3.3.1-4]
    if qos == QoS::AtMostOnce && flags & DUP != 0 {
        return Err(DecodeError::DupAtMostOnce); // [MQTT-3.3.1-2], [MQTT5-3.3.1-2]
    }
    Ok(())
}

impl<'a> Publish<'a> {
    pub(crate) fn decode(
        context: Context<'_>,
        flags: u8,
        body: &mut Reader<'a>,
    ) -> Result<Publish<'a>, DecodeError> {
        let qos = QoS::from_bits("the qos of a publish", flags >> 1)?;
        // [MQTT-3.3.2-1], [MQTT5-3.3.2-1]: the topic comes first.
        let topic = read_topic(context, body)?;
        // [MQTT-2.3.1-5], [MQTT5-2.2.1-2]: with QoS 0 there is no packet ID.
        let packet_id = match qos {
            QoS::AtMostOnce => None,
            QoS::AtLeastOnce | QoS::ExactlyOnce => Some(context.packet_id(body)?),
        };
        let properties = if context.is_v5() {
            PublishProperties::decode(body, context.limits)?
        } else {
            PublishProperties::default()
        };
        if topic.is_empty() && properties.topic_alias.is_none() {
            return Err(DecodeError::TopicMissing); // section 3.3.2.1 of MQTT 5
        }
        Ok(Publish {
            dup: flags & DUP != 0,
            qos,
            retain: flags & RETAIN != 0,
            topic,
            packet_id,
            payload: body.rest(),
            properties,
        })
    }

    /// The first byte of the packet.
    pub(crate) fn first_byte(&self) -> u8 {
        let dup = self.dup && self.qos != QoS::AtMostOnce; // [MQTT-3.3.1-2], [MQTT5-3.3.1-2]
        (PacketType::Publish as u8) << 4
            | if dup { DUP } else { 0 }
            | self.qos.bits() << 1
            | if self.retain { RETAIN } else { 0 }
    }
}

/// The topic: on MQTT 5 it may be empty, if an alias replaces it.
fn read_topic<'a>(context: Context<'_>, body: &mut Reader<'a>) -> Result<&'a str, DecodeError> {
    if context.is_v5() && body.rest().starts_with(&[0, 0]) {
        return body.text("topic");
    }
    topic::read_name(body, "topic", context.limits)
}

impl<'a> PublishProperties<'a> {
    fn decode(body: &mut Reader<'a>, limits: &Limits) -> Result<PublishProperties<'a>, DecodeError> {
        let mut properties = PublishProperties::default();
        let mut reader = PropertyReader::new(body, limits.user_properties_max)?;
        let block = reader.rest();
        if block.is_empty() {
            return Ok(properties);
        }
        let mut subscription_count = 0;
        while let Some(property) = reader.next()? {
            match property {
                Property::TopicAlias(alias) => properties.topic_alias = Some(alias),
                // [MQTT5-3.3.4-6]: a client doesn't send one.
                Property::SubscriptionId(_) if limits.sender == Sender::Server => subscription_count += 1,
                other => properties.set(other, "PUBLISH", limits)?,
            }
        }
        properties.user_properties = UserProperties::of_block(block, reader.user_count());
        properties.subscription_ids = SubscriptionIds::of_block(block, subscription_count);
        Ok(properties)
    }

    /// Sets a property that PUBLISH and wills have in common. The caller handles user properties, because it has the
    /// whole block.
    pub(crate) fn set(
        &mut self,
        property: Property<'a>,
        packet: &'static str,
        limits: &Limits,
    ) -> Result<(), DecodeError> {
        match property {
            Property::PayloadFormat(format) => self.payload_format = Some(format),
            Property::MessageExpiry(seconds) => self.message_expiry = Some(seconds),
            // A client that has no response topic may send an empty one.
            Property::ResponseTopic("") => {}
            Property::ResponseTopic(topic) => {
                topic::check_name("response topic", topic, limits)?; // [MQTT5-3.3.2-14]
                self.response_topic = Some(topic);
            }
            Property::CorrelationData(data) => self.correlation_data = Some(data),
            Property::ContentType(text) => self.content_type = Some(text),
            Property::User(..) => {}
            other => return Err(other.refused(packet)),
        }
        Ok(())
    }
}

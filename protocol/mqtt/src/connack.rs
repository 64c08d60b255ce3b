//! CONNACK: the server's response to CONNECT.

use crate::context::Context;
use crate::properties::{Property, PropertyReader};
use crate::reader::Reader;
use crate::{DecodeError, PacketType, QoS, UserProperties, Version, reason};

const SESSION_PRESENT: u8 = 0b0000_0001;

/// A CONNACK packet, decoded or for [`crate::encode::connack`]. The optional fields are MQTT 5 properties, and are
/// absent on 3.1.1. A field's comment gives its default.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ConnAck<'a> {
    /// The version of the CONNECT.
    pub version: Version,
    /// The server has resumed an existing session. Set only on success ([MQTT-3.2.2-4], [MQTT5-3.2.2-6]).
    pub session_present: bool,
    /// Reason code on MQTT 5, return code on 3.1.1 ([`reason::connack_v311`] translates).
    pub code: u8,
    /// The Session Expiry Interval in seconds. Default: the client's value.
    pub session_expiry: Option<u32>,
    /// The most QoS 1 and QoS 2 messages that may be in flight to the server. Default: 65,535.
    pub receive_maximum: Option<u16>,
    /// The highest QoS to publish with, 0 or 1. Default: 2.
    pub maximum_qos: Option<QoS>,
    /// Whether messages can be retained. Default: yes.
    pub retain_available: Option<bool>,
    /// The size of the largest packet that the server accepts, in bytes. Default: no limit.
    pub maximum_packet_size: Option<u32>,
    /// The client ID that the server has assigned, if the client sent an empty client ID.
    pub assigned_client_id: Option<&'a str>,
    /// The highest topic alias that the server accepts. Default: no aliases.
    pub topic_alias_maximum: Option<u16>,
    /// A human-readable explanation of the reason code.
    pub reason_string: Option<&'a str>,
    /// Whether filters may have wildcards. Default: yes.
    pub wildcard_available: Option<bool>,
    /// Whether subscriptions may have identifiers. Default: yes.
    pub subscription_ids_available: Option<bool>,
    /// Whether subscriptions may be shared. Default: yes.
    pub shared_available: Option<bool>,
    /// The Keep Alive that the client must use, in seconds. Default: the client's value.
    pub server_keep_alive: Option<u16>,
    /// The basis for the client's response topics.
    pub response_information: Option<&'a str>,
    /// Another server that the client can use.
    pub server_reference: Option<&'a str>,
    /// The method of enhanced authentication.
    pub authentication_method: Option<&'a str>,
    /// The final data of the authentication method.
    pub authentication_data: Option<&'a [u8]>,
    /// Name-value pairs that the server defines.
    pub user_properties: UserProperties<'a>,
}

/// Omits the authentication data.
impl std::fmt::Debug for ConnAck<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConnAck")
            .field("version", &self.version)
            .field("session_present", &self.session_present)
            .field("code", &self.code)
            .field("assigned_client_id", &self.assigned_client_id)
            .field("reason_string", &self.reason_string)
            .field("authentication_method", &self.authentication_method)
            .finish_non_exhaustive()
    }
}

impl<'a> ConnAck<'a> {
    /// A CONNACK without properties and without the Session Present flag.
    pub fn new(version: Version, code: u8) -> ConnAck<'a> {
        ConnAck {
            version,
            session_present: false,
            code,
            session_expiry: None,
            receive_maximum: None,
            maximum_qos: None,
            retain_available: None,
            maximum_packet_size: None,
            assigned_client_id: None,
            topic_alias_maximum: None,
            reason_string: None,
            wildcard_available: None,
            subscription_ids_available: None,
            shared_available: None,
            server_keep_alive: None,
            response_information: None,
            server_reference: None,
            authentication_method: None,
            authentication_data: None,
            user_properties: UserProperties::default(),
        }
    }

    pub(crate) fn decode(context: Context<'_>, body: &mut Reader<'a>) -> Result<ConnAck<'a>, DecodeError> {
        let flags = body.u8("connack flags")?;
        let code = body.u8("connack code")?;
        check_code(context, code)?;
        let mut connack = ConnAck::new(context.version, code);
        connack.session_present = flags & SESSION_PRESENT != 0;
        // [MQTT-3.2.2-4], [MQTT5-3.2.2-1], [MQTT5-3.2.2-6]
        if flags & !SESSION_PRESENT != 0 || (connack.session_present && code != reason::SUCCESS) {
            return Err(DecodeError::ConnAckFlags { flags });
        }
        if context.is_v5() {
            connack.decode_properties(context, body)?;
        }
        Ok(connack)
    }

    fn decode_properties(&mut self, context: Context<'_>, body: &mut Reader<'a>) -> Result<(), DecodeError> {
        let mut reader = PropertyReader::new(body, context.limits.user_properties_max)?;
        let block = reader.rest();
        while let Some(property) = reader.next()? {
            match property {
                Property::SessionExpiry(seconds) => self.session_expiry = Some(seconds),
                Property::ReceiveMaximum(count) => self.receive_maximum = Some(count),
                Property::MaximumQoS(qos) => self.maximum_qos = Some(qos),
                Property::RetainAvailable(is_available) => self.retain_available = Some(is_available),
                Property::MaximumPacketSize(bytes) => self.maximum_packet_size = Some(bytes),
                Property::AssignedClientId(name) => self.assigned_client_id = Some(name),
                Property::TopicAliasMaximum(alias) => self.topic_alias_maximum = Some(alias),
                Property::ReasonString(text) => self.reason_string = Some(text),
                Property::WildcardAvailable(is_available) => self.wildcard_available = Some(is_available),
                Property::SubscriptionIdsAvailable(is_available) => {
                    self.subscription_ids_available = Some(is_available)
                }
                Property::SharedAvailable(is_available) => self.shared_available = Some(is_available),
                Property::ServerKeepAlive(seconds) => self.server_keep_alive = Some(seconds),
                Property::ResponseInformation(text) => self.response_information = Some(text),
                Property::ServerReference(name) => self.server_reference = Some(name),
                Property::AuthenticationMethod(method) => self.authentication_method = Some(method),
                Property::AuthenticationData(data) => self.authentication_data = Some(data),
                Property::User(..) => {}
                other => return Err(other.refused(context.packet.name())),
            }
        }
        self.user_properties = UserProperties::of_block(block, reader.user_count());
        Ok(())
    }

    /// The acknowledge flags byte.
    pub(crate) fn flags(&self) -> u8 {
        // [MQTT-3.2.2-4], [MQTT5-3.2.2-6]: Session Present is 0 on failure.
        if self.session_present && self.code == reason::SUCCESS { SESSION_PRESENT } else { 0 }
    }
}

fn check_code(context: Context<'_>, code: u8) -> Result<(), DecodeError> {
    if context.is_v5() {
        return reason::check(context.packet, context.limits.sender, code);
    }
    if code > reason::V311_NOT_AUTHORIZED {
        // Table 3.1 of 3.1.1: higher return codes are reserved.
        return Err(DecodeError::BadReason { packet: PacketType::ConnAck, value: code });
    }
    Ok(())
}

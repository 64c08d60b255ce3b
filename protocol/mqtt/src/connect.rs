//! CONNECT: the client's identity, credentials, will and session options.
//!
//! Debug output of these types omits secrets, because it may be logged.

use std::fmt;

use crate::properties::{Property, PropertyReader};
use crate::reader::Reader;
use crate::version::V31;
use crate::{
    DecodeError, Dialect, Limits, PacketType, PublishProperties, QoS, UserProperties, Version, topic,
};

const USERNAME: u8 = 0b1000_0000;
const PASSWORD: u8 = 0b0100_0000;
const WILL_RETAIN: u8 = 0b0010_0000;
const WILL: u8 = 0b0000_0100;
const CLEAN_START: u8 = 0b0000_0010;
const RESERVED: u8 = 0b0000_0001;

/// The Session Expiry Interval of a session that never expires.
const NEVER_EXPIRES: u32 = u32::MAX;

/// A CONNECT packet, decoded or for [`crate::encode::connect`]. It is a client's first packet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Connect<'a> {
    /// The protocol version of the connection.
    pub version: Version,
    /// The client ID. If it is empty, the server assigns an ID. A persistent session of 3.1.1 needs a client ID.
    pub client_id: &'a str,
    /// The server must discard any existing session. 3.1.1 calls this flag Clean Session.
    pub clean_start: bool,
    /// The longest interval between the client's packets, in seconds. 0 turns Keep Alive off.
    pub keep_alive: u16,
    /// User name.
    pub username: Option<&'a str>,
    /// Password: bytes, often text. On 3.1.1 only with a user name.
    pub password: Option<&'a [u8]>,
    /// Published if the connection closes without DISCONNECT.
    pub will: Option<Will<'a>>,
    /// For 3.1.1, these are the equivalent MQTT 5 properties.
    pub properties: ConnectProperties<'a>,
}

/// The Will Message, which the server publishes if the connection ends abnormally.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Will<'a> {
    /// A valid topic name.
    pub topic: &'a str,
    /// The message's bytes; may be empty.
    pub payload: &'a [u8],
    /// QoS to publish with.
    pub qos: QoS,
    /// Whether the will is published as a retained message.
    pub retain: bool,
    /// Seconds between the end of the connection and the publication. 0 on 3.1.1.
    pub delay: u32,
    /// Without topic alias and subscription identifiers.
    pub properties: PublishProperties<'a>,
}

/// The properties of an MQTT 5 CONNECT, with the standard's defaults filled in.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ConnectProperties<'a> {
    /// The Session Expiry Interval in seconds; `u32::MAX` means never. For 3.1.1 it is `u32::MAX` for a persistent
    /// session, and 0 for a clean session.
    pub session_expiry: u32,
    /// The most QoS 1 and QoS 2 messages that may be in flight to the client, at least 1.
    pub receive_maximum: u16,
    /// The size of the largest packet that the client accepts, in bytes; at least 1.
    pub maximum_packet_size: Option<u32>,
    /// The highest topic alias that the client accepts; 0 means no aliases.
    pub topic_alias_maximum: u16,
    /// Reason strings and user properties may be sent in any packet.
    pub request_problem_information: bool,
    /// The client asks for response information in CONNACK.
    pub request_response_information: bool,
    /// The method of enhanced authentication, if the client requests it.
    pub authentication_method: Option<&'a str>,
    /// The initial data of the authentication method; only with a method.
    pub authentication_data: Option<&'a [u8]>,
    /// Name-value pairs that the application defines.
    pub user_properties: UserProperties<'a>,
    /// The client is a bridge: it doesn't receive its own messages, and messages keep their RETAIN flag. On 3.1.1, a
    /// bridge sets the highest bit of the protocol level by convention. On MQTT 5, it uses subscription options.
    pub is_bridge: bool,
}

impl fmt::Debug for Connect<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connect")
            .field("version", &self.version)
            .field("client_id", &self.client_id)
            .field("clean_start", &self.clean_start)
            .field("keep_alive", &self.keep_alive)
            .field("username", &self.username)
            .field("password", &self.password.map(|_| "secret"))
            .field("will", &self.will)
            .field("properties", &self.properties)
            .finish()
    }
}

impl fmt::Debug for ConnectProperties<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectProperties")
            .field("session_expiry", &self.session_expiry)
            .field("receive_maximum", &self.receive_maximum)
            .field("maximum_packet_size", &self.maximum_packet_size)
            .field("topic_alias_maximum", &self.topic_alias_maximum)
            .field("request_problem_information", &self.request_problem_information)
            .field("request_response_information", &self.request_response_information)
            .field("authentication_method", &self.authentication_method)
            .field("authentication_data", &self.authentication_data.map(|_| "secret"))
            .field("user_properties", &self.user_properties)
            .field("is_bridge", &self.is_bridge)
            .finish()
    }
}

impl Default for ConnectProperties<'_> {
    fn default() -> Self {
        ConnectProperties {
            session_expiry: 0,
            receive_maximum: u16::MAX,
            maximum_packet_size: None,
            topic_alias_maximum: 0,
            request_problem_information: true,
            request_response_information: false,
            authentication_method: None,
            authentication_data: None,
            user_properties: UserProperties::default(),
            is_bridge: false,
        }
    }
}

impl<'a> Connect<'a> {
    /// A CONNECT with a clean session, no keep alive, no credentials and no will.
    pub fn new(version: Version, client_id: &'a str) -> Connect<'a> {
        Connect {
            version,
            client_id,
            clean_start: true,
            keep_alive: 0,
            username: None,
            password: None,
            will: None,
            properties: ConnectProperties::default(),
        }
    }

    pub(crate) fn decode(
        mut body: Reader<'a>,
        limits: &Limits,
        dialect: Dialect,
    ) -> Result<Connect<'a>, DecodeError> {
        let body = &mut body;
        let (version, is_bridge) = read_version(body, dialect)?;
        let flags = body.u8("connect flags")?;
        let will_qos = match dialect {
            Dialect::Standard => check_flags(version, flags)?,
            Dialect::V31 if flags & WILL == 0 => QoS::AtMostOnce,
            Dialect::V31 => QoS::from_bits("the qos of the will", flags >> 3)?,
        };
        let clean_start = flags & CLEAN_START != 0;
        let keep_alive = body.u16("keep alive")?;
        let properties = match version {
            Version::V5 => ConnectProperties::decode(body, limits)?,
            Version::V311 => ConnectProperties { is_bridge, ..ConnectProperties::of_v311(clean_start) },
        };
        // [MQTT-3.1.3-1], [MQTT5-3.1.3-1]: the order of the payload. [MQTT-3.1.3-3], [MQTT-3.1.3-4], [MQTT5-3.1.3-3],
        // [MQTT5-3.1.3-4]: the client ID is required, and is UTF-8.
        let client_id = body.string("client id")?;
        // [MQTT-3.1.2-9], [MQTT5-3.1.2-9]: a field is present exactly if its flag is set. This applies to the will, the
        // user name ([MQTT-3.1.2-18], [MQTT-3.1.2-19], [MQTT-3.1.3-11], [MQTT5-3.1.2-16], [MQTT5-3.1.2-17],
        // [MQTT5-3.1.3-12]) and the password ([MQTT-3.1.2-20], [MQTT-3.1.2-21], [MQTT5-3.1.2-18], [MQTT5-3.1.2-19]).
        let will = match flags & WILL {
            0 => None,
            _ => Some(Will::decode(body, version, limits)?),
        };
        let will = will.map(|will| Will { qos: will_qos, retain: flags & WILL_RETAIN != 0, ..will });
        let has =
            |flag, body: &Reader<'_>| flags & flag != 0 && !(dialect == Dialect::V31 && body.is_empty());
        let username = if has(USERNAME, body) { Some(body.string("user name")?) } else { None };
        let password = if has(PASSWORD, body) { Some(body.binary("password")?) } else { None };
        if !body.is_empty() {
            return Err(DecodeError::Trailing { packet: PacketType::Connect, count: body.rest().len() });
        }
        if version == Version::V311 && client_id.is_empty() && !clean_start {
            return Err(DecodeError::ClientIdMissing); // [MQTT-3.1.3-7], [MQTT-3.1.3-8]
        }
        Ok(Connect { version, client_id, clean_start, keep_alive, username, password, will, properties })
    }

    /// The flags byte.
    pub(crate) fn flags(&self) -> u8 {
        let flag = |is_set: bool, bit: u8| if is_set { bit } else { 0 };
        let will = self.will.map_or(0, |will| WILL | will.qos.bits() << 3 | flag(will.retain, WILL_RETAIN));
        let login = flag(self.username.is_some(), USERNAME) | flag(self.password.is_some(), PASSWORD);
        login | will | flag(self.clean_start, CLEAN_START)
    }
}

/// The flag that a bridging broker adds to the protocol level of 3.1 or 3.1.1.
pub(crate) const BRIDGE: u8 = 0x80;

/// [MQTT-3.1.2-1], [MQTT-3.1.2-2], [MQTT5-3.1.2-1], [MQTT5-3.1.2-2]: reads the protocol name and level. Returns the
/// version, and whether the client is a bridge.
fn read_version(body: &mut Reader<'_>, dialect: Dialect) -> Result<(Version, bool), DecodeError> {
    let name = body.binary("protocol name")?;
    let level = body.u8("protocol level")?;
    if dialect == Dialect::V31 && (name, level & !BRIDGE) == V31 {
        return Ok((Version::V311, level & BRIDGE != 0));
    }
    match name {
        b"MQTT" if level == BRIDGE | Version::V311.level() => Ok((Version::V311, true)),
        b"MQTT" => match Version::from_level(level) {
            Some(version) => Ok((version, false)),
            None => Err(DecodeError::UnsupportedVersion { level }),
        },
        // MQTT 3.1, whose level is 3.
        b"MQIsdp" => Err(DecodeError::UnsupportedVersion { level }),
        _ => Err(DecodeError::ProtocolName),
    }
}

/// Checks that the flags are consistent. Returns the Will QoS.
fn check_flags(version: Version, flags: u8) -> Result<QoS, DecodeError> {
    let refused = |fault| Err(DecodeError::ConnectFlags { fault });
    if flags & RESERVED != 0 {
        return refused("the reserved one is set"); // [MQTT-3.1.2-3], [MQTT5-3.1.2-3]
    }
    // [MQTT-3.1.2-14], [MQTT5-3.1.2-12]
    let qos = QoS::from_bits("the qos of the will", flags >> 3)?;
    if flags & WILL == 0 {
        if qos != QoS::AtMostOnce {
            // [MQTT-3.1.2-11], [MQTT-3.1.2-13], [MQTT5-3.1.2-11]
            return refused("a will qos without a will");
        }
        if flags & WILL_RETAIN != 0 {
            // [MQTT-3.1.2-11], [MQTT-3.1.2-15], [MQTT5-3.1.2-13]
            return refused("a will retain without a will");
        }
    }
    if version == Version::V311 && flags & PASSWORD != 0 && flags & USERNAME == 0 {
        return refused("a password without a user name"); // [MQTT-3.1.2-22]
    }
    Ok(qos)
}

impl<'a> Will<'a> {
    /// Decodes the will's fields in the payload. Will QoS and Will Retain are in the connect flags.
    fn decode(body: &mut Reader<'a>, version: Version, limits: &Limits) -> Result<Will<'a>, DecodeError> {
        let mut will = Will::default();
        if version == Version::V5 {
            will.decode_properties(body, limits)?;
        }
        // [MQTT-3.1.3-10], [MQTT5-3.1.3-11]
        will.topic = topic::read_name(body, "will topic", limits)?;
        will.payload = body.binary("will payload")?;
        Ok(will)
    }

    fn decode_properties(&mut self, body: &mut Reader<'a>, limits: &Limits) -> Result<(), DecodeError> {
        let mut reader = PropertyReader::new(body, limits.user_properties_max)?;
        let block = reader.rest();
        while let Some(property) = reader.next()? {
            match property {
                Property::WillDelay(seconds) => self.delay = seconds,
                other => self.properties.set(other, "a will", limits)?,
            }
        }
        self.properties.user_properties = UserProperties::of_block(block, reader.user_count());
        Ok(())
    }
}

impl<'a> ConnectProperties<'a> {
    /// The properties that are equivalent to a 3.1.1 CONNECT (MQTT 5 section 3.1.2.11.2).
    fn of_v311(clean_session: bool) -> ConnectProperties<'a> {
        let session_expiry = if clean_session { 0 } else { NEVER_EXPIRES };
        ConnectProperties { session_expiry, ..ConnectProperties::default() }
    }

    fn decode(body: &mut Reader<'a>, limits: &Limits) -> Result<ConnectProperties<'a>, DecodeError> {
        let mut properties = ConnectProperties::default();
        let mut reader = PropertyReader::new(body, limits.user_properties_max)?;
        let block = reader.rest();
        while let Some(property) = reader.next()? {
            match property {
                Property::SessionExpiry(seconds) => properties.session_expiry = seconds,
                Property::ReceiveMaximum(count) => properties.receive_maximum = count,
                Property::MaximumPacketSize(bytes) => properties.maximum_packet_size = Some(bytes),
                Property::TopicAliasMaximum(alias) => properties.topic_alias_maximum = alias,
                Property::RequestProblemInformation(is_requested) => {
                    properties.request_problem_information = is_requested
                }
                Property::RequestResponseInformation(is_requested) => {
                    properties.request_response_information = is_requested
                }
                Property::AuthenticationMethod(method) => properties.authentication_method = Some(method),
                Property::AuthenticationData(data) => properties.authentication_data = Some(data),
                Property::User(..) => {}
                other => return Err(other.refused("CONNECT")),
            }
        }
        // Section 3.1.2.11.10: data without a method is a protocol error.
        if properties.authentication_data.is_some() && properties.authentication_method.is_none() {
            return Err(DecodeError::AuthMethodMissing { packet: PacketType::Connect });
        }
        properties.user_properties = UserProperties::of_block(block, reader.user_count());
        Ok(properties)
    }
}

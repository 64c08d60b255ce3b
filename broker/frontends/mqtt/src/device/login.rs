//! Handles the CONNECT of a device: checks it, and opens the session at the leader.
//!
//! Permanent and temporary refusals must never be confused, because SDKs stop retrying after a permanent refusal. The codes 4
//! and 5 are only for a definite rejection. Code 3 is for everything that may succeed later.

use std::net::SocketAddr;
use std::sync::Arc;

use fleetline_access::login::{LoginError, gateway_login};
use fleetline_access::revocation::Grant;
use fleetline_devices::{
    ConnectionPlace, DeviceKey, DisconnectReason, OpenSession, Proof, SessionOpened, WillRow,
};
use fleetline_hub::confirmed::DeviceLoginSettings;
use fleetline_hub::devices::connections::{Link, Registered};
use fleetline_hub::devices::record_origin::Stamps;
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::session;
use fleetline_hub::session::{Ending, OpenError};
use fleetline_iothub::bag::{Bag, parse_into};
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::mqtt_login;
use fleetline_iothub::names::Identity;
use fleetline_iothub::topics::{DeviceTopic, parse_publish};
use fleetline_mqtt::{ConnAck, Connect, Dialect, QoS, Version, encode, reason};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use crate::close_reason::refused;
use crate::context::MqttContext;
use crate::refusal_log::Subject;
use crate::socket::{finish, gone};

/// The parts of a CONNECT that are needed after decoding, and the bytes that followed it.
pub(crate) struct Received {
    pub(crate) version: Version,
    client_id: String,
    pub(crate) username: Option<String>,
    pub(crate) password: Option<String>,
    fresh: bool,
    clean: bool,
    /// The session expiry interval in seconds. 0 means no expiry, unless the session is clean.
    expiry_secs: u32,
    will: Option<(String, Vec<u8>)>,
    keep_alive: u16,
    receive_maximum: u16,
    packet_bytes_max: Option<u32>,
    /// The refusal, if it asks for a feature that devices don't have.
    unsupported: Option<Refusal>,
    /// The size of the packet.
    bytes: usize,
    is_v31: bool,
    /// The packet, unless its user name is clearly a device's.
    pub(crate) client_packet: Option<Vec<u8>>,
    /// The bytes after CONNECT. A client may send more packets before it gets CONNACK.
    pub(crate) rest: Vec<u8>,
}

impl Received {
    /// The sender, for the log.
    pub(crate) fn subject(&self, address: SocketAddr) -> Subject<'_> {
        Subject { client: &self.client_id, login: self.username.as_deref().unwrap_or_default(), address }
    }
}

/// An open session.
pub(crate) struct Opened {
    pub(crate) version: Version,
    pub(crate) registered: Registered,
    pub(crate) session: SessionOpened,
    pub(crate) stamps: Stamps,
    /// The credential of an MQTT 5 device, which gets a reason code if its session ends because of it.
    pub(crate) proof: Option<Box<Proof>>,
    pub(crate) keep_alive: u16,
    pub(crate) expires: Option<u64>,
    pub(crate) receive_maximum: u16,
    pub(crate) packet_bytes_max: Option<u32>,
    /// The user name names an SDK.
    pub(crate) is_sdk: bool,
    pub(crate) is_node_sdk: bool,
    pub(crate) rest: Vec<u8>,
}

/// Extracts the parts to keep from a CONNECT, which is given decoded and as its bytes.
pub(crate) fn received(connect: &Connect<'_>, (packet, rest): (&[u8], &[u8])) -> Received {
    let name = connect.username.unwrap_or_default();
    let may_be_client = !name.contains('/') || !name.contains("api-version=");
    let clean = match connect.version {
        Version::V311 => connect.clean_start,
        Version::V5 => connect.properties.session_expiry == 0,
    };
    Received {
        version: connect.version,
        client_id: connect.client_id.to_owned(),
        username: connect.username.map(str::to_owned),
        password: connect.password.map(|password| String::from_utf8_lossy(password).into_owned()),
        fresh: connect.clean_start,
        clean,
        expiry_secs: match connect.properties.session_expiry {
            u32::MAX => 0,
            seconds => seconds,
        },
        will: connect.will.as_ref().map(|will| (will.topic.to_owned(), will.payload.to_vec())),
        keep_alive: connect.keep_alive,
        receive_maximum: connect.properties.receive_maximum,
        packet_bytes_max: connect.properties.maximum_packet_size,
        unsupported: unsupported(connect),
        bytes: packet.len(),
        is_v31: Dialect::of_connect(packet).is_some_and(|(_, dialect)| dialect == Dialect::V31),
        client_packet: may_be_client.then(|| packet.to_vec()),
        rest: rest.to_vec(),
    }
}

/// The features for which an MQTT 5 device is refused, because CONNACK can't decline only a part.
fn unsupported(connect: &Connect<'_>) -> Option<Refusal> {
    if connect.version != Version::V5 {
        return None;
    }
    // [MQTT5-4.12.0-1]: the hub wouldn't answer the client's AUTH.
    if connect.properties.authentication_method.is_some() {
        return Some(BAD_METHOD);
    }
    match &connect.will {
        // [MQTT5-3.2.2-12], [MQTT5-3.2.2-13]
        Some(will) if will.qos == QoS::ExactlyOnce => Some(WILL_QOS),
        Some(will) if will.retain => Some(WILL_RETAIN),
        _ => None,
    }
}

/// A refusal, with the codes of both protocol versions.
#[derive(Clone, Copy)]
struct Refusal {
    v311: u8,
    v5: u8,
    why: &'static str,
}

const UNAVAILABLE: Refusal =
    Refusal { v311: reason::V311_SERVER_UNAVAILABLE, v5: reason::SERVER_UNAVAILABLE, why: "unavailable" };
/// The client finds another node when it tries again.
const STOPPING: Refusal = Refusal { why: "stopping", ..UNAVAILABLE };
const NOT_AUTHORIZED: Refusal =
    Refusal { v311: reason::V311_NOT_AUTHORIZED, v5: reason::NOT_AUTHORIZED, why: "not_authorized" };
const BAD_LOGIN: Refusal = Refusal {
    v311: reason::V311_BAD_USER_NAME_OR_PASSWORD,
    v5: reason::BAD_USER_NAME_OR_PASSWORD,
    why: "bad_login",
};
const BAD_CLIENT_ID: Refusal = Refusal {
    v311: reason::V311_IDENTIFIER_REJECTED,
    v5: reason::CLIENT_IDENTIFIER_NOT_VALID,
    why: "client_id",
};
const TOO_LARGE: Refusal = Refusal { v5: reason::PACKET_TOO_LARGE, why: "malformed_connect", ..BAD_LOGIN };
const OLD_VERSION: Refusal = Refusal {
    v311: reason::V311_UNACCEPTABLE_PROTOCOL_VERSION,
    v5: reason::UNSUPPORTED_PROTOCOL_VERSION,
    why: "malformed_connect",
};
const BAD_WILL: Refusal =
    Refusal { v311: reason::V311_NOT_AUTHORIZED, v5: reason::TOPIC_NAME_INVALID, why: "will" };
const WILL_QOS: Refusal = Refusal { v5: reason::QOS_NOT_SUPPORTED, ..BAD_WILL };
const WILL_RETAIN: Refusal = Refusal { v5: reason::RETAIN_NOT_SUPPORTED, ..BAD_WILL };
const BAD_METHOD: Refusal =
    Refusal { v5: reason::BAD_AUTHENTICATION_METHOD, why: "authentication_method", ..NOT_AUTHORIZED };

/// Opens the session and sends CONNACK. `None` if the device is refused or has disconnected.
pub(crate) async fn open<IO>(
    context: &MqttContext,
    io: &mut IO,
    peer: &PeerInfo,
    mut connect: Received,
) -> Option<Opened>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let version = connect.version;
    let mut rest = std::mem::take(&mut connect.rest);
    let confirmed = context.gateway.hub.settings_for_device(connect.password.as_deref(), peer).await;
    let confirmed = confirmed.inspect_err(|error| note(context, peer, &connect.client_id, error));
    let opened = match confirmed
        .map_err(|_| UNAVAILABLE)
        .and_then(|settings| request(context, &settings, peer, connect))
    {
        Ok(asked) => {
            let withdrawal = asked.withdrawal(context);
            tokio::select! {
                biased;
                opened = asked.open(context, peer) => opened,
                // A newer connection of the device may be there: this one must not take its session.
                () = gone(io, &mut rest, context.limits.connect_bytes_max) => {
                    refused("gone");
                    tokio::spawn(withdrawal);
                    return None;
                }
            }
        }
        Err(refusal) => Err(refusal),
    };
    // The node has begun to stop, and would disconnect the device at once.
    let (opened, late) = match opened {
        Ok(opened) if context.gateway.connections.closing().is_shut() => {
            (Err(STOPPING), Some(opened.registered))
        }
        opened => (opened, None),
    };
    match opened {
        Ok(opened) => {
            let opened = Opened { rest, ..opened };
            let mut out = Vec::with_capacity(64);
            let encoded = encode::connack(&mut out, &accepted(context, &opened)).is_ok();
            let sent = encoded && io.write_all(&out).await.is_ok() && io.flush().await.is_ok();
            if !sent {
                abandon(context, &opened.registered.link, DisconnectReason::ConnectionLost).await;
                return None;
            }
            Some(opened)
        }
        Err(refusal) => {
            refused(refusal.why);
            let code = if version == Version::V5 { refusal.v5 } else { refusal.v311 };
            let mut out = Vec::new();
            if encode::connack(&mut out, &ConnAck::new(version, code)).is_ok() {
                finish(io, &out).await;
            }
            if let Some(registered) = late {
                abandon(context, &registered.link, DisconnectReason::NodeStopped).await;
            }
            None
        }
    }
}

/// Ends a session whose device never got its CONNACK.
async fn abandon(context: &MqttContext, link: &Arc<Link>, reason: DisconnectReason) {
    link.ends_because(reason);
    let gateway = &context.gateway;
    let partition = gateway.partition_of(&link.key.device);
    let ending: Ending<(), (), ()> = Ending { running: None, duties: Vec::new(), sent: 0, graceful: false };
    session::close(gateway.hub.clone(), partition, link, ending).await;
}

fn accepted<'a>(context: &MqttContext, opened: &Opened) -> ConnAck<'a> {
    // [MQTT-3.2.2-1..3]: session present only when the client did not ask for a fresh one.
    let mut connack = ConnAck::new(opened.version, reason::SUCCESS);
    connack.session_present = opened.session.present;
    if opened.version == Version::V5 {
        let session = &opened.session.session;
        // A persistent session that never expires is stored with the interval 0.
        connack.session_expiry = Some(match (session.clean, session.expiry_secs) {
            (true, _) => 0,
            (false, 0) => u32::MAX,
            (false, seconds) => seconds,
        });
        connack.maximum_qos = Some(QoS::AtLeastOnce);
        connack.retain_available = Some(false);
        connack.shared_available = Some(false);
        connack.subscription_ids_available = Some(false);
        connack.receive_maximum = u16::try_from(context.limits.in_flight_max).ok();
        connack.maximum_packet_size = u32::try_from(context.limits.packets.packet_bytes_max).ok();
        let longest = context.limits.silence_max.as_secs() * 2 / 3;
        let longest = u16::try_from(longest).unwrap_or(u16::MAX);
        // [MQTT5-3.2.2-21]: the client must use the server's value when there is one.
        if opened.keep_alive == 0 || opened.keep_alive > longest {
            connack.server_keep_alive = Some(longest);
        }
    }
    connack
}

/// Remembers the reason for `fleetline device show`. The device itself gets only a code.
fn note(context: &MqttContext, peer: &PeerInfo, device: &str, reason: &dyn std::fmt::Display) {
    let now_ms = context.gateway.hub.now_ms();
    context.gateway.connections.refusals().note_from(
        device,
        Some(peer.address.ip()),
        &format!("MQTT: {reason}"),
        now_ms,
    );
}

/// A session that the leader is to open.
struct Asked {
    registered: Registered,
    open: OpenSession,
    proof: Proof,
    expires: Option<u64>,
    connect: Received,
}

/// The request for the leader, if the login passes this node's own checks.
fn request(
    context: &MqttContext,
    settings: &DeviceLoginSettings,
    peer: &PeerInfo,
    connect: Received,
) -> Result<Asked, Refusal> {
    if let Some(refusal) = connect.unsupported {
        return Err(refusal);
    }
    let gateway = &context.gateway;
    if gateway.connections.closing().is_shut() {
        return Err(STOPPING);
    }
    let username = connect.username.as_deref().unwrap_or_default();
    let login = mqtt_login::parse(&connect.client_id, username);
    let login = login.inspect_err(|error| note(context, peer, &connect.client_id, error));
    let login = login.map_err(|error| match error {
        mqtt_login::LoginError::OtherIdentity | mqtt_login::LoginError::BadClientId(_) => BAD_CLIENT_ID,
        _ => BAD_LOGIN,
    })?;
    let key = key_of(login.identity);
    if connect.is_v31 {
        note(context, peer, &key.device, &"devices must use MQTT 3.1.1 or 5, not 3.1");
        return Err(OLD_VERSION);
    }
    if connect.bytes > context.limits.connect_bytes_max {
        let bytes = connect.bytes;
        let limit = context.limits.connect_bytes_max;
        note(context, peer, &key.device, &fleetline_mqtt::DecodeError::TooLarge { bytes, limit });
        return Err(TOO_LARGE);
    }
    if !settings.is_host(login.host) {
        note(context, peer, &key.device, &format_args!("the hub isn't called {}", login.host));
        return Err(NOT_AUTHORIZED);
    }
    let will = connect.will.as_ref().map(|will| will_row(login.identity, will)).transpose();
    let will = will.inspect_err(|_| {
        note(context, peer, &key.device, &"the will is not a telemetry message of the device")
    })?;
    let now_secs = gateway.hub.credential_time_ms() / 1000;
    let presented = (settings.device_login(now_secs, &key, connect.password.as_deref(), peer))
        .or_else(|error| match (&error, &connect.password) {
            // The registry decides what a gateway may connect for, so the `auth-chain` in its user name isn't read.
            (LoginError::OtherResource, Some(token)) => gateway_login(settings, now_secs, token),
            _ => Err(error),
        })
        .map_err(|error| {
            tracing::debug!(device = key.text(), reason = error.reason(), "login refused");
            note(context, peer, &key.device, &error);
            NOT_AUTHORIZED
        })?;
    let registered = gateway.connections.register_session(key.clone());
    registered.link.rest_on(Grant::new(peer, presented.basis));
    let open = OpenSession {
        key,
        auth_version: 0,
        place: ConnectionPlace { connection: registered.link.id, ..gateway.hub.place() },
        clean: connect.clean,
        fresh: connect.fresh,
        expiry_secs: connect.expiry_secs,
        will,
        model_id: login.model_id.map(|model| model.into_owned()).unwrap_or_default(),
        address: peer.address.ip().to_canonical().to_string(),
        ..OpenSession::default()
    };
    Ok(Asked { registered, open, proof: presented.proof, expires: presented.expires, connect })
}

impl Asked {
    /// Ends the session in case the leader has opened it after the device disconnected.
    fn withdrawal(&self, context: &MqttContext) -> impl Future<Output = ()> + Send + use<> {
        let hub = context.gateway.hub.clone();
        let key = self.open.key.clone();
        let place = self.open.place.clone();
        let partition = context.gateway.partition_of(&key.device);
        async move { session::withdraw(hub.as_ref(), partition, &key, &place).await }
    }

    async fn open(self, context: &MqttContext, peer: &PeerInfo) -> Result<Opened, Refusal> {
        let Asked { registered, open, proof, expires, connect } = self;
        let gateway = &context.gateway;
        let method = proof.method();
        let kept_proof = (connect.version == Version::V5).then(|| Box::new(proof.clone()));
        let model = open.model_id.clone();
        let partition = gateway.partition_of(&open.key.device);
        registered.link.may_ask().await;
        let opened = session::open(gateway.hub.as_ref(), partition, open, proof).await;
        if let Err(OpenError::Refused(_, reason)) = &opened {
            note(context, peer, &registered.link.key.device, reason);
        }
        let (session, generation) = opened.map_err(refusal)?;
        registered.link.has_asked();
        registered.link.opened(session.session.epoch);
        let module = registered.link.key.module.clone();
        Ok(Opened {
            version: connect.version,
            stamps: Stamps { generation, method, module, model },
            proof: kept_proof,
            registered,
            session,
            keep_alive: connect.keep_alive,
            expires,
            receive_maximum: connect.receive_maximum,
            packet_bytes_max: connect.packet_bytes_max,
            is_sdk: connect.username.as_deref().is_some_and(|name| name.contains("DeviceClientType=")),
            is_node_sdk: connect
                .username
                .is_some_and(|name| name.contains("DeviceClientType=azure-iot-device%2F")),
            rest: connect.rest,
        })
    }
}

/// Only the leader's rejection of the device is permanent.
fn refusal(error: OpenError) -> Refusal {
    let OpenError::Refused(code, _) = error else { return UNAVAILABLE };
    match code {
        _ if is_rejection(code) => NOT_AUTHORIZED,
        // The CONNECT itself is invalid, so a retry would fail too.
        ErrorCode::ArgumentInvalid | ErrorCode::MessageTooLarge => BAD_LOGIN,
        _ => UNAVAILABLE,
    }
}

/// Whether the leader's error says that the identity may not connect with its credential.
pub(super) fn is_rejection(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::DeviceNotFound
            | ErrorCode::ModuleNotFound
            | ErrorCode::DeviceDisabled
            | ErrorCode::IotHubUnauthorizedAccess
            | ErrorCode::IotHubUnauthorized
    )
}

fn key_of(identity: Identity<'_>) -> DeviceKey {
    match identity.module {
        Some(module) => DeviceKey::module(identity.device, module),
        None => DeviceKey::device(identity.device),
    }
}

/// A will must be valid telemetry of the device itself. It is checked now, because an error can't be reported later.
fn will_row(identity: Identity<'_>, (topic, payload): &(String, Vec<u8>)) -> Result<WillRow, Refusal> {
    match parse_publish(topic, identity) {
        Ok(DeviceTopic::Telemetry { bag }) => {
            parse_into(bag, &mut Bag::new()).map_err(|_| BAD_WILL)?;
            Ok(WillRow { bag: bag.to_owned(), body: payload.clone().into() })
        }
        _ => Err(BAD_WILL),
    }
}

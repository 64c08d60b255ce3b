//! A bridge's MQTT client connection to the remote broker. It tries MQTT 5 first, then 3.1.1.
//!
//! Not here: the meaning of packets (`forwarding`), subscribing (`subscriptions`), and reconnecting (`supervisor`).

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::socket_io::Stream;
use fleetline_mqtt::{
    ConnAck, Connect, ConnectProperties, DecodeError, Limits, Packet, QoS, Version, decode, encode,
    frame_len, reason,
};
use fleetline_runtime::outbound::{AddressRule, check_authority, mutual_tls_config, tls_config};
use fleetline_settings::definitions::mqtt_bridges::{BridgeProtocol, MqttBridge};
use fleetline_topics::matching::overlap;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;

use super::partial_packets::{PublishDefect, is_publish, publish_head, salvage};

/// How long connecting may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the broker may be silent, or take no bytes.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(KEEP_ALIVE_SECS as u64 * 3 / 2);
/// The most bytes that wait in the socket. A larger buffer would hide the progress of a slow upload.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 16 << 10;
/// How long the broker may take to answer the CONNECT of a protocol that it may not know.
const CONNACK_TIMEOUT: Duration = Duration::from_secs(6);
/// The keep-alive of the connection.
const KEEP_ALIVE_SECS: u16 = 30;
/// How long the remote broker keeps the hub's session.
const SESSION_EXPIRY_SECS: u32 = 7 * 24 * 3600;
/// The limit of in-flight messages in each direction.
pub(super) const WINDOW: u16 = 1000;
/// The size limit of a packet in either direction. It exceeds any message that the hub stores.
const PACKET_BYTES_MAX: usize = fleetline_batch::limits::BATCH_BYTES_MAX;

/// Why the connection has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum RemoteError {
    /// The connection broke, or can't be established.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The setting is invalid, or the broker has refused something or broken the protocol.
    #[error("{0}")]
    Failed(String),
    /// The broker has closed the connection without a reason.
    #[error("the broker has closed the connection")]
    Closed,
    /// The broker has sent DISCONNECT with this reason code.
    #[error("the broker ends the connection with code {0:#04x}")]
    Disconnected(u8),
    /// The broker doesn't answer in time.
    #[error("the broker doesn't answer")]
    Timeout,
    /// The connection has ended or stayed silent after CONNECT. A bad network does that, and so do some brokers that don't know
    /// the protocol.
    #[error(
        "the broker doesn't answer CONNECT: the network may be failing, or the broker no longer accepts the hub's address, \
             certificate or version of MQTT (see the option protocol)"
    )]
    ConnectUnanswered,
    /// The broker has rejected or ignored a CONNECT of this protocol version.
    #[error(
        "the broker rejects the connection: it may not accept the hub's address or certificate, or it speaks only MQTT 3.1.1 and \
             would echo the hub's messages, so no topic of \"to\" may match a filter of \"from\" there"
    )]
    ConnectRejected,
}

/// A protocol version, and the value of the bridge bit.
pub(super) type Protocol = (Version, bool);

const MQTT_5: Protocol = (Version::V5, false);
const MQTT_311_BRIDGE: Protocol = (Version::V311, true);
const MQTT_311: Protocol = (Version::V311, false);

/// Makes an attempt with each protocol that the setting allows, the best first. Each attempt gets the time to wait for CONNACK.
///
/// `known` is the protocol of the last connection. Only an explicit refusal leads to a worse one.
async fn negotiate<T, F: Future<Output = Result<T, RemoteError>>>(
    bridge: &MqttBridge,
    known: &mut Option<Protocol>,
    mut attempt: impl FnMut(Protocol, Duration) -> F,
) -> Result<T, RemoteError> {
    let protocols: &[Protocol] = match bridge.protocol {
        // One broken handshake doesn't show that the broker lacks MQTT 5.
        BridgeProtocol::Auto => &[MQTT_5, MQTT_5, MQTT_311_BRIDGE, MQTT_311],
        BridgeProtocol::Mqtt5 => &[MQTT_5],
        BridgeProtocol::Mqtt311 => &[MQTT_311_BRIDGE, MQTT_311],
    };
    for &protocol in protocols {
        if protocol == MQTT_311 && echoes(bridge) {
            break;
        }
        let is_expected = *known == Some(protocol) || protocols.len() == 1;
        match attempt(protocol, if is_expected { CONNECT_TIMEOUT } else { CONNACK_TIMEOUT }).await {
            Ok(connection) => {
                *known = Some(protocol);
                return Ok(connection);
            }
            Err(RemoteError::ConnectRejected) => {}
            Err(RemoteError::ConnectUnanswered) if !is_expected => {}
            Err(error) => return Err(error),
        }
    }
    Err(RemoteError::ConnectRejected)
}

/// Whether a forwarded message would come back, unless the remote broker prevents that.
pub(super) fn echoes(bridge: &MqttBridge) -> bool {
    bridge.from.iter().any(|from| matches_exports(bridge, &from.filter))
}

/// Whether a filter at the remote broker matches topics that the bridge exports.
pub(super) fn matches_exports(bridge: &MqttBridge, filter: &str) -> bool {
    bridge.to.iter().any(|to| overlap(&format!("{}{}", to.prefix, to.filter), filter))
}

pub(super) fn failed(text: impl ToString) -> RemoteError {
    RemoteError::Failed(text.to_string())
}

/// The remote broker's limits, from the properties of its CONNACK.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RemoteLimits {
    /// Its limit of in-flight messages.
    pub(super) window: u16,
    /// Its size limit of a packet.
    pub(super) bytes_max: usize,
    /// The highest QoS of exports.
    pub(super) qos: QoS,
    pub(super) retains: bool,
    pub(super) has_wildcards: bool,
    pub(super) keep_alive_secs: u16,
}

impl RemoteLimits {
    /// The limits that apply if the CONNACK has no such properties.
    pub(super) const DEFAULT: RemoteLimits = RemoteLimits {
        window: WINDOW,
        bytes_max: PACKET_BYTES_MAX,
        qos: QoS::AtLeastOnce,
        retains: true,
        has_wildcards: true,
        keep_alive_secs: KEEP_ALIVE_SECS,
    };

    fn of(connack: &ConnAck<'_>) -> RemoteLimits {
        let keep_alive = connack.server_keep_alive.filter(|seconds| *seconds > 0);
        RemoteLimits {
            window: connack.receive_maximum.unwrap_or(WINDOW).clamp(1, WINDOW),
            bytes_max: connack
                .maximum_packet_size
                .map_or(PACKET_BYTES_MAX, |max| (max as usize).min(PACKET_BYTES_MAX)),
            qos: connack.maximum_qos.map_or(QoS::AtLeastOnce, |max| max.min(QoS::AtLeastOnce)),
            retains: connack.retain_available != Some(false),
            has_wildcards: connack.wildcard_available != Some(false),
            keep_alive_secs: keep_alive.map_or(KEEP_ALIVE_SECS, |seconds| seconds.min(KEEP_ALIVE_SECS)),
        }
    }
}

/// A connection that the remote broker has accepted.
pub(super) struct RemoteConnection {
    io: Box<dyn Stream>,
    pub(super) version: Version,
    /// The broker still had the bridge's session.
    pub(super) has_session: bool,
    input: Vec<u8>,
    limits: Limits,
    pub(super) broker_limits: RemoteLimits,
    /// The bytes that are still to be skipped of a PUBLISH above the size limit.
    unwanted: usize,
    pings_sent: u64,
    pub(super) pings_answered: u64,
    /// The time that packets have taken to cross the link.
    transfer_time: Duration,
    /// When the last read or write has ended.
    last_transfer: Instant,
    /// By [`RemoteConnection::clock`].
    last_received: Instant,
    last_sent: Instant,
}

/// The host and the port of an address, and whether it uses TLS.
fn parse_address(address: &str) -> Result<(String, u16, bool), RemoteError> {
    let uri: http::Uri = address.parse().map_err(|error| failed(format!("{address}: {error}")))?;
    let is_tls = uri.scheme_str() != Some("mqtt");
    let host = uri.host().ok_or_else(|| failed(format!("{address} has no host")))?;
    let port = uri.port_u16().unwrap_or(if is_tls { 8883 } else { 1883 });
    Ok((host.trim_matches(['[', ']']).to_owned(), port, is_tls))
}

fn tls(bridge: &MqttBridge) -> Result<TlsConnector, RemoteError> {
    let authority = Some(bridge.authority.as_str()).filter(|authority| !authority.is_empty());
    authority.map_or(Ok(()), check_authority).map_err(|error| failed(format!("authority: {error}")))?;
    let config = if bridge.certificate.is_empty() {
        tls_config(authority).map_err(failed)?
    } else {
        mutual_tls_config(authority, &bridge.certificate, &bridge.key).map_err(failed)?
    };
    Ok(TlsConnector::from(Arc::new(config)))
}

impl RemoteConnection {
    fn new(io: Box<dyn Stream>, version: Version) -> RemoteConnection {
        let now = Instant::now();
        RemoteConnection {
            io,
            version,
            has_session: false,
            input: Vec::new(),
            limits: Limits::of_size(PACKET_BYTES_MAX, fleetline_mqtt::Sender::Server),
            broker_limits: RemoteLimits::DEFAULT,
            unwanted: 0,
            pings_sent: 0,
            pings_answered: 0,
            transfer_time: Duration::ZERO,
            last_transfer: now,
            last_received: now,
            last_sent: now,
        }
    }

    /// An MQTT 5 connection that is already logged in.
    #[cfg(test)]
    pub(super) fn accepted(io: tokio::io::DuplexStream, has_session: bool) -> RemoteConnection {
        RemoteConnection { has_session, ..RemoteConnection::new(Box::new(io), Version::V5) }
    }

    /// Connects and logs in. `known` is the protocol of the bridge's last connection, and is updated.
    pub(super) async fn open(
        rule: &AddressRule,
        client_id: &str,
        bridge: &MqttBridge,
        known: &mut Option<Protocol>,
    ) -> Result<RemoteConnection, RemoteError> {
        let attempt =
            |protocol, max_wait| RemoteConnection::open_by(rule, client_id, bridge, protocol, max_wait);
        negotiate(bridge, known, attempt).await
    }

    async fn open_by(
        rule: &AddressRule,
        client_id: &str,
        bridge: &MqttBridge,
        protocol: Protocol,
        max_wait: Duration,
    ) -> Result<RemoteConnection, RemoteError> {
        let opening = async {
            let (host, port, is_tls) = parse_address(&bridge.address)?;
            let stream = rule.connect(&host, port).await.map_err(failed)?;
            // Some sandboxes lack this option, and the bridge works without it.
            #[cfg(target_os = "linux")]
            drop(socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX));
            let io: Box<dyn Stream> = if is_tls {
                let server = ServerName::try_from(host).map_err(failed)?;
                Box::new(tls(bridge)?.connect(server, stream).await?)
            } else {
                Box::new(stream)
            };
            let mut remote = RemoteConnection::new(io, protocol.0);
            remote.log_in(client_id, bridge, protocol.1, max_wait).await?;
            Ok(remote)
        };
        timeout(CONNECT_TIMEOUT, opening).await.map_err(|_| RemoteError::Timeout)?
    }

    async fn log_in(
        &mut self,
        client_id: &str,
        bridge: &MqttBridge,
        is_bridge: bool,
        max_wait: Duration,
    ) -> Result<(), RemoteError> {
        let connect = Connect {
            version: self.version,
            client_id,
            // The broker then sends the messages that were published while the hub was disconnected.
            clean_start: false,
            keep_alive: KEEP_ALIVE_SECS,
            username: Some(bridge.username.as_str()).filter(|text| !text.is_empty()),
            password: Some(bridge.password.as_bytes()).filter(|text| !text.is_empty()),
            will: None,
            properties: ConnectProperties {
                session_expiry: SESSION_EXPIRY_SECS,
                receive_maximum: WINDOW,
                // No size limit is announced, because the broker would discard larger messages unnoticed.
                is_bridge,
                ..ConnectProperties::default()
            },
        };
        let mut output = Vec::new();
        encode::connect(&mut output, &connect).map_err(failed)?;
        self.write(&mut output).await?;
        // Some brokers just close the connection when they don't know the version. Others wait for more bytes.
        let answered = async {
            while self.frame()?.is_none() {
                self.read().await?;
            }
            Ok::<_, RemoteError>(())
        };
        if !matches!(timeout(max_wait, answered).await, Ok(Ok(()))) {
            return Err(RemoteError::ConnectUnanswered);
        }
        // The refusal of a version can have the form of MQTT 3.1.1 or of MQTT 5.
        let refusal = [reason::V311_UNACCEPTABLE_PROTOCOL_VERSION, reason::UNSUPPORTED_PROTOCOL_VERSION];
        if matches!(self.input[..], [0x20, _, _, code, ..] if refusal.contains(&code)) {
            return Err(RemoteError::ConnectRejected);
        }
        let mut answer = None;
        self.take(|packet, _| {
            answer = match packet {
                Packet::ConnAck(connack) if connack.code == reason::SUCCESS => {
                    Some(Ok((connack.session_present, RemoteLimits::of(&connack))))
                }
                Packet::ConnAck(connack) => {
                    Some(Err((connack.code, connack.reason_string.map(str::to_owned))))
                }
                _ => None,
            };
            false
        })?;
        (self.has_session, self.broker_limits) = match answer {
            Some(Ok(found)) => found,
            Some(Err((code, text))) => {
                let text = text.map(|text| format!(": {text:?}")).unwrap_or_default();
                return Err(failed(format!("the broker refuses the login with code {code:#04x}{text}")));
            }
            None => return Err(failed("the broker answers CONNECT with something else")),
        };
        Ok(())
    }

    /// The clock for the broker's answers. It stands still while a packet crosses the link, because they wait behind that packet.
    pub(super) fn clock(&self) -> Instant {
        Instant::now() - self.transfer_time
    }

    /// Writes the whole buffer, and clears it. This may take any time, as long as the broker takes bytes.
    pub(super) async fn write(&mut self, output: &mut Vec<u8>) -> Result<(), RemoteError> {
        if output.is_empty() {
            return Ok(());
        }
        let started = Instant::now();
        let mut rest = &output[..];
        while !rest.is_empty() {
            match timeout(SILENCE_TIMEOUT, self.io.write(rest)).await.map_err(|_| RemoteError::Timeout)?? {
                0 => return Err(RemoteError::Closed),
                written => rest = &rest[written..],
            }
        }
        timeout(SILENCE_TIMEOUT, self.io.flush()).await.map_err(|_| RemoteError::Timeout)??;
        output.clear();
        let now = Instant::now();
        self.transfer_time += now - started;
        (self.last_sent, self.last_transfer) = (now, now);
        Ok(())
    }

    /// Reads some bytes. This is cancel safe.
    pub(super) async fn read(&mut self) -> Result<(), RemoteError> {
        self.input.reserve(16 << 10);
        let is_within_packet = !self.input.is_empty() || self.unwanted > 0;
        if self.io.read_buf(&mut self.input).await? == 0 {
            return Err(RemoteError::Closed);
        }
        let now = Instant::now();
        if is_within_packet {
            self.transfer_time += now - self.last_transfer;
        }
        (self.last_received, self.last_transfer) = (self.clock(), now);
        Ok(())
    }

    fn frame(&self) -> Result<Option<usize>, RemoteError> {
        let length = frame_len(&self.input, &self.limits).map_err(failed)?;
        Ok(length.filter(|length| *length <= self.input.len()))
    }

    /// Passes each complete packet to `next`, until that returns `false`. A PUBLISH that can't be decoded comes with its defect.
    pub(super) fn take(
        &mut self,
        mut next: impl FnMut(Packet<'_>, Option<PublishDefect>) -> bool,
    ) -> Result<(), RemoteError> {
        let mut at = 0;
        let outcome = loop {
            let skipped = self.unwanted.min(self.input.len() - at);
            self.unwanted -= skipped;
            at += skipped;
            let rest = &self.input[at..];
            let (packet, defect) = match frame_len(rest, &self.limits) {
                Ok(Some(length)) if length <= rest.len() => {
                    let frame = &rest[..length];
                    at += length;
                    match decode(frame, Some(self.version), &self.limits) {
                        Ok(packet) => (packet, None),
                        Err(error) => match salvage(frame, &error, &self.limits) {
                            Some(salvaged) => salvaged,
                            None => {
                                break Err(failed(format!(
                                    "the broker has sent a malformed packet: {error}"
                                )));
                            }
                        },
                    }
                }
                Ok(_) => break Ok(()),
                Err(DecodeError::TooLarge { bytes, limit }) if is_publish(rest) => {
                    let Some(head) = publish_head(rest) else { break Ok(()) };
                    self.unwanted = bytes;
                    (
                        Packet::Publish(head),
                        Some(PublishDefect::Unreadable(DecodeError::TooLarge { bytes, limit })),
                    )
                }
                Err(error) => break Err(failed(error)),
            };
            self.pings_answered += u64::from(matches!(packet, Packet::PingResp));
            if !next(packet, defect) {
                break Ok(());
            }
        };
        self.input.drain(..at);
        outcome
    }

    /// When the next PINGREQ is due.
    pub(super) fn due(&self) -> Instant {
        self.last_sent + Duration::from_secs(self.broker_limits.keep_alive_secs.into()) / 2
    }

    /// The number of the next PINGREQ. They count from 1, and are answered in order.
    pub(super) fn next_ping(&self) -> u64 {
        self.pings_sent + 1
    }

    /// Appends a PINGREQ.
    pub(super) fn put_ping(&mut self, output: &mut Vec<u8>) {
        encode::pingreq(output);
        self.pings_sent += 1;
    }

    /// Whether an answer is overdue. The hub sends something twice per keep-alive, and the broker answers each time.
    pub(super) fn is_silent(&self) -> bool {
        self.clock() - self.last_received > Duration::from_secs(u64::from(KEEP_ALIVE_SECS) / 2 + 1)
    }

    /// Sends a PINGREQ. Fails if the broker has been silent for too long.
    pub(super) async fn ping(&mut self) -> Result<(), RemoteError> {
        if self.clock() - self.last_received > SILENCE_TIMEOUT {
            return Err(RemoteError::Timeout);
        }
        let mut output = Vec::new();
        self.put_ping(&mut output);
        self.write(&mut output).await
    }
}

#[cfg(test)]
mod tests {
    use fleetline_settings::definitions::mqtt_bridges::Route;

    use super::*;

    /// Messages can come back only if the two directions overlap.
    #[test]
    fn overlapping_import_and_export_filters_are_detected() {
        let route =
            |filter: &str, prefix: &str| Route { filter: filter.to_owned(), prefix: prefix.to_owned() };
        let bridge =
            |from: Route, to: Route| MqttBridge { from: vec![from], to: vec![to], ..MqttBridge::default() };
        assert!(echoes(&bridge(route("#", ""), route("site/#", ""))));
        assert!(echoes(&bridge(route("hub/+/x", ""), route("site/#", "hub/"))));
        assert!(!echoes(&bridge(route("plant/#", "site/"), route("site/#", "hub/"))));
    }

    #[tokio::test(start_paused = true)]
    async fn connack_properties_set_the_remote_limits() {
        let (here, mut there) = tokio::io::duplex(1 << 10);
        // Receive Maximum, Maximum Packet Size, Maximum QoS, Retain Available, Wildcard Subscription Available, Server Keep Alive.
        let properties = [0x21, 0, 20, 0x27, 0, 0, 1, 0, 0x24, 0, 0x25, 0, 0x28, 0, 0x13, 0, 4];
        there.write_all(&[&[0x20_u8, 20, 0, 0, 17][..], &properties[..]].concat()).await.unwrap();
        let mut remote = RemoteConnection::accepted(here, false);
        remote.log_in("hub", &MqttBridge::default(), false, CONNACK_TIMEOUT).await.unwrap();
        let expected = RemoteLimits {
            window: 20,
            bytes_max: 256,
            qos: QoS::AtMostOnce,
            retains: false,
            has_wildcards: false,
            keep_alive_secs: 4,
        };
        assert_eq!((remote.broker_limits, remote.due() - Instant::now()), (expected, Duration::from_secs(2)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_fails_if_the_broker_takes_no_bytes() {
        let (here, _there) = tokio::io::duplex(1 << 10);
        let written = RemoteConnection::accepted(here, false).write(&mut vec![0; 1 << 11]).await;
        assert!(matches!(written, Err(RemoteError::Timeout)));
    }

    /// The protocol of a connection whose first attempts fail with these errors.
    async fn negotiated(
        protocol: BridgeProtocol,
        known: &mut Option<Protocol>,
        errors: impl IntoIterator<Item = RemoteError>,
    ) -> Option<Protocol> {
        let mut errors = errors.into_iter();
        let attempt = |protocol, _| std::future::ready(errors.next().map_or(Ok(protocol), Err));
        negotiate(&MqttBridge { protocol, ..MqttBridge::default() }, known, attempt).await.ok()
    }

    #[tokio::test]
    async fn broken_handshakes_do_not_lower_the_protocol() {
        let broken = |count| (0..count).map(|_| RemoteError::ConnectUnanswered);
        let (auto, known) = (BridgeProtocol::Auto, &mut None);
        assert_eq!(negotiated(auto, known, broken(1)).await, Some(MQTT_5));
        assert_eq!(negotiated(auto, known, broken(2)).await, None);
        let refused = [RemoteError::ConnectRejected, RemoteError::ConnectRejected];
        assert_eq!(negotiated(auto, known, refused).await, Some(MQTT_311_BRIDGE));
        assert_eq!(negotiated(auto, known, broken(3)).await, None);
        assert_eq!(negotiated(auto, known, []).await, Some(MQTT_5));
        // Some brokers ignore all protocols but their own.
        assert_eq!(negotiated(auto, &mut None, broken(3)).await, Some(MQTT_311));
    }

    #[tokio::test]
    async fn the_setting_can_fix_the_protocol() {
        assert_eq!(negotiated(BridgeProtocol::Mqtt5, &mut None, [RemoteError::ConnectRejected]).await, None);
        assert_eq!(negotiated(BridgeProtocol::Mqtt311, &mut None, []).await, Some(MQTT_311_BRIDGE));
    }

    /// The port and TLS follow from the scheme.
    #[test]
    fn addresses_are_parsed() {
        for (address, expected) in [
            ("mqtts://broker.example:8884", ("broker.example", 8884, true)),
            ("mqtts://broker.example", ("broker.example", 8883, true)),
            ("mqtt://10.0.0.7", ("10.0.0.7", 1883, false)),
            ("mqtt://[::1]:1884/", ("::1", 1884, false)),
        ] {
            let (host, port, is_tls) = parse_address(address).unwrap();
            assert_eq!((host.as_str(), port, is_tls), expected, "{address}");
        }
        assert!(parse_address("").is_err());
    }
}

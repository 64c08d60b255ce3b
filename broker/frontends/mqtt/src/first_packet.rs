//! Reads the CONNECT of a new connection, before it is known whether a device or an MQTT client sends it.
//!
//! Anybody can send a CONNECT, so its memory is limited. Every connection may use `connect_bytes_max`. An MQTT client's will
//! or token can be larger, and only [`LARGE_CONNECTS_MAX`] such packets are read at a time.

use fleetline_mqtt::{ConnAck, DecodeError, Dialect, Limits, Packet, Sender, Version, encode, reason};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

use crate::close_reason::refused;
use crate::context::MqttContext;
use crate::device::login::{Received, received};
use crate::limits::LARGE_CONNECT_BYTES_MAX;
use crate::refusal_log::{Event, Subject};
use crate::socket::finish;

/// Reads CONNECT. `None` if the peer has sent something else or has disconnected. It has been answered then.
pub(crate) async fn read_connect<IO>(
    context: &MqttContext,
    io: &mut IO,
    subject: Subject<'_>,
) -> Option<Received>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let small = context.limits.connect_bytes_max;
    let bytes_max = if context.topics.get().is_some() { LARGE_CONNECT_BYTES_MAX.max(small) } else { small };
    let limits = Limits::of_size(bytes_max, Sender::Client);
    let mut bytes = Vec::with_capacity(1024);
    let mut large = None;
    let error = loop {
        let dialect = Dialect::of_connect(&bytes).map(|(_, dialect)| dialect).unwrap_or_default();
        match dialect.frame_len(&bytes, &limits) {
            Ok(Some(len)) if bytes.len() >= len => match dialect.decode(&bytes[..len], None, &limits) {
                Ok(Packet::Connect(connect)) => return Some(received(&connect, bytes.split_at(len))),
                Ok(_) => return None,
                Err(error) => break error,
            },
            Ok(Some(len)) if len > small && large.is_none() => {
                large = Some(context.large_connects.acquire().await.ok()?);
            }
            Ok(_) => {}
            Err(error) => break error,
        }
        if !matches!(io.read_buf(&mut bytes).await, Ok(1..)) {
            return None;
        }
    };
    refused("malformed_connect");
    context.report(subject, Event::ConnectRefused, "", &error);
    let mut answer = Vec::new();
    if refusal(&bytes, &error).is_some_and(|connack| encode::connack(&mut answer, &connack).is_ok()) {
        finish(io, &answer).await;
    }
    None
}

/// The answer to a CONNECT that can't be decoded. MQTT 5 has a code for every error. MQTT 3.1.1 closes the connection without an
/// answer ([MQTT-3.1.4-1]), except for a few errors ([MQTT-3.1.2-2], [MQTT-3.1.3-8]).
fn refusal(bytes: &[u8], error: &DecodeError) -> Option<ConnAck<'static>> {
    let v311 = |code| Some(ConnAck::new(Version::V311, code));
    match (Dialect::of_connect(bytes), error.reason()) {
        (_, reason::UNSUPPORTED_PROTOCOL_VERSION) => v311(reason::V311_UNACCEPTABLE_PROTOCOL_VERSION),
        (_, reason::CLIENT_IDENTIFIER_NOT_VALID) => v311(reason::V311_IDENTIFIER_REJECTED),
        (Some((Version::V5, _)), code) => Some(ConnAck::new(Version::V5, code)),
        (Some((Version::V311, _)), reason::PACKET_TOO_LARGE) => v311(reason::V311_SERVER_UNAVAILABLE),
        _ => None,
    }
}

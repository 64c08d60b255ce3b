//! Serves the connection over which a device registers with the provisioning service.
//!
//! Such a connection has no session and no will. Its requests are answered one at a time, and it can use no other topics.
//!
//! A registration is answered with the status 202, as in Azure, but the body has the final result. Some devices read that body,
//! and some poll. A device that does neither gets the status 200 after a delay.

use std::sync::Arc;
use std::time::Duration;

use fleetline_dps::names::Address;
use fleetline_dps::registration::{POLL_FINISHED_SECONDS, REQUEST_BYTES_MAX, RegistrationRequest};
use fleetline_dps::{DpsCode, topics};
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::provisioning::{Registrant, Registrar};
use fleetline_mqtt::{
    ConnAck, Limits, Packet, PacketId, Publish, QoS, Sender, Subscribe, Version, decode, encode, frame_len,
    reason,
};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, timeout_at};

use crate::context::MqttContext;
use crate::device::login::Received;
use crate::refusal_log::{Event, Subject};
use crate::socket::finish;

/// How long a connection stays open after its login or its last request. Pings don't extend this time.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// How long a device has to poll or to disconnect before its result is repeated with the status 200.
const REPEAT_DELAY: Duration = Duration::from_secs(5);
/// The maximum size of a packet: a request and its topic.
const PACKET_BYTES_MAX: usize = REQUEST_BYTES_MAX + 1024;

/// A connection of a device that registers.
pub(crate) struct Registration {
    context: Arc<MqttContext>,
    registrar: Arc<dyn Registrar>,
    device: Registrant,
    version: Version,
    /// The QoS of responses, as the device has subscribed.
    qos: QoS,
    last_packet_id: u16,
    deadline: Instant,
    repetition: Option<Repetition>,
}

/// A result for which the device hasn't polled yet.
struct Repetition {
    due: Instant,
    topic: String,
    body: String,
}

/// Why a connection ends. A fault of the device has a reason for the log.
struct Ended(Option<String>);

impl Registration {
    /// Recognizes a registration by its user name. The user name of a device with the ID `registrations` has the same form, but
    /// starts with a host name of the hub.
    pub(crate) fn of(
        context: &Arc<MqttContext>,
        peer: &PeerInfo,
        connect: &Received,
    ) -> Option<Registration> {
        let registrar = context.registrar.get()?;
        let name = connect.username.as_deref()?;
        let address = Address::parse(name)?;
        let host = address.scope.split(':').next().unwrap_or_default();
        let is_scope = registrar.has_scope(&address.scope) || name.contains("api-version=");
        (is_scope && !context.gateway.hub.settings().is_host(host)).then(|| Registration {
            context: context.clone(),
            registrar: registrar.clone(),
            device: Registrant {
                address,
                token: connect.password.clone(),
                peer: peer.clone(),
                protocol: "mqtt",
            },
            version: connect.version,
            qos: QoS::AtMostOnce,
            last_packet_id: 0,
            deadline: Instant::now() + IDLE_MAX,
            repetition: None,
        })
    }

    /// Serves the connection until it ends. `input` has the bytes that followed CONNECT.
    pub(crate) async fn serve<IO: AsyncRead + AsyncWrite + Unpin>(mut self, mut io: IO, mut input: Vec<u8>) {
        let mut out = Vec::new();
        let code = self.log_in().await;
        if encode::connack(&mut out, &ConnAck::new(self.version, code)).is_ok() && code == reason::SUCCESS {
            let turn = self.context.gateway.connections.closing().turn();
            let ended = tokio::select! {
                Err(ended) = self.exchange(&mut io, &mut input, &mut out) => ended,
                () = turn => Ended(None),
            };
            if let Ended(Some(fault)) = ended {
                let client = &self.device.address.registration_id;
                let subject = Subject { client, ..Subject::unknown(self.device.peer.address) };
                self.context.report(subject, Event::Disconnected, "", &fault);
                self.registrar.note_fault(&self.device, &fault);
            }
        }
        finish(&mut io, &out).await;
    }

    /// The code of CONNACK.
    async fn log_in(&self) -> u8 {
        let code = |v311, v5| if self.version == Version::V5 { v5 } else { v311 };
        if self.context.gateway.connections.closing().is_shut() {
            return code(reason::V311_SERVER_UNAVAILABLE, reason::SERVER_UNAVAILABLE);
        }
        match self.registrar.authenticate(&self.device).await {
            Err(error) if !error.is_transient() => code(reason::V311_NOT_AUTHORIZED, reason::NOT_AUTHORIZED),
            // The SDKs give up after any refused CONNECT, but repeat a request after the time that its response names. Each
            // request checks the credential again.
            _ => reason::SUCCESS,
        }
    }

    /// Alternates between sending `out` and handling a packet. It returns only with an error.
    async fn exchange<IO: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        io: &mut IO,
        input: &mut Vec<u8>,
        out: &mut Vec<u8>,
    ) -> Result<(), Ended> {
        let limits = Limits::of_size(PACKET_BYTES_MAX, Sender::Client);
        let malformed = |error: fleetline_mqtt::DecodeError| Ended(Some(error.to_string()));
        loop {
            let sending = std::mem::take(out);
            let send = async {
                io.write_all(&sending).await?;
                io.flush().await
            };
            if !matches!(timeout_at(self.deadline, send).await, Ok(Ok(()))) {
                return Err(Ended(None));
            }
            match frame_len(input, &limits).map_err(malformed)?.filter(|len| *len <= input.len()) {
                Some(len) => {
                    self.handle(decode(&input[..len], Some(self.version), &limits).map_err(malformed)?, out)
                        .await?;
                    input.drain(..len);
                }
                None => {
                    let until = self.repetition.as_ref().map_or(self.deadline, |repetition| repetition.due);
                    match timeout_at(until, io.read_buf(input)).await {
                        Ok(Ok(1..)) => {}
                        Ok(_) => return Err(Ended(None)),
                        Err(_) => {
                            let Repetition { topic, body, .. } = self.repetition.take().ok_or(Ended(None))?;
                            self.respond(&topic, &body, out)?;
                        }
                    }
                }
            }
            if Instant::now() >= self.deadline {
                return Err(Ended(None));
            }
        }
    }

    async fn handle(&mut self, packet: Packet<'_>, out: &mut Vec<u8>) -> Result<(), Ended> {
        let encoded = match packet {
            Packet::Publish(publish) if publish.qos != QoS::ExactlyOnce => {
                return self.answer(&publish, out).await;
            }
            Packet::Subscribe(subscribe) => self.subscribe(subscribe, out),
            Packet::Unsubscribe(unsubscribe) => {
                let codes = vec![reason::SUCCESS; unsubscribe.filters.count()];
                encode::unsuback(out, self.version, unsubscribe.packet_id, &codes)
            }
            Packet::PingReq => {
                encode::pingresp(out);
                Ok(())
            }
            Packet::PubAck(_) => Ok(()),
            Packet::Disconnect { .. } => return Err(Ended(None)),
            _ => {
                return Err(Ended(Some(
                    "a registration can't use QoS 2, AUTH or a second CONNECT".to_owned(),
                )));
            }
        };
        encoded.map_err(|error| Ended(Some(error.to_string())))
    }

    fn subscribe(
        &mut self,
        subscribe: Subscribe<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), fleetline_mqtt::EncodeError> {
        let mut codes = Vec::new();
        for (filter, options) in subscribe.filters {
            if filter.starts_with("$dps/") {
                self.qos = if options.qos == QoS::AtMostOnce { QoS::AtMostOnce } else { QoS::AtLeastOnce };
                codes.push(self.qos.bits());
            } else {
                codes.push(reason::UNSPECIFIED_ERROR);
            }
        }
        encode::suback(out, self.version, subscribe.packet_id, &codes)
    }

    async fn answer(&mut self, publish: &Publish<'_>, out: &mut Vec<u8>) -> Result<(), Ended> {
        let request = topics::parse_request(publish.topic);
        let request =
            request.ok_or_else(|| Ended(Some("the topic is not a request of a registration".to_owned())))?;
        let result = match (&request.operation_id, RegistrationRequest::parse(publish.payload)) {
            (Some(operation), _) => self.registrar.operation(&self.device, operation).await,
            (None, Ok(body)) => self.registrar.register(&self.device, body).await,
            (None, Err(error)) => Err(error),
        };
        let (mut status, mut retry_after, body) = match &result {
            Ok(operation) => (operation.http_status(), operation.retry_after(), json!(operation)),
            Err(error) => {
                let body = error.body(request.request_id, self.context.gateway.hub.now_ms());
                (error.code.status(), error.retry_after, body)
            }
        };
        if let Some(id) = publish.packet_id {
            encode::puback(out, self.version, id, reason::SUCCESS);
        }
        let body = body.to_string();
        let can_be_polled = result.as_ref().is_ok_and(|operation| self.registrar.can_be_polled(operation));
        self.repetition = None;
        if status == 200 && request.operation_id.is_none() && can_be_polled {
            let topic = topics::response(status, request.request_id, None);
            self.repetition =
                Some(Repetition { due: Instant::now() + REPEAT_DELAY, topic, body: body.clone() });
            (status, retry_after) = (202, Some(POLL_FINISHED_SECONDS));
        }
        self.respond(&topics::response(status, request.request_id, retry_after), &body, out)?;
        match result {
            Err(error) if error.code == DpsCode::UNAUTHORIZED => return Err(Ended(None)),
            // Anybody can send an invalid request, so it doesn't keep the connection open.
            Err(error) if !error.is_transient() => {}
            _ => self.deadline = Instant::now() + IDLE_MAX,
        }
        Ok(())
    }

    fn respond(&mut self, topic: &str, body: &str, out: &mut Vec<u8>) -> Result<(), Ended> {
        self.last_packet_id = self.last_packet_id % u16::MAX + 1;
        let response = Publish {
            qos: self.qos,
            topic,
            packet_id: PacketId::new(self.last_packet_id),
            payload: body.as_bytes(),
            ..Publish::default()
        };
        encode::publish(out, self.version, &response).map_err(|error| Ended(Some(error.to_string())))
    }
}

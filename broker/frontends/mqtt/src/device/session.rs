//! The protocol state of a device's open session. No I/O: packets and answers go in, and bytes and requests come out.
//!
//! For telemetry, [`Session::on_packet`] returns the message. The connection gives it to the ingest, and then calls
//! [`Session::taken`]. Other packets queue *work* for the leader, which the connection performs one request at a time.
//!
//! PUBACKs are sent in order: each QoS 1 PUBLISH takes a slot in `acks`, and slots are answered from the front as long as the
//! first slot is ready.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use fleetline_devices::{AckMode, CommandRow, DesiredChange, DeviceKey, SessionOpened, Settle};
use fleetline_hub::devices::connections::MethodJob;
use fleetline_hub::devices::hub::MethodAnswer;
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::session;
use fleetline_hub::session::{CommandCursor, DeviceSession, TwinAnswer};
use fleetline_iothub::bag::{SystemProperty, format_time};
use fleetline_iothub::names::Identity;
use fleetline_iothub::topics;
use fleetline_iothub::topics::{DeviceTopic, METHODS_FILTER, Subscription, parse_publish};
use fleetline_mqtt::{
    Packet, PacketId, Publish, PublishProperties, QoS, Subscribe, Unsubscribe, Version, encode, reason,
};

use super::subscriptions::{Refusal, Subscriptions};
use crate::close_reason::Close;

/// The most queued requests. Beyond them, the socket isn't read.
const WORK_MAX: usize = 32;
/// The most unanswered direct method calls.
const METHODS_MAX: usize = 64;
/// The highest request ID of a direct method call. Firmware that is based on the sample of the nRF Connect SDK keeps only seven
/// characters of it.
const RID_MAX: u32 = 9_999_999;

/// A twin request: its request ID, and the packet ID of its PUBLISH if that needs a PUBACK.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct TwinRequest {
    pub(crate) rid: String,
    pub(crate) ack: Option<PacketId>,
}

/// The answer that SUBSCRIBE or UNSUBSCRIBE waits for.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Ack {
    Subscribe { id: PacketId, codes: Vec<u8> },
    Unsubscribe { id: PacketId, codes: Vec<u8> },
}

/// Settling a cloud-to-device message has no response in MQTT, so its request type is `()`.
pub(crate) type Work = session::Work<TwinRequest, Ack, ()>;
pub(crate) type Done = session::Done<TwinRequest, Ack, ()>;

/// A message for the stream.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Telemetry<'a> {
    pub(crate) bag: &'a str,
    pub(crate) payload: &'a [u8],
    pub(crate) ack: Option<PacketId>,
    pub(crate) retain: bool,
    pub(crate) properties: PublishProperties<'a>,
}

/// The connection's next action for a packet.
#[derive(Debug, PartialEq)]
pub(crate) enum Step<'a> {
    /// Nothing more.
    Go,
    /// Give the message to the ingest. If there is no room, handle the packet again later.
    Telemetry(Telemetry<'a>),
}

enum Slot {
    /// Ready when this many records are stored.
    Record { id: PacketId, number: u64 },
    /// Ready when its work is done.
    Work { id: PacketId, ready: bool },
}

/// A message to the device that waits for its acknowledgement.
struct Delivery {
    id: PacketId,
    /// The command that it carries.
    sequence: Option<u64>,
}

/// A direct method call that waits for its response.
struct OpenCall {
    job: MethodJob,
    /// Set if the call was sent with QoS 1, because the client may drop it.
    packet_id: Option<PacketId>,
}

/// Options of a session that its CONNECT gave.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SessionLimits {
    pub(crate) in_flight_max: usize,
    pub(crate) deliveries_max: usize,
    pub(crate) packet_bytes_max: Option<u32>,
    pub(crate) is_sdk: bool,
    /// The client drops a method call until the app sets a handler, and subscribes at that moment. Cleared by that SUBSCRIBE.
    pub(crate) drops_early_calls: bool,
}

/// An open session.
pub(crate) struct Session {
    pub(crate) version: Version,
    pub(crate) key: DeviceKey,
    /// The session is clean.
    ends_with_connection: bool,
    limits: SessionLimits,
    /// The filters that the leader has stored.
    subscriptions: Subscriptions,
    /// The filters after each SUBSCRIBE or UNSUBSCRIBE that waits for the leader, oldest first.
    requested: Vec<Subscriptions>,
    /// The request ids of twin requests that wait for the leader.
    open_requests: Vec<String>,
    /// The device waits for twin responses even if it has no filter for them: it uses an SDK, or has asked for its twin.
    /// SDKs subscribe once, and don't notice that a clean session has removed their filters.
    expects_responses: bool,
    acks: VecDeque<Slot>,
    /// Records given to the ingest.
    sent: u64,
    last_id: u16,
    deliveries: Vec<Delivery>,
    conversation: DeviceSession<TwinRequest, Ack, ()>,
    methods: BTreeMap<u32, OpenCall>,
    /// The request ID of the last direct method call.
    last_rid: u32,
}

impl Session {
    /// `random` chooses where the request IDs of direct methods start. A device's handlers outlive its connections, so a
    /// response can belong to a call of any earlier connection, at any node (P38).
    pub(crate) fn new(
        version: Version,
        key: DeviceKey,
        limits: SessionLimits,
        opened: &SessionOpened,
        random: u32,
    ) -> Session {
        let mut session = Session {
            version,
            subscriptions: Subscriptions::from_rows(&opened.session.subscriptions, identity(&key)),
            key,
            ends_with_connection: opened.session.clean,
            limits,
            requested: Vec::new(),
            open_requests: Vec::new(),
            expects_responses: limits.is_sdk,
            acks: VecDeque::new(),
            sent: 0,
            last_id: packet_id_base(opened.session.epoch),
            deliveries: Vec::new(),
            conversation: DeviceSession::default(),
            methods: BTreeMap::new(),
            last_rid: random,
        };
        let listens = session.changes_qos().is_some();
        session.conversation.desired.start(opened, listens);
        session.want_commands();
        session
    }

    fn commands_qos(&self) -> Option<QoS> {
        self.subscriptions.qos_of(&[
            Subscription::Commands,
            Subscription::ModuleCommands,
            Subscription::ModuleAll,
        ])
    }

    fn changes_qos(&self) -> Option<QoS> {
        self.subscriptions.qos_of(&[Subscription::DesiredChanges])
    }

    /// Whether there is room for more packets, so that the socket may be read.
    pub(crate) fn has_room(&self) -> bool {
        self.conversation.waiting() < WORK_MAX && self.acks.len() < self.limits.in_flight_max
    }

    /// Whether nothing is in flight, so that buffers can be freed.
    pub(crate) fn is_idle(&self) -> bool {
        self.acks.is_empty() && self.conversation.waiting() == 0
    }

    /// Whether each accepted packet is answered and all records are stored. `acked` records are stored.
    pub(crate) fn is_acked(&self, acked: u64) -> bool {
        self.acks.is_empty()
            && acked >= self.sent
            && self.open_requests.is_empty()
            && self.requested.is_empty()
    }

    /// Frees the memory that an idle session doesn't need.
    pub(crate) fn give_back(&mut self) {
        if self.acks.is_empty() && self.acks.capacity() > 0 {
            self.acks = VecDeque::new();
        }
        self.requested.shrink_to_fit();
        self.open_requests.shrink_to_fit();
        self.conversation.give_back();
    }

    /// Decides what a packet means.
    pub(crate) fn on_packet<'a>(&mut self, packet: Packet<'a>, out: &mut Vec<u8>) -> Result<Step<'a>, Close> {
        match packet {
            Packet::Publish(publish) => return self.on_publish(publish),
            Packet::PubAck(ack) => self.on_puback(ack.packet_id, ack.reason),
            Packet::Subscribe(subscribe) => self.on_subscribe(subscribe, out),
            Packet::Unsubscribe(unsubscribe) => self.on_unsubscribe(unsubscribe),
            Packet::PingReq => encode::pingresp(out),
            Packet::Disconnect { reason, session_expiry } => {
                return Err(Close::by_client(reason, session_expiry, !self.ends_with_connection));
            }
            // [MQTT-3.1.0-2]: a second CONNECT is a violation.
            Packet::Connect(_) => return Err(Close::error(reason::PROTOCOL_ERROR, "second_connect")),
            // QoS 2 isn't granted and not accepted, so none of its packets is ever due.
            Packet::PubRec(_) | Packet::PubRel(_) | Packet::PubComp(_) => {
                return Err(Close::error(reason::PROTOCOL_ERROR, "qos2_packet"));
            }
            Packet::Auth(_) => return Err(Close::error(reason::PROTOCOL_ERROR, "auth")),
            // [MQTT-4.8.0-1]: packets that only a server sends.
            _ => return Err(Close::error(reason::PROTOCOL_ERROR, "server_packet")),
        }
        Ok(Step::Go)
    }

    fn on_publish<'a>(&mut self, publish: Publish<'a>) -> Result<Step<'a>, Close> {
        if publish.qos == QoS::ExactlyOnce {
            return Err(Close::error(reason::QOS_NOT_SUPPORTED, "qos2"));
        }
        if publish.properties.topic_alias.is_some() {
            // [MQTT5-3.3.2-9]: CONNACK allows no topic aliases.
            return Err(Close::error(reason::TOPIC_ALIAS_INVALID, "topic_alias"));
        }
        if publish.retain && self.version == Version::V5 {
            // [MQTT5-3.2.2-14]: CONNACK has announced that nothing is retained.
            return Err(Close::error(reason::RETAIN_NOT_SUPPORTED, "retain"));
        }
        let ack = publish.packet_id;
        let topic = parse_publish(publish.topic, identity(&self.key))
            .map_err(|_| Close::error(reason::TOPIC_NAME_INVALID, "topic"))?;
        match topic {
            DeviceTopic::Telemetry { bag } => {
                let Publish { payload, retain, properties, .. } = publish;
                return Ok(Step::Telemetry(Telemetry { bag, payload, ack, retain, properties }));
            }
            DeviceTopic::TwinGet { rid } => {
                self.expects_responses = true;
                self.open_requests.push(rid.to_owned());
                self.acks.extend(ack.map(|id| Slot::Work { id, ready: false }));
                self.conversation.push(Work::TwinGet { request: TwinRequest { rid: rid.to_owned(), ack } });
            }
            DeviceTopic::TwinReported { rid, if_version } => {
                self.open_requests.push(rid.to_owned());
                self.acks.extend(ack.map(|id| Slot::Work { id, ready: false }));
                let patch = Bytes::copy_from_slice(publish.payload);
                let request = TwinRequest { rid: rid.to_owned(), ack };
                let if_version = if_version.unwrap_or(0);
                self.conversation.push(Work::Reported { request, if_version, patch });
            }
            DeviceTopic::MethodResponse { status, rid } => {
                self.acks.extend(ack.map(|id| Slot::Work { id, ready: true }));
                self.on_method_response(status, rid, publish.payload);
            }
        }
        Ok(Step::Go)
    }

    /// The number of the next record for the ingest.
    pub(crate) fn next_number(&self) -> u64 {
        self.sent + 1
    }

    /// Records given to the ingest.
    pub(crate) fn sent(&self) -> u64 {
        self.sent
    }

    /// The ingest has taken the record of that number.
    pub(crate) fn taken(&mut self, ack: Option<PacketId>) {
        self.sent += 1;
        let number = self.sent;
        self.acks.extend(ack.map(|id| Slot::Record { id, number }));
    }

    /// Answers every PUBLISH that is ready, in order, when records up to `acked` are stored.
    pub(crate) fn flush_acks(&mut self, acked: u64, out: &mut Vec<u8>) {
        while let Some(front) = self.acks.front() {
            let id = match *front {
                Slot::Record { id, number } if number <= acked => id,
                Slot::Work { id, ready: true } => id,
                _ => return,
            };
            // An idle connection has no buffer, and a PUBACK has four bytes.
            out.reserve(4 * self.acks.len());
            encode::puback(out, self.version, id, reason::SUCCESS);
            self.acks.pop_front();
        }
    }

    fn work_acked(&mut self, ack: Option<PacketId>) {
        let waiting = |slot: &&mut Slot| matches!(slot, Slot::Work { id, ready: false } if Some(*id) == ack);
        if let Some(Slot::Work { ready, .. }) = self.acks.iter_mut().find(waiting) {
            *ready = true;
        }
    }

    fn on_puback(&mut self, id: PacketId, code: u8) {
        // An unknown packet ID may be left from an earlier connection.
        let Some(at) = self.deliveries.iter().position(|delivery| delivery.id == id) else { return };
        if let Some(sequence) = self.deliveries.swap_remove(at).sequence {
            // MQTT 5, section 2.4: the reason codes from 0x80 on are failures.
            let is_refused = code >= reason::UNSPECIFIED_ERROR;
            self.settle(sequence, if is_refused { Settle::Reject } else { Settle::Complete });
        }
    }

    fn settle(&mut self, sequence: u64, settle: Settle) {
        self.conversation.push(Work::Settle { request: (), sequence, settle });
    }

    /// The filters that the device will hold once all its requests are done.
    fn latest_subscriptions(&self) -> &Subscriptions {
        self.requested.last().unwrap_or(&self.subscriptions)
    }

    fn on_subscribe(&mut self, subscribe: Subscribe<'_>, out: &mut Vec<u8>) {
        let mut next = self.latest_subscriptions().clone();
        let mut codes = Vec::new();
        for (filter, options) in subscribe.filters {
            let qos = options.qos.bits().min(1);
            if filter == METHODS_FILTER && std::mem::take(&mut self.limits.drops_early_calls) {
                self.repeat_dropped_calls(out);
            }
            codes.push(match next.subscribe(filter, qos, identity(&self.key)) {
                Ok(()) => qos,
                Err(refusal) => self.refuse_filter(filter, refusal),
            });
        }
        self.request_subscriptions(Ack::Subscribe { id: subscribe.packet_id, codes }, next);
    }

    /// Logs a refused filter, and returns its code for SUBACK.
    fn refuse_filter(&self, filter: &str, refusal: Refusal) -> u8 {
        static LOG: LogLimit = LogLimit::new();
        let (code, reason) = match refusal {
            Refusal::NoOwnTopic => {
                (reason::NOT_AUTHORIZED, "it matches no topic that the hub sends to this device")
            }
            Refusal::Limit => (reason::QUOTA_EXCEEDED, "it is too long, or the device has too many filters"),
        };
        if let Some(suppressed) = LOG.allow((&self.key.device, code)) {
            let filter: String = filter.chars().take(200).collect();
            tracing::warn!(device = ?self.key.text(), ?filter, reason, suppressed, "refused a device's topic filter");
        }
        // [MQTT-3.9.3-2]: 0x80 is the only failure of 3.1.1.
        if self.version == Version::V5 { code } else { reason::UNSPECIFIED_ERROR }
    }

    fn on_unsubscribe(&mut self, unsubscribe: Unsubscribe<'_>) {
        let mut next = self.latest_subscriptions().clone();
        let mut codes = Vec::new();
        for filter in unsubscribe.filters {
            let was_held = next.unsubscribe(filter, identity(&self.key));
            codes.push(if was_held { reason::SUCCESS } else { reason::NO_SUBSCRIPTION_EXISTED });
        }
        self.request_subscriptions(Ack::Unsubscribe { id: unsubscribe.packet_id, codes }, next);
    }

    fn request_subscriptions(&mut self, request: Ack, next: Subscriptions) {
        let (add, remove) = self.latest_subscriptions().changes(&next, identity(&self.key));
        self.requested.push(next);
        self.conversation.push(Work::Subscribe { request, add, remove });
    }

    fn on_method_response(&mut self, status: i32, rid: &str, payload: &[u8]) {
        let call = rid.parse().ok().and_then(|rid: u32| self.methods.remove(&rid));
        if let Some(OpenCall { job, .. }) = call {
            let payload = Bytes::copy_from_slice(payload);
            // The caller may have given up.
            drop(job.answer.send(MethodAnswer { outcome: MethodAnswer::DONE, status, payload }));
        }
    }

    /// A service calls a method.
    pub(crate) fn on_method(&mut self, job: MethodJob, out: &mut Vec<u8>) {
        self.methods.retain(|_, call| !call.job.answer.is_closed());
        let mut topic = String::new();
        let rid = self.last_rid % RID_MAX + 1;
        topics::method_request_topic(&mut topic, &job.call.name, &rid.to_string());
        let refused = match self.subscriptions.qos_for(Subscription::Methods, &topic) {
            None => MethodAnswer::NOT_ONLINE,
            Some(_) if self.methods.len() >= METHODS_MAX => MethodAnswer::BUSY,
            Some(_) => {
                self.last_rid = rid;
                // This exceeds the QoS 0 that the Node SDK asks for. It accepts that, and its PUBACK tells when the call has arrived.
                let qos = if self.limits.drops_early_calls { QoS::AtLeastOnce } else { QoS::AtMostOnce };
                let at = self.deliveries.len();
                self.publish(&topic, &job.call.payload, qos, None, out);
                let packet_id = self.deliveries.get(at).map(|delivery| delivery.id);
                self.methods.insert(rid, OpenCall { job, packet_id });
                return;
            }
        };
        drop(job.answer.send(MethodAnswer::without(refused)));
    }

    /// Sends the open calls again that the client has acknowledged before it subscribed. A call that has crossed the SUBSCRIBE
    /// on the way finds the handler, and must not run twice.
    fn repeat_dropped_calls(&mut self, out: &mut Vec<u8>) {
        let methods = std::mem::take(&mut self.methods);
        for (rid, OpenCall { job, packet_id }) in &methods {
            let has_arrived =
                packet_id.is_some_and(|id| self.deliveries.iter().all(|delivery| delivery.id != id));
            if has_arrived && !job.answer.is_closed() {
                let mut topic = String::new();
                topics::method_request_topic(&mut topic, &job.call.name, &rid.to_string());
                self.publish(&topic, &job.call.payload, QoS::AtMostOnce, None, out);
            }
        }
        self.methods = methods;
    }

    /// Fails the pending direct method calls, because the connection ends.
    pub(crate) fn drop_methods(&mut self) {
        self.methods.clear();
    }

    /// Notes that cloud-to-device messages may be waiting.
    pub(crate) fn want_commands(&mut self) {
        let listens = self.commands_qos().is_some();
        self.conversation.commands.want(listens);
    }

    /// Notes that the desired properties may have changed.
    pub(crate) fn want_desired(&mut self) {
        self.conversation.desired.want();
    }

    /// The next work to do.
    pub(crate) fn next_work(&mut self) -> Option<Work> {
        let room = self.limits.deliveries_max.saturating_sub(self.deliveries.len());
        let listens = self.changes_qos().is_some();
        self.conversation.next(room, listens)
    }

    /// Whether the device has received a command that it hasn't acknowledged.
    pub(crate) fn has_unsettled_command(&self) -> bool {
        self.deliveries.iter().any(|delivery| delivery.sequence.is_some())
    }

    /// The requests that must be completed after the connection has ended. If the device may have crashed, its oldest
    /// unacknowledged command is abandoned, so that the delivery counts.
    pub(crate) fn take_duties(&mut self, may_be_crash: bool) -> Vec<Work> {
        let oldest = self.deliveries.drain(..).filter_map(|delivery| delivery.sequence).min();
        if may_be_crash && let Some(sequence) = oldest {
            self.conversation.push(Work::Settle { request: (), sequence, settle: Settle::Abandon });
        }
        self.conversation.take_duties()
    }

    /// Handles the result of a request.
    pub(crate) fn on_done(&mut self, done: Done, out: &mut Vec<u8>) -> Result<(), Close> {
        match done {
            Done::Twin { request, answer } => {
                self.work_acked(request.ack);
                let listens = self.changes_qos().is_some();
                self.conversation.desired.answered(&answer, listens);
                if let Some(at) = self.open_requests.iter().position(|rid| *rid == request.rid) {
                    self.open_requests.remove(at);
                }
                self.answer_twin_request(&request.rid, &answer, out);
            }
            Done::Subscribed { request, .. } => self.on_subscribed(request, out)?,
            Done::Settled { sequence, lost, .. } => {
                self.conversation.commands.settled(sequence, lost.is_some());
                self.want_commands();
            }
            Done::Commands(rows) => {
                self.forget_ended(&rows);
                let qos = self.commands_qos();
                let new = self.conversation.commands.take_new(rows, qos.is_some());
                for command in new {
                    self.deliver(&command, qos.unwrap_or(QoS::AtMostOnce), out);
                }
            }
            Done::Desired(changes) => self.push_desired(&changes, out),
            Done::Forgotten { version } => {
                if self.conversation.desired.forgotten(version) {
                    return Err(Close::error(reason::SERVER_BUSY, "desired_changes_forgotten"));
                }
            }
        }
        Ok(())
    }

    /// Stops waiting for the PUBACKs of commands that have left the queue.
    fn forget_ended(&mut self, rows: &[CommandRow]) {
        let ended = self.conversation.commands.take_ended(rows);
        // [MQTT5-3.3.4-9]: a client that has set a low Receive Maximum still counts them.
        if self.limits.deliveries_max >= CommandCursor::WINDOW {
            self.deliveries
                .retain(|delivery| delivery.sequence.is_none_or(|sequence| !ended.contains(&sequence)));
        }
    }

    fn answer_twin_request(&mut self, rid: &str, answer: &TwinAnswer, out: &mut Vec<u8>) {
        let mut topic = String::new();
        topics::twin_response_topic(&mut topic, answer.status, rid, answer.version);
        let qos = match self.subscriptions.qos_of(&[Subscription::TwinResponses]) {
            Some(_) => self.subscriptions.qos_for(Subscription::TwinResponses, &topic),
            None => self.expects_responses.then_some(QoS::AtMostOnce),
        };
        if let Some(qos) = qos {
            self.publish(&topic, answer.body.as_bytes(), qos, None, out);
        }
    }

    /// Gives this answer to each twin request that still waits for the leader.
    pub(crate) fn answer_open_requests(&mut self, answer: &TwinAnswer, out: &mut Vec<u8>) {
        for rid in std::mem::take(&mut self.open_requests) {
            self.answer_twin_request(&rid, answer, out);
        }
    }

    /// The leader has stored the oldest requested change, so it takes effect and is confirmed.
    fn on_subscribed(&mut self, request: Ack, out: &mut Vec<u8>) -> Result<(), Close> {
        let listened = self.changes_qos().is_some();
        if !self.requested.is_empty() {
            self.subscriptions = self.requested.remove(0);
        }
        if !listened && self.changes_qos().is_some() {
            // Send the changes since the device has read its twin.
            self.want_desired();
        }
        self.want_commands();
        let encoded = match request {
            Ack::Subscribe { id, codes } => encode::suback(out, self.version, id, &codes),
            Ack::Unsubscribe { id, codes } => encode::unsuback(out, self.version, id, &codes),
        };
        encoded.map_err(|_| Close::error(reason::UNSPECIFIED_ERROR, "encode"))
    }

    fn deliver(&mut self, command: &CommandRow, qos: QoS, out: &mut Vec<u8>) {
        let mut system: Vec<(SystemProperty, &str)> = command
            .system
            .iter()
            .filter_map(|row| Some((SystemProperty::from_number(row.id as u8)?, row.value.as_str())))
            .collect();
        let ack = AckMode::try_from(command.ack).ok().filter(|ack| *ack != AckMode::None);
        let expiry = format_time(command.expires_ms);
        let own = [
            (SystemProperty::MessageId, command.message_id.as_str()),
            (SystemProperty::Ack, ack.map_or("", AckMode::name)),
            (SystemProperty::Expiry, expiry.as_str()),
        ];
        for (property, value) in own {
            if !value.is_empty() && system.iter().all(|(known, _)| *known != property) {
                system.push((property, value));
            }
        }
        let application: Vec<(&str, &str)> =
            command.properties.iter().map(|row| (row.name.as_str(), row.value.as_str())).collect();
        let mut topic = String::new();
        topics::command_topic(&mut topic, &identity(&self.key), &system, &application);
        let sent = self.publish(&topic, &command.body, qos, Some(command.sequence), out);
        if !sent {
            // It will always be too large for this device. Its sender must not get the feedback `Success`.
            self.settle(command.sequence, Settle::Reject);
        } else if qos == QoS::AtMostOnce {
            self.settle(command.sequence, Settle::Complete);
        }
    }

    fn push_desired(&mut self, changes: &[DesiredChange], out: &mut Vec<u8>) {
        if self.changes_qos().is_none() {
            return;
        }
        self.conversation.desired.looked();
        for change in changes {
            if let Some(body) = self.conversation.desired.text_of(change) {
                let mut topic = String::new();
                topics::desired_topic(&mut topic, change.version);
                if let Some(qos) = self.subscriptions.qos_for(Subscription::DesiredChanges, &topic) {
                    self.publish(&topic, body.as_bytes(), qos, None, out);
                }
            }
        }
    }

    /// Writes a PUBLISH; `false` when the client doesn't take packets of this size.
    fn publish(
        &mut self,
        topic: &str,
        payload: &[u8],
        qos: QoS,
        sequence: Option<u64>,
        out: &mut Vec<u8>,
    ) -> bool {
        // [MQTT5-3.3.4-9]: stay within the device's Receive Maximum. When that is reached, twin responses and desired changes
        // are sent with QoS 0. They aren't repeated on another connection anyway.
        let is_full = self.deliveries.len() >= self.limits.deliveries_max;
        let qos = if sequence.is_none() && is_full { QoS::AtMostOnce } else { qos };
        let packet_id = (qos == QoS::AtLeastOnce).then(|| self.free_id());
        let publish = Publish { qos, topic, packet_id, payload, ..Publish::default() };
        let start = out.len();
        let encoded = encode::publish(out, self.version, &publish);
        // [MQTT5-3.1.2-24]: never a packet larger than the client accepts.
        let fits = self.limits.packet_bytes_max.is_none_or(|max| out.len() - start <= max as usize);
        if encoded.is_err() || !fits {
            out.truncate(start);
            self.report_undeliverable(topic, payload.len());
            return false;
        }
        self.deliveries.extend(packet_id.map(|id| Delivery { id, sequence }));
        true
    }

    fn report_undeliverable(&self, topic: &str, payload_bytes: usize) {
        static LOG: LogLimit = LogLimit::new();
        metrics::counter!("fleetline_mqtt_undeliverable_total").increment(1);
        if let Some(suppressed) = LOG.allow(&self.key.device) {
            let topic_bytes = topic.len();
            tracing::warn!(
                device = ?self.key.text(),
                topic_bytes,
                payload_bytes,
                suppressed,
                "dropped a message that exceeds the device's Maximum Packet Size, or whose topic is too long for MQTT"
            );
        }
    }

    /// [MQTT-2.3.1-4]: an id that isn't in use.
    fn free_id(&mut self) -> PacketId {
        loop {
            self.last_id = self.last_id.wrapping_add(1);
            if let Some(id) = PacketId::new(self.last_id)
                && self.deliveries.iter().all(|delivery| delivery.id != id)
            {
                return id;
            }
        }
    }
}

/// The number after which a connection's packet IDs begin. A packet ID serves as a command's lock token, and a client can send
/// the PUBACK for an earlier connection on this one. So each log entry since that connection moves the IDs on by a prime that is
/// larger than a queue of commands.
fn packet_id_base(epoch: u64) -> u16 {
    ((epoch >> 8) as u16).wrapping_mul(251)
}

/// The identity of a key.
pub(crate) fn identity(key: &DeviceKey) -> Identity<'_> {
    if key.is_module() {
        Identity::of_module(&key.device, &key.module)
    } else {
        Identity::of_device(&key.device)
    }
}

#[cfg(test)]
mod tests;

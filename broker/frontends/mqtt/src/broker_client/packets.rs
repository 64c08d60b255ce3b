//! Handles the packets of a connected MQTT client.
//!
//! Messages and acknowledgements are handled in place, without waiting or allocating. A packet that has to wait stays at the
//! front of the input ([`Wait`]), and holds up the packets after it.
//!
//! Not here: acknowledging (`inbound`), and subscriptions (`subscribe`).

use std::cell::OnceCell;
use std::future::poll_fn;
use std::time::Duration;

use fleetline_mqtt::{Packet, PacketId, Publish, QoS, Version, encode, reason};
use fleetline_topics::message::TOPIC_BYTES_MAX;
use fleetline_topics::sparkplug;
use fleetline_topics_service::wire::{IncomingMessage, NumericProperties};
use fleetline_types::{PartitionId, TimestampMs};
use tokio::time::{Instant, timeout, timeout_at};

use super::connection::{Connection, OUTPUT_BYTES};
use super::inbound::Path;
use super::retained_quota::Admission;
use crate::close::Close;

/// How long packets may wait for earlier messages before the connection sends its acknowledgements and deliveries.
const WAIT_TURN: Duration = Duration::from_millis(100);
/// The same when another connection waits for the session: packets that aren't handled by then are dropped.
const HANDOVER_WAIT_TURN: Duration = Duration::from_secs(1);
/// How long a client with a long keep-alive, or none, waits for a partition before it is disconnected.
const STALL_MAX: Duration = Duration::from_secs(30 * 60);

/// What the first packet of the input waits for.
#[derive(Clone, Copy)]
pub(super) enum Wait {
    /// The arrival of earlier unstored messages at other nodes.
    Arrival,
    /// The storing of earlier messages that took the other path to its partition.
    Earlier(PartitionId, Path),
    /// The position in its partition of the messages before it.
    Place(PartitionId),
    /// Room in its partition.
    Room(PartitionId),
    /// The partition's answer whether it has room for another retained message.
    RetainedRoom(PartitionId),
    /// The end of a change of its topic's rule.
    Rule,
    /// An answer of the cluster.
    Answer,
}

impl Connection {
    /// The first packet, if all of it is there.
    pub(super) fn first<'a>(&self, input: &'a [u8]) -> Result<Option<&'a [u8]>, Close> {
        let len = self.terms.dialect.frame_len(input, &self.terms.limits());
        let len = len.map_err(|error| self.malformed(input, &error))?;
        Ok(len.and_then(|len| input.get(..len)))
    }

    fn decode<'a>(&self, bytes: &'a [u8]) -> Result<Packet<'a>, Close> {
        let packet = self.terms.dialect.decode(bytes, Some(self.version), &self.terms.limits());
        packet.map_err(|error| self.malformed(bytes, &error))
    }

    /// Handles the complete packets in the input, until one has to wait or there is no more room.
    pub(super) fn handle_input(
        &mut self,
        input: &mut Vec<u8>,
        output: &mut Vec<u8>,
    ) -> Result<Option<Wait>, Close> {
        let mut at = 0;
        let mut wait = None;
        let now = OnceCell::new();
        while at < input.len() && self.inbound.has_room() && output.len() < OUTPUT_BYTES {
            let Some(bytes) = self.first(&input[at..])? else { break };
            wait = self.on_packet(self.decode(bytes)?, &now, output)?;
            if wait.is_some() {
                break;
            }
            at += bytes.len();
        }
        self.inbound.wake(&self.topics);
        if at == input.len() {
            *input = Vec::new()
        } else {
            input.drain(..at);
        }
        Ok(wait)
    }

    /// Waits for the first packet, and handles the rest of the input. Packets that still wait at the end of the turn stay in
    /// the input.
    pub(super) async fn wait_and_handle_input(
        &mut self,
        first: Wait,
        hands_over: bool,
        input: &mut Vec<u8>,
        output: &mut Vec<u8>,
    ) -> Result<(), Close> {
        let turn_ends = Instant::now() + if hands_over { HANDOVER_WAIT_TURN } else { WAIT_TURN };
        let mut next = Some(first);
        while let Some(wait) = next {
            if !self.wait(wait, turn_ends, input, output).await? {
                break;
            }
            next = self.handle_input(input, output)?;
        }
        Ok(())
    }

    /// Handles the packets that were read before the client closed its socket, and discards the answers. One of these packets
    /// may be a DISCONNECT, which cancels the will.
    pub(super) async fn handle_remaining_input(&mut self, input: &mut Vec<u8>) -> Result<(), Close> {
        while self.inbound.has_room() && self.first(input)?.is_some() && !self.check_link()? {
            let mut discarded = Vec::new();
            if let Some(wait) = self.handle_input(input, &mut discarded)? {
                self.wait_and_handle_input(wait, false, input, &mut discarded).await?;
            }
            self.inbound.flush(self.version, &mut discarded);
        }
        Ok(())
    }

    /// Waits until the client's messages on the other path are stored; `false` when the turn ends first.
    pub(super) async fn wait_for_earlier(
        &mut self,
        wanted: (PartitionId, Path),
        turn_ends: Instant,
    ) -> Result<bool, Close> {
        let sessions = &self.broker.sessions;
        let stored = poll_fn(|cx| self.inbound.poll_may_take(sessions, &self.session, wanted, cx));
        let is_stored = timeout_at(turn_ends, stored).await.is_ok();
        self.inbound.failed()?;
        if is_stored {
            // The socket isn't read meanwhile, so progress counts as a sign of life.
            self.last_received = Instant::now();
        } else if self.last_received.elapsed() >= self.idle_timeout.min(STALL_MAX) {
            return Err(Close::error(reason::SERVER_BUSY, "unavailable"));
        }
        self.on_time()?;
        Ok(is_stored)
    }

    /// Asks the partition about the first packet of the input; `false` when the turn ends first.
    async fn ask_for_retained_room(
        &mut self,
        partition: PartitionId,
        turn_ends: Instant,
    ) -> Result<bool, Close> {
        let Admission::Asking(asked) = std::mem::take(&mut self.inbound.admission) else { return Ok(true) };
        let (topic, size) = *asked;

        let mut has_room = self.broker.retained_quota.replaces_retained(partition, &topic, size).await;
        if !has_room {
            // The partition's counters must include the client's earlier messages, which may have taken or freed room.
            for path in [Path::Ingest, Path::Once] {
                if !self.wait_for_earlier((partition, path), turn_ends).await? {
                    return Ok(false);
                }
            }
            let client = self.session.client.clone();
            has_room = self.broker.retained_quota.has_retained_room(partition, &topic, size, &client).await;
        }
        self.inbound.admission = if has_room { Admission::Granted } else { Admission::Refused };
        Ok(true)
    }

    /// Waits until the first packet can be handled; `false` when the turn ends first.
    async fn wait(
        &mut self,
        wait: Wait,
        turn_ends: Instant,
        input: &mut Vec<u8>,
        output: &mut Vec<u8>,
    ) -> Result<bool, Close> {
        match wait {
            Wait::Earlier(partition, path) => {
                return self.wait_for_earlier((partition, path), turn_ends).await;
            }
            Wait::Place(partition) => {
                let place = self.broker.qos0.place(partition).await;
                let now = self.now();
                self.inbound.set_place(partition, place, now);
            }
            Wait::RetainedRoom(partition) => return self.ask_for_retained_room(partition, turn_ends).await,
            Wait::Rule => {
                tokio::time::sleep(WAIT_TURN).await;
                return self.on_time().map(|()| false);
            }
            Wait::Arrival => self.broker.qos0.arrived().await,
            Wait::Room(partition) => {
                // A full partition stops the reading of this socket.
                if let Some(room) = self.broker.ingest.room_for(partition, &self.registered.link)
                    && timeout(self.idle_timeout.min(STALL_MAX), room).await.is_err()
                {
                    return Err(Close::error(reason::SERVER_BUSY, "partition_full"));
                }
            }
            Wait::Answer => {
                let Some(bytes) = self.first(input)? else { return Ok(true) };
                match self.decode(bytes)? {
                    Packet::Subscribe(subscribe) => self.on_subscribe(subscribe, output).await?,
                    Packet::Auth(auth) => Box::pin(self.on_auth(&auth, output)).await?,
                    _ => return Ok(true),
                }
                let len = bytes.len();
                input.drain(..len);
            }
        }
        Ok(true)
    }

    /// `now` caches the time for all packets of one read.
    fn on_packet(
        &mut self,
        packet: Packet<'_>,
        now: &OnceCell<TimestampMs>,
        output: &mut Vec<u8>,
    ) -> Result<Option<Wait>, Close> {
        match packet {
            Packet::Publish(publish) => {
                let wait = self.on_publish(&publish, *now.get_or_init(|| self.now()))?;
                self.inbound.count += u64::from(wait.is_none());
                self.inbound.has_certificate &= wait.is_some();
                if wait.is_none() {
                    self.inbound.admission = Admission::Unknown;
                }
                return Ok(wait);
            }
            Packet::PubAck(ack) => self.done(ack.packet_id),
            Packet::PubRec(ack) if ack.reason >= reason::UNSPECIFIED_ERROR => self.done(ack.packet_id),
            Packet::PubRec(ack) => {
                // After PUBREL the client may forget the packet ID, so the session must be saved first.
                self.must_save |= self.outbound.received(ack.packet_id);
                self.tell_shares();
                encode::pubrel(output, self.version, ack.packet_id, reason::SUCCESS);
            }
            Packet::PubComp(ack) => self.done(ack.packet_id),
            Packet::PubRel(ack) => {
                let partitions = self.broker.partitions().collect();
                self.inbound.release(&self.broker.sessions, &self.session, ack.packet_id, partitions);
            }
            Packet::Subscribe(_) => {
                // Wait for the client's earlier messages. Otherwise the subscription could get a retained message that the
                // client has just replaced.
                let earlier = self.inbound.blocked().map(|(partition, path)| Wait::Earlier(partition, path));
                return Ok(Some(earlier.unwrap_or(Wait::Answer)));
            }
            Packet::Auth(_) => return Ok(Some(Wait::Answer)),
            Packet::Unsubscribe(unsubscribe) => self.on_unsubscribe(unsubscribe, output)?,
            Packet::PingReq => encode::pingresp(output),
            Packet::Disconnect { reason, session_expiry } => {
                return Err(Close::by_client(reason, session_expiry, self.is_persistent));
            }
            Packet::Connect(_) => return Err(Close::error(reason::PROTOCOL_ERROR, "second_connect")),
            _ => return Err(Close::error(reason::PROTOCOL_ERROR, "server_packet")),
        }
        Ok(None)
    }

    fn on_publish(&mut self, publish: &Publish<'_>, now: TimestampMs) -> Result<Option<Wait>, Close> {
        let is_counted = self.version == Version::V5 && publish.qos != QoS::AtMostOnce;
        if is_counted && self.inbound.has_in_flight(self.terms.receive_maximum.into()) {
            // [MQTT5-3.3.4-9]
            return Err(Close::error(reason::RECEIVE_MAXIMUM_EXCEEDED, "receive_maximum"));
        }
        let aliased = self.inbound.alias_of(publish)?;
        let topic = aliased.as_deref().unwrap_or(publish.topic);
        if self.refuses(publish, topic)? {
            let is_repeated = self.version == Version::V5 && publish.qos == QoS::ExactlyOnce && publish.dup;
            if let Some(id) = publish.packet_id.filter(|_| is_repeated) {
                let broker = &self.broker;
                self.inbound.discard(&broker.sessions, &self.session, id, broker.partitions().collect());
            }
            return Ok(None);
        }
        if let Some(certificate) = sparkplug::certificate_of(topic)
            && !self.inbound.has_certificate
            && let Some(wait) = self.retain_birth(&certificate, publish, now)?
        {
            return Ok(Some(wait));
        }
        let numbers = NumericProperties::of(publish, Some(self.session.number));
        let stored = IncomingMessage::new(topic, publish, &self.session.client, &numbers);
        let broker = &self.broker;
        if broker.is_moving(topic) {
            return Ok(Some(Wait::Rule));
        }
        let partition = broker.partition_of(topic);
        match self.inbound.admission.judge(
            &broker.retained_quota,
            (publish, self.version),
            (partition, &stored),
            now,
        ) {
            Admission::Asking(_) => return Ok(Some(Wait::RetainedRoom(partition))),
            Admission::Refused => {
                self.inbound.refuse(publish, reason::QUOTA_EXCEEDED);
                return Ok(None);
            }
            Admission::Unknown | Admission::Granted => {}
        }
        let link = &self.registered.link;
        let may_pass = publish.qos == QoS::AtMostOnce && !publish.retain;
        if may_pass && self.inbound.needs_place(&broker.qos0, partition, topic, now) {
            return Ok(Some(Wait::Place(partition)));
        }
        if may_pass && self.inbound.pass(&broker.qos0, link, partition, &stored, now) {
            return Ok(None);
        }
        if self.inbound.is_away() {
            return Ok(Some(Wait::Arrival));
        }
        let path = if publish.qos == QoS::ExactlyOnce { Path::Once } else { Path::Ingest };
        if !self.inbound.may_take(partition, path) {
            return Ok(Some(Wait::Earlier(partition, path)));
        }
        if publish.qos == QoS::ExactlyOnce {
            self.inbound.publish_once(&broker.sessions, &self.session, publish, partition, &stored, now)?;
            return Ok(None);
        }
        let is_taken =
            self.inbound.publish(&broker.ingest, link, publish.packet_id, partition, &stored, now)?;
        Ok((!is_taken).then_some(Wait::Room(partition)))
    }

    /// Stores the retained certificate of a Sparkplug birth message. It goes before the birth message into the same
    /// partition, so a client that has got the birth message finds the certificate too.
    fn retain_birth(
        &mut self,
        topic: &str,
        birth: &Publish<'_>,
        now: TimestampMs,
    ) -> Result<Option<Wait>, Close> {
        if topic.len() > TOPIC_BYTES_MAX {
            metrics::counter!("fleetline_topics_not_retained_total").increment(1);
            return Ok(None);
        }
        let publish = Publish { qos: QoS::AtLeastOnce, retain: true, ..*birth };
        let numbers = NumericProperties::of(&publish, Some(self.session.number));
        if self.inbound.is_away() {
            return Ok(Some(Wait::Arrival));
        }
        let broker = &self.broker;
        let partition = broker.partition_of(topic);
        let stored = IncomingMessage::new(topic, &publish, &self.session.client, &numbers);
        if !self.inbound.may_take(partition, Path::Ingest) {
            return Ok(Some(Wait::Earlier(partition, Path::Ingest)));
        }
        let is_taken =
            self.inbound.publish(&broker.ingest, &self.registered.link, None, partition, &stored, now)?;
        self.inbound.has_certificate = is_taken;
        Ok((!is_taken).then_some(Wait::Room(partition)))
    }

    fn done(&mut self, id: PacketId) {
        self.is_changed |= self.outbound.done(id);
        self.tell_shares();
    }

    fn tell_shares(&mut self) {
        for (number, partition, offset) in self.outbound.shared.drain(..) {
            self.shared.done(number, partition, offset);
        }
    }
}

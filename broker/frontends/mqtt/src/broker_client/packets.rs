//! Passes each packet of a connected MQTT client to the part of the connection that handles it.
//!
//! Messages and acknowledgements are handled in place, without waiting or allocating. A packet that has to wait stays at the
//! front of the input ([`Wait`]), and holds up the packets after it.

use std::cell::OnceCell;
use std::time::Duration;

use fleetline_mqtt::{EncodeError, Packet, encode, reason};
use fleetline_types::TimestampMs;
use tokio::time::Instant;

use super::connection::Connection;
use super::limits::OUTPUT_BYTES;
use super::publisher::Blocker;
use super::token_auth;
use crate::close_reason::Close;

/// How long packets may wait for earlier messages before the connection sends its acknowledgements and deliveries.
const WAIT_TURN: Duration = Duration::from_millis(100);

/// The condition that the first packet of the input waits for.
#[derive(Clone, Copy)]
pub(super) enum Wait {
    /// The client's earlier messages, or room for this message.
    Publisher(Blocker),
    /// An answer of the cluster.
    Answer,
}

impl Connection {
    /// Handles the complete packets in the input, until one has to wait or there is no more room.
    pub(super) fn handle_input(
        &mut self,
        input: &mut Vec<u8>,
        output: &mut Vec<u8>,
    ) -> Result<Option<Wait>, Close> {
        let mut at = 0;
        let mut wait = None;
        let now = OnceCell::new();
        while at < input.len() && self.publisher.inbound.has_room() && output.len() < OUTPUT_BYTES {
            let Some(bytes) = self.client.first_packet(&input[at..])? else { break };
            wait = self.on_packet(self.client.decode(bytes)?, &now, output)?;
            if wait.is_some() {
                break;
            }
            at += bytes.len();
        }
        self.publisher.inbound.wake(&self.client.topics);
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
        input: &mut Vec<u8>,
        output: &mut Vec<u8>,
    ) -> Result<(), Close> {
        let turn_ends = Instant::now() + WAIT_TURN;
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
        while self.publisher.inbound.has_room() && self.client.first_packet(input)?.is_some() {
            self.lifetime.check_link(&self.client)?;
            let mut discarded = Vec::new();
            if let Some(wait) = self.handle_input(input, &mut discarded)? {
                self.wait_and_handle_input(wait, input, &mut discarded).await?;
            }
            self.publisher.inbound.flush(self.client.version, &mut discarded);
        }
        Ok(())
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
            Wait::Publisher(blocker) => {
                let session = &self.session.stored;
                self.publisher.wait(&self.client, session, &mut self.lifetime, blocker, turn_ends).await
            }
            Wait::Answer => self.handle_request(input, output).await.map(|()| true),
        }
    }

    /// Handles the first packet of the input if it needs an answer of the cluster, and removes it.
    async fn handle_request(&mut self, input: &mut Vec<u8>, output: &mut Vec<u8>) -> Result<(), Close> {
        let Some(bytes) = self.client.first_packet(input)? else { return Ok(()) };
        match self.client.decode(bytes)? {
            Packet::Subscribe(subscribe) => {
                let id = subscribe.packet_id;
                let codes =
                    self.delivery.subscriber.subscribe(&self.client, &mut self.session, subscribe).await?;
                self.sys_topics.send_soon();
                self.acknowledge(output, |output| encode::suback(output, self.client.version, id, &codes))?;
            }
            Packet::Auth(auth) => {
                let expiry = Box::pin(token_auth::reauthenticate(&self.client, &auth, output)).await?;
                self.lifetime.set_token_expiry(expiry);
            }
            _ => return Ok(()),
        }
        let len = bytes.len();
        input.drain(..len);
        Ok(())
    }

    /// `now` caches the time for all packets of one read.
    fn on_packet(
        &mut self,
        packet: Packet<'_>,
        now: &OnceCell<TimestampMs>,
        output: &mut Vec<u8>,
    ) -> Result<Option<Wait>, Close> {
        let client = &self.client;
        let session = &mut self.session;
        match packet {
            Packet::Publish(publish) => {
                let now = *now.get_or_init(|| client.now());
                let blocker = self.publisher.publish(client, &session.stored, &publish, now)?;
                return Ok(blocker.map(Wait::Publisher));
            }
            Packet::PubAck(ack) | Packet::PubComp(ack) => self.delivery.finish(session, ack.packet_id),
            Packet::PubRec(ack) if ack.reason >= reason::UNSPECIFIED_ERROR => {
                self.delivery.finish(session, ack.packet_id)
            }
            Packet::PubRec(ack) => {
                self.delivery.received(session, ack.packet_id);
                encode::pubrel(output, client.version, ack.packet_id, reason::SUCCESS);
            }
            Packet::PubRel(ack) => {
                let partitions = client.broker.partitions().collect();
                self.publisher.inbound.release(
                    &client.broker.sessions,
                    &session.stored,
                    ack.packet_id,
                    partitions,
                );
            }
            Packet::Subscribe(_) => {
                // Wait for the client's earlier messages. Otherwise the subscription could get a retained message that the
                // client has just replaced.
                return Ok(Some(self.publisher.unstored().map_or(Wait::Answer, Wait::Publisher)));
            }
            Packet::Auth(_) => return Ok(Some(Wait::Answer)),
            Packet::Unsubscribe(unsubscribe) => {
                let id = unsubscribe.packet_id;
                let codes = self.delivery.subscriber.unsubscribe(&client.broker, session, unsubscribe);
                self.acknowledge(output, |output| encode::unsuback(output, client.version, id, &codes))?;
            }
            Packet::PingReq => encode::pingresp(output),
            Packet::Disconnect { reason, session_expiry } => {
                return Err(Close::by_client(reason, session_expiry, session.is_persistent()));
            }
            Packet::Connect(_) => return Err(Close::error(reason::PROTOCOL_ERROR, "second_connect")),
            _ => return Err(Close::error(reason::PROTOCOL_ERROR, "server_packet")),
        }
        Ok(None)
    }

    /// Writes a SUBACK or an UNSUBACK, unless it exceeds the client's Maximum Packet Size.
    fn acknowledge(
        &self,
        output: &mut Vec<u8>,
        encode: impl FnOnce(&mut Vec<u8>) -> Result<(), EncodeError>,
    ) -> Result<(), Close> {
        let fits = self.delivery.outbound.fit(output, encode);
        fits.then_some(()).ok_or_else(|| Close::error(reason::PACKET_TOO_LARGE, "answer_too_large"))
    }
}

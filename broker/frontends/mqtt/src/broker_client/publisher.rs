//! Decides what happens to each message that a client publishes: it is refused, delivered at once, stored, or has to wait.
//!
//! A message that has to wait stays at the front of the input, and is offered again when its [`Blocker`] is gone.
//!
//! Not here: storing and acknowledging (`inbound`).

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use fleetline_mqtt::{Publish, QoS, Version, reason};
use fleetline_topics::message::USER_PROPERTIES_MAX;
use fleetline_topics::names::check_length;
use fleetline_topics::{sparkplug, stream_copy};
use fleetline_topics_service::Broker;
use fleetline_topics_service::sessions::Session;
use fleetline_topics_service::wire::{IncomingMessage, NumericProperties};
use fleetline_types::{PartitionId, TimestampMs};
use tokio::time::{Instant, timeout, timeout_at};

use super::client::Client;
use super::inbound::{Inbound, Path};
use super::keep_alive_and_expiry::Lifetime;
use super::limits::{ALIASES_MAX, CLOSE_TIMEOUT};
use super::retained_quota::Admission;
use crate::close_reason::Close;
use crate::refusal_log::Event;

/// The delay before a message is offered again while the rule of its topic changes.
const RULE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a client with a long keep-alive, or none, waits for a partition before it is disconnected.
const STALL_MAX: Duration = Duration::from_secs(30 * 60);

/// The condition that a packet waits for before the publisher can continue.
#[derive(Clone, Copy)]
pub(super) enum Blocker {
    /// The arrival of earlier unstored messages at other nodes.
    Arrival,
    /// The storing of earlier messages that took the other path to its partition.
    Earlier(PartitionId, Path),
    /// The partition's end offset, which is after the client's stored messages.
    EndOffset(PartitionId),
    /// Room in its partition.
    Room(PartitionId),
    /// The partition's answer whether it has room for another retained message.
    RetainedRoom(PartitionId),
    /// The end of a change of its topic's rule.
    Rule,
}

/// The publishing side of a connection.
#[derive(Default)]
pub(super) struct Publisher {
    pub(super) inbound: Inbound,
    /// The topic of each topic alias that the client has set.
    aliases: BTreeMap<u16, Arc<str>>,
    /// The waiting message is a Sparkplug birth whose certificate is published already.
    has_certificate: bool,
    /// Whether the waiting message may be retained.
    admission: Admission,
}

impl Publisher {
    /// Handles a PUBLISH, or returns the condition that the packet has to wait for.
    #[inline]
    pub(super) fn publish(
        &mut self,
        client: &Client,
        session: &Session,
        publish: &Publish<'_>,
        now: TimestampMs,
    ) -> Result<Option<Blocker>, Close> {
        let blocker = self.route(client, session, publish, now)?;
        if blocker.is_none() {
            self.inbound.count += 1;
            self.has_certificate = false;
            self.admission = Admission::Unknown;
        }
        Ok(blocker)
    }

    /// The blocker of a packet that must come after all earlier messages of the client; `None` if they are stored.
    pub(super) fn unstored(&self) -> Option<Blocker> {
        self.inbound.blocked().map(|(partition, path)| Blocker::Earlier(partition, path))
    }

    /// Refuses a message, delivers it at once, or passes it to the log.
    #[inline]
    fn route(
        &mut self,
        client: &Client,
        session: &Session,
        publish: &Publish<'_>,
        now: TimestampMs,
    ) -> Result<Option<Blocker>, Close> {
        let is_counted = client.version == Version::V5 && publish.qos != QoS::AtMostOnce;
        if is_counted && self.inbound.has_in_flight(client.terms.receive_maximum.into()) {
            // [MQTT5-3.3.4-9]
            return Err(Close::error(reason::RECEIVE_MAXIMUM_EXCEEDED, "receive_maximum"));
        }
        let aliased = self.alias_of(publish)?;
        let topic = aliased.as_deref().unwrap_or(publish.topic);
        if self.refuses(client, publish, topic)? {
            let is_resent = client.version == Version::V5 && publish.qos == QoS::ExactlyOnce && publish.dup;
            if let Some(id) = publish.packet_id.filter(|_| is_resent) {
                let broker = &client.broker;
                self.inbound.discard(&broker.sessions, session, id, broker.partitions().collect());
            }
            return Ok(None);
        }
        if let Some(certificate) = sparkplug::certificate_of(topic)
            && !self.has_certificate
            && let Some(blocker) = self.retain_birth(client, session, &certificate, publish, now)?
        {
            return Ok(Some(blocker));
        }
        let numbers = NumericProperties::of(publish, Some(session.number));
        let stored = IncomingMessage::new(topic, publish, &client.id, &numbers);
        let broker = &client.broker;
        if broker.is_moving(topic) {
            return Ok(Some(Blocker::Rule));
        }
        let partition = broker.partition_of(topic);
        match self.admission.decide(
            &broker.retained_quota,
            (publish, client.version),
            (partition, &stored),
            now,
        ) {
            Admission::Asking(_) => return Ok(Some(Blocker::RetainedRoom(partition))),
            Admission::Refused => {
                self.inbound.refuse(publish, reason::QUOTA_EXCEEDED);
                return Ok(None);
            }
            Admission::Unknown | Admission::Granted => {}
        }
        let link = &client.registered.link;
        let may_bypass_log = publish.qos == QoS::AtMostOnce && !publish.retain;
        if may_bypass_log && self.inbound.needs_end_offset(&broker.qos0, partition, topic, now) {
            return Ok(Some(Blocker::EndOffset(partition)));
        }
        if may_bypass_log && self.inbound.pass(&broker.qos0, link, partition, &stored, now) {
            return Ok(None);
        }
        if self.inbound.is_away() {
            return Ok(Some(Blocker::Arrival));
        }
        let path = if publish.qos == QoS::ExactlyOnce { Path::Qos2 } else { Path::Ingest };
        if !self.inbound.may_take(partition, path) {
            return Ok(Some(Blocker::Earlier(partition, path)));
        }
        if publish.qos == QoS::ExactlyOnce {
            self.inbound.publish_qos2(&broker.sessions, session, publish, partition, &stored, now)?;
            return Ok(None);
        }
        let is_accepted =
            self.inbound.publish(&broker.ingest, link, publish.packet_id, partition, &stored, now)?;
        Ok((!is_accepted).then_some(Blocker::Room(partition)))
    }

    /// The topic of a message that has only an alias.
    fn alias_of(&mut self, publish: &Publish<'_>) -> Result<Option<Arc<str>>, Close> {
        let Some(alias) = publish.properties.topic_alias else { return Ok(None) };
        if alias == 0 || alias > ALIASES_MAX {
            // [MQTT5-3.3.2-8], [MQTT5-3.3.2-9]
            return Err(Close::error(reason::TOPIC_ALIAS_INVALID, "topic_alias"));
        }
        if !publish.topic.is_empty() {
            self.aliases.insert(alias, publish.topic.into());
            return Ok(None);
        }
        self.aliases.get(&alias).cloned().map(Some).ok_or(Close::error(reason::PROTOCOL_ERROR, "topic_alias"))
    }

    /// Stores the retained certificate of a Sparkplug birth message. It goes before the birth message into the same
    /// partition, so a client that has got the birth message finds the certificate too.
    fn retain_birth(
        &mut self,
        client: &Client,
        session: &Session,
        topic: &str,
        birth: &Publish<'_>,
        now: TimestampMs,
    ) -> Result<Option<Blocker>, Close> {
        if check_length(topic).is_err() {
            metrics::counter!("fleetline_topics_not_retained_total").increment(1);
            return Ok(None);
        }
        let publish = Publish { qos: QoS::AtLeastOnce, retain: true, ..*birth };
        let numbers = NumericProperties::of(&publish, Some(session.number));
        if self.inbound.is_away() {
            return Ok(Some(Blocker::Arrival));
        }
        let broker = &client.broker;
        let partition = broker.partition_of(topic);
        let stored = IncomingMessage::new(topic, &publish, &client.id, &numbers);
        if !self.inbound.may_take(partition, Path::Ingest) {
            return Ok(Some(Blocker::Earlier(partition, Path::Ingest)));
        }
        let is_accepted =
            self.inbound.publish(&broker.ingest, &client.registered.link, None, partition, &stored, now)?;
        self.has_certificate = is_accepted;
        Ok((!is_accepted).then_some(Blocker::Room(partition)))
    }

    /// Refuses a message that its login may not publish, or that can't be stored. Returns whether it did.
    fn refuses(&mut self, client: &Client, publish: &Publish<'_>, topic: &str) -> Result<bool, Close> {
        // The copy in a stream needs a property for a long topic.
        let properties_max = USER_PROPERTIES_MAX - usize::from(stream_copy::property(topic).is_some());
        if let Err(error) = client.topics.check_topic(topic) {
            let text = error.to_string();
            self.refuse_unstorable(
                client,
                publish,
                topic,
                &text,
                Close::error(reason::TOPIC_NAME_INVALID, "topic"),
            )?;
        } else if publish.properties.user_properties.iter().count() > properties_max {
            let text = format!("a message has at most {properties_max} user properties");
            self.refuse_unstorable(
                client,
                publish,
                topic,
                &text,
                Close::error(reason::QUOTA_EXCEEDED, "user_properties"),
            )?;
        } else if !client.rights.may_publish_with(topic, publish.qos.bits(), publish.retain) {
            // MQTT 3.1.1 has no error code for this. The message is acknowledged and dropped, as the standard allows.
            client.report(
                Event::PublishRefused,
                topic,
                &"the login has no permission to publish to this topic",
            );
            self.inbound.refuse(publish, client.terms.forbidden);
        } else {
            return Ok(false);
        }
        metrics::counter!("fleetline_topics_refused_total", "what" => "publish").increment(1);
        Ok(true)
    }

    /// Only an MQTT 5 acknowledgement can carry the reason code. In all other cases the connection ends, so that the
    /// loss isn't silent.
    fn refuse_unstorable(
        &mut self,
        client: &Client,
        publish: &Publish<'_>,
        topic: &str,
        text: &str,
        close: Close,
    ) -> Result<(), Close> {
        if client.version != Version::V5 || publish.qos == QoS::AtMostOnce {
            client.report(Event::Disconnected, topic, &text);
            return Err(close);
        }
        client.report(Event::PublishRefused, topic, &text);
        self.inbound.refuse(publish, close.reason);
        Ok(())
    }

    /// Waits until the blocker is gone; `false` when the turn ends first.
    pub(super) async fn wait(
        &mut self,
        client: &Client,
        session: &Session,
        lifetime: &mut Lifetime,
        blocker: Blocker,
        turn_ends: Instant,
    ) -> Result<bool, Close> {
        match blocker {
            Blocker::Earlier(partition, path) => {
                return self.wait_for_earlier(client, session, lifetime, (partition, path), turn_ends).await;
            }
            Blocker::EndOffset(partition) => {
                let end_offset = client.broker.qos0.place(partition).await;
                let now = client.now();
                self.inbound.set_end_offset(partition, end_offset, now);
            }
            Blocker::RetainedRoom(partition) => {
                return self.ask_for_retained_room(client, session, lifetime, partition, turn_ends).await;
            }
            Blocker::Rule => {
                tokio::time::sleep(RULE_RETRY_DELAY).await;
                return lifetime.check_deadlines(self.inbound.has_room()).map(|()| false);
            }
            Blocker::Arrival => client.broker.qos0.arrived().await,
            Blocker::Room(partition) => {
                // A full partition stops the reading of this socket.
                if let Some(room) = client.broker.ingest.room_for(partition, &client.registered.link)
                    && timeout(lifetime.idle_timeout().min(STALL_MAX), room).await.is_err()
                {
                    return Err(Close::error(reason::SERVER_BUSY, "partition_full"));
                }
            }
        }
        Ok(true)
    }

    /// Waits until the client's messages on the other path are stored; `false` when the turn ends first.
    async fn wait_for_earlier(
        &mut self,
        client: &Client,
        session: &Session,
        lifetime: &mut Lifetime,
        wanted: (PartitionId, Path),
        turn_ends: Instant,
    ) -> Result<bool, Close> {
        let sessions = &client.broker.sessions;
        let stored = poll_fn(|cx| self.inbound.poll_may_take(sessions, session, wanted, cx));
        let is_stored = timeout_at(turn_ends, stored).await.is_ok();
        self.inbound.failed()?;
        if is_stored {
            // The socket isn't read meanwhile, so progress counts as a sign of life.
            lifetime.note_activity();
        } else if lifetime.idle_time() >= lifetime.idle_timeout().min(STALL_MAX) {
            return Err(Close::error(reason::SERVER_BUSY, "unavailable"));
        }
        lifetime.check_deadlines(self.inbound.has_room())?;
        Ok(is_stored)
    }

    /// Asks the partition about the first packet of the input; `false` when the turn ends first.
    async fn ask_for_retained_room(
        &mut self,
        client: &Client,
        session: &Session,
        lifetime: &mut Lifetime,
        partition: PartitionId,
        turn_ends: Instant,
    ) -> Result<bool, Close> {
        let Admission::Asking(asked) = std::mem::take(&mut self.admission) else { return Ok(true) };
        let (topic, size) = *asked;

        let mut has_room = client.broker.retained_quota.replaces_retained(partition, &topic, size).await;
        if !has_room {
            // The partition's counters must include the client's earlier messages, which may have taken or freed room.
            for path in [Path::Ingest, Path::Qos2] {
                if !self.wait_for_earlier(client, session, lifetime, (partition, path), turn_ends).await? {
                    return Ok(false);
                }
            }
            has_room =
                client.broker.retained_quota.has_retained_room(partition, &topic, size, &client.id).await;
        }
        self.admission = if has_room { Admission::Granted } else { Admission::Refused };
        Ok(true)
    }

    /// Waits briefly until the messages that were accepted are stored or delivered.
    pub(super) async fn drain(&mut self, broker: &Broker, session: &Session) {
        if self.inbound.is_away() {
            broker.qos0.arrived().await;
        }
        let stored = poll_fn(|cx| self.inbound.poll_stored(&broker.sessions, session, cx));
        drop(timeout(CLOSE_TIMEOUT, stored).await);
    }
}

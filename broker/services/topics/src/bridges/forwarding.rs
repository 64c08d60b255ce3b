//! A connected bridge, which forwards messages in both directions.
//!
//! It reads the log, and gives each page to the partition's exporter. The exporter decides what is sent when, and the messages
//! come back as requests of the `link`.

mod in_flight;
mod resync;

use std::convert::Infallible;
use std::future::{pending, ready};
use std::time::Duration;

use fleetline_delivery::owners::{Output, Outputs};
use fleetline_hub::stream::HubError;
use fleetline_mqtt::{Ack, Packet, PacketId, QoS, encode, reason};
use fleetline_runtime::losses;
use fleetline_runtime::page::Page;
use fleetline_runtime::readers::{ReaderId, ReaderKind};
use fleetline_settings::definitions::mqtt_bridges::{MQTT_BRIDGES, MqttBridge};
use fleetline_topics::Message;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use self::in_flight::{InFlight, Ticket};
use self::resync::{Resync, Stage};
use super::client_id_and_filters::RemoteSession;
use super::connection::{RemoteConnection, RemoteError};
use super::context::{
    BridgeContext, BridgeError, IDLE_READ_TIMEOUT, READ_BYTES, importing_client, is_two_way, remote_topic,
    route,
};
use super::exporter::{Job, bytes_of, is_covered};
use super::feeds::{Exports, Feed, State};
use super::import_writer::ImportWriter;
use super::inbound::{Batches, Importer};
use super::link::{Answer, check_portable, output_of};
use super::loop_detection::LoopDetector;
use super::retained_copies::ExpectedCopies;
use super::retained_deletions::{deletion, is_deletion};
use super::subscriptions::Subscriptions;
use crate::control_characters;
use crate::delivery::records::messages;
use crate::wire;
use crate::wire::PublishHeader;

/// The delay after a failed read.
const READ_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How often a cursor that has moved is saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the exporters get to finish their jobs after a connection has ended. A job may need the next connection.
const LAST_JOBS_TIMEOUT: Duration = Duration::from_millis(100);
/// How often a connected bridge updates its health. A connection that ends before the first update doesn't end an outage.
const HEALTH_INTERVAL: Duration = Duration::from_secs(2);

type Read = (usize, Result<Page, HubError>);

/// Whether cursors may be saved. An outdated setting may lack a filter, whose messages the changed bridge reads from the saved cursors.
async fn is_setting_current(context: &BridgeContext, name: &str, setting: &MqttBridge) -> bool {
    let devices = &*context.documents.devices;
    devices.try_leased_settings().await.is_some()
        && devices.settings().get(&MQTT_BRIDGES).get(name) == Some(setting)
}

/// Saves the cursors after a connection. Otherwise, a restart would repeat the last exports, or count them as lost.
async fn save_last_positions(
    context: &BridgeContext,
    name: &str,
    setting: &MqttBridge,
    exports: &mut Exports,
) {
    let deadline = Instant::now() + LAST_JOBS_TIMEOUT;
    while exports.feeds.iter().any(|feed| feed.state == State::Working)
        && let Ok(Some((at, event))) = timeout_at(deadline, exports.events.recv()).await
    {
        exports.feeds[at].on_event(&event);
    }
    for feed in &mut exports.feeds {
        if !feed.cursor.is_saved()
            && is_setting_current(context, name, setting).await
            && let Err(error) = feed.save().await
        {
            tracing::debug!(bridge = %name, %error, "the next connection saves a cursor of the bridge");
        }
    }
}

/// A bridge with a connection.
pub(super) struct Bridge<'a> {
    context: &'a BridgeContext,
    name: &'a str,
    setting: &'a MqttBridge,
    client: String,
    session: RemoteSession<'a>,
    remote: RemoteConnection,
    subscriptions: Subscriptions<'a>,
    exports: Exports,
    reads: FuturesUnordered<BoxFuture<'static, Read>>,
    resync: Resync<'a>,
    in_flight: InFlight,
    writer: ImportWriter<'a>,
    import_loops: LoopDetector,
    export_loops: LoopDetector,
    arrived: metrics::Counter,
    left: metrics::Counter,
}

impl<'a> Bridge<'a> {
    pub(super) fn new(
        context: &'a BridgeContext,
        name: &'a str,
        setting: &'a MqttBridge,
        session: RemoteSession<'a>,
        remote: RemoteConnection,
        mut exports: Exports,
    ) -> Bridge<'a> {
        let subscriptions = Subscriptions::new(setting, &remote, &session);
        let resync = Resync::new(exports.is_in_sync && remote.has_session);
        exports.on_connected();
        if !remote.has_session {
            exports.leftover_copies = ExpectedCopies::default();
        }
        let writer = ImportWriter::new(name, session.connection());
        let count = |way| metrics::counter!("fleetline_mqtt_bridge_messages_total", "bridge" => name.to_owned(), "way" => way);
        Bridge {
            context,
            name,
            setting,
            client: importing_client(name),
            session,
            remote,
            subscriptions,
            exports,
            reads: FuturesUnordered::new(),
            resync,
            in_flight: InFlight::default(),
            writer,
            import_loops: LoopDetector::new(),
            export_loops: LoopDetector::new(),
            arrived: count("from"),
            left: count("to"),
        }
    }

    /// Whether the remote broker has left an export unanswered.
    pub(super) fn has_unacknowledged(&self) -> bool {
        self.in_flight.unanswered().next().is_some()
    }

    /// Closes the connection, and tells the exporters what it has left unanswered. If the remote broker has failed, this also saves the
    /// cursors, because nothing saves them during an outage.
    pub(super) async fn end(self, error: &BridgeError) -> Exports {
        let Bridge { context, name, setting, mut exports, in_flight, resync, remote, reads, .. } = self;
        drop((remote, reads));
        exports.is_in_sync =
            resync.is_complete() && in_flight.unanswered().any(|(ticket, _)| ticket.export.is_late);
        if resync.stage == Stage::Copies {
            exports.leftover_copies = resync.copies.with_known_values();
        }
        in_flight.end(&error.to_string());
        if matches!(error, BridgeError::RemoteConnection(_)) {
            save_last_positions(context, name, setting, &mut exports).await;
        }
        exports
    }

    /// Subscribes, and forwards messages until the connection fails.
    pub(super) async fn run(&mut self) -> Result<Infallible, BridgeError> {
        let mut output = Vec::new();
        self.subscriptions.begin(&mut output)?;
        if self.subscriptions.refused().is_some() {
            self.report_refused_filter();
        }
        let health_due = sleep(HEALTH_INTERVAL);
        tokio::pin!(health_due);
        loop {
            self.send(&mut output).await?;
            self.remote.write(&mut output).await?;
            let has_advanced = self.resync(&mut output).await?;
            self.remote.write(&mut output).await?;
            self.exports.feeds.iter_mut().for_each(Feed::submit_queued);
            self.save_and_read().await?;
            let due = self.remote.due();
            let takes_request = self.resync.stage != Stage::RemoteBacklog && !self.in_flight.has_waiting();
            let has_unsaved = self.exports.feeds.iter().any(|feed| !feed.cursor.is_saved());
            let save = async { if has_unsaved { sleep(SAVE_INTERVAL).await } else { pending().await } };
            tokio::select! {
                read = self.remote.read() => {
                    read?;
                    self.handle_packets(&mut output).await?;
                }
                Some((at, read)) = self.reads.next() => self.on_page(at, read?).await?,
                Some(request) = self.exports.requests.recv(), if takes_request => self.in_flight.add(request),
                Some((at, event)) = self.exports.events.recv() => self.exports.feeds[at].on_event(&event),
                Some(ended) = self.exports.tasks.join_next() => {
                    ended.map_err(|error| HubError::Internal(format!("an exporter has failed: {error}")))?;
                }
                () = sleep_until(due) => self.remote.ping().await?,
                () = save => {}
                () = ready(()), if has_advanced => {}
                () = &mut health_due => {
                    health_due.as_mut().reset(Instant::now() + HEALTH_INTERVAL);
                    self.check_health()?;
                    if self.resync.stage == Stage::Live {
                        self.exports.feeds.iter_mut().for_each(Feed::expire_replaced_values);
                    }
                }
            }
        }
    }

    fn check_health(&self) -> Result<(), RemoteError> {
        if self.in_flight.is_overdue(self.remote.clock()) {
            return Err(RemoteError::Timeout);
        }
        if self.remote.is_silent() {
            self.context.outages.down.failed(self.name, RemoteError::Timeout);
        } else {
            self.context.outages.down.succeeded(self.name);
        }
        Ok(())
    }

    /// Sends waiting messages, as far as the remote broker's window allows.
    async fn send(&mut self, output: &mut Vec<u8>) -> Result<(), BridgeError> {
        let now = Instant::now();
        let ping = self.remote.next_ping();
        while let Some(ticket) = self.in_flight.next_to_send(self.remote.broker_limits.window) {
            let message = &ticket.export.message;
            let mut retain = message.retain() && self.remote.broker_limits.retains;
            if retain && ticket.export.is_late {
                // An outdated value still reaches the subscribers, but must not replace the retained message.
                retain = is_current(self.context, message).await?;
            }
            if !(retain || ticket.is_requested()) {
                continue;
            }
            match self.put(&ticket, retain, output) {
                Ok(id) => {
                    self.export_loops.check(self.name, message.topic(), message.payload(), now);
                    self.in_flight.on_sent(ticket, id, ping, self.remote.clock());
                }
                Err(reason) => self.in_flight.answer(&ticket, Answer::Unfit(reason)),
            }
        }
        if self.in_flight.awaits_ping(ping) {
            self.remote.put_ping(output);
        }
        Ok(())
    }

    /// Whether an imported message is the hub's retained value, and an export may have overwritten it at the remote broker.
    async fn must_send_back(&mut self, feed: usize, import: &Message) -> Result<bool, HubError> {
        let may_have_crossed = import.retain()
            && self.exports.feeds[feed].crossings.has_crossed(import.topic(), import.offset)
            && is_two_way(self.setting, import.topic());
        Ok(may_have_crossed && is_current(self.context, import).await?)
    }

    /// Encodes a message, and returns its packet ID. The error says why the message can't be sent.
    fn put(
        &mut self,
        ticket: &Ticket,
        retain: bool,
        output: &mut Vec<u8>,
    ) -> Result<Option<PacketId>, String> {
        let message = &ticket.export.message;
        let Some(route) = route(&self.setting.to, message.topic()) else {
            return Err(format!("no filter of \"to\" matches the topic {:?}", message.topic()));
        };
        let lives = message.lives_by(|| self.context.now());
        if lives == Some(0) {
            return Err("the message has expired".to_owned());
        }
        let topic = remote_topic(route, message.topic());
        let devices = &*self.context.documents.devices;
        check_portable(devices, &topic)?;
        let bytes_max = self.remote.broker_limits.bytes_max;
        // With a higher QoS, readings would fill the queues of the remote broker's offline clients.
        let qos = if message.qos() == 0 { QoS::AtMostOnce } else { self.remote.broker_limits.qos };
        let id = if qos == QoS::AtMostOnce { None } else { self.in_flight.free_id() };
        let head = PublishHeader {
            qos,
            retain,
            topic: &topic,
            id,
            lives,
            allows_control_characters: control_characters::are_allowed(devices),
            ..PublishHeader::default()
        };
        let start = output.len();
        wire::publish(output, self.remote.version, &head, message).map_err(|error| error.to_string())?;
        let bytes = output.len() - start;
        if bytes > bytes_max {
            output.truncate(start);
            return Err(format!(
                "the remote broker takes {bytes_max} bytes, and a message of the topic {topic:?} has {bytes}"
            ));
        }
        if retain {
            self.expect_copies(&topic, Some(message.payload()));
            let feed = self.exports.feeds.iter().position(|feed| feed.cursor.partition() == ticket.partition);
            if let Some(feed) = feed {
                self.note_retained_export(feed, message);
                if !message.is_by(&self.client) && is_two_way(self.setting, message.topic()) {
                    self.exports.feeds[feed].changing(message.topic()).on_export(message);
                }
            }
        }
        Ok(id)
    }

    /// Notes that the remote broker is about to retain a message, which can cross with an import.
    fn note_retained_export(&mut self, feed: usize, message: &Message) {
        if is_two_way(self.setting, message.topic()) {
            let Feed { cursor, crossings, .. } = &mut self.exports.feeds[feed];
            if message.is_by(&self.client) {
                crossings.on_send_back(message.topic(), cursor.next);
            } else {
                crossings.on_export(message.topic(), cursor.next);
            }
            cursor.set_save_limit(cursor.save_limit().or(Some(cursor.next)));
        }
    }

    /// Handles an export that the remote broker has taken. The imports that it sent before that must be stored.
    async fn on_accepted(&mut self, ticket: &Ticket) -> Result<(), HubError> {
        self.left.increment(1);
        self.in_flight.answer(ticket, Answer::Accepted);
        let message = &ticket.export.message;
        let topic = message.topic();
        let is_retained = message.retain() && self.remote.broker_limits.retains;
        if !(ticket.export.is_late && is_retained && is_two_way(self.setting, topic)) {
            return Ok(());
        }
        // The feed doesn't wait for a late message, so it may have passed an import that this message has overwritten.
        let correction = match self.context.retained_message(topic).await? {
            Some(current) if current.offset != message.offset && current.is_by(&self.client) => Some(current),
            None if !is_deletion(message) => deletion(topic, message.offset, self.context.now()),
            _ => None,
        };
        if let Some(correction) = correction {
            self.in_flight.add_correction(ticket.partition, correction);
        }
        Ok(())
    }

    /// Handles the answers to exports.
    async fn on_answers(&mut self, acks: Vec<Ack>) -> Result<(), HubError> {
        for Ack { packet_id, reason: code } in acks {
            let Some(ticket) = self.in_flight.take_acknowledged(packet_id) else { continue };
            if code >= reason::UNSPECIFIED_ERROR {
                let topic = ticket.export.message.topic();
                let text = format!(
                    "the remote broker answers with code {code:#04x} to a message of the topic {topic:?}"
                );
                self.in_flight.answer(&ticket, Answer::Failed(text));
            } else {
                self.on_accepted(&ticket).await?;
            }
        }
        while let Some(ticket) = self.in_flight.take_confirmed(self.remote.pings_answered) {
            self.on_accepted(&ticket).await?;
        }
        Ok(())
    }

    /// Saves the cursors that are due, and reads the next page of each partition whose exporter is idle.
    async fn save_and_read(&mut self) -> Result<(), BridgeError> {
        let has_sent_retained = self.resync.has_exported_retained;
        let is_due = |feed: &Feed| {
            (feed.is_new() && has_sent_retained)
                || feed.has_outdated_summary
                || feed.cursor.is_due(SAVE_INTERVAL)
        };
        let may_save = self.exports.feeds.iter().any(is_due)
            && is_setting_current(self.context, self.name, self.setting).await;
        for (at, feed) in self.exports.feeds.iter_mut().enumerate() {
            if may_save && is_due(feed) {
                if has_sent_retained {
                    feed.cursor.store.document.is_new.clear();
                }
                feed.save().await?;
            }
            if feed.state != State::Idle || !self.resync.stage.reads_log() {
                continue;
            }
            feed.state = State::Reading;
            let hub = self.context.cluster.hub();
            let partition = feed.cursor.partition();
            let next = feed.cursor.next;
            // Crossings need the end of the log as it is now.
            let wait = if feed.crossings.is_empty() { IDLE_READ_TIMEOUT } else { Duration::ZERO };
            self.reads.push(Box::pin(async move {
                loop {
                    match Page::read(&*hub, partition, next, READ_BYTES, wait).await {
                        Err(error) if error.is_retryable() => sleep(READ_RETRY_DELAY).await,
                        read => return (at, read),
                    }
                }
            }));
        }
        Ok(())
    }

    /// Gives a page's exports to the exporter.
    async fn on_page(&mut self, at: usize, page: Page) -> Result<(), HubError> {
        let bytes = bytes_of(&page);
        let Page { partition, asked, first, mut next, end, gaps, skipped, mut lag, batches } = page;
        let feed = &mut self.exports.feeds[at];
        feed.crossings.on_page(first, end);
        // The exporter has yet to store the loss.
        let loss_limit = (skipped > 0).then_some(asked);
        feed.cursor.set_save_limit(feed.crossings.save_limit().into_iter().chain(loss_limit).min());
        (feed.cursor.next, feed.page_end, feed.has_read) = (first, next, true);
        if skipped > 0 {
            feed.first = feed.first.max(first);
            if feed.retains() {
                feed.cursor.store.document.is_new = vec![0];
                (self.resync.is_needed, self.resync.has_exported_retained) = (true, false);
            }
            metrics::counter!("fleetline_topics_missed_total").increment(1);
        }
        let is_routed = |message: &Message| {
            route(&self.setting.to, message.topic()).is_some()
                && is_covered(&feed.cursor.store.document, message)
        };
        let routed: Vec<Message> = messages(partition, batches, first..next).filter(is_routed).collect();
        let mut outputs: Vec<Output> = Vec::with_capacity(routed.len());
        for message in routed {
            let is_import = message.is_by(&self.client);
            if is_import && message.retain() && is_two_way(self.setting, message.topic()) {
                // The stored summary may be older than this import.
                self.exports.feeds[at].changing(message.topic());
            }
            if is_import && !self.must_send_back(at, &message).await? {
                continue;
            }
            // Earlier outputs could fill the import's queue. Whether it has room is known when the import starts a page.
            let feed = &mut self.exports.feeds[at];
            let may_take_room = |output: &Output| {
                !feed.parked.is_empty() || output.message.key() == message.topic().as_bytes()
            };
            if is_import && outputs.iter().any(may_take_room) {
                lag += gaps.count(message.offset..next);
                next = message.offset;
                feed.page_end = next;
                break;
            }
            // A later import has to know of the export before it is sent.
            if message.retain() {
                self.note_retained_export(at, &message);
            }
            // A backlog is read again without imports. The topic's waiting messages are late, and don't replace this value.
            if is_import && !self.exports.feeds[at].parked.has_room_in_queue(message.topic()) {
                self.in_flight.add_correction(partition, message);
            } else {
                outputs.push(output_of(partition, &message));
            }
        }
        let exports = Outputs { outputs, next, lag, bytes };
        self.exports.feeds[at].submit(Job::Page { missed: asked..first, exports });
        Ok(())
    }

    fn report_refused_filter(&self) {
        let outages = &self.context.outages.refused_filter;
        if let Some((filter, code)) = self.subscriptions.refused() {
            outages.failed(self.name, format_args!("the broker refuses {filter:?} with code {code:#04x}"));
        } else {
            outages.succeeded(self.name);
        }
    }

    /// Handles the received packets: stores the messages, and then acknowledges them.
    async fn handle_packets(&mut self, output: &mut Vec<u8>) -> Result<(), BridgeError> {
        let mut rounds = vec![Batches::new()];
        let mut ids = Vec::new();
        let mut acks = Vec::new();
        let mut protocol_error = None;
        let mut disconnect = None;
        let mut count = 0;
        let mut subscribed = None;
        let mut outdated = Vec::new();
        let received = Instant::now();
        let mut importer = Importer {
            devices: &*self.context.documents.devices,
            placement: &self.context.tails.placement,
            setting: self.setting,
            client: &self.client,
            outbox: &self.exports.outbox,
            rejected: 0,
            bytes_max: self.context.size_limit.packet_bytes_max(),
            now: self.context.now(),
        };
        self.remote.take(|packet, defect| {
            match packet {
                Packet::Publish(publish) => {
                    self.resync.idle_wait.on_message();
                    ids.extend(publish.packet_id);
                    let feeds = &mut self.exports.feeds;
                    let two_way = (publish.retain && is_two_way(self.setting, publish.topic))
                        .then(|| importer.placement.partition_of(publish.topic))
                        .and_then(|home| feeds.iter().position(|feed| feed.cursor.partition() == home));
                    let has_parked = || feeds.iter().any(|feed| feed.parked.has_sender(publish.topic));
                    let is_outdated = self.resync.stage == Stage::Copies
                        && !self.resync.copies.has_arrived(publish.topic)
                        && two_way
                            .is_some_and(|at| feeds[at].replaced.contains(publish.topic, publish.payload));
                    outdated.extend(is_outdated.then(|| publish.topic.to_owned()));
                    let is_copy = publish.retain
                        && (self.exports.leftover_copies.take(&publish, || false)
                            || is_outdated
                            || self.resync.copies.take(&publish, has_parked));
                    if is_copy {
                        self.resync.idle_wait.on_copy();
                    } else {
                        if let Some(at) = two_way {
                            feeds[at].changing(publish.topic).on_import(
                                publish.topic,
                                publish.payload,
                                importer.now,
                            );
                        }
                        match importer.store(&publish, defect.as_ref(), &mut rounds) {
                            Ok(is_stored) => count += u64::from(is_stored),
                            Err(reason) => protocol_error = Some(RemoteError::Failed(reason)),
                        }
                        self.import_loops.check(self.name, publish.topic, publish.payload, received);
                    }
                }
                Packet::PubAck(ack) => acks.push(ack),
                Packet::SubAck(suback) => subscribed = Some(suback.codes.to_vec()),
                Packet::Disconnect { reason, .. } => disconnect = Some(reason),
                _ => {}
            }
            protocol_error.is_none() && disconnect.is_none()
        })?;
        let rejected = importer.rejected;
        if let Some(protocol_error) = protocol_error {
            return Err(protocol_error.into());
        }
        if let Some(code) = disconnect {
            // The remote broker sends the imports again. Without any, its answers show which export has ended the connection.
            if count == 0 {
                self.on_answers(acks).await?;
            }
            return Err(RemoteError::Disconnected(code).into());
        }
        if let Some(codes) = subscribed {
            self.resync.is_needed |= self.subscriptions.on_answer(&codes);
            self.report_refused_filter();
        }
        // If this fails, the remote broker sends the unacknowledged messages again.
        losses::record_rejected(
            &*self.context.cluster,
            &ReaderId::new(ReaderKind::Bridge, self.name),
            rejected,
        )
        .await?;
        for batches in rounds {
            self.writer.append(&*self.context.documents.devices, batches).await?;
        }
        self.arrived.increment(count);
        self.delete_again(outdated).await?;
        let version = self.remote.version;
        ids.into_iter().for_each(|id| encode::puback(output, version, id, reason::SUCCESS));
        Ok(self.on_answers(acks).await?)
    }
}

/// Whether a retained message, or a deletion, is what the hub has for its topic.
async fn is_current(context: &BridgeContext, message: &Message) -> Result<bool, HubError> {
    let current = context.retained_message(message.topic()).await?;
    Ok(current.map_or(is_deletion(message), |current| current.offset == message.offset))
}

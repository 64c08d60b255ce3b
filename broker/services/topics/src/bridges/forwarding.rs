//! A connected bridge, which forwards messages in both directions.

mod resync;

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::future::{pending, ready};
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_mqtt::{Packet, PacketId, QoS, encode, reason};
use fleetline_runtime::page::Page;
use fleetline_runtime::settings::are_confirmed;
use fleetline_settings::definitions::mqtt_bridges::MqttBridge;
use fleetline_topics::Message;
use fleetline_types::Offset;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep, sleep_until};

use self::resync::Resync;
use super::connection::{RemoteConnection, RemoteError, WINDOW};
use super::context::{
    BridgeContext, BridgeError, IDLE_READ_TIMEOUT, READ_BYTES, importing_client, is_two_way, remote_topic,
    route,
};
use super::crossings::Crossings;
use super::cursors::{BridgeCursor, open_cursors};
use super::deletions::is_deletion;
use super::import_writer::ImportWriter;
use super::inbound::{Batches, store};
use super::loops::LoopDetector;
use super::remote_session::RemoteSession;
use super::subscriptions::Subscriptions;
use crate::delivery::records::messages;
use crate::positions::FORWARDING_START;
use crate::wire;
use crate::wire::PublishHeader;

/// The delay after a failed read.
const READ_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How often a cursor that has moved is saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a connected bridge updates its health. A connection that ends before the first update doesn't end an outage.
const HEALTH_INTERVAL: Duration = Duration::from_secs(2);

/// A partition whose messages are forwarded to the remote broker.
struct Feed {
    cursor: BridgeCursor,
    /// The unacknowledged messages of the current page.
    left: usize,
    /// Where the next page begins.
    page_end: Offset,
    is_reading: bool,
    /// This connection reads the log from here on without a gap.
    first: Offset,
    /// The offset that the current stage of `resync` waits for.
    end: Offset,
    crossings: Crossings,
}

impl Feed {
    fn new(cursor: BridgeCursor) -> Feed {
        let (first, crossings) = (cursor.next, Crossings::default());
        Feed { cursor, left: 0, page_end: first, is_reading: false, first, end: Offset(0), crossings }
    }

    /// Whether the retained messages have never been sent.
    fn is_new(&self) -> bool {
        !self.cursor.store.document.is_new.is_empty()
    }

    /// Whether the partition can have retained messages.
    fn retains(&self) -> bool {
        self.cursor.partition().number_of_topics().is_some()
    }

    /// Whether this connection takes a message from the log, if a current filter matches it. A deletion from before its filter
    /// is taken too, because nothing else would bring it to the remote broker.
    fn exports(&self, message: &Message) -> bool {
        message.offset >= self.first
            && (self.cursor.store.document.covers(message.topic(), message.offset) || is_deletion(message))
    }
}

/// A message that waits to be sent.
struct Waiting {
    /// The index of its partition's feed.
    feed: usize,
    /// It is part of the feed's current page. The other messages come from `resync`.
    is_from_log: bool,
    message: Message,
}

impl Waiting {
    /// The feed whose cursor waits for this message.
    fn holds(&self) -> Option<usize> {
        self.is_from_log.then_some(self.feed)
    }
}

type Read = (usize, Result<Page, HubError>);

/// A bridge with a connection.
pub(super) struct Bridge<'a> {
    context: &'a BridgeContext,
    name: &'a str,
    setting: &'a MqttBridge,
    client: String,
    session: RemoteSession<'a>,
    remote: RemoteConnection,
    subscriptions: Subscriptions<'a>,
    feeds: Vec<Feed>,
    reads: FuturesUnordered<BoxFuture<'static, Read>>,
    resync: Resync<'a>,
    waiting: VecDeque<Waiting>,
    /// The feed of each unacknowledged message, by packet ID.
    sent: HashMap<u16, Option<usize>>,
    last_id: u16,
    writer: ImportWriter<'a>,
    import_loops: LoopDetector,
    export_loops: LoopDetector,
    arrived: metrics::Counter,
    left: metrics::Counter,
}

impl<'a> Bridge<'a> {
    /// Subscribes, and loads the cursors.
    pub(super) async fn begin(
        context: &'a BridgeContext,
        name: &'a str,
        setting: &'a MqttBridge,
        session: RemoteSession<'a>,
        mut remote: RemoteConnection,
    ) -> Result<Bridge<'a>, BridgeError> {
        let mut subscriptions = Subscriptions::new(setting, remote.version, &session);
        let mut output = Vec::new();
        subscriptions.begin(&mut output)?;
        remote.write(&mut output).await?;
        let cursors = open_cursors(context, name, setting, FORWARDING_START).await?;
        let writer = ImportWriter::new(name, session.connection());
        let count = |way| metrics::counter!("fleetline_mqtt_bridge_messages_total", "bridge" => name.to_owned(), "way" => way);
        Ok(Bridge {
            context,
            name,
            setting,
            client: importing_client(name),
            session,
            remote,
            subscriptions,
            feeds: cursors.into_iter().map(Feed::new).collect(),
            reads: FuturesUnordered::new(),
            resync: Resync::new(),
            waiting: VecDeque::new(),
            sent: HashMap::new(),
            last_id: 0,
            writer,
            import_loops: LoopDetector::new(),
            export_loops: LoopDetector::new(),
            arrived: count("from"),
            left: count("to"),
        })
    }

    /// Whether the remote broker has left an export unanswered.
    pub(super) fn has_unacknowledged(&self) -> bool {
        !self.sent.is_empty()
    }

    pub(super) async fn run(&mut self) -> Result<Infallible, BridgeError> {
        let mut output = Vec::new();
        let health_due = sleep(HEALTH_INTERVAL);
        tokio::pin!(health_due);
        loop {
            self.send(&mut output).await?;
            let has_advanced = self.resync(&mut output).await?;
            self.remote.write(&mut output).await?;
            self.save_and_read().await?;
            let due = self.remote.due();
            let has_unsaved = self.feeds.iter().any(|feed| !feed.cursor.is_saved());
            let save = async { if has_unsaved { sleep(SAVE_INTERVAL).await } else { pending().await } };
            tokio::select! {
                read = self.remote.read() => {
                    read?;
                    self.handle_packets(&mut output).await?;
                }
                Some((at, read)) = self.reads.next() => self.on_page(at, read?),
                () = sleep_until(due) => self.remote.ping().await?,
                () = save => {}
                () = ready(()), if has_advanced => {}
                () = &mut health_due => {
                    health_due.as_mut().reset(Instant::now() + HEALTH_INTERVAL);
                    if self.remote.is_silent() {
                        self.context.outages.down.failed(self.name, RemoteError::Timeout);
                    } else {
                        self.context.outages.down.succeeded(self.name);
                    }
                }
            }
        }
    }

    /// Sends waiting messages, as far as the remote broker's window allows.
    async fn send(&mut self, output: &mut Vec<u8>) -> Result<(), BridgeError> {
        let now = Instant::now();
        while self.sent.len() < usize::from(self.remote.window)
            && let Some(next) = self.waiting.pop_front()
        {
            let is_import = next.is_from_log && next.message.is_by(&self.client);
            if (!is_import || self.has_to_return(&next).await?) && self.put(&next, output) {
                self.export_loops.check(self.name, next.message.topic(), next.message.payload(), now);
            } else {
                self.done(next.holds());
            }
        }
        Ok(())
    }

    /// Whether an imported message is the hub's retained value, and an export may have overwritten it at the remote broker.
    async fn has_to_return(&mut self, import: &Waiting) -> Result<bool, HubError> {
        let message = &import.message;
        let topic = message.topic();
        if !(message.retain()
            && self.feeds[import.feed].crossings.has_crossed(topic, message.offset)
            && is_two_way(self.setting, topic))
        {
            return Ok(false);
        }
        let current = self.context.retained_message(topic).await?;
        Ok(current.map_or(is_deletion(message), |current| current.offset == message.offset))
    }

    /// Encodes a message. Returns `false` if the message isn't forwarded.
    fn put(&mut self, next: &Waiting, output: &mut Vec<u8>) -> bool {
        let message = &next.message;
        let Some(route) = route(&self.setting.to, message.topic()) else { return false };
        let lives = message.lives(self.context.now());
        if lives == Some(0) {
            return false;
        }
        // There are twice as many packet IDs as in-flight messages, so this finds a free ID.
        self.last_id = self.last_id % (2 * WINDOW) + 1;
        while self.sent.contains_key(&self.last_id) {
            self.last_id = self.last_id % (2 * WINDOW) + 1;
        }
        let topic = remote_topic(route, message.topic());
        let head = PublishHeader {
            qos: QoS::AtLeastOnce,
            retain: message.retain(),
            topic: &topic,
            id: PacketId::new(self.last_id),
            lives,
            ..PublishHeader::default()
        };
        let start = output.len();
        let written = wire::publish(output, self.remote.version, &head, message);
        if written.is_err() || output.len() - start > self.remote.bytes_max {
            output.truncate(start);
            tracing::warn!(topic, "a message is too large for the other broker");
            return false;
        }
        self.sent.insert(self.last_id, next.holds());
        self.left.increment(1);
        if message.retain() {
            self.note_retained_export(next, &topic);
        }
        true
    }

    /// Notes that the remote broker is about to retain a message under the topic `there`.
    fn note_retained_export(&mut self, export: &Waiting, there: &str) {
        let message = &export.message;
        self.resync.copies.expect(there, message.payload(), self.subscriptions.awaited_copies(there));
        if is_two_way(self.setting, message.topic()) {
            let Feed { cursor, crossings, .. } = &mut self.feeds[export.feed];
            if message.is_by(&self.client) {
                crossings.on_return(message.topic(), cursor.next);
            } else {
                crossings.on_export(message.topic(), cursor.next);
            }
            cursor.set_save_limit(cursor.save_limit().or(Some(cursor.next)));
        }
    }

    /// Notes that a message was acknowledged or skipped.
    fn done(&mut self, feed: Option<usize>) {
        let Some(feed) = feed.and_then(|at| self.feeds.get_mut(at)) else { return };
        feed.left -= 1;
        if feed.left == 0 {
            feed.cursor.next = feed.page_end;
        }
    }

    /// Saves the cursors that are due, and reads the next page of each partition whose last page is acknowledged.
    async fn save_and_read(&mut self) -> Result<(), BridgeError> {
        let has_sent_retained = self.resync.has_exported_retained;
        let is_due = |feed: &Feed| (feed.is_new() && has_sent_retained) || feed.cursor.is_due(SAVE_INTERVAL);
        // An outdated setting may lack a filter. The changed bridge reads its messages again, from the saved cursors.
        let devices = &*self.context.documents.devices;
        let may_save = self.feeds.iter().any(is_due)
            && are_confirmed(devices).await
            && devices.settings().mqtt_bridges.get(self.name) == Some(self.setting);
        for (at, feed) in self.feeds.iter_mut().enumerate() {
            if may_save && feed.is_new() && has_sent_retained {
                feed.cursor.store.document.is_new.clear();
                feed.cursor.save().await?;
            } else if may_save && feed.cursor.is_due(SAVE_INTERVAL) {
                feed.cursor.save().await?;
            }
            if feed.left > 0 || feed.is_reading || !self.resync.stage.reads_log() {
                continue;
            }
            feed.is_reading = true;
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

    fn on_page(&mut self, at: usize, page: Page) {
        let Page { partition, first, next, skipped, lag, batches } = page;
        let feed = &mut self.feeds[at];
        feed.crossings.on_page(first, Offset(next.0 + lag));
        feed.cursor.set_save_limit(feed.crossings.save_limit());
        if skipped > 0 {
            feed.first = first;
            self.resync.is_needed |= feed.retains();
            metrics::counter!("fleetline_topics_missed_total").increment(1);
            tracing::warn!(bridge = self.client, %partition, skipped, "messages were deleted by retention or lost to disk damage before the bridge forwarded them");
        }
        let is_routed =
            |message: &Message| route(&self.setting.to, message.topic()).is_some() && feed.exports(message);
        let routed = messages(partition, batches, first..next).filter(is_routed);
        let before = self.waiting.len();
        self.waiting.extend(routed.map(|message| Waiting { feed: at, is_from_log: true, message }));
        feed.is_reading = false;
        feed.page_end = next;
        feed.left = self.waiting.len() - before;
        feed.cursor.next = if feed.left == 0 { next } else { first };
    }

    fn on_suback(&mut self, codes: &[u8]) {
        self.resync.is_needed |= self.subscriptions.on_answer(codes);
        let outages = &self.context.outages.refused_filter;
        if let Some((filter, code)) = self.subscriptions.refused() {
            outages.failed(self.name, format_args!("the broker refuses {filter:?} with code {code:#04x}"));
        } else {
            outages.succeeded(self.name);
        }
    }

    /// Handles the received packets: stores the messages, and then acknowledges them.
    async fn handle_packets(&mut self, output: &mut Vec<u8>) -> Result<(), BridgeError> {
        let now = self.context.now();
        let mut rounds = vec![Batches::new()];
        let mut ids = Vec::new();
        let mut done = Vec::new();
        let mut trouble = None;
        let mut count = 0;
        let mut subscribed = None;
        let received = Instant::now();
        let placement = &self.context.tails.placement;
        let setting = self.setting;
        let client = self.client.as_str();
        let bytes_max = self.context.size_limit.packet_bytes_max();
        self.remote.take(|packet| {
            match packet {
                Packet::Publish(publish) => {
                    self.resync.lull.has_received = true;
                    ids.extend(publish.packet_id);
                    if !(publish.retain && self.resync.copies.take(publish.topic, publish.payload)) {
                        let stored = store(placement, setting, client, &publish, bytes_max, now, &mut rounds);
                        trouble = stored.err().map(RemoteError::Failed);
                        count += 1;
                        self.import_loops.check(self.name, publish.topic, publish.payload, received);
                    }
                }
                Packet::PubAck(ack) => done.push(ack),
                Packet::SubAck(suback) => subscribed = Some(suback.codes.to_vec()),
                Packet::PingResp => self.resync.lull.awaits_pingresp = false,
                Packet::Disconnect { reason, .. } => trouble = Some(RemoteError::Disconnected(reason)),
                _ => {}
            }
            trouble.is_none()
        })?;
        if let Some(trouble) = trouble {
            return Err(trouble.into());
        }
        if let Some(codes) = subscribed {
            self.on_suback(&codes);
        }
        // If this fails, the remote broker sends the unacknowledged messages again.
        for batches in rounds {
            self.writer.append(&*self.context.documents.devices, batches).await?;
        }
        self.arrived.increment(count);
        let version = self.remote.version;
        ids.into_iter().for_each(|id| encode::puback(output, version, id, reason::SUCCESS));
        for ack in done {
            if ack.reason >= reason::UNSPECIFIED_ERROR {
                let code = ack.reason;
                tracing::warn!(
                    bridge = self.client,
                    code,
                    "the other broker refuses a message; check the bridge's permission to publish there"
                );
            }
            if let Some(feed) = self.sent.remove(&ack.packet_id.get()) {
                self.done(feed);
            }
        }
        Ok(())
    }
}

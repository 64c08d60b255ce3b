//! A connected bridge, which forwards messages in both directions.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::future::pending;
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

use super::connection::{RemoteConnection, RemoteError, WINDOW};
use super::context::{BridgeContext, BridgeCursor, BridgeError, route};
use super::inbound::{Batches, store};
use crate::batch_writer::BatchWriter;
use crate::delivery::records::messages;
use crate::positions::FORWARDING_START;
use crate::retained::cursor::RetainedCursor;
use crate::wire;
use crate::wire::PublishHeader;

/// The prefix of the client ID of messages that came over a bridge. The bridge's name follows.
const CLIENT_ID_PREFIX: &str = "$bridge/";
/// The approximate size of one read of the log.
const READ_BYTES: u64 = 256 << 10;
/// How long a read waits for new messages.
const IDLE_READ_TIMEOUT: Duration = Duration::from_secs(20);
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
}

impl Feed {
    /// Whether the retained messages are still to be sent.
    fn is_new(&self) -> bool {
        !self.cursor.store.document.done.is_empty()
    }
}

/// A message that waits to be sent.
struct Waiting {
    /// The index of its feed. `None` for a message that was retained before the bridge was created.
    feed: Option<usize>,
    message: Message,
}

type Read = (usize, Result<Page, HubError>);

/// A bridge with a connection.
pub(super) struct Bridge<'a> {
    context: &'a BridgeContext,
    name: &'a str,
    setting: &'a MqttBridge,
    client: String,
    remote: RemoteConnection,
    feeds: Vec<Feed>,
    reads: FuturesUnordered<BoxFuture<'static, Read>>,
    /// The retained messages that a new bridge still has to send, for each filter.
    retained: Vec<RetainedCursor>,
    waiting: VecDeque<Waiting>,
    /// The feed of each unacknowledged message, by packet ID.
    sent: HashMap<u16, Option<usize>>,
    last_id: u16,
    writer: BatchWriter,
    arrived: metrics::Counter,
    left: metrics::Counter,
}

impl<'a> Bridge<'a> {
    pub(super) async fn begin(
        context: &'a BridgeContext,
        name: &'a str,
        setting: &'a MqttBridge,
        remote: RemoteConnection,
    ) -> Result<Bridge<'a>, BridgeError> {
        let feed = |cursor: BridgeCursor| Feed { left: 0, page_end: cursor.next, is_reading: false, cursor };
        let feeds: Vec<Feed> =
            context.cursors(name, setting, FORWARDING_START).await?.into_iter().map(feed).collect();
        let begins = feeds.iter().any(Feed::is_new);
        let filters =
            setting.to.iter().filter(|_| begins).map(|route| context.retained.cursor(&route.filter));
        let count = |way| metrics::counter!("fleetline_mqtt_bridge_messages_total", "bridge" => name.to_owned(), "way" => way);
        Ok(Bridge {
            context,
            name,
            setting,
            client: format!("{CLIENT_ID_PREFIX}{name}"),
            remote,
            feeds,
            reads: FuturesUnordered::new(),
            retained: filters.collect(),
            waiting: VecDeque::new(),
            sent: HashMap::new(),
            last_id: 0,
            writer: BatchWriter::default(),
            arrived: count("from"),
            left: count("to"),
        })
    }

    pub(super) async fn run(&mut self) -> Result<Infallible, BridgeError> {
        let mut output = Vec::new();
        let health_due = sleep(HEALTH_INTERVAL);
        tokio::pin!(health_due);
        loop {
            self.send(&mut output).await?;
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
                () = &mut health_due => {
                    health_due.as_mut().reset(Instant::now() + HEALTH_INTERVAL);
                    if self.remote.is_silent() {
                        self.context.outages.failed(self.name, RemoteError::Timeout);
                    } else {
                        self.context.outages.succeeded(self.name);
                    }
                }
            }
        }
    }

    /// Sends waiting messages, as far as the remote broker's window allows.
    async fn send(&mut self, output: &mut Vec<u8>) -> Result<(), BridgeError> {
        while self.sent.len() < usize::from(self.remote.window) {
            let next = match (self.waiting.pop_front(), self.retained.last_mut()) {
                (Some(next), _) => next,
                (None, Some(retained)) => match self.context.retained.next_retained(retained).await? {
                    Some((partition, message)) => {
                        let comes = |feed: &Feed| {
                            feed.cursor.partition() == partition && feed.cursor.next <= message.offset
                        };
                        if self.feeds.iter().any(comes) {
                            // The feed will send this message.
                            continue;
                        }
                        Waiting { feed: None, message }
                    }
                    None => {
                        self.retained.pop();
                        continue;
                    }
                },
                (None, None) => return Ok(()),
            };
            if !self.put(&next, output) {
                self.done(next.feed);
            }
        }
        Ok(())
    }

    /// Encodes a message. Returns `false` if the message isn't forwarded.
    fn put(&mut self, next: &Waiting, output: &mut Vec<u8>) -> bool {
        let Waiting { feed, message } = next;
        let Some(route) = route(&self.setting.to, message.topic()) else { return false };
        let lives = message.lives(self.context.now());
        if lives == Some(0) || message.is_by(&self.client) {
            return false;
        }
        // There are twice as many packet IDs as in-flight messages, so this finds a free ID.
        self.last_id = self.last_id % (2 * WINDOW) + 1;
        while self.sent.contains_key(&self.last_id) {
            self.last_id = self.last_id % (2 * WINDOW) + 1;
        }
        // Topics that start with `$` are private to each broker.
        let own = message.topic().strip_prefix("$hub/");
        let topic = format!("{}{}", route.prefix, own.unwrap_or(message.topic()));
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
        self.sent.insert(self.last_id, *feed);
        self.left.increment(1);
        true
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
        let has_sent_retained = self.retained.is_empty() && self.sent.values().all(Option::is_some);
        let is_due = |feed: &Feed| (feed.is_new() && has_sent_retained) || feed.cursor.is_due(SAVE_INTERVAL);
        // An outdated setting may lack a filter. The changed bridge reads its messages again, from the saved cursors.
        let devices = &*self.context.documents.devices;
        let may_save = self.feeds.iter().any(is_due)
            && are_confirmed(devices).await
            && devices.settings().mqtt_bridges.get(self.name) == Some(self.setting);
        for (at, feed) in self.feeds.iter_mut().enumerate() {
            if may_save && feed.is_new() && has_sent_retained {
                feed.cursor.store.document.done.clear();
                feed.cursor.save().await?;
            } else if may_save && feed.cursor.is_due(SAVE_INTERVAL) {
                feed.cursor.save().await?;
            }
            // Retained messages are sent first.
            if feed.left > 0 || feed.is_reading || !self.retained.is_empty() {
                continue;
            }
            feed.is_reading = true;
            let hub = self.context.cluster.hub();
            let partition = feed.cursor.partition();
            let next = feed.cursor.next;
            self.reads.push(Box::pin(async move {
                loop {
                    match Page::read(&*hub, partition, next, READ_BYTES, IDLE_READ_TIMEOUT).await {
                        Err(error) if error.is_retryable() => sleep(READ_RETRY_DELAY).await,
                        read => return (at, read),
                    }
                }
            }));
        }
        Ok(())
    }

    fn on_page(&mut self, at: usize, page: Page) {
        let Page { partition, first, next, skipped, batches, .. } = page;
        if skipped > 0 {
            metrics::counter!("fleetline_topics_missed_total").increment(1);
            tracing::warn!(bridge = self.client, %partition, skipped, "messages were deleted by retention or lost to disk damage before the bridge forwarded them");
        }
        let is_routed = |message: &Message| route(&self.setting.to, message.topic()).is_some();
        let routed = messages(partition, batches, first..next).filter(is_routed);
        let before = self.waiting.len();
        self.waiting.extend(routed.map(|message| Waiting { feed: Some(at), message }));
        let feed = &mut self.feeds[at];
        feed.is_reading = false;
        feed.page_end = next;
        feed.left = self.waiting.len() - before;
        feed.cursor.next = if feed.left == 0 { next } else { first };
    }

    /// Handles the received packets: stores the messages, and then acknowledges them.
    async fn handle_packets(&mut self, output: &mut Vec<u8>) -> Result<(), BridgeError> {
        let now = self.context.now();
        let mut rounds = vec![Batches::new()];
        let mut ids = Vec::new();
        let mut done = Vec::new();
        let mut trouble = None;
        let mut count = 0;
        let placement = &self.context.tails.placement;
        let setting = self.setting;
        let client = self.client.as_str();
        let bytes_max = self.context.size_limit.packet_bytes_max();
        self.remote.take(|packet| {
            match packet {
                Packet::Publish(publish) => {
                    trouble = store(placement, setting, client, &publish, bytes_max, now, &mut rounds).err();
                    count += 1;
                    ids.extend(publish.packet_id);
                }
                Packet::PubAck(ack) => done.push(ack),
                Packet::SubAck(suback) => {
                    let refused = suback.codes.iter().zip(&setting.from).find(|(code, _)| **code >= 0x80);
                    trouble = refused.map(|(code, route)| {
                        format!("the broker refuses {:?} with code {code:#04x}", route.filter)
                    });
                }
                Packet::Disconnect { reason, .. } => {
                    trouble = Some(format!("the broker ends the connection with code {reason:#04x}"));
                }
                _ => {}
            }
            trouble.is_none()
        })?;
        if let Some(trouble) = trouble {
            return Err(RemoteError::Failed(trouble).into());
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

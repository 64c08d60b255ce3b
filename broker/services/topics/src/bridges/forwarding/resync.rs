//! The stages in which a connection makes the retained messages of the two brokers agree.
//!
//! Every connection exports the hub's retained messages again, as Mosquitto's bridge does. The hub can't know what the remote
//! broker has kept, and this covers all causes: a restart there, a changed filter, prefix or address, and an outage beyond
//! retention. It also fetches the remote broker's retained messages, whose changes the bridge misses if they have QoS 0 or
//! overflow its queue. Imports continue in all stages.
//!
//! The hub's changes are exported before that comparison (`retained_copies`). Its unchanged values of two-way topics are exported after it,
//! unless the remote broker has replaced them.

use std::time::Duration;

use fleetline_runtime::cursor::Start;
use fleetline_settings::definitions::mqtt_bridges::Route;
use fleetline_topics::Message;
use fleetline_types::{Offset, PartitionId};
use tokio::time::Instant;

use super::super::connection::{RemoteConnection, echoes};
use super::super::context::{BridgeError, imported_filter, is_two_way, remote_topic, route};
use super::super::feeds::{Feed, State};
use super::super::retained_copies::ExpectedCopies;
use super::super::retained_deletions;
use super::Bridge;
use crate::retained::cursor::RetainedCursor;

/// How long exports wait for the remote broker's backlog, and how long the comparison waits for that backlog or for the next copy.
/// A busy broker may never pause.
const BACKLOG_WAIT: Duration = Duration::from_secs(10);
const COPIES_WAIT: Duration = Duration::from_secs(30);
/// The default queue limit of common brokers. They discard the copies beyond it without notice.
const REMOTE_QUEUE_MAX: usize = 1000;
/// How often a refused filter is tried again.
const SUBSCRIBE_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The stages, in order.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Exports wait for the messages that the remote broker has queued, which would otherwise cross with them unnoticed.
    RemoteBacklog,
    /// The log is exported up to its end.
    Backlog,
    /// The hub's retained messages are noted for the comparison. Those that the remote broker may never have had are exported.
    Retained,
    /// The log is exported up to its end again, so that the remote broker has no value that the hub has replaced.
    CatchingUp,
    /// The remote broker sends the copies of its retained messages.
    Copies,
    /// The hub's remaining retained messages are exported.
    Restoring,
    /// Messages are forwarded as they come.
    Live,
}

impl Stage {
    /// Whether the log is read. A page of retained messages must not be sent after newer messages of the log.
    pub(super) fn reads_log(self) -> bool {
        !matches!(self, Stage::RemoteBacklog | Stage::Retained | Stage::Restoring)
    }
}

/// An entry of `from` or `to`.
#[derive(Clone, Copy)]
enum Way<'a> {
    From(&'a Route),
    To(&'a Route),
}

/// The progress of a connection.
pub(super) struct Resync<'a> {
    pub(super) stage: Stage,
    /// The stages have to be repeated from [`Stage::Backlog`].
    pub(super) is_needed: bool,
    pub(super) has_exported_retained: bool,
    /// The remote broker has the hub's retained messages from the previous connection.
    is_in_sync: bool,
    pub(super) copies: ExpectedCopies,
    pub(super) idle_wait: IdleWait,
    /// Some of the hub's own values are left for [`Stage::Restoring`].
    has_agreed_values: bool,
    /// That stage gives a remote broker that has lost the session those of its own values for which it has sent no copy. MQTT
    /// doesn't say whether it has lost such a value or hides it from the bridge, so this needs the option `restoreImports`.
    restores_imports: bool,
    /// The retained messages that are still to be read, the last entry first.
    unread: Vec<(Way<'a>, RetainedCursor)>,
    next_retry: Instant,
}

impl Resync<'_> {
    pub(super) fn new(is_in_sync: bool) -> Self {
        Resync {
            stage: Stage::RemoteBacklog,
            is_needed: false,
            has_exported_retained: false,
            is_in_sync,
            copies: ExpectedCopies::default(),
            idle_wait: IdleWait::within(BACKLOG_WAIT),
            has_agreed_values: false,
            restores_imports: false,
            unread: Vec::new(),
            next_retry: Instant::now() + SUBSCRIBE_RETRY_INTERVAL,
        }
    }

    /// Whether no retained message remains to be exported apart from the log.
    pub(super) fn is_complete(&self) -> bool {
        !self.is_needed && (self.is_in_sync || self.stage == Stage::Live)
    }
}

/// Waits until the remote broker has nothing more to send, which shows as a PINGRESP with no message since the PINGREQ.
pub(super) struct IdleWait {
    time: Duration,
    deadline: Instant,
    /// The number of the last PINGREQ of this wait, or 0.
    ping: u64,
    has_received: bool,
    /// The number of messages during this wait.
    messages: usize,
}

impl IdleWait {
    fn within(time: Duration) -> IdleWait {
        IdleWait { time, deadline: Instant::now() + time, ping: 0, has_received: true, messages: 0 }
    }

    pub(super) fn on_message(&mut self) {
        self.has_received = true;
        self.messages += 1;
    }

    /// An expected copy shows that a slow link is still bringing them.
    pub(super) fn on_copy(&mut self) {
        self.deadline = self.deadline.max(Instant::now() + self.time);
    }

    /// Whether a wait that has just ended has seen all that the remote broker had to send.
    fn has_seen_all(&self) -> bool {
        Instant::now() < self.deadline && self.messages < REMOTE_QUEUE_MAX
    }

    /// Whether the wait is over. If it isn't, this may write a PINGREQ.
    fn poll_idle(&mut self, remote: &mut RemoteConnection, output: &mut Vec<u8>) -> bool {
        let awaits_pingresp = remote.pings_answered < self.ping;
        if Instant::now() >= self.deadline || !(awaits_pingresp || self.has_received) {
            return true;
        }
        if !awaits_pingresp {
            (self.ping, self.has_received) = (remote.next_ping(), false);
            remote.put_ping(output);
        }
        false
    }
}

impl Bridge<'_> {
    /// Takes the next step if it is due, and returns whether it has.
    pub(super) async fn resync(&mut self, output: &mut Vec<u8>) -> Result<bool, BridgeError> {
        let is_at_end = self.exports.feeds.iter().all(|feed| feed.cursor.next >= feed.end);
        // A message that keeps failing must not hold up the retained messages of other topics.
        let is_at_end_or_failing = self
            .exports
            .feeds
            .iter()
            .all(|feed| feed.cursor.next >= feed.end || (feed.has_read && feed.state == State::Waiting));
        let is_answered = self.subscriptions.is_answered();
        let is_settled = self.exports.feeds.iter().all(Feed::is_settled);
        match self.resync.stage {
            Stage::RemoteBacklog => {
                let may_cross = self.remote.has_session && echoes(self.setting);
                if may_cross && !self.resync.idle_wait.poll_idle(&mut self.remote, output) {
                    return Ok(false);
                }
                self.begin_log(Stage::Backlog).await?;
            }
            Stage::Backlog if is_at_end_or_failing && is_answered => {
                self.resync.is_in_sync &= !self.resync.is_needed;
                self.resync.is_needed = false;
                self.begin_retained(Stage::Retained);
                for feed in &mut self.exports.feeds {
                    feed.deletions = feed.retains().then(Vec::new);
                }
            }
            Stage::Retained
                if is_settled && self.exports.feeds.iter().any(|feed| feed.deletions.is_some()) =>
            {
                self.queue_deletions().await?;
            }
            Stage::Retained | Stage::Restoring if is_settled && !self.resync.unread.is_empty() => {
                self.read_retained().await?;
            }
            Stage::Retained if is_settled => {
                self.resync.has_exported_retained = true;
                self.exports.feeds.iter_mut().for_each(|feed| feed.replaced.on_all_stored());
                self.resync.idle_wait = IdleWait::within(COPIES_WAIT);
                self.begin_log(Stage::CatchingUp).await?;
            }
            Stage::CatchingUp if is_at_end => {
                // The remote broker discards copies while its queue is full, and queued messages look like copies.
                if self.subscriptions.awaits_resumed_copies()
                    && !self.resync.idle_wait.poll_idle(&mut self.remote, output)
                {
                    return Ok(false);
                }
                self.exports.leftover_copies = ExpectedCopies::default();
                if self.subscriptions.awaits_copies() {
                    self.expect_deleted_values().await?;
                }
                self.resync.copies.is_requested = true;
                let has_requested = self.subscriptions.request_copies(output)?;
                self.resync.idle_wait =
                    IdleWait::within(if has_requested { COPIES_WAIT } else { Duration::ZERO });
                self.resync.stage = Stage::Copies;
            }
            Stage::Copies if is_answered => {
                if !self.resync.idle_wait.poll_idle(&mut self.remote, output) {
                    return Ok(false);
                }
                // An undelivered copy may have a newer value than the hub.
                let has_all_copies = self.resync.idle_wait.has_seen_all();
                let copied = self.subscriptions.copied();
                self.session.note_subscribed(&copied).await;
                let restores = self.setting.restore_imports && echoes(self.setting);
                self.resync.restores_imports = restores && has_all_copies && !self.remote.has_session;
                if self.resync.restores_imports || self.resync.has_agreed_values {
                    self.begin_retained(Stage::Restoring);
                } else {
                    self.begin_live();
                }
            }
            Stage::Restoring if is_settled => self.begin_live(),
            Stage::Live if self.resync.is_needed => self.begin_log(Stage::Backlog).await?,
            Stage::Live if is_answered && Instant::now() >= self.resync.next_retry => {
                self.resync.next_retry = Instant::now() + SUBSCRIBE_RETRY_INTERVAL;
                if self.subscriptions.retry(output)? {
                    // The stages export no retained message again, but find out which copies to expect.
                    self.resync.is_in_sync = true;
                    self.begin_log(Stage::Backlog).await?;
                }
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Begins a stage that lasts until the current end of the log.
    async fn begin_log(&mut self, stage: Stage) -> Result<(), BridgeError> {
        for feed in &mut self.exports.feeds {
            if feed.retains() {
                feed.end = Start::Latest.resolve(&*self.context.cluster, feed.cursor.partition()).await?;
            }
        }
        self.resync.stage = stage;
        Ok(())
    }

    /// Begins a stage that goes through the hub's retained messages.
    fn begin_retained(&mut self, stage: Stage) {
        self.reads.clear();
        self.exports.feeds.iter_mut().for_each(Feed::stop_reading);
        let (setting, reader) = (self.setting, &self.context.retained);
        self.resync.unread = setting.to.iter().map(|to| (Way::To(to), reader.cursor(&to.filter))).collect();
        if stage == Stage::Retained && self.subscriptions.awaits_copies() {
            // These are read first, because an export replaces the imported value of its remote topic.
            let imported =
                setting.from.iter().map(|from| (Way::From(from), reader.cursor(&imported_filter(from))));
            self.resync.unread.extend(imported);
        }
        self.resync.stage = stage;
    }

    fn begin_live(&mut self) {
        self.resync.copies = ExpectedCopies::default();
        (self.resync.has_agreed_values, self.resync.restores_imports) = (false, false);
        self.resync.next_retry = Instant::now() + SUBSCRIBE_RETRY_INTERVAL;
        self.resync.stage = Stage::Live;
    }

    /// Notes the agreed value of a remote topic, if its copies are still to be requested. `None`: the hub's value is parked.
    pub(super) fn expect_copies(&mut self, topic: &str, payload: Option<&[u8]>) {
        self.resync.copies.expect(topic, payload, self.subscriptions.awaited_copies(topic));
    }

    /// Reads and handles one page of retained messages.
    async fn read_retained(&mut self) -> Result<(), BridgeError> {
        let Some((way, mut cursor)) = self.resync.unread.pop() else { return Ok(()) };
        if !self.context.retained.read_retained(&mut cursor, |_| None).await? {
            return Ok(());
        }
        // A topic belongs to the first entry that matches it.
        let is_first = |routes: &[Route], entry: &Route, topic: &str| {
            route(routes, topic).is_some_and(|first| std::ptr::eq(first, entry))
        };
        let now = self.context.now();
        while let Some((partition, message)) = cursor.take() {
            match way {
                Way::From(from) => {
                    if let Some(topic) = message.topic().strip_prefix(&from.prefix)
                        && is_first(&self.setting.from, from, topic)
                        && message.lives(now) != Some(0)
                    {
                        self.expect_copies(topic, Some(message.payload()));
                    }
                }
                Way::To(to) if is_first(&self.setting.to, to, message.topic()) => {
                    self.offer(to, partition, message)
                }
                Way::To(_) => {}
            }
        }
        self.resync.unread.push((way, cursor));
        Ok(())
    }

    /// Queues a retained message if the current stage exports it.
    fn offer(&mut self, to: &Route, partition: PartitionId, message: &Message) {
        let Some(at) = self.exports.feeds.iter().position(|feed| feed.cursor.partition() == partition) else {
            return;
        };
        let (feed, topic) = (&mut self.exports.feeds[at], message.topic());
        if is_two_way(self.setting, topic) {
            feed.replaced.on_stored(message, !message.is_by(&self.client), !feed.is_new());
        }
        let is_restoring = self.resync.stage == Stage::Restoring;
        let is_exported = if message.is_by(&self.client) {
            self.resync.restores_imports
                && is_two_way(self.setting, topic)
                && self.resync.copies.is_missing(topic)
                && self.subscriptions.is_copied(topic)
        } else {
            let is_due = !feed.exports(message);
            // The remote broker has had this value, so it may have replaced it.
            let is_agreed = message.offset < feed.cursor.next
                && !feed.is_new()
                && is_two_way(self.setting, topic)
                && self.subscriptions.was_copied(topic);
            self.resync.has_agreed_values |= is_due && is_agreed;
            let payload = (!feed.parked.has_sender(topic)).then_some(&message.payload()[..]);
            self.expect_copies(&remote_topic(to, topic), payload);
            is_due && is_agreed == is_restoring
        };
        if is_exported && self.remote.broker_limits.retains && !self.resync.is_in_sync {
            self.exports.queue(at, message.clone());
        }
    }

    /// Keeps the remote broker's copies from bringing back the values whose deletions it has refused so far.
    async fn expect_deleted_values(&mut self) -> Result<(), BridgeError> {
        let context = self.context;
        for feed in &mut self.exports.feeds {
            if !feed.retains() {
                continue;
            }
            let topics = feed.parked.senders_with_deletions().await?;
            for topic in topics {
                if is_two_way(self.setting, &topic) && context.retained_message(&topic).await?.is_none() {
                    self.resync.copies.expect(&topic, None, self.subscriptions.awaited_copies(&topic));
                }
            }
        }
        Ok(())
    }

    /// Repeats the deletions that the remote broker has forgotten. [`Stage::Restoring`] repeats the hub's other changes.
    pub(super) async fn delete_again(&mut self, outdated: Vec<String>) -> Result<(), BridgeError> {
        for topic in outdated {
            if self.context.retained_message(&topic).await?.is_none()
                && let Some(deletion) = retained_deletions::deletion(&topic, Offset(0), self.context.now())
            {
                self.in_flight.add_correction(self.context.tails.placement.partition_of(&topic), deletion);
            }
        }
        Ok(())
    }

    /// Forgets the page of listed deletions that is exported. From the next page, it queues the deletions that this connection
    /// doesn't read from the log.
    async fn queue_deletions(&mut self) -> Result<(), BridgeError> {
        let context = self.context;
        let devices = &*context.documents.devices;
        for feed in &mut self.exports.feeds {
            let Some(mut done) = feed.deletions.take() else { continue };
            let partition = feed.cursor.partition();
            let page = retained_deletions::page_after(devices, partition, self.name, done.last()).await?;
            // A deletion in the backlog of its topic stays listed, because it is exported when that backlog is read.
            done.retain(|listed| {
                listed.value.offset < feed.first.0 && !feed.parked.has_backlog(&listed.value.topic)
            });
            retained_deletions::forget(devices, partition, &done).await?;
            for listed in &page {
                let (topic, offset) = (&listed.value.topic, Offset(listed.value.offset));
                if offset < feed.first
                    && self.remote.broker_limits.retains
                    && context.retained_message(topic).await?.is_none()
                {
                    feed.queued.extend(retained_deletions::deletion(topic, offset, context.now()));
                }
            }
            feed.deletions = (!page.is_empty()).then_some(page);
        }
        Ok(())
    }
}

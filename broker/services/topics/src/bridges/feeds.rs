//! [`Exports`], the state of a bridge's exports that outlives a connection: a cursor and an exporter for each partition.

use std::sync::Arc;

use fleetline_delivery::owners::{Courier, Outbox, ParkedMessages};
use fleetline_hub::stream::HubError;
use fleetline_runtime::cursor::Start;
use fleetline_settings::definitions::mqtt_bridges::MqttBridge;
use fleetline_topics::Message;
use fleetline_types::{Offset, PartitionId, Term, TimestampMs};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::context::{BridgeContext, importing_client};
use super::cursors::{BridgeCursor, BridgeCursorRow, open_cursors};
use super::exporter::{BridgeOwner, Event, Exporter, Job, is_covered, resend_only};
use super::link::{Link, Request, output_of};
use super::replaced_values::ReplacedValues;
use super::retained_conflicts::Crossings;
use super::retained_copies::ExpectedCopies;
use super::retained_deletions::Listed;

/// The state of a feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Idle,
    /// The connection reads its next page.
    Reading,
    /// Its exporter has a job.
    Working,
    /// Its exporter waits before the next attempt.
    Waiting,
}

/// A partition whose messages are forwarded to the remote broker.
pub(super) struct Feed {
    pub(super) cursor: BridgeCursor,
    pub(super) state: State,
    /// The end of the last page that was read.
    pub(super) page_end: Offset,
    /// Whether the current connection has read a page.
    pub(super) has_read: bool,
    /// The current connection exports the log from here on without a gap.
    pub(super) first: Offset,
    /// The offset that the current stage of `resync` waits for.
    pub(super) end: Offset,
    pub(super) crossings: Crossings,
    pub(super) replaced: ReplacedValues,
    /// The cursor's summary of those values has entries that have expired.
    pub(super) has_outdated_summary: bool,
    pub(super) parked: ParkedMessages,
    /// Messages of `resync` for the exporter's next job.
    pub(super) queued: Vec<Message>,
    /// While `resync` goes through the listed deletions: the page that it has queued last, which is empty at the start.
    pub(super) deletions: Option<Vec<Listed>>,
    jobs: mpsc::Sender<Job>,
}

impl Feed {
    fn new(cursor: BridgeCursor, parked: ParkedMessages, jobs: mpsc::Sender<Job>, now: TimestampMs) -> Feed {
        Feed {
            state: State::Idle,
            page_end: cursor.next,
            has_read: false,
            first: cursor.next,
            end: Offset(0),
            crossings: Crossings::default(),
            replaced: ReplacedValues::new(cursor.store.document.replaced.as_ref(), now),
            has_outdated_summary: false,
            queued: Vec::new(),
            deletions: None,
            cursor,
            parked,
            jobs,
        }
    }

    /// Whether the cursor may have passed retained messages that have never been sent.
    pub(super) fn is_new(&self) -> bool {
        !self.cursor.store.document.is_new.is_empty()
    }

    /// Whether the partition can have retained messages.
    pub(super) fn retains(&self) -> bool {
        self.cursor.partition().number_of_topics().is_some()
    }

    /// Whether the current connection takes a message from the log, if a current filter matches it.
    pub(super) fn exports(&self, message: &Message) -> bool {
        message.offset >= self.first && is_covered(&self.cursor.store.document, message)
    }

    /// Whether all messages that were queued or read are delivered, parked or left in the log.
    pub(super) fn is_settled(&self) -> bool {
        self.queued.is_empty() && self.state != State::Working
    }

    /// Saves the cursor with the summary of the replaced values.
    pub(super) async fn save(&mut self) -> Result<(), HubError> {
        if self.retains() {
            self.cursor.store.document.replaced = Some(self.replaced.summary());
        }
        self.has_outdated_summary = false;
        self.cursor.save().await
    }

    /// The replaced values, for noting a change of this topic. A new bridge has replaced no values before.
    pub(super) fn changing(&mut self, topic: &str) -> &mut ReplacedValues {
        if !self.is_new() {
            self.replaced.before_change(topic);
        }
        &mut self.replaced
    }

    /// Forgets the replaced values that no rollback brings back.
    pub(super) fn expire_replaced_values(&mut self) {
        let stored = self.cursor.store.document.replaced.as_ref();
        if self.replaced.expire() {
            self.has_outdated_summary = stored.is_some_and(|stored| *stored != self.replaced.summary());
        }
    }

    /// Call this when the connection has cancelled its reads.
    pub(super) fn stop_reading(&mut self) {
        if self.state == State::Reading {
            self.state = State::Idle;
        }
    }

    /// Gives the exporter a job. It must have none.
    pub(super) fn submit(&mut self, job: Job) {
        self.state = State::Working;
        // This fails only after a panic of the exporter, which restarts the bridge.
        drop(self.jobs.try_send(job));
    }

    /// Gives the exporter the queued messages, unless it has a job.
    pub(super) fn submit_queued(&mut self) {
        if !self.queued.is_empty() && self.state != State::Working {
            let partition = self.cursor.partition();
            let outputs = self.queued.drain(..).map(|message| output_of(partition, &message)).collect();
            self.submit(Job::Apart(outputs));
        }
    }

    pub(super) fn on_event(&mut self, event: &Event) {
        match *event {
            Event::Done { next, waits } => {
                self.cursor.next = next;
                self.state = if waits { State::Waiting } else { State::Idle };
            }
            Event::Ready if self.state == State::Waiting => self.state = State::Idle,
            Event::Ready => {}
        }
    }
}

/// The exports of a running bridge. Dropping this cancels the exporters.
pub(super) struct Exports {
    pub(super) outbox: Arc<Outbox>,
    pub(super) feeds: Vec<Feed>,
    /// The batches that wait for a connection.
    pub(super) requests: mpsc::Receiver<Request>,
    /// The events of the exporters, each with the index of its feed.
    pub(super) events: mpsc::Receiver<(usize, Event)>,
    pub(super) tasks: JoinSet<()>,
    /// The remote broker had all retained messages when the last connection ended, and a parked message was in flight. A message
    /// that ends the connection at each retry then doesn't cause an export of all retained messages each time.
    pub(super) is_in_sync: bool,
    /// The copies that an earlier connection has requested, and that may still be in the remote broker's queue.
    pub(super) leftover_copies: ExpectedCopies,
    link: Arc<Link>,
}

impl Exports {
    /// Loads the cursors, and starts the exporters. `term` is that of the bridge's home partition.
    pub(super) async fn open(
        context: &BridgeContext,
        name: &str,
        setting: &MqttBridge,
        start: Start,
        term: Term,
    ) -> Result<Exports, HubError> {
        let cursors = open_cursors(context, name, setting, start).await?;
        let outbox = context.owners.outbox(name);
        let (link, requests) = Link::new(context.documents.devices.clone());
        let outlet = outbox.outlet(link.clone());
        let setting = Arc::new(setting.clone());
        let courier_of = |partition: PartitionId, row: BridgeCursorRow| {
            let owner = BridgeOwner {
                context: context.clone(),
                name: name.to_owned(),
                setting: setting.clone(),
                client: importing_client(name),
                partition,
                row,
                outlet: outlet.clone(),
            };
            Courier::new(outbox.clone(), Arc::new(owner), partition, term)
        };
        let (event_sender, events) = mpsc::channel(cursors.len() + 1);
        let mut tasks = JoinSet::new();
        for partition in context.partitions() {
            if cursors.iter().all(|cursor| cursor.partition() != partition) {
                tasks.spawn(resend_only(courier_of(partition, BridgeCursorRow::default())));
            }
        }
        let mut feeds = Vec::new();
        for (feed, cursor) in cursors.into_iter().enumerate() {
            let mut courier = courier_of(cursor.partition(), cursor.store.document.clone());
            courier.move_to(cursor.next);
            let (job_sender, jobs) = mpsc::channel(1);
            feeds.push(Feed::new(cursor, courier.parked(), job_sender, context.now()));
            let exporter =
                Exporter { courier, outlet: outlet.clone(), jobs, events: event_sender.clone(), feed };
            tasks.spawn(exporter.run());
        }
        Ok(Exports {
            outbox,
            feeds,
            requests,
            events,
            tasks,
            is_in_sync: false,
            leftover_copies: ExpectedCopies::default(),
            link,
        })
    }

    /// Queues a retained message that is exported apart from the log.
    pub(super) fn queue(&mut self, at: usize, message: Message) {
        let feed = &mut self.feeds[at];
        if message.offset >= feed.cursor.next {
            self.link.add_overtakers(&[output_of(feed.cursor.partition(), &message)]);
        }
        feed.queued.push(message);
    }

    /// Prepares the feeds for a new connection.
    pub(super) fn on_connected(&mut self) {
        self.link.forget_retained();
        for feed in &mut self.feeds {
            feed.stop_reading();
            feed.queued.clear();
            // An earlier connection may have sent a part of the last page.
            feed.first = feed.page_end.max(feed.cursor.next);
            feed.has_read = false;
        }
    }
}

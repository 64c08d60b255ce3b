//! The task that delivers one partition's exports, with the retries and the dead letters of routes.
//!
//! It outlives the bridge's connections, because a message that the remote broker doesn't accept can end one. The connection
//! reads the log, and gives the task one [`Job`] at a time.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_delivery::owners::{Courier, Outlet, Output, Outputs, Owner, SendersBefore, Turn, Wait};
use fleetline_hub::stream::HubError;
use fleetline_runtime::page::Page;
use fleetline_runtime::retry::Retry;
use fleetline_settings::definitions::mqtt_bridges::MqttBridge;
use fleetline_topics::Message;
use fleetline_types::{Offset, PartitionId};
use tokio::sync::mpsc;

use super::context::{BridgeContext, READ_BYTES, route};
use super::cursors::BridgeCursorRow;
use super::link::output_of;
use super::retained_deletions::{self, is_deletion};
use crate::delivery::records::messages;

/// The pauses after errors of the hub itself.
const HUB_RETRY: Retry = Retry::backoff(Duration::from_millis(100), Duration::from_secs(10));

/// Whether a message of the log is exported, if a current filter matches it. A deletion from before its filter is exported too,
/// because nothing else would bring it to the remote broker.
pub(super) fn is_covered(row: &BridgeCursorRow, message: &Message) -> bool {
    row.covers(message.topic(), message.offset) || is_deletion(message)
}

/// One partition of a bridge as the owner of parked messages.
pub(super) struct BridgeOwner {
    pub(super) context: BridgeContext,
    pub(super) name: String,
    pub(super) setting: Arc<MqttBridge>,
    /// The client ID of the bridge's imports.
    pub(super) client: String,
    pub(super) partition: PartitionId,
    /// Says which part of the log each filter applies to.
    pub(super) row: BridgeCursorRow,
    pub(super) outlet: Arc<Outlet>,
}

/// The bytes that a page keeps in memory.
pub(super) fn bytes_of(page: &Page) -> usize {
    page.batches.iter().map(|stored| stored.batch.len()).sum()
}

impl BridgeOwner {
    fn is_exportable(&self, message: &Message) -> bool {
        route(&self.setting.to, message.topic()).is_some() && !message.is_by(&self.client)
    }

    fn outputs_of(&self, page: Page) -> Outputs {
        let bytes = bytes_of(&page);
        // Records before the cursor are read only for the backlog of a waiting topic, which outlasts a change of the filters.
        let is_exported = |message: &Message| {
            self.is_exportable(message)
                && (self.row.has_passed(message.offset) || is_covered(&self.row, message))
        };
        let exported = messages(self.partition, page.batches, page.first..page.next).filter(is_exported);
        let outputs = exported.map(|message| output_of(self.partition, &message)).collect();
        Outputs { outputs, next: page.next, lag: page.lag, bytes }
    }
}

#[async_trait]
impl Owner for BridgeOwner {
    fn outlet(&self) -> Option<Arc<Outlet>> {
        Some(self.outlet.clone())
    }

    async fn outputs_from(&self, from: Offset, wait: Duration) -> Result<Outputs, HubError> {
        let page = Page::read(&*self.context.cluster.hub(), self.partition, from, READ_BYTES, wait).await?;
        Ok(self.outputs_of(page))
    }

    /// A retained message outlasts the log. If records are gone, the outputs are the retained messages and the listed deletions
    /// among them.
    async fn backlog_from(&self, from: Offset, senders: &SendersBefore<'_>) -> Result<Outputs, HubError> {
        let page = Page::read(&*self.context.cluster.hub(), self.partition, from, READ_BYTES, Duration::ZERO)
            .await?;
        if page.skipped == 0 || self.partition.number_of_topics().is_none() {
            return Ok(self.outputs_of(page));
        }
        let (mut kept, mut next, mut bytes) = (BTreeMap::new(), page.first, 0);
        for topic in senders(page.first) {
            let mut found = self.context.retained_message(&topic).await?;
            if found.is_none() {
                found = retained_deletions::find(&self.context, self.partition, &self.name, &topic).await?;
            }
            let Some(message) = found else { continue };
            if (from..next).contains(&message.offset) && self.is_exportable(&message) {
                bytes += message.payload().len();
                kept.insert(message.offset, message);
            }
            // The next read finds the later messages again.
            while bytes as u64 > READ_BYTES && kept.len() > 1 {
                let Some((offset, last)) = kept.pop_last() else { break };
                bytes -= last.payload().len();
                next = offset;
            }
        }
        let outputs = kept.values().map(|message| output_of(self.partition, message)).collect();
        Ok(Outputs { outputs, next, lag: page.lag + (page.next.0 - next.0), bytes })
    }

    async fn rebuild(&self, offset: Offset, sender: &str, _is_held: bool) -> Result<Outputs, HubError> {
        let page =
            Page::read(&*self.context.cluster.hub(), self.partition, offset, 1, Duration::ZERO).await?;
        let (bytes, next) = (bytes_of(&page), Offset(offset.0 + 1));
        let mut found =
            messages(self.partition, page.batches, offset..next).find(|message| message.topic() == sender);
        if found.is_none() && self.partition.number_of_topics().is_some() {
            // A retained message outlasts the log.
            found = self.context.retained_message(sender).await?.filter(|message| message.offset == offset);
        }
        let outputs = found.iter().map(|message| output_of(self.partition, message)).collect();
        Ok(Outputs { outputs, next, lag: 0, bytes })
    }

    /// A node that was paused could otherwise park an old message behind the newer messages of its successor.
    fn needs_fencing(&self) -> bool {
        true
    }
}

/// A request from a connection to an exporter.
pub(super) enum Job {
    /// Make one attempt at the exports of a page. It begins at the end of `missed`, whose records the log has lost.
    Page { missed: Range<Offset>, exports: Outputs },
    /// Deliver or park messages that don't come from the log. This ends a wait.
    Apart(Vec<Output>),
}

/// A notification from an exporter to the connection.
pub(super) enum Event {
    /// A job is done. The log is read from `next` on, but not before [`Event::Ready`] if the exporter `waits`.
    Done {
        next: Offset,
        waits: bool,
    },
    Ready,
}

/// The exporter of one partition.
pub(super) struct Exporter {
    pub(super) courier: Courier,
    pub(super) outlet: Arc<Outlet>,
    pub(super) jobs: mpsc::Receiver<Job>,
    /// Each event comes with `feed`.
    pub(super) events: mpsc::Sender<(usize, Event)>,
    pub(super) feed: usize,
}

impl Exporter {
    /// Runs until it is cancelled.
    pub(super) async fn run(self) {
        load(&self.courier).await;
        let resending = self.courier.resending();
        tokio::join!(biased; self.work(), resending);
    }

    /// Returns when the bridge has stopped.
    async fn work(mut self) -> Option<()> {
        let mut retry = HUB_RETRY;
        let mut wait = Wait::Nothing;
        loop {
            let mut turn = Turn::default();
            let mut early = None;
            if wait != Wait::Nothing {
                tokio::select! {
                    biased;
                    job = self.jobs.recv() => early = Some(job?),
                    obtained = self.courier.wait(wait) => {
                        turn = obtained;
                        self.events.send((self.feed, Event::Ready)).await.ok()?;
                    }
                }
            }
            let job = match early {
                Some(job) => job,
                None => self.jobs.recv().await?,
            };
            wait = self.execute(job, turn, &mut retry).await;
            let done = Event::Done { next: self.courier.next(), waits: wait != Wait::Nothing };
            self.events.send((self.feed, done)).await.ok()?;
        }
    }

    async fn execute(&mut self, job: Job, turn: Turn, retry: &mut Retry) -> Wait {
        match job {
            Job::Page { missed, exports } => {
                while let Err(error) = self.courier.record_loss(missed.clone()).await {
                    self.courier.report(&error.into());
                    retry.wait().await;
                }
                self.courier.move_to(missed.end);
                match self.courier.deliver(&self.outlet, exports, turn).await {
                    Ok(wait) => {
                        retry.reset();
                        wait
                    }
                    Err(error) => {
                        self.courier.report(&error.into());
                        Wait::Time(retry.next_delay())
                    }
                }
            }
            Job::Apart(outputs) => {
                drop(turn);
                while let Err(error) = self.courier.deliver_apart(&self.outlet, &outputs).await {
                    self.courier.report(&error.into());
                    retry.wait().await;
                }
                Wait::Nothing
            }
        }
    }
}

/// Handles the parked messages of a partition that the bridge's filters don't reach, if it has any.
pub(super) async fn resend_only(courier: Courier) {
    load(&courier).await;
    if !courier.parked().is_empty() {
        courier.resending().await;
    }
}

async fn load(courier: &Courier) {
    let mut retry = HUB_RETRY;
    while let Err(error) = courier.load().await {
        tracing::debug!(%error, "the parked messages of a bridge can't be read yet");
        retry.wait().await;
    }
}

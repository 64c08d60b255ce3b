//! Delivers the parked messages of one owner and partition when they are due, and deletes expired dead letters.
//!
//! Each sender's messages are sent in order, in rounds. Senders don't wait for each other, and the follower doesn't wait for them.
//! Operators change the documents from any node and then wake this task. The wake-up can be lost, so the documents are also
//! read again once a minute.
//!
//! Invariants:
//! 1. A document is deleted after its delivery. A destination that stores positions recognizes a repeated held message.
//! 2. Such a destination gets a held message only after the checkpoint has passed it, so no follower reads it again.
//! 3. A message that wasn't refused is given up only if the destination has accepted another message between two of its failures.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_routes::Output;
use fleetline_runtime::documents::Versioned;
use fleetline_types::Offset;
use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::failure::{Failure, Unfit};
use crate::outlet::{Outlet, ParkedTimeout};
use crate::owner::{Owner, SavedCheckpoint};
use crate::parked::{Change, Parked, ParkedId, Parking, Queue, Room};
use crate::probes::{PROBES_MAX, SUSPECT_FAILURES};
use crate::{backlog_round, catch_up, gate};

const RELOAD_INTERVAL: Duration = Duration::from_secs(60);
/// The shortest time between two searches for due messages.
const SCAN_INTERVAL: Duration = Duration::from_millis(10);
/// How often a paused owner is asked again, and the pause after an error of the hub.
const PAUSE: Duration = Duration::from_secs(1);
/// The most senders that have a round at once.
const ROUNDS_MAX: usize = 32;
/// How many of them may repeat a failed message. Those can all hang, and would leave no round for the other senders.
const RETRY_ROUNDS_MAX: usize = 12;
/// A round starts no further call after this time, and reads no further record after this many bytes.
const ROUND_TIME: Duration = Duration::from_secs(1);
const ROUND_BYTES: usize = 256 << 10;
/// How long a message is retried.
const RETRY_MS: u64 = 24 * 60 * 60 * 1000;

/// Handles the parked messages of one owner and partition.
pub(crate) struct Resender {
    owner: Arc<dyn Owner>,
    parking: Arc<Parking>,
    saved: SavedCheckpoint,
}

/// A parked message with the outputs to send for it.
struct Item {
    id: ParkedId,
    version: u64,
    parked: Parked,
    outputs: Vec<Output>,
}

impl Resender {
    pub(crate) fn new(owner: Arc<dyn Owner>, parking: Arc<Parking>) -> Resender {
        Resender { owner, parking, saved: SavedCheckpoint::default() }
    }

    /// Never returns. A wake-up ends all pauses.
    pub(crate) async fn run(self, wakeups: watch::Receiver<()>) {
        let refilling = catch_up::run(&*self.owner, &self.parking);
        let sending = backlog_round::run(&*self.owner, &self.parking, &self.saved);
        tokio::join!(biased; self.maintain(wakeups), self.schedule(), refilling, sending);
    }

    async fn maintain(&self, mut wakeups: watch::Receiver<()>) {
        loop {
            let is_woken = tokio::select! {
                biased;
                Ok(()) = wakeups.changed() => true,
                () = sleep(RELOAD_INTERVAL) => false,
            };
            if self.parking.index.lock().is_empty() {
                continue;
            }
            if let Err(error) = self.reload(is_woken).await {
                tracing::debug!(%error, "reading parked messages failed, and will be retried");
            }
        }
    }

    async fn reload(&self, ends_pauses: bool) -> Result<(), HubError> {
        self.parking.load().await?;
        if ends_pauses {
            self.parking.index.lock().end_pauses();
        }
        let now_ms = self.parking.devices.now_ms();
        let expired = self.parking.index.lock().expired(now_ms);
        for id in expired {
            let Versioned { version, value } = self.parking.get(id).await?;
            if value.and_then(|parked| parked.expiry_ms()).is_some_and(|expiry_ms| expiry_ms <= now_ms) {
                self.parking.change(vec![Change { id, version, parked: None }]).await?;
                tracing::info!(endpoint = &*self.parking.progress.endpoint.name, %id, "a dead letter has expired");
            }
        }
        Ok(())
    }

    async fn schedule(&self) {
        let mut rounds = FuturesUnordered::new();
        let mut busy: BTreeSet<Arc<str>> = BTreeSet::new();
        let mut retrying: BTreeSet<Arc<str>> = BTreeSet::new();
        loop {
            let (mut due, pause) = self.due(&busy);
            let mut next_scan = pin!(self.wait(pause));
            loop {
                while rounds.len() < ROUNDS_MAX {
                    let Some(queue) = due.pop() else { break };
                    if queue.is_retry {
                        if retrying.len() >= RETRY_ROUNDS_MAX {
                            continue;
                        }
                        retrying.insert(queue.sender.clone());
                    }
                    busy.insert(queue.sender.clone());
                    rounds.push(self.serve(queue));
                }
                tokio::select! {
                    biased;
                    () = &mut next_scan => break,
                    Some(sender) = rounds.next() => {
                        busy.remove(&sender);
                        retrying.remove(&sender);
                        self.parking.wake_senders();
                    }
                }
            }
        }
    }

    async fn wait(&self, pause: Option<Duration>) {
        tokio::select! {
            biased;
            () = self.parking.changed.notified() => {}
            () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
        }
        sleep(SCAN_INTERVAL).await;
    }

    /// The due queues, and the time until another queue is due.
    fn due(&self, busy: &BTreeSet<Arc<str>>) -> (Vec<Queue>, Option<Duration>) {
        if self.parking.index.lock().is_empty() {
            return (Vec::new(), None);
        }
        let Some(outlet) = self.owner.outlet() else { return (Vec::new(), Some(PAUSE)) };
        let (now_ms, passed) = (self.parking.devices.now_ms(), self.passed(&outlet));
        let (due, next_ms) = self.parking.index.lock().due(now_ms, passed, busy);
        (due, next_ms.map(|next_ms| Duration::from_millis(next_ms - now_ms).min(RELOAD_INTERVAL)))
    }

    /// The offset before which held messages may be sent.
    fn passed(&self, outlet: &Result<Arc<Outlet>, Failure>) -> u64 {
        if stores_positions(outlet) { self.parking.passed() } else { u64::MAX }
    }

    /// Does one round, and returns its sender.
    async fn serve(&self, queue: Queue) -> Arc<str> {
        if let Err(error) = self.round(&queue).await {
            tracing::debug!(%error, "sending parked messages failed, and will be retried");
            sleep(PAUSE).await;
        }
        queue.sender
    }

    async fn round(&self, queue: &Queue) -> Result<(), HubError> {
        let Some(outlet) = self.owner.outlet() else { return Ok(()) };
        let passed = self.passed(&outlet);
        let ids = self.parking.index.lock().round(queue, passed);
        if queue.is_held && stores_positions(&outlet) {
            let end = ids.last().map_or(0, |last| last.offset + 1);
            self.saved.cover(&*self.owner, end, passed).await?;
        }
        let items = self.load(ids, queue.is_held).await?;
        let mut batch_max = match &outlet {
            Ok(outlet) if queue.is_held && !self.parking.index.lock().has_strikes(&queue.sender) => {
                outlet.limits.batch_outputs
            }
            _ => 1,
        };
        let deadline = Instant::now() + ROUND_TIME;
        let (mut rest, mut changes) = (&items[..], Vec::new());
        while let Some(first) = rest.first() {
            let count =
                rest.iter().take(batch_max).take_while(|item| !item.outputs.is_empty()).count().max(1);
            match self.deliver(&outlet, &rest[..count], queue.is_held).await {
                Ok(()) => changes.extend(rest[..count].iter().map(|item| self.finished(item))),
                Err(_) if count > 1 => {
                    batch_max = 1;
                    continue;
                }
                Err(_) if is_empty(&outlet, first) => {
                    self.parking.progress.endpoint.skipped();
                    changes.push(self.finished(first));
                }
                Err(failure) => {
                    if failure.is_suspect() {
                        self.probe(&outlet, first).await?;
                    }
                    let change = self.failed(first, &failure);
                    let is_waiting =
                        change.parked.as_ref().is_some_and(|parked| parked.next_attempt_ms.is_some());
                    changes.push(change);
                    // The next delivery moves the sender's position past this message.
                    if !self.parking.change(std::mem::take(&mut changes)).await? || is_waiting {
                        break;
                    }
                }
            }
            rest = &rest[count..];
            if Instant::now() >= deadline {
                break;
            }
        }
        self.parking.change(changes).await.map(drop)
    }

    /// Tries the held messages behind a message that keeps causing server errors, until one of them is delivered.
    async fn probe(&self, outlet: &Result<Arc<Outlet>, Failure>, failed: &Item) -> Result<(), HubError> {
        let (index, sender) = (&self.parking.index, failed.parked.key.as_str());
        let is_due = failed.parked.is_held && failed.parked.retries + 1 >= SUSPECT_FAILURES;
        if !is_due || index.lock().is_overtaken(sender, failed.id) {
            return Ok(());
        }
        let ids = index.lock().probes(sender, failed.id, PROBES_MAX);
        for item in self.load(ids, true).await? {
            match self.deliver(outlet, std::slice::from_ref(&item), true).await {
                Ok(()) => {
                    index.lock().probed(sender, item.id, true);
                    return self.parking.change(vec![self.finished(&item)]).await.map(drop);
                }
                Err(Failure::Suspect(_) | Failure::Refused { .. }) => {
                    index.lock().probed(sender, item.id, false);
                }
                Err(_) => break,
            }
        }
        Ok(())
    }

    /// Reads the documents, up to the first document that has left the queue.
    async fn load(&self, ids: Vec<ParkedId>, is_held: bool) -> Result<Vec<Item>, HubError> {
        let mut reads = Vec::with_capacity(ids.len());
        for id in &ids {
            reads.push(self.parking.get(*id));
        }
        let documents = try_join_all(reads).await?;
        let (mut items, mut bytes) = (Vec::new(), 0);
        for (id, Versioned { version, value }) in ids.into_iter().zip(documents) {
            let waiting =
                value.filter(|parked| parked.next_attempt_ms.is_some() && parked.is_held == is_held);
            let Some(parked) = waiting.filter(|_| bytes < ROUND_BYTES) else { break };
            let mut rebuilt = Vec::new();
            if let Some(offset) = parked.offset {
                let record = self.owner.rebuild(Offset(offset), &parked.key, is_held).await?;
                bytes += record.bytes;
                rebuilt = record.outputs;
            }
            items.push(Item { id, version, outputs: parked.outputs(id, rebuilt), parked });
        }
        Ok(items)
    }

    async fn deliver(
        &self,
        outlet: &Result<Arc<Outlet>, Failure>,
        items: &[Item],
        is_held: bool,
    ) -> Result<(), Failure> {
        let outputs: Vec<Output> = items.iter().flat_map(|item| item.outputs.clone()).collect();
        if outputs.is_empty() {
            return Err(Failure::refused(
                "the message was too large to keep, and the log or the routes no longer provide it",
            ));
        }
        if let Some(defect) = outputs.iter().find_map(|output| output.defect.as_ref()) {
            return Err(Failure::refused(defect));
        }
        let outlet = outlet.as_ref().map_err(Failure::clone)?;
        let has_failed = !is_held || items.iter().any(|item| item.parked.retries > 0);
        let timeout = if has_failed { ParkedTimeout::Full } else { ParkedTimeout::FullIfFree };
        let mut rest = &outputs[..];
        while !rest.is_empty() {
            let (sent, later) = rest.split_at(outlet.batch_len(rest));
            outlet.deliver_parked(self.parking.progress.partition, sent, is_held, timeout).await?;
            rest = later;
        }
        Ok(())
    }

    fn finished(&self, item: &Item) -> Change {
        if item.parked.is_held {
            self.parking.index.lock().delivered(&item.parked.key);
        }
        Change { id: item.id, version: item.version, parked: None }
    }

    /// Schedules the next attempt, or gives the message up.
    fn failed(&self, item: &Item, failure: &Failure) -> Change {
        let Item { id, version, .. } = *item;
        let mut parked = item.parked.clone();
        let (endpoint, now_ms) = (&self.parking.progress.endpoint, self.parking.devices.now_ms());
        let others_succeed = parked.retries > 0 && endpoint.accepted_ms() > parked.failed_ms;
        let is_final = matches!(failure, Failure::Refused { .. })
            || (others_succeed && now_ms >= parked.parked_ms + RETRY_MS);
        let room = if parked.is_held { self.parking.room_for_dead(&parked.key) } else { Room::Free };
        if !is_final || room == Room::Full {
            if parked.is_held {
                let index = self.parking.index.lock();
                let is_set_aside =
                    failure.is_suspect() && room == Room::Free && index.is_overtaken(&parked.key, id);
                parked.is_held = !is_set_aside;
            }
            let pause = parked.pause().max(gate::allowed(failure.retry_after()));
            parked.retry(&failure.reason(), pause, now_ms);
            endpoint.resend_failed(failure);
            return Change { id, version, parked: Some(parked) };
        }
        if parked.is_held {
            self.parking.index.lock().gave_up(&parked.key, id);
        }
        if room == Room::Drop {
            endpoint.dropped(&parked.key);
            return Change { id, version, parked: None };
        }
        parked.give_up(&failure.reason(), now_ms);
        endpoint.gave_up(&id.to_string(), &parked.reason);
        Change { id, version, parked: Some(parked) }
    }
}

fn stores_positions(outlet: &Result<Arc<Outlet>, Failure>) -> bool {
    outlet.as_ref().is_ok_and(|outlet| outlet.limits.stores_positions)
}

/// Whether a message has nothing that the destination would store.
fn is_empty(outlet: &Result<Arc<Outlet>, Failure>, item: &Item) -> bool {
    matches!((outlet, &item.outputs[..]), (Ok(outlet), [output]) if outlet.inspect(output) == Err(Unfit::Empty))
}

//! Copies the waiting messages out of the log before retention deletes them. It runs on the partition's leader.
//!
//! The sessions and shares are read once for all partitions that are due. They are handled in groups that fit the memory account,
//! and each group reads the due records once. A queue that has reached a limit keeps its oldest messages, and records the loss.
//!
//! Invariant: the records are committed before the sessions are read, and a subscription is stored before it is acknowledged. So
//! every subscription that must get one of the records is seen. A pass that fails or is cancelled can be repeated.

use std::collections::BTreeSet;
use std::mem::take;
use std::ops::Range;

use fleetline_devices::{Condition, PutDocument};
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::memory_pool::Reservation;
use fleetline_hub::stream::{HubError, ReadFrom};
use fleetline_runtime::health::{Description, Outages};
use fleetline_settings::definitions::mqtt::MQTT;
use fleetline_topics::Message;
use fleetline_topics::backlog::footprint;
use fleetline_types::{Offset, PartitionId};
use futures::future::try_join_all;

use super::forbidden::report_forbidden;
use super::matcher::{Hits, Matcher, Wanted};
use super::rows::{
    CHECKED, COPIES, CheckedRow, Owner, PART_BYTES, QUEUES, Queue, Queued, copy_key, offset_of_copy,
};
use super::scan::WaiterScan;
use super::store::{Backlogs, DOCUMENTS_PER_BATCH};
use super::telemetry::WATCHED_MIN_MS;
use super::waiter::Waiter;
use crate::clients::permissions::Rights;
use crate::document_store::write_in_bulk;
use crate::error::hub_error;

/// The memory of a message that is to be added to a queue, with the spare room of its list.
const ADDED_BYTES: usize = 2 * size_of::<Queued>();

/// The outages of passes. Their subjects are partitions.
pub(crate) const fn outages() -> Outages {
    Outages::new("mqtt-backlog-failing", |partition, reason| {
        Description::new(
            format!(
                "the waiting MQTT messages of partition {partition} can't be saved from retention: {reason}"
            ),
            "resolve the other health issues; retention waits for this, unless the disk is nearly full; in a device partition it \
             waits for five minutes, which start when its leader knows the topic partitions",
        )
    })
}

/// Keeps the waiting messages among the records that retention is about to delete. Returns an outcome for each partition.
pub(crate) async fn keep(
    backlogs: &Backlogs,
    due: &[(PartitionId, Range<Offset>)],
) -> Vec<Result<(), HubError>> {
    let mut round = Round { backlogs, passes: Vec::new(), memory: backlogs.memory.charge(0) };
    for (partition, range) in due {
        let mut pass = Pass::new(backlogs, *partition, range);
        let outcome = pass.begin().await;
        round.passes.push((pass, Vec::new(), outcome));
    }
    if let Err(error) = round.run().await {
        return vec![Err(error); due.len()];
    }
    let mut outcomes = Vec::new();
    for (pass, _, outcome) in round.passes {
        outcomes.push(if outcome.is_ok() { pass.finish().await } else { outcome });
    }
    outcomes
}

/// One scan of all sessions and shared subscriptions.
struct Round<'a> {
    backlogs: &'a Backlogs,
    /// Each partition's pass, its next group of waiters, and its outcome so far.
    passes: Vec<(Pass<'a>, Vec<Waiter>, Result<(), HubError>)>,
    memory: Reservation,
}

impl Round<'_> {
    async fn run(&mut self) -> Result<(), HubError> {
        let backlogs = self.backlogs;
        for home in backlogs.documents.partitions() {
            let mut scan = WaiterScan::new(backlogs, home);
            while let Some(waiters) = scan.next_waiters().await? {
                self.add(waiters).await;
            }
        }
        self.serve_groups().await;
        Ok(())
    }

    async fn add(&mut self, waiters: Vec<Waiter>) {
        for waiter in waiters {
            let found = self.passes.iter_mut().find(|(pass, ..)| pass.partition == waiter.partition);
            let Some((pass, group, _)) = found else { continue };
            let first = waiter.first();
            pass.first_needed = Some(pass.first_needed.map_or(first, |known| known.min(first)));
            if first < pass.range.end {
                self.memory.grow(waiter.memory());
                group.push(waiter);
            }
        }
        if self.memory.bytes() >= self.backlogs.memory.limit() {
            self.serve_groups().await;
        }
    }

    async fn serve_groups(&mut self) {
        for (pass, group, outcome) in &mut self.passes {
            let group = take(group);
            if outcome.is_ok() {
                *outcome = pass.serve(&group).await;
            }
        }
        self.memory.resize(0);
    }
}

/// The copies of the due records of one partition.
struct Copies {
    /// The offsets that have a copy.
    offsets: BTreeSet<u64>,
    free_bytes: u64,
    unwritten: Vec<PutDocument>,
}

impl Copies {
    /// Finds the copies from an offset on, which an interrupted pass has left.
    async fn load(backlogs: &Backlogs, partition: PartitionId, from: u64) -> Result<Copies, HubError> {
        let bytes_max = backlogs.devices.settings().get(&MQTT).max_queued_bytes;
        let free_bytes = bytes_max.saturating_sub(backlogs.usage(partition).await?.bytes);
        let mut offsets = BTreeSet::new();
        let mut scan = COPIES.scan(&*backlogs.devices, partition, "").starting_at(&copy_key(from, 0));
        while let Some(parts) = scan.next_page().await.map_err(hub_error)? {
            let last_parts = parts.iter().filter(|part| part.value.len() < PART_BYTES);
            offsets.extend(last_parts.filter_map(|part| offset_of_copy(&part.key)));
        }
        Ok(Copies { offsets, free_bytes, unwritten: Vec::new() })
    }

    /// Copies a message unless it has a copy. `false`: there is no room for it.
    fn add(&mut self, message: &Message) -> bool {
        let offset = message.offset.0;
        if self.offsets.contains(&offset) {
            return true;
        }
        // This avoids encoding the message if the partition is full.
        if message.payload().len() as u64 > self.free_bytes {
            return false;
        }
        let Some(value) = message.document() else { return false };
        let starts = (0..=value.len()).step_by(PART_BYTES);
        let parts: Vec<_> =
            starts.map(|start| value.slice(start..value.len().min(start + PART_BYTES))).collect();
        let bytes: u64 = parts.iter().map(|part| footprint(part)).sum();
        let Some(free_bytes) = self.free_bytes.checked_sub(bytes) else { return false };
        self.free_bytes = free_bytes;
        self.offsets.insert(offset);
        for (number, part) in parts.iter().enumerate() {
            self.unwritten.push(COPIES.operation(&copy_key(offset, number), Condition::upsert(), Some(part)));
        }
        true
    }
}

/// The messages that a pass adds to the queue of one waiter.
struct Addition {
    rights: Option<Box<Rights>>,
    /// The end of the stored queue. An interrupted pass has handled the earlier messages.
    from: u64,
    /// How many messages the queue can still take for the active subscriptions, and for the suspended subscriptions. After the
    /// first message that doesn't fit, it is `None`, and those subscriptions cost this pass no more time.
    room: [Option<usize>; 2],
    unwritten: Vec<Queued>,
    /// The offset after a message that didn't fit; 0 for none.
    lost_before: u64,
    /// The stored queue records a loss.
    is_loss_stored: bool,
}

impl Addition {
    /// The queue is read without a confirmation, because [`Copies::load`] has made one for this pass.
    async fn begin(
        backlogs: &Backlogs,
        waiter: &Waiter,
        rights: Option<Box<Rights>>,
    ) -> Result<Addition, HubError> {
        let mut queue = backlogs.recent_queue(&waiter.owner, waiter.partition).await?;
        waiter.prune(&mut queue, backlogs.devices.now_ms());
        let messages_max = backlogs.devices.settings().get(&MQTT).max_queued_messages as usize;
        let [active, suspended] = waiter.lengths(&queue).map(|length| messages_max.saturating_sub(length));
        let has_suspended = rights.is_some() || waiter.awaits_permission();
        Ok(Addition {
            rights,
            from: queue.end(),
            room: [Some(active), has_suspended.then_some(suspended)],
            unwritten: Vec::new(),
            lost_before: 0,
            is_loss_stored: queue.lost_before > 0,
        })
    }

    /// Takes the waiter's messages of a page, and returns their number.
    fn take_page(&mut self, waiter: &Waiter, hits: &Hits, page: &[Message], copies: &mut Copies) -> usize {
        let before = self.unwritten.len();
        let permitted = hits.wanted(waiter, page, self.rights.as_deref());
        // A connected client may have passed these messages since its session was saved.
        if self.rights.is_some() && !waiter.is_connected {
            report_left_out(waiter, hits.wanted(waiter, page, None), &permitted);
        }
        for Wanted { message, filter, is_suspended } in permitted {
            let offset = message.offset.0;
            let room = &mut self.room[usize::from(is_suspended)];
            let Some(left) = room.filter(|_| offset >= self.from) else { continue };
            if left > 0 && copies.add(message) {
                *room = Some(left - 1);
                let expires_ms = message.expires().map_or(0, |time| time.0);
                self.unwritten.push(Queued { offset, expires_ms, filter });
            } else {
                *room = None;
                self.lost_before = offset + 1;
            }
        }
        self.unwritten.len() - before
    }

    fn has_new_loss(&self) -> bool {
        self.lost_before > 0 && !self.is_loss_stored
    }

    /// A full queue that records a loss already isn't written again.
    fn has_changes(&self) -> bool {
        !self.unwritten.is_empty() || self.has_new_loss()
    }

    /// The stored queue with the unwritten messages.
    fn append_to(&self, stored: Option<&Queue>, waiter: &Waiter, now_ms: u64) -> Queue {
        let mut queue = stored.cloned().unwrap_or_else(|| Queue::new(waiter.owner.clone()));
        waiter.prune(&mut queue, now_ms);
        let end = queue.end();
        queue.messages.extend(self.unwritten.iter().filter(|queued| queued.offset >= end));
        // The message that an interrupted pass had no room for may fit this time.
        if self.unwritten.iter().any(|queued| queued.offset + 1 == queue.lost_before) {
            queue.lost_before = 0;
        }
        queue.lost_before = queue.lost_before.max(self.lost_before);
        queue
    }

    /// The compare-and-set that appends to the stored queue.
    async fn operation(&self, backlogs: &Backlogs, waiter: &Waiter) -> Result<PutDocument, HubError> {
        let key = waiter.owner.key();
        let stored =
            QUEUES.get_unconfirmed(&*backlogs.devices, waiter.partition, &key).await.map_err(hub_error)?;
        let queue = self.append_to(stored.value.as_ref(), waiter, backlogs.devices.now_ms());
        Ok(QUEUES.operation(&key, Condition::at_version(stored.version), Some(&queue)))
    }

    /// Appends to a queue that another writer has changed since [`Addition::operation`].
    async fn write_alone(&self, backlogs: &Backlogs, waiter: &Waiter) -> Result<(), HubError> {
        let change = |stored: Option<&Queue>| {
            Ok::<_, AskError>(Some(self.append_to(stored, waiter, backlogs.devices.now_ms())))
        };
        let key = waiter.owner.key();
        QUEUES.update(&*backlogs.devices, waiter.partition, &key, change).await.map(drop).map_err(hub_error)
    }

    fn on_written(&mut self, waiter: &Waiter) {
        // A connected client may have received the message since its session was saved. If not, its reader reports the loss.
        if self.has_new_loss() && !waiter.is_connected {
            report_loss(waiter);
        }
        self.is_loss_stored |= self.lost_before > 0;
        self.unwritten = Vec::new();
    }
}

/// Reports the matching messages that aren't permitted. Both lists are in the order of their offsets.
fn report_left_out(waiter: &Waiter, mut matching: Vec<Wanted<'_>>, permitted: &[Wanted<'_>]) {
    matching.retain(|one| {
        permitted.binary_search_by_key(&one.message.offset, |kept| kept.message.offset).is_err()
    });
    if let (Owner::Session(client), Some(first)) = (&waiter.owner, matching.first()) {
        report_forbidden(client, first.message.topic(), matching.len());
    }
}

fn report_loss(waiter: &Waiter) {
    static LOG: LogLimit = LogLimit::new();
    let Waiter { owner, partition, .. } = waiter;
    metrics::counter!("fleetline_topics_missed_total").increment(1);
    if let Some(suppressed) = LOG.allow(partition.0) {
        tracing::warn!(%partition, suppressed, "{owner} loses waiting messages to retention: maxQueuedMessages or maxQueuedBytes is reached");
    }
}

/// The work for the due records of one partition.
struct Pass<'a> {
    backlogs: &'a Backlogs,
    partition: PartitionId,
    range: Range<u64>,
    /// The end of the last records that couldn't be read, because they are lost.
    readable_from: u64,
    /// Loaded when the first message waits.
    copies: Option<Copies>,
    begun_ms: u64,
    /// In a device partition: the end of the log before the sessions were read.
    log_end: Option<u64>,
    /// The first offset that a waiter may need; `None` without waiters.
    first_needed: Option<u64>,
}

impl<'a> Pass<'a> {
    fn new(backlogs: &'a Backlogs, partition: PartitionId, range: &Range<Offset>) -> Pass<'a> {
        Pass {
            backlogs,
            partition,
            range: range.start.0..range.end.0,
            readable_from: 0,
            copies: None,
            begun_ms: backlogs.devices.now_ms(),
            log_end: None,
            first_needed: None,
        }
    }

    async fn begin(&mut self) -> Result<(), HubError> {
        if self.partition.is_of_devices() {
            self.log_end = Some(self.backlogs.hub.resolve(self.partition, ReadFrom::Latest).await?.0);
        }
        Ok(())
    }

    /// Reads the due records for a group of waiters.
    async fn serve(&mut self, waiters: &[Waiter]) -> Result<(), HubError> {
        let Some(first) = waiters.iter().map(Waiter::first).min() else { return Ok(()) };
        let backlogs = self.backlogs;
        let mut matcher = Matcher::new(waiters);
        let mut additions: Vec<Option<Addition>> = waiters.iter().map(|_| None).collect();
        let mut memory = backlogs.memory.charge(0);
        let mut at = first.max(self.range.start);
        while at < self.range.end && additions.iter().any(|one| takes(one, false) || takes(one, true)) {
            let page = self.read(&mut at).await?;
            let hits = matcher.hits(&page, backlogs.devices.now_ms(), |waiter, is_suspended| {
                takes(&additions[waiter], is_suspended)
            });
            for hits in hits.chunks(DOCUMENTS_PER_BATCH) {
                let added = self.take_page(waiters, &mut additions, hits, &page).await?;
                memory.grow(added * ADDED_BYTES);
                if memory.bytes() >= backlogs.memory.limit() {
                    self.write(waiters, &mut additions).await?;
                    memory.resize(0);
                }
                tokio::task::yield_now().await;
            }
            self.write_copies().await?;
            tokio::task::yield_now().await;
        }
        self.write(waiters, &mut additions).await
    }

    /// Reads the next due messages, and advances `at`.
    async fn read(&mut self, at: &mut u64) -> Result<Vec<Message>, HubError> {
        match self.backlogs.tails.read(self.partition, Offset(*at), std::iter::once("#")).await {
            Ok(page) if page.next.0 <= *at => Err(HubError::Unavailable(format!("record {at}"))),
            Ok(mut page) => {
                *at = page.next.0;
                page.messages.retain(|message| message.offset.0 < self.range.end);
                Ok(page.messages)
            }
            Err(HubError::OffsetGone { start, .. }) => {
                *at = start.0;
                self.readable_from = self.readable_from.max(start.0);
                Ok(Vec::new())
            }
            Err(error) => Err(error),
        }
    }

    /// Gives some waiters their messages of a page. Returns how many were added to queues.
    async fn take_page(
        &mut self,
        waiters: &[Waiter],
        additions: &mut [Option<Addition>],
        hits: &[(usize, Hits)],
        page: &[Message],
    ) -> Result<usize, HubError> {
        let backlogs = self.backlogs;
        let copies = match self.copies.take() {
            Some(copies) => copies,
            None => Copies::load(backlogs, self.partition, self.range.start).await?,
        };
        let copies = self.copies.insert(copies);
        let new: Vec<usize> = hits.iter().map(|(at, _)| *at).filter(|at| additions[*at].is_none()).collect();
        let unknown: Vec<&Waiter> = new.iter().map(|at| &waiters[*at]).collect();
        let rights = Waiter::narrowing_rights(backlogs, &unknown).await?;
        let reads: Vec<_> = unknown
            .into_iter()
            .zip(rights)
            .map(|(waiter, rights)| Addition::begin(backlogs, waiter, rights))
            .collect();
        let begun = try_join_all(reads).await?;
        for (at, addition) in new.into_iter().zip(begun) {
            additions[at] = Some(addition);
        }
        let mut added = 0;
        for (at, hits) in hits {
            if let Some(addition) = &mut additions[*at] {
                added += addition.take_page(&waiters[*at], hits, page, copies);
            }
        }
        Ok(added)
    }

    async fn write_copies(&mut self) -> Result<(), HubError> {
        let unwritten = self.copies.as_mut().map(|copies| take(&mut copies.unwritten));
        self.backlogs.write(self.partition, unwritten.unwrap_or_default()).await
    }

    /// Writes the copies, and then the queues. Many queues share a log entry.
    async fn write(
        &mut self,
        waiters: &[Waiter],
        additions: &mut [Option<Addition>],
    ) -> Result<(), HubError> {
        self.write_copies().await?;
        let backlogs = self.backlogs;
        let mut changed: Vec<(&Waiter, &mut Addition)> = Vec::new();
        for (waiter, addition) in waiters.iter().zip(additions) {
            if let Some(addition) = addition
                && addition.has_changes()
            {
                changed.push((waiter, addition));
            }
        }
        for chunk in changed.chunks_mut(DOCUMENTS_PER_BATCH) {
            let reads: Vec<_> =
                chunk.iter().map(|(waiter, addition)| addition.operation(backlogs, waiter)).collect();
            let writes = try_join_all(reads).await?;
            let refusals = write_in_bulk(&*backlogs.devices, self.partition, writes).await?;
            for ((waiter, addition), refusal) in chunk.iter_mut().zip(refusals) {
                if refusal.is_some() {
                    addition.write_alone(backlogs, waiter).await?;
                }
                addition.on_written(waiter);
            }
        }
        Ok(())
    }

    /// Records that the queues are complete for the due records. In a device partition, that includes the later records that
    /// no subscriber needs.
    async fn finish(self) -> Result<(), HubError> {
        let Pass { readable_from, begun_ms, log_end, first_needed, .. } = self;
        let start = self.range.start;
        let unneeded_end = log_end.map_or(0, |log_end| log_end.min(first_needed.unwrap_or(u64::MAX)));
        let end = self.range.end.max(unneeded_end);
        let is_of_devices = self.partition.is_of_devices();
        let change = |earlier: Option<&CheckedRow>| {
            let subscribed_ms = earlier.map_or(0, |earlier| earlier.subscribed_ms);
            if is_of_devices
                && first_needed.is_none()
                && begun_ms.saturating_sub(subscribed_ms) >= WATCHED_MIN_MS
            {
                return Ok::<_, AskError>(None);
            }
            let from = earlier.filter(|earlier| earlier.to >= start).map_or(start, |earlier| earlier.from);
            let to = earlier.map_or(end, |earlier| earlier.to.max(end));
            let has_gap = earlier.map_or(is_of_devices, |earlier| earlier.has_gap || earlier.to < start);
            Ok(Some(CheckedRow { from: from.max(readable_from), to, has_gap, subscribed_ms }))
        };
        CHECKED.update(&*self.backlogs.devices, self.partition, "", change).await.map(drop).map_err(hub_error)
    }
}

/// Whether a waiter still takes messages in this pass, for its active or for its suspended subscriptions.
fn takes(addition: &Option<Addition>, is_suspended: bool) -> bool {
    addition.as_ref().is_none_or(|addition| addition.room[usize::from(is_suspended)].is_some())
}

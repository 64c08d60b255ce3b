//! [`Parking`], which stores the parked messages of one owner in a partition that this node leads.
//!
//! Invariants:
//! 1. The index has the result of each write that has been answered. Reading the documents again excludes writes, page by page.
//! 2. After [`Parking::claim`], a leader of an earlier term can't park anything.
//! 3. Backlogs change only under a claim. While it lasts, the index has their latest state.
//! 4. From the first claim on, each insertion needs the version that the previous one gave the claim's document. An insertion
//!    that has timed out therefore can't take effect after a later insertion.

use std::collections::BTreeSet;
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use fleetline_devices::level_limits::{DOCUMENT_BYTES_MAX, UNDELIVERED_BYTES_MAX};
use fleetline_devices::{Condition, GuardedBulk, Op, PutDocument};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::grid::guid_of;
use fleetline_hub::stream::HubError;
use fleetline_routes::{Origin, Output, Position};
use fleetline_runtime::documents::{Versioned, hub_error};
use fleetline_runtime::losses;
use fleetline_runtime::open_calls::CallGate;
use fleetline_topics::message::is_retained;
use fleetline_types::{Feature, Offset, PartitionId, Term, mutant};
use parking_lot::Mutex;
use tokio::sync::{Notify, RwLock};

use super::backlog::BACKLOGS;
use super::index::{Cursor, Index, Slot, State};
use super::letters::budget;
use super::recent_senders::RecentSenders;
use super::settlement::Replayed;
use super::slow_calls::SlowCalls;
use super::{CLAIMS, CODEC, Outline, PARKED, Parked, ParkedId, decode, key_prefix, sender_of};
use crate::failure::{Failure, Unfit};
use crate::owner_name::reader_id;
use crate::progress::PartitionProgress;

/// The most documents and bytes that one log entry changes. A larger document has an entry of its own.
pub(super) const BULK_DOCUMENTS: usize = 200;
const BULK_BYTES: usize = 1 << 20;
/// A new document leaves this much room for a longer reason.
const SPARE_BYTES: usize = 4 << 10;

/// The handling of an output that isn't sent with those of other senders.
pub(crate) enum Verdict {
    /// It waits in its sender's queue. It may have failed already.
    Wait(Option<Failure>),
    /// It waits in the log, as a part of its sender's backlog.
    Defer,
    /// It becomes a dead letter with this reason.
    Dead(String),
    Skip,
}

impl From<Unfit> for Verdict {
    fn from(unfit: Unfit) -> Verdict {
        match unfit {
            Unfit::Empty => Verdict::Skip,
            Unfit::Refused(reason) => Verdict::Dead(reason),
        }
    }
}

/// The outputs of one step. Each list is in the order of the log.
#[derive(Default)]
pub(crate) struct Sorted {
    pub(crate) deliver: Vec<Output>,
    /// The outputs for [`Parking::store`], and the verdict on each.
    pub(crate) aside: Vec<Output>,
    pub(crate) verdicts: Vec<Verdict>,
    /// The first output without room, and all later outputs.
    pub(crate) blocked: Vec<Output>,
}

/// The replacement or deletion of a document that had this version.
pub(crate) struct Change {
    pub(crate) id: ParkedId,
    pub(crate) version: u64,
    pub(crate) parked: Option<Parked>,
}

/// The guard of insertions.
#[derive(Default)]
struct Claim {
    /// The latest term that this leader has tried to claim, or 0.
    term: u64,
    /// The version of its document. `None` after a write whose outcome is unknown.
    version: Option<u64>,
}

/// The parked messages of one owner in one partition.
pub(crate) struct Parking {
    pub(crate) cluster: Arc<dyn Cluster>,
    /// The generation of an endpoint, or 0 for an owner that can't be replayed.
    pub(super) generation: u64,
    pub(crate) devices: Arc<dyn DeviceHub>,
    pub(crate) progress: Arc<PartitionProgress>,
    pub(crate) index: Mutex<Index>,
    pub(crate) slow_calls: SlowCalls,
    /// Pauses the calls before a planned stop or leader transfer.
    pub(crate) calls: CallGate,
    pub(crate) recent_senders: RecentSenders,
    /// Signals the scheduler that a message may have become due.
    pub(crate) changed: Notify,
    /// Signals the follower that there may be room again.
    pub(crate) room: Notify,
    /// Signals the scheduler that letters may be settled, or may be missing from the queues.
    pub(crate) chores: Notify,
    pub(super) replayed: Mutex<Replayed>,
    /// The last letter that [`Parking::settle_left_out`] has checked.
    pub(super) last_checked: Mutex<Option<ParkedId>>,
    /// Whether a document without its output has been read or written.
    pub(crate) lacks_outputs: AtomicBool,
    was_full: AtomicBool,
    /// Keeps the writes of backlogs in order.
    saving: tokio::sync::Mutex<()>,
    /// It is locked before `writers`.
    claim: tokio::sync::Mutex<Claim>,
    /// Writers share this lock, and [`Parking::load`] takes it alone.
    writers: RwLock<()>,
    /// The claimed term, or 0.
    claimed: AtomicU64,
    passed: AtomicU64,
}

impl Parking {
    /// Call [`Parking::load`] before anything is parked.
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        progress: Arc<PartitionProgress>,
        generation: u64,
        calls: CallGate,
    ) -> Arc<Parking> {
        let mut index = Index::default();
        index.budget = budget(&*cluster, progress.partition);
        Arc::new(Parking {
            calls,
            devices: cluster.devices(),
            cluster,
            generation,
            progress,
            index: Mutex::new(index),
            chores: Notify::new(),
            replayed: Mutex::default(),
            last_checked: Mutex::default(),
            lacks_outputs: AtomicBool::new(false),
            was_full: AtomicBool::new(false),
            changed: Notify::new(),
            room: Notify::new(),
            slow_calls: SlowCalls::default(),
            recent_senders: RecentSenders::new(),
            saving: tokio::sync::Mutex::new(()),
            claim: tokio::sync::Mutex::default(),
            writers: RwLock::new(()),
            claimed: AtomicU64::new(0),
            passed: AtomicU64::new(0),
        })
    }

    pub(crate) fn name(&self) -> &str {
        &self.progress.endpoint.name
    }

    pub(crate) fn id(&self, position: Position) -> ParkedId {
        ParkedId { partition: self.progress.partition, offset: position.offset, index: position.index }
    }

    /// The senders with the deletion of a retained message in a backlog or in a document.
    pub(crate) async fn senders_with_deletions(&self) -> Result<BTreeSet<String>, HubError> {
        // Backlogs are read first, because a message enters its queue before it leaves its backlog.
        let mut senders = self.index.lock().backlogs.senders_with_deletions();
        let mut scan = PARKED.scan(&*self.devices, self.progress.partition, &key_prefix(self.name()));
        while let Some(page) = scan.next_page().await.map_err(hub_error)? {
            for entry in page {
                if entry.value.output.as_ref().is_some_and(is_deletion) {
                    senders.insert(entry.value.key);
                }
            }
        }
        Ok(senders)
    }

    /// Reads the documents. An earlier leader may have written them, or an operator on another node.
    pub(crate) async fn load(&self) -> Result<(), HubError> {
        let partition = self.progress.partition;
        // Backlogs are read first, because a message enters its queue before it leaves its backlog.
        if self.claimed.load(Ordering::Relaxed) == 0 {
            let _alone = self.writers.write().await;
            let stored = BACKLOGS
                .scan(&*self.devices, partition, &key_prefix(self.name()))
                .all()
                .await
                .map_err(hub_error)?;
            self.index.lock().backlogs.load(stored.into_iter().map(|entry| entry.value));
        }
        self.read_documents(None).await?;
        self.index.lock().prune();
        self.update_budget();
        self.publish();
        self.room.notify_one();
        self.chores.notify_one();
        Ok(())
    }

    /// Reads all documents into the index, or those from `from` on until the queues of resent messages are full.
    async fn read_documents(&self, from: Option<ParkedId>) -> Result<(), HubError> {
        let partition = self.progress.partition;
        let mut scan = PARKED.raw().scan(&*self.devices, partition, &key_prefix(self.name()));
        if let Some(from) = from {
            scan = scan.starting_at(&from.key(self.name()));
        }
        let mut start = from.map_or(Bound::Unbounded, Bound::Included);
        loop {
            let _alone = self.writers.write().await;
            let Some(page) = scan.next_page().await.map_err(hub_error)? else {
                self.index.lock().set_range((start, Bound::Unbounded), Vec::new());
                return Ok(());
            };
            let mut slots = Vec::with_capacity(page.len());
            for entry in page {
                let Some(id) = ParkedId::of_key(partition, &entry.key) else { continue };
                let parked: Outline = decode(&entry.key, &entry.value)?;
                slots.push((id, self.slot(&parked, entry.value.len())));
            }
            let Some(last) = slots.last().map(|(id, _)| *id) else { continue };
            let mut index = self.index.lock();
            index.set_range((start, Bound::Included(last)), slots);
            if from.is_some() && index.has_unqueued() {
                index.note_unqueued(last);
                return Ok(());
            }
            start = Bound::Excluded(last);
        }
    }

    /// Puts further resent messages into the queues, if those have room.
    pub(crate) async fn refill_queues(&self) -> Result<(), HubError> {
        let Some(from) = self.index.lock().take_unqueued() else { return Ok(()) };
        let outcome = self.read_documents(Some(from)).await;
        if outcome.is_err() {
            self.index.lock().note_unqueued(from);
        }
        self.publish();
        outcome
    }

    /// Forgets the overdue calls that no message waits for, and follows a change of the retention size.
    pub(crate) fn maintain(&self) {
        let next = self.progress.report.lock().next.unwrap_or(0);
        self.slow_calls.prune(|offset, sender| offset >= next || self.index.lock().has_any(sender));
        self.index.lock().prune();
        self.update_budget();
        self.report();
    }

    /// If a full budget has room again, the waiting senders continue at once.
    pub(crate) fn update_budget(&self) {
        let budget = budget(&*self.cluster, self.progress.partition);
        let mut index = self.index.lock();
        index.budget = budget;
        let has_room = index.has_room_for_dead();
        if self.was_full.swap(!has_room, Ordering::Relaxed) && has_room {
            index.end_pauses();
            self.changed.notify_one();
            self.room.notify_one();
        }
    }

    fn slot<O>(&self, parked: &Parked<O>, bytes: usize) -> Slot {
        self.lacks_outputs.fetch_or(parked.output.is_none(), Ordering::Relaxed);
        Slot::stored(parked, bytes, self.generation)
    }

    /// The write of a document, and its entry in the index.
    fn write(&self, id: ParkedId, condition: Condition, parked: &mut Parked) -> (PutDocument, Slot) {
        parked.generation = Some(self.generation).filter(|generation| *generation != 0);
        let write = PARKED.operation(&id.key(self.name()), condition, Some(parked));
        let slot = self.slot(parked, write.value.len());
        (write, slot)
    }

    /// The size up to which a document gets its output.
    fn document_bytes_max(&self) -> usize {
        let is_whole = self.devices.supports(Feature::WholeDeadLetters);
        (if is_whole { UNDELIVERED_BYTES_MAX } else { DOCUMENT_BYTES_MAX }) - SPARE_BYTES
    }

    /// Whether a document isn't too large.
    pub(crate) fn fits(&self, parked: &Parked) -> bool {
        CODEC.encode(parked).len() <= self.document_bytes_max()
    }

    fn write_new(&self, id: ParkedId, mut parked: Parked) -> (PutDocument, Slot) {
        let whole = self.write(id, Condition::upsert(), &mut parked);
        if whole.0.value.len() <= self.document_bytes_max() {
            return whole;
        }
        parked.output = None;
        self.write(id, Condition::upsert(), &mut parked)
    }

    /// Stores the loss of records that the owner hasn't read. Its position may pass them only afterwards.
    pub(crate) async fn record_loss(&self, missed: Range<Offset>) -> Result<(), HubError> {
        losses::record(&*self.cluster, &reader_id(self.name()), self.progress.partition, missed).await
    }

    /// Keeps earlier leaders from parking a message that this leader delivers. Repeating this costs nothing.
    pub(crate) async fn claim(&self, term: Term) -> Result<(), HubError> {
        if self.claimed.load(Ordering::Relaxed) == term.0 {
            return Ok(());
        }
        let mut claim = self.claim.lock().await;
        self.acquire(&mut claim, term).await
    }

    async fn acquire(&self, own: &mut Claim, term: Term) -> Result<(), HubError> {
        if self.claimed.load(Ordering::Relaxed) == term.0 {
            return Ok(());
        }
        let (devices, partition, key) = (&*self.devices, self.progress.partition, self.claim_key(term.0));
        *own = Claim { term: term.0, version: None };
        let written = CLAIMS.write(devices, partition, &key, Condition::upsert(), Some(&term.0)).await;
        own.version = written.map_err(hub_error)?;
        let claims =
            CLAIMS.scan(devices, partition, &key_prefix(self.name())).all().await.map_err(hub_error)?;
        for claim in claims {
            if claim.value > term.0 {
                let what = format!("the parked messages of {}", self.name());
                return Err(HubError::Fenced { what, current: claim.value, given: term.0 });
            }
            if claim.value < term.0 {
                CLAIMS.delete(devices, partition, &claim.key).await.map_err(hub_error)?;
            }
        }
        self.load().await?;
        self.claimed.store(term.0, Ordering::Relaxed);
        Ok(())
    }

    async fn claim_own_term(&self) -> Result<(), HubError> {
        let term = Term(self.progress.report.lock().term);
        self.claim(term).await
    }

    fn claim_key(&self, term: u64) -> String {
        format!("{}/{term}", self.name())
    }

    /// Records that the follower won't read the records before this offset again.
    pub(crate) fn pass(&self, next: Offset) {
        if self.passed.swap(next.0, Ordering::Relaxed) == next.0 {
            return;
        }
        if self.index.lock().has_waiting() {
            self.changed.notify_one();
        }
        if self.next_left_out().is_some() {
            self.chores.notify_one();
        }
    }

    pub(crate) fn passed(&self) -> u64 {
        self.passed.load(Ordering::Relaxed)
    }

    /// Makes [`Parking::sort`] take a sender's outputs out, from this output on. `cause` is the failure of that output.
    pub(crate) fn hold(&self, sender: &str, from: Position, cause: Option<Failure>) {
        self.index.lock().hold(sender, self.id(from), cause);
    }

    /// Whether an output must wait apart from those of other senders.
    pub(crate) fn holds(&self, sender: &str, output: Position) -> bool {
        self.index.lock().holds(sender, self.id(output))
    }

    /// Takes out the outputs of held senders and the outputs that `inspect` rejects, and reserves room for them.
    pub(crate) fn sort(
        &self,
        outputs: Vec<Output>,
        inspect: impl Fn(&Output) -> Result<(), Unfit>,
    ) -> Sorted {
        let mut index = self.index.lock();
        let verdict_on = |index: &Index, output: &Output| match inspect(output) {
            Err(unfit) => Some(Verdict::from(unfit)),
            Ok(()) if index.is_empty() => None,
            Ok(()) => index
                .holds(&sender_of(output), self.id(Position::before(output)))
                .then_some(Verdict::Wait(None)),
        };
        let mut sorted = Sorted { deliver: outputs, ..Sorted::default() };
        let Some(first) = sorted.deliver.iter().position(|output| verdict_on(&index, output).is_some())
        else {
            return sorted;
        };
        let mut rest = sorted.deliver.split_off(first).into_iter();
        for output in rest.by_ref() {
            let Some(verdict) = verdict_on(&index, &output) else {
                sorted.deliver.push(output);
                continue;
            };
            let Some(verdict) = self.place(&mut index, &output, verdict) else {
                sorted.blocked.push(output);
                break;
            };
            sorted.aside.push(output);
            sorted.verdicts.push(verdict);
        }
        sorted.blocked.extend(rest);
        sorted
    }

    /// Like [`Parking::reserve`], for an output that can be read from the log again. It waits there, unless its sender needs copies.
    /// A dead letter without room waits there too, once its sender is held.
    fn place(&self, index: &mut Index, output: &Output, verdict: Verdict) -> Option<Verdict> {
        let (sender, id) = (sender_of(output), self.id(Position::before(output)));
        if !index.backlogs.covers(&sender, id) {
            if !matches!(verdict, Verdict::Wait(_)) {
                let reserved = self.reserve(index, output, verdict);
                if reserved.is_some() || !index.holds(&sender, id) {
                    return reserved;
                }
            } else if index.needs_copies(&sender) || index.contains(id) || index.backlogs.is_full() {
                let verdict = Verdict::Wait(index.take_cause(&sender, id));
                if let Some(reserved) = self.reserve(index, output, verdict) {
                    return Some(reserved);
                }
            }
        }
        let is_added = index.defer(&sender, id);
        if is_deletion(output) {
            index.backlogs.note_deletion(&sender, id.offset);
        }
        is_added.then_some(Verdict::Defer)
    }

    /// Applies the budget to a verdict. `None` if the output has no room.
    fn reserve(&self, index: &mut Index, output: &Output, verdict: Verdict) -> Option<Verdict> {
        let (sender, id) = (sender_of(output), self.id(Position::before(output)));
        let (state, has_room) = match verdict {
            Verdict::Wait(_) => (State::Held, index.has_room_for_held(&sender)),
            Verdict::Dead(_) => (State::Dead, index.has_room_for_dead()),
            Verdict::Defer | Verdict::Skip => return Some(verdict),
        };
        if !has_room && !index.contains(id) {
            return None;
        }
        index.set(id, Some(Slot::reserved(&sender, output, state, self.devices.now_ms())));
        Some(verdict)
    }

    /// Makes an output a dead letter. Returns false if it has no room, and must stay in the log.
    pub(crate) async fn park(&self, output: &Output, reason: &str) -> Result<bool, HubError> {
        let reserved = self.reserve(&mut self.index.lock(), output, Verdict::Dead(reason.to_owned()));
        let Some(verdict) = reserved else { return Ok(false) };
        self.store(std::slice::from_ref(output), &[verdict]).await.map(|()| true)
    }

    /// Makes outputs dead letters, even beyond the budget.
    pub(crate) async fn park_all(&self, outputs: &[Output], reason: &str) -> Result<(), HubError> {
        let verdicts: Vec<Verdict> = outputs.iter().map(|_| Verdict::Dead(reason.to_owned())).collect();
        self.store(outputs, &verdicts).await
    }

    /// Whether the budget has room for a dead letter, or each of these outputs has a document already.
    pub(crate) fn has_room_for(&self, outputs: &[Output]) -> bool {
        self.update_budget();
        let index = self.index.lock();
        index.has_room_for_dead()
            || outputs.iter().all(|output| index.contains(self.id(Position::before(output))))
    }

    /// Parks an output that is retried while its sender's later messages go on. It counts like a dead letter. Returns false if
    /// it has no room.
    pub(crate) async fn set_aside(&self, output: &Output, failure: &Failure) -> Result<bool, HubError> {
        if !self.index.lock().has_room_for_dead() {
            return Ok(false);
        }
        let (id, now_ms) = (self.id(Position::before(output)), self.devices.now_ms());
        let mut parked = Parked::new(output, now_ms);
        parked.retry(failure, now_ms);
        let (write, slot) = self.write_new(id, parked);
        self.insert(vec![write], vec![(id, slot)]).await?;
        self.progress.endpoint.held();
        self.progress.endpoint.resend_failed(failure);
        Ok(true)
    }

    /// Whether an output is waiting, or is a dead letter.
    pub(crate) fn has_stored(&self, output: &Output) -> bool {
        let (index, id) = (self.index.lock(), self.id(Position::before(output)));
        index.has_stored(id) || index.backlogs.covers(&sender_of(output), id)
    }

    /// Puts outputs into their senders' queues, unless `inspect` rejects them. No log has them, so they are stored even beyond
    /// the budget.
    pub(crate) async fn enqueue(
        &self,
        outputs: &[Output],
        inspect: impl Fn(&Output) -> Result<(), Unfit>,
    ) -> Result<(), HubError> {
        let verdict = |output: &Output| inspect(output).map_or_else(Verdict::from, |()| Verdict::Wait(None));
        let verdicts: Vec<Verdict> = outputs.iter().map(verdict).collect();
        self.store(outputs, &verdicts).await
    }

    /// Stores and counts outputs, as their verdicts say. After an error, all of them must be sorted again.
    pub(crate) async fn store(&self, outputs: &[Output], verdicts: &[Verdict]) -> Result<(), HubError> {
        let endpoint = &self.progress.endpoint;
        let (mut slots, mut writes, mut bytes) = (Vec::new(), Vec::new(), 0);
        for (output, verdict) in outputs.iter().zip(verdicts) {
            let id = self.id(Position::before(output));
            let parked = match verdict {
                Verdict::Wait(failure) => {
                    let mut parked = Parked::held(output, self.devices.now_ms());
                    if let Some(failure) = failure {
                        parked.retry(failure, parked.parked_ms);
                    }
                    parked
                }
                Verdict::Dead(_) if mutant("a refused message isn't parked") => continue,
                Verdict::Dead(reason) => Parked::dead(output, reason, self.devices.now_ms()),
                Verdict::Defer | Verdict::Skip => continue,
            };
            let (write, slot) = self.write_new(id, parked);
            if !has_room_in_bulk(writes.len(), bytes + write.value.len()) {
                self.insert(std::mem::take(&mut writes), std::mem::take(&mut slots)).await?;
                bytes = 0;
            }
            bytes += write.value.len();
            writes.push(write);
            slots.push((id, slot));
        }
        if !writes.is_empty() {
            self.insert(writes, slots).await?;
        }
        if verdicts.iter().any(|verdict| matches!(verdict, Verdict::Defer)) {
            self.save_backlogs().await?;
        }
        for (output, verdict) in outputs.iter().zip(verdicts) {
            match verdict {
                Verdict::Wait(_) => endpoint.held(),
                Verdict::Defer => {}
                Verdict::Dead(reason) => {
                    endpoint.parked(&self.id(Position::before(output)).to_string(), reason)
                }
                Verdict::Skip => endpoint.skipped(),
            }
        }
        Ok(())
    }

    /// Copies the first outputs of a cursor into its sender's queue, as far as that has room, and returns their number. That is at
    /// least one. `failure` is that of the first output.
    pub(crate) async fn copy(
        &self,
        outputs: &[Output],
        mut failure: Option<Failure>,
    ) -> Result<usize, HubError> {
        self.claim_own_term().await?;
        let mut verdicts = Vec::new();
        for output in outputs {
            let verdict = self.reserve(&mut self.index.lock(), output, Verdict::Wait(None));
            if verdict.is_none() && !verdicts.is_empty() {
                break;
            }
            verdicts.push(Verdict::Wait(failure.take()));
        }
        self.store(outputs, &verdicts).await.map(|()| verdicts.len())
    }

    /// Moves a cursor past `messages` records that are delivered or parked. [`Parking::save_backlogs`] stores that. It fails, and
    /// moves nothing, if messages have left the log and their loss can't be stored.
    pub(crate) async fn move_cursor(
        &self,
        cursor: &Cursor,
        until: ParkedId,
        messages: u64,
    ) -> Result<(), HubError> {
        let (sender, start) = (cursor.sender.as_str(), cursor.start);
        let missing = self.index.lock().backlogs.missing(sender, start..until, messages);
        if missing > 0 {
            let (reader, from) = (reader_id(self.name()), Offset(start.offset));
            losses::record_of_sender(&*self.cluster, &reader, start.partition, sender, from, missing).await?;
        }
        self.index.lock().backlogs.remove(sender, start..until, messages);
        self.publish();
        Ok(())
    }

    /// Stores the loss of messages of a stalled backlog, unless that backlog has moved since. The log starts at `log_start`.
    pub(crate) async fn record_stalled_loss(
        &self,
        cursor: &Cursor,
        log_start: Offset,
        lost: u64,
    ) -> Result<(), HubError> {
        if lost == 0 || !self.index.lock().is_still_stalled(cursor) {
            return Ok(());
        }
        let (reader, partition) = (reader_id(self.name()), self.progress.partition);
        losses::record_of_sender(&*self.cluster, &reader, partition, &cursor.sender, log_start, lost).await?;
        self.index.lock().backlogs.forget_lost(&cursor.sender, lost);
        self.report();
        Ok(())
    }

    /// Writes the backlogs that have changed, and deletes the empty ones.
    pub(crate) async fn save_backlogs(&self) -> Result<(), HubError> {
        let _in_order = self.saving.lock().await;
        let unsaved = self.index.lock().backlogs.unsaved();
        let mut rest = &unsaved[..];
        while !rest.is_empty() {
            let (mut writes, mut bytes) = (Vec::new(), 0);
            for backlog in rest.iter().take(BULK_DOCUMENTS) {
                let key = format!("{}/{}", self.name(), guid_of(&[backlog.sender.as_str()]));
                let write =
                    BACKLOGS.operation(&key, Condition::upsert(), (!backlog.is_empty()).then_some(backlog));
                bytes += write.value.len();
                writes.push(write);
                if bytes >= BULK_BYTES {
                    break;
                }
            }
            let (written, later) = rest.split_at(writes.len());
            self.claim_own_term().await?;
            self.insert(writes, Vec::new()).await?;
            for backlog in written {
                self.index.lock().backlogs.saved(backlog);
            }
            self.room.notify_one();
            rest = later;
        }
        Ok(())
    }

    async fn insert(&self, writes: Vec<PutDocument>, slots: Vec<(ParkedId, Slot)>) -> Result<(), HubError> {
        let mut claim = Some(self.claim.lock().await).filter(|claim| claim.term != 0);
        let op = match &mut claim {
            None => bulk(writes),
            Some(claim) => {
                let guard = self.guard(claim).await?;
                Op::GuardedBulk(GuardedBulk::new(guard, writes.into_iter().map(Op::PutDocument)))
            }
        };
        let _shared = self.writers.read().await;
        let outcome = self.devices.change(self.progress.partition, op).await;
        if matches!(outcome, Err(AskError::Refused(_))) {
            // The next claim finds out whether there is a later leader.
            self.claimed.store(0, Ordering::Relaxed);
        }
        let replies = outcome.map_err(hub_error)?.replies;
        if let Some(claim) = &mut claim {
            claim.version = replies.first().map(|reply| reply.number);
        }
        if let Some(refusal) = replies.into_iter().find_map(|reply| reply.error) {
            return Err(HubError::Invalid(refusal.text));
        }
        slots.into_iter().for_each(|(id, slot)| self.index.lock().set(id, Some(slot)));
        self.update_budget();
        self.publish();
        Ok(())
    }

    /// The guard of the next insertion. The version is unknown until that insertion is answered.
    async fn guard(&self, claim: &mut Claim) -> Result<Op, HubError> {
        let (term, key) = (claim.term, self.claim_key(claim.term));
        self.acquire(claim, Term(term)).await?;
        if claim.version.is_none() {
            let (devices, partition) = (&*self.devices, self.progress.partition);
            let written = CLAIMS.write(devices, partition, &key, Condition::any(), Some(&term)).await;
            claim.version = written.map_err(hub_error)?;
        }
        let Some(version) = claim.version.take() else {
            self.claimed.store(0, Ordering::Relaxed);
            return Err(HubError::Unavailable(format!("the parked messages of {}", self.name())));
        };
        Ok(Op::PutDocument(CLAIMS.operation(&key, Condition::tag(version), Some(&term))))
    }

    /// Reads a document, and corrects the index.
    pub(crate) async fn get(&self, id: ParkedId) -> Result<Versioned<Parked>, HubError> {
        let _shared = self.writers.read().await;
        let key = id.key(self.name());
        let Versioned { version, value: stored } =
            PARKED.raw().get(&*self.devices, id.partition, &key).await.map_err(hub_error)?;
        let value: Option<Parked> = stored.as_ref().map(|stored| decode(&key, stored)).transpose()?;
        let slot = value.as_ref().zip(stored).map(|(parked, stored)| self.slot(parked, stored.len()));
        self.index.lock().set(id, slot);
        self.report();
        Ok(Versioned { version, value })
    }

    /// Applies changes. A document that somebody else has changed stays as it is. Returns whether all
    /// changes were applied.
    pub(crate) async fn change(&self, changes: Vec<Change>) -> Result<bool, HubError> {
        let (mut writes, mut slots) = (Vec::new(), Vec::new());
        for Change { id, version, parked } in changes {
            let (write, slot) = match parked {
                Some(mut parked) => {
                    let (write, slot) = self.write(id, Condition::tag(version), &mut parked);
                    (write, Some(slot))
                }
                None => (PARKED.operation(&id.key(self.name()), Condition::tag(version), None), None),
            };
            writes.push(write);
            slots.push((id, slot));
        }
        let (mut slots, mut is_complete) = (slots.into_iter(), true);
        while !writes.is_empty() {
            let op = bulk(take_bulk(&mut writes));
            let _shared = self.writers.read().await;
            let replies = self.devices.change(self.progress.partition, op).await.map_err(hub_error)?.replies;
            for (reply, (id, slot)) in replies.iter().zip(slots.by_ref()) {
                match reply.error {
                    None => self.index.lock().set(id, slot),
                    Some(_) => is_complete = false,
                }
            }
            self.update_budget();
            self.publish();
            self.room.notify_one();
            self.chores.notify_one();
        }
        Ok(is_complete)
    }

    fn publish(&self) {
        self.report();
        self.changed.notify_one();
    }

    /// Puts the counts of the index into the partition's report.
    fn report(&self) {
        let ((retrying, dead_letters, held_since_ms), bytes, budget) = {
            let index = self.index.lock();
            (index.counts(), index.used_bytes(), index.budget)
        };
        let mut report = self.progress.report.lock();
        report.retrying = retrying as u64;
        report.dead_letters = dead_letters as u64;
        report.dead_letter_bytes = bytes;
        report.dead_letter_budget = budget;
        report.held_since_ms = held_since_ms;
    }
}

/// Deletes the parked messages of the owners whose names start with `prefix`, as long as the current settings say `is_gone`.
/// Only versions that were read before that check are deleted, so a node that freezes spares the messages of a new owner.
pub(crate) async fn delete_all(
    devices: &dyn DeviceHub,
    partition: PartitionId,
    prefix: &str,
    is_gone: &(dyn Fn() -> bool + Sync),
) -> Result<(), HubError> {
    let table = PARKED.raw();
    let mut scan = table.scan(devices, partition, prefix).page_size(BULK_DOCUMENTS as u32);
    while let Some(page) = scan.next_page().await.map_err(hub_error)? {
        if page.is_empty() {
            continue;
        }
        devices.latest_settings().await?;
        if !is_gone() {
            break;
        }
        let deletions: Vec<PutDocument> = page
            .iter()
            .map(|entry| table.operation(&entry.key, Condition::tag(entry.version), None))
            .collect();
        devices.change(partition, bulk(deletions)).await.map_err(hub_error)?;
    }
    Ok(())
}

/// Whether an output deletes the retained message of its topic.
fn is_deletion(output: &Output) -> bool {
    let message = &output.message;
    matches!(message.origin, Origin::Topics) && is_retained(&message.record) && message.record.body.is_empty()
}

/// Whether a log entry with this many writes can take one more, with which it has this many bytes.
fn has_room_in_bulk(writes: usize, bytes: usize) -> bool {
    writes == 0 || (writes < BULK_DOCUMENTS && bytes <= BULK_BYTES)
}

/// Removes the writes of one log entry from the start of a list.
pub(super) fn take_bulk(writes: &mut Vec<PutDocument>) -> Vec<PutDocument> {
    let (mut count, mut bytes) = (0, 0);
    for write in writes.iter() {
        bytes += write.value.len();
        if !has_room_in_bulk(count, bytes) {
            break;
        }
        count += 1;
    }
    writes.drain(..count).collect()
}

fn bulk(writes: Vec<PutDocument>) -> Op {
    Op::bulk(writes.into_iter().map(Op::PutDocument))
}

//! [`Parking`], which stores the parked messages of one owner in a partition that this node leads.
//!
//! Invariants:
//! 1. The index has the result of each write that has been answered. Reading the documents again excludes writes, page by page.
//! 2. After [`Parking::claim`], a leader of an earlier term can't park anything.
//! 3. Backlogs change only under a claim. While it lasts, the index has their latest state.
//! 4. From the first claim on, each insertion needs the version that the previous one gave the claim's document. An insertion
//!    that has timed out therefore can't take effect after a later insertion.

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
use super::index::{Cursor, Index};
use super::settlement::Replayed;
use super::{CLAIMS, CODEC, Outline, PARKED, Parked, ParkedId, decode, key_prefix, sender_of};
use crate::failure::{Failure, Unfit};
use crate::owner_name::reader_id;
use crate::progress::PartitionProgress;

/// The most documents and bytes that one log entry changes. A larger document has an entry of its own.
pub(super) const BULK_DOCUMENTS: usize = 200;
const BULK_BYTES: usize = 1 << 20;
/// A new document leaves this much room for a longer reason.
const SPARE_BYTES: usize = 4 << 10;
/// The budget is this fraction of the partition's retention size, up to a limit, because each new leader reads all letters.
const RETENTION_DIVISOR: u64 = 10;
const BUDGET_MAX: u64 = 256 << 20;

/// The outputs of one step. Each list is in the order of the log.
#[derive(Default)]
pub(crate) struct Sorted {
    pub(crate) deliver: Vec<Output>,
    /// The outputs that are finished when [`Parking::store`] has written these documents and the backlogs.
    pub(crate) aside: Vec<Output>,
    documents: Vec<Parked>,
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
    /// Pauses the calls before a planned stop or leader transfer.
    pub(crate) calls: CallGate,
    /// Signals the scheduler that a message may have become due.
    pub(crate) changed: Notify,
    /// Signals the follower that there may be room again.
    pub(crate) room: Notify,
    /// Signals the scheduler that letters may be settled or completed.
    pub(crate) chores: Notify,
    pub(super) replayed: Mutex<Replayed>,
    /// The last letter that [`Parking::settle_left_out`] has checked.
    pub(super) last_checked: Mutex<Option<ParkedId>>,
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
        let index = Index::new(generation, budget(&*cluster, progress.partition));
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
            was_full: AtomicBool::new(false),
            changed: Notify::new(),
            room: Notify::new(),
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
        let mut scan = PARKED.raw().scan(&*self.devices, partition, &key_prefix(self.name()));
        let mut start = Bound::Unbounded;
        loop {
            let _alone = self.writers.write().await;
            let page = scan.next_page().await.map_err(hub_error)?;
            let mut index = self.index.lock();
            let Some(page) = page else { break index.remove_range((start, Bound::Unbounded)) };
            for entry in page {
                let Some(id) = ParkedId::of_key(partition, &entry.key) else { continue };
                let parked: Outline = decode(&entry.key, &entry.value)?;
                index.remove_range((start, Bound::Included(id)));
                index.insert(id, &parked, entry.value.len(), true);
                start = Bound::Excluded(id);
            }
        }
        self.maintain();
        self.publish();
        Ok(())
    }

    /// Forgets the senders that needn't wait apart any more, and follows a change of the retention size.
    pub(crate) fn maintain(&self) {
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

    /// The size up to which a document gets its output.
    fn document_bytes_max(&self) -> usize {
        let is_whole = self.devices.supports(Feature::WholeDeadLetters);
        (if is_whole { UNDELIVERED_BYTES_MAX } else { DOCUMENT_BYTES_MAX }) - SPARE_BYTES
    }

    /// The document with the output that it lacks, if there is exactly one output and it fits.
    pub(crate) fn completed(&self, parked: &Parked, outputs: &[Output]) -> Option<Parked> {
        let (None, [output]) = (&parked.output, outputs) else { return None };
        let whole = Parked { output: Some(output.clone()), ..parked.clone() };
        (CODEC.encode(&whole).len() <= self.document_bytes_max()).then_some(whole)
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
        self.changed.notify_one();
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
        let is_held = |index: &Index, output: &Output| {
            !index.is_empty() && index.holds(&sender_of(output), self.id(Position::before(output)))
        };
        let mut sorted = Sorted { deliver: outputs, ..Sorted::default() };
        let first =
            sorted.deliver.iter().position(|output| inspect(output).is_err() || is_held(&index, output));
        let Some(first) = first else { return sorted };
        index.budget = budget(&*self.cluster, self.progress.partition);
        let mut rest = sorted.deliver.split_off(first).into_iter();
        for output in rest.by_ref() {
            let unfit = inspect(&output).err();
            if unfit.is_none() && !is_held(&index, &output) {
                sorted.deliver.push(output);
            } else if self.place(&mut index, &output, unfit, &mut sorted.documents) {
                sorted.aside.push(output);
            } else {
                sorted.blocked.push(output);
                break;
            }
        }
        sorted.blocked.extend(rest);
        sorted
    }

    /// Gives an output a document, or a place in its sender's backlog. Returns false if neither has room.
    ///
    /// The output of a held sender waits in the log, unless that sender needs copies. A dead letter without room waits there too,
    /// once its sender is held.
    fn place(
        &self,
        index: &mut Index,
        output: &Output,
        unfit: Option<Unfit>,
        documents: &mut Vec<Parked>,
    ) -> bool {
        let (sender, id, now_ms) =
            (sender_of(output), self.id(Position::before(output)), self.devices.now_ms());
        let document = match unfit {
            _ if index.backlogs.covers(&sender, id) => None,
            Some(Unfit::Empty) => {
                self.progress.endpoint.skipped();
                return true;
            }
            Some(Unfit::Refused(reason)) => Some(Parked::dead(output, &reason, now_ms)),
            None if index.needs_copies(&sender) || index.contains(id) || index.backlogs.is_full() => {
                Some(Parked::held(output, index.take_cause(&sender, id), now_ms))
            }
            None => None,
        };
        if let Some(document) = document.filter(|document| index.reserve(id, document)) {
            documents.push(document);
            return true;
        }
        let is_deferred = index.holds(&sender, id) && index.defer(&sender, id);
        if is_deferred && is_deletion(output) {
            index.backlogs.note_deletion(&sender, id.offset);
        }
        is_deferred
    }

    /// Stores what [`Parking::sort`] has taken out. After an error, all of that must be sorted again.
    pub(crate) async fn store(&self, sorted: &mut Sorted) -> Result<(), HubError> {
        if sorted.aside.is_empty() {
            return Ok(());
        }
        self.add(std::mem::take(&mut sorted.documents)).await?;
        self.save_backlogs().await
    }

    /// Makes an output a dead letter. Returns false if it has no room, and must stay in the log.
    pub(crate) async fn park(&self, output: &Output, reason: &str) -> Result<bool, HubError> {
        self.update_budget();
        let letter = Parked::dead(output, reason, self.devices.now_ms());
        if !self.index.lock().reserve(self.id(Position::before(output)), &letter) {
            return Ok(false);
        }
        self.add(vec![letter]).await.map(|()| true)
    }

    /// Makes outputs dead letters, even beyond the budget.
    pub(crate) async fn park_all(&self, outputs: &[Output], reason: &str) -> Result<(), HubError> {
        self.enqueue(outputs, |_| Err(Unfit::Refused(reason.to_owned()))).await
    }

    /// Puts outputs into their senders' queues, unless `inspect` rejects them. No log has them, so they are stored even beyond
    /// the budget.
    pub(crate) async fn enqueue(
        &self,
        outputs: &[Output],
        inspect: impl Fn(&Output) -> Result<(), Unfit>,
    ) -> Result<(), HubError> {
        let (mut documents, now_ms) = (Vec::new(), self.devices.now_ms());
        for output in outputs {
            match inspect(output) {
                Ok(()) => documents.push(Parked::held(output, None, now_ms)),
                Err(Unfit::Refused(reason)) => documents.push(Parked::dead(output, &reason, now_ms)),
                Err(Unfit::Empty) => self.progress.endpoint.skipped(),
            }
        }
        self.add(documents).await
    }

    /// Copies the first outputs of a cursor into its sender's queue, as far as that has room, and returns their number. That is at
    /// least one. `failure` is that of the first output.
    pub(crate) async fn copy(
        &self,
        outputs: &[Output],
        mut failure: Option<Failure>,
    ) -> Result<usize, HubError> {
        self.claim_own_term().await?;
        let mut copies = Vec::new();
        for output in outputs {
            let copy = Parked::held(output, failure.take(), self.devices.now_ms());
            if !self.index.lock().reserve(self.id(Position::before(output)), &copy) && !copies.is_empty() {
                break;
            }
            copies.push(copy);
        }
        let count = copies.len();
        self.add(copies).await.map(|()| count)
    }

    /// Whether an output is waiting, or is a dead letter.
    pub(crate) fn has_stored(&self, output: &Output) -> bool {
        let (index, id) = (self.index.lock(), self.id(Position::before(output)));
        index.has_stored(id) || index.backlogs.covers(&sender_of(output), id)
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
        let (reader, partition) = (reader_id(self.name()), self.progress.partition);
        let has_moved = self.index.lock().backlogs.start_of(&cursor.sender, partition) != Some(cursor.start);
        if lost == 0 || has_moved || !self.index.lock().is_stalled(&cursor.sender) {
            return Ok(());
        }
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
            let writes = first_bulk(rest.iter().map(|backlog| {
                let key = format!("{}/{}", self.name(), guid_of(&[backlog.sender.as_str()]));
                BACKLOGS.operation(&key, Condition::upsert(), (!backlog.is_empty()).then_some(backlog))
            }));
            let (written, later) = rest.split_at(writes.len());
            self.claim_own_term().await?;
            self.write(writes, &[], true).await?;
            written.iter().for_each(|backlog| self.index.lock().backlogs.saved(backlog));
            self.publish();
            rest = later;
        }
        Ok(())
    }

    /// Writes new documents, and counts them.
    async fn add(&self, mut documents: Vec<Parked>) -> Result<(), HubError> {
        documents.retain(|parked| parked.is_held || !mutant("a refused message isn't parked"));
        let new = |parked: Parked| {
            let id = self.id(Position { index: parked.index, ..Position::at(parked.offset.unwrap_or(0)) });
            Change { id, version: 0, parked: Some(parked) }
        };
        let mut changes: Vec<Change> = documents.into_iter().map(new).collect();
        self.apply(&mut changes, true).await?;
        for change in changes {
            match change.parked.filter(|parked| !parked.is_held) {
                Some(letter) => self.progress.endpoint.parked(&change.id.to_string(), &letter.reason),
                None => self.progress.endpoint.held(),
            }
        }
        Ok(())
    }

    /// Applies changes. A document that somebody else has changed stays as it is. Returns whether all changes were applied.
    pub(crate) async fn change(&self, mut changes: Vec<Change>) -> Result<bool, HubError> {
        self.apply(&mut changes, false).await
    }

    async fn apply(&self, mut changes: &mut [Change], are_new: bool) -> Result<bool, HubError> {
        let mut is_complete = true;
        while !changes.is_empty() {
            let writes = first_bulk(changes.iter_mut().map(|change| self.encode(change, are_new)));
            let (written, later) = std::mem::take(&mut changes).split_at_mut(writes.len());
            is_complete &= self.write(writes, written, are_new).await?;
            self.publish();
            changes = later;
        }
        Ok(is_complete)
    }

    /// A new document that is too large loses its output.
    fn encode(&self, change: &mut Change, is_new: bool) -> PutDocument {
        let key = change.id.key(self.name());
        let condition = || if is_new { Condition::upsert() } else { Condition::tag(change.version) };
        let Some(parked) = &mut change.parked else { return PARKED.operation(&key, condition(), None) };
        parked.generation = Some(self.generation).filter(|generation| *generation != 0);
        let whole = PARKED.operation(&key, condition(), Some(parked));
        if !is_new || whole.value.len() <= self.document_bytes_max() {
            return whole;
        }
        parked.output = None;
        PARKED.operation(&key, condition(), Some(parked))
    }

    /// Makes one log entry, and puts the results of its `changes` into the index. Returns whether all writes were applied.
    /// An insertion is guarded by the claim, if there is any, and fails unless it is complete.
    async fn write(
        &self,
        writes: Vec<PutDocument>,
        changes: &[Change],
        is_insertion: bool,
    ) -> Result<bool, HubError> {
        let sizes: Vec<usize> = writes.iter().map(|write| write.value.len()).collect();
        let mut claim =
            if is_insertion { Some(self.claim.lock().await).filter(|claim| claim.term != 0) } else { None };
        let op = match &mut claim {
            None => bulk(writes),
            Some(claim) => Op::GuardedBulk(GuardedBulk::new(
                self.guard(claim).await?,
                writes.into_iter().map(Op::PutDocument),
            )),
        };
        let _shared = self.writers.read().await;
        let outcome = self.devices.change(self.progress.partition, op).await;
        if is_insertion && matches!(outcome, Err(AskError::Refused(_))) {
            // The next claim finds out whether there is a later leader.
            self.claimed.store(0, Ordering::Relaxed);
        }
        let replies = outcome.map_err(hub_error)?.replies;
        if let Some(claim) = &mut claim {
            claim.version = replies.first().map(|reply| reply.number);
        }
        let refusal = replies.iter().find_map(|reply| reply.error.as_ref());
        if let Some(refusal) = refusal.filter(|_| is_insertion) {
            return Err(HubError::Invalid(refusal.text.clone()));
        }
        let mut index = self.index.lock();
        for (at, Change { id, parked, .. }) in changes.iter().enumerate() {
            match parked {
                _ if !is_insertion && replies.get(at).is_none_or(|reply| reply.error.is_some()) => {}
                Some(parked) => index.insert(*id, parked, sizes[at], true),
                None => index.remove(*id),
            }
        }
        Ok(refusal.is_none())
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
        match value.as_ref().zip(stored) {
            Some((parked, stored)) => self.index.lock().insert(id, parked, stored.len(), true),
            None => self.index.lock().remove(id),
        }
        self.report();
        Ok(Versioned { version, value })
    }

    /// Tells everybody that documents have changed.
    fn publish(&self) {
        self.update_budget();
        self.report();
        [&self.changed, &self.room, &self.chores].into_iter().for_each(Notify::notify_one);
    }

    /// Puts the counts of the index into the partition's report.
    fn report(&self) {
        let index = self.index.lock();
        let mut report = self.progress.report.lock();
        (report.retrying, report.dead_letters, report.held_since_ms) = index.counts();
        (report.dead_letter_bytes, report.dead_letter_budget) = (index.used_bytes(), index.budget);
    }
}

/// The bytes of dead letters and copied messages that one owner can have in a partition.
pub(crate) fn budget(cluster: &dyn Cluster, partition: PartitionId) -> u64 {
    let settings = cluster.devices().settings();
    let stream = settings.streams().iter().find(|stream| stream.partition_ids().any(|id| id == partition));
    let own_bytes = stream.and_then(|stream| stream.retention.bytes);
    let bytes = own_bytes.or_else(|| cluster.hub().metadata().retention.map(|(_, bytes)| bytes));
    bytes.map_or(BUDGET_MAX, |bytes| (bytes / RETENTION_DIVISOR).clamp(1, BUDGET_MAX))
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
pub(super) fn is_deletion(output: &Output) -> bool {
    let message = &output.message;
    matches!(message.origin, Origin::Topics) && is_retained(&message.record) && message.record.body.is_empty()
}

/// The first writes, as far as they fit into one log entry.
pub(super) fn first_bulk(writes: impl IntoIterator<Item = PutDocument>) -> Vec<PutDocument> {
    let (mut count, mut bytes) = (0, 0);
    let fits = |write: &PutDocument| {
        (count, bytes) = (count + 1, bytes + write.value.len());
        count == 1 || bytes <= BULK_BYTES
    };
    writes.into_iter().take(BULK_DOCUMENTS).take_while(fits).collect()
}

fn bulk(writes: Vec<PutDocument>) -> Op {
    Op::bulk(writes.into_iter().map(Op::PutDocument))
}

//! [`Parking`], which stores the parked messages of one owner in a partition that this node leads.
//!
//! Invariants:
//! 1. The index has the result of each write that has been answered. Reading the documents again excludes writes, page by page.
//! 2. After [`Parking::claim`], a leader of an earlier term can't park anything.
//! 3. Backlogs change only under a claim. While it lasts, the index has their latest state.
//! 4. From the first claim on, each insertion needs the version that the previous one gave the claim's document. An insertion
//!    that has timed out therefore can't take effect after a later insertion.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fleetline_devices::{Condition, GuardedBulk, Op, PutDocument};
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::grid::guid_of;
use fleetline_hub::stream::HubError;
use fleetline_routes::{Origin, Output, Position};
use fleetline_runtime::documents::{Versioned, hub_error};
use fleetline_runtime::open_calls::CallGate;
use fleetline_topics::message::is_retained;
use fleetline_types::{Offset, PartitionId, Term, mutant};
use parking_lot::Mutex;
use tokio::sync::{Notify, RwLock};

use super::backlog::BACKLOGS;
use super::index::{Cursor, Index, Room, Slot, State};
use super::recent_senders::RecentSenders;
use super::slow_calls::SlowCalls;
use super::{CLAIMS, PARKED, Parked, ParkedId, key_prefix, sender_of};
use crate::failure::{Failure, Unfit};
use crate::progress::PartitionProgress;

/// The most documents and bytes that one log entry changes.
pub(super) const BULK_DOCUMENTS: usize = 200;
const BULK_BYTES: usize = 1 << 20;

/// The handling of an output that isn't sent with those of other senders.
pub(crate) enum Verdict {
    /// It waits in its sender's queue. It may have failed already.
    Wait(Option<Failure>),
    /// It waits in the log, as a part of its sender's backlog.
    Defer,
    /// It becomes a dead letter with this reason.
    Dead(String),
    Skip,
    Drop,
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

/// The handling of a dead letter that has no room and wouldn't be dropped.
#[derive(Clone, Copy)]
pub(crate) enum WhenFull {
    Stop,
    Drop,
    Store,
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
        devices: Arc<dyn DeviceHub>,
        progress: Arc<PartitionProgress>,
        calls: CallGate,
    ) -> Arc<Parking> {
        Arc::new(Parking {
            calls,
            devices,
            progress,
            index: Mutex::default(),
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

    fn name(&self) -> &str {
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
        let mut scan = PARKED.scan(&*self.devices, partition, &key_prefix(self.name()));
        let mut start = Bound::Unbounded;
        loop {
            let _alone = self.writers.write().await;
            let Some(page) = scan.next_page().await.map_err(hub_error)? else {
                self.index.lock().set_range((start, Bound::Unbounded), Vec::new());
                break;
            };
            let slots: Vec<(ParkedId, Slot)> = page
                .iter()
                .filter_map(|entry| {
                    Some((ParkedId::of_key(partition, &entry.key)?, Slot::stored(&entry.value)))
                })
                .collect();
            if let Some(last) = slots.last().map(|(id, _)| *id) {
                self.index.lock().set_range((start, Bound::Included(last)), slots);
                start = Bound::Excluded(last);
            }
        }
        self.index.lock().prune();
        self.publish();
        self.room.notify_one();
        Ok(())
    }

    /// Reads the documents again, and deletes the expired dead letters.
    pub(crate) async fn maintain(&self, ends_pauses: bool) -> Result<(), HubError> {
        let next = self.progress.report.lock().next.unwrap_or(0);
        self.slow_calls.prune(|offset, sender| offset >= next || self.index.lock().has_any(sender));
        if self.index.lock().is_empty() {
            return Ok(());
        }
        self.load().await?;
        if ends_pauses {
            self.index.lock().end_pauses();
        }
        let now_ms = self.devices.now_ms();
        let expired = self.index.lock().expired(now_ms);
        for id in expired {
            let Versioned { version, value } = self.get(id).await?;
            if value.and_then(|parked| parked.expiry_ms()).is_some_and(|expiry_ms| expiry_ms <= now_ms) {
                self.change(vec![Change { id, version, parked: None }]).await?;
                tracing::info!(endpoint = self.name(), %id, "a dead letter has expired");
            }
        }
        Ok(())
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
        if self.passed.swap(next.0, Ordering::Relaxed) != next.0 && self.index.lock().has_waiting() {
            self.changed.notify_one();
        }
    }

    pub(crate) fn passed(&self) -> u64 {
        self.passed.load(Ordering::Relaxed)
    }

    /// Makes [`Parking::sort`] take a sender's outputs out, from this output on. `cause` is the failure of that output.
    pub(crate) fn hold(&self, sender: &str, from: Position, cause: Option<Failure>) {
        self.index.lock().hold(sender, self.id(from), cause);
    }

    pub(crate) fn room_for_dead(&self, sender: &str) -> Room {
        let accepted_ms = self.progress.endpoint.recently_accepted_ms();
        self.index.lock().room_for_dead(sender, accepted_ms)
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
    fn place(&self, index: &mut Index, output: &Output, verdict: Verdict) -> Option<Verdict> {
        let (sender, id) = (sender_of(output), self.id(Position::before(output)));
        if !index.backlogs.covers(&sender, id) {
            if !matches!(verdict, Verdict::Wait(_)) {
                return self.reserve(index, output, verdict);
            }
            if index.needs_copies(&sender) || index.contains(id) || index.backlogs.is_full() {
                let verdict = Verdict::Wait(index.take_cause(&sender, id));
                if let Some(reserved) = self.reserve(index, output, verdict) {
                    return Some(reserved);
                }
            }
        }
        let is_added = index.backlogs.add(&sender, id);
        if is_deletion(output) {
            index.backlogs.note_deletion(&sender, id.offset);
        }
        is_added.then_some(Verdict::Defer)
    }

    /// Applies the sender's quota to a verdict. `None` if the output has no room.
    fn reserve(&self, index: &mut Index, output: &Output, verdict: Verdict) -> Option<Verdict> {
        let (sender, id) = (sender_of(output), self.id(Position::before(output)));
        let accepted_ms = self.progress.endpoint.recently_accepted_ms();
        let (state, room) = match verdict {
            Verdict::Wait(_) => (State::Held, index.room_for_held(&sender)),
            Verdict::Dead(_) => (State::Dead, index.room_for_dead(&sender, accepted_ms)),
            Verdict::Defer | Verdict::Skip | Verdict::Drop => return Some(verdict),
        };
        if room == Room::Free || index.contains(id) {
            index.set(id, Some(Slot::reserved(&sender, output, state, self.devices.now_ms())));
            return Some(verdict);
        }
        (room == Room::Drop).then_some(Verdict::Drop)
    }

    /// Makes an output a dead letter. Returns false if it has no room, and must stay in the log.
    pub(crate) async fn park(
        &self,
        output: &Output,
        reason: &str,
        when_full: WhenFull,
    ) -> Result<bool, HubError> {
        let dead = || Verdict::Dead(reason.to_owned());
        let reserved = self.reserve(&mut self.index.lock(), output, dead());
        let verdict = match (reserved, when_full) {
            (Some(Verdict::Drop) | None, WhenFull::Store) => dead(),
            (Some(verdict), _) => verdict,
            (None, WhenFull::Drop) => Verdict::Drop,
            (None, WhenFull::Stop) => return Ok(false),
        };
        self.store(std::slice::from_ref(output), &[verdict]).await.map(|()| true)
    }

    /// Makes outputs dead letters for an owner that never waits for room. Those without room are dropped and counted.
    pub(crate) async fn park_all(&self, outputs: &[Output], reason: &str) -> Result<(), HubError> {
        let now_ms = self.devices.now_ms();
        let reserve = |output: &Output| {
            let (sender, id) = (sender_of(output), self.id(Position::before(output)));
            let mut index = self.index.lock();
            if !index.contains(id) && !index.has_shared_room(&sender) {
                return Verdict::Drop;
            }
            index.set(id, Some(Slot::reserved(&sender, output, State::Dead, now_ms)));
            Verdict::Dead(reason.to_owned())
        };
        let verdicts: Vec<Verdict> = outputs.iter().map(reserve).collect();
        self.store(outputs, &verdicts).await
    }

    /// Parks an output that is retried while its sender's later messages go on. It shares the quota of dead letters. Returns
    /// false if it has no room.
    pub(crate) async fn set_aside(&self, output: &Output, failure: &Failure) -> Result<bool, HubError> {
        if self.room_for_dead(&sender_of(output)) != Room::Free {
            return Ok(false);
        }
        let (id, now_ms) = (self.id(Position::before(output)), self.devices.now_ms());
        let mut parked = Parked::new(output, now_ms);
        parked.retry(failure, now_ms);
        let write = PARKED.operation(&id.key(self.name()), Condition::upsert(), Some(&parked));
        self.insert(vec![write], vec![(id, Slot::stored(&parked))]).await?;
        self.progress.endpoint.held();
        self.progress.endpoint.resend_failed(failure);
        Ok(true)
    }

    /// Whether an output is waiting, or is a dead letter.
    pub(crate) fn has_stored(&self, output: &Output) -> bool {
        let (index, id) = (self.index.lock(), self.id(Position::before(output)));
        index.has_stored(id) || index.backlogs.covers(&sender_of(output), id)
    }

    /// Puts outputs into their senders' queues, unless `inspect` rejects them. Those without room are dropped and counted.
    pub(crate) async fn enqueue(
        &self,
        outputs: &[Output],
        inspect: impl Fn(&Output) -> Result<(), Unfit>,
    ) -> Result<(), HubError> {
        let mut verdicts = Vec::with_capacity(outputs.len());
        for output in outputs {
            let verdict = inspect(output).map_or_else(Verdict::from, |()| Verdict::Wait(None));
            verdicts.push(self.reserve(&mut self.index.lock(), output, verdict).unwrap_or(Verdict::Drop));
        }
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
                Verdict::Defer | Verdict::Skip | Verdict::Drop => continue,
            };
            let write = PARKED.operation(&id.key(self.name()), Condition::upsert(), Some(&parked));
            bytes += write.value.len();
            writes.push(write);
            slots.push((id, Slot::stored(&parked)));
            if writes.len() >= BULK_DOCUMENTS || bytes >= BULK_BYTES {
                self.insert(std::mem::take(&mut writes), std::mem::take(&mut slots)).await?;
                bytes = 0;
            }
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
                Verdict::Drop => endpoint.dropped(&sender_of(output)),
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

    /// Moves a cursor past `messages` records that are delivered or parked. [`Parking::save_backlogs`] stores that.
    pub(crate) fn move_cursor(&self, cursor: &Cursor, until: ParkedId, messages: u64) {
        let lost = self.index.lock().backlogs.remove(&cursor.sender, cursor.start..until, messages);
        if lost > 0 {
            self.progress.lost(lost);
        }
        self.publish();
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
        let stored =
            PARKED.get(&*self.devices, id.partition, &id.key(self.name())).await.map_err(hub_error)?;
        self.index.lock().set(id, stored.value.as_ref().map(Slot::stored));
        self.report();
        Ok(stored)
    }

    /// Applies changes. A document that somebody else has changed stays as it is. Returns whether all
    /// changes were applied.
    pub(crate) async fn change(&self, changes: Vec<Change>) -> Result<bool, HubError> {
        let mut is_complete = true;
        for changes in changes.chunks(BULK_DOCUMENTS) {
            is_complete &= self.change_at_once(changes).await?;
        }
        Ok(is_complete)
    }

    async fn change_at_once(&self, changes: &[Change]) -> Result<bool, HubError> {
        let write = |change: &Change| {
            PARKED.operation(
                &change.id.key(self.name()),
                Condition::tag(change.version),
                change.parked.as_ref(),
            )
        };
        let op = bulk(changes.iter().map(write).collect());
        let _shared = self.writers.read().await;
        let replies = self.devices.change(self.progress.partition, op).await.map_err(hub_error)?.replies;
        for (change, _) in changes.iter().zip(&replies).filter(|(_, reply)| reply.error.is_none()) {
            self.index.lock().set(change.id, change.parked.as_ref().map(Slot::stored));
        }
        self.publish();
        self.room.notify_one();
        Ok(replies.iter().all(|reply| reply.error.is_none()))
    }

    fn publish(&self) {
        self.report();
        self.changed.notify_one();
    }

    /// Puts the counts of the index into the partition's report.
    fn report(&self) {
        let (retrying, dead_letters, held_since_ms) = self.index.lock().counts();
        let mut report = self.progress.report.lock();
        report.retrying = retrying as u64;
        report.dead_letters = dead_letters as u64;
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

fn bulk(writes: Vec<PutDocument>) -> Op {
    Op::bulk(writes.into_iter().map(Op::PutDocument))
}

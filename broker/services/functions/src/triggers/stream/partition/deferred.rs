//! At a full budget of dead letters, defers the records of the senders that would need more room. The other senders continue.
//!
//! A sender is *stopped* by a record that should become a dead letter, or by a rejected output. Such an output is stored beyond the
//! budget, because its invocation has taken effect. The checkpoint passes the sender's later records, which form its backlog
//! (`backlogs.rs`). The run reads them again between its batches: those of all running senders together, and now and then the first
//! record of a stopped sender.
//!
//! Invariants:
//! 1. The document includes a deferred record before the checkpoint passes it.
//! 2. A deferred record runs only after the stored checkpoint has passed it. Its changes are in the entry that removes it from its
//!    backlog, so they are applied exactly once.
//! 3. Each write depends on the document's version. A run rewrites or creates the document, and then confirms its claim, before it
//!    relies on that version. So its predecessor can change nothing from then on.
//!
//! The whole partition waits below feature level 6, and if no further sender can get a backlog.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::{Condition, ErrorReply, GuardedBulk, Op};
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::stream::HubError;
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::losses;
use fleetline_runtime::page::Page;
use fleetline_runtime::readers::{ReaderId, ReaderKind};
use fleetline_runtime::retry::is_transient;
use fleetline_types::{Feature, Offset};
use futures::future::maybe_done;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use super::{Ended, Progress, Run};
use crate::bindings::records::StreamRecord;
use crate::triggers::stream::backlogs::{BACKLOGS, Backlogs, LetterId, SenderId, sender_id};
use crate::triggers::stream::batch::{RecordBatch, wanted_records};
use crate::triggers::stream::commit::errors;

/// How often a run with backlogs looks for room in the budget. It tries a stopped sender at most so often.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time in which the stopped senders get one attempt each, if they are few.
const ROUND_TIME: Duration = Duration::from_secs(10);
/// The pause after a failed attempt is at least this multiple of its duration, so timeouts leave time for the other senders.
const PAUSE_FACTOR: u32 = 9;
/// The smallest read of the backlogs. Reads grow while they contain few deferred records.
const READ_BYTES_MIN: u64 = 16 << 10;

/// The document, as this run has last written it.
#[derive(Default)]
pub(super) struct Deferred {
    /// Its version is 0 if it doesn't exist.
    stored: Mutex<(u64, Arc<Backlogs>)>,
    changed: Notify,
}

impl Deferred {
    pub(super) fn backlogs(&self) -> Arc<Backlogs> {
        self.stored.lock().1.clone()
    }

    fn copy(&self) -> Backlogs {
        Backlogs::clone(&self.backlogs())
    }

    fn version(&self) -> u64 {
        self.stored.lock().0
    }

    fn set(&self, version: u64, backlogs: Backlogs) {
        *self.stored.lock() = (version, Arc::new(backlogs));
        self.changed.notify_one();
    }
}

/// When and how the run next reads its backlogs.
pub(super) struct Schedule {
    due: Instant,
    /// When the next stopped sender may be tried, and which was tried last.
    retry_at: Instant,
    last_tried: SenderId,
    read_bytes: u64,
}

impl Schedule {
    pub(super) fn new() -> Schedule {
        let now = Instant::now();
        Schedule { due: now, retry_at: now, last_tried: 0, read_bytes: READ_BYTES_MIN }
    }
}

impl Run {
    /// Takes over the backlogs. Call this before reading the keyed state, which the previous run can change until then.
    pub(super) async fn load_backlogs(&self) -> Result<(), HubError> {
        let (devices, key) = (&*self.function.core.devices, self.function.backlogs_key());
        if !devices.supports(Feature::WholeDeadLetters) {
            return Ok(());
        }
        let found = BACKLOGS.get(devices, self.partition, &key).await.map_err(hub_error)?;
        let Some(backlogs) = found.value else {
            self.deferred.set(0, Backlogs::default());
            return Ok(());
        };
        let kept = Some(&backlogs).filter(|backlogs| !backlogs.is_empty());
        let written =
            BACKLOGS.write(devices, self.partition, &key, Condition::tag(found.version), kept).await;
        let changed =
            || HubError::Unavailable("the function's waiting senders, which have changed".to_owned());
        let version = written.map_err(hub_error)?.ok_or_else(changed)?;
        self.owner().check_claim().await?;
        self.deferred.set(version, backlogs);
        Ok(())
    }

    /// Adapts the backlogs to the checkpoint that the claim has found.
    pub(super) async fn start_backlogs(&self, checkpoint: u64) -> Result<(), Ended> {
        let mut backlogs = self.deferred.copy();
        backlogs.start_at(checkpoint);
        self.write_backlogs(backlogs, Vec::new()).await.map(drop)
    }

    /// Creates the document if it is missing. Returns false if the feature level or the partition's limit of documents prevents that.
    async fn create_document(&self) -> Result<bool, Ended> {
        let (devices, key) = (&*self.function.core.devices, self.function.backlogs_key());
        if self.deferred.version() != 0 {
            return Ok(true);
        }
        if !devices.supports(Feature::WholeDeadLetters) {
            return Ok(false);
        }
        let empty = Backlogs::default();
        match BACKLOGS.write(devices, self.partition, &key, Condition::absent(), Some(&empty)).await {
            Ok(Some(version)) if self.owner().check_claim().await.is_ok() => {
                self.deferred.set(version, empty)
            }
            Err(AskError::Refused(_)) => return Ok(false),
            _ => return Err(Ended::Fenced),
        }
        Ok(true)
    }

    /// Stores the backlogs and `changes` in one entry, and returns the changes that the hub has rejected. After an unknown outcome, the
    /// next claim finds out where to continue.
    async fn write_backlogs(
        &self,
        mut backlogs: Backlogs,
        changes: Vec<Op>,
    ) -> Result<Vec<(usize, ErrorReply)>, Ended> {
        backlogs.prune();
        if changes.is_empty() && backlogs == *self.deferred.backlogs() {
            return Ok(Vec::new());
        }
        let core = &self.function.core;
        let kept = Some(&backlogs).filter(|backlogs| !backlogs.is_empty());
        let unchanged = Condition::tag(self.deferred.version());
        let guard = Op::PutDocument(BACKLOGS.operation(&self.function.backlogs_key(), unchanged, kept));
        let bulk = Op::GuardedBulk(GuardedBulk::new(guard, changes));
        let mut retry = core.retry();
        loop {
            match core.devices.change(self.partition, bulk.clone()).await {
                Ok(mut reply) if !reply.replies.is_empty() => {
                    self.deferred.set(reply.replies.remove(0).number, backlogs);
                    return Ok(errors(reply));
                }
                Err(AskError::Hub(error)) if error.is_definite() && is_transient(&error) => {}
                other => {
                    let error = other.err();
                    tracing::debug!(partition = %self.partition, ?error, "the waiting senders are left for the next claim");
                    return Err(Ended::Fenced);
                }
            }
            if !self.stop.clone().sleep(retry.next_delay()).await {
                return Err(Ended::Released);
            }
        }
    }

    fn sender_id_of(&self, record: &StreamRecord) -> SenderId {
        sender_id(&self.function.sender_of(record))
    }

    /// Moves the records of waiting senders from a batch to their backlogs.
    pub(super) async fn defer_later_records(&self, records: &mut Vec<StreamRecord>) -> Result<(), Ended> {
        if self.deferred.backlogs().is_empty() {
            return Ok(());
        }
        let mut backlogs = self.deferred.copy();
        records.retain(|record| {
            let backlog = backlogs.by_sender.get_mut(&self.sender_id_of(record));
            backlog.map(|backlog| backlog.extend(record.offset)).is_none()
        });
        self.write_backlogs(backlogs, Vec::new()).await.map(drop)
    }

    /// Stops a sender at its failed record. Its earlier records are processed. Returns false if it can't get a backlog.
    pub(super) async fn stop_at(&self, record: &StreamRecord) -> Result<bool, Ended> {
        let mut backlogs = self.deferred.copy();
        let Some(backlog) = backlogs.open(self.sender_id_of(record)) else { return Ok(false) };
        backlog.extend(record.offset);
        (backlog.first, backlog.has_failed) = (record.offset, true);
        self.store_stopped(backlogs).await
    }

    async fn store_stopped(&self, backlogs: Backlogs) -> Result<bool, Ended> {
        if !self.create_document().await? {
            return Ok(false);
        }
        self.write_backlogs(backlogs, Vec::new()).await.map(|_| true)
    }

    /// If the budget is full, stops the senders whose outputs were rejected in the last batch. If that is impossible, this waits.
    pub(super) async fn stop_rejected_senders(&self, progress: &mut Progress) -> Result<(), Ended> {
        let rejections = self.dead_letters.take_rejections();
        if rejections.is_empty() {
            progress.separates_senders = progress.separates_senders && !self.dead_letters.has_room();
            return Ok(());
        }
        // The outputs of an invocation with several senders don't show their cause.
        progress.separates_senders = rejections.keys().all(Option::is_none) && !self.dead_letters.has_room();
        let function = &self.function;
        let mut report = function.core.outages.waits(&function.app.name, &function.spec.name);
        while !self.dead_letters.has_room() && !self.stop_at_letters(&rejections).await? {
            report.failed(self.dead_letters.describe_full_budget());
            self.wait_for_room(progress).await?;
        }
        Ok(())
    }

    async fn stop_at_letters(
        &self,
        rejections: &BTreeMap<Option<SenderId>, LetterId>,
    ) -> Result<bool, Ended> {
        let mut backlogs = self.deferred.copy();
        for (sender, letter) in rejections {
            let Some(sender) = sender else { continue };
            let Some(backlog) = backlogs.open(*sender) else { return Ok(false) };
            backlog.letter = Some(*letter);
        }
        self.store_stopped(backlogs).await
    }

    /// Returns when the budget may have room again. Resent dead letters are processed meanwhile.
    pub(super) async fn wait_for_room(&self, progress: &mut Progress) -> Result<(), Ended> {
        let waiting = self.dead_letters.wait_for_room(self.stop.clone());
        let continues = self.resend_during(waiting, &mut progress.state, &mut progress.resent).await?;
        if continues { Ok(()) } else { Err(Ended::Released) }
    }

    /// Processes backlogs and resent dead letters until `reading` has finished. The backlogs get a turn for each batch.
    pub(super) async fn catch_up_during<T>(
        &self,
        reading: impl Future<Output = T>,
        progress: &mut Progress,
    ) -> Result<T, Ended> {
        let mut reading = pin!(maybe_done(reading));
        loop {
            let due = (!self.deferred.backlogs().is_empty()).then_some(progress.schedule.due);
            let waiting = async {
                match due {
                    Some(due) => tokio::select! {
                        biased;
                        () = &mut reading => {}
                        () = sleep_until(due) => {}
                    },
                    None => (&mut reading).await,
                }
            };
            self.resend_during(waiting, &mut progress.state, &mut progress.resent).await?;
            if due.is_some_and(|due| due <= Instant::now()) && !self.stop.is_set() {
                let mut step = Box::pin(self.catch_up(progress));
                // The read goes on meanwhile, because it may hold something that the step needs.
                tokio::select! {
                    outcome = &mut step => outcome?,
                    () = &mut reading => (&mut step).await?,
                }
            }
            if let Some(output) = reading.as_mut().take_output() {
                return Ok(output);
            }
        }
    }

    /// Processes one batch of deferred records, or tries one stopped sender.
    async fn catch_up(&self, progress: &mut Progress) -> Result<(), Ended> {
        let (started, longest) = (Instant::now(), self.function.core.options.backoff.1);
        let interval = CHECK_INTERVAL.min(longest);
        progress.schedule.due = started + interval;
        if !self.dead_letters.is_loaded() {
            return Ok(());
        }
        let (before, has_room) = (self.deferred.backlogs(), self.dead_letters.has_room());
        let (mut backlogs, mut tried) = (self.deferred.copy(), None);
        if has_room {
            backlogs.by_sender.values_mut().for_each(|backlog| backlog.letter = None);
        } else {
            // When there is room again, this evidence may be old.
            progress.suspects.forget_proof();
            if started >= progress.schedule.retry_at {
                tried = backlogs.next_stopped(progress.schedule.last_tried);
            }
        }
        if let Some(backlog) = tried.and_then(|sender| backlogs.by_sender.get_mut(&sender))
            && let Some(letter) = backlog.letter
            && self.dead_letters.is_gone(letter).await
        {
            backlog.letter = None;
        }
        let senders = backlogs.select(progress.position, |sender, backlog| match tried {
            Some(tried) => sender == tried,
            None => has_room || !backlog.is_stopped(),
        });
        self.write_backlogs(backlogs, Vec::new()).await?;
        let bytes = if tried.is_some() { 1 } else { progress.schedule.read_bytes };
        self.process_backlogs(&senders, bytes, progress).await?;

        let (after, schedule, now) = (self.deferred.backlogs(), &mut progress.schedule, Instant::now());
        if let Some(sender) = tried {
            schedule.last_tried = sender;
            if after.by_sender.get(&sender).is_some_and(|backlog| backlog.is_stopped()) {
                let share = ROUND_TIME.min(longest) / after.by_sender.len() as u32;
                schedule.retry_at = now + share.max(interval).max((now - started) * PAUSE_FACTOR);
            }
        }
        if after != before || tried.is_some_and(|_| schedule.retry_at > now) {
            schedule.due = now;
        }
        Ok(())
    }

    /// Reads about `bytes` from the start of these senders' backlogs, and processes the first batch of their records.
    async fn process_backlogs(
        &self,
        senders: &BTreeSet<SenderId>,
        bytes: u64,
        progress: &mut Progress,
    ) -> Result<(), Ended> {
        let (function, backlogs) = (&*self.function, self.deferred.backlogs());
        let included = || senders.iter().filter_map(|sender| backlogs.by_sender.get(sender));
        let Some(from) = included().map(|backlog| backlog.first).min() else { return Ok(()) };
        self.checkpoint.flush().await?;
        let reading = async {
            let page =
                Page::read(&*function.core.hub, self.partition, Offset(from), bytes, Duration::ZERO).await?;
            // Records that are gone are passed in a step of their own.
            if page.skipped > 0 {
                return Ok((Vec::new(), page.first.0));
            }
            let next = page.next.0;
            wanted_records(function, page, from).map(|records| (records, next))
        };
        let (mut records, next) = match reading.await {
            Ok(found) => found,
            Err(error) => {
                tracing::debug!(partition = %self.partition, %error, "reading the records of waiting senders failed");
                return Ok(());
            }
        };
        let mut next = next.min(progress.position);
        records.retain(|record| {
            let sender = self.sender_id_of(record);
            let backlog = backlogs.by_sender.get(&sender).filter(|_| senders.contains(&sender));
            backlog.is_some_and(|backlog| (backlog.first..backlog.end.min(next)).contains(&record.offset))
        });
        let size = progress.size.get();
        if bytes == progress.schedule.read_bytes {
            let wanted = if records.len() < size { bytes * 2 } else { bytes / 2 };
            progress.schedule.read_bytes = wanted.min(function.core.options.read_bytes).max(READ_BYTES_MIN);
        }
        // A sender whose rejected output is still stored runs nothing. Its read only finds the records that are gone.
        let limit = if included().any(|backlog| backlog.letter.is_some()) { 0 } else { size };
        if let Some(first_left) = records.get(limit) {
            next = first_left.offset;
            records.truncate(limit);
        }
        if records.is_empty() {
            return self.commit_deferred(senders, &[], next, Vec::new()).await.map(drop);
        }
        let batch = RecordBatch { records, next, read_at: Instant::now() };
        Box::pin(self.process_records(&batch, Some(senders), progress)).await?;
        self.stop_rejected_senders(progress).await
    }

    /// Moves the backlogs of `senders` to `next`, past the records of these invocations, and applies their changes in the same entry.
    pub(super) async fn commit_deferred(
        &self,
        senders: &BTreeSet<SenderId>,
        invocations: &[&[StreamRecord]],
        next: u64,
        changes: Vec<Op>,
    ) -> Result<Vec<(usize, ErrorReply)>, Ended> {
        let mut processed: BTreeMap<SenderId, u64> = BTreeMap::new();
        for record in invocations.iter().copied().flatten() {
            *processed.entry(self.sender_id_of(record)).or_default() += 1;
        }
        let mut backlogs = self.deferred.copy();
        for sender in senders {
            let Some(backlog) = backlogs.by_sender.get_mut(sender) else { continue };
            let from = Offset(backlog.first);
            let lost = backlog.advance(next, processed.get(sender).copied().unwrap_or(0));
            if lost > 0 {
                self.store_loss(*sender, from, lost).await?;
            }
        }
        self.write_backlogs(backlogs, changes).await
    }

    async fn store_loss(&self, sender: SenderId, from: Offset, lost: u64) -> Result<(), Ended> {
        let (core, sender) = (&self.function.core, sender.to_string());
        let reader = ReaderId::new(ReaderKind::Function, &self.function.origin());
        let mut retry = core.retry();
        while let Err(error) =
            losses::record_of_sender(&*core.cluster, &reader, self.partition, &sender, from, lost).await
        {
            tracing::debug!(partition = %self.partition, %error, "storing the loss of waiting records failed");
            if !self.stop.clone().sleep(retry.next_delay()).await {
                return Err(Ended::Released);
            }
        }
        Ok(())
    }

    /// Keeps a health issue while senders wait for room. Never returns.
    pub(super) async fn report_waiting_senders(&self) {
        let function = &self.function;
        loop {
            self.deferred.changed.notified().await;
            let mut report = None;
            while let Some(backlogs) = Some(self.deferred.backlogs()).filter(|backlogs| !backlogs.is_empty())
            {
                if self.dead_letters.has_room() {
                    report = None;
                } else {
                    let (records, senders) = (backlogs.records_before(u64::MAX), backlogs.by_sender.len());
                    let cause = self.dead_letters.describe_full_budget();
                    let new_report = || function.core.outages.waits(&function.app.name, &function.spec.name);
                    report.get_or_insert_with(new_report).failed(format!(
                        "only {records} records of {senders} failing senders wait, because {cause}"
                    ));
                }
                sleep(CHECK_INTERVAL).await;
            }
        }
    }
}

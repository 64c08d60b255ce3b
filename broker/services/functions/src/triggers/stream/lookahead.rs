//! Finds witnesses: later records of a partition that show whether the function works while an earlier record waits.
//!
//! The first choice is the first unprocessed record of another sender, because it overtakes no record of that sender. The senders'
//! following records are offered only after `witness_wait` without a new sender. All records of a sender with a backlog are following
//! records.
//!
//! Only offsets are kept. A witness is read again when it is tried.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::stream::HubError;
use fleetline_runtime::page::Page;
use fleetline_types::{Offset, PartitionId};
use tokio::time::Instant;

use super::StreamFunction;
use super::backlogs::Backlogs;
use super::batch::wanted_records;
use super::suspects::Suspects;
use crate::bindings::records::StreamRecord;

/// The bytes of one read. The next sender is usually near.
const READ_BYTES: u64 = 64 << 10;
/// All of a sender's next records are offered up to this number. Beyond it, the distance doubles.
const NEAR: u64 = 32;
/// The following records that are offered, of all senders together.
const FOLLOWING_MAX: usize = 1024;

/// See the module's header.
pub(super) struct Lookahead<'a> {
    function: &'a StreamFunction,
    partition: PartitionId,
    /// The sender of the waiting record.
    sender: Bytes,
    backlogs: Arc<Backlogs>,
    /// The following records before `start`, which are in backlogs.
    deferred: Vec<u64>,
    start: u64,
    /// The records before this offset are sorted into the queues.
    position: u64,
    /// The highest `position` before a restart.
    reached: u64,
    is_at_end: bool,
    /// The number of each sender's unprocessed records before `position`.
    counts: HashMap<Bytes, u64>,
    /// First records of other senders that have never failed.
    untried: VecDeque<u64>,
    /// First records of other senders that have failed, or that are likely to fail.
    doubtful: VecDeque<u64>,
    following: VecDeque<u64>,
    newest: Option<u64>,
    following_from: Instant,
    turn: u64,
    /// The witnesses that have failed.
    pub(super) failed: BTreeSet<u64>,
}

impl<'a> Lookahead<'a> {
    /// Searches from `start` on. The following records are offered after `wait`.
    pub(super) fn new(
        function: &'a StreamFunction,
        partition: PartitionId,
        sender: Bytes,
        backlogs: Arc<Backlogs>,
        start: u64,
        wait: Duration,
    ) -> Lookahead<'a> {
        Lookahead {
            function,
            partition,
            counts: HashMap::from([(sender.clone(), 1)]),
            sender,
            backlogs,
            deferred: Vec::new(),
            start,
            position: start,
            reached: start,
            is_at_end: false,
            untried: VecDeque::new(),
            doubtful: VecDeque::new(),
            following: VecDeque::new(),
            newest: None,
            following_from: Instant::now() + wait,
            turn: 0,
            failed: BTreeSet::new(),
        }
    }

    /// The end of the records that the search has seen.
    pub(super) fn position(&self) -> u64 {
        self.position.max(self.reached)
    }

    /// The time until following records are offered, unless they are offered already.
    pub(super) fn time_to_following(&self) -> Option<Duration> {
        Some(self.following_from.saturating_duration_since(Instant::now())).filter(|time| !time.is_zero())
    }

    /// Offers the first of these deferred records as following records. The search doesn't see them.
    pub(super) fn offer_deferred(&mut self, offsets: impl Iterator<Item = u64>) {
        self.deferred = offsets.take(FOLLOWING_MAX / 2).collect();
        self.following.extend(&self.deferred);
    }

    /// Starts again after the witness at `succeeded`, because its sender now has another first record.
    pub(super) fn restart(&mut self, succeeded: u64) {
        let deferred = std::mem::take(&mut self.deferred);
        let (sender, backlogs) = (self.sender.clone(), self.backlogs.clone());
        let fresh =
            Lookahead::new(self.function, self.partition, sender, backlogs, self.start, Duration::ZERO);
        let failed = std::mem::take(&mut self.failed);
        *self = Lookahead { failed, reached: self.position(), following_from: self.following_from, ..fresh };
        self.offer_deferred(deferred.into_iter().filter(|offset| *offset != succeeded));
    }

    /// Reads until there is an untried witness. Without `waits`, it also returns at the end of the partition. Cancel-safe.
    pub(super) async fn search(
        &mut self,
        is_processed: impl Fn(u64) -> bool,
        suspects: &Suspects,
        waits: bool,
    ) {
        let core = &self.function.core;
        let mut retry = core.retry();
        while self.untried.is_empty() {
            let wait = if waits && self.is_at_end { core.options.read_wait } else { Duration::ZERO };
            let (records, next) = match self.read(self.position, READ_BYTES, wait).await {
                Ok(found) => found,
                Err(error) => {
                    tracing::debug!(partition = %self.partition, %error, "reading ahead for a function failed");
                    retry.wait().await;
                    continue;
                }
            };
            self.is_at_end = next <= self.position;
            self.position = self.position.max(next);
            for record in records.iter().filter(|record| !is_processed(record.offset)) {
                self.sort(record, suspects);
            }
            if self.is_at_end && !waits {
                return;
            }
        }
    }

    fn sort(&mut self, record: &StreamRecord, suspects: &Suspects) {
        let (sender, offset) = (self.function.sender_of(record), record.offset);
        let is_doubtful = suspects.contains(&sender) || self.failed.contains(&offset);
        let backlogs = &self.backlogs;
        let count =
            self.counts.entry(sender).or_insert_with_key(|sender| u64::from(backlogs.of(sender).is_some()));
        match *count {
            0 if is_doubtful => self.doubtful.push_back(offset),
            0 => self.untried.push_back(offset),
            before if before <= NEAR || before.is_power_of_two() => {
                if self.following.len() < FOLLOWING_MAX {
                    self.following.push_back(offset);
                }
            }
            _ => self.newest = Some(offset),
        }
        *count += 1;
    }

    /// The first record of a sender that hasn't been tried.
    pub(super) fn next_untried(&mut self) -> Option<u64> {
        let offset = self.untried.pop_front()?;
        self.doubtful.push_back(offset);
        self.following_from = Instant::now() + self.function.core.options.witness_wait;
        Some(offset)
    }

    /// Whether the search has found a sender that hasn't been tried.
    pub(super) fn has_untried(&self) -> bool {
        !self.untried.is_empty()
    }

    /// The earliest following record that is offered and has never failed. A later record might have to run twice.
    pub(super) fn fresh_following(&self) -> Option<u64> {
        let mut all = self.following.iter().copied().chain(self.newest);
        all.find(|offset| !self.failed.contains(offset)).filter(|_| self.time_to_following().is_none())
    }

    /// The best witness. Without an untried sender, the other witnesses take turns.
    pub(super) fn next_witness(&mut self) -> Option<u64> {
        if let Some(offset) = self.next_untried() {
            return Some(offset);
        }
        if self.time_to_following().is_some() {
            return rotate(&mut self.doubtful);
        }
        self.turn += 1;
        let doubtful = if self.turn.is_multiple_of(2) { rotate(&mut self.doubtful) } else { None };
        let preferred = doubtful.or_else(|| self.fresh_following());
        preferred.or_else(|| rotate(&mut self.following)).or_else(|| rotate(&mut self.doubtful))
    }

    /// Puts a following record that can't be read behind the others.
    pub(super) fn postpone(&mut self, offset: u64) {
        if let Some(at) = self.following.iter().position(|following| *following == offset) {
            self.following.remove(at);
            self.following.push_back(offset);
        }
    }

    /// Reads a witness. `None` if it is gone, or can't be read now.
    pub(super) async fn record(&self, offset: u64) -> Option<StreamRecord> {
        let (records, _) = self.read(offset, 1, Duration::ZERO).await.ok()?;
        records.into_iter().find(|record| record.offset == offset)
    }

    async fn read(
        &self,
        from: u64,
        bytes: u64,
        wait: Duration,
    ) -> Result<(Vec<StreamRecord>, u64), HubError> {
        let page = Page::read(&*self.function.core.hub, self.partition, Offset(from), bytes, wait).await?;
        let next = page.next.0;
        Ok((wanted_records(self.function, page, from)?, next))
    }
}

fn rotate(queue: &mut VecDeque<u64>) -> Option<u64> {
    let offset = queue.pop_front()?;
    queue.push_back(offset);
    Some(offset)
}

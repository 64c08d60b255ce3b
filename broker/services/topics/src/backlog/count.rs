//! Counts the messages that wait for sessions and shared subscriptions, in their queues and in the log. Called for operators.
//!
//! The log can be far too long to search for one request. A count that stops early is marked as incomplete.

use std::collections::BTreeMap;
use std::mem::take;
use std::ops::Range;
use std::time::Duration;

use fleetline_hub::memory_pool::Reservation;
use fleetline_hub::stream::{HubError, ReadFrom};
use fleetline_types::{Offset, PartitionId};
use futures::future::try_join_all;
use tokio::time::Instant;

use super::matcher::{Matcher, Wanted};
use super::rows::Owner;
use super::store::{Backlogs, DOCUMENTS_PER_BATCH};
use super::waiter::Waiter;
use crate::clients::permissions::Rights;

/// How long the search of the log may take, after it has read [`PAGES_MIN`] pages of a partition.
const SEARCH_TIME: Duration = Duration::from_secs(2);
const PAGES_MIN: usize = 64;
/// With more filters, reading every message costs less than a search for each filter.
const SEARCHED_MAX: usize = 256;

/// The backlog of an owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Waiting {
    pub(crate) messages: u64,
    /// More messages may wait in a part of the log that wasn't searched.
    pub(crate) is_incomplete: bool,
    /// The owner has lost messages because of a limit, and hasn't read past them yet.
    pub(crate) has_lost: bool,
}

impl Waiting {
    pub(crate) fn add(&mut self, other: Waiting) {
        self.messages += other.messages;
        self.is_incomplete |= other.is_incomplete;
        self.has_lost |= other.has_lost;
    }
}

/// The count for one request.
pub(crate) struct Count<'a> {
    backlogs: &'a Backlogs,
    deadline: Instant,
    /// The waiters that aren't counted yet.
    groups: BTreeMap<PartitionId, Vec<Waiter>>,
    memory: Reservation,
    counted: BTreeMap<Owner, Waiting>,
}

impl<'a> Count<'a> {
    pub(crate) fn new(backlogs: &'a Backlogs) -> Count<'a> {
        let deadline = Instant::now() + SEARCH_TIME;
        let memory = backlogs.memory.charge(0);
        Count { backlogs, deadline, groups: BTreeMap::new(), memory, counted: BTreeMap::new() }
    }

    pub(crate) async fn add(&mut self, waiters: Vec<Waiter>) -> Result<(), HubError> {
        for waiter in waiters {
            self.memory.grow(waiter.memory());
            self.groups.entry(waiter.partition).or_default().push(waiter);
        }
        if self.memory.bytes() >= self.backlogs.memory.limit() { self.count_groups().await } else { Ok(()) }
    }

    /// Adds a shared subscription, unless it was added before.
    pub(crate) async fn add_share(&mut self, share: &Owner) -> Result<(), HubError> {
        if self.counted.contains_key(share) {
            return Ok(());
        }
        self.counted.insert(share.clone(), Waiting::default());
        let waiters = Waiter::find(self.backlogs, share).await?;
        self.add(waiters).await
    }

    /// The backlogs of the owners. An owner for which nothing can wait may be missing.
    pub(crate) async fn finish(mut self) -> Result<BTreeMap<Owner, Waiting>, HubError> {
        self.count_groups().await?;
        Ok(self.counted)
    }

    async fn count_groups(&mut self) -> Result<(), HubError> {
        for (partition, waiters) in take(&mut self.groups) {
            let counts = count(self.backlogs, partition, &waiters, self.deadline).await?;
            for (waiter, waiting) in waiters.into_iter().zip(counts) {
                self.counted.entry(waiter.owner).or_default().add(waiting);
            }
        }
        self.memory.resize(0);
        Ok(())
    }
}

/// The backlog in the queue of a waiter, in a partition whose log begins at `start`.
async fn queued(backlogs: &Backlogs, waiter: &Waiter, start: u64) -> Result<Waiting, HubError> {
    if waiter.first() >= start {
        return Ok(Waiting::default());
    }
    let mut queue = backlogs.recent_queue(&waiter.owner, waiter.partition).await?;
    waiter.prune(&mut queue, backlogs.devices.now_ms());
    let messages = queue.messages.partition_point(|queued| queued.offset < start) as u64;
    Ok(Waiting { messages, is_incomplete: false, has_lost: (1..=start).contains(&queue.lost_before) })
}

/// The backlog of each waiter of one partition.
async fn count(
    backlogs: &Backlogs,
    partition: PartitionId,
    waiters: &[Waiter],
    deadline: Instant,
) -> Result<Vec<Waiting>, HubError> {
    let start = backlogs.hub.resolve(partition, ReadFrom::Earliest).await?.0;
    let end = backlogs.hub.resolve(partition, ReadFrom::Latest).await?.0;
    let mut counts: Vec<Waiting> = Vec::new();
    for waiters in waiters.chunks(DOCUMENTS_PER_BATCH) {
        let reads: Vec<_> = waiters.iter().map(|waiter| queued(backlogs, waiter, start)).collect();
        counts.extend(try_join_all(reads).await?);
    }
    let add = |position: usize, wanted: &[Wanted<'_>]| counts[position].messages += wanted.len() as u64;
    let reached = search(backlogs, partition, waiters, start..end, Some(deadline), add).await?;
    for (waiter, waiting) in waiters.iter().zip(&mut counts) {
        waiting.is_incomplete = reached.max(waiter.first()) < end;
    }
    Ok(counts)
}

/// Searches a part of the log. For each page, it calls `found` with the position of a waiter and with its messages, which can lie
/// after that part. Returns the offset at which it has stopped.
pub(super) async fn search(
    backlogs: &Backlogs,
    partition: PartitionId,
    waiters: &[Waiter],
    offsets: Range<u64>,
    deadline: Option<Instant>,
    mut found: impl FnMut(usize, &[Wanted<'_>]),
) -> Result<u64, HubError> {
    let Range { start, end } = offsets;
    let mut filters: Vec<&str> =
        waiters.iter().flat_map(|waiter| &waiter.filters).map(|filter| &*filter.text).collect();
    filters.sort_unstable();
    filters.dedup();
    if filters.is_empty() || filters.len() > SEARCHED_MAX {
        filters = vec!["#"];
    }
    let mut matcher = Matcher::new(waiters);
    let mut known_rights: BTreeMap<usize, Option<Box<Rights>>> = BTreeMap::new();
    let mut at = waiters.iter().map(Waiter::first).fold(end, u64::min).max(start);
    let mut pages = 0;
    while at < end && (pages < PAGES_MIN || deadline.is_none_or(|deadline| Instant::now() < deadline)) {
        pages += 1;
        let page = match backlogs.tails.read(partition, Offset(at), filters.clone().into_iter()).await {
            Ok(page) => page,
            Err(HubError::OffsetGone { start, .. }) => {
                at = start.0;
                continue;
            }
            // This node's replica lags behind the leader.
            Err(HubError::OffsetBeyondEnd { .. }) => break,
            Err(error) => return Err(error),
        };
        at = page.next.0;
        let matched = matcher.hits(&page.messages, backlogs.devices.now_ms(), |_, _| true);
        let new: Vec<usize> = matched
            .iter()
            .map(|(position, _)| *position)
            .filter(|position| !known_rights.contains_key(position))
            .collect();
        for positions in new.chunks(DOCUMENTS_PER_BATCH) {
            let unknown: Vec<&Waiter> = positions.iter().map(|position| &waiters[*position]).collect();
            let rights = Waiter::narrowing_rights(backlogs, &unknown).await?;
            known_rights.extend(positions.iter().copied().zip(rights));
        }
        for (position, hits) in matched {
            let waiter = &waiters[position];
            let rights = known_rights[&position].as_deref();
            found(position, &hits.wanted(waiter, &page.messages, rights));
        }
        tokio::task::yield_now().await;
    }
    Ok(at)
}

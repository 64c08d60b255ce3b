//! Finds the first record of a named stream whose own timestamp is at or after a time (KIP-79), or is the largest (KIP-734).
//!
//! Producers choose these timestamps, so they have no order and no index. The search reads the records.
//!
//! - In a large partition, a search by time starts among the records that were enqueued shortly before the time. Earlier records match only
//!   if their timestamps were far in the future.
//! - A search that runs out of time remembers its position, and continues there when the client repeats it.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use fleetline_hub::stream::{Hub, HubError, ReadFrom};
use fleetline_runtime::page::Page;
use fleetline_types::{Offset, PartitionId, TimestampMs};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A partition up to this size is searched from its start.
const SMALL_PARTITION_BYTES: u64 = 256 << 20;
/// How far timestamps are taken to be ahead in a larger partition, unless the topic has its own limit. By default, Apache
/// Kafka 4 refuses timestamps that are further ahead.
const AHEAD_MS_DEFAULT: u64 = 60 * 60 * 1000;
/// The bytes of one read.
const READ_BYTES: u64 = 1 << 20;
/// The most searches whose positions are remembered.
const REMEMBERED_MAX: usize = 4096;

/// What to look for.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Search {
    pub(crate) partition: PartitionId,
    pub(crate) time: TimestampMs,
    /// The topic's `message.timestamp.after.max.ms`.
    pub(crate) ahead_ms_max: Option<u64>,
}

/// How far a partition has been searched for its largest timestamp.
#[derive(Clone, Copy, Default)]
struct Largest {
    next: Offset,
    /// The first record with the largest timestamp before `next`.
    found: Option<(Offset, TimestampMs)>,
}

/// The progress of recent searches.
#[derive(Default)]
pub(crate) struct TimeSearches {
    /// The position that each search by time has reached. No record before it matches.
    positions: Mutex<HashMap<Search, Offset>>,
    largest: Mutex<HashMap<PartitionId, Largest>>,
}

impl TimeSearches {
    /// The offset and the timestamp of the first matching record. Fails with `Busy` after `deadline`.
    pub(crate) async fn find(
        &self,
        hub: &dyn Hub,
        search: Search,
        deadline: Instant,
    ) -> Result<Option<(Offset, TimestampMs)>, HubError> {
        let partition = search.partition;
        // The replica that is read may lag, so only a majority can tell that nothing follows.
        let end = hub.resolve(partition, ReadFrom::Latest).await?;
        let remembered = self.positions.lock().get(&search).copied();
        let mut next = match remembered {
            Some(next) => next,
            None => first_candidate(hub, search).await?,
        };
        while next < end {
            let page = Page::read(hub, partition, next, READ_BYTES, Duration::ZERO).await?;
            let found = page.records().find(|record| record.view.time >= search.time);
            if let Some(record) = found {
                remember(&self.positions, search, record.offset);
                return Ok(Some((record.offset, record.view.time)));
            }
            remember(&self.positions, search, page.next);
            continue_after(&page, end, deadline).await?;
            next = page.next;
        }
        Ok(None)
    }

    /// The offset and the timestamp of the first record with the largest timestamp. Fails with `Busy` after `deadline`.
    pub(crate) async fn find_largest(
        &self,
        hub: &dyn Hub,
        partition: PartitionId,
        deadline: Instant,
    ) -> Result<Option<(Offset, TimestampMs)>, HubError> {
        let end = hub.resolve(partition, ReadFrom::Latest).await?;
        let mut largest = self.largest.lock().get(&partition).copied().unwrap_or_default();
        // Retention or compaction may have removed the remembered record.
        if let Some(found) = largest.found {
            let page = Page::read(hub, partition, found.0, 1, Duration::ZERO).await?;
            if !page.records().any(|record| (record.offset, record.view.time) == found) {
                largest = Largest::default();
            }
        }
        while largest.next < end {
            let page = Page::read(hub, partition, largest.next, READ_BYTES, Duration::ZERO).await?;
            for record in page.records() {
                if largest.found.is_none_or(|(_, time)| record.view.time > time) {
                    largest.found = Some((record.offset, record.view.time));
                }
            }
            largest.next = page.next;
            remember(&self.largest, partition, largest);
            continue_after(&page, end, deadline).await?;
        }
        Ok(largest.found)
    }
}

fn remember<K: Eq + Hash, V>(searches: &Mutex<HashMap<K, V>>, key: K, progress: V) {
    let mut searches = searches.lock();
    if searches.len() >= REMEMBERED_MAX && !searches.contains_key(&key) {
        searches.clear();
    }
    searches.insert(key, progress);
}

/// Fails if records before `end` remain, and the time is up or the replica lags.
async fn continue_after(page: &Page, end: Offset, deadline: Instant) -> Result<(), HubError> {
    if page.next < end && (page.next == page.asked || Instant::now() >= deadline) {
        let reason = "the search by time continues with the next request".to_owned();
        return Err(HubError::Busy { reason, retry_after_ms: 0 });
    }
    tokio::task::yield_now().await;
    Ok(())
}

async fn first_candidate(hub: &dyn Hub, search: Search) -> Result<Offset, HubError> {
    let info = hub.partition_info(search.partition).await?;
    let ahead_ms = search.ahead_ms_max.unwrap_or(AHEAD_MS_DEFAULT);
    if info.bytes <= SMALL_PARTITION_BYTES || search.time.0 <= ahead_ms {
        return Ok(info.start);
    }
    hub.resolve(search.partition, ReadFrom::Time(TimestampMs(search.time.0 - ahead_ms))).await
}

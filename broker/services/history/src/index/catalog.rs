//! The files and the tail of each partition, and the lookups of queries in them.
//!
//! Only the indexer writes and deletes files. A query that can't read a file removes it from the catalog, and scans its range.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use fleetline_hub::log_limit::LogLimit;
use fleetline_types::PartitionId;
use parking_lot::Mutex;

use crate::index::file::{FileError, Folder, Header};
use crate::index::span::{LOST_HASH, Span};
use crate::order::{Order, overlap};
use crate::replicas::Replica;

/// A plan looks into at most this many files.
const PLAN_FILES_MAX: usize = 64;
/// A plan looks into no further file once it has this many batches.
const PLAN_BATCHES: usize = 256;

/// The index of one partition.
#[derive(Debug)]
pub(crate) struct PartitionIndex {
    /// In order, and all before the tail.
    pub(crate) files: Vec<Arc<Header>>,
    pub(crate) tail: Span,
}

impl PartitionIndex {
    /// The indexed ranges, in order.
    fn ranges(&self) -> impl DoubleEndedIterator<Item = &Range<u64>> {
        self.files.iter().map(|file| &file.range).chain([&self.tail.range])
    }

    /// Adds a file, in place of the files that it covers.
    pub(crate) fn insert(&mut self, header: Header) {
        self.files.retain(|file| overlap(&file.range, &header.range).is_empty());
        let place = self.files.partition_point(|file| file.range.start < header.range.start);
        self.files.insert(place, Arc::new(header));
    }

    /// The newest range between `start` and the tail that no file covers.
    pub(crate) fn newest_hole(&self, start: u64) -> Option<Range<u64>> {
        let mut end = self.tail.range.start;
        for file in self.files.iter().rev() {
            if file.range.end < end {
                return Some(file.range.end.max(start)..end).filter(|hole| !hole.is_empty());
            }
            end = file.range.start;
        }
        Some(start..end).filter(|hole| !hole.is_empty())
    }

    /// What covers the first offsets of `rest`, in this order.
    fn source(&self, hash: u32, rest: &Range<u64>, order: Order) -> Source {
        let first = match order {
            Order::Oldest => rest.start,
            Order::Newest => rest.end - 1,
        };
        if self.tail.range.contains(&first) {
            let offsets = self
                .tail
                .entries
                .iter()
                .filter(|entry| entry.0 == hash || entry.0 == LOST_HASH)
                .map(|entry| entry.1);
            return Source::Ready(Plan::indexed(overlap(&self.tail.range, rest), offsets.collect()));
        }
        if let Some(place) = self.files.iter().position(|file| file.range.contains(&first)) {
            let is_wanted = |file: &&Arc<Header>| !overlap(&file.range, rest).is_empty();
            return Source::Files(match order {
                Order::Oldest => adjacent(self.files[place..].iter().take_while(is_wanted)),
                Order::Newest => adjacent(self.files[..=place].iter().rev().take_while(is_wanted)),
            });
        }
        let start = self.ranges().map(|range| range.end).rfind(|end| *end <= first).unwrap_or(0);
        let end = self.ranges().map(|range| range.start).find(|start| *start > first).unwrap_or(u64::MAX);
        Source::Ready(Plan::scan(overlap(&(start..end), rest)))
    }
}

/// The first files that leave no offset between them.
fn adjacent<'a>(files: impl Iterator<Item = &'a Arc<Header>>) -> Vec<Arc<Header>> {
    let mut run: Vec<Arc<Header>> = Vec::new();
    for file in files.take(PLAN_FILES_MAX) {
        if run
            .last()
            .is_some_and(|last| last.range.end != file.range.start && last.range.start != file.range.end)
        {
            break;
        }
        run.push(file.clone());
    }
    run
}

enum Source {
    Ready(Plan),
    Files(Vec<Arc<Header>>),
}

/// The reads that find all records of a hash in a range.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) covered: Range<u64>,
    /// In ascending order. Each batch that overlaps one of these ranges must be read.
    pub(crate) reads: Vec<Range<u64>>,
    /// Whether the range has no index.
    pub(crate) is_scan: bool,
}

impl Plan {
    fn scan(covered: Range<u64>) -> Plan {
        Plan { reads: vec![covered.clone()], covered, is_scan: true }
    }

    fn indexed(covered: Range<u64>, mut batches: Vec<u64>) -> Plan {
        batches.sort_unstable();
        // The last batch that starts before the range can reach into it.
        let first = batches.partition_point(|offset| *offset <= covered.start).saturating_sub(1);
        let mut reads: Vec<Range<u64>> = Vec::new();
        for offset in batches[first..].iter().take_while(|offset| **offset < covered.end) {
            let offset = covered.start.max(*offset);
            match reads.last_mut() {
                // One read of neighbors costs less than several reads.
                Some(last) if offset <= last.end + 1 => last.end = offset + 1,
                _ => reads.push(offset..offset + 1),
            }
        }
        Plan { covered, reads, is_scan: false }
    }
}

/// The index of all partitions on this node.
pub(crate) struct Catalog {
    pub(crate) folder: Folder,
    partitions: Mutex<BTreeMap<PartitionId, PartitionIndex>>,
    /// The directory may have files that aren't listed here.
    pub(crate) has_garbage: AtomicBool,
}

impl Catalog {
    pub(crate) fn new(folder: Folder) -> Catalog {
        Catalog { folder, partitions: Mutex::default(), has_garbage: AtomicBool::new(false) }
    }

    /// Uses the index of a partition, if it is loaded.
    pub(crate) fn with<T>(
        &self,
        partition: PartitionId,
        work: impl FnOnce(&mut PartitionIndex) -> T,
    ) -> Option<T> {
        self.partitions.lock().get_mut(&partition).map(work)
    }

    pub(crate) fn load(&self, partition: PartitionId, index: PartitionIndex) {
        self.partitions.lock().insert(partition, index);
        self.has_garbage.store(true, Ordering::Relaxed);
    }

    /// Forgets the partitions that have no replica here, and the files whose records retention has deleted.
    pub(crate) fn expire(&self, replicas: &[Replica]) {
        let mut has_removed = false;
        self.partitions.lock().retain(|partition, index| {
            let replica = replicas.iter().find(|replica| replica.partition == *partition);
            let start = replica.map_or(u64::MAX, |replica| replica.retained.start);
            let expired = index.files.partition_point(|file| file.range.end <= start);
            index.files.drain(..expired);
            has_removed |= expired > 0;
            replica.is_some()
        });
        self.has_garbage.fetch_or(has_removed, Ordering::Relaxed);
    }

    /// The names of the files of each loaded partition.
    pub(crate) fn names(&self) -> BTreeMap<PartitionId, BTreeSet<String>> {
        let names = |index: &PartitionIndex| index.files.iter().map(|file| file.name()).collect();
        self.partitions.lock().iter().map(|(partition, index)| (*partition, names(index))).collect()
    }

    /// Stops using a file that can't be read. A file that was merged or has expired meanwhile is not damaged.
    ///
    /// # Errors
    /// Those of [`FileError::into_damage`]. The file then stays.
    pub(crate) fn discard(&self, file: &Arc<Header>, error: FileError) -> io::Result<()> {
        let error = error.into_damage()?;
        let removed = self.with(file.partition, |index| {
            let place = index.files.iter().position(|listed| Arc::ptr_eq(listed, file));
            place.map(|place| index.files.remove(place))
        });
        if removed.flatten().is_some() {
            self.has_garbage.store(true, Ordering::Relaxed);
            report_damage(&file.name(), error);
        }
        Ok(())
    }

    /// Plans the reads for the first offsets of `rest`, which is not empty.
    pub(crate) async fn plan(
        &self,
        partition: PartitionId,
        hash: u32,
        rest: &Range<u64>,
        order: Order,
    ) -> Plan {
        loop {
            let files = match self.with(partition, |index| index.source(hash, rest, order)) {
                None => return Plan::scan(rest.clone()),
                Some(Source::Ready(plan)) => return plan,
                Some(Source::Files(files)) => files,
            };
            let discarded = match self.folder.run(move |folder| look_up(folder, files, hash)).await {
                Ok((range, batches)) => return Plan::indexed(overlap(&range, rest), batches),
                Err((file, error)) => self.discard(&file, error),
            };
            if discarded.is_err() {
                return Plan::scan(rest.clone());
            }
        }
    }

    /// The bytes of all files.
    pub(crate) fn bytes(&self) -> u64 {
        self.partitions.lock().values().flat_map(|index| &index.files).map(|file| u64::from(file.bytes)).sum()
    }

    /// The number of a replica's records that a query must scan.
    pub(crate) fn unindexed(&self, replica: &Replica) -> u64 {
        let indexed = self.with(replica.partition, |index| {
            index.ranges().map(|range| replica.count(overlap(range, &replica.retained))).sum::<u64>()
        });
        replica.count(replica.retained.clone()).saturating_sub(indexed.unwrap_or(0))
    }
}

/// The range of the files that were searched and their batches, or the file that can't be read.
type Lookup = Result<(Range<u64>, Vec<u64>), (Arc<Header>, FileError)>;

fn look_up(folder: &Folder, files: Vec<Arc<Header>>, hash: u32) -> Lookup {
    let (mut start, mut end) = (u64::MAX, 0);
    let mut batches = Vec::new();
    for file in files {
        folder.look_up(&file, hash, &mut batches).map_err(|error| (file.clone(), error))?;
        if file.has_losses {
            folder.look_up(&file, LOST_HASH, &mut batches).map_err(|error| (file.clone(), error))?;
        }
        (start, end) = (start.min(file.range.start), end.max(file.range.end));
        if batches.len() >= PLAN_BATCHES {
            break;
        }
    }
    Ok((start..end, batches))
}

/// Counts and logs a file that is built again.
pub(crate) fn report_damage(file: &str, reason: impl Display) {
    static LOG: LogLimit = LogLimit::new();
    metrics::counter!("fleetline_history_index_damaged_total").increment(1);
    if let Some(suppressed) = LOG.allow("damage") {
        tracing::warn!(file, %reason, suppressed, "a file of the history index can't be used, and is built again");
    }
}

//! The task that builds the index of this node's replicas.
//!
//! A timer starts each round, so an append wakes nothing. A round first indexes the new records, while the log still has them in
//! memory. The rest of the round fills the holes that damage, a restart or a new replica has left, newest first.
//!
//! Invariant: a file from an earlier run is used only if the log has the last batch of that file or of a later file. This covers
//! restores, recoveries and directories that have joined another cluster, whichever release has done that.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_runtime::health::{Description, Outages};
use fleetline_runtime::read_interval::ReadInterval;
use fleetline_types::{Offset, PartitionId};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use crate::index::catalog::{Catalog, PartitionIndex, report_damage};
use crate::index::file::{FileError, Folder, Header, partition_of};
use crate::index::span::{Anchor, Span};
use crate::limits::Limits;
use crate::replicas::{Replica, Replicas};

/// The longest pause between two reads of a partition's new records.
const ROUND: Duration = Duration::from_secs(2);
/// A pause ends early after this many new records, so that the start of a burst is still in the log's cache.
const BURST_RECORDS: u64 = 16_384;
const BURST_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The task yields after this time. On a busy node, yielding for each read would make a round outlast the log's cache.
const TIME_SLICE: Duration = Duration::from_millis(1);
/// After filling a hole, the task rests this many times as long.
const REST_FACTOR: u32 = 3;
/// With more unindexed records, the tail moves to the end and leaves a hole.
const LAG_RECORDS_MAX: u64 = 4 << 20;
/// For this time after the start, the files of a partition stay although its replica is missing. It may still be opening.
const STARTUP_TIME: Duration = Duration::from_secs(600);
const SUBJECT: &str = "index";

/// Why a step has failed. It is repeated in the next round.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Disk(#[from] io::Error),
    #[error(transparent)]
    Log(#[from] HubError),
}

/// Builds the index.
pub(crate) struct Indexer {
    catalog: Arc<Catalog>,
    replicas: Arc<dyn Replicas>,
    limits: Limits,
    /// No file is written while the disk has less free space.
    free_bytes_min: u64,
    is_stopped: AtomicBool,
    rounds: AtomicUsize,
    interval: Mutex<ReadInterval>,
    started_at: Instant,
    is_starting: AtomicBool,
    yielded_at: Mutex<Instant>,
    pub(crate) outages: Outages,
}

impl Indexer {
    pub(crate) fn new(
        catalog: Arc<Catalog>,
        replicas: Arc<dyn Replicas>,
        limits: Limits,
        reserve_bytes: u64,
    ) -> Indexer {
        let outages = Outages::new("history-index-failing", |_, reason| {
            Description::new(
                format!("the history index can't be written, so history queries get slower: {reason}"),
                "repair the directory `history` in the data directory, or set the node option history_index to false",
            )
        });
        Indexer {
            catalog,
            replicas,
            limits,
            // The last free space is for records.
            free_bytes_min: reserve_bytes.saturating_mul(2),
            is_stopped: AtomicBool::new(false),
            rounds: AtomicUsize::new(0),
            interval: Mutex::new(ReadInterval::new(ROUND, 1)),
            started_at: Instant::now(),
            is_starting: AtomicBool::new(true),
            yielded_at: Mutex::new(Instant::now()),
            outages,
        }
    }

    /// Does one round, and returns when the next round is due.
    pub(crate) async fn round(&self) {
        let round = self.rounds.fetch_add(1, Ordering::Relaxed);
        let mut replicas = self.replicas.list();
        // No partition is always the last to be rebuilt.
        let turn = round % replicas.len().max(1);
        replicas.rotate_left(turn);
        self.catalog.expire(&replicas);

        let mut failure = None;
        let has_room = self.has_room().await.unwrap_or_else(|error| {
            failure = Some(error);
            false
        });
        for replica in &replicas {
            note(replica, self.maintain(replica, has_room).await, &mut failure);
        }
        if let Err(error) = self.delete_garbage(&replicas).await {
            failure = Some(error);
        }

        let next_round = Instant::now() + self.interval.lock().next_pause();
        let mut pending: VecDeque<&Replica> = replicas.iter().filter(|_| has_room).collect();
        while let Some(replica) = pending.pop_front().filter(|_| Instant::now() < next_round) {
            let begun = Instant::now();
            if note(replica, self.rebuild(replica).await, &mut failure) == Some(true) {
                pending.push_back(replica);
                sleep((begun.elapsed() * REST_FACTOR).min(ROUND)).await;
            }
        }
        match failure {
            Some(error) => _ = self.outages.failed(SUBJECT, error),
            None => self.outages.succeeded(SUBJECT),
        }
        self.pause(&replicas, next_round).await;
    }

    async fn pause(&self, indexed: &[Replica], until: Instant) {
        let total = |replicas: &[Replica]| {
            replicas.iter().map(|replica| replica.count(0..replica.retained.end)).sum::<u64>()
        };
        let burst_from = total(indexed) + BURST_RECORDS;
        loop {
            sleep_until(until.min(Instant::now() + BURST_CHECK_INTERVAL)).await;
            if Instant::now() >= until || total(&self.replicas.list()) >= burst_from {
                return;
            }
        }
    }

    async fn has_room(&self) -> io::Result<bool> {
        let has_room = self.catalog.folder.run(Folder::free_bytes).await? >= self.free_bytes_min;
        let was_stopped = self.is_stopped.swap(!has_room, Ordering::Relaxed);
        if !has_room && !was_stopped {
            tracing::warn!(
                "the history index doesn't grow while the free space is below twice the disk_reserve"
            );
        }
        Ok(has_room)
    }

    async fn maintain(&self, replica: &Replica, has_room: bool) -> Result<(), Failure> {
        if self.catalog.with(replica.partition, |_| ()).is_none() {
            self.load(replica).await?;
        }
        if has_room {
            self.follow(replica).await?;
            while self.merge(replica.partition).await? {}
        }
        Ok(())
    }

    /// Takes over the usable files of an earlier run.
    async fn load(&self, replica: &Replica) -> Result<(), Failure> {
        let Replica { partition, retained, .. } = replica.clone();
        let mut headers = self.catalog.folder.run(move |folder| read_headers(folder, partition)).await?;
        headers.retain(|header| retained.start < header.range.end && header.range.end <= retained.end);
        // A crash can leave a merged file together with its inputs.
        headers.sort_by_key(|header| (header.range.start, Reverse(header.range.end)));
        let mut files: Vec<Arc<Header>> = Vec::new();
        for header in headers {
            if files.last().is_none_or(|last| last.range.end <= header.range.start) {
                files.push(Arc::new(header));
            }
        }
        while let Some(last) = files.last() {
            match self.replicas.read(partition, Offset(last.anchor.offset), 1).await {
                Ok(reply) if reply.batches.first().map(Anchor::of) == Some(last.anchor) => break,
                Ok(_) | Err(HubError::OffsetGone { .. } | HubError::OffsetBeyondEnd { .. }) => {}
                Err(error) => return Err(error.into()),
            }
            report_damage(&last.name(), "the log doesn't have its last batch");
            files.pop();
        }
        self.catalog.load(partition, PartitionIndex { files, tail: Span::empty(retained.end..retained.end) });
        Ok(())
    }

    fn is_full(&self, span: &Span) -> bool {
        span.entries.len() >= self.limits.file_entries || span.log_bytes >= self.limits.file_log_bytes
    }

    /// Adds the new records to the tail, and writes each full tail as a file.
    async fn follow(&self, replica: &Replica) -> Result<(), Failure> {
        let (partition, end) = (replica.partition, replica.retained.end);
        self.catalog.with(partition, |index| {
            let next = index.tail.range.end;
            if next < replica.retained.start || replica.count(next..end) > LAG_RECORDS_MAX {
                index.tail = Span::empty(end..end);
            }
        });
        let observe = |index: &mut PartitionIndex| {
            (index.tail.range.end, self.is_full(&index.tail).then(|| index.tail.clone()))
        };
        while let Some((next, full)) = self.catalog.with(partition, observe) {
            if let Some(span) = full {
                let header = self.write(partition, span, false).await?;
                self.catalog.with(partition, |index| {
                    index.insert(header);
                    index.tail = Span::empty(next..next);
                });
            } else if next < end {
                let span = self.read(partition, next..end, next).await?;
                self.interval.lock().note_read(span.log_bytes);
                self.catalog.with(partition, |index| index.tail.append(&span));
            } else {
                break;
            }
        }
        Ok(())
    }

    /// Writes one file for the newest hole. Returns whether there was a hole.
    async fn rebuild(&self, replica: &Replica) -> Result<bool, Failure> {
        let partition = replica.partition;
        let hole = self.catalog.with(partition, |index| index.newest_hole(replica.retained.start));
        let Some(hole) = hole.flatten() else { return Ok(false) };
        let from = replica.gaps.back(Offset(hole.end), self.limits.file_entries as u64).0.max(hole.start);
        let mut span = self.read(partition, from..hole.end, hole.start).await?;
        while span.range.end < hole.end && span.log_bytes < self.limits.file_log_bytes {
            let next = self.read(partition, span.range.end..hole.end, span.range.end).await?;
            span.append(&next);
        }
        let header = self.write(partition, span, false).await?;
        self.catalog.with(partition, |index| index.insert(header));
        Ok(true)
    }

    /// Indexes the first batches of a range. `floor` is as in [`Span::of`].
    async fn read(&self, partition: PartitionId, range: Range<u64>, floor: u64) -> Result<Span, HubError> {
        // A read from memory never yields.
        let yielded_at = *self.yielded_at.lock();
        if yielded_at.elapsed() >= TIME_SLICE {
            tokio::task::yield_now().await;
            *self.yielded_at.lock() = Instant::now();
        }
        match self.replicas.read(partition, Offset(range.start), self.limits.read_bytes).await {
            Ok(reply) if reply.next.0 > range.start => {
                let range = range.start..reply.next.0.min(range.end);
                Ok(Span::of(self.catalog.folder.hasher, partition, &reply.batches, range, floor))
            }
            Ok(_) => {
                Err(HubError::Unavailable(format!("record {} of partition {}", range.start, partition.0)))
            }
            Err(HubError::OffsetGone { start, .. }) if start.0 > range.start => {
                Ok(Span::lost(range.start..start.0.min(range.end)))
            }
            Err(error) => Err(error),
        }
    }

    async fn write(&self, partition: PartitionId, span: Span, is_merged: bool) -> io::Result<Header> {
        let written = self.catalog.folder.run(move |folder| folder.write(partition, span, is_merged)).await;
        self.catalog.has_garbage.fetch_or(is_merged || written.is_err(), Ordering::Relaxed);
        written
    }

    /// Merges adjacent files, if there are enough. Returns whether there were.
    async fn merge(&self, partition: PartitionId) -> io::Result<bool> {
        let inputs = self.catalog.with(partition, |index| mergeable(&index.files, &self.limits));
        let Some(inputs) = inputs.flatten() else { return Ok(false) };
        match self.catalog.folder.run(move |folder| read_span(folder, &inputs)).await {
            Ok(span) => {
                let header = self.write(partition, span, true).await?;
                self.catalog.with(partition, |index| index.insert(header));
            }
            Err((file, error)) => self.catalog.discard(&file, error)?,
        }
        Ok(true)
    }

    /// Deletes the files that the catalog doesn't list, unless their partition may still be loaded.
    async fn delete_garbage(&self, replicas: &[Replica]) -> io::Result<()> {
        let is_starting = self.started_at.elapsed() < STARTUP_TIME;
        let was_starting = self.is_starting.swap(is_starting, Ordering::Relaxed);
        if !self.catalog.has_garbage.swap(false, Ordering::Relaxed) && is_starting == was_starting {
            return Ok(());
        }
        let listed = self.catalog.names();
        let hosted: BTreeSet<PartitionId> = replicas.iter().map(|replica| replica.partition).collect();
        let is_needed = move |partition: PartitionId, name: &str| match listed.get(&partition) {
            Some(names) => names.contains(name),
            None => is_starting || hosted.contains(&partition),
        };
        let deleted = self.catalog.folder.run(move |folder| folder.retain(is_needed)).await;
        self.catalog.has_garbage.fetch_or(deleted.is_err(), Ordering::Relaxed);
        deleted
    }
}

/// Keeps an error of the disk for the health report. The replica reports its own errors.
fn note<T>(replica: &Replica, result: Result<T, Failure>, failure: &mut Option<io::Error>) -> Option<T> {
    match result {
        Ok(value) => return Some(value),
        Err(Failure::Disk(error)) => *failure = Some(error),
        Err(Failure::Log(error)) => {
            tracing::debug!(partition = %replica.partition, %error, "the history index can't read the log");
        }
    }
    None
}

fn read_headers(folder: &Folder, partition: PartitionId) -> io::Result<Vec<Header>> {
    let mut names = folder.disk.list(&folder.path)?;
    names.retain(|name| partition_of(name) == Some(partition));
    let mut headers = Vec::new();
    for name in names {
        match folder.header(&name) {
            Ok(header) => headers.push(header),
            Err(error) => report_damage(&name, error.into_damage()?),
        }
    }
    Ok(headers)
}

/// The first adjacent files that are enough for a merged file. The limit on entries bounds the memory of a merge.
fn mergeable(files: &[Arc<Header>], limits: &Limits) -> Option<Vec<Arc<Header>>> {
    let is_run =
        |a: &Arc<Header>, b: &Arc<Header>| !a.is_merged && !b.is_merged && a.range.end == b.range.start;
    files.chunk_by(is_run).find_map(|run| {
        let mut entries = 0;
        let last = run.iter().zip(1_usize..).position(|(file, count)| {
            entries += file.entries as usize;
            count >= limits.merged_files
                || (count > 1 && entries >= limits.merged_files * limits.file_entries)
        })?;
        Some(run[..=last].to_vec())
    })
}

/// The entries of adjacent files, or the file that can't be read.
fn read_span(folder: &Folder, files: &[Arc<Header>]) -> Result<Span, (Arc<Header>, FileError)> {
    let start = files.first().map_or(0, |first| first.range.start);
    let mut span = Span::empty(start..start);
    span.entries.reserve_exact(files.iter().map(|file| file.entries as usize).sum());
    for file in files {
        folder.read_entries(file, &mut span.entries).map_err(|error| (file.clone(), error))?;
        (span.range.end, span.anchor) = (file.range.end, file.anchor);
    }
    Ok(span)
}

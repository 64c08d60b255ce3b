//! Checks that a node's log keeps the votes and entries that it has reported as durable.
//!
//! [`Promises`] are these reports. They outlive the process, because other nodes rely on them. [`WatchedLog`] wraps the
//! real log of one process. It records each promise, and compares the log with the promises at each start.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use fleetline_codec::Reader;
use fleetline_log::{
    Done, GroupLogState, InstallPrefix, LogEntry, LogError, LogStats, NodeLog, Purpose, RecoveryReport,
    SegLog, VoteRecord,
};
use fleetline_types::{GroupId, LogId, LogIndex, NodeId};
use parking_lot::Mutex;

use super::Watch;

/// The term, whether the vote is committed, and the candidate. A committed vote is for an elected leader, and
/// supersedes an uncommitted vote of the same term.
type Vote = (u64, bool, u64);

/// A node's promises about one group.
#[derive(Debug, Default)]
struct Promise {
    /// Incremented when entries are removed, so that completions of earlier appends are ignored.
    epoch: u64,
    vote: Option<Vote>,
    /// The last entry on disk.
    last: Option<LogId>,
    /// The entries that were synced since the process started.
    synced: BTreeSet<LogId>,
    /// The last entry that the node had and has lost. The node must not vote until it has this entry again.
    lost_entry: Option<LogId>,
    /// The node can't know of its loss, because no leader has reported it yet.
    is_excused: bool,
}

/// A node's promises, across all its restarts.
#[derive(Debug, Default)]
pub(crate) struct Promises(Mutex<BTreeMap<GroupId, Promise>>);

impl Promises {
    fn with<T>(&self, group: GroupId, change: impl FnOnce(&mut Promise) -> T) -> T {
        change(self.0.lock().entry(group).or_default())
    }
}

/// A wrapper that checks the real log of one process.
pub(crate) struct WatchedLog {
    pub(crate) node: NodeId,
    pub(crate) watch: Arc<Watch>,
    inner: Arc<SegLog>,
    promises: Arc<Promises>,
    alive: Arc<AtomicBool>,
}

impl fmt::Debug for WatchedLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "WatchedLog({})", self.node)
    }
}

fn parse_vote(record: &VoteRecord) -> Option<Vote> {
    let mut reader = Reader::new(&record.0);
    reader.u8("version").ok()?;
    let term = reader.u64("term").ok()?;
    let node = reader.u64("node").ok()?;
    Some((term, reader.flag("committed").ok()?, node))
}

impl WatchedLog {
    /// Wraps a newly opened log. `disk_damaged` is set if a fault has damaged its disk. The groups that are
    /// `installing` a snapshot lack the entries that the installation has yet to write.
    pub(crate) fn new(
        node: NodeId,
        inner: Arc<SegLog>,
        report: &RecoveryReport,
        promises: Arc<Promises>,
        watch: Arc<Watch>,
        disk_damaged: bool,
        installing: &[GroupId],
    ) -> Arc<WatchedLog> {
        let short = report.mark.is_some_and(|mark| report.recovered_seq < mark);
        let awaited: usize = installing.iter().map(|group| inner.damaged(*group, usize::MAX).len()).sum();
        if !disk_damaged
            && (short || report.damaged_entries > awaited as u64 || !report.damaged_ranges.is_empty())
        {
            watch.fail(format!("P1: {node} finds damage on a disk that no fault has damaged: {report:?}"));
        }
        let groups: Vec<GroupId> = promises.0.lock().keys().copied().collect();
        let log = WatchedLog { node, watch, inner, promises, alive: Arc::new(AtomicBool::new(true)) };
        groups.into_iter().for_each(|group| log.compare(group, true));
        Arc::new(log)
    }

    /// Whether the process is still alive. The actions of a dead process aren't checked.
    pub(crate) fn is_alive(&self) -> bool {
        self.alive.load(Ordering::Relaxed)
    }

    pub(crate) fn end(&self) {
        self.alive.store(false, Ordering::Relaxed);
    }

    /// Compares a group's log with the node's promises. Set `is_new_process` right after a start, when the whole log is
    /// on disk.
    pub(crate) fn compare(&self, group: GroupId, is_new_process: bool) {
        if !self.is_alive() {
            return;
        }
        let state = self.inner.state(group);
        let vote = state.vote.as_ref().and_then(parse_vote);
        let holds = |id: LogId| {
            let purged = state.purged.is_some_and(|purged| purged.index >= id.index);
            let known = self.inner.log_id(group, id.index);
            purged
                || (state.last.is_some_and(|last| last.index >= id.index) && known.is_none_or(|it| it == id))
        };
        let node = self.node;
        let broken = self.promises.with(group, |promise| {
            promise.lost_entry = promise.lost_entry.filter(|lost_entry| !holds(*lost_entry));
            if let Some(last) = promise.last.filter(|last| !holds(*last)) {
                promise.lost_entry = promise.lost_entry.max(Some(last));
            }
            let forgotten = promise.lost_entry.filter(|_| !state.amnesia && !promise.is_excused);
            let unreported =
                forgotten.map(|id| format!("P18: {node} has forgotten entry {id} of group {group}"));
            // A removed replica must keep its vote, even if it has lost its entries.
            let keeps = !state.amnesia || state.removed;
            let lost = promise.vote.filter(|promised| vote < Some(*promised) && keeps);
            if is_new_process {
                promise.epoch += 1;
                promise.synced.clear();
                (promise.vote, promise.last) = (vote, state.last);
            }
            unreported
                .or(lost.map(|vote| format!("P18: {node} has forgotten its vote {vote:?} in group {group}")))
        });
        if let Some(broken) = broken {
            self.watch.fail(format!("{broken}, and hasn't detected the loss"));
        }
    }

    /// The disk is about to lose entries without a trace. A start may be unaware of that until the log has stored its distrust.
    pub(crate) fn excuse_unreported_loss(&self, group: GroupId) {
        self.promises.with(group, |promise| promise.is_excused = true);
    }

    /// Whether an entry is on disk.
    pub(crate) fn has_synced(&self, group: GroupId, id: LogId) -> bool {
        let state = self.inner.state(group);
        let there = state.durable >= Some(id.index) && self.inner.log_id(group, id.index) == Some(id);
        let purged = state.purged.is_some_and(|purged| purged.index >= id.index);
        there || purged || self.promises.with(group, |promise| promise.synced.contains(&id))
    }

    /// The node has given its vote to a candidate.
    pub(crate) fn has_voted(&self, group: GroupId, term: u64, candidate: NodeId) {
        if !self.is_alive() {
            return;
        }
        let node = self.node;
        let state = self.inner.state(group);
        self.watch.record_vote(group, term, node, candidate);
        let (on_disk, lost_entry) = self.promises.with(group, |promise| (promise.vote, promise.lost_entry));
        if state.amnesia || lost_entry > state.last {
            self.watch.fail(format!(
                "P18: {node} votes in group {group}, of which it has forgotten {lost_entry:?}"
            ));
        } else if on_disk < Some((term, false, candidate.0)) {
            self.watch.fail(format!(
                "P1: {node} votes in term {term} of group {group}, on its disk is {on_disk:?}"
            ));
        }
    }

    /// Completes all pending writes. A snapshot installation blocks until they are done, and the run has only one
    /// thread.
    fn settle(&self) {
        while self.inner.has_pending() && self.inner.pump() > 0 {}
    }

    /// Completes all pending writes, and then writes the durable mark.
    pub(crate) fn write_pending_and_mark(&self) {
        self.settle();
        self.inner.pump();
    }

    /// The checkpoint that a node writes at the pace of its flushes.
    pub(crate) fn checkpoint_if_due(&self) {
        self.inner.checkpoint_if_due();
    }

    /// The checkpoint of an orderly stop.
    pub(crate) fn write_last_checkpoint(&self) {
        self.inner.checkpoint(Box::new(drop));
        self.write_pending_and_mark();
    }

    /// Resets the checks after a recovery has accepted a loss. The indexes of lost entries are reused, and all replies
    /// have different offsets.
    pub(crate) fn begin_era(&self) {
        self.promises.0.lock().clear();
        self.watch.seen.lock().applied.clear();
    }

    /// Wraps a completion so that it first records the promise.
    fn with_promise(
        &self,
        group: GroupId,
        done: Done,
        note: impl FnOnce(&mut Promise) + Send + 'static,
    ) -> Done {
        let promises = self.promises.clone();
        let alive = self.alive.clone();
        Box::new(move |result| {
            if result.is_ok() && alive.load(Ordering::Relaxed) {
                promises.with(group, note);
            }
            done(result);
        })
    }

    fn cut(&self, group: GroupId, keep: Option<LogIndex>) {
        self.promises.with(group, |promise| {
            promise.epoch += 1;
            if promise.last.map(|last| last.index) > keep {
                promise.last = keep.and_then(|keep| self.inner.log_id(group, keep));
            }
        });
    }
}

impl NodeLog for WatchedLog {
    fn groups(&self) -> Vec<GroupId> {
        self.inner.groups()
    }

    fn state(&self, group: GroupId) -> GroupLogState {
        self.inner.state(group)
    }

    fn append(&self, group: GroupId, entries: Vec<LogEntry>, done: Done) -> Result<(), LogError> {
        let ids: Vec<LogId> = entries.iter().map(|entry| entry.id).collect();
        let epoch = self.promises.with(group, |promise| promise.epoch);
        let done = self.with_promise(group, done, move |promise| {
            if promise.epoch == epoch {
                promise.last = promise.last.max(ids.last().copied());
            }
            promise.synced.extend(ids);
        });
        self.inner.append(group, entries, done)
    }

    fn admit_for(&self, purpose: Purpose, bytes: u64) -> Result<(), LogError> {
        self.inner.admit_for(purpose, bytes)
    }

    fn save_vote(&self, group: GroupId, vote: VoteRecord, done: Done) -> Result<(), LogError> {
        let saved = parse_vote(&vote);
        let done = self.with_promise(group, done, move |promise| promise.vote = promise.vote.max(saved));
        self.inner.save_vote(group, vote, done)
    }

    fn truncate_after(&self, group: GroupId, keep: Option<LogIndex>, done: Done) -> Result<(), LogError> {
        self.cut(group, keep);
        self.inner.truncate_after(group, keep, done)
    }

    fn purge(&self, group: GroupId, upto: LogId, done: Done) -> Result<(), LogError> {
        self.inner.purge(group, upto, done)
    }

    fn retain_from(&self, group: GroupId, first: LogIndex) -> Result<(), LogError> {
        self.inner.retain_from(group, first)
    }

    fn read(
        &self,
        group: GroupId,
        range: Range<LogIndex>,
        max_bytes: u64,
    ) -> Result<Vec<LogEntry>, LogError> {
        self.inner.read(group, range, max_bytes)
    }

    fn start_of_newest(&self, group: GroupId, bytes: u64) -> LogIndex {
        self.inner.start_of_newest(group, bytes)
    }

    fn bytes_in(&self, group: GroupId, range: Range<LogIndex>) -> u64 {
        self.inner.bytes_in(group, range)
    }

    fn log_id(&self, group: GroupId, index: LogIndex) -> Option<LogId> {
        self.inner.log_id(group, index)
    }

    fn term_starts(&self, group: GroupId) -> Vec<LogId> {
        self.inner.term_starts(group)
    }

    fn damaged(&self, group: GroupId, limit: usize) -> Vec<LogId> {
        self.inner.damaged(group, limit)
    }

    fn repair(&self, group: GroupId, entry: LogEntry, done: Done) -> Result<(), LogError> {
        self.inner.repair(group, entry, done)
    }

    fn install_begin(&self, group: GroupId, prefix: InstallPrefix, done: Done) -> Result<(), LogError> {
        let last = prefix.snapshot_last;
        let keeps = self.inner.log_id(group, last.index) == Some(last);
        let done = self.with_promise(group, done, move |promise| {
            if !keeps {
                promise.epoch += 1;
                promise.last = Some(last);
            }
        });
        self.inner.install_begin(group, prefix, done)?;
        self.settle();
        self.watch.mark_vulnerable(self.node);
        Ok(())
    }

    fn install_entries(&self, group: GroupId, entries: Vec<LogEntry>, done: Done) -> Result<(), LogError> {
        self.inner.install_entries(group, entries, done)?;
        self.settle();
        Ok(())
    }

    fn remove_group(&self, group: GroupId, done: Done) -> Result<(), LogError> {
        self.promises.with(group, |promise| {
            promise.epoch += 1;
            promise.lost_entry = promise.lost_entry.max(promise.last.take());
        });
        self.watch.mark_vulnerable(self.node);
        self.inner.remove_group(group, done)
    }

    fn distrust(&self, group: GroupId, done: Done) -> Result<(), LogError> {
        let done = self.with_promise(group, done, |promise| promise.is_excused = false);
        self.inner.distrust(group, done)
    }

    fn clear_amnesia(&self, group: GroupId, done: Done) -> Result<(), LogError> {
        let last = self.inner.state(group).last;
        let lost_entry = self.promises.with(group, |promise| promise.lost_entry.take());
        if self.is_alive() && lost_entry > last {
            let node = self.node;
            self.watch.fail(format!(
                "P18: {node} clears its amnesia flag in group {group}: it had {lost_entry:?}, it has {last:?}"
            ));
        }
        self.inner.clear_amnesia(group, done)
    }

    fn is_in_memory(&self, group: GroupId, index: LogIndex) -> bool {
        self.inner.is_in_memory(group, index)
    }

    fn was_cut(&self) -> bool {
        self.inner.was_cut()
    }

    fn doubts_unknown(&self) -> bool {
        self.inner.doubts_unknown()
    }

    fn trust_unknown_groups(&self, doubtful: &[GroupId], done: Done) -> Result<(), LogError> {
        self.inner.trust_unknown_groups(doubtful, done)
    }

    fn stats(&self) -> LogStats {
        self.inner.stats()
    }
}

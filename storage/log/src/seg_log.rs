//! The file-based implementation of the log.
//!
//! A request changes its group in memory, where it is readable immediately. It is queued in the same order, and is
//! durable once the writer has synced its round. See the crate documentation for the contract, `frame.rs` for the
//! format, and `recovery.rs` for startup.
//!
//! [`WriterMode::Thread`] runs three threads: the writer, the durable mark and the keeper. With
//! [`WriterMode::Manual`], the caller runs one step at a time with [`SegLog::pump`], so a simulation controls the
//! timing.
//!
//! Async callers: a full queue blocks the sender. Ask [`NodeLog::admit`] before proposing.

use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use fleetline_env::{Clock, Disk, FileLock};
use fleetline_types::{GroupId, LogId, LogIndex};
use parking_lot::Mutex;

use crate::bad_blocks::is_unreadable;
use crate::durable_mark::{self, DurableMark};
use crate::frame::{Frame, FrameKind, HEADER_BYTES, PAYLOAD_BYTES_MAX};
use crate::group_commit::{self, Writer, entries_bytes};
use crate::group_state::CellState;
use crate::segment::SEGMENT_BYTES_MAX;
use crate::shared::{Core, Request, Work, note};
use crate::vote_copy::Votes;
use crate::{
    Done, GroupLogState, InstallPrefix, LogEntry, LogError, LogOptions, LogStats, NodeLog, Purpose,
    RecoveryReport, VoteRecord, WriterMode, reader, recovery, repair, retention,
};

/// Name of the lock file in the log's folder.
const LOCK_NAME: &str = "LOCK";

/// The log of one node, in a folder of its own.
#[derive(Debug)]
pub struct SegLog {
    core: Arc<Core>,
    /// In manual mode; a thread owns it otherwise.
    writer: Option<Mutex<Writer>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// See [`NodeLog::was_cut`].
    cut: bool,
    _lock: Box<dyn FileLock>,
}

impl SegLog {
    /// Opens the log in `options.dir`, recovering what an earlier process left.
    ///
    /// # Errors
    /// `Misuse` for options out of range or a folder that another process has open; `Io`. Damage is
    /// no error: it is in the report, and the entries concerned read as unavailable.
    /// With [`LogOptions::only_copies`], also an error that [`LogError::is_unreadable_end`].
    pub fn open(
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        mut options: LogOptions,
    ) -> Result<(Arc<SegLog>, RecoveryReport), LogError> {
        let only_copies = std::mem::take(&mut options.only_copies);
        let dir = options.dir.clone();
        let io_error = |error: std::io::Error| LogError::Io(format!("{}: {error}", dir.display()));
        if options.segment_bytes == 0 || options.segment_bytes > SEGMENT_BYTES_MAX {
            return Err(LogError::Misuse(format!(
                "segment_bytes is {}, it must be from 1 to {SEGMENT_BYTES_MAX}",
                options.segment_bytes
            )));
        }
        disk.create_dir_all(&options.dir).map_err(io_error)?;
        let lock = disk.lock(&options.dir.join(LOCK_NAME)).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => LogError::Misuse(format!(
                "log directory {} is in use by another process; stop that process or choose another directory",
                options.dir.display()
            )),
            _ => io_error(error),
        })?;
        let mark_path = options.dir.join(durable_mark::FILE_NAME);
        if !only_copies.may_give_up_unreadable() && is_unreadable(&*disk, &mark_path) {
            return Err(LogError::unreadable_end(&mark_path));
        }
        let (mark, found) = DurableMark::open(&*disk, &options.dir, options.mark).map_err(io_error)?;
        let votes = Votes::open(&*disk, &options.dir).map_err(io_error)?;
        let mode = options.writer;
        let core = Arc::new(Core::new(disk, clock, options, mark));
        let (start, report) = recovery::recover(&core, found, votes, &only_copies)?;
        let writer = Writer::start(core.clone(), start).map_err(io_error)?;
        core.measure_segments();
        core.chore(|chores| chores.look = true);
        let (writer, threads) = match mode {
            WriterMode::Manual => (Some(Mutex::new(writer)), Vec::new()),
            WriterMode::Thread => (None, spawn(&core, writer)?),
        };
        let cut = report.torn_bytes > 0;
        let log = SegLog { core, writer, threads: Mutex::new(threads), cut, _lock: lock };
        Ok((Arc::new(log), report))
    }

    /// In manual mode: writes the pending mark, does one round, and keeps house. Returns how many
    /// requests the round completed. Does nothing in thread mode.
    pub fn pump(&self) -> usize {
        let Some(writer) = &self.writer else {
            return 0;
        };
        if self.core.poisoned().is_ok()
            && let Err(error) = self.core.mark.write_pending()
        {
            self.core.poison("write of the durable mark", &error);
        }
        let count = writer.lock().round(false);
        retention::keep_house(&self.core);
        count
    }

    /// Restates all groups at the end of the log, if anything was written since the last checkpoint. Damage before a
    /// checkpoint costs only the damaged entries. After the last checkpoint it causes amnesia, because it may hide anything.
    pub fn checkpoint(&self, done: Done) {
        self.submit_whole(Work::Checkpoint { forced: true }, done);
    }

    /// Like [`SegLog::checkpoint`], for regular calls. It is skipped while checkpoints would outweigh the entries, or would
    /// take much of a slow disk's time.
    pub fn checkpoint_if_due(&self) {
        self.submit_whole(Work::Checkpoint { forced: false }, Box::new(drop));
    }

    /// Identifies the round that is being written and synced now, if there is one. The same value in two calls means that the
    /// disk hasn't finished in between. It never blocks.
    pub fn pending_round(&self) -> Option<u64> {
        Some(self.core.round_edges.load(Ordering::Relaxed)).filter(|edges| edges % 2 == 1)
    }

    /// Whether requests wait for the writer.
    pub fn has_pending(&self) -> bool {
        self.core.queue.waiting().0 > 0
    }

    /// Sets what is called (on the caller's thread, with no lock held) when work arrives.
    pub fn set_waker(&self, waker: Box<dyn Fn() + Send + Sync>) {
        *self.core.waker.write() = Some(waker);
    }

    fn submit_whole(&self, work: Work, done: Done) {
        let bytes = work.bytes();
        self.core.queue.reserve(bytes);
        let request = Request { cell: None, work, epoch: 0, done: Some(done) };
        if let Err(request) = self.core.push(request, bytes) {
            request.complete(Err(closed()));
        }
        self.core.wake();
    }

    /// Reserves room, changes the group under its lock, and queues the request in that order.
    /// `change` gives the work, or `None` when there is nothing to write.
    fn submit(
        &self,
        group: GroupId,
        bytes: u64,
        done: Option<Done>,
        change: impl FnOnce(&mut CellState) -> Result<Option<Work>, LogError>,
    ) -> Result<(), LogError> {
        self.core.poisoned()?;
        self.core.queue.reserve(bytes);
        let cell = self.core.find_or_make(group);
        let refused = {
            let mut state = cell.state.lock();
            let work = match change(&mut state) {
                Ok(Some(work)) => work,
                Ok(None) => {
                    drop(state);
                    self.core.queue.cancel(bytes);
                    if let Some(done) = done {
                        done(Ok(()));
                    }
                    return Ok(());
                }
                Err(error) => {
                    drop(state);
                    self.core.queue.cancel(bytes);
                    return Err(error);
                }
            };
            let request = Request { cell: Some(cell.clone()), work, epoch: state.epoch, done };
            self.core.push(request, bytes).err()
        };
        if let Some(request) = refused {
            request.complete(Err(closed()));
        }
        self.core.wake();
        Ok(())
    }

    fn submit_note(
        &self,
        frame: Frame,
        payload: Bytes,
        done: Option<Done>,
        check: impl FnOnce(&CellState, &mut Frame) -> Result<(), LogError>,
    ) -> Result<(), LogError> {
        let cache_bytes = &self.core.cache_bytes;
        let bytes = Work::Note(frame, payload.clone()).bytes();
        self.submit(frame.group, bytes, done, |state| {
            let mut frame = frame;
            check(state, &mut frame)?;
            state.apply(&frame, &payload, cache_bytes);
            Ok(Some(Work::Note(frame, payload)))
        })
    }

    /// Queues a copy of an entry, as the keeper does that has read it some time ago.
    #[cfg(test)]
    pub(crate) fn copy_late(&self, group: GroupId, entry: LogEntry) {
        let work = Work::Entries(FrameKind::Relocated, vec![entry]);
        let bytes = work.bytes();
        self.core.push_own(self.core.find(group), work, bytes, None);
    }

    #[cfg(test)]
    pub(crate) fn core(&self) -> &Arc<Core> {
        &self.core
    }

    /// Whether anything was stored for this group, if only that it was removed.
    fn knows(&self, group: GroupId) -> bool {
        self.with_cell(group, |state| state.index.meta.removed || state.index.meta.holds_anything())
            .unwrap_or(false)
    }

    /// Removes a group's entries up to `upto` from the cache. Entries that aren't on the disk yet stay.
    pub fn evict(&self, group: GroupId, upto: LogIndex) {
        if let Some(cell) = self.core.find(group) {
            cell.state.lock().evict(upto.0, &self.core.cache_bytes);
        }
    }

    fn with_cell<T>(&self, group: GroupId, ask: impl FnOnce(&CellState) -> T) -> Option<T> {
        self.core.find(group).map(|cell| ask(&cell.state.lock()))
    }
}

impl Drop for SegLog {
    /// Writes what is queued, and ends the threads.
    fn drop(&mut self) {
        self.core.queue.close();
        let me = std::thread::current().id();
        for (at, thread) in std::mem::take(&mut *self.threads.lock()).into_iter().enumerate() {
            if at == 1 {
                self.core.mark.stop();
                self.core.chore(|chores| chores.stop = true);
            }
            // A completion may hold the last handle; its thread can't wait for itself.
            if thread.thread().id() != me && thread.join().is_err() {
                tracing::error!("a thread of the log panicked");
            }
        }
    }
}

/// Writer first: the others end after it.
fn spawn(core: &Arc<Core>, writer: Writer) -> Result<Vec<JoinHandle<()>>, LogError> {
    let mark = core.clone();
    let keeper = core.clone();
    let named = |name: &str| std::thread::Builder::new().name(name.to_owned());
    let threads = [
        named("log-writer").spawn(move || group_commit::run(writer)),
        named("log-mark").spawn(move || group_commit::run_mark(&mark)),
        named("log-keeper").spawn(move || retention::run(&keeper)),
    ];
    threads.into_iter().map(|thread| thread.map_err(crate::error::io_error)).collect()
}

fn closed() -> LogError {
    LogError::Poisoned { reason: "the log was closed".to_owned() }
}

/// Checks what a frame can hold.
fn check_sizes(entries: &[LogEntry]) -> Result<u64, LogError> {
    let bytes = entries_bytes(entries);
    let head = entries.iter().map(|entry| entry.payload.head.len()).max().unwrap_or(0);
    if head > usize::from(u16::MAX) || bytes > PAYLOAD_BYTES_MAX as u64 {
        return Err(LogError::Misuse(format!(
            "{bytes} bytes in one request with a head of {head}; at most {PAYLOAD_BYTES_MAX} and {}",
            u16::MAX
        )));
    }
    Ok(bytes)
}

impl SegLog {
    /// Whether `bytes` fit into the queue, and leave `reserve_bytes` of the disk free.
    fn admit_above(&self, reserve_bytes: u64, bytes: u64) -> Result<(), LogError> {
        self.core.poisoned()?;
        let (_, queued) = self.core.queue.waiting();
        let bytes_max = self.core.queue.bytes_max();
        if queued + bytes > bytes_max && queued > 0 {
            return Err(LogError::Busy { queued_bytes: queued, bytes_max });
        }
        let free_bytes = self.core.room()?.saturating_sub(bytes);
        if free_bytes < reserve_bytes {
            return Err(LogError::DiskFull { free_bytes, reserve_bytes });
        }
        Ok(())
    }
}

impl NodeLog for SegLog {
    fn groups(&self) -> Vec<GroupId> {
        let cells = self.core.cells();
        cells
            .iter()
            .filter(|cell| cell.state.lock().index.meta.holds_anything())
            .map(|cell| cell.id)
            .collect()
    }

    fn removed_groups(&self) -> Vec<GroupId> {
        let cells = self.core.cells();
        cells.iter().filter(|cell| cell.state.lock().state().removed).map(|cell| cell.id).collect()
    }

    fn state(&self, group: GroupId) -> GroupLogState {
        let amnesia = self.core.amnesia_unknown.load(Ordering::Acquire);
        let unknown = || GroupLogState { amnesia, ..GroupLogState::default() };
        self.with_cell(group, CellState::state).unwrap_or_else(unknown)
    }

    fn append(&self, group: GroupId, entries: Vec<LogEntry>, done: Done) -> Result<(), LogError> {
        let bytes = check_sizes(&entries)?;
        let cache_bytes = &self.core.cache_bytes;
        self.submit(group, bytes, Some(done), |state| {
            for (next, entry) in (state.index.meta.next..).zip(&entries) {
                if entry.id.index.0 != next {
                    let found = entry.id.index;
                    return Err(LogError::Misuse(format!("append of entry {found} where {next} is next")));
                }
            }
            state.append(&entries, cache_bytes);
            Ok((!entries.is_empty()).then_some(Work::Entries(FrameKind::Entry, entries)))
        })
    }

    fn admit_for(&self, purpose: Purpose, bytes: u64) -> Result<(), LogError> {
        self.admit_above(purpose.part_of(self.core.options.reserve_bytes), bytes)
    }

    fn admit_revocation(&self, bytes: u64) -> Result<(), LogError> {
        self.admit_above(self.core.options.reserve_bytes / 4, bytes)
    }

    fn save_vote(&self, group: GroupId, vote: VoteRecord, done: Done) -> Result<(), LogError> {
        self.submit_note(note(FrameKind::Vote, group, 0, 0), vote.0, Some(done), |_, _| Ok(()))
    }

    fn truncate_after(&self, group: GroupId, keep: Option<LogIndex>, done: Done) -> Result<(), LogError> {
        let frame = note(FrameKind::Truncate, group, 0, 0);
        self.submit_note(frame, Bytes::new(), Some(done), |state, frame| {
            frame.index = state.index.meta.check_truncate(keep)?;
            Ok(())
        })
    }

    fn purge(&self, group: GroupId, upto: LogId, done: Done) -> Result<(), LogError> {
        let frame = note(FrameKind::Purge, group, upto.index.0, upto.term.0);
        self.submit_note(frame, Bytes::new(), Some(done), |_, _| Ok(()))
    }

    fn retain_from(&self, group: GroupId, first: LogIndex) -> Result<(), LogError> {
        self.core.poisoned()?;
        let moves =
            self.with_cell(group, |state| first.0.min(state.index.meta.floor()) > state.index.meta.first);
        if moves != Some(true) {
            return Ok(());
        }
        let frame = note(FrameKind::Retain, group, first.0, 0);
        self.submit_note(frame, Bytes::new(), None, |state, frame| {
            frame.index = frame.index.min(state.index.meta.floor());
            Ok(())
        })?;
        self.core.chore(|chores| chores.look = true);
        Ok(())
    }

    fn read(
        &self,
        group: GroupId,
        range: Range<LogIndex>,
        max_bytes: u64,
    ) -> Result<Vec<LogEntry>, LogError> {
        match self.core.find(group) {
            Some(cell) => reader::read(&self.core, &cell, range, max_bytes),
            None => Ok(Vec::new()),
        }
    }

    fn is_in_memory(&self, group: GroupId, index: LogIndex) -> bool {
        self.with_cell(group, |state| index.0 >= state.index.meta.next || state.cached(index.0).is_some())
            .unwrap_or(true)
    }

    fn start_of_newest(&self, group: GroupId, bytes: u64) -> LogIndex {
        LogIndex(self.with_cell(group, |state| state.index.start_of_newest(bytes)).unwrap_or(0))
    }

    fn bytes_in(&self, group: GroupId, range: Range<LogIndex>) -> u64 {
        self.with_cell(group, |state| state.index.bytes_in(range.start.0..range.end.0)).unwrap_or(0)
    }

    fn log_id(&self, group: GroupId, index: LogIndex) -> Option<LogId> {
        self.with_cell(group, |state| state.index.meta.id_at(index.0)).flatten()
    }

    fn term_starts(&self, group: GroupId) -> Vec<LogId> {
        self.with_cell(group, |state| state.index.meta.term_starts()).unwrap_or_default()
    }

    fn damaged(&self, group: GroupId, limit: usize) -> Vec<LogId> {
        self.with_cell(group, |state| state.index.damaged(limit)).unwrap_or_default()
    }

    fn confirm_damage(&self, group: GroupId, index: LogIndex) -> bool {
        self.core.find(group).is_none_or(|cell| reader::confirm_damage(&self.core, &cell, index))
    }

    fn repair(&self, group: GroupId, entry: LogEntry, done: Done) -> Result<(), LogError> {
        let bytes = check_sizes(std::slice::from_ref(&entry))?;
        self.submit(group, bytes, Some(done), |state| repair::repair(state, entry))
    }

    fn replace(&self, group: GroupId, entry: LogEntry, done: Done) -> Result<(), LogError> {
        let bytes = check_sizes(std::slice::from_ref(&entry))?;
        self.submit(group, bytes, Some(done), |state| repair::replace(state, entry, &self.core.cache_bytes))
    }

    fn install_begin(&self, group: GroupId, prefix: InstallPrefix, done: Done) -> Result<(), LogError> {
        let last = prefix.snapshot_last;
        let frame = note(FrameKind::InstallBegin, group, last.index.0, last.term.0);
        let payload = Bytes::copy_from_slice(&prefix.first_retained.0.to_le_bytes());
        self.submit_note(frame, payload, Some(done), |state, _| state.index.meta.check_install(&prefix))?;
        // The replaced entries may free the space that the installation needs.
        self.core.chore(|chores| chores.look = true);
        Ok(())
    }

    fn install_entries(&self, group: GroupId, entries: Vec<LogEntry>, done: Done) -> Result<(), LogError> {
        let bytes = check_sizes(&entries)?;
        self.submit(group, bytes, Some(done), |state| repair::install(state, entries))
    }

    fn remove_group(&self, group: GroupId, done: Done) -> Result<(), LogError> {
        let frame = note(FrameKind::RemoveGroup, group, 0, 0);
        self.submit_note(frame, Bytes::new(), Some(done), |_, _| Ok(()))?;
        self.core.chore(|chores| chores.look = true);
        Ok(())
    }

    fn distrust(&self, group: GroupId, done: Done) -> Result<(), LogError> {
        // The group is restated as in a checkpoint: earlier releases know no other frame that says it.
        let restated = self.with_cell(group, |state| state.index.meta.encode().len()).unwrap_or(0);
        self.submit(group, (HEADER_BYTES + restated) as u64, Some(done), |state| {
            let is_known = std::mem::replace(&mut state.index.meta.amnesia, true);
            let restated = || Work::Note(note(FrameKind::GroupState, group, 0, 0), state.index.meta.encode());
            Ok((!is_known).then(restated))
        })
    }

    fn clear_amnesia(&self, group: GroupId, done: Done) -> Result<(), LogError> {
        self.submit_note(note(FrameKind::ClearAmnesia, group, 0, 0), Bytes::new(), Some(done), |_, _| Ok(()))
    }

    fn was_cut(&self) -> bool {
        self.cut
    }

    fn doubts_unknown(&self) -> bool {
        self.core.amnesia_unknown.load(Ordering::Acquire)
    }

    fn trust_unknown_groups(&self, doubtful: &[GroupId], done: Done) -> Result<(), LogError> {
        self.core.poisoned()?;
        let doubts = self.doubts_unknown();
        for group in doubtful.iter().filter(|group| doubts && !self.knows(**group)) {
            // Changes nothing but that the group is known from here on, with the amnesia of all unknown.
            let frame = note(FrameKind::Retain, *group, 0, 0);
            self.submit_note(frame, Bytes::new(), None, |_, _| Ok(()))?;
        }
        self.core.amnesia_unknown.store(false, Ordering::Release);
        let frame = note(FrameKind::TrustUnknown, GroupId::CONTROL, 0, 0);
        self.submit_whole(Work::Note(frame, Bytes::new()), done);
        Ok(())
    }

    fn stats(&self) -> LogStats {
        let (segments, bytes) = self.core.segments.totals();
        let (queued, queued_bytes) = self.core.queue.waiting();
        LogStats {
            bytes,
            segments,
            syncs: self.core.syncs.load(Ordering::Relaxed),
            sync_time: Duration::from_nanos(self.core.sync_nanos.load(Ordering::Relaxed)),
            frames: self.core.frames.load(Ordering::Relaxed),
            queued,
            queued_bytes,
            damaged: self.core.damaged(),
            free_bytes: self.core.free_bytes_seen(),
        }
    }
}

//! Implements openraft's log storage on the node's log.
//!
//! Called by openraft only. Votes wait until they are durable; appends return when they are
//! readable and report durability through their callback; truncations and purges go through the
//! same writer, so their order against queued appends is kept.
//!
//! openraft does nothing else for the group while it waits for one of these calls: a leader sends no heartbeats meanwhile.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_log::{Done, LogEntry, LogError, NodeLog};
use fleetline_types::{GroupId, LogId, LogIndex, mutant, situation};
use futures::{Stream, TryStreamExt, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{OptionalSend, entry::RaftEntry};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::blocking::Blocking;
use crate::clock::real_now;
use crate::convert::{
    entry_from_log, entry_to_log, log_id_from_raft, log_id_to_raft, vote_from_record, vote_parts,
    vote_to_record,
};
use crate::durable_index::DurableMark;
use crate::types::{Entry, LogIdOf, TypeConfig, Vote};

/// Gets entries from peers whose bytes are damaged here. Implemented by `raft/driver`.
#[async_trait]
pub trait EntryFetcher: Send + Sync + Debug + 'static {
    /// Asks peers for the entry at `index`. While the group runs here, this replica may be a part of the majority that
    /// confirms the leader: then the answer is the entry, or [`Fetched::OnlyAsState`] when all have said that they don't
    /// have it.
    ///
    /// # Errors
    /// When no peer could say; the text says why.
    async fn fetch(&self, group: GroupId, index: LogIndex) -> Result<Fetched, String>;

    /// Whether there is a leader that a majority confirms without this replica: it holds all that was ever committed.
    /// Only while the group isn't running here.
    ///
    /// # Errors
    /// When there is none, or none that can be reached; the text says why.
    async fn is_led_without(&self, group: GroupId) -> Result<(), String>;
}

/// Bytes of payload that one read for replication returns at the most is a setting; a read that
/// must return everything is cut into pieces of this size.
const READ_PIECE_BYTES: u64 = 8 << 20;
/// The pause before an entry is read again after a read error.
pub(crate) const READ_ERROR_PAUSE: Duration = Duration::from_millis(500);

/// One group's part of the node's log.
#[derive(Clone, Debug)]
pub(crate) struct LogStore {
    pub(crate) group: GroupId,
    pub(crate) log: Arc<dyn NodeLog>,
    pub(crate) durable: Arc<DurableMark>,
    pub(crate) fetcher: Arc<dyn EntryFetcher>,
    pub(crate) append_bytes_max: u64,
    /// How reads run that wait for the disk.
    pub(crate) blocking: Blocking,
    /// The last applied entry.
    pub(crate) applied: watch::Receiver<Option<LogId>>,
    /// An applied entry that a follower wanted, and that is in no log any more (`group/lost`).
    pub(crate) lost: Arc<watch::Sender<Option<LogIndex>>>,
    /// In a reader: the epoch of `durable` when openraft created the reader.
    pub(crate) reader_epoch: u64,
    /// The last vote that became durable since the group started.
    pub(crate) saved_vote: Arc<Mutex<Option<SavedVote>>>,
}

/// A vote, and how long the disk needed for it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SavedVote {
    pub(crate) vote: Vote,
    pub(crate) took: Duration,
    pub(crate) durable_at: Instant,
}

/// An entry is damaged here, and no peer could give it.
#[derive(Debug, Error)]
#[error("entry {index} of group {group} is damaged here, and can't be fetched: {reason}")]
struct Lost {
    group: GroupId,
    index: LogIndex,
    /// All peers have answered.
    everywhere: bool,
    reason: String,
}

/// The fate of a damaged entry, according to the peers.
#[derive(Debug)]
pub enum Fetched {
    /// A peer has applied this at its index.
    Entry(LogEntry),
    /// A leader that a majority confirms, this replica not among them, doesn't have the entry.
    NeverCommitted,
    /// Such a leader exists, and peers no longer have the entry itself.
    OnlyAsState,
}

pub(crate) fn io_error(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::other(error)
}

/// A completion for the log, and what resolves with it.
fn completion() -> (Done, oneshot::Receiver<Result<(), LogError>>) {
    let (sender, receiver) = oneshot::channel();
    let done: Done = Box::new(move |result| {
        // The waiter may have been cancelled, so a failed send is ignored.
        drop(sender.send(result));
    });
    (done, receiver)
}

/// Waits for a completion.
async fn completed(receiver: oneshot::Receiver<Result<(), LogError>>) -> Result<(), LogError> {
    receiver.await.unwrap_or_else(|_| Err(LogError::Poisoned { reason: "log writer has gone".to_owned() }))
}

/// Makes a request of the log, and waits until the log has completed it.
pub(crate) async fn written(ask: impl FnOnce(Done) -> Result<(), LogError>) -> Result<(), LogError> {
    let (done, receiver) = completion();
    ask(done)?;
    completed(receiver).await
}

fn lost(error: &io::Error) -> Option<&Lost> {
    error.get_ref()?.downcast_ref()
}

fn is_gone(error: &io::Error) -> bool {
    matches!(error.get_ref().and_then(|error| error.downcast_ref()), Some(LogError::Gone { .. }))
}

impl LogStore {
    fn indices(range: impl RangeBounds<u64>) -> Range<LogIndex> {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index.saturating_add(1),
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        LogIndex(start)..LogIndex(end.max(start))
    }

    /// Reads a part of `range`. If its first entry is damaged, that entry is repaired first.
    async fn read_piece(&self, range: Range<LogIndex>, max_bytes: u64) -> Result<Vec<LogEntry>, io::Error> {
        loop {
            let log = self.log.clone();
            let group = self.group;
            let wanted = range.clone();
            let read = move || log.read(group, wanted, max_bytes);
            // A follower that is far behind makes the leader read its disk. Heartbeats must continue meanwhile.
            let read = if self.log.is_in_memory(group, range.start) {
                read()
            } else {
                self.blocking.run(read).await
            };
            match read {
                Err(LogError::EntryUnavailable { index, .. }) => self.repair(index).await?,
                read => return read.map_err(io_error),
            }
        }
    }

    /// Reads the entries from `from` on without repairing them, because damage in a sealed segment is detected only
    /// by a read.
    pub(crate) async fn notice_damage(&self, from: LogIndex) -> Result<(), LogError> {
        let mut range = self.clip(from..LogIndex(u64::MAX));
        while range.start < range.end {
            let log = self.log.clone();
            let group = self.group;
            let wanted = range.clone();
            range.start = match self.blocking.run(move || log.read(group, wanted, READ_PIECE_BYTES)).await {
                Err(LogError::EntryUnavailable { index, .. }) => index.next(),
                piece => piece?.last().map_or(range.end, |last| last.id.index.next()),
            };
        }
        Ok(())
    }

    /// Reads the entry, repairing it when it is damaged. `false`: it is in no log any more.
    pub(crate) async fn is_whole(&self, index: LogIndex) -> Result<bool, io::Error> {
        match self.read_piece(index..index.next(), 1).await {
            Err(error) if lost(&error).is_some_and(|lost| lost.everywhere) => Ok(false),
            read => read.map(|_| true),
        }
    }

    async fn repair(&self, index: LogIndex) -> Result<(), io::Error> {
        tracing::warn!(group = %self.group, %index, "entry is damaged on this disk, fetching it from a peer");
        let lost = |everywhere, reason| io_error(Lost { group: self.group, index, everywhere, reason });
        match self.fetcher.fetch(self.group, index).await {
            Ok(Fetched::Entry(entry)) => self.write_again(entry).await.map_err(io_error),
            Ok(_) => {
                let (log, group) = (self.log.clone(), self.group);
                if self.blocking.run(move || log.confirm_damage(group, index)).await {
                    return Err(lost(true, "no other log has it".to_owned()));
                }
                // The read error may pass, so the caller reads again.
                tokio::time::sleep(READ_ERROR_PAUSE).await;
                Ok(())
            }
            Err(reason) => Err(lost(false, reason)),
        }
    }

    /// Whether a follower can do without the entry at `start` that couldn't be read: all that came of it is in the state.
    fn is_passed_over(&self, start: u64, error: &io::Error) -> bool {
        lost(error).is_some() && self.applied.borrow().is_some_and(|applied| applied.index.0 >= start)
    }

    /// Gives a damaged entry its bytes back.
    pub(crate) async fn write_again(&self, entry: LogEntry) -> Result<(), LogError> {
        written(|done| self.log.repair(self.group, entry, done)).await
    }

    /// The part of `range` that the log contains: openraft may ask beyond both ends.
    fn clip(&self, range: Range<LogIndex>) -> Range<LogIndex> {
        let state = self.log.state(self.group);
        let first = state.purged.map_or(LogIndex(0), |purged| purged.index.next());
        let end = state.last.map_or(LogIndex(0), |last| last.index.next());
        let start = range.start.max(first);
        start..range.end.min(end).max(start)
    }

    fn decode(entries: Vec<LogEntry>) -> Result<Vec<Entry>, io::Error> {
        entries.into_iter().map(Self::decode_one).collect()
    }

    fn decode_one(entry: LogEntry) -> Result<Entry, io::Error> {
        entry_from_log(entry).map_err(io_error)
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let mut range = self.clip(Self::indices(range));
        let mut entries = Vec::new();
        while range.start < range.end {
            let piece = self.read_piece(range.clone(), READ_PIECE_BYTES).await?;
            let Some(last) = piece.last() else {
                break;
            };
            range.start = last.id.index.next();
            entries.extend(Self::decode(piece)?);
        }
        Ok(entries)
    }

    /// Reads the entries to apply piece by piece. After a restart they can be more than the node's memory.
    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend {
        let this = &*self;
        stream::try_unfold(this.clip(Self::indices(range)), move |range| async move {
            if range.start >= range.end {
                return Ok(None);
            }
            let piece = this.read_piece(range.clone(), this.append_bytes_max).await?;
            let rest = piece.last().map(|last| last.id.index.next()..range.end);
            let entries = stream::iter(piece.into_iter().map(Self::decode_one));
            Ok::<_, io::Error>(rest.map(|rest| (entries, rest)))
        })
        .try_flatten()
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let piece = match self.read_piece(LogIndex(start)..LogIndex(end), self.append_bytes_max).await {
            Err(error) if self.is_passed_over(start, &error) => {
                situation("a follower wants an entry that is in no log any more");
                let wanted = Some(LogIndex(start));
                if self.lost.send_if_modified(|lost| std::mem::replace(lost, wanted) != wanted) {
                    tracing::error!(%error, "sending a follower a snapshot instead of the log");
                }
                // openraft sends an append without entries, and asks again; an error would stop this replica.
                return Ok(Vec::new());
            }
            // When a follower's log goes back, openraft 0.10.0-alpha.37 purges without waiting for the stream that
            // still reads for that follower. The driver ends the stream at the empty append.
            Err(error) if is_gone(&error) => return Ok(Vec::new()),
            piece => piece?,
        };
        // A leader never truncates. After a truncation this reader belongs to an earlier term, and openraft drops it.
        if piece.is_empty() && start < end && self.reader_epoch == self.durable.epoch() {
            return Err(io_error(format!("log of group {} has no entry {start}", self.group)));
        }
        Self::decode(piece)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        let vote = self.log.state(self.group).vote;
        vote.map(|record| vote_from_record(&record).map_err(io_error)).transpose()
    }

    async fn get_key_log_ids(
        &mut self,
        range: std::ops::RangeInclusive<LogIdOf>,
    ) -> Result<Vec<LogIdOf>, io::Error> {
        let first = log_id_from_raft(range.start());
        let last = log_id_from_raft(range.end());
        let starts = self.log.term_starts(self.group);
        Ok(term_ends(first, last, &starts).into_iter().map(log_id_to_raft).collect())
    }
}

/// The last entry of each term in `first..=last`: what openraft 0.10.0-alpha.37 keeps of a log. (Its
/// trait still documents the first entry of each; its own default implementation gives the last.)
fn term_ends(first: LogId, last: LogId, starts: &[LogId]) -> Vec<LogId> {
    let mut ends = Vec::with_capacity(starts.len());
    let mut term = first.term;
    for start in starts.iter().filter(|start| start.index > first.index && start.index <= last.index) {
        ends.push(LogId { term, index: LogIndex(start.index.0 - 1) });
        term = start.term;
    }
    ends.push(last);
    ends
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.log.state(self.group);
        Ok(LogState {
            last_purged_log_id: state.purged.map(log_id_to_raft),
            last_log_id: state.last.map(log_id_to_raft),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        LogStore { reader_epoch: self.durable.epoch(), ..self.clone() }
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        debug_assert!(
            self.saved_vote.lock().is_none_or(|saved| vote_parts(&saved.vote).0 <= vote_parts(vote).0),
            "invariant: the term of the stored vote never goes back"
        );
        let begun = real_now();
        let (done, receiver) = completion();
        self.log.save_vote(self.group, vote_to_record(vote), done).map_err(io_error)?;
        if mutant("a vote counts before it is on disk") {
            return Ok(());
        }
        completed(receiver).await.map_err(io_error)?;
        let durable_at = real_now();
        *self.saved_vote.lock() = Some(SavedVote { vote: *vote, took: durable_at - begun, durable_at });
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<LogEntry> = entries.into_iter().map(entry_to_log).collect();
        let Some(last) = entries.last().map(|entry| entry.id.index) else {
            callback.io_completed(Ok(()));
            return Ok(());
        };
        let durable = self.durable.clone();
        let epoch = durable.epoch();
        let done: Done = Box::new(move |result| match result {
            Ok(()) => {
                durable.raise(epoch, last);
                callback.io_completed(Ok(()));
            }
            Err(error) => {
                durable.fail(error.to_string());
                callback.io_completed(Err(io_error(error)));
            }
        });
        if mutant("entries are acknowledged before they are on disk") {
            done(Ok(()));
            return self.log.append(self.group, entries, Box::new(|_late| {})).map_err(io_error);
        }
        self.log.append(self.group, entries, done).map_err(io_error)
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogIdOf>) -> Result<(), io::Error> {
        let keep = last_log_id
            .map(|id| LogIndex(id.index + u64::from(mutant("a truncation leaves one entry too many"))));
        self.durable.truncate(keep);
        written(|done| self.log.truncate_after(self.group, keep, done)).await.map_err(io_error)
    }

    async fn purge(&mut self, log_id: LogIdOf) -> Result<(), io::Error> {
        let upto = log_id_from_raft(&log_id);
        let is_durable = self.log.state(self.group).durable >= Some(upto.index)
            && self.log.log_id(self.group, upto.index) == Some(upto);
        if is_durable {
            // Waiting for a slow disk would cost a leader its leadership. A crash before the sync only brings the entries back,
            // because the log deletes their bytes after later writes.
            let durable = self.durable.clone();
            let done: Done = Box::new(move |result| {
                if let Err(error) = result {
                    durable.fail(error.to_string());
                }
            });
            return self.log.purge(self.group, upto, done).map_err(io_error);
        }
        written(|done| self.log.purge(self.group, upto, done)).await.map_err(io_error)
    }
}

/// The index of an openraft entry.
pub(crate) fn entry_index(entry: &Entry) -> LogIndex {
    LogIndex(entry.log_id().index)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The last entry of each term, whatever part of the log is asked for, against counting by hand.
    #[test]
    fn ends_of_terms() {
        let terms = [0, 1, 1, 1, 2, 5, 5, 7];
        let ids: Vec<LogId> = terms.iter().zip(0..).map(|(term, index)| LogId::new(*term, index)).collect();
        let new_term = |at: &usize| *at == 0 || terms[*at] != terms[*at - 1];
        let starts: Vec<LogId> = (0..ids.len()).filter(new_term).map(|at| ids[at]).collect();
        for first in 0..ids.len() {
            for last in first..ids.len() {
                let is_end = |at: &usize| *at == last || terms[*at] != terms[*at + 1];
                let expected: Vec<LogId> = (first..=last).filter(is_end).map(|at| ids[at]).collect();
                assert_eq!(term_ends(ids[first], ids[last], &starts), expected, "{first}..={last}");
            }
        }
    }
}

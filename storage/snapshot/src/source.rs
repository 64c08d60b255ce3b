//! The sender's side: the bytes of a snapshot at any offset.
//!
//! Rows come from a view of the state store, and entries from the log. Both are encoded as the stream is read, so a snapshot
//! of any size needs no file, and about a MiB of memory. Reading on is cheap. Any other read begins at the last mark before
//! its offset, and a new source has marks only for its rows. Marks are [`MARK_BYTES`] apart at first; whenever there are
//! [`MARKS_MAX`] of them every second one goes and the distance doubles.

use std::collections::{BTreeSet, VecDeque};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_log::{LogEntry, LogError, NodeLog, Payload};
use fleetline_state::StateSnapshot;
use fleetline_types::{LogId, LogIndex, Term};
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};

use crate::format::{
    CHUNK_BYTES, ENTRY_BYTES_MAX, FRAME_HEAD_BYTES, FrameKind, LOST, Trailer, frame_head, header, put_entry,
};
use crate::log_size::bytes_from;
use crate::row_frames::{RowFrames, RowPosition};
use crate::{SnapshotError, SnapshotMeta};

/// First distance of the places that a source can go back to without reading the log from the start.
const MARK_BYTES: u64 = 4 << 20;
/// Marks kept.
const MARKS_MAX: usize = 256;
/// Bytes asked of the log or the view at a time.
const READ_BYTES: u64 = 1 << 20;

/// Some bytes of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// The bytes; never empty unless the stream had ended before.
    pub bytes: Bytes,
    /// Whether the snapshot ends behind them.
    pub last: bool,
}

/// The byte stream of one snapshot.
pub struct SnapshotSource {
    /// Shared with the forks of this source.
    rows: Arc<Mutex<(Box<dyn StateSnapshot>, RowFrames)>>,
    log: Arc<dyn NodeLog>,
    meta: SnapshotMeta,
    /// Where the rows end in the stream. `u64::MAX` until they have been read once.
    state_bytes: u64,
    tail: Tail,
    /// Ascending; the first is the start of the stream.
    marks: Vec<Mark>,
    /// Their distance, at the least.
    mark_bytes: u64,
    /// Entries that are in no log any more.
    lost: BTreeSet<LogIndex>,
}

/// A place between two frames.
#[derive(Clone)]
struct Mark {
    offset: u64,
    row: RowPosition,
    /// The first entry behind it.
    next: LogIndex,
    /// Hash of everything before it.
    hash: Context,
}

/// The position in the stream.
struct Tail {
    /// Behind `piece`.
    mark: Mark,
    /// The last frames made; they end at `mark.offset`.
    piece: Bytes,
    /// Entries read from the log but not yet encoded.
    ready: VecDeque<LogEntry>,
    /// The beginning of the next frame, and the entry that couldn't be read for it. Each entry of a long loss fails once.
    unfinished: Option<(Vec<u8>, LogIndex)>,
    ended: bool,
}

impl Tail {
    fn at(mark: Mark) -> Tail {
        Tail { mark, piece: Bytes::new(), ready: VecDeque::new(), unfinished: None, ended: false }
    }

    fn piece_start(&self) -> u64 {
        self.mark.offset - self.piece.len() as u64
    }
}

fleetline_types::debug_without_secrets!(SnapshotSource { meta });

impl SnapshotSource {
    /// The snapshot that `meta` describes. `rows` must be an unread view as of `meta.last` that can seek. Reads all rows once,
    /// to learn their size.
    ///
    /// # Errors
    /// `OverLimit`, `State`, `Gone`.
    pub fn of_view(
        meta: SnapshotMeta,
        rows: Box<dyn StateSnapshot>,
        log: Arc<dyn NodeLog>,
    ) -> Result<SnapshotSource, SnapshotError> {
        meta.check().map_err(|error| SnapshotError::decode(Path::new(&meta.id), 0, &error))?;
        let start = Mark {
            offset: 0,
            row: RowPosition::default(),
            next: meta.first_retained,
            hash: Context::new(&SHA256),
        };
        let mut source = SnapshotSource {
            rows: Arc::new(Mutex::new((rows, RowFrames::default()))),
            state_bytes: u64::MAX,
            tail: Tail::at(start.clone()),
            marks: vec![start],
            mark_bytes: MARK_BYTES,
            lost: BTreeSet::new(),
            log,
            meta,
        };
        source.check_retained()?;
        while source.state_bytes == u64::MAX {
            source.advance()?;
        }
        Ok(source.fork())
    }

    /// Another reader of the same bytes, with its own position.
    pub fn fork(&self) -> SnapshotSource {
        SnapshotSource {
            rows: self.rows.clone(),
            log: self.log.clone(),
            meta: self.meta.clone(),
            tail: Tail::at(self.marks[0].clone()),
            marks: self.marks.clone(),
            lost: self.lost.clone(),
            ..*self
        }
    }

    /// The snapshot's metadata.
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// About how much disk space the snapshot takes at its receiver. Reads a part of the log.
    pub fn estimate_bytes(&self) -> u64 {
        let from = |first| bytes_from(self.log.as_ref(), self.meta.group, first);
        let entries = from(self.meta.first_retained).saturating_sub(from(self.meta.last.index.next()));
        self.state_bytes + entries
    }

    /// Skips an entry that is damaged in all logs. Otherwise no snapshot could ever be sent again.
    pub fn pass_over(&mut self, lost: LogIndex) {
        self.lost.insert(lost);
    }

    /// Up to `max_bytes` (at least one) of the snapshot from `offset` on. The same offset gives the
    /// same bytes, whatever was asked before. Empty and `last` at the end.
    ///
    /// # Errors
    /// `WrongOffset` behind the end; `Gone` and `Unavailable` when the log can't give what the
    /// header promises; `Log`, `State`.
    pub fn stream_chunk(&mut self, offset: u64, max_bytes: usize) -> Result<Piece, SnapshotError> {
        let max_bytes = max_bytes.max(1);
        let place = self.marks.partition_point(|mark| mark.offset <= offset);
        let mark = &self.marks[place - 1];
        if offset < self.tail.piece_start() || mark.offset > self.tail.mark.offset {
            self.tail = Tail::at(mark.clone());
        }
        while offset >= self.tail.mark.offset && !self.tail.ended {
            self.advance()?;
        }
        if offset > self.tail.mark.offset {
            return Err(SnapshotError::WrongOffset { expected: self.tail.mark.offset, found: offset });
        }
        let from = (offset - self.tail.piece_start()) as usize;
        let to = self.tail.piece.len().min(from.saturating_add(max_bytes));
        let last = self.tail.ended && to == self.tail.piece.len();
        Ok(Piece { bytes: self.tail.piece.slice(from..to), last })
    }

    /// Makes the next piece.
    fn advance(&mut self) -> Result<(), SnapshotError> {
        self.keep_mark();
        let piece = if self.tail.mark.offset < self.state_bytes {
            self.rows_frames()?
        } else if self.tail.mark.next > self.meta.last.index {
            self.tail.ended = true;
            self.trailer()
        } else {
            self.entries_frame()?
        };
        self.tail.mark.hash.update(&piece);
        self.tail.mark.offset += piece.len() as u64;
        self.tail.piece = Bytes::from(piece);
        Ok(())
    }

    /// Encodes about [`READ_BYTES`] of rows, after the header if the stream begins here.
    fn rows_frames(&mut self) -> Result<Vec<u8>, SnapshotError> {
        let mark = &mut self.tail.mark;
        let mut piece = if mark.offset == 0 { header(&self.meta) } else { Vec::new() };
        let mut row = mark.row.clone();
        let (view, frames) = &mut *self.rows.lock();
        while (piece.len() as u64) < READ_BYTES {
            if !frames.append(view.as_mut(), &mut row, &mut piece)? {
                self.state_bytes = mark.offset + piece.len() as u64;
                break;
            }
        }
        mark.row = row;
        Ok(piece)
    }

    fn keep_mark(&mut self) {
        let newest = self.marks.last().map_or(0, |mark| mark.offset);
        if self.tail.mark.offset < newest + self.mark_bytes {
            return;
        }
        self.marks.push(self.tail.mark.clone());
        if self.marks.len() >= MARKS_MAX {
            let mut keep = false;
            self.marks.retain(|_| {
                keep = !keep;
                keep
            });
            self.mark_bytes *= 2;
        }
    }

    /// Encodes entries until a chunk is full or the range ends. The result does not depend on how the log splits its
    /// reads.
    fn entries_frame(&mut self) -> Result<Vec<u8>, SnapshotError> {
        let (mut frame, mut next) =
            self.tail.unfinished.take().unwrap_or_else(|| (vec![0; FRAME_HEAD_BYTES], self.tail.mark.next));
        while frame.len() < FRAME_HEAD_BYTES + CHUNK_BYTES && next <= self.meta.last.index {
            match self.next_entry(next) {
                Ok(entry) => put_entry(&mut frame, &entry),
                Err(SnapshotError::Unavailable { .. }) if self.lost.contains(&next) => {
                    put_entry(&mut frame, &self.placeholder(next));
                }
                Err(error) => {
                    self.tail.unfinished = Some((frame, next));
                    return Err(error);
                }
            }
            next = next.next();
        }
        let head = frame_head(FrameKind::Entries, &frame[FRAME_HEAD_BYTES..]);
        frame[..FRAME_HEAD_BYTES].copy_from_slice(&head);
        self.tail.mark.next = next;
        Ok(frame)
    }

    /// The placeholder that is sent instead of a lost entry. If its term is lost too, it gets the term of the closest
    /// entry before it.
    fn placeholder(&self, index: LogIndex) -> LogEntry {
        let id = if index == self.meta.last.index {
            self.meta.last
        } else {
            let starts = self.log.term_starts(self.meta.group);
            let start = starts.iter().rfind(|start| start.index <= index);
            LogId { term: start.map_or(Term(0), |start| start.term), index }
        };
        LogEntry { id, kind: LOST, payload: Payload::default() }
    }

    fn next_entry(&mut self, index: LogIndex) -> Result<LogEntry, SnapshotError> {
        let group = self.meta.group;
        let unavailable = |reason: String| SnapshotError::Unavailable { group, index, reason };
        if self.tail.ready.front().is_none_or(|entry| entry.id.index != index) {
            let range = index..self.meta.last.index.next();
            let entries = self.log.read(group, range, READ_BYTES).map_err(|error| match error {
                LogError::Gone { group, index, first } => SnapshotError::Gone { group, index, first },
                LogError::EntryUnavailable { .. } => unavailable("it is damaged on this disk".to_owned()),
                other => SnapshotError::Log(other),
            })?;
            self.tail.ready = entries.into();
        }
        let entry = self.tail.ready.pop_front().filter(|entry| entry.id.index == index);
        let entry = entry.ok_or_else(|| unavailable("the log does not return it".to_owned()))?;
        if entry.payload.len() > ENTRY_BYTES_MAX {
            let value = entry.payload.len() as u64;
            let limit = ENTRY_BYTES_MAX as u64;
            return Err(SnapshotError::OverLimit { what: "log entry", value, limit });
        }
        Ok(entry)
    }

    fn trailer(&self) -> Vec<u8> {
        let mut hash = [0; 32];
        hash.copy_from_slice(self.tail.mark.hash.clone().finish().as_ref());
        Trailer { rows: self.tail.mark.row.count, entries: self.meta.entry_count(), hash }.frame()
    }

    /// Fails at once when the range is already gone, not after the rows were sent.
    ///
    /// # Errors
    /// `Gone`.
    pub fn check_retained(&self) -> Result<(), SnapshotError> {
        let first = self.log.state(self.meta.group).first_retained;
        let index = self.meta.first_retained;
        if self.meta.entry_count() > 0 && first > index {
            return Err(SnapshotError::Gone { group: self.meta.group, index, first });
        }
        Ok(())
    }
}

//! Point-in-time restore: rebuilds a partition as it was at a moment between two backups.
//!
//! ```text
//! earlier backup   rows of entry 40 ──► entries 41 to 57, applied ──► rows of entry 57
//! later backup     entries 41 to 75 ─┘  (58 came after the moment)
//! ```
//!
//! Each partition is cut before its first entry that is later than the requested time. The cuts of different partitions
//! agree as closely as the nodes' clocks did. If retention removed the needed entries before the later backup, the partition
//! is restored from the earlier backup, and the operator is told.
//!
//! The control group always comes from the earlier backup, and access rights from the newest backup.

use std::path::Path;
use std::sync::Arc;

use fleetline_archive::{Copy, Piece};
use fleetline_devices::{Commit, DeviceCommand, GuardedAppend, Once};
use fleetline_log::{LogEntry, Payload};
use fleetline_partition::PartitionMachine;
use fleetline_raft_group::Replay;
use fleetline_runs::RunCommit;
use fleetline_snapshot::{Chunk, SnapshotReader, Until};
use fleetline_state::rocks::{RocksOptions, RocksState};
use fleetline_state::{StateBatch, StateStore};
use fleetline_streams::{StreamCommand, StreamLimits};
use fleetline_types::{GroupId, PartitionId, TimestampMs};

use crate::error::NodeError;

/// The number of entries that are applied in one batch.
const BATCH_ENTRIES: usize = 1_000;

fn failed(error: impl std::fmt::Display) -> NodeError {
    NodeError::Stopped(error.to_string())
}

/// The piece of a later backup that continues where `copy` ends.
pub(crate) fn next_piece<'a>(copy: &Copy, later: &'a Copy) -> Option<&'a Piece> {
    later.pieces.iter().find(|piece| piece.first == copy.last + 1)
}

/// When the leader proposed an entry, if the entry records it.
fn time_of(payload: &Payload) -> Option<TimestampMs> {
    let head = &payload.head;
    let body = &payload.body;
    let stamped = |ms: u64| (ms > 0).then_some(TimestampMs(ms));
    if DeviceCommand::is_head(head) {
        DeviceCommand::decode_entry(head, body).ok().and_then(|command| stamped(command.now_ms))
    } else if Commit::is_head(head) {
        Commit::decode_entry(head, body).ok().and_then(|commit| stamped(commit.now_ms))
    } else if GuardedAppend::is_head(head) {
        GuardedAppend::decode_entry(head, body).ok().and_then(|append| stamped(append.now_ms))
    } else if RunCommit::is_head(head) {
        RunCommit::decode_entry(head, body).ok().and_then(|commit| stamped(commit.now_ms))
    } else if Once::is_head(head) {
        Once::decode_head(head).ok().and_then(|once| stamped(once.now_ms))
    } else {
        match StreamCommand::decode(head) {
            Ok(StreamCommand::Append { time }) => Some(time),
            _ => None,
        }
    }
}

/// Applies the entries up to time `at` to the rows of `earlier`. `folder` holds the rows temporarily.
///
/// # Errors
/// If a file can't be read or written.
pub(crate) fn rewind(
    (partition, partitions): (PartitionId, u32),
    mut earlier: SnapshotReader,
    mut later: SnapshotReader,
    at: TimestampMs,
    folder: &Path,
) -> Result<Until, NodeError> {
    let group = GroupId::of_partition(partition);
    let store: Arc<dyn StateStore> = Arc::new(RocksState::open(&RocksOptions::new(folder))?);
    while let Chunk::Rows(rows) = earlier.next_chunk().map_err(failed)? {
        let mut batch = StateBatch::default();
        rows.into_iter().for_each(|(kind, key, row)| batch.put(group, kind, key, row));
        store.write(batch)?;
    }
    let machine = PartitionMachine::new(partition, partitions, StreamLimits::default(), store.clone()).0;
    let mut replay = Replay::begin(group, Box::new(machine), store.clone())?;
    'all: loop {
        match later.next_chunk().map_err(failed)? {
            Chunk::Rows(_) => {}
            Chunk::End => break,
            Chunk::Entries(mut entries) => {
                let is_late = |entry: &LogEntry| time_of(&entry.payload).is_some_and(|time| time > at);
                let end = entries.iter().position(is_late);
                entries.truncate(end.unwrap_or(entries.len()));
                while !entries.is_empty() {
                    let rest = entries.split_off(entries.len().min(BATCH_ENTRIES));
                    replay.apply(std::mem::replace(&mut entries, rest))?;
                }
                if end.is_some() {
                    break 'all;
                }
            }
        }
    }
    let last = replay.applied().ok_or_else(|| failed("the backup has rows without a log position"))?;
    Ok(Until { last, rows: store.snapshot(group)? })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// A piece must start right after the previous piece. An entry without a time belongs to the entry before it.
    #[test]
    fn pieces_must_be_contiguous() {
        let copy = |pieces: &[(u64, u64)]| {
            let piece = |(first, last): &(u64, u64)| Piece {
                object: format!("{first}"),
                first: *first,
                last: *last,
                bytes: 0,
                sha256: String::new(),
                sealed: false,
            };
            let last = pieces.last().map_or(0, |piece| piece.1);
            Copy { term: 1, last, pieces: pieces.iter().map(piece).collect() }
        };
        let earlier = copy(&[(1, 40)]);
        let later = copy(&[(1, 40), (41, 75)]);
        assert_eq!(next_piece(&earlier, &later).map(|piece| piece.last), Some(75));
        assert_eq!(next_piece(&earlier, &copy(&[(60, 75)])), None);

        let payload = |command: &StreamCommand| Payload { head: command.encode(), body: Bytes::new() };
        assert_eq!(time_of(&payload(&StreamCommand::Append { time: TimestampMs(7) })), Some(TimestampMs(7)));
        assert_eq!(time_of(&payload(&StreamCommand::RaiseLevel { to: 2 })), None);
        assert_eq!(time_of(&Payload { head: Bytes::new(), body: Bytes::new() }), None);
    }

    /// A partition that only routes or QoS 2 clients write to has no other entries at which it could be cut.
    #[test]
    fn guarded_and_deduplicated_appends_have_a_time() {
        let (head, body) = GuardedAppend { now_ms: 7, ..GuardedAppend::default() }.into_entry();
        assert_eq!(time_of(&Payload { head, body }), Some(TimestampMs(7)));
        let head = Once { now_ms: 8, ..Once::default() }.encode_head();
        assert_eq!(time_of(&Payload { head, body: Bytes::new() }), Some(TimestampMs(8)));
    }
}

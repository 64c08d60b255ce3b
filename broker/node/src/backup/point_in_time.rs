//! Point-in-time restore: rebuilds a Raft group as it was at a moment between two backups.
//!
//! ```text
//! earlier backup   rows of entry 40 ──► entries 41 to 57, applied ──► rows of entry 57
//! later backup     entries 41 to 75 ─┘  (58 came after the moment)
//! ```
//!
//! Each group is cut before its first entry that is later than the requested time. The cuts of different groups
//! agree as closely as the nodes' clocks did. If retention removed the needed entries before the later backup, the group
//! is restored from the earlier backup, and the operator is told. Likewise, a group is cut before an entry that was lost to
//! disk damage, and before a recovery.
//!
//! Entries of the control group have a time from feature level 4 on. An entry without a time is applied only if a later entry
//! shows that it came before the requested time. The same holds for the entries that delete records, and for the
//! checkpoints of consumer groups, which must not be newer than the results in other partitions.
//!
//! A restore without a requested time cuts the groups in the same way, with the backup's second round as the later backup.
//!
//! Not here: access settings, which `after_restore` takes from the newest backup.

use std::path::Path;
use std::sync::Arc;

use fleetline_backup::{Copy, Piece};
use fleetline_cluster::{ControlCommand, ControlState, entry_time};
use fleetline_devices::{Commit, DeviceCommand, GuardedAppend, Once};
use fleetline_log::{LogEntry, Payload};
use fleetline_partition::PartitionMachine;
use fleetline_raft_group::Replay;
use fleetline_runs::RunCommit;
use fleetline_snapshot::{Chunk, SnapshotReader, Until};
use fleetline_state::memory::MemState;
use fleetline_state::rocks::{RocksOptions, RocksState};
use fleetline_state::{StateBatch, StateStore};
use fleetline_streams::{StreamCommand, StreamLimits};
use fleetline_types::{GroupId, LogIndex, PartitionId, TimestampMs};

use crate::backup::after_restore::copy_rows;
use crate::control_group::ControlMachine;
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

/// The piece with the start of the log, for a group that was created after the earlier backup.
pub(crate) fn first_piece(later: &Copy) -> Option<&Piece> {
    later.pieces.first().filter(|piece| piece.first == 0)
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

/// Finds the first deletion of records or checkpoint that may have come after the requested time. These entries have no time
/// of their own.
#[derive(Default)]
pub(crate) struct UntimedCut {
    /// The first such entry after the last entry that is known to precede the time.
    pub(crate) undecided: Option<LogIndex>,
    /// Whether an entry after the time was seen.
    pub(crate) is_reached: bool,
}

impl UntimedCut {
    /// Reads a piece up to the time `at`.
    ///
    /// # Errors
    /// If the file can't be read.
    pub(crate) fn find(mut piece: SnapshotReader, at: TimestampMs) -> Result<UntimedCut, NodeError> {
        let mut cut = UntimedCut::default();
        while !cut.is_reached {
            match piece.next_chunk().map_err(failed)? {
                Chunk::Rows(_) => {}
                Chunk::End => break,
                Chunk::Entries(entries) => cut.note(&entries, at),
            }
        }
        Ok(cut)
    }

    fn note(&mut self, entries: &[LogEntry], at: TimestampMs) {
        for entry in entries {
            match time_of(&entry.payload) {
                Some(time) if time > at => {
                    self.is_reached = true;
                    return;
                }
                Some(_) => self.undecided = None,
                None => {
                    let command = StreamCommand::decode(&entry.payload.head);
                    if matches!(
                        command,
                        Ok(StreamCommand::Trim { .. }
                            | StreamCommand::Compact(_)
                            | StreamCommand::Checkpoint { .. })
                    ) {
                        self.undecided.get_or_insert(entry.id.index);
                    }
                }
            }
        }
    }
}

/// Writes the rows of a piece to `store`.
pub(crate) fn load_rows(
    group: GroupId,
    piece: &mut SnapshotReader,
    store: &dyn StateStore,
) -> Result<(), NodeError> {
    while let Chunk::Rows(rows) = piece.next_chunk().map_err(failed)? {
        let mut batch = StateBatch::default();
        copy_rows(group, rows, &mut batch);
        store.write(batch)?;
    }
    Ok(())
}

fn result_of(replay: &Replay, group: GroupId, store: &dyn StateStore) -> Result<Until, NodeError> {
    let last = replay.applied().ok_or_else(|| failed("the backup has rows without a log position"))?;
    Ok(Until { last, rows: store.snapshot(group)? })
}

/// Applies the entries up to time `at` to the rows of `earlier`, which is `None` for a partition that was created after the
/// earlier backup. The entries from `left_out` on are not applied. `folder` holds the rows temporarily. Also returns whether
/// damage or a recovery has ended the entries early.
///
/// # Errors
/// If a file can't be read or written.
pub(crate) fn rewind(
    (partition, partitions): (PartitionId, u32),
    earlier: Option<SnapshotReader>,
    mut later: SnapshotReader,
    at: TimestampMs,
    left_out: Option<LogIndex>,
    folder: &Path,
) -> Result<(Until, bool), NodeError> {
    let group = GroupId::of_partition(partition);
    let store: Arc<dyn StateStore> = Arc::new(RocksState::open(&RocksOptions::new(folder))?);
    if let Some(mut earlier) = earlier {
        load_rows(group, &mut earlier, store.as_ref())?;
    }
    let machine = PartitionMachine::new(partition, partitions, StreamLimits::default(), store.clone()).0;
    let mut replay = Replay::begin(group, Box::new(machine), store.clone())?;
    let mut is_broken = false;
    'all: loop {
        match later.next_chunk().map_err(failed)? {
            Chunk::Rows(_) => {}
            Chunk::End => break,
            Chunk::Entries(mut entries) => {
                let is_late = |entry: &LogEntry| {
                    Some(entry.id.index) == left_out || time_of(&entry.payload).is_some_and(|time| time > at)
                };
                let end = entries.iter().position(is_late);
                entries.truncate(end.unwrap_or(entries.len()));
                is_broken = keep_exact(&replay, &mut entries);
                while !entries.is_empty() {
                    let rest = entries.split_off(entries.len().min(BATCH_ENTRIES));
                    replay.apply(std::mem::replace(&mut entries, rest))?;
                }
                if end.is_some() || is_broken {
                    break 'all;
                }
            }
        }
    }
    Ok((result_of(&replay, group, store.as_ref())?, is_broken))
}

/// Drops the entries that can't be applied with their original effect. Returns whether there were any.
fn keep_exact(replay: &Replay, entries: &mut Vec<LogEntry>) -> bool {
    let exact = replay.exact_prefix(entries);
    !entries.split_off(exact).is_empty()
}

/// Selects the entries of the control group that are known to precede a time.
struct ControlCut {
    at: TimestampMs,
    /// The entries after the last selected entry. None of them has a time.
    undecided: Vec<LogEntry>,
    /// Whether one of them is a command.
    has_undecided_command: bool,
    /// Whether an entry after `at` was seen.
    is_reached: bool,
}

impl ControlCut {
    fn new(at: TimestampMs) -> ControlCut {
        ControlCut { at, undecided: Vec::new(), has_undecided_command: false, is_reached: false }
    }

    /// Takes the next entries of the log, and returns the entries to apply.
    fn select(&mut self, entries: Vec<LogEntry>) -> Vec<LogEntry> {
        let mut selected = Vec::new();
        for entry in entries {
            let Payload { head, body } = &entry.payload;
            let is_command = ControlCommand::decode_entry(head, body).is_ok();
            let time = entry_time::split(head).ok().and_then(|(time, _)| time).filter(|_| is_command);
            self.is_reached |= time.is_some_and(|time| time > self.at);
            if self.is_reached {
                break;
            }
            self.undecided.push(entry);
            if time.is_some() {
                selected.append(&mut self.undecided);
                self.has_undecided_command = false;
            } else {
                self.has_undecided_command |= is_command;
            }
        }
        selected
    }
}

/// The control group at the requested time.
pub(crate) struct RewoundControl {
    pub(crate) until: Until,
    pub(crate) state: ControlState,
    /// Whether commands were left out that may have come before the requested time.
    pub(crate) has_undecided_commands: bool,
    /// Whether the entries go beyond the requested time.
    pub(crate) is_reached: bool,
}

/// Applies the control group's entries up to time `at` to the rows of `earlier`.
///
/// # Errors
/// If a file can't be read.
pub(crate) fn rewind_control(
    mut earlier: SnapshotReader,
    mut later: SnapshotReader,
    at: TimestampMs,
) -> Result<RewoundControl, NodeError> {
    let store: Arc<dyn StateStore> = Arc::new(MemState::new());
    load_rows(GroupId::CONTROL, &mut earlier, store.as_ref())?;
    let mut replay = Replay::begin(GroupId::CONTROL, Box::new(ControlMachine::new().0), store.clone())?;
    let mut cut = ControlCut::new(at);
    let mut is_broken = false;
    while !cut.is_reached && !is_broken {
        match later.next_chunk().map_err(failed)? {
            Chunk::Rows(_) => {}
            Chunk::End => break,
            Chunk::Entries(entries) => {
                let mut entries = cut.select(entries);
                is_broken = keep_exact(&replay, &mut entries);
                replay.apply(entries)?;
            }
        }
    }
    Ok(RewoundControl {
        until: result_of(&replay, GroupId::CONTROL, store.as_ref())?,
        state: ControlState::load(store.as_ref())?,
        has_undecided_commands: cut.has_undecided_command || is_broken,
        is_reached: cut.is_reached,
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fleetline_types::LogId;

    use super::*;

    /// Cuts a log at time 10. `Some(0)` is a command without a time, and `None` is an entry without a command. Returns how
    /// many entries are applied, and whether commands stay undecided.
    fn cut_control(times: &[Option<u64>]) -> (usize, bool) {
        let mut cut = ControlCut::new(TimestampMs(10));
        let mut applied = 0;
        for (index, time) in (1..).zip(times) {
            let command = ControlCommand::RaiseFeatureLevel { to: 4 }.encode();
            let head = match time {
                None => Bytes::new(),
                Some(0) => command,
                Some(ms) => entry_time::add(&command, TimestampMs(*ms)),
            };
            let payload = Payload { head, body: Bytes::new() };
            applied += cut.select(vec![LogEntry { id: LogId::new(1, index), kind: 0, payload }]).len();
        }
        (applied, cut.has_undecided_command)
    }

    #[test]
    fn control_entries_are_applied_only_if_they_precede_the_time() {
        assert_eq!(cut_control(&[Some(5), None, Some(10), None, Some(11), Some(9)]), (3, false));
        assert_eq!(cut_control(&[Some(0), Some(0)]), (0, true), "a log of release 0.3.0");
        assert_eq!(cut_control(&[Some(0), Some(5), Some(11)]), (2, false), "upgraded before the time");
        assert_eq!(cut_control(&[Some(0), Some(11)]), (0, true), "upgraded around the time");
    }

    /// Records that were deleted by mistake come back, also if nothing was appended between the time and the deletion.
    #[test]
    fn deletions_and_checkpoints_are_applied_only_if_they_precede_the_time() {
        let append = |ms| StreamCommand::Append { time: TimestampMs(ms) };
        let compact = || StreamCommand::Compact(fleetline_streams::CompactStep::default());
        let trim = || StreamCommand::Trim {
            expected_start: fleetline_types::Offset(0),
            first_kept: fleetline_types::Offset(1),
            first_kept_entry: LogIndex(1),
            freed_bytes: 1,
        };
        let cut = |commands: &[StreamCommand]| {
            let mut entries = Vec::new();
            for (index, command) in (1..).zip(commands) {
                let payload = Payload { head: command.encode(), body: Bytes::new() };
                entries.push(LogEntry { id: LogId::new(1, index), kind: 0, payload });
            }
            let mut cut = UntimedCut::default();
            cut.note(&entries, TimestampMs(10));
            (cut.undecided.map(|index| index.0), cut.is_reached)
        };
        assert_eq!(cut(&[append(5), StreamCommand::Mark, trim(), compact()]), (Some(3), false));
        assert_eq!(cut(&[trim(), append(10), compact(), append(11), append(9)]), (Some(3), true));
        assert_eq!(cut(&[compact(), append(5), append(11), trim()]), (None, true));
        let checkpoint = || StreamCommand::Checkpoint {
            group: "g".to_owned(),
            epoch: 1,
            next: fleetline_types::Offset(1),
        };
        assert_eq!(cut(&[checkpoint(), append(5), checkpoint(), append(11)]), (Some(3), true));
    }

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

//! Estimates the disk space of a range of a group's log, so that a receiver can reserve it.
//!
//! The log only says where its newest bytes begin, and that no more precisely than by segment. So the size is found by
//! bisection, and the entries of one segment at most are read.

use fleetline_log::{LogError, NodeLog};
use fleetline_types::{GroupId, LogIndex};

/// About what the log adds to the payload of an entry.
const ENTRY_HEADER_BYTES: u64 = 40;
/// Bytes asked of the log at a time.
const READ_BYTES: u64 = 1 << 20;

/// The bytes of the entries from `first` to the end of the log.
pub(crate) fn bytes_from(log: &dyn NodeLog, group: GroupId, first: LogIndex) -> u64 {
    let end = log.state(group).last.map_or(LogIndex(0), |last| last.index.next());
    // The most bytes that are known to lie after `first`, and the entry with which they begin.
    let (mut bytes, mut start) = (0, end);
    for bit in (0..56).rev() {
        let more = bytes | 1 << bit;
        let found = log.start_of_newest(group, more);
        if found > first {
            (bytes, start) = (more, found);
        }
    }
    let mut next = first;
    while next < start {
        match log.read(group, next..start, READ_BYTES) {
            Ok(entries) if !entries.is_empty() => {
                bytes +=
                    entries.iter().map(|entry| ENTRY_HEADER_BYTES + entry.payload.len() as u64).sum::<u64>();
                next = LogIndex(next.0 + entries.len() as u64);
            }
            Err(LogError::EntryUnavailable { .. }) => next = next.next(),
            // The transfer itself reports what is wrong with the log.
            _ => break,
        }
    }
    bytes
}

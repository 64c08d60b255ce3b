//! The newest vote of every group, kept a second time beside the log.
//!
//! Votes are log frames, so a disk that loses the log's tail may lose a vote. Such a replica has amnesia and does not
//! vote, but it still accepts entries. It could accept them from an old leader whose successor it had helped to
//! elect, and so restore that leader's majority. With the second copy of its vote it rejects that leader, like every
//! other voter.
//!
//! ```text
//!   votes-0, votes-1    written in turns, so that a torn write costs none; the higher number counts
//!   magic u32 | crc u32 | number u64 | count u32 | count × (group u32 | seq u64 | length u32 | vote)
//! ```
//! `seq` is the sequence number of the vote's frame. A copy is used only if the log has no vote that is at least as
//! new. An earlier release ignores these files.
//!
//! The writer writes them before a vote is acknowledged; `recovery.rs` reads them when the log has lost something.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use fleetline_env::{Disk, DiskFile};
use fleetline_types::GroupId;

use crate::VoteRecord;
use crate::bad_blocks::open_or_replace;

pub(crate) const NAMES: [&str; 2] = ["votes-0", "votes-1"];
const MAGIC: u32 = u32::from_le_bytes(*b"FLV1");
/// The checksum covers the bytes from this position on.
const COVERED_FROM: usize = 8;

/// A vote, and the number of its frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Kept {
    pub(crate) seq: u64,
    pub(crate) vote: VoteRecord,
}

/// The votes of one log.
#[derive(Debug)]
pub(crate) struct Votes {
    files: [Arc<dyn DiskFile>; 2],
    /// Of the last write.
    number: u64,
    votes: BTreeMap<GroupId, Kept>,
    changed: bool,
}

impl Votes {
    /// Reads what was written last; nothing when neither file is good. The caller syncs their names.
    pub(crate) fn open(disk: &dyn Disk, dir: &Path) -> io::Result<Votes> {
        let (first, first_bytes) = open_or_replace(disk, &dir.join(NAMES[0]))?;
        let (second, second_bytes) = open_or_replace(disk, &dir.join(NAMES[1]))?;
        let read = [first_bytes, second_bytes].into_iter().filter_map(|bytes| decode(bytes.into()));
        let (number, votes) = read.max_by_key(|(number, _)| *number).unwrap_or_default();
        // The newer file may exist only in the page cache, so the next write repeats it. That write goes to the same file,
        // because the other file may be the only durable one.
        let changed = !votes.is_empty();
        Ok(Votes {
            files: [first, second],
            number: number.saturating_sub(u64::from(changed)),
            votes,
            changed,
        })
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = (GroupId, &Kept)> {
        self.votes.iter().map(|(group, kept)| (*group, kept))
    }

    /// Records a vote whose frame is at or before `seq`.
    pub(crate) fn set(&mut self, group: GroupId, seq: u64, vote: &VoteRecord) {
        if self.votes.get(&group).is_none_or(|kept| kept.vote != *vote) {
            self.votes.insert(group, Kept { seq, vote: vote.clone() });
            self.changed = true;
        }
    }

    /// Writes what has changed; durable when this returns.
    pub(crate) fn write(&mut self) -> io::Result<()> {
        if !self.changed {
            return Ok(());
        }
        self.number += 1;
        let bytes = encode(self.number, &self.votes);
        let file = &self.files[(self.number % 2) as usize];
        file.write_at(0, &[IoSlice::new(&bytes)])?;
        file.sync_data()?;
        self.changed = false;
        Ok(())
    }
}

fn encode(number: u64, votes: &BTreeMap<GroupId, Kept>) -> Vec<u8> {
    let mut out = Vec::with_capacity(20 + 48 * votes.len());
    out.put_u32_le(MAGIC);
    out.put_u32_le(0);
    out.put_u64_le(number);
    out.put_u32_le(votes.len() as u32);
    for (group, kept) in votes {
        out.put_u32_le(group.0);
        out.put_u64_le(kept.seq);
        out.put_u32_le(kept.vote.0.len() as u32);
        out.put_slice(&kept.vote.0);
    }
    let crc = crc32c::crc32c(&out[COVERED_FROM..]);
    out[4..8].copy_from_slice(&crc.to_le_bytes());
    out
}

/// Number and votes; `None` for bytes that aren't whole. A longer file may end with those of an earlier write.
fn decode(bytes: Bytes) -> Option<(u64, BTreeMap<GroupId, Kept>)> {
    let mut rest = bytes.clone();
    let magic = rest.try_get_u32_le().ok()?;
    let crc = rest.try_get_u32_le().ok()?;
    let number = rest.try_get_u64_le().ok()?;
    let count = rest.try_get_u32_le().ok()?;
    let mut votes = BTreeMap::new();
    for _ in 0..count {
        let group = GroupId(rest.try_get_u32_le().ok()?);
        let seq = rest.try_get_u64_le().ok()?;
        let len = rest.try_get_u32_le().ok()? as usize;
        if len > rest.len() {
            return None;
        }
        votes.insert(group, Kept { seq, vote: VoteRecord(rest.split_to(len)) });
    }
    let covered = &bytes[COVERED_FROM..bytes.len() - rest.len()];
    (magic == MAGIC && crc32c::crc32c(covered) == crc).then_some((number, votes))
}

#[cfg(test)]
mod tests {
    use fleetline_env::memory::MemDisk;

    use super::*;

    fn vote(text: &'static str) -> VoteRecord {
        VoteRecord(Bytes::from_static(text.as_bytes()))
    }

    /// The last whole write counts, also where the file was longer, and one bad file costs one write only.
    #[test]
    fn files_take_turns() {
        let disk = MemDisk::new();
        let dir = Path::new("/");
        let mut votes = Votes::open(&disk, dir).unwrap();
        for (seq, text) in [(3, "a long vote"), (5, "another"), (9, "short"), (9, "short")] {
            votes.set(GroupId(1), seq, &vote(text));
            votes.write().unwrap();
        }
        let found = |disk: &MemDisk| {
            let votes = Votes::open(disk, dir).unwrap();
            votes.all().map(|(group, kept)| (group.0, kept.seq, kept.vote.clone())).collect::<Vec<_>>()
        };
        assert_eq!(found(&disk), [(1, 9, vote("short"))]);
        disk.corrupt(&dir.join(NAMES[1]), 22, 1).unwrap();
        assert_eq!(found(&disk), [(1, 5, vote("another"))]);
        disk.corrupt(&dir.join(NAMES[0]), 17, 1).unwrap();
        assert_eq!(found(&disk), []);
    }

    /// A stored sample: these bytes must stay readable for ever.
    #[test]
    fn version_1_is_pinned() {
        let votes = BTreeMap::from([(GroupId(2), Kept { seq: 7, vote: vote("v") })]);
        let bytes = encode(3, &votes);
        assert_eq!(&bytes[8..], b"\x03\0\0\0\0\0\0\0\x01\0\0\0\x02\0\0\0\x07\0\0\0\0\0\0\0\x01\0\0\0v");
        assert_eq!(decode(bytes.into()), Some((3, votes)));
    }
}

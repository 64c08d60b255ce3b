//! Aims damage at an acknowledged record in the log of a stopped node, and tells exactly what it has destroyed.
//!
//! It reads the frame headers itself (`storage/log/src/frame.rs`), so that the product's reader isn't its own witness.
//!
//! Invariant: the target is covered by the durable mark. The product can't notice the loss of a later write, which the manual
//! lists as a known risk.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::intercept::Intercept;
use super::ledger::numbers_in;
use crate::random::Random;

const MAGIC: &[u8] = b"FLG1";
const HEADER_BYTES: usize = 48;
/// The kinds of the frames that start a checkpoint and that hold a new entry.
const CHECKPOINT: u8 = 1;
const ENTRY: u8 = 3;
const MARK_SLOT_BYTES: usize = 512;
const BLOCK_BYTES: usize = 4096;
/// Half of the targets are among so many last records of their segment, which the state may not cover yet.
const RECENT: usize = 5;

/// The kind of disk damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// One bit of a frame changes.
    FlippedBit,
    /// The segment ends before its last write of a record.
    DroppedWrite,
    /// Reads of one block fail.
    UnreadableBlock,
}

/// The result of [`inflict`].
pub struct Inflicted {
    /// The numbers of the records and devices in the destroyed frames.
    pub numbers: Vec<usize>,
    /// Whether an intact checkpoint follows the damage.
    pub is_before_checkpoint: bool,
    /// The file and the bytes.
    pub place: String,
}

struct Frame {
    bytes: Range<usize>,
    kind: u8,
    seq: u64,
    /// The `seq` of the first frame of the same write.
    write: u64,
}

fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// The frames of a segment, up to the first broken header.
fn frames(segment: &[u8]) -> Vec<Frame> {
    let mut frames = Vec::new();
    let mut at = 0;
    while let Some(header) = segment.get(at..at + HEADER_BYTES).filter(|header| header.starts_with(MAGIC)) {
        let end = at + HEADER_BYTES + little_endian(&header[8..12]) as usize;
        if end > segment.len() {
            break;
        }
        let seq = little_endian(&header[36..44]);
        let write = seq.saturating_sub(little_endian(&header[44..48]));
        frames.push(Frame { bytes: at..end, kind: header[16], seq, write });
        at = end;
    }
    frames
}

/// The segments of a data directory, oldest first.
fn segments(data: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(data.join("log"))? {
        paths.push(entry?.path());
    }
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "seg"));
    paths.sort();
    Ok(paths)
}

fn durable_mark(data: &Path) -> io::Result<u64> {
    let slots = std::fs::read(data.join("log/high_water"))?;
    let marks = slots.chunks(MARK_SLOT_BYTES).filter_map(|slot| slot.get(..8).map(little_endian));
    Ok(marks.max().unwrap_or_default())
}

/// Damages the newest segment, or an older segment that isn't among `damaged` yet. `None` if no such segment has a record for
/// which `is_target` holds.
///
/// # Errors
/// When a file can't be read or written.
pub fn inflict(
    data: &Path,
    (damage, in_newest): (Damage, bool),
    damaged: &mut Vec<PathBuf>,
    is_target: impl Fn(usize) -> bool,
    random: &mut Random,
) -> io::Result<Option<Inflicted>> {
    let mark = durable_mark(data)?;
    let mut older = segments(data)?;
    let newest = older.pop();
    let candidates = if in_newest { Vec::from_iter(newest) } else { random.shuffled(&older) };
    for path in candidates {
        let segment = std::fs::read(&path)?;
        let frames = frames(&segment);
        let holds_target = |frame: &&Frame| {
            frame.kind == ENTRY
                && frame.seq <= mark
                && numbers_in(&segment[frame.bytes.clone()]).any(&is_target)
        };
        let targets: Vec<&Frame> = frames.iter().filter(holds_target).collect();
        let choices = match damage {
            Damage::DroppedWrite => 1,
            _ if random.below(2) == 0 => RECENT,
            _ => targets.len(),
        };
        let target = random.pick(&targets[targets.len().saturating_sub(choices)..]);
        let Some(target) = target.filter(|_| !damaged.contains(&path)) else { continue };
        let at = target.bytes.start + random.below(target.bytes.len() as u64) as usize;
        let file = File::options().write(true).open(&path)?;
        let hit = match damage {
            Damage::FlippedBit => {
                file.write_all_at(&[segment[at] ^ (1 << random.below(8))], at as u64)?;
                at..at + 1
            }
            Damage::DroppedWrite => {
                let from =
                    frames.iter().find(|frame| frame.write == target.write).unwrap_or(target).bytes.start;
                // The blocks were allocated before, or the file's length was lost too.
                file.set_len(from as u64)?;
                if random.below(2) == 0 {
                    file.set_len(segment.len() as u64)?;
                }
                from..segment.len()
            }
            Damage::UnreadableBlock => {
                let from = at / BLOCK_BYTES * BLOCK_BYTES;
                Intercept(data.to_owned()).add_bad_block(&path, from as u64)?;
                from..from + BLOCK_BYTES
            }
        };
        file.sync_all()?;
        let destroyed =
            frames.iter().filter(|frame| frame.bytes.start < hit.end && hit.start < frame.bytes.end);
        let inflicted = Inflicted {
            numbers: destroyed.flat_map(|frame| numbers_in(&segment[frame.bytes.clone()])).collect(),
            is_before_checkpoint: !in_newest
                || frames.iter().any(|frame| frame.kind == CHECKPOINT && frame.bytes.start >= hit.end),
            place: format!("bytes {hit:?} of {}", path.file_name().unwrap_or_default().display()),
        };
        damaged.push(path);
        return Ok(Some(inflicted));
    }
    Ok(None)
}

//! The options for opening a log, and the report of its recovery.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use fleetline_types::GroupId;

use crate::MarkPolicy;

/// Settings of a log.
#[derive(Clone, Debug)]
pub struct LogOptions {
    /// The folder; made when missing. One log, one folder.
    pub dir: PathBuf,
    /// A segment is sealed when the next round would make it longer; 64 MiB. Smaller ones free
    /// space sooner and make more files; at most 1 GiB. Longer when it begins with much that it restates.
    pub segment_bytes: u64,
    /// Most bytes of one write-and-sync round (one request may be larger); 4 MiB. Larger rounds
    /// sync less often, smaller ones complete sooner.
    pub round_bytes_max: u64,
    /// The shortest time from the start of a small round to the start of the next round; 0. A sync writes whole blocks, so fewer
    /// syncs write fewer bytes. Only [`WriterMode::Thread`] waits.
    pub sync_interval: Duration,
    /// Most bytes that wait for the writer; 64 MiB. Senders block beyond it.
    pub queue_bytes_max: u64,
    /// Most bytes of durable entries kept in memory, over all groups; 64 MiB. Entries that are not
    /// yet durable stay in memory regardless; the queue bounds those.
    pub cache_bytes: u64,
    /// New data is refused when less than this is free; 256 MiB.
    pub reserve_bytes: u64,
    /// Most files of sealed segments that are open at a time; 64. Fewer are opened more often by readers of old
    /// entries; more take descriptors that others may need.
    pub files_open_max: usize,
    /// When the durable mark is written; after every sync. Measured (`examples/mark_cost.rs`, 2 cores,
    /// 16 groups, unoptimised build, against no mark): 10 % fewer 100 B entries/s, 1 % fewer of 16 KiB.
    pub mark: MarkPolicy,
    /// Which thread runs the writer.
    pub writer: WriterMode,
    /// External knowledge about the log's history.
    pub past: Past,
    /// The groups of which this log has the only copy; none.
    pub only_copies: OnlyCopies,
}

impl LogOptions {
    /// The defaults, for a log in `dir`.
    pub fn new(dir: impl Into<PathBuf>) -> LogOptions {
        LogOptions {
            dir: dir.into(),
            segment_bytes: 64 << 20,
            round_bytes_max: 4 << 20,
            sync_interval: Duration::ZERO,
            queue_bytes_max: 64 << 20,
            cache_bytes: 64 << 20,
            reserve_bytes: 256 << 20,
            files_open_max: 64,
            mark: MarkPolicy::EverySync,
            writer: WriterMode::Thread,
            past: Past::Unknown,
            only_copies: OnlyCopies::default(),
        }
    }
}

/// The caller's knowledge of the log's history. The log cannot distinguish an emptied directory from a new directory,
/// or an old copy from the current log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Past {
    /// Nothing.
    #[default]
    Unknown,
    /// It was written to, and its durable mark too. Without segments, or with a mark that can't be read, it has
    /// forgotten what it acknowledged.
    Begun,
    /// It has forgotten what it acknowledged, whatever it looks like.
    Forgotten,
}

/// The groups of a log that no other node can repair. The log gives up as few of their entries as possible.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OnlyCopies {
    /// All groups, as on a one-node hub.
    pub all: bool,
    /// The groups whose only voter is this node. Damage can't hide a truncation of their entries.
    pub groups: BTreeSet<GroupId>,
    /// The operator accepts the loss if the end of the log is unreadable. Otherwise such a log isn't opened, because a read
    /// error may pass, while opening the log makes the loss permanent.
    pub accepts_loss: bool,
}

impl OnlyCopies {
    pub(crate) fn contains(&self, group: GroupId) -> bool {
        self.all || self.groups.contains(&group)
    }

    /// Whether unreadable blocks may be given up without asking.
    pub(crate) fn may_give_up_unreadable(&self) -> bool {
        self.accepts_loss || (!self.all && self.groups.is_empty())
    }
}

/// Which thread runs the writer's rounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriterMode {
    /// A thread of its own; two more write marks and keep house.
    Thread,
    /// The caller of [`crate::SegLog::pump`] runs them, without threads. Senders never block, so only
    /// [`crate::NodeLog::admit`] limits the queue.
    Manual,
}

/// The results of recovery when a log was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// Segments read.
    pub segments: u64,
    /// Of these, how many were scanned because they had no usable sidecar.
    pub scanned: u64,
    /// Frames found.
    pub frames: u64,
    /// Bytes of all segments.
    pub bytes: u64,
    /// Bytes of an unfinished last write that were cut off.
    pub torn_bytes: u64,
    /// The entries that were found damaged.
    pub damaged_ranges: Vec<DamagedRange>,
    /// Entries that are unavailable here until repaired.
    pub damaged_entries: u64,
    /// Groups with amnesia after this start.
    pub amnesia_groups: Vec<GroupId>,
    /// Groups that the log has never seen (any more) have amnesia too, until
    /// [`crate::NodeLog::trust_unknown_groups`].
    pub amnesia_unknown: bool,
    /// The durable mark; `None` when there is none that can be read.
    pub mark: Option<u64>,
    /// Sequence number of the last good frame.
    pub recovered_seq: u64,
}

/// A stretch of a segment that is not what was written there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedRange {
    /// Number of the segment.
    pub segment: u32,
    /// First byte.
    pub from: u64,
    /// One behind the last byte, as far as the file goes; equal to `from` where bytes are missing.
    pub to: u64,
}

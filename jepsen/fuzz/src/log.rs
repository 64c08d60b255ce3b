//! The node's log on a disk in memory: any operations, power cuts, and damage to any file.
//!
//! Without damage a log that was cut off from power holds all that it had confirmed. With damage it may
//! lose, but it says so: every entry reads as it was appended, or as unavailable.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_env::Disk;
use fleetline_env::memory::{ManualClock, MemDisk};
use fleetline_log::{
    Done, InstallPrefix, LogEntry, LogError, LogOptions, MarkPolicy, NodeLog, Payload, RecoveryReport,
    SegLog, VoteRecord, WriterMode,
};
use fleetline_types::{GroupId, LogId, LogIndex, TimestampMs};

use crate::input::{Input, plans};
use crate::{Seen, Target};

pub(crate) const RECOVERY: Target = Target {
    name: "log-recovery",
    about: "a log after power cuts and damage gives what was appended, or says what it lost",
    run: recovery,
    seeds: plans,
    len_max: 512,
    quick: 700,
};

const FOLDER: &str = "/log";
const GROUPS: [GroupId; 2] = [GroupId(1), GroupId(2)];

fn options() -> LogOptions {
    LogOptions {
        segment_bytes: 1500,
        round_bytes_max: 600,
        cache_bytes: 0,
        reserve_bytes: 0,
        mark: MarkPolicy::EverySync,
        writer: WriterMode::Manual,
        ..LogOptions::new(FOLDER)
    }
}

fn open(disk: &MemDisk) -> Result<(Arc<SegLog>, RecoveryReport), LogError> {
    SegLog::open(Arc::new(disk.clone()), Arc::new(ManualClock::new(TimestampMs(0))), options())
}

/// An entry whose content follows from its id.
fn entry(id: LogId) -> LogEntry {
    let len = 3 + (id.term.0 * 7 + id.index.0 * 13) % 90;
    let bytes: Bytes = (0..len).map(|at| (at * 31 + id.term.0 * 101 + id.index.0 * 17) as u8).collect();
    let payload = Payload { head: bytes.slice(..2), body: bytes.slice(2..) };
    LogEntry { id, kind: (id.index.0 % 5) as u8, payload }
}

fn nobody() -> Done {
    Box::new(|_| ())
}

struct World {
    disk: MemDisk,
    log: Arc<SegLog>,
    term: u64,
    removed: BTreeSet<GroupId>,
    /// Every id that was ever appended to a group.
    appended: BTreeSet<(GroupId, LogId)>,
    /// The last state of each group whose durability was confirmed, with nothing pending.
    settled: BTreeMap<GroupId, Option<LogId>>,
    damaged: bool,
}

fn recovery(data: &[u8], seen: &mut Seen) {
    let mut input = Input::new(data);
    let disk = MemDisk::new();
    let (log, _) = open(&disk).unwrap();
    let mut world = World {
        disk,
        log,
        term: 1,
        removed: BTreeSet::new(),
        appended: BTreeSet::new(),
        settled: BTreeMap::new(),
        damaged: false,
    };
    while !input.is_empty() {
        let step = input.below(32);
        seen.mark("step", step.min(8));
        match step {
            0 => world.restart(&mut input, seen),
            1 if world.spoil(&mut input) => world.restart(&mut input, seen),
            2..=4 => world.settle(),
            5..=8 => drop(world.log.pump()),
            _ => world.act(&mut input, seen),
        }
    }
    world.restart(&mut Input::new(&[]), seen);
}

impl World {
    fn settle(&mut self) {
        while self.log.has_pending() {
            self.log.pump();
        }
        self.log.pump();
        self.settled = GROUPS.into_iter().map(|group| (group, self.log.state(group).last)).collect();
    }

    fn act(&mut self, input: &mut Input<'_>, seen: &mut Seen) {
        let group = input.pick(&GROUPS);
        let state = self.log.state(group);
        let next = state.last.map_or(0, |last| last.index.0 + 1);
        let act = input.below(16);
        seen.mark("act", act.max(8));
        match act {
            0..=8 => {
                let ids = (next..=next + input.below(4) as u64).map(|index| LogId::new(self.term, index));
                let entries: Vec<LogEntry> = ids.map(entry).collect();
                self.appended.extend(entries.iter().map(|entry| (group, entry.id)));
                self.log.append(group, entries, nobody()).unwrap();
                return;
            }
            9 => {
                let vote = VoteRecord(Bytes::copy_from_slice(&[self.term as u8; 8]));
                return self.log.save_vote(group, vote, nobody()).unwrap();
            }
            10 | 11 => {
                let lowest = state.purged.map_or(0, |purged| purged.index.0);
                let keep = next.checked_sub(1 + input.below(4) as u64).filter(|keep| *keep >= lowest);
                self.term += 1;
                let _ = self.log.truncate_after(group, keep.map(LogIndex), nobody());
            }
            12 | 13 => {
                if let Some(last) = state.last {
                    let upto = LogIndex(last.index.0.saturating_sub(input.below(4) as u64));
                    if let Some(id) = self.log.log_id(group, upto) {
                        let _ = self.log.purge(group, id, nobody());
                        let _ = self.log.retain_from(group, upto);
                    }
                }
            }
            14 => {
                let snapshot_last = LogId::new(self.term, next + input.below(5) as u64);
                let first_retained = LogIndex(snapshot_last.index.0 + 1);
                let prefix = InstallPrefix { snapshot_last, first_retained };
                let _ = self.log.install_begin(group, prefix, nobody());
            }
            _ => {
                // A replica that returns after that correctly doesn't vote.
                self.removed.insert(group);
                let _ = self.log.remove_group(group, nobody());
            }
        }
        // It is unknown how much of this is durable until the log is settled again.
        self.settled.remove(&group);
    }

    /// Damages a file of a log that is at rest; `false` when there is none.
    fn spoil(&mut self, input: &mut Input<'_>) -> bool {
        self.settle();
        let folder = Path::new(FOLDER);
        let mut names = self.disk.list(folder).unwrap();
        names.sort();
        names.retain(|name| name != "LOCK");
        let Some(name) = names.get(input.below(names.len().max(1))) else { return false };
        let path = folder.join(name);
        let len = self.disk.contents(&path).map_or(0, |bytes| bytes.len()) as u64;
        if len == 0 {
            return false;
        }
        let at = (input.below(256) << 8 | input.below(256)) as u64 % len;
        match input.below(6) {
            0..=2 => self.disk.corrupt(&path, at, 1 << input.below(8)).unwrap(),
            3 => self.disk.zero(&path, at..(at + 64).min(len)).unwrap(),
            4 => self.disk.truncate(&path, at).unwrap(),
            _ => self.disk.remove(&path).unwrap(),
        }
        self.damaged = true;
        true
    }

    /// Cuts the power and opens the log again.
    fn restart(&mut self, input: &mut Input<'_>, seen: &mut Seen) {
        self.disk = match input.below(3) {
            0 => self.disk.crash_all_lost(),
            1 => self.disk.crash_all_kept(),
            _ => self.disk.crash(input.number()),
        };
        let (log, report) = open(&self.disk).unwrap();
        self.log = log;
        seen.note("report", &(report.damaged_ranges.len(), report.amnesia_unknown, report.torn_bytes > 0));
        seen.count("damaged", report.damaged_entries as usize);
        seen.count("segments", report.segments as usize);
        seen.count("scanned", report.scanned as usize);
        for group in GROUPS {
            self.check(group, &report);
        }
        self.term += 1;
        self.settle();
    }

    fn check(&self, group: GroupId, report: &RecoveryReport) {
        let state = self.log.state(group);
        if !self.damaged {
            let forgot = state.amnesia && !self.removed.contains(&group);
            assert!(!forgot && report.damaged_ranges.is_empty(), "{state:?} {report:?}");
            if let Some(Some(last)) = self.settled.get(&group) {
                let found = self.log.log_id(group, last.index);
                let purged = state.purged.is_some_and(|purged| purged.index >= last.index);
                assert!(purged || found == Some(*last), "{last:?} was confirmed, {found:?} is there");
            }
        }
        let end = state.last.map_or(0, |last| last.index.0 + 1);
        for index in state.first_retained.0..end {
            match self.log.read(group, LogIndex(index)..LogIndex(index + 1), u64::MAX) {
                Ok(read) => {
                    let [read] = &read[..] else { panic!("{} entries at {index}: {state:?}", read.len()) };
                    assert!(self.appended.contains(&(group, read.id)), "{:?} was never appended", read.id);
                    assert_eq!(*read, entry(read.id));
                }
                Err(LogError::EntryUnavailable { .. }) => assert!(self.damaged, "{index} is unavailable"),
                Err(error) => panic!("entry {index} of {group}: {error}, {state:?}"),
            }
        }
    }
}

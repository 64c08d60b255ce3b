//! The behavior of real disks and kernels: a page cache that outlives the process, pages that are clean after a failed
//! sync, and unreadable blocks. Also covers the cost of damage before and after a checkpoint.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_env::memory::{FaultKind, FaultRule, ManualClock, MemDisk};
use fleetline_env::{Clock, Disk, Monotonic};
use fleetline_log::{
    LogEntry, LogError, LogOptions, NodeLog, OnlyCopies, Past, RecoveryReport, SegLog, VoteRecord,
};
use fleetline_types::{GroupId, LogIndex, TimestampMs};

use crate::common::{collect, entry_sized, nobody, options};

type Opened = (Arc<SegLog>, RecoveryReport);

const G: GroupId = GroupId(1);
const OTHER: GroupId = GroupId(2);

fn try_open(disk: &MemDisk, clock: Arc<ManualClock>, only_copies: &OnlyCopies) -> Result<Opened, LogError> {
    let past = if disk.list(Path::new("/log")).is_ok() { Past::Begun } else { Past::Unknown };
    SegLog::open(
        Arc::new(disk.clone()),
        clock,
        LogOptions { past, only_copies: only_copies.clone(), ..options("/log", 1 << 20) },
    )
}

fn clock() -> Arc<ManualClock> {
    Arc::new(ManualClock::new(TimestampMs(0)))
}

fn open_as(disk: &MemDisk, has_peers: bool) -> Opened {
    let groups = (!has_peers).then_some(G).into_iter().collect();
    try_open(disk, clock(), &OnlyCopies { groups, ..OnlyCopies::default() }).unwrap()
}

fn open(disk: &MemDisk) -> (Arc<SegLog>, RecoveryReport) {
    open_as(disk, true)
}

fn settle(log: &SegLog) {
    while log.has_pending() {
        log.pump();
    }
    log.pump();
}

fn write(log: &SegLog, group: GroupId, entry: LogEntry) {
    log.append(group, vec![entry], nobody()).unwrap();
    settle(log);
}

fn newest_segment(disk: &MemDisk) -> PathBuf {
    let names = disk.list(Path::new("/log")).unwrap();
    Path::new("/log").join(names.iter().rfind(|name| name.ends_with(".seg")).unwrap())
}

/// Flips a bit in the last copy of these bytes in the newest segment.
fn flip(disk: &MemDisk, bytes: &[u8]) {
    let path = newest_segment(disk);
    let at = disk.contents(&path).unwrap().windows(bytes.len()).rposition(|window| window == bytes).unwrap();
    disk.corrupt(&path, at as u64, 1).unwrap();
}

fn unavailable(log: &SegLog, group: GroupId) -> Vec<u64> {
    collect(log)[&group].1.iter().filter_map(|entry| Some(entry.as_ref().err()?.0)).collect()
}

/// Whatever a restarted process finds is durable, although the sync of it has failed.
#[test]
fn entries_found_after_a_failed_sync_survive_a_reboot() {
    let mut found = 0;
    for before in 1..30 {
        let disk = MemDisk::new();
        let (log, _) = open(&disk);
        (0..before).for_each(|index| write(&log, G, entry_sized(1, index, 100)));
        disk.inject(FaultRule::once(FaultKind::Sync, ".seg"));
        write(&log, G, entry_sized(1, before, 3000));
        let disk = disk.restart();
        let (log, _) = open(&disk);
        let seen = collect(&*log);
        found += usize::from(seen[&G].1.len() as u64 > before);
        let (log, report) = open(&disk.crash_all_lost());
        assert_eq!(collect(&*log), seen, "after {before} entries");
        assert!(report.damaged_ranges.is_empty(), "{report:?}");
    }
    assert!(found > 0);
}

/// The same for a process that is killed at any step of its writes, including the creation of a segment.
#[test]
fn entries_found_after_a_kill_survive_a_power_cut() {
    let disk = MemDisk::new();
    drop(open(&disk).0);
    settle(&open(&disk).0);
    disk.record();
    let clock = Arc::new(ManualClock::new(TimestampMs(0)));
    let (log, _) = SegLog::open(Arc::new(disk.clone()), clock, options("/log", 4096)).unwrap();
    (0..4).for_each(|index| write(&log, G, entry_sized(1, index, 1500)));
    for changes in 0..=disk.recorded() {
        let restarted = disk.state_after(changes).restart();
        let seen = collect(&*open_unknown(&restarted));
        for seed in 0..6 {
            assert_eq!(collect(&*open_unknown(&restarted.crash(seed))), seen, "{}", disk.describe(changes));
        }
    }

    fn open_unknown(disk: &MemDisk) -> Arc<SegLog> {
        let clock = Arc::new(ManualClock::new(TimestampMs(0)));
        SegLog::open(Arc::new(disk.clone()), clock, options("/log", 4096)).unwrap().0
    }
}

/// Any block of any file may be unreadable. The log opens, twice, and loses only entries near that block.
#[test]
fn an_unreadable_block_costs_only_its_entries() {
    let filled = MemDisk::new();
    for start in [0, 30] {
        let (log, _) = open_as(&filled.clone(), true);
        log.save_vote(G, VoteRecord(Bytes::from(vec![start as u8; 8])), nobody()).unwrap();
        (start..start + 30).for_each(|index| write(&log, G, entry_sized(1, index, 1000)));
    }
    for name in filled.list(Path::new("/log")).unwrap() {
        let path = Path::new("/log").join(&name);
        for at in (0..filled.contents(&path).unwrap().len() as u64).step_by(4096) {
            let disk = filled.crash_all_kept();
            disk.make_unreadable(&path, at..at + 1).unwrap();
            for _ in 0..2 {
                let (log, _) = open(&disk);
                let (state, entries) = collect(&*log).remove(&G).unwrap();
                let readable: Vec<&LogEntry> = entries.iter().flatten().collect();
                assert!(readable.iter().all(|entry| **entry == entry_sized(1, entry.id.index.0, 1000)));
                assert!(readable.len() >= 55, "{name} at {at}: {} entries are left", readable.len());
                assert!(state.amnesia || entries.len() == 60, "{name} at {at}");
                assert_eq!(state.vote, Some(VoteRecord(Bytes::from(vec![30; 8]))));
                write(&log, OTHER, entry_sized(1, log.state(OTHER).last.map_or(0, |id| id.index.0 + 1), 10));
                assert!(log.admit(1).is_ok(), "{name} at {at}");
            }
        }
    }
}

/// Damage before a checkpoint costs one entry, even the last entry of a group. After the checkpoint it causes amnesia.
#[test]
fn a_checkpoint_limits_damage_to_its_entries() {
    for (damaged, amnesia) in [(2, false), (3, true)] {
        let disk = MemDisk::new();
        let (log, _) = open(&disk);
        (0..3).for_each(|index| write(&log, G, entry_sized(1, index, 100)));
        write(&log, OTHER, entry_sized(1, 0, 50));
        log.checkpoint(nobody());
        settle(&log);
        if amnesia {
            (3..5).for_each(|index| write(&log, G, entry_sized(1, index, 100)));
        }
        drop(log);
        flip(&disk, &entry_sized(1, damaged, 100).payload.body);
        for _ in 0..2 {
            let (log, _) = open(&disk);
            settle(&log);
            assert_eq!((log.state(G).amnesia, log.state(OTHER).amnesia), (amnesia, amnesia));
            assert_eq!((unavailable(&log, G), unavailable(&log, OTHER)), (vec![damaged], vec![]));
        }
    }
}

#[test]
fn a_distrusted_replica_stays_distrusted_after_a_checkpoint_or_a_new_segment() {
    for begins_segment in [false, true] {
        let disk = MemDisk::new();
        let (log, _) = open(&disk);
        write(&log, G, entry_sized(1, 0, 100));
        log.distrust(G, nobody()).unwrap();
        settle(&log);
        if begins_segment {
            write(&log, OTHER, entry_sized(1, 0, 1 << 20));
        } else {
            log.checkpoint(nobody());
        }
        settle(&log);
        assert_eq!(log.stats().segments > 1, begins_segment);
        drop(log);
        let (log, _) = open(&disk);
        assert_eq!((log.state(G).amnesia, log.state(OTHER).amnesia), (true, false), "{begins_segment}");
    }
}

/// A sealed segment with a checkpoint in its middle reads the same through its index file.
#[test]
fn checkpoints_change_nothing_and_are_skipped_when_idle() {
    let disk = MemDisk::new();
    let (log, _) = open(&disk);
    for index in 0..6 {
        write(&log, [G, OTHER][index as usize % 2], entry_sized(1, index / 2, 400));
        log.checkpoint_if_due();
        settle(&log);
    }
    let bytes = log.stats().bytes;
    log.checkpoint(nobody());
    settle(&log);
    assert_eq!(log.stats().bytes, bytes);
    let before = collect(&*log);
    drop(log);
    for _ in 0..3 {
        let (log, _) = open(&disk);
        settle(&log);
        assert_eq!(collect(&*log), before);
    }
}

/// A second passes with each reading, so that a checkpoint takes a few seconds.
#[derive(Debug)]
struct SteppingClock(Arc<ManualClock>);

impl Clock for SteppingClock {
    fn monotonic(&self) -> Monotonic {
        self.0.advance(Duration::from_secs(1));
        self.0.monotonic()
    }

    fn wall(&self) -> TimestampMs {
        self.0.wall()
    }
}

#[test]
fn a_slow_checkpoint_postpones_only_regular_checkpoints() {
    let time = clock();
    let stepping = Arc::new(SteppingClock(time.clone()));
    let (log, _) = SegLog::open(Arc::new(MemDisk::new()), stepping, options("/log", 1 << 20)).unwrap();
    let is_written = |index, forced| {
        write(&log, G, entry_sized(1, index, 1000));
        let before = log.stats().syncs;
        if forced {
            log.checkpoint(nobody());
        } else {
            log.checkpoint_if_due();
        }
        settle(&log);
        log.stats().syncs > before
    };
    assert!(is_written(0, false));
    assert!(!is_written(1, false), "too soon after a slow checkpoint");
    assert!(is_written(2, true));
    time.advance(Duration::from_secs(120));
    assert!(is_written(3, false));
}

/// A damaged vote before a new term may hide a truncation. The earlier entries stay if a checkpoint confirms them, or if no
/// other node could have truncated them.
#[test]
fn damage_before_a_new_term_keeps_the_earlier_entries() {
    for (has_peers, checkpoint, lost) in [(true, false, 3), (true, true, 0), (false, false, 0)] {
        let disk = MemDisk::new();
        let (log, _) = open(&disk);
        (0..3).for_each(|index| write(&log, G, entry_sized(1, index, 100)));
        log.save_vote(G, VoteRecord(Bytes::from_static(b"the second term")), nobody()).unwrap();
        settle(&log);
        flip(&disk, b"the second term");
        write(&log, G, entry_sized(2, 3, 100));
        if checkpoint {
            log.checkpoint(nobody());
            settle(&log);
        }
        drop(log);
        let (log, _) = open_as(&disk, has_peers);
        assert_eq!(unavailable(&log, G).len(), lost, "peers: {has_peers}, checkpoint: {checkpoint}");
    }
}

/// Read errors of the whole segment may pass, and the entry is available again afterwards. A bad block is confirmed soon.
#[test]
fn read_errors_count_as_damage_only_when_they_last() {
    let (disk, clock) = (MemDisk::new(), clock());
    let (log, _) = try_open(&disk, clock.clone(), &OnlyCopies::default()).unwrap();
    (0..5).for_each(|index| write(&log, G, entry_sized(1, index, 4000)));
    let read = |index| log.read(G, LogIndex(index)..LogIndex(index + 1), 1);
    disk.inject(FaultRule::for_ever(FaultKind::Read, ".seg"));
    assert!(read(0).is_err());
    clock.advance(Duration::from_secs(30));
    assert!(!log.confirm_damage(G, LogIndex(0)));
    disk.clear_faults();
    assert!(!log.confirm_damage(G, LogIndex(0)));
    assert_eq!(read(0).unwrap(), [entry_sized(1, 0, 4000)]);

    clock.advance(Duration::from_secs(60));
    disk.make_unreadable(&newest_segment(&disk), 6000..6001).unwrap();
    assert!(read(1).is_err() && !log.confirm_damage(G, LogIndex(1)));
    clock.advance(Duration::from_secs(2));
    assert!(log.confirm_damage(G, LogIndex(1)));
}

/// During an outage the page cache still serves a part of the segment, and a sync of the unchanged directory succeeds.
#[test]
fn an_outage_of_the_device_is_no_bad_block() {
    let (disk, clock) = (MemDisk::new(), clock());
    let (log, _) = try_open(&disk, clock.clone(), &OnlyCopies::default()).unwrap();
    log.save_vote(G, VoteRecord(Bytes::from_static(b"a vote")), nobody()).unwrap();
    (0..5).for_each(|index| write(&log, G, entry_sized(1, index, 4000)));
    disk.make_unreadable(&newest_segment(&disk), 6000..6001).unwrap();
    assert!(log.read(G, LogIndex(1)..LogIndex(2), 1).is_err());
    for name in ["high_water", "votes-"] {
        disk.inject(FaultRule::for_ever(FaultKind::Read, name));
    }
    for _ in 0..10 {
        clock.advance(Duration::from_secs(30));
        assert!(!log.confirm_damage(G, LogIndex(1)));
    }
    disk.clear_faults();
    disk.inject(FaultRule::for_ever(FaultKind::Read, "high_water"));
    assert!(log.confirm_damage(G, LogIndex(1)), "the device answers, although the mark is unreadable too");
}

/// Some file systems serve small files from a cache of their own during an outage.
#[test]
fn damage_is_confirmed_only_if_a_synced_write_reaches_the_device() {
    for (is_away, is_full) in [(true, false), (true, true), (false, true), (false, false)] {
        let (disk, clock) = (MemDisk::new(), clock());
        let (log, _) = try_open(&disk, clock.clone(), &OnlyCopies::default()).unwrap();
        (0..5).for_each(|index| write(&log, G, entry_sized(1, index, 4000)));
        disk.make_unreadable(&newest_segment(&disk), 6000..6001).unwrap();
        assert!(log.read(G, LogIndex(1)..LogIndex(2), 1).is_err() && !log.confirm_damage(G, LogIndex(1)));
        if is_away {
            disk.inject(FaultRule::for_ever(FaultKind::Sync, ""));
        }
        disk.set_capacity(is_full.then_some(0));
        clock.advance(Duration::from_secs(2));
        assert_eq!(log.confirm_damage(G, LogIndex(1)), !is_away, "full: {is_full}");
    }
}

/// A log whose entries 1 and 3 have been unreadable for two seconds.
fn with_bad_blocks(disk: &MemDisk) -> Arc<SegLog> {
    let clock = clock();
    let (log, _) = try_open(disk, clock.clone(), &OnlyCopies::default()).unwrap();
    (0..7).for_each(|index| write(&log, G, entry_sized(1, index, 40_000)));
    for index in [1, 3] {
        let at = index * 40_000 + 20_000;
        disk.make_unreadable(&newest_segment(disk), at..at + 1).unwrap();
        assert!(log.read(G, LogIndex(index)..LogIndex(index + 1), 1).is_err());
    }
    clock.advance(Duration::from_secs(2));
    log
}

#[test]
fn an_unusable_probe_file_blocks_no_reader() {
    let disk = MemDisk::new();
    let log = with_bad_blocks(&disk);
    disk.create_dir_all(Path::new("/log/probe-1")).unwrap();
    disk.inject(FaultRule::for_ever(FaultKind::Open, "probe-2"));
    disk.inject(FaultRule::for_ever(FaultKind::Write, "probe"));
    assert!(log.confirm_damage(G, LogIndex(1)) && log.confirm_damage(G, LogIndex(3)));
}

#[test]
fn the_disk_is_tested_once_for_each_lost_entry() {
    let disk = MemDisk::new();
    let log = with_bad_blocks(&disk);
    assert!(log.confirm_damage(G, LogIndex(1)));
    let changes = disk.change_count();
    assert!(log.confirm_damage(G, LogIndex(1)));
    assert_eq!(disk.change_count(), changes);
    disk.inject(FaultRule::for_ever(FaultKind::Sync, ""));
    assert!(!log.confirm_damage(G, LogIndex(3)), "an outage has begun since the last test");
}

/// The outage ends between the last failed read and the check whether the device answers.
#[test]
fn an_entry_is_read_again_once_the_device_answers() {
    let (disk, clock) = (MemDisk::new(), clock());
    let (log, _) = try_open(&disk, clock.clone(), &OnlyCopies::default()).unwrap();
    write(&log, G, entry_sized(1, 0, 4000));
    let read = || log.read(G, LogIndex(0)..LogIndex(1), 1);
    disk.inject(FaultRule::once(FaultKind::Read, ".seg"));
    assert!(read().is_err());
    clock.advance(Duration::from_secs(2));
    disk.inject(FaultRule::once(FaultKind::Read, ".seg"));
    assert!(!log.confirm_damage(G, LogIndex(0)));
    assert_eq!(read().unwrap(), [entry_sized(1, 0, 4000)]);
}

/// A read error at a start may pass. The only copy of a log is therefore not shortened without the operator's consent.
#[test]
fn an_unreadable_end_of_the_only_copy_needs_consent() {
    let disk = MemDisk::new();
    let (log, _) = open(&disk);
    (0..5).for_each(|index| write(&log, G, entry_sized(1, index, 4000)));
    let before = collect(&*log);
    drop(log);
    let alone = OnlyCopies { all: true, ..OnlyCopies::default() };
    for file in [".seg", "high_water"] {
        let disk = disk.restart();
        disk.inject(FaultRule::for_ever(FaultKind::Read, file));
        assert!(try_open(&disk, clock(), &alone).unwrap_err().is_unreadable_end());
        disk.clear_faults();
        assert_eq!(collect(&*try_open(&disk, clock(), &alone).unwrap().0), before);
    }
    disk.make_unreadable(&newest_segment(&disk), 19_000..19_001).unwrap();
    assert!(try_open(&disk, clock(), &alone).unwrap_err().is_unreadable_end());
    let (log, _) = try_open(&disk, clock(), &OnlyCopies { accepts_loss: true, ..alone }).unwrap();
    assert!(log.state(G).amnesia && collect(&*log)[&G].1.iter().flatten().count() == 4);
}

/// While all reads fail, no entry is given up and no segment is deleted, whether or not its index file is readable.
#[test]
fn a_segment_survives_an_outage_of_reads() {
    for failing in [".seg", "/log/0"] {
        let disk = MemDisk::new();
        let (log, _) = open(&disk);
        (0..3).for_each(|index| write(&log, G, entry_sized(1, index, 4000)));
        let before = collect(&*log).remove(&G);
        drop(log);
        settle(&open(&disk).0);
        let (log, _) = open(&disk);
        disk.inject(FaultRule::for_ever(FaultKind::Read, failing));
        assert_eq!(unavailable(&log, G), [0, 1, 2]);
        assert!((0..3).all(|index| !log.confirm_damage(G, LogIndex(index))));
        // A removal makes the log look for segments to delete.
        log.remove_group(OTHER, nobody()).unwrap();
        (0..3).for_each(|_| settle(&log));
        disk.clear_faults();
        assert!((0..3).all(|index| !log.confirm_damage(G, LogIndex(index))));
        assert_eq!(collect(&*log).remove(&G), before, "{failing}");
    }
}

/// An older segment and its index file are unreadable only while the log is opened.
#[test]
fn entries_that_a_start_could_not_read_are_found_later() {
    let disk = MemDisk::new();
    let (log, _) = open(&disk);
    (0..3).for_each(|index| write(&log, G, entry_sized(1, index, 4000)));
    drop(log);
    settle(&open(&disk).0);
    disk.inject(FaultRule::for_ever(FaultKind::Read, "0000000001."));
    let (log, _) = open_as(&disk, false);
    assert!(unavailable(&log, G) == [0, 1, 2] && !log.confirm_damage(G, LogIndex(0)));
    disk.clear_faults();
    assert!(!log.confirm_damage(G, LogIndex(0)));
    assert_eq!(unavailable(&log, G), [0_u64; 0]);
}

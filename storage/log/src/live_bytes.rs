//! The live bytes of each segment: the bytes of the frames that some group's index points to.
//!
//! Each group counts the changes of its runs (`entry_locations/counted_runs.rs`), and the keeper adds them to the sums
//! here. An update therefore takes one step per group, change and segment, however many runs there are.
//!
//! A group's changes are taken under its lock. So the keeper never sees half of a change, and the request that makes a
//! change durable is queued before the deletion that the change allows.
//!
//! Invariant: after an update, the sums equal a walk over the runs that each group had when its changes were taken.
//! For that, a running log never replaces or drops a group's index. A removed group keeps an empty index. Recovery may
//! drop an index, because the first update comes after it.
//!
//! Not here: what happens to a segment with few live bytes (`retention.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::group_state::Cell;

/// The sums as of the last update, by segment.
#[derive(Debug, Default)]
pub(crate) struct LiveBytes(Mutex<BTreeMap<u32, u64>>);

/// The result of an update.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// The live bytes of the segments that have any.
    pub(crate) live: BTreeMap<u32, u64>,
    /// The damaged entries at the same moment. An entry whose read error passes is either counted here or live.
    pub(crate) damaged: u64,
}

impl LiveBytes {
    /// Adds the changes of all groups. `None` if a sum falls below zero: then no sum can be trusted any more.
    pub(crate) fn update(&self, cells: &[Arc<Cell>]) -> Option<Usage> {
        let mut sums = self.0.lock();
        let mut damaged = 0;
        for cell in cells {
            let mut state = cell.state.lock();
            let changes = state.index.take_changes();
            damaged += state.index.missing();
            drop(state);
            for (segment, change) in changes {
                let sum = sums.entry(segment).or_default();
                *sum = sum.checked_add_signed(change)?;
                if *sum == 0 {
                    sums.remove(&segment);
                }
            }
        }
        Some(Usage { live: BTreeMap::clone(&sums), damaged })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fleetline_env::Entropy;
    use fleetline_env::memory::{FaultKind, FaultRule, ManualClock, MemDisk, SeededEntropy};
    use fleetline_types::{GroupId, LogId, LogIndex, TimestampMs};

    use super::*;
    use crate::entry_locations::{Loc, STEPS};
    use crate::{Done, InstallPrefix, LogEntry, LogError, LogOptions, NodeLog, Payload, SegLog, WriterMode};

    const G: GroupId = GroupId(1);

    fn open(disk: &MemDisk) -> Arc<SegLog> {
        let options = LogOptions {
            segment_bytes: 2048,
            round_bytes_max: 1024,
            cache_bytes: 0,
            reserve_bytes: 0,
            writer: WriterMode::Manual,
            ..LogOptions::new("/log")
        };
        SegLog::open(Arc::new(disk.clone()), Arc::new(ManualClock::new(TimestampMs(0))), options).unwrap().0
    }

    fn entry(id: LogId) -> LogEntry {
        let body = Bytes::from(vec![7; 300 + (id.index.0 * 37 % 200) as usize]);
        LogEntry { id, kind: 0, payload: Payload { head: Bytes::new(), body } }
    }

    fn nobody() -> Done {
        Box::new(|_| ())
    }

    /// Writes all requests, and then runs a pass of the keeper.
    fn pass(log: &SegLog) {
        while log.has_pending() {
            log.pump();
        }
        log.core().chore(|chores| chores.look = true);
        log.pump();
    }

    /// The figures by a walk over all runs and entries.
    fn walk(log: &SegLog) -> Usage {
        let mut usage = Usage::default();
        for cell in log.core().cells() {
            let state = cell.state.lock();
            for (segment, bytes) in state.index.held() {
                *usage.live.entry(segment).or_default() += bytes;
            }
            let entries = state.index.meta.first..state.index.meta.next;
            usage.damaged += entries.filter(|at| state.index.loc(*at) == Some(Loc::MISSING)).count() as u64;
        }
        usage
    }

    /// Makes one random request. Its new entries have the term `term`.
    fn act(log: &SegLog, disk: &MemDisk, dice: &SeededEntropy, term: u64) -> Result<(), LogError> {
        let below = |n: u64| dice.next_u64() % n;
        let group = GroupId(1 + below(3) as u32);
        let state = log.state(group);
        let first = state.first_retained.0;
        let next = state.last.map_or(0, |last| last.index.0 + 1);
        let index = LogIndex(first + below(next - first + 1));
        let beyond = LogId::new(term, next + below(3));
        let entries =
            |from: u64, to: u64| (from..=to).map(|at| entry(LogId::new(term, at))).collect::<Vec<_>>();
        match (below(40), log.log_id(group, index)) {
            (0..=19, _) => log.append(group, entries(next, beyond.index.0), nobody()),
            (20 | 21, _) => log.truncate_after(group, Some(index), nobody()),
            (22..=25, Some(id)) => {
                log.purge(group, id, nobody())?;
                log.retain_from(group, index)
            }
            (26, _) => log.purge(group, beyond, nobody()),
            (27 | 28, known) => {
                let snapshot_last = known.filter(|_| below(2) == 0).unwrap_or(beyond);
                let from = (snapshot_last.index.0 + 1).saturating_sub(below(4));
                let prefix = InstallPrefix { snapshot_last, first_retained: LogIndex(from) };
                log.install_begin(group, prefix, nobody())?;
                log.install_entries(group, entries(from, snapshot_last.index.0), nobody())
            }
            (29, _) => log.remove_group(group, nobody()),
            (30 | 31, Some(id)) => log.replace(group, entry(id), nobody()),
            (32..=35, _) => {
                disk.inject(FaultRule::for_ever(FaultKind::Read, [".seg", ".idx"][below(2) as usize]));
                let read = log.read(group, index..index.next(), 1);
                disk.clear_faults();
                read.map(drop)
            }
            (36 | 37, _) => {
                for id in log.damaged(group, 3) {
                    log.confirm_damage(group, id.index);
                }
                Ok(())
            }
            _ => log.damaged(group, 3).into_iter().try_for_each(|id| log.repair(group, entry(id), nobody())),
        }
    }

    #[test]
    fn the_sums_equal_a_walk_after_random_operations() {
        let mut most_segments = 0;
        let mut most_damaged = 0;
        for seed in 0..20 {
            let dice = SeededEntropy::new(seed);
            let mut disk = MemDisk::new();
            let mut log = open(&disk);
            for step in 0..400 {
                match dice.next_u64() % 60 {
                    0 => {
                        disk = disk.crash(step);
                        log = open(&disk);
                    }
                    1..=29 => {
                        log.pump();
                    }
                    // A request may be refused, and a read may fail.
                    _ => drop(act(&log, &disk, &dice, 1 + step)),
                }
                log.core().poisoned().unwrap();
                // The changes of several steps must add up too.
                if dice.next_u64().is_multiple_of(3) {
                    let usage = log.core().live_bytes.update(&log.core().cells()).unwrap();
                    assert_eq!(usage, walk(&log), "seed {seed}, step {step}");
                    most_segments = usage.live.len().max(most_segments);
                    most_damaged = usage.damaged.max(most_damaged);
                }
            }
        }
        assert!(most_segments > 5 && most_damaged > 0, "{most_segments} {most_damaged}");
    }

    #[test]
    fn a_pass_takes_a_step_per_change_and_none_per_run() {
        let log = open(&MemDisk::new());
        for index in 0..300 {
            for group in (1..=4).map(GroupId) {
                log.append(group, vec![entry(LogId::new(1, index))], nobody()).unwrap();
            }
            pass(&log);
        }
        STEPS.set(0);
        log.append(G, vec![entry(LogId::new(1, 300))], nobody()).unwrap();
        pass(&log);
        assert!(log.stats().damaged == 0 && log.damaged(G, 9).is_empty());
        assert_eq!(STEPS.get(), 1);
        walk(&log);
        assert!(STEPS.get() > 200, "a walk takes {} steps", STEPS.get());
    }

    #[test]
    fn a_negative_sum_poisons_the_log_and_deletes_nothing() {
        let log = open(&MemDisk::new());
        for index in 0..20 {
            log.append(G, vec![entry(LogId::new(1, index))], nobody()).unwrap();
            pass(&log);
        }
        let segments = log.stats().segments;
        log.core().live_bytes.0.lock().clear();
        log.truncate_after(G, Some(LogIndex(15)), nobody()).unwrap();
        log.core().chore(|chores| chores.look = true);
        crate::retention::keep_house(log.core());
        pass(&log);
        assert!(matches!(log.admit(1), Err(LogError::Poisoned { .. })));
        assert_eq!(log.stats().segments, segments);
    }
}

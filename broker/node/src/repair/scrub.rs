//! Slowly reads the whole log, so that damage is found while other replicas can still repair it.
//!
//! A reader that finds damage triggers a repair, but most records are never read again. The scrubber reads all groups in
//! small chunks, about once a week. Small logs take less time, and large logs are limited by a maximum read rate. It starts
//! at a random position, because a node that restarts every week would otherwise never reach the end.
//!
//! One read can reveal many damaged entries. The scrubber repairs those first, instead of waiting until its pass reaches them.
//!
//! `storage/log` and `raft/group` detect and repair the damage. The state store detects its own damage during compaction.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_log::{LogError, NodeLog};
use fleetline_raft_driver::Driver;
use fleetline_raft_group::{Blocking, Group};
use fleetline_types::{GroupId, LogIndex};

/// The target duration of one pass.
const PASS_DURATION: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// The number of bytes that are read at a time.
const CHUNK_BYTES: u64 = 1 << 20;
/// The shortest and the longest pause between two chunks. The minimum keeps readers and the log's writer unaffected.
const CHUNK_INTERVALS: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(60));
/// The interval between two looks for known damage, and how many entries of a group are repaired then.
const REPAIRS: (Duration, usize) = (Duration::from_secs(5), 1024);
/// The number of a group's lost entries that are remembered. Damage after them is left to readers and the next pass.
const DENIED_MAX: usize = 100_000;

/// The results of the earlier repairs in one group.
#[derive(Debug, Default)]
struct Asked {
    /// The entries that all peers have denied having. They aren't requested again.
    denied: BTreeSet<LogIndex>,
    /// The entry at which the last round has failed. The next round continues after it, and the one after that starts over.
    failed: Option<LogIndex>,
}

impl Asked {
    /// The damaged entries to request in the next round.
    fn next_round(&mut self, log: &dyn NodeLog, group: GroupId) -> Vec<LogIndex> {
        let damaged = log.damaged(group, DENIED_MAX);
        self.denied.retain(|index| damaged.binary_search_by_key(index, |id| id.index).is_ok());
        let after = self.failed.take();
        let indexes = damaged.iter().map(|id| id.index);
        indexes.filter(|index| Some(*index) > after && !self.denied.contains(index)).take(REPAIRS.1).collect()
    }
}

/// The position of the next chunk.
#[derive(Debug)]
pub(crate) struct Scrubber {
    driver: Arc<Driver>,
    group: GroupId,
    next: LogIndex,
}

impl Scrubber {
    pub(crate) fn new(driver: Arc<Driver>) -> Scrubber {
        Scrubber { driver, group: GroupId::CONTROL, next: LogIndex(0) }
    }

    /// Runs until the node stops.
    pub(crate) async fn run(mut self) {
        self.begin_anywhere();
        let repairer = Scrubber::new(self.driver.clone());
        let repair = async {
            let mut asked = BTreeMap::new();
            loop {
                tokio::time::sleep(REPAIRS.0).await;
                repairer.repair_known(&mut asked).await;
            }
        };
        tokio::join!(self.scrub(), repair);
    }

    /// Repairs entries that are known to be damaged.
    async fn repair_known(&self, asked: &mut BTreeMap<GroupId, Asked>) {
        for group in self.driver.groups() {
            let (id, end) = (group.id(), self.held(&group).1);
            let asked = asked.entry(id).or_default();
            let damaged = asked.next_round(self.driver.log().as_ref(), id);
            for index in damaged.into_iter().filter(|index| *index < end) {
                if group.status().voters.iter().all(|voter| *voter == self.driver.node()) {
                    break;
                }
                // Asking for each lost entry now spares its readers the wait for a node that is down later.
                let Ok(is_whole) = group.is_whole(index).await else {
                    asked.failed = Some(index);
                    break;
                };
                if !is_whole {
                    asked.denied.insert(index);
                }
            }
        }
    }

    async fn scrub(&mut self) {
        loop {
            let read = self.step().await;
            metrics::counter!("fleetline_log_checked_bytes_total").increment(read);
            tokio::time::sleep(pause(read, self.driver.log().stats().bytes)).await;
        }
    }

    fn begin_anywhere(&mut self) {
        let groups = self.driver.groups();
        let Some(group) = groups.get(rand::random_range(0..groups.len().max(1))) else { return };
        let (first, end) = self.held(group);
        (self.group, self.next) = (group.id(), LogIndex(rand::random_range(first.0..end.0.max(first.0 + 1))));
    }

    /// The local entries of a group that other replicas have applied too, as far as this node knows.
    fn held(&self, group: &Group) -> (LogIndex, LogIndex) {
        let applied = group.applied().borrow().map_or(LogIndex(0), |applied| applied.index.next());
        (self.driver.log().state(group.id()).first_retained, applied)
    }

    /// Reads the next chunk, and repairs the entry at which the read fails, if any. Returns the number of bytes read. Starts
    /// over after the last group.
    async fn step(&mut self) -> u64 {
        let mut groups = self.driver.groups();
        groups.retain(|group| group.id() >= self.group);
        for group in groups {
            if group.id() != self.group {
                (self.group, self.next) = (group.id(), LogIndex(0));
            }
            let (first, end) = self.held(&group);
            let log = self.driver.log().clone();
            let id = self.group;
            let from = self.next.max(first);
            if from >= end {
                continue;
            }
            let read = Blocking::Pool.run(move || log.read(id, from..end, CHUNK_BYTES)).await;
            match read {
                Ok(entries) => {
                    self.next = entries.last().map_or(end, |entry| entry.id.index.next());
                    return entries.iter().map(|entry| entry.payload.len() as u64).sum::<u64>().max(1);
                }
                Err(LogError::EntryUnavailable { index, .. }) => {
                    tracing::warn!(group = %id, %index, "the scrubber found a damaged log entry");
                    if let Err(error) = group.repair(index).await {
                        tracing::error!(group = %id, %error, "damaged entry could not be repaired");
                    }
                    self.next = index.next();
                    return 1;
                }
                // Retention was faster.
                Err(LogError::Gone { first, .. }) => {
                    self.next = first;
                    return 1;
                }
                Err(error) => {
                    tracing::warn!(group = %id, %error, "the scrubber can't read the log");
                    self.next = end;
                }
            }
        }
        (self.group, self.next) = (GroupId::CONTROL, LogIndex(0));
        0
    }
}

/// The pause after reading `read` bytes of a log of `all` bytes.
fn pause(read: u64, all: u64) -> Duration {
    match read {
        0 => CHUNK_INTERVALS.1,
        read => PASS_DURATION
            .mul_f64((read as f64 / all.max(1) as f64).min(1.0))
            .clamp(CHUNK_INTERVALS.0, CHUNK_INTERVALS.1),
    }
}

#[cfg(test)]
mod tests {
    use fleetline_cluster::{ControlState, Placement};
    use fleetline_log::memory::MemLog;
    use fleetline_log::{LogEntry, Payload};
    use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
    use fleetline_types::{LogId, NodeId, PartitionId};

    use super::*;
    use crate::replicas::test_kit::{driver_of, start};

    /// A damaged entry that nobody reads is found, and is repaired from the other replica. A pass reads everything, and the
    /// next pass starts over.
    #[tokio::test]
    async fn damage_that_nobody_reads_is_repaired() {
        let network = MemNetwork::new(MemOptions::default());
        let (one, _) = start(&network, 1).await;
        let (two, log) = start(&network, 2).await;
        let partition = PartitionId(0);
        let placed = |replicas: &[u64], epoch| {
            let replicas = replicas.iter().copied().map(NodeId).collect();
            let placement = Placement { replicas, leaving: Vec::new(), epoch, reached: epoch - 1 };
            ControlState { placements: BTreeMap::from([(partition, placement)]), ..ControlState::default() }
        };
        one.follow(&placed(&[1], 1), &mut BTreeSet::new()).await.unwrap();
        two.follow(&placed(&[1, 2], 2), &mut BTreeSet::new()).await.unwrap();
        let leader = one.partition(partition).unwrap().group().clone();
        leader.applied().wait_for(|applied| leader.is_leader() && applied.is_some()).await.unwrap();
        leader.add_learner(NodeId(2)).await.unwrap();
        let group = two.partition(partition).unwrap().group().clone();
        group.applied().wait_for(|applied| applied.is_some_and(|id| id.index >= LogIndex(2))).await.unwrap();

        log.damage(group.id(), LogIndex(1));
        let mut scrubber = Scrubber::new(driver_of(&two));
        let mut steps = 0;
        while scrubber.step().await > 0 {
            steps += 1;
        }
        assert!(steps > 1 && log.damaged(group.id(), 9).is_empty(), "{steps} steps");
        assert!(scrubber.step().await > 0);

        // Known damage doesn't wait for the next pass.
        [1, 2].into_iter().for_each(|index| log.damage(group.id(), LogIndex(index)));
        assert_eq!(log.damaged(group.id(), 9).len(), 2);
        scrubber.repair_known(&mut BTreeMap::new()).await;
        assert!(log.damaged(group.id(), 9).is_empty());
    }

    #[test]
    fn only_denied_entries_are_not_requested_again() {
        let (log, group) = (MemLog::new(), GroupId(1));
        let entry = |index| LogEntry { id: LogId::new(1, index), kind: 0, payload: Payload::default() };
        log.append(group, (0..2002).map(entry).collect(), Box::new(drop)).unwrap();
        (1..2002).for_each(|index| log.damage(group, LogIndex(index)));
        let mut asked = Asked { denied: (1..2000).map(LogIndex).collect(), failed: Some(LogIndex(2000)) };
        assert_eq!(asked.next_round(&log, group), [LogIndex(2001)]);
        log.damage(group, LogIndex(0));
        assert_eq!(asked.next_round(&log, group), [0, 2000, 2001].map(LogIndex));

        // A round after a failure is as long as any other.
        let mut asked = Asked { denied: BTreeSet::new(), failed: Some(LogIndex(1500)) };
        assert_eq!(asked.next_round(&log, group), (1501..2002).map(LogIndex).collect::<Vec<_>>());
        assert_eq!(asked.next_round(&log, group).len(), REPAIRS.1);
    }

    /// A log of terabytes is read at 5 MB/s, 40 GiB take a week, and a small log is read at one chunk per minute.
    #[test]
    fn paces() {
        let of = |all: u64| pause(CHUNK_BYTES, all);
        assert_eq!(
            (of(1 << 42), of(1 << 20), pause(0, 1 << 40)),
            (CHUNK_INTERVALS.0, CHUNK_INTERVALS.1, CHUNK_INTERVALS.1)
        );
        let week = of(40 << 30) * (40 << 10);
        assert!(week.abs_diff(PASS_DURATION) < Duration::from_secs(60), "{week:?}");
    }
}

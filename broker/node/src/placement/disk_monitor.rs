//! Measures the condition of this node's disk: how long syncs take, and how much space it has. `node_conditions` shares the result.
//!
//! A write that waits for the stalled state store counts like a pending sync, because it delays the same requests.
//!
//! Invariants:
//! 1. The measurement of syncs takes no lock that a writer holds, and needs no answer from the disk.
//! 2. The time of syncs is counted in ticks. A process that was paused or starved therefore doesn't blame its disk.
//! 3. A healthy disk gets no extra writes. A slow disk gets test writes, so that it doesn't seem to recover by being idle.

use std::collections::VecDeque;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fleetline_cluster::leadership::{DiskCondition, SYNC_OVERDUE};
use fleetline_hub::periodic;
use fleetline_log::SegLog;
use fleetline_raft_group::StateWrites;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::placement::disk_space::{SpaceMeter, SpaceReport};
use crate::runtime_delay::RuntimeDelay;

const TICK: Duration = Duration::from_millis(250);
/// A sync counts as current for this many ticks, so that a poll doesn't miss it.
const CURRENT_TICKS: usize = 8;
/// A disk has recovered after this many ticks without an overdue sync.
const RECOVERY_TICKS: usize = 80;
/// A disk is persistently slow if [`SLOW_SYNCS_MIN`] syncs of the recovery period were still pending at this age.
pub(super) const SLOW_SYNC: Duration = TICK.saturating_mul(3);
const SLOW_SYNCS_MIN: usize = 4;
const SPACE_INTERVAL: Duration = Duration::from_secs(1);
const TEST_WRITE_INTERVAL: Duration = Duration::from_secs(5);

/// The age of the pending write at each recent tick.
#[derive(Debug, Default)]
struct SyncAges {
    /// The log's pending round, and its age.
    round: Option<(u64, Duration)>,
    test_write: Option<Duration>,
    /// How long the oldest write has waited for the state store.
    state_write: Duration,
    /// The ages of the round, the test write and the state write. The newest come first.
    history: VecDeque<[Duration; 3]>,
}

impl SyncAges {
    fn tick(&mut self, round: Option<u64>, is_testing: bool) {
        let same = self.round.filter(|(before, _)| Some(*before) == round);
        self.round = round.map(|round| (round, same.map_or(Duration::ZERO, |(_, age)| age + TICK)));
        self.test_write = is_testing.then(|| self.test_write.map_or(Duration::ZERO, |age| age + TICK));
        self.history.truncate(RECOVERY_TICKS - 1);
        let ages = [self.round.map(|(_, age)| age), self.test_write, Some(self.state_write)];
        self.history.push_front(ages.map(Option::unwrap_or_default));
    }

    fn longest(&self, ticks: usize) -> Duration {
        self.history.iter().take(ticks).flatten().max().copied().unwrap_or_default()
    }

    fn is_persistently_slow(&self) -> bool {
        // A pending write passes each age once.
        self.history.iter().flatten().filter(|age| **age == SLOW_SYNC).count() >= SLOW_SYNCS_MIN
    }
}

/// Whether a disk counts as full. Large writes are refused slightly above the reserve. A full disk must gain more room than
/// that, so that leaders don't move with each deleted segment.
fn is_full(was_full: bool, free_bytes: u64, reserve_bytes: u64) -> bool {
    free_bytes < reserve_bytes.saturating_add(reserve_bytes / if was_full { 8 } else { 64 })
}

/// The latest measurements of the disk.
#[derive(Debug, Default)]
pub(crate) struct DiskMonitor {
    syncs: Mutex<SyncAges>,
    /// `None` before the first measurement.
    is_full: Mutex<Option<bool>>,
    space: Mutex<SpaceReport>,
}

impl DiskMonitor {
    /// `None` until the free space has been measured.
    pub(super) fn condition(&self) -> Option<DiskCondition> {
        let is_full = (*self.is_full.lock())?;
        let syncs = self.syncs.lock();
        let (current_sync, slowest_sync) = (syncs.longest(CURRENT_TICKS), syncs.longest(RECOVERY_TICKS));
        Some(DiskCondition { current_sync, slowest_sync, is_full })
    }

    /// Valid once there is a [condition](Self::condition).
    pub(super) fn space(&self) -> SpaceReport {
        self.space.lock().clone()
    }

    /// The longest recent sync, if several recent syncs have taken about a second or more.
    pub(crate) fn persistent_delay(&self) -> Option<Duration> {
        let syncs = self.syncs.lock();
        syncs.is_persistently_slow().then(|| syncs.longest(RECOVERY_TICKS) + TICK)
    }

    /// The longest recent wait for the state store, if it was overdue.
    pub(crate) fn state_stall(&self) -> Option<Duration> {
        self.syncs.lock().history.iter().map(|[.., state]| *state).max().filter(|wait| *wait >= SYNC_OVERDUE)
    }

    /// Measures until the node stops. `test_file` is on the log's disk, and exists only during a test write.
    pub(crate) async fn run(
        self: Arc<Self>,
        log: Arc<SegLog>,
        state: Arc<StateWrites>,
        meter: SpaceMeter,
        test_file: PathBuf,
    ) {
        let is_testing = AtomicBool::new(false);
        tokio::join!(
            self.watch_syncs(&log, &state, &is_testing),
            self.watch_space(Arc::new(meter)),
            self.test_while_slow(&test_file, &is_testing),
        );
    }

    fn is_slow(&self) -> bool {
        self.syncs.lock().longest(RECOVERY_TICKS) >= SYNC_OVERDUE
    }

    async fn watch_syncs(&self, log: &SegLog, state: &StateWrites, is_testing: &AtomicBool) {
        let mut runtime_delay = RuntimeDelay::default();
        loop {
            runtime_delay.sleep(TICK).await;
            let was_slow = self.is_slow();
            self.syncs.lock().state_write = state.longest_wait();
            self.syncs.lock().tick(log.pending_round(), is_testing.load(Ordering::Relaxed));
            match (was_slow, self.is_slow()) {
                (false, true) if self.state_stall().is_some() => tracing::warn!(
                    "the state store is stalled, because it can't write its tables fast enough; nodes with faster disks take over this node's leaderships"
                ),
                (false, true) => tracing::warn!(
                    seconds = SYNC_OVERDUE.as_secs(),
                    "a sync of this node's disk is overdue; nodes with faster disks take over its leaderships"
                ),
                (true, false) => tracing::info!("this node's disk syncs in time again"),
                _ => {}
            }
        }
    }

    async fn watch_space(&self, meter: Arc<SpaceMeter>) {
        loop {
            let (meter, previous) = (meter.clone(), self.space());
            if let Ok(Some(space)) = spawn_blocking(move || meter.measure(&previous)).await {
                self.record_space(space);
            }
            periodic::tick(SPACE_INTERVAL).await;
        }
    }

    fn record_space(&self, space: SpaceReport) {
        let SpaceReport { free_bytes, reserve_bytes, .. } = space;
        *self.space.lock() = space;
        let was_full = self.is_full.lock().unwrap_or_default();
        let is_full = is_full(was_full, free_bytes, reserve_bytes);
        *self.is_full.lock() = Some(is_full);
        match (was_full, is_full) {
            (false, true) => tracing::warn!(
                free_bytes,
                "this node's disk is full; nodes with free space take over its leaderships"
            ),
            (true, false) => tracing::info!(free_bytes, "this node's disk has free space again"),
            _ => {}
        }
    }

    async fn test_while_slow(&self, file: &Path, is_testing: &AtomicBool) {
        loop {
            sleep(TEST_WRITE_INTERVAL).await;
            if !self.is_slow() {
                continue;
            }
            let file = file.to_owned();
            is_testing.store(true, Ordering::Relaxed);
            let (done, written) = tokio::sync::oneshot::channel();
            // The runtime waits for its blocking tasks when the node stops, and this write may never end.
            let thread = std::thread::Builder::new().spawn(move || drop(done.send(test_write(&file))));
            if thread.is_ok()
                && let Ok(Err(error)) = written.await
            {
                tracing::debug!(%error, "a test write failed");
            }
            is_testing.store(false, Ordering::Relaxed);
        }
    }
}

fn test_write(path: &Path) -> std::io::Result<()> {
    let mut file = std::fs::File::create(path)?;
    let synced = file.write_all(&[0; 512]).and_then(|()| file.sync_data());
    std::fs::remove_file(path).and(synced)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_write_that_stays_pending_ages() {
        let mut ages = SyncAges::default();
        (0..100).for_each(|round| ages.tick(Some(round), false));
        assert_eq!(ages.longest(RECOVERY_TICKS), Duration::ZERO);
        (0..9).for_each(|_| ages.tick(Some(100), false));
        assert_eq!(ages.longest(CURRENT_TICKS), SYNC_OVERDUE);
        (1..RECOVERY_TICKS).for_each(|_| ages.tick(None, false));
        assert_eq!(
            (ages.longest(CURRENT_TICKS), ages.longest(RECOVERY_TICKS)),
            (Duration::ZERO, SYNC_OVERDUE)
        );
        ages.tick(None, false);
        assert_eq!(ages.longest(RECOVERY_TICKS), Duration::ZERO);
        (0..9).for_each(|_| ages.tick(None, true));
        assert_eq!(ages.longest(CURRENT_TICKS), SYNC_OVERDUE);
    }

    #[test]
    fn only_repeated_slow_syncs_are_persistent() {
        let is_slow = |ticks_per_sync: u64, syncs: u64| {
            let mut ages = SyncAges::default();
            (0..ticks_per_sync * syncs).for_each(|tick| ages.tick(Some(tick / ticks_per_sync), false));
            ages.is_persistently_slow()
        };
        assert!(!is_slow(2, 100), "half a second each");
        assert!(!is_slow(16, 1), "one sync of four seconds");
        assert!((4..=20).all(|ticks| is_slow(ticks, 100)), "one to five seconds each");
    }

    #[test]
    fn test_writes_do_not_hide_slow_syncs() {
        for ticks_per_sync in 8..=20 {
            let mut ages = SyncAges::default();
            for tick in 0..1000_u64 {
                // Test writes are as slow as the log's syncs, and five seconds apart.
                ages.tick(Some(tick / ticks_per_sync), (tick + 10) % (ticks_per_sync + 20) >= 20);
                assert!(tick < 80 || ages.is_persistently_slow(), "{ticks_per_sync} ticks each, at {tick}");
            }
        }
    }

    #[test]
    fn a_stalled_state_store_counts_as_a_slow_disk_until_it_has_recovered() {
        let monitor = DiskMonitor::default();
        let tick = |wait: Duration| {
            let mut ages = monitor.syncs.lock();
            ages.state_write = wait;
            ages.tick(None, false);
            drop(ages);
            (monitor.is_slow(), monitor.state_stall())
        };
        assert_eq!([TICK, SYNC_OVERDUE].map(tick), [(false, None), (true, Some(SYNC_OVERDUE))]);
        assert_eq!((0..1000).take_while(|_| tick(Duration::ZERO).0).count(), RECOVERY_TICKS - 1);
    }

    #[test]
    fn a_full_disk_must_gain_some_room() {
        assert!(is_full(false, 640, 640) && !is_full(false, 650, 640));
        assert!(is_full(true, 719, 640) && !is_full(true, 720, 640));
        assert!(!is_full(false, 0, 0));
    }
}

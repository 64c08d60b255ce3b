//! The counters of the time that the writer and the keeper are busy.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fleetline_env::memory::{ManualClock, MemDisk};
use fleetline_log::{Done, NodeLog, SegLog};
use fleetline_types::{GroupId, TimestampMs};
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

use crate::common::{entry, options};

/// Records the two counters.
#[derive(Default)]
struct Busy {
    writer: Arc<AtomicU64>,
    keeper: Arc<AtomicU64>,
}

impl Busy {
    fn open(&self, disk: &MemDisk, clock: &ManualClock) -> Arc<SegLog> {
        let open = || SegLog::open(Arc::new(disk.clone()), Arc::new(clock.clone()), options("/log", 4096));
        metrics::with_local_recorder(self, open).unwrap().0
    }

    /// The microseconds of the writer and of the keeper.
    fn microseconds(&self) -> (u64, u64) {
        (self.writer.load(Ordering::Relaxed), self.keeper.load(Ordering::Relaxed))
    }
}

impl Recorder for Busy {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        match key.name() {
            "fleetline_log_writer_busy_microseconds_total" => Counter::from_arc(self.writer.clone()),
            "fleetline_log_keeper_busy_microseconds_total" => Counter::from_arc(self.keeper.clone()),
            _ => Counter::noop(),
        }
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

/// A round includes its completions. The time between rounds doesn't count, and fractions of a microsecond add up.
#[test]
fn the_writer_counts_whole_rounds() {
    let busy = Busy::default();
    let clock = ManualClock::new(TimestampMs(0));
    let log = busy.open(&MemDisk::new(), &clock);
    for index in 0..10 {
        let time = clock.clone();
        let done: Done = Box::new(move |_| time.advance(Duration::from_nanos(700)));
        log.append(GroupId(1), vec![entry(1, index)], done).unwrap();
        clock.advance(Duration::from_secs(1));
        log.pump();
    }
    assert_eq!(busy.microseconds(), (7, 0));
}

#[test]
fn the_keeper_counts_its_passes() {
    let busy = Busy::default();
    let clock = ManualClock::new(TimestampMs(0));
    let disk = MemDisk::new();
    drop(busy.open(&disk, &clock));
    let log = busy.open(&disk, &clock);
    // The keeper calls the waker when it announces the deletion of the first start's empty segment.
    let time = clock.clone();
    log.set_waker(Box::new(move || time.advance(Duration::from_millis(5))));
    clock.advance(Duration::from_secs(1));
    log.pump();
    assert_eq!(busy.microseconds(), (0, 5_000));
}

//! The pause that lets small writes share a sync.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use fleetline_env::memory::MemDisk;
use fleetline_env::real::RealClock;
use fleetline_log::{LogOptions, NodeLog, SegLog};
use fleetline_types::GroupId;

use crate::common::entry_sized;

fn open(sync_interval: Duration) -> Arc<SegLog> {
    let options = LogOptions { sync_interval, reserve_bytes: 0, ..LogOptions::new("/log") };
    SegLog::open(Arc::new(MemDisk::new()), Arc::new(RealClock::new()), options).unwrap().0
}

/// Appends one entry to each group, a millisecond apart, and waits until all are durable.
fn append(log: &SegLog, groups: u32, index: u64, bytes: usize) {
    let (sender, durable) = mpsc::channel();
    for group in 1..=groups {
        let sender = sender.clone();
        let done = Box::new(move |result| sender.send(result).unwrap());
        log.append(GroupId(group), vec![entry_sized(1, index, bytes)], done).unwrap();
        std::thread::sleep(Duration::from_millis(1));
    }
    drop(sender);
    assert_eq!(durable.iter().filter(Result::is_ok).count(), groups as usize);
}

#[test]
fn small_writes_of_all_groups_share_one_sync_per_interval() {
    let log = open(Duration::from_millis(50));
    let (before, begun) = (log.stats().syncs, Instant::now());
    append(&log, 200, 0, 100);
    let (syncs, intervals) = (log.stats().syncs - before, begun.elapsed().as_millis() as u64 / 50);
    assert!(syncs <= intervals + 1, "{syncs} syncs in {intervals} intervals");
}

/// With a pause, the test would take hours.
#[test]
fn large_writes_do_not_wait() {
    let log = open(Duration::from_secs(3600));
    for index in 0..3 {
        append(&log, 1, index, 100_000);
    }
}

//! Snapshots on small disks: reservations, and installation in steps.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fleetline_env::memory::{FaultKind, FaultRule, ManualClock, MemDisk};
use fleetline_log::memory::MemLog;
use fleetline_log::{LogOptions, NodeLog, SegLog};
use fleetline_snapshot::{SnapshotError, SnapshotMeta};
use fleetline_state::{StateBatch, StateStore};
use fleetline_types::{GroupId, LogIndex, TimestampMs};

use crate::integration::kit::*;

const MB: u64 = 1_000_000;
/// Two frames of rows and two of entries.
const FOUR_FRAMES: Sizes = Sizes { rows: 14, row_bytes: 21_000, first: 10, last: 24, entry_bytes: 21_000 };

/// Has `receiver` receive the snapshot, and returns its size.
fn stage(sender: &Node, receiver: &Node, meta: &SnapshotMeta) -> u64 {
    let mut staging = receiver.dir().begin(meta).unwrap();
    send(&mut source(sender), &mut staging, 300_000).unwrap();
    let bytes = staging.offset();
    staging.finish().unwrap();
    bytes
}

#[test]
fn transfers_wait_for_room_in_the_order_of_arrival() {
    let node = Node::new();
    node.disk.set_capacity(Some(100 * MB));
    let dir = node.dir();
    let now = Instant::now();
    let reserve = |group, megabytes| dir.reserve(GroupId(group), megabytes * MB, now);
    assert!(reserve(9, 200).is_err());
    let first = reserve(1, 50).expect("one that can never fit delays nobody");
    assert!(reserve(2, 50).is_err());
    assert!(reserve(3, 10).is_err(), "it would take the room that the second one waits for");
    reserve(GroupId::CONTROL.0, 10).expect("the control group goes first");
    drop(first);
    assert!(reserve(4, 40).is_err());
    let _both = [reserve(3, 10).unwrap(), reserve(2, 50).unwrap()];

    assert_eq!(dir.shortages(now), []);
    let later = now + Duration::from_secs(30);
    assert!(dir.reserve(GroupId(9), 200 * MB, later).is_err());
    assert!(dir.reserve(GroupId(4), 40 * MB, later).is_err());
    assert!(dir.shortages(later).iter().map(|shortage| shortage.group).eq([GroupId(9)]));
    assert_eq!(dir.shortages(later + Duration::from_secs(600)), []);
}

#[test]
fn snapshots_of_unknown_size_come_one_at_a_time() {
    let dir = Node::new().dir();
    let first = dir.reserve(G, 0, Instant::now()).unwrap();
    assert!(dir.reserve(OTHER, 0, Instant::now()).is_err());
    drop(first);
    dir.reserve(OTHER, 0, Instant::now()).unwrap();
}

#[test]
fn a_staging_file_gives_way_once_its_transfer_is_closed() {
    let (sender, meta) = sender(LARGE);
    let node = receiver();
    node.disk.set_capacity(Some(3 * MB));
    let dir = node.dir();
    let reservation = dir.reserve(G, 2_300_000, Instant::now()).unwrap();
    send(&mut source(&sender), &mut dir.begin(&meta).unwrap(), 300_000).unwrap();
    assert!(dir.reserve(OTHER, 2 * MB, Instant::now()).is_err());
    assert_eq!(files(&node), ["g7.staging"]);
    drop(reservation);
    dir.reserve(OTHER, 2 * MB, Instant::now()).unwrap();
    assert!(files(&node).is_empty());
}

#[test]
fn the_estimate_is_close_to_the_size() {
    let (sender, meta) = sender(LARGE);
    let bytes = stream(&mut source(&sender), usize::MAX).len() as u64;
    let log = MemLog::new();
    let entries = (0..meta.last.index.0 + 20).map(|index| entry(index, LARGE.entry_bytes)).collect();
    log.append(G, entries, Box::new(|_| ())).unwrap();
    // Only the second log knows its sizes.
    for source in [source(&sender), source_with_log(&sender, Arc::new(log)).unwrap()] {
        let estimate = source.estimate_bytes();
        assert!(estimate.abs_diff(bytes) < bytes / 50, "{estimate} for {bytes}");
    }
}

fn open_log(disk: &MemDisk) -> Arc<SegLog> {
    let options = LogOptions { segment_bytes: 300_000, reserve_bytes: 1000, ..LogOptions::new("/log") };
    SegLog::open(Arc::new(disk.clone()), Arc::new(ManualClock::new(TimestampMs(1))), options).unwrap().0
}

/// The log shares the disk with the snapshot. The installation is interrupted once, and the disk loses power afterwards.
#[test]
fn one_snapshot_fits_on_a_disk_of_one_and_a_half_times_its_size() {
    let sizes = Sizes { last: 160, ..SMALL };
    let (sender, meta) = sender(Sizes { entry_bytes: 20_000, ..sizes });
    let mut node = receiver();
    let (rows, _) = expected(&sender, &node, &meta);
    let bytes = stage(&sender, &node, &meta);
    node.disk.set_capacity(Some(bytes * 3 / 2));
    let log = open_log(&node.disk);
    node.disk.inject(FaultRule::once(FaultKind::Rename, ".install").after(5));
    node.dir().install(G, log.as_ref(), &node.state).unwrap_err();
    drop(log);
    node = node.restart(1);
    let log = open_log(&node.disk);
    node.dir().install(G, log.as_ref(), &node.state).unwrap();
    drop(log);
    node = node.restart(2);

    let log = open_log(&node.disk);
    assert_eq!((node.contents().0, log.damaged(G, 1), files(&node)), (rows, vec![], vec![]));
    for index in sizes.first..=sizes.last {
        let found = log.read(G, LogIndex(index)..LogIndex(index + 1), 1).unwrap();
        assert!(found == [entry(index, 20_000)], "entry {index}");
        assert_eq!(log.log_id(G, LogIndex(index)), Some(found[0].id));
    }
}

#[test]
fn an_installation_in_steps_survives_power_cuts_at_every_call() {
    let (sender, meta) = sender(FOUR_FRAMES);
    let new = expected(&sender, &receiver(), &meta);
    for is_sealed in [false, true] {
        let staged = Node { is_sealed, ..receiver() };
        let capacity = Some(stage(&sender, &staged, &meta) + 400_000);
        let mut cut_files = 0;
        for place in 0..3 {
            for calls in 0.. {
                let mut node = staged.restart(0);
                node.disk.set_capacity(capacity);
                match place {
                    0 => node.disk.power_off_after(calls),
                    1 => node.state.fuse = Fuse::new(calls),
                    _ => node.log.fuse = Fuse::new(calls),
                }
                let is_done = node.install().is_ok();
                let node = node.restart(calls);
                cut_files += files(&node).iter().filter(|name| name.contains('-')).count();
                if node.dir().pending(G).unwrap().is_some() {
                    node.install().unwrap();
                }
                assert!(node.contents() == new, "store {place}, call {calls}");
                if is_done {
                    break;
                }
            }
        }
        assert!(cut_files > 5, "{cut_files}");
    }
}

#[test]
fn an_installation_waits_on_a_full_disk() {
    let (sender, meta) = sender(FOUR_FRAMES);
    let node = receiver();
    let new = expected(&sender, &node, &meta);
    let bytes = stage(&sender, &node, &meta);
    node.disk.set_capacity(Some(bytes + 2000));
    let dir = node.dir();
    assert!(dir.install(G, &node.log, &node.state).unwrap_err().is_retryable());
    assert!(dir.check_install_room(G).is_err());
    assert_eq!(dir.shortages(Instant::now()).len(), 1);
    node.disk.set_capacity(None);
    dir.install(G, &node.log, &node.state).unwrap();
    assert!(node.contents() == new);
    assert_eq!(dir.shortages(Instant::now()), []);
}

/// The rest of a snapshot must not be taken for all of it.
#[test]
fn losing_the_installed_part_is_damage() {
    let (sender, meta) = sender(FOUR_FRAMES);
    let mut node = receiver();
    node.disk.set_capacity(Some(stage(&sender, &node, &meta) + 400_000));
    // Two calls clear the old rows, and two install the last frame of rows.
    node.state.fuse = Fuse::new(4);
    node.install().unwrap_err();
    let node = node.restart(0);
    let [name] = &files(&node)[..] else { panic!("one file is left") };
    assert!(node.disk.contents(&Path::new("/snapshots").join(name)).unwrap().len() < 400_000);
    let mut lost = StateBatch::default();
    lost.delete_group(G);
    node.state.write(lost).unwrap();
    assert!(matches!(node.install(), Err(SnapshotError::Damaged { .. })));
}

//! Failed syncs, killed processes and unreadable blocks.

use std::path::Path;

use fleetline_env::memory::{FaultKind, FaultRule};
use fleetline_snapshot::SnapshotError;

use crate::integration::kit::*;

/// The next process reads the bytes from the page cache, although they will never reach the disk.
#[test]
fn staged_bytes_are_written_again_after_a_failed_sync() {
    let (sender, meta) = sender(Sizes { last: 70, ..SMALL });
    for (is_sealed, skip) in
        [false, true].into_iter().flat_map(|sealed| (0..8).map(move |skip| (sealed, skip)))
    {
        let mut node = Node { is_sealed, ..receiver() };
        // How a sync fails depends on the number of changes before it.
        let mut staging = node.dir().begin(&meta).unwrap();
        send(&mut source(&sender), &mut staging, 100 + skip * 50).unwrap();
        node.disk.inject(FaultRule::once(FaultKind::Sync, "staging"));
        staging.finish().unwrap_err();
        node.disk = node.disk.restart();
        let mut staging = node.dir().begin(&meta).unwrap();
        send(&mut source(&sender), &mut staging, 1000).unwrap();
        staging.finish().unwrap();
        node.disk = node.disk.crash_all_lost();
        assert_eq!(node.dir().pending(G), Ok(Some(meta.clone())));
    }
}

#[test]
fn nothing_is_staged_after_a_failed_sync() {
    let (_, meta) = sender(SMALL);
    let node = receiver();
    let mut staging = node.dir().begin(&meta).unwrap();
    node.disk.inject(FaultRule::once(FaultKind::Sync, "staging"));
    let failure = staging.write(0, &vec![0; 5 << 20]).unwrap_err();
    assert_eq!(staging.write(staging.offset(), b"more"), Err(failure.clone()));
    assert_eq!(staging.finish(), Err(failure));
}

/// Otherwise a power failure would leave a mixture of rows, and no snapshot to repair it.
#[test]
fn the_name_is_durable_before_the_installation_begins() {
    let (sender, meta) = sender(SMALL);
    let mut node = receiver();
    let mut staging = node.dir().begin(&meta).unwrap();
    send(&mut source(&sender), &mut staging, 1000).unwrap();
    node.disk.inject(FaultRule::once(FaultKind::SyncDir, "snapshots"));
    staging.finish().unwrap_err();
    node.disk = node.disk.restart();
    node.log.fuse = Fuse::new(0);
    node.install().unwrap_err();
    node.disk = node.disk.crash_all_lost();
    assert_eq!(node.dir().pending_installs().unwrap(), [G]);
}

#[test]
fn an_unreadable_block_is_damage() {
    let (sender, meta) = sender(Sizes { rows: 30, last: 12, ..LARGE });
    let is_damage = |error| matches!(error, SnapshotError::Damaged { .. });
    for (is_sealed, at) in [(false, 0), (false, 400_000), (true, 0), (true, 400_000)] {
        let node = Node { is_sealed, ..receiver() };
        send(&mut source(&sender), &mut node.dir().begin(&meta).unwrap(), 300_000).unwrap();
        node.disk.make_unreadable(Path::new("/snapshots/g7.staging"), at..at + 1).unwrap();
        let mut staging = node.dir().begin(&meta).unwrap();
        assert!(staging.offset() <= at);
        send(&mut source(&sender), &mut staging, 300_000).unwrap();
        staging.finish().unwrap();
        node.disk.make_unreadable(Path::new("/snapshots/g7.install"), at..at + 1).unwrap();
        assert!(node.dir().pending(G).is_err_and(is_damage));
    }
}

//! The format of index files, and the detection of damage.

use std::path::Path;
use std::sync::Arc;

use fleetline_env::memory::{FaultKind, FaultRule, MemDisk};
use fleetline_types::PartitionId;

use crate::index::file::{FileError, Folder};
use crate::index::span::{Anchor, KeyHasher, Span};

const NAME: &str = "2-100-400.idx";
const GOLDEN: &str = "464c48490100020000000700000000000000640000000000000090010000000000002c\
                      01000000000000e8030000000000002a00000003000000010000006000000078a48273\
                      4e00000060000000050000000200c8010900000001034ec9e9b3";

fn folder(disk: &MemDisk) -> Folder {
    let hasher = KeyHasher { seed: 7, mask: u32::MAX };
    let folder = Folder { disk: Arc::new(disk.clone()), path: "history".into(), hasher };
    folder.free_bytes().unwrap();
    folder
}

fn sample() -> Span {
    let anchor = Anchor { offset: 300, enqueued_ms: 1000, checksum: 42 };
    Span { entries: vec![(5, 100), (9, 103), (5, 300), (5, 300)], anchor, ..Span::empty(100..400) }
}

fn offsets(folder: &Folder, hash: u32) -> Result<Vec<u64>, FileError> {
    let mut offsets = Vec::new();
    folder.look_up(&folder.header(NAME)?, hash, &mut offsets)?;
    Ok(offsets)
}

#[test]
fn version_1_is_pinned() {
    let disk = MemDisk::new();
    let folder = folder(&disk);
    assert_eq!(
        [false, true].map(|is_event| folder.hasher.hash(b"boiler-7", is_event)),
        [3234216281, 1123827643]
    );
    let header = folder.write(PartitionId(2), sample(), false).unwrap();
    let bytes = disk.contents(&folder.path.join(NAME)).unwrap();
    assert_eq!(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat(), GOLDEN);
    assert_eq!(folder.header(NAME).unwrap(), header);
    assert_eq!(offsets(&folder, 5).unwrap(), [100, 300]);
}

#[test]
fn every_damaged_byte_and_another_seed_are_detected() {
    let disk = MemDisk::new();
    let mut folder = folder(&disk);
    let header = folder.write(PartitionId(2), sample(), false).unwrap();
    let path = Path::new("history").join(NAME);
    for position in 0..u64::from(header.bytes) {
        disk.corrupt(&path, position, 4).unwrap();
        assert!(offsets(&folder, 5).is_err(), "byte {position}");
        disk.corrupt(&path, position, 4).unwrap();
    }
    assert_eq!(offsets(&folder, 9).unwrap(), [103]);
    folder.hasher.seed += 1;
    assert!(offsets(&folder, 9).is_err());
}

#[test]
fn a_file_with_many_buckets_has_all_its_entries() {
    let folder = folder(&MemDisk::new());
    let hash = |offset: u64| folder.hasher.hash(&(offset % 90).to_le_bytes(), false);
    let mut entries: Vec<(u32, u64)> = (0..3000).map(|offset| (hash(offset), offset)).collect();
    let header = folder
        .write(PartitionId(0), Span { entries: entries.clone(), ..Span::empty(0..3000) }, true)
        .unwrap();
    for first in 0..90 {
        let mut found = Vec::new();
        folder.look_up(&header, hash(first), &mut found).unwrap();
        assert_eq!(found, (first..3000).step_by(90).collect::<Vec<u64>>());
    }
    let mut all = Vec::new();
    folder.read_entries(&header, &mut all).unwrap();
    entries.sort_unstable();
    assert_eq!(all, entries);
}

#[test]
fn a_file_that_cannot_be_deleted_does_not_keep_the_others() {
    let disk = MemDisk::new();
    let folder = folder(&disk);
    for partition in 1..=3 {
        folder.write(PartitionId(partition), sample(), false).unwrap();
    }
    disk.inject(FaultRule::for_ever(FaultKind::Remove, NAME));
    assert!(folder.retain(|_, _| false).is_err());
    assert_eq!(folder.disk.list(&folder.path).unwrap(), [NAME]);
}

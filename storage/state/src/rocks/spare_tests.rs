//! Tests of a store with a spare copy.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fleetline_types::GroupId;

use super::{RocksOptions, RocksState, SpareCopy};
use crate::{KeyKind, StateBatch, StateError, StateStore};

const G: GroupId = GroupId(1);
const ROWS: usize = 2_000;
const UPDATE_BYTES: u64 = 1 << 20;

/// A store with one large table, and its spare. The tests write too few tables to start a compaction.
struct Rig {
    state: RocksState,
    room: Arc<AtomicU64>,
    root: tempfile::TempDir,
}

impl Rig {
    fn new() -> Rig {
        let root = tempfile::tempdir().unwrap();
        let room = Arc::new(AtomicU64::new(u64::MAX));
        let rig = Rig { state: open(root.path(), &room), room, root };
        rig.write("a");
        rig.state.flush().unwrap();
        rig.state.create_spare("owner").unwrap();
        rig
    }

    fn restart(self) -> Rig {
        let Rig { state, room, root } = self;
        drop(state);
        Rig { state: open(root.path(), &room), room, root }
    }

    fn write(&self, prefix: &str) {
        let mut batch = StateBatch::default();
        (0..ROWS).for_each(|number| batch.put(G, KeyKind::Twin, format!("{prefix}{number:05}"), "row"));
        self.state.write(batch).unwrap();
    }

    fn spare(&self) -> &SpareCopy {
        self.state.spare().unwrap()
    }

    fn rows_in_spare(&self) -> Result<usize, StateError> {
        let to = tempfile::tempdir().unwrap();
        self.spare().restore(to.path())?;
        rows(&RocksState::open(&RocksOptions::new(to.path()))?)
    }

    /// The newest file of a folder whose name contains `part`.
    fn newest(&self, folder: &str, part: &str) -> PathBuf {
        let files = fs::read_dir(self.root.path().join(folder)).unwrap().map(|entry| entry.unwrap().path());
        files.filter(|path| path.file_name().unwrap().to_string_lossy().contains(part)).max().unwrap()
    }

    fn check_all(&self) {
        (0..10).for_each(|number| self.state.check_spare(number));
    }
}

fn open(root: &Path, room: &Arc<AtomicU64>) -> RocksState {
    let room = room.clone();
    let spare = SpareCopy::find(root.join("spare"), Some("owner"), move || room.load(Ordering::Relaxed));
    let spare = spare.with_room_for_updates(UPDATE_BYTES);
    RocksState::open(&RocksOptions::new(root.join("state"))).unwrap().with_spare(spare)
}

fn rows(state: &RocksState) -> Result<usize, StateError> {
    Ok(state.scan(G, KeyKind::Twin, b"", usize::MAX)?.len())
}

fn flip(path: &Path, at: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 0x40], at).unwrap();
}

#[test]
fn a_flush_copies_only_new_tables() {
    let rig = Rig::new();
    let table = rig.newest("spare/shared_checksum", ".sst");
    let before = fs::metadata(&table).unwrap();
    let rig = rig.restart();
    rig.write("b");
    assert_eq!(rig.rows_in_spare(), Ok(ROWS));
    rig.state.flush().unwrap();
    assert_eq!(rig.rows_in_spare(), Ok(2 * ROWS));
    let after = fs::metadata(&table).unwrap();
    assert_eq!((after.nlink(), after.modified().unwrap()), (1, before.modified().unwrap()));

    rig.state.compact().unwrap();
    rig.state.flush().unwrap();
    assert!(!table.exists(), "replaced tables leave the spare");
    assert_eq!((rig.rows_in_spare(), rig.state.groups()), (Ok(2 * ROWS), Ok(vec![G])));
}

#[test]
fn the_spare_of_another_owner_is_not_found() {
    let rig = Rig::new();
    let exists = |owner| SpareCopy::find(rig.root.path().join("spare"), owner, || 0).exists();
    assert_eq!([Some("owner"), Some("other"), None].map(exists), [true, false, false]);
}

#[test]
fn damage_is_not_copied() {
    // The second place in the manifest is the length of its first record.
    for (part, at) in [(".sst", 4), ("MANIFEST", 9), ("MANIFEST", 5)] {
        let rig = Rig::new();
        rig.write("b");
        // Closing writes a table that the spare doesn't have.
        let rig = rig.restart();
        flip(&rig.newest("state", part), at);
        assert!(matches!(rig.state.flush(), Err(StateError::Damaged(_))), "{part} {at}");
        assert!(SpareCopy::has_found(&RocksState::known_damage(&rig.root.path().join("state")).unwrap()));
        assert_eq!(rig.rows_in_spare(), Ok(ROWS));
    }
}

#[test]
fn a_damaged_table_is_repaired_while_the_store_is_open() {
    let rig = Rig::new().restart();
    flip(&rig.newest("state", ".sst"), 4);
    assert!(rows(&rig.state).is_err());
    assert!(rig.state.recheck(G));
    assert_eq!((rows(&rig.state), rig.state.fall_back_to_spare(G)), (Ok(ROWS), Ok(())));
}

#[test]
fn a_table_that_the_spare_lacks_needs_a_new_start() {
    let rig = Rig::new();
    rig.state.compact().unwrap();
    flip(&rig.newest("state", ".sst"), 4);
    assert!(rows(&rig.state).is_err() && !rig.state.recheck(G));
    assert!(matches!(rig.state.fall_back_to_spare(G), Err(StateError::Damaged(_))));
    assert_eq!(rig.rows_in_spare(), Ok(ROWS));

    // Without a spare a new start wouldn't help, and the damaged store doesn't become the spare.
    rig.spare().distrust();
    assert!(rig.state.create_spare("owner").is_err());
    assert_eq!((rig.state.fall_back_to_spare(G), rig.state.flush()), (Ok(()), Ok(())));
}

#[test]
fn checks_repair_both_copies_of_a_table() {
    for folder in ["state", "spare/shared_checksum"] {
        let rig = Rig::new();
        flip(&rig.newest(folder, ".sst"), 4);
        rig.check_all();
        assert_eq!((rows(&rig.state), rig.rows_in_spare()), (Ok(ROWS), Ok(ROWS)), "{folder}");
    }
}

#[test]
fn a_damaged_spare_fails_no_flush_and_is_written_again() {
    let list_bytes = |rig: &Rig| fs::metadata(rig.newest("spare/meta", "")).unwrap().len();
    let damages: [&dyn Fn(&Rig); 4] = [
        &|rig| flip(&rig.newest("spare/meta", ""), list_bytes(rig) - 2),
        &|rig| fs::remove_dir_all(rig.root.path().join("spare")).unwrap(),
        &|rig| fs::remove_file(rig.newest("spare/shared_checksum", ".sst")).unwrap(),
        &|rig| {
            fs::write(rig.newest("spare/private", "").join("CURRENT"), "damaged").unwrap();
            rig.check_all();
        },
    ];
    for damage in damages {
        let rig = Rig::new();
        damage(&rig);
        rig.write("b");
        rig.state.flush().unwrap();
        rig.state.create_spare("owner").unwrap();
        assert_eq!(rig.rows_in_spare(), Ok(2 * ROWS));
    }
}

#[test]
fn a_full_disk_removes_the_spare() {
    let rig = Rig::new();
    rig.room.store(100, Ordering::Relaxed);
    rig.write("b");
    rig.state.flush().unwrap();
    assert!(rig.state.create_spare("owner").is_err());
    assert!(!rig.spare().exists() && !rig.root.path().join("spare").exists());
    rig.room.store(u64::MAX, Ordering::Relaxed);
    rig.state.create_spare("owner").unwrap();
    assert_eq!(rig.rows_in_spare(), Ok(2 * ROWS));
}

#[test]
fn only_updates_use_the_last_room() {
    let rig = Rig::new();
    rig.room.store(UPDATE_BYTES, Ordering::Relaxed);
    rig.write("b");
    rig.state.flush().unwrap();
    assert_eq!(rig.rows_in_spare(), Ok(2 * ROWS));
    rig.spare().remove().unwrap();
    assert!(rig.state.create_spare("owner").is_err());
}

/// A backup opens the tables that it has already, too.
#[test]
fn a_damaged_file_of_the_store_never_removes_the_spare() {
    let table_bytes = |rig: &Rig| fs::metadata(rig.newest("state", ".sst")).unwrap().len();
    let open_table = |rig: &Rig| File::options().write(true).open(rig.newest("state", ".sst")).unwrap();
    let damages: [&dyn Fn(&Rig); 5] = [
        &|rig| open_table(rig).write_all_at(&[15], table_bytes(rig) - 12).unwrap(),
        &|rig| open_table(rig).write_all_at(&[8], table_bytes(rig) - 12).unwrap(),
        &|rig| open_table(rig).set_len(table_bytes(rig) / 2).unwrap(),
        &|rig| fs::remove_file(rig.newest("state", ".sst")).unwrap(),
        &|rig| fs::remove_file(rig.newest("state", "MANIFEST")).unwrap(),
    ];
    for (number, damage) in damages.iter().enumerate() {
        let rig = Rig::new();
        damage(&rig);
        rig.write("b");
        let expected = if rig.state.flush().is_ok() { 2 * ROWS } else { ROWS };
        assert_eq!((rig.spare().exists(), rig.rows_in_spare()), (true, Ok(expected)), "damage {number}");
    }
}

#[test]
fn no_flipped_type_or_format_hides_the_damage_from_a_start() {
    let Rig { state, root, .. } = Rig::new();
    drop(state);
    let dir = root.path().join("state");
    let files: Vec<PathBuf> = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    let manifest = super::manifest::current(&dir).unwrap();
    let table = files.iter().filter(|path| path.extension().is_some_and(|kind| kind == "sst")).max().unwrap();
    let first = fs::read(&manifest).unwrap();
    let second_type = 7 + usize::from(u16::from_le_bytes([first[4], first[5]])) + 6;
    let format = fs::metadata(table).unwrap().len() as usize - 12;
    for (path, at, mask) in
        [(&manifest, second_type, 4), (table, format, 8), (table, format, 16), (table, format, 32)]
    {
        let copy = tempfile::tempdir().unwrap();
        for file in &files {
            let mut bytes = fs::read(file).unwrap();
            if file == path {
                bytes[at] ^= mask;
            }
            fs::write(copy.path().join(file.file_name().unwrap()), bytes).unwrap();
        }
        let read = RocksState::open(&RocksOptions::new(copy.path())).and_then(|state| rows(&state));
        assert!(matches!(read, Err(StateError::Damaged(_))), "{path:?} {mask}: {read:?}");
    }
}

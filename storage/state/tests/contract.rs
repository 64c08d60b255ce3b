//! The contract of the state store, run on every implementation.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_env::memory::SeededEntropy;
use fleetline_seal::{SealedState, Sealer};
use fleetline_state::memory::MemState;
use fleetline_state::{KeyKind, StateBatch, StateStore};
use fleetline_types::GroupId;

const G: GroupId = GroupId(7);
const INDEX: KeyKind = KeyKind::StreamIndex;
const HEAD: KeyKind = KeyKind::StreamHead;

/// A store that can be killed and started again.
trait Subject {
    fn store(&self) -> Arc<dyn StateStore>;
    /// Cuts the power (or kills the process) and starts again.
    fn restart(&mut self);
}

struct Memory(MemState);

impl Subject for Memory {
    fn store(&self) -> Arc<dyn StateStore> {
        Arc::new(self.0.clone())
    }

    fn restart(&mut self) {
        self.0 = self.0.crash_all_lost();
    }
}

#[cfg(feature = "rocks")]
mod rocks {
    use super::*;
    use fleetline_state::rocks::{RocksOptions, RocksState};
    use std::collections::BTreeMap;
    use std::ffi::OsString;
    use std::path::Path;

    pub struct Rocks {
        pub dir: tempfile::TempDir,
        pub store: Option<Arc<RocksState>>,
    }

    pub fn options(dir: &Path) -> RocksOptions {
        RocksOptions { block_cache_bytes: 1 << 20, memtable_bytes: 1 << 20, ..RocksOptions::new(dir) }
    }

    pub fn new() -> Rocks {
        let dir = tempfile::tempdir().unwrap();
        let store = Some(Arc::new(RocksState::open(&options(dir.path())).unwrap()));
        Rocks { dir, store }
    }

    /// An open store compacts and deletes files in the background. Its files only grow, and their names are never reused,
    /// so two equal readings show the directory as it was between them.
    fn files_at_one_moment(dir: &Path) -> BTreeMap<OsString, Vec<u8>> {
        let read = || -> Option<BTreeMap<OsString, Vec<u8>>> {
            let entries = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
            entries
                .map(|entry| match std::fs::read(entry.path()) {
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
                    content => Some((entry.file_name(), content.unwrap())),
                })
                .collect()
        };
        loop {
            if let Some(files) = read().filter(|files| read().as_ref() == Some(files)) {
                return files;
            }
        }
    }

    impl Subject for Rocks {
        fn store(&self) -> Arc<dyn StateStore> {
            self.store.clone().unwrap()
        }

        /// A killed process leaves only the contents of its files; closing would flush, so the files are copied first.
        fn restart(&mut self) {
            let copy = tempfile::tempdir().unwrap();
            for (name, content) in files_at_one_moment(self.dir.path()) {
                std::fs::write(copy.path().join(name), content).unwrap();
            }
            self.store = None;
            self.store = Some(Arc::new(RocksState::open(&options(copy.path())).unwrap()));
            self.dir = copy;
        }
    }
}

/// The store of a node with a data key; each start has another salt.
struct Sealed<T> {
    below: T,
    starts: u64,
}

impl<T: Subject> Subject for Sealed<T> {
    fn store(&self) -> Arc<dyn StateStore> {
        let sealer = Sealer::new([1; 32], Arc::new(SeededEntropy::new(self.starts)));
        Arc::new(SealedState::new(self.below.store(), Arc::new(sealer)))
    }

    fn restart(&mut self) {
        self.below.restart();
        self.starts += 1;
    }
}

fn on_every_store(check: impl Fn(&mut dyn Subject)) {
    check(&mut Memory(MemState::new()));
    check(&mut Sealed { below: Memory(MemState::new()), starts: 1 });
    #[cfg(feature = "rocks")]
    check(&mut rocks::new());
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn batch(build: impl FnOnce(&mut StateBatch)) -> StateBatch {
    let mut batch = StateBatch::default();
    build(&mut batch);
    batch
}

/// Puts rows of `G` with their key as value.
fn put(store: &dyn StateStore, kind: KeyKind, keys: &[&str]) {
    store.write(batch(|b| keys.iter().for_each(|key| b.put(G, kind, bytes(key), bytes(key))))).unwrap();
}

fn keys(store: &dyn StateStore, kind: KeyKind) -> Vec<String> {
    let rows = store.scan(G, kind, b"", usize::MAX).unwrap();
    rows.into_iter().map(|(key, _)| String::from_utf8(key.to_vec()).unwrap()).collect()
}

/// Everything a view gives, in pieces of about `max_bytes`.
fn drain(view: &mut dyn fleetline_state::StateSnapshot, max_bytes: usize) -> Vec<(KeyKind, Bytes, Bytes)> {
    let mut all = Vec::new();
    loop {
        let rows = view.next_rows(max_bytes).unwrap();
        if rows.is_empty() {
            assert!(view.next_rows(max_bytes).unwrap().is_empty(), "the end stays the end");
            return all;
        }
        all.extend(rows);
    }
}

/// A row reads back as written, the last write wins, also within a batch; others are not touched.
#[test]
fn reads_what_was_written() {
    on_every_store(|subject| {
        let store = subject.store();
        assert_eq!(store.get(G, HEAD, b"").unwrap(), None);
        let empty_key = batch(|b| {
            b.put(G, HEAD, bytes(""), bytes("1"));
            b.delete(G, HEAD, bytes("absent"));
            b.put(G, HEAD, bytes("k"), bytes("gone"));
            b.delete(G, HEAD, bytes("k"));
            b.put(G, HEAD, bytes(""), bytes(""));
        });
        store.write(empty_key).unwrap();
        assert_eq!(store.get(G, HEAD, b"").unwrap(), Some(bytes("")));
        assert_eq!(store.get(G, HEAD, b"k").unwrap(), None);
        assert_eq!(store.get(G, INDEX, b"").unwrap(), None);
        assert_eq!(store.get(GroupId(8), HEAD, b"").unwrap(), None);
        store.write(StateBatch::default()).unwrap();
    });
}

/// Scans are in the order of bytes, begin at `from`, stop at `limit`, and stay in (group, kind).
#[test]
fn scans_in_order() {
    on_every_store(|subject| {
        let store = subject.store();
        put(&*store, INDEX, &["b", "", "a", "a\0", "aa", "\u{7f}", "ab"]);
        put(&*store, KeyKind::Applied, &["z"]);
        put(&*store, HEAD, &["0"]);
        for other in [GroupId(6), GroupId(8), GroupId(0), GroupId(u32::MAX)] {
            store.write(batch(|b| b.put(other, INDEX, bytes("a"), bytes("other")))).unwrap();
        }
        assert_eq!(keys(&*store, INDEX), ["", "a", "a\0", "aa", "ab", "b", "\u{7f}"]);
        let found = store.scan(G, INDEX, b"a\0", 2).unwrap();
        assert_eq!(found, [(bytes("a\0"), bytes("a\0")), (bytes("aa"), bytes("aa"))]);
        assert_eq!(store.scan(G, INDEX, b"c", 1).unwrap()[0].0, bytes("\u{7f}"));
        assert_eq!(store.scan(G, INDEX, b"\xff", 9).unwrap(), []);
        assert_eq!(store.scan(G, INDEX, b"", 0).unwrap(), []);
        assert_eq!(store.scan(GroupId(u32::MAX), INDEX, b"", 9).unwrap().len(), 1);
        let up_to = |from: &[u8], to: &[u8], limit| {
            let rows = store.scan_to(G, INDEX, from, to, limit).unwrap();
            rows.iter().map(|(key, _)| String::from_utf8(key.to_vec()).unwrap()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(up_to(b"a", b"b", 9), "a a\0 aa ab");
        assert_eq!(up_to(b"a", b"b", 2), "a a\0");
        assert_eq!((up_to(b"b", b"b", 9), up_to(b"b", b"a", 9), up_to(b"", b"", 9)), Default::default());
        assert_eq!(up_to(b"ac", b"\xff\xff", 9), "b \u{7f}");
    });
}

/// A visit sees exactly the rows of its range, ends when the visitor says so, and lets the visitor read the store.
#[test]
fn visits_a_range() {
    on_every_store(|subject| {
        let store = subject.store();
        let names: Vec<String> = (100..300).map(|number| number.to_string()).collect();
        // The first kind may be held in memory, and the second may be encrypted.
        for kind in [INDEX, KeyKind::Device] {
            put(&*store, kind, &names.iter().map(String::as_str).collect::<Vec<_>>());
            let visit = |from: &[u8], to: &[u8], most: usize| {
                let mut seen = Vec::new();
                let visited = store.visit(G, kind, from, to, &mut |key, value| {
                    assert_eq!(store.get(G, kind, key)?.as_deref(), Some(value));
                    seen.push(String::from_utf8(key.to_vec()).unwrap());
                    Ok(if seen.len() == most { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
                });
                visited.map(|()| seen).unwrap()
            };
            assert_eq!(visit(b"", b"\xff", usize::MAX), names);
            assert_eq!(visit(b"110", b"238", usize::MAX), names[10..138]);
            assert_eq!(visit(b"110", b"\xff", 70), names[10..80]);
            assert!(visit(b"2", b"1", usize::MAX).is_empty());
        }
    });
}

/// The last row at or below a key: exact, between, before the first, behind the last, after a flush.
#[test]
fn finds_last_at_or_below() {
    on_every_store(|subject| {
        let store = subject.store();
        put(&*store, KeyKind::Applied, &["\u{7f}"]);
        put(&*store, HEAD, &["!"]);
        for _ in 0..2 {
            put(&*store, INDEX, &["b", "d", "f"]);
            let found = |key: &[u8]| store.last_at_or_below(G, INDEX, key).unwrap().map(|row| row.0);
            assert_eq!(found(b"a"), None);
            assert_eq!(found(b"b"), Some(bytes("b")));
            assert_eq!(found(b"c\xff"), Some(bytes("b")));
            assert_eq!(found(b"f"), Some(bytes("f")));
            assert_eq!(found(b"\xff\xff"), Some(bytes("f")));
            assert_eq!(store.last_at_or_below(GroupId(8), INDEX, b"z").unwrap(), None);
            store.flush().unwrap();
        }
    });
}

/// A range goes from its first key up to but without its last; an empty or turned range is nothing.
#[test]
fn deletes_ranges() {
    on_every_store(|subject| {
        let store = subject.store();
        put(&*store, INDEX, &["a", "b", "c", "d"]);
        put(&*store, HEAD, &["b"]);
        let range = |from: &str, to: &str| batch(|b| b.delete_range(G, INDEX, bytes(from), bytes(to)));
        store.write(range("c", "c")).unwrap();
        store.write(range("d", "a")).unwrap();
        assert_eq!(keys(&*store, INDEX), ["a", "b", "c", "d"]);
        store.write(range("b", "d")).unwrap();
        assert_eq!(keys(&*store, INDEX), ["a", "d"]);
        assert_eq!(keys(&*store, HEAD), ["b"]);
        let within = batch(|b| {
            b.put(G, INDEX, bytes("b"), bytes("before"));
            b.delete_range(G, INDEX, bytes("a"), bytes("c"));
            b.put(G, INDEX, bytes("c"), bytes("after"));
        });
        store.write(within).unwrap();
        assert_eq!(keys(&*store, INDEX), ["c", "d"], "changes of a batch are applied in order");
    });
}

/// A group goes with all its kinds and alone, also the last possible one.
#[test]
fn deletes_groups() {
    on_every_store(|subject| {
        let store = subject.store();
        let all = [GroupId(0), G, GroupId(8), GroupId(u32::MAX)];
        let fill = batch(|b| {
            for (group, kind) in all.iter().flat_map(|group| KeyKind::ALL.map(|kind| (*group, kind))) {
                b.put(group, kind, bytes("\u{7f}"), bytes("v"));
            }
        });
        store.write(fill.clone()).unwrap();
        for gone in all {
            store.write(batch(|b| b.delete_group(gone))).unwrap();
            for (group, kind) in all.iter().flat_map(|group| KeyKind::ALL.map(|kind| (*group, kind))) {
                let expected = usize::from(group != gone);
                assert_eq!(store.scan(group, kind, b"", 9).unwrap().len(), expected, "{group} {kind:?}");
            }
            store.write(fill.clone()).unwrap();
        }
    });
}

/// A view gives the rows of its group as they were, in the order of (kind, key), in bounded pieces,
/// whatever is written, deleted or flushed meanwhile.
#[test]
fn views_stand_still() {
    on_every_store(|subject| {
        let store = subject.store();
        let mut expected = Vec::new();
        for kind in KeyKind::ALL {
            let names: Vec<String> = (0..20).map(|n| format!("{n:02}")).collect();
            put(&*store, kind, &names.iter().map(String::as_str).collect::<Vec<_>>());
            expected.extend(names.iter().map(|name| (kind, bytes(name), bytes(name))));
        }
        store.write(batch(|b| b.put(GroupId(8), INDEX, bytes("x"), bytes("other")))).unwrap();
        let mut views: Vec<_> = [1, 50, usize::MAX].map(|max| (max, store.snapshot(G).unwrap())).into();
        let first = views[0].1.next_rows(1).unwrap();
        assert_eq!(first, expected[..1], "at least one row, and no more than asked");
        assert!((2..=13).contains(&store.snapshot(G).unwrap().next_rows(50).unwrap().len()));
        put(&*store, KeyKind::JoinToken, &["new"]);
        store.write(batch(|b| b.delete_group(G))).unwrap();
        store.flush().unwrap();
        put(&*store, INDEX, &["05", "newer"]);
        for (at, (max_bytes, mut view)) in views.drain(..).enumerate() {
            let skip = usize::from(at == 0);
            assert_eq!(drain(&mut *view, max_bytes), expected[skip..]);
        }
        assert_eq!(drain(&mut *store.snapshot(G).unwrap(), 9).len(), 2);
        assert!(drain(&mut *store.snapshot(GroupId(9)).unwrap(), 9).is_empty());
    });
}

#[test]
fn a_view_continues_after_any_row() {
    on_every_store(|subject| {
        let store = subject.store();
        put(&*store, INDEX, &["a", "c"]);
        put(&*store, KeyKind::Twin, &["", "t"]);
        store.flush().unwrap();
        put(&*store, INDEX, &["b", "c", "d"]);
        let mut view = store.snapshot(G).unwrap();
        let rows = drain(&mut *view, 1);
        assert_eq!(rows.len(), 6);
        store.write(batch(|b| b.delete_group(G))).unwrap();
        for (at, (kind, key, _)) in rows.iter().enumerate().rev() {
            view.seek(Some((*kind, key.clone()))).unwrap();
            assert_eq!(drain(&mut *view, 3), rows[at + 1..]);
        }
        view.seek(None).unwrap();
        assert_eq!(drain(&mut *view, 3), rows);
    });
}

/// There are more groups than shards of held rows.
#[test]
fn a_flush_covers_every_group() {
    on_every_store(|subject| {
        let groups = || (0..200).map(GroupId);
        let store = subject.store();
        for group in groups() {
            assert!(store.try_write(&mut batch(|b| b.put(group, KeyKind::Applied, "", "1"))).unwrap());
        }
        store.flush().unwrap();
        drop(store);
        subject.restart();
        for group in groups() {
            assert_eq!(
                subject.store().get(group, KeyKind::Applied, b"").unwrap(),
                Some(bytes("1")),
                "{group}"
            );
        }
    });
}

/// After a kill the store holds what it held after some batch, and none older than the last flush.
#[test]
fn restart_keeps_what_was_flushed() {
    on_every_store(|subject| {
        let write = |store: &dyn StateStore, number: usize| {
            let value = bytes(&number.to_string());
            store
                .write(batch(|b| {
                    b.put(G, KeyKind::Applied, bytes(""), value.clone());
                    b.put(G, INDEX, bytes(""), value.clone());
                }))
                .unwrap();
        };
        let mut flushed = 0;
        for round in 1..=3 {
            let store = subject.store();
            (0..5).for_each(|n| write(&*store, flushed + n + 1));
            store.flush().unwrap();
            flushed += 5;
            assert_eq!(store.stats().unflushed_bytes, 0);
            (0..5).for_each(|n| write(&*store, flushed + n + 1));
            assert!(store.stats().unflushed_bytes > 0);
            assert!(store.stats().bytes > 0);
            drop(store);
            subject.restart();
            let store = subject.store();
            let read = |kind| -> usize {
                let value = store.get(G, kind, b"").unwrap().unwrap();
                std::str::from_utf8(&value).unwrap().parse().unwrap()
            };
            let applied = read(KeyKind::Applied);
            assert!(
                (flushed..=flushed + 5).contains(&applied),
                "round {round}: {applied}, flushed {flushed}"
            );
            assert_eq!(read(INDEX), applied, "families are flushed as one");
        }
    });
}

#[cfg(feature = "rocks")]
mod rocks_only {
    use super::*;
    use fleetline_state::StateError;
    use fleetline_state::rocks::RocksState;
    use proptest::prelude::*;
    use proptest::test_runner::TestRunner;

    /// Unlike a kill, a clean stop keeps everything; a second opener is told that it is in use.
    #[test]
    fn one_opener_at_a_time() {
        let rocks = super::rocks::new();
        put(&*rocks.store(), HEAD, &["a"]);
        let options = super::rocks::options(rocks.dir.path());
        let in_use = StateError::InUse(rocks.dir.path().display().to_string());
        assert_eq!(RocksState::open(&options).unwrap_err(), in_use);
        assert_eq!(open_in_other_process(rocks.dir.path()), "InUse");
        let super::rocks::Rocks { dir, store } = rocks;
        drop(store);
        assert_eq!(open_in_other_process(dir.path()), "Ok");
        assert_eq!(keys(&RocksState::open(&options).unwrap(), HEAD), ["a"]);
    }

    /// Runs `opener` below in a process of its own.
    fn open_in_other_process(dir: &std::path::Path) -> String {
        let output = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "contract::rocks_only::opener", "--ignored", "--nocapture"])
            .env("FLEETLINE_TEST_STATE_DIR", dir)
            .output()
            .unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let line = text.lines().find_map(|line| line.split("opened: ").nth(1));
        line.unwrap_or_else(|| panic!("no answer in {text}")).to_owned()
    }

    /// Not a test of its own: opens the folder that the environment names and says how it went.
    #[test]
    #[ignore = "started by one_opener_at_a_time"]
    fn opener() {
        let dir = std::env::var("FLEETLINE_TEST_STATE_DIR").unwrap();
        match RocksState::open(&super::rocks::options(dir.as_ref())) {
            Ok(_) => println!("opened: Ok"),
            Err(StateError::InUse(_)) => println!("opened: InUse"),
            Err(other) => println!("opened: {other}"),
        }
    }

    /// Tables have the form that the release before reads, whatever RocksDB's own default is: another one comes with
    /// a feature level.
    #[test]
    fn the_form_of_tables_is_pinned() {
        let rocks = super::rocks::new();
        let files = std::fs::read_dir(rocks.dir.path()).unwrap().map(|entry| entry.unwrap().path());
        let options = files.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("OPTIONS"));
        let written = std::fs::read_to_string(options.max().unwrap()).unwrap();
        let families = 3;
        for option in [
            "format_version=7",
            "checksum=kXXH3",
            "index_type=kBinarySearch",
            "data_block_index_type=kDataBlockBinarySearch",
            "compression=kLZ4Compression",
            "bottommost_compression=kZSTD",
        ] {
            let found = written.lines().filter(|line| line.trim() == option).count();
            assert_eq!(found, families, "{option} in {written}");
        }
    }

    /// A damaged table file is reported, not read around.
    #[test]
    fn damage_is_reported() {
        let mut rocks = super::rocks::new();
        let names: Vec<String> = (0..2_000).map(|n| format!("{n:05}")).collect();
        put(&*rocks.store(), INDEX, &names.iter().map(String::as_str).collect::<Vec<_>>());
        rocks.store().flush().unwrap();
        rocks.store = None;
        damage_tables(rocks.dir.path());
        let store = RocksState::open(&super::rocks::options(rocks.dir.path())).unwrap();
        let found = store.scan(G, INDEX, b"", usize::MAX);
        assert!(matches!(found, Err(StateError::Damaged(_))), "{found:?}");
        assert_eq!((store.damaged(), RocksState::known_damage(rocks.dir.path())), (vec![G], None));
        // Its replica is rebuilt: the damaged rows don't get in the way.
        store.write(batch(|b| b.delete_group(G))).unwrap();
        store.write(batch(|b| b.put(G, INDEX, "00007", "new"))).unwrap();
        assert_eq!(store.scan(G, INDEX, b"", usize::MAX).unwrap().len(), 1);
        assert!(store.damaged().is_empty());
        // Rows of the control group are needed to start at all: the next start must know.
        store
            .write(batch(|b| names.iter().for_each(|name| b.put(GroupId::CONTROL, INDEX, name.clone(), "b"))))
            .unwrap();
        store.flush().unwrap();
        drop(store);
        damage_tables(rocks.dir.path());
        let store = RocksState::open(&super::rocks::options(rocks.dir.path())).unwrap();
        assert!(store.scan(GroupId::CONTROL, INDEX, b"", 9).is_err());
        drop(store);
        assert!(RocksState::known_damage(rocks.dir.path()).is_some());
    }

    /// Verification finds damage also below deleted rows, and forgets damage that is gone.
    #[test]
    fn damage_is_verified() {
        let mut rocks = super::rocks::new();
        let dir = rocks.dir.path().to_owned();
        let names: Vec<String> = (0..2_000).map(|n| format!("{n:05}")).collect();
        put(&*rocks.store(), INDEX, &names.iter().map(String::as_str).collect::<Vec<_>>());
        rocks.store().flush().unwrap();
        rocks.store = None;
        std::fs::write(dir.join("DAMAGED"), "IO error: While fdatasync: Input/output error").unwrap();
        let store = RocksState::open(&super::rocks::options(&dir)).unwrap();
        assert_eq!((store.verify(), RocksState::known_damage(&dir)), (Ok(()), None));

        damage_tables(&dir);
        assert!(store.scan(G, INDEX, b"", usize::MAX).is_err() && !store.recheck(G));
        // The same bits are flipped back, like a read that fails only for a while.
        damage_tables(&dir);
        assert!(store.recheck(G) && store.damaged().is_empty());
        drop(store);

        damage_tables(&dir);
        let store = RocksState::open(&super::rocks::options(&dir)).unwrap();
        store.write(batch(|b| b.delete_group(G))).unwrap();
        assert!(matches!(store.verify(), Err(StateError::Damaged(_))));
    }

    /// Flips a bit in each table with many rows, where these are; the format of the store lies in a small one.
    /// Touches no other file, because an open store deletes its earlier manifest and logs in the background.
    fn damage_tables(dir: &std::path::Path) {
        use std::os::unix::fs::FileExt;
        let mut tables = 0;
        let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        for path in files.filter(|path| path.extension().is_some_and(|ext| ext == "sst")) {
            let table = std::fs::File::options().read(true).write(true).open(path).unwrap();
            if table.metadata().unwrap().len() > 4096 {
                let mut byte = [0];
                table.read_exact_at(&mut byte, 4).unwrap();
                table.write_all_at(&[byte[0] ^ 0x40], 4).unwrap();
                tables += 1;
            }
        }
        assert!(tables > 0);
    }

    #[derive(Clone, Debug)]
    enum Step {
        Write(Vec<(u8, u8, u8, u8, u8)>),
        Flush,
    }

    fn step() -> impl Strategy<Value = Step> {
        let op = (0..12u8, 0..3u8, 0..3u8, 0..24u8, 0..24u8);
        // RocksDB's store holds such a batch in memory.
        let put = (0..1u8, 0..3u8, 0..3u8, 0..24u8, 0..24u8);
        prop_oneof![
            6 => prop::collection::vec(op, 1..6).prop_map(Step::Write),
            6 => put.prop_map(|put| Step::Write(vec![put])),
            1 => Just(Step::Flush),
        ]
    }

    fn to_batch(ops: &[(u8, u8, u8, u8, u8)]) -> StateBatch {
        let kinds = [KeyKind::Applied, INDEX, HEAD];
        batch(|b| {
            for (what, group, kind, one, other) in ops {
                let group = GroupId(u32::from(*group));
                let kind = kinds[*kind as usize];
                match what {
                    0..=6 => b.put(group, kind, vec![*one], vec![*other]),
                    7..=8 => b.delete(group, kind, vec![*one]),
                    9..=10 => b.delete_range(group, kind, vec![*one], vec![*other]),
                    _ => b.delete_group(group),
                }
            }
        })
    }

    /// Any sequence of batches and flushes reads the same on RocksDB and on the model. One database
    /// serves all cases (opening is slow), so later ones also meet the tombstones of earlier ones.
    #[test]
    fn agrees_with_the_model() {
        let rocks = super::rocks::new();
        let mut runner = TestRunner::new(ProptestConfig::with_cases(150));
        let cases = prop::collection::vec(step(), 1..40);
        runner.run(&cases, |steps| compare_with_model(&*rocks.store(), &steps)).unwrap();
    }

    fn compare_with_model(store: &dyn StateStore, steps: &[Step]) -> Result<(), TestCaseError> {
        let model = MemState::new();
        store.write(batch(|b| (0..3).map(GroupId).for_each(|group| b.delete_group(group)))).unwrap();
        for step in steps {
            match step {
                Step::Write(ops) => {
                    store.write(to_batch(ops)).unwrap();
                    model.write(to_batch(ops)).unwrap();
                }
                Step::Flush => store.flush().unwrap(),
            }
        }
        let both = [store, &model as &dyn StateStore];
        for group in (0..3).map(GroupId) {
            for (kind, key) in
                [KeyKind::Applied, INDEX, HEAD].into_iter().flat_map(|k| (0..25u8).map(move |n| (k, n)))
            {
                let [one, two] = both.map(|s| {
                    let last = s.last_at_or_below(group, kind, &[key]).unwrap();
                    let range = s.scan_to(group, kind, &[key], &[key + 4], 9).unwrap();
                    (
                        s.get(group, kind, &[key]).unwrap(),
                        last,
                        s.scan(group, kind, &[key], 3).unwrap(),
                        range,
                    )
                });
                prop_assert_eq!(one, two);
            }
            let [one, two] = both.map(|s| drain(&mut *s.snapshot(group).unwrap(), 5));
            prop_assert_eq!(one, two);
        }
        Ok(())
    }
}

//! Tests real storage with a data key: no file reveals a secret, and all data can be read back.

use std::path::PathBuf;

use bytes::Bytes;
use fleetline_env::real::RealClock;
use fleetline_log::{LogEntry, NodeLog, Payload};
use fleetline_snapshot::SnapshotMeta;
use fleetline_state::{KeyKind, StateBatch};
use fleetline_streams::StreamCommand;
use fleetline_types::{GroupId, LogId, LogIndex, PartitionId};
use parking_lot::{RwLock, RwLockReadGuard};

use super::*;
use crate::storage::data_dir::{DataDir, Identity};
use crate::storage::encryption::is_batch;
use crate::storage::incarnation::History;
use crate::storage::stores::{Storage, open_storage};

const SECRET: &str = "AkeyThatLetsSomebodyIn";
const G: GroupId = GroupId(1);

/// A new child process shares this process's file locks until its `exec`, so a log that was just closed can't be opened.
/// Tests that start a process hold this for writing.
pub(crate) static SPAWNING: RwLock<()> = RwLock::new(());

fn pem(kind: &str) -> String {
    format!("-----BEGIN {kind}-----\n{SECRET}\n-----END {kind}-----\n")
}

struct Folder {
    root: tempfile::TempDir,
    _no_spawning: RwLockReadGuard<'static, ()>,
}

impl Folder {
    fn new() -> Folder {
        Folder { root: tempfile::tempdir().unwrap(), _no_spawning: SPAWNING.read_recursive() }
    }

    fn data(&self) -> PathBuf {
        self.root.path().join("data")
    }

    /// A configuration with a current and a previous data key, by number. 0 means no key.
    fn config(&self, key: u8, before: u8) -> NodeConfig {
        let source = |key: u8| {
            let path = self.root.path().join(format!("key-{key}"));
            fs::write(&path, STANDARD.encode([key; 32]) + "\n").unwrap();
            if key == 0 { String::new() } else { format!("file:{}", path.display()) }
        };
        let client_folder = if key == 0 { PathBuf::new() } else { self.root.path().join("memory") };
        NodeConfig {
            data: self.data(),
            data_key: source(key),
            data_key_before: source(before),
            client_folder,
            ..NodeConfig::default()
        }
    }

    fn open(&self, key: u8, before: u8) -> Result<(DataDir, Storage), NodeError> {
        let config = self.config(key, before);
        let data = DataDir::open_with(&config)?;
        let past = History::read(&data)?.past(None);
        let storage = open_storage(&config, &data, Arc::new(RealClock::new()), past)?;
        Ok((data, storage))
    }

    /// All files of the data directory, with their bytes.
    fn files(&self) -> Vec<(String, Vec<u8>)> {
        let mut files = Vec::new();
        let mut folders = vec![self.data()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder).unwrap().flatten() {
                let kind = entry.file_type().unwrap();
                if kind.is_dir() {
                    folders.push(entry.path());
                } else if kind.is_file() {
                    files.push((entry.path().display().to_string(), fs::read(entry.path()).unwrap()));
                }
            }
        }
        files.sort();
        files
    }

    /// The files that contain the secret in plain text.
    fn found(&self) -> Vec<String> {
        let holds = |bytes: &[u8]| bytes.windows(SECRET.len()).any(|part| part == SECRET.as_bytes());
        self.files().into_iter().filter(|(_, bytes)| holds(bytes)).map(|(path, _)| path).collect()
    }
}

fn append(storage: &Storage, index: u64, head: Bytes, body: &'static str) {
    let (sender, done) = std::sync::mpsc::channel();
    let payload = Payload { head, body: Bytes::from_static(body.as_bytes()) };
    let entry = LogEntry { id: LogId::new(1, index), kind: 2, payload };
    storage.log.append(G, vec![entry], Box::new(move |done| sender.send(done).unwrap())).unwrap();
    done.recv().unwrap().unwrap();
}

/// Writes the secret to every place where a node stores secrets.
fn write(data: &DataDir, storage: &Storage) {
    let peers = std::collections::BTreeMap::new();
    let identity = Identity { format: 1, cluster: "c".into(), node: 1, partitions: 1, peers };
    data.write_identity(&identity).unwrap();
    data.write_client_context(&["a:1".to_owned()], "authority", &pem("CERTIFICATE"), &pem("PRIVATE KEY"))
        .unwrap();
    data.certs().store_pair("node.pem", &pem("CERTIFICATE"), &pem("PRIVATE KEY")).unwrap();
    append(storage, 0, Bytes::from_static(SECRET.as_bytes()), "");
    append(storage, 1, Bytes::from_static(b"\x02"), SECRET);
    let mut batch = StateBatch::default();
    for kind in [
        KeyKind::Setting,
        KeyKind::Device,
        KeyKind::Document,
        KeyKind::JoinToken,
        KeyKind::Command,
        KeyKind::JobResult,
    ] {
        batch.put(G, kind, "d", SECRET);
    }
    storage.store.write(batch).unwrap();
    storage.store.flush().unwrap();
    let meta = SnapshotMeta {
        group: G,
        id: "s".into(),
        last: LogId::new(1, 1),
        first_retained: LogIndex(2),
        membership: Bytes::new(),
    };
    storage.snapshots.begin(&meta).unwrap().write(0, SECRET.as_bytes()).unwrap();
}

fn check(data: &DataDir, storage: &Storage) {
    for kind in [
        KeyKind::Setting,
        KeyKind::Device,
        KeyKind::Document,
        KeyKind::JoinToken,
        KeyKind::Command,
        KeyKind::JobResult,
    ] {
        assert_eq!(storage.store.get(G, kind, b"d").unwrap().unwrap(), SECRET);
    }
    let entries = storage.log.read(G, LogIndex(0)..LogIndex(2), u64::MAX).unwrap();
    assert_eq!(
        (&entries[0].payload.head[..], &entries[1].payload.body[..]),
        (SECRET.as_bytes(), SECRET.as_bytes())
    );
    assert_eq!(storage.snapshots.staged_bytes(G), SECRET.len() as u64);
    let pair = Some((pem("CERTIFICATE"), pem("PRIVATE KEY")));
    assert_eq!(data.certs().load_pair("node.pem").unwrap(), pair);
}

/// No file reveals the secret, and the node reads everything back. A wrong or missing key gives a clear error and changes
/// nothing. After a key change, the old key no longer works.
#[test]
fn nothing_can_be_read_in_the_folder() {
    let folder = Folder::new();
    let (data, storage) = folder.open(1, 0).unwrap();
    write(&data, &storage);
    let reset = data.reset_secret(&RealEntropy).unwrap();
    drop(storage);
    assert_eq!(folder.found(), [""; 0]);
    assert!(!folder.files().iter().any(|(_, bytes)| bytes.windows(32).any(|part| part == reset)));
    let key = fs::read_to_string(data.path("client/client.key")).unwrap();
    assert_eq!(key, pem("PRIVATE KEY"), "commands on this machine have it, in memory");
    // Simulate a reboot.
    fs::remove_dir_all(folder.root.path().join("memory")).unwrap();
    let (data, storage) = folder.open(1, 0).unwrap();
    check(&data, &storage);
    assert_eq!(data.administrator().unwrap().1, pem("PRIVATE KEY"));
    assert_eq!(data.reset_secret(&RealEntropy).unwrap(), reset);
    drop(storage);
    let before = folder.files();
    for (key, former, part) in
        [(0, 0, "start the node with its data_key"), (2, 0, "data_key is not the key"), (2, 3, "neither")]
    {
        let error = folder.open(key, former).map(drop).unwrap_err().to_string();
        assert!(error.contains(part) && error.lines().count() == 1, "{error}");
        assert!(folder.files() == before, "{part}: something was changed");
    }
    for former in [1, 0] {
        let (data, storage) = folder.open(2, former).unwrap();
        check(&data, &storage);
    }
    assert!(folder.open(1, 0).is_err(), "the former key opens nothing");
    assert_eq!(folder.found(), [""; 0]);
}

#[test]
fn an_undecryptable_entry_is_reported_and_repaired() {
    let folder = Folder::new();
    let (data, storage) = folder.open(1, 0).unwrap();
    write(&data, &storage);
    let payload = Payload { head: Bytes::new(), body: Bytes::from_static(b"change") };
    let entry = LogEntry { id: LogId::new(1, 2), kind: 2, payload };
    let read = |storage: &Storage| storage.log.read(G, LogIndex(2)..LogIndex(3), u64::MAX);
    let (sender, results) = std::sync::mpsc::channel();
    let done = || -> fleetline_log::Done {
        let sender = sender.clone();
        Box::new(move |result| sender.send(result).unwrap())
    };
    // Its kind says that it is encrypted.
    storage.segments.append(G, vec![LogEntry { kind: 0x82, ..entry.clone() }], done()).unwrap();
    results.recv().unwrap().unwrap();
    assert!(read(&storage).is_err());
    assert_eq!(storage.log.damaged(G, 9), [entry.id]);

    storage.log.repair(G, entry.clone(), done()).unwrap();
    results.recv().unwrap().unwrap();
    assert!(storage.log.damaged(G, 9).is_empty());
    let repaired = Ok(vec![entry]);
    assert_eq!(read(&storage), repaired);
    drop(storage);
    assert_eq!(read(&folder.open(1, 0).unwrap().1), repaired);
}

/// Otherwise everything would count as damaged, and a recovery would give it up.
#[test]
fn a_directory_with_another_secret_is_refused() {
    let folder = Folder::new();
    let (data, storage) = folder.open(1, 0).unwrap();
    write(&data, &storage);
    let mut batch = StateBatch::default();
    batch.put(GroupId::CONTROL, KeyKind::Setting, "d", SECRET);
    storage.store.write(batch).unwrap();
    storage.store.flush().unwrap();
    drop(storage);
    // A private key that can't be decrypted would prevent the start earlier.
    let names = [FILES[0], FILES[1], WHOLE, "certs/node.pem"];
    let moved = |name: &str| folder.root.path().join(name.replace('/', "-"));
    for name in names {
        fs::rename(data.path(name), moved(name)).unwrap();
    }
    let error = folder.open(1, 0).map(drop).unwrap_err().to_string();
    assert!(error.contains("put back the original files"), "{error}");
    for name in names {
        fs::rename(moved(name), data.path(name)).unwrap();
    }
    let (data, storage) = folder.open(1, 0).unwrap();
    check(&data, &storage);
}

/// An unencrypted directory opens without a key. With a key it is encrypted, except for the existing log.
#[test]
fn a_key_can_come_later() {
    let folder = Folder::new();
    let (data, storage) = folder.open(0, 0).unwrap();
    write(&data, &storage);
    drop(storage);
    let (data, storage) = folder.open(0, 0).unwrap();
    check(&data, &storage);
    drop(storage);
    assert!(folder.found().len() >= 5, "log, state, snapshot, certificate, client: {:?}", folder.found());
    for _ in 0..2 {
        let (data, storage) = folder.open(1, 0).unwrap();
        check(&data, &storage);
        append(&storage, storage.log.state(G).last.unwrap().index.0 + 1, Bytes::new(), SECRET);
        drop(storage);
        let left = folder.found();
        assert!(left.len() == 1 && left[0].contains("/log/"), "{left:?}");
    }
}

/// The directory's secret survives the loss of one of its two copies, and a power cut between writing them.
#[test]
fn one_copy_is_enough() {
    let folder = Folder::new();
    let secret = |key, before| {
        let sealer = open(&folder.config(key, before)).unwrap().unwrap();
        sealer.seal(b"probe", &[SECRET.as_bytes()])
    };
    let sealed = secret(1, 0);
    for name in FILES {
        let path = folder.data().join(name);
        for damage in ["", "{\"format\":1,\"key\":\"AAAA\"}"] {
            fs::write(&path, damage).unwrap();
            let sealer = open(&folder.config(1, 0)).unwrap().unwrap();
            assert_eq!(sealer.open(b"probe", &sealed).unwrap(), SECRET);
        }
        // Only one copy has the new key. The directory opens with both keys, and the other copy is rewritten.
        let former = fs::read(&path).unwrap();
        secret(2, 1);
        fs::write(&path, former).unwrap();
        secret(2, 0);
        secret(1, 2);
    }
    FILES.iter().for_each(|name| fs::remove_file(folder.data().join(name)).unwrap());
    fs::write(folder.data().join(WHOLE), "").unwrap();
    assert!(open(&folder.config(1, 0)).is_err(), "a new secret would open nothing of what is there");
}

/// Nodes often share a data key, so the file of another directory opens too.
#[test]
fn a_foreign_file_does_not_replace_the_copy() {
    let (folder, other) = (Folder::new(), Folder::new());
    let sealer = |folder: &Folder| open(&folder.config(1, 0)).unwrap().unwrap();
    let value = sealer(&folder).seal(b"probe", &[SECRET.as_bytes()]);
    sealer(&other);
    let path = folder.data().join(FILES[0]);
    fs::copy(other.data().join(FILES[0]), &path).unwrap();
    assert_eq!(sealer(&folder).open(b"probe", &value), None);
    let with_new_key = || open(&folder.config(2, 1)).unwrap().unwrap();
    assert_eq!(with_new_key().open(b"probe", &value), None);
    fs::remove_file(path).unwrap();
    assert_eq!(with_new_key().open(b"probe", &value).unwrap(), SECRET);
}

/// Only record batches stay unencrypted.
#[test]
fn what_is_sealed_in_the_log() {
    let entry = |head: Bytes| LogEntry {
        id: LogId::new(1, 1),
        kind: 2,
        payload: Payload { head, body: Bytes::from_static(b"b") },
    };
    let append = StreamCommand::Append { time: fleetline_types::TimestampMs(5) }.encode();
    let trim = StreamCommand::RaiseLevel { to: 2 }.encode();
    let group = GroupId::of_partition(PartitionId(0));
    assert!(is_batch(group, &entry(append.clone())) && !is_batch(GroupId::CONTROL, &entry(append)));
    assert!(!is_batch(group, &entry(trim)) && !is_batch(group, &entry(Bytes::new())));
}

#[test]
fn keys() {
    let _spawning = SPAWNING.write();
    let encoded = STANDARD.encode([7; 32]);
    assert_eq!(key(&format!("command:echo {encoded}")), Ok([7; 32]));
    for (source, part) in [
        ("command:false", "false: exit status: 1"),
        ("command:echo short", "openssl rand"),
        ("env:NO_SUCH_VARIABLE", "NO_SUCH_VARIABLE"),
        ("file:/nowhere", "/nowhere"),
        ("secret", "file:PATH"),
    ] {
        let error = key(source).unwrap_err();
        assert!(error.contains(part), "{error}");
    }
}

#[test]
fn a_hanging_key_command_is_given_up() {
    let _spawning = SPAWNING.write();
    let error = printed("sleep 600", Duration::ZERO).unwrap_err();
    assert!(error.starts_with("sleep: it didn't end within"), "{error}");
}

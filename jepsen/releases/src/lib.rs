//! The stored data of each release, opened and applied again by the current code.
//!
//! `packaging/releases/<version>/` is what a stopped node of that release left behind after [`script`], which uses
//! every command and every kind of row, and `digests.txt` says what stood in it. The test opens each folder and
//! compares; then it throws the rows away, so that the node applies its whole log again. Equal digests show that
//! today's code applies old entries as the old release did: in a cluster of both releases, replicas agree.
//!
//! The script itself is run too, on an empty folder: it must leave no command and no kind of row out, so the folder
//! of the next release will have what this one has added. How to keep that: `packaging/releases/README.md`.
//!
//! Not here: nodes of two releases that speak with each other; certificates, which end.
#![cfg(test)]
#![allow(clippy::unwrap_used)]

mod digests;
mod forms;
mod node;
mod samples;
mod script;

use std::fs;
use std::path::{Path, PathBuf};

use fleetline_state::KeyKind;

use crate::node::Node;

/// Set to a version: the folder that the script leaves is kept as that release's.
const KEEP: &str = "FLEETLINE_KEEP_RELEASE";
/// Bytes of a kept folder.
const BYTES_MAX: u64 = 300 << 10;
const DIGESTS: &str = "digests.txt";

fn kept() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging/releases")
}

/// The folder of each release.
fn releases() -> Vec<PathBuf> {
    fs::read_dir(kept()).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()).collect()
}

/// Copies the files that a node needs. RocksDB's auxiliary files (its log, the options that it ran with, the lock) name
/// the machine.
fn copy(from: &Path, to: &Path) -> u64 {
    fs::create_dir_all(to).unwrap();
    let mut bytes = 0;
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let path = entry.path();
        let name = entry.file_name().into_string().unwrap();
        if path.is_dir() {
            bytes += copy(&path, &to.join(name));
        } else if !["LOG", "OPTIONS", "LOCK"].iter().any(|own| name.starts_with(own)) {
            bytes += fs::copy(&path, to.join(name)).unwrap();
        }
    }
    bytes
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

/// Opens a node's folder, compares it with its digests, and has the log applied again.
fn check(folder: &Path) {
    let name = folder.display();
    let expected = fs::read_to_string(folder.join(DIGESTS)).unwrap();
    let expected: Vec<&str> = expected.lines().collect();
    let scratch = tempfile::tempdir().unwrap();
    copy(folder, scratch.path());

    let storage = node::Storage::open(scratch.path());
    let rows = digests::of_rows(storage.store.as_ref());
    let found = [rows.clone(), digests::of_log(storage.log.as_ref())].concat();
    assert_eq!(found, expected, "{name} isn't read as it was written");
    samples::check(storage.store.as_ref());
    storage.forget_rows();
    assert_eq!(digests::of_rows(storage.store.as_ref()), [""; 0], "{name}");
    drop(storage);

    let runtime = runtime();
    let again = runtime.block_on(async {
        let node = Node::start(scratch.path()).await;
        let again = digests::of_rows(node.storage.store.as_ref());
        node.stop().await;
        again
    });
    assert_eq!(again, rows, "{name}: today's code applies these entries otherwise than that release did");
}

/// The data of earlier releases opens, and its entries keep their meaning.
#[test]
fn kept_releases() {
    let releases = releases();
    assert!(!releases.is_empty(), "no release is kept in {}", kept().display());
    releases.iter().for_each(|folder| check(folder));
}

/// The script leaves no command and no kind of row out, and what it stores is applied again to the same rows.
#[test]
fn the_script_is_complete() {
    let scratch = tempfile::tempdir().unwrap();
    let runtime = runtime();
    let left = runtime.block_on(async {
        let node = Node::start(scratch.path()).await;
        let left = script::run(&node).await;
        node.stop().await;
        left
    });
    drop(runtime);
    assert_eq!(left, [""; 0], "the script doesn't use these commands");

    let storage = node::Storage::open(scratch.path());
    let kinds = digests::kinds(storage.store.as_ref());
    let missing: Vec<KeyKind> = KeyKind::ALL.into_iter().filter(|kind| !kinds.contains(kind)).collect();
    assert_eq!(missing, [], "the script leaves no rows of these kinds");
    let sample_count = samples::documents().len() + samples::settings().len();
    assert_eq!(samples::check(storage.store.as_ref()), sample_count, "the script doesn't store all samples");
    let digests = [digests::of_rows(storage.store.as_ref()), digests::of_log(storage.log.as_ref())].concat();
    drop(storage);

    let version = std::env::var(KEEP).ok();
    let folder = version.map_or_else(|| scratch.path().join("kept"), |version| kept().join(version));
    if folder.exists() {
        fs::remove_dir_all(&folder).unwrap();
    }
    let mut bytes = 0;
    for part in ["log", "state"] {
        bytes += copy(&scratch.path().join(part), &folder.join(part));
    }
    assert!(bytes <= BYTES_MAX, "{bytes} bytes are too many to keep");
    fs::write(folder.join(DIGESTS), digests.join("\n") + "\n").unwrap();
    fs::write(folder.join(forms::FILE), forms::current()).unwrap();
    check(&folder);
}

/// A binary that reports the version of an earlier release can't be told apart from that release.
#[test]
fn the_version_is_above_every_release() {
    // A pre-release such as 0.5.0-rc.1 counts as 0.5.0.
    let current =
        [env!("CARGO_PKG_VERSION_MAJOR"), env!("CARGO_PKG_VERSION_MINOR"), env!("CARGO_PKG_VERSION_PATCH")]
            .join(".");
    let numbers =
        |version: &str| -> Vec<u64> { version.split('.').map(|part| part.parse().unwrap()).collect() };
    for folder in releases() {
        let release = folder.file_name().unwrap().to_str().unwrap();
        assert!(
            numbers(&current) > numbers(release),
            "{release} is a recorded release, and the workspace's version is {current}: raise it in Cargo.toml"
        );
    }
}

/// A release can't read a command or a kind of row that was added later, so an addition needs a new feature level.
#[test]
fn new_stored_forms_have_a_new_level() {
    let lists: Vec<String> =
        releases().iter().filter_map(|folder| fs::read_to_string(folder.join(forms::FILE)).ok()).collect();
    assert!(!lists.is_empty(), "no release has {}", forms::FILE);
    for released in lists {
        assert_eq!(
            forms::added_at_same_level(&released, &forms::current()),
            [""; 0],
            "a release with this feature level can't read these forms: raise FEATURE_LEVEL, and write them only from that level on"
        );
    }
}

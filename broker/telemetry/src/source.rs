//! Reads the repository, for tests that compare the tables of this crate with the code that records metrics.

use std::path::{Path, PathBuf};

/// The directories whose code runs in a node.
pub(crate) const LAYERS: [&str; 4] = ["protocol", "storage", "raft", "broker"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The text of a file of the repository.
pub(crate) fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap()
}

/// The texts of all Rust files below a directory of the repository.
pub(crate) fn rust_files(directory: &str) -> Vec<String> {
    let (mut texts, mut directories) = (Vec::new(), vec![root().join(directory)]);
    while let Some(directory) = directories.pop() {
        for path in std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                texts.push(std::fs::read_to_string(&path).unwrap());
            }
        }
    }
    texts
}

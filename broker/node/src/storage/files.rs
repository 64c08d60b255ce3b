//! The names of the files in a data directory, and atomic writes.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::error::NodeError;

/// The folder of the spare copies of recent changes.
pub(crate) const SPARE_ENTRIES: &str = "spare-entries";
/// The folder of the spare copy of the state store.
pub(crate) const SPARE_STATE: &str = "spare-state";
/// The folder of the history index.
pub(crate) const HISTORY: &str = "history";
pub(super) const RESET_SECRET: &str = "reset-secret";
/// The subdirectories, with their permissions. They contain the keys of devices, policies and the CA. Workers of function
/// apps run as another user, and can only pass through to their own directory.
pub(super) const FOLDERS: [(&str, u32); 10] = [
    ("log", 0o700),
    ("state", 0o700),
    ("snapshots", 0o700),
    (SPARE_ENTRIES, 0o700),
    ("certs", 0o700),
    ("client", 0o700),
    ("objects", 0o700),
    ("audit", 0o700),
    (HISTORY, 0o700),
    ("functions", 0o711),
];
/// Whether a node, a restore or a recovery writes a file or subdirectory of this name into the data directory.
pub(crate) fn is_node_file(name: &str) -> bool {
    const FILES: [&str; 13] = [
        "addresses",
        "node",
        "life",
        "lives",
        "probation",
        "recovered",
        "recovering",
        "recovering-committed",
        "recovering-damage",
        "stopped-replicas",
        "disk-id",
        "data-key",
        RESET_SECRET,
    ];
    match name.split_once('.').unwrap_or((name, "")) {
        ("state", rest) if rest.starts_with("damaged-") => true,
        ("state", "restoring") | (SPARE_STATE, "") => true,
        (stem, "" | "json" | "tmp" | "copy" | "whole") if FILES.contains(&stem) => true,
        _ => FOLDERS.iter().any(|(folder, _)| *folder == name),
    }
}

/// Writes a file atomically and durably.
pub(crate) fn write_atomically(path: &Path, bytes: &[u8], mode: u32) -> Result<(), NodeError> {
    let write = || -> std::io::Result<()> {
        let temporary = path.with_extension("tmp");
        let mut options = std::fs::OpenOptions::new();
        let mut file = options.write(true).create(true).truncate(true).mode(mode).open(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        std::fs::rename(&temporary, path)?;
        let folder = path.parent().unwrap_or(Path::new("."));
        std::fs::File::open(folder)?.sync_all()
    };
    write().map_err(|error| NodeError::data(path, error))
}

/// Removes a file, unless it doesn't exist.
pub(super) fn remove_if_present(path: &Path) -> std::io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

//! The data directory while a restore writes into it.
//!
//! The subdirectory `restore/` is created first and removed last. A data directory that has it, and no `node.json`, holds a
//! restore that is running, has failed or was killed. No node starts in such a directory, because it would found a new,
//! empty hub. The next restore clears the directory and begins again.
//!
//! Invariant: only files that a node or a restore writes are ever removed.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crate::error::NodeError;
use crate::storage::files::{is_node_file, remove_if_present, write_atomically};

/// The subdirectory for fetched pieces, which also marks an unfinished restore.
pub(crate) const PIECES: &str = "restore";
/// The file with the id of a directory that gets one part of a restore. It is hidden, so it outlasts a failed attempt.
const PART_ID: &str = ".restore-part";
const LOST: &str = "lost+found";

/// A data directory that this process restores into.
#[derive(Debug)]
pub(crate) struct RestoreDir {
    root: PathBuf,
    /// Keeps a second restore out.
    _lock: File,
}

fn is_unfinished(root: &Path) -> bool {
    root.join(PIECES).is_dir() && !root.join("node.json").exists()
}

/// Refuses a data directory in which a restore is running, has failed or was killed.
pub(crate) fn refuse_unfinished(root: &Path) -> Result<(), NodeError> {
    if is_unfinished(root) {
        let text = "a restore into this directory has not finished: run `fleetline restore` again, or empty the directory to \
             start a new hub";
        return Err(NodeError::data(root, text));
    }
    Ok(())
}

/// The sorted names in a directory; none if it doesn't exist.
fn names(folder: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let names = entries.map(|entry| entry.map(|entry| entry.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

/// Whether an entry comes with a fresh volume, the package or a home directory, or is one that an operator adds because
/// backups don't contain it: uploaded files and the audit log. A restore neither writes nor removes these.
fn is_harmless(name: &str) -> bool {
    matches!(name, LOST | "workers" | "objects" | "audit") || name.starts_with('.')
}

/// Whether a restore has made this subdirectory of `restore/`. Release 0.2.0 used a backup's time as the first part.
fn is_fetched(name: &str) -> bool {
    name.split_once('-').is_some_and(|(kind, group)| {
        group.parse::<u32>().is_ok()
            && (matches!(kind, "chosen" | "later" | "newest")
                || kind.parse::<u64>().is_ok_and(|ms| ms > 1 << 40))
    })
}

/// A subdirectory such as `log` may be where another volume is mounted.
fn is_empty_folder(path: &Path) -> bool {
    !path.is_symlink() && names(path).is_ok_and(|names| names.iter().all(|name| name == LOST))
}

/// Removes a file or a link. A directory is emptied and stays, as it may be a mount point.
fn empty(path: &Path) -> io::Result<()> {
    if !fs::symlink_metadata(path)?.is_dir() {
        return fs::remove_file(path);
    }
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            fs::remove_file(entry.path())?;
        } else if entry.file_name() != LOST {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

impl RestoreDir {
    /// Checks that a restore may go into the directory. Changes nothing.
    pub(crate) fn check(root: &Path) -> Result<(), NodeError> {
        let list = |folder: &Path| names(folder).map_err(|error| NodeError::data(folder, error));
        let mut others = list(root)?;
        others.retain(|name| !is_harmless(name) && !is_empty_folder(&root.join(name)));
        if is_unfinished(root) && list(&root.join(PIECES))?.iter().all(|name| is_fetched(name)) {
            others.retain(|name| name != PIECES && !is_node_file(name));
        }
        if others.is_empty() {
            return Ok(());
        }
        others.truncate(5);
        let text = format!(
            "isn't empty ({}): name an empty or new directory, or move its files away",
            others.join(", ")
        );
        Err(NodeError::data(root, text))
    }

    /// Marks the directory as being restored into, and removes what an earlier attempt has left.
    pub(crate) fn begin(root: &Path) -> Result<RestoreDir, NodeError> {
        RestoreDir::check(root)?;
        let pieces = root.join(PIECES);
        let mark = || -> io::Result<File> {
            fs::create_dir_all(root)?;
            // Pieces are not sealed here, and they hold keys.
            DirBuilder::new().recursive(true).mode(0o700).create(&pieces)?;
            File::open(root)?.sync_all()?;
            File::open(&pieces)
        };
        let lock = mark().map_err(|error| NodeError::data(root, error))?;
        // Some network file systems can't lock a directory. The log's own lock still applies there.
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            return Err(NodeError::data(root, "another restore into this directory is running"));
        }
        // Another restore may have finished since the first check.
        RestoreDir::check(root)?;
        let folder = RestoreDir { root: root.to_owned(), _lock: lock };
        folder.clear().map_err(|error| NodeError::data(root, error))?;
        Ok(folder)
    }

    fn clear(&self) -> io::Result<()> {
        let is_ours = |name: &String| name == PIECES || is_node_file(name) && !is_harmless(name);
        let mut ours = names(&self.root)?.into_iter().filter(is_ours);
        ours.try_for_each(|name| empty(&self.root.join(name)))
    }

    /// A random id that stays the same until a restore into this directory has succeeded.
    pub(crate) fn part_id(&self) -> Result<String, NodeError> {
        let path = self.root.join(PART_ID);
        match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let id = format!("{:032x}", rand::random::<u128>());
                write_atomically(&path, id.as_bytes(), 0o644).map(|()| id)
            }
            read => read.map_err(|error| NodeError::data(&path, error)),
        }
    }

    /// Frees the space of a restore that has failed. The mark stays.
    pub(crate) fn abandon(self) {
        if let Err(error) = self.clear() {
            tracing::warn!(%error, "files of the failed restore are left in the data directory");
        }
    }

    /// Removes the mark from a restore that has succeeded.
    pub(crate) fn finish(self) -> Result<(), NodeError> {
        remove_if_present(&self.root.join(PART_ID))
            .and_then(|()| fs::remove_dir_all(self.root.join(PIECES)))
            .map_err(|error| NodeError::data(&self.root, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder(files: &[&str]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for file in files {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "x").unwrap();
        }
        root
    }

    #[test]
    fn a_fresh_volume_is_empty_enough() {
        let root = folder(&["lost+found/1", "workers/python/worker", ".snapshot/hourly", "log/lost+found/1"]);
        RestoreDir::begin(root.path()).unwrap().finish().unwrap();
        assert_eq!(names(root.path()).unwrap(), [".snapshot", "log", "lost+found", "workers"]);
    }

    #[test]
    fn uploads_and_the_audit_log_outlast_a_repeated_restore() {
        let kept = ["objects/device/photo", "audit/1.log"];
        let root = folder(&["restore/later-1/0.fls", "log/1", kept[0], kept[1]]);
        RestoreDir::begin(root.path()).unwrap().abandon();
        assert!(kept.iter().all(|file| root.path().join(file).exists()));
    }

    #[test]
    fn files_of_a_node_or_of_somebody_else_are_refused_and_kept() {
        for files in [
            &["log/1"][..],
            &["node.json", "log/1", "restore/later-1/0.fls"],
            &["restore/backups/00000000000001.json"],
            &["restore/2027-03/photo", "log/1"],
            &["restore/later-1/0.fls", "notes.txt"],
        ] {
            let root = folder(files);
            let refused = RestoreDir::begin(root.path()).unwrap_err().to_string();
            assert!(refused.contains("isn't empty"), "{refused}");
            assert!(files.iter().all(|file| root.path().join(file).exists()), "{files:?}");
        }
    }

    #[test]
    fn an_unfinished_restore_starts_no_node_and_can_be_repeated() {
        let root = folder(&["restore/1790000000000-0/0.fls", "log/1", "disk-id", "workers/python"]);
        assert!(refuse_unfinished(root.path()).is_err());
        let again = RestoreDir::begin(root.path()).unwrap();
        assert_eq!(names(root.path()).unwrap(), ["log", "restore", "workers"]);
        assert!(["log", PIECES].iter().all(|name| is_empty_folder(&root.path().join(name))));
        assert!(RestoreDir::begin(root.path()).unwrap_err().to_string().contains("is running"));
        again.abandon();
        assert!(refuse_unfinished(root.path()).is_err());
        // A restore that was killed after its last write is complete.
        refuse_unfinished(folder(&["node.json", "restore/later-1/0.fls"]).path()).unwrap();
    }
}

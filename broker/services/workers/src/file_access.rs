//! Makes apps, packages and interpreters readable for the workers' user, by copying them if necessary.
//!
//! A node's data, an app under development and the languages' packages may be in directories that other users cannot
//! enter, such as `/root`. A worker that runs as another user then gets copies:
//!
//! ```text
//!   the node's scratch folder, or when it is closed, /var/cache/fleetline/<its hash>
//!     launchers/  homes/
//!     lock                                         only in /var/cache: held while the node runs
//!     copies/<hash of names, sizes and times>      of apps and packages that are closed
//! ```
//!
//! A new copy is made when a file has changed. The previous copy is kept for workers that still use it. Copies are
//! deleted with their source, and when the node stops. Only the user's group can read them. All functions here block.

use std::fs::{self, File, Permissions};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

/// Where scratch folders are made that others can get to.
const OPEN: &str = "/var/cache/fleetline";
/// The file in such a scratch folder that its node keeps locked.
const LOCK: &str = "lock";
/// Files of something that is copied. A folder with more is none that an app should be in.
const FILES_MAX: usize = 200_000;
/// The number of copies that are kept per source.
const COPIES_KEPT: usize = 2;

/// Copies for one user.
#[derive(Debug)]
pub(crate) struct FileAccess {
    user: (u32, u32),
    /// A path inside the node's data. That data may be inside an app's directory, and is never copied.
    own: PathBuf,
    copies: PathBuf,
    /// In the order in which they were made.
    made: Mutex<Vec<Made>>,
}

/// A copy.
#[derive(Debug)]
struct Made {
    source: PathBuf,
    copy: PathBuf,
}

impl FileAccess {
    /// Keeps copies in a scratch folder that the user can get to, which is `own`, the node's, or in its place.
    pub(crate) fn new(scratch: &Path, own: &Path, user: (u32, u32)) -> io::Result<FileAccess> {
        let copies = scratch.join("copies");
        remove(&copies)?;
        make_folder(&copies, 0o711)?;
        Ok(FileAccess { user, own: fs::canonicalize(own)?, copies, made: Mutex::default() })
    }

    /// The file or folder where the user can get to it: itself, or a copy.
    pub(crate) fn to(&self, path: &Path) -> io::Result<PathBuf> {
        self.to_parts(path, &[])
    }

    /// As [`FileAccess::to`], but a copy has only these entries of the directory, if any are named.
    pub(crate) fn to_parts(&self, path: &Path, parts: &[&str]) -> io::Result<PathBuf> {
        if is_reachable(path, self.user) {
            return Ok(path.to_owned());
        }
        let mut made = self.made.lock();
        let source = fs::canonicalize(path)?;
        let parts: Vec<PathBuf> = parts.iter().map(|part| source.join(part)).collect();
        let copy = self.copies.join(format!("{:016x}", hash(&self.files(&source, &parts)?)));
        if !copy.exists() {
            let new = self.copies.join(".new");
            remove(&new)?;
            self.copy_all(&source, &new, &parts)?;
            // The folder itself is closed to all but the user's group.
            chown(&new, None, Some(self.user.1))?;
            if new.is_dir() {
                fs::set_permissions(&new, Permissions::from_mode(0o750))?;
            }
            fs::rename(&new, &copy)?;
            made.push(Made { source, copy: copy.clone() });
            clean(&mut made);
        }
        Ok(copy)
    }

    /// Makes a directory of Node packages accessible. Packages find each other only if the directory keeps its name,
    /// so its parent is copied.
    pub(crate) fn to_packages(&self, folder: &Path) -> io::Result<PathBuf> {
        match (folder.parent(), folder.file_name()) {
            (Some(parent), Some(name)) if !is_reachable(folder, self.user) => Ok(self.to(parent)?.join(name)),
            _ => self.to(folder),
        }
    }

    /// Makes an interpreter accessible. An interpreter in a virtual environment needs the whole environment and its
    /// base installation.
    pub(crate) fn to_program(&self, program: &Path) -> io::Result<PathBuf> {
        let environment = program.parent().and_then(Path::parent);
        let environment = environment.filter(|folder| folder.join("pyvenv.cfg").is_file());
        let found = match environment.and_then(|folder| Some((folder, program.strip_prefix(folder).ok()?))) {
            Some((folder, rest)) => self.to(folder)?.join(rest),
            None => self.to(program)?,
        };
        if is_reachable(&found, self.user) {
            Ok(found)
        } else {
            let text = format!(
                "user {} can't run {}, nor a copy of it\nhint: a node that runs as root starts workers as other users, who \
                 can't read root's home. Install the workers with an interpreter outside it, for example with \
                 PYTHON=/usr/bin/python3, or run the node as an ordinary user",
                self.user.0,
                program.display()
            );
            Err(io::Error::new(io::ErrorKind::PermissionDenied, text))
        }
    }

    /// The names, sizes and modification times of all files, for detecting changes.
    fn files(&self, path: &Path, parts: &[PathBuf]) -> io::Result<Vec<(PathBuf, u64, i64, i64)>> {
        let mut found = Vec::new();
        let mut open = vec![path.to_owned()];
        while let Some(next) = open.pop() {
            let metadata = fs::symlink_metadata(&next)?;
            if metadata.is_dir() {
                open.extend(self.entries(&next, parts)?);
            }
            found.push((next, metadata.len(), metadata.mtime(), metadata.mtime_nsec()));
            if found.len() > FILES_MAX {
                return Err(io::Error::other(format!("{} has more than {FILES_MAX} files", path.display())));
            }
        }
        found.sort();
        Ok(found)
    }

    /// The entries of a directory, except the node's data.
    fn entries(&self, folder: &Path, parts: &[PathBuf]) -> io::Result<Vec<PathBuf>> {
        let paths = fs::read_dir(folder)?.map(|entry| entry.map(|entry| entry.path()));
        let all = paths.collect::<io::Result<Vec<_>>>()?;
        let is_wanted = |path: &Path| parts.is_empty() || parts.iter().any(|part| path.starts_with(part));
        Ok(all.into_iter().filter(|path| is_wanted(path) && !self.own.starts_with(path)).collect())
    }

    /// Copies a file or a folder, readable for others; links stay links, except the one that is given.
    fn copy_all(&self, from: &Path, to: &Path, parts: &[PathBuf]) -> io::Result<()> {
        if !fs::metadata(from)?.is_dir() {
            return copy_file(from, to);
        }
        let mut open = vec![(from.to_owned(), to.to_owned())];
        while let Some((from, to)) = open.pop() {
            make_folder(&to, 0o755)?;
            for from in self.entries(&from, parts)? {
                let kind = fs::symlink_metadata(&from)?.file_type();
                let to = to.join(from.file_name().unwrap_or_default());
                match () {
                    () if kind.is_dir() => open.push((from, to)),
                    () if kind.is_symlink() => symlink(fs::read_link(from)?, to)?,
                    () if kind.is_file() => copy_file(&from, &to)?,
                    // Sockets and the like are no part of an app.
                    () => {}
                }
            }
        }
        Ok(())
    }
}

/// Removes the copies of deleted sources, and all but the latest copies of each source.
fn clean(made: &mut Vec<Made>) {
    let mut kept: Vec<Made> = Vec::new();
    for one in made.drain(..).rev() {
        let later = kept.iter().filter(|other| other.source == one.source).count();
        if later < COPIES_KEPT && one.source.exists() {
            kept.push(one);
        } else if let Err(error) = remove(&one.copy) {
            tracing::warn!(copy = %one.copy.display(), %error, "could not remove a copy that was made for workers");
        }
    }
    kept.reverse();
    *made = kept;
}

/// The directory for launchers, homes and copies.
#[derive(Debug)]
pub(crate) struct Scratch {
    pub(crate) path: PathBuf,
    /// Keeps other nodes from removing a directory outside of the node's data.
    _lock: Option<File>,
}

impl Scratch {
    /// The node's own directory.
    pub(crate) fn own(path: PathBuf) -> Scratch {
        Scratch { path, _lock: None }
    }
}

/// Removes the scratch directories of nodes that no longer run. A node fills its directory again when it starts.
fn remove_abandoned(parent: &Path) {
    for directory in fs::read_dir(parent).into_iter().flatten().flatten().map(|entry| entry.path()) {
        // A directory without a lock may be one that another node has just created.
        if File::open(directory.join(LOCK)).is_ok_and(|lock| lock.try_lock().is_ok())
            && let Err(error) = remove(&directory)
        {
            tracing::debug!(directory = %directory.display(), %error, "can't remove an abandoned scratch directory");
        }
    }
}

/// A scratch folder that the user can get to: the node's own, or one in its place.
pub(crate) fn scratch(own: &Path, user: (u32, u32)) -> io::Result<Scratch> {
    fs::create_dir_all(own)?;
    let own = fs::canonicalize(own)?;
    // The directory's user sets its mode, so only the path to it matters.
    if own.parent().is_none_or(|parent| is_reachable(parent, user)) {
        return Ok(Scratch::own(own));
    }
    let open = Path::new(OPEN).join(format!("{:016x}", hash(&own)));
    let make = |folder: &Path| match make_folder(folder, 0o755) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made,
    };
    make(Path::new(OPEN))?;
    // Nodes take turns, so that none removes a directory that another has created but not locked yet.
    let turn = lock_file(&Path::new(OPEN).join(LOCK))?;
    turn.lock()?;
    remove_abandoned(Path::new(OPEN));
    make(&open)?;
    let found = fs::symlink_metadata(&open)?;
    let is_ours =
        found.is_dir() && found.uid() == rustix::process::geteuid().as_raw() && found.mode() & 0o022 == 0;
    if is_ours && is_reachable(&open, user) {
        let lock = lock_file(&open.join(LOCK))?;
        lock.lock_shared()?;
        Ok(Scratch { path: open, _lock: Some(lock) })
    } else {
        let text = format!("user {} can access neither {} nor {}", user.0, own.display(), open.display());
        Err(io::Error::new(io::ErrorKind::PermissionDenied, text))
    }
}

/// Opens a file for locking. Other users can't open it, so they can't hold the lock.
fn lock_file(path: &Path) -> io::Result<File> {
    File::options().read(true).append(true).create(true).mode(0o600).open(path)
}

/// Whether a user can reach and read a path, both as given and with symlinks resolved.
pub(crate) fn is_reachable(path: &Path, user: (u32, u32)) -> bool {
    let whole = fs::canonicalize(path).ok();
    let steps = path.ancestors().chain(whole.iter().flat_map(|whole| whole.ancestors()));
    steps.filter(|step| !step.as_os_str().is_empty()).all(|step| is_open(step, user))
}

/// Whether the user may search a folder, or read a file.
fn is_open(path: &Path, (uid, gid): (u32, u32)) -> bool {
    let Ok(found) = fs::metadata(path) else { return false };
    let needed = if found.is_dir() { 0o1 } else { 0o4 };
    let shift = match () {
        () if found.uid() == uid => 6,
        () if found.gid() == gid => 3,
        () => 0,
    };
    (found.mode() >> shift) & needed == needed
}

fn hash(what: &(impl Hash + ?Sized)) -> u64 {
    let mut hasher = DefaultHasher::new();
    what.hash(&mut hasher);
    hasher.finish()
}

/// Makes a folder with this mode, whatever the process's mask is.
fn make_folder(path: &Path, mode: u32) -> io::Result<()> {
    fs::create_dir(path)?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}

fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    fs::copy(from, to)?;
    let runs = fs::metadata(from)?.mode() & 0o111 != 0;
    fs::set_permissions(to, Permissions::from_mode(if runs { 0o755 } else { 0o644 }))
}

fn remove(path: &Path) -> io::Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Somebody who is in this process's group, as not everybody may give files away.
    fn stranger() -> (u32, u32) {
        (60_001, rustix::process::getegid().as_raw())
    }

    fn folder(path: &Path, mode: u32) {
        fs::create_dir(path).unwrap();
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    /// A closed directory is copied with its links and executable bits, once for each state of its files.
    #[test]
    fn closed_folders_are_copied() {
        let root = tempfile::tempdir().unwrap();
        fs::set_permissions(root.path(), Permissions::from_mode(0o755)).unwrap();
        let open = root.path().join("open");
        let closed = root.path().join("closed");
        folder(&open, 0o755);
        folder(&closed, 0o700);
        let (app, script) = (closed.join("app"), closed.join("app/run.sh"));
        folder(&app, 0o755);
        fs::write(&script, "1").unwrap();
        fs::set_permissions(&script, Permissions::from_mode(0o700)).unwrap();
        symlink("run.sh", app.join("link")).unwrap();
        fs::create_dir(app.join("data")).unwrap();
        let reach = FileAccess::new(&open, &app.join("data"), stranger()).unwrap();
        assert_eq!(reach.to(&open).unwrap(), open);
        let first = reach.to(&app).unwrap();
        assert!(first != app && is_reachable(&first.join("link"), stranger()), "{first:?}");
        assert_eq!(fs::read_to_string(first.join("link")).unwrap(), "1");
        assert!(!first.join("data").exists());
        assert_eq!(fs::metadata(first.join("run.sh")).unwrap().mode() & 0o777, 0o755);
        assert_eq!(reach.to(&app).unwrap(), first);
        for length in 2..5 {
            fs::write(&script, "1".repeat(length)).unwrap();
            let next = reach.to(&app).unwrap();
            assert_eq!(fs::read_to_string(next.join("run.sh")).unwrap().len(), length);
        }
        assert_eq!(fs::read_dir(open.join("copies")).unwrap().count(), COPIES_KEPT);
    }

    /// An environment of Python is copied whole; a program that can't be run anywhere is an error.
    #[test]
    fn programs() {
        let root = tempfile::tempdir().unwrap();
        fs::set_permissions(root.path(), Permissions::from_mode(0o755)).unwrap();
        let closed = root.path().join("closed");
        folder(&closed, 0o700);
        fs::create_dir_all(closed.join("venv/bin")).unwrap();
        fs::write(closed.join("venv/pyvenv.cfg"), "home = /usr/bin").unwrap();
        symlink("/bin/sh", closed.join("venv/bin/python")).unwrap();
        let reach = FileAccess::new(root.path(), root.path(), stranger()).unwrap();
        let found = reach.to_program(&closed.join("venv/bin/python")).unwrap();
        assert!(found.ends_with("bin/python") && found.parent().unwrap().join("../pyvenv.cfg").is_file());
        fs::create_dir_all(closed.join("node/node_modules/a")).unwrap();
        let packages = reach.to_packages(&closed.join("node/node_modules")).unwrap();
        assert!(packages.ends_with("node_modules") && is_reachable(&packages.join("a"), stranger()));
        fs::write(closed.join("secret"), "").unwrap();
        fs::remove_file(closed.join("venv/bin/python")).unwrap();
        symlink(closed.join("secret"), closed.join("venv/bin/python")).unwrap();
        let refused = reach.to_program(&closed.join("venv/bin/python")).unwrap_err();
        assert!(refused.to_string().contains("can't run"), "{refused}");
        assert!(refused.to_string().contains("PYTHON=/usr/bin/python3"), "{refused}");
    }

    #[test]
    fn only_abandoned_scratch_directories_are_removed() {
        let root = tempfile::tempdir().unwrap();
        let directories = ["running", "abandoned", "earlier-release"].map(|name| root.path().join(name));
        directories.iter().for_each(|directory| folder(directory, 0o755));
        let running = lock_file(&directories[0].join(LOCK)).unwrap();
        running.lock_shared().unwrap();
        lock_file(&directories[1].join(LOCK)).unwrap();
        remove_abandoned(root.path());
        assert_eq!(directories.map(|directory| directory.exists()), [true, false, true]);
    }
}

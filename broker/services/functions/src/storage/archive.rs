//! Packs apps as `tar.gz`, and unpacks `tar.gz` and zip archives. An archive is untrusted input.
//!
//! Invariants of unpacking:
//! 1. Nothing is written outside the given directory. Entries must be regular files or directories with relative
//!    names. A link, a device, an absolute name or `..` rejects the whole archive.
//! 2. Bytes and entries are limited while they are read, whatever their headers say.
//! 3. The directory appears atomically, by a rename after its files are synced. A power cut can't leave it with empty files.
//!
//! These functions block, so call them on a blocking thread.

mod zip_file;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead, Read, Seek, Write};
use std::path::{Component, Path, PathBuf};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use parking_lot::{Mutex, MutexGuard};
use tar::{Archive, Builder, EntryType, Header};

use crate::error::FunctionsError;
use crate::ids::number_of;
use crate::options::FunctionsOptions;

/// The deepest nesting of directories.
const DEPTH_MAX: usize = 64;
/// Bytes of one name in an archive.
const NAME_BYTES_MAX: usize = 1024;

/// One of these is held while a directory is created or removed. There are many, so that a large app rarely delays another.
static LOCKS: [Mutex<()>; 64] = [const { Mutex::new(()) }; 64];

/// The limits on an archive's contents.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    bytes_max: u64,
    files_max: usize,
}

impl Limits {
    pub(crate) fn new(options: &FunctionsOptions) -> Limits {
        Limits { bytes_max: options.unpacked_bytes_max, files_max: options.unpacked_files_max }
    }
}

fn bad(text: impl Into<String>) -> FunctionsError {
    FunctionsError::Invalid(format!("the archive can't be used: {}", text.into()))
}

/// Unpacks an archive into `folder`, which appears once it is complete.
pub(crate) fn unpack(
    content: impl BufRead + Seek,
    folder: &Path,
    limits: &Limits,
) -> Result<(), FunctionsError> {
    // Several callers may need the directory at once. All but the first find it complete.
    let (_turn, unfinished) = lock(folder);
    if folder.is_dir() {
        return Ok(());
    }
    fs::create_dir_all(&unfinished)?;
    let outcome = unpack_into(content, &unfinished, limits).and_then(|root| {
        sync_files(&root)?;
        Ok(fs::rename(root, folder)?)
    });
    // If this fails, the next call removes the leftovers.
    drop(fs::remove_dir_all(&unfinished));
    outcome
}

/// Syncs the whole file system, because a sync for each of an app's thousands of files would take far longer.
fn sync_files(folder: &Path) -> io::Result<()> {
    let folder = fs::File::open(folder)?;
    #[cfg(target_os = "linux")]
    rustix::fs::syncfs(&folder)?;
    folder.sync_all()
}

/// Removes an unpacked directory. Nobody finds it partly removed.
pub(crate) fn remove(folder: &Path) -> io::Result<()> {
    let (_turn, unfinished) = lock(folder);
    fs::rename(folder, &unfinished)?;
    fs::remove_dir_all(unfinished)
}

/// Locks `folder`, and returns a free path next to it to work in. Removes the files that a crash has left there.
fn lock(folder: &Path) -> (MutexGuard<'static, ()>, PathBuf) {
    let index = number_of(folder.as_os_str().as_encoded_bytes()) as usize % LOCKS.len();
    let turn = LOCKS[index].lock();
    let mut unfinished = folder.with_file_name(format!(".unfinished-{index}"));
    let mut stuck = 0;
    // Other directories share this lock, so files that can't be removed must not block them.
    while unfinished.exists()
        && let Err(error) = fs::remove_dir_all(&unfinished)
    {
        tracing::warn!(path = %unfinished.display(), %error, "files of an earlier function app can't be removed");
        stuck += 1;
        unfinished.set_file_name(format!(".unfinished-{index}-{stuck}"));
    }
    (turn, unfinished)
}

/// Unpacks an archive of either format, and returns the app's directory.
fn unpack_into(
    mut content: impl BufRead + Seek,
    folder: &Path,
    limits: &Limits,
) -> Result<PathBuf, FunctionsError> {
    content.rewind()?;
    let mut target =
        Target { root: folder, limits, bytes_left: limits.bytes_max, entries: 0, folders: BTreeSet::new() };
    let is_zip = content.fill_buf()?.starts_with(b"PK");
    if is_zip {
        zip_file::unpack(content, &mut target)?;
    } else if content.fill_buf()?.starts_with(b"\x1f\x8b") {
        unpack_tar(content, &mut target)?;
    } else {
        return Err(bad("it is neither a zip file nor a tar.gz file"));
    }
    if target.entries == 0 {
        return Err(bad("it is empty"));
    }
    match app_root(folder)? {
        Some(root) => Ok(root),
        None if is_zip => Err(bad("it has no host.json at its top or in its only directory")),
        None => Ok(folder.to_owned()),
    }
}

/// The directory with `host.json`: `folder` itself, or a directory that is only wrapped in others.
fn app_root(folder: &Path) -> io::Result<Option<PathBuf>> {
    if folder.join("host.json").is_file() {
        return Ok(Some(folder.to_owned()));
    }
    let mut entries = fs::read_dir(folder)?.collect::<Result<Vec<_>, _>>()?;
    entries.retain(|entry| belongs(&entry.file_name().to_string_lossy()));
    match entries.as_slice() {
        [only] if only.path().is_dir() => app_root(&only.path()),
        _ => Ok(None),
    }
}

fn unpack_tar(content: impl Read, target: &mut Target<'_>) -> Result<(), FunctionsError> {
    // One byte more than allowed shows that it is too much. Headers and padding count too.
    let most = target.limits.bytes_max.saturating_add(target.limits.files_max as u64 * 2048);
    let mut archive = Archive::new(GzDecoder::new(content).take(most.saturating_add(1)));
    for entry in archive.entries().map_err(|error| bad(error.to_string()))? {
        let mut entry = entry.map_err(|error| bad(error.to_string()))?;
        target.count_entry()?;
        let kind = entry.header().entry_type();
        if matches!(kind, EntryType::XGlobalHeader | EntryType::XHeader) {
            continue;
        }
        let name = entry.path().map_err(|error| bad(error.to_string()))?.into_owned();
        let path = inside(&name)?;
        match kind {
            EntryType::Directory => target.make_folders(&path)?,
            EntryType::Regular | EntryType::Continuous => {
                let is_executable = entry.header().mode().is_ok_and(|mode| mode & 0o111 != 0);
                target.write_file(&path, &mut entry, is_executable)?;
            }
            other => return Err(bad(format!("{} is a link or a device ({other:?})", name.display()))),
        }
    }
    Ok(())
}

/// The name as a path inside of a folder.
fn inside(name: &Path) -> Result<PathBuf, FunctionsError> {
    let text = name.to_str().ok_or_else(|| bad("a name that is not UTF-8"))?;
    let outside = || bad(format!("{text:?} is outside the app's directory"));
    if text.len() > NAME_BYTES_MAX || text.contains(['\0', '\\']) {
        return Err(outside());
    }
    let mut path = PathBuf::new();
    for component in name.components() {
        match component {
            Component::CurDir => {}
            Component::Normal(part) => path.push(part),
            Component::ParentDir | Component::RootDir | Component::Prefix(_) => return Err(outside()),
        }
    }
    if path.components().count() > DEPTH_MAX {
        Err(bad(format!("{text:?} is nested too deeply")))
    } else {
        Ok(path)
    }
}

/// The directory that an archive is unpacked into. Its methods take paths from [`inside`], and enforce the limits.
struct Target<'a> {
    root: &'a Path,
    limits: &'a Limits,
    bytes_left: u64,
    entries: usize,
    folders: BTreeSet<PathBuf>,
}

impl Target<'_> {
    fn count_entry(&mut self) -> Result<(), FunctionsError> {
        self.entries += 1;
        if self.entries > self.limits.files_max {
            return Err(bad(format!("more than {} entries", self.limits.files_max)));
        }
        Ok(())
    }

    fn make_folders(&mut self, path: &Path) -> Result<(), FunctionsError> {
        if path.as_os_str().is_empty() || self.folders.contains(path) {
            return Ok(());
        }
        fs::create_dir_all(self.root.join(path)).map_err(|error| bad_entry(path, error))?;
        self.folders
            .extend(path.ancestors().filter(|folder| !folder.as_os_str().is_empty()).map(Path::to_owned));
        if self.folders.len() > self.limits.files_max {
            return Err(bad(format!("more than {} folders", self.limits.files_max)));
        }
        Ok(())
    }

    fn write_file(
        &mut self,
        path: &Path,
        from: impl Read,
        is_executable: bool,
    ) -> Result<(), FunctionsError> {
        self.make_folders(path.parent().ok_or_else(|| bad("a file without a name"))?)?;
        let whole = self.root.join(path);
        // A duplicate name could be used to write through an earlier entry.
        let mut file = fs::File::create_new(&whole).map_err(|error| bad_entry(path, error))?;
        let written = io::copy(&mut from.take(self.bytes_left.saturating_add(1)), &mut file)
            .map_err(|error| bad_entry(path, error))?;
        if written > self.bytes_left {
            return Err(bad(format!(
                "it is too large when it is unpacked: the limit is {} bytes",
                self.limits.bytes_max
            )));
        }
        self.bytes_left -= written;
        file.flush()?;
        Ok(set_mode(&whole, is_executable)?)
    }
}

fn bad_entry(path: &Path, error: io::Error) -> FunctionsError {
    match error.kind() {
        io::ErrorKind::StorageFull => error.into(),
        _ => bad(format!("{}: {error}", path.display())),
    }
}

#[cfg(unix)]
fn set_mode(path: &Path, is_executable: bool) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    fs::set_permissions(path, fs::Permissions::from_mode(if is_executable { 0o755 } else { 0o644 }))
}

#[cfg(not(unix))]
fn set_mode(_: &Path, _: bool) -> io::Result<()> {
    Ok(())
}

/// Packs a folder. Files and folders only; what begins with a dot is left out, except
/// `.python_packages` and `.azurefunctions`, and so is `__pycache__` and `local.settings.json`. The same folder gives the same
/// bytes.
///
/// # Errors
/// When something can't be read, or there is more than an archive may have.
pub fn pack(folder: &Path, options: &FunctionsOptions) -> Result<Vec<u8>, FunctionsError> {
    let mut files = Vec::new();
    collect(folder, Path::new(""), &mut files, options)?;
    let mut builder = Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (path, is_executable) in files {
        let content = fs::read(folder.join(&path))?;
        let mut header = Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(if is_executable { 0o755 } else { 0o644 });
        header.set_mtime(0);
        header.set_entry_type(EntryType::Regular);
        builder.append_data(&mut header, &path, content.as_slice())?;
    }
    let bytes = builder.into_inner()?.finish()?;
    if bytes.len() > options.archive_bytes_max {
        Err(FunctionsError::TooLarge(format!(
            "the packed app has {} bytes, the limit is {}",
            bytes.len(),
            options.archive_bytes_max
        )))
    } else {
        Ok(bytes)
    }
}

/// Whether a file or folder of this name belongs to an app.
pub(crate) fn belongs(name: &str) -> bool {
    let hidden = name.starts_with('.') && !matches!(name, ".python_packages" | ".azurefunctions");
    !hidden && name != "__pycache__" && name != "local.settings.json"
}

fn collect(
    root: &Path,
    path: &Path,
    files: &mut Vec<(PathBuf, bool)>,
    options: &FunctionsOptions,
) -> Result<(), FunctionsError> {
    let mut entries = fs::read_dir(root.join(path))?.collect::<Result<Vec<_>, _>>()?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let name = entry.file_name();
        if !belongs(&name.to_string_lossy()) {
            continue;
        }
        let path = path.join(&name);
        // Links are followed: what they point to is what the app needs.
        let metadata = fs::metadata(entry.path())?;
        if metadata.is_dir() && path.components().count() < DEPTH_MAX {
            collect(root, &path, files, options)?;
        } else if metadata.is_file() {
            files.push((path, is_executable(&metadata)));
        }
        if files.len() > options.unpacked_files_max {
            return Err(FunctionsError::TooLarge(format!("more than {} files", options.unpacked_files_max)));
        }
    }
    Ok(())
}

#[cfg(unix)]
fn is_executable(metadata: &fs::Metadata) -> bool {
    use std::os::unix::fs::PermissionsExt;
    metadata.permissions().mode() & 0o111 != 0
}

#[cfg(not(unix))]
fn is_executable(_: &fs::Metadata) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn unpack(
        bytes: &[u8],
        folder: &Path,
        options: &FunctionsOptions,
    ) -> Result<(), FunctionsError> {
        super::unpack(io::Cursor::new(bytes), folder, &Limits::new(options))
    }

    pub(super) fn options() -> FunctionsOptions {
        FunctionsOptions {
            unpacked_bytes_max: 10_000,
            unpacked_files_max: 20,
            ..FunctionsOptions::new("/nowhere")
        }
    }

    #[test]
    fn leftovers_that_cannot_be_removed_block_no_other_directory() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("app");
        // A plain file can't be removed as a directory.
        fs::write(lock(&folder).1, "").unwrap();
        unpack(&archive(&[("host.json", EntryType::Regular, b"{}")]), &folder, &options()).unwrap();
        assert!(folder.join("host.json").is_file());
        remove(&folder).unwrap();
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    }

    /// An archive of entries with these raw names and kinds.
    fn archive(entries: &[(&str, EntryType, &[u8])]) -> Vec<u8> {
        let mut builder = Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        for (name, kind, content) in entries {
            let mut header = Header::new_gnu();
            // Set as bytes: the crate itself refuses to write bad names.
            let bytes = name.as_bytes();
            header.as_old_mut().name[..bytes.len()].copy_from_slice(bytes);
            header.set_size(content.len() as u64);
            header.set_mode(0o4755);
            header.set_entry_type(*kind);
            if matches!(kind, EntryType::Symlink | EntryType::Link) {
                header.set_link_name("/etc/passwd").unwrap();
            }
            header.set_cksum();
            builder.append(&header, *content).unwrap();
        }
        builder.into_inner().unwrap().finish().unwrap()
    }

    #[track_caller]
    pub(super) fn refused(bytes: &[u8], part: &str) {
        let scratch = tempfile::tempdir().unwrap();
        let folder = scratch.path().join("in/app");
        let error = unpack(bytes, &folder, &options()).unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
        // Nothing is left, and nothing lies beside.
        assert!(!folder.exists());
        assert_eq!(fs::read_dir(scratch.path().join("in")).unwrap().count(), 0);
        assert_eq!(fs::read_dir(scratch.path()).unwrap().count(), 1);
    }

    #[test]
    fn attacks() {
        let file = EntryType::Regular;
        refused(&archive(&[("../evil", file, b"x")]), "outside");
        refused(&archive(&[("a/../../evil", file, b"x")]), "outside");
        refused(&archive(&[("/etc/evil", file, b"x")]), "outside");
        refused(&archive(&[("a\\..\\evil", file, b"x")]), "outside");
        refused(&archive(&[("link", EntryType::Symlink, b"")]), "link");
        refused(&archive(&[("link", EntryType::Link, b"")]), "link");
        refused(&archive(&[("pipe", EntryType::Fifo, b"")]), "link or a device");
        refused(&archive(&[("disk", EntryType::Block, b"")]), "link or a device");
        refused(&archive(&[("a", file, b"x"), ("a", file, b"y")]), "a:");
        refused(&archive(&[("a", file, b"x"), ("a/b", file, b"y")]), "a");
        refused(&archive(&[("big", file, &[0; 10_001])]), "too large");
        refused(&archive(&[("a", file, &[0; 6_000]), ("b", file, &[0; 6_000])]), "too large");
        let many: Vec<String> = (0..21).map(|number| format!("f{number}")).collect();
        let many: Vec<_> = many.iter().map(|name| (name.as_str(), file, &b""[..])).collect();
        refused(&archive(&many), "more than 20 entries");
        let deep = "d/".repeat(30);
        refused(&archive(&[(&format!("{deep}f"), file, b"")]), "more than 20 folders");
        refused(b"no archive at all", "archive");
        refused(&archive(&[]), "empty");
        let mut cut = archive(&[("a", file, &[7; 9_000])]);
        cut.truncate(cut.len() / 2);
        refused(&cut, "archive");
    }

    #[test]
    fn an_app_may_be_wrapped_in_a_directory() {
        let scratch = tempfile::tempdir().unwrap();
        let wrapped = archive(&[("app/host.json", EntryType::Regular, b"{}")]);
        super::unpack(io::Cursor::new(wrapped), &scratch.path().join("out"), &Limits::new(&options()))
            .unwrap();
        assert!(scratch.path().join("out/host.json").is_file());
    }

    /// A few kilobytes that unpack to gigabytes are stopped at the limit, not at the end.
    #[test]
    fn a_bomb_is_stopped() {
        let zeros = vec![0; 1 << 20];
        let mut gz = GzEncoder::new(Vec::new(), Compression::best());
        let mut header = Header::new_gnu();
        header.set_path("bomb").unwrap();
        header.set_size(64 << 20);
        header.set_entry_type(EntryType::Regular);
        header.set_cksum();
        gz.write_all(header.as_bytes()).unwrap();
        (0..64).for_each(|_| gz.write_all(&zeros).unwrap());
        refused(&gz.finish().unwrap(), "too large");
    }

    #[test]
    fn there_and_back() {
        let scratch = tempfile::tempdir().unwrap();
        let app = scratch.path().join("app");
        fs::create_dir_all(app.join("fn/sub")).unwrap();
        fs::create_dir_all(app.join(".git")).unwrap();
        fs::write(app.join("host.json"), "{}").unwrap();
        fs::write(app.join("fn/sub/code.py"), "x").unwrap();
        fs::write(app.join(".git/config"), "x").unwrap();
        fs::write(app.join("local.settings.json"), "secret").unwrap();
        let bytes = pack(&app, &options()).unwrap();
        assert_eq!(bytes, pack(&app, &options()).unwrap());
        let folder = scratch.path().join("out");
        unpack(&bytes, &folder, &options()).unwrap();
        assert_eq!(fs::read(folder.join("fn/sub/code.py")).unwrap(), b"x");
        assert!(!folder.join(".git").exists() && !folder.join("local.settings.json").exists());
        // Again: it is there.
        unpack(b"", &folder, &options()).unwrap();
    }

    #[cfg(unix)]
    #[test]
    fn no_file_keeps_more_rights_than_it_needs() {
        use std::os::unix::fs::PermissionsExt;
        let scratch = tempfile::tempdir().unwrap();
        let folder = scratch.path().join("out");
        unpack(&archive(&[("run", EntryType::Regular, b"x")]), &folder, &options()).unwrap();
        assert_eq!(fs::metadata(folder.join("run")).unwrap().permissions().mode() & 0o7777, 0o755);
    }

    /// A caller that needs an app while another caller unpacks it gets it whole.
    #[test]
    fn several_at_once() {
        let bytes = archive(&[("a", EntryType::Regular, b"1"), ("b/c", EntryType::Regular, b"2")]);
        let dir = tempfile::tempdir().unwrap();
        for round in 0..50 {
            let folder = dir.path().join(round.to_string());
            std::thread::scope(|scope| {
                for _ in 0..4 {
                    scope.spawn(|| {
                        unpack(&bytes, &folder, &options()).unwrap();
                        assert_eq!(fs::read(folder.join("b/c")).unwrap(), b"2");
                    });
                }
            });
        }
    }
}

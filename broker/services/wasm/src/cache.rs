//! Compiled components on disk, so that an app starts without compiling again.
//!
//! `host.rs` asks for a component by its bytes; the cache answers with machine code that this engine
//! made of exactly these bytes, or with nothing. Runs on blocking threads.
//!
//! Cached machine code runs inside the node. A file is therefore used only if it has a valid HMAC-SHA256, made with
//! the cache's own key, over the component's hash, the engine's version and settings, and the machine code. The key
//! is stored with the files, and only the node's user can read them. A file that fails the check is removed and
//! compiled again.
//!
//! ```text
//!   folder (0700)/key                   32 random bytes (0600)
//!   folder/<hash in hex>.cwasm          magic 8 | code 32 | machine code (0600)
//! ```
//!
//! Invariants:
//! 1. Bytes that are loaded are the bytes that were checked: the file is read once, into memory.
//! 2. A file appears whole or not at all (written beside, then renamed).
//! 3. The cache holds at most [`CACHE_ENTRIES_MAX`] files, and evicts the least recently used.
//! 4. Nodes of the same user may share the directory. The first key is kept, and only old temporary files are treated
//!    as abandoned.
//! 5. A cache error never fails the app. It is logged, and the component is compiled.

pub(crate) mod load;

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::hash::{Hash, Hasher};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use ring::rand::{SecureRandom, SystemRandom};
use ring::{digest, hmac};

use crate::error::WasmError;
use crate::limits::{CACHE_ENTRIES_MAX, CACHE_ENTRY_BYTES_MAX};

/// First bytes of a file, with the version of its form.
const MAGIC: &[u8; 8] = b"FLWASM\x00\x01";
/// Bytes of a code.
const TAG_BYTES: usize = 32;
/// Bytes of the key.
const KEY_BYTES: usize = 32;
/// Names of files end so.
const EXTENSION: &str = "cwasm";
/// Names of files that are being written end so.
const UNFINISHED: &str = "new";

/// The age at which a temporary file counts as abandoned.
const WRITING_MAX: Duration = Duration::from_secs(3600);

/// The hash of a compilation's inputs: the component, and the engine with its settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct CacheKey([u8; 32]);

impl CacheKey {
    pub(crate) fn new(engine: &wasmtime::Engine, component: &[u8]) -> Self {
        let mut hasher = Sha256(digest::Context::new(&digest::SHA256));
        engine.precompile_compatibility_hash().hash(&mut hasher);
        let mut context = hasher.0;
        context.update(component);
        let mut key = [0; 32];
        key.copy_from_slice(context.finish().as_ref());
        Self(key)
    }

    fn hex(&self) -> String {
        HEXLOWER.encode(&self.0)
    }
}

/// Feeds what implements `Hash` to SHA-256.
struct Sha256(digest::Context);

impl Hasher for Sha256 {
    fn write(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    fn finish(&self) -> u64 {
        0
    }
}

/// A folder of compiled components.
pub(crate) struct Cache {
    folder: PathBuf,
    key: hmac::Key,
}

fleetline_types::debug_without_secrets!(Cache { folder });

impl Cache {
    /// Opens the cache in `folder`, which is made when it isn't there.
    ///
    /// # Errors
    /// When the folder or the key in it can't be read or made.
    pub(crate) fn open(folder: &Path) -> Result<Self, WasmError> {
        DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(WasmError::file(folder))?;
        remove_unfinished(folder).map_err(WasmError::file(folder))?;
        let path = folder.join("key");
        let secret = match read_secret(&path) {
            Ok(secret) => secret,
            Err(error) => {
                // A new key invalidates all existing files. That is intended, because the old key may have been read
                // or changed.
                if error.kind() != io::ErrorKind::NotFound {
                    fs::remove_file(&path).map_err(WasmError::file(&path))?;
                }
                new_secret(folder, &path)?
            }
        };
        Ok(Self { folder: folder.to_owned(), key: hmac::Key::new(hmac::HMAC_SHA256, &secret) })
    }

    /// The cached machine code for `key`, if it exists and is intact.
    pub(crate) fn read(&self, key: &CacheKey) -> Option<Vec<u8>> {
        let path = self.path(key);
        let file = match read_private(&path, CACHE_ENTRY_BYTES_MAX) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            Err(error) => return self.give_up(&path, &error.to_string()),
        };
        let Some(code) = self.checked(key, file) else {
            return self.give_up(&path, "it fails its integrity check");
        };
        // Mark the file as recently used. This only affects the eviction order.
        drop(File::open(&path).and_then(|file| file.set_modified(SystemTime::now())));
        Some(code)
    }

    /// Stores `code` under `key`.
    pub(crate) fn write(&self, key: &CacheKey, code: &[u8]) {
        let size = (MAGIC.len() + TAG_BYTES + code.len()) as u64;
        if size > CACHE_ENTRY_BYTES_MAX {
            return;
        }
        let tag = self.tag(key, code);
        if let Err(error) = write_private(&self.folder, &self.path(key), &[MAGIC, tag.as_ref(), code]) {
            tracing::warn!(folder = %self.folder.display(), %error, "could not cache a compiled component");
        }
        if let Err(error) = self.make_room() {
            tracing::warn!(folder = %self.folder.display(), %error, "old compiled components can't be removed");
        }
    }

    fn checked(&self, key: &CacheKey, mut file: Vec<u8>) -> Option<Vec<u8>> {
        let (magic, rest) = file.split_at_checked(MAGIC.len())?;
        let (tag, code) = rest.split_at_checked(TAG_BYTES)?;
        let is_ours = magic == MAGIC && hmac::verify(&self.key, &signed(key, code), tag).is_ok();
        is_ours.then(|| file.split_off(MAGIC.len() + TAG_BYTES))
    }

    fn tag(&self, key: &CacheKey, code: &[u8]) -> hmac::Tag {
        hmac::sign(&self.key, &signed(key, code))
    }

    fn give_up(&self, path: &Path, reason: &str) -> Option<Vec<u8>> {
        tracing::warn!(path = %path.display(), reason, "discarded a cached component");
        if let Err(error) = fs::remove_file(path) {
            tracing::warn!(path = %path.display(), %error, "it can't be removed");
        }
        None
    }

    fn path(&self, key: &CacheKey) -> PathBuf {
        self.folder.join(key.hex()).with_extension(EXTENSION)
    }

    fn make_room(&self) -> io::Result<()> {
        let mut files = files_with(&self.folder, EXTENSION)?;
        files.sort();
        let excess = files.len().saturating_sub(CACHE_ENTRIES_MAX);
        let mut result = Ok(());
        for (_, path) in &files[..excess] {
            result = result.and(remove(path));
        }
        result
    }
}

/// The input of the HMAC: the hashes of the compilation's inputs and of its output.
fn signed(key: &CacheKey, code: &[u8]) -> [u8; 64] {
    let mut both = [0; 64];
    both[..32].copy_from_slice(&key.0);
    both[32..].copy_from_slice(digest::digest(&digest::SHA256, code).as_ref());
    both
}

/// Reads a file that only this user can read or write. A link isn't followed.
fn read_private(path: &Path, max: u64) -> io::Result<Vec<u8>> {
    let file = OpenOptions::new().read(true).custom_flags(NO_FOLLOW).open(path)?;
    let metadata = file.metadata()?;
    let is_private = metadata.is_file() && metadata.permissions().mode() & 0o077 == 0;
    if !is_private || metadata.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, "it is open to other users"));
    }
    if metadata.len() > max {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it is too large"));
    }
    let mut bytes = Vec::with_capacity(metadata.len() as usize);
    file.take(max).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// `O_NOFOLLOW`.
const NO_FOLLOW: i32 = rustix::fs::OFlags::NOFOLLOW.bits() as i32;

/// The files with this extension, and their modification times. Another node may remove a file meanwhile.
fn files_with(folder: &Path, extension: &str) -> io::Result<Vec<(SystemTime, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|found| found == extension) {
            match fs::metadata(&path) {
                Ok(metadata) => files.push((metadata.modified()?, path)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(files)
}

/// Removes a file, which another node may have done.
fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Removes the temporary files that a crashed node left behind.
fn remove_unfinished(folder: &Path) -> io::Result<()> {
    for (written, path) in files_with(folder, UNFINISHED)? {
        // A time in the future is meaningless, because the clock was changed.
        if written.elapsed().unwrap_or(WRITING_MAX) >= WRITING_MAX {
            remove(&path)?;
        }
    }
    Ok(())
}

/// Writes a file that only this user can read, whole or not at all.
fn write_private(folder: &Path, path: &Path, parts: &[&[u8]]) -> io::Result<()> {
    write_beside(folder, parts, |beside| fs::rename(beside, path))
}

/// Writes a file that only this user can read, and has `place` give it its name.
fn write_beside(
    folder: &Path,
    parts: &[&[u8]],
    place: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let beside = folder.join(format!("{}.{UNFINISHED}", random_name()?));
    let mut options = OpenOptions::new();
    let written = options.write(true).create_new(true).mode(0o600).open(&beside).and_then(|mut file| {
        parts.iter().try_for_each(|part| file.write_all(part))?;
        file.sync_data()
    });
    let done = written.and_then(|()| place(&beside));
    if done.is_err() {
        drop(fs::remove_file(&beside));
    }
    done
}

fn random_name() -> io::Result<String> {
    let mut bytes = [0; 8];
    SystemRandom::new().fill(&mut bytes).map_err(|_| io::Error::other("no random bytes"))?;
    Ok(format!("{:016x}", u64::from_be_bytes(bytes)))
}

fn read_secret(path: &Path) -> io::Result<Vec<u8>> {
    let secret = read_private(path, KEY_BYTES as u64)?;
    if secret.len() == KEY_BYTES { Ok(secret) } else { Err(io::Error::other("it is not a valid key")) }
}

/// Makes a key, unless another node has just made one: then it is that.
fn new_secret(folder: &Path, path: &Path) -> Result<Vec<u8>, WasmError> {
    let mut secret = vec![0; KEY_BYTES];
    let filled = SystemRandom::new().fill(&mut secret).map_err(|_| io::Error::other("no random bytes"));
    let written = filled.and_then(|()| {
        write_beside(folder, &[&secret], |beside| {
            // A link never takes the place of a file, as a new name does.
            fs::hard_link(beside, path)?;
            fs::remove_file(beside)
        })
    });
    match written {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => read_secret(path),
        written => written.map(|()| secret),
    }
    .map_err(WasmError::file(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> CacheKey {
        let mut key = [0; 32];
        key[..8].copy_from_slice(&number.to_le_bytes());
        CacheKey(key)
    }

    #[test]
    fn those_used_longest_ago_make_room() {
        let folder = tempfile::tempdir().unwrap();
        let cache = Cache::open(folder.path()).unwrap();
        for number in 0..CACHE_ENTRIES_MAX {
            cache.write(&key(number), &[number as u8]);
            // Written in the order of their numbers, long ago.
            let time = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(number as u64);
            File::open(cache.path(&key(number))).and_then(|file| file.set_modified(time)).unwrap();
        }
        assert_eq!(cache.read(&key(0)), Some(vec![0]));
        cache.write(&key(1000), b"new");
        assert_eq!(cache.read(&key(1)), None, "used longest ago");
        assert_eq!(cache.read(&key(0)), Some(vec![0]), "used just now");
        assert_eq!(cache.read(&key(1000)), Some(b"new".to_vec()));
        let files = fs::read_dir(folder.path()).unwrap().count();
        assert_eq!(files, CACHE_ENTRIES_MAX + 1, "with the key");
    }

    #[test]
    fn a_file_that_cannot_be_removed_does_not_keep_the_others() {
        let folder = tempfile::tempdir().unwrap();
        let cache = Cache::open(folder.path()).unwrap();
        let stuck = cache.path(&key(1000));
        fs::create_dir(&stuck).unwrap();
        File::open(&stuck).and_then(|file| file.set_modified(SystemTime::UNIX_EPOCH)).unwrap();
        (0..CACHE_ENTRIES_MAX + 3).for_each(|number| cache.write(&key(number), b"code"));
        assert_eq!(files_with(folder.path(), EXTENSION).unwrap().len(), CACHE_ENTRIES_MAX + 1);
    }

    #[test]
    fn nodes_share_a_folder() {
        let folder = tempfile::tempdir().unwrap();
        let caches = std::thread::scope(|scope| {
            let open = || scope.spawn(|| Cache::open(folder.path()).unwrap());
            [open(), open(), open(), open()].map(|opened| opened.join().unwrap())
        });
        for (number, cache) in caches.iter().enumerate() {
            cache.write(&key(number), b"code");
        }
        for cache in &caches {
            for number in 0..caches.len() {
                assert_eq!(cache.read(&key(number)), Some(b"code".to_vec()), "by node {number}");
            }
        }
        let beside = folder.path().join("half.new");
        fs::write(&beside, b"half").unwrap();
        drop(Cache::open(folder.path()).unwrap());
        assert!(beside.exists(), "another node may be writing it");
        let long_ago = SystemTime::now() - 2 * WRITING_MAX;
        File::options().write(true).open(&beside).and_then(|file| file.set_modified(long_ago)).unwrap();
        drop(Cache::open(folder.path()).unwrap());
        assert!(!beside.exists(), "whoever wrote it has died");
    }

    #[test]
    fn a_new_key_is_made_when_there_is_none() {
        let folder = tempfile::tempdir().unwrap();
        Cache::open(folder.path()).unwrap().write(&key(1), b"code");
        assert_eq!(Cache::open(folder.path()).unwrap().read(&key(1)), Some(b"code".to_vec()));
        fs::remove_file(folder.path().join("key")).unwrap();
        assert_eq!(Cache::open(folder.path()).unwrap().read(&key(1)), None);
    }
}

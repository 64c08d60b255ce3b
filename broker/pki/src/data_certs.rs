//! The certificate files in a node's data directory.
//!
//! ```text
//!  certs/authority.pem   the CA's certificate
//!  certs/authority.key   its private key; only on nodes that may admit others      0600
//!  certs/node.pem        the node's certificate and private key, in one file       0600
//!  certs/front-rsa.pem   the same for clients that support only RSA                0600
//! ```
//!
//! Each file is written atomically, so after a crash it has its old or its new content. The node's certificate and key share
//! a file because they must change together. `authority.key` is written before `authority.pem`, whose presence means that
//! the CA exists.
//!
//! With a data key, the files with mode 0600 are encrypted ([`CertFolder`]).
//!
//! The files of an external PKI are wherever the configuration says. [`read_pem`] reads them, and nothing writes them.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use fleetline_seal::Sealer;
use fleetline_types::NodeId;
use parking_lot::Mutex;

use crate::authority::{authority_cluster, certificate_of_pem};
use crate::{AuthError, Authority, CertFolder, Role, TlsBundle};

const AUTHORITY: &str = "authority.pem";
pub(crate) const AUTHORITY_KEY: &str = "authority.key";
pub(crate) const NODE: &str = "node.pem";
pub(crate) const RSA: &str = "front-rsa.pem";
/// The maximum size of a certificate or key file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The certificates in a node's data directory.
#[derive(Debug)]
pub struct DataCerts {
    /// The node's certificate and key.
    pub bundle: TlsBundle,
    /// The CA with its key, on nodes that may admit others.
    pub authority: Option<Authority>,
}

impl DataCerts {
    /// Loads the certificates in `dir`. If there are none, creates a CA for `cluster` and a certificate for `node` and its
    /// `hosts`.
    ///
    /// # Errors
    /// If the files can't be read or written, don't match each other, or belong to another cluster or node.
    pub fn load_or_create(
        dir: impl Into<CertFolder>,
        cluster: &str,
        node: NodeId,
        hosts: &[String],
    ) -> Result<DataCerts, AuthError> {
        let dir = dir.into();
        if let Some(found) = Self::load(dir.clone(), cluster, node)? {
            return Ok(found);
        }
        let authority = match read(&dir.path().join(AUTHORITY), false, None)? {
            // The process crashed after writing the CA and before writing the node's certificate.
            Some(certificate) => {
                let key = dir.read_secret(AUTHORITY_KEY)?;
                let key = key.ok_or_else(|| AuthError::Incomplete(dir.path().join(AUTHORITY_KEY)))?;
                Authority::from_pem(&certificate, &key)?
            }
            None => Authority::create(cluster)?,
        };
        let bundle = authority.issue(&Role::Node(node), hosts)?;
        Self::store(dir, &bundle, Some(&authority))?;
        Ok(DataCerts { bundle, authority: Some(authority) })
    }

    /// The certificates in `dir`; `None` when the node has none yet.
    ///
    /// # Errors
    /// See [`DataCerts::load_or_create`].
    pub fn load(
        dir: impl Into<CertFolder>,
        cluster: &str,
        node: NodeId,
    ) -> Result<Option<DataCerts>, AuthError> {
        let dir = dir.into();
        let authority_path = dir.path().join(AUTHORITY);
        let own = dir.load_pair(NODE)?;
        let Some(authority_pem) = read(&authority_path, false, None)? else {
            return if own.is_some() { Err(AuthError::Incomplete(authority_path)) } else { Ok(None) };
        };
        let found = authority_cluster(&certificate_of_pem(&authority_pem)?)?;
        if found != cluster {
            return Err(AuthError::WrongCluster { found, expected: cluster.to_owned() });
        }
        let Some((certificate_pem, key_pem)) = own else { return Ok(None) };
        let bundle = TlsBundle { authority_pem, certificate_pem, key_pem };
        bundle.check(cluster, &Role::Node(node))?;
        let authority = match dir.read_secret(AUTHORITY_KEY)? {
            Some(key) => Some(Authority::from_pem(&bundle.authority_pem, &key)?),
            None => None,
        };
        Ok(Some(DataCerts { bundle, authority }))
    }

    /// Writes the certificates of a node that has joined or renewed its certificate. If `authority` is `None`, a stored CA
    /// key is kept as long as it belongs to the first trusted CA.
    ///
    /// # Errors
    /// When a file can't be written.
    pub fn store(
        dir: impl Into<CertFolder>,
        bundle: &TlsBundle,
        authority: Option<&Authority>,
    ) -> Result<(), AuthError> {
        let dir = dir.into();
        create_folder(dir.path())?;
        if let Some(authority) = authority {
            dir.write_secret(AUTHORITY_KEY, &authority.key_pem())?;
        } else {
            let path = dir.path().join(AUTHORITY_KEY);
            let stale = dir
                .read_secret(AUTHORITY_KEY)?
                .is_some_and(|key| Authority::from_pem(&bundle.authority_pem, &key).is_err());
            if stale {
                // Remove the key before writing the CA. A directory without a key is valid, but one with the wrong key
                // isn't.
                fs::remove_file(&path).map_err(|source| AuthError::File { path, source })?;
            }
        }
        write(&dir.path().join(AUTHORITY), bundle.authority_pem.as_bytes(), 0o644)?;
        dir.store_pair(NODE, &bundle.certificate_pem, &bundle.key_pem)
    }
}

/// The PEM sections with this label, as they are.
pub(crate) fn sections(pem: &str, label: &str) -> String {
    let begin = format!("-----BEGIN {label}-----");
    let end = format!("-----END {label}-----");
    let mut found = String::new();
    let mut inside = false;
    for line in pem.lines() {
        inside |= line.trim() == begin;
        if inside {
            found.push_str(line);
            found.push('\n');
        }
        inside &= line.trim() != end;
    }
    found
}

/// Reads a file of an external PKI, in any common encoding. A secret that everybody can read causes only a warning, because
/// Docker and Kubernetes mount secrets that way.
///
/// # Errors
/// When it can't be read, is too large, or holds a key with a passphrase.
pub fn read_pem(path: &Path, secret: bool) -> Result<String, AuthError> {
    let at = |source| AuthError::File { path: path.to_owned(), source };
    let found = match read_masked(path, if secret { 0o007 } else { 0 }, None) {
        Err(AuthError::KeyExposed { mode, .. }) => {
            // The files are read again every half minute.
            static WARNED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
            if WARNED.lock().insert(path.to_owned()) {
                let mode = format!("{mode:03o}");
                tracing::warn!(path = %path.display(), mode, "other users of this machine may read this key");
            }
            read_masked(path, 0, None)
        }
        found => found,
    };
    let text = found?.ok_or_else(|| at(ErrorKind::NotFound.into()))?;
    if secret {
        fleetline_saved::check_not_encrypted(&text)
            .map_err(|error| at(io::Error::new(ErrorKind::InvalidData, error)))?;
    }
    Ok(text)
}

/// Reads a file in the data directory. Group access is allowed, because Kubernetes grants it on all files at each start.
pub(crate) fn read(path: &Path, secret: bool, sealer: Option<&Sealer>) -> Result<Option<String>, AuthError> {
    match read_masked(path, if secret { 0o077 } else { 0 }, sealer) {
        Err(AuthError::KeyExposed { mode, .. }) => {
            let is_closed = fs::set_permissions(path, fs::Permissions::from_mode(mode & 0o700)).is_ok();
            let mode = format!("{mode:03o}");
            tracing::warn!(path = %path.display(), mode, is_closed, "other users of this machine could read this key");
            read_masked(path, 0, sealer)
        }
        found => found,
    }
}

/// Reads and decrypts a file. Fails if its mode has any bit of `forbidden`.
fn read_masked(path: &Path, forbidden: u32, sealer: Option<&Sealer>) -> Result<Option<String>, AuthError> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(AuthError::File { path: path.to_owned(), source }),
    };
    let at = |source| AuthError::File { path: path.to_owned(), source };
    let mode = file.metadata().map_err(at)?.permissions().mode() & 0o777;
    if mode & forbidden != 0 {
        return Err(AuthError::KeyExposed { path: path.to_owned(), mode });
    }
    let mut bytes = Vec::new();
    let count = (&file).take(FILE_BYTES_MAX).read_to_end(&mut bytes).map_err(at)?;
    let wrong = |what: String| at(io::Error::new(ErrorKind::InvalidData, what));
    if count as u64 == FILE_BYTES_MAX {
        return Err(wrong("too large for a certificate".to_owned()));
    }
    if let (true, Some(sealer)) = (Sealer::is_sealed(&bytes), sealer) {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        let opened = sealer.open(name, &bytes);
        bytes = opened.ok_or_else(|| wrong("it is encrypted, and damaged".to_owned()))?.into();
    }
    fleetline_saved::text(&bytes).map(Some).map_err(wrong)
}

pub(crate) fn write(path: &Path, bytes: &[u8], mode: u32) -> Result<(), AuthError> {
    let at = |source| AuthError::File { path: path.to_owned(), source };
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let temporary = PathBuf::from(temporary);
    // A file that a crash left behind may have another mode.
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(at(error)),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary).map_err(at)?;
    file.write_all(bytes).and_then(|()| file.sync_all()).map_err(at)?;
    fs::rename(&temporary, path).map_err(at)?;
    let parent = path.parent().unwrap_or(Path::new("."));
    File::open(parent).and_then(|dir| dir.sync_all()).map_err(at)
}

fn create_folder(dir: &Path) -> Result<(), AuthError> {
    let at = |source| AuthError::File { path: dir.to_owned(), source };
    fs::create_dir_all(dir).map_err(at)?;
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent).and_then(|dir| dir.sync_all()).map_err(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE_1: NodeId = NodeId(1);

    fn folder() -> (tempfile::TempDir, PathBuf) {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("certs");
        (root, dir)
    }

    fn mode_of(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    /// Created files load unchanged, and only their owner can read the keys.
    #[test]
    fn created_once() {
        let (_root, dir) = folder();
        assert!(DataCerts::load(&dir, "plant", NODE_1).unwrap().is_none());
        let made = DataCerts::load_or_create(&dir, "plant", NODE_1, &["hub.example".into()]).unwrap();
        let found = DataCerts::load_or_create(&dir, "plant", NODE_1, &[]).unwrap();
        assert_eq!(made.bundle, found.bundle);
        assert_eq!(found.authority.unwrap().key_pem(), made.authority.unwrap().key_pem());
        assert_eq!((mode_of(&dir.join(NODE)), mode_of(&dir.join(AUTHORITY_KEY))), (0o600, 0o600));
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 3, "no temporary file is left");
    }

    /// After a crash at any point, the next start completes the files, with a single CA.
    #[test]
    fn crash_between_files() {
        let (_root, dir) = folder();
        let made = DataCerts::load_or_create(&dir, "plant", NODE_1, &[]).unwrap();
        fs::write(dir.join("node.pem.new"), "half").unwrap();
        fs::remove_file(dir.join(NODE)).unwrap();
        let mended = DataCerts::load_or_create(&dir, "plant", NODE_1, &[]).unwrap();
        assert_eq!(mended.bundle.authority_pem, made.bundle.authority_pem);
        // Only the CA's key was written. It has signed nothing yet, so a new CA is created.
        fs::remove_file(dir.join(NODE)).unwrap();
        fs::remove_file(dir.join(AUTHORITY)).unwrap();
        let fresh = DataCerts::load_or_create(&dir, "plant", NODE_1, &[]).unwrap();
        assert_ne!(fresh.bundle.authority_pem, made.bundle.authority_pem);
    }

    /// Keys of an external PKI may be saved on Windows, or be readable by everybody.
    #[test]
    fn own_pki() {
        let (_root, dir) = folder();
        fs::create_dir(&dir).unwrap();
        let path = dir.join("tls.key");
        fs::write(&path, "\u{feff}-----BEGIN PRIVATE KEY-----\r\n").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        assert_eq!(read_pem(&path, true).unwrap(), "-----BEGIN PRIVATE KEY-----\r\n");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o444)).unwrap();
        assert!(read_pem(&path, true).is_ok(), "secrets are mounted with this mode");
        let encrypted = path.with_extension("encrypted");
        fs::write(&encrypted, "-----BEGIN ENCRYPTED PRIVATE KEY-----\n").unwrap();
        assert!(read_pem(&encrypted, true).unwrap_err().to_string().contains("is encrypted"));
    }

    /// Files of another cluster or node, mixed and damaged files are refused.
    #[test]
    fn refused() {
        let (_root, dir) = folder();
        DataCerts::load_or_create(&dir, "plant", NODE_1, &[]).unwrap();
        let load = || DataCerts::load(&dir, "plant", NODE_1);
        assert!(matches!(DataCerts::load(&dir, "other", NODE_1), Err(AuthError::WrongCluster { .. })));
        assert!(matches!(DataCerts::load(&dir, "plant", NodeId(2)), Err(AuthError::WrongRole { .. })));
        let node = dir.join(NODE);
        fs::set_permissions(&node, fs::Permissions::from_mode(0o660)).unwrap();
        assert!(load().unwrap().is_some(), "a volume's modes may be those of its mount");
        assert_eq!(mode_of(&node), 0o600, "closed again");

        let (_other_root, other_dir) = folder();
        DataCerts::load_or_create(&other_dir, "plant", NODE_1, &[]).unwrap();
        fs::copy(other_dir.join(AUTHORITY_KEY), dir.join(AUTHORITY_KEY)).unwrap();
        assert!(matches!(load(), Err(AuthError::KeyMismatch("authority"))));
        fs::remove_file(dir.join(AUTHORITY_KEY)).unwrap();
        assert!(load().unwrap().unwrap().authority.is_none(), "a node without the authority's key");

        let own = fs::read_to_string(&node).unwrap();
        let theirs = fs::read_to_string(other_dir.join(NODE)).unwrap();
        let mixed = sections(&own, "CERTIFICATE") + &sections(&theirs, "PRIVATE KEY");
        for (text, what) in [(mixed, "mixed"), (String::new(), "empty"), (own[..own.len() / 2].into(), "cut")]
        {
            fs::write(&node, text).unwrap();
            assert!(load().is_err(), "{what}");
        }
        fs::remove_file(dir.join(AUTHORITY)).unwrap();
        assert!(matches!(load(), Err(AuthError::Incomplete(_))));
    }

    /// A renewed certificate replaces certificate and key together and keeps the CA's key.
    #[test]
    fn renewal() {
        let (_root, dir) = folder();
        let made = DataCerts::load_or_create(&dir, "plant", NODE_1, &[]).unwrap();
        let renewed = made.authority.unwrap().issue(&Role::Node(NODE_1), &[]).unwrap();
        DataCerts::store(&dir, &renewed, None).unwrap();
        let found = DataCerts::load(&dir, "plant", NODE_1).unwrap().unwrap();
        assert_eq!(found.bundle, renewed);
        assert!(found.authority.is_some());
    }
}

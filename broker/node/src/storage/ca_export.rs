//! The option `ca_export`: a copy of the CA certificate for other users and containers.
//!
//! An empty path means that the option isn't set. Readers never see a partial file. Nothing is synced to disk, because each
//! start writes the file again.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::error::NodeError;

/// Checks at the start that the file can be written.
pub(crate) fn check(path: &Path) -> Result<(), NodeError> {
    with_temporary(path, "", |temporary| {
        if path.is_dir() { Err(io::ErrorKind::IsADirectory.into()) } else { fs::remove_file(temporary) }
    })
}

/// Replaces the file.
pub(crate) fn write(path: &Path, pem: &str) -> Result<(), NodeError> {
    with_temporary(path, pem, |temporary| fs::rename(temporary, path))
}

fn with_temporary(
    path: &Path,
    text: &str,
    finish: impl Fn(&Path) -> io::Result<()>,
) -> Result<(), NodeError> {
    if path.as_os_str().is_empty() {
        return Ok(());
    }
    // Several nodes may share the volume.
    let mut temporary = PathBuf::from(path);
    temporary.as_mut_os_string().push(format!(".{:016x}.tmp", rand::random::<u64>()));
    let write = || {
        temporary.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(&temporary, text)?;
        fs::set_permissions(&temporary, fs::Permissions::from_mode(0o644))?;
        finish(&temporary)
    };
    write().map_err(|error| {
        let _may_not_exist = fs::remove_file(&temporary);
        NodeError::Config(format!(
            "ca_export = {}: {error}; name a file in a directory that user {} may write",
            path.display(),
            rustix::process::getuid().as_raw()
        ))
    })
}

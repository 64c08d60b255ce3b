//! The default directories of a packaged installation, which commands use when no directory is given.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The data directory of the packaged service (`packaging/fleetline.toml`).
const DATA: &str = "/var/lib/fleetline";

/// Returns `own`. If that does not exist but the service's data directory does, returns the subdirectory `name`
/// there.
pub(crate) fn folder(name: &str, own: &str) -> PathBuf {
    choose(Path::new(DATA), name, own.into())
}

fn choose(data: &Path, name: &str, own: PathBuf) -> PathBuf {
    // A directory that the user may not read counts as existing, so that using it reports the permission error.
    let is_there = |path: &Path| !path.metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound);
    if !is_there(&own) && is_there(data) { data.join(name) } else { own }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Files in the current directory take precedence over the service's.
    #[test]
    fn own_folder_first() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("data");
        let own = folder.path().join("own");
        assert_eq!(choose(&data, "client", own.clone()), own);
        std::fs::create_dir(&data).unwrap();
        assert_eq!(choose(&data, "client", own.clone()), data.join("client"));
        std::fs::create_dir(&own).unwrap();
        assert_eq!(choose(&data, "client", own.clone()), own);
    }
}

//! Makes workers trust the hub's CA, so that a function can call its own hub with a service SDK.
//!
//! The files lie next to the launchers, where every worker can read them, and environment variables name them. An
//! app's own setting of such a variable takes precedence. Most runtimes read the files only when they start.

use std::fs;
use std::io;
use std::path::Path;

use crate::launchers::write_file;

/// The hub's CAs.
const HUB: &str = "hub-ca.pem";
/// The machine's CAs and the hub's CAs, for variables that replace a runtime's default list.
const BUNDLE: &str = "ca-bundle.pem";
const VARIABLES: [(&str, &str); 4] = [
    // Read by the Java launcher, and by apps whose library needs a path.
    ("FLEETLINE_HUB_CA_FILE", HUB),
    ("NODE_EXTRA_CA_CERTS", HUB),
    ("REQUESTS_CA_BUNDLE", BUNDLE),
    // OpenSSL, and therefore Python and .NET, and also Go.
    ("SSL_CERT_FILE", BUNDLE),
];
/// Where Debian, Red Hat, SUSE and Alpine keep the machine's CAs.
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Writes the files whose contents have changed. This call blocks.
pub(crate) fn write(launchers: &Path, authority_pem: &str) -> io::Result<()> {
    let system = SYSTEM_BUNDLES.iter().find_map(|path| fs::read(path).ok());
    write_files(launchers, authority_pem.as_bytes(), system.as_deref())
}

fn write_files(launchers: &Path, hub: &[u8], system: Option<&[u8]>) -> io::Result<()> {
    let replace = |name: &str, content: &[u8]| {
        if fs::read(launchers.join(name)).is_ok_and(|found| found == content) {
            return Ok(());
        }
        // A worker may be reading the file.
        write_file(launchers, "ca.new", content)?;
        fs::rename(launchers.join("ca.new"), launchers.join(name))
    };
    replace(HUB, hub)?;
    // A bundle with only the hub's CAs would hide the public CAs that an app's libraries bring along.
    system.map_or(Ok(()), |system| replace(BUNDLE, &[system, hub].join(&b'\n')))
}

/// The environment variables for the files that exist.
pub(crate) fn variables(launchers: &Path) -> Vec<(&'static str, String)> {
    let files = VARIABLES.iter().map(|(name, file)| (*name, launchers.join(file)));
    files.filter(|(_, path)| path.is_file()).map(|(name, path)| (name, path.display().to_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_public_authorities_stay_trusted() {
        let folder = tempfile::tempdir().unwrap();
        let trusted = |name: &str| {
            let (_, path) = variables(folder.path()).into_iter().find(|(found, _)| *found == name)?;
            Some(fs::read_to_string(path).unwrap())
        };
        write_files(folder.path(), b"old", None).unwrap();
        assert_eq!(trusted("NODE_EXTRA_CA_CERTS").unwrap(), "old");
        assert_eq!(trusted("REQUESTS_CA_BUNDLE"), None);
        write_files(folder.path(), b"new", Some(b"public")).unwrap();
        assert_eq!(trusted("NODE_EXTRA_CA_CERTS").unwrap(), "new");
        assert_eq!(trusted("REQUESTS_CA_BUNDLE").unwrap(), "public\nnew");
    }
}

//! The launchers, which are embedded in this binary. A node writes the scripts for Python and Node to disk to run
//! them. The Java launcher is compiled when the workers are installed.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use fleetline_worker::rpc::{DESCRIPTOR, PROTO};

macro_rules! files {
    ($($path:literal),* $(,)?) => {
        [$(($path, include_str!(concat!("../launchers/", $path)))),*]
    };
}

const FILES: [(&str, &str); 24] = files![
    "python/worker.py",
    "python/fleetline_worker/__init__.py",
    "python/fleetline_worker/calls.py",
    "python/fleetline_worker/engine.py",
    "python/fleetline_worker/frameworks.py",
    "python/fleetline_worker/index.py",
    "python/fleetline_worker/link.py",
    "python/fleetline_worker/logs.py",
    "python/fleetline_worker/messages.py",
    "python/fleetline_worker/moments.py",
    "python/fleetline_worker/network.py",
    "python/fleetline_worker/official.py",
    "python/fleetline_worker/own.py",
    "python/fleetline_worker/values.py",
    "python/fleetline_worker/web.py",
    "node/worker.js",
    "node/app.js",
    "node/core.js",
    "node/durable.js",
    "node/link.js",
    "node/network.js",
    "node/package.json",
    "node/resolve.mjs",
    "node/v3.js",
];

const JAVA_FILES: [(&str, &str); 14] = files![
    "java/App.java",
    "java/AppJar.java",
    "java/FunctionMethod.java",
    "java/HttpRequest.java",
    "java/HttpResponse.java",
    "java/Invocation.java",
    "java/InvocationLogger.java",
    "java/Link.java",
    "java/Main.java",
    "java/NetworkAgent.java",
    "java/NetworkFilter.java",
    "java/TrustStore.java",
    "java/Values.java",
    "java/pom.xml",
];

/// Writes the files from which `setup.sh` builds the Java launcher below `folder`, and returns their directory.
///
/// # Errors
/// If a file can't be written.
pub fn write_java_sources(folder: &Path) -> io::Result<PathBuf> {
    for (path, content) in &JAVA_FILES {
        write_file(folder, path, content.as_bytes())?;
    }
    write_file(folder, "java/worker.proto", PROTO.as_bytes())?;
    Ok(folder.join("java"))
}

/// Writes the scripts and the protocol's definition below `folder`, readable for every user.
pub(crate) fn write(folder: &Path) -> io::Result<()> {
    for (path, content) in &FILES {
        write_file(folder, path, content.as_bytes())?;
    }
    write_file(folder, "python/worker.descriptor", DESCRIPTOR)?;
    write_file(folder, "node/worker.proto", PROTO.as_bytes())
}

/// Writes a file below `folder` that every user can read.
pub(crate) fn write_file(folder: &Path, path: &str, content: &[u8]) -> io::Result<()> {
    let whole = folder.join(path);
    if let Some(parent) = whole.parent() {
        fs::create_dir_all(parent)?;
        for step in parent.ancestors().take_while(|step| *step != folder) {
            fs::set_permissions(step, fs::Permissions::from_mode(0o755))?;
        }
    }
    fs::write(&whole, content)?;
    fs::set_permissions(&whole, fs::Permissions::from_mode(0o644))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A launcher file that isn't in the lists would be missing on every node.
    #[test]
    fn every_launcher_is_embedded() {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("launchers");
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../.ci/files");
        let listed = std::process::Command::new("bash").arg(script).arg(source).output().unwrap();
        assert!(listed.status.success(), "{listed:?}");
        let found: Vec<&str> = str::from_utf8(&listed.stdout).unwrap().lines().collect();
        let mut embedded: Vec<_> =
            FILES.iter().chain(&JAVA_FILES).map(|(path, _)| (*path).to_owned()).collect();
        embedded.sort();
        assert_eq!(embedded, found);
    }
}

//! Finds the binary under test, and builds it for a plain `cargo test`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::{env, io};

/// The `fleetline` binary: `FLEETLINE_BIN` when set, else the binary beside the running program.
///
/// Under a plain `cargo test -p CRATE`, the first call builds the binary and the client's examples.
///
/// # Errors
/// When the build fails, or there is no binary.
pub fn fleetline_binary() -> io::Result<PathBuf> {
    static BUILT: OnceLock<Result<(), String>> = OnceLock::new();
    if let Some(path) = env::var_os("FLEETLINE_BIN") {
        return Ok(path.into());
    }
    let program = env::current_exe()?;
    BUILT.get_or_init(|| build_for(&program)).clone().map_err(io::Error::other)?;
    let profile = program.ancestors().find(|dir| dir.join("fleetline").is_file());
    profile.map(|dir| dir.join("fleetline")).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::NotFound,
            "no fleetline binary beside the test; run `cargo build -p fleetline` first",
        )
    })
}

/// Builds in the target directory and profile of `program`, if it is a test that cargo has started.
fn build_for(program: &Path) -> Result<(), String> {
    // Only `.ci/cargo` and `--workspace` enable this feature here. They provide the binary, and a build with other features
    // would replace it.
    if fleetline_types::zoo::ENABLED {
        return Ok(());
    }
    // A test program is TARGET/PROFILE/build/PACKAGE/HASH/out/NAME.
    let profile = program.ancestors().nth(4).filter(|dir| dir.ends_with("build")).and_then(Path::parent);
    let place = profile.and_then(|dir| Some((dir.parent()?, dir.file_name()?)));
    let (Some(cargo), Some((target, profile))) = (env::var_os("CARGO"), place) else { return Ok(()) };

    let mut build = Command::new(cargo);
    build.args(["build", "-p", "fleetline", "-p", "fleetline-client", "--bins", "--examples"]);
    build.args(["--features", "fleetline-client/rest", "--target-dir"]).arg(target);
    if profile != "debug" {
        build.arg("--profile").arg(profile);
    }
    // These describe the test's package. The build script of ring watches them, so cargo would compile most crates again.
    for (name, _) in env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|start| name.to_string_lossy().starts_with(start)) {
            build.env_remove(name);
        }
    }
    match build.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("cargo can't build the fleetline binary ({status}); see its output above")),
        Err(error) => Err(format!("cargo can't be started to build the fleetline binary: {error}")),
    }
}

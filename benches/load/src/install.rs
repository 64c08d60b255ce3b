//! Peers from Debian, npm and PyPI, installed on first use.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Outcome;

/// The program of this name; `how` says how to get it.
///
/// # Errors
/// When it isn't on the PATH.
pub fn on_path(name: &str, how: &str) -> Outcome<PathBuf> {
    let folders = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&folders).map(|folder| folder.join(name)).find(|path| path.is_file());
    found.ok_or_else(|| format!("{name} is not on the PATH: {how}").into())
}

/// The program at `path`, from that package when it is missing (as root only).
///
/// # Errors
/// When it can't be installed.
pub fn debian(package: &str, path: &'static str) -> Outcome<PathBuf> {
    let path = Path::new(path);
    if !path.is_file() {
        eprintln!("installing {package} …");
        // The package must not start its service: the policy file forbids it for the time of the install.
        let script = "set -e; policy=/usr/sbin/policy-rc.d; made=0; \
            if [ ! -e $policy ]; then printf '#!/bin/sh\\nexit 101\\n' > $policy; chmod +x $policy; made=1; fi; \
            export DEBIAN_FRONTEND=noninteractive; install=\"apt-get install -y --no-install-recommends $0\"; \
            { $install || { apt-get update && $install; }; } >/dev/null || code=$?; \
            if [ $made = 1 ]; then rm -f $policy; fi; exit ${code:-0}";
        let output = Command::new("bash").args(["-c", script, package]).output()?;
        if !output.status.success() {
            return Err(format!("{package}: {}", String::from_utf8_lossy(&output.stderr).trim()).into());
        }
    }
    if path.is_file() {
        Ok(path.to_owned())
    } else {
        Err(format!("{package} brought no {}", path.display()).into())
    }
}

/// Installs npm packages into the directory `name` beside the build, and returns that directory.
///
/// # Errors
/// When they can't be installed.
pub fn npm(name: &str, packages: &[&str]) -> Outcome<PathBuf> {
    let folder = std::env::current_exe()?.with_file_name(format!("../{name}"));
    std::fs::create_dir_all(&folder)?;
    let folder = folder.canonicalize()?;
    let stamp = folder.join("installed");
    let wanted = packages.join(" ");
    if std::fs::read_to_string(&stamp).is_ok_and(|installed| installed == wanted) {
        return Ok(folder);
    }
    eprintln!("installing {wanted} …");
    std::fs::write(folder.join("package.json"), "{\"private\":true}")?;
    let npm = Command::new("npm")
        .args(["install", "--silent", "--no-audit", "--no-fund", "--ignore-scripts", "--save-exact"])
        .args(packages)
        .current_dir(&folder)
        .output()
        .map_err(|error| format!("npm: {error}"))?;
    if !npm.status.success() {
        return Err(format!("npm: {}", String::from_utf8_lossy(&npm.stderr).trim()).into());
    }
    std::fs::write(stamp, wanted)?;
    Ok(folder)
}

/// Installs a Python package into a virtual environment beside the build, and returns the directory of its programs.
///
/// # Errors
/// When it can't be installed.
pub fn pip(package: &str) -> Outcome<PathBuf> {
    let venv = std::env::current_exe()?.with_file_name("../bench-venv");
    let stamp = venv.join(format!("installed-{package}"));
    if stamp.is_file() {
        return Ok(venv.join("bin"));
    }
    eprintln!("installing {package} …");
    let quiet = |program: &Path, arguments: &[&str]| -> Outcome<()> {
        let output = Command::new(program).args(arguments).output()?;
        if output.status.success() {
            Ok(())
        } else {
            Err(format!("{}: {}", program.display(), String::from_utf8_lossy(&output.stderr)).into())
        }
    };
    quiet(Path::new("python3"), &["-m", "venv", &venv.display().to_string()])?;
    quiet(&venv.join("bin/pip"), &["install", "--quiet", package])?;
    std::fs::write(stamp, "")?;
    Ok(venv.join("bin"))
}

//! Installs workers and compiles function apps, with the scripts of the checkout that this program was built in.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::apps::{Job, Kind};
use crate::Outcome;

/// Installs the packages of a worker, unless they are current. Returns the node's options for that worker.
///
/// # Errors
/// When a tool or a package is missing.
pub fn install_worker(kind: Kind) -> Outcome<Vec<String>> {
    let language = match kind {
        Kind::Wasm => return Ok(Vec::new()),
        Kind::Python => Some("python"),
        Kind::Node => Some("node"),
        Kind::Java => Some("java"),
        // These apps contain their worker.
        Kind::CSharp | Kind::Go => None,
    };
    let folder = target()?.join("workers");
    std::fs::create_dir_all(&folder)?;
    if let Some(language) = language {
        run(script("broker/services/workers/setup.sh")?.arg(&folder).env("WORKER_LANGUAGES", language))?;
    }
    Ok(vec!["--workers".to_owned(), folder.display().to_string()])
}

/// Adds the compiled code to an app that `apps::write` has written. Returns a variable that the node needs to run it.
///
/// # Errors
/// When the compiler is missing or fails.
pub fn compile(folder: &Path, kind: Kind, job: Job) -> Outcome<Option<(&'static str, OsString)>> {
    let language = match kind {
        Kind::Wasm | Kind::Python | Kind::Node => return Ok(None),
        Kind::CSharp => "csharp",
        Kind::Java => "java",
        Kind::Go => "go",
    };
    let mut build = script("benches/load/src/live/apps/build.sh")?;
    let printed = run(build.arg(language).arg(folder).arg(job.function()?))?;
    Ok((kind == Kind::CSharp).then(|| ("DOTNET_ROOT", printed.trim().into())))
}

fn target() -> Outcome<PathBuf> {
    Ok(std::env::current_exe()?.with_file_name("..").canonicalize()?)
}

fn script(path: &str) -> Outcome<Command> {
    Ok(Command::new(target()?.join("..").join(path)))
}

/// Returns the command's standard output.
fn run(command: &mut Command) -> Outcome<String> {
    let name = Path::new(command.get_program()).display().to_string();
    let output = command.output().map_err(|error| format!("{name}: {error}"))?;
    if output.status.success() {
        Ok(String::from_utf8(output.stdout)?)
    } else {
        Err(format!("{name}: {}", String::from_utf8_lossy(&output.stderr).trim()).into())
    }
}

//! `fleetline functions workers install`: installs the Python, Node and Java workers on a machine without a checkout.
//!
//! The binary embeds the script that a checkout uses, so the packages and their versions are listed in one place.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use fleetline_cli::{CliError, InstallArgs, output};
use fleetline_workers::{AppFolder, Language};
use tokio::process::Command;

const SETUP: &str = include_str!("../../services/workers/setup.sh");

/// Runs the script, which prints its progress.
pub async fn install(args: &InstallArgs) -> Result<(), CliError> {
    let folder = std::path::absolute(&args.folder)?;
    run_script(&folder, Vec::new(), output::for_child(io::stdout())).await?;
    output::print(&format!(
        "The workers are installed in {0}. To use them: `fleetline serve --workers {0}`",
        folder.display()
    ));
    Ok(())
}

/// The language as the app's files show it. The node decides again when it loads the app, and explains a failure.
pub fn language_of(folder: &Path) -> Option<Language> {
    let (settings, host_json) = Default::default();
    Language::of(&AppFolder { root: folder.to_owned(), settings, host_json }).ok()
}

/// Whether apps in a language need an installed worker.
pub fn has_worker(language: &Language) -> bool {
    matches!(language, Language::Python | Language::Node | Language::Java)
}

/// Installs or updates the worker of one language. It gets the version of `python`, unless the variable `PYTHON` is set.
pub async fn install_language(
    folder: &Path,
    language: Language,
    python: Option<PathBuf>,
    progress: Stdio,
) -> Result<(), CliError> {
    let mut variables = vec![("WORKER_LANGUAGES", OsString::from(language.name()))];
    let python = python.filter(|_| fleetline_saved::variable("PYTHON").is_none());
    variables.extend(python.map(|python| ("PYTHON", python.into_os_string())));
    run_script(folder, variables, progress).await
}

async fn run_script(
    folder: &Path,
    variables: Vec<(&str, OsString)>,
    progress: Stdio,
) -> Result<(), CliError> {
    // Checked first, because the directory may not be writable in an image without a shell.
    Command::new("bash").args(["-c", ":"]).status().await.map_err(|error| no_shell(&error))?;
    let sources = folder.join(".fleetline-sources");
    let java = fleetline_workers::write_java_sources(&sources)
        .map_err(|error| CliError::Failed(format!("can't write to {}: {error}", folder.display())))?;
    let installed = Command::new("bash")
        .args(["-c", SETUP, "setup"])
        .arg(folder)
        .arg(java)
        .envs(variables)
        .stdout(progress)
        .stderr(output::for_child(io::stderr()))
        .status()
        .await;
    std::fs::remove_dir_all(&sources)?;
    if !installed?.success() {
        return Err(CliError::Failed(format!(
            "{} is not complete\nhint: each language needs its tools and its package registry. Fix the errors above and run \
             this again, or choose languages, for example with WORKER_LANGUAGES=python,node",
            folder.display()
        )));
    }
    Ok(())
}

fn no_shell(error: &io::Error) -> CliError {
    CliError::Failed(format!(
        "bash can't be run: {error}\nhint: the small container image has no shell and no language runtimes. Use the image \
         built from packaging/Containerfile, which includes the Python and Node workers"
    ))
}

//! The language workers of a development hub that runs without `--workers`.
//!
//! They are in its data directory. `functions deploy` installs them there when an app needs them, so a start downloads nothing.

use std::path::Path;
use std::process::Stdio;

use fleetline_cli::{ContextArgs, output};
use fleetline_config::NodeConfig;

use crate::workers_install;

/// Their directory in the data directory.
pub const FOLDER: &str = "development-workers";

/// Creates the default directory of workers if a started node uses it. That tells [`install`] to fill it.
pub fn create_folder(config: &NodeConfig) {
    if config.development
        && config.workers.ends_with(FOLDER)
        && let Err(error) = std::fs::create_dir_all(&config.workers)
    {
        tracing::warn!(%error, "the directory for language workers can't be created");
    }
}

/// Installs or updates the worker for an app, if the context belongs to a development hub that runs without `--workers`.
pub async fn install(context: &ContextArgs, app: &Path) {
    let Ok(folder) = context.context.with_file_name(FOLDER).canonicalize() else { return };
    let Some(language) = workers_install::language_of(app).filter(workers_install::has_worker) else {
        return;
    };
    if !folder.join(language.name()).exists() {
        output::progress(format!("installing the {} worker into {}", language.name(), folder.display()));
    }
    // The hub may have a usable worker, and otherwise refuses the app.
    if let Err(error) = workers_install::install_language(&folder, language, None, Stdio::null()).await {
        output::progress(format!("warning: {error}"));
    }
}

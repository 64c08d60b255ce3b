//! `fleetline dev`: runs a hub for development.
//!
//! It is `serve` with other defaults (`broker/config`) and publicly known keys (`broker/node`). Without `--workers`, its language
//! workers are in the data directory. `functions deploy` installs them there when an app needs them, so a start downloads nothing.

use std::net::IpAddr;
use std::path::Path;
use std::process::Stdio;

use clap::Args;
use fleetline_cli::{CliError, ContextArgs, output};
use fleetline_config::NodeConfig;

use crate::serve::{self, ServeArgs};
use crate::{empty_values, free_ports, functions_start, workers_install};

/// The flags of `serve` that make no sense for a development hub.
const HIDDEN_FLAGS: [&str; 6] = ["join", "seeds", "cluster_key", "zone", "replicas", "mqtt_open"];
/// The default of `--workers`, in the data directory.
const WORKERS_FOLDER: &str = "development-workers";

/// The flags of `fleetline dev`.
#[derive(Args, Debug)]
#[command(mut_args = hide_cluster_flag)]
pub struct DevArgs {
    /// The IP address to listen on. Anyone who reaches it controls the hub and can run code on this machine. Default:
    /// 127.0.0.1, or all interfaces in the container images.
    #[arg(long, value_name = "IP")]
    bind: Option<IpAddr>,
    #[command(flatten)]
    node: ServeArgs,
}

fn hide_cluster_flag(flag: clap::Arg) -> clap::Arg {
    let is_hidden = HIDDEN_FLAGS.contains(&flag.get_id().as_str());
    flag.hide(is_hidden)
}

/// Runs the hub until it is told to stop.
pub async fn run(DevArgs { bind, node }: DevArgs) -> Result<(), CliError> {
    if empty_values::join_token(&node, fleetline_saved::variable) != Ok(None) {
        return Err(CliError::Usage(
            "a development hub can't join a cluster\nhint: use `fleetline serve`, or remove --join, FLEETLINE_JOIN and \
             FLEETLINE_JOIN_FILE"
                .to_owned(),
        ));
    }
    let mut config = node.to_config_with(|config, given| config.use_for_development(given, bind))?;
    free_ports::fall_back_for_https(&mut config);
    if config.workers.as_os_str().is_empty() {
        config.workers = std::path::absolute(config.data.join(WORKERS_FOLDER))?;
    }
    serve::run_node(node, config).await
}

/// Creates the default directory of workers if a started node uses it. That tells [`install_worker`] to fill it.
pub fn create_workers_folder(config: &NodeConfig) {
    if config.development
        && config.workers.ends_with(WORKERS_FOLDER)
        && let Err(error) = std::fs::create_dir_all(&config.workers)
    {
        tracing::warn!(%error, "the directory for language workers can't be created");
    }
}

/// Installs or updates the worker for an app, if the context belongs to a development hub that runs without `--workers`.
pub async fn install_worker(context: &ContextArgs, app: &Path) {
    let Ok(folder) = context.context.with_file_name(WORKERS_FOLDER).canonicalize() else { return };
    let Some(language) = functions_start::language_of(app).filter(workers_install::has_worker) else {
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

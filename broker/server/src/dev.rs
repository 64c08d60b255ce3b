//! `fleetline dev`: runs a hub for development.
//!
//! It is `serve` with other defaults (`broker/config`) and publicly known keys (`broker/node`).

use std::net::IpAddr;

use clap::Args;
use fleetline_cli::CliError;

use crate::serve::{self, ServeArgs};
use crate::{dev_workers, empty_values, free_ports};

/// The flags of `serve` that make no sense for a development hub.
const HIDDEN_FLAGS: [&str; 6] = ["join", "seeds", "cluster_key", "zone", "replicas", "mqtt_open"];

/// The flags of `fleetline dev`.
#[derive(Args, Debug)]
#[command(mut_args = hide_cluster_flag)]
pub struct DevArgs {
    /// The IP address to listen on. Anyone who reaches it controls the hub and can run code on this machine. Default:
    /// 127.0.0.1, or all interfaces in the container images.
    #[arg(long, value_name = "IP")]
    bind: Option<IpAddr>,
    #[command(flatten)]
    pub node: ServeArgs,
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
        config.workers = std::path::absolute(config.data.join(dev_workers::FOLDER))?;
    }
    serve::run_node(node, config).await
}

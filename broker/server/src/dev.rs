//! `fleetline dev`: runs a hub for development.
//!
//! It is `serve` with other defaults (`broker/config`) and publicly known keys (`broker/node`).

use std::net::{IpAddr, SocketAddr, TcpListener};

use clap::Args;
use fleetline_cli::CliError;
use fleetline_config::FrontListen;

use crate::empty_values;
use crate::serve::{self, ServeArgs};

const HTTPS_PORT: u16 = 443;
/// Most users may not open port 443, and the CLI needs HTTPS.
const HTTPS_FALLBACK_PORT: u16 = 8443;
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
    let address = config.listen.ip();
    if config.https_listen == FrontListen::Auto && TcpListener::bind((address, HTTPS_PORT)).is_err() {
        config.https_listen = FrontListen::At(SocketAddr::new(address, HTTPS_FALLBACK_PORT));
    }
    serve::run_node(node, config).await
}

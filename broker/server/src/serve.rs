//! `fleetline serve`: builds the configuration, joins a cluster if asked to, and runs the node until it stops.

use std::io::{IsTerminal, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use fleetline_cli::{CliError, Starting, output};
use fleetline_client::ClientOptions;
use fleetline_config::{FrontListen, Given, NodeConfig};
use fleetline_hub::traces;
use fleetline_node::{check_reachable, check_unused_token, development, fetch_authority, prepare_join};
use fleetline_telemetry::{LogFormat, Metrics, export};

use crate::seeds;
use crate::signals::StopSignals;
use crate::systemd::ServiceManager;
use crate::{apply, dev_summary, empty_values, failed, free_ports};

/// How long a node that runs but isn't ready counts as starting. After that it is waiting for its cluster.
const STARTING_MAX: Duration = Duration::from_secs(30);

/// Flags of a node; each overrides the file and the environment.
#[derive(Args, Default)]
pub struct ServeArgs {
    /// The data directory. It is created if necessary.
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// A TOML file with options; see --print-config.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// A hub file to apply before the node reports ready.
    #[arg(long, value_name = "FILE")]
    pub apply: Option<PathBuf>,
    /// Address for the CLI and native clients (QUIC over UDP).
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen: Option<SocketAddr>,
    /// Address for other nodes (TCP).
    #[arg(long, value_name = "ADDR:PORT")]
    pub peer_listen: Option<SocketAddr>,
    /// Address for metrics and health checks (HTTP).
    #[arg(long, value_name = "ADDR:PORT")]
    pub ops_listen: Option<SocketAddr>,
    /// Address for MQTT over TLS and QUIC: auto, off or address:port.
    #[arg(long, value_name = "ADDR:PORT")]
    pub mqtt_listen: Option<FrontListen>,
    /// Address for MQTT without TLS: off or address:port.
    #[arg(long, value_name = "ADDR:PORT")]
    pub mqtt_plain_listen: Option<FrontListen>,
    /// For development: let MQTT clients on this machine use all topics without a password, as in `mosquitto_sub -t
    /// '#' -v`.
    #[arg(long)]
    pub mqtt_open: bool,
    /// Address for HTTPS and WebSocket: auto, off or address:port.
    #[arg(long, value_name = "ADDR:PORT")]
    pub https_listen: Option<FrontListen>,
    /// Address for HTTP and WebSocket without TLS: off or address:port.
    #[arg(long, value_name = "ADDR:PORT")]
    pub http_plain_listen: Option<FrontListen>,
    /// Address for AMQP over TLS: auto, off or address:port.
    #[arg(long, value_name = "ADDR:PORT")]
    pub amqp_listen: Option<FrontListen>,
    /// Address for AMQP without TLS: off or address:port.
    #[arg(long, value_name = "ADDR:PORT")]
    pub amqp_plain_listen: Option<FrontListen>,
    /// Address for Kafka clients with TLS: auto, off or address:port.
    #[arg(long, value_name = "ADDR:PORT")]
    pub kafka_listen: Option<FrontListen>,
    /// Address for Kafka clients without TLS: off or address:port.
    #[arg(long, value_name = "ADDR:PORT")]
    pub kafka_plain_listen: Option<FrontListen>,
    /// Directory with the Python, Node and Java workers, from `fleetline functions workers install`. C# apps and custom
    /// handlers also need this option.
    #[arg(long, value_name = "DIR")]
    pub workers: Option<PathBuf>,
    /// Cache directory for compiled WebAssembly components. Default: in the data directory.
    #[arg(long, value_name = "FOLDER")]
    pub functions_cache: Option<PathBuf>,
    /// The hub's host name in connection strings.
    #[arg(long, value_name = "HOST")]
    pub hub_name: Option<String>,
    /// Additional host names for the certificate, such as the name of a Compose service.
    #[arg(long, value_name = "HOST,…")]
    pub host_names: Option<String>,
    /// The ports that clients use if they are mapped, for example https=8443,mqtt=18883.
    #[arg(long, value_name = "NAME=PORT,…")]
    pub public_ports: Option<String>,
    /// Write the CA certificate to this file, for example in a shared volume.
    #[arg(long, value_name = "FILE")]
    pub ca_export: Option<PathBuf>,
    /// The host name or IP address at which clients and other nodes reach this node.
    #[arg(long, value_name = "HOST")]
    pub advertise: Option<String>,
    /// The initial nodes of the cluster, for example node-1,node-2,node-3. Use the same list on all nodes.
    #[arg(long, value_name = "HOST:PORT,…")]
    pub seeds: Option<String>,
    /// Required with --seeds on a new node: the file from `fleetline cluster prepare`.
    #[arg(long, value_name = "FILE")]
    pub cluster_key: Option<PathBuf>,
    /// Failure zone of this node. Replicas are spread across zones.
    #[arg(long)]
    pub zone: Option<String>,
    /// Partitions of a new hub. The number cannot be changed later.
    #[arg(long)]
    pub partitions: Option<u32>,
    /// Replication factor of a new hub: 1, 3 or 5.
    #[arg(long)]
    pub replicas: Option<u32>,
    /// Join the cluster that issued this token. Ignored if the data directory already belongs to a cluster [env:
    /// FLEETLINE_JOIN, FLEETLINE_JOIN_FILE].
    #[arg(long, value_name = "TOKEN")]
    pub join: Option<String>,
    /// Print the effective configuration and exit.
    #[arg(long)]
    pub print_config: bool,
}

fleetline_types::debug_without_secrets!(ServeArgs { data, config, listen });

impl ServeArgs {
    /// The configuration that file, environment and flags give together.
    pub fn to_config(&self) -> Result<NodeConfig, CliError> {
        self.to_config_with(|_, _| {})
    }

    /// Like [`ServeArgs::to_config`], with other defaults for the options that aren't set.
    pub fn to_config_with(
        &self,
        defaults: impl FnOnce(&mut NodeConfig, &mut Given),
    ) -> Result<NodeConfig, CliError> {
        let config = NodeConfig::for_process(self.config.as_deref(), |config, given| {
            self.apply_flags(config, given);
            defaults(config, given);
            fleetline_node::fit_to_memory(config, given);
        });
        config.map_err(|errors| CliError::Usage(format!("configuration:\n{errors}")))
    }

    /// The option `memory_limit` in bytes, if it is set. An invalid configuration gets its error later.
    pub fn memory_limit(&self) -> Option<u64> {
        // A pipe can be read only once, and the node needs its content.
        let file = self.config.as_deref().filter(|file| file.is_file());
        let (config, _) = NodeConfig::read(file, fleetline_saved::variables("FLEETLINE_").ok()?).ok()?;
        Some(config.memory_limit.0).filter(|limit| *limit > 0)
    }

    /// The options `partitions` and `replicas`, each only if the operator has set it.
    fn given_shape(&self) -> (Option<u32>, Option<u32>) {
        let mut shape = (None, None);
        // This only reads the values. Whether they are valid depends on the defaults of the command.
        let _ = self.to_config_with(|config, given| {
            let value = |name, value| given.has(name).then_some(value);
            shape = (value("partitions", config.partitions), value("replicas", config.replicas));
        });
        shape
    }

    fn apply_flags(&self, config: &mut NodeConfig, given: &mut Given) {
        macro_rules! set {
            ($($option:ident),*) => {$(
                if let Some(value) = &self.$option {
                    config.$option.clone_from(value);
                    given.add(stringify!($option));
                }
            )*};
        }
        set!(data, apply, workers, functions_cache, ca_export);
        set!(listen, peer_listen, ops_listen, mqtt_listen, https_listen, amqp_listen, kafka_listen);
        set!(mqtt_plain_listen, http_plain_listen, amqp_plain_listen, kafka_plain_listen);
        set!(hub_name, host_names, public_ports, advertise);
        set!(seeds, cluster_key, zone, partitions, replicas);
        config.mqtt_open |= self.mqtt_open;
    }
}

/// Runs `fleetline serve`.
pub async fn run(args: ServeArgs) -> Result<(), CliError> {
    let config = args.to_config()?;
    run_node(args, config).await
}

/// Runs a node until it is told to stop or can't go on.
pub async fn run_node(args: ServeArgs, mut config: NodeConfig) -> Result<(), CliError> {
    let variables = fleetline_saved::variables("FLEETLINE_").map_err(CliError::Usage)?;
    let mut warnings = config.unknown_variables(&variables);
    if args.print_config {
        warnings.iter().for_each(|warning| output::progress(format!("warning: {warning}")));
        std::io::stdout().write_all(config.effective().as_bytes())?;
        return Ok(());
    }
    let variable = |name: &str| std::env::var_os(name).map(|value| value.to_string_lossy().into_owned());
    // A directory that can't be read gets its own error later.
    let is_member = config.data.join("node.json").try_exists().unwrap_or(true);
    fleetline_node::check_memory(&config).map_err(failed)?;
    // Joining and seeds open the directory before the node does.
    development::check_directory(&config).map_err(failed)?;
    // A member keeps starting with the name that it has.
    if !is_member && config.hub_name.parse::<std::net::IpAddr>().is_ok() {
        return Err(CliError::Usage(format!(
            "hub_name must be a host name, and {} is an IP address",
            config.hub_name
        )));
    }
    warnings.extend(empty_values::check(&args, &config, is_member, variable)?);
    let token = empty_values::join_token(&args, variable).unwrap_or_default();
    let reserved_ports = free_ports::reserve(&mut config)?;
    let starting = Starting::announce(&config.data);
    let format = if config.log_format == "json" { LogFormat::Json } else { LogFormat::Text };
    let host =
        if config.advertise.is_empty() { config.listen.ip().to_string() } else { config.advertise.clone() };
    let instance = format!("{host}:{}", config.listen.port());
    let exports = fleetline_telemetry::init(&instance, &config.log_level, format, traces::TARGET);
    let exports = exports.map_err(CliError::Usage)?;
    if exports.has_traces() {
        traces::tie(traces::Propagator { follow: export::follow, parent: export::parent });
    }
    let metrics = Metrics::install().map_err(failed)?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    let hub_file = apply::prepare(&config).await?;
    let mut stop = StopSignals::install()?;
    let context = config.data.join("client");
    let service_manager = ServiceManager::of_environment();
    let start = async {
        if let Some(token) = token {
            join(&config, &token).await?;
        }
        service_manager.hold_up(seeds::start(config.clone(), metrics)).await
    };
    let Some(started) = stop.interrupt(start).await else {
        tracing::info!("stopped before the node had started");
        return tokio::task::spawn_blocking(move || exports.end()).await.map_err(failed);
    };
    let mut node = started?;
    drop(reserved_ports);
    crate::dev_workers::create_folder(&config);
    let (partitions, replicas) = args.given_shape();
    tokio::spawn(node.warn_of_ignored_options(partitions, replicas));
    let applying = apply::run(hub_file, &node);
    tokio::spawn(end_start(starting, node.ready(), node.held_back(), config.clone()));
    if std::io::stderr().is_terminal() && !config.development {
        say_next(&context);
    }
    let notifying = service_manager.wait_for(node.ready());
    let stopped = tokio::select! {
        never = notifying => match never {},
        error = node.wait() => Err(failed(error)),
        error = applying => {
            node.shutdown().await;
            return Err(error);
        }
        () = stop.received() => Ok(()),
    };
    if stopped.is_err() && seeds::outlives_removal(&config, &node) {
        return stop.interrupt(seeds::after_removal(&config, node)).await.unwrap_or(Ok(()));
    }
    // After a failure the disk may be broken, so skip the graceful shutdown, which would report the state as saved.
    stopped?;
    service_manager.stopping();
    tracing::info!(
        "stopping: finishing open calls, closing the ports, transferring leadership, then closing connections"
    );
    node.shutdown().await;
    // The last log lines and spans are exported by separate threads.
    tokio::task::spawn_blocking(move || exports.end()).await.map_err(failed)
}

/// Releases the commands that wait for this node, once it is ready or held back, or they have waited long enough. Then
/// announces that it is ready.
async fn end_start(
    starting: Option<Starting>,
    ready: impl Future<Output = ()>,
    held_back: impl Future<Output = ()>,
    config: NodeConfig,
) {
    let mut ready = std::pin::pin!(ready);
    let is_late = tokio::select! {
        () = &mut ready => false,
        _ = tokio::time::timeout(STARTING_MAX, held_back) => true,
    };
    drop(starting);
    if is_late {
        ready.await;
    }
    tracing::info!("node is ready");
    if config.development {
        tokio::task::spawn_blocking(move || dev_summary::print(&config));
    }
}

/// Prints hints on what to do next with the running node.
fn say_next(context: &Path) {
    let context = if context == Path::new("./fleetline-data/client") {
        String::new()
    } else {
        format!(" --context {}", context.display())
    };
    output::progress(format!(
        "\nNext, in another terminal:\n  fleetline device create thermostat-7{context}    register a \
         device\n  fleetline console{context}                       open the web console\n  fleetline cluster \
         token{context}                 create a join token for a second node\n"
    ));
}

/// Joins the cluster of `token`, unless the directory belongs to one already.
pub(crate) async fn join(config: &NodeConfig, token: &str) -> Result<(), CliError> {
    let Some((token, plan)) = prepare_join(config, token).map_err(failed)? else {
        check_unused_token(config, token).await.map_err(failed)?;
        tracing::info!("the data directory already belongs to a cluster, so the token is ignored");
        return Ok(());
    };
    check_reachable(config, &token.addresses).await.map_err(failed)?;
    let authority = fetch_authority(&token).await.map_err(failed)?;
    let options = ClientOptions::new(token.addresses.clone(), authority);
    let reply = fleetline_client::join(options, plan.request.clone()).await?;
    tracing::info!(cluster = reply.cluster, node = %reply.node, "joined");
    plan.accept(&reply).map_err(failed)
}

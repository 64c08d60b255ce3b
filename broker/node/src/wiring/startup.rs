//! The start of a node, in this order:
//!
//! 1. `replication`: the data directory, the log (which takes the lock), the state, certificates, peer connections, the
//!    control group and the stored partitions
//! 2. `parts`: the request handlers
//! 3. `first_phase`: only if this node hasn't applied the rise to the lowest supported feature level, the wait for that
//! 4. the services and the front ends
//! 5. `tasks`: the background tasks

use std::sync::Arc;

use fleetline_config::NodeConfig;
use fleetline_env::real::RealEntropy;
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::stream::Hub;
use fleetline_kafka_frontend::{Advertised, KafkaFront, KafkaParts};
use fleetline_listener::ops::{OpsOptions, OpsServer};
use fleetline_native::connection::ALPN;
use fleetline_native_frontend::forward::Forwarding;
use fleetline_native_frontend::{QuicFront, QuicOptions};
use fleetline_outbound::AddressRule;
use fleetline_pki::{Authority, ClientAuth};
use fleetline_telemetry::Metrics;
use tokio::task::JoinSet;

use crate::development;
use crate::error::NodeError;
use crate::health::status;
use crate::hub::NodeHub;
use crate::hub::forwarding::ForwardingHub;
use crate::hub::read_counter::{CountingHub, ReadTotals};
use crate::membership::live_members::LiveMembers;
use crate::membership::seeds::ClusterKey;
use crate::memory::sizes::Sizes;
use crate::node::Node;
use crate::recovery;
use crate::services::{Kinds, NodeServices, ServiceParts};
use crate::storage::ca_export;
use crate::storage::data_dir::FrontPorts;
use crate::two_hubs::refuse_clients::GatedHub;
use crate::wiring::development_http::DevelopmentHttp;
use crate::wiring::development_setup;
use crate::wiring::frontends::{FrontendParts, Frontends};
use crate::wiring::listeners::{Listeners, proxies};
use crate::wiring::mqtt_quic::MqttQuic;
use crate::wiring::peer_calls::PeerCalls;
use crate::wiring::replication::Replication;
use crate::wiring::{first_phase, tasks};

impl Node {
    /// Starts a node from its data directory. An empty directory becomes a new cluster of one node. Doesn't return while
    /// the node lacks the control state or its hub is below the lowest supported feature level. Dropping the future is as safe as a
    /// crash.
    ///
    /// # Errors
    /// If a file can't be read, or a store or port can't be opened.
    pub async fn start(config: NodeConfig, metrics: Metrics) -> Result<Node, NodeError> {
        Node::start_as(config, metrics, None).await
    }

    /// Starts the first node of a cluster whose CA was created in advance. The data directory must be empty.
    ///
    /// # Errors
    /// See [`Node::start`].
    pub async fn begin(config: NodeConfig, metrics: Metrics, key: &ClusterKey) -> Result<Node, NodeError> {
        Node::start_as(config, metrics, Some(key.authority())).await
    }

    async fn start_as(
        config: NodeConfig,
        metrics: Metrics,
        authority: Option<&Authority>,
    ) -> Result<Node, NodeError> {
        config.validate().map_err(|errors| NodeError::Config(format!("\n{errors}")))?;
        crate::memory::apply(&config)?;
        development::check_directory(&config)?;
        ca_export::check(&config.ca_export)?;
        let address_rule = address_rule(&config)?;
        let node = Replication::start(config, authority).await?;
        let Replication { config, data, certs, driver, .. } = &node;
        let connections = Connections::new(rand::random());
        let hub = node.hub(connections.clone(), metrics.clone())?;
        let devices = node.devices(connections.clone(), hub.admin.audit.clone(), address_rule);
        let forwarding_hub = ForwardingHub::new(hub.clone(), devices.clone());
        hub.admin.services.get_or_init(|| Arc::<ForwardingHub>::downgrade(&forwarding_hub));
        let peer_calls = PeerCalls::new(driver, &node.hosting, &hub.admin, &devices, &forwarding_hub);
        driver.set_service(Arc::new(peer_calls));
        let given = Arc::<ReadTotals>::default();
        let mut early = None;
        if hub.admin.readiness.is_in_first_phase() {
            let basics = early.insert(Basics::start(&node, &hub, &given, &metrics).await?);
            first_phase::run(&node, &hub.admin.readiness, &mut basics.tasks).await?;
        }
        recovery::finish::before_serving(driver, &node.control, data).await;
        if config.development {
            development_setup::create_signalr_keys(&node.control).await?;
        }
        // The services must not see the settings from before the first phase.
        devices.read_settings();
        let scratch = data.path("functions");
        let kinds = Kinds::find(config, &scratch).await;
        let doors = Listeners::open(config)?;
        let ports = doors.ports();
        let public_ports = ports.public(config);
        doors.log_addresses();
        let worker_trust = kinds.allow_hub(ports, certs.clone(), node.control.watch()).await;
        let stream = Arc::new(CountingHub { hub: forwarding_hub.clone(), given: given.clone() });
        let kafka =
            kafka_front(config, public_ports, forwarding_hub.clone(), stream.clone(), connections.clone());
        let services = NodeServices::new(ServiceParts {
            config,
            scratch: &scratch,
            data,
            hosting: node.hosting.clone(),
            control: node.control.clone(),
            cluster: forwarding_hub.clone(),
            connections: connections.clone(),
            given: given.clone(),
            kinds: &kinds,
            updates: node.objects.updates.clone(),
            uploads: &node.objects.uploads,
            outside_store: node.objects.outside.clone(),
            ports: public_ports,
            driver: driver.clone(),
            kafka: kafka.clone(),
        });
        hub.admin.health.services.get_or_init(|| services.health_issues());
        hub.admin.health.service_metrics.get_or_init(|| services.metrics());
        let gate = node.two_hubs.gate.clone();
        let mut mounts = services.http_routes();
        mounts.insert(0, gate.clone());
        if config.development {
            let ca_file = data.path("client/hub-authority.pem");
            mounts.insert(0, Arc::new(DevelopmentHttp { hub: devices.clone(), ca_file }));
        }
        let parts = FrontendParts {
            mqtt_quic: MqttQuic::of(config, &data.reset_secret(&RealEntropy)?),
            sizes: Sizes::of(config),
            kafka,
            certs,
            devices: devices.clone(),
            connections,
            stream,
            objects: Some(node.objects.uploads.clone()),
            cluster: forwarding_hub.clone(),
            made_ms: data.made_ms(),
            amqp_port: public_ports.amqp,
            mounts,
            discards: services.discards(),
            topics: services.topics(),
            registrar: services.registrar(),
            gate,
        };
        let (frontends, http) = Frontends::start(doors, parts)?;
        let Basics { front, ops, mut tasks } = match early {
            Some(basics) => basics,
            None => Basics::start(&node, &hub, &given, &metrics).await?,
        };
        tasks::start_serving(
            &node,
            &hub,
            forwarding_hub.clone(),
            &services,
            ports,
            ops.local_addr(),
            &mut tasks,
        );
        devices.start(&mut tasks);
        services.start(&mut tasks);
        if let Some(task) = worker_trust {
            tasks.spawn(task);
        }
        tasks.spawn(forwarding_hub.follow());
        tracing::info!(node = %driver.node(), client = %front.local_addr(), peers = %config.peer_listen, ops = %ops.local_addr(), "node is running");
        let stop_spread = config.stop_spread.duration();
        let failed = node.failed.subscribe();
        let readiness = hub.admin.readiness.clone();
        let Replication { driver, control, segments, spare_keeper, record_ages, memory, .. } = node;
        Ok(Node {
            driver,
            segments,
            spare_keeper,
            record_ages,
            control,
            history: memory,
            readiness,
            health: hub.admin.health.clone(),
            tasks,
            frontends,
            http,
            services,
            open_calls: devices.open_calls.clone(),
            _kinds: kinds,
            front,
            ops,
            failed,
            stop_spread,
        })
    }
}

/// The parts that also run in the first phase. Nodes that have moved find each other through the native front end.
struct Basics {
    front: QuicFront,
    ops: OpsServer,
    tasks: JoinSet<()>,
}

impl Basics {
    async fn start(
        node: &Replication,
        hub: &Arc<NodeHub>,
        given: &Arc<ReadTotals>,
        metrics: &Metrics,
    ) -> Result<Basics, NodeError> {
        let inner = Arc::new(CountingHub { hub: hub.clone(), given: given.clone() });
        let front =
            start_native_frontend(node, Arc::new(GatedHub { inner, gate: node.two_hubs.gate.clone() }))?;
        let ops = start_ops(&node.config, hub.clone(), metrics.clone()).await?;
        Ok(Basics { front, ops, tasks: tasks::start_basic(node, hub) })
    }
}

/// The rule for the destinations of outbound requests. It excludes this node's own internal ports.
fn address_rule(config: &NodeConfig) -> Result<AddressRule, NodeError> {
    AddressRule::new(&config.outbound_networks, &[config.ops_listen, config.peer_listen])
        .map_err(|error| NodeError::Config(format!("outbound_networks: {error}")))
}

fn kafka_front(
    config: &NodeConfig,
    ports: FrontPorts,
    cluster: Arc<ForwardingHub>,
    hub: Arc<CountingHub>,
    connections: Arc<Connections>,
) -> Arc<KafkaFront> {
    let single_address = config.kafka_single_address;
    // An empty host stands for the hub's name.
    let default_host = if single_address { String::new() } else { config.host() };
    let (host, port) = config.kafka_address().unwrap_or((default_host, None));
    let tls_port = ports.kafka.map(|open| port.unwrap_or(open));
    let advertised = Advertised { host, tls_port, plain_port: ports.kafka_plain };
    KafkaFront::new(KafkaParts { cluster, hub, connections, advertised, single_address })
}

fn start_native_frontend(node: &Replication, hub: Arc<GatedHub>) -> Result<QuicFront, NodeError> {
    let Replication { config, data, certs, rights, driver, control, .. } = node;
    let forwarding = Forwarding {
        tls: certs.live().peer_client().map_err(NodeError::certificates)?,
        members: Arc::new(LiveMembers { driver: driver.clone(), control: control.clone() }),
    };
    let tls = certs.live().front_server(&[ALPN], ClientAuth::Optional).map_err(NodeError::certificates)?;
    let reset_secret = data.reset_secret(&RealEntropy)?;
    let options =
        QuicOptions { listen: config.listen, tls, reset_secret, limits: Sizes::of(config).native() };
    QuicFront::start(options, hub, rights.clone(), Some(forwarding))
        .map_err(|error| NodeError::listen(format!("{} (clients)", config.listen), error))
}

async fn start_ops(config: &NodeConfig, hub: Arc<NodeHub>, metrics: Metrics) -> Result<OpsServer, NodeError> {
    if !config.ops_listen.ip().is_loopback() && !config.ops_exposed {
        tracing::warn!(
            address = %config.ops_listen,
            "the operations port has no authentication and is not on loopback; if that is intended, set ops_exposed"
        );
    }
    let health = hub.admin.health.clone();
    let readiness = hub.admin.readiness.clone();
    let options = OpsOptions {
        listen: config.ops_listen,
        metrics: Arc::new(move || health.render_metrics(&metrics)),
        ready: Arc::new(move || readiness.answer_probe()),
        status: Arc::new(move || {
            let hub = hub.clone();
            Box::pin(async move { status::status(&hub.admin.health, &hub.metadata()) })
        }),
    };
    OpsServer::start_behind(proxies(config)?, options)
        .await
        .map_err(|error| NodeError::listen(format!("{} (operations)", config.ops_listen), error))
}

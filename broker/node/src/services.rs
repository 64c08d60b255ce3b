//! Constructs the services of a node, and lists them: SignalR hubs, the console, MQTT topics, workflows and function apps.
//!
//! A service knows only the cluster. The modules below adapt one service to an interface that another service needs.
//!
//! Not here: the logic of a service, and the listeners (`wiring`).

mod console_alarms;
mod console_feed;
mod console_meters;
mod console_peers;
mod external_failures;
mod history;
mod mqtt_output;
mod oidc_provider;
mod public_keys;
mod route_topics;
mod signalr_output;
mod signalr_trigger;
mod worker_kinds;

use std::path::Path;
use std::sync::Arc;

use fleetline_backup::store::MonitoredStore;
use fleetline_cluster::ControlState;
use fleetline_config::NodeConfig;
use fleetline_console::{Console, ConsoleParts, FeedScope};
use fleetline_delivery::{Delivery, DeliveryOptions};
use fleetline_fleet::{FirmwareOptions, UpdateStorage};
use fleetline_functions::{Functions, FunctionsOptions};
use fleetline_http_frontend::{ObjectFront, UploadService};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::http::mount::HttpMount;
use fleetline_provisioning::Provisioning;
use fleetline_raft_driver::Driver;
use fleetline_realtime::{Realtime, RealtimeOptions};
use fleetline_realtime_protocol::connection_string::ConnectionString;
use fleetline_runtime::discards::DiscardCheck;
use fleetline_runtime::holds::{HoldWatch, Holds};
use fleetline_runtime::losses::LossReport;
use fleetline_runtime::{Service, Services};
use fleetline_topics_service::{Topics, TopicsOptions};
use fleetline_workflows::{Workflows, WorkflowsOptions};
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use self::worker_kinds::HAS_WEBASSEMBLY;
pub(crate) use self::worker_kinds::Kinds;
use crate::control_group::Control;
use crate::health::issues::ServiceIssues;
use crate::hub::read_counter::ReadTotals;
use crate::hub_name;
use crate::maintenance::holds::led_replicas;
use crate::maintenance::retention::policy_of;
use crate::replicas::LocalReplicas;
use crate::settings_lease::retention_poll::RetentionSettings;
use crate::storage::data_dir::{DataDir, FrontPorts};

/// The services of this node.
#[derive(Clone)]
pub(crate) struct NodeServices {
    all: Services,
    /// All services except the functions.
    before_functions: Services,
    functions: Option<Arc<Functions>>,
    topics: Arc<Topics>,
    provisioning: Arc<Provisioning>,
    holds: Holds,
    discards: DiscardCheck,
}

/// The inputs of the services.
pub(crate) struct ServiceParts<'a> {
    pub(crate) config: &'a NodeConfig,
    pub(crate) scratch: &'a Path,
    pub(crate) data: &'a DataDir,
    pub(crate) hosting: Arc<LocalReplicas>,
    pub(crate) control: Control,
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) connections: Arc<Connections>,
    /// Counts the records that stream readers have received.
    pub(crate) given: Arc<ReadTotals>,
    pub(crate) kinds: &'a Kinds,
    pub(crate) updates: UpdateStorage,
    pub(crate) uploads: &'a Arc<ObjectFront>,
    /// The store of uploads and updates, unless it is in the data directory.
    pub(crate) outside_store: Option<Arc<MonitoredStore>>,
    pub(crate) ports: FrontPorts,
    pub(crate) driver: Arc<Driver>,
    pub(crate) kafka: Arc<fleetline_kafka_frontend::KafkaFront>,
}

impl NodeServices {
    /// Constructs the services. They answer other nodes from now on.
    pub(crate) fn new(parts: ServiceParts<'_>) -> NodeServices {
        let ServiceParts { config, cluster, connections, updates, ports, driver, .. } = parts;
        let outside_services = external_failures::OutsideServices::new(driver.node(), parts.outside_store);
        let realtime =
            Realtime::new(cluster.clone(), RealtimeOptions::new(endpoint(&config.hub_host(), ports)));
        let functions = Functions::new(
            cluster.clone(),
            Arc::new(signalr_output::Out(realtime.clone(), cluster.clone())),
            parts.kinds.kinds.clone(),
            FunctionsOptions::new(parts.scratch.join("apps")),
        );
        functions.set_origin(endpoint(&config.hub_host(), ports));
        realtime.on_client_event(Arc::new(signalr_trigger::ToFunctions(functions.clone())));
        let feed = console_feed::Feed::new(realtime.clone());
        let options = TopicsOptions { open: config.mqtt_open || !config.mqtt_open_networks.is_empty() };
        let topics = Topics::new(cluster.clone(), connections.clone(), options);
        topics.request_partitions(config.topic_partitions);
        functions.publish_to(Arc::new(mqtt_output::Out(topics.clone())));
        let validate_chain = fleetline_listener::tls::validate_chain;
        let trouble = fleetline_runtime::trouble::TroubleService::new(cluster.clone(), connections.clone());
        let provisioning = Provisioning::new(cluster.clone(), connections.clone(), validate_chain);
        let origin = Box::new(move |host: &str| endpoint(host, ports));
        let uploads = UploadService::new(cluster.clone(), parts.uploads, updates.is_shared);
        let firmware = FirmwareOptions { storage: updates, origin, connections: connections.clone() };
        let console = Console::new(ConsoleParts {
            hub: cluster.hub(),
            devices: cluster.devices(),
            functions: Some(Arc::new(console_feed::Status(functions.clone()))),
            live: Some(feed.clone()),
            meters: Some(Arc::new(console_meters::NodeMeters {
                connections,
                given: parts.given,
                realtime: realtime.clone(),
                topics: topics.clone(),
                cluster: cluster.clone(),
                driver,
                ports,
                started: Instant::now(),
            })),
            scope: FeedScope::Led,
            others: Some(Arc::new(console_peers::Others(cluster.clone()))),
            connect_sources: Vec::new(),
        });
        console_peers::serve(cluster.as_ref(), &console);
        let workflows = Workflows::new(cluster.clone(), functions.clone(), workflows_options(config, ports));
        topics.store_matching(workflows.topic_filters());
        let mut hub_file = fleetline_http_frontend::HubFileOptions::default();
        if !config.functions {
            hub_file.turned_off = functions.clone().resources();
        }
        let function_owners = functions.dead_letter_owners();
        // Other nodes may run the functions that read this node's partitions.
        let mut readers = functions.clone().readers();
        let functions = config.functions.then_some(functions);

        let mut all = Services::default();
        all.add(realtime);
        all.add(feed);
        all.add(console);
        all.add(provisioning.clone());
        all.add(fleetline_runtime::audit::AuditReplication::new(cluster.clone()));
        all.add(fleetline_http_frontend::NodeQueries::new(cluster.clone()));
        all.add(fleetline_http_frontend::ConsumerGroupsApi::new(cluster.clone()));
        all.add(fleetline_runtime::consumer_groups::GroupExpiry::new(cluster.clone()));
        all.add(fleetline_kafka_frontend::KafkaGroupStatus::new(parts.kafka));
        all.add(trouble);
        all.add(uploads);
        all.add(topics.clone());
        all.add(history::service(config, parts.data, cluster.clone(), parts.hosting.clone(), topics.clone()));
        fleetline_fleet::services(cluster.clone(), Some(firmware))
            .into_iter()
            .for_each(|service| all.add(service));
        fleetline_monitor::services(cluster.clone()).into_iter().for_each(|service| all.add(service));
        let mut delivery = delivery_options(config);
        delivery.topics = Some(Arc::new(route_topics::RouteTopics { topics: topics.clone() }));
        let delivery = Delivery::new(cluster.clone(), delivery);
        delivery.add_owners(topics.bridge_owners());
        delivery.add_owners(function_owners);
        delivery.services().into_iter().for_each(|service| all.add(service));
        all.add(workflows);
        readers.extend(all.readers());
        let discards = DiscardCheck::new(cluster.clone(), readers.clone());
        all.add(fleetline_http_frontend::StreamsApi::new(cluster.clone(), discards.clone()));
        let (holds, hosting, control) = (Holds::new(readers), parts.hosting, parts.control);
        all.add(HoldWatch::new(cluster.clone(), holds.clone(), move || {
            let RetentionSettings { streams, hub, level } = RetentionSettings::applied(&control);
            led_replicas(&hosting, |partition| policy_of(partition, &streams, hub, level))
        }));
        all.add(LossReport::new(cluster.clone(), holds.clone()));
        all.add(outside_services);
        all.add(oidc_provider::OidcProvider::new(cluster.clone()));
        if !config.development {
            hub_file.public_keys = &public_keys::PUBLIC_KEYS;
            all.add(Arc::new(public_keys::PublicKeys(cluster.clone())));
        }
        let mut resources = all.resources();
        resources.extend(functions.clone().into_iter().flat_map(Service::resources));
        all.add(fleetline_http_frontend::HubFileApi::new(
            cluster.clone(),
            resources,
            discards.clone(),
            hub_file,
        ));
        let before_functions = all.clone();
        // Function apps come last, because their routes can claim any path.
        if let Some(functions) = &functions {
            all.add(functions.clone());
        }
        NodeServices { all, before_functions, functions, topics, provisioning, holds, discards }
    }

    /// The HTTP routes of all services, in order of precedence.
    pub(crate) fn http_routes(&self) -> Vec<Arc<dyn HttpMount>> {
        self.all.http_routes()
    }

    /// The source of the services' health issues.
    pub(crate) fn health_issues(&self) -> ServiceIssues {
        Box::new(self.all.health_issues())
    }

    /// Answers each scrape for the services.
    pub(crate) fn metrics(&self) -> fleetline_runtime::ServiceMetrics {
        self.all.metrics()
    }

    /// Runs the services until the set is dropped.
    pub(crate) fn start(&self, loops: &mut JoinSet<()>) {
        self.all.start(loops);
    }

    /// The MQTT broker, which the MQTT front end serves besides devices.
    pub(crate) fn topics(&self) -> Arc<Topics> {
        self.topics.clone()
    }

    /// The readers of all services, for retention.
    pub(crate) fn holds(&self) -> Holds {
        self.holds.clone()
    }

    /// Measures the data that a change of a setting would discard.
    pub(crate) fn discards(&self) -> DiscardCheck {
        self.discards.clone()
    }

    /// Registers the devices that the front ends receive.
    pub(crate) fn registrar(&self) -> Arc<Provisioning> {
        self.provisioning.clone()
    }

    /// The functions of this node, for an app that is developed on this machine.
    pub(crate) fn functions(&self) -> Option<Arc<Functions>> {
        self.functions.clone()
    }

    /// Tells SignalR clients to reconnect elsewhere, and lets running functions finish. Functions stop last, because
    /// they handle the clients' disconnect events.
    pub(crate) async fn drain(&self) {
        self.before_functions.drain().await;
        if let Some(functions) = &self.functions {
            functions.drain().await;
        }
    }

    /// Call this after all client connections have ended.
    pub(crate) fn stop(&self) {
        self.all.stop();
    }
}

fn workflows_options(config: &NodeConfig, ports: FrontPorts) -> WorkflowsOptions {
    let mut options = WorkflowsOptions::new(Box::new(move |host| endpoint(host, ports)));
    options.threads = config.workflow_threads as usize;
    options
}

fn delivery_options(config: &NodeConfig) -> DeliveryOptions {
    let mut options = DeliveryOptions::default();
    if !config.files_folder.as_os_str().is_empty() {
        options.files_folder = Some(config.files_folder.clone());
    }
    options
}

/// The connection string of the SignalR hubs; none before their keys are made.
pub(crate) fn realtime_connection_string(
    config: &NodeConfig,
    ports: FrontPorts,
    state: &ControlState,
) -> Option<String> {
    let setting = state.hub_value(fleetline_realtime::SETTING);
    let setting: serde_json::Value = serde_json::from_slice(&setting).ok()?;
    let key = setting["accessKeys"]["primary"].as_str()?;
    let endpoint = endpoint(&hub_name::name(state, config), ports);
    // The port has a field of its own.
    let (_, authority) = endpoint.split_once("://")?;
    let port = authority.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    let bare = port.map_or(endpoint.as_str(), |port: u16| endpoint.trim_end_matches(&format!(":{port}")));
    Some(ConnectionString::new(bare, port, key).to_string())
}

/// How clients reach the SignalR hubs and the downloads of updates.
fn endpoint(host: &str, ports: FrontPorts) -> String {
    match (ports.https, ports.http_plain) {
        (Some(443), _) | (None, None) => format!("https://{host}"),
        (Some(port), _) => format!("https://{host}:{port}"),
        (None, Some(port)) => format!("http://{host}:{port}"),
    }
}

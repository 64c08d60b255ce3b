//! Nodes with the MQTT front end and the topics service over an in-memory hub, and the connections to them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fleetline_hub::devices::DeviceGateway;
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::devices::ingest::{Ingest, IngestOptions};
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use fleetline_mqtt_frontend::{MqttContext, MqttLimits, serve};
use fleetline_session::Door;
use fleetline_settings::definitions::mqtt::{MQTT, ShareMode};
use fleetline_topics::partitioning::PARTITIONS_SETTING;
use fleetline_topics_service::{Topics, TopicsOptions};
use fleetline_types::PartitionId;
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::memory_faults::MemoryCluster;
use crate::options::Options;
use crate::rng::Rng;

/// Partitions of topics.
const TOPICS: u32 = 3;
/// The buffer size of a connection. It is small, so that a client that doesn't read soon blocks the server's writes.
const SOCKET_BYTES: usize = 4 << 10;

/// A process.
struct Process {
    context: Arc<MqttContext>,
    topics: Arc<Topics>,
    running: AbortHandle,
    ingest: JoinSet<()>,
    serving: Vec<AbortHandle>,
}

pub(super) struct Cluster {
    pub(super) hub: Arc<MemoryHub>,
    pub(super) nodes: u64,
    pub(super) begun: Instant,
    processes: Mutex<BTreeMap<u64, Process>>,
    starts: AtomicU64,
    turns: AtomicU64,
}

impl Cluster {
    pub(super) fn start(options: &Options) -> Arc<Cluster> {
        let hub = MemoryHub::new(MemoryOptions {
            partitions: options.partitions,
            topics: TOPICS,
            nodes: 0,
            ..MemoryOptions::default()
        });
        hub.put(PARTITIONS_SETTING, TOPICS.to_string());
        if options.seed % 4 == 3 {
            hub.put(MQTT.name, r#"{"sharedSubscriptions":"workQueue"}"#.to_owned());
        }
        Cluster::of_hub(hub, options)
    }

    /// Starts the nodes of a hub.
    pub(super) fn of_hub(hub: Arc<MemoryHub>, options: &Options) -> Arc<Cluster> {
        let cluster = Arc::new(Cluster {
            hub,
            nodes: options.nodes,
            begun: Instant::now(),
            processes: Mutex::default(),
            starts: AtomicU64::new(0),
            turns: AtomicU64::new(options.seed),
        });
        cluster.boot(options);
        cluster
    }

    /// Whether shared subscriptions keep the order of each topic.
    pub(super) fn shares_keep_order(&self) -> bool {
        self.hub.settings().get(&MQTT).shared_subscriptions == ShareMode::OrderPerTopic
    }

    /// The number of a topic's messages in the log.
    pub(super) fn stored(&self, topic: &str) -> usize {
        let records = self.partitions().into_iter().flat_map(|partition| self.hub.records_in(partition));
        records.filter(|record| record.device == topic).count()
    }

    /// A connection to a random running node.
    fn connect(&self) -> Option<DuplexStream> {
        let mut processes = self.processes.lock();
        let draw = Rng::new(self.turns.fetch_add(1, Ordering::Relaxed), 77).below(processes.len() as u64);
        let process = processes.values_mut().nth(draw as usize)?;
        let (near, far) = tokio::io::duplex(SOCKET_BYTES);
        let address = ([127, 0, 0, 1], 4567).into();
        let peer = PeerInfo { address, certificate: None, chained: Arc::new(|_| false) };
        process.serving.retain(|serving| !serving.is_finished());
        process.serving.push(tokio::spawn(serve(process.context.clone(), far, peer)).abort_handle());
        Some(near)
    }
}

impl MemoryCluster for Cluster {
    fn hub(&self) -> &MemoryHub {
        &self.hub
    }

    fn nodes(&self) -> u64 {
        self.nodes
    }

    fn begun(&self) -> Instant {
        self.begun
    }

    fn partitions(&self) -> Vec<PartitionId> {
        (0..TOPICS).map(PartitionId::of_topics).collect()
    }

    fn start_node(&self, node: u64) {
        if self.is_running(node) {
            return;
        }
        self.hub.start(node);
        let connections = Connections::new(self.starts.fetch_add(1, Ordering::Relaxed) + 1);
        self.hub.connect(node, connections.clone());
        let this = self.hub.node(node);
        let devices: Arc<dyn DeviceHub> = this.clone();
        let (ingest, tasks) = Ingest::start(&devices, &connections, IngestOptions::default());
        let gateway = DeviceGateway { hub: devices, connections: connections.clone(), ingest };
        let context = MqttContext::new(Arc::new(gateway), MqttLimits::default());
        let topics = Topics::new(this, connections, TopicsOptions { open: true });
        context.serve_topics(topics.clone());
        let running = tokio::spawn(topics.clone().run()).abort_handle();
        let process = Process { context, topics, running, ingest: tasks, serving: Vec::new() };
        self.processes.lock().insert(node, process);
    }

    fn kill(&self, node: u64) {
        let Some(mut process) = self.processes.lock().remove(&node) else { return };
        self.hub.lose(node);
        process.running.abort();
        process.ingest.abort_all();
        process.topics.stop();
        process.serving.iter().for_each(AbortHandle::abort);
    }

    fn is_running(&self, node: u64) -> bool {
        self.processes.lock().contains_key(&node)
    }
}

/// A load balancer that connects to any running node.
#[derive(Clone)]
pub(super) struct Balancer(pub(super) Arc<Cluster>);

impl Door for Balancer {
    type Io = DuplexStream;

    async fn open(self) -> Option<DuplexStream> {
        self.0.connect()
    }
}

//! An in-memory hub, with the delivery service on each node.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_access::policy::default_policies;
use fleetline_batch::{BatchBuilder, BatchReader, Compression, Producer, RecordRef};
use fleetline_devices::endpoints::TELEMETRY;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use fleetline_hub::outbound::PAUSED_SETTING;
use fleetline_hub::settings::HubSettings;
use fleetline_iothub::bag::SystemProperty;
use fleetline_iothub::sas::{SasKey, generate_token};
use fleetline_routes::setting::{self, ROUTING};
use fleetline_routes::{Message, Origin, Output};
use fleetline_runtime::Services;
use fleetline_runtime::health::Finding;
use fleetline_settings::definitions::mqtt_bridges::MQTT_BRIDGES;
use fleetline_topics::partitioning::PARTITIONS_SETTING;
use fleetline_types::utc::format_time;
use fleetline_types::{Offset, PartitionId, TimestampMs};
use futures::FutureExt;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;

use crate::active_endpoint::Opener;
use crate::destination::{Batch, Context};
use crate::owner_kind::{OwnerKind, OwnerNames};
use crate::{Delivery, DeliveryOptions};

type RunningNode = (Services, JoinSet<()>, Arc<dyn Cluster>);

/// The key of all policies and devices.
pub(crate) const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const HOST: &str = "hub.example";
/// When the outputs of [`output`] were enqueued.
const ENQUEUED: TimestampMs = TimestampMs(1_795_500_938_000);

/// A hub with the default policies and one topic partition. Node 1 leads all partitions.
pub(crate) fn memory_hub(nodes: u64, partitions: u32) -> Arc<MemoryHub> {
    let settings = HubSettings {
        host_name: HOST.into(),
        host_names: vec![HOST.into()],
        policies: default_policies(|| KEY.to_owned()),
        ..HubSettings::default()
    };
    let hub = MemoryHub::new(MemoryOptions {
        nodes,
        partitions,
        topics: 1,
        settings,
        events_flow: true,
        ..MemoryOptions::default()
    });
    hub.put(PARTITIONS_SETTING, "1");
    hub
}

/// The context of generation 1 of an endpoint on node 1.
pub(crate) fn context(hub: &Arc<MemoryHub>, name: &str) -> Context {
    Context::new(hub.node(1), name, 1, Arc::default())
}

/// A batch with one stamped device message.
pub(crate) fn device_batch(device: &str, body: &str, time: TimestampMs) -> Bytes {
    let system: [(u8, &[u8]); 2] = [
        (SystemProperty::ConnectionGenerationId.number(), b"1"),
        (SystemProperty::ConnectionAuthMethod.number(), b"s"),
    ];
    let record = RecordRef {
        device: device.as_bytes(),
        time,
        endpoints: TELEMETRY,
        system: &system,
        properties: &[],
        body: body.as_bytes(),
    };
    let mut builder = BatchBuilder::default();
    builder.push(&record).unwrap();
    builder.finish(Producer::default(), Compression::None).unwrap()
}

/// The unchanged output of a device message in partition 0.
pub(crate) fn output(offset: u64, device: &str, body: &str) -> Output {
    let record = BatchReader::new(device_batch(device, body, ENQUEUED)).unwrap().next().unwrap().unwrap();
    let partition = PartitionId(0);
    Output::new(Message {
        origin: Origin::Devices,
        partition,
        offset: Offset(offset),
        enqueued: ENQUEUED,
        record,
    })
}

/// A batch of partition 0.
pub(crate) fn batch(outputs: &[Output]) -> Batch<'_> {
    Batch::new(PartitionId(0), outputs)
}

/// Stores a device message in the device's partition.
pub(crate) fn send(hub: &MemoryHub, device: &str, body: &str) {
    hub.store(hub.partition_of(device), device_batch(device, body, TimestampMs(hub.now_ms()))).unwrap();
}

/// Waits until a condition holds, for at most ten minutes of tokio's time.
pub(crate) async fn until(mut condition: impl AsyncFnMut() -> bool) {
    let started = tokio::time::Instant::now();
    while !condition().await {
        assert!(started.elapsed() < Duration::from_secs(600), "the condition never held");
        tokio::time::sleep(Duration::from_millis(20) + started.elapsed() / 20).await;
    }
}

/// The names of the setting `mqtt-bridges` as owners.
fn bridges(cluster: Arc<dyn Cluster>) -> Arc<OwnerKind> {
    let devices = cluster.devices();
    OwnerKind::new(cluster, "bridge", move || {
        let settings = devices.settings();
        let names = settings.get(&MQTT_BRIDGES).keys().cloned().collect();
        OwnerNames { version: settings.version(&MQTT_BRIDGES), names, ..OwnerNames::default() }
    })
}

/// A hub whose nodes run the service.
pub(crate) struct World {
    pub(crate) hub: Arc<MemoryHub>,
    /// Whether requests confirm that they discard data.
    pub(crate) confirms: bool,
    options: DeliveryOptions,
    opener: Opener,
    nodes: Mutex<BTreeMap<u64, RunningNode>>,
}

impl World {
    /// Node 1 leads all partitions.
    pub(crate) fn new(nodes: u64, partitions: u32) -> World {
        World::on(memory_hub(nodes, partitions), nodes, DeliveryOptions::default())
    }

    /// Starts the service on the first `nodes` nodes of a hub.
    pub(crate) fn on(hub: Arc<MemoryHub>, nodes: u64, options: DeliveryOptions) -> World {
        World::with_opener(hub, nodes, options, Arc::new(crate::endpoints::open))
    }

    /// Like [`World::on`], with other destinations than those that the setting names.
    pub(crate) fn with_opener(
        hub: Arc<MemoryHub>,
        nodes: u64,
        options: DeliveryOptions,
        opener: Opener,
    ) -> World {
        let start = |node| {
            let mut services = Services::default();
            let cluster: Arc<dyn Cluster> = hub.node(node);
            let delivery = Delivery::with_opener(cluster.clone(), options.clone(), opener.clone());
            delivery.add_owners(bridges(cluster.clone()));
            delivery.services().into_iter().for_each(|service| services.add(service));
            let mut tasks = JoinSet::new();
            services.start(&mut tasks);
            (node, (services, tasks, cluster))
        };
        let nodes = Mutex::new((1..=nodes).map(start).collect());
        World { hub, confirms: true, options, opener, nodes }
    }

    /// Stores the setting `routing` as the REST API does.
    pub(crate) fn configure(&self, routing: Value) {
        let current = self.hub.settings().json(&ROUTING);
        assert_eq!(ROUTING.problems(&routing), []);
        let mut value = ROUTING.to_stored(routing, &current);
        setting::stamp(&mut value, &current, self.hub.now_ms());
        setting::stamp_created(&mut value, &current, self.hub.settings().version(&ROUTING));
        self.hub.put(ROUTING.name, value.to_string());
    }

    /// The view of the hub that a node's service has.
    pub(crate) fn cluster(&self, node: u64) -> Arc<dyn Cluster> {
        self.nodes.lock()[&node].2.clone()
    }

    /// Kills a node, and makes another node the leader of all partitions.
    pub(crate) fn fail_over(&self, from: u64, to: u64) {
        self.hub.lose(from);
        self.nodes.lock().remove(&from);
        self.hub.partition_ids().into_iter().for_each(|partition| self.hub.lead(partition, Some(to)));
    }

    /// Stops this hub, and restores all its partitions into a paused hub with one node.
    pub(crate) fn restore(&self) -> World {
        self.nodes.lock().clear();
        let partitions = self.hub.partition_ids();
        let backup: Vec<_> = partitions.iter().map(|partition| self.hub.back_up(*partition)).collect();
        let kinds = [crate::DOCUMENTS, fleetline_devices::twin_history::DOCUMENTS].concat();
        let hub = self.hub.restore(&backup, &kinds).unwrap();
        hub.put(PAUSED_SETTING, format_time(hub.now_ms()));
        hub.start(1);
        partitions.into_iter().for_each(|partition| hub.lead(partition, Some(1)));
        World::with_opener(hub, 1, self.options.clone(), self.opener.clone())
    }

    /// The endpoints as a node's service declares them.
    pub(crate) fn readers(&self, node: u64) -> Arc<dyn fleetline_runtime::readers::Readers> {
        self.nodes.lock()[&node].0.readers().remove(0)
    }

    /// The health issues that a node reports.
    pub(crate) fn health_issues(&self, node: u64) -> Vec<Finding> {
        self.nodes.lock()[&node].0.health_issues()()
    }

    /// The consumer groups that have a checkpoint in a partition.
    pub(crate) async fn groups(&self, partition: u32) -> Vec<String> {
        self.hub.node(self.any_node()).hub().group_list(PartitionId(partition)).await.unwrap()
    }

    fn any_node(&self) -> u64 {
        *self.nodes.lock().keys().next_back().unwrap()
    }

    /// The body of `GET /routing/endpoints/{name}`.
    pub(crate) async fn status(&self, endpoint: &str) -> Value {
        let target = format!("/routing/endpoints/{endpoint}");
        let (status, body) = self.request(self.any_node(), "GET", &target, Value::Null).await;
        assert_eq!(status, 200, "{body}");
        body
    }

    /// Sends a request as `iothubowner`, and returns the status and the body. Null stands for no body.
    pub(crate) async fn request(&self, node: u64, method: &str, target: &str, body: Value) -> (u16, Value) {
        self.request_as("iothubowner", node, method, target, body).await
    }

    /// Like [`World::request`], with another policy.
    pub(crate) async fn request_as(
        &self,
        policy: &str,
        node: u64,
        method: &str,
        target: &str,
        body: Value,
    ) -> (u16, Value) {
        let path = target.split('?').next().unwrap();
        let mounts = self.nodes.lock()[&node].0.http_routes();
        let mount = mounts.into_iter().find(|mount| mount.claims(&method.parse().unwrap(), path)).unwrap();
        let address = "10.1.2.3:4567".parse().unwrap();
        let peer = PeerInfo { address, certificate: None, chained: Arc::new(|_| false) };
        let answer = move |request| mount.clone().answer(request, peer.clone()).map(Ok::<_, Infallible>);
        let expiry = self.hub.now_ms() / 1000 + 3600;
        let token = generate_token(HOST, &SasKey::from_base64(KEY).unwrap(), expiry, Some(policy));
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let length = body.len();
        let confirm = if self.confirms { "fleetline-confirm: discard\r\n" } else { "" };
        let request = format!(
            "{method} {target} HTTP/1.0\r\n{confirm}authorization: {token}\r\ncontent-length: {length}\r\n\r\n{body}"
        );
        let (mut client, server) = tokio::io::duplex(64 << 20);
        client.write_all(request.as_bytes()).await.unwrap();
        http1::Builder::new().serve_connection(TokioIo::new(server), service_fn(answer)).await.unwrap();
        let mut text = String::new();
        client.read_to_string(&mut text).await.unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), serde_json::from_str(body).unwrap_or(Value::Null))
    }
}

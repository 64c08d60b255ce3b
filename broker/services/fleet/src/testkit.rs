//! An in-memory hub, with the services of this crate on each node. Tests pause tokio's clock.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use fleetline_access::policy::default_policies;
use fleetline_devices::{
    Condition, ConnectionPlace, DeviceKey, DeviceView, Op, OpenSession, PutDevice, Subscribe, SubscriptionRow,
};
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use fleetline_hub::settings::HubSettings;
use fleetline_iothub::sas::{SasKey, generate_token};
use fleetline_iothub::topics::METHODS_FILTER;
use fleetline_runtime::Services;
use fleetline_runtime::health::Finding;
use futures::FutureExt;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;

/// The key of all policies and devices.
pub(crate) const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const HOST: &str = "hub.example";

/// A hub with the default policies. Node 1 leads all partitions.
pub(crate) fn memory_hub(nodes: u64, partitions: u32) -> Arc<MemoryHub> {
    let settings = HubSettings {
        host_name: HOST.into(),
        host_names: vec![HOST.into()],
        policies: default_policies(|| KEY.to_owned()),
        ..HubSettings::default()
    };
    MemoryHub::new(MemoryOptions {
        nodes,
        partitions,
        settings,
        events_flow: true,
        ..MemoryOptions::default()
    })
}

/// Creates a device or module.
pub(crate) fn create(hub: &MemoryHub, key: &DeviceKey, tags: &str) {
    let put = PutDevice {
        key: key.clone(),
        condition: Condition::absent(),
        new_primary_key: KEY.into(),
        new_secondary_key: KEY.into(),
        tags: tags.to_owned().into(),
        ..PutDevice::default()
    };
    hub.apply_to(key, Op::PutDevice(put));
}

/// Connects a device to node 2, and subscribes it to methods.
pub(crate) fn connect_for_methods(hub: &MemoryHub, device: &str) {
    let key = DeviceKey::device(device);
    let auth_version = hub.devices(hub.partition_of(device)).auth_version(&hub.view(&key).device).unwrap();
    let place = ConnectionPlace { node: 2, incarnation: 1, connection: 1 };
    let open = OpenSession { key: key.clone(), auth_version, place, ..OpenSession::default() };
    let epoch = hub.apply_to(&key, Op::OpenSession(open)).opened.unwrap().session.epoch;
    let add = vec![SubscriptionRow { filter: METHODS_FILTER.into(), ..SubscriptionRow::default() }];
    hub.apply_to(&key, Op::Subscribe(Subscribe { key: key.clone(), epoch, add, remove: Vec::new() }));
}

/// Waits until a condition holds, for at most ten minutes of simulated time.
pub(crate) async fn until(mut condition: impl AsyncFnMut() -> bool) {
    let started = tokio::time::Instant::now();
    while !condition().await {
        assert!(started.elapsed() < Duration::from_secs(600), "the condition never held");
        tokio::time::sleep(Duration::from_millis(20) + started.elapsed() / 20).await;
    }
}

/// A hub whose nodes run the services.
pub(crate) struct World {
    pub(crate) hub: Arc<MemoryHub>,
    nodes: Mutex<BTreeMap<u64, (Services, JoinSet<()>)>>,
}

impl World {
    /// Node 1 leads all partitions.
    pub(crate) fn new(nodes: u64, partitions: u32) -> World {
        World::on(memory_hub(nodes, partitions), nodes)
    }

    /// Starts the services on the first `nodes` nodes of a hub.
    pub(crate) fn on(hub: Arc<MemoryHub>, nodes: u64) -> World {
        let start = |node| {
            let mut services = Services::default();
            crate::services(hub.node(node), None).into_iter().for_each(|service| services.add(service));
            let mut tasks = JoinSet::new();
            services.start(&mut tasks);
            (node, (services, tasks))
        };
        let nodes = Mutex::new((1..=nodes).map(start).collect());
        World { hub, nodes }
    }

    /// Kills a node, and makes another node the leader of all partitions.
    pub(crate) fn fail_over(&self, from: u64, to: u64) {
        self.hub.lose(from);
        self.nodes.lock().remove(&from);
        self.hub.partition_ids().into_iter().for_each(|partition| self.hub.lead(partition, Some(to)));
    }

    /// Backs up all partitions, and restores them into a hub with one node.
    pub(crate) fn restore(&self) -> World {
        let partitions = self.hub.partition_ids();
        let backup: Vec<_> = partitions.iter().map(|partition| self.hub.back_up(*partition)).collect();
        let hub = self.hub.restore(&backup, crate::DOCUMENTS).unwrap();
        hub.start(1);
        partitions.into_iter().for_each(|partition| hub.lead(partition, Some(1)));
        World::on(hub, 1)
    }

    /// Creates a device with these tags.
    pub(crate) async fn put_device(&self, id: &str, tags: Value) {
        create(&self.hub, &DeviceKey::device(id), &tags.to_string());
    }

    /// A device with its twin.
    pub(crate) async fn twin(&self, id: &str) -> DeviceView {
        self.hub.view(&DeviceKey::device(id))
    }

    /// The health issues that a node reports.
    pub(crate) fn health_issues(&self, node: u64) -> Vec<Finding> {
        self.nodes.lock()[&node].0.health_issues()()
    }

    /// Sends a request as `iothubowner`, and returns the status and the body. Null stands for no body, and a string for plain text.
    pub(crate) async fn request(&self, node: u64, method: &str, target: &str, body: Value) -> (u16, Value) {
        let response = self.send(node, method, target, &self.authorization("iothubowner"), body).await;
        (response.status, response.body)
    }

    /// The header line that authenticates a policy.
    pub(crate) fn authorization(&self, policy: &str) -> String {
        let expiry = self.hub.now_ms() / 1000 + 3600;
        let token = generate_token(HOST, &SasKey::from_base64(KEY).unwrap(), expiry, Some(policy));
        format!("authorization: {token}\r\n")
    }

    /// Sends a request with these header lines.
    pub(crate) async fn send(
        &self,
        node: u64,
        method: &str,
        target: &str,
        headers: &str,
        body: Value,
    ) -> Response {
        let path = target.split('?').next().unwrap();
        let mounts = self.nodes.lock()[&node].0.http_routes();
        let mount = mounts.into_iter().find(|mount| mount.claims(&method.parse().unwrap(), path)).unwrap();
        let address = "10.1.2.3:4567".parse().unwrap();
        let peer = PeerInfo { address, certificate: None, chained: Arc::new(|_| false) };
        let answer = move |request| mount.clone().answer(request, peer.clone()).map(Ok::<_, Infallible>);
        let body = match body {
            Value::Null => String::new(),
            Value::String(text) => text,
            json => json.to_string(),
        };
        let length = body.len();
        let request =
            format!("{method} {target} HTTP/1.0\r\n{headers}content-length: {length}\r\n\r\n{body}");
        let (mut client, server) = tokio::io::duplex(64 << 20);
        client.write_all(request.as_bytes()).await.unwrap();
        http1::Builder::new().serve_connection(TokioIo::new(server), service_fn(answer)).await.unwrap();
        let mut text = String::new();
        client.read_to_string(&mut text).await.unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        let headers = head.lines().filter_map(|line| line.split_once(": "));
        Response {
            status: head[9..12].parse().unwrap(),
            headers: headers.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            body: serde_json::from_str(body)
                .unwrap_or_else(|_| if body.is_empty() { Value::Null } else { body.into() }),
        }
    }
}

/// The response to a request.
pub(crate) struct Response {
    pub(crate) status: u16,
    /// The names are in lower case.
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: Value,
}

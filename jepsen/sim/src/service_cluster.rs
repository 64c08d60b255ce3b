//! Nodes that run services over an in-memory hub, and the requests that clients send to them. The runs of `fleet` and `routes`
//! use them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use fleetline_access::policy::default_policies;
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::memory::{MemoryHub, MemoryNode, MemoryOptions};
use fleetline_hub::settings::HubSettings;
use fleetline_iothub::sas::{SasKey, generate_token};
use fleetline_node::steps::document_kinds;
use fleetline_runtime::Services;
use fleetline_types::PartitionId;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::memory_faults::MemoryCluster;
use crate::options::Options;
use crate::rng::Rng;

/// The key of all policies and of the enrollment group.
pub(crate) const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
pub(crate) const HOST: &str = "hub.example";
/// How long a client waits for a response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long anything may take once the faults are over.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(180);

/// Constructs the services of a node that starts.
pub(crate) type NodeServices = Rc<dyn Fn(Arc<MemoryNode>) -> Services>;

pub(crate) struct Cluster {
    pub(crate) hub: Arc<MemoryHub>,
    pub(crate) begun: Instant,
    /// Whether the faults are over. Workloads then finish, and check their devices.
    pub(crate) is_calm: Cell<bool>,
    /// When the last fault begins, at the latest.
    faults_end: Instant,
    nodes: u64,
    seed: u64,
    services: NodeServices,
    processes: RefCell<BTreeMap<u64, (Services, JoinSet<()>)>>,
    /// Chooses the node of each request.
    balancer: RefCell<Rng>,
}

impl Cluster {
    pub(crate) fn start(options: &Options, services: NodeServices) -> Cluster {
        let settings = HubSettings {
            host_name: HOST.into(),
            host_names: vec![HOST.into()],
            policies: default_policies(|| KEY.to_owned()),
            ..HubSettings::default()
        };
        let partitions = options.partitions;
        let hub = MemoryHub::new(MemoryOptions {
            partitions,
            nodes: 0,
            settings,
            events_flow: true,
            ..MemoryOptions::default()
        });
        Cluster::of_hub(hub, services, options)
    }

    fn of_hub(hub: Arc<MemoryHub>, services: NodeServices, options: &Options) -> Cluster {
        let cluster = Cluster {
            hub,
            begun: Instant::now(),
            is_calm: Cell::new(false),
            faults_end: Instant::now() + Duration::from_secs(options.seconds),
            nodes: options.nodes,
            seed: options.seed,
            services,
            processes: RefCell::default(),
            balancer: RefCell::new(Rng::new(options.seed, 80)),
        };
        cluster.boot(options);
        cluster
    }

    /// Backs up all partitions, kills all nodes, and starts new nodes from the backup. The records of every second partition
    /// move, as they can in a recovery.
    pub(crate) fn restore(&self, options: &Options) -> Result<Cluster, String> {
        let mut backup = Vec::new();
        for partition in self.partitions() {
            let part = self.hub.back_up(partition);
            backup.push(if partition.0.is_multiple_of(2) { part.uncommitted_from(0) } else { part });
        }
        (1..=self.nodes).for_each(|node| self.kill(node));
        let hub = self.hub.restore(&backup, &document_kinds()).map_err(|error| error.to_string())?;
        let restored = Cluster::of_hub(hub, self.services.clone(), options);
        restored.is_calm.set(true);
        Ok(restored)
    }

    pub(crate) fn rng(&self, name: u64) -> Rng {
        Rng::new(self.seed, name)
    }

    /// Repeats a check until it passes. Returns its last error if it still fails long after the last fault.
    pub(crate) async fn eventually<T>(
        &self,
        mut check: impl AsyncFnMut() -> Result<T, String>,
    ) -> Result<T, String> {
        let deadline = Instant::now().max(self.faults_end) + LIVENESS_TIMEOUT;
        loop {
            match check().await {
                Ok(value) => return Ok(value),
                Err(error) if Instant::now() > deadline => return Err(format!("liveness: {error}")),
                Err(_) => sleep(Duration::from_millis(300)).await,
            }
        }
    }

    /// Repeats an operator's request until its status is one of `accepted`, and returns the body of that response.
    pub(crate) async fn request_until(
        &self,
        request: &str,
        body: &Value,
        accepted: &[u16],
    ) -> Result<Value, String> {
        self.eventually(async || match self.as_owner(request, "", body).await {
            Some((status, response)) if accepted.contains(&status) => Ok(response),
            other => Err(format!("{request} is answered with {other:?}")),
        })
        .await
    }

    /// Sends a request as `iothubowner`. Each line of `headers` ends with CRLF.
    pub(crate) async fn as_owner(&self, request: &str, headers: &str, body: &Value) -> Option<(u16, Value)> {
        let key = SasKey::from_base64(KEY).expect("invariant: the constant is base64");
        let token = generate_token(HOST, &key, self.hub.now_ms() / 1000 + 3600, Some("iothubowner"));
        self.send(request, &format!("authorization: {token}\r\n{headers}"), body).await
    }

    /// Sends a request such as `GET /configurations` to any living node. Returns `None` if there is no response.
    pub(crate) async fn send(&self, request: &str, headers: &str, body: &Value) -> Option<(u16, Value)> {
        let (method, target) = request.split_once(' ')?;
        let (method, path) = (method.parse().ok()?, target.split('?').next()?);
        let mounts = {
            let processes = self.processes.borrow();
            let turn = self.balancer.borrow_mut().below(processes.len().max(1) as u64);
            processes.values().nth(turn as usize)?.0.http_routes()
        };
        let mount = mounts.into_iter().find(|mount| mount.claims(&method, path))?;
        let peer = PeerInfo {
            address: ([127, 0, 0, 1], 4567).into(),
            certificate: None,
            chained: Arc::new(|_| false),
        };
        let answer = service_fn(move |request| {
            let response = mount.clone().answer(request, peer.clone());
            async { Ok::<_, Infallible>(response.await) }
        });
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let text = format!("{request} HTTP/1.0\r\n{headers}content-length: {}\r\n\r\n{body}", body.len());
        let (mut client, server) = tokio::io::duplex(1 << 20);
        client.write_all(text.as_bytes()).await.ok()?;
        let serving = http1::Builder::new().serve_connection(TokioIo::new(server), answer);
        timeout(REQUEST_TIMEOUT, serving).await.ok()?.ok()?;
        let mut response = String::new();
        client.read_to_string(&mut response).await.ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, serde_json::from_str(body).unwrap_or_default()))
    }

    /// Cuts or restores all links between nodes. Nodes still reach the partitions.
    pub(crate) fn link_all(&self, is_up: bool) {
        for node in 1..=self.nodes {
            (1..node).for_each(|other| self.hub.link(node, other, is_up));
        }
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
        self.hub.partition_ids()
    }

    fn is_running(&self, node: u64) -> bool {
        self.processes.borrow().contains_key(&node)
    }

    fn start_node(&self, node: u64) {
        if self.is_running(node) {
            return;
        }
        self.hub.start(node);
        let services = (self.services)(self.hub.node(node));
        let mut tasks = JoinSet::new();
        services.start(&mut tasks);
        self.processes.borrow_mut().insert(node, (services, tasks));
    }

    fn kill(&self, node: u64) {
        if self.processes.borrow_mut().remove(&node).is_some() {
            self.hub.lose(node);
        }
    }
}

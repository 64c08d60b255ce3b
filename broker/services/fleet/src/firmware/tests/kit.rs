//! A hub whose nodes run the firmware services, each with a store of its own, and an HTTP/1.1 client for it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use fleetline_access::peer::ShownCertificate;
use fleetline_devices::{DeleteDevice, DeviceKey, Op, PutDevice, Report};
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::http::mount::{PeerInfo, Unencrypted};
use fleetline_hub::memory::MemoryHub;
use fleetline_iothub::sas::{SasKey, generate_token};
use fleetline_runtime::Services;
use fleetline_twins::Section;
use futures::FutureExt;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use object_store::memory::InMemory;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::task::JoinSet;

use crate::firmware::context::Context;
use crate::firmware::{FirmwareOptions, UpdateStorage, services_of};
use crate::fleet::Fleet;
use crate::testkit::{KEY, create, memory_hub, until};

pub(super) const HOST: &str = "hub.example:8443";
pub(super) const IMAGE: &[u8] = b"abc";
/// The option `updates_max`.
pub(super) const BYTES_MAX: u64 = 8 << 20;

pub(super) struct Node {
    pub(super) context: Arc<Context>,
    pub(super) services: Services,
    pub(super) disk_bytes_left: Arc<AtomicU64>,
    pub(super) store: Arc<InMemory>,
    pub(super) tasks: JoinSet<()>,
}

impl Node {
    pub(super) fn start(hub: &Arc<MemoryHub>, node: u64, store: Arc<InMemory>) -> Node {
        let disk_bytes_left = Arc::new(AtomicU64::new(u64::MAX));
        let left = disk_bytes_left.clone();
        let storage = UpdateStorage {
            store: store.clone(),
            is_shared: false,
            bytes_left: Some(Arc::new(move || Ok(left.load(Ordering::Relaxed)))),
            bytes_max: BYTES_MAX,
        };
        let origin = Box::new(|host: &str| format!("https://{host}:8443"));
        let options = FirmwareOptions { storage, origin, connections: Connections::new(1) };
        let context = Context::new(&Fleet::new(hub.node(node)), options);
        let mut services = Services::default();
        services_of(&context).into_iter().for_each(|service| services.add(service));
        let mut tasks = JoinSet::new();
        services.start(&mut tasks);
        Node { context, services, disk_bytes_left, store, tasks }
    }
}

pub(super) struct Cluster {
    pub(super) hub: Arc<MemoryHub>,
    pub(super) nodes: BTreeMap<u64, Node>,
}

pub(super) struct Answer {
    pub(super) status: u16,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

impl Answer {
    pub(super) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    #[track_caller]
    pub(super) fn assert_refused(&self, status: u16, cause: &str) {
        let text = String::from_utf8_lossy(&self.body);
        assert!(self.status == status && text.contains(cause), "{}: {text}", self.status);
    }
}

/// One connection.
pub(super) struct Client(SendRequest<Full<Bytes>>);

impl Client {
    /// `line` is a method, and a path or a URL of the hub.
    pub(super) async fn send(
        &mut self,
        line: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Answer {
        let (method, target) = line.split_once(' ').unwrap();
        let path = target.split_once(HOST).map_or(target, |(_, path)| path);
        let mut request = Request::builder().method(method).uri(path).header("host", HOST);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.0.ready().await.unwrap();
        let response = self.0.send_request(request.body(Full::new(body.into())).unwrap()).await.unwrap();
        let (head, body) = response.into_parts();
        Answer {
            status: head.status.as_u16(),
            headers: head.headers,
            body: body.collect().await.unwrap().to_bytes(),
        }
    }
}

pub(super) fn sha256(bytes: &[u8]) -> String {
    HEXLOWER.encode(digest(&SHA256, bytes).as_ref())
}

/// Lets simulated time pass.
pub(super) async fn pass_minutes(minutes: u64) {
    tokio::time::sleep(Duration::from_secs(60 * minutes)).await;
}

impl Cluster {
    /// Node 1 leads both partitions.
    pub(super) fn new(nodes: u64) -> Cluster {
        Cluster::on(memory_hub(nodes, 2), nodes)
    }

    pub(super) fn on(hub: Arc<MemoryHub>, nodes: u64) -> Cluster {
        Cluster {
            nodes: (1..=nodes).map(|node| (node, Node::start(&hub, node, Arc::default()))).collect(),
            hub,
        }
    }

    /// Kills the first node, and makes the next node the leader of all partitions.
    pub(super) fn fail_over(&mut self) {
        let (lost, _) = self.nodes.pop_first().unwrap();
        self.hub.lose(lost);
        self.hub.partition_ids().into_iter().for_each(|partition| self.hub.lead(partition, Some(lost + 1)));
    }

    /// Restores a backup into a hub with one node and no files.
    pub(super) fn restore(self) -> Cluster {
        let partitions = self.hub.partition_ids();
        let backup: Vec<_> = partitions.iter().map(|partition| self.hub.back_up(*partition)).collect();
        let hub = self.hub.restore(&backup, crate::DOCUMENTS).unwrap();
        hub.start(1);
        partitions.into_iter().for_each(|partition| hub.lead(partition, Some(1)));
        let cluster = Cluster::on(hub, 1);
        // Every hub in memory draws the same random bytes. Without this, a new rollout would get a restored rollout's number.
        cluster.first().context.fleet.devices.random(&mut [0; 10_001]);
        cluster
    }

    /// The node that leads, and that requests go to.
    pub(super) fn first(&self) -> &Node {
        self.nodes.values().next().unwrap()
    }

    pub(super) async fn connect(&self) -> Client {
        connect(self.first(), None, true).await
    }

    pub(super) fn owner_token(&self) -> String {
        let expiry = self.hub.now_ms() / 1000 + 3600;
        generate_token("hub.example", &SasKey::from_base64(KEY).unwrap(), expiry, Some("iothubowner"))
    }

    /// Sends a request's head, calls `meanwhile` when the node asks for the body, and returns the status.
    pub(super) async fn send_late(
        &self,
        line: &str,
        authorization: &str,
        body: &[u8],
        meanwhile: impl FnOnce(),
    ) -> u16 {
        let mut client = serve(self.first(), None, true);
        let head = format!(
            "{line} HTTP/1.1\r\nhost: {HOST}\r\nauthorization: {authorization}\r\n\
             expect: 100-continue\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        client.write_all(head.as_bytes()).await.unwrap();
        let mut interim = [0; 25];
        client.read_exact(&mut interim).await.unwrap();
        assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
        meanwhile();
        client.write_all(body).await.unwrap();
        let mut start = [0; 12];
        client.read_exact(&mut start).await.unwrap();
        String::from_utf8_lossy(&start[9..]).parse().unwrap()
    }

    /// Sends a request as `iothubowner`.
    pub(super) async fn send(&self, line: &str, headers: &[(&str, &str)], body: impl Into<Bytes>) -> Answer {
        let token = self.owner_token();
        self.connect().await.send(line, &[&[("authorization", token.as_str())], headers].concat(), body).await
    }

    /// Sends a request without a body that must succeed.
    pub(super) async fn call(&self, line: &str) -> Value {
        let answer = self.send(line, &[], "").await;
        assert!(answer.status < 300, "{line}: {} {:?}", answer.status, answer.body);
        answer.json()
    }

    /// Uploads a version of the update `t7`.
    pub(super) async fn upload(&self, version: &str, image: &[u8], headers: &[(&str, &str)]) -> Answer {
        let line = format!("PUT /hub/updates/t7/{version}?sha256={}&fileName=t7.swu", sha256(image));
        self.send(&line, headers, image.to_vec()).await
    }

    /// Uploads a version that is named like the rollout, and starts the rollout. By default it brings that version to all
    /// devices with the tag `model`. Returns its ID.
    pub(super) async fn start(&self, name: &str, mut plan: Value) -> u64 {
        assert_eq!(self.upload(name, IMAGE, &[]).await.status, 200);
        plan.as_object_mut().unwrap().entry("update").or_insert(format!("t7 {name}").into());
        plan.as_object_mut().unwrap().entry("target").or_insert("tags.model = 't7'".into());
        let answer = self.send(&format!("PUT /hub/rollouts/{name}"), &[], plan.to_string()).await;
        assert_eq!(answer.status, 200, "{:?}", answer.body);
        answer.json()["id"].as_u64().unwrap()
    }

    pub(super) async fn rollout(&self, name: &str) -> Value {
        self.call(&format!("GET /hub/rollouts/{name}")).await
    }

    /// Waits until exactly these states have devices.
    pub(super) async fn until_counts(&self, name: &str, expected: Value) {
        let counts = async || {
            let mut counts = self.rollout(name).await["devices"].take();
            counts.as_object_mut().unwrap().retain(|_, count| *count != 0);
            counts
        };
        until(async || counts().await == expected).await;
    }

    /// Creates the devices `d0`, `d1` and so on, with the tag `model`.
    pub(super) fn devices(&self, count: usize) -> Vec<String> {
        let ids: Vec<String> = (0..count).map(|number| format!("d{number}")).collect();
        ids.iter().for_each(|id| create(&self.hub, &DeviceKey::device(id), r#"{"model":"t7"}"#));
        ids
    }

    pub(super) fn delete(&self, device: &str) {
        let key = DeviceKey::device(device);
        let delete = DeleteDevice { key: key.clone(), condition: fleetline_devices::Condition::any() };
        self.hub.apply_to(&key, Op::DeleteDevice(delete));
    }

    pub(super) fn change_identity(
        &self,
        device: &str,
        change: impl FnOnce(&mut fleetline_devices::DeviceSpec),
    ) {
        let key = DeviceKey::device(device);
        let mut spec = self.hub.view(&key).device.spec;
        change(&mut spec);
        let condition = fleetline_devices::Condition::upsert();
        self.hub.apply_to(
            &key,
            Op::PutDevice(PutDevice { key: key.clone(), spec, condition, ..PutDevice::default() }),
        );
    }

    /// The device's `desired.update`, or null.
    pub(super) fn offer(&self, device: &str) -> Value {
        let desired = Section::decode(&self.hub.view(&DeviceKey::device(device)).twin.desired).unwrap();
        desired.document.get("update").cloned().unwrap_or_default()
    }

    /// Those of the devices that have an offer.
    pub(super) fn offered(&self, devices: &[String]) -> Vec<String> {
        devices.iter().filter(|device| !self.offer(device).is_null()).cloned().collect()
    }

    pub(super) fn reported(&self, device: &str) -> Section {
        Section::decode(&self.hub.view(&DeviceKey::device(device)).twin.reported).unwrap()
    }

    pub(super) fn patch_reported(&self, device: &str, patch: Value) {
        let key = DeviceKey::device(device);
        let report = Report { key: key.clone(), auth_version: None, patch: patch.to_string().into() };
        self.hub.apply_to(&key, Op::Report(report));
    }

    pub(super) fn report(&self, device: &str, id: u64, state: &str) {
        self.patch_reported(device, json!({ "update": { "id": id, "state": state } }));
    }

    /// The IDs of the health issues of all nodes.
    pub(super) fn issues(&self) -> Vec<String> {
        let issues = self.nodes.values().flat_map(|node| node.services.health_issues()());
        issues.map(|issue| issue.id).collect()
    }
}

/// Opens a connection to a node's services. A path that no service claims panics.
pub(super) async fn connect(node: &Node, certificate: Option<ShownCertificate>, is_tls: bool) -> Client {
    let (sender, connection) = handshake(TokioIo::new(serve(node, certificate, is_tls))).await.unwrap();
    tokio::spawn(connection);
    Client(sender)
}

/// The client's end of a new connection.
fn serve(node: &Node, certificate: Option<ShownCertificate>, is_tls: bool) -> DuplexStream {
    let mounts = node.services.http_routes();
    let address = "10.1.2.3:4567".parse().unwrap();
    let peer = PeerInfo { address, certificate: certificate.map(Arc::new), chained: Arc::new(|_| false) };
    let answer = move |mut request: Request<Incoming>| {
        if !is_tls {
            request.extensions_mut().insert(Unencrypted);
        }
        let mount = mounts.iter().find(|mount| mount.claims(request.method(), request.uri().path())).unwrap();
        mount.clone().answer(request, peer.clone()).map(Ok::<_, Infallible>)
    };
    let (client, server) = tokio::io::duplex(64 << 10);
    tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(server), service_fn(answer)));
    client
}

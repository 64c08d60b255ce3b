//! A hub with a history service, and requests to it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use fleetline_access::policy::default_policies;
use fleetline_devices::{DeviceCommand, Emit, EventRow, Op, Request, SystemPropertyRow, endpoints};
use fleetline_env::Disk;
use fleetline_env::memory::MemDisk;
use fleetline_hub::http::mount::{HttpMount, PeerInfo};
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use fleetline_hub::memory_pool::MemoryPool;
use fleetline_hub::settings::HubSettings;
use fleetline_hub::stream::{Hub, HubError, ReadReply};
use fleetline_iothub::bag::SystemProperty;
use fleetline_iothub::sas::{SasKey, generate_token};
use fleetline_types::{Offset, PartitionId};
use futures::FutureExt;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::limits::Limits;
use crate::{History, HistoryParts, Replica, Replicas};

pub(super) const PARTITION: PartitionId = PartitionId(0);
pub(super) const FOLDER: &str = "history";
pub(super) const RESERVE_BYTES: u64 = 1 << 20;
const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

/// Two nodes, one partition of devices and one of topics. Its clock moves only on request, and starts at a whole hour.
pub(super) fn hub() -> Arc<MemoryHub> {
    let settings = HubSettings {
        host_name: "hub.example".into(),
        host_names: vec!["hub.example".into()],
        policies: default_policies(|| KEY.to_owned()),
        ..HubSettings::default()
    };
    let options =
        MemoryOptions { partitions: 1, topics: 1, nodes: 2, settings, time_flows: false, events_flow: true };
    let hub = MemoryHub::new(options);
    hub.advance(3_600_000 - hub.now_ms() % 3_600_000);
    hub
}

pub(super) fn stamp(property: SystemProperty, value: &str) -> SystemPropertyRow {
    SystemPropertyRow { id: property.number().into(), value: value.into() }
}

/// A message as a gateway stamps it.
pub(super) fn message(device: &str, body: impl AsRef<[u8]>) -> EventRow {
    EventRow {
        device: device.into(),
        system: vec![stamp(SystemProperty::ConnectionAuthMethod, "s")],
        body: body.as_ref().to_vec().into(),
        endpoints: endpoints::TELEMETRY,
        ..EventRow::default()
    }
}

/// Stores a message in a batch of its own.
pub(super) fn send(hub: &MemoryHub, device: &str, body: impl AsRef<[u8]>) {
    hub.store_records(PARTITION, &[message(device, body)]);
}

/// Stores a record through the outbox.
pub(super) fn emit(hub: &MemoryHub, device: &str, source: &str, endpoints: u64) {
    let system = vec![stamp(SystemProperty::MessageSource, source)];
    let event = EventRow { system, endpoints, time_ms: hub.now_ms(), ..message(device, "{}") };
    let answer =
        hub.answer(PARTITION, Request::Change(DeviceCommand::new(Op::Emit(Emit { event })))).unwrap();
    assert!(answer.reply.unwrap().error.is_none());
}

/// The replicas of a node: all partitions, or none.
pub(super) struct Local {
    hub: Arc<MemoryHub>,
    node: Arc<dyn Hub>,
    pub(super) is_hosting: AtomicBool,
    /// The reads of the hub that were not the first of their group.
    pub(super) grouped_reads: AtomicU64,
}

#[async_trait]
impl Replicas for Local {
    fn list(&self) -> Vec<Replica> {
        let replica = |partition: PartitionId| {
            let streams = self.hub.streams(partition);
            let head = streams.head().unwrap();
            Replica { partition, retained: head.start.0..head.next.0, gaps: streams.gaps().unwrap() }
        };
        let hosted = self.hub.partition_ids().into_iter().filter(|_| self.is_hosting.load(Ordering::SeqCst));
        hosted.map(replica).collect()
    }

    async fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        max_bytes: u64,
    ) -> Result<ReadReply, HubError> {
        self.node.read(partition, from, max_bytes, Duration::ZERO).await
    }

    async fn read_each(
        &self,
        partition: PartitionId,
        offsets: Vec<Offset>,
        max_bytes: u64,
    ) -> Vec<ReadReply> {
        let (mut replies, mut bytes) = (Vec::new(), 0);
        for offset in offsets {
            if bytes >= max_bytes || !self.is_hosting.load(Ordering::SeqCst) {
                break;
            }
            let Ok(reply) = self.read(partition, offset, 1).await else { break };
            let [stored] = &reply.batches[..] else { break };
            if stored.base_offset > offset {
                break;
            }
            self.grouped_reads.fetch_add(u64::from(bytes > 0), Ordering::SeqCst);
            bytes += stored.batch.len() as u64;
            replies.push(reply);
        }
        replies
    }
}

/// One start of a node.
pub(super) struct Node {
    pub(super) hub: Arc<MemoryHub>,
    pub(super) disk: MemDisk,
    pub(super) local: Arc<Local>,
    pub(super) pool: MemoryPool,
    pub(super) history: Arc<History>,
}

pub(super) struct Response {
    pub(super) status: u16,
    pub(super) headers: BTreeMap<String, String>,
    pub(super) text: String,
}

impl Node {
    pub(super) fn start(hub: &Arc<MemoryHub>, disk: &MemDisk, limits: Limits) -> Node {
        Node::start_as(1, true, hub, disk, limits)
    }

    pub(super) fn start_as(
        id: u64,
        is_indexed: bool,
        hub: &Arc<MemoryHub>,
        disk: &MemDisk,
        limits: Limits,
    ) -> Node {
        let local = Arc::new(Local {
            hub: hub.clone(),
            node: hub.node(id),
            is_hosting: AtomicBool::new(true),
            grouped_reads: AtomicU64::new(0),
        });
        let cluster = hub.node(id);
        let pool = Hub::memory_pool(&*cluster);
        let parts = HistoryParts {
            cluster,
            replicas: local.clone(),
            topics: Box::new(|_| Some(PartitionId::of_topics(0))),
            disk: Arc::new(disk.clone()),
            folder: FOLDER.into(),
            seed: 7,
            is_indexed,
            reserve_bytes: RESERVE_BYTES,
        };
        Node {
            hub: hub.clone(),
            disk: disk.clone(),
            local,
            pool,
            history: History::with_limits(parts, limits),
        }
    }

    pub(super) async fn round(&self) {
        self.history.indexer.round().await;
    }

    pub(super) fn unindexed(&self) -> u64 {
        self.local.list().iter().map(|replica| self.history.catalog.unindexed(replica)).sum()
    }

    /// The names of the files on the disk.
    pub(super) fn files(&self) -> Vec<String> {
        self.disk.list(Path::new(FOLDER)).unwrap()
    }

    /// Sends a request that is signed by a policy.
    pub(super) async fn get_as(&self, policy: &str, target: &str) -> Response {
        let routes: Arc<dyn HttpMount> = self.history.clone();
        let address = "127.0.0.1:4567".parse().unwrap();
        let peer = PeerInfo { address, certificate: None, chained: Arc::new(|_| false) };
        let answer = move |request| routes.clone().answer(request, peer.clone()).map(Ok::<_, Infallible>);
        let (mut client, server) = tokio::io::duplex(16 << 20);
        let expiry = self.hub.now_ms() / 1000 + 60;
        let token = generate_token("hub.example", &SasKey::from_base64(KEY).unwrap(), expiry, Some(policy));
        let head = format!("GET {target} HTTP/1.1\r\nauthorization: {token}\r\nconnection: close\r\n\r\n");
        client.write_all(head.as_bytes()).await.unwrap();
        http1::Builder::new().serve_connection(TokioIo::new(server), service_fn(answer)).await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        let (head, text) = response.split_once("\r\n\r\n").unwrap();
        let headers = head.lines().filter_map(|line| line.split_once(": "));
        Response {
            status: head[9..12].parse().unwrap(),
            headers: headers.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            text: text.to_owned(),
        }
    }

    /// Asks for the history of a device ID, which needs no identity.
    pub(super) async fn get(&self, device: &str, parameters: &str) -> Response {
        self.get_as("service", &format!("/hub/devices/{device}/history?includeDeleted=true&{parameters}"))
            .await
    }

    /// The rows of all pages, and the number of pages.
    pub(super) async fn pages(&self, device: &str, parameters: &str) -> (Vec<Value>, usize) {
        let (mut rows, mut pages, mut next) = (Vec::new(), 0, String::new());
        loop {
            let page = self.get(device, &format!("{parameters}&continuation={next}")).await.json();
            rows.extend_from_slice(page["rows"].as_array().unwrap());
            pages += 1;
            let Some(continuation) = page["continuation"].as_str() else { return (rows, pages) };
            assert_ne!(continuation, next, "a page makes progress");
            next = continuation.to_owned();
        }
    }
}

impl Response {
    pub(super) fn json(&self) -> Value {
        assert_eq!(self.status, 200, "{}", self.text);
        serde_json::from_str(&self.text).unwrap()
    }

    /// One member of each row.
    pub(super) fn column(&self, name: &str) -> Value {
        self.json()["rows"].as_array().unwrap().iter().map(|row| row[name].clone()).collect()
    }
}

//! The service: its routes, the queue of queries, and the choice of the node that runs a query.
//!
//! Only a node with a replica has the index. Another node sends the query there. If no such node takes it, the node
//! scans the partition over the network.
//!
//! A response counts against the memory pool until its client has read it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_access::Action;
use fleetline_access::route::Route;
use fleetline_devices::{Ask, DeviceKey, Request};
use fleetline_env::Disk;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::{DeviceHub, answered};
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::http::reply;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestError, RestRequest, RestResult};
use fleetline_hub::memory_pool::{Account, Purpose};
use fleetline_hub::stream::HubError;
use fleetline_hub::viewer::Viewer;
use fleetline_runtime::health::Finding;
use fleetline_runtime::rpc::{Method, Router, ServiceId};
use fleetline_runtime::{Codec, Service};
use fleetline_types::utc::format_time;
use fleetline_types::{NodeId, PartitionId, partition_of_key};
use http::StatusCode;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::execute::{Answer, empty_answer, execute};
use crate::index::catalog::Catalog;
use crate::index::file::Folder;
use crate::index::indexer::Indexer;
use crate::index::span::KeyHasher;
use crate::limits::{ADMITTED_MAX, Limits, MEMORY_WAIT, RUNNING_MAX};
use crate::query::{Query, parse_kinds, parse_topic};
use crate::replicas::Replicas;
use crate::subject::{Device, Identity, Subject};

/// Runs a query on a partition of which the called node has a replica.
const QUERY: Method<(u32, Query), Answer> =
    Method::new(ServiceId::HISTORY, 1, Codec::json(), Codec::protobuf());
/// How long another node may queue and run a query.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Gives the partition of an MQTT topic, or `None` while the hub has no partitions for topics.
pub type TopicPartitions = Box<dyn Fn(&str) -> Option<PartitionId> + Send + Sync>;

/// The inputs of the service.
pub struct HistoryParts {
    /// The cluster.
    pub cluster: Arc<dyn Cluster>,
    /// This node's replicas.
    pub replicas: Arc<dyn Replicas>,
    /// The placement of MQTT topics.
    pub topics: TopicPartitions,
    /// The disk of the index.
    pub disk: Arc<dyn Disk>,
    /// The directory of the index.
    pub folder: PathBuf,
    /// A random number that stays with the directory. Files with another seed are built again.
    pub seed: u64,
    /// The node option `history_index`.
    pub is_indexed: bool,
    /// The node option `disk_reserve`, in bytes.
    pub reserve_bytes: u64,
}

/// The history of devices and MQTT topics, on this node.
pub struct History {
    cluster: Arc<dyn Cluster>,
    replicas: Arc<dyn Replicas>,
    topics: TopicPartitions,
    limits: Limits,
    is_indexed: bool,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) indexer: Indexer,
    pub(crate) admitted: Semaphore,
    /// The turns of this node's own clients. They limit the responses that the memory pool doesn't count yet.
    responding: Semaphore,
    /// The turns for reading the log. Their holders never wait for the turns of another node.
    running: Semaphore,
    memory: Account,
}

impl History {
    /// Creates the service. Other nodes can call it from now on.
    pub fn new(parts: HistoryParts) -> Arc<History> {
        History::with_limits(parts, Limits::default())
    }

    pub(crate) fn with_limits(parts: HistoryParts, limits: Limits) -> Arc<History> {
        let HistoryParts { cluster, replicas, topics, disk, folder, seed, is_indexed, reserve_bytes } = parts;
        let hasher = KeyHasher { seed, mask: limits.hash_mask };
        let catalog = Arc::new(Catalog::new(Folder { disk, path: folder, hasher }));
        let history = Arc::new(History {
            indexer: Indexer::new(catalog.clone(), replicas.clone(), limits, reserve_bytes),
            memory: cluster.hub().memory_pool().account(Purpose::Queries),
            cluster,
            replicas,
            topics,
            limits,
            is_indexed,
            catalog,
            admitted: Semaphore::new(ADMITTED_MAX),
            responding: Semaphore::new(RUNNING_MAX),
            running: Semaphore::new(RUNNING_MAX),
        });
        Router::new(ServiceId::HISTORY, Arc::downgrade(&history))
            .on(QUERY, |history, _, (partition, query)| history.on_query(PartitionId(partition), query))
            .serve(&*history.cluster);
        history
    }

    async fn of_device(self: Arc<Self>, request: RestRequest) -> RestResult {
        let devices = self.cluster.devices();
        let id = request.params.get("device");
        let viewer = Viewer::of_device(&request.principal, id);
        let may_read_twins = viewer.reads_twins();
        let kinds = parse_kinds(&request.query, may_read_twins)?;
        let device = Device {
            id: id.to_owned(),
            module: request.query.get("module").map(str::to_owned),
            kinds,
            identity: None,
            may_read_twins,
            is_redacted: !viewer.sees_secrets(),
        };
        let mut query = Query::parse(&request.query, Subject::Device(device), devices.now_ms())?;
        let includes_deleted = request.query.flag("includeDeleted")?.unwrap_or(false);
        let partition = partition_of_key(id.as_bytes(), devices.partitions());
        if !includes_deleted && let Subject::Device(device) = &mut query.subject {
            device.identity = Some(identity(&*devices, partition, id).await?);
        }
        self.serve(partition, query).await
    }

    async fn of_topic(self: Arc<Self>, request: RestRequest) -> RestResult {
        let topic = parse_topic(&request.query)?;
        let partition = (self.topics)(&topic);
        let now_ms = self.cluster.devices().now_ms();
        let query = Query::parse(&request.query, Subject::Topic(topic), now_ms)?;
        match partition {
            Some(partition) => self.serve(partition, query).await,
            None => respond(&self.memory, query.is_csv, empty_answer(&query, now_ms)),
        }
    }

    fn admit(&self) -> Result<SemaphorePermit<'_>, RestError> {
        self.admitted.try_acquire().map_err(|_| {
            let text = format!("{ADMITTED_MAX} history queries are running or waiting on this node");
            RestError::too_many_requests(text).with_retry_after(1)
        })
    }

    fn has_replica(&self, partition: PartitionId) -> bool {
        self.replicas.list().iter().any(|replica| replica.partition == partition)
    }

    /// The other reachable nodes with a replica, starting with the leader.
    fn holders(&self, partition: PartitionId) -> Vec<NodeId> {
        let placed = self.cluster.hub().metadata().leaders.into_iter().find(|placed| placed.0 == partition);
        let Some((_, leader, mut nodes)) = placed else { return Vec::new() };
        let alive = self.cluster.alive();
        nodes.retain(|node| *node != self.cluster.node() && alive.contains(node));
        nodes.sort_by_key(|node| Some(*node) != leader);
        nodes
    }

    /// Answers a client of this node.
    async fn serve(&self, partition: PartitionId, query: Query) -> RestResult {
        let _admitted = self.admit()?;
        let _responding = self.responding.acquire().await;
        let is_csv = query.is_csv;
        let answer = self.route(partition, query).await?;
        let refusal = "a history query was told to try again";
        let Some(_memory) = self.memory.reserve_within(answer.text.len(), MEMORY_WAIT, refusal).await else {
            let text = "other requests use all memory for lists and queries";
            return Err(RestError::too_many_requests(text).with_retry_after(1));
        };
        respond(&self.memory, is_csv, answer)
    }

    /// Runs a query on the best node.
    async fn route(&self, partition: PartitionId, query: Query) -> Result<Answer, RestError> {
        let call = (partition.0, query);
        if !self.has_replica(partition) {
            for node in self.holders(partition) {
                match QUERY.call(&*self.cluster, node, &call, CALL_TIMEOUT).await {
                    Ok(answer) => return Ok(answer),
                    Err(HubError::Unavailable(_)) => {}
                    // The caller has waited long enough for other nodes.
                    Err(_) => break,
                }
            }
        }
        self.run_here(partition, &call.1).await
    }

    async fn run_here(&self, partition: PartitionId, query: &Query) -> Result<Answer, RestError> {
        let _running = self.running.acquire().await;
        let (hub, now_ms) = (self.cluster.hub(), self.cluster.devices().now_ms());
        execute(&*hub, &*self.replicas, &self.catalog, &self.limits, partition, query, now_ms).await
    }

    /// Answers another node. After an error, that node tries the next replica.
    async fn on_query(self: Arc<Self>, partition: PartitionId, query: Query) -> Result<Answer, String> {
        if !self.has_replica(partition) {
            return Err(format!("this node has no replica of partition {}", partition.0));
        }
        let result = match self.admit() {
            Ok(_admitted) => self.run_here(partition, &query).await,
            Err(error) => Err(error),
        };
        Ok(result.unwrap_or_else(|error| Answer {
            error_status: error.status.as_u16().into(),
            text: error.text,
            ..Answer::default()
        }))
    }
}

/// The identity that has a device ID now.
async fn identity(devices: &dyn DeviceHub, partition: PartitionId, id: &str) -> Result<Identity, RestError> {
    let request = Request::Get(Ask { key: DeviceKey::device(id), ..Ask::default() });
    let view = answered(devices.ask(partition, request).await?)?.views.pop().ok_or_else(|| {
        RestError::not_found(format!(
            "the device {id} doesn't exist; for the history of a deleted device, add includeDeleted=true"
        ))
    })?;
    Ok(Identity { generation: view.device.generation, created_ms: view.device.created_ms })
}

fn respond(memory: &Account, is_csv: bool, answer: Answer) -> RestResult {
    if answer.error_status != 0 {
        let status =
            StatusCode::from_u16(answer.error_status as u16).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let error = RestError::new(status, answer.text);
        return Err(if status == StatusCode::TOO_MANY_REQUESTS { error.with_retry_after(1) } else { error });
    }
    let media_type = if is_csv { "text/csv; charset=utf-8" } else { reply::JSON };
    let mut response =
        reply::text(StatusCode::OK, media_type, memory.charge_buffer(answer.text.into_bytes()));
    reply::put(&mut response, "x-retained-from", &format_time(answer.retained_from_ms));
    reply::put(&mut response, "x-partly-expired", &answer.is_partly_expired.to_string());
    if let Some(continuation) = &answer.continuation {
        reply::put(&mut response, "x-ms-continuation", continuation);
    }
    Ok(response)
}

impl RestApi for History {
    const KIND: &'static str = "history";
    const PREFIX: &'static str = "/hub/";
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(
            Route::new(
                "GET /hub/devices/{device}/history",
                Action::ReadEvents,
                "Read a device's messages or events",
            ),
            |history, request| Box::pin(history.of_device(request)),
        ),
        Endpoint(
            Route::new("GET /hub/mqtt/history", Action::ListenMqtt, "Read a topic's stored messages"),
            |history, request| Box::pin(history.of_topic(request)),
        ),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.cluster.devices()
    }
}

#[async_trait]
impl Service for History {
    async fn run(self: Arc<Self>) {
        if self.is_indexed {
            loop {
                self.indexer.round().await;
            }
        }
        if let Err(error) = self.catalog.folder.run(|folder| folder.retain(|_, _| false)).await {
            tracing::warn!(%error, "the files of the history index can't be deleted");
        }
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }

    fn health_issues(&self) -> Vec<Finding> {
        self.indexer.outages.issues_of_node(self.cluster.node())
    }

    fn record_metrics(&self) {
        let unindexed: u64 = self.replicas.list().iter().map(|replica| self.catalog.unindexed(replica)).sum();
        metrics::gauge!("fleetline_history_unindexed_records").set(unindexed as f64);
        metrics::gauge!("fleetline_history_index_size_bytes").set(self.catalog.bytes() as f64);
        metrics::gauge!("fleetline_history_queries")
            .set((ADMITTED_MAX - self.admitted.available_permits()) as f64);
        metrics::gauge!("fleetline_history_queries_max").set(ADMITTED_MAX as f64);
    }
}

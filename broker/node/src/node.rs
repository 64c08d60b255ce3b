//! A running node, as the program sees it. `wiring` starts and stops it.

use std::sync::Arc;
use std::time::Duration;

use fleetline_http_frontend::HttpContext;
use fleetline_listener::ops::OpsServer;
use fleetline_native_frontend::QuicFront;
use fleetline_raft_driver::Driver;
use fleetline_types::NodeId;
use tokio::sync::watch;

use crate::control_group::Control;
use crate::error::NodeError;
use crate::health::catch_up;
use crate::health::readiness::Readiness;
use crate::local_api::LocalApi;
use crate::services::{Kinds, NodeServices};
use crate::wiring::frontends::Frontends;

/// How often [`Node::ready`] checks the readiness.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running node.
pub struct Node {
    pub(crate) driver: Arc<Driver>,
    pub(crate) segments: Arc<fleetline_log::SegLog>,
    pub(crate) spare_keeper: crate::storage::spare_keeper::SpareKeeper,
    pub(crate) record_ages: Arc<crate::maintenance::record_ages::RecordAges>,
    pub(crate) control: Control,
    pub(crate) history: Arc<crate::storage::incarnation::HistoryFiles>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) health: Arc<crate::health::issues::Health>,
    pub(crate) tasks: tokio::task::JoinSet<()>,
    pub(crate) frontends: Frontends,
    pub(crate) http: Arc<HttpContext>,
    pub(crate) services: NodeServices,
    pub(crate) open_calls: Arc<fleetline_hub::open_calls::OpenCalls>,
    pub(crate) _kinds: Kinds,
    pub(crate) front: QuicFront,
    pub(crate) ops: OpsServer,
    pub(crate) failed: watch::Receiver<Option<String>>,
    pub(crate) stop_spread: Duration,
}

impl Node {
    /// Where clients connect.
    pub fn client_address(&self) -> std::net::SocketAddr {
        self.front.local_addr()
    }

    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.driver.node()
    }

    /// Whether the cluster has removed this node.
    pub fn was_removed(&self) -> bool {
        self.readiness.membership.was_removed()
    }

    /// Waits until the node serves clients, as `/readyz` reports.
    pub fn ready(&self) -> impl Future<Output = ()> + use<> {
        let readiness = self.readiness.clone();
        async move {
            while readiness.check_ready().is_err() {
                tokio::time::sleep(READY_POLL_INTERVAL).await;
            }
        }
    }

    /// Waits until the node answers its administrator, but refuses clients because the nodes of another hub still run.
    pub fn held_back(&self) -> impl Future<Output = ()> + use<> {
        let readiness = self.readiness.clone();
        async move {
            while !(readiness.is_registered() && readiness.two_hubs.gate.is_closed()) {
                tokio::time::sleep(READY_POLL_INTERVAL).await;
            }
        }
    }

    /// The older members that have this node's address. They ran on this machine and have lost their disks. Waits until this
    /// node is registered and has written the `client` directory.
    pub fn predecessors(&self) -> impl Future<Output = Vec<NodeId>> + use<> {
        let readiness = self.readiness.clone();
        let control = self.control.clone();
        let (node, has_met) = (self.id(), self.met_peers());
        async move {
            while !readiness.is_registered() {
                tokio::time::sleep(READY_POLL_INTERVAL).await;
            }
            catch_up::predecessors(&control.view(), node, has_met)
        }
    }

    /// Returns a function that tells whether this node's data directory has ever been connected to a node.
    pub fn met_peers(&self) -> impl Fn(NodeId) -> bool + Send + Sync + use<> {
        let history = self.history.clone();
        move |node| history.has_met(node)
    }

    /// Waits until the node has caught up. Then logs a warning if the operator gave the options `partitions` or `replicas` a
    /// value that the hub doesn't have, because only a new hub reads them.
    pub fn warn_of_ignored_options(
        &self,
        partitions: Option<u32>,
        replicas: Option<u32>,
    ) -> impl Future<Output = ()> + use<> {
        let ready = self.ready();
        let control = self.control.clone();
        async move {
            ready.await;
            let state = control.view();
            if let Some(given) = partitions.filter(|given| *given != state.settings.partitions) {
                tracing::warn!(
                    "partitions = {given} changes nothing: the hub has {} partitions, and that number is fixed",
                    state.settings.partitions
                );
            }
            if let Some(given) = replicas.filter(|given| *given != state.settings.replicas) {
                tracing::warn!(
                    "replicas = {given} changes nothing: the hub's replication factor is {}, and `fleetline cluster \
                     replicas {given}` changes it",
                    state.settings.replicas
                );
            }
        }
    }

    /// The functions service, for local development of an app. `None` if the node runs no functions.
    pub fn functions(&self) -> Option<Arc<fleetline_functions::Functions>> {
        self.services.functions()
    }

    /// The node's REST API and readiness, for applying a hub file.
    pub fn local_api(&self) -> LocalApi {
        LocalApi { http: self.http.clone(), health: self.health.clone() }
    }

    /// Waits for a fatal error.
    pub async fn wait(&mut self) -> NodeError {
        loop {
            if let Some(reason) = self.failed.borrow_and_update().clone() {
                return NodeError::Stopped(reason);
            }
            tokio::select! {
                changed = self.failed.changed() => if changed.is_err() {
                    return NodeError::Stopped("its background tasks have ended".to_owned());
                },
                // Without the ingest task, the records of its partition would wait for ever.
                reason = self.frontends.ingest_ended() => {
                    return NodeError::Stopped(format!("a task that sends records has ended: {reason}"));
                }
            }
        }
    }
}

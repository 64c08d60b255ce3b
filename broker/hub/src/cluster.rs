//! [`Cluster`], the interface from a node's services to the cluster: stored settings, and calls to the same service on
//! other nodes.
//!
//! Services also use [`crate::stream::Hub`] and [`crate::devices::hub::DeviceHub`], as front ends do. Their `Hub`
//! serves every partition, wherever its replicas are, so a service never looks for a leader itself.
//!
//! Calls carry opaque bytes. `broker/runtime` adds typed calls on top.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_outbound::AddressRule;
use fleetline_types::{NodeId, Offset, PartitionId};
use tokio::sync::watch;

use crate::devices::hub::DeviceHub;
use crate::open_calls::OpenCalls;
use crate::stream::{Hub, HubError};

/// Identifies a service in calls between nodes. A new service takes the next number; numbers are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceId(pub u32);

impl ServiceId {
    /// SignalR hubs.
    pub const REALTIME: ServiceId = ServiceId(1);
    /// Function apps.
    pub const FUNCTIONS: ServiceId = ServiceId(2);
    /// The console's live feed.
    pub const CONSOLE: ServiceId = ServiceId(4);
    /// MQTT topics.
    pub const TOPICS: ServiceId = ServiceId(5);
    /// REST requests that collect an answer from each node.
    pub const NODE_QUERIES: ServiceId = ServiceId(6);
    /// The catalogs of jobs, configurations and rollouts.
    pub const FLEET: ServiceId = ServiceId(7);
    /// Device provisioning.
    pub const PROVISIONING: ServiceId = ServiceId(8);
    /// The files of firmware updates.
    pub const UPDATES: ServiceId = ServiceId(9);
    /// The delivery of routed messages.
    pub const DELIVERY: ServiceId = ServiceId(10);
    /// The coordinators of Kafka consumer groups.
    pub const KAFKA: ServiceId = ServiceId(11);
    /// The addresses at which Kafka clients reach the nodes.
    pub const KAFKA_BROKERS: ServiceId = ServiceId(12);
    /// Workflow runs.
    pub const WORKFLOWS: ServiceId = ServiceId(13);
    /// The replication of the audit log.
    pub const AUDIT: ServiceId = ServiceId(14);
    /// The files that devices upload.
    pub const UPLOADS: ServiceId = ServiceId(15);
    /// The monitors of devices and their alarms.
    pub const MONITOR: ServiceId = ServiceId(16);
    /// The history of devices and MQTT topics.
    pub const HISTORY: ServiceId = ServiceId(17);
    /// The refused logins and abnormal disconnects that each node remembers.
    pub const TROUBLE: ServiceId = ServiceId(18);
}

/// A hub setting as it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawSetting {
    /// Its name.
    pub name: String,
    /// Its version, for [`DeviceHub::put_setting`]; 0 when it was never set.
    pub version: u64,
    /// Its value; empty when it was removed.
    pub value: Bytes,
}

/// The room that the nodes' memory limits leave for named streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryRoom {
    /// The most partitions of all named streams together.
    pub partitions: u32,
    /// The node with the smallest limit.
    pub node: NodeId,
    /// The limit of that node.
    pub limit_bytes: u64,
}

/// Answers calls from the same service on other nodes.
#[async_trait]
pub trait ServiceCallHandler: Send + Sync + 'static {
    /// Answers a call. An error means that the call had no effect.
    async fn on_call(&self, from: NodeId, body: Bytes) -> Result<Bytes, String>;
}

/// The cluster, as services see it.
#[async_trait]
pub trait Cluster: Send + Sync + 'static {
    /// This node.
    fn node(&self) -> NodeId;

    /// Nodes that this one has a connection to, and itself, in order.
    fn alive(&self) -> Vec<NodeId>;

    /// A partition's end offset if this is the hub's only node. Only then is the local value certain to be current.
    fn end_if_alone(&self, _partition: PartitionId) -> Option<Offset> {
        None
    }

    /// The room that the nodes' memory limits leave for named streams. `None` if no node has a limit.
    fn memory_room(&self) -> Option<MemoryRoom> {
        None
    }

    /// The stream's partitions, wherever they are.
    fn hub(&self) -> Arc<dyn Hub>;

    /// Devices, settings, documents and commits.
    fn devices(&self) -> Arc<dyn DeviceHub>;

    /// A stored setting, as this node knows it.
    fn setting(&self, name: &str) -> RawSetting;

    /// All stored settings whose names start with `prefix`.
    fn settings_with(&self, prefix: &str) -> Vec<RawSetting>;

    /// Changes whenever a setting or the feature level may have changed.
    fn changes(&self) -> watch::Receiver<u64>;

    /// Waits until [`Cluster::setting`] returns every change that was acknowledged before this call.
    ///
    /// # Errors
    /// `Unavailable` if the leader of the control group can't confirm that in time.
    async fn refresh_settings(&self) -> Result<(), HubError> {
        Ok(())
    }

    /// Writes the current settings to disk, so that this node knows them after a crash without contacting another
    /// node.
    ///
    /// # Errors
    /// The write has failed.
    async fn persist_settings(&self) -> Result<(), HubError> {
        Ok(())
    }

    /// The rule for connections to destinations that hub settings name. Connections through it wait while the hub is
    /// [paused](crate::outbound). The default has no pause, so an implementation returns [`pausing`](crate::outbound::pausing).
    fn address_rule(&self) -> Arc<AddressRule> {
        Arc::default()
    }

    /// The calls that a planned stop or leader transfer of this node waits for. The default is never paused.
    fn open_calls(&self) -> Arc<OpenCalls> {
        Arc::default()
    }

    /// Registers the handler for a service's calls to this node. Call it once, before the node listens.
    fn serve_service(&self, id: ServiceId, handler: Arc<dyn ServiceCallHandler>);

    /// Calls a service on any node, including this node. The request and the response can each have 4 MiB.
    ///
    /// # Errors
    /// `Unavailable` if the call wasn't delivered, and `Unknown` if it may have been.
    async fn call_service(
        &self,
        node: NodeId,
        id: ServiceId,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, HubError>;
}

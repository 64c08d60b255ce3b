//! [`DeviceHub`], the interface from front ends and services to the leaders of devices, and the messages between
//! gateways.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_access::audit::Audit;
use fleetline_devices::{
    ConnectionPlace, DeviceAnswer, DeviceCommand, DeviceKey, DeviceReply, ErrorReply, Op, Request, Wake,
};
use fleetline_runs::{Committed, RunAnswer, RunCommit, RunRequest};
use fleetline_types::{Feature, NodeId, PartitionId, Term};
use tokio::sync::{broadcast, watch};

use super::refusals::DeviceRefusal;
use crate::memory_pool::MemoryPool;
use crate::settings::HubSettings;
use crate::stream::{Appended, HubError};

/// The leader and term of each partition, as this node knows them. The partitions of devices come first, then those of
/// MQTT topics.
pub type Leaders = Arc<Vec<(Option<NodeId>, Term)>>;

/// Sends requests about devices to the node that leads their partition. An implementation finds the leader, and
/// retries for a limited time while the request can't have taken effect.
#[async_trait]
pub trait DeviceHub: Send + Sync + 'static {
    /// The number of device partitions.
    fn partitions(&self) -> u32;

    /// This node and its incarnation (the connection is 0).
    fn place(&self) -> ConnectionPlace;

    /// The reachable nodes that devices can connect to.
    fn gateways(&self) -> Vec<NodeId> {
        vec![NodeId(self.place().node)]
    }

    /// The hub's settings as this node knows them.
    fn settings(&self) -> Arc<HubSettings>;

    /// Waits until [`DeviceHub::settings`] returns every change that was acknowledged before this call.
    ///
    /// # Errors
    /// `Unavailable` if the leader of the control group can't confirm that in time.
    async fn sync_settings(&self) -> Result<(), HubError> {
        Ok(())
    }

    /// The state of this node's lease. While it is held, [`DeviceHub::settings`] returns every revocation that has returned.
    fn settings_lease(&self) -> LeaseState {
        LeaseState::Held
    }

    /// Waits until [`DeviceHub::settings`] returns every revocation that returned before this call. It needs no leader.
    ///
    /// # Errors
    /// `Unavailable` if no majority of the control group answers in time.
    async fn renew_settings_lease(&self) -> Result<(), HubError> {
        Ok(())
    }

    /// Waits until no node accepts a credential that a stored setting has revoked. [`DeviceHub::put_setting`] does this itself,
    /// so it is needed only if that call has failed although the setting was stored.
    ///
    /// # Errors
    /// `Unknown` if too few nodes answer.
    async fn complete_revocation(&self) -> Result<(), HubError> {
        Ok(())
    }

    /// The cluster's feature level as this node knows it.
    fn feature_level(&self) -> u32;

    /// Whether the cluster's feature level allows a feature.
    fn supports(&self, feature: Feature) -> bool {
        feature.is_enabled_at(self.feature_level())
    }

    /// Refuses a request for a feature that the cluster doesn't support yet. `what_needs` begins the message, as in
    /// "routes need".
    ///
    /// # Errors
    /// The feature level is too low.
    fn require(&self, feature: Feature, what_needs: &str) -> Result<(), LevelTooLow> {
        let current = self.feature_level();
        if feature.is_enabled_at(current) {
            return Ok(());
        }
        Err(LevelTooLow { what_needs: what_needs.to_owned(), needed: feature.level(), current })
    }

    /// Changes a hub setting if it still has the expected version. If the setting holds credentials, this returns only when no
    /// node accepts the former credentials.
    async fn put_setting(&self, name: &str, value: Bytes, expected_version: u64) -> Result<(), HubError>;

    /// Wall time, in milliseconds since 1970.
    fn now_ms(&self) -> u64;

    /// The time at which tokens, signed URLs and certificates are issued and validated, in milliseconds since 1970. After a
    /// clock was corrected, it is right sooner than [`DeviceHub::now_ms`].
    fn credential_time_ms(&self) -> u64 {
        self.now_ms()
    }

    /// The node's memory pool. The default is a new pool without limits.
    fn memory_pool(&self) -> MemoryPool {
        MemoryPool::default()
    }

    /// How long the log lets writes wait for a shared sync. The default is no wait.
    fn ack_delay(&self) -> std::time::Duration {
        std::time::Duration::ZERO
    }

    /// The audit log.
    fn audit(&self) -> Arc<Audit> {
        Audit::off()
    }

    /// Fills `bytes` with random bytes.
    fn random(&self, bytes: &mut [u8]);

    /// Appends a gateway's batch. Also returns the partition's current fence.
    async fn append(&self, partition: PartitionId, batch: Bytes) -> Result<(Appended, u32), HubError>;

    /// Asks the leader of a partition.
    async fn ask(&self, partition: PartitionId, request: Request) -> Result<DeviceAnswer, HubError>;

    /// Calls the gateway of another node, or this node's own.
    async fn call_gateway(&self, node: NodeId, call: GatewayCall) -> Result<GatewayAnswer, HubError>;

    /// Watches the leaders of all partitions. It also reports a change when [`DeviceHub::stream_leader`] changes.
    fn leaders(&self) -> watch::Receiver<Leaders>;

    /// The leader of a partition of a named stream and its term, as far as this node knows.
    fn stream_leader(&self, _partition: PartitionId) -> Option<(NodeId, Term)> {
        None
    }

    /// The identities that begin to listen for direct methods while this node leads their partition. The default is closed.
    fn callable(&self, _partition: PartitionId) -> broadcast::Receiver<DeviceKey> {
        broadcast::channel(1).1
    }

    /// Proposes a commit of workflow runs to a partition that this node leads. It is never forwarded or retried.
    ///
    /// # Errors
    /// After `Unknown`, the same commit may be sent again. After any other error, this attempt has changed nothing.
    async fn commit_runs(&self, _partition: PartitionId, _commit: &RunCommit) -> Result<Committed, HubError> {
        Err(HubError::Invalid("this hub doesn't store workflow runs".to_owned()))
    }

    /// Reads the workflow runs of a partition.
    async fn ask_runs(&self, _partition: PartitionId, _request: RunRequest) -> Result<RunAnswer, HubError> {
        Err(HubError::Invalid("this hub doesn't store workflow runs".to_owned()))
    }

    /// Proposes a change and returns its reply. A refusal is an error.
    async fn change(&self, partition: PartitionId, op: Op) -> Result<DeviceReply, AskError> {
        let answer = self.ask(partition, Request::Change(DeviceCommand::new(op))).await?;
        let reply = answered(answer)?.reply.unwrap_or_default();
        match reply.error {
            Some(error) => Err(AskError::Refused(error)),
            None => Ok(reply),
        }
    }
}

/// Whether a node may accept the credentials that its settings hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseState {
    /// It may.
    Held,
    /// Requests must wait for a renewal. Open connections continue.
    Expired,
    /// A renewal has failed. Connections that depend on such credentials must close too.
    Lost,
}

/// The refusal of [`DeviceHub::require`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{what_needs} feature level {needed}: upgrade all nodes, then run `fleetline cluster upgrade finish`"
)]
pub struct LevelTooLow {
    /// The subject and the verb of the message.
    pub what_needs: String,
    /// The level of the feature.
    pub needed: u32,
    /// The level of the cluster.
    pub current: u32,
}

/// Why a request to a leader failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AskError {
    /// The leader refused.
    #[error("{}", .0.text)]
    Refused(ErrorReply),
    /// The leader wasn't reached, or the outcome is unknown.
    #[error(transparent)]
    Hub(#[from] HubError),
}

/// The answer, or the leader's refusal.
pub fn answered(answer: DeviceAnswer) -> Result<DeviceAnswer, AskError> {
    match answer.error {
        Some(error) => Err(AskError::Refused(error)),
        None => Ok(answer),
    }
}

/// A request to a node's gateway. Add no further query here: declare a `fleetline_runtime::rpc::Method`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct GatewayCall {
    /// Notifications for sessions.
    #[prost(message, repeated, tag = "1")]
    pub wakes: Vec<WakeCall>,
    /// Call a method of a connected device.
    #[prost(message, optional, tag = "2")]
    pub method: Option<MethodCall>,
    /// Asks for this device's last refusal, unless it is empty.
    #[prost(string, tag = "3")]
    pub refused: String,
    /// Asks for the recent rates of the node's devices.
    #[prost(bool, tag = "4")]
    pub used: bool,
    /// Asks for this many top senders.
    #[prost(uint32, tag = "5")]
    pub loudest: u32,
    /// The method can be called later, so a stopping node reports the device as offline.
    #[prost(bool, tag = "6")]
    pub can_wait: bool,
}

/// Notifies a session that its state at the leader has changed.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct WakeCall {
    /// The connection.
    #[prost(message, required, tag = "1")]
    pub place: ConnectionPlace,
    /// Its session's epoch.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// Why: 1 fenced, 2 desired properties, 3 commands, 4 the leader has dropped wake-ups for this node.
    #[prost(uint32, tag = "3")]
    pub wake: u32,
}

impl WakeCall {
    /// The number of a reason.
    pub fn number(wake: Wake) -> u32 {
        match wake {
            Wake::Fenced => 1,
            Wake::Desired => 2,
            Wake::Commands => 3,
        }
    }

    /// The reason.
    pub fn reason(&self) -> Option<Wake> {
        match self.wake {
            1 => Some(Wake::Fenced),
            2 => Some(Wake::Desired),
            3 => Some(Wake::Commands),
            _ => None,
        }
    }
}

/// Calls a method of a connected device.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MethodCall {
    /// The device or module.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// Its connection.
    #[prost(message, required, tag = "2")]
    pub place: ConnectionPlace,
    /// Its session's epoch.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// The method's name.
    #[prost(string, tag = "4")]
    pub name: String,
    /// JSON text.
    #[prost(bytes = "bytes", tag = "5")]
    pub payload: Bytes,
    /// How long the device may take.
    #[prost(uint64, tag = "6")]
    pub timeout_ms: u64,
}

/// A gateway's response.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct GatewayAnswer {
    /// The method's outcome.
    #[prost(message, optional, tag = "1")]
    pub method: Option<MethodAnswer>,
    /// The last refusal of the device that was asked for.
    #[prost(message, optional, tag = "2")]
    pub refused: Option<DeviceRefusal>,
    /// Messages, bytes and operations per second.
    #[prost(uint64, repeated, tag = "3")]
    pub used: Vec<u64>,
    /// The devices that have sent the most since the previous request, in descending order.
    #[prost(message, repeated, tag = "4")]
    pub loudest: Vec<TopSender>,
}

/// A device's rates on one node.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct TopSender {
    /// The device.
    #[prost(string, tag = "1")]
    pub device: String,
    /// Messages per second.
    #[prost(uint64, tag = "2")]
    pub messages: u64,
    /// Bytes per second.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
}

/// The result of a direct method call.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MethodAnswer {
    /// See the constants.
    #[prost(uint32, tag = "1")]
    pub outcome: u32,
    /// The device's status.
    #[prost(int32, tag = "2")]
    pub status: i32,
    /// The device's payload, JSON text; may be empty.
    #[prost(bytes = "bytes", tag = "3")]
    pub payload: Bytes,
}

impl MethodAnswer {
    /// The device answered.
    pub const DONE: u32 = 0;
    /// The device isn't connected here, or doesn't listen for methods: it was not called.
    pub const NOT_ONLINE: u32 = 1;
    /// It did not answer in time; it may have been called.
    pub const TIMED_OUT: u32 = 2;
    /// Its connection broke; it may have been called.
    pub const BROKEN: u32 = 3;
    /// Too many calls are open; it was not called.
    pub const BUSY: u32 = 4;

    /// An answer without a payload.
    pub fn without(outcome: u32) -> MethodAnswer {
        MethodAnswer { outcome, ..MethodAnswer::default() }
    }
}

//! Kafka consumer groups, with the classic rebalance protocol and static members.
//!
//! A group belongs to the device partition that its name hashes to. The leader of that partition coordinates the group,
//! and other nodes forward requests to it. Committed offsets and the list of groups are read from the partition's
//! documents, so any node answers OffsetFetch and ListGroups by itself.
//!
//! | Module | Job |
//! |---|---|
//! | `requests` | authorizes requests and splits them by group |
//! | `forwarding` | takes a request to the coordinating node |
//! | `coordinator` | runs one task for each group that is in use |
//! | `membership` | the rebalance protocol, without I/O |
//! | `offsets` | committed offsets |
//! | `overview` | groups and their positions, for operators |
//! | `store`, `documents` | what a new coordinator continues from |
//!
//! Invariants:
//! 1. A member gets its assignment, and a commit is acknowledged, only after the change is stored.
//! 2. Every write is a compare-and-set on the group's document. A coordinator whose view is out of date therefore changes
//!    nothing, and loads the group again.
//! 3. A group belongs to the policy that created it or last joined it. A policy that is restricted to streams can use no
//!    other group. The coordinator checks that, so two policies can't both claim a new group.
//!
//! Not here: FindCoordinator, and the hub's own consumer groups, which are separate.

mod coordinator;
mod documents;
mod forwarding;
mod membership;
mod offsets;
mod overview;
mod requests;
mod store;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::log_limit::LogLimit;
use fleetline_kafka::{ApiKey, DeleteGroupsRequest, ErrorCode, RequestHeader};
use fleetline_runtime::leader::{leader_of, while_leading};
use fleetline_types::{NodeId, PartitionId, Term, partition_of_key};

use self::coordinator::{Coordinators, Job, Sender};
pub use self::documents::DOCUMENTS;
pub(crate) use self::overview::{EMPTY_STATE, Position, Reading, StoredGroup, UNKNOWN_STATE};
pub(crate) use self::requests::{Caller, distinct, refused_commit};
pub(crate) use self::store::GROUPS_PER_PARTITION_MAX;
use crate::topics::Topics;

/// How often a leader looks for groups that have expired.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// The consumer groups, as one node serves them.
pub(crate) struct Groups {
    cluster: Arc<dyn Cluster>,
    devices: Arc<dyn DeviceHub>,
    topics: Arc<Topics>,
    coordinators: Arc<Coordinators>,
}

impl Groups {
    /// Also starts to answer forwarded requests, so call this once, before the node listens.
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> Arc<Groups> {
        let devices = cluster.devices();
        let topics = Topics::new(cluster.clone());
        let coordinators = Coordinators::new(devices.clone(), topics.clone());
        let groups = Arc::new(Groups { cluster, devices, topics, coordinators });
        groups.serve_forwarded();
        groups
    }

    /// Stops coordinating a group when its partition gets another leader, and deletes expired groups. Dropping this future
    /// stops all coordination on this node.
    pub(crate) async fn run(self: Arc<Self>) {
        let partitions = self.devices.partitions();
        let lead = |partition, term| self.clone().lead(partition, term);
        while_leading(&*self.cluster, move || (0..partitions).map(PartitionId), lead).await;
    }

    /// The node that coordinates a group, as far as this node knows.
    pub(crate) fn coordinator(&self, group: &str) -> Option<NodeId> {
        leader_of(&*self.devices, self.partition_of(group)).map(|(node, _)| node)
    }

    pub(crate) fn partition_of(&self, group: &str) -> PartitionId {
        partition_of_key(group.as_bytes(), self.devices.partitions())
    }

    async fn lead(self: Arc<Self>, partition: PartitionId, term: Term) {
        let _leadership = self.coordinators.leadership(partition, term);
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            if let Err(error) = self.delete_expired(partition).await {
                tracing::debug!(%partition, %error, "can't look for expired Kafka groups");
            }
        }
    }

    async fn delete_expired(&self, partition: PartitionId) -> Result<(), AskError> {
        for group in store::unused_groups(&*self.devices, partition).await? {
            let header = RequestHeader {
                api_key: ApiKey::DeleteGroups,
                version: 0,
                correlation_id: 0,
                client_id: None,
            };
            let request = DeleteGroupsRequest { groups_names: vec![group.clone()] }.into();
            let job = Job { header, request, sender: Sender::default(), only_if_expired: true };
            // A group that is still in use stays, and the next sweep repeats a deletion that has failed.
            let _ = self.coordinators.submit(partition, &group, job).await;
        }
        Ok(())
    }
}

/// Refuses a restricted policy a group that belongs to another policy.
fn refuse_foreign(group: &str, policy: &str, owner: &str) -> ErrorCode {
    let reason = format!(
        "the policy {policy:?} is restricted to streams or excludes consumerGroups/write, and the group belongs to the policy {owner:?}"
    );
    refuse(group, ErrorCode::GROUP_AUTHORIZATION_FAILED, &reason)
}

/// Logs why a request is refused, because group responses have no field for a reason. Returns `code`.
fn refuse(group: &str, code: ErrorCode, reason: &dyn std::fmt::Display) -> ErrorCode {
    static LOG: LogLimit = LogLimit::new();
    if let Some(suppressed) = LOG.allow((group, code)) {
        let group = &group[..group.floor_char_boundary(requests::GROUP_NAME_BYTES_MAX)];
        tracing::info!(group, %code, %reason, suppressed, "refused a request for a Kafka consumer group");
    }
    code
}

//! Dispatches the calls from other nodes by their operation number.
//!
//! Invariant: a call from a node of the previous release is answered in a format that this release can read.

use std::sync::{Arc, Weak};

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_hub::cluster::ServiceId;
use fleetline_hub::devices::hub::{DeviceHub, GatewayCall};
use fleetline_raft_driver::{Driver, PeerService};
use fleetline_types::{GroupId, NodeId, PartitionId};
use prost::Message;

use crate::devices::{NodeDevices, StatusRequest};
use crate::health::readiness::Readiness;
use crate::hub::admin::Admin;
use crate::hub::forwarding::ForwardingHub;
use crate::membership::{advertised_address, peer_contact};
use crate::peer_operation;
use crate::recovery::online::plan;
use crate::repair::replica_comparison::ReplicaComparison;
use crate::replicas::LocalReplicas;

/// Answers other nodes.
pub(crate) struct PeerCalls {
    devices: Arc<NodeDevices>,
    hosting: Arc<LocalReplicas>,
    /// Weak, because the driver owns this handler, and the hub owns the driver.
    forwarding_hub: Weak<ForwardingHub>,
    driver: Weak<Driver>,
    compare: Arc<ReplicaComparison>,
    readiness: Arc<Readiness>,
}

impl PeerCalls {
    pub(super) fn new(
        driver: &Arc<Driver>,
        hosting: &Arc<LocalReplicas>,
        admin: &Admin,
        devices: &Arc<NodeDevices>,
        forwarding_hub: &Arc<ForwardingHub>,
    ) -> PeerCalls {
        PeerCalls {
            devices: devices.clone(),
            hosting: hosting.clone(),
            forwarding_hub: Arc::downgrade(forwarding_hub),
            driver: Arc::downgrade(driver),
            compare: admin.compare.clone(),
            readiness: admin.readiness.clone(),
        }
    }

    async fn answer(
        &self,
        from: NodeId,
        group: GroupId,
        operation: u32,
        body: Bytes,
    ) -> Result<Bytes, String> {
        let partition = || partition_of(group);
        let forwarding_hub = || self.forwarding_hub.upgrade().ok_or("the node is stopping");
        let driver = || self.driver.upgrade().ok_or("the node is stopping");
        match operation {
            peer_operation::ASK => self.devices.on_ask(partition()?, body).await,
            peer_operation::ASK_BATCH => self.devices.on_ask_batch(partition()?, body).await,
            peer_operation::RUNS => self.devices.on_ask_runs(partition()?, body).await,
            peer_operation::GATEWAY => {
                let call = GatewayCall::decode(body).map_err(|error| error.to_string())?;
                Ok(self.devices.at_gateway(call).await.encode_to_vec().into())
            }
            peer_operation::PEER_STATUS => {
                let call = StatusRequest::decode(body).map_err(|error| error.to_string())?;
                Ok(self.devices.answer_status(&call).encode_to_vec().into())
            }
            peer_operation::LEADERS => self.hosting.on_leaders_poll(body, self.devices.leaders()).await,
            peer_operation::CALL => forwarding_hub()?.on_call(body).await,
            peer_operation::READ => forwarding_hub()?.on_read(partition()?, body).await,
            peer_operation::DELETE_RECORDS => forwarding_hub()?.on_delete_records(partition()?, body).await,
            peer_operation::SERVICE => forwarding_hub()?.on_service_call(from, body).await,
            peer_operation::CONDITION => self.readiness.conditions.on_poll(),
            peer_operation::RENEW_LEASE => self.devices.lease.on_renew(from, body),
            peer_operation::REVOKE => self.devices.lease.on_revoke(from, body).await,
            peer_operation::RETENTION => Ok(self.devices.lease.on_retention_poll()),
            peer_operation::MEMBER => self.readiness.membership.on_call(from).await,
            peer_operation::GREET => peer_contact::answer(&*driver()?, from).await,
            peer_operation::CHECK_ADDRESS => Ok(advertised_address::answer(&*driver()?, from).await),
            peer_operation::DIGEST => self.compare.on_digest(partition()?, body).await,
            peer_operation::DIFFERS => self.compare.on_differs(from, partition()?).await,
            peer_operation::SURVEY => plan::on_survey(&*driver()?, &self.hosting),
            other => Err(format!("operation {other} is from a later release")),
        }
    }
}

#[async_trait]
impl PeerService for PeerCalls {
    async fn on_call(
        &self,
        from: NodeId,
        group: GroupId,
        operation: u32,
        body: Bytes,
    ) -> Result<Bytes, String> {
        if !is_answered_in_first_phase(operation) {
            self.readiness.check_serves().map_err(|refusal| refusal.to_string())?;
        }
        if operation == peer_operation::APPEND {
            return Ok(self.devices.on_append(partition_of(group)?, body).await);
        }
        // Boxed, so that an append doesn't allocate and copy the state of the largest call.
        Box::pin(self.answer(from, group, operation, body)).await
    }

    fn is_long(&self, operation: u32, body: &Bytes) -> bool {
        is_long(operation, body)
    }
}

/// Whether a call concerns only the membership, the links between nodes, or the settings. Such a call touches no partition.
fn is_answered_in_first_phase(operation: u32) -> bool {
    use peer_operation::{CHECK_ADDRESS, CONDITION, GREET, MEMBER, RENEW_LEASE, RETENTION, REVOKE};
    matches!(operation, MEMBER | GREET | CHECK_ADDRESS | CONDITION | RENEW_LEASE | REVOKE | RETENTION)
}

/// Whether a call may wait for a device, for new records, for users' code or for the members of a Kafka group. Such calls must
/// not displace the logins, lease renewals, wake-ups and commits on their lane.
pub(crate) fn is_long(operation: u32, body: &Bytes) -> bool {
    match operation {
        peer_operation::GATEWAY => GatewayCall::decode(body.clone()).is_ok_and(|call| call.method.is_some()),
        peer_operation::READ => true,
        peer_operation::SERVICE => [ServiceId::FUNCTIONS, ServiceId::WORKFLOWS, ServiceId::KAFKA]
            .iter()
            .any(|service| body.starts_with(&service.0.to_le_bytes())),
        _ => false,
    }
}

fn partition_of(group: GroupId) -> Result<PartitionId, String> {
    group.partition().ok_or_else(|| format!("group {group} is not a partition"))
}

#[cfg(test)]
mod tests {
    use fleetline_hub::devices::hub::WakeCall;

    use super::*;

    #[test]
    fn calls_that_other_clients_depend_on_are_not_long() {
        let wakes = GatewayCall { wakes: vec![WakeCall::default()], ..GatewayCall::default() };
        assert!(!is_long(peer_operation::GATEWAY, &Bytes::from(wakes.encode_to_vec())));
        assert!(!is_long(peer_operation::RENEW_LEASE, &Bytes::new()));
        assert!(is_long(peer_operation::READ, &Bytes::new()));
        let call_of = |service: ServiceId| Bytes::copy_from_slice(&service.0.to_le_bytes());
        assert!(!is_long(peer_operation::SERVICE, &call_of(ServiceId::TOPICS)));
        assert!(is_long(peer_operation::SERVICE, &call_of(ServiceId::FUNCTIONS)));
    }
}

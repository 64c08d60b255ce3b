//! Asks other nodes for their clock and their device connections.
//!
//! Every node polls the clocks of all others, because a majority of clocks is more reliable than one clock (see
//! `fleetline_partition::HubTime`). `stale_sessions` uses the same request to find closed connections.

use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::DeviceKey;
use fleetline_env::{Clock, Monotonic};
use fleetline_partition::Partition;
use fleetline_raft_transport::Lane;
use fleetline_types::{GroupId, NodeId, TimestampMs};
use prost::Message;

use super::{NodeDevices, WAKE_TIMEOUT};
use crate::peer_operation;

/// How often nodes ask each other for the time: before and after a majority agrees.
const CLOCK_POLL_INTERVALS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));

/// The request.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct StatusRequest {
    /// The ids of the connections to check.
    #[prost(uint64, repeated, tag = "1")]
    connections: Vec<u64>,
}

/// The response.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct StatusResponse {
    /// The time of the node's system clock.
    #[prost(uint64, tag = "1")]
    pub(super) clock_ms: u64,
    /// Identifies the node's process.
    #[prost(uint64, tag = "2")]
    pub(super) incarnation: u64,
    /// The connections that no longer exist.
    #[prost(uint64, repeated, tag = "3")]
    pub(super) gone: Vec<u64>,
}

impl NodeDevices {
    /// Answers a request from another node or from this node.
    pub(crate) fn answer_status(&self, call: &StatusRequest) -> StatusResponse {
        StatusResponse {
            clock_ms: self.clock.machine().0,
            incarnation: self.connections.incarnation(),
            gone: self.connections.gone(&call.connections),
        }
    }

    pub(super) async fn request_status(&self, node: NodeId, connections: Vec<u64>) -> Option<StatusResponse> {
        let call = StatusRequest { connections };
        if node == self.driver.node() {
            return Some(self.answer_status(&call));
        }
        let body = call.encode_to_vec().into();
        let answer = self.driver.call(
            node,
            Lane::Control,
            GroupId::CONTROL,
            peer_operation::PEER_STATUS,
            body,
            WAKE_TIMEOUT,
        );
        let status = StatusResponse::decode(answer.await.ok()?).ok()?;
        self.incarnations.lock().insert(node, status.incarnation);
        Some(status)
    }

    /// The node of an identity's connected session, if that node is unreachable or has restarted since. The devices of a crashed
    /// node can return before anything has ended their sessions.
    pub(super) fn lost_node_of(&self, partition: &Partition, key: &DeviceKey) -> Option<u64> {
        let place = partition.devices().session(key).ok()?.filter(|session| session.connected)?.place;
        let node = NodeId(place.node);
        let is_lost = if node == self.driver.node() {
            place.incarnation != self.connections.incarnation()
        } else {
            !self.driver.transport().is_up(node)
                || self.incarnations.lock().get(&node) != Some(&place.incarnation)
        };
        is_lost.then_some(place.node)
    }

    /// Asks all nodes for the time until the node stops.
    pub(super) async fn poll_clocks(self: Arc<Self>) {
        let node = self.driver.node();
        let devices = self.as_ref();
        loop {
            let members: Vec<NodeId> = self.control.view().nodes.keys().copied().collect();
            let others = members.iter().copied().filter(|other| *other != node).map(|other| async move {
                let answer = devices.request_status(other, Vec::new()).await?;
                Some((answer.clock_ms, devices.clock.monotonic()))
            });
            let answers = futures::future::join_all(others).await;
            let now = self.clock.monotonic();
            let shown = |(clock_ms, at): (u64, Monotonic)| {
                TimestampMs(clock_ms.saturating_add(now.since(at).as_millis() as u64))
            };
            let mut shown: Vec<TimestampMs> = answers.into_iter().flatten().map(shown).collect();
            shown.push(self.clock.machine());
            let agree = self.clock.hear(shown, members.len()) || members.len() == 1;
            tokio::time::sleep(if agree { CLOCK_POLL_INTERVALS.1 } else { CLOCK_POLL_INTERVALS.0 }).await;
        }
    }
}

//! Asks the nodes to keep the log entries that follow a backup's first round, until its second round has copied them.
//!
//! Called by `create`. `broker/node` has the other side.
//!
//! A hold is no guarantee: a node may restart or have a nearly full disk. So a failed request is no error,
//! and `create` checks the second round for gaps.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use fleetline_native::model::{ArchiveRequest, NodeInfo};
use fleetline_types::{GroupId, LogId, NodeId};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::Nodes;

/// An [`ArchiveRequest`] whose ID starts with this prefix asks for no data. The rest of the ID names a backup.
///
/// With `after`, the node keeps the group's log from that entry on, and renews the backup's other holds. Without it, the node ends
/// all holds of the backup.
pub const HOLD_ID_PREFIX: &str = "hold/";
/// A node ends the holds of a backup after 30 minutes without a request.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(300);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The holds of one backup.
pub(crate) struct Holds {
    id: String,
    /// The node that has supplied each group, and the last entry of that copy.
    groups: Mutex<BTreeMap<GroupId, (NodeInfo, LogId)>>,
}

impl Holds {
    pub(crate) fn new(made_ms: u64) -> Holds {
        Holds { id: format!("{HOLD_ID_PREFIX}{made_ms}"), groups: Mutex::default() }
    }

    /// Asks a node to keep a group's log from the entry `last` on.
    pub(crate) async fn add(&self, nodes: &impl Nodes, node: &NodeInfo, group: GroupId, last: LogId) {
        self.groups.lock().insert(group, (node.clone(), last));
        self.send(nodes, node, group, Some(last)).await;
    }

    /// The node that was asked to keep a group's log.
    pub(crate) fn node_of(&self, group: GroupId) -> Option<NodeId> {
        self.groups.lock().get(&group).map(|(node, _)| node.node)
    }

    /// Renews the holds until this future is dropped.
    pub(crate) async fn renew(&self, nodes: &impl Nodes) -> Infallible {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            self.send_to_all(nodes, true).await;
        }
    }

    pub(crate) async fn release(&self, nodes: &impl Nodes) {
        self.send_to_all(nodes, false).await;
    }

    /// Sends one request to each node.
    async fn send_to_all(&self, nodes: &impl Nodes, keeps: bool) {
        let groups = self.groups.lock().clone();
        let mut requests = BTreeMap::new();
        for (group, (node, last)) in &groups {
            requests.insert(node.node, self.send(nodes, node, *group, keeps.then_some(*last)));
        }
        join_all(requests.into_values()).await;
    }

    async fn send(&self, nodes: &impl Nodes, node: &NodeInfo, group: GroupId, after: Option<LogId>) {
        // The audit log would record a request with offset 0 as the start of a copy.
        let request = ArchiveRequest { group, after, id: self.id.clone(), offset: 1 };
        let answer = timeout(REQUEST_TIMEOUT, nodes.hold(node, request)).await;
        if !matches!(answer, Ok(Ok(()))) {
            tracing::debug!(node = node.node.0, %group, ?answer, "a node did not confirm a change of its holds on the log");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use fleetline_native::model::{ArchivePiece, Metadata};
    use fleetline_types::LogIndex;
    use object_store::memory::InMemory;
    use tokio::time::Instant;

    use super::*;
    use crate::{Refusal, Store, create, list};

    /// A hub of two nodes. Two hours pass between the rounds, in which its leader changes and retention deletes the entries 6
    /// and 7 unless they are held.
    #[derive(Default)]
    struct Trimming {
        is_disk_full: bool,
        is_second_round: Mutex<bool>,
        /// When each node's hold ends.
        held_until: Mutex<BTreeMap<NodeId, Instant>>,
    }

    impl Nodes for Trimming {
        async fn metadata(&self) -> Result<Metadata, Refusal> {
            let mut metadata = crate::model_tests::metadata("c", 0, 0);
            let second = NodeInfo { node: NodeId(2), ..metadata.nodes[0].clone() };
            metadata.nodes.push(second);
            metadata.control_leader = Some(NodeId(1 + u64::from(*self.is_second_round.lock())));
            Ok(metadata)
        }

        async fn time_ms(&self) -> Result<Option<u64>, Refusal> {
            sleep(Duration::from_secs(7200)).await;
            *self.is_second_round.lock() = true;
            Ok(Some(1000))
        }

        async fn part(&self, node: &NodeInfo, request: ArchiveRequest) -> Result<ArchivePiece, Refusal> {
            let is_held = self.held_until.lock().get(&node.node).is_some_and(|until| *until > Instant::now());
            let (first, last) = match request.after {
                None => (1, 5),
                Some(_) if is_held && !self.is_disk_full => (6, 9),
                Some(_) => (8, 9),
            };
            let (first, last) = (LogIndex(first), LogId::new(1, last));
            let bytes = Bytes::from_static(b"rows");
            Ok(ArchivePiece { id: "x".to_owned(), last, first, kept_from: first, bytes, is_last: true })
        }

        async fn hold(&self, node: &NodeInfo, request: ArchiveRequest) -> Result<(), Refusal> {
            let mut held_until = self.held_until.lock();
            match request.after {
                Some(_) => held_until.insert(node.node, Instant::now() + Duration::from_secs(1800)),
                None => held_until.remove(&node.node),
            };
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_is_held_from_the_first_round_to_the_second() {
        let store: Store = Arc::new(InMemory::new());
        let nodes = Trimming::default();
        let backup =
            create(&nodes, &store, None, 5, crate::CreateOptions::default(), drop).await.unwrap().backup;
        let (_, later) = backup.second_round().unwrap();
        assert_eq!((backup.groups[&0].last, later.groups[&0].pieces[0].first), (5, 6));
        assert!(nodes.held_until.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_backup_with_a_gap_between_its_rounds_fails() {
        let store: Store = Arc::new(InMemory::new());
        let nodes = Trimming { is_disk_full: true, ..Trimming::default() };
        let error = create(&nodes, &store, None, 5, crate::CreateOptions::default(), drop)
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("has deleted entries that were written during the backup"), "{error}");
        assert!(list(&store).await.unwrap().is_empty());
        assert!(nodes.held_until.lock().is_empty());
    }
}

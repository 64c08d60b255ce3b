//! Stops replicas with damaged rows, and restarts them when they can be rebuilt.
//!
//! The state store reports which groups have unreadable rows. The supervisor stops those replicas and later tries to start
//! them again, while the other replicas keep running. Replicas that differ from the majority are handled the same way.
//!
//! A replica is erased if the group has a leader that doesn't need it. Without one, as on a single node, it continues with its
//! rows if they are readable again or the store's spare copy repairs them, or replays its log if that is complete. Otherwise
//! nothing is deleted. If there is a spare copy, the node then stops, and its next start continues from that copy.
//!
//! `storage/damaged_state.rs` handles a store that can't be opened or written.

use std::time::Duration;

use fleetline_raft_group::Blocking;
use fleetline_state::StateError;
use fleetline_types::{GroupId, PartitionId};

use super::LocalReplicas;
use crate::error::NodeError;
use crate::storage::damaged_state::{RESTORE_ADVICE, delete_rows, is_replayable};

/// How long a group's leader may take to answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

impl LocalReplicas {
    /// Stops the replicas whose rows can't be read.
    pub(crate) async fn end_unreadable(&self) {
        for partition in self.driver.store().damaged().into_iter().filter_map(GroupId::partition) {
            self.end_replica(partition, "its state is damaged on this disk").await;
        }
    }

    /// Stops a replica, so that it is rebuilt.
    pub(crate) async fn end_replica(&self, partition: PartitionId, reason: &str) {
        let Some(hosted) = self.hosted.write().remove(&partition) else { return };
        tracing::error!(%partition, reason, "the replica is stopped, and will be rebuilt");
        self.unreadable.write().insert(partition);
        self.driver.stop_group(GroupId::of_partition(partition)).await;
        hosted.group().ended().await;
    }

    /// Whether a replica may start. An unreadable replica must be repaired or erased first.
    pub(super) async fn may_start(&self, partition: PartitionId) -> Result<bool, NodeError> {
        if !self.unreadable.read().contains(&partition) {
            return Ok(true);
        }
        let group = GroupId::of_partition(partition);
        let peers = self.driver.transport().peers();
        match self.driver.confirm(group, &peers.into_iter().collect(), REQUEST_TIMEOUT).await {
            Ok(_) => self.snapshots(group).start_anew().await?,
            Err(_) if self.repair_alone(group).await? => {}
            Err(reason) => {
                tracing::error!(
                    %partition, reason,
                    "the state of this replica can't be used, and no other replica is available to rebuild it; bring back a \
                     node that has one. If there is none: {RESTORE_ADVICE}"
                );
                return Ok(false);
            }
        }
        self.unreadable.write().remove(&partition);
        Ok(true)
    }

    /// Returns whether the replica can start without the help of a peer.
    async fn repair_alone(&self, group: GroupId) -> Result<bool, StateError> {
        let (log, store) = (self.driver.log().clone(), self.driver.store().clone());
        let repair = move || {
            if store.damaged().contains(&group) && store.recheck(group) {
                tracing::warn!(%group, "the rows of this replica are readable again");
                return Ok(true);
            }
            if !is_replayable(log.as_ref(), group) {
                return store.fall_back_to_spare(group).map(|()| false);
            }
            tracing::warn!(%group, "the state of this replica is rebuilt from its log");
            delete_rows(store.as_ref(), group).map(|()| true)
        };
        Blocking::Pool.run(repair).await
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use fleetline_cluster::{ControlState, Placement};
    use fleetline_log::NodeLog;
    use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
    use fleetline_state::{KeyKind, StateBatch};
    use fleetline_types::NodeId;

    use crate::replicas::test_kit::{PARTITION, start};

    /// An only copy is rebuilt from a complete log, and is kept if the log is incomplete.
    #[tokio::test(start_paused = true)]
    async fn an_only_copy_replays_its_log() {
        for is_complete in [true, false] {
            let (hosting, log) = start(&MemNetwork::new(MemOptions::default()), 1).await;
            let placement =
                Placement { replicas: vec![NodeId(1)], leaving: Vec::new(), epoch: 1, reached: 0 };
            let state =
                ControlState { placements: [(PARTITION, placement)].into(), ..ControlState::default() };
            hosting.follow(&state, &mut BTreeSet::new()).await.unwrap();
            let group = hosting.partition(PARTITION).unwrap().group().clone();
            let applied = group.applied().wait_for(Option::is_some).await.unwrap().unwrap();
            let mut batch = StateBatch::default();
            batch.put(group.id(), KeyKind::Document, "wrong", "1");
            hosting.driver.store().write(batch).unwrap();
            hosting.end_replica(PARTITION, "its state is damaged").await;
            if !is_complete {
                log.purge(group.id(), applied, Box::new(|_| ())).unwrap();
            }

            hosting.follow(&state, &mut BTreeSet::new()).await.unwrap();
            let wrong = hosting.driver.store().get(group.id(), KeyKind::Document, b"wrong").unwrap();
            assert_eq!((hosting.partition(PARTITION).is_some(), wrong.is_none()), (is_complete, is_complete));
            if let Some(again) = hosting.partition(PARTITION) {
                let mut replayed = again.group().applied();
                replayed.wait_for(|id| id.is_some_and(|id| id.index >= applied.index)).await.unwrap();
            }
        }
    }
}

//! Deletes the replicas of named streams that have been deleted.
//!
//! The task that starts replicas also calls this, so a replica is never started and deleted concurrently.
//!
//! Invariant: a replica is deleted only if the catalog says that its stream was deleted. Stream numbers are never reused, so
//! that can't become untrue, and no other node needs to confirm it. A replica that the catalog doesn't know yet is kept.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_cluster::Placement;
use fleetline_state::KeyKind;
use fleetline_types::streams::StreamCatalog;
use fleetline_types::{GroupId, PartitionId};
use futures::{StreamExt, TryStreamExt, stream};

use super::LocalReplicas;
use crate::error::NodeError;

/// Each removal blocks a thread while it flushes the state store. Concurrent removals share that flush.
const REMOVALS_MAX: usize = 8;

impl LocalReplicas {
    /// Deletes the replicas of deleted streams, whether they run or not.
    ///
    /// The settings lease can bring a deletion before the log does. A replica stays while it is placed, because it would
    /// otherwise be started again.
    pub(crate) async fn remove_deleted_streams(
        &self,
        catalog: &StreamCatalog,
        placements: &BTreeMap<PartitionId, Placement>,
    ) -> Result<(), NodeError> {
        if catalog.next_number() == 0 {
            return Ok(());
        }
        let mut deleted: BTreeSet<PartitionId> = self.hosted.read().keys().copied().collect();
        deleted.extend(self.unreadable.read().iter().copied());
        deleted.extend(self.driver.log().groups().into_iter().filter_map(GroupId::partition));
        deleted.retain(|partition| {
            partition.stream_number().is_some_and(|number| catalog.is_deleted(number))
                && !placements.contains_key(partition)
        });
        stream::iter(deleted)
            .map(Ok)
            .try_for_each_concurrent(REMOVALS_MAX, |partition| self.remove_deleted(partition))
            .await
    }

    async fn remove_deleted(&self, partition: PartitionId) -> Result<(), NodeError> {
        let group = GroupId::of_partition(partition);
        let hosted = self.hosted.write().remove(&partition);
        self.driver.stop_group(group).await;
        match hosted {
            Some(hosted) => hosted.group().remove().await?,
            None => self.snapshots(group).start_anew().await?,
        }
        self.unreadable.write().remove(&partition);
        self.note_differing(partition, false);
        tracing::info!(%partition, "the replica of a deleted stream is removed");
        Ok(())
    }

    /// Deletes the rows and snapshots that a crash has left of removed replicas of named streams.
    pub(crate) async fn finish_stream_removals(&self, catalog: &StreamCatalog) -> Result<(), NodeError> {
        for group in self.driver.log().removed_groups() {
            let number = group.partition().and_then(PartitionId::stream_number);
            let has_rows = || !matches!(self.driver.store().get(group, KeyKind::Applied, b""), Ok(None));
            if number.is_some_and(|number| number < catalog.next_number()) && has_rows() {
                self.snapshots(group).forget().await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use fleetline_cluster::ControlState;
    use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
    use fleetline_types::NodeId;
    use fleetline_types::streams::StreamRetention;

    use super::super::test_kit::start;
    use super::*;

    /// A node with running replicas of the streams 0 and 1. Stream 0 has this many partitions.
    async fn node_with_streams(network: &MemNetwork, partitions: u32) -> (Arc<LocalReplicas>, StreamCatalog) {
        let hosting = start(network, 1).await.0;
        let mut catalog = StreamCatalog::default();
        catalog.add("old", partitions, StreamRetention::default()).unwrap();
        catalog.add("kept", 1, StreamRetention::default()).unwrap();
        let placement = Placement { replicas: vec![NodeId(1)], leaving: Vec::new(), epoch: 1, reached: 0 };
        let placements = catalog.partitions().map(|partition| (partition, placement.clone())).collect();
        let state = ControlState { placements, ..ControlState::default() };
        hosting.follow(&state, &mut BTreeSet::new()).await.unwrap();
        for partition in hosting.all() {
            partition.group().applied().wait_for(Option::is_some).await.unwrap();
        }
        (hosting, catalog)
    }

    async fn stop(hosting: &LocalReplicas, partition: PartitionId) {
        let hosted = hosting.hosted.write().remove(&partition).unwrap();
        hosting.driver.stop_group(GroupId::of_partition(partition)).await;
        hosted.group().ended().await;
    }

    fn has_rows(hosting: &LocalReplicas, partition: PartitionId) -> bool {
        hosting.driver.store().get(GroupId::of_partition(partition), KeyKind::Applied, b"").unwrap().is_some()
    }

    #[tokio::test]
    async fn only_the_replicas_of_deleted_streams_are_removed() {
        let network = MemNetwork::new(MemOptions::default());
        let (hosting, mut catalog) = node_with_streams(&network, 2).await;
        let mut behind = StreamCatalog::default();
        behind.add("old", 2, StreamRetention::default()).unwrap();
        hosting.remove_deleted_streams(&behind, &BTreeMap::new()).await.unwrap();
        assert_eq!(hosting.all().len(), 3);

        stop(&hosting, PartitionId::of_stream(0, 1)).await;
        let old = catalog.remove("old").unwrap();
        hosting.remove_deleted_streams(&catalog, &BTreeMap::new()).await.unwrap();
        let kept = PartitionId::of_stream(1, 0);
        assert_eq!(hosting.driver.log().groups(), [GroupId::of_partition(kept)]);
        assert_eq!(hosting.all().len(), 1);
        assert!(
            has_rows(&hosting, kept) && !old.partition_ids().any(|partition| has_rows(&hosting, partition))
        );
    }

    #[tokio::test]
    async fn only_a_few_replicas_are_removed_at_a_time() {
        let network = MemNetwork::new(MemOptions::default());
        let (hosting, mut catalog) = node_with_streams(&network, 30).await;
        catalog.remove("old").unwrap();
        let placements = BTreeMap::new();
        let mut removal = Box::pin(hosting.remove_deleted_streams(&catalog, &placements));
        assert!(futures::poll!(&mut removal).is_pending());
        let begun = 31 - hosting.all().len();
        assert!((1..=REMOVALS_MAX).contains(&begun), "{begun}");
        removal.await.unwrap();
        assert_eq!(hosting.all().len(), 1);
    }

    #[tokio::test]
    async fn a_replica_stays_until_the_log_removes_its_placement() {
        let network = MemNetwork::new(MemOptions::default());
        let (hosting, mut catalog) = node_with_streams(&network, 2).await;
        let placements: BTreeMap<_, _> =
            catalog.partitions().map(|partition| (partition, Placement::default())).collect();
        catalog.remove("old").unwrap();
        hosting.remove_deleted_streams(&catalog, &placements).await.unwrap();
        assert_eq!(hosting.all().len(), 3);
    }

    #[tokio::test]
    async fn an_interrupted_removal_is_finished() {
        let network = MemNetwork::new(MemOptions::default());
        let (hosting, mut catalog) = node_with_streams(&network, 2).await;
        catalog.remove("old").unwrap();
        let partition = PartitionId::of_stream(0, 1);
        stop(&hosting, partition).await;
        let (done, removed) = tokio::sync::oneshot::channel();
        let done = Box::new(move |result| drop(done.send(result)));
        hosting.driver.log().remove_group(GroupId::of_partition(partition), done).unwrap();
        removed.await.unwrap().unwrap();
        assert!(has_rows(&hosting, partition));
        hosting.finish_stream_removals(&catalog).await.unwrap();
        assert!(!has_rows(&hosting, partition) && has_rows(&hosting, PartitionId::of_stream(1, 0)));
    }
}

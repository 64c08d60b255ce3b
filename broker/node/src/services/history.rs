//! Gives the history service this node's replicas, its directory, and the placement of MQTT topics.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_config::NodeConfig;
use fleetline_env::real::RealDisk;
use fleetline_history::{History, HistoryParts, Replica, Replicas};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::{HubError, ReadReply};
use fleetline_topics_service::Topics;
use fleetline_types::{Offset, PartitionId};

use crate::replicas::LocalReplicas;
use crate::storage::data_dir::DataDir;
use crate::storage::files::HISTORY;

struct IndexedReplicas(Arc<LocalReplicas>);

#[async_trait]
impl Replicas for IndexedReplicas {
    fn list(&self) -> Vec<Replica> {
        let indexed = self.0.all().into_iter().filter(|hosted| hosted.id().stream_number().is_none());
        let replicas = indexed.map(|hosted| {
            let head = hosted.head();
            Replica { partition: hosted.id(), retained: head.start.0..head.next.0, gaps: hosted.gaps() }
        });
        replicas.collect()
    }

    async fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        max_bytes: u64,
    ) -> Result<ReadReply, HubError> {
        let missing = || HubError::Unavailable(format!("this node's replica of partition {}", partition.0));
        let hosted = self.0.partition(partition).ok_or_else(missing)?;
        hosted.read_in_background(from, max_bytes, Duration::ZERO).await
    }

    async fn read_each(
        &self,
        partition: PartitionId,
        offsets: Vec<Offset>,
        max_bytes: u64,
    ) -> Vec<ReadReply> {
        let Some(hosted) = self.0.partition(partition) else { return Vec::new() };
        hosted.read_each(offsets, max_bytes).await
    }
}

pub(super) fn service(
    config: &NodeConfig,
    data: &DataDir,
    cluster: Arc<dyn Cluster>,
    hosting: Arc<LocalReplicas>,
    topics: Arc<Topics>,
) -> Arc<History> {
    // The directory's ID is a random number in hexadecimal.
    let seed = data.disk_id().get(..16).and_then(|digits| u64::from_str_radix(digits, 16).ok());
    History::new(HistoryParts {
        cluster,
        replicas: Arc::new(IndexedReplicas(hosting)),
        topics: Box::new(move |topic| topics.opened().map(|broker| broker.partition_of(topic))),
        disk: Arc::new(RealDisk),
        folder: data.path(HISTORY),
        seed: seed.unwrap_or_else(rand::random),
        is_indexed: config.history_index,
        reserve_bytes: config.disk_reserve.0,
    })
}

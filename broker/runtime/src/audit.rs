//! Replicates the audit log, so that it survives the loss of a node.
//!
//! A node writes its lines to local files (`fleetline_access::audit`). [`AuditReplication`] copies the files of authorized
//! requests into documents (`store`, `replicate_files`). A query asks each node for its own lines, and [`search_copies`] adds the lines
//! of the logs that no node has answered for.
//!
//! Invariants:
//! 1. Refused requests cause no replicated write.
//! 2. Without new lines, no request is sent to a partition.
//! 3. A copy has no more bytes than its files, and the number of copies is limited.

mod replicate_files;
#[cfg(test)]
mod samples;
mod store;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_access::audit::{Found, Search};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::HubError;
use fleetline_types::NodeId;
use futures::future::{join_all, try_join_all};
use tokio::time::timeout;

pub use self::store::DOCUMENTS;
use crate::codec::Codec;
use crate::documents::hub_error;
use crate::rpc::{Method, Router, ServiceId};
use crate::service::Service;

/// How long a node may take to name its logs. After that, their copies are read.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a query waits for the copies.
const READ_TIMEOUT: Duration = Duration::from_secs(8);

/// Asks a node for the IDs of its logs.
const LOG_IDS: Method<(), Vec<String>> = Method::new(ServiceId::AUDIT, 1, Codec::EMPTY, Codec::json());

/// The service that replicates this node's audit log.
pub struct AuditReplication {
    cluster: Arc<dyn Cluster>,
}

impl AuditReplication {
    /// The service of a node. It answers other nodes from now on.
    pub fn new(cluster: Arc<dyn Cluster>) -> Arc<AuditReplication> {
        let service = Arc::new(AuditReplication { cluster });
        Router::new(ServiceId::AUDIT, Arc::downgrade(&service))
            .on(LOG_IDS, |service, _, ()| service.log_ids())
            .serve(&*service.cluster);
        let cluster = Arc::downgrade(&service.cluster);
        service
            .cluster
            .devices()
            .audit()
            .await_replication_if(move || cluster.upgrade().is_some_and(|cluster| is_awaited(&*cluster)));
        service
    }

    async fn log_ids(self: Arc<Self>) -> Result<Vec<String>, String> {
        let feeds = self.cluster.devices().audit().feeds();
        try_join_all(feeds.iter().map(|feed| feed.id())).await.map_err(|error| error.to_string())
    }
}

#[async_trait]
impl Service for AuditReplication {
    async fn run(self: Arc<Self>) {
        let feeds = self.cluster.devices().audit().feeds();
        join_all(feeds.iter().map(|feed| replicate_files::run(&*self.cluster, feed))).await;
    }
}

/// Whether a response should wait for the copy of its line. That is useless without another node.
fn is_awaited(cluster: &dyn Cluster) -> bool {
    cluster.alive().len() > 1
}

/// Searches the replicated logs that none of the nodes `present` has. Each page comes with the node that has written its log.
///
/// A present node may have some of these lines too, for example if its disk was reset to an earlier state. Files that got a new ID
/// were copied twice. `Matches::add_copy` removes both kinds of duplicates.
///
/// # Errors
/// If the partition with the copies doesn't answer in time.
pub async fn search_copies(
    cluster: &dyn Cluster,
    present: Vec<NodeId>,
    search: &Search,
) -> Result<Vec<(NodeId, Found)>, HubError> {
    let devices = cluster.devices();
    let read = async {
        let (logs, answers) =
            tokio::join!(store::logs(&*devices), LOG_IDS.call_each(cluster, present, &(), NODE_TIMEOUT));
        let present: HashSet<String> =
            answers.into_iter().filter_map(|(_, ids)| ids.ok()).flatten().collect();
        let mut logs = logs?;
        logs.retain(|log| !present.contains(&log.key));
        let pages = try_join_all(logs.iter().map(|log| store::search(&*devices, &log.key, search))).await?;
        Ok(logs.iter().map(|log| NodeId(log.value.node)).zip(pages).collect())
    };
    let late = |_| HubError::Unavailable(format!("partition {}", store::PARTITION));
    timeout(READ_TIMEOUT, read).await.map_err(late)?.map_err(hub_error)
}

//! Collects the refused logins and abnormal disconnects that the nodes remember.
//!
//! [`TroubleService`] answers other nodes, and looks up the names of refused devices in the registry. The lookups have a fixed
//! maximum rate, so invented names can't load the leaders. During a flood of them, a registered device is listed only after one
//! of its refusals has been looked up.
//!
//! Not here: the memory itself (`fleetline_hub::devices::trouble`), and authorization.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_devices::DeviceKey;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::activity::Activity;
use fleetline_hub::devices::connections::Connections;
pub use fleetline_hub::devices::trouble::Trouble;
use fleetline_hub::devices::trouble::TroubleQuery;
use fleetline_types::NodeId;
use futures::future::join_all;

use crate::codec::Codec;
use crate::rpc::{Method, Router, ServiceId};
use crate::service::Service;

/// The maximum number of devices in each list. The response of a node then stays below the limit of a call.
pub const LIST_MAX: u32 = 1000;
/// How long a node or a leader may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The names that are looked up at a time.
const LOOKUPS_MAX: usize = 32;
/// The pause after these lookups.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(250);

const SELECT: Method<TroubleQuery, NodeTrouble> =
    Method::new(ServiceId::TROUBLE, 1, Codec::protobuf(), Codec::protobuf());

#[derive(prost::Message)]
struct NodeTrouble {
    #[prost(message, repeated, tag = "1")]
    refusals: Vec<Trouble>,
    #[prost(message, repeated, tag = "2")]
    disconnects: Vec<Trouble>,
}

/// The trouble that all nodes remember. Each list has at most one entry for a device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Troubles {
    /// Refused logins.
    pub refusals: Vec<Trouble>,
    /// Abnormal disconnects.
    pub disconnects: Vec<Trouble>,
    /// The nodes that didn't answer, including those of an earlier release.
    pub missing: Vec<NodeId>,
}

/// Which devices come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Those with the latest time.
    Newest,
    /// Those with the highest count.
    MostFrequent,
}

/// The trouble of one device since `since_ms`. Pass the device's creation time to leave out a deleted device of the same name.
pub async fn of_device(cluster: &dyn Cluster, device: &str, since_ms: u64) -> Troubles {
    let query = TroubleQuery { device: Some(device.to_owned()), since_ms, limit: 1, by_count: false };
    collect(cluster, &query, &query).await
}

/// The first `limit` devices with trouble since `since_ms`, at most [`LIST_MAX`]. Names that were never registered are left out.
pub async fn list(cluster: &dyn Cluster, order: Order, since_ms: u64, limit: u32) -> Troubles {
    let by_count = order == Order::MostFrequent;
    // Behind a load balancer, a device's count is spread over the nodes. So each node returns more than `limit`.
    let of_node = TroubleQuery { device: None, since_ms, limit: LIST_MAX, by_count };
    collect(cluster, &of_node, &TroubleQuery { limit: limit.min(LIST_MAX), ..of_node.clone() }).await
}

async fn collect(cluster: &dyn Cluster, of_node: &TroubleQuery, of_all: &TroubleQuery) -> Troubles {
    let nodes = cluster.hub().metadata().nodes.iter().map(|node| node.node).collect();
    let mut all = Troubles::default();
    for (node, response) in SELECT.call_each(cluster, nodes, of_node, ANSWER_TIMEOUT).await {
        match response {
            Ok(own) => {
                all.refusals.extend(own.refusals);
                all.disconnects.extend(own.disconnects);
            }
            Err(_) => all.missing.push(node),
        }
    }
    Troubles {
        refusals: merge(all.refusals, of_all),
        disconnects: merge(all.disconnects, of_all),
        missing: all.missing,
    }
}

/// Adds up each device's entries, and selects among the sums.
fn merge(mut entries: Vec<Trouble>, query: &TroubleQuery) -> Vec<Trouble> {
    entries.sort_by_key(|entry| entry.last_ms);
    let mut by_device: BTreeMap<String, Trouble> = BTreeMap::new();
    for entry in entries {
        let sum = match by_device.get(&entry.device) {
            Some(earlier) => entry.after(earlier),
            None => entry,
        };
        by_device.insert(sum.device.clone(), sum);
    }
    query.select(by_device.values())
}

/// The service that answers [`of_device`] and [`list`] on each node.
pub struct TroubleService {
    cluster: Arc<dyn Cluster>,
    connections: Arc<Connections>,
}

impl TroubleService {
    /// The service of a node. It answers other nodes from now on.
    pub fn new(cluster: Arc<dyn Cluster>, connections: Arc<Connections>) -> Arc<TroubleService> {
        let service = Arc::new(TroubleService { cluster, connections });
        Router::new(ServiceId::TROUBLE, Arc::downgrade(&service))
            .on(SELECT, |service, _, query| std::future::ready(Ok(service.select(query))))
            .serve(&*service.cluster);
        service
    }

    fn select(&self, query: TroubleQuery) -> NodeTrouble {
        let query = TroubleQuery { limit: query.limit.min(LIST_MAX), ..query };
        NodeTrouble {
            refusals: self.connections.refusals().select(&query),
            disconnects: self.connections.disconnects().select(&query),
        }
    }

    /// If the leader doesn't answer, the device's next refusal causes another lookup.
    async fn look_up(&self, refused: Trouble) {
        let (hub, key) = (self.cluster.devices(), DeviceKey::device(&refused.device));
        let found = tokio::time::timeout(ANSWER_TIMEOUT, Activity::read(&*hub, &key)).await;
        if matches!(found, Ok(Ok(Some(_)))) {
            self.connections.refusals().confirm(refused);
        }
    }
}

#[async_trait]
impl Service for TroubleService {
    async fn run(self: Arc<Self>) {
        loop {
            let unchecked = self.connections.refusals().unchecked(LOOKUPS_MAX).await;
            join_all(unchecked.into_iter().map(|refused| self.look_up(refused))).await;
            tokio::time::sleep(LOOKUP_INTERVAL).await;
        }
    }
}

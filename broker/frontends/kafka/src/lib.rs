//! The Kafka front end: producers, consumers, consumer groups and administration, over any byte stream.
//!
//! [`serve`] runs one connection in the calling task. `protocol/kafka` encodes and decodes the messages.
//!
//! ```text
//! socket ─ login ─ connection ─┬─ metadata   brokers, topics and coordinators
//!                              ├─ produce    Kafka batches to stored batches (records)
//!                              ├─ fetch      stored batches to Kafka batches (records)
//!                              ├─ offsets    the start and the end of a partition, and search by time (time_search)
//!                              ├─ groups     consumer groups and their offsets
//!                              └─ admin      named streams and their configs (configs, known_configs)
//! ```
//!
//! [`KafkaGroupStatus`] shows the consumer groups and their lag to operators.
//!
//! Invariants:
//! 1. Before its login, a connection can only ask for the API versions, in small frames and for a limited time.
//! 2. Responses have the order of their requests. Only Produce requests overlap, and the batches that a connection
//!    sends to a partition are stored in their order.
//! 3. A batch is acknowledged only after a majority of the replicas has it on disk.
//! 4. Every node serves every partition and group. Metadata names the leaders only to save a hop.
//! 5. Large buffers count against budgets of the client, its policy and the node (`memory`).
//!
//! Not supported: transactions, fetch sessions, leader epochs and topic IDs.
#![deny(missing_docs)]

mod brokers;
mod client;
mod configs;
mod connection;
mod delete_records;
mod errors;
mod fetch;
mod group_access;
mod group_lag;
mod group_status;
mod groups;
mod known_configs;
mod list_offsets;
mod memory;
mod metadata;
mod produce;
mod records;
mod sasl_login;
mod socket;
#[cfg(test)]
mod tests;
mod time_search;
mod topic_admin;
mod topics;

use std::ops::Range;
use std::sync::Arc;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::named_streams::first_offset;
use fleetline_hub::stream::{Hub, HubError, ReadFrom};
use fleetline_hub::visible::LastEnqueuedCache;
pub use fleetline_runtime::visible_start::before_trim;
use fleetline_runtime::visible_start::empty_topic_end;
use fleetline_types::{Offset, PartitionId};

use crate::brokers::Brokers;
pub use crate::brokers::{Advertised, Listener};
pub use crate::connection::serve;
pub use crate::group_status::KafkaGroupStatus;
pub use crate::groups::DOCUMENTS;
use crate::groups::Groups;
use crate::memory::Memory;
use crate::time_search::TimeSearches;
use crate::topics::Topics;

/// The dependencies of [`KafkaFront`].
pub struct KafkaParts {
    /// The cluster.
    pub cluster: Arc<dyn Cluster>,
    /// The hub that consumers read from. It must answer for every partition.
    pub hub: Arc<dyn Hub>,
    /// Tells connections when the node stops, and when the settings have changed.
    pub connections: Arc<Connections>,
    /// Where clients reach this node.
    pub advertised: Advertised,
    /// Whether all nodes share one address, so that clients must see a single broker.
    pub single_address: bool,
}

/// The state that all Kafka connections of a node share.
pub struct KafkaFront {
    cluster: Arc<dyn Cluster>,
    devices: Arc<dyn DeviceHub>,
    hub: Arc<dyn Hub>,
    connections: Arc<Connections>,
    brokers: Arc<Brokers>,
    topics: Arc<Topics>,
    groups: Arc<Groups>,
    ends: LastEnqueuedCache,
    searches: TimeSearches,
    memory: Memory,
}

impl KafkaFront {
    /// Creates the front end, which answers other nodes from now on. A node without a Kafka port needs it too, because
    /// that node can coordinate consumer groups.
    pub fn new(parts: KafkaParts) -> Arc<KafkaFront> {
        let KafkaParts { cluster, hub, connections, advertised, single_address } = parts;
        Arc::new(KafkaFront {
            devices: cluster.devices(),
            hub,
            connections,
            brokers: Brokers::new(cluster.clone(), advertised, single_address),
            topics: Topics::new(cluster.clone()),
            groups: Groups::new(cluster.clone()),
            ends: LastEnqueuedCache::new(false),
            searches: TimeSearches::default(),
            memory: Memory::new(&cluster.devices().memory_pool()),
            cluster,
        })
    }

    /// The offsets in which a topic has records, up to the end that its consumers can reach.
    pub(crate) async fn readable(
        &self,
        partition: PartitionId,
        event_hub: Option<&Arc<str>>,
    ) -> Result<Range<Offset>, HubError> {
        let (start, last) = self.ends.find(&self.hub, partition, event_hub).await?;
        if let Some(last) = last {
            return Ok(start..Offset(last.offset + 1));
        }
        let end =
            empty_topic_end(self.devices.as_ref(), partition, event_hub.map(|name| &**name), start).await?;
        let end = self.after_first_gap(partition, end).await?;
        Ok(end..end)
    }

    /// Moves an offset past the gap with which a stream begins if it was created after a restore or a recovery. Spark and lag
    /// tools would count the offsets of that gap as records.
    pub(crate) async fn after_first_gap(
        &self,
        partition: PartitionId,
        offset: Offset,
    ) -> Result<Offset, HubError> {
        let first = first_offset(self.devices.settings().streams(), partition);
        if offset >= first {
            return Ok(offset);
        }
        let is_in_gap = self.hub.resolve(partition, ReadFrom::Latest).await? == Offset(0)
            || self.hub.gaps(partition, first).await?.skip(offset) >= first;
        Ok(if is_in_gap { first } else { offset })
    }

    /// Runs the timers of the consumer groups. Never returns.
    pub async fn run(self: Arc<Self>) {
        self.groups.clone().run().await;
    }
}

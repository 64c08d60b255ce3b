//! What the bridges of a node share: the parts of the broker that they use, their cursors, and their error type.

use std::collections::BTreeSet;
use std::sync::Arc;

use fleetline_devices::Condition;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_runtime::cursor::{Cursor, DocumentCursor, Start};
use fleetline_runtime::health::Outages;
use fleetline_runtime::{Codec, Table};
use fleetline_settings::definitions::mqtt_bridges::{MqttBridge, Route};
use fleetline_topics::matching::matches;
use fleetline_types::{PartitionId, TimestampMs};
use futures::future::join_all;
use tokio::time::timeout;

use super::connection::RemoteError;
use crate::delivery::tails::Tails;
use crate::document_store::DocumentStore;
use crate::error::TopicsError;
use crate::limits::MessageSizeLimit;
use crate::positions::{CursorRow, SETTINGS_TIMEOUT};
use crate::retained::reader::RetainedReader;
use crate::topic_rules::placement::changing;

/// The prefix of a bridge's cursors. The bridge's name follows.
pub(crate) const CURSOR: &str = "mqtt/bridge/";
/// A bridge's cursor in each partition that it forwards, by the bridge's name.
const CURSORS: Table<CursorRow> = Table::new(CURSOR, Codec::protobuf()).ignoring_undecodable();

/// A bridge's position in one partition.
pub(super) type BridgeCursor = Cursor<DocumentCursor<CursorRow>>;

/// Why a bridge is down.
#[derive(Debug, thiserror::Error)]
pub(super) enum BridgeError {
    #[error(transparent)]
    RemoteConnection(#[from] RemoteError),
    #[error(transparent)]
    Here(#[from] TopicsError),
}

impl From<HubError> for BridgeError {
    fn from(error: HubError) -> BridgeError {
        BridgeError::Here(error.into())
    }
}

/// The parts of the broker that bridges use.
pub(crate) struct BridgeContext {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) documents: DocumentStore,
    pub(crate) tails: Arc<Tails>,
    pub(crate) retained: Arc<RetainedReader>,
    pub(crate) size_limit: Arc<MessageSizeLimit>,
    /// The bridges that don't work, by name.
    pub(crate) outages: Arc<Outages>,
}

impl BridgeContext {
    pub(super) fn now(&self) -> TimestampMs {
        TimestampMs(self.documents.devices.now_ms())
    }

    /// Loads or creates a bridge's cursor in each partition that it forwards. A partition that fails doesn't keep the others
    /// from storing their cursors.
    pub(super) async fn cursors(
        &self,
        name: &str,
        setting: &MqttBridge,
        start: Start,
    ) -> Result<Vec<BridgeCursor>, HubError> {
        if setting.to.iter().any(|route| self.tails.placement.moves_filter(&route.filter)) {
            return Err(changing());
        }
        let reached: BTreeSet<PartitionId> =
            setting.to.iter().flat_map(|route| self.tails.reached(&route.filter)).collect();
        let mut cursors = Vec::new();
        for partition in reached {
            let initial = CursorRow::of_new_forwarder(partition);
            let store = DocumentCursor::new(self.cluster.devices(), CURSORS, partition, name, initial);
            cursors.push(Cursor::open(&*self.cluster, store, start));
        }
        join_all(cursors).await.into_iter().collect()
    }
}

/// Deletes a partition's cursors of bridges that were removed. A later bridge with the same name starts afresh.
pub(crate) async fn delete_unused_cursors(
    devices: &dyn DeviceHub,
    partition: PartitionId,
) -> Result<(), TopicsError> {
    let is_used = |name: &str| devices.settings().mqtt_bridges.contains_key(name);
    for cursor in CURSORS.scan(devices, partition, "").all().await? {
        if is_used(&cursor.key) {
            continue;
        }
        // This node's settings may be older than the bridge, which would lose its backlog with its cursor.
        let synced = timeout(SETTINGS_TIMEOUT, devices.sync_settings()).await;
        synced.map_err(|_| HubError::Unavailable("the control group".to_owned()))??;
        if !is_used(&cursor.key) {
            CURSORS.write(devices, partition, &cursor.key, Condition::tag(cursor.version), None).await?;
        }
    }
    Ok(())
}

pub(super) fn route<'a>(routes: &'a [Route], topic: &str) -> Option<&'a Route> {
    routes.iter().find(|route| matches(&route.filter, topic))
}

#[cfg(test)]
mod tests {
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_settings::definitions::mqtt_bridges::MQTT_BRIDGES;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn outdated_settings_delete_no_cursor_of_a_new_bridge() {
        let hub = MemoryHub::new(MemoryOptions { topics: 1, ..MemoryOptions::default() });
        let node = hub.node(1);
        let partition = PartitionId::of_topics(0);
        node.fall_behind();
        hub.put(MQTT_BRIDGES.name, r#"{"new":{"address":"mqtt://broker.example:1883"}}"#.to_owned());
        for name in ["new", "removed"] {
            CURSORS.upsert(&*node, partition, name, &CursorRow::of_new_forwarder(partition)).await.unwrap();
        }
        delete_unused_cursors(&*node, partition).await.unwrap();
        let kept = CURSORS.scan(&*node, partition, "").all().await.unwrap();
        assert_eq!(kept.into_iter().map(|cursor| cursor.key).collect::<Vec<_>>(), ["new"]);
    }
}

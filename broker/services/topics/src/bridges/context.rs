//! The context that the bridges of a node share: the parts of the broker that they use, their error type, and the
//! mapping of topics.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Arc;
use std::time::Duration;

use fleetline_delivery::owners::{OwnerKind, OwnerNames};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::HubError;
use fleetline_settings::definitions::mqtt_bridges::{MQTT_BRIDGES, MqttBridge, Route};
use fleetline_topics::Message;
use fleetline_topics::matching::matches;
use fleetline_types::{PartitionId, TimestampMs};

use super::connection::RemoteError;
use super::health::BridgeOutages;
use crate::delivery::tails::Tails;
use crate::document_store::DocumentStore;
use crate::error::TopicsError;
use crate::limits::MessageSizeLimit;
use crate::retained::reader::RetainedReader;

/// The approximate size of one read of the log.
pub(super) const READ_BYTES: u64 = 256 << 10;
/// How long a read waits for new messages.
pub(super) const IDLE_READ_TIMEOUT: Duration = Duration::from_secs(20);

/// Why a bridge is down.
#[derive(Debug, thiserror::Error)]
pub(super) enum BridgeError {
    #[error(transparent)]
    RemoteConnection(#[from] RemoteError),
    #[error(transparent)]
    Here(#[from] TopicsError),
    #[error("another node has taken the bridge over")]
    Replaced,
}

impl From<HubError> for BridgeError {
    fn from(error: HubError) -> BridgeError {
        BridgeError::Here(error.into())
    }
}

/// The parts of the broker that bridges use.
#[derive(Clone)]
pub(crate) struct BridgeContext {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) documents: DocumentStore,
    pub(crate) tails: Arc<Tails>,
    pub(crate) retained: Arc<RetainedReader>,
    pub(crate) size_limit: Arc<MessageSizeLimit>,
    pub(crate) outages: Arc<BridgeOutages>,
    pub(crate) owners: Arc<OwnerKind>,
}

impl BridgeContext {
    pub(super) fn now(&self) -> TimestampMs {
        TimestampMs(self.documents.devices.now_ms())
    }

    /// The partitions that a bridge can export.
    pub(super) fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        self.documents.all_partitions()
    }

    /// The message that the hub retains for a topic.
    pub(super) async fn retained_message(&self, topic: &str) -> Result<Option<Message>, HubError> {
        let mut cursor = self.retained.cursor(topic);
        Ok(self.retained.next_retained(&mut cursor).await?.map(|(_, message)| message))
    }
}

/// The bridges as owners of dead letters. Commands call them `bridge:NAME`.
pub(crate) fn bridge_owners(cluster: Arc<dyn Cluster>) -> Arc<OwnerKind> {
    let devices = cluster.devices();
    OwnerKind::new(cluster, "bridge", move || {
        let settings = devices.settings();
        let names = settings.get(&MQTT_BRIDGES).keys().cloned().collect();
        OwnerNames { version: settings.version(&MQTT_BRIDGES), names, ..OwnerNames::default() }
    })
}

/// The client ID under which the hub stores the imports of a bridge.
pub(super) fn importing_client(name: &str) -> String {
    format!("$bridge/{name}")
}

pub(super) fn route<'a>(routes: &'a [Route], topic: &str) -> Option<&'a Route> {
    routes.iter().find(|route| matches(&route.filter, topic))
}

/// The topic of an export at the remote broker.
pub(super) fn remote_topic(route: &Route, topic: &str) -> String {
    // Topics that start with `$` are private to each broker.
    format!("{}{}", route.prefix, topic.strip_prefix("$hub/").unwrap_or(topic))
}

/// A filter that matches at least the hub's topics for the imports of a route.
pub(super) fn imported_filter(route: &Route) -> String {
    let Route { filter, prefix } = route;
    let levels = &prefix[..prefix.rfind('/').map_or(0, |at| at + 1)];
    // A wildcard can't continue a level.
    if levels != prefix && filter.starts_with(['+', '#']) {
        format!("{levels}#")
    } else {
        format!("{prefix}{filter}")
    }
}

/// Whether a topic is forwarded in both directions under the same name.
pub(super) fn is_two_way(setting: &MqttBridge, topic: &str) -> bool {
    let keeps_name = |routes: &[Route]| route(routes, topic).is_some_and(|route| route.prefix.is_empty());
    keeps_name(&setting.from) && keeps_name(&setting.to)
}

/// A hash that identifies a topic or a payload in memory. It isn't stored.
pub(super) fn fingerprint(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

//! The filters that a bridge has subscribed to at the other broker.
//!
//! That broker keeps the bridge's session, and MQTT has no way to list its subscriptions. So the hub remembers them, to unsubscribe
//! from filters that the setting no longer has. The document outlives its bridge, because a later bridge of the same name continues
//! the session. It exists from feature level 3.

use std::collections::BTreeSet;

use fleetline_runtime::documents::Versioned;
use fleetline_runtime::outbound::AddressRule;
use fleetline_runtime::{Codec, Table};
use fleetline_settings::definitions::mqtt_bridges::MqttBridge;
use fleetline_types::Feature;
use prost::Message;

use super::connection::RemoteConnection;
use super::context::BridgeError;
use crate::document_store::DocumentStore;

/// The prefix of these documents. The bridge's name follows.
pub(crate) const FILTERS: &str = "mqtt/bridge-filters/";
const BRIDGE_FILTERS: Table<FiltersRow> = Table::new(FILTERS, Codec::protobuf()).ignoring_undecodable();

#[derive(Clone, PartialEq, Message)]
struct FiltersRow {
    #[prost(string, repeated, tag = "1")]
    filters: Vec<String>,
}

/// Connects to the other broker, and makes the session's subscriptions those of the setting.
pub(super) async fn connect(
    rule: &AddressRule,
    documents: &DocumentStore,
    name: &str,
    setting: &MqttBridge,
) -> Result<RemoteConnection, BridgeError> {
    if documents.devices.feature_level() < Feature::BridgeFilters.level() {
        return Ok(RemoteConnection::open(rule, name, setting, &[]).await?);
    }

    let Versioned { version, value } = documents.get(BRIDGE_FILTERS, name).await?;
    let known: BTreeSet<String> = value.unwrap_or_default().filters.into_iter().collect();
    let wanted: BTreeSet<String> = setting.from.iter().map(|route| route.filter.clone()).collect();
    let outdated: Vec<&str> = known.difference(&wanted).map(String::as_str).collect();
    let remote = RemoteConnection::open(rule, name, setting, &outdated).await?;
    if known != wanted
        && let Err(error) = documents
            .put(BRIDGE_FILTERS, name, version, &FiltersRow { filters: wanted.into_iter().collect() })
            .await
    {
        // The bridge works without it, and the next connection tries again.
        tracing::warn!(bridge = name, %error, "the filters of a bridge can't be saved");
    }
    Ok(remote)
}

//! The hub's record of a bridge's session at the remote broker: its client ID, its filters, and its newest connection.
//!
//! The remote broker keeps the session, and MQTT has no way to list its subscriptions. The document outlives its bridge, because a
//! later bridge of the same name continues the session. It exists from feature level 3, with the filters alone below level 4.
//!
//! Invariant: the remote broker has accepted connections in the order of their numbers. A node draws the number before it
//! connects, and uses the connection only if that number is still the newest afterwards.

use std::collections::BTreeSet;

use fleetline_runtime::documents::Versioned;
use fleetline_runtime::{Codec, Table};
use fleetline_settings::definitions::mqtt_bridges::{MqttBridge, Route};
use fleetline_types::Feature;
use prost::Message;

use super::context::BridgeError;
use crate::document_store::DocumentStore;

/// The prefix of these documents. The bridge's name follows.
pub(crate) const REMOTE_SESSION: &str = "mqtt/bridge-filters/";
const REMOTE_SESSIONS: Table<RemoteSessionRow> =
    Table::new(REMOTE_SESSION, Codec::protobuf()).ignoring_undecodable();

#[derive(Clone, PartialEq, Message)]
struct RemoteSessionRow {
    /// The filters that the session may have subscriptions for.
    #[prost(string, repeated, tag = "1")]
    filters: Vec<String>,
    /// The client ID for a setting that has none.
    #[prost(string, tag = "2")]
    default_client_id: String,
    /// The number of the newest connection; 0 below feature level 4.
    #[prost(uint64, tag = "3")]
    connection: u64,
    /// The entries of `from` whose retained messages the hub has fetched in this session.
    #[prost(message, repeated, tag = "4")]
    copied: Vec<RouteRow>,
}

#[derive(Clone, PartialEq, Message)]
struct RouteRow {
    #[prost(string, tag = "1")]
    filter: String,
    #[prost(string, tag = "2")]
    prefix: String,
}

impl From<&Route> for RouteRow {
    fn from(route: &Route) -> RouteRow {
        RouteRow { filter: route.filter.clone(), prefix: route.prefix.clone() }
    }
}

/// The session, as one connection knows it.
pub(super) struct RemoteSession<'a> {
    documents: &'a DocumentStore,
    name: &'a str,
    setting: &'a MqttBridge,
    level: u32,
    row: RemoteSessionRow,
    version: u64,
}

impl<'a> RemoteSession<'a> {
    /// Loads the session, and draws the number of its next connection. `is_old`: the bridge is known to have existed below feature
    /// level 4, so it keeps the client ID that it had there.
    pub(super) async fn claim(
        documents: &'a DocumentStore,
        name: &'a str,
        setting: &'a MqttBridge,
        is_old: bool,
    ) -> Result<RemoteSession<'a>, BridgeError> {
        let level = documents.devices.feature_level();
        let Versioned { version, value } = documents.get(REMOTE_SESSIONS, name).await?;
        let mut row = value.unwrap_or_default();
        let is_copied = |route: &&Route| match row.connection {
            0 => row.filters.contains(&route.filter),
            _ => row.copied.contains(&RouteRow::from(*route)),
        };
        row.copied = setting.from.iter().filter(is_copied).map(RouteRow::from).collect();
        if row.default_client_id.is_empty() {
            row.default_client_id = format!("fleetline-{name}");
            if Feature::BridgeState.is_enabled_at(level) && version == 0 && !is_old {
                // Other hubs may have a bridge of the same name to the same broker.
                let mut random = [0; 8];
                documents.devices.random(&mut random[..6]);
                row.default_client_id = format!("fleetline-{name}-{:012x}", u64::from_le_bytes(random));
            }
        }
        let mut session = RemoteSession { documents, name, setting, level, row, version };
        if session.has_numbers() {
            // The clock keeps the numbers rising if the document is lost.
            session.row.connection = (session.row.connection + 1).max(documents.devices.now_ms());
            let wanted = setting.from.iter().map(|route| route.filter.clone());
            let all: BTreeSet<String> = session.row.filters.drain(..).chain(wanted).collect();
            session.row.filters = all.into_iter().collect();
            session.save().await?;
        } else if version == 0 {
            // The document tells a later feature level that this bridge has the old client ID.
            session.save_if_possible().await;
        }
        Ok(session)
    }

    /// Call this when the remote broker has accepted the connection, and has said whether it still has the session.
    pub(super) async fn confirm(&mut self, is_present: bool) -> Result<(), BridgeError> {
        if !is_present {
            self.row.copied.clear();
        }
        if self.has_numbers() { self.save().await } else { Ok(()) }
    }

    /// Records that the session has the setting's filters and no others, and whose retained messages the hub has fetched.
    pub(super) async fn note_subscribed(&mut self, copied: &[&Route]) {
        let wanted: BTreeSet<String> = self.setting.from.iter().map(|route| route.filter.clone()).collect();
        let row = RemoteSessionRow {
            filters: wanted.into_iter().collect(),
            copied: copied.iter().copied().map(RouteRow::from).collect(),
            ..self.row.clone()
        };
        if row != self.row {
            self.row = row;
            self.save_if_possible().await;
        }
    }

    pub(super) fn client_id(&self) -> &str {
        if self.setting.client_id.is_empty() { &self.row.default_client_id } else { &self.setting.client_id }
    }

    /// The connection's number, from feature level 4 on.
    pub(super) fn connection(&self) -> Option<u64> {
        self.has_numbers().then_some(self.row.connection)
    }

    /// The filters of the session that the setting doesn't have.
    pub(super) fn outdated(&self) -> Vec<String> {
        let is_outdated = |filter: &&String| self.setting.from.iter().all(|route| route.filter != **filter);
        self.row.filters.iter().filter(is_outdated).cloned().collect()
    }

    /// Whether the hub has fetched the retained messages of an entry of `from` in this session.
    pub(super) fn is_copied(&self, route: &Route) -> bool {
        self.row.copied.contains(&RouteRow::from(route))
    }

    fn has_numbers(&self) -> bool {
        Feature::BridgeState.is_enabled_at(self.level)
    }

    async fn save(&mut self) -> Result<(), BridgeError> {
        let row = if self.has_numbers() {
            self.row.clone()
        } else if Feature::BridgeFilters.is_enabled_at(self.level) {
            RemoteSessionRow { filters: self.row.filters.clone(), ..RemoteSessionRow::default() }
        } else {
            return Ok(());
        };
        let saved = self.documents.put(REMOTE_SESSIONS, self.name, self.version, &row).await?;
        self.version = saved.ok_or(BridgeError::Replaced)?;
        Ok(())
    }

    /// The bridge works without this write, and the next connection tries again.
    async fn save_if_possible(&mut self) {
        if let Err(error) = self.save().await {
            tracing::warn!(bridge = self.name, %error, "the filters of a bridge can't be saved");
        }
    }
}

#[cfg(test)]
mod tests {
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};

    use super::super::tests::sample;
    use super::*;

    async fn client_id(documents: &DocumentStore, name: &str, is_old: bool) -> String {
        let setting = MqttBridge::default();
        RemoteSession::claim(documents, name, &setting, is_old).await.unwrap().client_id().to_owned()
    }

    #[tokio::test(start_paused = true)]
    async fn only_new_bridges_get_a_unique_client_id() {
        let hub = MemoryHub::new(MemoryOptions { topics: 1, ..MemoryOptions::default() });
        let documents = DocumentStore::new(hub.node(1), 1);
        hub.raise_level(Feature::BridgeFilters.level());
        assert_eq!(client_id(&documents, "stored", false).await, "fleetline-stored");
        hub.raise_level(Feature::BridgeState.level());
        assert_eq!(client_id(&documents, "stored", false).await, "fleetline-stored");
        for is_old in [true, false] {
            assert_eq!(client_id(&documents, "seen", is_old).await, "fleetline-seen");
        }
        let new = client_id(&documents, "new", false).await;
        assert!(new.starts_with("fleetline-new-"), "{new}");
        assert_eq!(client_id(&documents, "new", false).await, new);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_with_an_older_number_is_not_used() {
        let hub = MemoryHub::new(MemoryOptions { topics: 1, ..MemoryOptions::default() });
        hub.raise_level(Feature::BridgeState.level());
        let documents = DocumentStore::new(hub.node(1), 1);
        let setting = MqttBridge::default();
        let mut old = RemoteSession::claim(&documents, "cloud", &setting, false).await.unwrap();
        let mut new = RemoteSession::claim(&documents, "cloud", &setting, false).await.unwrap();
        assert!(old.connection() < new.connection());
        assert!(matches!(old.confirm(true).await, Err(BridgeError::Replaced)));
        new.confirm(true).await.unwrap();
    }

    #[test]
    fn the_stored_form_is_pinned() {
        let row = RemoteSessionRow {
            filters: vec!["x".to_owned()],
            default_client_id: "y".to_owned(),
            connection: 7,
            copied: vec![RouteRow { filter: "x".to_owned(), prefix: "p".to_owned() }],
        };
        assert_eq!(row.encode_to_vec(), sample(REMOTE_SESSION));
    }
}

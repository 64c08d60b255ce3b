//! The hub's record of a bridge's session at the remote broker: its client ID, its filters, and its newest connection.
//!
//! The remote broker keeps the session, and MQTT has no way to list its subscriptions. The document outlives its bridge, because a
//! later bridge of the same name continues the session. A document from below feature level 4 has only the filters.
//!
//! Invariant: the remote broker has accepted connections in the order of their numbers. A node draws the number before it
//! connects, and uses the connection only if that number is still the newest afterwards.

use std::collections::BTreeSet;

use fleetline_runtime::documents::Versioned;
use fleetline_runtime::{Codec, Table};
use fleetline_settings::definitions::mqtt_bridges::{MqttBridge, Route};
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
    /// The number of the newest connection; 0 in a document from below feature level 4.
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
    row: RemoteSessionRow,
    version: u64,
}

impl<'a> RemoteSession<'a> {
    /// Loads the session, and draws the number of its next connection.
    pub(super) async fn claim(
        documents: &'a DocumentStore,
        name: &'a str,
        setting: &'a MqttBridge,
    ) -> Result<RemoteSession<'a>, BridgeError> {
        let Versioned { version, value } = documents.get(REMOTE_SESSIONS, name).await?;
        let mut row = value.unwrap_or_default();
        let is_copied = |route: &&Route| match row.connection {
            0 => row.filters.contains(&route.filter),
            _ => row.copied.contains(&RouteRow::from(*route)),
        };
        row.copied = setting.from.iter().filter(is_copied).map(RouteRow::from).collect();
        if version == 0 {
            // Other hubs may have a bridge of the same name to the same broker.
            let mut random = [0; 8];
            documents.devices.random(&mut random[..6]);
            row.default_client_id = format!("fleetline-{name}-{:012x}", u64::from_le_bytes(random));
        } else if row.default_client_id.is_empty() {
            // The remote broker knows the session of a document without a client ID under this ID.
            row.default_client_id = format!("fleetline-{name}");
        }
        // The clock keeps the numbers rising if the document is lost.
        row.connection = (row.connection + 1).max(documents.devices.now_ms());
        let wanted = setting.from.iter().map(|route| route.filter.clone());
        let all: BTreeSet<String> = row.filters.drain(..).chain(wanted).collect();
        row.filters = all.into_iter().collect();
        let mut session = RemoteSession { documents, name, setting, row, version };
        session.save().await?;
        Ok(session)
    }

    /// Call this when the remote broker has accepted the connection, and has said whether it still has the session.
    pub(super) async fn confirm(&mut self, is_present: bool) -> Result<(), BridgeError> {
        if !is_present {
            self.row.copied.clear();
        }
        self.save().await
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
            // The bridge works without this write, and the next connection tries again.
            if let Err(error) = self.save().await {
                tracing::warn!(bridge = self.name, %error, "the filters of a bridge can't be saved");
            }
        }
    }

    pub(super) fn client_id(&self) -> &str {
        if self.setting.client_id.is_empty() { &self.row.default_client_id } else { &self.setting.client_id }
    }

    /// The connection's number.
    pub(super) fn connection(&self) -> u64 {
        self.row.connection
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

    async fn save(&mut self) -> Result<(), BridgeError> {
        let saved = self.documents.put(REMOTE_SESSIONS, self.name, self.version, &self.row).await?;
        self.version = saved.ok_or(BridgeError::Replaced)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};

    use super::super::tests::sample;
    use super::*;

    async fn client_id(documents: &DocumentStore, name: &str, configured: &str) -> String {
        let setting = MqttBridge { client_id: configured.to_owned(), ..MqttBridge::default() };
        RemoteSession::claim(documents, name, &setting).await.unwrap().client_id().to_owned()
    }

    #[tokio::test(start_paused = true)]
    async fn only_new_bridges_get_a_unique_client_id() {
        let hub = MemoryHub::new(MemoryOptions { topics: 1, ..MemoryOptions::default() });
        let documents = DocumentStore::new(hub.node(1), 1);
        let with_id =
            RemoteSessionRow { default_client_id: "drawn".to_owned(), ..RemoteSessionRow::default() };
        let without_id = RemoteSessionRow { filters: vec!["x".to_owned()], ..RemoteSessionRow::default() };
        for (name, row, expected) in [
            ("with-id", with_id, "drawn"),
            ("without-id", without_id, "fleetline-without-id"),
            ("empty", RemoteSessionRow::default(), "fleetline-empty"),
        ] {
            documents.put(REMOTE_SESSIONS, name, 0, &row).await.unwrap().unwrap();
            assert_eq!(client_id(&documents, name, "").await, expected);
            assert_eq!(client_id(&documents, name, "configured").await, "configured");
            assert_eq!(client_id(&documents, name, "").await, expected);
        }
        let new = client_id(&documents, "new", "").await;
        assert!(new.starts_with("fleetline-new-"), "{new}");
        assert_eq!(client_id(&documents, "new", "").await, new);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_with_an_older_number_is_not_used() {
        let hub = MemoryHub::new(MemoryOptions { topics: 1, ..MemoryOptions::default() });
        let documents = DocumentStore::new(hub.node(1), 1);
        let setting = MqttBridge::default();
        let mut old = RemoteSession::claim(&documents, "cloud", &setting).await.unwrap();
        let mut new = RemoteSession::claim(&documents, "cloud", &setting).await.unwrap();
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

//! Reads, writes and deletes the document of a session.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_runtime::documents::{Entry, Scan, Versioned};
use fleetline_types::PartitionId;

use super::rows::{ENCODED_SESSIONS, Extension, SESSIONS, SessionRow, StoredSession, encode};
use crate::document_store::{DocumentStore, OrderedScan};
use crate::error::{TopicsError, hub_error};

/// Sessions that are read at a time.
const SCAN_PAGE_SIZE: u32 = 500;
/// The same for all partitions together, if they are listed at the same time.
const SHARED_PAGES_SIZE: u32 = 256;
/// How often an operation on a session starts again after a concurrent change.
pub(super) const ATTEMPTS: u32 = 20;

/// The error after [`ATTEMPTS`] concurrent changes.
pub(super) fn keeps_changing() -> TopicsError {
    HubError::Busy { reason: "the session keeps changing".to_owned(), retry_after_ms: 1000 }.into()
}

/// A session, as its connection holds it.
#[derive(Clone, Debug, PartialEq)]
pub struct Session {
    /// The client ID.
    pub client: Arc<str>,
    /// The row as it was last written.
    pub row: SessionRow,
    /// The version of its document.
    pub version: u64,
    /// The connection's number: the version that the document had when it began.
    pub number: u64,
}

impl Session {
    /// Frees the parts of the row that the connection rebuilds before each save.
    pub fn forget_rows(&mut self) {
        (self.row.subscriptions, self.row.cursors, self.row.open) = (Vec::new(), Vec::new(), Vec::new());
        self.row.withheld = None;
    }
}

/// The sessions of all MQTT clients.
#[derive(Clone)]
pub struct Sessions {
    pub(super) cluster: Arc<dyn Cluster>,
    pub(super) devices: Arc<dyn DeviceHub>,
    pub(super) documents: DocumentStore,
    /// Whether the next sweep must start early, because a reachable node has missed the end of a session.
    pub(super) is_sweep_requested: Arc<AtomicBool>,
}

/// A listing of the sessions of a partition.
pub(crate) struct SessionScan<'a>(Scan<'a, (SessionRow, Extension)>);

impl SessionScan<'_> {
    /// The next sessions in the order of their client IDs; `None` after the last session.
    pub(crate) async fn next_page(&mut self) -> Result<Option<Vec<StoredSession>>, HubError> {
        let page = self.0.next_page().await.map_err(hub_error)?;
        Ok(page.map(|entries| entries.into_iter().map(stored_session).collect()))
    }
}

fn stored_session(entry: Entry<(SessionRow, Extension)>) -> StoredSession {
    let Entry { key, version, value: (row, extension), .. } = entry;
    StoredSession { client: key, version, row, extension }
}

/// A listing of the sessions of all partitions. It holds one short page of each.
pub(crate) struct OrderedSessions<'a>(OrderedScan<'a, (SessionRow, Extension)>);

impl OrderedSessions<'_> {
    /// The next session in the order of client IDs; `None` after the last session.
    pub(crate) async fn next_session(&mut self) -> Result<Option<StoredSession>, HubError> {
        Ok(self.0.next_entry().await?.map(stored_session))
    }
}

impl Sessions {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, documents: DocumentStore) -> Sessions {
        Sessions { devices: cluster.devices(), cluster, documents, is_sweep_requested: Arc::default() }
    }

    /// Reads the session of a client ID.
    pub(crate) async fn find(&self, client: &str) -> Result<Option<StoredSession>, HubError> {
        let Versioned { version, value } = self.documents.get(SESSIONS, client).await?;
        Ok(value.map(|(row, extension)| StoredSession { client: client.to_owned(), version, row, extension }))
    }

    /// Lists the sessions of a partition, from a client ID on.
    pub(crate) fn scan(&self, partition: PartitionId, from: &str) -> SessionScan<'_> {
        SessionScan(SESSIONS.scan(&*self.devices, partition, "").starting_at(from).page_size(SCAN_PAGE_SIZE))
    }

    /// Like [`Sessions::scan`], for a caller that lists all partitions at the same time.
    pub(super) fn scan_with_short_pages(&self, partition: PartitionId, from: &str) -> SessionScan<'_> {
        SessionScan(self.scan(partition, from).0.page_size(self.short_page_size()))
    }

    fn short_page_size(&self) -> u32 {
        SHARED_PAGES_SIZE.div_ceil(self.documents.partitions().count() as u32)
    }

    /// Lists the sessions of all partitions, from a client ID on.
    pub(crate) fn scan_in_order(&self, from: &str) -> OrderedSessions<'_> {
        OrderedSessions(self.documents.scan_in_order(SESSIONS, from, self.short_page_size()))
    }

    /// The sessions of a partition from a client ID on. Stops after the page that reaches `count`.
    pub(crate) async fn list(
        &self,
        partition: PartitionId,
        from: &str,
        count: usize,
    ) -> Result<Vec<StoredSession>, HubError> {
        let mut found = Vec::new();
        let mut scan = self.scan(partition, from);
        while found.len() < count
            && let Some(sessions) = scan.next_page().await?
        {
            found.extend(sessions);
        }
        Ok(found)
    }

    /// Writes a session and updates its version. `false`: another connection has the session.
    pub(super) async fn write_session(
        &self,
        session: &mut Session,
        extension: &Extension,
    ) -> Result<bool, TopicsError> {
        let value = encode(&session.row, extension);
        let written = self.documents.put(ENCODED_SESSIONS, &session.client, session.version, &value).await?;
        session.version = written.unwrap_or(session.version);
        Ok(written.is_some())
    }
}

//! Session expiry, delayed wills, and the sessions of connections that ended without being saved.
//!
//! A connection's node normally stores the end of the connection at once. The leader of each topic partition also sweeps its
//! sessions periodically (`cleanup`), which covers failed nodes and long delays.
//!
//! Not here: the longest session expiry that a client can get (`broker/frontends/mqtt/src/broker_client/limits.rs`).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use fleetline_devices::ConnectionPlace;
use fleetline_hub::stream::HubError;
use fleetline_types::{NodeId, PartitionId, mutant, situation};
use futures::{StreamExt, stream};

use super::fencing;
use super::lost_nodes::{CLOSED_CONNECTIONS, CLOSED_CONNECTIONS_TIMEOUT, NodeWatch};
use super::rows::{SESSIONS, SessionRow, StoredSession};
use super::store::{Session, Sessions};
use crate::error::TopicsError;
use crate::retained::reader::RetainedReader;
use crate::tasks::Tasks;

/// The expiry interval of a session that never expires.
pub const NEVER_EXPIRES: u32 = u32::MAX;
/// Sessions that are settled at the same time.
const SETTLED_AT_ONCE: usize = 256;

impl Sessions {
    /// Whether a session has expired.
    pub(crate) fn is_over(&self, row: &SessionRow) -> bool {
        let kept_ms = u64::from(row.expiry_secs) * 1000;
        row.owner.is_none()
            && row.expiry_secs != NEVER_EXPIRES
            && row.ended_ms + kept_ms <= self.devices.now_ms()
    }

    /// Whether a session without a connection has expired, or has a will to publish.
    fn is_due(&self, row: &SessionRow) -> bool {
        let elapsed_secs = self.devices.now_ms().saturating_sub(row.ended_ms) / 1000;
        let has_due_will = row.will.as_ref().is_some_and(|will| elapsed_secs >= u64::from(will.delay_secs));
        has_due_will || !row.due.is_empty() || self.is_over(row)
    }

    /// Settles the sessions of a partition that are due, and makes each node check its connections. Returns the number of sessions.
    pub(crate) async fn sweep(
        &self,
        partition: PartitionId,
        nodes: &mut NodeWatch,
        tasks: &Tasks,
        retained: &Arc<RetainedReader>,
    ) -> Result<u64, HubError> {
        let cluster = &*self.cluster;
        let mut count = 0;
        let mut owners: BTreeMap<NodeId, Vec<u64>> = BTreeMap::new();
        let mut scan = self.scan(partition, "");
        while let Some(sessions) = scan.next_page().await? {
            count += sessions.len() as u64;
            let places: Vec<ConnectionPlace> =
                sessions.iter().filter_map(|stored| stored.row.owner.clone()).collect();
            nodes.probe_if_doubtful(cluster, places.iter()).await;
            // The sessions that should have a connection, by node and connection.
            let mut connected: BTreeMap<NodeId, BTreeMap<u64, StoredSession>> = BTreeMap::new();
            let mut due = Vec::new();
            for stored in sessions {
                match stored.row.owner.clone() {
                    Some(place) if nodes.has_lost(&place) => due.push(stored),
                    Some(place) => {
                        connected.entry(NodeId(place.node)).or_default().insert(place.connection, stored);
                    }
                    None if self.is_due(&stored.row) => due.push(stored),
                    None => {}
                }
            }
            // A connection may have ended while its session couldn't be saved.
            for (node, mut sessions) in connected {
                let connections: Vec<u64> = sessions.keys().copied().collect();
                owners.entry(node).or_default().extend(&connections);
                if !nodes.now.contains_key(&node)
                    || mutant("a connection that ended unheard keeps its session")
                {
                    continue;
                }
                let closed =
                    CLOSED_CONNECTIONS.call(cluster, node, &connections, CLOSED_CONNECTIONS_TIMEOUT).await;
                for stored in closed.unwrap_or_default().iter().filter_map(|number| sessions.remove(number)) {
                    situation("a connection of topics has ended and nobody could write it down");
                    due.push(stored);
                }
            }
            let settle = |mut stored| async move {
                self.discard_outdated_will(&mut stored, retained).await;
                self.try_to_settle(stored).await;
            };
            stream::iter(due).for_each_concurrent(SETTLED_AT_ONCE, settle).await;
        }
        for node in nodes.now.keys() {
            let connections = owners.remove(node).unwrap_or_default();
            tasks.spawn(fencing::tell(self.cluster.clone(), *node, partition, connections));
        }
        Ok(count)
    }

    /// Publishes a delayed will, unless the session has changed from this version.
    pub async fn settle_if(&self, client: &str, version: u64) {
        if let Ok(Some(stored)) = self.find(client).await
            && stored.version == version
        {
            self.try_to_settle(stored).await;
        }
    }

    /// Settles a session. After a failure, the next sweep tries again.
    pub(crate) async fn try_to_settle(&self, stored: StoredSession) {
        let client = stored.client.clone();
        if let Err(error) = self.settle(stored).await {
            tracing::debug!(client, %error, "a session can't be settled now");
        }
    }

    /// Settles a session: drops a lost connection, publishes the due wills, and deletes the session if it has expired.
    /// `false`: it has changed since it was read.
    pub(super) async fn settle(&self, stored: StoredSession) -> Result<bool, TopicsError> {
        let StoredSession { client, version, mut row, extension } = stored;
        let has_just_ended = row.owner.take().is_some();
        if has_just_ended {
            row.ended_ms = self.devices.now_ms();
        }
        let waits = has_just_ended && row.expiry_secs > 0;
        row.falls_due(version, |will| !(waits && will.delay_secs > 0));
        self.discard_revoked_wills(&client, &mut row, &extension).await?;
        let mut session = Session { client: client.as_str().into(), row, version, number: version };
        // First make sure that no connection has resumed the session.
        if !session.row.due.is_empty() && !self.write_session(&mut session, &extension).await? {
            return Ok(false);
        }
        self.publish_due(&client, &mut session.row).await?;
        if self.is_over(&session.row) {
            return self.remove(&session, extension.segments()).await;
        }
        self.write_session(&mut session, &extension).await
    }

    /// Deletes a session and its segments. `false`: it has changed meanwhile.
    pub(super) async fn remove(&self, session: &Session, segments: Range<u64>) -> Result<bool, TopicsError> {
        let is_removed = self.documents.delete(SESSIONS, &session.client, session.version).await?;
        if is_removed {
            self.delete_segments(&session.client, session.row.since, segments).await;
        }
        Ok(is_removed)
    }
}

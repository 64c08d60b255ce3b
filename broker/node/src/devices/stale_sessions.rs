//! Ends device sessions whose connection no longer exists.
//!
//! A partition's leader asks gateways whether the connections of its sessions still exist. This finds disconnects that were
//! never reported: the gateway had too many at once, or the client left while its session was being opened. The scan is slow
//! on purpose, with one page of sessions every few seconds. Nothing is concluded if a node doesn't answer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::{
    Bulk, BulkItem, CloseSession, DeviceCommand, DeviceKey, DisconnectReason, Op, SessionRow, level_limits,
};
use fleetline_hub::stream::HubError;
use fleetline_partition::Partition;
use fleetline_types::NodeId;
use tokio::time::Instant;

use super::NodeDevices;
use super::peer_status::StatusResponse;
use crate::error::internal;

/// The number of sessions in one page of the scan.
const PAGE_SESSIONS: usize = 500;
/// The interval between two pages.
const PAGE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between two scans, and the delay before the first.
const SCAN_INTERVAL: Duration = Duration::from_secs(120);

/// The progress of a leader's scan of the sessions.
#[derive(Debug, Default)]
pub(super) struct Pass {
    from: Bytes,
    again: Option<Instant>,
    /// Nodes that have sessions and are not members of the cluster.
    pub(super) strangers: BTreeSet<NodeId>,
}

impl NodeDevices {
    /// Checks the next page of sessions, and ends those whose gateway no longer has the connection.
    pub(super) async fn end_stale_sessions(
        &self,
        partition: &Arc<Partition>,
        pass: &mut Pass,
    ) -> Result<(), HubError> {
        let now = Instant::now();
        if now < *pass.again.get_or_insert(now + SCAN_INTERVAL) {
            return Ok(());
        }
        let page = partition.devices().connected(&pass.from, PAGE_SESSIONS).map_err(internal)?;
        let mut by_node: BTreeMap<NodeId, Vec<(DeviceKey, SessionRow)>> = BTreeMap::new();
        for (key, session) in page.rows {
            by_node.entry(NodeId(session.place.node)).or_default().push((key, session));
        }
        let members = self.control.view();
        let mut ops = Vec::new();
        for (node, sessions) in by_node {
            if !members.nodes.contains_key(&node) {
                pass.strangers.insert(node);
                continue;
            }
            let numbers = sessions.iter().map(|(_, session)| session.place.connection).collect();
            let Some(answer) = self.request_status(node, numbers).await else { continue };
            ops.extend(stale_session_ops(&answer, sessions));
        }
        if !ops.is_empty() {
            tracing::info!(partition = %partition.id(), count = ops.len(), "ending sessions that have no connection");
        }
        for ops in ops.chunks(level_limits::BULK_MAX) {
            partition.change_devices(DeviceCommand::new(Op::Bulk(Bulk { ops: ops.to_vec() }))).await?;
        }
        pass.again = Some(now + if page.next.is_some() { PAGE_INTERVAL } else { SCAN_INTERVAL });
        pass.from = page.next.unwrap_or_default();
        Ok(())
    }
}

/// The operations that end a node's stale sessions, according to the node's response.
fn stale_session_ops(
    answer: &StatusResponse,
    sessions: Vec<(DeviceKey, SessionRow)>,
) -> impl Iterator<Item = BulkItem> {
    // The row is older than the response, so a different incarnation means that the session's process has ended.
    let is_gone = |session: &SessionRow| {
        session.place.incarnation != answer.incarnation || answer.gone.contains(&session.place.connection)
    };
    sessions.into_iter().filter(move |(_, session)| is_gone(session)).map(|(key, session)| {
        // A running gateway has forgotten why the connection ended.
        let has_restarted = session.place.incarnation != answer.incarnation;
        let reason =
            if has_restarted { DisconnectReason::NodeLost } else { DisconnectReason::Unknown } as i32;
        let close = CloseSession { key, epoch: session.epoch, reason, ..CloseSession::default() };
        BulkItem { op: Some(Op::CloseSession(close)) }
    })
}

#[cfg(test)]
mod tests {
    use fleetline_devices::ConnectionPlace;

    use super::*;

    /// A session is ended only if its connection belongs to an earlier process, or the gateway reports it as closed.
    #[test]
    fn only_closed_connections_end_their_sessions() {
        let session = |device: &str, incarnation, connection| {
            let place = ConnectionPlace { node: 2, incarnation, connection };
            (
                DeviceKey::device(device),
                SessionRow { place, epoch: 9, connected: true, ..SessionRow::default() },
            )
        };
        let answer = StatusResponse { clock_ms: 1, incarnation: 7, gone: vec![3] };
        let sessions = vec![session("here", 7, 2), session("gone", 7, 3), session("before", 6, 2)];
        let ended: Vec<String> = stale_session_ops(&answer, sessions)
            .map(|item| match item.op {
                Some(Op::CloseSession(close)) if close.epoch == 9 && !close.graceful => {
                    format!("{} {}", close.key.device, close.reason().name())
                }
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(ended, ["gone unknown", "before nodeLost"]);
    }
}

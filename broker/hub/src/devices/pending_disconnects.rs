//! Retries the closing of sessions whose leader didn't answer in time, for example because the partition had no leader
//! or a full disk.
//!
//! `session::close` queues a session here when it gives up. Once a partition answers again, its sessions are closed in
//! bulk, in the order of their connections. Sessions beyond the limit are dropped: leaders regularly ask gateways
//! which connections still exist, and close the sessions of the others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::{CloseSession, Op, level_limits};
use fleetline_types::PartitionId;
use parking_lot::Mutex;

use super::hub::{AskError, DeviceHub};
use crate::retry::Retry;

/// The maximum number of queued sessions per partition.
const PENDING_MAX: usize = 10_000;
/// The delays between retries.
const RETRY: Retry = Retry::backoff(Duration::from_secs(1), Duration::from_secs(20));

/// Close commands by connection number.
type Closes = BTreeMap<u64, CloseSession>;

/// The sessions that this node still has to close.
#[derive(Debug, Default)]
pub(crate) struct PendingDisconnects {
    /// Each partition in this map has a task that sends its queue.
    waiting: Mutex<BTreeMap<PartitionId, Closes>>,
}

impl PendingDisconnects {
    /// Closes a session as soon as the partition's leader answers.
    pub(crate) fn put(
        self: &Arc<Self>,
        hub: Arc<dyn DeviceHub>,
        partition: PartitionId,
        connection: u64,
        close: CloseSession,
    ) {
        let mut waiting = self.waiting.lock();
        let begins = !waiting.contains_key(&partition);
        let closes = waiting.entry(partition).or_default();
        if closes.len() < PENDING_MAX {
            closes.insert(connection, close);
        }
        drop(waiting);
        if begins {
            tokio::spawn(self.clone().send_all(hub, partition));
        }
    }

    /// Whether this connection's session is queued.
    pub(crate) fn has(&self, connection: u64) -> bool {
        self.waiting.lock().values().any(|closes| closes.contains_key(&connection))
    }

    /// The next batch of a partition. Returns `None` and removes the partition if its queue is empty.
    fn next(&self, partition: PartitionId) -> Option<Closes> {
        let mut waiting = self.waiting.lock();
        let closes = waiting.get(&partition)?;
        if closes.is_empty() {
            waiting.remove(&partition);
            return None;
        }
        let first = closes.iter().take(level_limits::BULK_MAX);
        Some(first.map(|(connection, close)| (*connection, close.clone())).collect())
    }

    async fn send_all(self: Arc<Self>, hub: Arc<dyn DeviceHub>, partition: PartitionId) {
        let mut retry = RETRY;
        while let Some(closes) = self.next(partition) {
            let bulk = Op::bulk(closes.values().cloned().map(Op::CloseSession));
            match hub.change(partition, bulk).await {
                Err(AskError::Hub(error)) => {
                    tracing::debug!(%partition, count = closes.len(), %error, "closing sessions failed, retrying");
                    retry.wait().await;
                }
                // The leader refuses to close a session that has already ended.
                Ok(_) | Err(AskError::Refused(_)) => {
                    if let Some(waiting) = self.waiting.lock().get_mut(&partition) {
                        waiting.retain(|connection, _| !closes.contains_key(connection));
                    }
                    retry.reset();
                }
            }
        }
    }
}

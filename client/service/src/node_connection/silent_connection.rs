//! Replaces a connection whose packets get lost although its node is reachable.
//!
//! That happens when a load balancer moves a flow to another node, which can't answer for the connection. A connection is replaced
//! only after a new connection to the same node has worked, so a slow or frozen node keeps its connections.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join, join_all};

use super::{Link, NodeConnection};
use crate::connection_events::ConnectionEvent;

/// How long a connection's packets may stay unacknowledged before a new connection is tried.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(2);

/// A connection's counters at the check that last found a new acknowledgement.
#[derive(Default)]
pub(super) struct Progress {
    acknowledgements: u64,
    sent: u64,
    /// When a later check first found further packets.
    waits_since: Option<Instant>,
}

impl NodeConnection {
    fn is_mute(&self) -> bool {
        let stats = self.connection.stats();
        let (acknowledgements, sent) = (stats.frame_rx.acks, stats.frame_tx.ping + stats.frame_tx.stream);
        let mut progress = self.progress.lock();
        if acknowledgements != progress.acknowledgements {
            *progress = Progress { acknowledgements, sent, waits_since: None };
        }
        sent != progress.sent
            && progress.waits_since.get_or_insert_with(Instant::now).elapsed() >= UNACKNOWLEDGED_MAX
    }
}

impl Link {
    /// Checks all connections to this node. Call it regularly while something waits for the node.
    pub(crate) fn replace_mute(&self) -> BoxFuture<'_, ()> {
        let live = self.state.lock().live();
        Box::pin(async move {
            let Some(open) = live else { return };
            let mut others = Vec::new();
            for link in open.reads.iter().chain(&open.overflow) {
                others.push(link.replace_mute());
            }
            join(join_all(others), self.replace_if_mute(&open)).await;
        })
    }

    async fn replace_if_mute(&self, open: &Arc<NodeConnection>) {
        if !open.is_mute() {
            return;
        }
        let detour = self.state.lock().detour.clone();
        let Ok(new) = self.connector.open(detour.as_ref()).await else { return };
        let mut state = self.state.lock();
        if !open.is_mute() || !state.live().is_some_and(|live| Arc::ptr_eq(&live, open)) {
            return new.close("not needed");
        }
        let reason = "its packets were lost, while a new connection worked";
        if open.watcher.is_some() {
            self.connector
                .events
                .report(ConnectionEvent::Disconnected { node: open.node, reason: reason.to_owned() });
        }
        open.close(reason);
        state.finish(&Ok(self.connector.equip(new, detour)));
    }
}

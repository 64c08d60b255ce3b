//! [`Outbox`], what the couriers of one owner share on one node. The commands and the console find it by the owner's name.

use std::sync::Arc;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::memory_pool::Account;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use crate::destination::Destination;
use crate::failure::Failure;
use crate::outlet::Outlet;
use crate::progress::Progress;

/// The memory for the deliveries of all endpoints on one node.
pub(crate) const NODE_BYTES_MAX: usize = 64 << 20;
/// The share of that memory that one endpoint can take.
const ENDPOINT_BYTES_MAX: usize = 16 << 20;

/// The counts of one owner on this node, and its pauses after failures.
pub struct Outbox {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) progress: Arc<Progress>,
    /// Admits one attempt while other endpoints hold the node's memory, so that slow endpoints can't hold up this endpoint.
    pub(crate) memory: Account,
    /// Ends the waits of couriers, because the owner has changed or an operator has acted.
    pub(crate) wakeups: watch::Sender<()>,
    /// When a stopped partition has last had its turn. The partition whose turn is next holds the lock.
    pub(crate) last_retry: Mutex<Instant>,
}

impl Outbox {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, progress: Arc<Progress>, memory: &Account) -> Arc<Outbox> {
        // The counts outlast a replay, but the pauses don't.
        progress.limit.reset();
        progress.limit.attach(&cluster);
        let memory = memory.guaranteed_share(ENDPOINT_BYTES_MAX);
        Arc::new(Outbox {
            cluster,
            progress,
            memory,
            wakeups: watch::Sender::new(()),
            last_retry: Mutex::new(Instant::now()),
        })
    }

    /// The owner's name in commands, documents and metrics.
    pub fn name(&self) -> &str {
        &self.progress.name
    }

    /// Wraps a destination, so that its deliveries are limited and counted for this owner.
    pub fn outlet(&self, destination: Arc<dyn Destination>) -> Arc<Outlet> {
        Arc::new(Outlet::new(destination, 0, self.progress.clone()))
    }

    /// Ends the pauses after earlier failures.
    pub fn retry_now(&self) {
        self.progress.limit.reset();
        self.wakeups.send_replace(());
    }

    /// Counts and logs a message of a bridge that no partition stores, and that therefore can't become a dead letter.
    pub fn dropped(&self, sender: &str, reason: &str) {
        self.progress.dropped(sender, reason);
    }

    /// Shows in the status why the destination can't be reached, or that it can. The owner has its own health issue for that.
    pub fn set_unreachable(&self, failure: Option<&Failure>) {
        self.progress.set_unreachable(failure);
    }
}

#[cfg(test)]
mod tests {
    use fleetline_hub::memory_pool::{MemoryPool, Purpose};
    use futures::FutureExt;

    use super::*;
    use crate::testkit::memory_hub;

    fn node_memory() -> Account {
        MemoryPool::default().account(Purpose::Deliveries).share(NODE_BYTES_MAX)
    }

    fn endpoint_memory(node_memory: &Account) -> Account {
        let node = memory_hub(1, 1).node(1);
        Outbox::new(node.clone(), Progress::new("out", node.devices()), node_memory).memory.clone()
    }

    #[tokio::test]
    async fn one_endpoint_cannot_take_all_memory() {
        let memory = node_memory();
        let [greedy, other] = [(); 2].map(|()| endpoint_memory(&memory));
        let held = greedy.try_reserve(ENDPOINT_BYTES_MAX).unwrap();
        assert!(greedy.try_reserve(1).is_none() && greedy.reserve(1).now_or_never().is_none());
        assert!(other.try_reserve(1 << 20).is_some());
        drop(held);
        assert_eq!(memory.used(), 0);
    }

    #[tokio::test]
    async fn an_endpoint_gets_one_attempt_while_other_endpoints_hold_all_memory() {
        let memory = node_memory();
        let _held = [(); 4].map(|()| endpoint_memory(&memory).try_reserve(ENDPOINT_BYTES_MAX).unwrap());
        assert_eq!(memory.used(), NODE_BYTES_MAX);
        let own = endpoint_memory(&memory);
        let only = own.try_reserve(1 << 20).unwrap();
        assert!(own.try_reserve(1).is_none() && own.reserve(1).now_or_never().is_none());
        drop(only);
        assert!(own.reserve(1).now_or_never().is_some());
    }
}

//! Limits how many snapshots a node sends to one peer at a time. Each transfer needs several MiB on both nodes.
//!
//! Each peer has its own slots, so a frozen peer delays no other peer. The control group needs no slot, because a node
//! can't work without it.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use fleetline_types::{GroupId, NodeId};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

#[derive(Debug, Default)]
pub(crate) struct TransferSlots {
    limit: OnceLock<usize>,
    peers: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
}

impl TransferSlots {
    pub(crate) fn set_limit(&self, limit: usize) {
        self.limit.get_or_init(|| limit.clamp(1, Semaphore::MAX_PERMITS));
    }

    /// Waits until the transfer may start. At most one transfer per group and peer waits.
    pub(crate) async fn take(&self, group: GroupId, peer: NodeId) -> Option<OwnedSemaphorePermit> {
        let limit = *self.limit.get().filter(|_| group != GroupId::CONTROL)?;
        let slots = self.peers.lock().entry(peer).or_insert_with(|| Arc::new(Semaphore::new(limit))).clone();
        slots.acquire_owned().await.ok()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn only_partitions_wait_and_only_for_their_own_peer() {
        let slots = TransferSlots::default();
        let start = |group, peer| slots.take(GroupId(group), NodeId(peer)).now_or_never();
        let unlimited = [1, 2, 3].map(|group| start(group, 1));
        assert!(unlimited.iter().all(Option::is_some));

        slots.set_limit(2);
        let (first, _second) = (start(1, 1).unwrap(), start(2, 1).unwrap());
        assert!(start(3, 1).is_none());
        assert!(start(3, 2).is_some() && start(GroupId::CONTROL.0, 1).is_some());
        drop(first);
        assert!(start(3, 1).is_some());
    }
}

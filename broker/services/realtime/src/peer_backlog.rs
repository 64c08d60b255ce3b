//! Queues the batches for nodes that don't accept them in time, so that a slow node doesn't delay other nodes.
//!
//! A node has a backlog from the first batch that it didn't accept until it has accepted the last batch. Meanwhile all
//! its batches go through the backlog, because any other route could overtake them (`publish.rs`).
//!
//! Each backlog has a byte limit. When it is full, the sender waits if the node is making progress. Otherwise new
//! batches are dropped.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use fleetline_hub::memory_pool::{Account, Reservation};
use fleetline_types::NodeId;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::peer_messages::Batch;

#[derive(Debug)]
struct Queue {
    /// The first batch is in flight.
    batches: VecDeque<(Batch, usize)>,
    memory: Reservation,
    /// When the node last accepted a batch, or when the backlog started.
    moved: Instant,
}

/// The backlogs of all nodes.
pub(crate) struct Backlog {
    queues: Mutex<BTreeMap<NodeId, Queue>>,
    moved: Notify,
    memory: Account,
    bytes_max: usize,
    /// How long a full backlog may make no progress before new batches are dropped.
    stall_timeout: Duration,
}

/// The outcome of adding a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kept {
    /// It is the first batch, so the caller must start a task that drains the backlog.
    First,
    /// It waits behind others.
    Behind,
    /// There is no room for it.
    Lost,
}

impl Backlog {
    pub(crate) fn new(memory: Account, bytes_max: usize, stall_timeout: Duration) -> Backlog {
        let bytes_max = bytes_max.min(memory.limit());
        Backlog { queues: Mutex::default(), moved: Notify::new(), memory, bytes_max, stall_timeout }
    }

    /// The nodes that have a backlog.
    pub(crate) fn nodes(&self) -> Vec<u64> {
        self.queues.lock().keys().map(|node| node.0).collect()
    }

    pub(crate) fn has(&self, node: NodeId) -> bool {
        self.queues.lock().contains_key(&node)
    }

    /// Bytes that wait for all nodes.
    pub(crate) fn bytes(&self) -> usize {
        self.queues.lock().values().map(|queue| queue.memory.bytes()).sum()
    }

    /// Queues a batch for a node. Waits for room while the node is making progress.
    pub(crate) async fn keep(&self, node: NodeId, batch: Batch) -> Kept {
        let bytes = batch.encoded_len();
        loop {
            let mut moved = std::pin::pin!(self.moved.notified());
            moved.as_mut().enable();
            let give_up = {
                let mut queues = self.queues.lock();
                let Some(queue) = queues.get_mut(&node) else {
                    let batches = VecDeque::from([(batch, bytes)]);
                    queues.insert(
                        node,
                        Queue { batches, memory: self.memory.charge(bytes), moved: Instant::now() },
                    );
                    return Kept::First;
                };
                if queue.memory.bytes() + bytes <= self.bytes_max {
                    queue.memory.grow(bytes);
                    queue.batches.push_back((batch, bytes));
                    return Kept::Behind;
                }
                queue.moved + self.stall_timeout
            };
            if timeout_at(give_up, moved).await.is_err() {
                return Kept::Lost;
            }
        }
    }

    /// The batch that is next for a node.
    pub(crate) fn next(&self, node: NodeId) -> Option<Batch> {
        let queues = self.queues.lock();
        queues.get(&node)?.batches.front().map(|(batch, _)| batch.clone())
    }

    /// Removes the first batch, and returns whether another follows. If not, the node no longer has a backlog.
    pub(crate) fn move_on(&self, node: NodeId) -> bool {
        let mut queues = self.queues.lock();
        let Some(queue) = queues.get_mut(&node) else { return false };
        queue.memory.shrink(queue.batches.pop_front().map_or(0, |(_, bytes)| bytes));
        queue.moved = Instant::now();
        let has_more = !queue.batches.is_empty();
        if !has_more {
            queues.remove(&node);
        }
        drop(queues);
        self.moved.notify_waiters();
        has_more
    }

    /// The node is gone, and its members with it.
    pub(crate) fn forget(&self, node: NodeId) {
        self.queues.lock().remove(&node);
        self.moved.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use fleetline_hub::memory_pool::{MemoryPool, Purpose};

    use super::*;

    const N: NodeId = NodeId(3);

    fn batch(number: u64) -> Batch {
        Batch { first: number, ..Batch::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_one_waits_for_who_moves_only() {
        let bytes = batch(1).encoded_len();
        let backlog = Backlog::new(
            MemoryPool::default().account(Purpose::RealtimeBacklogs),
            2 * bytes,
            Duration::from_secs(5),
        );
        assert_eq!(backlog.keep(N, batch(1)).await, Kept::First);
        assert_eq!(backlog.keep(N, batch(2)).await, Kept::Behind);
        assert_eq!((backlog.nodes(), backlog.bytes()), (vec![3], 2 * bytes));
        let begun = Instant::now();
        let moving = async {
            tokio::time::sleep(Duration::from_secs(4)).await;
            backlog.move_on(N)
        };
        assert_eq!(tokio::join!(backlog.keep(N, batch(3)), moving), (Kept::Behind, true));
        assert_eq!(begun.elapsed().as_secs(), 4);
        // It stands still: once that is known, nobody waits any more.
        assert_eq!(backlog.keep(N, batch(4)).await, Kept::Lost);
        assert_eq!(begun.elapsed().as_secs(), 9);
        assert_eq!(backlog.keep(N, batch(5)).await, Kept::Lost);
        assert_eq!(begun.elapsed().as_secs(), 9);
        assert_eq!(backlog.next(N), Some(batch(2)));
        assert!(backlog.move_on(N) && !backlog.move_on(N) && !backlog.has(N));
        assert_eq!(backlog.next(N), None);
    }
}

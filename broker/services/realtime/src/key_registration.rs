//! Registers the keys that have members on this node with the directories.
//!
//! Each partition has a queue of keys whose membership has changed, and at most one task that drains it. The task
//! checks whether each key has members *now*, updates the leader, and ends. A new leader, or a leader that asks for
//! it, gets all keys. A caller that has added a member waits until the leader knows ([`Interest::ensure`]), so later
//! messages aren't missed.
//!
//! No update is needed in three cases. If this node leads the partition, its registry has the answer. If the partition
//! has no leader, the next leader assumes that all nodes are interested. If the leader is unreachable, it considers
//! this node disconnected, and the publisher's node sends to this node directly.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_types::{NodeId, PartitionId, Term};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::key::Key;
use crate::peer_messages::{Answer, Ask, Forget, InterestUpdate};
use crate::peers::Peers;
use crate::registry::Registry;

/// The delay between two attempts to update a leader.
const UPDATE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a former leader may take to answer. Without an answer, the registration expires there.
const DEREGISTER_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
struct State {
    /// The keys whose membership has changed since the last update.
    changed: HashSet<Key>,
    /// Counts changes. The leader knows all changes up to `confirmed`.
    counter: u64,
    confirmed: u64,
    /// The leader and the term that have received all keys.
    registered_at: Option<(NodeId, Term)>,
    /// The term in which this node was last seen to lead the partition.
    led: Option<Term>,
    next_number: u64,
    is_running: bool,
}

#[derive(Default)]
struct Shard {
    state: Mutex<State>,
    confirmed: Notify,
}

/// The partitions' queues.
pub(crate) struct Interest {
    peers: Peers,
    registry: Arc<Registry>,
    shards: Vec<Shard>,
    keys_max: usize,
    /// The partitions for [`Interest::take_rejoined`].
    rejoined: Mutex<BTreeSet<PartitionId>>,
    has_rejoined: Notify,
}

/// The leader wasn't updated in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NotRegistered;

/// The next update to send.
enum Next {
    /// Nothing: the task ends.
    Idle,
    /// Changes, to a leader that knows the rest.
    Some { leader: NodeId, term: Term, keys: Vec<Key>, counter: u64 },
    /// Everything, to a leader that knows nothing.
    All { leader: NodeId, term: Term, counter: u64, before: Option<NodeId> },
}

impl Interest {
    pub(crate) fn new(peers: Peers, registry: Arc<Registry>, keys_max: usize) -> Interest {
        let shards = (0..registry.partitions()).map(|_| Shard::default()).collect();
        Interest {
            peers,
            registry,
            shards,
            keys_max: keys_max.max(1),
            rejoined: Mutex::default(),
            has_rejoined: Notify::new(),
        }
    }

    /// Waits for partitions whose directory has learned all keys of this node again. Before that, requests for the members of
    /// such a partition may have left this node out.
    pub(crate) async fn take_rejoined(&self) -> BTreeSet<PartitionId> {
        loop {
            let taken = std::mem::take(&mut *self.rejoined.lock());
            if !taken.is_empty() {
                return taken;
            }
            self.has_rejoined.notified().await;
        }
    }

    /// Adds a partition to the next result of [`Interest::take_rejoined`].
    pub(crate) fn mark_rejoined(&self, partition: PartitionId) {
        self.rejoined.lock().insert(partition);
        self.has_rejoined.notify_one();
    }

    /// A key has its first member here, or its last one has gone.
    pub(crate) fn on_change(self: &Arc<Self>, key: Key) {
        let partition = key.partition(self.registry.partitions());
        let shard = &self.shards[partition.0 as usize];
        let mut state = shard.state.lock();
        state.counter += 1;
        state.changed.insert(key);
        self.start(partition, &mut state);
    }

    fn start(self: &Arc<Self>, partition: PartitionId, state: &mut State) {
        if !std::mem::replace(&mut state.is_running, true) {
            tokio::spawn(self.clone().work(partition));
        }
    }

    /// Waits until the leader knows of all changes of a key that were made before, at most this long.
    pub(crate) async fn ensure(&self, key: &Key, wait: Duration) -> Result<(), NotRegistered> {
        let shard = &self.shards[key.partition(self.registry.partitions()).0 as usize];
        let wanted = shard.state.lock().counter;
        let known = async {
            loop {
                let mut notified = std::pin::pin!(shard.confirmed.notified());
                notified.as_mut().enable();
                if shard.state.lock().confirmed >= wanted {
                    return;
                }
                notified.await;
            }
        };
        tokio::time::timeout(wait, known).await.map_err(|_| NotRegistered)
    }

    /// Registers with new leaders, and refreshes the other registrations if `refresh` is set.
    pub(crate) fn look(self: &Arc<Self>, refresh: bool) {
        for (index, shard) in self.shards.iter().enumerate() {
            let partition = PartitionId(index as u32);
            let mut state = shard.state.lock();
            let led = self.peers.leads(partition);
            if std::mem::replace(&mut state.led, led) != led && led.is_some() {
                self.mark_rejoined(partition);
            }
            let is_new = match self.leader_to_tell(partition) {
                Some(leader) => state.registered_at != Some(leader),
                None => state.registered_at.is_some() || state.confirmed < state.counter,
            };
            if is_new || (refresh && state.registered_at.is_some()) {
                self.start(partition, &mut state);
            }
        }
    }

    fn leader_to_tell(&self, partition: PartitionId) -> Option<(NodeId, Term)> {
        let (leader, term) = self.peers.leader(partition);
        let leader = leader.filter(|leader| *leader != self.peers.me)?;
        self.peers.alive().contains(&leader).then_some((leader, term))
    }

    async fn work(self: Arc<Self>, partition: PartitionId) {
        // A task's first round sends an update even without changes, which refreshes the registration.
        let mut is_refresh = true;
        loop {
            let next = self.next(partition, std::mem::take(&mut is_refresh));
            let is_updated = match next {
                Next::Idle => return,
                Next::Some { leader, term, keys, counter } => {
                    let telling = self.tell_some(partition, leader, term, keys, counter);
                    self.while_leading(partition, (leader, term), telling).await
                }
                Next::All { leader, term, counter, before } => {
                    if let Some(before) = before {
                        let forget = Ask::Forget(Forget { partition: partition.0 });
                        self.peers.call_soon(before, forget, DEREGISTER_TIMEOUT).await;
                    }
                    let telling = self.tell_all(partition, leader, term, counter);
                    self.while_leading(partition, (leader, term), telling).await
                }
            };
            if !is_updated {
                self.shards[partition.0 as usize].state.lock().registered_at = None;
                tokio::time::sleep(UPDATE_RETRY_DELAY).await;
            }
        }
    }

    /// Updates a leader, and gives up as soon as its term ends, so that a silent leader doesn't delay the next one.
    async fn while_leading(
        &self,
        partition: PartitionId,
        registered_at: (NodeId, Term),
        telling: impl Future<Output = bool>,
    ) -> bool {
        tokio::select! {
            is_updated = telling => is_updated,
            () = self.peers.until_led_anew(partition, registered_at) => false,
        }
    }

    fn next(&self, partition: PartitionId, is_refresh: bool) -> Next {
        let shard = &self.shards[partition.0 as usize];
        let mut state = shard.state.lock();
        let Some((leader, term)) = self.leader_to_tell(partition) else {
            state.registered_at = None;
            state.changed = HashSet::new();
            state.confirmed = state.counter;
            state.is_running = false;
            drop(state);
            shard.confirmed.notify_waiters();
            return Next::Idle;
        };
        let counter = state.counter;
        if state.registered_at != Some((leader, term)) {
            state.changed = HashSet::new();
            let before = state.registered_at.take().map(|(node, _)| node).filter(|node| *node != leader);
            return Next::All { leader, term, counter, before };
        }
        if state.changed.is_empty() && !is_refresh {
            state.is_running = false;
            return Next::Idle;
        }
        let keys = std::mem::take(&mut state.changed).into_iter().collect();
        Next::Some { leader, term, keys, counter }
    }

    async fn tell_some(
        &self,
        partition: PartitionId,
        leader: NodeId,
        term: Term,
        keys: Vec<Key>,
        counter: u64,
    ) -> bool {
        let mut chunks = keys.chunks(self.keys_max).peekable();
        loop {
            let chunk = chunks.next().unwrap_or_default();
            // Use the current state: a key may have come and gone since it was queued.
            let (added, removed) = chunk.iter().partition::<Vec<_>, _>(|key| self.registry.has(key));
            let names = |keys: Vec<&Key>| keys.into_iter().map(|key| key.as_str().to_owned()).collect();
            let added = names(added);
            let removed = names(removed);
            let update = InterestUpdate { is_complete: true, added, removed, ..InterestUpdate::default() };
            if !self.send(partition, leader, term, update).await {
                return false;
            }
            if chunks.peek().is_none() {
                break;
            }
        }
        self.confirm(partition, (leader, term), counter);
        true
    }

    async fn tell_all(&self, partition: PartitionId, leader: NodeId, term: Term, counter: u64) -> bool {
        self.shards[partition.0 as usize].state.lock().next_number = 0;
        let keys = self.registry.keys(partition);
        let mut chunks = keys.chunks(self.keys_max).peekable();
        loop {
            let chunk = chunks.next().unwrap_or_default();
            let added = chunk.iter().map(|key| key.as_str().to_owned()).collect();
            let is_complete = chunks.peek().is_none();
            let update = InterestUpdate { is_complete, added, ..InterestUpdate::default() };
            if !self.send(partition, leader, term, update).await {
                return false;
            }
            if is_complete {
                break;
            }
        }
        self.mark_rejoined(partition);
        self.confirm(partition, (leader, term), counter);
        true
    }

    async fn send(
        &self,
        partition: PartitionId,
        leader: NodeId,
        term: Term,
        mut update: InterestUpdate,
    ) -> bool {
        update.partition = partition.0;
        update.term = term.0;
        update.incarnation = self.peers.incarnation;
        {
            let mut state = self.shards[partition.0 as usize].state.lock();
            update.number = state.next_number;
            state.next_number += 1;
        }
        matches!(self.peers.call(leader, Ask::Interest(update)).await, Ok(answer) if answer.outcome == Answer::DONE)
    }

    fn confirm(&self, partition: PartitionId, registered_at: (NodeId, Term), counter: u64) {
        let shard = &self.shards[partition.0 as usize];
        let mut state = shard.state.lock();
        state.registered_at = Some(registered_at);
        state.confirmed = state.confirmed.max(counter);
        drop(state);
        shard.confirmed.notify_waiters();
    }
}

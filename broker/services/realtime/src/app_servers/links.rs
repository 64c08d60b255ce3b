//! An ordered queue to each other node, with one batch in flight.
//!
//! A batch is never sent twice. If its outcome is unknown or the queue overflows, the link is reset: the queue is dropped
//! and a new epoch begins. Every batch and answer carries its sender's epoch, and idle links send heartbeats, so the
//! other node learns of a reset even after it was frozen. A reset at either end starts a new generation, which
//! invalidates the [`Route`]s over this link.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use fleetline_types::NodeId;
use parking_lot::{Mutex, RwLock};
use prost::Message;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::limits::{LINK_QUEUE, Load};
use crate::log;
use crate::peer_messages::Ask;
use crate::peer_messages::relay::{Epoch, Item, RelayBatch};
use crate::peers::Peers;
use crate::tunnel::Route;

/// A batch is complete at this size. Larger bodies are split, so that a batch fits into the 4 MiB of a call.
const BATCH: Load = Load { bytes: 1 << 20, items: 4_096 };
/// How long a batch may take. A failure disconnects clients, so this is as long as clients wait for a silent server.
const BATCH_WAIT: Duration = Duration::from_secs(30);

type Reply = Option<oneshot::Sender<u32>>;

/// The links of this node.
pub(super) struct Links {
    peers: Peers,
    links: RwLock<BTreeMap<NodeId, Arc<Link>>>,
}

/// Both directions between this node and another.
pub(super) struct Link {
    peers: Peers,
    node: NodeId,
    state: Mutex<State>,
    moved: Notify,
}

#[derive(Default)]
struct State {
    queue: VecDeque<(Item, Reply)>,
    load: Load,
    /// While a task sends batches: when it started, or when it last got an answer.
    progress: Option<Instant>,
    resets: u64,
    peer: Option<Epoch>,
    generation: u64,
    /// The generation at the last [`Links::check`].
    checked: u64,
    /// Whether the other node was heard since the last reset, so that tunnels may exist.
    is_up: bool,
    /// The received parts of a split body.
    partial: Vec<u8>,
}

impl Links {
    pub(super) fn new(peers: Peers) -> Links {
        Links { peers, links: RwLock::default() }
    }

    pub(super) fn to(&self, node: NodeId) -> Arc<Link> {
        if let Some(link) = self.links.read().get(&node) {
            return link.clone();
        }
        let link = Link { peers: self.peers.clone(), node, state: Mutex::default(), moved: Notify::new() };
        self.links.write().entry(node).or_insert(Arc::new(link)).clone()
    }

    /// The current route to a node. The route to this node never changes.
    pub(super) fn route(&self, node: NodeId) -> Route {
        let generation = self.links.read().get(&node).map_or(0, |link| link.state.lock().generation);
        Route { node, generation }
    }

    pub(super) fn is_current(&self, route: Route) -> bool {
        self.route(route.node) == route
    }

    /// Queues an item for another node. `reply` is dropped if the link is reset.
    pub(super) fn send(&self, node: NodeId, mut item: Item, reply: Reply) {
        let link = self.to(node);
        let mut state = link.state.lock();
        if state.load.reaches(LINK_QUEUE.max) {
            link.reset(&mut state, 0, "its queue is full");
        }
        while item.body.len() > BATCH.bytes {
            state.push(
                Item { body: item.body.split_to(BATCH.bytes), is_partial: true, ..Item::default() },
                None,
            );
        }
        state.push(item, reply);
        link.start(&mut state);
    }

    /// Waits while the queue to a node is long, unless that node has stopped making progress.
    pub(super) async fn room(&self, node: NodeId) {
        if node == self.peers.me {
            return;
        }
        let link = self.to(node);
        loop {
            let moved = link.moved.notified();
            let progress = {
                let state = link.state.lock();
                state.progress.filter(|_| state.load.reaches(LINK_QUEUE.busy))
            };
            let give_up = progress.map(|at| at + self.peers.call_wait).filter(|at| *at > Instant::now());
            let Some(give_up) = give_up else { return };
            let _ = timeout_at(give_up, moved).await;
        }
    }

    /// Sends heartbeats. Returns whether any route has become invalid since the last call.
    pub(super) fn check(&self) -> bool {
        let mut has_changed = false;
        for link in self.links.read().values() {
            let mut state = link.state.lock();
            if state.is_up {
                link.start(&mut state);
            }
            has_changed |= state.checked != state.generation;
            state.checked = state.generation;
        }
        has_changed
    }

    /// Bytes in all queues.
    pub(super) fn bytes(&self) -> usize {
        self.links.read().values().map(|link| link.state.lock().load.bytes).sum()
    }
}

impl State {
    fn push(&mut self, item: Item, reply: Reply) {
        self.load.add(item.encoded_len());
        self.queue.push_back((item, reply));
    }
}

impl Link {
    /// The epoch of this node's batches.
    pub(super) fn epoch(&self) -> Epoch {
        Epoch { incarnation: self.peers.incarnation, resets: self.state.lock().resets }
    }

    /// Records the other node's epoch.
    pub(super) fn observe(&self, epoch: Epoch) {
        let mut state = self.state.lock();
        state.is_up = true;
        if state
            .peer
            .is_none_or(|known| known.incarnation != epoch.incarnation || known.resets < epoch.resets)
        {
            state.peer = Some(epoch);
            state.generation += 1;
            state.partial = Vec::new();
        }
    }

    /// Joins a split body. Returns `None` for a part, and for a late item of an earlier epoch.
    pub(super) fn assemble(&self, epoch: Epoch, mut item: Item) -> Option<Item> {
        let mut state = self.state.lock();
        if state.peer != Some(epoch) {
            return None;
        }
        if item.is_partial || !state.partial.is_empty() {
            state.partial.extend_from_slice(&item.body);
            if item.is_partial {
                return None;
            }
            item.body = std::mem::take(&mut state.partial).into();
        }
        Some(item)
    }

    fn start(self: &Arc<Self>, state: &mut State) {
        if state.progress.is_none() {
            state.progress = Some(Instant::now());
            tokio::spawn(self.clone().send_batches());
        }
    }

    async fn send_batches(self: Arc<Self>) {
        loop {
            let (batch, replies) = self.take_batch();
            self.moved.notify_waiters();
            let answer = self.peers.call_within(self.node, Ask::Relay(batch), BATCH_WAIT).await;
            match answer.map(|answer| answer.relayed) {
                Ok(Some(answer)) => {
                    self.observe(answer.epoch);
                    self.state.lock().progress = Some(Instant::now());
                    for (reply, outcome) in replies.into_iter().zip(answer.outcomes) {
                        if let Some(reply) = reply {
                            let _ = reply.send(outcome);
                        }
                    }
                }
                Ok(None) => self.reset(&mut self.state.lock(), replies.len(), "its answer is empty"),
                Err(error) => self.reset(&mut self.state.lock(), replies.len(), &error.to_string()),
            }
            let mut state = self.state.lock();
            if state.queue.is_empty() {
                state.queue.shrink_to(BATCH.items);
                state.progress = None;
                return;
            }
        }
    }

    fn take_batch(&self) -> (RelayBatch, Vec<Reply>) {
        let mut state = self.state.lock();
        let mut taken = Load::default();
        for (item, _) in &state.queue {
            taken.add(item.encoded_len());
            if taken.reaches(BATCH) {
                break;
            }
        }
        state.load.bytes -= taken.bytes;
        state.load.items -= taken.items;
        let (items, replies) = state.queue.drain(..taken.items).unzip();
        let epoch = Epoch { incarnation: self.peers.incarnation, resets: state.resets };
        (RelayBatch { epoch, items }, replies)
    }

    fn reset(&self, state: &mut State, in_flight: usize, reason: &str) {
        log::link_reset(self.node, in_flight + state.queue.len(), reason);
        metrics::counter!("fleetline_realtime_server_link_resets_total").increment(1);
        state.queue = VecDeque::new();
        state.load = Load::default();
        state.resets += 1;
        state.generation += 1;
        state.is_up = false;
        self.moved.notify_waiters();
    }
}

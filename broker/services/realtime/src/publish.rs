//! Routes a publisher's commands to every node that has members.
//!
//! ```text
//!   publish ─► lane of the key's partition ─► leader: who has members? ─┬─► node ─► fan-out
//!              (bounded, one batch at a time)                           └─► node ─► fan-out
//!           └► lane of the node in a connection's id ──────────────────────► node ─► fan-out
//! ```
//!
//! A single node hands commands straight to its fan-out. In a cluster, commands wait in ordered queues, called lanes
//! here, and each lane has one batch in flight. A batch is finished when every affected node has it. So a failed
//! leader loses nothing: the origin sends directly to the nodes that the leader's answer doesn't cover. A node may
//! then get a command twice, so commands are numbered per lane and duplicates are dropped. A batch may arrive in
//! parts, one from the node that a connection's ID names and another from the origin. So a node records which numbers
//! of a lane's newest batch have arrived ([`SeenNumbers`]).
//!
//! A lane doesn't wait for a node that doesn't answer: that node's batches go into a backlog (`peer_backlog.rs`). A
//! leader that doesn't answer in time covers no node.
//!
//! Limits: the bytes of each lane ([`PublishError::Busy`]) and of each backlog, and one task for each active lane and
//! backlog. A connected node loses a batch if it doesn't accept the batch in [`DELIVERY_ATTEMPTS`] attempts, or if its backlog
//! is full and stalled. A counter shows such losses.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fleetline_hub::memory_pool::{Account, MemoryPool, Purpose, Reservation};
use fleetline_realtime_protocol::connection_id::ConnectionId;
use fleetline_types::{NodeId, PartitionId, Term};
use futures::future::join_all;
use parking_lot::Mutex;
use thiserror::Error;

use crate::command::{Command, Target};
use crate::dedup::{BATCH_COMMANDS_MAX, SeenNumbers};
use crate::fanout::{Fanout, enqueue};
use crate::limits::RealtimeLimits;
use crate::lookup::Lookup;
use crate::peer_backlog::{Backlog, Kept};
use crate::peer_messages::{Answer, Ask, Batch, WireCommand};
use crate::peers::Peers;
use crate::registry::Registry;

/// Tries to hand a batch to a node that is alive.
const DELIVERY_ATTEMPTS: u32 = 5;
/// The delay between two attempts.
const DELIVERY_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a lane waits for a node with members before it continues without that node.
const DELIVERY_TIMEOUT: Duration = Duration::from_millis(200);
/// The same for a node that calls further nodes itself.
const RELAY_TIMEOUT: Duration = Duration::from_millis(500);
/// Stands for all unknown nodes.
const NOBODY: NodeId = NodeId(NODE_BIT - 1);
/// Lanes that lead to a node have this bit.
const NODE_BIT: u64 = 1 << 63;

/// A message that wasn't taken; nothing of it was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum PublishError {
    /// The queue is full; try again soon.
    #[error("the queue of messages is full, try again soon")]
    Busy,
}

/// The first hop of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum LaneId {
    Partition(PartitionId),
    Node(NodeId),
}

impl LaneId {
    fn number(self) -> u64 {
        match self {
            LaneId::Partition(partition) => u64::from(partition.0),
            LaneId::Node(node) => node.0 | NODE_BIT,
        }
    }

    fn of(number: u64) -> LaneId {
        match number & NODE_BIT {
            0 => LaneId::Partition(PartitionId(u32::try_from(number).unwrap_or(u32::MAX))),
            _ => LaneId::Node(NodeId(number & !NODE_BIT)),
        }
    }
}

struct Lane {
    commands: VecDeque<Command>,
    memory: Reservation,
    last_number: u64,
    is_running: bool,
}

/// The commands of a batch, with their numbers.
type Numbered = Vec<(u64, Command)>;

/// The commands that have arrived from another node, for discarding duplicates.
#[derive(Default)]
struct Origin {
    incarnation: u64,
    /// By lane.
    had: HashMap<u64, SeenNumbers>,
}

/// Sends this node's commands, and relays the commands of other nodes.
pub(crate) struct Publisher {
    peers: Peers,
    registry: Arc<Registry>,
    fanout: Arc<Fanout>,
    lookup: Arc<Lookup>,
    lanes: Mutex<HashMap<LaneId, Lane>>,
    backlog: Backlog,
    origins: Mutex<HashMap<NodeId, Arc<Mutex<Origin>>>>,
    memory: Account,
    bytes_max: usize,
    batch_bytes: usize,
    lost: AtomicU64,
}

impl Publisher {
    pub(crate) fn new(
        peers: Peers,
        registry: Arc<Registry>,
        lookup: Arc<Lookup>,
        fanout: Arc<Fanout>,
        limits: &RealtimeLimits,
        pool: &MemoryPool,
    ) -> Publisher {
        Publisher {
            backlog: Backlog::new(
                pool.account(Purpose::RealtimeBacklogs),
                limits.publish_bytes_max,
                peers.call_wait,
            ),
            memory: pool.account(Purpose::RealtimeQueues),
            peers,
            registry,
            fanout,
            lookup,
            lanes: Mutex::default(),
            origins: Mutex::default(),
            bytes_max: limits.publish_bytes_max,
            batch_bytes: limits.batch_bytes_max,
            lost: AtomicU64::new(0),
        }
    }

    /// Accepts a command of a local publisher. Must be called within a tokio runtime.
    pub(crate) fn publish(self: &Arc<Self>, command: Command) -> Result<(), PublishError> {
        let id = match &command.target {
            Target::Key(key) => LaneId::Partition(key.partition(self.registry.partitions())),
            Target::Connection { id, .. } => match ConnectionId::parse(id) {
                Ok(id) => self.lane_to(id.node()),
                // No node has this connection.
                Err(_) => return Ok(()),
            },
        };
        // Asked before the lock, which all publishers share.
        let is_direct = self.peers.is_alone()
            || (id == LaneId::Node(self.peers.me) && self.has_connection(&command.target));
        let mut lanes = self.lanes.lock();
        let lane = lanes.entry(id).or_insert_with(|| Lane {
            commands: VecDeque::new(),
            memory: self.memory.charge(0),
            last_number: 0,
            is_running: false,
        });
        if is_direct && !lane.is_running {
            drop(lanes);
            return self.fanout.offer(command).map_err(|_| PublishError::Busy);
        }
        if !enqueue(&mut lane.memory, command.weight(), self.bytes_max) {
            return Err(PublishError::Busy);
        }
        lane.commands.push_back(command);
        if !std::mem::replace(&mut lane.is_running, true) {
            tokio::spawn(self.clone().work(id));
        }
        Ok(())
    }

    /// IDs may name nodes that never existed. All such IDs share one lane, which limits the number of lanes.
    fn lane_to(&self, node: NodeId) -> LaneId {
        let is_known = self.peers.alive().contains(&node);
        LaneId::Node(if is_known { node } else { NOBODY })
    }

    fn has_connection(&self, target: &Target) -> bool {
        match target {
            Target::Connection { hub, id } => self.registry.connection_of(hub, id).is_some(),
            Target::Key(_) => false,
        }
    }

    /// Bytes that wait in lanes and backlogs.
    pub(crate) fn bytes(&self) -> usize {
        let lanes: usize = self.lanes.lock().values().map(|lane| lane.memory.bytes()).sum();
        lanes + self.backlog.bytes()
    }

    /// The commands that a connected node didn't accept.
    pub(crate) fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }

    async fn work(self: Arc<Self>, id: LaneId) {
        loop {
            let (batch, bytes) = {
                let mut lanes = self.lanes.lock();
                let Some(lane) = lanes.get_mut(&id) else { return };
                let taken = take_batch(lane, self.batch_bytes);
                if taken.0.is_empty() {
                    lane.is_running = false;
                    return;
                }
                taken
            };
            match id {
                LaneId::Partition(partition) => self.send_by_directory(partition, &batch).await,
                LaneId::Node(node) => self.send_to_connections(node, &batch).await,
            }
            if let Some(lane) = self.lanes.lock().get_mut(&id) {
                lane.memory.shrink(bytes);
            }
        }
    }

    fn wire(&self, id: LaneId, commands: &[(u64, Command)]) -> Batch {
        Batch {
            origin: self.peers.me.0,
            incarnation: self.peers.incarnation,
            lane: id.number(),
            first: commands.first().map_or(0, |(number, _)| *number),
            commands: commands.iter().map(|(number, command)| WireCommand::new(*number, command)).collect(),
            without: self.backlog.nodes(),
        }
    }

    /// Has the leader of the partition send a batch, and sends it itself to nodes that the leader hasn't covered.
    async fn send_by_directory(self: &Arc<Self>, partition: PartitionId, batch: &Numbered) {
        let wire = self.wire(LaneId::Partition(partition), batch);
        let covered = match self.peers.leader(partition) {
            (Some(leader), term) if leader == self.peers.me => self.cover(partition, term, &wire).await,
            (Some(leader), _) if self.peers.alive().contains(&leader) => {
                let answer = self.peers.call_soon(leader, Ask::Publish(wire.clone()), RELAY_TIMEOUT);
                let covered = answer.await.filter(Answer::is_done).map(|answer| answer.covered);
                covered.unwrap_or_default().into_iter().map(NodeId).collect()
            }
            _ => Vec::new(),
        };
        let missing = self.peers.alive().into_iter().filter(|node| !covered.contains(node));
        join_all(missing.map(|node| self.deliver(node, &wire))).await;
    }

    /// As the leader of a partition: sends a batch to every node that may have members. Answers which nodes have
    /// it, or need nothing of it.
    async fn cover(&self, partition: PartitionId, term: Term, batch: &Batch) -> Vec<NodeId> {
        let may_have = self.lookup.as_leader(partition, term);
        let part = |node: NodeId| {
            let is_wanted = |command: &&WireCommand| may_have(node, &command.key);
            with_commands(batch, batch.commands.iter().filter(is_wanted).cloned().collect())
        };
        let nodes = self.peers.alive().into_iter().filter(|node| !batch.without.contains(&node.0));
        let sends = nodes.map(|node| {
            let part = part(node);
            async move {
                let has_it = part.commands.is_empty() || self.deliver_soon(node, part).await;
                has_it.then_some(node)
            }
        });
        join_all(sends).await.into_iter().flatten().collect()
    }

    /// Sends a batch to one node, directly or through that node's backlog.
    async fn deliver(self: &Arc<Self>, node: NodeId, batch: &Batch) {
        if !self.backlog.has(node) && self.deliver_soon(node, batch.clone()).await {
            return;
        }
        match self.backlog.keep(node, batch.clone()).await {
            Kept::First => drop(tokio::spawn(self.clone().catch_up(node))),
            Kept::Behind => {}
            Kept::Lost => self.lose(node, batch.commands.len()),
        }
    }

    async fn deliver_soon(&self, node: NodeId, batch: Batch) -> bool {
        if node == self.peers.me {
            self.accept(batch).await;
            return true;
        }
        let answer = self.peers.call_soon(node, Ask::Deliver(batch), DELIVERY_TIMEOUT).await;
        answer.is_some_and(|answer| answer.is_done())
    }

    /// Drains a node's backlog.
    async fn catch_up(self: Arc<Self>, node: NodeId) {
        let mut attempts = 0;
        while let Some(batch) = self.backlog.next(node) {
            if !self.peers.alive().contains(&node) {
                // Its members are gone with it, or reconnect elsewhere.
                return self.backlog.forget(node);
            }
            if self.peers.is_silent(node) {
                tokio::time::sleep(DELIVERY_RETRY_DELAY).await;
                continue;
            }
            let commands = batch.commands.len();
            let answer = self.peers.call(node, Ask::Deliver(batch)).await;
            let is_taken = answer.is_ok_and(|answer| answer.is_done());
            attempts += 1;
            if !is_taken && attempts < DELIVERY_ATTEMPTS {
                tokio::time::sleep(DELIVERY_RETRY_DELAY).await;
                continue;
            }
            if !is_taken {
                self.lose(node, commands);
            }
            attempts = 0;
            if !self.backlog.move_on(node) {
                return;
            }
        }
    }

    fn lose(&self, node: NodeId, commands: usize) {
        self.lost.fetch_add(commands as u64, Ordering::Relaxed);
        metrics::counter!("fleetline_realtime_lost_total").increment(commands as u64);
        tracing::warn!(%node, commands, "dropping SignalR messages for a node that doesn't accept them");
    }

    /// Sends the commands for connections whose IDs name `node`.
    async fn send_to_connections(self: &Arc<Self>, node: NodeId, batch: &Numbered) {
        let id = LaneId::Node(node);
        let wire = self.wire(id, batch);
        let answer = if node == self.peers.me {
            Some(self.place(wire.clone()).await)
        } else if self.peers.alive().contains(&node) && !wire.without.contains(&node.0) {
            let ask = Ask::Publish(wire.clone());
            let answer = self.peers.call_soon(node, ask, RELAY_TIMEOUT).await;
            answer.filter(Answer::is_done).map(|answer| answer.missed)
        } else {
            None
        };
        let has_answered = answer.is_some();
        let missed = answer.unwrap_or_else(|| batch.iter().map(|(number, _)| *number).collect());
        if missed.is_empty() {
            return;
        }
        // The node doesn't know these connections, because it has restarted or is gone. If it didn't answer, it may
        // still have them.
        let is_missed = |command: &&WireCommand| missed.contains(&command.number);
        let part = with_commands(&wire, wire.commands.iter().filter(is_missed).cloned().collect());
        let others = self.peers.alive().into_iter().filter(|other| *other != node || !has_answered);
        join_all(others.map(|other| self.deliver(other, &part))).await;
    }

    /// As the node that the connections' IDs name: delivers commands here, or to the node that adopted the connection.
    /// Returns the numbers of the commands whose connection is unknown.
    async fn place(&self, batch: Batch) -> Vec<u64> {
        let mut here = Vec::new();
        let mut missed = Vec::new();
        let mut there: HashMap<NodeId, Vec<WireCommand>> = HashMap::new();
        let head = with_commands(&batch, Vec::new());
        for command in batch.commands {
            if self.registry.connection(&command.connection).is_some() {
                here.push(command);
            } else if let Some(node) = self.lookup.elsewhere(&command.connection)
                && !batch.without.contains(&node.0)
            {
                there.entry(node).or_default().push(command);
            } else {
                missed.push(command.number);
            }
        }
        let part = |commands| with_commands(&head, commands);
        self.accept(part(here)).await;
        let sends = there.into_iter().map(|(node, commands)| {
            let numbers: Vec<u64> = commands.iter().map(|command| command.number).collect();
            let batch = part(commands);
            async move { if self.deliver_soon(node, batch).await { Vec::new() } else { numbers } }
        });
        missed.extend(join_all(sends).await.into_iter().flatten());
        missed
    }

    /// Routes a batch on behalf of another node.
    pub(crate) async fn on_publish(&self, batch: Batch) -> Answer {
        match LaneId::of(batch.lane) {
            LaneId::Partition(partition) => match self.peers.leads(partition) {
                Some(term) => {
                    let covered = self.cover(partition, term, &batch).await;
                    Answer { covered: covered.into_iter().map(|node| node.0).collect(), ..Answer::done() }
                }
                None => Answer::not_done(Answer::NOT_LEADER),
            },
            LaneId::Node(_) => Answer { missed: self.place(batch).await, ..Answer::done() },
        }
    }

    /// Accepts a batch from another node for the members on this node.
    pub(crate) async fn on_deliver(&self, batch: Batch) -> Answer {
        self.accept(batch).await;
        Answer::done()
    }

    /// Hands a batch to this node's fan-out, without duplicates. Waits while the fan-out is full.
    async fn accept(&self, batch: Batch) {
        let origin = self.origins.lock().entry(NodeId(batch.origin)).or_default().clone();
        let first = batch.first;
        for wire in batch.commands {
            let Some(mut command) = wire.command() else { continue };
            loop {
                let hub = command.target.hub().to_owned();
                {
                    let mut origin = origin.lock();
                    if origin.incarnation != batch.incarnation {
                        *origin = Origin { incarnation: batch.incarnation, ..Origin::default() };
                    }
                    let had = origin.had.entry(batch.lane).or_default();
                    had.begin(first);
                    if had.has(wire.number) {
                        break;
                    }
                    match self.fanout.offer(command) {
                        Ok(()) => {
                            had.add(wire.number);
                            break;
                        }
                        Err(back) => command = back,
                    }
                }
                self.fanout.room(&hub).await;
            }
        }
    }
}

/// The batch with only these commands.
fn with_commands(batch: &Batch, commands: Vec<WireCommand>) -> Batch {
    let Batch { origin, incarnation, lane, first, .. } = *batch;
    Batch { origin, incarnation, lane, first, commands, without: Vec::new() }
}

/// Takes as many commands as fit into a call.
fn take_batch(lane: &mut Lane, bytes_max: usize) -> (Numbered, usize) {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < BATCH_COMMANDS_MAX
        && let Some(command) =
            lane.commands.pop_front_if(|next| batch.is_empty() || bytes + next.weight() <= bytes_max)
    {
        bytes += command.weight();
        lane.last_number += 1;
        batch.push((lane.last_number, command));
    }
    (batch, bytes)
}

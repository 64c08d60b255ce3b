//! Fans a published message out to the outboxes of this node's members.
//!
//! Commands wait in queues, called lanes here. A hub's hash selects its lane, and one task drains each lane. So a
//! publisher never iterates over members, and the commands of a hub stay in order. Consecutive commands for the same
//! key are handed to each member together, so that the member wakes once. A lane's task ends when the lane is empty.
//!
//! A lane has a byte limit, and counts against the node's memory pool. A full lane returns the command ([`Fanout::offer`]), and a caller may wait for room
//! ([`Fanout::room`]).

use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use fleetline_hub::memory_pool::{MemoryPool, Purpose, Reservation};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::client_queue::{End, Pushed};
use crate::command::{Action, Command, Target};
use crate::framed_message::Outgoing;
use crate::limits::RealtimeLimits;
use crate::member::Member;
use crate::queue_budget::QueueBudget;
use crate::registry::Registry;
use crate::stats::Stats;

/// The most commands of one key that are handed over together.
const RUN_MAX: usize = 64;

struct Queue {
    commands: VecDeque<Command>,
    /// The weight of the queued commands, and of those that the task hasn't finished.
    memory: Reservation,
    is_running: bool,
}

struct Lane {
    queue: Mutex<Queue>,
    room: Notify,
}

/// The lanes of a node.
pub(crate) struct Fanout {
    registry: Arc<Registry>,
    stats: Arc<Stats>,
    pub(crate) budget: Arc<QueueBudget>,
    lanes: Vec<Arc<Lane>>,
    hasher: RandomState,
    bytes_max: usize,
}

impl Fanout {
    pub(crate) fn new(
        registry: Arc<Registry>,
        stats: Arc<Stats>,
        limits: &RealtimeLimits,
        pool: &MemoryPool,
    ) -> Fanout {
        let lane = |_| {
            let memory = pool.account(Purpose::RealtimeQueues).charge(0);
            let queue = Mutex::new(Queue { commands: VecDeque::new(), memory, is_running: false });
            Arc::new(Lane { queue, room: Notify::new() })
        };
        let lanes = (0..limits.lanes()).map(lane).collect();
        let bytes_max = limits.publish_bytes_max;
        let budget = Arc::new(QueueBudget::new(registry.clone(), stats.clone(), limits, pool));
        Fanout { registry, stats, budget, lanes, hasher: RandomState::new(), bytes_max }
    }

    fn lane(&self, hub: &str) -> &Arc<Lane> {
        &self.lanes[self.hasher.hash_one(hub) as usize % self.lanes.len()]
    }

    /// Queues a command, or returns it if its lane is full. Must be called within a tokio runtime.
    pub(crate) fn offer(self: &Arc<Self>, command: Command) -> Result<(), Command> {
        let lane = self.lane(command.target.hub());
        let mut queue = lane.queue.lock();
        if !enqueue(&mut queue.memory, command.weight(), self.bytes_max) {
            return Err(command);
        }
        queue.commands.push_back(command);
        let starts = !std::mem::replace(&mut queue.is_running, true);
        drop(queue);
        if starts {
            tokio::spawn(work(self.clone(), lane.clone()));
        }
        Ok(())
    }

    /// Waits until the lane of a hub has less to do than now, or nothing.
    pub(crate) async fn room(&self, hub: &str) {
        let lane = self.lane(hub);
        let mut notified = std::pin::pin!(lane.room.notified());
        notified.as_mut().enable();
        if lane.queue.lock().memory.bytes() == 0 {
            return;
        }
        notified.await;
    }

    /// Bytes that wait in all lanes.
    pub(crate) fn bytes(&self) -> usize {
        self.lanes.iter().map(|lane| lane.queue.lock().memory.bytes()).sum()
    }
}

/// Counts a command in the memory of a lane, unless the lane or the node's account is full. An empty lane takes any command, so
/// no lane depends on another.
pub(crate) fn enqueue(memory: &mut Reservation, weight: usize, bytes_max: usize) -> bool {
    let has_room =
        memory.bytes() == 0 || (memory.bytes() + weight <= bytes_max && memory.account().has_room());
    if has_room {
        memory.grow(weight);
    }
    has_room
}

/// Drains a lane.
async fn work(fanout: Arc<Fanout>, lane: Arc<Lane>) {
    loop {
        let commands = {
            let mut queue = lane.queue.lock();
            if queue.commands.is_empty() {
                queue.is_running = false;
                return;
            }
            std::mem::take(&mut queue.commands)
        };
        let mut run = Vec::new();
        let mut commands = commands.into_iter().peekable();
        while let Some(command) = commands.next() {
            let mut weight = command.weight();
            match command.action {
                Action::Send(message) => {
                    run.push(message);
                    while run.len() < RUN_MAX
                        && let Some(next) =
                            commands.next_if(|next| is_same(next, &command.target, &command.excluded))
                    {
                        weight += next.weight();
                        if let Action::Send(message) = next.action {
                            run.push(message);
                        }
                    }
                    fanout.send(&command.target, &command.excluded, &run).await;
                    run.clear();
                    fanout.budget.charge(weight);
                }
                Action::Close(reason) => fanout.close(&command.target, &command.excluded, &reason).await,
            }
            lane.queue.lock().memory.shrink(weight);
            lane.room.notify_waiters();
        }
    }
}

/// Whether a command sends to the same members.
fn is_same(command: &Command, target: &Target, excluded: &Arc<[String]>) -> bool {
    matches!(command.action, Action::Send(_))
        && command.target == *target
        && (Arc::ptr_eq(&command.excluded, excluded) || command.excluded == *excluded)
}

impl Fanout {
    async fn send(&self, target: &Target, excluded: &[String], run: &[Outgoing]) {
        let mut sent = 0_u64;
        self.each(target, excluded, |member| match member.outbox.push(run) {
            Pushed::Taken => sent += run.len() as u64,
            Pushed::Overflowed => self.stats.on_slow(member),
            Pushed::Ended => {}
        })
        .await;
        self.stats.on_fanned_out(target.hub(), sent);
    }

    async fn close(&self, target: &Target, excluded: &[String], reason: &Option<String>) {
        let end = |member: &Arc<Member>| {
            member.outbox.end(End::Ordered(reason.clone()));
        };
        self.each(target, excluded, end).await;
    }

    /// Visits all members of the target, and yields between chunks.
    async fn each(&self, target: &Target, excluded: &[String], mut visit: impl FnMut(&Arc<Member>)) {
        let excluded: HashSet<&str> = excluded.iter().map(String::as_str).collect();
        let is_excluded = |member: &Member| !excluded.is_empty() && excluded.contains(member.id.as_str());
        match target {
            Target::Connection { hub, id } => {
                if let Some(member) = self.registry.connection_of(hub, id) {
                    visit(&member);
                }
            }
            Target::Key(key) => {
                let Some(members) = self.registry.members(key) else { return };
                members
                    .visit_all(|member| {
                        if !is_excluded(member) {
                            visit(member);
                        }
                    })
                    .await;
            }
        }
    }
}

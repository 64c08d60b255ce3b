//! How many nodes work on a function, and whether this one does.
//!
//! For each function, every node ranks the live nodes by rendezvous hashing. The first node is always a member of the
//! function's group. It waits in reads without a worker, so an idle function costs only those reads, and the first
//! record starts it at once. The first node also knows the whole lag (`lag`), and orders the next nodes by rank to join. An order
//! expires after a few rounds, so the orders of a dead node lapse.
//!
//! ```text
//! wanted = ceil(lag / target), at least 1 with lag or recent work, at most the nodes and the partitions
//! ```
//!
//! A node that can't run the function leaves the work to other nodes, if there are any. If it is the first node, it
//! orders all of them to join. A first node that shuts down does the same, because it keeps its rank until its other invocations
//! have ended. When that node returns, it has its rank before it hosts the app, so its substitute stays for a few rounds.
//!
//! The number of nodes grows at once. It shrinks only after fewer were needed for a while, because each change moves
//! partitions.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use fleetline_hub::named_streams::{BUILT_IN_STREAM, Source, built_in};
use fleetline_types::NodeId;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

use super::member::member;
use super::{Stop, StreamFunction, report};
use crate::app::App;
use crate::ids::number_of;
use crate::rpc::{CONTROL, PeerCall, ScalingOrder};

/// Rounds for which a smaller number has to hold.
const ROUNDS_TO_SHRINK: usize = 12;
/// Rounds for which an order holds.
const ROUNDS_OF_ORDER: u32 = 3;

/// This node's rank among the candidates for a task; 0 is the first.
pub(crate) fn rank(key: &str, node: NodeId, alive: &[NodeId]) -> usize {
    let score = |node: NodeId| (number_of(format!("{key}@{}", node.0).as_bytes()), node.0);
    let own = score(node);
    alive.iter().filter(|other| **other != node && score(**other) > own).count()
}

/// See the module's header.
pub(crate) fn desired(lag: u64, target: u64, alive: usize, partitions: usize, recent: bool) -> usize {
    let wanted = usize::try_from(lag.div_ceil(target.max(1))).unwrap_or(usize::MAX);
    let least = usize::from(lag > 0 || recent);
    wanted.max(least).min(alive.max(1)).min(partitions)
}

/// The scaling orders that this node has received.
#[derive(Default)]
pub(crate) struct ScalingOrders {
    wanted: Mutex<HashMap<String, (usize, Instant)>>,
    changed: Notify,
}

impl ScalingOrders {
    /// Records that this many nodes should process a function, for this long.
    pub(crate) fn take(&self, function: &str, wanted: usize, hold: Duration) {
        let mut all = self.wanted.lock();
        all.retain(|_, (_, until)| *until > Instant::now());
        let before = all.insert(function.to_owned(), (wanted, Instant::now() + hold));
        drop(all);
        if before.is_none_or(|(before, _)| before != wanted) {
            self.changed.notify_waiters();
        }
    }

    fn wanted(&self, function: &str) -> usize {
        let all = self.wanted.lock();
        all.get(function).filter(|(_, until)| *until > Instant::now()).map_or(0, |(wanted, _)| *wanted)
    }
}

struct Working {
    /// A member that is dropped without a graceful stop is aborted.
    task: AbortOnDropHandle<()>,
    stop: watch::Sender<bool>,
    function: watch::Sender<Arc<StreamFunction>>,
}

/// Joins and leaves a function's group as the scaling demands, until it has to stop.
pub(crate) async fn scale(
    mut revisions: watch::Receiver<Arc<StreamFunction>>,
    orders: Arc<ScalingOrders>,
    mut stop: Stop,
) {
    let mut function = revisions.borrow_and_update().clone();
    let mut working: Option<Working> = None;
    let mut recent = VecDeque::new();
    let key = function.origin();
    while !stop.is_set() {
        if let Some(rebound) = function.rebound() {
            end(working.take()).await;
            function = rebound;
        }
        report_missing_stream(&function);
        if let Some(moved) = function.moved() {
            end(working.take()).await;
            tracing::info!(
                function = key,
                group = moved.group,
                "function reads with its private consumer group"
            );
            function = moved;
        }
        let core = &function.core;
        let alive = core.cluster.alive();
        let place = rank(&key, core.cluster.node(), &alive);
        let is_unable = alive.len() > 1 && function.app.is_unable(&function.spec.name);
        let wanted = match place {
            0 => {
                // This order takes effect when another node becomes the first.
                orders.take(&key, usize::MAX, core.options.scale_interval * ROUNDS_OF_ORDER);
                lead(&function, &alive, &mut recent, is_unable).await
            }
            _ => {
                recent.clear();
                orders.wanted(&key)
            }
        };
        let works = (place == 0 || place < wanted) && !is_unable && function.missing_stream().is_none();
        match (works, working.take()) {
            (true, Some(task)) if !task.task.is_finished() => working = Some(task),
            (true, _) => working = Some(start(&function)),
            (false, task) => end(task).await,
        }
        let changed = orders.changed.notified();
        tokio::select! {
            () = tokio::time::sleep(core.options.scale_interval) => {}
            () = changed => {}
            Ok(()) = revisions.changed() => {
                let previous = std::mem::replace(&mut function, revisions.borrow_and_update().clone());
                match working.as_ref().filter(|_| previous.shares_group_with(&function)) {
                    Some(working) => drop(working.function.send_replace(function.clone())),
                    None => end(working.take()).await,
                }
            }
            () = stop.stopped() => {}
        }
    }
    end(working.take()).await;
}

fn report_missing_stream(function: &StreamFunction) {
    if let Some(name) = function.missing_stream() {
        let text = format!("the stream {name:?} doesn't exist: the function waits until it is created");
        function.report_stall(report::STREAM, &text);
    } else if function.app.stored.reads_routed_events
        && function.trigger.named_stream.as_deref() == Some(BUILT_IN_STREAM)
        && built_in(&function.core.devices.settings()) == Some(Source::Devices)
    {
        let text = "it reads the stream \"events\", but the built-in endpoint isn't routed; run `fleetline functions deploy --force`";
        function.report_stall(report::STREAM, text);
    } else {
        function.report_progress(report::STREAM);
    }
}

fn start(function: &Arc<StreamFunction>) -> Working {
    let (sender, stop) = Stop::new();
    let (function, revisions) = watch::channel(function.clone());
    Working { task: AbortOnDropHandle::new(tokio::spawn(member(revisions, stop))), stop: sender, function }
}

async fn end(working: Option<Working>) {
    let Some(working) = working else { return };
    working.stop.send_replace(true);
    // Bounded by the member's own grace.
    drop(working.task.await);
}

/// On the first node: decides the number of nodes, and sends the orders.
async fn lead(
    function: &Arc<StreamFunction>,
    alive: &[NodeId],
    recent: &mut VecDeque<usize>,
    is_unable: bool,
) -> usize {
    let core = &function.core;
    let partitions = function.partitions().len();
    let lag = function.last_backlog();
    let idle = u64::try_from(core.options.idle_stop.as_millis()).unwrap_or(u64::MAX);
    let is_recent = core.now_ms().saturating_sub(function.stats.last_work_ms()) < idle;
    let now = desired(lag, function.app.host.lag_target, alive.len(), partitions, is_recent);
    recent.push_back(now);
    while recent.len() > ROUNDS_TO_SHRINK {
        recent.pop_front();
    }
    let wanted =
        if is_unable { alive.len() } else { recent.iter().copied().max().unwrap_or(now).min(alive.len()) };
    function.stats.set_desired(wanted);
    send_orders(function, alive, wanted).await;
    wanted
}

/// Orders the other nodes to process the functions for which this node is the first. Runs until it is dropped.
pub(crate) async fn hand_over(apps: Vec<Arc<App>>) {
    let functions: Vec<Arc<StreamFunction>> = apps
        .iter()
        .flat_map(|app| app.functions.iter().filter_map(|spec| StreamFunction::of(app, spec)))
        .collect();
    let Some(core) = functions.first().map(|function| &function.core) else {
        return std::future::pending().await;
    };
    loop {
        let alive = core.cluster.alive();
        let led =
            functions.iter().filter(|function| rank(&function.origin(), core.cluster.node(), &alive) == 0);
        let orders: Vec<_> = led.map(|function| send_orders(function, &alive, alive.len())).collect();
        join_all(orders).await;
        tokio::time::sleep(core.options.scale_interval).await;
    }
}

async fn send_orders(function: &StreamFunction, alive: &[NodeId], wanted: usize) {
    let core = &function.core;
    let key = function.origin();
    let others = alive.iter().filter(|node| **node != core.cluster.node());
    let others = others.filter(|node| rank(&key, **node, alive) < wanted);
    let hold = core.options.scale_interval * ROUNDS_OF_ORDER;
    let hold_ms = u64::try_from(hold.as_millis()).unwrap_or(u64::MAX);
    let order = PeerCall::ScalingOrder(ScalingOrder { function: key.clone(), wanted, hold_ms });
    let nodes = others.copied().collect();
    for (_, outcome) in
        CONTROL.call_each(core.cluster.as_ref(), nodes, &order, core.options.peer_timeout).await
    {
        if let Err(error) = outcome {
            tracing::debug!(%error, function = key, "a scaling order didn't reach a node");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn how_many() {
        let rows = [
            ((0, 100, 3, 8, false), 0),
            ((0, 100, 3, 8, true), 1),
            ((1, 100, 3, 8, false), 1),
            ((101, 100, 3, 8, false), 2),
            ((10_000, 100, 3, 8, false), 3),
            ((10_000, 100, 9, 4, true), 4),
            ((10_000, 0, 9, 4, true), 4),
            ((u64::MAX, 1, 2, 4, true), 2),
        ];
        for ((lag, target, alive, partitions, recent), expected) in rows {
            assert_eq!(desired(lag, target, alive, partitions, recent), expected, "{lag} {alive}");
        }
    }

    /// Each node has a rank of its own; when one goes, the others keep their order.
    #[test]
    fn ranks() {
        let nodes: Vec<NodeId> = (1..=5).map(NodeId).collect();
        for key in ["a/f", "a/g", "b/f"] {
            let mut ranks: Vec<usize> = nodes.iter().map(|node| rank(key, *node, &nodes)).collect();
            let first = nodes[ranks.iter().position(|rank| *rank == 0).unwrap()];
            let second = nodes[ranks.iter().position(|rank| *rank == 1).unwrap()];
            ranks.sort_unstable();
            assert_eq!(ranks, [0, 1, 2, 3, 4]);
            let left: Vec<NodeId> = nodes.iter().copied().filter(|node| *node != first).collect();
            assert_eq!(rank(key, second, &left), 0);
        }
        let firsts: std::collections::BTreeSet<usize> = (0..50)
            .map(|n| nodes.iter().position(|node| rank(&format!("a/{n}"), *node, &nodes) == 0).unwrap())
            .collect();
        assert_eq!(firsts.len(), 5);
    }

    #[test]
    fn orders_fade() {
        let orders = ScalingOrders::default();
        orders.take("a/f", 3, Duration::from_secs(60));
        assert_eq!((orders.wanted("a/f"), orders.wanted("a/g")), (3, 0));
        orders.take("a/f", 2, Duration::ZERO);
        assert_eq!(orders.wanted("a/f"), 0);
    }
}
